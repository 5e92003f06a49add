//! Reads on any node: the choice of a database handle, and what the client has seen so far.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::database::Database;
use crate::wire::reads::{ANY_AGE, Freshness, Seen};

/// Place where a [`Database`] reads, and how old the result may be. See [`Database::with_read_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadMode {
    /// The leader executes everything. A read sees every commit that was acknowledged before it.
    #[default]
    Leader,
    /// Any node reads its own copy, with the same guarantee. Each read waits for a round trip from that node
    /// to the leader, but takes no processor time of the leader.
    Linearizable,
    /// Any node reads its own copy, which has every commit that was acknowledged at least this long ago. The
    /// node keeps its copy fresh while there are such reads, so they wait for no other node.
    MaxAge(Duration),
    /// Any node reads its own copy, however old it is. This also works without a leader or a majority.
    AnyAge,
}

impl ReadMode {
    fn max_age_ms(self) -> Option<u64> {
        match self {
            ReadMode::Leader => None,
            ReadMode::Linearizable => Some(0),
            ReadMode::MaxAge(age) => Some(age.as_millis().try_into().unwrap_or(ANY_AGE)),
            ReadMode::AnyAge => Some(ANY_AGE),
        }
    }
}

impl Database {
    /// Returns the same database with another place to read. The result is cheap, and shares connections.
    ///
    /// In every mode but [`ReadMode::Leader`], the first of the client's addresses answers if it can, and
    /// another server otherwise. For the database of a `Node` this is the node itself. Such a handle refuses
    /// writes, and fails if the database does not exist. It never reads an older state than any handle of the
    /// same client has read or written.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// use dqlite::{ReadMode, params};
    /// use std::time::Duration;
    ///
    /// let nearby = db.with_read_mode(ReadMode::MaxAge(Duration::from_secs(1)));
    /// db.execute("INSERT INTO people VALUES ('Ada')", params![]).await?;
    /// let names: Vec<String> = nearby.query_as("SELECT name FROM people", params![]).await?;
    /// assert!(names.contains(&"Ada".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_read_mode(&self, mode: ReadMode) -> Database {
        Database { pool: self.pool.with_max_age(mode.max_age_ms()), ..self.clone() }
    }
}

/// Newest state that any connection of a client has read or written.
#[derive(Default)]
pub(crate) struct Horizon {
    /// Highest index of the log that a server has reported.
    index: AtomicU64,
    /// Number of results that came without an index. Only the newest state is sure to include them.
    doubts: AtomicU64,
    /// Number of those that `index` includes, because the newest state was read after them.
    cleared: AtomicU64,
}

/// Horizon at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Index(u64),
    Doubts(u64),
}

impl Horizon {
    /// Notes a state that includes the log up to this index.
    pub(crate) fn note(&self, index: u64) {
        self.index.fetch_max(index, Ordering::SeqCst);
    }

    /// Notes a result whose index is unknown: the answer was lost, or the server runs C dqlite.
    pub(crate) fn note_unknown(&self) {
        self.doubts.fetch_add(1, Ordering::SeqCst);
    }

    fn mark(&self) -> Mark {
        // The order matters: `lower` raises the index before it clears, and doubts before it lowers.
        let cleared = self.cleared.load(Ordering::SeqCst);
        let index = self.index.load(Ordering::SeqCst);
        match self.doubts.load(Ordering::SeqCst) {
            doubts if doubts > cleared => Mark::Doubts(doubts),
            _ => Mark::Index(index),
        }
    }

    /// Notes that the newest state, which was read after `mark` was taken, has this lower index.
    fn lower(&self, mark: Mark, index: u64) {
        match mark {
            Mark::Doubts(doubts) => {
                self.note(index);
                self.cleared.fetch_max(doubts, Ordering::SeqCst);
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
pub(super) struct Sight {
    horizon: Option<Arc<Horizon>>,
    /// Greatest age that the current user accepts; `None` on a connection to the leader.
    pub(super) max_age_ms: Option<u64>,
    /// Values that the server has.
    sent: Option<(u64, Mark)>,
}

impl Sight {
    pub(super) fn new(horizon: Arc<Horizon>, max_age_ms: Option<u64>) -> Sight {
        Sight { horizon: Some(horizon), max_age_ms, sent: None }
    }

    /// Returns the oldest state that the next read accepts, unless the server knows it.
    pub(super) fn take_news(&mut self) -> Option<Freshness> {
        let max_age_ms = self.max_age_ms?;
        let mark = self.horizon.as_ref()?.mark();
        let seen = if let Mark::Index(index) = mark { index } else { u64::MAX };
        (self.sent.replace((max_age_ms, mark)) != self.sent).then_some(Freshness { max_age_ms, seen })
    }

    /// Notes a report of the server.
    pub(super) fn note(&mut self, seen: Seen) {
        let Some(horizon) = &self.horizon else { return };
        if let Some((_, mark)) = self.sent.take_if(|_| seen.is_lowered) {
            horizon.lower(mark, seen.index);
        }
        horizon.note(seen.index);
    }

    /// See [`Horizon::note_unknown`].
    pub(super) fn note_unknown(&self) {
        self.horizon.iter().for_each(|horizon| horizon.note_unknown());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
