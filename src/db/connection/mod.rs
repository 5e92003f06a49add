//! Executes the requests of one SQL client on its SQLite connection, and replicates the transactions that
//! result.
//!
//! On the leader, SQLite executes a write before Raft has committed it. The result must stay hidden until the
//! commit, but the next writer should not have to wait that long. So a database has two views. Readers use
//! the *[committed view]*. Writers use the *[speculative view]*, which also contains the transactions that
//! are executed but not yet committed. [`DatabaseConnection`] chooses the view for each statement, and delays
//! each reply until everything that the reply reveals is committed.
//!
//! # Writes
//!
//! 1. [`DatabaseConnection::enter`] waits for the database's *[write lane]*, a FIFO lock for writers, and
//!    switches to the speculative view.
//! 2. SQLite executes the statement.
//! 3. If the statement has completed a transaction, [`DatabaseConnection::propose`] sends the changed pages
//!    to Raft. The lane is still held, so the log has the transactions in the order of their execution.
//! 4. [`DatabaseConnection::leave`] releases the lane, unless a write transaction is still open. It then
//!    waits until the speculative state on which the reply depends is committed.
//!
//! The wait in step 4 also applies to errors and rows. For example, client A inserts key 7, and Raft has not
//! committed that yet. Client B also inserts key 7, and SQLite reports a constraint violation. B gets this
//! error only after A's transaction is committed. If the leadership ends first, key 7 may never exist, so B
//! gets "not leader" and retries.
//!
//! # Reads
//!
//! A read uses the committed view and does not take the lane. To be linearizable, a read needs proof that
//! this node is still the leader: a valid Raft leader lease, or else a round of heartbeats.
//!
//! A write that changes nothing, such as an UPDATE that matches no row, produces no log entry. Its reply
//! still reveals something about the database, so it needs the same proof as a read.
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `compilation` | compiles statements, and limits the number of slow compilations |
//! | `statement_cache` | keeps the compiled statements of texts that repeat |
//! | `first_reads` | lets a transaction that has read write after other clients' commits |
//! | `waiting` | waits for the write lane and for earlier commits |
//! | `proposing` | sends completed transactions to Raft |
//! | `query` | encodes the rows of a query |
//! | `batch` | executes a list of statements in one request |
//! | `safeguards` | rolls back the transaction of a failed text, and refuses a harmful DROP TABLE |
//! | `statement_savepoint` | undoes an executed statement, for example if its rows cannot be delivered |
//! | `follower_reads` | read-only connections that also work on a follower |
//! | `wait_pragma` | parses `PRAGMA dqlite_wait`, with which a client waits for a database's next commit |
//! | `state` | reports the counters and the memory use of the connection |
//! | `progress`, `totals`, `shape` | timing of requests, and statistics for each kind of statement |
//! | `timeouts` | timeouts that can be changed at run time |
//!
//! [committed view]: ../../../docs/internals/glossary.md#committed-view
//! [speculative view]: ../../../docs/internals/glossary.md#speculative-view
//! [write lane]: ../../../docs/internals/glossary.md#write-lane

use super::blockers::WriteTransaction;
use super::connection::first_reads::FirstReads;
use super::connection::progress::{RequestProgress, RequestStage, RequestText};
use super::connection::query::{Query, ResultColumns};
use super::connection::statement_cache::{CacheTicket, Compiled, StatementCache, is_end};
use super::connection::statement_savepoint::{StatementEnding, StatementSavepoint};
use super::connection::totals::{Totals, WriteLockTime};
use super::connection::wait_pragma::{PLACEHOLDER_SQL, WaitPragma};
use super::fairness::budget::{Budget, ClientWatch};
use super::fairness::turns::{Stopped, blocking_runtime};
use super::fencing::TokenAdmission;
use super::lane::LaneGuard;
use super::quiet_moment::CountedTransaction;
use super::registry::{ReplicatedDatabase, SchemaDefinitions};
use super::resources::Resources;
use super::{Leadership, RequestFailure, RequestRefusal};
use crate::defaults::Defaults;
use crate::sqlite::{self, HookActivity, SqliteStatement, SqliteStep, SqliteTransactionState};
use crate::vfs::{DatabaseDefect, VfsConnection, View};
use crate::wire::access::Access;
use crate::wire::failure;
use crate::wire::outcome::Receipt;
use crate::wire::response::ExecResult;
use crate::wire::result_code::{CANTOPEN, INTERRUPT};
use crate::wire::token::FencingToken;
use crate::wire::tuple::{WireParams, WireValue};
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

pub mod batch;
mod compilation;
mod first_reads;
mod follower_reads;
pub mod progress;
mod proposing;
pub mod query;
mod safeguards;
mod shape;
mod state;
pub mod statement_cache;
mod statement_savepoint;
pub mod timeouts;
pub mod totals;
pub mod wait_pragma;
mod waiting;

/// How long a request with many statements may keep the write lane while other writers wait, in milliseconds.
/// After that, the request releases the lane between two statements, and waits for the commit of its finished
/// statements.
const LANE_SHARE_MS: u64 = 5;
/// Number of virtual machine instructions between two calls of SQLite's progress handler.
const PROGRESS_OPCODES: i32 = 4000;

