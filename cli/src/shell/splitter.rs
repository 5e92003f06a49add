//! Splits the SQL shell's input into complete statements.
//!
//! The input arrives line by line, and each statement should run as soon as it is complete. A semicolon does
//! not always end a statement: it may be inside quotes, a comment, or the body of a `CREATE TRIGGER`.
//! SQLite's function `sqlite3_complete` can decide this, but it always scans the statement from the start.
//! Calling it at every semicolon would take quadratic time for a long statement.
//!
//! This module keeps the time linear in two ways:
//!
//! * A small tokenizer tracks quotes and comments, and `sqlite3_complete` is called only for semicolons
//!   outside of them.
//! * Within a trigger, the text up to the previous semicolon is not scanned again. All that
//!   `sqlite3_complete` needs to know about that text is that a trigger is open and a semicolon came last. So
//!   the text is replaced by the short prefix `CREATE TRIGGER t;`, which says the same.
//!
//! For example, this statement leads to three calls:
//!
//! ```text
//! CREATE TRIGGER x AFTER INSERT ON a BEGIN DELETE FROM b; DELETE FROM c; END;
//! ```
//!
//! | text passed to `sqlite3_complete` | result |
//! |---|---|
//! | `CREATE TRIGGER x AFTER INSERT ON a BEGIN DELETE FROM b;` | incomplete |
//! | `CREATE TRIGGER t; DELETE FROM c;` | incomplete |
//! | `CREATE TRIGGER t; END;` | complete |

use std::ffi::CStr;

use dqlite::tooling::sql_text::{first_words, is_complete};

use super::text::{BYTE_ORDER_MARK, LineProblem};

/// The maximum size of a statement in bytes. With this limit, the statement and the client's copy of it fit
/// into 1 GB of memory.
pub const STATEMENT_SIZE_MAX: usize = 256 << 20;
/// A short prefix that puts `sqlite3_complete` into the state that it has after any semicolon within a
/// trigger body.
const OPEN_TRIGGER: &[u8] = b"CREATE TRIGGER t;";

/// The state of the tokenizer: the kind of token that the last byte belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum SplitterState {
    #[default]
    Other,
    Word,
    /// A named parameter, such as `:name`.
    Variable,
    /// The parenthesised suffix of a parameter, as in `$name(index)`. A semicolon in this suffix does not end
    /// the statement.
    Index,
    Dash,
    Slash,
    /// A string or quoted identifier, which the given byte will close.
    Quoted(u8),
    LineComment,
    BlockComment,
    /// A `*` within a block comment. A following `/` ends the comment.
    Star,
}

impl SplitterState {
    fn next(self, byte: u8) -> SplitterState {
        let is_letter = byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..);
        match (self, byte) {
            (SplitterState::Quoted(end), _) if byte == end => SplitterState::Other,
            (SplitterState::LineComment, b'\n') | (SplitterState::Star, b'/') => SplitterState::Other,
            (SplitterState::Index, b')' | b' ' | b'\t'..=b'\r') => SplitterState::Other,
            (SplitterState::Quoted(_) | SplitterState::LineComment | SplitterState::Index, _) => self,
            (SplitterState::BlockComment | SplitterState::Star, b'*') => SplitterState::Star,
            (SplitterState::BlockComment | SplitterState::Star, _) | (SplitterState::Slash, b'*') => {
                SplitterState::BlockComment
            }
            (SplitterState::Dash, b'-') => SplitterState::LineComment,
            (SplitterState::Variable, b'(') => SplitterState::Index,
            (SplitterState::Word | SplitterState::Variable, _) if is_letter => self,
            (_, b'$' | b'@' | b':' | b'#') => SplitterState::Variable,
            (_, b'\'' | b'"' | b'`') => SplitterState::Quoted(byte),
            (_, b'[') => SplitterState::Quoted(b']'),
            (_, b'-') => SplitterState::Dash,
            (_, b'/') => SplitterState::Slash,
            _ if is_letter => SplitterState::Word,
            _ => SplitterState::Other,
        }
    }

    fn is_comment(self) -> bool {
        matches!(self, SplitterState::LineComment | SplitterState::BlockComment | SplitterState::Star)
    }
}

/// Records which line endings other than LF have occurred outside of quotes in a script.
#[derive(Clone, Copy, Default)]
struct LineEnds {
    has_crlf: bool,
    has_cr: bool,
}

/// A complete SQL statement, ready to be executed.
#[derive(Debug, PartialEq, Eq)]
pub struct CompleteStatement {
    pub sql: String,
    /// Whether the input had a string literal that is not valid UTF-8. In `sql`, such a literal is replaced
    /// by an expression that yields the same bytes.
    pub has_raw_text: bool,
}

