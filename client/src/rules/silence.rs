//! Watch on a server that has not answered yet. One that is stopped or cut off never answers, so the client
//! waits for a while, checks whether the cluster has another leader, and waits again.

use std::ops::Add;
use std::time::Duration;

/// Schedule of the waits and checks for one answer. `T` is a time on the clock of the caller.
pub(crate) struct Silence<T> {
    deadline: T,
    check_after: Duration,
    checks: u32,
}

impl<T: Add<Duration, Output = T> + Ord + Copy> Silence<T> {
    /// Begins the wait for an answer, with a check after each `check_after` of silence.
    pub(crate) fn new(deadline: T, check_after: Duration) -> Silence<T> {
        Silence { deadline, check_after, checks: 0 }
    }

    /// Returns the end of a wait that begins now.
    pub(crate) fn wait_end(&self, now: T) -> T {
        self.deadline.min(now + self.check_after)
    }

    /// Returns the end of a check that begins now, for a caller that cannot notice the answer meanwhile. The
    /// first checks are therefore short.
    pub(crate) fn blind_check_end(&mut self, now: T, longest: Duration) -> T {
        self.checks += 1;
        self.deadline.min(now + longest.min(self.check_after / 2 * self.checks))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_and_checks_end_at_the_deadline_and_blind_checks_grow() {
        let ms = Duration::from_millis;
        let mut silence = Silence::new(ms(9000), ms(500));
        for (now, wait_end, check_end) in [(0, 500, 250), (0, 500, 500), (0, 500, 600), (8800, 9000, 9000)] {
            assert_eq!(silence.wait_end(ms(now)), ms(wait_end));
            assert_eq!(silence.blind_check_end(ms(now), ms(600)), ms(check_end));
        }
    }
}
