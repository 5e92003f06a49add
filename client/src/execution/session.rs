//! Gives the application the view of one continuous SQLite connection, although the socket underneath is
//! replaced whenever the leader changes.
//!
//! A [`SqlSession`] follows the statements that pass through it, and so knows whether a transaction is open
//! and whether that transaction has written. This knowledge serves two purposes:
//!
//! * It tells which requests can commit. Only those requests have an uncertain outcome if their response is
//!   lost.
//! * If the socket fails during a transaction, the session marks the transaction as lost and refuses all
//!   statements until the application ends the transaction. Otherwise the remaining statements would run on
//!   the new socket in autocommit mode, and half of a transaction would be committed.
//!
//! When it reconnects, the session also restores the PRAGMA settings that [`super::connection_state`] has
//! recorded.

use tokio::time::Instant;

use super::api_kind::ApiKind;
use super::connection_state::{RestorableState, StatementAction, TemporaryObjects};
use crate::routing::{Database, PooledConnection};
use crate::values::sql::{ParsedPragma, SqlKind, outline};
use crate::values::{Cause, Error, OutgoingStatement, RoundTripError, Row, SqlError, StatementOrigin};
use crate::wire::failure::{ENDED_BY_OPERATOR, EVICTED, TRANSACTION_ENDED};
use crate::wire::response::ExecResult;

/// State of a session's transaction, as the application must see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientTransactionState {
    None,
    Open {
        /// Whether SAVEPOINT started the transaction, in which case RELEASE can commit it.
        is_savepoint: bool,
        has_written: bool,
    },
    /// The transaction was lost with its socket, and the application has not ended it yet.
    Lost,
    /// SQLite has rolled the transaction back after an error, and the application has not ended it yet.
    Aborted,
}

/// Logical connection to a database. It gets a socket when a call needs one, and replaces that socket after a
/// failure.
pub(crate) struct SqlSession {
    pub(super) api: ApiKind,
    pub(crate) socket: Option<PooledConnection>,
    pub(crate) transaction: ClientTransactionState,
    pub(crate) restorable: RestorableState,
    pub(super) temporary: TemporaryObjects,
    /// Row id and change count from the server's last response to a statement without rows.
    pub(crate) last_result: ExecResult,
    /// Whether the current or last call has committed something, or was dropped while a request that can
    /// commit was in flight.
    pub(crate) has_committed: bool,
    /// Whether no statement has run since the client rolled back the transaction of a failed script. The
    /// application may still send its own ROLLBACK, which then succeeds.
    pub(crate) accepts_rollback: bool,
}

impl Drop for SqlSession {
    fn drop(&mut self) {
        if self.is_in_transaction() {
            self.disconnect();
        }
    }
}

impl SqlSession {
    pub(crate) fn new(user: ApiKind) -> SqlSession {
        SqlSession {
            api: user,
            socket: None,
            transaction: ClientTransactionState::None,
            restorable: RestorableState::default(),
            temporary: TemporaryObjects::default(),
            last_result: ExecResult::default(),
            has_committed: false,
            accepts_rollback: false,
        }
    }

