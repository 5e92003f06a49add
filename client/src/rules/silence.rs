//! Watch on a server that has not answered yet. One that is stopped or cut off never answers, so the client
//! waits for a while, checks whether the cluster has another leader, and waits again.

use std::ops::{Add, Sub};
use std::time::Duration;

/// Silence of a server after which a client first looks for another one. No cluster replaces a silent leader
/// sooner.
pub(crate) const CHECK_AFTER: Duration = Duration::from_millis(250);
/// Longest time between two checks.
const CHECK_PERIOD_MAX: Duration = Duration::from_secs(1);

/// Schedule of the waits and checks for one answer. `T` is a time on the clock of the caller.
pub(crate) struct Silence<T> {
    since: T,
    deadline: T,
}

impl<T: Add<Duration, Output = T> + Sub<Output = Duration> + Ord + Copy> Silence<T> {
    /// Begins the wait for an answer.
    pub(crate) fn new(now: T, deadline: T) -> Silence<T> {
        Silence { since: now, deadline }
    }

    /// Returns the end of a wait that begins now. Each check asks all servers, so they become rarer while a
    /// long statement runs.
    pub(crate) fn wait_end(&self, now: T) -> T {
        self.deadline.min(now + ((now - self.since) / 4).clamp(CHECK_AFTER, CHECK_PERIOD_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_up_to_a_second_and_end_at_the_deadline() {
        let ms = Duration::from_millis;
        let silence = Silence::new(ms(1000), ms(9000));
        for (now, wait_end) in [(1000, 1250), (2000, 2250), (3000, 3500), (7000, 8000), (8800, 9000)] {
            assert_eq!(silence.wait_end(ms(now)), ms(wait_end));
        }
    }
}
