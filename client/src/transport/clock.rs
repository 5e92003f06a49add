//! Deadlines and backoff on the clock of the runtime.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::rules::retry::Retry;
use crate::values::Error;

/// Returns the end of a time limit that begins now. One beyond the range of the clock means none.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(timeout).unwrap_or_else(|| now + Duration::from_secs(u32::MAX.into()))
}

impl Retry {
    /// Begins a call with this time limit.
    pub(crate) fn new(timeout: Duration) -> Retry {
        Retry::until(deadline_after(timeout), timeout)
    }

    /// Waits before the next attempt, or returns the error: see [`Retry::decide`].
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        sleep(self.decide(error, Instant::now())?).await;
        Ok(())
    }

    /// Waits before the next attempt. Returns false at once if it would be too late.
    pub(crate) async fn pause(&mut self) -> bool {
        let Some(pause) = self.next_pause(Instant::now()) else { return false };
        sleep(pause).await;
        true
    }
}
