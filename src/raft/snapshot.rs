//! Decides when a server takes a snapshot, and how many old entries stay in the log afterwards (section 5.1
//! of the Raft dissertation).
//!
//! Without snapshots the log would grow for ever. But a snapshot writes all databases, however little has
//! changed, so frequent snapshots are expensive. And if too much of the log is dropped afterwards, a slightly
//! slow follower needs the whole snapshot instead of a few entries. This module makes both decisions, and the
//! caller of the Raft state machine writes the files.
//!
//! # When a snapshot is due
//!
//! By default, [`snapshot_sizing`](super::snapshot_sizing) decides from the size of the databases when a
//! snapshot is due and how much log stays.
//!
//! An application that embeds the library can instead set two parameters, both counted in entries:
//! `snapshot_threshold`, the minimum distance between snapshots, and `snapshot_trailing`, the number of
//! entries to keep. The threshold alone would rewrite a large database for a few small changes. So once the
//! threshold is reached, a snapshot is taken only when one of these conditions holds too:
//!
//! * The log since the last snapshot has grown as large as the last snapshot's file. A file below 8 MiB
//!   counts as 8 MiB, and a file above 256 MiB counts as 256 MiB (`RaftOptions::snapshot_log_bytes`).
//! * The log since the last snapshot has four times `snapshot_trailing` entries. If the entries are small,
//!   this condition limits how many of them a restarting server must apply.
//!
//! For example, with a threshold of 1024 entries, 8192 trailing entries, a last snapshot of 100 MiB and
//! entries of 10 KiB, the first condition holds after about 10,000 entries. With 1024 trailing entries, the
//! second condition holds earlier, after 4096 entries.
//!
//! # Keeping the log for a follower that receives a snapshot
//!
//! A follower that receives a snapshot also needs all entries after that snapshot, and these accumulate
//! during the transfer. If the leader took a new snapshot and dropped them, the follower would need another
//! snapshot, and might never catch up. So the leader keeps these entries until the follower has caught up.
//! The leader gives up when they are larger than both the snapshot and [`CATCH_UP_LOG_BYTES_MIN`], because a
//! new snapshot is then cheaper for the follower.

use super::error::StepError;
use super::options::{RaftOptions, TrailingStrategy};
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::snapshot_sizing::{ClientPositions, SnapshotSizes};
use super::types::{Index, Term};
use super::{Raft, StateData};
use crate::config::PAGE_SIZE;

/// Amount of log, in bytes, that a leader is always willing to keep for a follower that receives a snapshot.
/// If the snapshot is larger, the leader keeps up to the size of the snapshot.
const CATCH_UP_LOG_BYTES_MIN: u64 = 64 << 20;

/// State that decides when the next snapshot is due, and the snapshot that is currently being written.
#[derive(Debug, Clone, Default)]
pub struct SnapshotSchedule {
    in_progress: Option<(Index, Term)>,
    /// Index of the newest snapshot, or of a later attempt that failed. Counting from a failed attempt
    /// prevents a new attempt after every entry while the disk is full.
    last_attempt: Index,
    /// Size of the applied entries after `last_attempt`, in bytes.
    log_bytes: u64,
    /// Size of the last snapshot on disk, which is the value of `log_bytes` that justifies the next snapshot.
    log_bytes_due: u64,
    /// Whether the next snapshot is taken as soon as it would contain anything new, regardless of its cost.
    is_urgent: bool,
    /// Whether the snapshot in progress was urgent when it began, or has become urgent since.
    is_urgent_in_progress: bool,
    /// If present, a snapshot is due as soon as it can include this index, even if it contains nothing new.
    needed_through: Option<Index>,
    /// Whether the disk is short of space for the log.
    space_is_low: bool,
    sizes: SnapshotSizes,
    clients: ClientPositions,
    /// Number of entries up to `last_attempt` that must stay on disk, if that number differs from
    /// `RaftOptions::snapshot_trailing`.
    trailing_on_disk: Option<u64>,
}