    /// Whether the application has begun a transaction and not ended it. The transaction may be lost or
    /// aborted.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.transaction != ClientTransactionState::None
    }

    /// Whether the transaction has ended on the server although the application has not ended it.
    pub(crate) fn is_transaction_lost(&self) -> bool {
        matches!(self.transaction, ClientTransactionState::Lost | ClientTransactionState::Aborted)
    }

    pub(super) fn is_transaction_open(&self) -> bool {
        matches!(self.transaction, ClientTransactionState::Open { .. })
    }

    /// Whether the socket can be replaced without losing a transaction, a temporary object or an attached
    /// database.
    pub(crate) fn is_replaceable(&self) -> bool {
        !self.is_in_transaction() && !self.temporary.exists()
    }

    /// Closes the socket, which loses an open transaction. The next call connects again.
    pub(crate) fn disconnect(&mut self) {
        if self.is_transaction_open() {
            self.transaction = ClientTransactionState::Lost;
        }
        if let Some(mut socket) = self.socket.take() {
            socket.keeps_state = true;
        }
    }

    /// Closes the socket if it cannot take another request, or if `error` says that the server has terminated
    /// the transaction or the session.
    pub(super) fn close_if_ended(&mut self, error: Option<&RoundTripError>) {
        let is_dismissed = error.is_some_and(|error| {
            [TRANSACTION_ENDED, ENDED_BY_OPERATOR, EVICTED].into_iter().any(|reason| error.says(reason))
        });
        if is_dismissed || self.socket.as_ref().is_some_and(|socket| !socket.is_ready()) {
            self.disconnect();
        }
    }

    /// Returns the socket. Panics unless the session has connected.
    pub(super) fn connected(&mut self) -> &mut PooledConnection {
        self.socket.as_mut().expect("the session has connected")
    }

    /// Gets a socket from the pool or opens a dedicated one, and replays the recorded settings on it.
    pub(super) async fn connect(&mut self, database: &Database, deadline: Instant) -> Result<(), Error> {
        self.temporary.lose()?;
        let last_insert_id = self.restorable.counters.last_insert_id;
        let socket = match self.api.is_pooled() {
            true => PooledConnection::take(database, deadline).await,
            false => Box::pin(PooledConnection::dedicated(database, last_insert_id, deadline)).await,
        };
        let mut socket = socket.map_err(RoundTripError::for_read)?;
        for (position, (name, sql)) in self.restorable.settings.iter().enumerate() {
            let restored =
                Box::pin(socket.run(&OutgoingStatement::piece((sql, outline(sql))), deadline)).await;
            match restored.map_err(RoundTripError::for_read) {
                Ok(_) => {}
                Err(Error::Sql(SqlError { code, message })) => {
                    let message =
                        format!("the setting {name} is lost, because a new leader refuses it: {message}");
                    self.restorable.settings.remove(position);
                    return Err(Error::Sql(SqlError { code, message }));
                }
                Err(error) => return Err(error),
            }
        }
        let on_server = socket.state().map_or(ExecResult::default(), |state| state.counters);
        if self.api.is_pooled() && !self.has_committed {
            self.restorable.adopt(on_server);
        } else {
            self.restorable.connected(on_server);
        }
        self.socket = Some(socket);
        Ok(())
    }

    /// Fails if the transaction is lost or aborted, and the application has not ended it yet.
    pub(crate) fn check_transaction(&self) -> Result<(), Error> {
        const LOST: &str = "the transaction is lost, because an earlier call failed or was not completed";
        let text = match self.transaction {
            ClientTransactionState::None | ClientTransactionState::Open { .. } => return Ok(()),
            ClientTransactionState::Aborted => return Err(Error::Sql(SqlError::rolled_back())),
            ClientTransactionState::Lost if self.api == ApiKind::Transaction => LOST.into(),
            ClientTransactionState::Lost => format!("{LOST}: end it with ROLLBACK and repeat it"),
        };
        Err(Error::NotCommitted(Cause::Connection(text)))
    }

    /// Refuses a statement that depends on connection state which the current socket does not have.
    pub(super) fn admit(&mut self, statement: &OutgoingStatement<'_>) -> Result<StatementAction, Error> {
        let reads_counters = statement.outline.reads_row_id || statement.outline.reads_changes;
        if reads_counters && self.api == ApiKind::Statement && !self.connected().has_latest_change {
            let text = "last_insert_rowid() and changes() would be those of another connection: use the \
                result of `execute`, a transaction or `connection()`";
            return Err(Error::Misuse(text.into()));
        }
        self.restorable.check(statement)?;
        self.temporary.check(statement, self.transaction != ClientTransactionState::None)
    }

    /// Whether executing this statement in the current state can commit changes to the database.
    pub(super) fn can_commit(&self, statement: &OutgoingStatement<'_>) -> bool {
        match (self.transaction, statement.outline.kind) {
            (_, SqlKind::Commit) if self.api == ApiKind::Transaction => true,
            (ClientTransactionState::Open { has_written, .. }, SqlKind::Commit) => has_written,
            (ClientTransactionState::Open { has_written, is_savepoint }, SqlKind::Release) => {
                has_written && is_savepoint
            }
            (ClientTransactionState::None, _) => writes(statement),
            _ => false,
        }
    }

    /// Interrupts a statement whose rows were not all read, and closes the socket if it cannot take another
    /// request.
    pub(super) async fn end_rows(&mut self, deadline: Instant) -> Result<(), RoundTripError> {
        let is_replaceable = self.is_replaceable();
        let Some(socket) = &mut self.socket else { return Ok(()) };
        // C dqlite sends all remaining rows before it notices an interruption. With such a server, closing
        // the socket is cheaper, provided that no state is lost with it.
        let is_worth_it = socket.is_sending_rows() && (socket.state().is_some() || !is_replaceable);
        let ended = if is_worth_it { socket.interrupt(deadline).await } else { Ok(()) };
        self.close_if_ended(None);
        ended
    }

    /// Cleans up after the previous call. Discards unread rows, and finds out whether a failed statement has
    /// made SQLite roll back the transaction.
    pub(super) async fn review(&mut self, deadline: Instant) -> Result<(), RoundTripError> {
        self.end_rows(deadline).await?;
        if self.socket.as_ref().is_some_and(|socket| socket.has_failed) && self.has_ended(deadline).await? {
            self.transaction = ClientTransactionState::Aborted;
        }
        Ok(())
    }

    /// Asks the server whether SQLite has ended the open transaction, if there is one. If the server does not
    /// respond, the transaction is lost.
    async fn has_ended(&mut self, deadline: Instant) -> Result<bool, RoundTripError> {
        let is_open = self.is_transaction_open();
        let Some(socket) = &mut self.socket else { return Ok(false) };
        let answer = if is_open { Box::pin(socket.is_in_transaction(deadline)).await } else { Ok(true) };
        socket.has_failed = false;
        answer.map(|is_still_open| !is_still_open).inspect_err(|_| self.disconnect())
    }

    /// Updates the state of the session after a statement has succeeded.
    pub(super) async fn note_success(
        &mut self,
        statement: &OutgoingStatement<'_>,
        can_commit: bool,
        deadline: Instant,
    ) {
        self.last_result = self.connected().last_result;
        let kind = statement.outline.kind;
        if kind == SqlKind::Read {
            return;
        }
        // Assume a commit for now, because the call may be dropped while `has_ended` asks the server whether
        // a RELEASE has committed.
        let had_committed = self.has_committed;
        self.has_committed |= can_commit;
        self.restorable.note(statement, self.is_transaction_open());
        let has_ended = match (kind, self.transaction) {
            (SqlKind::Commit | SqlKind::Rollback, _) => true,
            (SqlKind::Release, ClientTransactionState::Open { is_savepoint: true, .. }) => {
                self.has_ended(deadline).await.unwrap_or(false)
            }
            _ => false,
        };
        match &mut self.transaction {
            state if has_ended => *state = ClientTransactionState::None,
            ClientTransactionState::Open { has_written, .. } => {
                *has_written |= writes(statement);
                self.has_committed = had_committed;
            }
            state if matches!(kind, SqlKind::Begin | SqlKind::Savepoint) => {
                *state = ClientTransactionState::Open {
                    is_savepoint: kind == SqlKind::Savepoint,
                    has_written: false,
                };
            }
            _ => {}
        }
        if !self.api.keeps_connection_state() {
            return;
        }
        self.temporary.note(statement, self.transaction != ClientTransactionState::None);
        self.count(statement, deadline).await;
        if self.temporary.is_outdated() && !self.is_in_transaction() {
            self.temporary.assume_committed();
            Box::pin(self.list_temporary(deadline)).await;
        }
    }

    /// Updates the state of the session after a statement has failed, and returns the error for the
    /// application.
    pub(super) async fn note_failure(
        &mut self,
        error: RoundTripError,
        can_commit: bool,
        deadline: Instant,
    ) -> Error {
        let for_program = if can_commit { RoundTripError::for_write } else { RoundTripError::for_read };
        if self.api == ApiKind::Transaction {
            return for_program(error);
        }
        self.close_if_ended(Some(&error));
        let error = for_program(error);
        if let Error::Unknown(_) = error {
            self.temporary.assume_committed();
        }
        if let Some(state) = self.socket.as_ref().and_then(|socket| socket.state()) {
            self.restorable.count(state.counters, false);
        }
        if let Error::Sql(refusal) | Error::NotCommitted(Cause::Refused(refusal)) = &error {
            // The request may have contained several statements, of which the earlier ones have written.
            if let ClientTransactionState::Open { has_written, .. } = &mut self.transaction {
                *has_written |= !refusal.is_read_only();
            }
            if self.has_ended(deadline).await.unwrap_or(false) {
                let is_c = self.api == ApiKind::CApi;
                self.transaction =
                    if is_c { ClientTransactionState::Aborted } else { ClientTransactionState::None };
            }
        }
        error
    }

    /// Updates the row id and the change count after a statement has succeeded. If the server does not report
    /// them, they may have to be queried.
    async fn count(&mut self, statement: &OutgoingStatement<'_>, deadline: Instant) {
        let changes_rows = statement.outline.changes_rows;
        let Some(state) = self.socket.as_ref().map(|socket| socket.state()) else { return };
        let counters = match state {
            Some(state) => Some(state.counters),
            None if !changes_rows => None,
            None if !statement.outline.yields_rows => Some(self.last_result),
            None if self.api.is_pooled() && statement.origin != StatementOrigin::List => None,
            None => {
                let rows = Box::pin(self.ask("SELECT last_insert_rowid(), changes()", deadline)).await;
                let pair = rows.and_then(|rows| rows.first()?.to().ok());
                pair.map(|(last_insert_id, rows_affected)| ExecResult { last_insert_id, rows_affected })
            }
        };
        if let Some(counters) = counters {
            self.restorable.count(counters, changes_rows);
        }
    }

    /// Asks the server which temporary objects and attached databases the connection has.
    async fn list_temporary(&mut self, deadline: Instant) -> Option<()> {
        let objects = self.ask(TemporaryObjects::OBJECTS, deadline).await?;
        let objects = objects.iter().map(Row::to).collect::<Result<_, _>>().ok()?;
        let schemas = self.ask("PRAGMA database_list", deadline).await?;
        // The schemas with the numbers 0 and 1 are `main` and `temp`.
        let has_attached = schemas.iter().any(|schema| !matches!(schema.get::<i64>(0), Ok(0 | 1)));
        self.temporary.update(objects, has_attached);
        Some(())
    }

    /// Executes a query for the client's own bookkeeping. A failure returns `None`, because it must not be
    /// reported as a failure of the application's statement.
    async fn ask(&mut self, sql: &str, deadline: Instant) -> Option<Vec<Row>> {
        let rows = self.socket.as_mut().filter(|socket| socket.is_ready())?.collect(sql, deadline).await;
        self.close_if_ended(rows.as_ref().err());
        rows.ok()
    }
}

/// Whether a statement can change the database. Among the settings, only `auto_vacuum` can.
fn writes(statement: &OutgoingStatement<'_>) -> bool {
    match statement.outline.kind {
        SqlKind::Change | SqlKind::Drop | SqlKind::Vacuum | SqlKind::Other => true,
        SqlKind::Setting => {
            ParsedPragma::parse(statement.sql).is_some_and(|pragma| pragma.auto_vacuum().is_some())
        }
        _ => false,
    }
}
