//! Rules for taking snapshots and for the entries that stay in the log (dissertation 5.1). Part of the core.
//!
//! By default, [`proportion`](super::proportion) decides when a snapshot is due and how much log stays.
//!
//! **A host that sets parameters gets them, in entries.** A snapshot writes all databases, however little has
//! changed. So after the threshold, the next snapshot waits until the log after the last one is as large as
//! the file of the last one, but only up to two limits: the size of that log, and its number of entries.
//!
//! **A follower that gets a snapshot needs the log after it**, which grows while the snapshot is sent. If
//! that log were dropped meanwhile, the follower would need another snapshot, and so on without end. So the
//! leader keeps the log until the follower has caught up, but only while the log is smaller than the snapshot
//! or than [`CATCH_UP_LOG_BYTES_MIN`]. Beyond that, a new snapshot is cheaper for the follower.

use super::error::StepError;
use super::options::{Options, TrailingStrategy};
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::proportion::{ClientPositions, Sizes};
use super::types::{Index, Term};
use super::{Raft, StateData};

/// Size of the log that a leader keeps in any case for a follower that gets a snapshot, in bytes. A larger
/// log is kept if the snapshot is larger.
const CATCH_UP_LOG_BYTES_MIN: u64 = 64 << 20;

/// The snapshot in progress, and the position from which the next one is counted.
#[derive(Debug, Clone, Default)]
pub struct SnapshotSchedule {
    in_progress: Option<(Index, Term)>,
    /// Index of the newest snapshot or of a later failed attempt. Counting from the attempt prevents a new
    /// attempt after every entry while the disk is full.
    last_attempt: Index,
    /// Size of the applied entries after `last_attempt`, in bytes.
    log_bytes: u64,
    /// Value of `log_bytes` at which the next snapshot is due.
    log_bytes_due: u64,
    /// Whether the next snapshot is taken as soon as it contains anything new, whatever it costs.
    is_urgent: bool,
    /// Entry with which a snapshot is due, even if it has nothing new.
    needed_through: Option<Index>,
    /// Whether the disk lacks space for more log.
    space_is_low: bool,
    sizes: Sizes,
    clients: ClientPositions,
    /// Number of entries that the disk keeps up to the index of the last attempt, unless it is the parameter.
    trailing_on_disk: Option<u64>,
}

impl SnapshotSchedule {
    /// Creates the schedule after a snapshot at `snapshot_index`. The next one is due when the log after it
    /// has `log_bytes_due` bytes.
    pub fn new(snapshot_index: Index, log_bytes_due: u64) -> SnapshotSchedule {
        SnapshotSchedule { last_attempt: snapshot_index, log_bytes_due, ..SnapshotSchedule::default() }
    }

    /// Whether a snapshot is being written.
    pub fn is_in_progress(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Whether the disk lacks space for more log, which only a snapshot can free.
    pub fn needs_space(&self) -> bool {
        self.space_is_low
    }

    /// Sets whether the disk lacks space for more log.
    pub fn set_space_low(&mut self, is_low: bool) {
        self.space_is_low = is_low;
    }

    /// Notes that a snapshot of this size was installed at `index`.
    pub fn restart_at(&mut self, index: Index, size_bytes: u64) {
        assert!(self.in_progress.is_none(), "a snapshot was installed while one was written");
        *self =
            SnapshotSchedule { space_is_low: self.space_is_low, ..SnapshotSchedule::new(index, size_bytes) };
    }

    /// Notes that this number of entries, of this size together, was applied.
    pub fn log_grew(&mut self, entries: u64, size_bytes: u64) {
        self.sizes.log_grew(entries, size_bytes);
        self.clients.log_grew(size_bytes);
        self.log_bytes = self.log_bytes.saturating_add(size_bytes);
    }
}

impl Raft {
    fn is_proportional(&self) -> bool {
        self.options.trailing_strategy == TrailingStrategy::Proportional
    }

    /// Whether the owner should pass [`Input::DataMeasured`](super::Input::DataMeasured).
    pub fn wants_data_size(&self) -> bool {
        self.is_proportional() && self.installation.is_none() && self.snapshots.sizes.is_outdated(self.now)
    }

    pub(super) fn data_measured(&mut self, size_bytes: u64, out: &mut Outputs) {
        self.snapshots.sizes.measured(self.now, size_bytes);
        self.take_snapshot_if_due(out);
    }

    /// Whether so many entries follow the snapshot that C dqlite would need long to start with them: about a
    /// millisecond for each.
    pub fn is_log_long(&self) -> bool {
        self.applied_index.0.saturating_sub(self.log.snapshot_index().0)
            > self.options.snapshot_distance_max()
    }

    pub(super) fn log_followed(&mut self, after: Index) {
        if !self.is_log_followed() {
            self.snapshots.clients = ClientPositions::default();
        }
        self.followed_at = Some(self.now);
        if after.0 >= self.log.first_index().0 - 1 {
            self.snapshots.clients.note(self.now, after);
        }
    }

    /// Whether enough entries were applied since the last snapshot for the next one.
    fn is_snapshot_due(&self) -> bool {
        let Options { snapshot_threshold, snapshot_log_bytes, .. } = &self.options;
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
        // With a threshold of 0, the same snapshot would be repeated without end.
        entries >= threshold.max(1) && (is_paid || is_long)
    }

