//! Prevents deadlocks between the threads of a node by giving the main locks a fixed order, and checks that
//! order in debug builds.
//!
//! Two threads deadlock if each holds a lock that the other wants. Such a bug needs unlucky timing, so tests
//! rarely hit it. Each lock that can be nested is therefore wrapped in [`Ordered`] with a level, and a thread
//! that holds a lock may take only locks of higher levels:
//!
//! ```text
//! REGISTRY -> DATABASE -> CONNECTION -> OPEN_FILE -> PAGES -> HELD_MESSAGES -> OUTBOX
//! ```
//!
//! A debug build records which levels each thread holds, and panics on a violation before the thread could
//! block. So any test that merely executes a wrong order fails. In a release build, `Ordered` is only the
//! lock itself.
//!
//! Two groups of locks are not wrapped, and so are not checked. The first group is the two locks that guard
//! the starting and stopping of a node. Only API calls of the application take them, before any lock with a
//! level: first the lock of `server::ManagedServer`, then the lock of `node::RawNode`. The second group is
//! all remaining locks. These cannot cause a deadlock, because a thread that holds one of them takes no
//! further lock.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};

use parking_lot::{
    Mutex, MutexGuard, ReentrantMutex, ReentrantMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
};

/// Level of the lock in `db::DatabaseRegistry`, which maps the names of a node's databases to the databases.
pub const REGISTRY: usize = 0;
/// Level of the lock in `db::ReplicatedDatabase`, which tracks whether executed but uncommitted transactions
/// are still valid.
pub const DATABASE: usize = 1;
/// Level of the lock of an SQLite connection. A thread may lock the same connection several times. The lock
/// is held while a statement runs, so the Raft thread must never take it.
pub const CONNECTION: usize = 2;
/// Level of the lock of a file that SQLite has open; see `vfs/handle.rs`.
pub const OPEN_FILE: usize = 3;
/// Level of the lock in `vfs::VfsDatabase`, which guards the pages and the WAL of a database.
pub const PAGES: usize = 4;
/// Level of the lock on the Raft messages that wait for a disk write; see `node/replica/held.rs`.
pub const HELD_MESSAGES: usize = 5;
/// Level of the lock on the messages that wait to be sent to another server; see `net/outbox.rs`.
pub const OUTBOX: usize = 6;

const NAMES: [&str; 7] =
    ["registry", "database", "connection", "open file", "pages", "held messages", "outbox"];

thread_local! {
    /// Number of locks that this thread holds, for each level. Used only in debug builds.
    static HELD: Cell<[u32; NAMES.len()]> = const { Cell::new([0; NAMES.len()]) };
}

/// Wraps the lock `L`, and checks in debug builds that the lock is taken in the order of its `LEVEL`.
#[derive(Debug, Default)]
pub struct Ordered<L, const LEVEL: usize>(L);

/// Wraps the guard `G` of an [`Ordered`] lock. Dropping it releases the lock, and then the record that this
/// thread holds the level.
pub struct OrderedGuard<G, const LEVEL: usize> {
    guard: G,
    /// Must be the last field, so that it is dropped after the lock has been released.
    _held: HeldLevel<LEVEL>,
}

/// Record that this thread holds a lock of this level. Has no size, and has no effect in release builds.
struct HeldLevel<const LEVEL: usize>;

impl<const LEVEL: usize> HeldLevel<LEVEL> {
    /// Records that this thread is about to take a lock. Panics if the thread holds a lock of the level
    /// `first_forbidden` or higher.
    #[inline(always)]
    fn new(first_forbidden: usize) -> HeldLevel<LEVEL> {
        if cfg!(debug_assertions) {
            let mut held = HELD.get();
            if let Some(later) = (first_forbidden..NAMES.len()).find(|level| held[*level] > 0) {
                panic!("wrong order of locks: {} after {}", NAMES[LEVEL], NAMES[later]);
            }
            held[LEVEL] += 1;
            HELD.set(held);
        }
        HeldLevel
    }
}

