//! Removes the expired files of a continuous backup in a background thread, also when the disk is full.
//!
//! A backup consists of *base backups* (full copies of a database) and files with the transactions after
//! them. *Pruning* removes the files that are no longer needed to restore any state within the retention
//! period. Normally, the backup prunes right after it has stored a new base backup. But a full disk has no
//! space for a new base backup, and so would never be freed. [`Pruner`] therefore also prunes when the
//! command restarts on an existing backup, when a base backup has failed, and when the disk is full.
//!
//! Before `Pruner` removes anything, it reads the oldest base backup that would remain, to make sure that
//! this file is intact. That can take long. Meanwhile the backup must keep fetching transactions from the
//! cluster's Raft log, because the cluster discards old log entries. So `Pruner` works in its own thread.
//!
//! In a backup of all databases, each database has its own `Pruner`, but all share one disk. A write for one
//! database may fail because the disk is full, while the expired files belong to another database. So the
//! process counts "disk full" errors in one global counter, and the `Pruner` of every database runs when that
//! counter changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::clock;
use super::context::Context;
use crate::backup::archive::is_full_disk;
use crate::backup::signals;
use crate::error::render;
use crate::output::progress::counted;

/// Minimum time between two turns that an idle database gets in order to free space on a full disk.
const ROOM_PERIOD: Duration = Duration::from_secs(60);

/// Number of "disk full" errors in this process so far. The backups of all databases share one disk.
static FULL_DISKS: AtomicU64 = AtomicU64::new(0);

/// Returns whether `problem` reports a full disk. If so, also makes the backups of all databases prune their
/// files.
pub fn note_if_disk_is_full(problem: &anyhow::Error) -> bool {
    let is_full = is_full_disk(problem);
    FULL_DISKS.fetch_add(is_full.into(), Ordering::Relaxed);
    is_full
}

/// Returns whether this process has ever run into a full disk.
pub fn has_met_full_disk() -> bool {
    FULL_DISKS.load(Ordering::Relaxed) > 0
}

/// Prints the result of pruning as the event `pruned` or `prune_failed`. Returns the number of removed files.
pub fn print_result(context: &Context, stored_index: u64, removed: Result<usize>) -> usize {
    let tell = |event, text: String| context.print_event(stored_index, event, &text);
    match &removed {
        Ok(0) => {}
        Ok(count) => {
            tell(
                "pruned",
                format!("{} removed that the retention does not require", counted(*count as u64, "file")),
            );
        }
        Err(problem) => tell("prune_failed", format!("Old files cannot be removed: {}", render(problem))),
    }
    removed.unwrap_or(0)
}

/// Removes the files that no state within the retention period needs. Returns the number of removed files.
///
/// If `is_disk_full` is set, also removes the change files that have been merged.
pub fn prune(context: &Context, stored_index: u64, is_disk_full: bool) -> usize {
    let removed =
        kept_since_ms(context, stored_index).and_then(|since_ms| context.archive.prune_checked(since_ms));
    let count = print_result(context, stored_index, removed);
    if !is_disk_full {
        return count;
    }
    count + print_result(context, stored_index, context.archive.remove_merged_sources())
}

/// Returns the time before which states may be pruned, in milliseconds since 1970. One wrong clock does not
/// move that time (see [`clock`]), and a jump of both moves it only a little (see `archive::retention`).
pub fn kept_since_ms(context: &Context, stored_index: u64) -> Result<u64> {
    let Some(now_ms) = clock::earlier_clock_ms(context, stored_index) else { return Ok(0) };
    let contents = context.archive.contents()?;
    let keep_ms = context.settings.keep_ms();
    // Pruning must work on a full disk. Without the record, states merely stay longer.
    let _ = context.archive.record_run(&contents, keep_ms, now_ms);
    Ok(contents.kept_since_ms(keep_ms, now_ms))
}

/// Starts and tracks the thread that prunes the backup of one database.
pub struct Pruner {
    thread: Option<JoinHandle<usize>>,
    /// Whether pruning has been requested and has not started yet.
    pub is_wanted: bool,
    /// The value of [`FULL_DISKS`] when pruning last started.
    full_disks: u64,
    /// When pruning last started because of a full disk.
    made_room_at: Option<Instant>,
}

impl Pruner {
    pub fn new() -> Pruner {
        Pruner {
            thread: None,
            is_wanted: false,
            full_disks: FULL_DISKS.load(Ordering::Relaxed),
            made_room_at: None,
        }
    }

    /// Returns whether the disk has been full since pruning last started. If the disk stays full, returns
    /// true only once per [`ROOM_PERIOD`].
    pub fn has_missed_full_disk(&self) -> bool {
        FULL_DISKS.load(Ordering::Relaxed) != self.full_disks
            && self.made_room_at.is_none_or(|at| at.elapsed() >= ROOM_PERIOD)
    }

    /// Returns whether pruning is neither requested nor running.
    pub fn is_idle(&self) -> bool {
        !self.is_wanted && self.thread.is_none()
    }

    /// If the thread has finished, drops its handle, which frees its stack.
    pub fn collect(&mut self) {
        self.thread.take_if(|thread| thread.is_finished());
    }

    /// Starts the thread if pruning was requested or the disk has been full, unless the previous thread is
    /// still running.
    pub fn attend(&mut self, context: &Context, stored_index: u64) -> Result<()> {
        let full_disks = FULL_DISKS.load(Ordering::Relaxed);
        let is_disk_full = full_disks != self.full_disks;
        if (self.is_wanted || is_disk_full) && self.thread.is_none() {
            self.is_wanted = false;
            self.full_disks = full_disks;
            self.made_room_at = is_disk_full.then(Instant::now).or(self.made_room_at);
            let context = context.clone();
            let thread =
                std::thread::Builder::new().spawn(move || prune(&context, stored_index, is_disk_full));
            self.thread = Some(thread.context("cannot start a thread")?);
        }
        Ok(())
    }
}

impl Drop for Pruner {
    /// Waits for the thread, because the thread keeps the backup open and locked. Does not wait if the
    /// process is about to exit.
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take()
            && !signals::is_stopping()
        {
            let _ = thread.join();
        }
    }
}
