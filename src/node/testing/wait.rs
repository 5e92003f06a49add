//! Lets a test wait until a condition holds, instead of sleeping for a fixed time.
//!
//! A fixed sleep is either slow or fails on a busy machine. [`wait_until`] polls the condition every 5 ms,
//! and fails the test only after a generous timeout, which the environment variable `CHECK_PATIENCE` can
//! multiply. The integration tests include this file too, so that all tests use the same timeout.

use std::fmt::Debug;
use std::time::{Duration, Instant};

const POLL_PERIOD: Duration = Duration::from_millis(5);

/// Returns the factor by which tests multiply their timeouts. It is 1, unless `CHECK_PATIENCE` sets another
/// factor for a slow machine.
pub fn patience() -> u32 {
    let text = std::env::var("CHECK_PATIENCE").unwrap_or_default();
    if text.is_empty() { 1 } else { text.parse().expect("CHECK_PATIENCE is a whole number") }
}

/// Returns the time after which a test stops waiting for something that must happen. The time is long,
/// because some requests compute for several seconds, and take ten times as long while other processes use
/// all processors.
pub fn max_wait() -> Duration {
    Duration::from_secs(120) * patience()
}

/// Result of checking a condition: `true`, `Some` and `Ok` end the wait.
pub trait WaitCondition {
    /// Value that the wait returns.
    type Value;

    /// Returns the value if the condition holds, and otherwise a description of what was found.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl WaitCondition for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> WaitCondition for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> WaitCondition for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|found| format!("; last found: {found:?}"))
    }
}

/// Calls `check` until its condition holds, and returns the resulting value. Panics with `what` in the
/// message after [`max_wait`]. This function blocks its thread, so an async test whose tasks must run
/// meanwhile needs a multi-threaded runtime.
#[track_caller]
pub fn wait_until<C: WaitCondition>(what: &str, mut check: impl FnMut() -> C) -> C::Value {
    let deadline = Instant::now() + max_wait();
    loop {
        match check().into_result() {
            Ok(value) => return value,
            Err(found) => assert!(Instant::now() < deadline, "timed out waiting for: {what}{found}"),
        }
        std::thread::sleep(POLL_PERIOD);
    }
}
