//! Provides timeouts that do not count the time for which this process was suspended.
//!
//! When the client searches for the leader, it asks several servers in parallel. One of the addresses may
//! lead to a different cluster by mistake. So a client that connects for the first time does not simply trust
//! the first response. It collects responses until a timeout, and chooses the cluster to which most of its
//! addresses belong. If the client itself is stopped or CPU-throttled during that wait, an ordinary timeout
//! expires before the client has received most of the responses. The client would then have nothing to
//! compare the first response with, and could choose the wrong cluster.
//!
//! [`StallAwareClock`] therefore wakes up every 25 ms to read the real clock. A gap of more than 50 ms
//! between two readings means that the process was not running, and counts as only 25 ms. For example, if the
//! process is stopped for 2 s at the start of a 500 ms wait, the servers still get 475 ms after it resumes.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// Interval at which a wait reads the real clock. A gap of more than twice this interval between two readings
/// is a stall of the process.
const TICK: Duration = Duration::from_millis(25);

/// Clock on which a stall of the process takes only one [`TICK`]. Its user must do all its waiting through
/// [`StallAwareClock::wait`], because any other long wait would look like a stall.
pub(super) struct StallAwareClock {
    read_at: Instant,
    now: Instant,
}

impl StallAwareClock {
    /// Returns a clock that starts at the current real time.
    pub(super) fn start() -> StallAwareClock {
        let now = Instant::now();
        StallAwareClock { read_at: now, now }
    }

    pub(super) fn now(&mut self) -> Instant {
        let elapsed = self.read_at.elapsed();
        self.read_at += elapsed;
        self.now += if elapsed > 2 * TICK { TICK } else { elapsed };
        self.now
    }

    /// Waits for a future. Returns `None` if this clock reaches `end` before the future completes.
    pub(super) async fn wait<T>(
        &mut self,
        end: Option<Instant>,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut future = pin!(future);
        loop {
            let now = self.now();
            let left = end.map_or(TICK, |end| end.saturating_duration_since(now));
            if let Ok(output) = timeout(left.min(TICK), &mut future).await {
                return Some(output);
            }
            if end.is_some_and(|end| self.now() >= end) {
                return None;
            }
        }
    }
}

/// Waits for a future. Returns `None` if the future is still pending after this process has been running for
/// `limit`.
pub(super) async fn timeout_excluding_stalls<T>(
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut clock = StallAwareClock::start();
    let end = clock.now() + limit;
    // Boxing prevents the caller's future from containing three copies of this future.
    clock.wait(Some(end), Box::pin(future)).await
}
