//! Connects the client's retry logic to the clock and the timers of tokio.
//!
//! [`Retry`] decides whether and when a failed call is retried. It is defined in `rules`, where no code reads
//! a clock, so that the decisions can be tested with made-up times. This module adds the methods that read
//! the real time and actually sleep between two attempts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::rules::retry::Retry;
use crate::values::Error;

/// Returns the deadline for a timeout that starts now. A timeout beyond the range of the clock yields a
/// deadline that is never reached.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(timeout).unwrap_or_else(|| now + Duration::from_secs(u32::MAX.into()))
}

impl Retry {
    /// Starts a call with this timeout.
    pub(crate) fn new(timeout: Duration) -> Retry {
        Retry::until(deadline_after(timeout), timeout)
    }

    /// Sleeps until the next attempt is due, or returns the error if [`Retry::decide`] rules out a retry.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        sleep(self.decide(error, Instant::now())?).await;
        Ok(())
    }

    /// Sleeps until the next attempt is due. Returns `false` immediately if that would be after the deadline.
    pub(crate) async fn pause(&mut self) -> bool {
        let Some(pause) = self.next_pause(Instant::now()) else { return false };
        sleep(pause).await;
        true
    }
}
