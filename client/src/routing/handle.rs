//! Defines [`Database`], the handle through which an application uses one database of a cluster.
//!
//! The handle holds no connection. It only says where and how calls are made: it has the client's connection
//! pool, the name of the database, the timeout of each call, and whether reads may go to a follower. The type
//! is defined here because the routing layer needs these fields to choose a server. Its SQL methods are in
//! the higher layer `api`.

use std::sync::Arc;
use std::time::Duration;

use super::pool::ConnectionPool;

/// Handle of one database in a cluster. The database is created by the first write.
///
/// Clones are cheap and share the connections of their [`Client`](crate::Client). Every method finds the
/// leader by itself. If a call fails and has certainly changed nothing, the method retries it until the
/// timeout: see [`Error`](crate::Error). You may drop a future at any time, which cancels the call.
///
/// Each call may use a different connection. So statements that would change the state of their connection
/// are refused: a PRAGMA that changes a setting, CREATE TEMP and ATTACH. Use [`Database::connection`] for
/// these statements, or [`ClientBuilder::setup`](crate::ClientBuilder::setup) for settings that all
/// connections need. For the same reason, the SQL functions `last_insert_rowid()` and `changes()` are refused
/// unless the call happens to get the connection that made the latest change.
#[derive(Clone)]
pub struct Database {
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) name: Arc<str>,
    pub(crate) timeout: Duration,
    /// Maximum staleness of follower reads in milliseconds, or `None` if the leader executes everything.
    pub(crate) max_staleness_ms: Option<u64>,
    /// Whether [`Database::dump`] accepts a database that exists but has no tables.
    pub(crate) dumps_without_tables: bool,
}

impl Database {
    /// Returns the name of the database.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle of the same database with a different timeout for each call. The timeout includes the
    /// search for the leader and all retries.
    pub fn with_timeout(&self, timeout: Duration) -> Database {
        Database { timeout, ..self.clone() }
    }

    /// Records the log index of a state that the application has seen, so that no later follower read returns
    /// an older state. `None` means that the index is unknown.
    pub(crate) fn note_seen(&self, index: Option<u64>) {
        let highest_seen = &self.pool.router.followers.highest_seen;
        match index {
            Some(index) => highest_seen.note(index),
            None => highest_seen.note_unknown(),
        }
    }
}
