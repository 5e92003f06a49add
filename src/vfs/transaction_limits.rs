//! Limits the size of a single transaction to what fits in the node's memory and on its disk, and to what its
//! followers can accept.
//!
//! All pages of a transaction are held until the transaction has been written to the Raft log. Without
//! limits, a runaway statement such as an endless `INSERT ... SELECT` would exhaust the memory or fill the
//! disk.
//!
//! A follower that runs C dqlite accepts only transactions that fit in a single log entry. Without a limit, a
//! bigger transaction would fail only after all its work was done.
//!
//! So the VFS checks these limits repeatedly while a transaction grows, and makes SQLite's next write fail
//! when a [`Limit`] is exceeded. SQLite can then still roll the transaction back cleanly.
//!
//! Measuring the free memory and the free disk space needs system calls, which would slow down small
//! transactions. So these two checks start only when a transaction is *large*: when it has more pages than a
//! threshold that the node sets.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed};

use dqlite_protocol::system_memory;
use parking_lot::Mutex;

use super::GrowthLimit;
use crate::config::{PAGE_SIZE, SEGMENT_SIZE, SNAPSHOT_SPACE_LEFT, TRANSACTION_PAGES_MAX};

/// The memory, in bytes, that a page still takes until its transaction is committed, after the page has been
/// moved to the scratch file, or if the page has only zeros.
const MOVED_PAGE_BYTES: usize = 256;
/// The size in bytes of a page and its number in a log entry.
const PAGE_LOG_BYTES: u64 = PAGE_SIZE as u64 + 8;

/// The limit that a transaction has exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// The maximum size of a single log entry. A follower runs C dqlite, and cannot accept a transaction that
    /// is split into several entries.
    OldServer,
    /// The memory budget of the node.
    Budget,
    /// The free memory of the machine.
    Memory,
    /// The total size of the databases that fits into the memory of each node.
    Growth,
    /// The free disk space in the data directory.
    Disk,
    /// The disk space that the next snapshot needs. Without a snapshot the log cannot be removed, so the disk
    /// would stay full.
    SnapshotSpace,
    /// The maximum size that an administrator has set for the database.
    Size,
}

/// Says whether the servers that receive the leader's log support staging, which replicates one large
/// transaction as several log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerSupport {
    /// All followers accept staged transactions.
    Current,
    /// A follower may be about to run C dqlite: it avoids staging so that it can be downgraded, or it does
    /// not respond.
    Unknown,
    /// A follower runs C dqlite, and so cannot apply staged transactions.
    Old,
}

/// The limits for the transactions of one node. With the default values, no transaction counts as large
/// before it has outgrown a single log entry, and each transaction must fit in one entry.
#[derive(Debug)]
pub struct TransactionLimits {
    small_pages_max: AtomicU32,
    followers: AtomicU8,
    directory: Mutex<Option<PathBuf>>,
    snapshot_bytes: AtomicU64,
    pub(super) growth: Arc<GrowthLimit>,
}

impl Default for TransactionLimits {
    fn default() -> TransactionLimits {
        TransactionLimits {
            small_pages_max: AtomicU32::new(TRANSACTION_PAGES_MAX),
            followers: AtomicU8::new(FollowerSupport::Old as u8),
            directory: Mutex::default(),
            snapshot_bytes: AtomicU64::new(0),
            growth: Arc::default(),
        }
    }
}

impl TransactionLimits {
    /// Sets the number of pages above which a transaction is *large*. The session does not encode a large
    /// transaction into a log entry itself. In disk mode, the further pages of a large transaction go to the
    /// scratch file at once.
    pub fn set_small_pages_max(&self, pages: u32) {
        self.small_pages_max.store(pages, Relaxed);
    }

    /// Returns whether a transaction with this number of `pages` is large.
    pub fn is_large(&self, pages: u32) -> bool {
        pages > self.small_pages_max.load(Relaxed)
    }

    /// Sets the data directory, whose free space limits large transactions.
    pub fn set_directory(&self, directory: PathBuf) {
        *self.directory.lock() = Some(directory);
    }

    /// Sets the size of the newest snapshot file, from which the size of the next snapshot is estimated.
    pub fn set_snapshot_bytes(&self, bytes: u64) {
        self.snapshot_bytes.store(bytes, Relaxed);
    }

    /// Sets whether the followers support staged transactions.
    pub fn set_followers(&self, followers: FollowerSupport) {
        if self.followers() != followers {
            self.followers.store(followers as u8, Relaxed);
        }
    }

    /// Returns whether the followers support staged transactions.
    pub fn followers(&self) -> FollowerSupport {
        [FollowerSupport::Current, FollowerSupport::Unknown, FollowerSupport::Old]
            [usize::from(self.followers.load(Relaxed))]
    }

