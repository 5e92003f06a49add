//! Provides the `pthread_atfork` handlers that keep the dqlite client usable in the child of an application
//! that forks.
//!
//! The client can be loaded into an unmodified SQLite application, to fetch and commit its database pages.
//! Such an application does not know about the client, and may fork, as a pre-forking web server does.
//!
//! A child has only the thread that called `fork`. If another thread held one of the client's process-wide
//! locks at that moment, the lock would stay locked in the child forever. So [`before_fork`] takes all these
//! locks, and the handlers that run after the fork release them in the parent and in the child. No thread
//! waits for the network while it holds one of these locks, so taking them cannot block `fork` for long.
//!
//! The child keeps the cached database pages, but closes the parent's sockets and temporary files, and
//! forgets the parent's background threads.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, RwLockWriteGuard};

use super::database::{Caches, caches_mut};
use super::long_transactions::{ReaderSlots, slots};
use super::process::{CHILDREN, FORKS, InodeId, certificates, descriptors};
use super::registry::{ProcessRegistry, registry};
use crate::net::resolver;

/// Guards of all process-wide locks. The order of the fields is the order in which every thread must take the
/// locks.
///
/// These are locks of the standard library, which keep no state outside the lock itself, such as a global
/// queue of waiting threads. So the child can release them, no matter which threads were waiting for them in
/// the parent.
struct AllLocks {
    slots: MutexGuard<'static, ReaderSlots>,
    _certificates: MutexGuard<'static, ()>,
    registry: MutexGuard<'static, ProcessRegistry>,
    caches: RwLockWriteGuard<'static, Caches>,
    descriptors: MutexGuard<'static, Vec<(RawFd, InodeId)>>,
}

thread_local! {
    /// The locks that this thread holds while it is inside `fork`.
    static HELD: RefCell<Option<AllLocks>> = const { RefCell::new(None) };
}

/// Takes all locks, so that the child inherits a consistent state. This is the `prepare` handler for
/// `pthread_atfork`.
pub fn before_fork() {
    // `try_with` fails only if the thread forks while it is exiting.
    let _ = HELD.try_with(|held| {
        held.borrow_mut().get_or_insert_with(|| AllLocks {
            slots: slots(),
            _certificates: certificates(),
            registry: registry(),
            caches: caches_mut(),
            descriptors: descriptors(),
        });
    });
    resolver::before_fork();
}

/// Releases the locks that [`before_fork`] has taken. This is the `parent` handler for `pthread_atfork`.
pub fn after_fork_in_parent() {
    CHILDREN.fetch_add(1, Ordering::Relaxed);
    resolver::after_fork();
    drop(HELD.try_with(RefCell::take));
}

/// Resets the state of the child, and releases the locks. The child keeps the caches, but forgets the
/// parent's sockets, read leases and threads. Call this from the `child` handler for `pthread_atfork`.
///
/// `close` must close the given descriptor if it still refers to the given inode. If the child kept its copy
/// of a socket open, a parent that is killed would keep holding the write lock.
pub fn after_fork_in_child(mut close: impl FnMut(RawFd, InodeId)) {
    resolver::after_fork();
    FORKS.fetch_add(1, Ordering::Relaxed);
    let Ok(Some(mut locks)) = HELD.try_with(RefCell::take) else { return };
    for (descriptor, inode) in locks.descriptors.drain(..) {
        close(descriptor, inode);
    }
    locks.slots.forget_parent();
    locks.registry.forget_parent(&mut locks.caches);
}