impl SnapshotSchedule {
    /// Creates the schedule that follows a snapshot at `snapshot_index`. `log_bytes_due` is the size of that
    /// snapshot on disk.
    pub fn new(snapshot_index: Index, log_bytes_due: u64) -> SnapshotSchedule {
        SnapshotSchedule { last_attempt: snapshot_index, log_bytes_due, ..SnapshotSchedule::default() }
    }

    /// Whether a snapshot is being written.
    pub fn is_in_progress(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Whether the disk is short of space for the log. Only a snapshot can free such space.
    pub fn needs_space(&self) -> bool {
        self.space_is_low
    }

    /// Records whether the disk is short of space for the log.
    pub fn set_space_low(&mut self, is_low: bool) {
        self.space_is_low = is_low;
    }

    /// Restarts the schedule, because a leader's snapshot of `size_bytes` was installed at `index`.
    pub fn restart_at(&mut self, index: Index, size_bytes: u64) {
        assert!(self.in_progress.is_none(), "a snapshot was installed while one was written");
        *self =
            SnapshotSchedule { space_is_low: self.space_is_low, ..SnapshotSchedule::new(index, size_bytes) };
    }

    /// Records that `entries` further entries, with a total of `size_bytes`, have been applied.
    pub fn log_grew(&mut self, entries: u64, size_bytes: u64) {
        self.sizes.log_grew(entries, size_bytes);
        self.clients.log_grew(size_bytes);
        self.log_bytes = self.log_bytes.saturating_add(size_bytes);
    }
}

impl Raft {
    /// Whether the size of the data decides about snapshots, because the host has set no parameters.
    pub fn is_proportional(&self) -> bool {
        self.options.trailing_strategy == TrailingStrategy::Proportional
    }

    /// Whether the caller should measure the databases and pass
    /// [`Input::DataMeasured`](super::Input::DataMeasured).
    pub fn wants_data_size(&self) -> bool {
        self.is_proportional() && self.installation.is_none() && self.snapshots.sizes.is_outdated(self.now)
    }

    pub(super) fn data_measured(&mut self, size_bytes: u64, out: &mut Outputs) {
        self.snapshots.sizes.measured(self.now, size_bytes);
        self.take_snapshot_if_due(out);
    }

    /// Whether so many entries follow the last snapshot that C dqlite would be slow to start from this
    /// directory. C dqlite needs about a millisecond for each entry.
    pub fn is_log_long(&self) -> bool {
        self.applied_index.0.saturating_sub(self.log.snapshot_index().0)
            > self.options.snapshot_distance_max()
    }

    /// Handles `Input::LogFollowed`: records that a client is reading the entries after the index `after`.
    pub(super) fn log_followed(&mut self, after: Index) {
        if !self.is_log_followed() {
            self.snapshots.clients = ClientPositions::default();
        }
        self.followed_at = Some(self.now);
        if after.0 >= self.log.first_index().0 - 1 {
            self.snapshots.clients.note(self.now, after);
        }
    }

    /// Whether the schedule calls for a snapshot, either because one was requested or because enough log has
    /// been applied since the last snapshot.
    fn is_snapshot_due(&self) -> bool {
        let RaftOptions { snapshot_threshold, snapshot_log_bytes, .. } = &self.options;
        let SnapshotSchedule { last_attempt, log_bytes, log_bytes_due, is_urgent, .. } = self.snapshots;
        let entries = self.settled_index().0 - last_attempt.0;
        if self.snapshots.needed_through.is_some_and(|through| self.settled_index() >= through) {
            return true;
        }
        if is_urgent && !self.has(RaftDefect::UrgentSnapshotWaits) {
            return entries > 0;
        }
        if self.is_proportional() {
            return entries > 0
                && self.snapshots.sizes.is_snapshot_due(log_bytes_due, entries < *snapshot_threshold);
        }
        let least = *snapshot_log_bytes.start();
        let most = *snapshot_log_bytes.end();
        let least = if self.has(RaftDefect::SnapshotBelowFloor) { 0 } else { least };
        let is_paid = log_bytes >= log_bytes_due.max(least).min(most) || self.has(RaftDefect::SnapshotUnpaid);
        let is_long = entries >= self.options.snapshot_distance_max();
        let threshold = if self.has(RaftDefect::SnapshotBeforeThreshold) { 0 } else { *snapshot_threshold };
        // The threshold is at least 1. With 0, the same snapshot would be repeated endlessly.
        entries >= threshold.max(1) && (is_paid || is_long)
    }

