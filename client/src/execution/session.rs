//! State of one SQLite connection as its user sees it, although the socket below it is replaced whenever the
//! leader changes: the transaction, and what [`super::memory`] remembers.

use tokio::time::Instant;

use super::memory::{Admission, Memory, Temporary};
use super::user::User;
use crate::routing::{Database, PooledConnection};
use crate::values::sql::{Kind, Pragma, outline};
use crate::values::{CallError, Cause, Error, Origin, Row, SqlError, Statement};
use crate::wire::failure::{ENDED_BY_OPERATOR, EVICTED, TRANSACTION_ENDED};
use crate::wire::response::ExecResult;

/// Transaction of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionState {
    None,
    Open {
        /// Whether SAVEPOINT has begun it, so that RELEASE can commit.
        is_savepoint: bool,
        has_written: bool,
    },
    /// The transaction has ended with its socket, and the program has not ended it yet.
    Lost,
    /// SQLite has rolled it back, and the program has not ended it yet.
    Aborted,
}

/// Connection of one user to a database. It connects when a call needs it.
pub(crate) struct Session {
    pub(super) user: User,
    pub(crate) socket: Option<PooledConnection>,
    pub(crate) transaction: TransactionState,
    pub(crate) memory: Memory,
    pub(super) temporary: Temporary,
    /// Counters with which the server has last answered a statement without rows.
    pub(crate) last_result: ExecResult,
    /// Whether the current or last call has committed something, or was dropped while it may have done so.
    pub(crate) has_committed: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.is_in_transaction() {
            self.disconnect();
        }
    }
}

impl Session {
    pub(crate) fn new(user: User) -> Session {
        Session {
            user,
            socket: None,
            transaction: TransactionState::None,
            memory: Memory::default(),
            temporary: Temporary::default(),
            last_result: ExecResult::default(),
            has_committed: false,
        }
    }

