//! Newest state that a client has seen, so that no follower read of it goes back to an older one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::wire::reads::{Freshness, Seen};

/// Newest state that any connection of a client has read or written.
#[derive(Default)]
pub(crate) struct Horizon {
    /// Highest index of the log that a server has reported.
    index: AtomicU64,
    /// Number of results that came without an index. Only the newest state is sure to include them.
    unknowns: AtomicU64,
    /// Number of those that `index` includes, because the newest state was read after them.
    cleared: AtomicU64,
}

/// Horizon at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Index(u64),
    Unknowns(u64),
}

impl Horizon {
    /// Notes a state that includes the log up to this index.
    pub(crate) fn note(&self, index: u64) {
        self.index.fetch_max(index, Ordering::SeqCst);
    }

    /// Notes a result whose index is unknown: the answer was lost, or the server runs C dqlite.
    pub(crate) fn note_unknown(&self) {
        self.unknowns.fetch_add(1, Ordering::SeqCst);
    }

    fn mark(&self) -> Mark {
        // The order matters: `lower` raises the index before it clears, and counts before it lowers.
        let cleared = self.cleared.load(Ordering::SeqCst);
        let index = self.index.load(Ordering::SeqCst);
        match self.unknowns.load(Ordering::SeqCst) {
            unknowns if unknowns > cleared => Mark::Unknowns(unknowns),
            _ => Mark::Index(index),
        }
    }

    /// Notes that the newest state, which was read after `mark` was taken, has this lower index.
    fn lower(&self, mark: Mark, index: u64) {
        match mark {
            Mark::Unknowns(unknowns) => {
                self.note(index);
                self.cleared.fetch_max(unknowns, Ordering::SeqCst);
            }
            // The cluster was recovered from an older state. The old index has hidden what other connections
            // have reported meanwhile.
            Mark::Index(old) => {
                self.note_unknown();
                let _ = self.index.compare_exchange(old, index, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
    }
}

/// Part of one connection in the horizon of its client.
#[derive(Default)]
pub(crate) struct Sight {
    horizon: Option<Arc<Horizon>>,
    /// Maximum staleness that the current user accepts; `None` on a connection to the leader.
    pub(crate) max_staleness_ms: Option<u64>,
    /// Values that the server has.
    sent: Option<(u64, Mark)>,
}

impl Sight {
    pub(crate) fn new(horizon: Arc<Horizon>, max_staleness_ms: Option<u64>) -> Sight {
        Sight { horizon: Some(horizon), max_staleness_ms, sent: None }
    }

    /// Returns the oldest state that the next read accepts, unless the server knows it.
    pub(crate) fn take_news(&mut self) -> Option<Freshness> {
        let max_staleness_ms = self.max_staleness_ms?;
        let mark = self.horizon.as_ref()?.mark();
        let seen = if let Mark::Index(index) = mark { index } else { u64::MAX };
        (self.sent.replace((max_staleness_ms, mark)) != self.sent)
            .then_some(Freshness { max_age_ms: max_staleness_ms, seen })
    }

    /// Notes a report of the server.
    pub(crate) fn note(&mut self, seen: Seen) {
        let Some(horizon) = &self.horizon else { return };
        if let (true, Some((_, mark))) = (seen.is_lowered, self.sent) {
            self.sent = None;
            horizon.lower(mark, seen.index);
        }
        horizon.note(seen.index);
    }

    /// See [`Horizon::note_unknown`].
    pub(crate) fn note_unknown(&self) {
        self.horizon.iter().for_each(|horizon| horizon.note_unknown());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::reads::ANY_AGE;

    fn seen(sight: &mut Sight) -> Option<u64> {
        sight.take_news().map(|freshness| freshness.seen)
    }

    #[test]
    fn a_result_without_an_index_is_cleared_only_by_a_later_read_of_the_newest_state() {
        let horizon = Arc::<Horizon>::default();
        let mut sight = Sight::new(horizon.clone(), Some(ANY_AGE));
        horizon.note(5);
        assert_eq!([seen(&mut sight), seen(&mut sight)], [Some(5), None]);
        horizon.note_unknown();
        assert_eq!(seen(&mut sight), Some(u64::MAX));
        horizon.note_unknown();
        sight.note(Seen { index: 6, is_lowered: true });
        assert_eq!(seen(&mut sight), Some(u64::MAX));
        sight.note(Seen { index: 7, is_lowered: true });
        assert_eq!(seen(&mut sight), Some(7));
    }

    #[test]
    fn only_the_word_of_a_leader_lowers_the_index() {
        let horizon = Arc::<Horizon>::default();
        let mut sight = Sight::new(horizon.clone(), Some(ANY_AGE));
        horizon.note(90);
        sight.note(Seen { index: 3, is_lowered: false });
        assert_eq!(seen(&mut sight), Some(90));
        // A write of the recovered cluster, which the read has missed.
        horizon.note(4);
        sight.note(Seen { index: 3, is_lowered: true });
        assert_eq!(seen(&mut sight), Some(u64::MAX));
        sight.note(Seen { index: 4, is_lowered: true });
        assert_eq!(seen(&mut sight), Some(4));
    }
}
