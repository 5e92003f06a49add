//! SQLite connection of one client: prepared statements, transactions, and the path of a write through the
//! write lane and the speculative view to the log.
//!
//! A statement that writes has these steps: [`DatabaseConnection::enter`] waits for the lane and switches to
//! the speculative view. The statement is executed. [`DatabaseConnection::propose`] sends the closed
//! transaction to Raft while the lane is still held, so that the log has the order of execution.
//! [`DatabaseConnection::leave`] releases the lane, and waits until the speculative state on which the
//! response depends is committed.

use super::blockers::WriteTransaction;
use super::connection::progress::{Progress, Stage, Text, shortened};
use super::connection::query::{Columns, Query};
use super::connection::totals::{Totals, WriteLockTime};
use super::connection::undo_point::{Ending, UndoPoint};
use super::connection::wait_pragma::{STAND_IN, WaitPragma};
use super::fairness::budget::{Budget, ClientWatch};
use super::fairness::turns::{Stopped, blocking_runtime};
use super::lane::LaneGuard;
use super::registry::{ReplicatedDatabase, SchemaDefinitions};
use super::resources::Resources;
use super::{Failure, Leadership, Refused};
use crate::sqlite::{self, Activity, Statement, Step, TransactionState};
use crate::vfs::{DatabaseDefect, VfsConnection, View};
use crate::wire::access::Access;
use crate::wire::failure;
use crate::wire::outcome::Receipt;
use crate::wire::response::ExecResult;
use crate::wire::result_code::{CANTOPEN, INTERRUPT};
use crate::wire::tuple::{Params, Value};
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

pub mod batch;
mod compilation;
mod local;
pub mod progress;
mod proposing;
pub mod query;
mod shape;
mod state;
pub mod timeouts;
pub mod totals;
mod undo_point;
pub mod wait_pragma;
mod waiting;

/// Time that a request with many statements may keep the write lane while others wait, in milliseconds. After
/// that the request waits for the commit of its finished statements.
const LANE_SHARE_MS: u64 = 5;
/// Number of virtual machine instructions between two calls of SQLite's progress handler.
const PROGRESS_OPCODES: i32 = 4000;

/// Response to PREPARE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prepared {
    /// Id of the statement.
    pub id: u32,
    /// Number of parameters of the statement.
    pub parameters: u64,
    /// Offset of the text after the statement.
    pub tail_offset: usize,
}

/// Events of the current request. Each request begins without any.
#[derive(Default)]
struct CurrentRequest {
    /// Whether it was confirmed that the committed view may be read.
    is_confirmed: bool,
    /// Whether transactions of the request have been committed.
    has_committed: bool,
    /// Whether the request had the lane and has released it for others.
    has_released_lane: bool,
    /// Whether the order to end a transaction came so late that it is committed.
    has_outrun_order: bool,
}

/// Conditions that must hold before the response to the current request is sent.
#[derive(Default)]
struct AnswerConditions {
    /// Newest transaction in the speculative view when the request entered it. It must be published first.
    base: Option<u64>,
    /// Whether it is not yet confirmed that this node was still the leader at that time. The commit of an own
    /// transaction confirms it, too.
    unconfirmed: bool,
    /// Result of the newest transaction of this request.
    own: Option<oneshot::Receiver<Result<(), Refused>>>,
    /// Number of transactions of this request.
    proposals: usize,
    /// Whether the speculative transactions became invalid while this request wrote. If the last one was
    /// dropped before it was proposed, no other result shows it.
    is_void: bool,
}

/// Text of a prepared statement.
#[derive(Default)]
struct PreparedText {
    /// Shortened text, for operators.
    shown: Box<[u8]>,
    totals: Option<Arc<Totals>>,
    /// Version of the schema with which SQLite has compiled the statement.
    schema_version: u64,
    /// Arguments of the statement if it is `PRAGMA dqlite_wait`, which the session executes.
    wait: Option<WaitPragma>,
    /// Columns of its last query.
    columns: Columns,
}

