//! Tracks, on the leader, how much of the log one follower has and what may be sent to that follower next.
//!
//! A leader does not know at first where a follower's log stops matching its own. Sending many entries to the
//! wrong position wastes bandwidth, but waiting for each reply limits throughput. So besides Raft's nextIndex
//! and matchIndex (figure 3.1 of the Raft dissertation), [`FollowerProgress`] keeps each follower in one of
//! three modes:
//!
//! * In `Probe` mode, the leader sends one message at a time to find the index at which the logs match.
//! * In `Pipeline` mode, the logs match, and the leader streams entries without waiting for replies, up to a
//!   limit on unacknowledged data (section 10.2.1).
//! * In `Snapshot` mode, the entries that the follower needs are no longer in the leader's log, and a
//!   snapshot is under way.
//!
//! ```text
//! Probe              ---- the follower accepts a message ------------------------> Pipeline
//! Pipeline           ---- the follower rejects a message, or is disconnected ----> Probe
//! Probe or Pipeline  ---- the follower needs entries that the log has dropped ---> Snapshot
//! Snapshot           ---- the follower has installed the snapshot ---------------> Pipeline
//! Snapshot           ---- the snapshot fails, is ignored, or times out ----------> Probe
//! ```
//!
//! For example, a new leader whose log ends at 100 probes S2 with an AppendEntries after index 100. S2
//! rejects the message, and hints that its log ends at 90. The leader probes after index 90, S2 accepts, and
//! the leader switches to `Pipeline`.
//!
//! # Failed snapshots
//!
//! A follower that runs [C dqlite], Canonical's original C implementation, silently ignores a snapshot that
//! arrives while it is writing a snapshot of its own. The leader detects this from the next AppendEntries,
//! which reaches the follower after the snapshot. A follower that has installed the snapshot accepts that
//! message, so a rejection shows that the snapshot was ignored. [`ReplyCounter`] works out which message a
//! rejection belongs to.
//!
//! After a failed snapshot, the leader pauses before it sends another. For example, if the failed attempt
//! took 10 s, the leader pauses for 10 s. So a follower spends at most half of its time receiving snapshots
//! in vain. A follower without disk space refuses a snapshot at once, which would make that pause very short.
//! So the pause also has a minimum, which doubles with each failure.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::difference::Differences;
use super::log::RaftLog;
use super::reply_counter::ReplyCounter;
use super::round_marker::RoundMarkers;
use super::types::{Entry, Index, Stamp, Term, Time};
use crate::config::{INFLIGHT_MESSAGES_MAX, INSTALL_SNAPSHOT_TIMEOUT_MS, LEASE_MS_MAX};
use std::collections::VecDeque;

/// Number of unacknowledged bytes at which the leader stops sending further entries to a follower.
const INFLIGHT_BYTES_MAX: usize = 8 << 20;
/// Number of consecutive failures to read entries from the leader's disk after which a follower gets the
/// snapshot instead. The delay between the attempts doubles each time, up to 16 heartbeat intervals.
const READ_BACK_ATTEMPTS_MAX: u32 = 4;
/// Number of times that the minimum delay between two snapshots for one follower doubles after failures. With
/// the default heartbeat interval, the delay grows to 16 seconds.
const SNAPSHOT_DOUBLINGS_MAX: u32 = 5;
/// Time without any contact, in milliseconds, after which the leader stops keeping log entries for a follower
/// that was sent a snapshot. That log can grow as large as the snapshot, and the leader's next start would
/// have to load it.
const CATCH_UP_SILENCE_MS_MAX: u64 = 60_000;

/// How the leader currently sends entries to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationMode {
    /// The leader only guesses at which index the logs match, and sends one message at a time until a message
    /// is accepted.
    Probe {
        /// Whether a message has been sent whose reply has not arrived yet.
        waiting: bool,
    },
    /// The logs match. The leader sends messages without waiting for replies, up to a limit on unacknowledged
    /// messages and bytes.
    Pipeline,
    /// The leader is sending a snapshot, or the follower is installing that snapshot.
    Snapshot {
        /// Last index of the snapshot.
        index: Index,
        /// Time at which the leader started to send the snapshot.
        since: Time,
    },
}