    /// Returns the number of bytes that a transaction of `pages` pages is charged against the memory budget.
    /// `is_on_disk` says whether the node is in disk mode.
    ///
    /// Each page normally counts twice: once for itself, and once for the log entry or for the page that it
    /// replaces. A large transaction that is staged in disk mode costs far less, because most of its pages
    /// are in the scratch file.
    pub fn charged_bytes(&self, pages: u32, is_on_disk: bool) -> usize {
        let twice = |pages: u32| (pages as usize).saturating_mul(2 * (PAGE_SIZE + 8));
        if is_on_disk && self.is_large(pages) && self.followers() == FollowerSupport::Current {
            let moved = (pages as usize).saturating_mul(MOVED_PAGE_BYTES);
            return moved.saturating_add(twice(self.small_pages_max.load(Relaxed)) / 2);
        }
        twice(pages)
    }

    /// Checks whether a large transaction may have this number of `pages`, and otherwise returns the exceeded
    /// limit. Makes system calls, so it should not be called for every page.
    ///
    /// At most `filled_pages` of the pages have other content than zeros. With `secure_delete`, dropping a
    /// table turns all its pages into zeros. That must be possible when memory is short, and it is, because
    /// such pages share one allocation and are replicated in pieces.
    pub fn check(&self, pages: u32, filled_pages: u32, is_on_disk: bool) -> Result<(), Limit> {
        if pages > TRANSACTION_PAGES_MAX && self.followers() == FollowerSupport::Old {
            return Err(Limit::OldServer);
        }
        let whole_pages = match self.followers() {
            _ if is_on_disk => 0,
            FollowerSupport::Old => pages,
            FollowerSupport::Current | FollowerSupport::Unknown => filled_pages.min(pages),
        };
        let taken_bytes = u64::from(whole_pages) * PAGE_SIZE as u64
            + u64::from(pages - whole_pages) * MOVED_PAGE_BYTES as u64;
        // C dqlite can commit a transaction that fits in one entry with the help of swap space, so count the
        // swap space for such a transaction too.
        let counts_swap = pages <= TRANSACTION_PAGES_MAX;
        if !system_memory::lets_grow(taken_bytes, counts_swap) {
            return Err(Limit::Memory);
        }
        // Pass `false`, because the pages that are in the scratch file already have their space there.
        match self.room_pages(false) {
            Some(room) if room < pages.into() && room >= TRANSACTION_PAGES_MAX.into() => {
                Err(Limit::SnapshotSpace)
            }
            Some(room) if room < pages.into() => Err(Limit::Disk),
            _ => Ok(()),
        }
    }

    /// Returns the free space on the disk of the data directory, or `None` if it is unknown. Makes a system
    /// call.
    pub fn free_bytes(&self) -> Option<u64> {
        let directory = self.directory.lock().clone()?;
        let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns the number of pages in the largest transaction for which the disk has room, or `None` if the
    /// free space is unknown. With `needs_scratch`, the pages need room in the scratch file as well as in the
    /// log. Makes a system call.
    ///
    /// A transaction that is too large for a single log entry must also leave room for the next snapshot.
    pub fn room_pages(&self, needs_scratch: bool) -> Option<u64> {
        let free_bytes = self.free_bytes()?;
        let copies = 1 + u64::from(needs_scratch);
        let pages =
            |reserve_bytes, copies| free_bytes.saturating_sub(reserve_bytes) / (copies * PAGE_LOG_BYTES);
        let with_snapshot = pages(self.snapshot_bytes.load(Relaxed) + SNAPSHOT_SPACE_LEFT, copies + 1);
        // Leave room for one segment, because each segment that the transaction fills is replaced by a new
        // spare segment.
        Some(pages(SEGMENT_SIZE as u64, copies).min(with_snapshot.max(TRANSACTION_PAGES_MAX.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_leave_room_for_the_next_snapshot() {
        let limits = TransactionLimits::default();
        limits.set_followers(FollowerSupport::Current);
        limits.set_directory(std::env::temp_dir());
        limits.set_snapshot_bytes(1 << 60);
        assert_eq!(limits.check(1, 0, true), Ok(()));
        assert_eq!(limits.check(TRANSACTION_PAGES_MAX + 1, 0, true), Err(Limit::SnapshotSpace));
    }

    #[test]
    fn only_an_old_follower_limits_a_transaction_to_one_entry() {
        let limits = TransactionLimits::default();
        assert_eq!(limits.check(TRANSACTION_PAGES_MAX, 0, true), Ok(()));
        assert_eq!(limits.check(TRANSACTION_PAGES_MAX + 1, 0, true), Err(Limit::OldServer));
        for followers in [FollowerSupport::Unknown, FollowerSupport::Current] {
            limits.set_followers(followers);
            assert_eq!(limits.check(TRANSACTION_PAGES_MAX + 1, 0, true), Ok(()));
        }
        assert_eq!(limits.check(u32::MAX, u32::MAX, false), Err(Limit::Memory));
    }
}
