//! Destinations of the shell's output. Files and pipes get the bytes of names and values. A terminal would
//! execute their control characters, so it gets them as escapes.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write, stderr, stdout};

use anyhow::{Context, Result};

/// Standard output or a file.
pub struct Destination {
    out: BufWriter<Box<dyn Write>>,
    pub is_terminal: bool,
}

impl Destination {
    pub fn stdout() -> Destination {
        Destination::new(stdout())
    }

    /// Creates or empties a file.
    pub fn file(path: &str) -> Result<Destination> {
        File::create(path).map(Destination::new).with_context(|| path.to_owned())
    }

    fn new(out: impl Write + IsTerminal + 'static) -> Destination {
        Destination { is_terminal: out.is_terminal(), out: BufWriter::new(Box::new(out)) }
    }

    /// Writes a line with a name, which in a terminal cannot pass for two names.
    pub fn name(&mut self, name: &str) -> io::Result<()> {
        let name = if self.is_terminal { one_line(name) } else { name.into() };
        writeln!(self, "{name}")
    }
}

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let shown = self.is_terminal.then(|| printable(bytes));
        self.out.write_all(shown.as_deref().map_or(bytes, str::as_bytes)).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Returns a text in which control characters other than LF and tab, and bytes that are not UTF-8, are
/// escapes such as `\x1b`.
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

/// Returns a printable text without line ends and tabs.
pub fn one_line(text: &str) -> String {
    printable(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// Prints a message on standard error. Messages quote names and values, which clients have chosen.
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
