//! Installation of a snapshot from a leader, which replaces the whole log. Part of the snapshot thread.
//!
//! The disk thread completes all earlier requests, closes all segments and gives the log to the snapshot
//! thread. Until the log is returned, later requests wait in the queue. The steps are the following, each
//! durable before the next:
//!
//! 1. The `.meta` file is written. Then the content, which is durable already, gets its final name. This is
//!    the moment of installation: from then on, start-up recognises that the snapshot has replaced the log,
//!    and drops the rest of it ([`super::load`]).
//! 2. The closed segments are removed from the last one backwards. So after a crash, the rest of the log
//!    either contains the entry at the snapshot's index, which has a different term, or ends before it. In
//!    the opposite order, the rest could look like entries after the snapshot.
//! 3. Older snapshots are removed.
//!
//! If a step fails before the content has its final name, the old state is unchanged and the node continues.
//! After that, the log on disk differs from the one in memory, so the store fails as after any failed write.
//! A restart finds the new state.

use super::Event;
use super::error::Error;
use super::list::SnapshotName;
use super::queue::Returned;
use super::snapshot_writer::SnapshotWriter;
use super::spool::Spooled;
use crate::config::SNAPSHOTS_KEPT;
use crate::raft::{SnapshotPoint, SnapshotSource};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};

/// Request to install a snapshot.
pub struct InstallRequest {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Content that was received.
    pub content: Arc<Spooled>,
}

/// Request to install a snapshot, with the channels for taking over the log.
pub(super) struct Install {
    pub(super) request: InstallRequest,
    /// Receives a message when the disk thread gives up the log; disconnected if it has failed.
    pub(super) granted: Receiver<()>,
    /// Returns the log to the disk thread.
    pub(super) returned: Sender<Result<Returned, Error>>,
}

/// Failure of an installation.
enum InstallFailure {
    /// The old state is unchanged.
    Untouched(Error),
    /// The state on disk is unknown until a restart.
    Broken(Error),
}

impl SnapshotWriter {
    /// Installs a snapshot, reports the result and returns the log.
    pub(super) fn install(&mut self, install: Install) {
        let Install { request, granted, returned } = install;
        let index = request.point.index;
        let panicked = || InstallFailure::Broken(Error::Disk("the snapshot thread panicked".into()));
        let outcome = catch_unwind(AssertUnwindSafe(|| self.replace_log(&request, &granted)))
            .unwrap_or_else(|_| Err(panicked()));
        let (log, event) = match outcome {
            Ok(()) => {
                let emptied = Returned::Emptied { next_index: index.next() };
                (Ok(emptied), Some(Event::SnapshotInstalled { index }))
            }
            Err(InstallFailure::Untouched(error)) => {
                tracing::warn!(%index, %error, "installing a snapshot failed");
                (Ok(Returned::Unchanged), Some(Event::SnapshotInstallFailed { index, error }))
            }
            // The disk thread reports this as a failure of the log.
            Err(InstallFailure::Broken(error)) => {
                // A full disk must not remove the beginning of the old log: see step 2.
                self.cancelled.store(true, Ordering::Relaxed);
                (Err(error), None)
            }
        };
        // The event must be sent before the disk thread reports any later request.
        if let Some(event) = event {
            (self.on_event)(event);
        }
        // The disk thread has ended if it failed before it could give up the log.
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

    /// Decides how a failed write is handled. The old log may continue only if the snapshot will certainly
    /// not exist at the next start.
    fn after_failed_write(&self, name: SnapshotName, error: Error) -> InstallFailure {
        let is_there = self.scan_with_retry().map(|found| found.snapshots.contains(&name));
        let is_gone = is_there.and_then(|is_there| match is_there {
            true => Err(io::Error::other("it was not removed")),
            false => self.fs.sync_dir(&self.dir),
        });
        match is_gone {
            Ok(()) => InstallFailure::Untouched(error),
            Err(e) => {
                InstallFailure::Broken(Error::Disk(format!("{error}; then {name} could not be removed: {e}")))
            }
        }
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
