//! Gives access to the state of a client's SQLite connection: its counters and its memory use.
//!
//! When the leader changes, our client library reconnects, and gets a new SQLite connection on the new
//! leader. The application should not notice that: `last_insert_rowid()`, for example, should keep its value.
//! So the client keeps a copy of the connection's state, which this module reads: the last row id, the number
//! of changed rows, and whether a transaction is open. After it has reconnected, the client sends the last
//! row id back, and this module sets that id on the new connection.
//!
//! The node also limits the memory that its clients use. For that purpose, this module estimates the memory
//! of a connection, and shrinks the connection's caches when memory is short.

use super::DatabaseConnection;
use crate::db::RequestFailure;
use crate::wire::options::ConnectionState;
use crate::wire::response::ExecResult;

impl DatabaseConnection {
    /// Returns the state that the client keeps a copy of, or `None` if the SQLite connection had to be
    /// closed.
    pub fn state(&self) -> Option<ConnectionState> {
        let sqlite = self.sqlite.as_ref()?;
        let counters =
            ExecResult { last_insert_id: sqlite.last_insert_rowid(), rows_affected: sqlite.changes() };
        Some(ConnectionState { counters, is_in_transaction: !sqlite.autocommit() })
    }

    /// Frees the cached statements, and the pages in SQLite's caches that can be read again when they are
    /// needed.
    pub fn shrink_caches(&mut self) {
        self.cache.clear();
        if let Some(sqlite) = &self.sqlite {
            sqlite.shrink_caches();
        }
    }

    /// Estimates the memory of the SQLite connection in bytes. See
    /// [`crate::sqlite::SqliteConnection::estimate_memory`] for the arguments, and for when the result is
    /// `None`.
    pub fn estimate_memory(&self, heap_size: &mut u64, step: u64) -> Option<u64> {
        self.sqlite.as_ref()?.estimate_memory(heap_size, step)
    }

    /// Sets the value that `last_insert_rowid()` returns, so that a client can carry it over from an earlier
    /// connection.
    pub fn set_last_insert_id(&self, id: i64) -> Result<(), RequestFailure> {
        self.sqlite()?.set_last_insert_rowid(id);
        Ok(())
    }
}
