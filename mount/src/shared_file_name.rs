//! Gives each SQLite connection its own WAL and WAL-index, even if several connections have opened the same
//! file name.
//!
//! The [mount] sees no SQL, so it infers where a connection's transactions begin and end from the locks on
//! the WAL-index. But if two connections of one process open the same inode, SQLite handles most of their
//! locks internally, and the mount would not see these locks. So each connection needs its own inodes for the
//! main file, the WAL and the WAL-index.
//!
//! Normally the path of a database is a symbolic link that yields a unique file name each time SQLite
//! resolves it. SQLite appends `-wal` and `-shm` to that name, so all three names identify the connection.
//! But connections can still share a name:
//!
//! * An application may resolve the link once, and open the result several times.
//! * A database that does not exist yet has no link, so all connections that create it open the same path.
//!
//! Each open of the shared name `NAME` still gets an inode of its own. The problem is that a later lookup of
//! `NAME-wal` or `NAME-shm` does not say which connection is asking.
//!
//! SQLite opens these two files right after it takes its shared lock on the main file, and that lock request
//! does identify the connection. So the connections take *turns*. A turn begins at the shared lock, and ends
//! at the connection's first lock on the WAL-index. During the turn, `NAME-wal` and `NAME-shm` lead to the
//! files of that connection.
//!
//! For example, connections A and B have opened the same name. A takes its shared lock, and gets the turn.
//! B's shared lock is granted too, but the mount delays its reply to the `fstat` that SQLite calls next. A
//! opens its WAL and WAL-index, and locks the WAL-index. B then gets the turn, and its `fstat` returns.
//!
//! The mount delays B's `fstat` and not B's lock call, because SQLite holds a mutex during the lock call. If
//! A is in the same process, A may need that mutex to finish its turn, and the two would deadlock.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

/// Whether a connection has the turn to open its WAL and WAL-index (`Held`), must wait for the turn
/// (`Needed`), or neither.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub enum NameTurn {
    #[default]
    Unneeded,
    Needed,
    Held,
}

/// State shared by the connections that have opened one file name. Connections are identified by their serial
/// numbers.
#[derive(Default)]
pub struct SharedFileName {
    turn: Mutex<Option<u64>>,
    is_free: Condvar,
    /// Serial and shown inode number of each connection. The connection that has called `fstat` most recently
    /// is last.
    users: Mutex<Vec<(u64, u64)>>,
    /// Inode number that the most recent `fstat` has shown, or 0 if a connection has made another call since.
    compared_inode: AtomicU64,
}

impl SharedFileName {
    /// Adds a connection, or records that an `fstat` of the connection has shown `shown_inode`.
    pub fn show(&self, serial: u64, shown_inode: u64) {
        let mut users = self.users.lock();
        users.retain(|(other, _)| *other != serial);
        users.push((serial, shown_inode));
        self.compared_inode.store(shown_inode, Ordering::Relaxed);
    }

    /// Records a call which shows that SQLite is not between the `fstat` and the `stat` whose inode numbers
    /// it compares.
    pub fn end_comparison(&self) {
        self.compared_inode.store(0, Ordering::Relaxed);
    }

    /// Removes a connection. Returns whether it was the last connection with this name.
    pub fn remove(&self, serial: u64) -> bool {
        self.end_turn(serial);
        self.end_comparison();
        let mut users = self.users.lock();
        users.retain(|(other, _)| *other != serial);
        users.is_empty()
    }

    /// Returns the inode number that a `stat` of the name must show, or `None` for the database's usual
    /// number.
    ///
    /// SQLite compares that number with the result of its preceding `fstat`, and warns of a renamed file if
    /// they differ. The public name `DIR/db/NAME` shows a connection's number only for this check, because
    /// applications watch the inode number of their database for changes.
    pub fn shown_inode(&self, is_public: bool) -> Option<u64> {
        if is_public {
            return Some(self.compared_inode.load(Ordering::Relaxed)).filter(|inode| *inode != 0);
        }
        self.users.lock().last().map(|(_, shown_inode)| *shown_inode)
    }

    /// Returns the serial of the only connection with this name, or `None` if there are several.
    pub fn only_user(&self) -> Option<u64> {
        if let [(serial, _)] = self.users.lock()[..] { Some(serial) } else { None }
    }

    /// Returns the serial of the connection that has the turn.
    pub fn turn(&self) -> Option<u64> {
        *self.turn.lock()
    }

    /// Takes the turn for the connection `serial`. Returns false if another connection still has the turn
    /// after `timeout`.
    pub fn take_turn(&self, serial: u64, timeout: Duration) -> bool {
        let mut turn = self.turn.lock();
        self.is_free.wait_while_for(&mut turn, |turn| turn.is_some_and(|other| other != serial), timeout);
        *turn.get_or_insert(serial) == serial
    }

    /// Ends the turn if the connection `serial` has it.
    pub fn end_turn(&self, serial: u64) {
        if self.turn.lock().take_if(|other| *other == serial).is_some() {
            self.is_free.notify_one();
        }
    }
}
