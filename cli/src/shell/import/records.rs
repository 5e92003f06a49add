//! Parses CSV text into records (rows of fields) for the SQL shell's `.import`, and detects malformed
//! quoting.
//!
//! The parsing itself is done by the `csv_core` crate, which accepts any input and silently skips empty
//! lines. That is too lenient for an import. For example, a quote that is never closed would turn the rest of
//! the file into one value, and all later rows would be lost without an error.
//!
//! So this module feeds the parser one line at a time. That way it sees empty lines, knows the line number of
//! each record, and can limit a record's size. It then checks the quotes in the raw text of each record, and
//! attaches any problem to the record for the caller to report.

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use crate::shell::text::{LineProblem, TextReader};

/// The maximum size of a record in bytes. A record is copied several times on its way to the cluster, and
/// with this limit all copies fit into 1 GB of memory.
const RECORD_SIZE_MAX: usize = 128 << 20;
/// The highest column limit with which SQLite can be compiled.
const COLUMNS_MAX: usize = 32_767;
/// The separator for `--separator none`, which reads each line as one value. This byte never occurs in UTF-8.
pub const NO_SEPARATOR: u8 = 0xff;

/// How double quotes in the file are interpreted (`--quotes`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Quotes {
    /// Quotes enclose a value, and a quote within the value is doubled, as in RFC 4180.
    #[default]
    Double,
    /// Quotes enclose a value, and a quote or backslash within the value is escaped with a backslash.
    Backslash,
    /// Quotes are ordinary characters.
    None,
}

/// One row of a CSV file. An empty line gives a record without fields.
#[derive(Debug, Default)]
pub struct CsvRecord {
    /// The number of the line on which the record starts.
    pub line: u64,
    pub has_several_lines: bool,
    pub fields: Vec<Vec<u8>>,
    /// Describes malformed quoting in the record. If this is set, `fields` is only the parser's guess.
    pub flaw: Option<LineProblem>,
    /// Whether `flaw` is a space before an opening quote. Unlike other flaws, this one is no sign that the
    /// wrong separator was tried.
    pub has_space_before_quote: bool,
}

/// Malformed quoting that [`CsvReader::check_quotes`] has found.
struct QuoteFlaw {
    problem: LineProblem,
    /// Becomes [`CsvRecord::has_space_before_quote`].
    is_space_before_quote: bool,
}

impl CsvRecord {
    /// Returns whether the record is an empty line, or a single field that contains only whitespace.
    pub fn is_blank(&self) -> bool {
        self.fields.len() <= 1 && self.fields.iter().all(|field| field.trim_ascii().is_empty())
    }

    /// Returns the number of fields that are not empty.
    pub fn filled(&self) -> usize {
        self.fields.iter().filter(|field| !field.is_empty()).count()
    }

    /// Returns the number of fields up to the last one that is not empty.
    pub fn width(&self) -> usize {
        self.fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1)
    }
}

/// Reads the records of a CSV file one at a time.
pub struct CsvReader<'a> {
    pub text: TextReader<'a>,
    parser: Reader,
    separator: u8,
    quotes: Quotes,
    /// For each field of the current record, the offset at which the field ends in the parser's output.
    ends: Vec<usize>,
}

