//! Parses the subset of YAML that is needed for files such as `cluster.yaml`, which list the servers of a
//! cluster.
//!
//! The subset is a list of mappings with scalar values, written either in block style or with brackets as in
//! JSON. Anchors, tags and multi-line values are refused.
//!
//! Operators edit these files by hand when they recover a cluster, and a typing error could then produce a
//! wrong Raft configuration. A general YAML library would hide such errors, for example by dropping a
//! repeated key. This parser keeps every key with its line number, so that the caller can report the exact
//! mistake.

/// Syntax error, as its line number and its description.
pub type YamlProblem = (usize, &'static str);

/// One key of a mapping and its value, with any quotes removed.
#[derive(Debug)]
pub struct YamlField {
    /// Number of the line that has the key.
    pub line: usize,
    /// Text before the colon.
    pub key: String,
    /// Text after the colon. Empty if there is none, or if the value is a nested list or mapping.
    pub value: String,
}

/// Mapping that describes one server.
#[derive(Debug)]
pub struct YamlEntry {
    /// Number of the line in which the mapping starts.
    pub line: usize,
    /// Keys and values in the order of the file, including repeated keys.
    pub fields: Vec<YamlField>,
}

/// Parsed content of a file.
#[derive(Debug, Default)]
pub struct Document {
    /// Mappings in the order of the file.
    pub entries: Vec<YamlEntry>,
    /// First place that go-dqlite would refuse or read differently. Such a file is still good enough as a
    /// source of addresses to try.
    pub doubt: Option<YamlProblem>,
}

const EXPECTED_FIELD: &str = "expected a line like \"Address: 10.0.0.1:9001\"";

/// Parses a document. Its lines must end with line feeds.
pub fn parse(text: &str) -> Result<Document, YamlProblem> {
    let mut parser = Parser { rest: text, line: 1, column: 0, document: Document::default() };
    parser.document().map_err(|problem| (parser.line, problem))?;
    Ok(parser.document)
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    column: usize,
    document: Document,
}

impl<'a> Parser<'a> {
    fn document(&mut self) -> Result<(), &'static str> {
        let mut has_dash = false;
        let mut has_ended = false;
        while self.skip_blanks() {
            if self.take_word("---") || self.take_word("...") {
                has_ended = !self.document.entries.is_empty();
                continue;
            }
            if has_ended {
                self.doubt("more follows after the end of the list (--- or ...)");
            }
            if self.rest.starts_with("%YAML") {
                self.take_until(|c| c == '\n');
            } else if self.take_word("-") {
                if !has_dash && !self.document.entries.is_empty() {
                    self.doubt("the lines above belong to no node: a dash is missing before them");
                }
                has_dash = true;
                self.begin_entry();
            } else if self.take("[") {
                self.items("]", |parser| {
                    parser.begin_entry();
                    parser.mapping_in_braces()
                })?;
                has_ended = true;
            } else {
                if self.document.entries.is_empty() {
                    self.begin_entry();
                }
                if self.rest.starts_with('{') { self.mapping_in_braces()? } else { self.line_with_field()? }
            }
        }
        Ok(())
    }

    fn begin_entry(&mut self) {
        self.document.entries.push(YamlEntry { line: self.line, fields: Vec::new() });
    }

    fn add(&mut self, field: YamlField) {
        if let Some(entry) = self.document.entries.last_mut() {
            entry.fields.push(field);
        }
    }

    fn doubt(&mut self, problem: &'static str) {
        self.document.doubt.get_or_insert((self.line, problem));
    }

    fn line_with_field(&mut self) -> Result<(), &'static str> {
        let line = self.line;
        let column = self.column;
        if self.rest.starts_with('-') {
            self.doubt("a space is missing after the dash");
        }
        let key = self.key()?;
        let value = self.scalar("")?;
        self.take_until(|c| !is_blank(c));
        if !self.rest.is_empty() && !self.rest.starts_with(['\n', '#']) {
            return Err("expected the end of the line after the quote");
        }
        // If a key has no value on its line, the lines that are indented below it are its value. Skip them.
        while value.is_empty()
            && self.skip_blanks()
            && (self.column > column || self.column == column && column > 0 && self.rest.starts_with("- "))
        {
            self.take_until(|c| c == '\n');
        }
        self.add(YamlField { line, key, value });
        Ok(())
    }

    fn mapping_in_braces(&mut self) -> Result<(), &'static str> {
        if !self.take("{") {
            return Err("expected a node in braces, as in {ID: 1, Address: \"10.0.0.1:9001\", Role: 0}");
        }
        self.items("}", |parser| {
            let line = parser.line;
            let key = parser.key()?;
            parser.skip_blanks();
            let value = parser.scalar(",}")?;
            parser.add(YamlField { line, key, value });
            Ok(())
        })
    }

    /// Parses a comma-separated sequence of items, up to and including the closing bracket `end`.
    fn items(
        &mut self,
        end: &str,
        item: impl Fn(&mut Parser<'a>) -> Result<(), &'static str>,
    ) -> Result<(), &'static str> {
        while self.skip_blanks() {
            if self.take(end) {
                return Ok(());
            }
            item(self)?;
            if self.skip_blanks() && !self.take(",") && !self.rest.starts_with(end) {
                return Err("expected a comma or a closing bracket");
            }
        }
        Err("the closing bracket is missing")
    }

    /// Parses a key and its colon.
    fn key(&mut self) -> Result<String, &'static str> {
        let key = self.scalar(":")?;
        self.take_until(|c| !is_blank(c));
        if self.take(":") { Ok(key) } else { Err(EXPECTED_FIELD) }
    }

    /// Parses a scalar. An unquoted scalar ends at a comment, at the end of the line, or at one of the
    /// characters in `ends`.
    fn scalar(&mut self, ends: &str) -> Result<String, &'static str> {
        self.take_until(|c| !is_blank(c));
        if self.take("'") {
            return self.quoted('\'');
        }
        if self.take("\"") {
            return self.quoted('"');
        }
        if self.rest.starts_with(['&', '*', '!', '|', '>']) {
            return Err("anchors, tags and values over several lines are not supported");
        }
        let mut previous = ' ';
        let plain = self.take_until(|c| {
            let is_comment = c == '#' && is_blank(previous);
            previous = c;
            is_comment || c == '\n' || ends.contains(c)
        });
        Ok(plain.trim_end().to_owned())
    }

    fn quoted(&mut self, quote: char) -> Result<String, &'static str> {
        let mut value = String::new();
        loop {
            value += self.take_until(|c| c == quote || c == '\n' || (c == '\\' && quote == '"'));
            if quote == '\'' && self.take("''") {
                value.push('\'');
            } else if self.take("\\") {
                let escaped = ["\\", "\"", "/"].into_iter().find(|escaped| self.take(escaped));
                value += escaped.ok_or("only the escapes \\\\, \\\" and \\/ are known")?;
            } else if self.take(quote.encode_utf8(&mut [0; 4])) {
                return Ok(value);
            } else {
                return Err("the quote at the end is missing");
            }
        }
    }

    /// Skips whitespace, line endings and comments. Returns whether any input remains.
    fn skip_blanks(&mut self) -> bool {
        loop {
            self.take_until(|c| !c.is_whitespace());
            if !self.rest.starts_with('#') {
                return !self.rest.is_empty();
            }
            self.take_until(|c| c == '\n');
        }
    }

    /// Consumes `word` if it comes next and is followed by whitespace or the end of the input. Returns
    /// whether it did.
    fn take_word(&mut self, word: &str) -> bool {
        let after = self.rest.strip_prefix(word);
        after.is_some_and(|after| after.chars().next().is_none_or(char::is_whitespace)) && self.take(word)
    }

    /// Consumes `text` if it comes next. Returns whether it did.
    fn take(&mut self, text: &str) -> bool {
        let is_next = self.rest.starts_with(text);
        if is_next {
            self.advance(text.len());
        }
        is_next
    }

    fn take_until(&mut self, is_end: impl FnMut(char) -> bool) -> &'a str {
        self.advance(self.rest.find(is_end).unwrap_or(self.rest.len()))
    }

    fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        for character in taken.chars() {
            self.line += usize::from(character == '\n');
            self.column = if character == '\n' { 0 } else { self.column + 1 };
        }
        self.rest = rest;
        taken
    }
}

fn is_blank(character: char) -> bool {
    character.is_whitespace() && character != '\n'
}
