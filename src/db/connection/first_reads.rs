//! Allows a transaction's first write although other clients have committed since its first read.
//!
//! SQLite refuses such a write with `SQLITE_BUSY_SNAPSHOT`, whatever the others have changed. LXD, Incus and
//! Juju begin most transactions with a read, so a client would wait for the write lane only to be refused.
//!
//! The connection therefore remembers the first reads of a transaction, with their replies. At the first
//! write, when it has the write lane, it begins the transaction again on the newest state and repeats those
//! reads. If every reply is the same, the client cannot tell the transaction from one that has begun only
//! now. It holds the lane from here on, so it stays serializable, and its COMMIT has no new way to fail. If a
//! reply differs, the transaction returns to its old snapshot, and SQLite refuses the write.
//!
//! For example, A and B both read `SELECT id FROM projects WHERE name = 'default'`, and B inserts a profile
//! and commits. A may then insert a profile too. Had B renamed the project, A would be refused.
//!
//! The newest state may not be committed yet. The reply to the write waits for that commit like any reply
//! from the [speculative view], and so does a refusal.
//!
//! Only a transaction that consists of BEGIN and queries that ran to their end can be repeated. Anything
//! else, such as a savepoint or a pragma, may have left a state that a new transaction would lack.
//!
//! [speculative view]: ../../../docs/internals/glossary.md#speculative-view

use super::query::{Fill, Query};
use super::statement_cache::Compiled;
use super::{DatabaseConnection, bind};
use crate::db::RequestFailure;
use crate::sqlite::{SqliteStatement, SqliteStep, SqliteValue, StatementClass};
use crate::vfs::{DatabaseDefect, VfsConnection, View};
use crate::wire::failure;
use crate::wire::tuple::WireParams;
use bytes::BytesMut;

/// The number of reads that a transaction can repeat.
const READS_MAX: usize = 64;
/// The total size of their texts, parameters and replies, in bytes.
const READS_SIZE_MAX: usize = 64 << 10;
/// The total number of SQLite's bytecode instructions that they may have taken, which is a few milliseconds
/// of work. Other writers wait while they are repeated.
const READS_INSTRUCTIONS_MAX: u64 = 100_000;

/// The reads of a transaction that has done nothing else.
#[derive(Default)]
pub(super) struct FirstReads {
    reads: Vec<RememberedRead>,
    size: usize,
    instructions: u64,
    /// Whether a query has begun that is not in `reads`.
    is_incomplete: bool,
    /// Whether the client has seen the result of a compilation without an execution: a PREPARE or an error.
    /// Such a result stays the same as long as the schema does.
    has_seen_schema: bool,
}

/// A query, and what the client got for it.
pub(super) struct RememberedRead {
    sql: Vec<u8>,
    params: WireParams,
    is_exact: bool,
    /// The value of [`SqliteStatement::instructions`] before the query.
    earlier_instructions: u32,
    /// The encoded column names and rows, and the error that has ended them. `None` until the query has
    /// ended.
    reply: Option<(Box<[u8]>, Option<RequestFailure>)>,
}

impl RememberedRead {
    /// Takes the result of a query's first [`Query::fill`]. Returns `None` if the reply is too long.
    pub(super) fn with_reply(self, frames: &[u8], fill: &Fill, is_exact: bool) -> Option<RememberedRead> {
        let failure = ending(fill).filter(|_| frames.len() <= READS_SIZE_MAX)?;
        Some(RememberedRead { reply: Some((frames.into(), failure.cloned())), is_exact, ..self })
    }
}

/// Returns the error, if any, with which a query has ended, or `None` if it has more rows.
fn ending(fill: &Fill) -> Option<Option<&RequestFailure>> {
    match fill {
        Fill::Done => Some(None),
        Fill::Failed(failure) => Some(Some(failure)),
        Fill::Part => None,
    }
}

impl DatabaseConnection {
    /// Starts, continues or gives up the record of the transaction, for a statement that is about to run.
    pub(super) fn note_in_first_reads(&mut self, statement: &SqliteStatement) {
        let class = if statement.writes() { StatementClass::Other } else { statement.class() };
        match (class, &mut self.first_reads) {
            (StatementClass::Rows, Some(reads)) if !reads.is_incomplete => reads.is_incomplete = true,
            _ => self.first_reads = None,
        }
        if class == StatementClass::Begin && !self.is_read_only && !self.is_in_transaction() {
            self.first_reads = Some(FirstReads::default());
        }
    }

    /// Records that a reply depends on the schema, and that repeating the reads would not show that.
    pub(super) fn note_schema_seen(&mut self) {
        if let Some(reads) = &mut self.first_reads {
            reads.has_seen_schema = true;
        }
    }

