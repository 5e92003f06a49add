//! Progress of long work, in one line of a terminal. Files and scripts get none of it.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

/// Time between two updates of the line.
const PERIOD: Duration = Duration::from_millis(200);

/// Line that says how much is done.
pub struct Progress {
    what: String,
    begun: Instant,
    shown: Option<Instant>,
    is_visible: bool,
}

impl Progress {
    /// Begins a line. `what` says what is done, for instance "copying app". Without any update, the line says
    /// only this.
    pub fn new(what: &str, is_wanted: bool) -> Progress {
        let is_visible = is_wanted && stderr().is_terminal();
        if is_visible {
            eprint!("\r{what} ...\x1b[K");
        }
        Progress { what: what.into(), begun: Instant::now(), shown: None, is_visible }
    }

    /// Updates the line, at most five times a second.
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

impl Drop for Progress {
    /// Removes the line, so that the result or the error takes its place.
    fn drop(&mut self) {
        if self.is_visible {
            eprint!("\r\x1b[K");
        }
    }
}

/// Returns a number of things, as in "1 row" and "2 rows".
pub fn counted(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// Returns a size in megabytes with one decimal place. A small size has three, or it would look like nothing.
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
