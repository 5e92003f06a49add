//! State of the SQLite connection that a client mirrors, so that it can continue on another connection.

use super::DatabaseConnection;
use crate::db::Failure;
use crate::wire::options::ConnectionState;
use crate::wire::response::ExecResult;

impl DatabaseConnection {
    /// Returns the state, or `None` if the connection to SQLite had to be closed.
    pub fn state(&self) -> Option<ConnectionState> {
        let sqlite = self.sqlite.as_ref()?;
        let counters =
            ExecResult { last_insert_id: sqlite.last_insert_rowid(), rows_affected: sqlite.changes() };
        Some(ConnectionState { counters, is_in_transaction: !sqlite.autocommit() })
    }

    /// Frees the pages in SQLite's caches that can be read again.
    pub fn shrink_caches(&self) {
        self.sqlite.iter().for_each(|sqlite| sqlite.shrink_caches());
    }

    /// See [`crate::sqlite::Connection::estimate_memory`].
    pub fn estimate_memory(&self, heap_size: &mut u64, step: u64) -> Option<u64> {
        self.sqlite.as_ref()?.estimate_memory(heap_size, step)
    }

    /// Sets the result of `last_insert_rowid()`.
    pub fn set_last_insert_id(&self, id: i64) -> Result<(), Failure> {
        self.sqlite()?.set_last_insert_rowid(id);
        Ok(())
    }
}
