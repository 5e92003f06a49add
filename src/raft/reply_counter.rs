//! Works out which request a reply belongs to, for followers that run [C dqlite] (Canonical's original C
//! implementation).
//!
//! A leader has many AppendEntries in flight, and must sometimes know which of them a reply refers to: for
//! example, whether a rejection was sent before or after the follower received a snapshot. A follower of this
//! library repeats a sequence number from the request. A C dqlite follower does not, so the leader keeps a
//! [`ReplyCounter`] in its [record of each follower](super::progress).
//!
//! Requests and replies stay in order on a connection, so counting both is enough as long as every request
//! gets a reply. But some requests get none. For example, C dqlite ignores a snapshot while it is writing a
//! snapshot of its own. The count is then too high, and the leader would wait for replies that never come.
//!
//! When too many replies are missing, the leader therefore sends a *marker*: an empty AppendEntries whose
//! previous index lies far beyond any real log, and is different for each marker. The follower must reject
//! the marker, and a rejection repeats the index. So the leader recognises that reply, and knows that every
//! later reply belongs to a request that was sent after the marker.
//!
//! For example, the leader counts six outstanding replies, sends a marker, and then sends one heartbeat. When
//! the rejection of the marker arrives, the six replies can no longer come. The leader resets the count to 1,
//! for the heartbeat.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::log::INDEX_MAX;
use super::types::Index;

/// Largest number of outstanding replies, up to and including the reply to a probe, that the leader waits
/// for. With more outstanding replies, the leader sends a marker.
const UNANSWERED_MAX: usize = 4;

/// Base of the marker indexes: the n-th marker has the index `MARKERS_BEGIN + n`. No real log reaches this
/// index, and C dqlite still accepts indexes of this size.
const MARKERS_BEGIN: Index = Index(INDEX_MAX.0 / 4);

/// Counts of the requests to one follower that have not been answered yet.
#[derive(Debug, Clone)]
pub struct ReplyCounter {
    /// Number of requests without a reply, snapshots included.
    unanswered: usize,
    /// Number of replies up to and including the first reply that belongs to the current probe; 0 once that
    /// reply has arrived. A probe is the leader's search for the index at which the two logs match.
    until_probe: usize,
    /// Number of replies up to and including the first reply to the snapshot or to a later request. `None`
    /// until the snapshot has been sent completely.
    until_after_snapshot: Option<usize>,
    /// Number of markers sent so far. The n-th marker has the index `MARKERS_BEGIN + n`.
    markers: u64,
    /// Number of requests sent since the newest marker.
    sent_since_marker: usize,
    /// Present if the follower seems to have lost entries. Holds the number of markers that were sent before
    /// the suspicion arose, and the last index that the follower had acknowledged.
    suspected_loss: Option<(u64, Index)>,
}

impl ReplyCounter {
    /// Creates a counter for a follower to which nothing has been sent yet.
    pub fn new() -> ReplyCounter {
        ReplyCounter {
            unanswered: 0,
            until_probe: 1,
            until_after_snapshot: None,
            markers: 0,
            sent_since_marker: 0,
            suspected_loss: None,
        }
    }

    /// Counts a request that was sent and that expects a reply.
    pub fn message_sent(&mut self) {
        self.unanswered += 1;
        self.sent_since_marker += 1;
    }

    /// Counts a reply, which belongs to the oldest outstanding request.
    pub fn answer_received(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.until_probe = self.until_probe.saturating_sub(1);
        if let Some(count) = &mut self.until_after_snapshot {
            *count = count.saturating_sub(1);
        }
    }

    /// Forgets the outstanding requests, because their connection has closed and no replies will come.
    pub fn connection_lost(&mut self) {
        self.unanswered = 0;
    }

    // ---- probes ----

    /// Starts a new probe. Only replies to requests that are sent from now on belong to this probe.
    pub fn probe_started(&mut self) {
        self.until_probe = self.unanswered + 1;
    }

    /// Whether the latest reply belongs to the current probe, and not to an earlier request.
    pub fn is_probe_answered(&self) -> bool {
        self.until_probe == 0
    }

    /// Whether so many replies are outstanding before the reply to the probe that some of them have probably
    /// been lost.
    pub fn has_lost_count(&self) -> bool {
        self.until_probe > UNANSWERED_MAX
    }

    // ---- snapshots ----

    /// Records that the leader has started to send a snapshot.
    pub fn snapshot_started(&mut self) {
        self.until_after_snapshot = None;
    }

    /// Counts a snapshot that has been sent completely as one request.
    pub fn snapshot_sent(&mut self) {
        self.message_sent();
        self.until_after_snapshot = Some(self.unanswered);
    }

    /// Whether the snapshot has been sent completely.
    pub fn is_snapshot_sent(&self) -> bool {
        self.until_after_snapshot.is_some()
    }

    /// Whether the latest reply belongs to the snapshot or to a request that was sent after the snapshot.
    pub fn has_reached_snapshot(&self) -> bool {
        self.until_after_snapshot == Some(0)
    }

    /// Records that the follower has ignored the snapshot, so that one reply fewer is outstanding.
    pub fn snapshot_ignored(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
    }

    // ---- markers ----

