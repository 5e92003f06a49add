//! The wait for a condition, which all tests share. The test programs include this file too.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Time after which a test gives up on something that must happen. Some requests compute for several seconds,
/// and ten times as long while other processes use all processors.
pub const MAX_WAIT: Duration = Duration::from_secs(120);
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// Result of checking a condition: `true`, `Some` and `Ok` end the wait.
pub trait Condition {
    /// Value that the wait returns.
    type Value;

    /// Returns the value, or a description of what was found instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Condition for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> Condition for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|found| format!("; last found: {found:?}"))
    }
}

/// Checks a condition until it holds, and panics after [`MAX_WAIT`]. It blocks its thread, so an async test
/// whose tasks must run meanwhile needs a runtime with several threads.
#[track_caller]
pub fn wait_until<C: Condition>(what: &str, mut check: impl FnMut() -> C) -> C::Value {
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        match check().into_result() {
            Ok(value) => return value,
            Err(found) => assert!(Instant::now() < deadline, "timed out waiting for: {what}{found}"),
        }
        std::thread::sleep(POLL_PERIOD);
    }
}
