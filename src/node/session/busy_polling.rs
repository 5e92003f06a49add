//! Decides whether the task that serves a client connection (a *session*) spins on its socket while it waits
//! for the next request, or sleeps.
//!
//! Waking a sleeping processor takes about 50 µs, especially on a virtual machine. That is as long as all the
//! other work for reading one row. If a single client sends one request after another to an otherwise idle
//! machine, polling the socket makes each read faster by a third or more. But on a busy machine, polling only
//! takes processor time away from the client.
//!
//! A session cannot know in advance which case applies, so it measures. It computes the median time between
//! requests over windows of 32 requests. From time to time it tries polling, and it keeps polling as long as
//! the median is at least a tenth shorter than it was while sleeping.
//!
//! ```text
//!            no other client is active, requests come quickly, and a trial is due
//!   sleeping ───────────────────────────────────────────────────────────────────▶ polling
//!      ▲               not clearly faster, or other clients are active               │
//!      └─────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! For example, a session measures a median of 100 µs while it sleeps, and tries polling after four windows.
//! If the median drops to 65 µs, the session polls for 64 windows, and then sleeps for one window to measure
//! again. If the median is 95 µs instead, the session sleeps again at once. Each further failed trial doubles
//! the pause before the next trial, up to 1024 windows.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Longest median time between requests for which polling is tried, in microseconds. With longer times, the
/// gain is too small.
const POLLED_MEDIAN_MAX_US: u64 = 400;
/// Number of windows of polling after which the session measures sleeping again.
const POLLING_WINDOWS: u32 = 64;
/// Number of windows without polling before the first trial, and after the first failed trial.
const POLLING_PAUSE_WINDOWS_MIN: u32 = 4;
/// Largest number of windows between two trials, which is reached after repeated failures.
const POLLING_PAUSE_WINDOWS_MAX: u32 = 1024;

/// Number of consecutive unsuccessful polls after which a transaction that blocks other writers stops
/// polling.
const TRANSACTION_MISSES_MAX: u32 = 4;
/// Such a transaction then polls again only once in this number of requests.
const TRANSACTION_PAUSE_REQUESTS: u32 = 64;

/// Number of requests in a measuring window.
const WINDOW: usize = 32;

/// Number of requests that all sessions of a node have served, from which a session learns whether other
/// clients are active. Each session adds only whole windows.
#[derive(Debug, Clone, Default)]
pub struct RequestCounter(Arc<AtomicU64>);

/// One session's measurements, and its current decision whether to poll.
#[derive(Debug, Default)]
pub struct BusyPolling {
    served: RequestCounter,
    /// Number of requests that other sessions had served when the current window began.
    served_by_others: u64,
    /// Number of requests that this session has added to `served`.
    served_here: u64,
    is_active: bool,
    /// Whether no other session has completed a window during the last window of this session.
    is_alone: bool,
    last_request: Option<Instant>,
    /// Times between the requests of the current window, in microseconds.
    times_us: Vec<u32>,
    /// Median time between requests in the last window without polling, in microseconds. Unlike a mean, the
    /// median is not distorted by an occasional write among reads.
    sleeping_us: u64,
    /// Number of windows until the next trial or, while polling, until sleeping is measured again.
    windows_left: u32,
    /// Number of windows without polling after the next failed trial. Doubles with each failure.
    pause_windows: u32,
    /// Number of waits in a blocking transaction since a poll last found a request.
    transaction_misses: u32,
}

impl BusyPolling {
    /// Creates the state of a new session, which sleeps at first.
    pub fn new(served: RequestCounter) -> BusyPolling {
        BusyPolling {
            served,
            windows_left: POLLING_PAUSE_WINDOWS_MIN,
            pause_windows: POLLING_PAUSE_WINDOWS_MIN,
            ..BusyPolling::default()
        }
    }

    /// Whether the session should poll for the next request instead of sleeping.
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    /// Calls `poll` for a transaction that blocks other writers, unless recent polls have failed. `poll` must
    /// return whether the next request has arrived.
    ///
    /// A session polls in such a transaction whatever its measurements say, because its round trips then
    /// limit the throughput of the whole database. But a poll is short, and always fails if the client's
    /// round trip takes longer than the poll. So polling is suspended after `TRANSACTION_MISSES_MAX` failures
    /// in a row.
    pub fn poll_in_transaction(&mut self, poll: impl FnOnce() -> bool) {
        let misses = self.transaction_misses;
        let polls = misses < TRANSACTION_MISSES_MAX || misses.is_multiple_of(TRANSACTION_PAUSE_REQUESTS);
        self.transaction_misses = if polls && poll() { 0 } else { misses.wrapping_add(1) };
    }

    /// Whether no other client was active recently.
    pub fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Records the arrival of a request. Must be called for every request. Returns the time since the
    /// previous one, in microseconds.
    pub fn note_request(&mut self, now: Instant) -> Option<u32> {
        let last = self.last_request.replace(now)?;
        let interval_us = u32::try_from(now.duration_since(last).as_micros()).unwrap_or(u32::MAX);
        self.times_us.push(interval_us);
        if self.times_us.len() == WINDOW {
            let (_, median_us, _) = self.times_us.select_nth_unstable(WINDOW / 2);
            let median_us = u64::from(*median_us);
            self.times_us.clear();
            self.is_alone = self.ends_alone();
            self.end_window(median_us);
        }
        Some(interval_us)
    }

