//! Reads SQL scripts and CSV files for the SQL shell, converts them to UTF-8, and splits them into lines.
//!
//! Such files come from many editors and spreadsheets. They may be in UTF-16 or a legacy encoding, may start
//! with a byte order mark, and may end their lines with LF, CR LF or CR. [`TextReader`] handles these
//! variants in one place. By default it expects UTF-8, or UTF-16 with a byte order mark, and the user can
//! name another encoding. A byte that is invalid in the encoding causes an error with a line number, because
//! substituting another character would silently corrupt the data. So does a NUL character, which shows that
//! the file is not text in that encoding: archives, databases and text in a wider encoding all contain it.
//!
//! SQL scripts that were exported with `.dump`, in this shell or in `sqlite3`, are an exception. SQLite can
//! store text that is not valid UTF-8, and such a script may contain that text. So [`TextReader`] recognises
//! a dump by its first bytes, and passes all its bytes on unchanged.
//!
//! The input is streamed, and a long line is returned in several pieces. Memory use therefore depends neither
//! on the size of the file nor on the length of a line.

use std::io::{self, ErrorKind, Read};

use anyhow::{Result, anyhow};
use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// The number of bytes that are read at once. A line that is longer than this may be returned in several
/// pieces.
const PIECE_SIZE: usize = 64 << 10;