    /// Makes `query` remember its reply, if the transaction can be repeated. `params` must not be bound yet.
    pub(super) fn remember_read(&self, query: &mut Query, params: &WireParams) {
        if self.first_reads.is_some() && !query.writes && params.size() <= READS_SIZE_MAX {
            query.remembered = query.statement.sql().ok().map(|sql| RememberedRead {
                sql,
                params: params.detached(),
                is_exact: false,
                earlier_instructions: query.statement.instructions(),
                reply: None,
            });
        }
    }

    /// Adds a query that has ended to the record.
    pub(super) fn add_first_read(&mut self, query: &mut Query) {
        let (Some(reads), Some(read)) = (&mut self.first_reads, query.remembered.take()) else { return };
        let Some((frames, _)) = &read.reply else { return };
        reads.size += read.sql.len() + read.params.size() + frames.len();
        reads.instructions +=
            u64::from(query.statement.instructions().wrapping_sub(read.earlier_instructions));
        reads.reads.push(read);
        reads.is_incomplete = false;
        let is_small = reads.reads.len() <= READS_MAX
            && reads.size <= READS_SIZE_MAX
            && reads.instructions <= READS_INSTRUCTIONS_MAX;
        if !is_small || !self.is_in_transaction() {
            self.first_reads = None;
        }
    }

    /// Moves the open read transaction to the newest state, if that changes none of its replies. The
    /// connection must hold the write lane.
    pub(super) fn catch_up_with_writers(&mut self) -> Result<(), RequestFailure> {
        let Some(reads) = self.first_reads.take().filter(|reads| !reads.is_incomplete) else { return Ok(()) };
        if !self.sqlite()?.hold_outdated_snapshot() {
            return Ok(());
        }
        let outcome = self.repeat_on_newest_state(&reads);
        self.sqlite()?.release_held_snapshot();
        outcome.map_err(|_| {
            // The client believes in a transaction that may have ended, so none of its statements may run.
            self.close_sqlite();
            failure::VIEW_LOST.into()
        })
    }

    fn repeat_on_newest_state(&mut self, reads: &FirstReads) -> Result<(), RequestFailure> {
        let sqlite = self.sqlite()?;
        let (defers_keys, old_schema) = self.budget.end_call(|| {
            (integer_of(sqlite, b"PRAGMA defer_foreign_keys"), integer_of(sqlite, SCHEMA_VERSION))
        });
        // That pragma may stand before BEGIN, and the end of a transaction resets it.
        if defers_keys? != 0 {
            return Ok(());
        }
        let has_same_schema = old_schema? == self.begin_again(View::Speculative)?;
        let is_same = (has_same_schema || !reads.has_seen_schema)
            && reads.reads.iter().all(|read| self.has_same_reply(read).unwrap_or(false))
            && self.is_in_transaction();
        if !is_same && !self.database.vfs.has(DatabaseDefect::ChangedReadIsIgnored) {
            if self.database.vfs.has(DatabaseDefect::RefusalForgetsSnapshot) {
                self.sqlite()?.release_held_snapshot();
            }
            self.begin_again(View::Committed)?;
        }
        Ok(())
    }

    /// Ends the read transaction and begins one in `view`. Returns the version of the schema that it sees.
    fn begin_again(&self, view: View) -> Result<i64, RequestFailure> {
        let sqlite = self.sqlite()?;
        self.budget.end_call(|| {
            if !sqlite.autocommit() {
                sqlite.execute(b"COMMIT")?;
            }
            sqlite.set_view(view)?;
            sqlite.execute(b"BEGIN")?;
            // This read also fixes the snapshot.
            integer_of(sqlite, SCHEMA_VERSION)
        })
    }

    fn has_same_reply(&mut self, read: &RememberedRead) -> Result<bool, RequestFailure> {
        let (Some(mut compiled), _) = self.compile_at_once(&read.sql)? else { return Ok(false) };
        if compiled.statement.writes() {
            return Ok(false);
        }
        bind(&mut compiled.statement, &mut read.params.clone(), &self.resources.defaults)?;
        let mut query = self.query_of(compiled, None);
        query.is_exact = read.is_exact;
        let mut frames = BytesMut::new();
        let fill = query.fill(&mut frames, &mut |_| false);
        self.budget.end_call(|| query.statement.reset());
        self.cache.keep(Compiled::from(query));
        let Some((old_frames, old_failure)) = &read.reply else { return Ok(false) };
        Ok(*frames == **old_frames && ending(&fill) == Some(old_failure.as_ref()))
    }
}

const SCHEMA_VERSION: &[u8] = b"PRAGMA main.schema_version";

/// Executes a pragma that returns one integer.
fn integer_of(sqlite: &VfsConnection, pragma: &[u8]) -> Result<i64, RequestFailure> {
    let mut statement = sqlite.prepare(pragma)?.statement.ok_or(failure::EMPTY_STATEMENT)?;
    match (statement.step()?, statement.value(0)?) {
        (SqliteStep::Row, SqliteValue::Integer(value)) => Ok(value),
        _ => Err(failure::VIEW_LOST.into()),
    }
}