impl<const LEVEL: usize> Drop for HeldLevel<LEVEL> {
    #[inline(always)]
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            let mut held = HELD.get();
            held[LEVEL] -= 1;
            HELD.set(held);
        }
    }
}

impl<L, const LEVEL: usize> Ordered<L, LEVEL> {
    /// Wraps `lock`, which gets the level `LEVEL`.
    pub const fn new(lock: L) -> Ordered<L, LEVEL> {
        Ordered(lock)
    }
}

impl<T, const LEVEL: usize> Ordered<Mutex<T>, LEVEL> {
    /// Checks the lock order, and then calls [`Mutex::lock`].
    #[inline]
    pub fn lock(&self) -> OrderedGuard<MutexGuard<'_, T>, LEVEL> {
        let _held = HeldLevel::new(LEVEL);
        OrderedGuard { guard: self.0.lock(), _held }
    }
}

impl<T, const LEVEL: usize> Ordered<RwLock<T>, LEVEL> {
    /// Checks the lock order, and then calls [`RwLock::read`].
    #[inline]
    pub fn read(&self) -> OrderedGuard<RwLockReadGuard<'_, T>, LEVEL> {
        let _held = HeldLevel::new(LEVEL);
        OrderedGuard { guard: self.0.read(), _held }
    }

    /// Checks the lock order, and then calls [`RwLock::write`].
    #[inline]
    pub fn write(&self) -> OrderedGuard<RwLockWriteGuard<'_, T>, LEVEL> {
        let _held = HeldLevel::new(LEVEL);
        OrderedGuard { guard: self.0.write(), _held }
    }

    /// Takes the write lock even if this thread holds other locks of the same level. At most one thread at a
    /// time may do this, because two such threads could deadlock. Only the installation of a snapshot needs
    /// it, to lock several databases at once.
    pub fn write_beside_others(&self) -> OrderedGuard<RwLockWriteGuard<'_, T>, LEVEL> {
        let _held = HeldLevel::new(LEVEL + 1);
        OrderedGuard { guard: self.0.write(), _held }
    }
}

impl<T, const LEVEL: usize> Ordered<ReentrantMutex<T>, LEVEL> {
    /// Checks the lock order, and then calls [`ReentrantMutex::lock`]. The thread may already hold a lock of
    /// the same level.
    #[inline]
    pub fn lock(&self) -> OrderedGuard<ReentrantMutexGuard<'_, T>, LEVEL> {
        let _held = HeldLevel::new(LEVEL + 1);
        OrderedGuard { guard: self.0.lock(), _held }
    }
}

impl<G: Deref, const LEVEL: usize> Deref for OrderedGuard<G, LEVEL> {
    type Target = G::Target;

    #[inline(always)]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut, const LEVEL: usize> DerefMut for OrderedGuard<G, LEVEL> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Early = Ordered<Mutex<u8>, REGISTRY>;
    type Late = Ordered<RwLock<u8>, PAGES>;

    #[test]
    fn locks_can_be_taken_in_their_order_and_again_after_their_release() {
        let early = Early::default();
        let late = Late::default();
        let other = Late::default();
        for _ in 0..2 {
            let held = early.lock();
            *late.write() += 1;
            let _first = late.read();
            drop(held);
            let _second = other.write_beside_others();
        }
        assert_eq!(*late.read(), 2);
    }

    #[test]
    #[should_panic(expected = "wrong order of locks: registry after pages")]
    fn an_earlier_lock_is_refused() {
        let early = Early::default();
        let late = Late::default();
        let _held = late.read();
        early.lock();
    }

    #[test]
    #[should_panic(expected = "wrong order of locks: pages after pages")]
    fn a_second_lock_of_the_same_level_is_refused() {
        let first = Late::default();
        let second = Late::default();
        let _held = first.read();
        second.read();
    }

    #[test]
    fn a_connection_can_be_locked_again_by_its_thread() {
        let connection: Ordered<ReentrantMutex<()>, CONNECTION> = Ordered::default();
        let _outer = connection.lock();
        let _inner = connection.lock();
    }
}
