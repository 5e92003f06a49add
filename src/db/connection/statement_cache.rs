//! Keeps the compiled statements of one connection, so that a text that repeats is not compiled again.
//!
//! Programs such as LXD and Juju send most statements as text, and compiling a join costs more than executing
//! it. The cache finds a statement by its text. A request takes the statement out, and puts it back after the
//! execution.
//!
//! # Why a cached statement behaves like a new one
//!
//! SQLite itself compiles a statement again if the schema has changed, but only when the statement runs. By
//! then, a PREPARE has succeeded for a table that no longer exists, and the node has decided whether the
//! statement writes. So the cache is emptied whenever a compilation could give another result:
//!
//! * The committed schema has changed.
//! * The connection runs anything but a query, a change of rows or transaction control. That covers pragmas,
//!   temporary tables and ATTACH.
//! * One of those two has happened in a transaction, which then ends or rolls back to a savepoint. The
//!   transaction may have seen a schema that is older than the committed one, or that it has changed itself.
//!
//! Only a statement whose last step has succeeded is kept, because only a step compares the connection's
//! schema with the database.
//!
//! # Memory
//!
//! A text is cached when it arrives for the second time. Texts that contain their values then cost only a
//! hash, and displace nothing. SQLite allocates the statements, so they count in the client's memory budget.
//! A node may have thousands of connections, so their caches also share one limit, [`CacheRoom`].

use super::query::ResultColumns;
use crate::memory_budget::{MemoryBudget, MemoryPool};
use crate::sqlite::{SqliteStatement, StatementClass};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::BufRead;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use twox_hash::XxHash3_64;

/// The longest text of a statement that is cached, in bytes.
const TEXT_SIZE_MAX: usize = 16 << 10;
/// The memory that the cached statements of one connection may take, in bytes.
const CONNECTION_SIZE_MAX: u64 = 1 << 20;
/// The memory that the cached statements of all connections may take, in bytes.
const NODE_SIZE_MAX: u64 = 64 << 20;
/// With a memory budget, they take at most the limit of SQLite's heap divided by this number. So they cannot
/// cause the eviction of a client by themselves.
const HEAP_DIVISOR: u64 = 8;
/// The number of recently compiled texts among which a connection notices a repetition.
const SEEN_MAX: usize = 512;
/// Their hashes are kept in sets of this size, so that a new text is compared with only one set.
const SEEN_SET_SIZE: usize = 16;

/// The memory that the statement caches of a node share.
pub struct CacheRoom {
    used: AtomicU64,
    budget: Arc<MemoryBudget>,
}

impl CacheRoom {
    /// Creates the room of a node whose clients have this memory budget.
    pub fn new(budget: Arc<MemoryBudget>) -> CacheRoom {
        CacheRoom { used: AtomicU64::new(0), budget }
    }

    fn try_take(self: &Arc<CacheRoom>, size: u64) -> Option<TakenRoom> {
        let limit = NODE_SIZE_MAX.min(self.budget.limit_of(MemoryPool::Heap) / HEAP_DIVISOR);
        let taken = TakenRoom { room: self.clone(), size };
        (self.used.fetch_add(size, Relaxed) + size <= limit).then_some(taken)
    }
}

/// The part of the [`CacheRoom`] that one statement takes. Dropping it frees that part.
struct TakenRoom {
    room: Arc<CacheRoom>,
    size: u64,
}

impl Drop for TakenRoom {
    fn drop(&mut self) {
        self.room.used.fetch_sub(self.size, Relaxed);
    }
}

/// A compiled statement, with what the connection knows about it.
pub(super) struct Compiled {
    pub statement: SqliteStatement,
    /// The result columns of its last execution as a query.
    pub columns: ResultColumns,
    /// Set if the statement may go into the cache after its execution. It is boxed because every request
    /// moves this struct several times.
    pub ticket: Option<Box<CacheTicket>>,
}

/// Admits a statement to the cache.
pub struct CacheTicket {
    key: u64,
    text: Box<[u8]>,
    /// Whether a semicolon has ended the statement, so that any other text may follow it.
    is_terminated: bool,
    /// The value of [`StatementCache::generation`] when the statement was compiled.
    generation: u64,
    /// The value of [`StatementCache::uses`] when the statement was last put back.
    last_use: u64,
    /// Set once the statement has been in the cache.
    room: Option<TakenRoom>,
}

impl CacheTicket {
    /// Whether the statement is the first one of `sql`.
    fn begins(&self, sql: &[u8]) -> bool {
        sql.strip_prefix(&*self.text).is_some_and(|rest| self.is_terminated || is_end(rest))
    }

    fn size(&self) -> u64 {
        self.room.as_ref().map_or(0, |room| room.size)
    }
}

/// The cached statements of one connection.
pub(super) struct StatementCache {
    statements: HashMap<u64, (SqliteStatement, ResultColumns, Box<CacheTicket>)>,
    /// The memory of `statements`, in bytes.
    size: u64,
    /// The hashes of the texts that were last compiled, with the newest first in each set.
    seen: Vec<[u32; SEEN_SET_SIZE]>,
    /// How often the cache was emptied. A statement that was out meanwhile must not come back.
    generation: u64,
    uses: u64,
    schema_version: u64,
    /// Whether the cache must be emptied again at a rollback, and at the end of the transaction.
    is_provisional: bool,
    room: Arc<CacheRoom>,
}

