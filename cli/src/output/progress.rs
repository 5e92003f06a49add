//! Shows the progress of a long operation, such as a backup or an import, on one line of standard error.
//!
//! A command that is silent for minutes looks as if it hangs. But many steps cannot report how far they are,
//! for example `PRAGMA integrity_check` or the sync of a large file. So a step only registers itself, by
//! creating a [`ProgressLine`], and a background thread redraws the line. The line has the elapsed time, and
//! also bytes and percent if the step reports them.
//!
//! Steps can nest or run in parallel, and the line shows the step that began last. For example, a restore
//! shows "reading the backup of app", is interrupted by "downloading" for each file in S3, and returns to
//! "reading the backup of app" after each download.
//!
//! The line appears only if standard error is a terminal, so log files and scripts never receive the control
//! sequences. The print macros erase the line before they print. This module also formats counts and sizes
//! for messages.

use std::io::{IsTerminal, Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Once};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::termios::{tcgetpgrp, tcgetwinsize};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::printable;

/// The time between two redraws of the progress line.
const PERIOD: Duration = Duration::from_millis(200);
/// The time after which [`ProgressLine::if_slow`] appears.
const SLOW: Duration = Duration::from_secs(1);
/// The width that is assumed for a terminal that does not report its width.
const DEFAULT_COLUMNS: usize = 80;

/// Whether progress is shown at all.
static IS_ENABLED: LazyLock<AtomicBool> = LazyLock::new(|| stderr().is_terminal().into());
/// Starts the thread that redraws the line, when the first step begins.
static REDRAWING: Once = Once::new();
static SCREEN: Mutex<ProgressScreen> =
    Mutex::new(ProgressScreen { steps: Vec::new(), last_id: 0, drawn: String::new(), pauses: 0 });

/// The running steps, and what the terminal shows of them.
struct ProgressScreen {
    /// The steps, in the order in which they began.
    steps: Vec<RunningStep>,
    last_id: u64,
    /// The text on the terminal. Empty if the line is erased.
    drawn: String,
    /// Number of running calls of [`without_line`].
    pauses: usize,
}

struct RunningStep {
    id: u64,
    what: String,
    begun: Instant,
    /// Time after which this step makes the line appear.
    delay: Duration,
    /// The processed and the total number of bytes, if the step has reported them.
    bytes: Option<(u64, u64)>,
}

impl RunningStep {
    /// Formats the line. The name of the step is shortened to fit into `columns`, because a line that wraps
    /// cannot be redrawn in place.
    fn text(&self, elapsed: Duration, columns: usize) -> String {
        let seconds = elapsed.as_secs();
        let figures = match self.bytes {
            None if seconds == 0 => " ...".into(),
            None => format!(" ... {seconds} s"),
            Some((done, total)) => {
                let total = total.max(done);
                let percent = done.saturating_mul(100) / total.max(1);
                let speed = megabytes((done as f64 / elapsed.as_secs_f64().max(0.001)) as u64);
                let [done, total] = [done, total].map(megabytes);
                format!(": {done} of {total} MB, {speed} MB/s, {percent}%, {seconds} s")
            }
        };
        let width = columns.saturating_sub(1);
        cut_to_width(&self.what, width.saturating_sub(figures.width())) + &cut_to_width(&figures, width)
    }
}

fn cut_to_width(text: &str, width: usize) -> String {
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or(0);
        used <= width
    };
    text.chars().take_while(fits).collect()
}

impl ProgressScreen {
    fn redraw(&mut self) {
        let is_due = self.pauses == 0 && self.steps.iter().any(|step| step.begun.elapsed() >= step.delay);
        let text = match self.steps.last() {
            Some(step) if is_due => {
                let columns = tcgetwinsize(stderr()).map_or(0, |size| usize::from(size.ws_col));
                step.text(step.begun.elapsed(), if columns == 0 { DEFAULT_COLUMNS } else { columns })
            }
            _ => String::new(),
        };
        self.show(text);
    }

    fn show(&mut self, text: String) {
        // A job in the background would overwrite what the user is typing.
        let is_background = || tcgetpgrp(stderr()).is_ok_and(|group| group != rustix::process::getpgrp());
        if text != self.drawn && !is_background() {
            let _ = stderr().write_all(format!("\r{text}\x1b[K").as_bytes());
            self.drawn = text;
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
    let mut screen = SCREEN.lock();
    screen.steps.clear();
    screen.redraw();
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

/// A running step, which the progress line shows until the value is dropped.
pub struct ProgressLine {
    /// The id of the [`RunningStep`], or `None` if the step is not shown.
    id: Option<u64>,
}

impl ProgressLine {
    /// Shows a step at once, if `is_wanted` is true and standard error is a terminal. `what` names the step,
    /// for example "copying app".
    pub fn new(what: &str, is_wanted: bool) -> ProgressLine {
        if is_wanted { ProgressLine::begin(what, Duration::ZERO) } else { ProgressLine { id: None } }
    }

    /// Works like [`ProgressLine::new`] for a step that is usually short. The line appears only when this
    /// step, or a step around it, has taken a second.
    pub fn if_slow(what: &str) -> ProgressLine {
        ProgressLine::begin(what, SLOW)
    }

    fn begin(what: &str, delay: Duration) -> ProgressLine {
        if !IS_ENABLED.load(Ordering::Relaxed) {
            return ProgressLine { id: None };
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
        let mut screen = SCREEN.lock();
        screen.last_id += 1;
        let id = screen.last_id;
        screen.steps.push(RunningStep {
            id,
            what: printable(what),
            begun: Instant::now(),
            delay,
            bytes: None,
        });
        if delay.is_zero() {
            screen.redraw();
        }
        ProgressLine { id: Some(id) }
    }

    /// Records that `done` of `total` bytes are processed. This method is cheap, and can be called often.
    pub fn update(&mut self, done: u64, total: u64) {
        let Some(id) = self.id else { return };
        let mut screen = SCREEN.lock();
        let Some(step) = screen.steps.iter_mut().find(|step| step.id == id) else { return };
        let is_first = step.bytes.replace((done, total)).is_none();
        if is_first && step.delay.is_zero() {
            screen.redraw();
        }
    }
}

impl Drop for ProgressLine {
    /// Ends the step. The end of the last step erases the line.
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut screen = SCREEN.lock();
        screen.steps.retain(|step| step.id != id);
        if screen.steps.is_empty() {
            screen.redraw();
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
    fn the_line_fits_into_the_terminal_and_keeps_its_figures() {
        let bytes = Some((10_000_000, 40_000_000));
        let step =
            RunningStep { id: 1, what: "copying 商店".into(), begun: Instant::now(), delay: SLOW, bytes };
        let text = |columns| step.text(Duration::from_secs(2), columns);
        assert_eq!(text(80), "copying 商店: 10.0 of 40.0 MB, 5.0 MB/s, 25%, 2 s");
        assert_eq!(text(49), "copying 商: 10.0 of 40.0 MB, 5.0 MB/s, 25%, 2 s");
        assert!((1..80).all(|columns| text(columns).width() < columns));
    }

    #[test]
    fn a_small_database_does_not_look_empty() {
        assert_eq!([0, 4096, 100_000, 1_540_000].map(megabytes), ["0.0", "0.004", "0.1", "1.5"]);
    }
}