    /// Emits `Output::TakeSnapshot` for the settled index, if a snapshot is due and nothing prevents it.
    pub(super) fn take_snapshot_if_due(&mut self, out: &mut Outputs) {
        let index = self.settled_index();
        if !self.is_snapshot_due() || self.snapshots.in_progress.is_some() || self.persistence.has_failed() {
            return;
        }
        // A quorum of other servers may have committed entries that this server's disk is still writing. If
        // the snapshot were ahead of the log on disk, a crash would leave a gap between the two. Entries that
        // a full disk has dropped are not awaited: the snapshot then replaces the log (see `disk_full`).
        let ahead =
            self.persistence.append_in_flight(index).is_some() && !self.has(RaftDefect::SnapshotAheadOfDisk);
        // While a backlog of entries is read from disk and applied, many pages are replaced quickly. A
        // snapshot in progress would keep all the old pages in memory.
        let reads_back = self.is_catching_up() && self.applied_index < self.commit_index;
        if self.installation.is_some() || ahead || reads_back {
            return;
        }
        let term = self.log.term_at(index).expect("entries are dropped only once a snapshot contains them");
        // The snapshot records the configuration at its own index, which is committed. The configuration in
        // effect may be newer, and may still be truncated (dissertation 5.1).
        let (configuration_index, configuration) =
            self.configurations.at(index).expect("a log that is not empty begins with a configuration");
        let configuration = if self.has(RaftDefect::SnapshotOfUncommittedConfiguration) {
            self.configurations.current()
        } else {
            configuration
        };
        let configuration = configuration.clone();
        self.snapshots.in_progress = Some((index, term));
        self.snapshots.last_attempt = index;
        if !self.has(RaftDefect::LogPaysTwice) {
            self.snapshots.log_bytes = 0;
        }
        self.snapshots.is_urgent_in_progress = std::mem::take(&mut self.snapshots.is_urgent);
        self.snapshots.sizes.snapshot_began();
        if self.snapshots.needed_through.is_some_and(|through| through <= index) {
            self.snapshots.needed_through = None;
        }
        self.snapshots.trailing_on_disk = if self.is_proportional() {
            Some(self.proportional_trailing(index))
        } else {
            self.trailing_with_pieces(index)
        };
        out.push(Output::TakeSnapshot { index, term, configuration, configuration_index });
    }

    /// Handles `Input::SnapshotTaken`: records the new snapshot, and drops the entries that are no longer
    /// needed.
    pub(super) fn snapshot_taken(
        &mut self,
        index: Index,
        size_bytes: u64,
        log_bytes_due: u64,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        let has_replaced_log = self.snapshot_replaces_log();
        let term = self.finish_snapshot(index)?;
        self.log.set_snapshot(index, term);
        if has_replaced_log {
            self.persistence.replace_log(index);
            self.log.drop_through(index);
        }
        if !self.has(RaftDefect::SnapshotSizeIgnored) {
            self.snapshots.log_bytes_due = log_bytes_due;
        }
        let end = Index(index.0.saturating_sub(self.trailing(size_bytes)));
        self.log.drop_through(self.log_needed_after().map_or(end, |needed| end.min(needed)));
        self.receive_next_installation(out);
        Ok(())
    }

    pub(super) fn snapshot_failed(&mut self, index: Index, out: &mut Outputs) -> Result<(), StepError> {
        self.finish_snapshot(index)?;
        self.receive_next_installation(out);
        Ok(())
    }