impl StatementCache {
    pub fn new(room: Arc<CacheRoom>) -> StatementCache {
        StatementCache {
            statements: HashMap::new(),
            size: 0,
            seen: Vec::new(),
            generation: 0,
            uses: 0,
            schema_version: 0,
            is_provisional: false,
            room,
        }
    }

    /// Frees all statements.
    pub fn clear(&mut self) {
        self.statements.clear();
        self.size = 0;
        self.generation += 1;
    }

    /// Empties the cache if it is outdated. Must be called before each lookup and each statement.
    pub fn check(&mut self, schema_version: u64, is_in_transaction: impl FnOnce() -> bool) {
        let has_changed = std::mem::replace(&mut self.schema_version, schema_version) != schema_version;
        if has_changed || self.is_provisional {
            self.is_provisional = is_in_transaction();
            if has_changed || !self.is_provisional {
                self.clear();
            }
        }
    }

    /// Empties the cache if a statement of this class, which is about to run, can outdate it.
    pub fn note_statement(&mut self, class: StatementClass) {
        if class == StatementClass::Other || class == StatementClass::Rollback && self.is_provisional {
            self.is_provisional = true;
            self.clear();
        }
    }

    /// Takes the first statement of `sql` out of the cache. Returns it with the offset of the remaining text.
    pub fn take(&mut self, sql: &[u8]) -> Option<(Compiled, usize)> {
        let Entry::Occupied(entry) = self.statements.entry(key_of(sql)) else { return None };
        let (statement, columns, ticket) = entry.get().2.begins(sql).then(|| entry.remove())?;
        self.size -= ticket.size();
        let tail_offset = ticket.text.len();
        Some((Compiled { statement, columns, ticket: Some(ticket) }, tail_offset))
    }

    /// Returns a ticket for the statement that was just compiled from the first `tail_offset` bytes of `sql`,
    /// if that text was compiled recently too.
    pub fn ticket(&mut self, sql: &[u8], tail_offset: usize) -> Option<Box<CacheTicket>> {
        let (text, rest) = sql.split_at(tail_offset);
        if text.len() > TEXT_SIZE_MAX {
            return None;
        }
        let hash = XxHash3_64::oneshot(text) as u32;
        let sets = SEEN_MAX / SEEN_SET_SIZE;
        self.seen.resize(sets, [0; SEEN_SET_SIZE]);
        let set = &mut self.seen[hash as usize % sets];
        if !set.contains(&hash) {
            set.copy_within(..SEEN_SET_SIZE - 1, 1);
            set[0] = hash;
            return None;
        }
        Some(Box::new(CacheTicket {
            key: key_of(sql),
            text: text.into(),
            is_terminated: !is_end(rest),
            generation: self.generation,
            last_use: 0,
            room: None,
        }))
    }

    /// Puts a statement that was reset into the cache, or frees it. The least recently used ones make room.
    pub fn keep(&mut self, Compiled { mut statement, columns, ticket }: Compiled) {
        let Some(mut ticket) = ticket.filter(|ticket| ticket.generation == self.generation) else { return };
        if statement.class() == StatementClass::Other || !statement.has_succeeded() {
            return;
        }
        statement.clear_bindings();
        if ticket.room.is_none() {
            let size = statement.memory_size() + ticket.text.len() as u64;
            if size > CONNECTION_SIZE_MAX / 4 {
                return;
            }
            ticket.room = self.room.try_take(size);
            while ticket.room.is_none() {
                if !self.free_oldest() {
                    return;
                }
                ticket.room = self.room.try_take(size);
            }
        }
        self.uses += 1;
        ticket.last_use = self.uses;
        self.size += ticket.size();
        if let Some((_, _, twin)) = self.statements.insert(ticket.key, (statement, columns, ticket)) {
            self.size -= twin.size();
        }
        while self.size > CONNECTION_SIZE_MAX && self.free_oldest() {}
    }

    /// Frees the least recently used statement. Returns false if there is none.
    fn free_oldest(&mut self) -> bool {
        let tickets = self.statements.values().map(|(_, _, ticket)| ticket);
        let Some(oldest) = tickets.min_by_key(|ticket| ticket.last_use) else { return false };
        let key = oldest.key;
        self.size -= oldest.size();
        self.statements.remove(&key);
        true
    }
}

/// Returns the key of the first statement of `sql`. Only SQLite knows where that statement ends, but the text
/// up to the first semicolon almost always tells it from others.
fn key_of(sql: &[u8]) -> u64 {
    let head = &sql[..sql.len().min(TEXT_SIZE_MAX)];
    let len = { head }.skip_until(b';').unwrap_or(0);
    XxHash3_64::oneshot(&head[..len])
}

/// Whether SQLite sees no more text in `rest`.
pub(super) fn is_end(rest: &[u8]) -> bool {
    matches!(rest, [] | [0, ..])
}

#[cfg(test)]
#[path = "statement_cache_test.rs"]
mod tests;
