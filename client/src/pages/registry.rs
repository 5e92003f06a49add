//! Databases of a process with their sessions, links and leases. What is known of the servers outlives the
//! last session. Sockets do not: a program that has closed its connections may close all descriptors, and get
//! their numbers for its own files.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::core::{Cache, Demand};
use super::database::{Caches, Database, caches_mut};
use super::error::{CANTOPEN, Error};
use super::lease_thread::LeaseThread;
use super::leases::{Grant, Leases};
use super::link::Link;
use super::now;
use super::options::{Identity, Options};
use super::route::{Known, Route};
use super::socket::Socket;
use super::writer::Writer;
use crate::wire::pages::Wants;

/// Number of databases without a session whose caches a process keeps.
const CLOSED_DATABASES_MAX: usize = 8;
/// Longest wait of a process that closes a database or ends, until its leases are returned.
const RETURN_TIMEOUT: Duration = Duration::from_millis(50);
/// Age of the list of servers at which a client asks for it before a request.
const LIST_REFRESH_PERIOD: Duration = Duration::from_secs(2);

// `fork` has the order of all locks.
static REGISTRY: Mutex<Registry> = Mutex::new(Registry::new());

/// Connections of one database.
pub(super) struct Entry {
    database: Arc<Database>,
    sessions: usize,
    /// Time at which the last session was closed.
    closed_at: Duration,
    /// Links to the leader that have no request under way, and hold nothing.
    pub(super) idle: Vec<Link>,
    pub(super) known: Known,
    /// Time of the last list of servers.
    pub(super) listed_at: Duration,
    pub(super) leases: Leases,
    /// Latest write transaction, while it is open.
    pub(super) writer: Weak<Writer>,
}

/// Databases of the process.
pub(super) struct Registry {
    entries: BTreeMap<u64, Entry>,
    last_id: u64,
    /// Lease thread, while it runs. Without it no database has links for leases.
    lease_thread: Option<LeaseThread>,
}

