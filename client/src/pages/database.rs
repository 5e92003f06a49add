//! Holds the page caches of a process, one for each replicated database, and lets all SQLite connections to a
//! database share its cache.
//!
//! The client fetches database pages from the cluster for an application's own SQLite. Many applications open
//! a new SQLite connection for each request, and would fetch the same pages again each time if the cache
//! belonged to the connection. So the cache belongs to the process, and even outlives the last connection to
//! its database. All caches together stay within one size limit.
//!
//! The caches are behind one read-write lock, and taking that lock at the start of every short transaction
//! would be costly. So [`PageDatabase`] mirrors two values of its cache in atomics. One is a counter of the
//! changes to the cache. The other is the end of the *[read lease]*, the leader's promise that the database
//! will not change for a short time. If the lease is still valid and the counter is the same as in a
//! connection's previous transaction, the connection begins its next transaction on the same state, without
//! taking the lock.
//!
//! [read lease]: ../../../docs/internals/glossary.md#read-lease

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use bytes::Bytes;

use super::core::{Cache, CacheSnapshot, Miss};
use super::options::DatabaseKey;
use super::route::ClusterRoute;
use crate::wire::pages::{Operation, PageRequest, Wants};
use crate::wire::request::Request;
use crate::wire::token::FencingToken;

/// If a database is more than this many times as large as its cache, a page that is prefetched on speculation
/// is hardly ever read.
const PREFETCH_SIZE_FACTOR: usize = 4;

// The module `fork` defines the order of all locks.
static CACHES: RwLock<Caches> = RwLock::new(Caches::new());

/// A process's handle of one database in a cluster, shared by all sessions that use the database.
pub(super) struct PageDatabase {
    /// Key of the database in this process's registry and caches.
    pub(super) id: u64,
    pub(super) identity: DatabaseKey,
    name: Bytes,
    pub(super) route: ClusterRoute,
    /// Copy of the cache's stamp (its change counter). Together with `lease_end_ns`, it lets a transaction
    /// begin without locking the caches.
    stamp: AtomicU64,
    lease_end_ns: AtomicU64,
    is_lease_used: AtomicBool,
    /// Wakes the readers that are waiting for the next read lease. It is used with the mutex of the registry.
    pub(super) pause_ended: Condvar,
}

/// All page caches of the process. Their total size is limited to the largest size that any open database has
/// asked for.
pub(super) struct Caches {
    shares: BTreeMap<u64, Share>,
}

struct Share {
    cache: Cache,
    capacity: usize,
    is_open: bool,
}

fn caches() -> RwLockReadGuard<'static, Caches> {
    CACHES.read().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn caches_mut() -> RwLockWriteGuard<'static, Caches> {
    CACHES.write().unwrap_or_else(PoisonError::into_inner)
}

