//! Replaces `print!`, `println!`, `eprint!` and `eprintln!` in the `dqlite` command with versions that never
//! panic.
//!
//! The standard macros panic if a write fails, for example because the reader of a pipe has exited or the
//! disk is full. A node that runs in `dqlite serve` must not crash for such a reason. The macros here record
//! the first error on standard output and continue. When a short-lived subcommand has finished,
//! [`final_outcome`] turns a recorded error into a failing exit code, so that a script does not mistake
//! truncated output for a complete result.

use std::fmt::Arguments;
use std::io::{Error, ErrorKind, Write, stderr, stdout};
use std::sync::OnceLock;

use crate::output::progress::without_line;
use crate::output::{CommandOutcome, program_name};

/// The first error that occurred while writing to standard output.
static LOST: OnceLock<Error> = OnceLock::new();

macro_rules! print {
    ($($text:tt)*) => { $crate::output::printing::print(format_args!($($text)*)) };
}

macro_rules! println {
    () => { print!("\n") };
    ($($text:tt)*) => { print!("{}\n", format_args!($($text)*)) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::output::printing::print_error(format_args!($($text)*)) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { eprint!("{}\n", format_args!($($text)*)) };
}

/// Writes to standard output, and records a failure in `LOST`. This is the implementation of `print!`.
pub fn print(text: Arguments<'_>) {
    if let Err(error) = without_line(|| stdout().write_fmt(text)) {
        LOST.get_or_init(|| error);
    }
}

/// Writes to standard error, and ignores a failure. This is the implementation of `eprint!`.
pub fn print_error(text: Arguments<'_>) {
    // If standard error fails, there is nowhere left to report the failure.
    let _ = without_line(|| stderr().write_fmt(text));
}

/// Returns the final outcome of a command. If a write to standard output has failed, `CommandOutcome::Good`
/// becomes `CommandOutcome::Bad`.
pub fn final_outcome(outcome: CommandOutcome) -> CommandOutcome {
    let Some(error) = LOST.get() else { return outcome };
    // A broken pipe needs no message, because the reader, such as `head`, has chosen to stop reading.
    if error.kind() != ErrorKind::BrokenPipe {
        eprintln!("{}: cannot write the result: {error}", program_name());
    }
    if outcome == CommandOutcome::Good { CommandOutcome::Bad } else { outcome }
}
