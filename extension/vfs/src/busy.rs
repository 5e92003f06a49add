//! Turns the sleeps of SQLite's busy handler into a wait in the cluster's queue for the write lock.
//!
//! This extension lets an application's own SQLite write to a database in a dqlite cluster. The leader hands
//! out each database's write lock in FIFO order to the clients that wait for it. SQLite, however, never waits
//! for a lock: it tries once, and on `SQLITE_BUSY` its busy handler sleeps and tries again. A writer that
//! polls like this would keep losing to the writers in the queue.
//!
//! The VFS method `xSleep` cannot simply join the queue. It is not told for which connection it sleeps, nor
//! whether a retry will follow, so it could acquire a lock that nobody releases.
//!
//! The wait is therefore deferred. When `xSleep` is called right after this thread was refused the write
//! lock, it records the duration and returns at once. When SQLite then begins the transaction again, the
//! connection spends that duration in the queue. A lock that is granted during this wait belongs to an open
//! transaction, and is released when SQLite ends that transaction. If SQLite does not retry, nothing has been
//! requested, so nothing needs to be released.
//!
//! # Example
//!
//! 1. A connection is refused the write lock, and calls [`BusyRetry::refuse`].
//! 2. The busy handler calls `xSleep` for 1 ms. [`sleep`] records the 1 ms and returns immediately.
//! 3. SQLite restarts the transaction. [`BusyRetry::begin`] returns 1 ms, and the connection waits in the
//!    leader's queue for up to that long.
//! 4. If the lock is granted, the transaction writes. Otherwise the cycle repeats with the handler's next
//!    sleep, 2 ms.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum time from a refusal to the sleep, and from the sleep to the retry, for the calls to count as
/// related. SQLite needs only microseconds. If the thread is descheduled for longer, it falls back to
/// sleeping or polling, as it would with a local file.
const GAP_MAX: Duration = Duration::from_millis(10);

/// The first two sleeps of SQLite's built-in busy handler. They distinguish the handler from an application
/// that calls `sqlite3_sleep`, which must really sleep. At worst, such an application has these two sleeps
/// skipped, and only right after a refusal.
const HANDLER_SLEEPS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(2)];

/// The most recent refusal of a write lock on a thread.
#[derive(Clone, Copy)]
struct LockRefusal {
    /// The `id` of the `BusyRetry` that was refused.
    writer: u64,
    /// When the lock was refused. Updated when `xSleep` returns.
    at: Instant,
    /// Number of consecutive sleeps that were attributed to the busy handler. Indexes `HANDLER_SLEEPS`.
    recognised: usize,
    /// The time that `xSleep` has deferred to the queue: zero if `xSleep` really slept, and `None` until
    /// `xSleep` is called.
    deferred_sleep: Option<Duration>,
}

thread_local! {
    static LATEST: Cell<Option<LockRefusal>> = const { Cell::new(None) };
}

fn take_latest() -> Option<LockRefusal> {
    LATEST.take().filter(|refusal| refusal.at.elapsed() < GAP_MAX)
}

/// Implements `xSleep`: defers `time` to the retry if the call comes from the busy handler after a refusal,
/// and otherwise calls `really` to sleep.
///
/// `is_handler` is true if the caller is known to be a busy handler. If it is false, the handler is
/// recognized by the durations in `HANDLER_SLEEPS`.
pub fn sleep(time: Duration, is_handler: bool, really: impl FnOnce()) {
    let Some(mut refusal) = take_latest().filter(|refusal| refusal.deferred_sleep.is_none()) else {
        return really();
    };
    let expected = HANDLER_SLEEPS.get(refusal.recognised);
    if is_handler || expected.is_none_or(|&expected| time == expected) {
        refusal.recognised += 1;
        refusal.deferred_sleep = Some(time);
    } else {
        really();
        refusal.recognised = 0;
        refusal.deferred_sleep = Some(Duration::ZERO);
    }
    LATEST.set(Some(LockRefusal { at: Instant::now(), ..refusal }));
}

/// Tracks the attempts of one connection to get the write lock.
pub struct BusyRetry {
    id: u64,
    is_refused: bool,
    recognised: usize,
}

impl BusyRetry {
    /// Creates the state for a connection that has not been refused yet.
    pub fn new() -> BusyRetry {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        BusyRetry { id: NEXT.fetch_add(1, Ordering::Relaxed), is_refused: false, recognised: 0 }
    }

    /// Records that this connection has just been refused the write lock, so that a following `xSleep` on
    /// this thread can be attributed to the connection.
    pub fn refuse(&mut self) {
        self.is_refused = true;
        LATEST.set(Some(LockRefusal {
            writer: self.id,
            at: Instant::now(),
            recognised: self.recognised,
            deferred_sleep: None,
        }));
    }

    /// Called at the start of each transaction. If the transaction retries a refused one and `xSleep` has
    /// deferred its sleep, returns how long the connection may wait in the queue.
    pub fn begin(&mut self) -> Option<Duration> {
        self.recognised = 0;
        if !std::mem::take(&mut self.is_refused) {
            return None;
        }
        let refusal = take_latest().filter(|refusal| refusal.writer == self.id)?;
        let owed = refusal.deferred_sleep?;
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
            LATEST.set(LATEST.get().map(|refusal| LockRefusal { at, ..refusal }));
        };
        let mut writer = BusyRetry::new();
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