/// AppendEntries with entries that the follower has not acknowledged yet.
#[derive(Debug, Clone)]
struct Inflight {
    last_index: Index,
    size: usize,
}

/// The leader's record of one other server: the state of its log, its capabilities, and the messages in
/// flight.
#[derive(Debug, Clone)]
pub struct FollowerProgress {
    /// How entries are currently sent to the follower.
    pub mode: ReplicationMode,
    /// Index of the next entry to send (nextIndex).
    pub next_index: Index,
    /// Highest index up to which the follower is known to store the same log as the leader (matchIndex).
    pub match_index: Index,
    /// Time at which the last message was sent; `None` before the first message.
    pub last_send: Option<Time>,
    /// Whether the follower has replied, or has accepted a part of a long message, since the leader's last
    /// quorum check.
    pub is_active: bool,
    /// Number of quorum checks since the follower's last reply. The leader makes one check in each election
    /// timeout.
    pub checks_since_answer: u32,
    /// Newest stamp that the follower has repeated in a reply.
    pub answered_stamp: Stamp,
    /// Lease that the follower promised together with `answered_stamp`, in milliseconds.
    pub promise_ms: u64,
    /// Whether the follower's replies carry no stamps, as with C dqlite. The leader then counts replies
    /// instead.
    pub lacks_stamps: bool,
    /// Whether the follower can apply staged transactions; `None` until a reply shows that.
    pub has_staging: Option<bool>,
    /// Whether the follower has asked the leader to avoid staging.
    pub avoids_staging: bool,
    /// Whether the follower's disk is full except for its reserve of log space.
    pub is_space_low: bool,
    /// Whether the follower takes part in quick failover, and so wants fast heartbeats; `None` before its
    /// first reply.
    pub has_quick_failover: Option<bool>,
    answers: ReplyCounter,
    /// State of the round markers, which replace stamps in confirming reads if the follower runs C dqlite.
    pub round_markers: RoundMarkers,
    /// Newest stamp that the leader had issued when `match_index` last rose. A message with a later stamp was
    /// sent after that acknowledgement.
    match_stamp: Stamp,
    /// Newest stamp that the leader had issued when it detected that the follower has lost entries. A reply
    /// with this stamp or an older one may have been sent before the loss.
    loss_stamp: Stamp,
    /// Whether the follower reports that it may have forgotten votes or acknowledged entries; see
    /// [`amnesia`](super::amnesia).
    pub has_amnesia: bool,
    /// Earliest time at which the leader tells the follower again that the follower has lost entries. Present
    /// until the follower's replies show that it knows of the loss.
    pub loss_notice_due: Option<Time>,
    /// Time at which the leader last replied to the follower's request for the end of the log.
    pub log_end_sent_at: Option<Time>,
    /// Lowest last index among the messages of the current probe; `None` before the first such message.
    probe_end: Option<Index>,
    /// Time before which no further snapshot is sent.
    next_snapshot: Time,
    /// Number of snapshots that have failed since the follower last accepted entries or a snapshot.
    pub failed_snapshots: u32,
    /// Index of the last snapshot that was sent, and the time at which sending started. Cleared once the
    /// follower has caught up with the log after that snapshot.
    sent_snapshot: Option<(Index, Time)>,
    /// Whether the leader is still transmitting a snapshot to the follower.
    pub is_sending_snapshot: bool,
    /// Time of the last sign that the follower is receiving or installing the current snapshot; `None` before
    /// the first sign.
    pub snapshot_advanced_at: Option<Time>,
    /// State of catch-up by difference, in which the follower gets only the pages that it lacks.
    pub differences: Differences,
    /// Time of the follower's last reply, or of the last sign that the follower is accepting a long message.
    pub last_contact: Time,
    /// Time of the last sign that the follower is accepting a long message.
    pub last_flow: Time,
    /// Whether the follower has replied since its connection was last lost.
    pub is_connected: bool,
    /// Whether the follower's last reply said that it is [loading](super::Raft::is_loading).
    pub is_loading: bool,
    /// Entries from `next_index` on that were read from the leader's disk for this follower.
    fetched: Vec<Entry>,
    /// Number of consecutive failures to read entries from the disk for this follower.
    failed_reads: u32,
    /// Time before which no further attempt is made to read entries from the disk.
    next_read: Time,
    inflight: VecDeque<Inflight>,
    inflight_size: usize,
}

