//! Removal of old files without a new copy, for which a full disk has no space.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::{Mutex, MutexGuard};

use super::context::Context;
use crate::backup::archive::is_full_disk;
use crate::backup::signals;
use crate::error::render;
use crate::output::progress::counted;

/// Shortest time between two turns that an idle database gets for a full disk.
const ROOM_PERIOD: Duration = Duration::from_secs(60);

/// Number of times that this process has met a full disk. The backups of all databases share that disk.
static FULL_DISKS: AtomicU64 = AtomicU64::new(0);

/// Turn to replace the oldest copy. One at a time needs space in `TMPDIR`.
static REBASING: Mutex<()> = Mutex::new(());

/// Waits until no oldest copy is being replaced. The backup may have a gap until then.
pub fn hold() -> MutexGuard<'static, ()> {
    REBASING.lock()
}

/// Returns whether a problem is a full disk. If it is, the backups of all databases prune their files.
pub fn note_if_disk_is_full(problem: &anyhow::Error) -> bool {
    let is_full = is_full_disk(problem);
    FULL_DISKS.fetch_add(is_full.into(), Ordering::Relaxed);
    is_full
}

/// Whether this process has ever met a full disk.
pub fn has_met_full_disk() -> bool {
    FULL_DISKS.load(Ordering::Relaxed) > 0
}

/// Prints how many files were removed, or why none were. Returns the number.
pub fn tell(context: &Context, stored_index: u64, removed: Result<usize>) -> usize {
    let tell = |event, text: String| context.tell(stored_index, event, &text);
    match &removed {
        Ok(0) => {}
        Ok(count) => {
            tell(
                "pruned",
                format!("{} removed that are not needed any more", counted(*count as u64, "file")),
            );
        }
        Err(problem) => tell("prune_failed", format!("Old files cannot be removed: {}", render(problem))),
    }
    removed.unwrap_or(0)
}

/// Removes the files that no kept state needs. Returns their number.
pub fn prune(context: &Context, stored_index: u64, is_disk_full: bool) -> usize {
    let since_ms = context.settings.kept_since_ms();
    let count = tell(context, stored_index, context.archive.prune_checked(since_ms));
    if !is_disk_full {
        return count;
    }
    let _turn = hold();
    count + tell(context, stored_index, context.archive.rebase(since_ms))
}

/// Thread that prunes. It reads a copy, for which the log would not wait.
pub struct Pruner {
    thread: Option<JoinHandle<usize>>,
    /// Whether a run was asked for and has not begun.
    pub is_wanted: bool,
    /// Value of [`FULL_DISKS`] at the last run.
    full_disks: u64,
    /// Time of the last run for a full disk.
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

    /// Whether a disk was full since the last run. One that stays full counts once in a while.
    pub fn has_missed_full_disk(&self) -> bool {
        FULL_DISKS.load(Ordering::Relaxed) != self.full_disks
            && self.made_room_at.is_none_or(|at| at.elapsed() >= ROOM_PERIOD)
    }

    /// Whether no run is wanted or under way.
    pub fn is_idle(&self) -> bool {
        !self.is_wanted && self.thread.is_none()
    }

    /// Drops the thread of a run that has ended, with its stack. Returns whether that run may have tried to
    /// replace the oldest copy, which leaves a gap if it fails.
    pub fn collect(&mut self) -> bool {
        self.thread.take_if(|thread| thread.is_finished()).is_some() && self.made_room_at.is_some()
    }

    /// Begins a run if one is wanted or a disk was full, unless the last one still runs.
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
    /// Waits for the thread, which holds the lock of the place, unless the program ends anyway.
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take()
            && !signals::is_stopping()
        {
            let _ = thread.join();
        }
    }
}
