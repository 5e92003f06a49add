//! One call of a [`Connection`]: connecting, executing, repeating, and keeping track of what the server's
//! connection has afterwards.

use tokio::task::yield_now;
use tokio::time::Instant;

use super::memory::{Temporary, Verdict};
use super::{Connection, TransactionState, User, batch};
use crate::database::Repetition;
use crate::error::{CallError, Cause, Error, SqlError};
use crate::pool::Lease;
use crate::row::{Pages, Row};
use crate::sql::{Kind, outline};
use crate::step::{Step, Want};
use crate::wire::response::ExecResult;

/// Number of steps after which a batch lets its caller look for an interruption. A socket that waits for its
/// answers itself gives no occasion for that.
const STEPS_IN_A_ROW_MAX: usize = 16;

/// Call of a connection, with its deadline. If it is dropped before its end, it closes the socket, so that
/// the statement stops and half a batch cannot be committed.
pub(crate) struct Call<'a> {
    connection: &'a mut Connection,
    repetition: Repetition,
    is_running: bool,
    /// Whether the request that is under way can commit.
    can_commit: bool,
    has_committed: bool,
    /// Whether the open transaction was begun by this call, so that the program does not know it yet.
    owns_transaction: bool,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let connection = &mut *self.connection;
        connection.may_have_committed = self.has_committed;
        if !self.is_running {
            return;
        }
        let is_busy = connection.lease.as_mut().is_some_and(|lease| !lease.is_ready());
        let is_sent = connection.lease.as_mut().is_some_and(|lease| lease.has_sent_statement());
        if self.can_commit && is_busy && is_sent {
            connection.may_have_committed = true;
            connection.temporary.assume_committed();
        }
        if is_busy || connection.is_in_transaction() {
            connection.disconnect();
        }
        if self.owns_transaction {
            connection.transaction = TransactionState::None;
        }
    }
}

