//! Tokens of SQL, as far as they matter for the size and the nesting of a statement. Texts, comments and
//! parameters end where SQLite ends them, so that nothing can hide a part of a statement.

/// Kind of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Token {
    Open,
    Close,
    Comma,
    Semicolon,
    /// Operator, which adds a level to an expression.
    Operator,
    /// Token without a level of its own that an operand must follow: a dot, FROM or ESCAPE.
    Link,
    As,
    Case,
    /// WHEN, THEN or ELSE.
    Branch,
    Collate,
    End,
    Materialized,
    Natural,
    Not,
    Select,
    Table,
    Using,
    Other,
}

/// Tokens of a text. Blanks and comments are not tokens, and a NUL ends the text.
pub(super) struct Tokens<'a> {
    sql: &'a [u8],
    /// Offset of the last token.
    start: usize,
    /// Offset after the last token.
    offset: usize,
}

impl<'a> Tokens<'a> {
    /// Returns the tokens of a text.
    pub(super) fn of(sql: &'a [u8]) -> Tokens<'a> {
        Tokens { sql, start: 0, offset: 0 }
    }

    /// Returns the text of the last token.
    pub(super) fn last(&self) -> &'a [u8] {
        &self.sql[self.start..self.offset]
    }

    /// Returns the last token if it can be a name. SQLite accepts many keywords and all texts as names.
    pub(super) fn last_name(&self) -> Option<&'a [u8]> {
        let is_name = |first: &u8| is_quote(*first) || is_word(*first) && !first.is_ascii_digit();
        Some(self.last()).filter(|text| text.first().is_some_and(is_name))
    }

    pub(super) fn next(&mut self) -> Option<Token> {
        loop {
            let rest = &self.sql[self.offset..];
            let (len, token) = match rest {
                [] | [0, ..] => return None,
                [b' ' | b'\t'..=b'\r', ..] => (1, None),
                // A byte order mark.
                [0xef, 0xbb, 0xbf, ..] => (3, None),
                [b'-', b'-', ..] => (length_until(rest, 2, b"\n"), None),
                [b'/', b'*', ..] => (length_until(rest, 2, b"*/"), None),
                [b'(', ..] => (1, Some(Token::Open)),
                [b')', ..] => (1, Some(Token::Close)),
                [b',', ..] => (1, Some(Token::Comma)),
                [b';', ..] => (1, Some(Token::Semicolon)),
                [b'.', ..] => (1, Some(Token::Link)),
                [b'[', ..] => (length_until(rest, 1, b"]"), Some(Token::Other)),
                [b'\'' | b'"' | b'`', ..] => (quoted_length(rest), Some(Token::Other)),
                [b'?', ..] => (length_while(rest, 1, |byte| byte.is_ascii_digit()), Some(Token::Other)),
                [b'$' | b'@' | b':' | b'#', ..] => (parameter_length(rest), Some(Token::Other)),
                [b'0', b'x' | b'X', ..] => {
                    (length_while(rest, 2, |byte| byte.is_ascii_hexdigit()), Some(Token::Other))
                }
                [first, ..] if is_word(*first) => {
                    let len = length_while(rest, 1, is_word);
                    (len, Some(word(&rest[..len])))
                }
                [b'|', b'|', ..] | [b'<' | b'>' | b'=' | b'!' | b'-', b'=' | b'>', ..] => {
                    (2, Some(Token::Operator))
                }
                _ => (1, Some(Token::Operator)),
            };
            self.start = self.offset;
            self.offset += len;
            if token.is_some() {
                return token;
            }
        }
    }
}

/// Whether a text contains more than blanks, comments and semicolons.
pub fn has_statement(sql: &[u8]) -> bool {
    !first_word(sql).is_empty()
}

/// Returns the first token of the first statement, or nothing if there is no statement.
pub(super) fn first_word(sql: &[u8]) -> &[u8] {
    let mut tokens = Tokens::of(sql);
    let found = std::iter::from_fn(|| tokens.next()).any(|token| token != Token::Semicolon);
    if found { tokens.last() } else { &[] }
}