/// Accumulates input bytes, and returns each SQL statement as soon as it is complete.
#[derive(Default)]
pub struct Splitter {
    /// Whether carriage returns are kept as they are, instead of being treated as line endings.
    is_verbatim: bool,
    line_ends: LineEnds,
    text: Vec<u8>,
    token: SplitterState,
    /// Whether a statement has started, which means that the input since the previous statement has more than
    /// whitespace, semicolons and comments.
    has_statement: bool,
    /// The offset in `text` after the last semicolon that did not end the statement, as in a trigger body. 0
    /// if there is no such semicolon.
    checked: usize,
    /// The line on which the current statement starts. `token_line` is the line on which the most recent
    /// quote or block comment starts.
    first_line: u64,
    token_line: u64,
}

impl Splitter {
    /// Creates a splitter. Unless `is_verbatim` is true, the script's CR LF and CR line endings become LF.
    /// [`convert_line_ends`] has the rule for line endings within quotes.
    pub fn new(is_verbatim: bool) -> Splitter {
        Splitter { is_verbatim, ..Splitter::default() }
    }

    /// Returns whether the splitter is between statements, with no unfinished statement or comment.
    pub fn is_empty(&self) -> bool {
        !self.has_statement && self.token == SplitterState::Other
    }

    /// If the input so far ends inside a block comment, returns the line on which that comment starts.
    pub fn open_comment(&self) -> Option<u64> {
        matches!(self.token, SplitterState::BlockComment | SplitterState::Star).then_some(self.token_line)
    }

    /// Consumes `bytes`, which belong to line number `line`, until a statement is complete, and returns that
    /// statement. `bytes` is advanced past the consumed part, so call this method again for the rest. Returns
    /// `None` once all bytes are consumed without completing a statement.
    pub fn push(&mut self, bytes: &mut &[u8], line: u64) -> Result<Option<CompleteStatement>, LineProblem> {
        if self.text.len() + bytes.len() > STATEMENT_SIZE_MAX {
            let cause = format!("the statement is too long: the limit is {} MiB", STATEMENT_SIZE_MAX >> 20);
            return Err(self.unfinished(&cause));
        }
        while !bytes.is_empty() {
            if let SplitterState::Quoted(end) = self.token {
                let found = memchr::memchr(end, bytes);
                let (quoted, rest) = bytes.split_at(found.map_or(bytes.len(), |end| end + 1));
                self.text.extend_from_slice(quoted);
                *bytes = rest;
                self.token = found.map_or(self.token, |_| SplitterState::Other);
            } else if self.is_empty() && bytes.starts_with(BYTE_ORDER_MARK) {
                // Skip a byte order mark between statements. Concatenated files can have one each, and
                // `sqlite3_complete` would take the mark for part of a word.
                *bytes = &bytes[BYTE_ORDER_MARK.len()..];
            } else if let Some(byte) = self.next_byte(bytes)
                && self.add(byte, line)
            {
                return self.take(bytes, line).map(Some);
            }
        }
        Ok(None)
    }

    /// Handles the end of the input: returns the last statement if it had no semicolon. Fails if a quote is
    /// still open.
    pub fn finish(&mut self, line: u64) -> Result<Option<CompleteStatement>, LineProblem> {
        match self.token {
            SplitterState::Quoted(_) => Err(self.unfinished("the input ends within a statement")),
            SplitterState::Dash | SplitterState::Slash => self.take(b"", line).map(Some),
            _ if self.has_statement => self.take(b"", line).map(Some),
            _ => Ok(None),
        }
    }

    fn unfinished(&self, cause: &str) -> LineProblem {
        let text = match self.token {
            SplitterState::Quoted(end) => format!(
                "{cause}. A quote is never closed: the closing {} is missing for the quote in line {}, or \
                 for an earlier quote",
                end as char, self.token_line
            ),
            _ => cause.to_owned(),
        };
        LineProblem { line: self.first_line, text }
    }

    /// Consumes and returns one byte outside of quotes. Unless the splitter is verbatim, a lone CR is
    /// returned as LF, and the CR of a CR LF gives `None`.
    fn next_byte(&mut self, bytes: &mut &[u8]) -> Option<u8> {
        let byte = bytes[0];
        *bytes = &bytes[1..];
        if byte != b'\r' || self.is_verbatim {
            return Some(byte);
        }
        let is_crlf = bytes.starts_with(b"\n");
        self.line_ends.has_crlf |= is_crlf;
        self.line_ends.has_cr |= !is_crlf;
        (!is_crlf).then_some(b'\n')
    }