    /// Counts a marker that is about to be sent, and returns the `prev_index` for that marker.
    pub fn marker_sent(&mut self) -> Index {
        self.message_sent();
        self.sent_since_marker = 0;
        self.markers += 1;
        Index(MARKERS_BEGIN.0 + self.markers)
    }

    /// Whether a rejection at this index is the reply to a marker, and not to a real AppendEntries.
    pub fn is_marker(rejected: Index) -> bool {
        rejected > MARKERS_BEGIN
    }

    /// Whether a rejection at this index is the reply to the newest marker.
    pub fn is_newest_marker(&self, rejected: Index) -> bool {
        rejected.0.checked_sub(MARKERS_BEGIN.0) == Some(self.markers)
    }

    /// Resets the count after the reply to the newest marker: only the requests sent after that marker are
    /// still outstanding.
    pub fn newest_marker_answered(&mut self) {
        self.unanswered = self.sent_since_marker;
    }

    // ---- lost entries ----

    /// Whether the follower seems to have lost entries, so that a marker is needed to find out.
    pub fn suspects_loss(&self) -> bool {
        self.suspected_loss.is_some()
    }

    /// Whether a rejection at the index `rejected` proves that the follower has lost entries. The follower
    /// had acknowledged entries up to `match_index`, and the rejection says that its log ends at
    /// `last_index`.
    ///
    /// A rejection at or below `match_index` may be an old reply, so it only raises a suspicion. The proof is
    /// the reply to a marker that was sent after the suspicion arose, if the follower's log then still ends
    /// before the acknowledged index. Replies to markers that this counter never counted are ignored: those
    /// markers were sent before the follower was removed from the cluster and added again.
    pub fn proves_loss(&mut self, rejected: Index, last_index: Index, match_index: Index) -> bool {
        if rejected <= match_index && last_index < match_index {
            self.suspected_loss.get_or_insert((self.markers, match_index));
        }
        let marker = rejected.0.saturating_sub(MARKERS_BEGIN.0);
        let newest = self.markers;
        let checked = self.suspected_loss.take_if(|(before, _)| marker > *before && marker <= newest);
        checked.is_some_and(|(_, acknowledged)| last_index < acknowledged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_is_answered_after_all_messages_before_it() {
        let mut answers = ReplyCounter::new();
        (0..2).for_each(|_| answers.message_sent());
        answers.probe_started();
        answers.message_sent();
        (0..2).for_each(|_| answers.answer_received());
        assert!(!answers.is_probe_answered());
        answers.answer_received();
        assert!(answers.is_probe_answered());
    }

    #[test]
    fn the_newest_marker_tells_which_messages_are_unanswered() {
        let mut answers = ReplyCounter::new();
        (0..9).for_each(|_| answers.message_sent());
        answers.probe_started();
        assert!(answers.has_lost_count());
        let old = answers.marker_sent();
        let newest = answers.marker_sent();
        answers.message_sent();
        answers.answer_received();
        assert!(ReplyCounter::is_marker(old) && !answers.is_newest_marker(old));
        assert!(answers.is_newest_marker(newest));
        answers.newest_marker_answered();
        answers.probe_started();
        assert!(!answers.has_lost_count());
        (0..2).for_each(|_| answers.answer_received());
        assert!(answers.is_probe_answered(), "one message was sent since the marker");
    }

    #[test]
    fn a_loss_is_proven_only_by_a_marker_sent_after_the_first_refusal() {
        let lost = |last_index| {
            let mut answers = ReplyCounter::new();
            let before = answers.marker_sent();
            assert!(!answers.proves_loss(Index(5), Index(2), Index(7)));
            assert!(answers.suspects_loss());
            assert!(!answers.proves_loss(before, Index(2), Index(7)), "it was sent before the refusal");
            let marker = answers.marker_sent();
            answers.proves_loss(marker, Index(last_index), Index(7))
        };
        assert!(lost(2));
        assert!(!lost(7), "the refusal was an old one");
        let mut added_again = ReplyCounter::new();
        assert!(!added_again.proves_loss(Index(5), Index(2), Index(7)));
        assert!(!added_again.proves_loss(Index(MARKERS_BEGIN.0 + 8), Index(2), Index(7)));
    }

    #[test]
    fn answers_to_the_messages_of_a_lost_connection_are_not_awaited() {
        let mut answers = ReplyCounter::new();
        answers.message_sent();
        answers.connection_lost();
        answers.probe_started();
        answers.message_sent();
        answers.answer_received();
        assert!(answers.is_probe_answered());
    }

    #[test]
    fn answers_after_one_snapshot_say_nothing_about_the_next() {
        let mut answers = ReplyCounter::new();
        answers.snapshot_sent();
        answers.answer_received();
        assert!(answers.is_snapshot_sent() && answers.has_reached_snapshot());
        answers.snapshot_started();
        assert!(!answers.is_snapshot_sent() && !answers.has_reached_snapshot());
    }

    #[test]
    fn no_loss_is_suspected_of_a_server_that_may_have_all_that_it_acknowledged() {
        for (rejected, last_index) in [(7, 7), (5, 9), (8, 7)] {
            let mut answers = ReplyCounter::new();
            assert!(!answers.proves_loss(Index(rejected), Index(last_index), Index(7)));
            assert!(!answers.suspects_loss(), "refused at {rejected} with a log up to {last_index}");
        }
    }
}