/// Connection of one client to a database. The order in which it is closed matters: see `drop`.
pub struct DatabaseConnection {
    statements: Vec<Option<Statement>>,
    texts: Vec<PreparedText>,
    /// Statements of earlier batches. The last one was used last.
    compiled: Vec<batch::Compiled>,
    sqlite: Option<VfsConnection>,
    lane: Option<LaneGuard>,
    /// Time at which this request got the lane.
    lane_since: Instant,
    lane_time: Option<WriteLockTime>,
    transaction: Arc<WriteTransaction>,
    database: Arc<ReplicatedDatabase>,
    /// Definitions by which long compilations are recognised.
    definitions: SchemaDefinitions,
    resources: Arc<Resources>,
    budget: Arc<Budget>,
    progress: Arc<Progress>,
    /// Value of [`ReplicatedDatabase::void_count`] when the connection got the lane.
    void_count: u64,
    conditions: AnswerConditions,
    request: CurrentRequest,
    /// Whether the client must not write.
    is_read_only: bool,
    /// Longest wait for other writers that the client has asked for.
    max_wait: Option<Duration>,
    /// Ids of the requests, if the client has asked for them.
    ids: Option<proposing::RequestIds>,
    /// State of a connection that reads the copy of this node, whatever its role.
    local: Option<local::Local>,
}

impl Drop for DatabaseConnection {
    fn drop(&mut self) {
        // A request without an answer also counts: its client may have given up.
        self.progress.end();
        // Closing rolls an open transaction back, which releases SQLite's write lock. The lane may be
        // released only after that.
        self.close_sqlite();
        // If a statement has committed a transaction, the log must get it, whatever has ended the session.
        self.propose(|| Receipt::PART);
        let operator = self.transaction.finish();
        self.pass_lane();
        if let Some(operator) = operator {
            // The operator may have left.
            let _ = operator.send(Ok(None));
        }
        self.database.end_reading();
        self.resources.registry.close(&self.database);
    }
}

impl DatabaseConnection {
    /// Opens a database. Creates it if it does not exist.
    pub fn open(
        resources: &Arc<Resources>,
        name: &Bytes,
        watch: ClientWatch,
    ) -> Result<DatabaseConnection, Failure> {
        DatabaseConnection::open_in(resources, resources.leadership.clone(), name, watch)
    }

    fn open_in(
        resources: &Arc<Resources>,
        leadership: Arc<Leadership>,
        name: &Bytes,
        watch: ClientWatch,
    ) -> Result<DatabaseConnection, Failure> {
        check_name(name)?;
        let database = resources.registry.open(name)?;
        let mut connection = DatabaseConnection {
            statements: Vec::new(),
            texts: Vec::new(),
            compiled: Vec::new(),
            sqlite: None,
            lane: None,
            lane_since: Instant::now(),
            lane_time: None,
            transaction: WriteTransaction::new(&database.name, &database.lane),
            database: database.clone(),
            definitions: SchemaDefinitions::default(),
            resources: resources.clone(),
            budget: Arc::new(Budget::new(leadership, resources.turns.clone(), watch)),
            progress: Arc::new(Progress::new(name, resources.latency.clone(), resources.timeouts.clone())),
            void_count: database.void_count(),
            conditions: AnswerConditions::default(),
            request: CurrentRequest::default(),
            is_read_only: false,
            max_wait: None,
            ids: None,
            local: None,
        };
        // If a later step fails, `connection` is dropped, which also closes the database in the registry.
        let sqlite = resources.registry.vfs().connect(name)?;
        resources.add_tables(&sqlite)?;
        let budget = connection.budget.clone();
        let transaction = connection.transaction.clone();
        budget.interrupter.get_or_init(|| sqlite.interrupter());
        resources.watchdog.add(&budget);
        sqlite.set_progress_hook(PROGRESS_OPCODES, move |activity| match activity {
            Activity::Executing => transaction.is_ordered_to_end() || budget.check(),
            Activity::Compiling => budget.must_end(),
        });
        connection.sqlite = Some(sqlite);
        Ok(connection)
    }

    /// Sets the rights of the client. A new connection has those of [`Access::ReadWrite`].
    pub fn set_access(&mut self, access: Access) -> Result<(), Failure> {
        self.is_read_only = access < Access::ReadWrite || self.local.is_some();
        Ok(self.sqlite()?.set_may_write_schema(access == Access::Admin)?)
    }