impl FollowerProgress {
    /// Creates the record of a follower whose log is unknown. The first probe is at `last_index`, the end of
    /// the leader's log.
    pub fn new(last_index: Index) -> FollowerProgress {
        FollowerProgress {
            mode: ReplicationMode::Probe { waiting: false },
            next_index: last_index.next(),
            match_index: Index(0),
            last_send: None,
            is_active: false,
            checks_since_answer: 0,
            answered_stamp: Stamp(0),
            promise_ms: 0,
            lacks_stamps: false,
            has_staging: None,
            avoids_staging: false,
            is_space_low: false,
            has_quick_failover: None,
            answers: ReplyCounter::new(),
            round_markers: RoundMarkers::default(),
            match_stamp: Stamp(0),
            loss_stamp: Stamp(0),
            has_amnesia: false,
            loss_notice_due: None,
            log_end_sent_at: None,
            probe_end: None,
            next_snapshot: Time(0),
            failed_snapshots: 0,
            sent_snapshot: None,
            is_sending_snapshot: false,
            snapshot_advanced_at: None,
            differences: Differences::default(),
            last_contact: Time(0),
            last_flow: Time(0),
            is_connected: false,
            is_loading: false,
            fetched: Vec::new(),
            failed_reads: 0,
            next_read: Time(0),
            inflight: VecDeque::new(),
            inflight_size: 0,
        }
    }

    /// Returns the heartbeat interval for this follower, given the leader's own setting `own_ms`. A promise
    /// below `LEASE_MS_MAX` reveals a short election timeout, of which the promise is a quarter. Such a
    /// follower gets more frequent heartbeats, because it would otherwise campaign between two heartbeats.
    pub fn heartbeat_ms(&self, own_ms: u64) -> u64 {
        if (1..LEASE_MS_MAX).contains(&self.promise_ms) { own_ms.min(2 * self.promise_ms) } else { own_ms }
    }

    /// Whether entries may be sent now, without waiting for the next heartbeat.
    pub fn may_send(&self) -> bool {
        match self.mode {
            ReplicationMode::Probe { waiting } => !waiting,
            ReplicationMode::Pipeline => {
                self.inflight_size < INFLIGHT_BYTES_MAX && self.inflight.len() < INFLIGHT_MESSAGES_MAX
            }
            ReplicationMode::Snapshot { .. } => false,
        }
    }

    /// Whether the follower lacks the staged commit at this index and could not apply that entry, so that it
    /// needs a snapshot instead.
    pub fn must_skip(&self, staged_commit: Index) -> bool {
        self.has_staging == Some(false) && self.next_index <= staged_commit
    }

    /// Returns `prev_index` and `prev_term` for the next AppendEntries. Returns `None` if the follower needs
    /// a snapshot, because the next entries have been dropped from the log, cannot be read from disk, or
    /// include a staged commit that the follower cannot apply.
    pub fn prev_in(&self, log: &RaftLog) -> Option<(Index, Term)> {
        let next = self.next_index;
        let is_unreadable =
            self.has_read_back_failed() && log.is_evicted(next) && next <= log.snapshot_index();
        if next < log.first_index() || is_unreadable || self.must_skip(log.last_staged_commit()) {
            return None;
        }
        let index = Index(next.0 - 1);
        log.term_at(index).map(|term| (index, term))
    }

    // ---- messages sent ----

    /// Records a heartbeat whose `prev_index` is `last_index`, the end of the leader's log. A heartbeat that
    /// is sent while a probe is waiting (`is_beside_probe`) does not postpone the repetition of that probe.
    /// Otherwise a steady stream of heartbeats for reads could postpone the probe for ever.
    pub fn heartbeat_sent(&mut self, now: Time, last_index: Index, is_beside_probe: bool) {
        self.message_sent(if is_beside_probe { self.last_send.unwrap_or(now) } else { now });
        if matches!(self.mode, ReplicationMode::Probe { .. }) {
            self.extend_probe(last_index);
        }
    }

