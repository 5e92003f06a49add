//! Arbitrates a database's write lock locally among the SQLite connections (sessions) of one process.
//!
//! The sessions work on a replicated database, whose write lock is granted by the cluster's leader. A process
//! that writes often keeps that lock between transactions (the *idle lock*), which saves round trips in each
//! transaction. The leader grants the idle lock only while no other client is asking for the lock. But
//! SQLite's busy handler asks again and again, so two sessions of the same process would cost each other that
//! saving.
//!
//! A session therefore has a [`Turn`] from its request for the lock until its commit. During that turn, the
//! other sessions of the process get `SQLITE_BUSY` without a request to the leader.
//!
//! For example, sessions A and B belong to one process. While A writes, B's repeated attempts are refused
//! locally. Once A has sent its commit, B waits for the response before it tries again, so B has the same
//! chance at the next turn as A. If B comes first, B takes over the idle lock.
//!
//! This is only an optimisation: the leader still checks every commit. Three kinds of attempt do go to the
//! leader:
//!
//! * The first attempt after a quiet period, so that the leader can report who blocks whom.
//! * Any attempt once A's turn is older than `TURN_AGE_MAX`, because A may have lost the lock.
//! * The attempts of a session that has been refused for `STARVATION`. Only the leader queues clients fairly,
//!   and only the leader can take the lock away from its holder.

use std::time::Duration;

use super::{Token, process};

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
pub(super) struct Turn {
    /// Value of [`process::forks`] when the turn began. A turn that was inherited from a parent process keeps
    /// nobody out.
    forks: u64,
    token: Option<Token>,
    begun_at: Duration,
}

impl Turn {
    pub(super) fn new(token: Option<Token>, now: Duration) -> Turn {
        Turn { forks: process::forks(), token, begun_at: now }
    }

    /// Whether this turn makes the `later` turn fail. A turn with a different fencing token never does,
    /// because the leader may have fenced its session.
    pub(super) fn keeps_out(&self, later: &Turn) -> bool {
        self.forks == later.forks
            && self.token == later.token
            && later.begun_at < self.begun_at + TURN_AGE_MAX
    }
}

/// Times of the first and the last refusal in the current series of consecutive refusals, for one session or
/// for a whole process.
#[derive(Default)]
pub(super) struct Refusals(Option<(Duration, Duration)>);

impl Refusals {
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
            let token = holder.map(|holder| Token { holder, database: "app".into() });
            Turn::new(token, Duration::from_millis(at_ms))
        };
        assert!(turn(None, 0).keeps_out(&turn(None, 249)));
        assert!(!turn(None, 0).keeps_out(&turn(None, 250)));
        assert!(!turn(Some(1), 0).keeps_out(&turn(Some(2), 1)));
    }

    #[test]
    fn a_session_starves_after_a_second_of_refusals_without_a_pause() {
        for (gap_ms, is_starving) in [(100, true), (300, false)] {
            let mut refusals = Refusals::default();
            for count in 0..=12 {
                refusals.note(Duration::from_millis(count * gap_ms));
            }
            assert_eq!(refusals.is_starving(Duration::from_millis(12 * gap_ms)), is_starving);
        }
    }
}