impl<'a> CsvReader<'a> {
    pub fn new(text: TextReader<'a>, separator: u8, quotes: Quotes) -> CsvReader<'a> {
        let escape = (quotes == Quotes::Backslash).then_some(b'\\');
        let parser =
            ReaderBuilder::new().delimiter(separator).quoting(quotes != Quotes::None).escape(escape).build();
        CsvReader { text, parser, separator, quotes, ends: vec![0; COLUMNS_MAX] }
    }

    /// Returns the next record, or `None` at the end of the file.
    pub fn next(&mut self) -> Result<Option<CsvRecord>, LineProblem> {
        let mut raw = Vec::new();
        let mut values = Vec::new();
        let mut record = CsvRecord::default();
        let mut count = 0;
        let mut parsed = 0;
        loop {
            let Some(piece) = self.text.next()? else {
                if raw.is_empty() {
                    return Ok(None);
                }
                // The file may end without a line break, so supply one. If the record is still incomplete
                // after that, a quote is open, which `check_quotes` reports below.
                if !self.parse(&raw[parsed..], &mut values, &mut count, record.line)? {
                    self.parse(b"\n", &mut values, &mut count, record.line)?;
                }
                break;
            };
            if raw.is_empty() {
                record.line = piece.line;
                if matches!(piece.bytes, [b'\r' | b'\n', ..]) {
                    return Ok(Some(record));
                }
            }
            record.has_several_lines = piece.line > record.line;
            if raw.len() + piece.bytes.len() > RECORD_SIZE_MAX {
                return Err(too_long(&record));
            }
            raw.extend_from_slice(piece.bytes);
            if piece.ends_line {
                if self.parse(&raw[parsed..], &mut values, &mut count, record.line)? {
                    break;
                }
                parsed = raw.len();
            }
        }
        if self.quotes != Quotes::None
            && raw.contains(&b'"')
            && let Err(flaw) = self.check_quotes(&raw, record.line)
        {
            record.has_space_before_quote = flaw.is_space_before_quote;
            record.flaw = Some(flaw.problem);
        }
        drop(raw);
        let starts = [0].iter().chain(&self.ends);
        record.fields =
            starts.zip(&self.ends[..count]).map(|(start, end)| values[*start..*end].to_vec()).collect();
        Ok(Some(record))
    }

    /// Feeds one line, `bytes`, to the parser. Appends the unquoted field contents to `values` and their end
    /// offsets to `self.ends`, and adds the number of completed fields to `count`. Returns whether the line
    /// completes the record. `line` is only used in an error.
    fn parse(
        &mut self,
        bytes: &[u8],
        values: &mut Vec<u8>,
        count: &mut usize,
        line: u64,
    ) -> Result<bool, LineProblem> {
        // Do not pass an empty slice, which the parser would take for the end of the file.
        if bytes.is_empty() {
            return Ok(false);
        }
        let start = values.len();
        values.resize(start + bytes.len() + 1, 0);
        let (result, _, written, ended) =
            self.parser.read_record(bytes, &mut values[start..], &mut self.ends[*count..]);
        values.truncate(start + written);
        *count += ended;
        if result == ReadRecordResult::OutputEndsFull {
            return Err(LineProblem {
                line,
                text: format!("too many columns: the row has more than {COLUMNS_MAX}"),
            });
        }
        Ok(result == ReadRecordResult::Record)
    }

    /// Checks the quoting in `raw`, the unparsed text of a record that starts on `first_line`. A value that
    /// starts with a quote must end with a quote, directly before a separator or the end of the record. Also
    /// rejects invalid backslash escapes, and the case that [`CsvReader::splits_quoted_value`] describes.
    fn check_quotes(&self, raw: &[u8], first_line: u64) -> Result<(), QuoteFlaw> {
        let line_of = |position: usize| first_line + line_ends(&raw[..position]);
        let escape = if self.quotes == Quotes::Backslash { b'\\' } else { b'"' };
        let mut position = 0;
        loop {
            let open = position;
            let problem = |text: String| {
                Err(QuoteFlaw {
                    problem: LineProblem { line: line_of(open), text },
                    is_space_before_quote: false,
                })
            };
            if raw.get(open) == Some(&b'"') {
                position += 1;
                loop {
                    let rest = raw.get(position..).unwrap_or_default();
                    let Some(found) = memchr::memchr2(b'"', escape, rest) else {
                        return problem(format!(
                            "the quote is never closed, or the file is cut off. {AS_TEXT}"
                        ));
                    };
                    position += found;
                    match raw[position..] {
                        [b'\\', next, ..] if next.is_ascii_alphanumeric() => {
                            return problem(format!("\\{} is neither \\\" nor \\\\", next as char));
                        }
                        [b'\\', ..] | [b'"', b'"', ..] => position += 2,
                        [_] | [_, b'\r' | b'\n', ..] => break,
                        [_, next, ..] if next == self.separator => break,
                        _ => return problem(stray_quote(&raw[..position], line_of(open), line_of(position))),
                    }
                }
            } else if self.splits_quoted_value(&raw[open..]) {
                let problem = LineProblem { line: line_of(open), text: SPACE_BEFORE_QUOTE.into() };
                return Err(QuoteFlaw { problem, is_space_before_quote: true });
            }
            match memchr::memchr(self.separator, &raw[position..]) {
                Some(found) => position += found + 1,
                None => return Ok(()),
            }
        }
    }

    /// Returns whether `rest` starts with spaces and then a quoted value that contains the separator, like
    /// the second value in `1, "Smith, J."`. The parser recognises a quote only as the first byte of a field,
    /// so it would split such a value in two.
    fn splits_quoted_value(&self, rest: &[u8]) -> bool {
        let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t') && **byte != self.separator;
        let [b'"', value @ ..] = &rest[rest.iter().take_while(is_space).count()..] else { return false };
        let mut quotes = memchr::memchr_iter(b'"', value);
        while let Some(quote) = quotes.next() {
            if value.get(quote + 1) != Some(&b'"') {
                return value[..quote].contains(&self.separator);
            }
            // A doubled quote is part of the value, so skip its second half.
            quotes.next();
        }
        false
    }
}

const SPACE_BEFORE_QUOTE: &str = "a space stands before a quote, so the separator within the quotes would \
    split the value. Remove the spaces before such quotes, or use --quotes none if quotes are ordinary \
    characters in this file";
const AS_TEXT: &str = "Correct the file, or use --quotes none if quotes are ordinary characters in this file";

fn too_long(record: &CsvRecord) -> LineProblem {
    let mut text = format!("the row is too long: the limit is {} MiB", RECORD_SIZE_MAX >> 20);
    if record.has_several_lines {
        text += &format!(". It may have a quote that is never closed. {AS_TEXT}");
    }
    LineProblem { line: record.line, text }
}

/// Returns the error message for a quote inside a quoted value that is not doubled and does not end the
/// value. `before` is the record's text before that quote. The value starts on `opened_line`, and the stray
/// quote is on `line`.
fn stray_quote(before: &[u8], opened_line: u64, line: u64) -> String {
    if before.ends_with(b"\\") {
        "a quote follows a backslash. If the file escapes quotes in this way, use --quotes backslash".into()
    } else if line == opened_line {
        format!("a value begins with a quote, and continues after the closing quote. {AS_TEXT}")
    } else {
        format!("the quote is not closed: the next one, in line {line}, does not end a value. {AS_TEXT}")
    }
}

fn line_ends(text: &[u8]) -> u64 {
    let ends = memchr::memchr2_iter(b'\r', b'\n', text);
    ends.filter(|end| !text[*end..].starts_with(b"\r\n")).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::text::FileEncoding;

    /// Returns the records as `line:field|field`, up to the first problem.
    fn read(file: &str, quotes: Quotes) -> Result<Vec<String>, LineProblem> {
        let mut records =
            CsvReader::new(TextReader::new(file.as_bytes(), FileEncoding::Detected)?, b',', quotes);
        let mut found = Vec::new();
        while let Some(record) = records.next()? {
            if let Some(flaw) = record.flaw {
                return Err(flaw);
            }
            found.push(format!("{}:{}", record.line, String::from_utf8(record.fields.join(&b'|')).unwrap()));
        }
        Ok(found)
    }

    #[test]
    fn records_have_their_lines_with_every_line_end() {
        for end in ["\n", "\r\n", "\r"] {
            let file = ["a,\"b", "", "\"\"c\"\"\"", "", ",24\" wide", "\"\",\"z\""].join(end);
            let first = format!("1:a|b{end}{end}\"c\"");
            assert_eq!(read(&file, Quotes::Double).unwrap(), [&first, "4:", "5:|24\" wide", "6:|z"]);
        }
    }

    #[test]
    fn a_line_of_several_pieces_is_one_record() {
        for size in [65_533, 65_534, 65_535, 65_536, 200_000] {
            let long = "x".repeat(size);
            for end in ["", "\r\n"] {
                assert_eq!(read(&format!("a,{long}{end}"), Quotes::Double).unwrap(), [format!("1:a|{long}")]);
            }
        }
    }

    #[test]
    fn a_quote_without_a_clear_meaning_is_refused_in_its_line() {
        for (file, line, cause) in [
            ("a\r\n\"b\r\nc\",\"open\r\nd\r\n", 3, "never closed"),
            ("a\n\"cut", 2, "cut off"),
            ("1,\"a\n2,b\n3,\"c\n", 1, "in line 3"),
            ("a\n\"Best\" of all\n", 2, "--quotes none"),
            ("\"say \\\"hi\\\"\"\n", 1, "--quotes backslash"),
        ] {
            let problem = read(file, Quotes::Double).unwrap_err();
            assert!(problem.line == line && problem.text.contains(cause), "{file:?}: {problem:?}");
        }
    }

    #[test]
    fn the_options_that_the_messages_name_read_such_files() {
        assert_eq!(read("\"a,\"b\" c\nd", Quotes::None).unwrap(), ["1:\"a|\"b\" c", "2:d"]);
        assert_eq!(read(r#""say \"hi\" \\",b"#, Quotes::Backslash).unwrap(), [r#"1:say "hi" \|b"#]);
        assert!(read(r#""a\nb""#, Quotes::Backslash).is_err());
    }
}