/// The possible first bytes of the output of `.dump`, in this shell and in `sqlite3`.
const DUMPS: [&[u8]; 2] =
    [b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n", b"/* WARNING: Script requires that SQLITE_DBCONFIG"];
/// The byte order mark, encoded in UTF-8.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

const HAS_INVALID_BYTES: &str = "it has an invalid byte. Name its encoding, such as --encoding windows-1252 \
    for Excel and Notepad in western languages";
const HAS_NUL: &str = "it has a NUL character. For UTF-16 without a byte order mark, use --encoding \
    utf-16le. Use --encoding bytes only if the values really contain NUL";

/// How the bytes of a file are decoded (`--encoding`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FileEncoding {
    /// UTF-8, or UTF-16 if the file has its byte order mark. The output of `.dump` is read as with
    /// [`FileEncoding::Bytes`].
    #[default]
    Detected,
    /// The encoding that the user has named. A byte order mark in the file overrides it.
    Named(&'static encoding_rs::Encoding),
    /// No conversion: text is stored with exactly the bytes that it has in the file.
    Bytes,
}

impl FileEncoding {
    /// Parses a value of `--encoding`: `bytes`, or the name of a web encoding such as `windows-1252`.
    pub fn parse(name: &str) -> Result<FileEncoding> {
        match encoding_rs::Encoding::for_label_no_replacement(name.as_bytes()) {
            Some(encoding) => Ok(FileEncoding::Named(encoding)),
            None if name == "bytes" => Ok(FileEncoding::Bytes),
            None => Err(anyhow!(
                "there is no encoding {name}. Examples: utf-8, utf-16le, windows-1252, macintosh, shift_jis, \
                 and bytes, which converts nothing"
            )),
        }
    }
}

/// An error or a warning about one line of an input file.
#[derive(Debug)]
pub struct LineProblem {
    /// The number of the line, starting at 1.
    pub line: u64,
    /// The message for the user, with the cause and the remedy.
    pub text: String,
}

/// One line including its line ending, or one part of a long line.
pub struct LinePiece<'a> {
    pub bytes: &'a [u8],
    /// The number of the line, starting at 1.
    pub line: u64,
    /// Whether this is the last piece of its line.
    pub ends_line: bool,
}

/// A streaming reader that decodes a text file and returns it line by line.
pub struct TextReader<'a> {
    input: Box<dyn Read + 'a>,
    decoder: Option<Decoder>,
    /// The decoded text. The part before `start` has already been returned to the caller.
    buffer: Vec<u8>,
    start: usize,
    line: u64,
    /// The number of bytes read from the file so far, before decoding. Progress lines use this.
    pub position: u64,
    is_ended: bool,
    /// Why decoding has stopped before the end of the file. The error is reported once the complete lines in
    /// `buffer` have been returned.
    defect: Option<&'static str>,
}

impl<'a> TextReader<'a> {
    /// Creates a reader, and reads enough of `input` to recognise a dump.
    pub fn new(input: impl Read + 'a, encoding: FileEncoding) -> Result<TextReader<'a>, LineProblem> {
        let mut text = TextReader {
            input: Box::new(input),
            decoder: None,
            buffer: Vec::new(),
            start: 0,
            line: 1,
            position: 0,
            is_ended: false,
            defect: None,
        };
        // Read more only while the bytes so far could still become one of the known prefixes. Waiting for a
        // fixed number of bytes could deadlock, because the writer of a pipe may wait for the result of its
        // first short statement.
        let signs = || DUMPS.into_iter().chain([BYTE_ORDER_MARK]);
        while !text.is_ended
            && signs().any(|sign| sign.len() > text.buffer.len() && sign.starts_with(&text.buffer))
        {
            text.fill()?;
        }
        let head = std::mem::take(&mut text.buffer);
        text.decoder = match encoding {
            FileEncoding::Bytes => None,
            FileEncoding::Detected if DUMPS.iter().any(|sign| head.starts_with(sign)) => None,
            FileEncoding::Detected => Some(UTF_8.new_decoder()),
            FileEncoding::Named(encoding) => Some(encoding.new_decoder()),
        };
        text.append(&head);
        while text.buffer.starts_with(BYTE_ORDER_MARK) {
            text.buffer.drain(..BYTE_ORDER_MARK.len());
        }
        Ok(text)
    }

    /// Returns whether the file's bytes are passed through without decoding. If so, they may not be valid
    /// UTF-8.
    pub fn is_verbatim(&self) -> bool {
        self.decoder.is_none()
    }

    /// Returns the next decoded bytes without consuming them. The result has at least `size` bytes, unless
    /// the text ends earlier.
    pub fn peek(&mut self, size: usize) -> Result<&[u8], LineProblem> {
        while self.buffer.len() - self.start < size && !self.is_ended {
            self.fill()?;
        }
        Ok(&self.buffer[self.start..])
    }

    /// Returns the next line with its ending (LF, CR LF or CR), or `None` at the end of the file. A long line
    /// is returned in several pieces.
    pub fn next(&mut self) -> Result<Option<LinePiece<'_>>, LineProblem> {
        let mut searched = 0;
        let (size, ends_line) = loop {
            let rest = &self.buffer[self.start..];
            match memchr::memchr2(b'\n', b'\r', &rest[searched..]).map(|found| searched + found) {
                Some(end) if rest[end..].starts_with(b"\r\n") => break (end + 2, true),
                Some(end) if rest[end..] != *b"\r" || self.is_ended => break (end + 1, true),
                // The buffer ends with CR. Read on, because the next byte decides whether the line ending is
                // CR or CR LF.
                Some(end) => searched = end,
                None if let Some(defect) = self.defect => return Err(self.malformed(defect)),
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
        Ok(Some(LinePiece { bytes: &self.buffer[start..self.start], line, ends_line }))
    }

    fn fill(&mut self) -> Result<(), LineProblem> {
        self.buffer.drain(..self.start);
        self.start = 0;
        let mut bytes = [0; PIECE_SIZE];
        let size = loop {
            match self.input.read(&mut bytes) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        let size =
            size.map_err(|error: io::Error| LineProblem { line: self.line, text: error.to_string() })?;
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
        let nul = memchr::memchr(0, &self.buffer[end..end + written]);
        self.buffer.truncate(end + nul.unwrap_or(written));
        if result != DecoderResult::InputEmpty || nul.is_some() {
            self.defect = Some(if nul.is_some() { HAS_NUL } else { HAS_INVALID_BYTES });
            self.is_ended = true;
        }
    }

    fn malformed(&self, defect: &str) -> LineProblem {
        let encoding = self.decoder.as_ref().map_or(UTF_8, Decoder::encoding).name();
        let text = format!(
            "this is not {encoding} text: {defect}. If it is no text at all: unpack an archive, save a \
             spreadsheet as CSV, or use `dqlite load` for a SQLite file"
        );
        LineProblem { line: self.line, text }
    }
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

    fn lines(input: impl Read) -> Result<Vec<String>, LineProblem> {
        let mut text = TextReader::new(input, FileEncoding::Detected)?;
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
            (b"\xff\xfe\0\0a\0\0\0", 1, "not UTF-16LE"),
            (b"PK\x03\x04\x14\0", 1, "spreadsheet"),
            (b"\x1f\x8b\x08", 1, "archive"),
            (b"SQLite format 3\0", 1, "dqlite load"),
            (b"a\nb\0c\n", 2, "NUL"),
        ] {
            let problem = lines(bytes).unwrap_err();
            assert!(problem.line == line && problem.text.contains(cause), "{problem:?}");
        }
    }
}
