//! Connections that have opened their main files under the same name: those of a program that resolves its
//! path once, and those that create a database.
//!
//! Each has inodes of its own, but their WALs and indexes have the same names too. SQLite opens these two in
//! one call, right after its shared lock on the main file. So that lock begins a *turn*, during which both
//! names lead to the files of that connection.
//!
//! If another connection has the turn, the `fstat` that follows the lock waits. The lock itself must not:
//! SQLite holds a mutex there for which the other connection may be waiting.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

/// Relation of a connection to the turn at its name.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub enum NameTurn {
    #[default]
    Unneeded,
    Needed,
    Held,
}

/// State of one name. Connections are given by their serials.
#[derive(Default)]
pub struct MainName {
    turn: Mutex<Option<u64>>,
    is_free: Condvar,
    /// Connections with the inodes that they show. The last one is that of the latest `fstat`.
    users: Mutex<Vec<(u64, u64)>>,
    /// Inode of that `fstat` until a connection does anything else, and otherwise 0.
    compared_inode: AtomicU64,
}

impl MainName {
    /// Adds a connection, or notes its `fstat`.
    pub fn show(&self, serial: u64, shown_inode: u64) {
        let mut users = self.users.lock();
        users.retain(|(other, _)| *other != serial);
        users.push((serial, shown_inode));
        self.compared_inode.store(shown_inode, Ordering::Relaxed);
    }

    /// Notes a call that shows that SQLite is not comparing its inode with that of the name.
    pub fn end_comparison(&self) {
        self.compared_inode.store(0, Ordering::Relaxed);
    }

    /// Removes a connection. Returns whether it was the last one.
    pub fn remove(&self, serial: u64) -> bool {
        self.end_turn(serial);
        self.end_comparison();
        let mut users = self.users.lock();
        users.retain(|(other, _)| *other != serial);
        users.is_empty()
    }

    /// Returns the inode that `stat` shows. SQLite warns of a renamed file unless its `fstat` had the same.
    /// A public name shows it only for that check, because programs watch the inode of their database.
    pub fn shown_inode(&self, is_public: bool) -> Option<u64> {
        if is_public {
            return Some(self.compared_inode.load(Ordering::Relaxed)).filter(|inode| *inode != 0);
        }
        self.users.lock().last().map(|(_, shown_inode)| *shown_inode)
    }

    /// Returns the connection, if there is only one.
    pub fn only_user(&self) -> Option<u64> {
        if let [(serial, _)] = self.users.lock()[..] { Some(serial) } else { None }
    }

    /// Returns the connection whose turn it is.
    pub fn turn(&self) -> Option<u64> {
        *self.turn.lock()
    }

    /// Waits for a turn. Returns false at the timeout.
    pub fn take_turn(&self, serial: u64, timeout: Duration) -> bool {
        let mut turn = self.turn.lock();
        self.is_free.wait_while_for(&mut turn, |turn| turn.is_some_and(|other| other != serial), timeout);
        *turn.get_or_insert(serial) == serial
    }

    /// Ends the turn, if it is that of this connection.
    pub fn end_turn(&self, serial: u64) {
        if self.turn.lock().take_if(|other| *other == serial).is_some() {
            self.is_free.notify_one();
        }
    }
}
