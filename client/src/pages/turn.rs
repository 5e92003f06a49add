//! Turns at the write lock among the sessions of one process, such as a mount.
//!
//! A program's busy handler polls for the lock. A leader that refuses pollers gives nobody the idle lock, and
//! each transaction then pays further round trips. So the process refuses by itself what the leader would
//! refuse, and the idle lock passes among its sessions without a message. The first refusal after a quiet
//! time is left to the leader, which reports a transaction that blocks others.
//!
//! A poller waits for a commit that is under way, and so gets the same chance as its sender. Whoever is
//! refused for long all the same asks the leader, which has fair turns and can take the lock from a holder.

use std::time::Duration;

use super::{Token, process};

/// Age from which a turn keeps nobody out. It may have lost the lock, which only the leader knows.
const TURN_AGE_MAX: Duration = Duration::from_millis(250);
/// Longest time between two refusals in a row. SQLite's own handler sleeps up to 100 ms.
const POLL_GAP_MAX: Duration = Duration::from_millis(250);
/// Time of refusals in a row after which a session is starving.
const STARVATION: Duration = Duration::from_secs(1);

/// Turn of a session, from its request for the lock until the cache has its commit.
pub(super) struct Turn {
    /// Number of forks of the process in which it has begun.
    forks: u64,
    token: Option<Token>,
    begun_at: Duration,
}

impl Turn {
    pub(super) fn new(token: Option<Token>, now: Duration) -> Turn {
        Turn { forks: process::forks(), token, begun_at: now }
    }

    /// Whether this turn keeps a later one out. That of another holder of a lock may be fenced.
    pub(super) fn keeps_out(&self, later: &Turn) -> bool {
        self.forks == later.forks
            && self.token == later.token
            && later.begun_at < self.begun_at + TURN_AGE_MAX
    }
}

/// Times of the first and the last of the refusals that a session or a process has had in a row.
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
            (0..=12).for_each(|count| refusals.note(Duration::from_millis(count * gap_ms)));
            assert_eq!(refusals.is_starving(Duration::from_millis(12 * gap_ms)), is_starving);
        }
    }
}
