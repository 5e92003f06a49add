//! Tracks the state of a server-side SQLite connection, so that the client can restore that state after a
//! reconnect or report its loss.
//!
//! An SQLite connection has state outside the database: PRAGMA settings, the last row id, the change count,
//! temporary tables and attached databases. Raft does not replicate this state, so it disappears when the
//! leader changes. If the client reconnected silently, later statements could do the wrong thing without any
//! error.
//!
//! * [`RestorableState`] holds the state that can be restored. It records each statement that changes a
//!   setting, so that the statement can be replayed on the new connection. It also keeps the row id and the
//!   change count that the application has seen.
//! * [`TemporaryObjects`] tracks the state that cannot be restored: temporary objects and attached databases.
//!   After their loss, the next statement fails with an explanation.
//!
//! The dangerous case is a temporary table that shadows a real table. Suppose that the application has
//! created `temp.jobs` while `main.jobs` exists, and then the leader changes. On the new connection, `DELETE
//! FROM jobs` would empty the real table. So `TemporaryObjects` refuses statements that use the unqualified
//! name `jobs`. The application can end this protection in two ways:
//!
//! * It creates the temporary table again.
//! * It runs `DROP TABLE jobs`, meaning the temporary table. The client reports success but does not send
//!   this statement, because the server would drop the real table.

use crate::values::sql::{Control, ParsedPragma, SqlKind, SqlOutline, created_name, has_unqualified_name};
use crate::values::{Error, OutgoingStatement, SqlError};
use crate::wire::response::ExecResult;
use crate::wire::result_code::int::ABORT;

/// Returns the error that reports state which was lost with a socket.
fn lost(message: String) -> Error {
    Error::Sql(SqlError { code: ABORT, message })
}

/// Connection state that the client can restore on a new socket.
#[derive(Clone, Default)]
pub(crate) struct RestorableState {
    /// The name of each changed setting with the statement that last changed it, in execution order.
    pub(super) settings: Vec<(String, String)>,
    /// The last row id and change count, as the application has seen them.
    pub(crate) counters: ExecResult,
    /// The last row id and change count of the current socket's SQLite connection. After a reconnect, they
    /// can differ from `counters` until a statement changes rows.
    on_server: ExecResult,
    /// Whether the value that the application expects from `changes()` was lost with an earlier socket.
    pub(super) lacks_changes: bool,
}

impl RestorableState {
    /// Records that the session has a new socket, whose SQLite connection has the counters `on_server`.
    pub(super) fn connected(&mut self, on_server: ExecResult) {
        self.lacks_changes |= self.on_server.rows_affected != on_server.rows_affected;
        self.on_server = on_server;
    }

    /// Starts from the counters of a pooled socket, which earlier calls may have used.
    pub(super) fn adopt(&mut self, on_server: ExecResult) {
        self.counters = on_server;
        self.on_server = on_server;
    }

    /// Records the counters that the server reports after a statement. Only the counters that the statement
    /// has changed become visible to the application.
    pub(super) fn count(&mut self, now: ExecResult, has_changed_rows: bool) {
        let before = std::mem::replace(&mut self.on_server, now);
        if now.last_insert_id != before.last_insert_id {
            self.counters.last_insert_id = now.last_insert_id;
        }
        if has_changed_rows || now.rows_affected != before.rows_affected {
            self.counters.rows_affected = now.rows_affected;
            self.lacks_changes = false;
        }
    }

    /// Refuses a statement that calls `changes()` or `last_insert_rowid()` if the current socket does not
    /// have the value that the application expects.
    pub(super) fn check(&self, statement: &OutgoingStatement<'_>) -> Result<(), Error> {
        let function = if statement.outline.reads_changes && self.lacks_changes {
            "changes()"
        } else if statement.outline.reads_row_id
            && self.counters.last_insert_id != self.on_server.last_insert_id
        {
            "last_insert_rowid()"
        } else {
            return Ok(());
        };
        Err(lost(format!(
            "the value of {function} was lost with the connection to the leader: ask the client for it, or \
             use the function in the same transaction as the change"
        )))
    }

    /// Records a statement that has succeeded. If it changed a setting, remembers it for replay on a new
    /// socket.
    pub(super) fn note(&mut self, statement: &OutgoingStatement<'_>, is_in_transaction: bool) {
        if statement.outline.kind == SqlKind::Vacuum {
            // VACUUM has stored the `auto_vacuum` mode in the database, where other clients may change it. So
            // the mode must not be replayed.
            self.settings.retain(|(name, _)| !name.ends_with("auto_vacuum"));
        }
        if statement.outline.kind != SqlKind::Setting {
            return;
        }
        let Some(pragma) = ParsedPragma::parse(statement.sql) else { return };
        let is_ignored = is_in_transaction && pragma.is("foreign_keys");
        // SQLite resets `defer_foreign_keys` at the end of the next transaction, so there is nothing to
        // restore.
        if is_ignored || pragma.is("defer_foreign_keys") || pragma.is_of_attached() {
            return;
        }
        let setting = pragma.setting();
        self.settings.retain(|(name, _)| *name != setting);
        self.settings.push((setting, statement.sql.trim().to_owned()));
    }
}