    /// Puts a table in the place of the table about the node that has its name.
    pub fn replace_table(&self, table: &Arc<sqlite::Table>) -> Result<(), Failure> {
        Ok(self.sqlite()?.add_table(table)?)
    }

    /// Must be called when no statement runs until the next request, or until the client has read its rows.
    pub fn suspend(&self) {
        self.progress.enter(Stage::Client);
        self.budget.suspend();
        if let Some(lane) = &self.lane {
            lane.wait_for_reader();
        }
    }

    /// Must be called when a query continues after [`DatabaseConnection::suspend`].
    pub fn continue_query(&self) {
        self.progress.enter(Stage::Execution);
        if let Some(lane) = &self.lane {
            lane.resume();
        }
    }

    /// Must be called when the answer to a request is complete.
    pub fn end_request(&self) {
        self.progress.end();
    }

    /// Returns the progress of the requests of this connection.
    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// Returns the write transaction of this connection. The order to end it is carried out by dropping the
    /// connection; until then, every statement fails.
    pub fn transaction(&self) -> &Arc<WriteTransaction> {
        &self.transaction
    }

    /// Whether the client has an open transaction.
    pub fn is_in_transaction(&self) -> bool {
        self.sqlite.as_ref().is_some_and(|sqlite| !sqlite.autocommit())
    }

    /// Whether this connection holds the write lane, so that others cannot write.
    pub fn holds_lane(&self) -> bool {
        self.lane.is_some()
    }

    /// Whether other sessions wait for the write lane that this connection holds.
    pub fn blocks_writers(&self) -> bool {
        self.holds_lane() && self.database.lane.waiting() > 0
    }

    fn sqlite(&self) -> Result<&VfsConnection, Failure> {
        self.sqlite.as_ref().ok_or_else(|| failure::NO_DATABASE.into())
    }

    /// Executes PREPARE. If `allow_tail` is false, fails if the text contains a second statement.
    pub async fn prepare(&mut self, sql: &[u8], allow_tail: bool) -> Result<Prepared, Failure> {
        self.begin_request(Text::Uncounted(sql));
        if self.local.is_none() {
            self.confirm_read().await?;
        }
        let place = self.place_to_compile(sql).await?;
        let schema_version = self.database.vfs.schema_version();
        let wait = WaitPragma::first_in(sql).transpose()?;
        let (statement, tail_offset) =
            self.compile_or_confirm(if wait.is_some() { STAND_IN } else { sql }).await?;
        let (wait, tail_offset) = wait.map_or((None, tail_offset), |(wait, tail)| (Some(wait), tail));
        drop(place);
        let statement = statement.ok_or(failure::EMPTY_STATEMENT)?;
        if !allow_tail && sqlite::has_statement(&sql[tail_offset..]) {
            return Err(failure::NONEMPTY_TAIL.into());
        }
        let parameters = statement.parameter_count() as u64;
        let id = match self.statements.iter().position(Option::is_none) {
            Some(free) => free,
            None => {
                self.statements.push(None);
                self.texts.push(PreparedText::default());
                self.statements.len() - 1
            }
        };
        self.statements[id] = Some(statement);
        let totals = Some(self.progress.totals_of(&sql[..tail_offset]));
        self.texts[id] = PreparedText {
            shown: shortened(sql).into(),
            totals,
            schema_version,
            wait,
            columns: Columns::default(),
        };
        Ok(Prepared { id: id as u32, parameters, tail_offset })
    }

    /// Executes FINALIZE.
    pub fn finalize(&mut self, id: u32) -> Result<(), Failure> {
        self.take_statement(id).map(drop)
    }

    /// Executes EXEC.
    pub async fn exec(&mut self, id: u32, mut params: Params) -> Result<ExecResult, Failure> {
        self.begin_prepared(id);
        self.wait_to_compile_again(id).await?;
        let mut statement = self.take_to_run(id)?;
        let outcome = self.exec_statement(&mut statement, &mut params, &[]).await;
        self.put_back(id as usize, statement);
        self.finish(outcome).await
    }

