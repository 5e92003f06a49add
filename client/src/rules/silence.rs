//! Schedules the checks that a client makes while it waits for a server's response.
//!
//! A leader that is frozen or cut off from the network never responds and closes no connection. From the
//! outside it looks the same as a leader that is executing a long statement. So the client waits for a while,
//! then asks the other servers whether the cluster has a new leader, and keeps waiting if it has none. This
//! lets the client follow a failover quickly without aborting long statements.
//!
//! Each check contacts all servers, so checks become rarer as the wait goes on. The first check is after 250
//! ms. Later, the interval is a quarter of the time waited so far, but between 250 ms and 1 s.

use std::ops::{Add, Sub};
use std::time::Duration;

/// Time without a response after which the client first checks for a new leader. No cluster replaces a silent
/// leader sooner.
pub(crate) const CHECK_AFTER: Duration = Duration::from_millis(250);
/// Maximum time between two checks.
const CHECK_PERIOD_MAX: Duration = Duration::from_secs(1);

/// Schedule of the checks during the wait for one response. `T` is a point in time on the caller's clock.
pub(crate) struct Silence<T> {
    since: T,
    deadline: T,
}

impl<T: Add<Duration, Output = T> + Sub<Output = Duration> + Ord + Copy> Silence<T> {
    /// Starts the wait for a response.
    pub(crate) fn new(now: T, deadline: T) -> Silence<T> {
        Silence { since: now, deadline }
    }

    /// Returns the time of the next check, or the deadline if that comes first.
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
