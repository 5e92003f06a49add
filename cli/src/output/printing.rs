//! Replaces `print!`, `println!`, `eprint!` and `eprintln!` in the `dqlite` command with versions that never
//! panic, and that write each message in one piece.
//!
//! The standard macros panic if a write fails, for example because the reader of a pipe has exited or the
//! disk is full. A node that runs in `dqlite serve` must not crash for such a reason. The macros here record
//! the first error on standard output and continue. When a short-lived subcommand has finished,
//! [`final_outcome`] turns a recorded error into a failing exit code, so that a script does not mistake
//! truncated output for a complete result.
//!
//! The standard `eprint!` also makes a system call for each part of its format, and `print!` splits a line
//! that is longer than its buffer. A program that reads the output could then see half a line, and the lines
//! of processes that share a pipe, such as `dqlite run` and its application, could mix. So the macros here
//! format the whole message first.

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
    if let Err(error) = without_line(|| write_at_once(stdout(), text)) {
        LOST.get_or_init(|| error);
    }
}

/// Writes to standard error, and ignores a failure. This is the implementation of `eprint!`.
pub fn print_error(text: Arguments<'_>) {
    // If standard error fails, there is nowhere left to report the failure.
    let _ = without_line(|| write_at_once(stderr(), text));
}

/// Passes `text` to `out` in one call. The buffer of standard output is empty between two messages, and then
/// passes complete lines straight on to the system.
fn write_at_once(mut out: impl Write, text: Arguments<'_>) -> Result<(), Error> {
    out.write_all(text.to_string().as_bytes())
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

#[cfg(test)]
mod tests {
    use std::io::LineWriter;

    use super::*;

    /// A stream that records each call of `write`, as a stand-in for the system.
    #[derive(Default)]
    struct RecordedWrites(Vec<String>);

    impl Write for RecordedWrites {
        fn write(&mut self, bytes: &[u8]) -> Result<usize, Error> {
            self.0.push(String::from_utf8_lossy(bytes).into_owned());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> Result<(), Error> {
            Ok(())
        }
    }

    #[test]
    fn a_line_of_any_length_is_one_write_with_and_without_a_buffer() {
        for length in [1, 100_000] {
            let name = "x".repeat(length);
            let expected = [format!("dqlite: {name} has {length} bytes\n")];

            let mut like_stderr = RecordedWrites::default();
            write_at_once(&mut like_stderr, format_args!("dqlite: {name} has {length} bytes\n")).unwrap();
            assert_eq!(like_stderr.0, expected);

            let mut like_stdout = LineWriter::new(RecordedWrites::default());
            write_at_once(&mut like_stdout, format_args!("dqlite: {name} has {length} bytes\n")).unwrap();
            assert_eq!(like_stdout.get_ref().0, expected);
        }
    }
}
