//! Keeps the process-wide table of the replicated databases that an application's own SQLite has opened, and
//! decides what survives when a database is closed.
//!
//! Many applications open a new SQLite connection for each request. Finding the leader, connecting and
//! filling the page cache each time would be far too slow. So that state belongs to the process, and outlives
//! the last SQLite connection to a database:
//!
//! * The page cache and the addresses of the leader and the servers stay while the database is among the 16
//!   most recently closed ones.
//! * The network connections stay open for the time that the option `linger` sets.
//! * During that time the process also keeps its *[read lease]*, the leader's promise that the database will
//!   not change for a short time. So a newly opened SQLite connection can read from the cache without any
//!   request. A background thread renews the lease for as long as transactions use it.
//!
//! [read lease]: ../../../docs/internals/glossary.md#read-lease

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::channel::PageChannel;
use super::core::Cache;
use super::database::{Caches, PageDatabase, caches_mut};
use super::error::{CANTOPEN, Error};
use super::lease_thread::LeaseThread;
use super::leases::GrantedLease;
use super::now;
use super::options::{DatabaseKey, UriOptions};
use super::route::ClusterRoute;
use super::shared_state::SharedDatabaseState;
use super::socket::GuardedSocket;
use crate::wire::pages::Wants;

/// Maximum number of databases without an open session whose caches and channels the process keeps.
const CLOSED_DATABASES_MAX: usize = 16;
/// Maximum time for which a process that closes a database or exits waits until its leases are returned.
const RETURN_TIMEOUT: Duration = Duration::from_millis(50);

// The module `fork` defines the order of all locks.
static REGISTRY: Mutex<ProcessRegistry> = Mutex::new(ProcessRegistry::new());

/// All databases that the process has open, or has recently closed.
pub(super) struct ProcessRegistry {
    entries: BTreeMap<u64, SharedDatabaseState>,
    last_id: u64,
    /// The lease thread, while it runs. Without that thread, no database has a channel with a lease.
    lease_thread: Option<LeaseThread>,
}

