//! Lets a node in disk mode start on a full disk, by keeping in memory the pages that do not fit into the
//! [scratch file](super::scratch).
//!
//! A running node refuses writes when its disk is full, but still serves reads. By then it has up to 64 MiB
//! of pages in memory that found no room on the disk. A start that rebuilds the scratch file must put those
//! pages somewhere too, and another program may have taken further space in the meantime. A start cannot
//! refuse any page, because the pages belong to committed transactions.
//!
//! So the pages of the snapshot, and of the log entries that were already stored at the start, may *overflow*
//! into half of the memory that was free at the start. For example, a node starts with the entries up to 900,
//! and the disk is full after entry 700. The node applies the entries up to 900 in memory, and serves reads.
//! Entry 901 is subject to the usual limit, so it waits, or is refused, until the disk has room and the pages
//! have moved there.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use dqlite_protocol::system_memory;

use super::scratch::{PageStore, SCRATCH_PAGES_WAITING_MAX, ScratchFile};
use crate::config::PAGE_SIZE;

/// The value of [`StartOverflow::log_end`] while the directory is being loaded.
const LOADING: u64 = u64::MAX;

/// The permission to exceed the usual limit on pages in memory. The default permits nothing.
#[derive(Debug, Default)]
pub(super) struct StartOverflow {
    /// The number of pages by which the limit may be exceeded.
    pub(super) pages_max: AtomicUsize,
    /// The index of the first log entry that may not overflow.
    log_end: AtomicU64,
    /// The number of pages of the snapshot that have stayed in memory.
    snapshot_pages: AtomicUsize,
}

impl PageStore {
    /// Lets pages overflow into memory if the disk is full. Call this before a start loads the directory.
    pub fn begin_loading(&self) {
        if let Some(file) = &self.0 {
            let pages = system_memory::usable_bytes() / 2 / PAGE_SIZE as u64;
            file.overflow.pages_max.store(pages as usize, Relaxed);
            file.overflow.log_end.store(LOADING, Relaxed);
        }
    }

    /// From now on, lets only the loaded log overflow. `log_end` is the index after its last entry.
    pub fn end_loading(&self, log_end: u64) {
        if let Some(file) = &self.0 {
            file.overflow.log_end.store(log_end, Relaxed);
        }
    }
}

impl ScratchFile {
    /// Handles the `error` with which `pages` pages of a snapshot have failed to move to this file. Succeeds
    /// if these pages may stay in memory.
    pub(super) fn overflow_snapshot(&self, pages: usize, error: io::Error) -> io::Result<()> {
        let StartOverflow { pages_max, log_end, snapshot_pages } = &self.overflow;
        if !lacks_space(&error) || log_end.load(Relaxed) != LOADING {
            return Err(error);
        }
        if snapshot_pages.fetch_add(pages, Relaxed) + pages > pages_max.load(Relaxed) {
            let problem = "the remaining pages do not fit into memory either: free some space on the disk";
            return Err(io::Error::new(error.kind(), format!("{error}, and {problem}")));
        }
        // No commit may follow that would ask for these pages to be moved.
        self.work.notify_one();
        Ok(())
    }

    /// Returns whether the log entry `index` may be applied although the usual limit is reached. `uncounted`
    /// is the number of waiting pages that are in no main file: committed frames, or staged pages.
    pub(super) fn lets_overflow(&self, index: u64, uncounted: usize) -> bool {
        let waiting = self.movable.load(Relaxed) + uncounted;
        self.has_failed.load(Relaxed)
            && index < self.overflow.log_end.load(Relaxed)
            && waiting < SCRATCH_PAGES_WAITING_MAX + self.overflow.pages_max.load(Relaxed)
    }
}

/// Returns whether `error` is caused by a full disk, a quota, or the limit on the size of files.
pub fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
}
