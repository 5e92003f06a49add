//! Shows the progress of a long operation, such as a backup or an import, on one line of standard error.
//!
//! A command that is silent for minutes looks as if it hangs. But many steps cannot report how far they are,
//! for example `PRAGMA integrity_check` or the sync of a large file. So a step only registers itself, by
//! creating a [`ProgressLine`], and a background thread has the crate `indicatif` redraw the line. The line
//! has the elapsed time, and also bytes and percent if the step reports them.
//!
//! Steps can nest or run in parallel, and the line shows the step that began last. For example, a restore
//! shows "reading the backup of app", is interrupted by "downloading" for each file in S3, and returns to
//! "reading the backup of app" after each download.
//!
//! The line appears only if standard error is a terminal, so log files and scripts never receive the control
//! sequences. The print macros erase the line before they print. This module also formats counts and sizes
//! for messages.

use std::io::{IsTerminal, stderr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use rustix::termios::tcgetpgrp;

use super::printable;

/// The time between two redraws of the progress line.
const PERIOD: Duration = Duration::from_millis(200);
/// The time after which [`ProgressLine::if_slow`] appears.
const SLOW: Duration = Duration::from_secs(1);

/// The templates of `indicatif` for a step that is not shown, for one that reports no bytes, and for one that
/// does.
const HIDDEN: &str = "";
const WITH_TIME: &str = "{wide_msg} {elapsed_precise}";
const WITH_BYTES: &str =
    "{wide_msg} {percent}% of {decimal_total_bytes}, {decimal_bytes_per_sec}, {elapsed_precise}";

/// Whether progress is shown at all.
static IS_ENABLED: LazyLock<AtomicBool> = LazyLock::new(|| stderr().is_terminal().into());
/// Starts the thread that redraws the line, when the first step begins.
static REDRAWING: Once = Once::new();
static SCREEN: Mutex<ProgressScreen> = Mutex::new(ProgressScreen { steps: Vec::new(), pauses: 0 });

/// The running steps, of which at most one is shown.
struct ProgressScreen {
    /// The steps, in the order in which they began.
    steps: Vec<Arc<RunningStep>>,
    /// Number of running calls of [`without_line`]. `ProgressBar::suspend` cannot serve that function: it
    /// holds a lock, so a question that prints its prompt would deadlock.
    pauses: usize,
}

struct RunningStep {
    bar: ProgressBar,
    /// Time after which this step makes the line appear.
    delay: Duration,
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid")
}

impl ProgressScreen {
    fn redraw(&self) {
        // A job in the background would overwrite what the user is typing.
        let is_background = || tcgetpgrp(stderr()).is_ok_and(|group| group != rustix::process::getpgrp());
        let is_due = self.steps.iter().any(|step| step.bar.elapsed() >= step.delay);
        let is_shown = is_due && self.pauses == 0 && !is_background();
        for (number, step) in (1..).zip(&self.steps) {
            step.bar.set_style(style(match step.bar.length() {
                _ if !is_shown || number < self.steps.len() => HIDDEN,
                None => WITH_TIME,
                Some(_) => WITH_BYTES,
            }));
            step.bar.force_draw();
        }
    }
}

/// Turns all progress lines of this process off, as `--json` requires.
pub fn disable() {
    IS_ENABLED.store(false, Ordering::Relaxed);
}

/// Stops showing the steps that are running. The SQL shell calls this before it writes results to the
/// terminal, because a redraw would overwrite a row that is only half written.
pub fn dismiss_steps() {
    for step in SCREEN.lock().steps.drain(..) {
        step.bar.finish_and_clear();
    }
}

/// Erases the progress line, and keeps it away while `work` prints a message or asks a question.
pub fn without_line<T>(work: impl FnOnce() -> T) -> T {
    if !REDRAWING.is_completed() {
        return work();
    }
    let mut screen = SCREEN.lock();
    screen.pauses += 1;
    screen.redraw();
    drop(screen);
    let result = work();
    SCREEN.lock().pauses -= 1;
    result
}

/// A running step, which the progress line shows until the value is dropped. Contains `None` if the step is
/// never shown.
pub struct ProgressLine(Option<Arc<RunningStep>>);

impl ProgressLine {
    /// Shows a step at once, if `is_wanted` is true and standard error is a terminal. `what` names the step,
    /// for example "copying app".
    pub fn new(what: &str, is_wanted: bool) -> ProgressLine {
        if is_wanted { ProgressLine::begin(what, Duration::ZERO) } else { ProgressLine(None) }
    }

    /// Works like [`ProgressLine::new`] for a step that is usually short. The line appears only when this
    /// step, or a step around it, has taken a second.
    pub fn if_slow(what: &str) -> ProgressLine {
        ProgressLine::begin(what, SLOW)
    }

    fn begin(what: &str, delay: Duration) -> ProgressLine {
        if !IS_ENABLED.load(Ordering::Relaxed) {
            return ProgressLine(None);
        }
        REDRAWING.call_once(|| {
            // The command can do its work without this thread.
            let _ = thread::Builder::new().spawn(|| {
                loop {
                    thread::sleep(PERIOD);
                    SCREEN.lock().redraw();
                }
            });
        });
        let bar = ProgressBar::no_length().with_style(style(HIDDEN)).with_message(printable(what));
        let step = Arc::new(RunningStep { bar, delay });
        let mut screen = SCREEN.lock();
        screen.steps.push(Arc::clone(&step));
        if delay.is_zero() {
            screen.redraw();
        }
        ProgressLine(Some(step))
    }

    /// Records that `done` of `total` bytes are processed. This method is cheap, and can be called often.
    pub fn update(&mut self, done: u64, total: u64) {
        if let Some(step) = &self.0 {
            step.bar.update(|state| {
                state.set_len(total.max(done));
                state.set_pos(done);
            });
        }
    }
}

impl Drop for ProgressLine {
    /// Ends the step, and erases the line if it shows this step.
    fn drop(&mut self) {
        let Some(step) = &self.0 else { return };
        let mut screen = SCREEN.lock();
        screen.steps.retain(|other| !Arc::ptr_eq(other, step));
        step.bar.finish_and_clear();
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
