//! Turns the sleep of SQLite's busy handler into a wait in the queue of the write lane.
//!
//! A sleeping writer would lose against those that come at the right moment. But `xSleep` does not say for
//! which connection it sleeps, nor whether a repetition follows, so it must not take the lane. Right after a
//! refused write lock it only notes the time and returns. The connection spends this time in the queue when
//! SQLite repeats the transaction. So the lane is never held while SQLite holds no lock.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Longest time between a refusal, the sleep and the repetition. SQLite needs microseconds. If the thread
/// loses its processor for longer, it sleeps or polls as with a file.
const GAP_MAX: Duration = Duration::from_millis(10);

/// Refusal of a write lock, by which a connection recognises the sleep that followed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Refusal(u64);

#[derive(Clone, Copy)]
struct Latest {
    refusal: Refusal,
    /// Time of the refusal, and then of the sleep.
    at: Instant,
    sleep: Option<Duration>,
}

thread_local! {
    static LATEST: Cell<Option<Latest>> = const { Cell::new(None) };
}

fn take_latest() -> Option<Latest> {
    LATEST.take().filter(|latest| latest.at.elapsed() < GAP_MAX)
}

/// Records that this thread was refused a write lock.
pub fn refuse() -> Refusal {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let refusal = Refusal(NEXT.fetch_add(1, Ordering::Relaxed));
    LATEST.set(Some(Latest { refusal, at: Instant::now(), sleep: None }));
    refusal
}

/// Leaves a sleep to the connection that was just refused. Returns false if there is none.
pub fn defer(sleep: Duration) -> bool {
    let Some(latest) = take_latest().filter(|latest| latest.sleep.is_none()) else { return false };
    LATEST.set(Some(Latest { at: Instant::now(), sleep: Some(sleep), ..latest }));
    true
}

/// Returns the time that SQLite wanted to sleep after this refusal.
pub fn deferred(refusal: Refusal) -> Option<Duration> {
    take_latest().filter(|latest| latest.refusal == refusal)?.sleep
}
