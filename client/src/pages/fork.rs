//! Handlers for `fork`, which take all locks of the page client.
//!
//! Nobody waits for the network under one, so the thread that forks can take them all. They are those of the
//! standard library, which have no state outside themselves: a child can release them whoever was waiting in
//! the parent.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, RwLockWriteGuard};

use super::database::{Caches, caches_mut};
use super::process::{CHILDREN, FORKS, Inode, certificates, sockets};
use super::registry::{Registry, registry};
use super::slow_readers::{Slots, slots};
use crate::net::resolver;

/// All locks, in the order in which a thread takes them.
struct AllLocks {
    slots: MutexGuard<'static, Slots>,
    _certificates: MutexGuard<'static, ()>,
    registry: MutexGuard<'static, Registry>,
    caches: RwLockWriteGuard<'static, Caches>,
    sockets: MutexGuard<'static, Vec<(RawFd, Inode)>>,
}

thread_local! {
    /// Locks of the thread that is in `fork`.
    static HELD: RefCell<Option<AllLocks>> = const { RefCell::new(None) };
}

/// Takes all locks, so that the child gets a consistent state. The first handler for `pthread_atfork`.
pub fn before_fork() {
    // This fails only in a thread that forks while it ends.
    let _ = HELD.try_with(|held| {
        held.borrow_mut().get_or_insert_with(|| AllLocks {
            slots: slots(),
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
    CHILDREN.fetch_add(1, Ordering::Relaxed);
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
    locks.slots.forget_parent();
    locks.registry.forget_parent(&mut locks.caches);
}
