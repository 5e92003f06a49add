//! State of a connection that the client remembers, to restore it on another socket or to report its loss.

use crate::values::sql::{Control, Kind, Outline, Pragma, created_name, has_unqualified_name};
use crate::values::{Error, SqlError, Statement};
use crate::wire::response::ExecResult;
use crate::wire::result_code::int::ABORT;

/// Returns the error for state that was lost with a socket.
fn lost(message: String) -> Error {
    Error::Sql(SqlError { code: ABORT, message })
}

/// State that can be restored.
#[derive(Clone, Default)]
pub(crate) struct Memory {
    /// Names of the settings with the statements that have changed them last, in the order of execution.
    pub(super) settings: Vec<(String, String)>,
    /// Counters as the program knows them.
    pub(crate) counters: ExecResult,
    /// Counters of the current socket. They differ from the others until it has changed rows.
    on_server: ExecResult,
    /// Whether `changes()` would return the count of an earlier socket.
    pub(super) lacks_changes: bool,
}

impl Memory {
    /// Notes that there is a new socket with these counters.
    pub(super) fn connected(&mut self, on_server: ExecResult) {
        self.lacks_changes |= self.on_server.rows_affected != on_server.rows_affected;
        self.on_server = on_server;
    }

    /// Begins with the counters of a socket that others have used before.
    pub(super) fn adopt(&mut self, on_server: ExecResult) {
        self.counters = on_server;
        self.on_server = on_server;
    }

    /// Takes over the counters that a statement has changed.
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

    /// Refuses a statement that would read a counter which the socket does not have.
    pub(super) fn check(&self, statement: &Statement<'_>) -> Result<(), Error> {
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

    /// Notes a statement that has succeeded.
    pub(super) fn note(&mut self, statement: &Statement<'_>, is_in_transaction: bool) {
        if statement.outline.kind == Kind::Vacuum {
            // The mode is in the database from now on, where others may change it.
            self.settings.retain(|(name, _)| !name.ends_with("auto_vacuum"));
        }
        let pragma = (statement.outline.kind == Kind::Setting).then(|| Pragma::parse(statement.sql));
        let Some(pragma) = pragma.flatten() else { return };
        let is_ignored = is_in_transaction && pragma.is("foreign_keys");
        // This one ends with the next transaction.
        if is_ignored || pragma.is("defer_foreign_keys") || pragma.is_of_attached() {
            return;
        }
        let setting = pragma.setting();
        self.settings.retain(|(name, _)| *name != setting);
        self.settings.push((setting, statement.sql.trim().to_owned()));
    }
}

/// Knowledge about state that cannot be restored: temporary objects and attached databases.
#[derive(Default)]
pub(super) struct Temporary {
    /// Whether there are any that no rollback removes.
    exists: bool,
    /// Whether statements may have created or dropped some since the server was asked.
    is_outdated: bool,
    /// Names of temporary objects that hide objects of the database.
    hiding: Vec<String>,
    /// Such names whose objects were lost.
    lost: Vec<String>,
    /// Lost names that the open transaction has created again or dropped. Without a commit they stay lost.
    uncommitted: Vec<String>,
}

/// Decision about a statement that may name a lost temporary object.
pub(super) enum Admission {
    Execute,
    /// Success without execution: the statement drops the object, and must not drop the one that was hidden.
    Skip,
}

impl Temporary {
    /// Query for the temporary objects, each with its name and whether it hides another.
    pub(super) const OBJECTS: &str = "SELECT name, name COLLATE NOCASE IN \
        (SELECT name FROM main.sqlite_master) FROM sqlite_temp_master WHERE substr(name, 1, 7) != 'sqlite_'";

    pub(super) fn exists(&self) -> bool {
        self.exists
    }

    /// Whether an object was lost that has hidden another one.
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Notes a statement that has succeeded, and whether a transaction is open after it.
    pub(super) fn note(&mut self, statement: &Statement<'_>, is_in_transaction: bool) {
        let Outline { kind, control, statements, .. } = statement.outline;
        match kind {
            Kind::CreateTemporary => {
                self.is_outdated = true;
                let (created, lost): (Vec<_>, _) =
                    self.lost.drain(..).partition(|name| is_created(statement, name));
                self.uncommitted.extend(created);
                self.lost = lost;
            }
            Kind::Attach => self.exists = true,
            // ROLLBACK TO may have undone any of them.
            Kind::Other if control == Control::Savepoint => self.lost.append(&mut self.uncommitted),
            // A new or renamed table changes which names are hidden.
            Kind::Drop | Kind::Detach | Kind::Other => self.is_outdated |= self.exists,
            _ => self.is_outdated |= self.exists && statements > 1,
        }
        if !is_in_transaction && kind != Kind::Rollback {
            self.uncommitted.clear();
        }
    }

    /// Assumes that the latest statements have left objects, until [`Temporary::update`] says otherwise.
    pub(super) fn assume_committed(&mut self) {
        self.exists |= self.is_outdated;
    }

    /// Takes over the rows of [`Temporary::OBJECTS`].
    pub(super) fn update(&mut self, objects: Vec<(String, bool)>, has_attached: bool) {
        self.exists = has_attached || !objects.is_empty();
        self.is_outdated = false;
        self.lost.retain(|lost| !objects.iter().any(|(name, _)| name.eq_ignore_ascii_case(lost)));
        self.hiding = objects.into_iter().filter_map(|(name, hides)| hides.then_some(name)).collect();
    }

    /// Notes that the socket is gone. Returns an error if something went with it.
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

    /// Checks that a statement does not reach an object of the database instead of a lost temporary one.
    pub(super) fn check(
        &mut self,
        statement: &Statement<'_>,
        is_in_transaction: bool,
    ) -> Result<Admission, Error> {
        if !is_in_transaction {
            self.lost.append(&mut self.uncommitted);
        }
        let Some(position) = self.lost.iter().position(|name| has_unqualified_name(statement.sql, name))
        else {
            return Ok(Admission::Execute);
        };
        match statement.outline.kind {
            Kind::CreateTemporary if is_created(statement, &self.lost[position]) => Ok(Admission::Execute),
            Kind::Drop => {
                let name = self.lost.remove(position);
                self.uncommitted.extend(is_in_transaction.then_some(name));
                Ok(Admission::Skip)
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

fn is_created(statement: &Statement<'_>, name: &str) -> bool {
    created_name(statement.sql).eq_ignore_ascii_case(name.as_bytes())
}