impl<'a> Call<'a> {
    pub(crate) fn new(connection: &'a mut Connection) -> Call<'a> {
        let repetition = Repetition::new(connection.database.timeout);
        let is_running = false;
        let can_commit = false;
        let has_committed = false;
        let owns_transaction = false;
        Call { connection, repetition, is_running, can_commit, has_committed, owns_transaction }
    }

    /// Executes one statement. The rows of one that writes are all received.
    pub(crate) async fn statement(&mut self, step: &Step<'_>) -> Result<Pages, Error> {
        self.begin().await;
        let is_complete = step.want == Want::FirstFrame && !step.outline.only_reads;
        let step = Step { want: if is_complete { Want::Everything } else { step.want }, ..*step };
        // C servers before 1.15.1 do not replicate what a query writes, but the transaction around it. It
        // also ensures that nothing is committed whose rows do not arrive.
        let result = if step.outline.returning && !step.outline.only_reads && self.owns_transaction {
            Box::pin(self.script(&batch::atomically(&[step]))).await
        } else {
            self.repeat(&step).await
        };
        self.is_running = false;
        result
    }

    /// Executes a text of any number of statements.
    pub(crate) async fn batch(&mut self, sql: &str) -> Result<(), Error> {
        self.begin().await;
        let result = match batch::plan(sql, self.connection.is_in_transaction(), self.connection.user) {
            Ok(steps) => Box::pin(self.script(&steps)).await.map(drop),
            Err(error) => Err(error),
        };
        self.is_running = false;
        result
    }

    /// Lets the server check one statement. Returns the number of its parameters.
    pub(crate) async fn parameters(&mut self, sql: &str) -> Result<usize, Error> {
        self.begin().await;
        let result = loop {
            match self.prepare(sql).await {
                Err(error) if !self.connection.is_in_transaction() => {
                    if let Err(error) = self.repetition.after(error).await {
                        break Err(error);
                    }
                }
                result => break result,
            }
        };
        self.is_running = false;
        result
    }

    async fn prepare(&mut self, sql: &str) -> Result<usize, Error> {
        self.check_transaction()?;
        let deadline = self.repetition.deadline;
        let count = self.connect().await?.parameters(sql, deadline).await;
        self.close_if_ended(count.as_ref().err());
        count.map_err(CallError::for_read)
    }

    /// Stops a statement whose rows were not all read, and finds out what a failure among them has done.
    pub(crate) async fn end_stream(&mut self) {
        self.begin().await;
        self.is_running = false;
    }

    async fn begin(&mut self) {
        self.is_running = true;
        if self.connection.has_stream {
            Box::pin(self.interrupt()).await;
        }
        self.owns_transaction = !self.connection.is_in_transaction();
    }

    async fn interrupt(&mut self) {
        self.connection.has_stream = false;
        let is_replaceable = self.connection.is_replaceable();
        let Some(lease) = &mut self.connection.lease else { return };
        // C servers send all rows before they notice an interruption.
        if lease.is_sending_rows() && (lease.state().is_some() || !is_replaceable) {
            let _ = lease.interrupt(self.repetition.deadline).await;
        }
        let has_failed = lease.has_failed();
        self.close_if_ended(None);
        if has_failed && self.ask_for_transaction().await == Some(false) {
            // The failure may have come behind the last row that the program has read.
            self.connection.transaction = TransactionState::Aborted;
        }
    }

    /// Executes steps until one fails. Repeats a transaction that begins among them if it is lost. Returns
    /// the rows of the step that wants them.
    async fn script(&mut self, steps: &[Step<'_>]) -> Result<Pages, Error> {
        let mut next = 0;
        let mut start = None;
        let mut rows = Pages::default();
        while let Some(step) = steps.get(next) {
            if !self.connection.is_in_transaction() {
                start = Some((next, self.connection.memory.clone()));
                self.owns_transaction = true;
            }
            if (next + 1) % STEPS_IN_A_ROW_MAX == 0 {
                yield_now().await;
            }
            let is_late = next > 0 && Instant::now() >= self.repetition.deadline;
            let result =
                if is_late { Err(Error::NotCommitted(Cause::Timeout)) } else { self.repeat(step).await };
            let error = match result {
                Ok(pages) => {
                    rows = if step.want == Want::Nothing { rows } else { pages };
                    next += 1;
                    continue;
                }
                Err(error) => error,
            };
            let Some((first, memory)) = start.take().filter(|(first, _)| *first < next) else {
                return Err(self.explain(error));
            };
            let is_for_program = !steps[first].is_implicit && self.connection.user != User::Pool;
            if is_for_program && !matches!(error, Error::NotCommitted(_) | Error::Unknown(_)) {
                // As in SQLite, the transaction stays open unless the error has ended it.
                if self.connection.is_transaction_lost() {
                    self.connection.transaction = TransactionState::None;
                }
                return Err(self.explain(error));
            }
            self.roll_back().await;
            if let Err(error) = self.repetition.after(error).await {
                return Err(self.explain(error));
            }
            if self.connection.lease.is_none() || self.connection.memory.settings != memory.settings {
                self.connection.disconnect();
                self.connection.memory = memory;
            }
            next = first;
        }
        if self.connection.user == User::Pool && self.connection.is_in_transaction() {
            self.roll_back().await;
            let text = "the batch has left a transaction open, which was rolled back: add COMMIT, or use \
                `connection()`";
            return Err(self.explain(Error::Misuse(text.into())));
        }
        Ok(rows)
    }

    /// Returns the error of a batch, which must not claim that nothing has changed if a part is committed.
    fn explain(&self, error: Error) -> Error {
        const PARTLY: &str = "earlier statements of the batch are committed";
        match error {
            error if !self.has_committed => error,
            Error::Sql(SqlError { code, message }) => {
                Error::Sql(SqlError { code, message: format!("{message}; {PARTLY}") })
            }
            Error::Misuse(text) => Error::Misuse(format!("{text}; {PARTLY}")),
            Error::NotCommitted(cause) => Error::Unknown(Cause::Connection(format!("{cause}; {PARTLY}"))),
            error => error,
        }
    }

    /// Ends the transaction, if there is one, and closes the socket if nothing else helps.
    pub(crate) async fn roll_back(&mut self) {
        let was_running = std::mem::replace(&mut self.is_running, true);
        self.owns_transaction = true;
        let rollback = Step::implicit("ROLLBACK", Want::Nothing);
        if self.is_open() && self.attempt(&rollback).await.is_err() {
            self.connection.disconnect();
        }
        self.connection.transaction = TransactionState::None;
        self.is_running = was_running;
    }

    fn is_open(&self) -> bool {
        matches!(self.connection.transaction, TransactionState::Open { .. })
    }

    /// Returns an error if the transaction has ended without the program.
    fn check_transaction(&self) -> Result<(), Error> {
        match self.connection.transaction {
            TransactionState::Lost => {
                let text = "the transaction is lost, because an earlier call failed or was not completed: \
                    end it with ROLLBACK and repeat it";
                Err(Error::NotCommitted(Cause::Connection(text.into())))
            }
            TransactionState::Aborted => Err(Error::Sql(SqlError::rolled_back())),
            TransactionState::None | TransactionState::Open { .. } => Ok(()),
        }
    }

    /// Executes a step, and repeats it as long as that is safe.
    async fn repeat(&mut self, step: &Step<'_>) -> Result<Pages, Error> {
        let (mut step, kind) = (*step, step.outline.kind);
        if kind == Kind::Begin && self.connection.transaction == TransactionState::Aborted {
            self.connection.transaction = TransactionState::None;
            self.owns_transaction = true;
        }
        loop {
            let was_in_transaction = self.connection.is_in_transaction();
            let error = match self.attempt(&step).await {
                Ok(pages) => return Ok(pages),
                Err(error) => error,
            };
            if self.connection.is_transaction_lost() && matches!(kind, Kind::Commit | Kind::Rollback) {
                self.connection.transaction = TransactionState::None;
                return if kind == Kind::Rollback { Ok(Pages::default()) } else { Err(error) };
            }
            let refusal = error.sql();
            if step.is_implicit && step.sql == batch::BEGIN && refusal.is_some_and(SqlError::is_read_only) {
                // The transaction may only read, for which it needs no lock.
                step = Step::implicit("BEGIN", Want::Nothing);
                continue;
            }
            let waits =
                self.is_open() && step.outline.statements == 1 && refusal.is_some_and(SqlError::is_busy);
            if was_in_transaction && !waits {
                return Err(error);
            }
            self.repetition.after(error).await?;
        }
    }

    /// Executes a step once.
    async fn attempt(&mut self, step: &Step<'_>) -> Result<Pages, Error> {
        self.check_transaction()?;
        let deadline = self.repetition.deadline;
        let can_commit = self.commits(step);
        self.connect().await?;
        self.connection.memory.check(step)?;
        let is_in_transaction = self.connection.is_in_transaction();
        if let Verdict::Skip = self.connection.temporary.check(step, is_in_transaction)? {
            return Ok(Pages::default());
        }
        self.connection.is_changed |= step.outline.keeps_state;
        let lease = self.connection.lease.as_mut().expect("it is connected");
        lease.note(&step.outline);
        let checked = if can_commit { lease.check_idle(deadline).await } else { Ok(()) };
        self.can_commit = can_commit && checked.is_ok();
        let result = match checked {
            Ok(()) => lease.run(step, deadline).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(pages) => {
                self.can_commit = false;
                self.succeeded(step, can_commit, pages.is_complete()).await;
                Ok(pages)
            }
            Err(error) => Box::pin(self.settle(step, error)).await.map(|()| Pages::default()),
        }
    }

    /// Returns the true result of a step that has ended with an error, although it may have committed. It has
    /// no rows then: those of RETURNING arrive before the commit.
    async fn settle(&mut self, step: &Step<'_>, mut error: CallError) -> Result<(), Error> {
        let lease = self.connection.lease.as_mut().expect("it is connected");
        if self.can_commit && error.is_doubtful() {
            error = match lease.settle(step, error, self.repetition.deadline).await {
                Ok(_) => {
                    self.can_commit = false;
                    self.succeeded(step, true, true).await;
                    self.connection.disconnect();
                    return Ok(());
                }
                Err(error) => error,
            };
            if matches!(&error, CallError::Refused(refusal) if !refusal.is_ambiguous()) {
                // The statement has failed and kept some changes.
                self.connection.memory.count(lease.last_result(), true);
            }
        }
        let can_commit = std::mem::take(&mut self.can_commit);
        Err(self.failed(error, can_commit).await)
    }

    /// Whether a step can make changes to the database permanent.
    fn commits(&self, step: &Step<'_>) -> bool {
        match (self.connection.transaction, step.outline.kind) {
            (TransactionState::Open { has_written, .. }, Kind::Commit) => has_written,
            (TransactionState::Open { has_written, is_savepoint }, Kind::Release) => {
                has_written && is_savepoint
            }
            (TransactionState::None, _) => writes(step),
            _ => false,
        }
    }

    /// Returns the socket. Connects and restores the settings if there is none.
    async fn connect(&mut self) -> Result<&mut Lease, Error> {
        if self.connection.lease.is_none() {
            self.connection.lease = Some(Box::pin(self.reconnect()).await?);
        }
        Ok(self.connection.lease.as_mut().expect("it is connected"))
    }

    async fn reconnect(&mut self) -> Result<Box<Lease>, Error> {
        let Connection { database, user, memory, temporary, .. } = &mut *self.connection;
        temporary.lose()?;
        let pool = &database.pool;
        let deadline = self.repetition.deadline;
        let id = memory.counters.last_insert_id;
        let lease = match user {
            User::Pool => pool.lease(&database.name, deadline).await,
            User::Rust | User::C => pool.dedicate(&database.name, id, deadline).await,
        };
        let mut lease = Box::new(lease.map_err(CallError::for_read)?);
        lease.set_keeps_state(true);
        for position in 0..memory.settings.len() {
            let sql = &memory.settings[position].1;
            let restored = lease.run(&Step::piece((sql, outline(sql))), deadline).await;
            match restored.map_err(CallError::for_read) {
                Ok(_) => {}
                Err(Error::Sql(SqlError { code, message })) => {
                    let (name, _) = memory.settings.remove(position);
                    let message =
                        format!("the setting {name} is lost, because a new leader refuses it: {message}");
                    return Err(Error::Sql(SqlError { code, message }));
                }
                Err(error) => return Err(error),
            }
        }
        let on_server = lease.state().map_or(ExecResult::default(), |state| state.counters);
        if *user == User::Pool && !self.has_committed {
            memory.adopt(on_server);
        } else {
            memory.connected(on_server);
        }
        Ok(lease)
    }

    /// Closes the socket if it can take no further request.
    fn close_if_ended(&mut self, error: Option<&CallError>) {
        let is_dismissed = matches!(error, Some(CallError::Refused(error)) if error.is_dismissal());
        if is_dismissed || self.connection.lease.as_mut().is_some_and(|lease| !lease.is_ready()) {
            self.connection.disconnect();
        }
    }

    async fn succeeded(&mut self, step: &Step<'_>, can_commit: bool, is_complete: bool) {
        let kind = step.outline.kind;
        let was_open = self.is_open();
        self.connection.has_stream = !is_complete;
        if kind == Kind::Read {
            return;
        }
        // The call may be dropped while the server is asked whether a RELEASE has committed.
        let had_committed = self.has_committed;
        self.has_committed |= can_commit;
        self.connection.memory.note(step, was_open);
        let is_open = match kind {
            Kind::Begin | Kind::Savepoint => Some(true),
            Kind::Commit | Kind::Rollback => Some(false),
            Kind::Release => self.ask_for_transaction().await,
            _ => Some(was_open),
        };
        match (is_open, &mut self.connection.transaction) {
            (Some(true), TransactionState::Open { has_written, .. }) => {
                *has_written |= writes(step);
                self.has_committed = had_committed;
            }
            (Some(true), state) => {
                *state = TransactionState::Open { is_savepoint: kind == Kind::Savepoint, has_written: false };
            }
            (Some(false), state) => *state = TransactionState::None,
            (None, _) => {}
        }
        let is_in_transaction = self.connection.is_in_transaction();
        self.connection.temporary.note(step, is_in_transaction);
        self.count(step).await;
        if self.connection.temporary.is_outdated() && !self.connection.is_in_transaction() {
            self.connection.temporary.assume_committed();
            Box::pin(self.list_temporary()).await;
        }
    }

    async fn failed(&mut self, error: CallError, can_commit: bool) -> Error {
        self.close_if_ended(Some(&error));
        let error = if can_commit { error.for_write() } else { error.for_read() };
        if let Error::Unknown(_) = error {
            self.connection.temporary.assume_committed();
        }
        if let Some(state) = self.connection.lease.as_mut().and_then(|lease| lease.state()) {
            self.connection.memory.count(state.counters, false);
        }
        if let Error::Sql(refusal) | Error::NotCommitted(Cause::Refused(refusal)) = &error {
            // A run of statements that fails may have written before.
            if let TransactionState::Open { has_written, .. } = &mut self.connection.transaction {
                *has_written |= !refusal.is_read_only();
            }
            if self.ask_for_transaction().await == Some(false) {
                let is_c = self.connection.user == User::C;
                self.connection.transaction =
                    if is_c { TransactionState::Aborted } else { TransactionState::None };
            }
        }
        error
    }

    /// Returns whether the transaction that was open still is. Returns `None` if none was open, or if it is
    /// lost.
    async fn ask_for_transaction(&mut self) -> Option<bool> {
        let is_open = self.is_open();
        let lease = self.connection.lease.as_mut().filter(|_| is_open)?;
        let answer = lease.is_in_transaction(self.repetition.deadline).await;
        if answer.is_err() {
            self.connection.disconnect();
        }
        answer.ok()
    }

    /// Takes over the counters of the server after a statement that has succeeded.
    async fn count(&mut self, step: &Step<'_>) {
        let changes_rows = step.outline.changes_rows;
        let user = self.connection.user;
        let Some(lease) = &mut self.connection.lease else { return };
        let counters = match lease.state() {
            Some(state) => Some(state.counters),
            None if !changes_rows => None,
            None if !step.outline.yields_rows => Some(lease.last_result()),
            None if user == User::Pool => None,
            None => {
                let rows = Box::pin(self.ask("SELECT last_insert_rowid(), changes()")).await;
                let pair = rows.and_then(|rows| rows.first()?.to().ok());
                pair.map(|(last_insert_id, rows_affected)| ExecResult { last_insert_id, rows_affected })
            }
        };
        if let Some(counters) = counters {
            self.connection.memory.count(counters, changes_rows);
        }
    }

    /// Asks which temporary objects and attached databases there are.
    async fn list_temporary(&mut self) -> Option<()> {
        let objects = self.ask(Temporary::OBJECTS).await?;
        let objects = objects.iter().map(Row::to).collect::<Result<_, _>>().ok()?;
        let schemas = self.ask("PRAGMA database_list").await?;
        // The numbers 0 and 1 are those of main and temp.
        let has_attached = schemas.iter().any(|schema| !matches!(schema.get::<i64>(0), Ok(0 | 1)));
        self.connection.temporary.update(objects, has_attached);
        Some(())
    }

    /// Executes a query of the client itself. Its failure is none of the program's statement.
    async fn ask(&mut self, sql: &str) -> Option<Vec<Row>> {
        let lease = self.connection.lease.as_mut().filter(|lease| lease.is_ready())?;
        let rows = lease.collect(sql, &[], self.repetition.deadline).await;
        self.close_if_ended(rows.as_ref().err());
        rows.ok()
    }
}

/// Whether a step can change the database.
fn writes(step: &Step<'_>) -> bool {
    match step.outline.kind {
        Kind::Change | Kind::Drop | Kind::Vacuum | Kind::Other => true,
        Kind::Setting => step.outline.needs_autocommit && batch::sets_auto_vacuum(step.sql),
        _ => false,
    }
}
