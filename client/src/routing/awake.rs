//! Time limits that leave out the stalls of this process.
//!
//! A search passes over servers that are silent. A client that was stopped or throttled has not listened, so
//! that time is no silence of theirs: it would let the first answer decide, also that of another cluster.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// Interval at which a wait reads the clock. Twice this time between two readings is a stall.
const TICK: Duration = Duration::from_millis(25);

/// Clock on which a stall takes one tick. Its owner must wait only through it.
pub(super) struct AwakeClock {
    read_at: Instant,
    now: Instant,
}

impl AwakeClock {
    /// Returns a clock that begins at the real time.
    pub(super) fn start() -> AwakeClock {
        let now = Instant::now();
        AwakeClock { read_at: now, now }
    }

    pub(super) fn now(&mut self) -> Instant {
        let elapsed = self.read_at.elapsed();
        self.read_at += elapsed;
        self.now += if elapsed > 2 * TICK { TICK } else { elapsed };
        self.now
    }

    /// Waits for a future. Returns `None` if this clock reaches `end` first.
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

/// Waits for a future. Returns `None` once this process has been awake for `limit`.
pub(super) async fn timeout_awake<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let mut clock = AwakeClock::start();
    let end = clock.now() + limit;
    // The box keeps the future from being stored three times in that of the caller.
    clock.wait(Some(end), Box::pin(future)).await
}