/// Returns a hash (FNV-1a) that is the same for all spellings of a name. Users of it only estimate too high
/// if two names have the same one.
pub(super) fn name_hash(name: &[u8]) -> u64 {
    let bytes = name.iter().filter(|byte| !is_quote(**byte)).map(u8::to_ascii_lowercase);
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// Returns the length of `text` up to the first `end` at or after `start`, including `end`. Returns the whole
/// length if there is none.
fn length_until(text: &[u8], start: usize, end: &[u8]) -> usize {
    let found = text[start..].windows(end.len()).position(|window| window == end);
    found.map_or(text.len(), |position| start + position + end.len())
}

/// Returns the length of `text` up to the first byte at or after `start` that does not belong to it.
fn length_while(text: &[u8], start: usize, belongs: impl Fn(u8) -> bool) -> usize {
    text[start..].iter().position(|byte| !belongs(*byte)).map_or(text.len(), |position| start + position)
}

/// Returns the length of a text or name in quotes, in which a doubled quote stands for one.
fn quoted_length(text: &[u8]) -> usize {
    let mut len = 0;
    while text.get(len) == Some(&text[0]) {
        len = text.len().min(length_while(text, len + 1, |byte| byte != text[0]) + 1);
    }
    len
}

/// Returns the length of a named parameter. As in Tcl, it may end with any bytes in parentheses.
fn parameter_length(text: &[u8]) -> usize {
    let len = length_while(text, 1, |byte| is_word(byte) || byte == b':');
    if text.get(len) == Some(&b'(') { length_until(text, len, b")") } else { len }
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'\'' | b'"' | b'`' | b'[' | b']')
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || byte >= 0x80
}

fn word(text: &[u8]) -> Token {
    let mut room = [0; "MATERIALIZED".len()];
    let Some(upper) = room.get_mut(..text.len()).filter(|_| text[0].is_ascii_alphabetic()) else {
        return Token::Other;
    };
    upper.copy_from_slice(text);
    upper.make_ascii_uppercase();
    match &*upper {
        b"AND" | b"OR" | b"IS" | b"IN" | b"ON" | b"LIKE" | b"GLOB" | b"MATCH" | b"REGEXP" | b"BETWEEN"
        | b"ISNULL" | b"NOTNULL" => Token::Operator,
        b"FROM" | b"ESCAPE" => Token::Link,
        b"AS" => Token::As,
        b"CASE" => Token::Case,
        b"WHEN" | b"THEN" | b"ELSE" => Token::Branch,
        b"COLLATE" => Token::Collate,
        b"END" => Token::End,
        b"MATERIALIZED" => Token::Materialized,
        b"NATURAL" => Token::Natural,
        b"NOT" => Token::Not,
        b"SELECT" => Token::Select,
        b"TABLE" => Token::Table,
        b"USING" => Token::Using,
        _ => Token::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(sql: &str) -> Vec<&str> {
        let mut tokens = Tokens::of(sql.as_bytes());
        std::iter::from_fn(|| tokens.next().map(|_| str::from_utf8(tokens.last()).unwrap())).collect()
    }

    #[test]
    fn tokens_end_where_sqlite_ends_them() {
        assert_eq!(texts("'it''s'\"a\"\"\"[b']`c`"), ["'it''s'", "\"a\"\"\"", "[b']", "`c`"]);
        assert_eq!(texts("$a(') :b::c(\"/*) ?1COLLATE"), ["$a(')", ":b::c(\"/*)", "?1", "COLLATE"]);
        assert_eq!(texts("a||b<=~c-- d\n\u{feff}e/* f */"), ["a", "||", "b", "<=", "~", "c", "e"]);
        assert_eq!(texts("0x1isnull 'open"), ["0x1", "isnull", "'open"]);
    }

    #[test]
    fn all_spellings_of_a_name_have_one_hash() {
        for spelling in ["[a\"b]", "\"A\"\"b\"", "'a\"B'", "`a\"b`"] {
            assert_eq!(name_hash(spelling.as_bytes()), name_hash(b"a\"b"), "{spelling}");
        }
        assert_ne!(name_hash(b"ab"), name_hash(b"ba"));
    }

    #[test]
    fn a_tail_of_blanks_and_comments_is_no_statement() {
        for empty in ["", " ;\n; ", "-- SELECT 1", "/* SELECT 1", "/* a */ ; -- b\n", "\0SELECT 1"] {
            assert!(!has_statement(empty.as_bytes()), "{empty:?}");
        }
        for full in ["SELECT 1", ";;x", "/**/'", "-", "*/"] {
            assert!(has_statement(full.as_bytes()), "{full:?}");
        }
    }
}