    /// Executes EXEC_SQL: all statements of the text. Each takes its parameters from the rest of one list.
    pub async fn exec_sql(&mut self, sql: Bytes, params: Params) -> Result<ExecResult, Failure> {
        self.begin_request(Text::Sql(sql.strip_suffix(b"\0").unwrap_or(&sql)));
        let outcome = self.exec_all(&sql, params).await;
        self.finish(outcome).await
    }

    async fn exec_all(&mut self, mut sql: &[u8], mut params: Params) -> Result<(), Failure> {
        loop {
            let (statement, tail_offset) = self.compile_confirmed(sql).await?;
            match statement {
                Some(statement) => {
                    let mut statement = self.acting(statement)?;
                    self.exec_statement(&mut statement, &mut params, &sql[tail_offset..]).await?;
                }
                None => return Ok(()),
            }
            sql = &sql[tail_offset..];
            if self.budget.is_spent() && !sql.is_empty() {
                self.pause().await?;
            }
        }
    }

    /// Lets other sessions run between two statements of a long request. Also releases the write lane if
    /// others wait for it and no write transaction is open. Then waits for the commit, because without the
    /// lane, this session must not see its own uncommitted writes.
    async fn pause(&mut self) -> Result<(), Failure> {
        // Without a multi-threaded runtime, as in tests, no other sessions can run.
        if blocking_runtime().is_none() {
            return Ok(());
        }
        self.budget.pause().await.map_err(|Stopped| Failure::interrupted())?;
        let had_its_share = self.lane_since.elapsed() >= Duration::from_millis(LANE_SHARE_MS);
        let shares = self.lane.is_some() && had_its_share && self.database.lane.waiting() > 0;
        if shares || self.database.has_backlog() { self.release_lane().await } else { Ok(()) }
    }

    /// Releases the lane between two statements of a request, unless a write transaction is open.
    async fn release_lane(&mut self) -> Result<(), Failure> {
        if self.sqlite()?.transaction_state() != TransactionState::Write {
            let wrote = self.conditions.proposals > 0;
            self.request.has_released_lane |= self.lane.is_some();
            self.leave().await?;
            self.request.has_committed |= wrote;
        }
        Ok(())
    }

    /// Executes QUERY. Returns the running statement, from which the caller takes the rows. The caller must
    /// then call [`DatabaseConnection::end_query`].
    pub async fn query(&mut self, id: u32, params: Params) -> Result<Query, Failure> {
        self.begin_prepared(id);
        self.wait_to_compile_again(id).await?;
        let statement = self.take_to_run(id)?;
        let mut query = Query::new(statement, Some(id as usize), self.budget.clone());
        query.columns = std::mem::take(&mut self.texts[id as usize].columns);
        self.begin_query(query, params).await
    }

    /// Executes QUERY_SQL, whose text must contain exactly one statement.
    pub async fn query_sql(&mut self, sql: &[u8], params: Params) -> Result<Query, Failure> {
        self.begin_request(Text::Sql(sql));
        let (statement, tail_offset) = self.compile_confirmed(sql).await?;
        let statement = statement.ok_or(failure::EMPTY_STATEMENT)?;
        if sqlite::has_statement(&sql[tail_offset..]) {
            return Err(failure::NONEMPTY_TAIL.into());
        }
        let query = Query::new(self.acting(statement)?, None, self.budget.clone());
        self.begin_query(query, params).await
    }

    async fn begin_query(&mut self, mut query: Query, mut params: Params) -> Result<Query, Failure> {
        let bound = bind(&mut query.statement, &mut params).and_then(|()| match params.len() {
            0 => Ok(()),
            _ => Err(failure::BIND_PARAMETERS.into()),
        });
        let entered = match bound {
            Ok(()) => self.enter(query.writes).await,
            Err(failure) => Err(failure),
        };
        let entered = entered.and_then(|()| self.begin_undo_point(&mut query));
        match entered {
            Ok(()) => Ok(query),
            Err(failure) => {
                Box::pin(self.end_query(query)).await?;
                Err(failure)
            }
        }
    }

    fn begin_undo_point(&self, query: &mut Query) -> Result<(), Failure> {
        if UndoPoint::is_needed(&query.statement) {
            let sqlite = self.sqlite()?;
            query.undo_point = Some(self.budget.call(|| UndoPoint::begin(sqlite, &query.statement))??);
        }
        Ok(())
    }