pub(super) fn registry() -> MutexGuard<'static, ProcessRegistry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PageDatabase {
    /// Returns the process's shared handle of a database for a new session, and creates the handle if
    /// necessary. The session must call [`PageDatabase::close`] when it ends.
    pub(super) fn open(options: &UriOptions) -> Result<Arc<PageDatabase>, Error> {
        let identity = &options.identity;
        if let Some(database) = registry().join(options) {
            return Ok(database);
        }
        let route =
            ClusterRoute::new(identity).map_err(|problem| Error::new(CANTOPEN, &identity.name, problem))?;
        let mut registry = registry();
        if registry.entries.values().all(|entry| entry.database.identity != *identity) {
            registry.add(identity, route);
        }
        Ok(registry.join(options).expect("the entry exists"))
    }

    /// Records the end of a session. Its channels may stay open for the time `linger`.
    ///
    /// The read lease normally stays with the channels. But the first time that the last session of a
    /// database ends, the lease is returned at once. After its first close, a process often calls `exec` or
    /// `_exit`. Neither can return a lease, so the next writer would have to wait for the lease to expire.
    pub(super) fn close(&self, linger: Duration) {
        let mut registry = registry();
        let has_channels = registry.entry(self).is_some_and(|entry| entry.has_channels());
        let lingers = has_channels && !linger.is_zero() && registry.start_lease_thread();
        let Some(entry) = registry.entry(self) else { return };
        entry.close(if lingers { linger } else { Duration::ZERO });
        if entry.is_open() {
            return;
        }
        let keeps_lease = lingers && std::mem::replace(&mut entry.has_lingered, true);
        if !keeps_lease {
            // Send the request that returns the lease from this thread. On a busy machine, the lease thread
            // may not run within `RETURN_TIMEOUT`, after which the channel can be closed.
            entry.leases.give_up(self);
            entry.proceed(now());
        }
        caches_mut().close(self.id);
        registry.evict_closed();
        drop(registry);
        if keeps_lease {
            return;
        }
        return_leases(|database| database.id == self.id);
        let mut registry = self::registry();
        let thread = if registry.is_in_use() { None } else { registry.take_lease_thread() };
        drop(registry);
        if let Some(thread) = thread {
            thread.end();
        }
    }

    /// Runs a function on this database's shared state, under the lock of the registry. Returns the default
    /// value if the database was closed and has been evicted.
    pub(super) fn with_entry<T: Default>(&self, use_entry: impl FnOnce(&mut SharedDatabaseState) -> T) -> T {
        registry().entry(self).map(use_entry).unwrap_or_default()
    }

    /// Waits briefly if the next read lease is expected soon. `gap` is the time since the reader's previous
    /// transaction began.
    pub(super) fn wait_for_lease(&self, gap: Duration, is_polling: bool) {
        let mut registry = registry();
        while let Some(left) = registry.entry(self).and_then(|entry| entry.leases.pause_left(gap, is_polling))
        {
            registry =
                self.pause_ended.wait_timeout(registry, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Returns whether a read should also ask for a lease. If so, the caller must clear
    /// `ClientLeases::is_asking` when its request has completed.
    pub(super) fn begin_asking_for_lease(&self) -> bool {
        let mut registry = registry();
        let is_wanted = registry.entry(self).is_some_and(|entry| entry.leases.is_wanted_with_read());
        let asks = is_wanted && registry.start_lease_thread();
        if let Some(entry) = registry.entry(self) {
            entry.leases.is_asking |= asks;
        }
        asks
    }

    /// Records a read whose request was sent to the leader at `sent`. Starts to use the `lease` that came
    /// with the response, or else asks for a lease if one is worthwhile.
    pub(super) fn note_read(
        &self,
        found_change: bool,
        sent: Duration,
        lease: Option<(PageChannel, GrantedLease)>,
    ) {
        let mut registry = registry();
        let is_due = registry.entry(self).is_some_and(|entry| entry.leases.note_read(found_change, sent));
        if let Some((channel, grant)) = lease {
            registry.hand_over(self, |entry| {
                entry.leases.adopt(self, channel, &grant);
                entry.leases.demand.note_lease_with_read();
            });
        } else if is_due {
            registry.hand_over(self, |entry| {
                if let Some(channel) = entry.idle.pop() {
                    entry.leases.watch(channel);
                }
            });
        }
    }

    /// Returns what a LOCK on the state with this `digest` should ask to receive with the response to the
    /// later commit.
    pub(super) fn wants_for_commit(&self, digest: u64) -> Wants {
        let mut registry = registry();
        let wants = registry.entry(self).map(|entry| entry.leases.demand.wants_for_commit(digest, now()));
        match wants {
            Some(wants) if wants.lease && registry.start_lease_thread() => wants,
            _ => Wants::default(),
        }
    }

    /// Starts to use the lease that the response to a commit has granted on this channel.
    pub(super) fn adopt_lease(&self, channel: PageChannel, grant: &GrantedLease) {
        registry().hand_over(self, |entry| entry.leases.adopt(self, channel, grant));
    }
}

/// Returns all read leases of the process to their leaders. Register this function with `atexit`.
///
/// The leader cannot tell a process that has exited from one that is cut off from the network. So without
/// this call, the next writer would have to wait until the leases expire.
pub fn before_exit() {
    return_leases(|_| true);
}

/// Makes the lease thread return the leases of the chosen databases, and waits for that for at most
/// [`RETURN_TIMEOUT`].
fn return_leases(is_chosen: impl Fn(&PageDatabase) -> bool) {
    let deadline = now() + RETURN_TIMEOUT;
    while now() < deadline {
        {
            // Do not block on the lock. The application may call `exit` from a signal handler while the same
            // thread holds the lock.
            let Ok(mut registry) = REGISTRY.try_lock() else {
                std::thread::yield_now();
                continue;
            };
            let is_watched =
                |entry: &&mut SharedDatabaseState| entry.leases.has_channels() && is_chosen(&entry.database);
            let mut watched = registry.entries.values_mut().filter(is_watched).peekable();
            if watched.peek().is_none() {
                return;
            }
            for entry in watched {
                entry.leases.give_up(&entry.database);
            }
            if let Some(thread) = &registry.lease_thread {
                thread.wake();
            }
        }
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Runs one iteration of the lease thread. Returns the sockets that the thread must poll, or `None` if the
/// thread must exit.
fn proceed_with_leases(is_intact: bool) -> Option<Vec<Arc<GuardedSocket>>> {
    let mut registry = registry();
    if !registry.lease_thread.as_ref().is_some_and(LeaseThread::is_current) {
        return None;
    }
    if is_intact {
        let now = now();
        for entry in registry.entries.values_mut() {
            entry.proceed(now);
        }
    }
    let is_needed = registry.is_in_use() || registry.entries.values().any(SharedDatabaseState::has_channels);
    if !is_intact || !is_needed {
        registry.take_lease_thread();
        return None;
    }
    Some(registry.entries.values().flat_map(|entry| entry.leases.sockets()).collect())
}

impl ProcessRegistry {
    const fn new() -> ProcessRegistry {
        ProcessRegistry { entries: BTreeMap::new(), last_id: 0, lease_thread: None }
    }

    fn entry(&mut self, database: &PageDatabase) -> Option<&mut SharedDatabaseState> {
        self.entries.get_mut(&database.id)
    }

    /// Whether any database has an open session or lingering channels.
    fn is_in_use(&self) -> bool {
        self.entries.values().any(SharedDatabaseState::keeps_channels)
    }

    /// Evicts the least recently closed databases if there are too many. A database that still has a lease
    /// returns the lease first, and is evicted by a later call.
    fn evict_closed(&mut self) {
        let mut closed: Vec<_> = self.entries.values_mut().filter(|entry| !entry.is_open()).collect();
        closed.sort_by_key(|entry| entry.closed_at);
        let mut evicted = Vec::new();
        for entry in closed.into_iter().rev().skip(CLOSED_DATABASES_MAX) {
            entry.stop_lingering();
            if !entry.has_channels() {
                evicted.push(entry.database.id);
            } else if let Some(thread) = &self.lease_thread {
                thread.wake();
            }
        }
        for id in evicted {
            self.entries.remove(&id);
            caches_mut().remove(id);
        }
    }

    /// Starts the lease thread unless it is running. Returns whether it is running afterwards.
    fn start_lease_thread(&mut self) -> bool {
        if self.lease_thread.as_ref().is_some_and(|thread| !thread.is_intact()) {
            self.take_lease_thread();
        }
        self.lease_thread = self.lease_thread.take().or_else(|| LeaseThread::start(proceed_with_leases));
        self.lease_thread.is_some()
    }

    /// Runs `give`, which hands a channel of the database to the lease thread, and wakes that thread. If the
    /// thread cannot be started, `give` is dropped and the lease counts as refused.
    fn hand_over(&mut self, database: &PageDatabase, give: impl FnOnce(&mut SharedDatabaseState)) {
        let has_thread = self.start_lease_thread();
        match self.entry(database) {
            Some(entry) if has_thread => give(entry),
            Some(entry) => entry.leases.demand.note_answer(false, now()),
            None => {}
        }
        if let Some(thread) = &self.lease_thread {
            thread.wake();
        }
    }

    /// Removes the handle of the lease thread, and closes the channels that the thread was responsible for.
    fn take_lease_thread(&mut self) -> Option<LeaseThread> {
        for entry in self.entries.values_mut() {
            entry.leases.abandon(&entry.database);
            entry.stop_lingering();
        }
        self.lease_thread.take()
    }

    fn add(&mut self, identity: &DatabaseKey, route: ClusterRoute) {
        self.last_id += 1;
        let entry = SharedDatabaseState::new(PageDatabase::new(self.last_id, identity, route));
        self.entries.insert(self.last_id, entry);
    }

    /// Adds a session to a database that is already in the registry. Returns `None` if it is not.
    fn join(&mut self, options: &UriOptions) -> Option<Arc<PageDatabase>> {
        let entry = self.entries.values_mut().find(|entry| entry.database.identity == options.identity)?;
        entry.open();
        caches_mut().open(entry.database.id, options.cache_pages);
        Some(entry.database.clone())
    }

    /// In a child of `fork`, drops the channels, the leases and the thread that belong to the parent.
    pub(super) fn forget_parent(&mut self, caches: &mut Caches) {
        if let Some(thread) = self.lease_thread.take() {
            thread.forget();
        }
        for entry in self.entries.values_mut() {
            entry.forget_parent();
            // With `max_age`, the cache's "lease" is only the accepted staleness and no promise of the
            // leader, so it stays valid in the child.
            if entry.database.identity.max_age.is_none() {
                caches.change(&entry.database, Cache::end_lease);
            }
        }
    }
}
