//! Handle of a database: where its calls go, and for how long. Its methods for SQL are in `api`.

use std::sync::Arc;
use std::time::Duration;

use super::pool::Pool;

/// Database of a cluster. It is created by the first write.
///
/// Copies are cheap and share the connections of their [`Client`](crate::Client). Every method finds the
/// leader by itself, and retries a call that certainly changed nothing, until the time limit: see
/// [`Error`](crate::Error). A future may be dropped at any time, which ends the call.
///
/// Each call may use another connection. So a statement that would change its connection is refused: a PRAGMA
/// that changes a setting, CREATE TEMP and ATTACH. Use [`Database::connection`] for these, or
/// [`ClientBuilder::setup`](crate::ClientBuilder::setup) for settings of all connections. The SQL functions
/// `last_insert_rowid()` and `changes()` are refused unless the call gets the connection of the latest
/// change.
#[derive(Clone)]
pub struct Database {
    pub(crate) pool: Arc<Pool>,
    pub(crate) name: Arc<str>,
    pub(crate) timeout: Duration,
    /// Maximum staleness of follower reads, or `None` if the leader executes everything.
    pub(crate) max_staleness_ms: Option<u64>,
}

impl Database {
    /// Returns the name of the database.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the same database with another time limit for each call, which includes the search for the
    /// leader and all retries.
    pub fn with_timeout(&self, timeout: Duration) -> Database {
        Database { timeout, ..self.clone() }
    }

    /// Notes the index of a state that the program has seen, so that no follower read returns an older one.
    pub(crate) fn note_seen(&self, index: Option<u64>) {
        let horizon = &self.pool.router.followers.horizon;
        index.map_or_else(|| horizon.note_unknown(), |index| horizon.note(index));
    }
}