    /// Adds the completed window to the node's counter. Returns true if no other session has completed a
    /// window since this session's previous window.
    fn ends_alone(&mut self) -> bool {
        let own = WINDOW as u64;
        self.served_here += own;
        let by_others = self.served.0.fetch_add(own, Ordering::Relaxed) + own - self.served_here;
        by_others == std::mem::replace(&mut self.served_by_others, by_others)
    }

    fn end_window(&mut self, median_us: u64) {
        self.windows_left = self.windows_left.saturating_sub(1);
        if !self.is_active {
            self.sleeping_us = median_us;
            if self.windows_left == 0 && self.is_alone && median_us <= POLLED_MEDIAN_MAX_US {
                self.is_active = true;
                self.windows_left = POLLING_WINDOWS;
            }
        } else if self.is_alone && median_us * 10 < self.sleeping_us * 9 {
            self.pause_windows = POLLING_PAUSE_WINDOWS_MIN;
            if self.windows_left == 0 {
                // Sleep for one window, which shows whether polling is still faster.
                self.sleep_for(1);
            }
        } else {
            self.sleep_for(self.pause_windows);
            self.pause_windows = (self.pause_windows * 2).min(POLLING_PAUSE_WINDOWS_MAX);
        }
    }

    fn sleep_for(&mut self, windows: u32) {
        self.is_active = false;
        self.windows_left = windows;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Simulated client, and the time between its requests on this machine.
    struct Machine {
        now: Instant,
        sleeping_us: u64,
        polling_us: u64,
    }

    impl Machine {
        /// Sends requests. Returns for how many of them the session has polled.
        fn run(&mut self, polling: &mut BusyPolling, requests: u32) -> u32 {
            let mut polled = 0;
            for _ in 0..requests {
                let us = if polling.is_active() { self.polling_us } else { self.sleeping_us };
                polled += u32::from(polling.is_active());
                self.now += Duration::from_micros(us);
                polling.note_request(self.now);
            }
            polled
        }
    }

    #[test]
    fn a_transaction_polls_while_that_finds_its_requests() {
        let mut polling = BusyPolling::new(RequestCounter::default());
        let mut polls = |requests, has_arrived| {
            let mut polls = 0;
            for _ in 0..requests {
                polling.poll_in_transaction(|| {
                    polls += 1;
                    has_arrived
                });
            }
            polls
        };
        assert_eq!(polls(100, true), 100);
        assert_eq!(polls(10 * TRANSACTION_PAUSE_REQUESTS, false), TRANSACTION_MISSES_MAX + 9);
        assert_eq!(polls(100, true), 100);
    }

    fn machine(sleeping_us: u64, polling_us: u64) -> Machine {
        Machine { now: Instant::now(), sleeping_us, polling_us }
    }

    #[test]
    fn a_session_polls_for_a_single_active_client_if_that_is_faster() {
        let mut polling = BusyPolling::new(RequestCounter::default());
        let polled = machine(140, 80).run(&mut polling, 10_000);
        assert!(polled > 9_000, "{polled} of 10,000");
    }

    #[test]
    fn polling_is_seldom_tried_if_it_is_not_faster() {
        for (sleeping_us, polling_us) in [(45, 130), (140, 135)] {
            let mut polling = BusyPolling::new(RequestCounter::default());
            let polled = machine(sleeping_us, polling_us).run(&mut polling, 100_000);
            assert!((1..1_000).contains(&polled), "{polled} of 100,000");
        }
    }

    #[test]
    fn a_session_never_polls_for_a_slow_client() {
        let mut polling = BusyPolling::new(RequestCounter::default());
        assert_eq!(machine(POLLED_MEDIAN_MAX_US + 1, 1).run(&mut polling, 10_000), 0);
    }

    #[test]
    fn single_writes_among_reads_do_not_end_polling() {
        let mut polling = BusyPolling::new(RequestCounter::default());
        let mut reads = machine(140, 80);
        let mut writes = machine(900, 840);
        let mut polled = 0;
        for _ in 0..1_000 {
            polled += reads.run(&mut polling, 9);
            writes.now = reads.now;
            writes.run(&mut polling, 1);
            reads.now = writes.now;
        }
        assert!(polled > 8_000, "{polled} of 9,000");
    }

    #[test]
    fn polling_ends_within_two_windows_after_the_machine_becomes_busy() {
        let mut polling = BusyPolling::new(RequestCounter::default());
        let mut machine = machine(140, 80);
        machine.run(&mut polling, 1_000);
        while !polling.is_active() {
            machine.run(&mut polling, 1);
        }
        machine.polling_us = 150;
        machine.run(&mut polling, 2 * WINDOW as u32);
        assert!(!polling.is_active());
    }

    #[test]
    fn no_session_polls_while_another_one_is_active() {
        let served = RequestCounter::default();
        let mut one = BusyPolling::new(served.clone());
        let mut other = BusyPolling::new(served);
        let mut its = machine(140, 80);
        let mut others = machine(140, 80);
        its.run(&mut one, 1_000);
        let mut polled = 0;
        for _ in 0..1_000 {
            polled += its.run(&mut one, WINDOW as u32) + others.run(&mut other, WINDOW as u32);
        }
        // Both sessions must complete a window before they notice each other.
        assert!(polled <= 4 * WINDOW as u32, "{polled} of 64,000");
    }
}
