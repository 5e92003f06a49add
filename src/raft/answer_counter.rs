//! Matches the answers of a C server with the messages that they answer. Owned by
//! [`Progress`](super::progress).
//!
//! Servers of this library return the [`Stamp`](super::types::Stamp) of the message that they answer; C
//! servers do not. Messages and answers of a connection stay in order, so counting is enough as long as every
//! message is answered. Some are not: C ignores a snapshot while it writes one of its own, for example. When
//! too many answers are missing, the leader sends a *marker*: an AppendEntries at an index far beyond any
//! log. The follower refuses it, and the refusal returns the index. Every later answer belongs to a message
//! that was sent after the marker.

use super::log::INDEX_MAX;
use super::types::Index;

/// Missing answers up to and including a probe's own, above which a marker is sent.
const UNANSWERED_MAX: usize = 4;

/// Index of the first marker less 1. No log reaches it, and C servers accept indexes of this size.
const MARKERS_BEGIN: Index = Index(INDEX_MAX.0 / 4);

/// Counts of the messages to one server that are not answered yet.
#[derive(Debug, Clone)]
pub struct AnswerCounter {
    /// Messages without an answer, snapshots included.
    unanswered: usize,
    /// Answers until the first one to a message of the current probe; 0 once that has arrived.
    until_probe: usize,
    /// Answers until the first one to a message after the snapshot. `None` until all of the snapshot is
    /// sent.
    until_after_snapshot: Option<usize>,
    /// Markers sent. The n-th one has the index `MARKERS_BEGIN + n`.
    markers: u64,
    /// Messages sent since the newest marker.
    sent_since_marker: usize,
    /// A server that seems to have lost entries: the number of markers sent before this was noticed, and the
    /// last entry that it had acknowledged.
    suspected_loss: Option<(u64, Index)>,
}

impl AnswerCounter {
    /// Creates a counter for a connection on which nothing was sent.
    pub fn new() -> AnswerCounter {
        AnswerCounter {
            unanswered: 0,
            until_probe: 1,
            until_after_snapshot: None,
            markers: 0,
            sent_since_marker: 0,
            suspected_loss: None,
        }
    }

    /// Counts a message that was sent.
    pub fn message_sent(&mut self) {
        self.unanswered += 1;
        self.sent_since_marker += 1;
    }

    /// Counts an answer that arrived.
    pub fn answer_received(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.until_probe = self.until_probe.saturating_sub(1);
        if let Some(count) = &mut self.until_after_snapshot {
            *count = count.saturating_sub(1);
        }
    }

    /// Forgets the messages of a connection that has ended.
    pub fn connection_lost(&mut self) {
        self.unanswered = 0;
    }

    // ---- probes ----

    /// Starts a probe: only answers to messages that are sent from now on belong to it.
    pub fn probe_started(&mut self) {
        self.until_probe = self.unanswered + 1;
    }

    /// Whether the latest answer belongs to the current probe.
    pub fn is_probe_answered(&self) -> bool {
        self.until_probe == 0
    }

    /// Whether so many answers are missing before the probe's own that some of them will never arrive.
    pub fn has_lost_count(&self) -> bool {
        self.until_probe > UNANSWERED_MAX
    }

    // ---- snapshots ----

    /// Notes that a snapshot is being sent.
    pub fn snapshot_started(&mut self) {
        self.until_after_snapshot = None;
    }

    /// Counts a snapshot, all of which was sent.
    pub fn snapshot_sent(&mut self) {
        self.message_sent();
        self.until_after_snapshot = Some(self.unanswered);
    }

    /// Whether all of the snapshot was sent.
    pub fn is_snapshot_sent(&self) -> bool {
        self.until_after_snapshot.is_some()
    }

    /// Whether the latest answer belongs to the snapshot or to a message after it.
    pub fn has_reached_snapshot(&self) -> bool {
        self.until_after_snapshot == Some(0)
    }