    /// Requests a snapshot at the settled index if one is due.
    pub(super) fn take_snapshot_if_due(&mut self, out: &mut Outputs) {
        let index = self.settled_index();
        if !self.is_snapshot_due() || self.snapshots.in_progress.is_some() || self.persistence.has_failed() {
            return;
        }
        // A quorum of other servers may have committed entries that this disk has not stored yet. If the
        // snapshot were ahead of the log on disk, a crash would leave a gap between them.
        let ahead = self.persistence.persisted_index() < index && !self.has(RaftDefect::SnapshotAheadOfDisk);
        // While entries are read back and applied, they replace many pages. A snapshot would keep the old
        // pages in memory.
        let reads_back = self.is_catching_up() && self.applied_index < self.commit_index;
        if self.installation.is_some() || ahead || reads_back {
            return;
        }
        let term = self.log.term_at(index).expect("entries are dropped only once a snapshot contains them");
        // The snapshot contains the latest committed configuration. The one in effect may still be truncated
        // (dissertation 5.1).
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
        self.snapshots.is_urgent = false;
        self.snapshots.sizes.snapshot_began();
        self.snapshots.needed_through.take_if(|through| *through <= index);
        self.snapshots.trailing_on_disk = match self.is_proportional() {
            true => Some(self.proportional_trailing(index)),
            false => self.trailing_with_pieces(index),
        };
        out.push(Output::TakeSnapshot { index, term, configuration, configuration_index });
    }

    pub(super) fn snapshot_taken(
        &mut self,
        index: Index,
        size_bytes: u64,
        log_bytes_due: u64,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        let term = self.finish_snapshot(index)?;
        self.log.set_snapshot(index, term);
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

    /// Requests a snapshot as soon as possible, if it would contain more than the last one. A single new
    /// entry is enough: while the disk is full hardly any arrive, and the log that fills it can be removed
    /// only after a snapshot.
    pub(super) fn retry_snapshot(&mut self, out: &mut Outputs) {
        if self.snapshots.in_progress.is_none() {
            self.snapshots.last_attempt = self.log.snapshot_index();
            self.snapshots.is_urgent = true;
            self.take_snapshot_if_due(out);
        }
    }

    /// Requests a snapshot that contains the entry `through`, even if the last one does.
    pub(super) fn renew_snapshot(&mut self, through: Index, out: &mut Outputs) {
        if self.snapshots.in_progress.is_none() {
            self.snapshots.needed_through = Some(through.max(Index(1)));
            self.take_snapshot_if_due(out);
        }
    }

    /// Drops the entries that have left the disk.
    pub(super) fn log_removed(&mut self, through: Index) {
        self.log.drop_through(through.min(self.log.snapshot_index()));
    }

    /// Returns the index of the snapshot that is being written, if one is.
    pub fn snapshot_in_progress(&self) -> Option<Index> {
        self.snapshots.in_progress.map(|(index, _)| index)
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

    /// Returns the index after which the leader must keep the log, because a follower gets a snapshot or has
    /// just installed one. Followers for which another snapshot is cheaper do not count.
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

    /// Returns how many entries up to the snapshot's index stay in the log.
    fn trailing(&self, snapshot_size_bytes: u64) -> u64 {
        let Options { snapshot_threshold, snapshot_trailing, trailing_strategy, .. } = self.options;
        match trailing_strategy {
            _ if self.snapshots.trailing_on_disk.is_some() => self.trailing_on_disk(),
            TrailingStrategy::Static | TrailingStrategy::Proportional => snapshot_trailing,
            // Entries that are together smaller than the snapshot are cheaper to send than the snapshot.
            TrailingStrategy::Dynamic => {
                let fitting =
                    self.entries_within(self.log.last_index(), snapshot_size_bytes, snapshot_trailing);
                fitting.max(snapshot_threshold).min(snapshot_trailing)
            }
        }
    }

    /// Returns how many entries the disk must keep up to the index of the snapshot that was last requested.
    pub fn trailing_on_disk(&self) -> u64 {
        self.snapshots.trailing_on_disk.unwrap_or(self.options.snapshot_trailing)
    }

    /// Returns how many entries stay up to a snapshot at `index`, if it is the first with a staged commit.
    /// The host has counted transactions, so the pieces of one must not displace all others.
    fn trailing_with_pieces(&self, index: Index) -> Option<u64> {
        let previous = self.log.snapshot_index();
        let has_pieces = (previous.next()..=index).contains(&self.log.last_staged_commit());
        has_pieces.then(|| (index.0 - previous.0).saturating_add(self.options.snapshot_trailing))
    }

    /// Whether a follower at work or a client may still need the entry at `index`.
    pub fn may_be_read(&self, index: Index) -> bool {
        self.is_log_followed() || self.slowest_follower().is_some_and(|after| after < index)
    }

    /// Returns how many entries stay up to a snapshot at `index`, by the rules of
    /// [`proportion`](super::proportion).
    fn proportional_trailing(&self, index: Index) -> u64 {
        let sizes = &self.snapshots.sizes;
        // A backup reads the pieces of a transaction after its commit, and they may exceed the data a little.
        let margin_bytes = if self.is_log_followed() { sizes.trailing_bytes_max() / 8 } else { 0 };
        let usual_bytes = sizes.trailing_bytes_max() + margin_bytes;
        let usual = self.entries_within(index, usual_bytes, self.options.snapshot_trailing);
        let client = self.snapshots.clients.oldest().filter(|_| self.is_log_followed());
        let oldest = client.into_iter().chain(self.slowest_follower()).min().unwrap_or(index);
        let unread = index.0.saturating_sub(oldest.0);
        usual.max(self.entries_within(index, sizes.reader_bytes_max(), unread))
    }

    /// Returns the lowest index after which a follower at work needs the log, and can still get it.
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

    /// Returns how many of the entries from `last` backwards, at most `count_max`, have payloads of together
    /// at most `size_bytes`.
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
