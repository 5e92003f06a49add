//! Tracks the highest Raft log index that a client has seen, so that its reads from followers never go back
//! in time.
//!
//! A follower can lag behind the leader. Without precautions, an application could write a row through the
//! leader and then fail to find that row on a follower. So servers report the log index of the state behind
//! each response, and [`HighestSeen`] keeps the maximum over all connections of the client. Before a follower
//! read, the client sends that index, and the follower does not read until it has applied its log up to
//! there.
//!
//! For example, the leader S1 reports the index 120 for an INSERT. The client then reads from the follower
//! S2, which has applied only 118. The client sends 120 along with the read, so S2 first waits for the
//! entries 119 and 120.
//!
//! # Results without an index
//!
//! Sometimes the client learns of a result but not of its index, for example after a lost response. Only the
//! newest state is certain to include such a result. So the client sends `u64::MAX` as the index. The
//! follower then asks the leader for the newest index, and catches up to that index before it reads. It
//! reports the index with its response, and the client uses that index from then on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::wire::reads::{Freshness, SeenResponse};

/// The newest state that any connection of a client has read or written.
#[derive(Default)]
pub(crate) struct HighestSeen {
    /// Highest log index that a server has reported.
    index: AtomicU64,
    /// Number of results so far that came without an index. Only the newest state is certain to include such
    /// a result.
    unknowns: AtomicU64,
    /// Number of those results that `index` is known to cover, because the newest state was read after them.
    cleared: AtomicU64,
}

/// The state that a follower read must include, as sampled from a [`HighestSeen`] at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequiredState {
    /// The log up to this index.
    Index(u64),
    /// The newest state, because some results have no index. The number is the value of
    /// `HighestSeen::unknowns`.
    Unknowns(u64),
}

impl HighestSeen {
    /// Records that the client has seen a state that includes the log up to `index`.
    pub(crate) fn note(&self, index: u64) {
        self.index.fetch_max(index, Ordering::SeqCst);
    }

    /// Records a result whose index is unknown, because its response was lost or the server runs C dqlite.
    pub(crate) fn note_unknown(&self) {
        self.unknowns.fetch_add(1, Ordering::SeqCst);
    }

    fn required_state(&self) -> RequiredState {
        // The order of these loads matters. `lower` raises `index` before it updates `cleared`, and it
        // increments `unknowns` before it lowers `index`. Loading in the opposite order therefore never
        // yields too old a state.
        let cleared = self.cleared.load(Ordering::SeqCst);
        let index = self.index.load(Ordering::SeqCst);
        match self.unknowns.load(Ordering::SeqCst) {
            unknowns if unknowns > cleared => RequiredState::Unknowns(unknowns),
            _ => RequiredState::Index(index),
        }
    }

    /// Records that the newest state has only this `index`, although `mark` asked for more. That state was
    /// read after `mark` was sampled.
    ///
    /// Besides resolving results without an index, this lowers the client's index after an operator has
    /// recovered the cluster from an older state.
    fn lower(&self, mark: RequiredState, index: u64) {
        match mark {
            RequiredState::Unknowns(unknowns) => {
                self.note(index);
                self.cleared.fetch_max(unknowns, Ordering::SeqCst);
            }
            // The cluster has been recovered from an older state. While the old, higher index was stored, it
            // hid the indexes that other connections reported. So count those as a result without an index.
            RequiredState::Index(old) => {
                self.note_unknown();
                let _ = self.index.compare_exchange(old, index, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
    }
}

/// One connection's link to the [`HighestSeen`] of its client. It records the server's reports, and knows
/// what the server has been told.
#[derive(Default)]
pub(crate) struct FreshnessTracker {
    highest_seen: Option<Arc<HighestSeen>>,
    /// Maximum staleness that the connection's current user accepts, in milliseconds. `None` on a connection
    /// to the leader.
    pub(crate) max_staleness_ms: Option<u64>,
    /// The maximum staleness and the required state that were last sent to the server.
    sent: Option<(u64, RequiredState)>,
}

impl FreshnessTracker {
    pub(crate) fn new(highest_seen: Arc<HighestSeen>, max_staleness_ms: Option<u64>) -> FreshnessTracker {
        FreshnessTracker { highest_seen: Some(highest_seen), max_staleness_ms, sent: None }
    }

    /// Returns the freshness that the next read requires, or `None` if the server already has these values or
    /// the connection is to the leader.
    pub(crate) fn take_changed_freshness(&mut self) -> Option<Freshness> {
        let max_staleness_ms = self.max_staleness_ms?;
        let mark = self.highest_seen.as_ref()?.required_state();
        let seen = if let RequiredState::Index(index) = mark { index } else { u64::MAX };
        let required = Some((max_staleness_ms, mark));
        if self.sent == required {
            return None;
        }
        self.sent = required;
        Some(Freshness { max_age_ms: max_staleness_ms, seen })
    }

    /// Records the log index that the server has reported with a response.
    pub(crate) fn note(&mut self, seen: SeenResponse) {
        let Some(highest_seen) = &self.highest_seen else { return };
        if let (true, Some((_, mark))) = (seen.is_lowered, self.sent) {
            self.sent = None;
            highest_seen.lower(mark, seen.index);
        }
        highest_seen.note(seen.index);
    }

    /// See [`HighestSeen::note_unknown`].
    pub(crate) fn note_unknown(&self) {
        if let Some(highest_seen) = &self.highest_seen {
            highest_seen.note_unknown();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::reads::ANY_AGE;

    fn seen(tracker: &mut FreshnessTracker) -> Option<u64> {
        tracker.take_changed_freshness().map(|freshness| freshness.seen)
    }

    #[test]
    fn a_result_without_an_index_is_cleared_only_by_a_later_read_of_the_newest_state() {
        let highest_seen = Arc::<HighestSeen>::default();
        let mut tracker = FreshnessTracker::new(highest_seen.clone(), Some(ANY_AGE));
        highest_seen.note(5);
        assert_eq!([seen(&mut tracker), seen(&mut tracker)], [Some(5), None]);
        highest_seen.note_unknown();
        assert_eq!(seen(&mut tracker), Some(u64::MAX));
        highest_seen.note_unknown();
        tracker.note(SeenResponse { index: 6, is_lowered: true });
        assert_eq!(seen(&mut tracker), Some(u64::MAX));
        tracker.note(SeenResponse { index: 7, is_lowered: true });
        assert_eq!(seen(&mut tracker), Some(7));
    }

    #[test]
    fn only_the_word_of_a_leader_lowers_the_index() {
        let highest_seen = Arc::<HighestSeen>::default();
        let mut tracker = FreshnessTracker::new(highest_seen.clone(), Some(ANY_AGE));
        highest_seen.note(90);
        tracker.note(SeenResponse { index: 3, is_lowered: false });
        assert_eq!(seen(&mut tracker), Some(90));
        // A write of the recovered cluster, which the read has missed.
        highest_seen.note(4);
        tracker.note(SeenResponse { index: 3, is_lowered: true });
        assert_eq!(seen(&mut tracker), Some(u64::MAX));
        tracker.note(SeenResponse { index: 4, is_lowered: true });
        assert_eq!(seen(&mut tracker), Some(4));
    }
}
