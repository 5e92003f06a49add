//! Turns the sleep of SQLite's busy handler into a wait in the queue of the write lane.
//!
//! A sleeping writer would lose against those in the queue. But `xSleep` does not say for which connection it
//! sleeps, nor whether a retry follows, so it must not take the lane. Right after a refused write lock
//! it only notes the time and returns. The connection spends this time in the queue when SQLite retries the
//! transaction. So the lane is never held while SQLite holds no lock.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Longest time between a refusal, the sleep and the retry. SQLite needs microseconds. If the thread
/// loses its processor for longer, it sleeps or polls as with a file.
const GAP_MAX: Duration = Duration::from_millis(10);

/// First sleeps of SQLite's own busy handler. They tell it from a program that calls `sqlite3_sleep`, which
/// must really sleep. Such a program loses at most these two, right after a refusal.
const HANDLER_SLEEPS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(2)];

/// Latest refusal of a write lock on a thread.
#[derive(Clone, Copy)]
struct Refusal {
    writer: u64,
    /// Time of the refusal, and then of the end of `xSleep`.
    at: Instant,
    /// Number of `HANDLER_SLEEPS` that have come in a row.
    recognised: usize,
    /// Set by `xSleep`: the time that it has left to the queue.
    owed: Option<Duration>,
}

thread_local! {
    static LATEST: Cell<Option<Refusal>> = const { Cell::new(None) };
}

fn take_latest() -> Option<Refusal> {
    LATEST.take().filter(|refusal| refusal.at.elapsed() < GAP_MAX)
}

/// Does the work of `xSleep`. `is_handler` says that only a busy handler can be the caller.
pub fn sleep(time: Duration, is_handler: bool, really: impl FnOnce()) {
    let Some(mut refusal) = take_latest().filter(|refusal| refusal.owed.is_none()) else { return really() };
    let expected = HANDLER_SLEEPS.get(refusal.recognised);
    if is_handler || expected.is_none_or(|&expected| time == expected) {
        refusal.recognised += 1;
        refusal.owed = Some(time);
    } else {
        really();
        refusal.recognised = 0;
        refusal.owed = Some(Duration::ZERO);
    }
    LATEST.set(Some(Refusal { at: Instant::now(), ..refusal }));
}

/// Attempts of one connection to get the write lock.
pub struct Writer {
    id: u64,
    is_refused: bool,
    recognised: usize,
}

impl Writer {
    /// Returns a writer that was not refused yet.
    pub fn new() -> Writer {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Writer { id: NEXT.fetch_add(1, Ordering::Relaxed), is_refused: false, recognised: 0 }
    }

    /// Records a refusal.
    pub fn refuse(&mut self) {
        self.is_refused = true;
        LATEST.set(Some(Refusal {
            writer: self.id,
            at: Instant::now(),
            recognised: self.recognised,
            owed: None,
        }));
    }

    /// Begins a transaction. Returns how long it may wait in the queue, if it retries a refused one.
    pub fn begin(&mut self) -> Option<Duration> {
        self.recognised = 0;
        if !std::mem::take(&mut self.is_refused) {
            return None;
        }
        let refusal = take_latest().filter(|refusal| refusal.writer == self.id)?;
        let owed = refusal.owed?;
        self.recognised = refusal.recognised;
        if owed.is_zero() { None } else { Some(owed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns for each sleep after a refusal whether it was left to the queue.
    fn queued(sleeps_ms: &[u64], is_handler: bool) -> Vec<bool> {
        // The thread may lose its processor between the calls.
        let keep_fresh = || {
            let at = Instant::now() + Duration::from_secs(3600);
            LATEST.set(LATEST.get().map(|refusal| Refusal { at, ..refusal }));
        };
        let mut writer = Writer::new();
        let attempt = |&sleep_ms| {
            let time = Duration::from_millis(sleep_ms);
            let mut has_slept = false;
            writer.refuse();
            keep_fresh();
            sleep(time, is_handler, || has_slept = true);
            keep_fresh();
            assert_eq!(writer.begin(), (!has_slept).then_some(time));
            !has_slept
        };
        sleeps_ms.iter().map(attempt).collect()
    }

    #[test]
    fn only_the_sleeps_of_a_busy_handler_are_spent_in_the_queue() {
        assert_eq!(queued(&[1, 2], true), [true, true]);
        assert_eq!(queued(&[1, 2, 5, 10], false), [true; 4]);
        assert_eq!(queued(&[1, 1, 10, 10], false), [true, false, false, false]);
    }
}