    /// Notes that the server ignored the snapshot and will not answer it.
    pub fn snapshot_ignored(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
    }

    // ---- markers ----

    /// Counts a marker that is about to be sent. Returns its index.
    pub fn marker_sent(&mut self) -> Index {
        self.message_sent();
        self.sent_since_marker = 0;
        self.markers += 1;
        Index(MARKERS_BEGIN.0 + self.markers)
    }

    /// Whether a refusal at this index answers a marker.
    pub fn is_marker(rejected: Index) -> bool {
        rejected > MARKERS_BEGIN
    }

    /// Whether a refusal at this index answers the newest marker.
    pub fn is_newest_marker(&self, rejected: Index) -> bool {
        rejected.0.checked_sub(MARKERS_BEGIN.0) == Some(self.markers)
    }

    /// Starts counting anew when the newest marker is answered: only messages after it are unanswered.
    pub fn newest_marker_answered(&mut self) {
        self.unanswered = self.sent_since_marker;
    }

    // ---- lost entries ----

    /// Whether a marker is needed to find out if the server has lost entries.
    pub fn suspects_loss(&self) -> bool {
        self.suspected_loss.is_some()
    }

    /// Whether a refusal proves that the server lost entries that it had acknowledged, up to `match_index`.
    /// It says that its log ends at `last_index`.
    ///
    /// A refusal below `match_index` may be an old one, so it only raises the suspicion. The proof is the
    /// answer to a marker sent since then, if the log still ends below what was acknowledged. Markers that
    /// were never counted here were sent before the server was removed and added again.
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
        let mut answers = AnswerCounter::new();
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
        let mut answers = AnswerCounter::new();
        (0..9).for_each(|_| answers.message_sent());
        answers.probe_started();
        assert!(answers.has_lost_count());
        let old = answers.marker_sent();
        let newest = answers.marker_sent();
        answers.message_sent();
        answers.answer_received();
        assert!(AnswerCounter::is_marker(old) && !answers.is_newest_marker(old));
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
            let mut answers = AnswerCounter::new();
            let before = answers.marker_sent();
            assert!(!answers.proves_loss(Index(5), Index(2), Index(7)));
            assert!(answers.suspects_loss());
            assert!(!answers.proves_loss(before, Index(2), Index(7)), "it was sent before the refusal");
            let marker = answers.marker_sent();
            answers.proves_loss(marker, Index(last_index), Index(7))
        };
        assert!(lost(2));
        assert!(!lost(7), "the refusal was an old one");
        let mut added_again = AnswerCounter::new();
        assert!(!added_again.proves_loss(Index(5), Index(2), Index(7)));
        assert!(!added_again.proves_loss(Index(MARKERS_BEGIN.0 + 8), Index(2), Index(7)));
    }

    #[test]
    fn answers_to_the_messages_of_a_lost_connection_are_not_awaited() {
        let mut answers = AnswerCounter::new();
        answers.message_sent();
        answers.connection_lost();
        answers.probe_started();
        answers.message_sent();
        answers.answer_received();
        assert!(answers.is_probe_answered());
    }

    #[test]
    fn answers_after_one_snapshot_say_nothing_about_the_next() {
        let mut answers = AnswerCounter::new();
        answers.snapshot_sent();
        answers.answer_received();
        assert!(answers.is_snapshot_sent() && answers.has_reached_snapshot());
        answers.snapshot_started();
        assert!(!answers.is_snapshot_sent() && !answers.has_reached_snapshot());
    }

    #[test]
    fn no_loss_is_suspected_of_a_server_that_may_have_all_that_it_acknowledged() {
        for (rejected, last_index) in [(7, 7), (5, 9), (8, 7)] {
            let mut answers = AnswerCounter::new();
            assert!(!answers.proves_loss(Index(rejected), Index(last_index), Index(7)));
            assert!(!answers.suspects_loss(), "refused at {rejected} with a log up to {last_index}");
        }
    }
}
