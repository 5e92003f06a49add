//! Implements `flock(2)` for the database files in the [mount].
//!
//! The kernel keeps `flock` locks for each inode. But the mount gives every open of a database an inode of
//! its own, so the kernel would grant an exclusive lock to any number of processes. The mount therefore keeps
//! these locks itself, in one table for each database. They exclude the processes on this mount only, not
//! those on other machines.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

/// Kind of a `flock` lock.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Flock {
    Shared,
    Exclusive,
}

/// The `flock` locks on one database, by the serial number of the open file that holds each lock.
#[derive(Default)]
pub struct Flocks {
    held: Mutex<HashMap<u64, Flock>>,
    is_released: Condvar,
}

impl Flocks {
    /// Takes a lock for the open file `serial`, which must not hold a lock yet. Returns false if conflicting
    /// locks are still held after `timeout`.
    pub fn take(&self, serial: u64, kind: Flock, timeout: Duration) -> bool {
        let is_excluded = |held: &mut HashMap<u64, Flock>| {
            held.values().any(|&other| other == Flock::Exclusive || kind == Flock::Exclusive)
        };
        let mut held = self.held.lock();
        self.is_released.wait_while_for(&mut held, is_excluded, timeout);
        let is_free = !is_excluded(&mut held);
        if is_free {
            held.insert(serial, kind);
        }
        is_free
    }

    /// Releases the lock of the open file `serial`, if it has one, and wakes the waiters.
    pub fn release(&self, serial: u64) {
        self.held.lock().remove(&serial);
        self.is_released.notify_all();
    }
}