    /// Adds a byte outside of quotes to the current statement, and returns whether the byte completes the
    /// statement. Whitespace, semicolons and comments before a statement are discarded.
    fn add(&mut self, byte: u8, line: u64) -> bool {
        let before = self.token;
        let token = self.token.next(byte);
        self.token = token;
        if matches!(
            (before, token),
            (_, SplitterState::Quoted(_)) | (SplitterState::Slash, SplitterState::BlockComment)
        ) {
            self.token_line = line;
        }
        if !self.has_statement {
            if before.is_comment() || token.is_comment() {
                self.text.clear();
                return false;
            }
            let is_blank = matches!(byte, b';' | b' ' | b'\t'..=b'\r');
            if is_blank && before == SplitterState::Other {
                return false;
            }
            // A first `-` or `/` does not start a statement yet, because the next byte may turn it into a
            // comment.
            self.has_statement = before != SplitterState::Other
                || !matches!(token, SplitterState::Dash | SplitterState::Slash);
            self.first_line = line;
        }
        self.text.push(byte);
        byte == b';' && token == SplitterState::Other && self.is_complete()
    }

    fn is_complete(&mut self) -> bool {
        let ask = |text: &[u8]| CStr::from_bytes_until_nul(text).is_ok_and(is_complete);
        self.text.push(0);
        let answer = match self.checked {
            0 => ask(&self.text),
            checked => ask(&[OPEN_TRIGGER, &self.text[checked..]].concat()),
        };
        self.text.pop();
        self.checked = self.text.len();
        answer
    }

    /// Returns the accumulated statement, and resets the splitter for the next one. `rest` is the remainder
    /// of the statement's last line, whose ending shows which line endings the script uses.
    fn take(&mut self, rest: &[u8], line: u64) -> Result<CompleteStatement, LineProblem> {
        let mut text = std::mem::take(&mut self.text);
        text.shrink_to_fit();
        self.token = SplitterState::Other;
        self.has_statement = false;
        self.checked = 0;
        if !self.is_verbatim {
            let has_crlf = self.line_ends.has_crlf || rest.ends_with(b"\r\n");
            let has_cr = self.line_ends.has_cr || rest.ends_with(b"\r");
            convert_line_ends(&mut text, LineEnds { has_crlf, has_cr });
        }
        match String::from_utf8(text) {
            Ok(sql) => Ok(CompleteStatement { sql, has_raw_text: false }),
            Err(error) => match with_texts_as_bytes(error.as_bytes()) {
                Some(sql) => Ok(CompleteStatement { sql, has_raw_text: true }),
                None => {
                    let text = "a name, a comment or a definition is not UTF-8. Name the encoding of the \
                                file, as in --encoding windows-1252";
                    Err(LineProblem { line, text: text.into() })
                }
            },
        }
    }
}

/// Converts the line endings within quotes to LF, but only if the script uses such line endings outside of
/// quotes too, as recorded in `ends`. In a script whose lines end with LF, a carriage return within quotes is
/// part of the value and is kept.
fn convert_line_ends(text: &mut Vec<u8>, ends: LineEnds) {
    if !(ends.has_crlf || ends.has_cr) || !text.contains(&b'\r') {
        return;
    }
    let mut size = 0;
    for position in 0..text.len() {
        text[size] = match (text[position], text.get(position + 1)) {
            (b'\r', Some(b'\n')) => continue,
            (b'\r', _) if ends.has_cr => b'\n',
            (byte, _) => byte,
        };
        size += 1;
    }
    text.truncate(size);
}