    /// Continues a query after the client has read the previous rows. Waits until the state on which those
    /// rows depend is committed.
    pub async fn resume_query(&mut self) -> Result<(), Failure> {
        self.settle_base().await?;
        if self.budget.is_spent() {
            tokio::task::yield_now().await;
        }
        self.budget.restart();
        Ok(())
    }

    /// Ends a query, whether all rows were read or not, and waits for the commit of its writes.
    pub async fn end_query(&mut self, query: Query) -> Result<(), Failure> {
        self.close_query(query, Ending::Keep).await
    }

    /// Ends a query whose client gets an error, and undoes its writes.
    pub async fn undo_query(&mut self, query: Query) -> Result<(), Failure> {
        self.close_query(query, Ending::Undo).await
    }

    async fn close_query(&mut self, mut query: Query, ending: Ending) -> Result<(), Failure> {
        let has_columns = query.statement.column_count() > 0;
        let (ending, ended) = self.reset_query(&mut query, ending);
        if let Some(slot) = query.slot {
            self.put_back(slot, query.statement);
            self.texts[slot].columns = query.columns;
        }
        self.propose(|| proposing::code_of_query(ending, has_columns));
        self.leave().await?;
        ended
    }

    /// Resets the statement of a query, and ends its savepoint. Returns how the statement has really ended.
    fn reset_query(&mut self, query: &mut Query, ending: Ending) -> (Ending, Result<(), Failure>) {
        let has_failed = !self.budget.end_call(|| query.statement.reset());
        let ending = if has_failed { Ending::Failed } else { ending };
        query.statement.clear_bindings();
        self.progress.count_rows(query.rows);
        let undo_point = query.undo_point.take();
        (ending, undo_point.map_or(Ok(()), |undo_point| self.end_undo_point(undo_point, ending)))
    }

    /// Ends the savepoint of a statement that was reset.
    fn end_undo_point(&mut self, undo_point: UndoPoint, ending: Ending) -> Result<(), Failure> {
        let sqlite = self.sqlite()?;
        self.budget.end_call(|| undo_point.end(sqlite, ending)).map_err(|failed| {
            if failed.is_fatal {
                self.close_sqlite();
            }
            failed.error.into()
        })
    }

    /// Returns a prepared statement to its slot, which is gone if the connection had to be closed meanwhile.
    fn put_back(&mut self, slot: usize, statement: Statement) {
        if let Some(slot) = self.statements.get_mut(slot) {
            *slot = Some(statement);
        }
    }

    async fn finish(&mut self, outcome: Result<(), Failure>) -> Result<ExecResult, Failure> {
        let result = self.sqlite().map(|sqlite| ExecResult {
            last_insert_id: sqlite.last_insert_rowid(),
            rows_affected: sqlite.changes(),
        });
        let wrote = self.conditions.proposals > 0 || self.request.has_committed;
        self.leave().await?;
        match outcome {
            Ok(()) => result,
            // Earlier statements of the same request may have been committed.
            Err(failure) if wrote && self.is_for_next_leader(&failure) => Err(Refused::LeadershipLost.into()),
            Err(failure) => Err(self.explain(failure)),
        }
    }

    /// Returns the error for the client. If a statement was interrupted because the leadership had ended, the
    /// client gets `NotLeader`, so that it retries the statement on the new leader.
    pub fn explain(&self, failure: Failure) -> Failure {
        let lost_view = self.sqlite.as_ref().is_some_and(|sqlite| sqlite.take_lost_view());
        match failure.code {
            // SQLite also calls the progress hook after a commit. The client must not retry the statement.
            INTERRUPT if self.request.has_outrun_order => Refused::LeadershipLost.into(),
            INTERRUPT if self.budget.leadership_ended() => Refused::NotLeader.into(),
            INTERRUPT if self.budget.was_refused() => failure::TOO_MANY_STATEMENTS.into(),
            code if lost_view && code == failure::VIEW_LOST.code => failure::VIEW_LOST.into(),
            _ => self.name_limit(failure),
        }
    }

