//! Locks with a fixed order. A thread that holds one may take only locks of later levels, so that two threads
//! never wait for each other. Debug builds check this at each lock, and panic before the thread could wait.
//! Release builds contain only the lock itself.
//!
//! The locks of the life cycles of `server::Server` and `node::RawNode` come before all levels, in this
//! order. Only calls of the application take them. A thread that holds any other lock takes no further one.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};

use parking_lot::{
    Mutex, MutexGuard, ReentrantMutex, ReentrantMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
};

/// Level of `db::Registry`: the databases of a node by name.
pub const REGISTRY: usize = 0;
/// Level of `db::ReplicatedDatabase`: the validity of speculative transactions.
pub const DATABASE: usize = 1;
/// Level of SQLite connections. A thread may lock the same connection several times.
pub const CONNECTION: usize = 2;
/// Level of the files that SQLite has open: `vfs/handle.rs`.
pub const OPEN_FILE: usize = 3;
/// Level of `vfs::VfsDatabase`: pages and WAL.
pub const PAGES: usize = 4;
/// Level of the messages that wait for the disk: `node/replica/held.rs`.
pub const HELD_MESSAGES: usize = 5;
/// Level of the messages that wait for the socket of another server: `net/outbox.rs`.
pub const OUTBOX: usize = 6;

const NAMES: [&str; 7] =
    ["registry", "database", "connection", "open file", "pages", "held messages", "outbox"];

thread_local! {
    /// Number of locks of each level that this thread holds. Used by debug builds only.
    static HELD: Cell<[u32; NAMES.len()]> = const { Cell::new([0; NAMES.len()]) };
}

/// Lock of one level.
#[derive(Debug, Default)]
pub struct Ordered<L, const LEVEL: usize>(L);

/// Guard of a lock of one level.
pub struct Guard<G, const LEVEL: usize> {
    guard: G,
    /// Must be the last field, since fields are dropped in their order.
    _held: Held<LEVEL>,
}

/// Record that this thread holds a lock. Has no size, and no effect in release builds.
struct Held<const LEVEL: usize>;

impl<const LEVEL: usize> Held<LEVEL> {
    /// Records a lock. Panics if the thread holds one of the levels from `first_forbidden` on.
    #[inline(always)]
    fn new(first_forbidden: usize) -> Held<LEVEL> {
        if cfg!(debug_assertions) {
            let mut held = HELD.get();
            if let Some(later) = (first_forbidden..NAMES.len()).find(|level| held[*level] > 0) {
                panic!("wrong order of locks: {} after {}", NAMES[LEVEL], NAMES[later]);
            }
            held[LEVEL] += 1;
            HELD.set(held);
        }
        Held
    }
}

impl<const LEVEL: usize> Drop for Held<LEVEL> {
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
    /// Gives a lock its level.
    pub const fn new(lock: L) -> Ordered<L, LEVEL> {
        Ordered(lock)
    }
}

impl<T, const LEVEL: usize> Ordered<Mutex<T>, LEVEL> {
    /// See [`Mutex::lock`].
    #[inline]
    pub fn lock(&self) -> Guard<MutexGuard<'_, T>, LEVEL> {
        let _held = Held::new(LEVEL);
        Guard { guard: self.0.lock(), _held }
    }
}

impl<T, const LEVEL: usize> Ordered<RwLock<T>, LEVEL> {
    /// See [`RwLock::read`].
    #[inline]
    pub fn read(&self) -> Guard<RwLockReadGuard<'_, T>, LEVEL> {
        let _held = Held::new(LEVEL);
        Guard { guard: self.0.read(), _held }
    }

    /// See [`RwLock::write`].
    #[inline]
    pub fn write(&self) -> Guard<RwLockWriteGuard<'_, T>, LEVEL> {
        let _held = Held::new(LEVEL);
        Guard { guard: self.0.write(), _held }
    }

    /// Takes the lock although the thread may hold others of this level. At most one thread at a time may do
    /// so.
    pub fn write_beside_others(&self) -> Guard<RwLockWriteGuard<'_, T>, LEVEL> {
        let _held = Held::new(LEVEL + 1);
        Guard { guard: self.0.write(), _held }
    }
}

impl<T, const LEVEL: usize> Ordered<ReentrantMutex<T>, LEVEL> {
    /// See [`ReentrantMutex::lock`].
    #[inline]
    pub fn lock(&self) -> Guard<ReentrantMutexGuard<'_, T>, LEVEL> {
        let _held = Held::new(LEVEL + 1);
        Guard { guard: self.0.lock(), _held }
    }
}

impl<G: Deref, const LEVEL: usize> Deref for Guard<G, LEVEL> {
    type Target = G::Target;

    #[inline(always)]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut, const LEVEL: usize> DerefMut for Guard<G, LEVEL> {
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
