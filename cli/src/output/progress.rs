//! Shows the progress of a long operation, such as a backup or an import, on one line of standard error.
//!
//! The line is redrawn in place and erased when the operation ends. It appears only if standard error is a
//! terminal, so log files and scripts never receive the control sequences. This module also formats counts
//! and sizes for messages.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

/// The minimum time between two redraws of the progress line.
const PERIOD: Duration = Duration::from_millis(200);

/// A progress line on standard error. Dropping the value erases the line.
pub struct ProgressLine {
    what: String,
    begun: Instant,
    shown: Option<Instant>,
    is_visible: bool,
}

impl ProgressLine {
    /// Shows a progress line if `is_wanted` is true and standard error is a terminal. `what` names the
    /// operation, for example "copying app". The line shows only `what` until the first call of
    /// [`ProgressLine::update`].
    pub fn new(what: &str, is_wanted: bool) -> ProgressLine {
        let is_visible = is_wanted && stderr().is_terminal();
        if is_visible {
            eprint!("\r{what} ...\x1b[K");
        }
        ProgressLine { what: what.into(), begun: Instant::now(), shown: None, is_visible }
    }

    /// Shows that `done` of `total` bytes are processed, and the average speed. The line is redrawn at most
    /// once per `PERIOD`, so this method can be called often.
    pub fn update(&mut self, done: u64, total: u64) {
        if self.is_visible && self.shown.is_none_or(|shown| shown.elapsed() >= PERIOD) {
            self.shown = Some(Instant::now());
            let speed = done as f64 / self.begun.elapsed().as_secs_f64().max(0.001);
            let total = megabytes(total.max(done));
            let done = megabytes(done);
            let speed = megabytes(speed as u64);
            eprint!("\r{}: {done} of {total} MB, {speed} MB/s\x1b[K", self.what);
            let _ = stderr().flush();
        }
    }
}

impl Drop for ProgressLine {
    /// Erases the line, so that the command's result or error message takes its place.
    fn drop(&mut self) {
        if self.is_visible {
            eprint!("\r\x1b[K");
        }
    }
}

/// Formats a count with its noun in singular or plural, as in "1 row" and "2 rows".
pub fn counted(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// Formats a size in megabytes, without the unit and with one decimal place. A nonzero size below 0.1 MB gets
/// three decimal places, so that it does not look like zero.
pub fn megabytes(bytes: u64) -> String {
    let places = if (1..100_000).contains(&bytes) { 3 } else { 1 };
    format!("{:.places$}", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_database_does_not_look_empty() {
        assert_eq!([0, 4096, 100_000, 1_540_000].map(megabytes), ["0.0", "0.004", "0.1", "1.5"]);
    }
}