impl PageDatabase {
    pub(super) fn new(id: u64, identity: &DatabaseKey, route: ClusterRoute) -> PageDatabase {
        PageDatabase {
            id,
            identity: identity.clone(),
            name: Bytes::copy_from_slice(identity.name.as_bytes()),
            route,
            stamp: AtomicU64::new(0),
            lease_end_ns: AtomicU64::new(0),
            is_lease_used: AtomicBool::new(false),
            pause_ended: Condvar::new(),
        }
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(super) fn request(&self, operation: Operation) -> Request {
        self.request_with(operation, Wants::default())
    }

    pub(super) fn request_with(&self, operation: Operation, wants: Wants) -> Request {
        self.request_for(None, operation, wants)
    }

    /// Builds a request for this database. The fencing `token` is attached only if the request takes the
    /// write lock or commits.
    pub(super) fn request_for(
        &self,
        token: Option<&FencingToken>,
        operation: Operation,
        wants: Wants,
    ) -> Request {
        let token = token.filter(|_| operation.writes()).cloned();
        Request::Pages(PageRequest { name: self.name.clone(), operation, wants, token })
    }

    /// Runs a function with shared access to this database's cache. Returns the default value if the cache
    /// has been dropped.
    pub(super) fn with_cache<T: Default>(&self, read: impl FnOnce(&Cache) -> T) -> T {
        caches().shares.get(&self.id).map(|share| read(&share.cache)).unwrap_or_default()
    }

    /// Runs a function with exclusive access to this database's cache. Returns the default value if the cache
    /// has been dropped.
    pub(super) fn change_cache<T: Default>(&self, change: impl FnOnce(&mut Cache) -> T) -> T {
        caches_mut().change(self, change)
    }

    /// Returns the range of pages to fetch for a cache miss of a transaction that reads `snapshot`.
    pub(super) fn pages_to_fetch(&self, snapshot: &CacheSnapshot, miss: &Miss) -> Range<u32> {
        let caches = caches();
        let Some(Share { cache, capacity, .. }) = caches.shares.get(&self.id) else {
            return miss.pages_to_fetch(0, |_| false);
        };
        let pays = cache.takes_pages_of(snapshot) && miss.size as usize / PREFETCH_SIZE_FACTOR <= *capacity;
        let spare_pages = if pays { capacity.saturating_sub(caches.pages()) } else { 0 };
        miss.pages_to_fetch(spare_pages, |number| cache.serves(snapshot, number))
    }

    /// Returns the state on which a transaction can begin under the read lease, or `None` without a valid
    /// lease. Takes no lock if that state is still `last`.
    #[inline]
    pub(super) fn leased(&self, last: &CacheSnapshot, now: Duration) -> Option<CacheSnapshot> {
        if nanoseconds(now) >= self.lease_end_ns.load(Ordering::SeqCst) {
            return None;
        }
        // Write the flag only if it is clear. A store in every transaction would bounce the cache line
        // between the readers' CPUs.
        if !self.is_lease_used.load(Ordering::Relaxed) {
            self.is_lease_used.store(true, Ordering::Relaxed);
        }
        if self.stamp.load(Ordering::SeqCst) == last.stamp {
            return Some(*last);
        }
        self.with_cache(|cache| cache.leased(now))
    }

    /// Stops using the read lease. Returns whether any transaction has used it.
    pub(super) fn end_lease(&self) -> bool {
        self.change_cache(Cache::end_lease);
        self.is_lease_used.swap(false, Ordering::Relaxed)
    }
}

/// Frees the pages of all caches. Call this when the process has run out of memory.
pub fn empty_caches() {
    for share in caches_mut().shares.values_mut() {
        share.cache.shrink_to(0);
    }
}

fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl Caches {
    const fn new() -> Caches {
        Caches { shares: BTreeMap::new() }
    }

    /// Records a new session of a database, which asks for a cache of this many `pages`.
    pub(super) fn open(&mut self, id: u64, pages: usize) {
        let new = || Share { cache: Cache::new(0), capacity: 0, is_open: false };
        let share = self.shares.entry(id).or_insert_with(new);
        share.capacity = pages.max(if share.is_open { share.capacity } else { 0 });
        share.is_open = true;
        share.cache.set_capacity(share.capacity);
        self.trim();
    }

    /// Records that the last session of a database has closed. The cache keeps its pages.
    pub(super) fn close(&mut self, id: u64) {
        if let Some(share) = self.shares.get_mut(&id) {
            share.is_open = false;
        }
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.shares.remove(&id);
    }

    pub(super) fn change<T: Default>(
        &mut self,
        database: &PageDatabase,
        change: impl FnOnce(&mut Cache) -> T,
    ) -> T {
        let Some(Share { cache, .. }) = self.shares.get_mut(&database.id) else { return T::default() };
        let pages = cache.pages();
        let result = change(cache);
        // Store the stamp first. A thread that sees the new lease then also sees the stamp to which the lease
        // belongs, or a later stamp.
        database.stamp.store(cache.snapshot().stamp, Ordering::SeqCst);
        database.lease_end_ns.store(nanoseconds(cache.lease_end()), Ordering::SeqCst);
        if cache.pages() > pages {
            self.trim();
        }
        result
    }

    fn pages(&self) -> usize {
        self.shares.values().map(|share| share.cache.pages()).sum()
    }

    /// Evicts pages until all caches together are within the limit. Pages of closed databases go first, and
    /// then pages of the largest cache.
    fn trim(&mut self) {
        let limit = self.shares.values().filter(|share| share.is_open).map(|share| share.capacity).max();
        let total = self.pages();
        let mut excess = total.saturating_sub(limit.unwrap_or(total));
        while excess > 0 {
            let filled = self.shares.values_mut().filter(|share| share.cache.pages() > 0);
            let Some(share) = filled.max_by_key(|share| (!share.is_open, share.cache.pages())) else {
                return;
            };
            let evicted = excess.min(share.cache.pages());
            share.cache.shrink_to(share.cache.pages() - evicted);
            excess -= evicted;
        }
    }
}