    /// Records an AppendEntries that starts at `next_index`. Its entries end at `last_index` and take `size`
    /// bytes; `size` is 0 if the message has no entries.
    pub fn append_sent(&mut self, now: Time, last_index: Index, size: usize) {
        self.message_sent(now);
        match &mut self.mode {
            ReplicationMode::Probe { .. } => self.extend_probe(last_index),
            ReplicationMode::Pipeline if size > 0 => {
                assert!(
                    last_index >= self.next_index,
                    "sent up to {last_index}, next is {}",
                    self.next_index
                );
                self.move_to(last_index.next());
                self.inflight.push_back(Inflight { last_index, size });
                self.inflight_size += size;
            }
            ReplicationMode::Pipeline | ReplicationMode::Snapshot { .. } => {}
        }
    }

    /// Records a message to which the follower will reply.
    pub fn message_sent(&mut self, now: Time) {
        self.last_send = Some(now);
        self.answers.message_sent();
    }

    fn extend_probe(&mut self, last_index: Index) {
        self.mode = ReplicationMode::Probe { waiting: true };
        self.probe_end = Some(self.probe_end.map_or(last_index, |end| end.min(last_index)));
    }

    /// Whether the leader must send a marker before it can interpret the replies of this C dqlite follower;
    /// see [`ReplyCounter`].
    pub fn needs_marker(&self) -> bool {
        let is_uncertain =
            matches!(self.mode, ReplicationMode::Probe { .. }) && self.answers.has_lost_count();
        is_uncertain || self.answers.suspects_loss()
    }

    /// Records a marker that is about to be sent, and returns the `prev_index` for that marker.
    pub fn marker_sent(&mut self, now: Time) -> Index {
        self.last_send = Some(now);
        self.answers.marker_sent()
    }

    /// Returns the `prev_index` of a round marker for the read round `round`, if one is due, and records that
    /// marker as sent; see [`round_marker`](super::round_marker).
    ///
    /// A round marker does not replace a heartbeat, because the follower rejects the marker and so learns of
    /// no commit. Markers are sent only in `Pipeline` mode. In the other modes the leader is interpreting the
    /// order of replies, so the marker waits until that mode ends.
    pub fn round_marker(&mut self, term: Term, round: Stamp, now: Time, heartbeat_ms: u64) -> Option<Index> {
        if self.mode != ReplicationMode::Pipeline {
            return None;
        }
        let index = self.round_markers.next(term, round, now, heartbeat_ms)?;
        self.answers.message_sent();
        Some(index)
    }

    /// Whether a snapshot may be sent now: the follower is replying, no snapshot is under way, and the delay
    /// after a failed snapshot has passed.
    pub fn may_send_snapshot(&self, now: Time) -> bool {
        self.is_active && now >= self.next_snapshot && !matches!(self.mode, ReplicationMode::Snapshot { .. })
    }

    /// Enters `Snapshot` mode, because a snapshot that ends at `index` is about to be sent.
    pub fn snapshot_started(&mut self, now: Time, index: Index) {
        self.forget_fetched();
        self.failed_reads = 0;
        self.answers.snapshot_started();
        self.sent_snapshot = Some((index, now));
        self.is_sending_snapshot = true;
        self.snapshot_advanced_at = None;
        self.set_mode(ReplicationMode::Snapshot { index, since: now });
    }

    /// Returns the index after which the leader should keep its log, if this follower was sent a snapshot and
    /// has not caught up yet. Returns `None` for a follower that has been silent for too long, because it may
    /// never return.
    pub fn log_needed_after(&self, now: Time) -> Option<Index> {
        let is_silent = !self.is_sending_snapshot && now.0 >= self.last_contact.0 + CATCH_UP_SILENCE_MS_MAX;
        if is_silent { None } else { self.sent_snapshot.map(|(sent, _)| sent.max(self.match_index)) }
    }

    /// Returns the time at which the leader started to send the last snapshot, unless the follower has
    /// confirmed that snapshot.
    pub fn unconfirmed_snapshot_since(&self) -> Option<Time> {
        let (index, since) = self.sent_snapshot?;
        (self.match_index < index).then_some(since)
    }

    /// Stops keeping the log for a follower that was sent a snapshot, if the follower has both that snapshot
    /// and the log up to `index`.
    pub fn caught_up_with(&mut self, index: Index) {
        if self.sent_snapshot.is_some_and(|(sent, _)| self.match_index >= index.max(sent)) {
            self.sent_snapshot = None;
        }
    }

