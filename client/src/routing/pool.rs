//! Idle connections of a client, for all its databases, and the limit for those in use.
//!
//! The client has this pool in place of adapters. SeaORM's interface for foreign databases can neither report
//! a failed commit nor tell two tasks' transactions apart, and sqlx changes its driver interface without
//! notice.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::followers::Followers;
use super::locator::Locator;
use super::router::Router;
use crate::transport::ServerConnection;

/// Everything that the copies of a client and its databases share.
pub(crate) struct Pool {
    pub(crate) router: Router,
    for_leader: Places,
    /// Places of all handles with a read mode. Calls that wait for a leader must not use them up.
    for_followers: Places,
    /// Number of connections that each kind of places has.
    pub(super) size: usize,
    /// SQL text that each new connection executes first.
    pub(super) setup: Option<String>,
}

/// Places for connections.
pub(super) struct Places {
    /// Idle connections. The last one was used last.
    pub(super) idle: Mutex<Vec<Idle>>,
    pub(super) slots: Arc<Semaphore>,
    /// Number of users that have changed rows and given their connection up.
    pub(super) writers: AtomicUsize,
}

/// Connection that nobody uses.
pub(super) struct Idle {
    pub(super) database: Arc<str>,
    pub(super) connection: ServerConnection,
    pub(super) has_latest_change: bool,
}

impl Pool {
    pub(crate) fn new(locator: Locator, size: usize, setup: Option<String>) -> Pool {
        let places =
            || Places { idle: Mutex::default(), slots: Semaphore::new(size).into(), writers: 0.into() };
        let router = Router { locator: Arc::new(locator), followers: Followers::default() };
        Pool { router, for_leader: places(), for_followers: places(), size, setup }
    }

    pub(super) fn places(&self, for_followers: bool) -> &Places {
        if for_followers { &self.for_followers } else { &self.for_leader }
    }

    /// Takes the idle connection of a database that was used last.
    pub(super) fn take_idle(&self, for_followers: bool, database: &Arc<str>) -> Option<Idle> {
        let server =
            if for_followers { self.router.followers.current() } else { self.router.locator.leader() }?;
        let mut all = self.places(for_followers).idle.lock();
        // Connections to former leaders and to nodes that have failed are useless.
        all.retain(|idle| idle.connection.address == server);
        let position = all.iter().rposition(|idle| idle.database == *database)?;
        Some(all.remove(position))
    }
}