    /// Requests a snapshot as soon as it would contain more than the last snapshot. A single new entry is
    /// enough: while the disk is full hardly any entries arrive, and the log that fills the disk can be
    /// removed only after a snapshot.
    pub(super) fn retry_snapshot(&mut self, out: &mut Outputs) {
        if self.snapshots.in_progress.is_some() {
            self.snapshots.is_urgent_in_progress = true;
            return;
        }
        self.snapshots.last_attempt = self.log.snapshot_index();
        self.snapshots.is_urgent = true;
        self.take_snapshot_if_due(out);
    }

    /// Whether an urgent snapshot is due, but has to wait until the log is written or applied.
    pub(super) fn is_urgent_snapshot_waiting(&self) -> bool {
        self.snapshots.is_urgent && self.snapshots.in_progress.is_none() && self.is_snapshot_due()
    }

    /// Whether an urgent snapshot is waiting or is being written.
    pub(super) fn has_urgent_snapshot(&self) -> bool {
        let is_written = self.snapshots.in_progress.is_some() && self.snapshots.is_urgent_in_progress;
        is_written || self.is_urgent_snapshot_waiting()
    }

    /// Requests a snapshot that includes the entry at `through`, even if the last snapshot includes that
    /// entry too.
    pub(super) fn renew_snapshot(&mut self, through: Index, out: &mut Outputs) {
        if self.snapshots.in_progress.is_none() {
            self.snapshots.needed_through = Some(through.max(Index(1)));
            self.take_snapshot_if_due(out);
        }
    }

    /// Drops the entries up to `through` from the log in memory, because the caller has removed them from the
    /// disk.
    pub(super) fn log_removed(&mut self, through: Index) {
        self.log.drop_through(through.min(self.log.snapshot_index()));
    }

    /// Returns the index of the snapshot that is being written, if any.
    pub fn snapshot_in_progress(&self) -> Option<Index> {
        self.snapshots.in_progress.map(|(index, _)| index)
    }

    /// Whether the snapshot that is being written contains entries that a full disk has dropped. The caller
    /// must then replace the whole log on disk by that snapshot.
    pub fn snapshot_replaces_log(&self) -> bool {
        self.snapshot_in_progress().is_some_and(|index| index > self.persistence.last_index())
    }

    fn finish_snapshot(&mut self, index: Index) -> Result<Term, StepError> {
        match self.snapshots.in_progress {
            Some((in_progress, term)) if in_progress == index => {
                self.snapshots.in_progress = None;
                Ok(term)
            }
            _ => Err(StepError::UnknownSnapshot { index }),
        }
    }

    /// Returns the index after which the leader must keep its log, because a follower is receiving a snapshot
    /// or has just installed one. Followers that are so far behind that another snapshot would be cheaper are
    /// ignored.
    pub fn log_needed_after(&self) -> Option<Index> {
        let StateData::Leader(leader) = &self.state else { return None };
        let needed = leader.progress.values().filter_map(|progress| progress.log_needed_after(self.now));
        let needed: Vec<Index> = needed.collect();
        if needed.is_empty() {
            return None;
        }
        let limit = self.snapshots.log_bytes_due.max(CATCH_UP_LOG_BYTES_MIN);
        let kept = self.entries_within(self.log.last_index(), limit, u64::MAX);
        let first_kept = Index(self.log.last_index().0.saturating_sub(kept));
        needed.into_iter().filter(|needed| *needed >= first_kept).min()
    }

    /// Returns the number of trailing entries: entries up to the snapshot's index that stay in the log.
    fn trailing(&self, snapshot_size_bytes: u64) -> u64 {
        let RaftOptions { snapshot_threshold, snapshot_trailing, trailing_strategy, .. } = self.options;
        match trailing_strategy {
            _ if self.snapshots.trailing_on_disk.is_some() => self.trailing_on_disk(),
            TrailingStrategy::Static | TrailingStrategy::Proportional => snapshot_trailing,
            // Entries are worth keeping as long as they are together smaller than the snapshot, and so
            // cheaper to send.
            TrailingStrategy::Dynamic => {
                let fitting =
                    self.entries_within(self.log.last_index(), snapshot_size_bytes, snapshot_trailing);
                fitting.max(snapshot_threshold).min(snapshot_trailing)
            }
        }
    }

