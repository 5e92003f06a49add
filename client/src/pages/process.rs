//! Locks of the page client, and what `fork` does with the state behind them.
//!
//! All locks are here, in the order in which a thread takes them. Nobody waits for the network under one, so
//! the thread that forks can take them all. They are those of the standard library, which have no state
//! outside themselves: a child can release them whoever was waiting in the parent.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::database::{Caches, Registry};
use super::socket::Inode;
use crate::net::resolver;

/// Held while code runs that takes the locks of certificates.
static CERTIFICATES: Mutex<()> = Mutex::new(());
static REGISTRY: Mutex<Registry> = Mutex::new(Registry::new());
static CACHES: RwLock<Caches> = RwLock::new(Caches::new());
/// Descriptors and inodes of all open sockets.
static SOCKETS: Mutex<Vec<(RawFd, Inode)>> = Mutex::new(Vec::new());

static FORKS: AtomicU64 = AtomicU64::new(0);

struct AllLocks {
    _certificates: MutexGuard<'static, ()>,
    registry: MutexGuard<'static, Registry>,
    caches: RwLockWriteGuard<'static, Caches>,
    sockets: MutexGuard<'static, Vec<(RawFd, Inode)>>,
}

thread_local! {
    /// Locks of the thread that is in `fork`.
    static HELD: RefCell<Option<AllLocks>> = const { RefCell::new(None) };
}

pub(super) fn certificates() -> MutexGuard<'static, ()> {
    CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the registry unless a thread has it.
pub(super) fn try_registry() -> Option<MutexGuard<'static, Registry>> {
    REGISTRY.try_lock().ok()
}

pub(super) fn caches() -> RwLockReadGuard<'static, Caches> {
    CACHES.read().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn caches_mut() -> RwLockWriteGuard<'static, Caches> {
    CACHES.write().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn sockets() -> MutexGuard<'static, Vec<(RawFd, Inode)>> {
    SOCKETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the number of forks that lead to this process. A thing with a lower one belongs to an ancestor.
pub(super) fn forks() -> u64 {
    FORKS.load(Ordering::Relaxed)
}

/// Takes all locks, so that the child gets a consistent state. The first handler for `pthread_atfork`.
pub fn before_fork() {
    // This fails only in a thread that forks while it ends.
    let _ = HELD.try_with(|held| {
        held.borrow_mut().get_or_insert_with(|| AllLocks {
            _certificates: certificates(),
            registry: registry(),
            caches: caches_mut(),
            sockets: sockets(),
        });
    });
    resolver::before_fork();
}

/// Releases the locks of [`before_fork`].
pub fn after_fork_in_parent() {
    resolver::after_fork();
    drop(HELD.try_with(RefCell::take));
}

/// Keeps the caches, and forgets sockets, leases and the thread. `close` must close the descriptor if it has
/// this inode: a copy in the child would keep the write lock of a parent that is killed.
pub fn after_fork_in_child(mut close: impl FnMut(RawFd, Inode)) {
    resolver::after_fork();
    FORKS.fetch_add(1, Ordering::Relaxed);
    let Ok(Some(mut locks)) = HELD.try_with(RefCell::take) else { return };
    locks.sockets.drain(..).for_each(|(descriptor, inode)| close(descriptor, inode));
    locks.registry.forget_parent(&mut locks.caches);
}
