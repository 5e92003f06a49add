//! Keeps a client's idle connections for reuse, and limits the number of connections in use.
//!
//! Opening a connection costs several round trips, so a call returns its connection to this pool when it
//! completes. One pool serves all databases of a client. An idle connection is reused only for the same
//! database, and only if it leads to the current leader. Connections to a former leader are closed.
//!
//! An application can also send reads to a follower. The connections for those reads are pooled separately,
//! with a limit of their own. Otherwise, during an election, calls that wait for a leader could use up the
//! limit and block reads that need no leader.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::followers::FollowerReadState;
use super::locator::LeaderLocator;
use super::router::Router;
use crate::transport::ServerConnection;

/// State that all clones of a client and all its database handles share.
///
/// The client has this pool of its own, instead of being a driver for SeaORM or sqlx and using their pools.
/// SeaORM's interface for third-party database drivers can neither report a failed commit nor tell the
/// transactions of two tasks apart, and sqlx changes its driver interface without notice.
pub(crate) struct ConnectionPool {
    pub(crate) router: Router,
    for_leader: SubPool,
    /// Connections of all handles that read from followers. They are separate, so that calls which wait for a
    /// leader cannot use them up.
    for_followers: SubPool,
    /// Maximum number of connections in each of the two sub-pools.
    pub(super) size: usize,
    /// SQL text that each new connection executes first.
    pub(super) setup: Option<String>,
}

/// Sub-pool with its idle connections, and a semaphore that limits the connections in use.
pub(super) struct SubPool {
    /// Idle connections, with the most recently used one last.
    pub(super) idle: Mutex<Vec<IdleConnection>>,
    pub(super) slots: Arc<Semaphore>,
    /// Counts the calls that have changed rows and then released their connection.
    pub(super) writers: AtomicUsize,
}

/// Idle connection, with the database that is open on it.
pub(super) struct IdleConnection {
    pub(super) database: Arc<str>,
    pub(super) connection: ServerConnection,
    pub(super) has_latest_change: bool,
}

impl ConnectionPool {
    pub(crate) fn new(locator: LeaderLocator, size: usize, setup: Option<String>) -> ConnectionPool {
        let places =
            || SubPool { idle: Mutex::default(), slots: Semaphore::new(size).into(), writers: 0.into() };
        let router = Router { locator: Arc::new(locator), followers: FollowerReadState::default() };
        ConnectionPool { router, for_leader: places(), for_followers: places(), size, setup }
    }

    pub(super) fn sub_pool(&self, for_followers: bool) -> &SubPool {
        if for_followers { &self.for_followers } else { &self.for_leader }
    }

    /// Takes the most recently used idle connection to a database.
    pub(super) fn take_idle(&self, for_followers: bool, database: &Arc<str>) -> Option<IdleConnection> {
        let server =
            if for_followers { self.router.followers.current() } else { self.router.locator.leader() }?;
        let mut all = self.sub_pool(for_followers).idle.lock();
        // Close the connections to former leaders and to nodes that have failed.
        all.retain(|idle| idle.connection.address == server);
        let position = all.iter().rposition(|idle| idle.database == *database)?;
        Some(all.remove(position))
    }
}
