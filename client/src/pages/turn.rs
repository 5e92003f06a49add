//! Arbitrates a database's write lock locally among the SQLite connections of one process.
//!
//! The connections work on a replicated database, whose write lock is granted by the cluster's leader. The
//! leader lets a process keep that lock between transactions, which makes its writes faster. But it allows
//! this only while nobody else is asking for the lock. SQLite's busy handler asks again and again, so if two
//! connections of one process both sent their attempts to the leader, the process would never be allowed to
//! keep the lock.
//!
//! A connection therefore holds a [`WriteTurn`] from its request for the lock until its commit. During that
//! turn, the other connections of the process get `SQLITE_BUSY` without a request to the leader.
//!
//! For example, connections A and B belong to one process. While A writes, B's repeated attempts are refused
//! locally. The leader sees only one writer, and lets the process keep the lock after A's commit. B's next
//! attempt then starts a new turn and uses that lock.
//!
//! This is only an optimisation: the leader still checks every commit for conflicts. [`WriteTurn`] lists the
//! few cases in which an attempt does go to the leader during another connection's turn.

use std::time::Duration;

use super::{FencingToken, process};

/// Age from which a turn no longer keeps other sessions out. Its session may have lost the lock, and only the
/// leader knows that.
const TURN_AGE_MAX: Duration = Duration::from_millis(250);
/// Maximum time between two refusals that count as consecutive. SQLite's own busy handler sleeps for up to
/// 100 ms.
const POLL_GAP_MAX: Duration = Duration::from_millis(250);
/// Duration of consecutive refusals after which a session counts as starving, and asks the leader.
const STARVATION: Duration = Duration::from_secs(1);

/// A session's turn at the write lock. It lasts from the session's request for the lock until its commit has
/// been applied to the cache.
///
/// Once the session has sent its commit, a session that is polling for the lock waits for the response before
/// it tries again. So both sessions have the same chance at the next turn.
///
/// During the turn of a session A, three kinds of attempt by another session B do go to the leader:
///
/// * The first attempt after 250 ms (`POLL_GAP_MAX`) in which no attempt in the process has run into another
///   session's turn. This lets the leader show operators which client blocks which.
/// * Any attempt once A's turn is older than 250 ms (`TURN_AGE_MAX`). A may have lost the lock by then, and
///   only the leader knows that.
/// * Any attempt once B has been refused for a whole second (`STARVATION`). The local turns have no queue, so
///   B could otherwise starve. The leader queues clients fairly, and can take the lock away from its holder.
pub(super) struct WriteTurn {
    /// Value of [`process::forks`] when the turn began. A turn that was inherited from a parent process keeps
    /// nobody out.
    forks: u64,
    token: Option<FencingToken>,
    begun_at: Duration,
}

impl WriteTurn {
    pub(super) fn new(token: Option<FencingToken>, now: Duration) -> WriteTurn {
        WriteTurn { forks: process::forks(), token, begun_at: now }
    }

    /// Whether this turn makes the `later` turn fail. A turn with a different fencing token never does,
    /// because the leader may have fenced its session.
    pub(super) fn keeps_out(&self, later: &WriteTurn) -> bool {
        self.forks == later.forks
            && self.token == later.token
            && later.begun_at < self.begun_at + TURN_AGE_MAX
    }
}

/// Times of the first and the last refusal in the current series of consecutive refusals, for one session or
/// for a whole process.
#[derive(Default)]
pub(super) struct RefusalSeries(Option<(Duration, Duration)>);

impl RefusalSeries {
    pub(super) fn note(&mut self, now: Duration) {
        self.0 = Some((self.first_at(now).unwrap_or(now), now));
    }

    fn first_at(&self, now: Duration) -> Option<Duration> {
        self.0.filter(|(_, last)| now < *last + POLL_GAP_MAX).map(|(first, _)| first)
    }

    pub(super) fn is_polling(&self, now: Duration) -> bool {
        self.first_at(now).is_some()
    }

    pub(super) fn is_starving(&self, now: Duration) -> bool {
        self.first_at(now).is_some_and(|first| now >= first + STARVATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_young_turn_of_the_same_holder_keeps_others_out() {
        let turn = |holder: Option<i64>, at_ms| {
            let token = holder.map(|holder| FencingToken { holder, database: "app".into(), outer: None });
            WriteTurn::new(token, Duration::from_millis(at_ms))
        };
        assert!(turn(None, 0).keeps_out(&turn(None, 249)));
        assert!(!turn(None, 0).keeps_out(&turn(None, 250)));
        assert!(!turn(Some(1), 0).keeps_out(&turn(Some(2), 1)));
    }

    #[test]
    fn a_session_starves_after_a_second_of_refusals_without_a_pause() {
        for (gap_ms, is_starving) in [(100, true), (300, false)] {
            let mut refusals = RefusalSeries::default();
            for count in 0..=12 {
                refusals.note(Duration::from_millis(count * gap_ms));
            }
            assert_eq!(refusals.is_starving(Duration::from_millis(12 * gap_ms)), is_starving);
        }
    }
}
