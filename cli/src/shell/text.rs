//! Text files as people save them: converted to UTF-8, and cut at line ends of every kind. Memory does not
//! depend on the size of the file or of a line.

use std::io::{self, ErrorKind, Read};

use anyhow::{Result, anyhow, bail};
use encoding_rs::{Decoder, DecoderResult, UTF_8};

use crate::error::render;

/// Number of bytes that are read at once. A longer line is returned in several pieces.
const PIECE_SIZE: usize = 64 << 10;

/// Beginnings of files that are no text in an encoding that can be read, with the cause and the remedy.
const OTHER_FILES: [(&[u8], &str); 6] = [
    (b"\xff\xfe\0\0", "its encoding is UTF-32: save it as UTF-8"),
    (b"\0\0\xfe\xff", "its encoding is UTF-32: save it as UTF-8"),
    (b"PK\x03\x04", "this is a spreadsheet or a ZIP archive, not text: save it as CSV, or unpack it"),
    (b"\xd0\xcf\x11\xe0", "this is an Excel workbook, not text: save it as CSV"),
    (b"\x1f\x8b", "this file is compressed with gzip, and is not text: unpack it"),
    (b"SQLite format 3\0", "this is an SQLite database, not text: use the command restore or load"),
];

/// Beginnings of the output of `.dump`, here and in sqlite3.
const DUMPS: [&[u8]; 2] =
    [b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n", b"/* WARNING: Script requires that SQLITE_DBCONFIG"];
/// Byte order mark of UTF-8.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Encoding of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Encoding {
    /// UTF-8, or UTF-16 with a byte order mark. A dump is read as [`Encoding::Bytes`].
    #[default]
    Detected,
    /// The encoding that the user has named, unless the file has a byte order mark.
    Named(&'static encoding_rs::Encoding),
    /// None: texts are stored with the bytes that they have in the file.
    Bytes,
}

impl Encoding {
    /// Returns the encoding with this name.
    pub fn parse(name: &str) -> Result<Encoding> {
        match encoding_rs::Encoding::for_label_no_replacement(name.as_bytes()) {
            Some(encoding) => Ok(Encoding::Named(encoding)),
            None if name == "bytes" => Ok(Encoding::Bytes),
            None => Err(anyhow!(
                "there is no encoding {name}. Examples: utf-8, utf-16le, windows-1252, macintosh, shift_jis, \
                 and bytes, which converts nothing"
            )),
        }
    }
}

/// Reason why a file cannot be read further.
#[derive(Debug)]
pub struct Problem {
    /// Line that has the problem.
    pub line: u64,
    /// Cause and remedy.
    pub text: String,
}

/// Line with its end, or a part of a long line.
pub struct Piece<'a> {
    pub bytes: &'a [u8],
    /// Number of the line, from 1.
    pub line: u64,
    /// Whether the line ends with this piece.
    pub ends_line: bool,
}

/// Reader of a text file.
pub struct Text<'a> {
    input: Box<dyn Read + 'a>,
    decoder: Option<Decoder>,
    /// Converted text. The part before `start` was returned.
    buffer: Vec<u8>,
    start: usize,
    line: u64,
    /// Number of bytes that were read from the file.
    pub position: u64,
    is_ended: bool,
    /// Whether the buffer ends in front of bytes that are invalid in the encoding.
    is_malformed: bool,
}

impl<'a> Text<'a> {
    /// Reads the first bytes, which tell the encoding.
    pub fn new(input: impl Read + 'a, encoding: Encoding) -> Result<Text<'a>, Problem> {
        let input = Box::new(input);
        let buffer = Vec::new();
        let is_ended = false;
        let is_malformed = false;
        let mut text =
            Text { input, decoder: None, buffer, start: 0, line: 1, position: 0, is_ended, is_malformed };
        // Only an undecided beginning waits for more: the writer of a pipe may wait for an answer.
        let signs = || OTHER_FILES.iter().map(|(sign, _)| *sign).chain(DUMPS).chain([BYTE_ORDER_MARK]);
        while !text.is_ended
            && signs().any(|sign| sign.len() > text.buffer.len() && sign.starts_with(&text.buffer))
        {
            text.fill()?;
        }
        let head = std::mem::take(&mut text.buffer);
        text.decoder = match encoding {
            Encoding::Bytes => None,
            Encoding::Detected if DUMPS.iter().any(|sign| head.starts_with(sign)) => None,
            Encoding::Detected => Some(UTF_8.new_decoder()),
            Encoding::Named(encoding) => Some(encoding.new_decoder()),
        };
        if encoding == Encoding::Detected {
            check_beginning(&head).map_err(|error| Problem { line: 1, text: render(&error) })?;
        }
        text.append(&head);
        while text.buffer.starts_with(BYTE_ORDER_MARK) {
            text.buffer.drain(..BYTE_ORDER_MARK.len());
        }
        Ok(text)
    }

    /// Whether the bytes of the file are returned as they are, so that they may not be UTF-8.
    pub fn is_verbatim(&self) -> bool {
        self.decoder.is_none()
    }

    /// Returns the next bytes without consuming them: at least `size`, unless there are no more.
    pub fn peek(&mut self, size: usize) -> Result<&[u8], Problem> {
        while self.buffer.len() - self.start < size && !self.is_ended {
            self.fill()?;
        }
        Ok(&self.buffer[self.start..])
    }

    /// Returns the next line, which ends with LF, CR LF or CR. A long line comes in several pieces.
    pub fn next(&mut self) -> Result<Option<Piece<'_>>, Problem> {
        let mut searched = 0;
        let (size, ends_line) = loop {
            let rest = &self.buffer[self.start..];
            match memchr::memchr2(b'\n', b'\r', &rest[searched..]).map(|found| searched + found) {
                Some(end) if rest[end..].starts_with(b"\r\n") => break (end + 2, true),
                Some(end) if rest[end..] != *b"\r" || self.is_ended => break (end + 1, true),
                // The next byte decides whether this is CR or CR LF.
                Some(end) => searched = end,
                None if self.is_malformed => return Err(self.malformed()),
                None if self.is_ended && rest.is_empty() => return Ok(None),
                None if self.is_ended || rest.len() >= PIECE_SIZE => break (rest.len(), self.is_ended),
                None => searched = rest.len(),
            }
            self.fill()?;
        };
        let start = self.start;
        let line = self.line;
        self.start += size;
        self.line += u64::from(ends_line);
        Ok(Some(Piece { bytes: &self.buffer[start..self.start], line, ends_line }))
    }

    fn fill(&mut self) -> Result<(), Problem> {
        self.buffer.drain(..self.start);
        self.start = 0;
        let mut bytes = [0; PIECE_SIZE];
        let size = loop {
            match self.input.read(&mut bytes) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        let size = size.map_err(|error: io::Error| Problem { line: self.line, text: error.to_string() })?;
        self.position += size as u64;
        self.is_ended = size == 0;
        self.append(&bytes[..size]);
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) {
        let Some(decoder) = &mut self.decoder else { return self.buffer.extend_from_slice(bytes) };
        let end = self.buffer.len();
        let room = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        self.buffer.extend_from_slice(&vec![0; room.expect("a piece is small")]);
        let (result, _, written) =
            decoder.decode_to_utf8_without_replacement(bytes, &mut self.buffer[end..], self.is_ended);
        self.buffer.truncate(end + written);
        if result != DecoderResult::InputEmpty {
            self.is_malformed = true;
            self.is_ended = true;
        }
    }

    fn malformed(&self) -> Problem {
        let text = match self.decoder.as_ref().map_or(UTF_8, Decoder::encoding) {
            encoding if encoding == UTF_8 => {
                "the text is not UTF-8. Name its encoding: --encoding windows-1252 is that of Excel and \
                 Notepad in western languages, and --encoding bytes stores the bytes as they are"
                    .to_owned()
            }
            other => format!("the text is not {}: it is cut off, or needs another --encoding", other.name()),
        };
        Problem { line: self.line, text }
    }
}

/// Refuses a file whose first bytes show that it is neither UTF-8 nor UTF-16 with a byte order mark.
fn check_beginning(head: &[u8]) -> Result<()> {
    if let Some((_, problem)) = OTHER_FILES.iter().find(|(sign, _)| head.starts_with(sign)) {
        bail!(*problem);
    }
    let name = match head {
        [1..=0xfd, 0, 1..=0xff, 0, ..] => "utf-16le",
        [0, 1..=0xff, 0, 1..=0xff, ..] => "utf-16be",
        _ => return Ok(()),
    };
    Err(anyhow!("the text looks like UTF-16 without a byte order mark. If it is, use --encoding {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reader that returns one byte at a time, as a pipe may.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    fn lines(input: impl Read) -> Result<Vec<String>, Problem> {
        let mut text = Text::new(input, Encoding::Detected)?;
        let mut lines = Vec::new();
        while let Some(piece) = text.next()? {
            assert_eq!(piece.line, lines.len() as u64 + 1);
            lines.push(String::from_utf8(piece.bytes.to_vec()).unwrap());
        }
        Ok(lines)
    }

    #[test]
    fn lines_are_the_same_in_every_encoding_and_however_the_bytes_arrive() {
        let expected = ["é\r\n", "\r", "😀\r", "a\n", "\n", "b"];
        let marked = format!("\u{feff}{}", expected.concat());
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [expected.concat().into_bytes(), marked.clone().into_bytes(), little, big] {
            assert_eq!(lines(&bytes[..]).unwrap(), expected);
            assert_eq!(lines(Trickle(&bytes)).unwrap(), expected);
        }
    }

    #[test]
    fn text_that_cannot_be_read_is_refused_with_its_line_and_cause() {
        for (bytes, line, cause) in [
            (&b"a\r\nb\rK\xf6ln\n"[..], 3, "--encoding windows-1252"),
            (b"a\r\xf6", 2, "not UTF-8"),
            (b"\xff\xfea\0\n\0b", 2, "not UTF-16LE"),
            (b"i\0d\0", 1, "--encoding utf-16le"),
            (b"PK\x03\x04", 1, "spreadsheet"),
        ] {
            let problem = lines(bytes).unwrap_err();
            assert!(problem.line == line && problem.text.contains(cause), "{problem:?}");
        }
    }
}