/// The reply to a PREPARE request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrepareReply {
    /// The id by which the client names the statement in EXEC, QUERY and FINALIZE requests.
    pub id: u32,
    /// The number of parameters that the statement takes.
    pub parameters: u64,
    /// The offset in the SQL text at which the rest after the prepared statement starts.
    pub tail_offset: usize,
}

/// The effect that a statement may have on the connection's transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementKind {
    /// The statement only returns rows.
    Read,
    /// The statement neither writes nor returns rows, so it may be one that opens a transaction.
    Control,
    /// The statement may write.
    Write,
}

impl StatementKind {
    fn of(statement: &SqliteStatement) -> StatementKind {
        if statement.writes() {
            StatementKind::Write
        } else if statement.column_count() == 0 {
            StatementKind::Control
        } else {
            StatementKind::Read
        }
    }
}

/// The events of the current request so far. They are reset at the start of each request.
#[derive(Default)]
struct CurrentRequest {
    /// Whether the committed view is known to be fresh enough for this request to read.
    is_confirmed: bool,
    /// Whether the request has already committed transactions. If so, the client must not be told to retry
    /// it.
    has_committed: bool,
    /// Whether the request has held the write lane and has released it between two statements.
    has_released_lane: bool,
    /// Whether an explicit transaction was open before the request's latest statement, and has not committed.
    was_in_transaction: bool,
}

/// Conditions that must hold before the response to the current request is sent.
#[derive(Default)]
struct ReplyConditions {
    /// The number of the newest speculative transaction at the time when the request entered the speculative
    /// view. The reply may depend on that transaction, so the transaction must be published first.
    base: Option<u64>,
    /// Whether it remains to be confirmed that this node was still the leader when the request entered the
    /// speculative view. The commit of one of the request's own transactions also confirms that.
    unconfirmed: bool,
    /// Receives the result of the newest transaction that this request has proposed.
    own: Option<oneshot::Receiver<Result<(), RequestRefusal>>>,
    /// The number of transactions that this request has proposed.
    proposals: usize,
    /// Whether the speculative transactions of the database were dropped while this request was writing. The
    /// flag is needed because the request's last transaction may have been dropped before it was proposed,
    /// and `own` then does not report the loss.
    is_void: bool,
}

/// The information that the connection keeps about a prepared statement, besides SQLite's compiled form.
#[derive(Default)]
struct PreparedText {
    totals: Option<Arc<Totals>>,
    /// The version of the schema against which SQLite has compiled the statement.
    schema_version: u64,
    /// The arguments, if the statement is `PRAGMA dqlite_wait`. The session executes that pragma, not SQLite.
    wait: Option<WaitPragma>,
    /// The result columns of the statement's last execution as a query.
    columns: ResultColumns,
    /// Set if the statement may go into the cache when the client frees it.
    ticket: Option<Box<CacheTicket>>,
}

/// The connection of one SQL client to a database. Its parts must be closed in a certain order, which its
/// `Drop` implementation explains.
pub struct DatabaseConnection {
    statements: Vec<Option<SqliteStatement>>,
    texts: Vec<PreparedText>,
    cache: StatementCache,
    /// Set while the open transaction has only read, and could be repeated.
    first_reads: Option<FirstReads>,
    sqlite: Option<VfsConnection>,
    lane: Option<LaneGuard>,
    /// When the connection last took the write lane.
    lane_since: Instant,
    lane_time: Option<WriteLockTime>,
    /// Makes an unrequested transfer of the leadership wait for this connection's transaction.
    counted: Option<CountedTransaction>,
    transaction: Arc<WriteTransaction>,
    database: Arc<ReplicatedDatabase>,
    /// The expanded sizes of the schema's views, triggers and generated columns. They predict which
    /// statements take long to compile.
    definitions: SchemaDefinitions,
    resources: Arc<Resources>,
    budget: Arc<Budget>,
    progress: Arc<RequestProgress>,
    /// The value of [`ReplicatedDatabase::void_count`] when the connection took the write lane.
    void_count: u64,
    conditions: ReplyConditions,
    request: CurrentRequest,
    /// Whether no statement has run since the node rolled back the transaction of a failed text.
    accepts_rollback: bool,
    /// Whether the client must not write.
    is_read_only: bool,
    /// The client's own limit on how long a request waits for other writers, if the client has set one.
    max_wait: Option<Duration>,
    /// The ids of the requests, if the client wants to be able to ask for the outcome of a lost reply.
    ids: Option<proposing::RequestIds>,
    /// The client's fencing token, and its registration since the first write; see [`super::fencing`].
    token: Option<FencingToken>,
    admission: Option<Arc<TokenAdmission>>,
    /// Set if this is a read-only connection that may also run on a follower.
    local: Option<follower_reads::Local>,
}

impl Drop for DatabaseConnection {
    fn drop(&mut self) {
        // A request that got no reply also counts in the statistics: its client may have given up waiting.
        self.progress.end();
        // Closing the SQLite connection rolls an open transaction back, which releases SQLite's write lock.
        // The lane may be released only after that, or the next writer would find SQLite's lock taken.
        self.close_sqlite();
        // If SQLite has completed a transaction, the transaction must be proposed, however the session has
        // ended. Otherwise it would block all later transactions of the database.
        self.propose(|| Receipt::PART);
        let operator = self.transaction.finish();
        self.pass_lane();
        if let Some(operator) = operator {
            // Sending fails if the operator has stopped waiting.
            let _ = operator.send(Ok(None));
        }
        self.database.end_reading();
        self.resources.registry.close(&self.database);
    }
}

