//! Removal of old files without a new copy, for which a full disk has no space.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use rustix::io::Errno;

use super::context::Context;
use crate::backup::signals;
use crate::output::progress::counted;

/// Number of times that this process has met a full disk. The backups of all databases share that disk.
static FULL_DISKS: AtomicU64 = AtomicU64::new(0);

/// Returns whether a problem is a full disk. If it is, the backups of all databases prune their files.
pub fn note_if_disk_is_full(problem: &str) -> bool {
    let is_named = |errno| problem.contains(&io::Error::from(errno).to_string());
    let is_full = is_named(Errno::NOSPC) || is_named(Errno::DQUOT);
    FULL_DISKS.fetch_add(is_full.into(), Ordering::Relaxed);
    is_full
}

/// Prints how many files were removed, or why none were. Returns the number.
pub fn tell(context: &Context, stored_index: u64, removed: Result<usize, String>) -> usize {
    let tell = |event, text: String| context.tell(stored_index, event, &text);
    match &removed {
        Ok(0) => {}
        Ok(count) => {
            tell(
                "pruned",
                format!("{} removed that are not needed any more", counted(*count as u64, "file")),
            );
        }
        Err(problem) => tell("prune_failed", format!("Old files cannot be removed: {problem}")),
    }
    removed.unwrap_or(0)
}

/// Removes the files that no kept state needs. Returns their number.
pub fn prune(context: &Context, stored_index: u64) -> usize {
    tell(context, stored_index, context.archive.prune_checked(context.settings.kept_since_ms()))
}

/// Thread that prunes. It reads a copy, for which the log would not wait.
pub struct Pruner {
    thread: Option<JoinHandle<usize>>,
    /// Whether a run was asked for and has not begun.
    pub is_wanted: bool,
    /// Value of [`FULL_DISKS`] at the last run.
    full_disks: u64,
}

impl Pruner {
    pub fn new() -> Pruner {
        Pruner { thread: None, is_wanted: false, full_disks: FULL_DISKS.load(Ordering::Relaxed) }
    }

    /// Begins a run if one is wanted or a disk was full, unless the last one still runs.
    pub fn attend(&mut self, context: &Context, stored_index: u64) -> Result<(), String> {
        let full_disks = FULL_DISKS.load(Ordering::Relaxed);
        let is_due = self.is_wanted || full_disks != self.full_disks;
        if is_due && self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            self.is_wanted = false;
            self.full_disks = full_disks;
            let context = context.clone();
            let thread = std::thread::Builder::new().spawn(move || prune(&context, stored_index));
            self.thread = Some(thread.map_err(|error| format!("cannot start a thread: {error}"))?);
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