    /// Whether a transaction was begun and the program has not ended it.
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.transaction != TransactionState::None
    }

    /// Whether the transaction has ended without the program.
    pub(crate) fn is_transaction_lost(&self) -> bool {
        matches!(self.transaction, TransactionState::Lost | TransactionState::Aborted)
    }

    pub(super) fn is_transaction_open(&self) -> bool {
        matches!(self.transaction, TransactionState::Open { .. })
    }

    /// Whether another socket can replace this one without a loss.
    pub(crate) fn is_replaceable(&self) -> bool {
        !self.is_in_transaction() && !self.temporary.exists()
    }

    /// Closes the socket, with which an open transaction is lost. The next call connects again.
    pub(crate) fn disconnect(&mut self) {
        if self.is_transaction_open() {
            self.transaction = TransactionState::Lost;
        }
        if let Some(mut socket) = self.socket.take() {
            socket.keeps_state = true;
        }
    }

    /// Closes the socket if it can take no further request.
    pub(super) fn close_if_ended(&mut self, error: Option<&CallError>) {
        let is_dismissed = error.is_some_and(|error| {
            [TRANSACTION_ENDED, ENDED_BY_OPERATOR, EVICTED].into_iter().any(|reason| error.says(reason))
        });
        if is_dismissed || self.socket.as_ref().is_some_and(|socket| !socket.is_ready()) {
            self.disconnect();
        }
    }

    /// Returns the socket of a session that has connected.
    pub(super) fn connected(&mut self) -> &mut PooledConnection {
        self.socket.as_mut().expect("the session has connected")
    }

    /// Gets a socket, and restores the settings on it.
    pub(super) async fn connect(&mut self, database: &Database, deadline: Instant) -> Result<(), Error> {
        self.temporary.lose()?;
        let last_insert_id = self.memory.counters.last_insert_id;
        let socket = match self.user.is_pooled() {
            true => PooledConnection::take(database, deadline).await,
            false => Box::pin(PooledConnection::dedicated(database, last_insert_id, deadline)).await,
        };
        let mut socket = socket.map_err(CallError::for_read)?;
        for (position, (name, sql)) in self.memory.settings.iter().enumerate() {
            let restored = Box::pin(socket.run(&Statement::piece((sql, outline(sql))), deadline)).await;
            match restored.map_err(CallError::for_read) {
                Ok(_) => {}
                Err(Error::Sql(SqlError { code, message })) => {
                    let message =
                        format!("the setting {name} is lost, because a new leader refuses it: {message}");
                    self.memory.settings.remove(position);
                    return Err(Error::Sql(SqlError { code, message }));
                }
                Err(error) => return Err(error),
            }
        }
        let on_server = socket.state().map_or(ExecResult::default(), |state| state.counters);
        if self.user.is_pooled() && !self.has_committed {
            self.memory.adopt(on_server);
        } else {
            self.memory.connected(on_server);
        }
        self.socket = Some(socket);
        Ok(())
    }

    /// Returns an error if the transaction has ended without the program.
    pub(crate) fn check_transaction(&self) -> Result<(), Error> {
        const LOST: &str = "the transaction is lost, because an earlier call failed or was not completed";
        let text = match self.transaction {
            TransactionState::None | TransactionState::Open { .. } => return Ok(()),
            TransactionState::Aborted => return Err(Error::Sql(SqlError::rolled_back())),
            TransactionState::Lost if self.user == User::Transaction => LOST.into(),
            TransactionState::Lost => format!("{LOST}: end it with ROLLBACK and repeat it"),
        };
        Err(Error::NotCommitted(Cause::Connection(text)))
    }

    /// Refuses a statement that would meet other state on the socket than the program expects.
    pub(super) fn admit(&mut self, statement: &Statement<'_>) -> Result<Admission, Error> {
        let reads_counters = statement.outline.reads_row_id || statement.outline.reads_changes;
        if reads_counters && self.user == User::Statement && !self.connected().has_latest_change {
            let text = "last_insert_rowid() and changes() would be those of another connection: use the \
                result of `execute`, a transaction or `connection()`";
            return Err(Error::Misuse(text.into()));
        }
        self.memory.check(statement)?;
        self.temporary.check(statement, self.transaction != TransactionState::None)
    }

    /// Whether a statement can make changes to the database permanent.
    pub(super) fn can_commit(&self, statement: &Statement<'_>) -> bool {
        match (self.transaction, statement.outline.kind) {
            (_, Kind::Commit) if self.user == User::Transaction => true,
            (TransactionState::Open { has_written, .. }, Kind::Commit) => has_written,
            (TransactionState::Open { has_written, is_savepoint }, Kind::Release) => {
                has_written && is_savepoint
            }
            (TransactionState::None, _) => writes(statement),
            _ => false,
        }
    }

    /// Stops a statement whose rows were not all read, and closes a socket that takes no further request.
    pub(super) async fn end_rows(&mut self, deadline: Instant) -> Result<(), CallError> {
        let is_replaceable = self.is_replaceable();
        let Some(socket) = &mut self.socket else { return Ok(()) };
        // C servers send all rows before they notice an interruption.
        let is_worth_it = socket.is_sending_rows() && (socket.state().is_some() || !is_replaceable);
        let ended = if is_worth_it { socket.interrupt(deadline).await } else { Ok(()) };
        self.close_if_ended(None);
        ended
    }

    /// Deals with what the last call has left: unread rows, or a failure that may have ended the transaction.
    pub(super) async fn review(&mut self, deadline: Instant) -> Result<(), CallError> {
        self.end_rows(deadline).await?;
        if self.socket.as_ref().is_some_and(|socket| socket.has_failed) && self.has_ended(deadline).await? {
            self.transaction = TransactionState::Aborted;
        }
        Ok(())
    }

    /// Asks whether SQLite has ended the open transaction, if there is one. Without an answer it is lost.
    async fn has_ended(&mut self, deadline: Instant) -> Result<bool, CallError> {
        let is_open = self.is_transaction_open();
        let Some(socket) = &mut self.socket else { return Ok(false) };
        let answer = if is_open { Box::pin(socket.is_in_transaction(deadline)).await } else { Ok(true) };
        socket.has_failed = false;
        answer.map(|is_still_open| !is_still_open).inspect_err(|_| self.disconnect())
    }

    /// Notes a statement that has succeeded.
    pub(super) async fn note_success(
        &mut self,
        statement: &Statement<'_>,
        can_commit: bool,
        deadline: Instant,
    ) {
        self.last_result = self.connected().last_result;
        let kind = statement.outline.kind;
        if kind == Kind::Read {
            return;
        }
        // The call may be dropped while the server is asked whether a RELEASE has committed.
        let had_committed = self.has_committed;
        self.has_committed |= can_commit;
        self.memory.note(statement, self.is_transaction_open());
        let has_ended = match (kind, self.transaction) {
            (Kind::Commit | Kind::Rollback, _) => true,
            (Kind::Release, TransactionState::Open { is_savepoint: true, .. }) => {
                self.has_ended(deadline).await.unwrap_or(false)
            }
            _ => false,
        };
        match &mut self.transaction {
            state if has_ended => *state = TransactionState::None,
            TransactionState::Open { has_written, .. } => {
                *has_written |= writes(statement);
                self.has_committed = had_committed;
            }
            state if matches!(kind, Kind::Begin | Kind::Savepoint) => {
                *state = TransactionState::Open { is_savepoint: kind == Kind::Savepoint, has_written: false };
            }
            _ => {}
        }
        if !self.user.has_memory() {
            return;
        }
        self.temporary.note(statement, self.transaction != TransactionState::None);
        self.count(statement, deadline).await;
        if self.temporary.is_outdated() && !self.is_in_transaction() {
            self.temporary.assume_committed();
            Box::pin(self.list_temporary(deadline)).await;
        }
    }

    /// Notes a statement that has failed, and returns its error for the program.
    pub(super) async fn note_failure(
        &mut self,
        error: CallError,
        can_commit: bool,
        deadline: Instant,
    ) -> Error {
        let for_program = if can_commit { CallError::for_write } else { CallError::for_read };
        if self.user == User::Transaction {
            return for_program(error);
        }
        self.close_if_ended(Some(&error));
        let error = for_program(error);
        if let Error::Unknown(_) = error {
            self.temporary.assume_committed();
        }
        if let Some(state) = self.socket.as_ref().and_then(|socket| socket.state()) {
            self.memory.count(state.counters, false);
        }
        if let Error::Sql(refusal) | Error::NotCommitted(Cause::Refused(refusal)) = &error {
            // A run of statements that fails may have written before.
            if let TransactionState::Open { has_written, .. } = &mut self.transaction {
                *has_written |= !refusal.is_read_only();
            }
            if self.has_ended(deadline).await.unwrap_or(false) {
                let is_c = self.user == User::C;
                self.transaction = if is_c { TransactionState::Aborted } else { TransactionState::None };
            }
        }
        error
    }

    /// Takes over the counters of the server after a statement that has succeeded.
    async fn count(&mut self, statement: &Statement<'_>, deadline: Instant) {
        let changes_rows = statement.outline.changes_rows;
        let Some(state) = self.socket.as_ref().map(|socket| socket.state()) else { return };
        let counters = match state {
            Some(state) => Some(state.counters),
            None if !changes_rows => None,
            None if !statement.outline.yields_rows => Some(self.last_result),
            None if self.user.is_pooled() && statement.origin != Origin::List => None,
            None => {
                let rows = Box::pin(self.ask("SELECT last_insert_rowid(), changes()", deadline)).await;
                let pair = rows.and_then(|rows| rows.first()?.to().ok());
                pair.map(|(last_insert_id, rows_affected)| ExecResult { last_insert_id, rows_affected })
            }
        };
        if let Some(counters) = counters {
            self.memory.count(counters, changes_rows);
        }
    }

    /// Asks which temporary objects and attached databases there are.
    async fn list_temporary(&mut self, deadline: Instant) -> Option<()> {
        let objects = self.ask(Temporary::OBJECTS, deadline).await?;
        let objects = objects.iter().map(Row::to).collect::<Result<_, _>>().ok()?;
        let schemas = self.ask("PRAGMA database_list", deadline).await?;
        // The numbers 0 and 1 are those of main and temp.
        let has_attached = schemas.iter().any(|schema| !matches!(schema.get::<i64>(0), Ok(0 | 1)));
        self.temporary.update(objects, has_attached);
        Some(())
    }

    /// Executes a query of the client itself. Its failure is none of the program's statement.
    async fn ask(&mut self, sql: &str, deadline: Instant) -> Option<Vec<Row>> {
        let rows = self.socket.as_mut().filter(|socket| socket.is_ready())?.collect(sql, deadline).await;
        self.close_if_ended(rows.as_ref().err());
        rows.ok()
    }
}

/// Whether a statement can change the database. Of the settings, only `auto_vacuum` can.
fn writes(statement: &Statement<'_>) -> bool {
    match statement.outline.kind {
        Kind::Change | Kind::Drop | Kind::Vacuum | Kind::Other => true,
        Kind::Setting => Pragma::parse(statement.sql).is_some_and(|pragma| pragma.auto_vacuum().is_some()),
        _ => false,
    }
}