pub(super) fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Database {
    /// Returns the database for a new session, which must call [`Database::close`].
    pub(super) fn open(options: &Options) -> Result<Arc<Database>, Error> {
        let identity = &options.identity;
        if let Some(database) = registry().join(options) {
            return Ok(database);
        }
        let route = Route::new(identity).map_err(|problem| Error::new(CANTOPEN, &identity.name, problem))?;
        let mut registry = registry();
        if registry.entries.values().all(|entry| entry.database.identity != *identity) {
            registry.add(identity, route);
        }
        Ok(registry.join(options).expect("the entry exists"))
    }

    /// Notes the end of a session.
    pub(super) fn close(&self) {
        let mut registry = registry();
        let Some(entry) = registry.entry(self) else { return };
        entry.sessions -= 1;
        entry.idle.truncate(entry.sessions + 2);
        if entry.sessions > 0 {
            return;
        }
        entry.closed_at = now();
        entry.idle.clear();
        entry.leases.demand = Demand::default();
        let is_watched = entry.leases.has_links();
        let mut caches = caches_mut();
        caches.close(self.id);
        let closed = registry.entries.iter().filter(|(_, entry)| entry.sessions == 0);
        let mut closed: Vec<_> = closed.map(|(id, entry)| (entry.closed_at, *id)).collect();
        closed.sort();
        for (_, id) in closed.iter().rev().skip(CLOSED_DATABASES_MAX) {
            registry.entries.remove(id);
            caches.remove(*id);
        }
        drop((caches, registry));
        if is_watched {
            return_leases(|database| database.id == self.id);
        }
        let mut registry = self::registry();
        let is_last = registry.entries.values().all(|entry| entry.sessions == 0);
        let thread = if is_last { registry.take_lease_thread() } else { None };
        drop(registry);
        if let Some(thread) = thread {
            thread.end();
        }
    }

    /// Runs a function on the connections. Does nothing if the process has dropped the closed database.
    pub(super) fn with_entry<T: Default>(&self, use_entry: impl FnOnce(&mut Entry) -> T) -> T {
        registry().entry(self).map(use_entry).unwrap_or_default()
    }

    /// Waits a moment if the next lease is on its way. The last transaction of the reader began `gap` ago.
    pub(super) fn wait_for_lease(&self, gap: Duration) {
        let mut registry = registry();
        while let Some(left) = registry.entry(self).and_then(|entry| entry.leases.pause_left(gap)) {
            registry =
                self.pause_ended.wait_timeout(registry, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Notes a read that has asked the leader at the time `sent`, and asks for a lease if it is time.
    pub(super) fn note_read(&self, found_change: bool, sent: Duration) {
        let mut registry = registry();
        if registry.entry(self).is_some_and(|entry| entry.leases.note_read(found_change, sent)) {
            registry.hand_over(self, |entry| {
                entry.idle.pop().into_iter().for_each(|link| entry.leases.watch(link))
            });
        }
    }

    /// Returns what a LOCK on the state with this digest should ask for its commit.
    pub(super) fn wants_for_commit(&self, digest: u64) -> Wants {
        let mut registry = registry();
        let wants = registry.entry(self).map(|entry| entry.leases.demand.wants_for_commit(digest, now()));
        match wants {
            Some(wants) if wants.lease && registry.start_lease_thread() => wants,
            _ => Wants::default(),
        }
    }

    /// Takes the lease that a commit has brought on this link.
    pub(super) fn adopt_lease(&self, link: Link, grant: &Grant) {
        registry().hand_over(self, |entry| entry.leases.adopt(self, link, grant));
    }
}

/// Returns all leases. The leader cannot tell a process that has ended from one that is cut off, so the next
/// writer would wait for them. The handler for `atexit`.
pub fn before_exit() {
    return_leases(|_| true);
}

/// Makes the lease thread return the leases of some databases, and waits for that.
fn return_leases(is_chosen: impl Fn(&Database) -> bool) {
    let deadline = now() + RETURN_TIMEOUT;
    while now() < deadline {
        {
            // A program may call `exit` from a signal handler, while its thread has the lock.
            let Ok(mut registry) = REGISTRY.try_lock() else {
                std::thread::yield_now();
                continue;
            };
            let is_watched = |entry: &&mut Entry| entry.leases.has_links() && is_chosen(&entry.database);
            let mut watched = registry.entries.values_mut().filter(is_watched).peekable();
            if watched.peek().is_none() {
                return;
            }
            watched.for_each(|entry| entry.leases.give_up(&entry.database));
            registry.lease_thread.iter().for_each(LeaseThread::wake);
        }
        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Does one turn of the lease thread. Returns the sockets that it must watch, or `None` if it must end.
fn proceed_with_leases(is_intact: bool) -> Option<Vec<Arc<Socket>>> {
    let mut registry = registry();
    if !registry.lease_thread.as_ref().is_some_and(LeaseThread::is_current) {
        return None;
    }
    if !is_intact {
        registry.take_lease_thread();
        return None;
    }
    for entry in registry.entries.values_mut().filter(|entry| entry.leases.has_links()) {
        let may_renew = !entry.needs_list(now());
        entry.leases.proceed(&entry.database, may_renew).into_iter().for_each(|link| entry.keep(link));
    }
    Some(registry.entries.values().flat_map(|entry| entry.leases.sockets()).collect())
}

impl Entry {
    /// Whether the list of servers is so old that the next request should ask for it. Leases end then,
    /// because a process that only renewed them would never learn of new servers.
    pub(super) fn needs_list(&self, now: Duration) -> bool {
        now >= self.listed_at + LIST_REFRESH_PERIOD
    }

    /// Whether the process has only one connection to the database.
    pub(super) fn has_one_session(&self) -> bool {
        self.sessions == 1
    }

    /// Keeps a link for the next request, unless there are enough or the leader is another server.
    pub(super) fn keep(&mut self, link: Link) {
        let is_useful = link.stands_in_until.is_some() || self.known.leader.as_ref() == Some(&link.address);
        if is_useful && self.sessions > 0 && self.idle.len() < self.sessions + 2 {
            self.idle.push(link);
        }
    }

    /// Forgets the leader if it has this address, so that the next request begins with a search.
    pub(super) fn forget_leader(&mut self, address: &str) {
        self.known.leader.take_if(|leader| **leader == *address);
        self.leases.demand.forget_round_trip();
        self.idle.retain(|link| *link.address != *address);
    }
}

impl Registry {
    const fn new() -> Registry {
        Registry { entries: BTreeMap::new(), last_id: 0, lease_thread: None }
    }

    fn entry(&mut self, database: &Database) -> Option<&mut Entry> {
        self.entries.get_mut(&database.id)
    }

    /// Starts the lease thread unless it runs. Returns whether it does.
    fn start_lease_thread(&mut self) -> bool {
        self.lease_thread = self.lease_thread.take().or_else(|| LeaseThread::start(proceed_with_leases));
        self.lease_thread.is_some()
    }

    /// Runs a function that gives a link of a database to the lease thread, if there can be one.
    fn hand_over(&mut self, database: &Database, give: impl FnOnce(&mut Entry)) {
        let has_thread = self.start_lease_thread();
        match self.entry(database) {
            Some(entry) if has_thread => give(entry),
            Some(entry) => entry.leases.demand.note_answer(false, now()),
            None => {}
        }
        self.lease_thread.iter().for_each(LeaseThread::wake);
    }

    /// Takes the handle of the lease thread, and closes its links.
    fn take_lease_thread(&mut self) -> Option<LeaseThread> {
        self.entries.values_mut().for_each(|entry| entry.leases.abandon(&entry.database));
        self.lease_thread.take()
    }

    fn add(&mut self, identity: &Identity, route: Route) {
        self.last_id += 1;
        let entry = Entry {
            database: Arc::new(Database::new(self.last_id, identity, route)),
            sessions: 0,
            closed_at: Duration::ZERO,
            idle: Vec::new(),
            known: Known { cluster: identity.cluster, ..Known::default() },
            listed_at: Duration::ZERO,
            leases: Leases::default(),
            writer: Weak::new(),
        };
        self.entries.insert(self.last_id, entry);
    }

    /// Adds a session to a database that the process knows.
    fn join(&mut self, options: &Options) -> Option<Arc<Database>> {
        let entry = self.entries.values_mut().find(|entry| entry.database.identity == options.identity)?;
        entry.sessions += 1;
        caches_mut().open(entry.database.id, options.cache_pages);
        Some(entry.database.clone())
    }

    /// Drops what belongs to the parent, in a child of `fork`.
    pub(super) fn forget_parent(&mut self, caches: &mut Caches) {
        self.lease_thread.take().into_iter().for_each(LeaseThread::forget);
        for entry in self.entries.values_mut() {
            entry.idle.clear();
            entry.leases = Leases::default();
            entry.closed_at = Duration::ZERO;
            // A maximum staleness is no promise of the leader, and holds in the child too.
            if entry.database.identity.max_age.is_none() {
                caches.change(&entry.database, Cache::end_lease);
            }
        }
    }
}
