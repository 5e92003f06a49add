//! The macros `print`, `println`, `eprint` and `eprintln` of this program. Unlike those of Rust they never
//! panic: a node must not end because the reader of its output has ended, or because a disk is full.

use std::fmt::Arguments;
use std::io::{Error, ErrorKind, Write, stderr, stdout};
use std::sync::OnceLock;

use crate::output::{Outcome, program_name};

/// Error of the first text that standard output has not taken.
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

pub fn print(text: Arguments<'_>) {
    if let Err(error) = stdout().write_fmt(text) {
        LOST.get_or_init(|| error);
    }
}

pub fn print_error(text: Arguments<'_>) {
    // There is no other place for it.
    let _ = stderr().write_fmt(text);
}

/// Returns the outcome of a command, which is not good if its output was lost.
pub fn judge(outcome: Outcome) -> Outcome {
    let Some(error) = LOST.get() else { return outcome };
    // A reader that has ended, for instance `head`, knows it.
    if error.kind() != ErrorKind::BrokenPipe {
        eprintln!("{}: cannot write the result: {error}", program_name());
    }
    if outcome == Outcome::Good { Outcome::Bad } else { outcome }
}