    /// Records that the snapshot has been transmitted completely.
    pub fn snapshot_sent(&mut self) {
        if let ReplicationMode::Snapshot { .. } = self.mode {
            self.answers.snapshot_sent();
        }
    }

    /// Records that the snapshot was not transmitted completely, and delays the next snapshot. The delay also
    /// applies if the attempt took so long that the leader has already left `Snapshot` mode.
    pub fn snapshot_failed(&mut self, now: Time, heartbeat_ms: u64) {
        match (self.mode, self.sent_snapshot) {
            (ReplicationMode::Snapshot { .. }, _) => self.connection_lost(now, heartbeat_ms),
            (_, Some((sent, since))) if self.match_index < sent => {
                self.delay_next_snapshot(now, heartbeat_ms, since);
            }
            _ => {}
        }
    }

    // ---- replies ----

    /// Returns the newest stamp for which this follower has confirmed the leadership, by repeating the stamp
    /// or by rejecting a round marker.
    pub fn confirmed_stamp(&self) -> Stamp {
        self.answered_stamp.max(self.round_markers.answered())
    }

    /// Records a stamp that the follower has repeated, together with the follower's promise. A late reply
    /// with an older stamp is ignored. Its promise need not hold for the newer stamp, because the follower
    /// may have restarted with another setting.
    pub fn stamp_returned(&mut self, stamp: Stamp, promise_ms: u64) {
        if stamp >= self.answered_stamp {
            self.answered_stamp = stamp;
            self.promise_ms = promise_ms;
        }
    }

    /// Records that a reply has arrived, whether a success or a rejection.
    pub fn answer_received(&mut self) {
        self.is_active = true;
        self.is_connected = true;
        self.checks_since_answer = 0;
        self.answers.answer_received();
    }

    /// Handles a rejection if it is the reply to a marker, and returns whether it is. The reply to the newest
    /// marker resets the count of outstanding replies and restarts the probe.
    pub fn marker_refused(&mut self, rejected: Index) -> bool {
        if !ReplyCounter::is_marker(rejected) {
            return false;
        }
        if self.answers.is_newest_marker(rejected) && self.needs_marker() {
            self.answers.newest_marker_answered();
            self.probe_from(self.next_index);
        }
        true
    }

    /// Handles a successful reply of a C dqlite follower, and returns whether `match_index` rose.
    ///
    /// C dqlite reports the end of its whole log in `last_index`, which may include stale entries of an
    /// earlier leader. The logs certainly match up to the end of the message that is answered. The follower's
    /// later entries match too if that message reached the entries of the leader's own term, which start at
    /// `term_start`, because no entries of another leader can follow those. Otherwise the later entries do
    /// not count. Until that point the leader sends one message at a time, so that it knows which message
    /// each reply belongs to.
    pub fn succeeded_with_tail(&mut self, last_index: Index, term_start: Index) -> bool {
        let end = match self.mode {
            ReplicationMode::Pipeline => return self.succeeded(last_index),
            ReplicationMode::Snapshot { index, .. } if last_index < index => return false,
            ReplicationMode::Snapshot { index, .. } => index,
            ReplicationMode::Probe { .. } if !self.answers.is_probe_answered() => return false,
            ReplicationMode::Probe { .. } => self.probe_end.unwrap_or(Index(0)),
        };
        if self.match_index.max(end) >= term_start {
            return self.succeeded(last_index);
        }
        let end = end.min(last_index);
        let has_risen = end > self.match_index;
        self.match_index = self.match_index.max(end);
        self.probe_from(self.match_index.next());
        // If nothing new matched, the probe had no entries. The next probe then waits for the next heartbeat,
        // because sending it at once would repeat this exchange endlessly.
        self.mode = ReplicationMode::Probe { waiting: !has_risen };
        has_risen
    }

