//! Installs a snapshot that a follower has received from its leader, in place of the follower's whole log on
//! disk.
//!
//! The installation changes many files, so it cannot be atomic. A crash at any point must still leave either
//! the old log or the new snapshot in effect, and never a mixture of both.
//!
//! Two threads are involved. The disk thread, which normally writes the log, completes all earlier requests,
//! closes all segments (the files of the log) and then pauses. Later requests wait in its queue. Meanwhile
//! the thread that writes snapshots takes the following steps, and makes each step durable before the next:
//!
//! 1. Write the snapshot's `.meta` file, which holds the cluster configuration, and then rename the received
//!    content, which is already durable, to its final name. This rename is the commit point. From then on, a
//!    restart recognises that the snapshot has superseded the log, and drops whatever remains of the log (see
//!    [`super::load`]).
//! 2. Remove the segments, from the last to the first.
//! 3. Remove all snapshots except the new one and its predecessor, which is kept as a fallback in case the
//!    new one cannot be read.
//!
//! # Why the last segment is removed first
//!
//! Suppose that the snapshot ends with entry 100 of term 5. The follower's old log has two segments, with the
//! entries 1 to 100 and 101 to 120. Its entry 100 has term 4, so the log conflicts with the snapshot. Its
//! entries 101 to 120 were never committed, and must be discarded too. But they have term 6, so nothing in
//! these entries shows that they cannot follow an entry of term 5.
//!
//! If a crash interrupts step 2, the remaining log either still contains entry 100 with the wrong term, or
//! ends before entry 100. Both cases tell the restart that the log is obsolete. If the first segment were
//! removed first, the crash could leave only the entries 101 to 120, which would look like a valid
//! continuation of the snapshot.
//!
//! # Failures
//!
//! If a step fails before the commit point, the old state is unchanged and the node continues. After the
//! commit point, the log on disk no longer matches the log in memory, so a failure to remove the segments
//! halts the node, like any failed write. A restart then finds the new snapshot.
//!
//! # A node's own snapshot
//!
//! After the disk was full, a node's own snapshot can contain entries that its log on disk lacks. Such a
//! snapshot replaces the log in the same way. The disk thread then pauses while the content is written too.

use super::StoreEvent;
use super::error::Error;
use super::file_names::SnapshotName;
use super::queue::ReturnedLog;
use super::snapshot_writer::{SnapshotRequest, SnapshotWriter};
use super::spool::Spooled;
use crate::config::SNAPSHOTS_KEPT;
use crate::raft::{SnapshotPoint, SnapshotSource};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};

/// The argument of [`Store::install_snapshot`](super::Store::install_snapshot).
pub struct InstallRequest {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// The content that was received from the leader, in a durable temporary file.
    pub content: Arc<Spooled>,
}

/// An installation job for the snapshot thread, with the channels through which that thread borrows the log
/// from the disk thread.
pub(super) struct Install {
    pub(super) request: InstallRequest,
    /// Receives a message when the disk thread has paused. Disconnected if the disk thread has failed.
    pub(super) granted: Receiver<()>,
    /// Tells the disk thread the new state of the log, and lets that thread continue.
    pub(super) returned: Sender<Result<ReturnedLog, Error>>,
}

/// The two ways in which an installation can fail.
enum InstallFailure {
    /// The old log and snapshots are unchanged, so the node can continue.
    Untouched(Error),
    /// The state on disk is unknown until a restart, so the node must halt.
    Broken(Error),
}