/// Replaces each string literal that is not valid UTF-8 by an expression with the same value, such as
/// `(X'e9'||'')`. `sqlite3` writes such literals into its dumps unchanged, but the client can send only UTF-8
/// statements.
///
/// Returns `None` if invalid bytes also occur outside of string literals. Also returns `None` for `CREATE`
/// and `ALTER`, because SQLite would store the rewritten text in the schema.
fn with_texts_as_bytes(mut text: &[u8]) -> Option<String> {
    let mut sql = Vec::new();
    let mut token = SplitterState::Other;
    while let [byte, rest @ ..] = text {
        let next = token.next(*byte);
        if next != SplitterState::Quoted(b'\'') {
            sql.push(*byte);
            text = rest;
            token = next;
            continue;
        }
        let mut value = Vec::new();
        let mut rest = text;
        while let [b'\'', inside @ ..] = rest {
            let end = memchr::memchr(b'\'', inside)?;
            value.extend_from_slice(&inside[..=end]);
            rest = &inside[end + 1..];
        }
        value.pop();
        match str::from_utf8(&value) {
            Ok(_) => sql.extend_from_slice(&text[..text.len() - rest.len()]),
            // Concatenation converts the blob to text. Unlike `CAST(... AS TEXT)`, the result has no
            // affinity, just like the original literal.
            Err(_) => sql.extend_from_slice(format!("(X'{}'||'')", hex::encode(&value)).as_bytes()),
        }
        text = rest;
        token = SplitterState::Other;
    }
    String::from_utf8(sql).ok().filter(|sql| !["CREATE", "ALTER"].contains(&&*first_words(sql)[0]))
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;
    use std::time::{Duration, Instant};

    use super::*;

    fn split(script: &[u8], is_verbatim: bool) -> (Vec<String>, Splitter) {
        let mut splitter = Splitter::new(is_verbatim);
        let mut found = Vec::new();
        for (line, mut bytes) in (1..).zip(script.split_inclusive(|byte| *byte == b'\n')) {
            while let Some(statement) = splitter.push(&mut bytes, line).unwrap() {
                found.push(statement.sql);
            }
        }
        (found, splitter)
    }

    #[test]
    fn statements_end_where_sqlite_says_so_about_the_whole_text() {
        let parts = "a|;|;|;|'|\"|`|[|]|--|-|/*|*/|/|*| |é|CREATE |TEMP |TRIGGER |CREATE TRIGGER |; END|\
                     \n|\n|EXPLAIN ";
        let parts: Vec<&str> = parts.split('|').collect();
        let mut random = 1_u64;
        for _ in 0..20_000 {
            let next = |_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                parts[(random >> 33) as usize % parts.len()]
            };
            let script: String = (0..20).map(next).collect();
            let complete = |text: String| is_complete(&CString::new(text).unwrap());
            let mut start = 0;
            let mut expected = Vec::new();
            for (end, _) in script.match_indices(';') {
                // Within a comment after a complete text, one more word changes nothing.
                if complete(script[start..=end].into()) && !complete(format!("{}a", &script[start..=end])) {
                    // A semicolon in front makes blanks and comments complete.
                    let is_blank = complete(format!(";{}", &script[start..end]));
                    expected.extend((!is_blank).then_some(&script[start..=end]));
                    start = end + 1;
                }
            }
            let (found, _) = split(script.as_bytes(), true);
            assert_eq!(found.len(), expected.len(), "{script:?}");
            assert!(found.iter().zip(expected).all(|(found, whole)| whole.ends_with(found)), "{script:?}");
        }
    }

    #[test]
    fn many_semicolons_take_linear_time_wherever_they_are() {
        let begun = Instant::now();
        let count = 200_000;
        for (script, expected) in [
            (format!("SELECT '{}';", "a;\n".repeat(count)), 1),
            (format!("SELECT /*{}*/ 1;", "a;".repeat(count)), 1),
            (format!("CREATE TRIGGER t BEGIN {} END;", "SELECT 1;\n".repeat(count)), 1),
            ("SELECT 1;".repeat(count), count),
        ] {
            assert_eq!(split(script.as_bytes(), false).0.len(), expected);
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
    }

    #[test]
    fn line_ends_within_quotes_are_converted_only_if_the_script_has_them() {
        for (script, is_verbatim, expected) in [
            ("SELECT 'a\r\nb\rc';\r\n", false, "SELECT 'a\nb\rc';"),
            ("-- one\rSELECT\r'a\rb';", false, "SELECT\n'a\nb';"),
            ("SELECT 'a\r\nb';\n", false, "SELECT 'a\r\nb';"),
            ("SELECT\r\n'a\r\nb';\r\n", true, "SELECT\r\n'a\r\nb';"),
            ("\u{feff}CREATE TRIGGER t; END;", false, "CREATE TRIGGER t; END;"),
            ("SELECT $a(;);", false, "SELECT $a(;);"),
        ] {
            assert_eq!(split(script.as_bytes(), is_verbatim).0, [expected]);
        }
    }

    #[test]
    fn a_text_that_is_not_utf8_keeps_its_bytes() {
        let (found, _) = split(b"INSERT INTO \"'\" VALUES('it''s','\xff''',X'00');", true);
        assert_eq!(found, ["INSERT INTO \"'\" VALUES('it''s',(X'ff27'||''),X'00');"]);
        assert_eq!(with_texts_as_bytes(b"SELECT \"\xff\";"), None);
        assert_eq!(with_texts_as_bytes(b"CREATE VIEW v AS SELECT '\xff';"), None);
    }

    #[test]
    fn a_quote_that_is_never_closed_is_reported_where_its_statement_begins() {
        let problem = split(b"SELECT 1;\nSELECT\n'a;\nSELECT 2;\n", false).1.finish(4).unwrap_err();
        assert!(problem.line == 2 && problem.text.contains("in line 3"), "{problem:?}");
    }
}