    /// Whether the client will retry the whole request on another server after this error.
    fn is_for_next_leader(&self, failure: &Failure) -> bool {
        failure.code == failure::CODE_NOT_LEADER
            || failure.code == INTERRUPT && self.budget.leadership_ended()
    }

    /// Executes a statement, after which the request has the text `tail`.
    async fn exec_statement(
        &mut self,
        statement: &mut Statement,
        params: &mut Params,
        tail: &[u8],
    ) -> Result<(), Failure> {
        bind(statement, params)?;
        if !self.begins_locally(statement) {
            self.enter(statement.writes()).await?;
        }
        let earlier_changes = self.sqlite()?.total_changes();
        let outcome = match UndoPoint::is_needed(statement) {
            true => self.step_with_undo_point(statement),
            false => self.step_to_done(statement),
        };
        statement.clear_bindings();
        let changes = self.sqlite.as_ref().map_or(0, |sqlite| sqlite.total_changes());
        self.progress.count_rows(changes.saturating_sub(earlier_changes));
        self.propose(|| proposing::code_of_exec(&outcome, tail));
        outcome
    }

    /// Executes a statement that may have to be undone. EXEC fails because of a row, and then changes
    /// nothing.
    fn step_with_undo_point(&mut self, statement: &mut Statement) -> Result<(), Failure> {
        let sqlite = self.sqlite()?;
        let undo_point = self.budget.call(|| UndoPoint::begin(sqlite, statement))??;
        let outcome = self.step_to_done(statement);
        let ending = match &outcome {
            Ok(()) => Ending::Keep,
            Err(failure) if *failure == failure::ROWS_YIELDED.into() => Ending::Undo,
            Err(_) => Ending::Failed,
        };
        let ended = self.end_undo_point(undo_point, ending);
        outcome.and(ended)
    }

    fn step_to_done(&self, statement: &mut Statement) -> Result<(), Failure> {
        let stepped = self.budget.call(|| {
            let stepped = statement.step();
            statement.reset();
            stepped
        })?;
        match stepped? {
            Step::Done => Ok(()),
            // Many programs begin with this statement, and most drivers discard its row.
            Step::Row if statement.asks_for_wal() => Ok(()),
            Step::Row => Err(failure::ROWS_YIELDED.into()),
        }
    }

    /// Prepares the execution of a statement. If it writes, waits for the lane and switches to the
    /// speculative view, unless an open transaction of this connection has done this already.
    async fn enter(&mut self, writes: bool) -> Result<(), Failure> {
        if self.transaction.is_ordered_to_end() {
            return Err(failure::ENDED_BY_OPERATOR.into());
        }
        if let Some(lane) = &self.lane {
            lane.resume();
            self.transaction.begin();
            return Ok(());
        }
        if !writes {
            return self.confirm_read().await;
        }
        let database = self.database.clone();
        let lane = self.wait_for_lane().await?;
        let base = database.proposed();
        let upgrade = self.sqlite()?.transaction_state() == TransactionState::Read;
        // A transaction that has read the committed view may write only if the speculative view is the same.
        let may_write = || !database.has_backlog() && (!upgrade || database.published() == base);
        if !may_write() {
            // The box keeps the timer out of the future of every statement.
            Box::pin(self.wait_for_commits(&lane, may_write)).await?;
        }
        self.sqlite()?.set_size_limit(self.resources.registry.size_limit_pages(&database.name)?);
        // With both checks, only the leadership in which the connection was opened accepts its transactions.
        if database.void_count() != self.void_count || self.budget.leadership_ended() {
            return Err(Refused::NotLeader.into());
        }
        lane.resume();
        self.lane = Some(lane);
        self.lane_since = Instant::now();
        self.lane_time = self.progress.hold_write_lock(self.lane_since);
        self.transaction.begin();
        self.progress.enter(Stage::Execution);
        self.budget.restart();
        self.budget.set_urgent(true);
        if upgrade {
            self.sqlite()?.grant_permit();
        } else {
            self.sqlite()?.set_view(View::Speculative)?;
        }
        self.conditions.base = Some(base);
        self.conditions.unconfirmed = !self.request.is_confirmed && !self.resources.leadership.has_lease();
        Ok(())
    }

