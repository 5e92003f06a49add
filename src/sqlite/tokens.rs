//! Kinds of the tokens of SQL, as far as they matter for the size and the nesting of a statement.

use crate::sql_tokens::{self, next_token};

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

/// Tokens of a text, with their kinds.
pub(super) struct Tokens<'a> {
    rest: &'a [u8],
    last: sql_tokens::Token<'a>,
}

impl<'a> Tokens<'a> {
    /// Returns the tokens of a text.
    pub(super) fn of(sql: &'a [u8]) -> Tokens<'a> {
        Tokens { rest: sql, last: sql_tokens::Token::Other(&[]) }
    }

    /// Returns the text of the last token.
    pub(super) fn last(&self) -> &'a [u8] {
        self.last.text()
    }

    /// Returns the last token if it can be a name. SQLite accepts many keywords and all texts as names.
    pub(super) fn last_name(&self) -> Option<&'a [u8]> {
        match self.last {
            sql_tokens::Token::Word(text) if !text[0].is_ascii_digit() => Some(text),
            sql_tokens::Token::Other(text @ [first, ..]) if is_quote(*first) => Some(text),
            _ => None,
        }
    }

    pub(super) fn next(&mut self) -> Option<Token> {
        self.last = next_token(&mut self.rest)?;
        Some(match self.last {
            sql_tokens::Token::Word(text) => word(text),
            sql_tokens::Token::Semicolon => Token::Semicolon,
            sql_tokens::Token::Other(text) => match text[0] {
                b'(' => Token::Open,
                b')' => Token::Close,
                b',' => Token::Comma,
                b'.' => Token::Link,
                b'[' | b'\'' | b'"' | b'`' | b'?' | b'$' | b'@' | b':' | b'#' => Token::Other,
                _ => Token::Operator,
            },
        })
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

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'\'' | b'"' | b'`' | b'[' | b']')
}

fn word(text: &[u8]) -> Token {
    let mut room = [0; "MATERIALIZED".len()];
    if text.len() > room.len() || !text[0].is_ascii_alphabetic() {
        return Token::Other;
    }
    let upper = &mut room[..text.len()];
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
