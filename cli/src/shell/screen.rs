//! Writes the SQL shell's output to standard output or to a file, and protects terminals from control
//! characters.
//!
//! Any client of the cluster can store names and values that contain terminal escape sequences. If the shell
//! printed such data unchanged, the data could erase or fake parts of the screen. So when the output is a
//! terminal, control characters are shown as visible escapes such as `\x1b`. Files and pipes receive the
//! original bytes, so that exported data stays exact.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write, stderr, stdout};

use anyhow::{Context, Result};

/// The buffered destination of the shell's results: standard output, or a file from `.output` or `.once`. If
/// the destination is a terminal, everything written to it passes through [`printable`].
pub struct ShellOutput {
    out: BufWriter<Box<dyn Write>>,
    pub is_terminal: bool,
}

impl ShellOutput {
    pub fn stdout() -> ShellOutput {
        ShellOutput::new(stdout())
    }

    /// Opens the file `path` as a destination. The file is created, or truncated if it exists.
    pub fn file(path: &str) -> Result<ShellOutput> {
        File::create(path).map(ShellOutput::new).with_context(|| path.to_owned())
    }

    fn new(out: impl Write + IsTerminal + 'static) -> ShellOutput {
        ShellOutput { is_terminal: out.is_terminal(), out: BufWriter::new(Box::new(out)) }
    }

    /// Writes `name` on a line of its own. In a terminal, line breaks and tabs in the name are escaped, so
    /// that one name cannot look like two.
    pub fn name(&mut self, name: &str) -> io::Result<()> {
        let name = if self.is_terminal { one_line(name) } else { name.into() };
        writeln!(self, "{name}")
    }
}

impl Write for ShellOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_terminal {
            crate::output::progress::dismiss_steps();
            self.out.write_all(printable(bytes).as_bytes())?;
        } else {
            self.out.write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Makes `bytes` safe to print in a terminal. Control characters other than LF and tab, and bytes that are
/// not valid UTF-8, become escapes such as `\x1b`.
pub fn printable(bytes: &[u8]) -> Cow<'_, str> {
    let is_escaped = |c: char| crate::output::is_active(c) && c != '\n' && c != '\t';
    if let Ok(text) = str::from_utf8(bytes)
        && !text.contains(is_escaped)
    {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            let _ = match c {
                _ if !is_escaped(c) => text.write_char(c),
                '\0'..='\x7f' => write!(text, "\\x{:02x}", c as u32),
                _ => write!(text, "{}", c.escape_unicode()),
            };
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text.into()
}

/// Works like [`printable`], but also escapes LF and tab, so that the result is a single line.
pub fn one_line(text: &str) -> String {
    printable(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// Prints a message on standard error. In a terminal, the message is escaped, because it may quote names and
/// values that other clients have chosen.
pub fn warn(text: &str) {
    if stderr().is_terminal() {
        eprintln!("{}", one_line(text));
    } else {
        eprintln!("{text}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_and_invalid_bytes_become_text() {
        assert_eq!(printable(b"\x1b[2J\r\n\t\xc2\x9b\xff\xc3\xa9\0"), "\\x1b[2J\\x0d\n\t\\u{9b}\\xffé\\x00");
        assert_eq!(one_line("a\nb\x07\u{202e}"), "a\\nb\\x07\\u{202e}");
    }
}