    /// Prepares a statement that reads the committed view, which must contain everything that was ever
    /// confirmed to a client. Within a read transaction the view is already determined.
    async fn confirm_read(&mut self) -> Result<(), Failure> {
        self.show_committed()?;
        if self.database.vfs.has(DatabaseDefect::ReadUnconfirmed) {
            return Ok(());
        }
        let begins = self.sqlite()?.transaction_state() == TransactionState::None;
        let must_confirm = begins && !self.request.is_confirmed;
        if must_confirm && self.local.is_some() {
            self.confirm_local().await?;
        } else if must_confirm && !self.resources.leadership.has_lease() {
            self.confirm().await?;
        }
        self.request.is_confirmed = true;
        Ok(())
    }

    fn begin_prepared(&mut self, id: u32) {
        let now = Instant::now();
        let text = match self.texts.get_mut(id as usize) {
            Some(PreparedText { shown, totals: Some(totals), .. }) => Text::Prepared(shown, totals),
            _ => Text::Uncounted(b""),
        };
        self.progress.begin(text, now);
        self.restart(now);
    }

    fn begin_request(&mut self, text: Text<'_>) {
        let now = Instant::now();
        self.progress.begin(text, now);
        self.restart(now);
    }

    fn restart(&mut self, now: Instant) {
        self.request = CurrentRequest::default();
        self.budget.restart_at(now);
        self.budget.set_takes_long(false);
    }

    async fn confirm(&mut self) -> Result<(), Failure> {
        self.budget.suspend();
        let stage = self.progress.enter(Stage::Leadership);
        self.resources.confirm_read().await?;
        self.request.is_confirmed = true;
        self.progress.enter(stage);
        self.budget.restart();
        Ok(())
    }

    /// Releases the lane after the last statement of a request, unless a write transaction is open. Then
    /// waits until the state on which the response depends is committed and published.
    async fn leave(&mut self) -> Result<(), Failure> {
        let mut reads = false;
        if let Some(lane) = &self.lane {
            let state = self.sqlite.as_ref().map(|sqlite| sqlite.transaction_state());
            if state == Some(TransactionState::Write) {
                lane.keep_for_transaction(self.budget.client());
            } else {
                // Outside of a transaction, the connection stays in the speculative view until
                // `show_committed` precedes its next read.
                if let Some(sqlite) = &self.sqlite {
                    sqlite.revoke_permit();
                    reads = state == Some(TransactionState::Read) && sqlite.view() == View::Speculative;
                }
                self.pass_lane();
            }
        }
        let settled = self.settle().await;
        if reads { self.leave_speculative_view(settled) } else { settled }
    }

    /// Ends the use of the speculative view by a read transaction without the lane. Such a transaction is
    /// left by statements that take part in the order of writes and then change nothing, such as `CREATE
    /// TABLE IF NOT EXISTS`. Its client may be silent for ever, and must not block followers and checkpoints
    /// meanwhile.
    fn leave_speculative_view(&mut self, settled: Result<(), Failure>) -> Result<(), Failure> {
        let left = settled.and_then(|()| Ok(self.sqlite()?.continue_committed()?));
        if left.is_err() {
            // The transaction sees what may never be committed.
            self.close_sqlite();
        }
        self.database.end_reading();
        left
    }

    /// Closes the connection to SQLite, because its view must not be read any more. The client gets an error
    /// for every further request.
    fn close_sqlite(&mut self) {
        self.statements.clear();
        self.compiled.clear();
        self.sqlite = None;
    }

    /// Switches to the committed view, unless the connection holds the lane. Must be called before every
    /// read, including that of the schema.
    fn show_committed(&mut self) -> Result<(), Failure> {
        let sqlite = self.sqlite()?;
        let keeps = self.lane.is_some() || sqlite.view() == View::Committed;
        if keeps || sqlite.transaction_state() != TransactionState::None {
            return Ok(());
        }
        if let Err(error) = sqlite.set_view(View::Committed) {
            // This connection must not read again, because it would see uncommitted data.
            self.close_sqlite();
            return Err(error.into());
        }
        Ok(())
    }

