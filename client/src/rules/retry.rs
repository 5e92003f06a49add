//! Decides whether a failed call is retried, and how long the client pauses before the retry.
//!
//! During a failover, calls fail for a short time, and the application should not have to notice. But a retry
//! is safe only if the failed attempt has certainly changed nothing. So [`Retry`] retries only after
//! `Error::NotCommitted`, with exponential backoff, until the call's deadline. It gives up at once if the
//! servers belong to the wrong cluster, because waiting cannot fix that.
//!
//! If the deadline interrupts the last attempt, that attempt fails with a timeout, which does not explain why
//! the call has failed. `Retry` then reports the error of the previous attempt instead, such as "no leader".

use std::time::Duration;

use tokio::time::Instant;

use crate::values::{Cause, Error};

/// Time that an attempt needs to find out that the servers refuse a certificate.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// Exponential backoff: the next pause, and the range within which later pauses double.
pub(crate) struct Backoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// Backoff of the SQL client.
    const SQL: Backoff = Backoff::from_millis(2, 2, 200);
    /// Backoff of the page client, whose first retry follows immediately.
    #[cfg(target_os = "linux")]
    pub(crate) const PAGES: Backoff = Backoff::from_millis(0, 5, 100);
    /// Backoff of a page client that keeps waiting for the outcome of a commit after its timeout.
    #[cfg(target_os = "linux")]
    pub(crate) const PAGES_IN_OUTAGE: Backoff = Backoff::from_millis(100, 100, 500);

    const fn from_millis(first: u64, min: u64, max: u64) -> Backoff {
        let next = Duration::from_millis(first);
        Backoff { next, min: Duration::from_millis(min), max: Duration::from_millis(max) }
    }

    /// Returns the next pause, and doubles the one after it.
    pub(crate) fn take(&mut self) -> Duration {
        let pause = self.next;
        self.next = (2 * pause).clamp(self.min, self.max);
        pause
    }
}

/// Returns how much of a timeout is reserved for a refusal to travel from the server to the client.
///
/// The margin is a tenth of `limit`. It is at least 50 ms for the sake of busy machines (or half of `limit`,
/// if that is less), and at most 1 s, which is enough for any network.
pub(crate) fn answer_margin(limit: Duration) -> Duration {
    (limit / 10).clamp(Duration::from_millis(50).min(limit / 2), Duration::from_secs(1))
}

/// Deadline and backoff of one call.
pub(crate) struct Retry {
    pub(crate) deadline: Instant,
    timeout: Duration,
    backoff: Backoff,
    /// Cause of the previous failure, which is more informative than a timeout of the last attempt.
    previous: Option<Cause>,
}

impl Retry {
    /// Starts a call that has this `timeout` and must end at `deadline`.
    pub(crate) fn until(deadline: Instant, timeout: Duration) -> Retry {
        Retry { deadline, timeout, backoff: Backoff::SQL, previous: None }
    }

    /// Returns the pause before the next attempt. Returns the error instead if a retry would be unsafe,
    /// useless or too late.
    pub(crate) fn decide(&mut self, error: Error, now: Instant) -> Result<Duration, Error> {
        let Error::NotCommitted(cause) = error else { return Err(error) };
        let cause = match (cause, self.previous.take()) {
            (Cause::Timeout, Some(previous)) => previous,
            // Keep a certificate error, because the last attempts before the deadline may be too short for a
            // TLS handshake.
            (Cause::Connection(_) | Cause::NoLeader(_), Some(previous))
                if previous.is_certificate() && now + HANDSHAKE_TIME > self.deadline =>
            {
                previous
            }
            (cause, _) => cause,
        };
        // A retried write may have to wait for other writers again. If its response then arrived after the
        // deadline, the outcome would be unknown. So stop early enough.
        let is_busy = matches!(&cause, Cause::Refused(error) if error.is_busy());
        let margin = if is_busy { answer_margin(self.timeout) } else { Duration::ZERO };
        match self.next_pause(now + margin) {
            Some(pause) if !cause.is_wrong_cluster() => {
                self.previous = Some(cause);
                Ok(pause)
            }
            _ => Err(Error::NotCommitted(cause)),
        }
    }

    /// Returns the pause before the next attempt, or `None` if that attempt would start at or after the
    /// deadline.
    pub(crate) fn next_pause(&mut self, now: Instant) -> Option<Duration> {
        Some(self.backoff.take()).filter(|pause| now + *pause < self.deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::SqlError;

    #[test]
    fn pauses_double_up_to_their_limit() {
        let pauses = |mut backoff: Backoff| [(); 8].map(|()| backoff.take().as_millis());
        assert_eq!(pauses(Backoff::SQL), [2, 4, 8, 16, 32, 64, 128, 200]);
        assert_eq!(pauses(Backoff::PAGES), [0, 5, 10, 20, 40, 80, 100, 100]);
    }

    #[test]
    fn only_what_is_not_committed_is_retried_and_only_in_time() {
        let begin = Instant::now();
        let timeout = Duration::from_secs(1);
        let busy = || Error::NotCommitted(Cause::Refused(SqlError::new(5, b"locked")));
        for (error, elapsed_ms, is_retried) in [
            (Error::NotCommitted(Cause::PoolExhausted), 997, true),
            (Error::NotCommitted(Cause::PoolExhausted), 998, false),
            (busy(), 897, true),
            (busy(), 898, false),
            (Error::NotCommitted(Cause::OtherCluster("".into())), 0, false),
            (Error::Unknown(Cause::Timeout), 0, false),
            (Error::Sql(SqlError::rolled_back()), 0, false),
        ] {
            let now = begin + Duration::from_millis(elapsed_ms);
            let decision = Retry::until(begin + timeout, timeout).decide(error, now);
            assert_eq!(decision.is_ok(), is_retried, "{elapsed_ms} ms: {decision:?}");
        }
    }
}