impl DatabaseConnection {
    /// Opens a connection to the database `name`, and creates the database if it does not exist. `watch` lets
    /// long statements notice that the client has left.
    pub fn open(
        resources: &Arc<Resources>,
        name: &Bytes,
        watch: ClientWatch,
    ) -> Result<DatabaseConnection, RequestFailure> {
        DatabaseConnection::open_in(resources, resources.leadership.clone(), name, watch)
    }

    fn open_in(
        resources: &Arc<Resources>,
        leadership: Arc<Leadership>,
        name: &Bytes,
        watch: ClientWatch,
    ) -> Result<DatabaseConnection, RequestFailure> {
        check_name(name)?;
        let database = resources.registry.open(name)?;
        let mut connection = DatabaseConnection {
            statements: Vec::new(),
            texts: Vec::new(),
            cache: StatementCache::new(resources.cache_room.clone()),
            first_reads: None,
            sqlite: None,
            lane: None,
            lane_since: Instant::now(),
            lane_time: None,
            counted: None,
            transaction: WriteTransaction::new(&database.name, &database.lane),
            database: database.clone(),
            definitions: SchemaDefinitions::default(),
            resources: resources.clone(),
            budget: Arc::new(Budget::new(leadership, resources.turns.clone(), watch)),
            progress: Arc::new(RequestProgress::new(
                name,
                resources.latency.clone(),
                resources.timeouts.clone(),
            )),
            void_count: database.void_count(),
            conditions: ReplyConditions::default(),
            request: CurrentRequest::default(),
            accepts_rollback: false,
            is_read_only: false,
            max_wait: None,
            ids: None,
            token: None,
            admission: None,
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
            HookActivity::Executing => transaction.is_end_requested() || budget.check(),
            HookActivity::Compiling => budget.must_end(),
        });
        connection.sqlite = Some(sqlite);
        Ok(connection)
    }

    /// Sets the rights of the client. A new connection has those of [`Access::ReadWrite`].
    pub fn set_access(&mut self, access: Access) -> Result<(), RequestFailure> {
        self.is_read_only = access < Access::ReadWrite || self.local.is_some();
        self.cache.clear();
        Ok(self.sqlite()?.set_may_write_schema(access == Access::Admin)?)
    }

    /// Replaces the status table that has the same name as `table`, for this connection only. Sessions use
    /// this to hide rows and columns that their client has no right to see.
    pub fn replace_table(&mut self, table: &Arc<sqlite::VirtualTable>) -> Result<(), RequestFailure> {
        self.cache.clear();
        Ok(self.sqlite()?.add_table(table)?)
    }

    /// Records that the connection is waiting for its client, and gives up the resources of a running
    /// statement. Must be called when no statement runs until the next request, or until the client has read
    /// the rows sent so far.
    pub fn suspend(&self) {
        self.progress.enter(RequestStage::Client);
        self.budget.suspend();
        if let Some(lane) = &self.lane {
            lane.wait_for_reader();
        }
    }

    /// Records that a query is executing again after [`DatabaseConnection::suspend`].
    pub fn continue_query(&self) {
        self.progress.enter(RequestStage::Execution);
        if let Some(lane) = &self.lane {
            lane.resume();
        }
    }

    /// Adds the current request to the statistics. Must be called when the reply is complete.
    pub fn end_request(&mut self) {
        self.progress.end();
        if self.counted.is_some() && !self.is_in_transaction() {
            self.counted = None;
        }
    }

    /// Returns the timing record of this connection's requests, which the status tables read.
    pub fn progress(&self) -> &Arc<RequestProgress> {
        &self.progress
    }

    /// Returns the handle through which an operator can ask to end this connection's write transaction. The
    /// session carries out such a request by dropping the connection. Until then, every statement fails.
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

    fn sqlite(&self) -> Result<&VfsConnection, RequestFailure> {
        self.sqlite.as_ref().ok_or_else(|| failure::NO_DATABASE.into())
    }

    /// Executes PREPARE: compiles the first statement of `sql` and keeps it under an id. If `allow_tail` is
    /// false, fails if the text contains a second statement.
    pub async fn prepare(&mut self, sql: &[u8], allow_tail: bool) -> Result<PrepareReply, RequestFailure> {
        let mut totals = self.progress.totals_of(sql);
        self.begin_request(RequestText::Uncounted(Some(&totals)));
        if self.local.is_none() {
            self.confirm_read().await?;
        }
        self.note_schema_seen();
        let schema_version = self.database.vfs.schema_version();
        let wait = WaitPragma::first_in(sql).transpose()?;
        let (compiled, tail_offset) =
            self.compile(if wait.is_some() { PLACEHOLDER_SQL } else { sql }).await?;
        let (wait, tail_offset) = match wait {
            Some((wait, tail)) => (Some(wait), tail),
            None => (None, tail_offset),
        };
        let Compiled { statement, columns, ticket } = compiled.ok_or(failure::EMPTY_STATEMENT)?;
        if sqlite::has_statement(&sql[tail_offset..]) {
            if !allow_tail {
                return Err(failure::NONEMPTY_TAIL.into());
            }
            totals = self.progress.totals_of(&sql[..tail_offset]);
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
        self.texts[id] = PreparedText { totals: Some(totals), schema_version, wait, columns, ticket };
        Ok(PrepareReply { id: id as u32, parameters, tail_offset })
    }

    /// Executes FINALIZE: frees the prepared statement with this id.
    pub fn finalize(&mut self, id: u32) -> Result<(), RequestFailure> {
        let statement = self.take_statement(id)?;
        let PreparedText { columns, ticket, .. } = std::mem::take(&mut self.texts[id as usize]);
        self.cache.keep(Compiled { statement, columns, ticket });
        Ok(())
    }

    /// Executes EXEC: runs a prepared statement that returns no rows, and waits for the commit of its writes.
    pub async fn exec(&mut self, id: u32, mut params: WireParams) -> Result<ExecResult, RequestFailure> {
        self.begin_prepared(id);
        self.wait_to_compile_again(id).await?;
        let mut statement = self.take_to_run(id)?;
        let outcome = self.exec_statement(&mut statement, &mut params, &[]).await;
        self.put_back(id as usize, statement);
        self.finish(outcome).await
    }

    /// Executes EXEC_SQL: compiles and runs all statements of the text in order. The statements share one
    /// list of parameters, from which each takes as many as it needs. The first failure ends the request, and
    /// rolls back a transaction that the text has begun and would have ended.
    pub async fn exec_sql(&mut self, sql: Bytes, params: WireParams) -> Result<ExecResult, RequestFailure> {
        self.begin_request(RequestText::Sql(sql.strip_suffix(b"\0").unwrap_or(&sql)));
        let mut from_begin = None;
        let outcome = self.exec_all(&sql, params, &mut from_begin).await;
        if let (Err(_), Some(text)) = (&outcome, from_begin) {
            self.roll_back_failed_text(text);
        }
        self.finish(outcome).await
    }

    /// Executes the statements of `sql`. Sets `from_begin` to the part of the text that starts with the last
    /// statement that ran outside of a transaction. If a transaction is open, that statement has begun it.
    async fn exec_all<'a>(
        &mut self,
        mut sql: &'a [u8],
        mut params: WireParams,
        from_begin: &mut Option<&'a [u8]>,
    ) -> Result<(), RequestFailure> {
        loop {
            let (Some(mut compiled), tail_offset) = self.compile(sql).await? else { return Ok(()) };
            self.let_act(&mut compiled.statement)?;
            if !self.is_in_transaction() {
                *from_begin = Some(sql);
            }
            sql = &sql[tail_offset..];
            self.exec_statement(&mut compiled.statement, &mut params, sql).await?;
            self.cache.keep(compiled);
            if is_end(sql) {
                return Ok(());
            }
            if self.budget.is_spent() {
                self.pause().await?;
            }
        }
    }

    /// Lets other sessions run between two statements of a long request.
    ///
    /// Unless a write transaction is open, this also releases the write lane if other writers have been kept
    /// waiting, or if too many transactions are uncommitted. The session must then wait for the commit of its
    /// statements so far. Without the lane it reads the committed view, which would otherwise lack its own
    /// writes.
    async fn pause(&mut self) -> Result<(), RequestFailure> {
        // Without a multi-threaded runtime, as in tests, no other sessions can run.
        if blocking_runtime().is_none() {
            return Ok(());
        }
        self.budget.pause().await.map_err(|Stopped| RequestFailure::interrupted())?;
        let had_its_share = self.lane_since.elapsed() >= Duration::from_millis(LANE_SHARE_MS);
        let shares = self.lane.is_some() && had_its_share && self.database.lane.waiting() > 0;
        if shares || self.database.has_backlog() { self.release_lane().await } else { Ok(()) }
    }

    /// Releases the lane between two statements of a request, unless a write transaction is open.
    async fn release_lane(&mut self) -> Result<(), RequestFailure> {
        if self.sqlite()?.transaction_state() != SqliteTransactionState::Write {
            let wrote = self.conditions.proposals > 0;
            self.request.has_released_lane |= self.lane.is_some();
            self.leave().await?;
            self.request.has_committed |= wrote;
        }
        Ok(())
    }

    /// Executes QUERY: starts a prepared statement that returns rows. The caller takes the rows from the
    /// returned [`Query`], and must then call [`DatabaseConnection::end_query`] or
    /// [`DatabaseConnection::undo_query`].
    pub async fn query(&mut self, id: u32, params: WireParams) -> Result<Query, RequestFailure> {
        self.begin_prepared(id);
        self.wait_to_compile_again(id).await?;
        let statement = self.take_to_run(id)?;
        let columns = std::mem::take(&mut self.texts[id as usize].columns);
        let query = self.query_of(Compiled { statement, columns, ticket: None }, Some(id as usize));
        self.begin_query(query, params).await
    }

    /// Executes QUERY_SQL: like [`DatabaseConnection::query`], but compiles the statement first. The text
    /// must contain exactly one statement.
    pub async fn query_sql(&mut self, sql: &[u8], params: WireParams) -> Result<Query, RequestFailure> {
        self.begin_request(RequestText::Sql(sql));
        let compiled = self.compile_only_statement(sql).await?;
        self.begin_query(self.query_of(compiled, None), params).await
    }

    fn query_of(&self, compiled: Compiled, slot: Option<usize>) -> Query {
        Query::new(compiled, slot, self.budget.clone(), self.resources.defaults)
    }

    async fn begin_query(
        &mut self,
        mut query: Query,
        mut params: WireParams,
    ) -> Result<Query, RequestFailure> {
        self.remember_read(&mut query, &params);
        let bound = bind(&mut query.statement, &mut params, &self.resources.defaults).and_then(|()| {
            match params.len() {
                0 => Ok(()),
                _ => Err(failure::BIND_PARAMETERS.into()),
            }
        });
        let entered = match bound {
            Ok(()) => self.enter(StatementKind::of(&query.statement)).await,
            Err(failure) => Err(failure),
        };
        let entered = entered.and_then(|()| self.begin_statement(&query.statement));
        let entered = entered.and_then(|()| self.begin_undo_point(&mut query));
        match entered {
            Ok(()) => Ok(query),
            Err(failure) => {
                Box::pin(self.end_query(query)).await?;
                Err(failure)
            }
        }
    }

    fn begin_undo_point(&self, query: &mut Query) -> Result<(), RequestFailure> {
        if StatementSavepoint::is_needed(&query.statement) {
            let sqlite = self.sqlite()?;
            query.undo_point =
                Some(self.budget.call(|| StatementSavepoint::begin(sqlite, &query.statement))??);
        }
        Ok(())
    }

    /// Prepares a query for its next chunk of rows. Waits until the speculative state on which the query's
    /// rows depend is committed, and lets other sessions run if the query has used up its time budget.
    pub async fn resume_query(&mut self) -> Result<(), RequestFailure> {
        self.wait_for_base().await?;
        if self.budget.is_spent() {
            tokio::task::yield_now().await;
        }
        self.budget.restart();
        Ok(())
    }

    /// Ends a query, whether all rows were read or not, and waits for the commit of its writes.
    pub async fn end_query(&mut self, query: Query) -> Result<(), RequestFailure> {
        self.close_query(query, StatementEnding::Keep).await
    }

    /// Ends a query whose client gets an error, and undoes its writes.
    pub async fn undo_query(&mut self, query: Query) -> Result<(), RequestFailure> {
        self.close_query(query, StatementEnding::Undo).await
    }

    async fn close_query(&mut self, mut query: Query, ending: StatementEnding) -> Result<(), RequestFailure> {
        let has_columns = query.statement.column_count() > 0;
        let (ending, ended) = self.reset_query(&mut query, ending);
        if let Some(slot) = query.slot {
            self.put_back(slot, query.statement);
            self.texts[slot].columns = query.columns;
        } else {
            self.cache.keep(query.into());
        }
        self.propose(|| proposing::code_of_query(ending, has_columns));
        self.leave().await?;
        ended
    }

    /// Resets the statement of a query and ends its savepoint, if it has one. Returns how the statement has
    /// really ended, which is [`StatementEnding::Failed`] instead of `ending` if its last step failed, and
    /// the result of ending the savepoint.
    fn reset_query(
        &mut self,
        query: &mut Query,
        ending: StatementEnding,
    ) -> (StatementEnding, Result<(), RequestFailure>) {
        let has_failed = !self.budget.end_call(|| query.statement.reset());
        let ending = if has_failed { StatementEnding::Failed } else { ending };
        query.statement.clear_bindings();
        self.progress.count_rows(query.rows);
        self.add_first_read(query);
        let ended = match query.undo_point.take() {
            Some(undo_point) => self.end_undo_point(undo_point, ending),
            None => Ok(()),
        };
        (ending, ended)
    }

    /// Ends the savepoint of a statement that was reset.
    fn end_undo_point(
        &mut self,
        undo_point: StatementSavepoint,
        ending: StatementEnding,
    ) -> Result<(), RequestFailure> {
        let sqlite = self.sqlite()?;
        self.budget.end_call(|| undo_point.end(sqlite, ending)).map_err(|failed| {
            if failed.is_fatal {
                self.close_sqlite();
            }
            failed.error.into()
        })
    }

    /// Returns a prepared statement to its slot after an execution. The slot is gone if the SQLite connection
    /// had to be closed meanwhile.
    fn put_back(&mut self, slot: usize, statement: SqliteStatement) {
        if let Some(slot) = self.statements.get_mut(slot) {
            *slot = Some(statement);
        }
    }

    async fn finish(&mut self, outcome: Result<(), RequestFailure>) -> Result<ExecResult, RequestFailure> {
        let result = self.sqlite().map(|sqlite| ExecResult {
            last_insert_id: sqlite.last_insert_rowid(),
            rows_affected: sqlite.changes(),
        });
        let wrote = self.conditions.proposals > 0 || self.request.has_committed;
        self.leave().await?;
        match outcome {
            Ok(()) => result,
            // The client would retry the whole request, but earlier statements of the request may have been
            // committed. So report an unknown outcome instead.
            Err(failure) if wrote && self.is_for_next_leader(&failure) => {
                Err(RequestRefusal::LeadershipLost.into())
            }
            Err(failure) => Err(self.explain(failure)),
        }
    }

    /// Replaces an error of SQLite with an error that names the real cause, if the connection knows that
    /// cause. For example, if a statement was interrupted because the leadership ended, the client gets
    /// `NotLeader`, so that it retries the statement on the new leader.
    pub fn explain(&self, failure: RequestFailure) -> RequestFailure {
        let lost_view = self.sqlite.as_ref().is_some_and(|sqlite| sqlite.take_lost_view());
        match failure.code {
            INTERRUPT if self.budget.leadership_ended() => RequestRefusal::NotLeader.into(),
            INTERRUPT if self.budget.was_refused() => {
                // When SQLite interrupts a write, it rolls back the whole transaction. A client that retried
                // only the last statement would commit that statement without the earlier ones.
                if self.request.was_in_transaction && !self.is_in_transaction() {
                    failure::TOO_MANY_STATEMENTS_ROLLED_BACK.into()
                } else {
                    failure::TOO_MANY_STATEMENTS.into()
                }
            }
            code if lost_view && code == failure::VIEW_LOST.code => failure::VIEW_LOST.into(),
            _ => self.name_limit(failure),
        }
    }

    /// Whether the client will retry the whole request on another server after this error.
    fn is_for_next_leader(&self, failure: &RequestFailure) -> bool {
        failure.code == failure::CODE_NOT_LEADER
            || failure.code == INTERRUPT && self.budget.leadership_ended()
    }

    /// Binds and executes one statement, and proposes the transactions that it completes. `tail` is the SQL
    /// that follows the statement in the request.
    async fn exec_statement(
        &mut self,
        statement: &mut SqliteStatement,
        params: &mut WireParams,
        tail: &[u8],
    ) -> Result<(), RequestFailure> {
        bind(statement, params, &self.resources.defaults)?;
        if !self.begins_locally(statement) {
            self.enter(StatementKind::of(statement)).await?;
        }
        self.begin_statement(statement)?;
        let earlier_changes = self.sqlite()?.total_changes();
        let outcome = match StatementSavepoint::is_needed(statement) {
            true => self.step_with_undo_point(statement),
            false => self.step_to_done(statement),
        };
        statement.clear_bindings();
        let changes = self.sqlite.as_ref().map_or(0, |sqlite| sqlite.total_changes());
        self.progress.count_rows(changes.saturating_sub(earlier_changes));
        self.propose(|| proposing::code_of_exec(&outcome, tail));
        outcome
    }

    /// Executes a statement inside a savepoint. EXEC fails if its statement returns a row, as
    /// `INSERT ... RETURNING` does, and the savepoint ensures that the failed request changes nothing.
    fn step_with_undo_point(&mut self, statement: &mut SqliteStatement) -> Result<(), RequestFailure> {
        let sqlite = self.sqlite()?;
        let undo_point = self.budget.call(|| StatementSavepoint::begin(sqlite, statement))??;
        let outcome = self.step_to_done(statement);
        let ending = match &outcome {
            Ok(()) => StatementEnding::Keep,
            Err(failure) if *failure == failure::ROWS_YIELDED.into() => StatementEnding::Undo,
            Err(_) => StatementEnding::Failed,
        };
        let ended = self.end_undo_point(undo_point, ending);
        outcome.and(ended)
    }

    fn step_to_done(&self, statement: &mut SqliteStatement) -> Result<(), RequestFailure> {
        let stepped = self.budget.call(|| {
            let stepped = statement.step();
            statement.reset();
            stepped
        })?;
        match stepped? {
            SqliteStep::Done => Ok(()),
            // Many applications start with `PRAGMA journal_mode = WAL`, and most drivers discard the row that
            // it returns.
            SqliteStep::Row if statement.asks_for_wal() => Ok(()),
            SqliteStep::Row => Err(failure::ROWS_YIELDED.into()),
        }
    }

    /// Prepares the connection to execute a statement. If the statement writes, waits for the write lane
    /// and switches to the speculative view, unless the connection still holds the lane from an earlier
    /// statement. Otherwise confirms that the committed view may be read.
    async fn enter(&mut self, kind: StatementKind) -> Result<(), RequestFailure> {
        if self.transaction.is_end_requested() {
            return Err(failure::ENDED_BY_OPERATOR.into());
        }
        self.request.was_in_transaction = self.is_in_transaction();
        if let Some(lane) = &self.lane {
            lane.resume();
            self.transaction.begin();
            return Ok(());
        }
        if kind == StatementKind::Control {
            self.count_transaction().await?;
        }
        if kind != StatementKind::Write {
            return self.confirm_read().await;
        }
        let database = self.database.clone();
        let lane = self.wait_for_lane().await?;
        let base = database.proposed();
        if database.has_backlog() {
            // Boxing keeps the timer of this rare wait from enlarging the future of every statement.
            Box::pin(self.wait_for_backlog(&lane)).await?;
        }
        self.sqlite()?.set_size_limit(self.resources.registry.size_limit_pages(&database.name)?);
        // Together, these two checks ensure that a connection's transactions are accepted only during the
        // leadership in which the connection was opened.
        if database.void_count() != self.void_count || self.budget.leadership_ended() {
            return Err(RequestRefusal::NotLeader.into());
        }
        lane.resume();
        self.lane = Some(lane);
        self.lane_since = Instant::now();
        self.lane_time = self.progress.hold_write_lock(self.lane_since);
        self.transaction.begin();
        self.progress.enter(RequestStage::Execution);
        self.budget.restart();
        self.budget.set_urgent(true);
        self.conditions.base = Some(base);
        self.conditions.unconfirmed = !self.request.is_confirmed && !self.resources.leadership.has_lease();
        if self.sqlite()?.transaction_state() == SqliteTransactionState::Read {
            // If the transaction stays behind the newest state, SQLite refuses its write.
            self.catch_up_with_writers()?;
            self.sqlite()?.grant_permit();
        } else {
            self.sqlite()?.set_view(View::Speculative)?;
        }
        Ok(())
    }

    /// Must be called before a statement takes effect.
    fn note_statement(&mut self, statement: &SqliteStatement) {
        self.check_cache();
        self.cache.note_statement(statement.class());
        self.note_in_first_reads(statement);
    }

    /// Prepares a statement that reads the committed view. For a linearizable read, that view must contain
    /// every commit that was ever acknowledged to a client, so this confirms the leadership unless the leader
    /// lease is valid. Inside a read transaction nothing is confirmed, because the transaction already has
    /// its snapshot.
    async fn confirm_read(&mut self) -> Result<(), RequestFailure> {
        self.show_committed()?;
        if self.database.vfs.has(DatabaseDefect::ReadUnconfirmed) {
            return Ok(());
        }
        let begins = self.sqlite()?.transaction_state() == SqliteTransactionState::None;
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
            Some(PreparedText { totals: Some(totals), .. }) => RequestText::Prepared(totals),
            _ => RequestText::Uncounted(None),
        };
        self.progress.begin(text, now);
        self.restart(now);
    }

    fn begin_request(&mut self, text: RequestText<'_>) {
        let now = Instant::now();
        self.progress.begin(text, now);
        self.restart(now);
    }

    fn restart(&mut self, now: Instant) {
        self.request = CurrentRequest::default();
        self.budget.restart_at(now);
        self.budget.set_takes_long(false);
    }

    async fn confirm(&mut self) -> Result<(), RequestFailure> {
        self.budget.suspend();
        let stage = self.progress.enter(RequestStage::Leadership);
        self.resources.confirm_read().await?;
        self.request.is_confirmed = true;
        self.progress.enter(stage);
        self.budget.restart();
        Ok(())
    }

    /// Releases the write lane after the last statement of a request, unless a write transaction is open.
    /// Then waits until the state on which the reply depends is committed and published.
    async fn leave(&mut self) -> Result<(), RequestFailure> {
        let mut reads = false;
        if let Some(lane) = &self.lane {
            let state = self.sqlite.as_ref().map(|sqlite| sqlite.transaction_state());
            if state == Some(SqliteTransactionState::Write) {
                if self.conditions.base.is_some() || self.conditions.own.is_some() {
                    lane.wait_for_earlier_commit();
                }
            } else {
                // Outside of a transaction, the connection simply stays in the speculative view.
                // `show_committed` switches the view before the next read.
                if let Some(sqlite) = &self.sqlite {
                    sqlite.revoke_permit();
                    reads = state == Some(SqliteTransactionState::Read) && sqlite.view() == View::Speculative;
                }
                self.pass_lane();
            }
        }
        let settled = self.wait_for_reply_conditions().await;
        // The client of an open transaction cannot send its next request before it has this reply. So the
        // client's pause, which makes other writers give up, starts only after the wait.
        if let Some(lane) = &self.lane {
            lane.keep_for_transaction(self.budget.client());
        }
        if reads { self.leave_speculative_view(settled) } else { settled }
    }

    /// Moves an open read transaction from the speculative view to the committed view, after the lane was
    /// released. `settled` is the result of the wait for the commit of the state that the transaction sees.
    ///
    /// Such a transaction results from a statement that takes the lane because it might write, and then
    /// changes nothing, such as `CREATE TABLE IF NOT EXISTS`. The client may leave the transaction open
    /// indefinitely. In the speculative view, the transaction would block checkpoints, and would keep this
    /// node from following another leader.
    fn leave_speculative_view(&mut self, settled: Result<(), RequestFailure>) -> Result<(), RequestFailure> {
        let left = settled.and_then(|()| Ok(self.sqlite()?.continue_committed()?));
        if left.is_err() {
            // The transaction sees data that may never be committed, so it must not read again.
            self.close_sqlite();
        }
        self.database.end_reading();
        left
    }

    /// Closes the SQLite connection, for example because its view must not be read again. Every further
    /// request of the client fails.
    fn close_sqlite(&mut self) {
        self.statements.clear();
        self.cache.clear();
        self.sqlite = None;
    }

    /// Switches to the committed view, unless the connection holds the write lane or SQLite has a transaction
    /// open. Must be called before every read, including a read of the schema.
    fn show_committed(&mut self) -> Result<(), RequestFailure> {
        let sqlite = self.sqlite()?;
        let keeps = self.lane.is_some() || sqlite.view() == View::Committed;
        if keeps || sqlite.transaction_state() != SqliteTransactionState::None {
            return Ok(());
        }
        if let Err(error) = sqlite.set_view(View::Committed) {
            // This connection must not read again, because it would see uncommitted data.
            self.close_sqlite();
            return Err(error.into());
        }
        Ok(())
    }

    /// Records that the write transaction is over. If an operator has asked to end the transaction and it has
    /// not committed, the end request stays in force. The client may still send statements that were meant
    /// for the transaction, and these must fail.
    fn finish_transaction(&mut self, has_committed: bool) {
        self.request.was_in_transaction &= !has_committed;
        if has_committed || !self.transaction.is_end_requested() {
            self.transaction.finish();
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

    /// Waits until all [`ReplyConditions`] hold: the state on which the reply depends is committed and
    /// published.
    async fn wait_for_reply_conditions(&mut self) -> Result<(), RequestFailure> {
        self.budget.suspend();
        let conditions = std::mem::take(&mut self.conditions);
        let Some(own) = conditions.own else {
            if conditions.is_void {
                let refused = if self.request.has_committed {
                    RequestRefusal::LeadershipLost
                } else {
                    RequestRefusal::NotLeader
                };
                return Err(refused.into());
            }
            self.conditions = conditions;
            return self.wait_for_base().await;
        };
        self.progress.enter(RequestStage::Commit);
        let outcome = own.await.unwrap_or(Err(RequestRefusal::LeadershipLost));
        self.progress.enter(RequestStage::Execution);
        match outcome {
            Ok(()) if conditions.is_void => Err(RequestRefusal::LeadershipLost.into()),
            Ok(()) => Ok(()),
            // An earlier transaction of the same request may have been committed, so the client must not
            // retry.
            Err(RequestRefusal::NotLeader) if conditions.proposals > 1 || self.request.has_committed => {
                Err(RequestRefusal::LeadershipLost.into())
            }
            Err(refused) => Err(refused.into()),
        }
    }

    async fn wait_for_base(&mut self) -> Result<(), RequestFailure> {
        if self.database.vfs.has(DatabaseDefect::AnswerIgnoresBase) {
            self.conditions = ReplyConditions::default();
        }
        if let Some(base) = self.conditions.base.take() {
            self.progress.enter(RequestStage::Commit);
            self.resources.group.end();
            self.database.wait_published(self.void_count, |published| published >= base).await?;
            self.progress.enter(RequestStage::Execution);
        }
        // An error, or a write that changed no rows, also reveals something about the database. Such a reply
        // needs the same confirmation as a read.
        if std::mem::take(&mut self.conditions.unconfirmed) {
            self.confirm().await?;
        }
        Ok(())
    }

    fn take_statement(&mut self, id: u32) -> Result<SqliteStatement, RequestFailure> {
        let slot = self.statements.get_mut(id as usize);
        slot.and_then(Option::take).ok_or_else(|| failure::NO_STATEMENT.into())
    }
}

/// Refuses database names that have a special meaning to C dqlite: the names of SQLite's private databases,
/// and names that look like the WAL or journal of another database. Such a name in the log would stop all C
/// dqlite servers of the cluster.
pub(super) fn check_name(name: &[u8]) -> Result<(), RequestFailure> {
    let reserved = name.is_empty() || name == b":memory:";
    if reserved || name.ends_with(b"-wal") || name.ends_with(b"-journal") {
        let text = format!("database name '{}' is reserved: choose another", String::from_utf8_lossy(name));
        return Err(RequestFailure { code: CANTOPEN, text: text.into() });
    }
    Ok(())
}

/// Binds the next parameters of the list to a statement. If the list is too short and `defaults` accept that,
/// the remaining parameters are NULL.
fn bind(
    statement: &mut SqliteStatement,
    params: &mut WireParams,
    defaults: &Defaults,
) -> Result<(), RequestFailure> {
    statement.clear_bindings();
    let count = statement.parameter_count();
    if defaults.refuses_missing_parameters && params.len() < count {
        return Err(failure::MISSING_PARAMETER.into());
    }
    for (number, value) in (1..=count).zip(&mut *params) {
        let value = value.map_err(|_| failure::BIND_PARAMETERS)?;
        let bound = match &value {
            WireValue::Integer(n) => statement.bind(number, sqlite::SqliteValue::Integer(*n)),
            WireValue::Float(x) => statement.bind(number, sqlite::SqliteValue::Real(*x)),
            WireValue::Text(text) | WireValue::Iso8601(text) => {
                statement.bind(number, sqlite::SqliteValue::Text(text))
            }
            WireValue::Blob(blob) => statement.bind(number, sqlite::SqliteValue::Blob(blob)),
            WireValue::Null => statement.bind(number, sqlite::SqliteValue::Null),
            WireValue::Boolean(n) => statement.bind(number, sqlite::SqliteValue::Integer(i64::from(*n != 0))),
            WireValue::UnixTime(_) | WireValue::SizedText(_) | WireValue::NullBoolean => {
                return Err(failure::BIND_PARAMETERS.into());
            }
        };
        bound.map_err(|_| failure::BIND_PARAMETERS)?;
    }
    if defaults.refuses_cut_texts && count > 0 && params.has_cut_text() {
        return Err(failure::NUL_IN_PARAMETER.into());
    }
    Ok(())
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