    /// Handles a successful reply, which says that the logs match up to `last_index`. Returns whether
    /// `match_index` rose.
    pub fn succeeded(&mut self, last_index: Index) -> bool {
        while self.inflight.front().is_some_and(|message| message.last_index <= last_index) {
            let message = self.inflight.pop_front().expect("front() has just returned it");
            self.inflight_size -= message.size;
        }
        let has_risen = last_index > self.match_index;
        self.match_index = self.match_index.max(last_index);
        self.move_to(self.next_index.max(self.match_index.next()));
        match self.mode {
            ReplicationMode::Snapshot { index, .. } if self.match_index < index => {}
            // A success at index 0 proves nothing, because all logs match there. Such a reply is no reason to
            // resend the entries either: the follower may still be writing them.
            ReplicationMode::Probe { .. } | ReplicationMode::Snapshot { .. }
                if self.match_index > Index(0) =>
            {
                self.failed_snapshots = 0;
                self.set_mode(ReplicationMode::Pipeline);
            }
            ReplicationMode::Probe { .. } | ReplicationMode::Snapshot { .. } | ReplicationMode::Pipeline => {}
        }
        has_risen
    }

    /// Handles the rejection of the message whose `prev_index` was `rejected`. `hint` is an index at which
    /// the follower thinks that the logs may match.
    pub fn rejected(&mut self, now: Time, heartbeat_ms: u64, rejected: Index, hint: Index) {
        let lower = Index(hint.0.saturating_add(1)).min(rejected).max(self.match_index.next());
        match self.mode {
            // Ignore the reply to a message that was sent before the current probe.
            ReplicationMode::Probe { .. } if rejected.next() != self.next_index => {}
            ReplicationMode::Pipeline if rejected <= self.match_index => {}
            // Either the snapshot itself was rejected, or a later message was rejected by a follower that
            // still has a log. A C dqlite follower has no log while it installs a snapshot, so this follower
            // has ignored the snapshot.
            ReplicationMode::Snapshot { index, since }
                if self.answers.has_reached_snapshot() && (rejected == index || hint > Index(0)) =>
            {
                if rejected != index {
                    self.answers.snapshot_ignored();
                }
                self.delay_next_snapshot(now, heartbeat_ms, since);
                self.probe_from(self.match_index.next());
            }
            ReplicationMode::Snapshot { .. } => {}
            ReplicationMode::Probe { .. } | ReplicationMode::Pipeline => self.probe_from(lower),
        }
    }

    /// Delays the next snapshot after a failed snapshot whose transmission started at `since`.
    fn delay_next_snapshot(&mut self, now: Time, heartbeat_ms: u64, since: Time) {
        let least_ms = heartbeat_ms.saturating_mul(1 << self.failed_snapshots.min(SNAPSHOT_DOUBLINGS_MAX));
        let delay_ms = (now.0 - since.0).max(least_ms).min(INSTALL_SNAPSHOT_TIMEOUT_MS);
        self.next_snapshot = Time(now.0 + delay_ms);
        self.failed_snapshots = self.failed_snapshots.saturating_add(1);
    }

    /// Handles a closed connection, and the loss of the messages on that connection. If a snapshot was under
    /// way, the next snapshot is delayed, because a follower without space for a snapshot closes the
    /// connection.
    pub fn connection_lost(&mut self, now: Time, heartbeat_ms: u64) {
        self.is_connected = false;
        if let ReplicationMode::Snapshot { since, .. } = self.mode {
            self.delay_next_snapshot(now, heartbeat_ms, since);
        }
        self.messages_lost();
    }

    /// Returns to `Probe` mode because messages may have been lost. The probe is sent with the next
    /// heartbeat.
    pub fn messages_lost(&mut self) {
        let next_index = match self.mode {
            // If the snapshot did arrive, the follower's log continues after the snapshot.
            ReplicationMode::Snapshot { index, .. } => index.max(self.match_index).next(),
            ReplicationMode::Pipeline => self.match_index.next(),
            // Keep the current guess. A follower that has not replied to this leader yet has a `match_index`
            // of 0, and probing from there would send it the whole log or a snapshot.
            ReplicationMode::Probe { .. } => self.next_index,
        };
        // The follower may come back with C dqlite, so it must announce support for staging again.
        if self.has_staging == Some(true) {
            self.has_staging = None;
        }
        self.answers.connection_lost();
        self.round_markers.messages_lost();
        self.forget_fetched();
        self.probe_from(next_index);
        self.mode = ReplicationMode::Probe { waiting: true };
    }

    // ---- servers that lost entries ----

    /// Records that `match_index` has risen at a time when `newest` was the newest stamp that the leader had
    /// issued.
    pub fn match_index_rose(&mut self, newest: Stamp) {
        self.match_stamp = newest;
    }