    /// Returns how many entries, counted backwards from the index of the last requested snapshot, the caller
    /// must keep on disk.
    pub fn trailing_on_disk(&self) -> u64 {
        self.snapshots.trailing_on_disk.unwrap_or(self.options.snapshot_trailing)
    }

    /// Returns a larger number of trailing entries if a snapshot at `index` is the first to contain the
    /// newest staged transaction. The host application chose `snapshot_trailing` as a number of transactions,
    /// so the many pieces of one transaction must not push all other transactions out of the log.
    fn trailing_with_pieces(&self, index: Index) -> Option<u64> {
        let previous = self.log.snapshot_index();
        let has_pieces = (previous.next()..=index).contains(&self.log.last_staged_commit());
        has_pieces.then(|| (index.0 - previous.0).saturating_add(self.options.snapshot_trailing))
    }

    /// Whether an active follower or a client that reads the log may still need the entry at `index`.
    pub fn may_be_read(&self, index: Index) -> bool {
        self.is_log_followed() || self.slowest_follower().is_some_and(|after| after < index)
    }

    /// Returns the number of trailing entries for a snapshot at `index`, by the rules of
    /// [`snapshot_sizing`](super::snapshot_sizing).
    fn proportional_trailing(&self, index: Index) -> u64 {
        let sizes = &self.snapshots.sizes;
        // A continuous backup reads the pieces of a staged transaction only after its commit, and the pieces
        // may be slightly larger than the databases. So allow a margin.
        let margin_bytes = if self.is_log_followed() { sizes.trailing_bytes_max() / 8 } else { 0 };
        let usual_bytes = sizes.trailing_bytes_max() + margin_bytes;
        let usual = self.entries_within(index, usual_bytes, self.options.snapshot_trailing);
        let cheap_bytes = sizes.cheap_log_bytes();
        let usual = usual.max(self.entries_within(index, cheap_bytes, cheap_bytes / PAGE_SIZE as u64));
        let unread = index.0.saturating_sub(self.slowest_reader().unwrap_or(index).0);
        usual.max(self.entries_within(index, sizes.reader_bytes_max(), unread))
    }

    /// Returns the index after which the slowest active follower or client needs the log.
    pub fn slowest_reader(&self) -> Option<Index> {
        let client = self.snapshots.clients.oldest().filter(|_| self.is_log_followed());
        client.into_iter().chain(self.slowest_follower()).min()
    }

    /// Returns the size in bytes of the entries after `after`, up to the settled index, that the log has.
    pub fn settled_bytes_after(&self, after: Index) -> u64 {
        self.log.size_between(after.max(Index(self.log.first_index().0 - 1)), self.settled_index())
    }

    /// Returns the index after which the slowest active follower needs the log. Followers whose next entry
    /// has already been dropped are ignored.
    fn slowest_follower(&self) -> Option<Index> {
        let StateData::Leader(leader) = &self.state else { return None };
        let at_work = leader.progress.values().filter(|progress| {
            let answers = self.now.0 < progress.last_contact.0 + self.options.election_timeout_ms;
            answers || progress.is_sending_snapshot
        });
        let positions = at_work.filter_map(|progress| {
            let matched = (progress.match_index > Index(0)).then_some(progress.match_index);
            progress.log_needed_after(self.now).or(matched)
        });
        positions.filter(|after| after.next() >= self.log.first_index()).min()
    }

    /// Returns how many entries, counted backwards from `last`, have payloads that together fit into
    /// `size_bytes`. The result is at most `count_max`.
    fn entries_within(&self, last: Index, size_bytes: u64, count_max: u64) -> u64 {
        let newer = (self.log.last_index().0 - last.0) as usize;
        let mut left = size_bytes;
        let mut count = 0;
        for size in self.log.payload_sizes().skip(newer) {
            if size > left || count == count_max {
                break;
            }
            left -= size;
            count += 1;
        }
        count
    }
}
