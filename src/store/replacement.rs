//! Gets rid of unwanted log and snapshot files in a running node, by writing a new snapshot from memory that
//! makes them unnecessary.
//!
//! There are two cases in which files must be replaced:
//!
//! * A file is damaged or missing, so the next start would fail. The [scrub](super::scrub), which rereads
//!   the files in the background, detects this.
//! * The operator wants to switch back to [C dqlite] (Canonical's original C implementation), and a file
//!   contains log entries that C dqlite cannot apply.
//!
//! In both cases the databases in memory are still intact. The background thread that writes snapshots
//! proceeds as follows:
//!
//! 1. It asks the node for a snapshot at or after the last entry of the unwanted log files
//!    ([`StoreEvent::SnapshotNeeded`]). It repeats the request with a backoff until it has such a snapshot.
//! 2. It makes the new snapshot durable.
//! 3. It removes all other snapshots, and the log up to the end of the last unwanted file.
//! 4. If the disk has room, it writes a second copy of the new snapshot. A data directory normally has two
//!    snapshots, in case one gets damaged.
//!
//! For example, the scrub finds that the log file with the entries 101 to 200 is damaged. The node takes a
//! snapshot at its current index 350. The older snapshots and the log up to entry 200 are then removed.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::StoreEvent;
use super::error::Error;
use super::file_names::DataDirectoryListing;
use super::snapshot_writer::{SnapshotRequest, SnapshotWriter};
use crate::raft::Index;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

/// The first interval between two requests for the snapshot. The interval doubles up to `BACKOFF_MAX` for as
/// long as the snapshot does not arrive or fails.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// After a snapshot that did not complete the replacement, the next request waits at least this many times as
/// long as that snapshot took.
const BACKOFF_PER_ATTEMPT: u32 = 10;
/// The maximum number of damaged files that are reported during one replacement.
const REPORTS_MAX: usize = 64;

/// A replacement that is waiting for its snapshot.
pub(super) struct PendingReplacement {
    /// The last entry that must be removed from the log, or 0 if only the snapshots must be replaced.
    through: Index,
    /// The damage that was already reported, so that it is not reported twice.
    reported: BTreeSet<String>,
    /// The time at which the snapshot is requested next.
    pub(super) due_at: Instant,
    backoff: Duration,
}

impl SnapshotWriter {
    fn replacement(&mut self, through: Index) -> &mut PendingReplacement {
        let replacement = self.replacement.get_or_insert_with(|| PendingReplacement {
            through,
            reported: BTreeSet::new(),
            due_at: Instant::now(),
            backoff: BACKOFF_MIN,
        });
        replacement.through = replacement.through.max(through);
        replacement
    }

    /// Reports damage to the node, and schedules the replacement of all snapshots and of the log up to
    /// `through`.
    pub(super) fn note_damage(&mut self, reason: String, through: Index) {
        let reported = &mut self.replacement(through).reported;
        if reported.len() < REPORTS_MAX && reported.insert(reason.clone()) {
            (self.on_event)(StoreEvent::Damaged { reason, is_replaced: false });
        }
    }

    /// Schedules the replacement of the log up to the end of the segment that contains the entry `index`.
    /// Waits first until `closed` signals that the current segment is closed.
    pub(super) fn replace_log_through(&mut self, index: Index, closed: &Receiver<()>) {
        if closed.recv().is_ok() {
            let end = self.end_of_segment(index).unwrap_or(index);
            self.replacement(end);
        }
    }

    fn end_of_segment(&self, index: Index) -> io::Result<Index> {
        let closed = DataDirectoryListing::scan(&*self.fs, &self.dir)?.closed;
        Ok(closed.iter().rfind(|name| name.first <= index).map_or(index, |name| name.last.max(index)))
    }

    /// Sends [`StoreEvent::SnapshotNeeded`], and schedules the next request.
    pub(super) fn request_replacement(&mut self) {
        let Some(replacement) = &mut self.replacement else { return };
        replacement.due_at = Instant::now() + replacement.backoff;
        replacement.backoff = (replacement.backoff * 2).min(BACKOFF_MAX);
        (self.on_event)(StoreEvent::SnapshotNeeded { through: replacement.through });
    }

    /// Postpones the next request after a snapshot that took the time `took`, if a replacement is still
    /// pending.
    pub(super) fn delay_replacement(&mut self, took: Duration) {
        if let Some(replacement) = &mut self.replacement {
            replacement.due_at = replacement.due_at.max(Instant::now() + took * BACKOFF_PER_ATTEMPT);
        }
    }

    /// Completes the pending replacement if the snapshot of `request`, which was just written, contains all
    /// entries that must go. Returns the index of the last removed entry, or `None` if no replacement was
    /// completed.
    pub(super) fn complete_replacement(&mut self, request: &SnapshotRequest) -> Result<Option<Index>, Error> {
        let Some(wanted) = self.replacement.as_ref().map(|replacement| replacement.through) else {
            return Ok(None);
        };
        let dir = self.dir.clone();
        let failed = |e: io::Error| Error::disk("replace files in", &dir, &e);
        let through = self.end_of_segment(wanted).map_err(failed)?;
        self.replacement(through);
        if request.point.index < through {
            return Ok(None);
        }
        self.remove_old_snapshots(1).map_err(failed)?;
        self.remove_segments_before(through.next()).map_err(failed)?;
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Error::Closed);
        }
        self.first_index.raise(through.next());
        self.replacement = None;
        let size = self.snapshots.values().sum();
        if !self.is_nearly_full(size)
            && let Err(error) = self.write(request)
        {
            tracing::warn!(%error, "the second copy of a snapshot was not written");
        }
        Ok(Some(through))
    }
}