    /// Whether a rejection proves that the follower has lost entries that it had acknowledged. `stamp` is the
    /// stamp of the rejected message, or `None` for a C dqlite follower. The follower reports that its log
    /// ends at `last_index`.
    pub fn proves_loss(&mut self, rejected: Index, last_index: Index, stamp: Option<Stamp>) -> bool {
        match stamp {
            // The rejected message was sent after the acknowledgement, and refers to an index at which the
            // logs matched then.
            Some(stamp) => rejected <= self.match_index && stamp > self.match_stamp,
            None => self.answers.proves_loss(rejected, last_index, self.match_index),
        }
    }

    /// Resets the record of a follower that has lost entries, so that nothing it has acknowledged counts as
    /// stored any more. The logs may still match at `last_index`, where the follower's log ends now, so the
    /// probe starts there. Replies to messages up to the stamp `newest`, the newest stamp issued so far, are
    /// ignored from now on.
    pub fn log_lost(&mut self, newest: Stamp, last_index: Index) {
        self.match_index = Index(0);
        self.match_stamp = newest;
        self.loss_stamp = newest;
        self.probe_from(Index(last_index.0.saturating_add(1)).min(self.next_index));
    }

    /// Whether a successful reply may have been sent before the follower lost its log, and so must be
    /// ignored. The reply to a snapshot has no stamp that could show its age. In that case this function
    /// starts a probe after the snapshot, which verifies the reply.
    pub fn may_precede_loss(&mut self, stamp: Stamp, last_index: Index, newest: Stamp) -> bool {
        if self.loss_stamp == Stamp(0) || stamp > self.loss_stamp {
            return false;
        }
        let ReplicationMode::Snapshot { index, .. } = self.mode else { return true };
        if self.answers.is_snapshot_sent() && last_index >= index {
            self.probe_from(index.next());
            // The follower probably has the snapshot, so rejections of earlier messages must not count as
            // proof of another loss.
            self.match_index_rose(newest);
        }
        true
    }

    // ---- entries read back from the disk ----

    /// Whether the leader may read entries from its disk for this follower: the follower is replying, and the
    /// delay after a failed read has passed.
    pub fn may_read(&self, now: Time) -> bool {
        self.is_active && now >= self.next_read
    }

    /// Whether reading entries from the disk has failed so often that the follower gets a snapshot instead.
    pub fn has_read_back_failed(&self) -> bool {
        self.failed_reads >= READ_BACK_ATTEMPTS_MAX
    }

    /// Stores entries that were read from the disk, starting at index `first`, if they are still the next
    /// entries to send.
    pub fn fetch(&mut self, first: Index, entries: Vec<Entry>) {
        self.failed_reads = 0;
        if first == self.next_index && !matches!(self.mode, ReplicationMode::Snapshot { .. }) {
            self.fetched = entries;
        }
    }

    /// Records a failed attempt to read entries from the disk. The delay before the next attempt doubles each
    /// time, up to 16 heartbeat intervals.
    pub fn fail_to_fetch(&mut self, now: Time, heartbeat_ms: u64) {
        self.failed_reads = self.failed_reads.saturating_add(1);
        self.next_read = Time(now.0 + (heartbeat_ms << self.failed_reads.min(4)));
    }

    /// Returns the entries from `next_index` on that were read from the disk; empty if there are none.
    pub fn fetched(&self) -> &[Entry] {
        &self.fetched
    }

    /// Frees the entries that were read from the disk.
    pub fn forget_fetched(&mut self) {
        self.fetched = Vec::new();
    }

    // ---- transitions ----

    fn probe_from(&mut self, next_index: Index) {
        self.move_to(next_index);
        self.answers.probe_started();
        self.probe_end = None;
        self.set_mode(ReplicationMode::Probe { waiting: false });
    }

    fn move_to(&mut self, next_index: Index) {
        if next_index != self.next_index {
            self.forget_fetched();
        }
        self.next_index = next_index;
    }

    fn set_mode(&mut self, mode: ReplicationMode) {
        self.mode = mode;
        self.inflight.clear();
        self.inflight_size = 0;
    }
}

#[cfg(test)]
#[path = "progress_test.rs"]
mod tests;