/// Tracks the connection state that cannot be restored: temporary objects and attached databases.
#[derive(Default)]
pub(super) struct TemporaryObjects {
    /// Whether the connection has temporary objects or attached databases that a rollback would not remove.
    exists: bool,
    /// Whether statements may have created or dropped such objects since the client last asked the server for
    /// them.
    is_outdated: bool,
    /// Names of the temporary objects that shadow an object of the main database.
    hiding: Vec<String>,
    /// Names of shadowing objects that were lost with an earlier socket.
    lost: Vec<String>,
    /// Lost names that the open transaction has created again or dropped. They count as lost again unless the
    /// transaction commits.
    uncommitted: Vec<String>,
}

/// Decision about a statement that may refer to a lost temporary object.
pub(super) enum StatementAction {
    Execute,
    /// Report success without executing the statement. The statement drops the lost object, and on the server
    /// it would drop the shadowed object of the main database instead.
    Skip,
}

impl TemporaryObjects {
    /// Query that returns the name of each temporary object, and whether the object shadows one of the main
    /// database.
    pub(super) const OBJECTS: &str = "SELECT name, name COLLATE NOCASE IN \
        (SELECT name FROM main.sqlite_master) FROM sqlite_temp_master WHERE substr(name, 1, 7) != 'sqlite_'";

    pub(super) fn exists(&self) -> bool {
        self.exists
    }

    /// Whether a temporary object that shadowed an object of the main database has been lost.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Records a statement that has succeeded. `is_in_transaction` says whether a transaction is open after
    /// the statement.
    pub(super) fn note(&mut self, statement: &OutgoingStatement<'_>, is_in_transaction: bool) {
        let SqlOutline { kind, control, statements, .. } = statement.outline;
        match kind {
            SqlKind::CreateTemporary => {
                self.is_outdated = true;
                let (created, lost): (Vec<_>, _) =
                    self.lost.drain(..).partition(|name| is_created(statement, name));
                self.uncommitted.extend(created);
                self.lost = lost;
            }
            SqlKind::Attach => self.exists = true,
            // ROLLBACK TO may have undone any of the statements that created or dropped a lost name.
            SqlKind::Other if control == Control::Savepoint => self.lost.append(&mut self.uncommitted),
            // A new or renamed table changes which names are shadowed.
            SqlKind::Drop | SqlKind::Detach | SqlKind::Other => self.is_outdated |= self.exists,
            _ => self.is_outdated |= self.exists && statements > 1,
        }
        if !is_in_transaction && kind != SqlKind::Rollback {
            self.uncommitted.clear();
        }
    }

    /// Assumes that the latest statements have left temporary objects behind, until
    /// [`TemporaryObjects::update`] has the server's list.
    pub(super) fn assume_committed(&mut self) {
        self.exists |= self.is_outdated;
    }

    /// Replaces the tracked state with the result of the query [`TemporaryObjects::OBJECTS`].
    pub(super) fn update(&mut self, objects: Vec<(String, bool)>, has_attached: bool) {
        self.exists = has_attached || !objects.is_empty();
        self.is_outdated = false;
        self.lost.retain(|lost| !objects.iter().any(|(name, _)| name.eq_ignore_ascii_case(lost)));
        self.hiding = objects.into_iter().filter_map(|(name, hides)| hides.then_some(name)).collect();
    }

    /// Records that the socket is gone. Returns an error if temporary objects or attached databases were lost
    /// with it.
    pub(super) fn lose(&mut self) -> Result<(), Error> {
        self.is_outdated = false;
        self.lost.append(&mut self.hiding);
        if !std::mem::take(&mut self.exists) {
            return Ok(());
        }
        let text = "the temporary tables, views and triggers and the attached databases were lost with the \
            connection to the leader, and this statement was not executed: create them again";
        Err(lost(text.into()))
    }

    /// Checks that a statement which means a lost temporary object does not reach the shadowed object of the
    /// main database instead.
    pub(super) fn check(
        &mut self,
        statement: &OutgoingStatement<'_>,
        is_in_transaction: bool,
    ) -> Result<StatementAction, Error> {
        if !is_in_transaction {
            self.lost.append(&mut self.uncommitted);
        }
        let Some(position) = self.lost.iter().position(|name| has_unqualified_name(statement.sql, name))
        else {
            return Ok(StatementAction::Execute);
        };
        match statement.outline.kind {
            SqlKind::CreateTemporary if is_created(statement, &self.lost[position]) => {
                Ok(StatementAction::Execute)
            }
            SqlKind::Drop => {
                let name = self.lost.remove(position);
                if is_in_transaction {
                    self.uncommitted.push(name);
                }
                Ok(StatementAction::Skip)
            }
            _ => {
                let name = &self.lost[position];
                Err(lost(format!(
                    "the temporary {name} was lost with the connection to the leader: create it again, or \
                     write main.{name} for the one in the database"
                )))
            }
        }
    }
}

fn is_created(statement: &OutgoingStatement<'_>, name: &str) -> bool {
    created_name(statement.sql).eq_ignore_ascii_case(name.as_bytes())
}