    /// Notes that the write transaction is over. Unless it has committed, an order to end it stays in force:
    /// its client may have further statements for it.
    fn finish_transaction(&mut self, has_committed: bool) {
        if has_committed || !self.transaction.is_ordered_to_end() {
            self.request.has_outrun_order |= self.transaction.finish().is_some();
        }
    }

    fn pass_lane(&mut self) {
        if self.lane.is_some() {
            self.finish_transaction(false);
            self.database.end_writing(self.void_count);
        }
        self.budget.set_urgent(false);
        self.lane = None;
        self.lane_time = None;
    }

    /// Waits until the state on which the response depends is committed and published.
    async fn settle(&mut self) -> Result<(), Failure> {
        self.budget.suspend();
        let conditions = std::mem::take(&mut self.conditions);
        let Some(own) = conditions.own else {
            if conditions.is_void {
                let refused =
                    if self.request.has_committed { Refused::LeadershipLost } else { Refused::NotLeader };
                return Err(refused.into());
            }
            self.conditions = conditions;
            return self.settle_base().await;
        };
        self.progress.enter(Stage::Commit);
        let outcome = own.await.unwrap_or(Err(Refused::LeadershipLost));
        self.progress.enter(Stage::Execution);
        match outcome {
            Ok(()) if conditions.is_void => Err(Refused::LeadershipLost.into()),
            Ok(()) => Ok(()),
            // An earlier transaction of the same request may have been committed.
            Err(Refused::NotLeader) if conditions.proposals > 1 || self.request.has_committed => {
                Err(Refused::LeadershipLost.into())
            }
            Err(refused) => Err(refused.into()),
        }
    }

    async fn settle_base(&mut self) -> Result<(), Failure> {
        if self.database.vfs.has(DatabaseDefect::AnswerIgnoresBase) {
            self.conditions = AnswerConditions::default();
        }
        if let Some(base) = self.conditions.base.take() {
            self.progress.enter(Stage::Commit);
            self.resources.group.end();
            self.database.wait_published(self.void_count, |published| published >= base).await?;
            self.progress.enter(Stage::Execution);
        }
        // An error, or a write that changed no rows, also contains information about the database.
        if std::mem::take(&mut self.conditions.unconfirmed) {
            self.confirm().await?;
        }
        Ok(())
    }

    fn take_statement(&mut self, id: u32) -> Result<Statement, Failure> {
        let slot = self.statements.get_mut(id as usize);
        slot.and_then(Option::take).ok_or_else(|| failure::NO_STATEMENT.into())
    }
}

/// Refuses names with a special meaning in C: SQLite's private databases, and the WAL or journal of another
/// database. Such a name in the log would stop all C servers of the cluster.
pub(super) fn check_name(name: &[u8]) -> Result<(), Failure> {
    let reserved = name.is_empty() || name == b":memory:";
    if reserved || name.ends_with(b"-wal") || name.ends_with(b"-journal") {
        let text = format!("database name '{}' is reserved: choose another", String::from_utf8_lossy(name));
        return Err(Failure { code: CANTOPEN, text: text.into() });
    }
    Ok(())
}

/// Binds the next parameters of the list to a statement. Missing ones are NULL.
fn bind(statement: &mut Statement, params: &mut Params) -> Result<(), Failure> {
    statement.clear_bindings();
    for (number, value) in (1..=statement.parameter_count()).zip(params) {
        let value = value.map_err(|_| failure::BIND_PARAMETERS)?;
        let bound = match &value {
            Value::Integer(n) => statement.bind(number, sqlite::Value::Integer(*n)),
            Value::Float(x) => statement.bind(number, sqlite::Value::Real(*x)),
            Value::Text(text) | Value::Iso8601(text) => statement.bind(number, sqlite::Value::Text(text)),
            Value::Blob(blob) => statement.bind(number, sqlite::Value::Blob(blob)),
            Value::Null => statement.bind(number, sqlite::Value::Null),
            Value::Boolean(n) => statement.bind(number, sqlite::Value::Integer(i64::from(*n != 0))),
            Value::UnixTime(_) | Value::SizedText(_) | Value::NullBoolean => {
                return Err(failure::BIND_PARAMETERS.into());
            }
        };
        bound.map_err(|_| failure::BIND_PARAMETERS)?;
    }
    Ok(())
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