impl SnapshotWriter {
    /// Installs a snapshot, reports the result as an event, and hands the log back to the disk thread.
    pub(super) fn install(&mut self, install: Install) {
        let Install { request, granted, returned } = install;
        let index = request.point.index;
        let panicked = || InstallFailure::Broken(Error::Disk("the snapshot thread panicked".into()));
        let outcome = catch_unwind(AssertUnwindSafe(|| self.replace_log(&request, &granted)))
            .unwrap_or_else(|_| Err(panicked()));
        let (log, event) = match outcome {
            Ok(()) => {
                let emptied = ReturnedLog::Emptied { next_index: index.next() };
                (Ok(emptied), Some(StoreEvent::SnapshotInstalled { index }))
            }
            Err(InstallFailure::Untouched(error)) => {
                tracing::warn!(%index, %error, "installing a snapshot failed");
                (Ok(ReturnedLog::Unchanged), Some(StoreEvent::SnapshotInstallFailed { index, error }))
            }
            // Send no event here. The disk thread receives the error and reports `StoreEvent::Failed`.
            Err(InstallFailure::Broken(error)) => {
                // Keep this thread from removing the first segments of the old log later, as it would do on a
                // full disk. The module's header explains why those segments must be the last to go.
                self.cancelled.store(true, Ordering::Relaxed);
                (Err(error), None)
            }
        };
        // Send the event first, so that it precedes the disk thread's reports about later requests.
        if let Some(event) = event {
            (self.on_event)(event);
        }
        // Sending fails only if the disk thread has failed and exited before it could lend the log.
        let _ = returned.send(log);
    }

    fn replace_log(
        &mut self,
        request: &InstallRequest,
        granted: &Receiver<()>,
    ) -> Result<(), InstallFailure> {
        let InstallRequest { point, content } = request;
        granted.recv().map_err(|_| InstallFailure::Untouched(Error::Closed))?;
        if content.size() == 0 {
            return Err(InstallFailure::Untouched(Error::Disk("the snapshot has no content".into())));
        }
        let name = self.name(point).map_err(InstallFailure::Untouched)?;
        if let Err(error) = self.target(name).adopt(point, content.path(), content.checksum) {
            return Err(self.after_failed_write(name, error));
        }
        content.note_moved();
        self.note_snapshot(name);
        self.first_index.raise(point.index.next());
        let broken =
            |e: io::Error| InstallFailure::Broken(Error::disk("remove the old log in", &self.dir, &e));
        self.remove_log().map_err(broken)?;
        if let Err(error) = self.remove_old_snapshots(SNAPSHOTS_KEPT) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove old snapshots");
        }
        Ok(())
    }

    /// Stores the node's own snapshot, which is ahead of the log, and removes the log. Returns the state of
    /// the log for the disk thread, or the error with which that thread must halt the node.
    pub(super) fn store_in_place_of_log(
        &mut self,
        request: &SnapshotRequest,
        granted: &Receiver<()>,
    ) -> Result<ReturnedLog, Error> {
        let index = request.point.index;
        if !self.store_guarded(request, granted) {
            self.confirm_absence(|name| name.index == index)
                .map_err(|e| Error::disk("remove a failed snapshot from", &self.dir, &e))?;
            return Ok(ReturnedLog::Unchanged);
        }
        self.first_index.raise(index.next());
        self.remove_log().map_err(|e| Error::disk("remove the old log in", &self.dir, &e))?;
        Ok(ReturnedLog::Emptied { next_index: index.next() })
    }

    /// Classifies a failure to store the snapshot `name`.
    fn after_failed_write(&self, name: SnapshotName, error: Error) -> InstallFailure {
        match self.confirm_absence(|found| *found == name) {
            Ok(()) => InstallFailure::Untouched(error),
            Err(e) => {
                InstallFailure::Broken(Error::Disk(format!("{error}; then {name} could not be removed: {e}")))
            }
        }
    }

    /// Checks that a snapshot whose writing has failed does not exist, and makes its absence durable. The
    /// node may continue with the old log only then, because a start that found the snapshot would drop that
    /// log.
    fn confirm_absence(&self, is_failed: impl Fn(&SnapshotName) -> bool) -> io::Result<()> {
        if self.scan_with_retry()?.snapshots.iter().any(is_failed) {
            return Err(io::Error::other("it was not removed"));
        }
        self.fs.sync_dir(&self.dir)
    }

    fn remove_log(&self) -> io::Result<()> {
        for segment in self.scan_with_retry()?.closed.iter().rev() {
            self.fs.remove(&self.dir.join(segment.to_string()))?;
            self.fs.sync_dir(&self.dir)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "install_test.rs"]
mod tests;
