//! Classifies the tokens of a SQL text for the checks that run before SQLite compiles it.
//!
//! A hostile statement could overflow SQLite's stack or take minutes to compile. So the node estimates in
//! advance how deeply a statement is nested, and how large the statement will be once SQLite has expanded its
//! views and common table expressions. These estimates cannot use SQLite's parser, since running that parser
//! is the danger. They work on tokens instead.
//!
//! The tokenizer in the module [`sql_tokens`] only splits a text into words and symbols. This module maps
//! each word or symbol to one of the few kinds that matter for the estimates: parentheses, separators,
//! operators and a dozen keywords.

use crate::sql_tokens::{self, next_token};

/// The kind of a token. Most variants stand for the symbol or keyword of the same name; `Open` and `Close`
/// are parentheses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenKind {
    Open,
    Close,
    Comma,
    Semicolon,
    /// An operator, which adds a level to an expression tree.
    Operator,
    /// A dot, FROM or ESCAPE. Such a token must be followed by an operand, but adds no level.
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

/// A scanner that yields the kind of each token of a text, and remembers the text of the last token.
pub(super) struct TokenScanner<'a> {
    rest: &'a [u8],
    last: sql_tokens::SqlToken<'a>,
}

impl<'a> TokenScanner<'a> {
    /// Starts to scan `sql`.
    pub(super) fn of(sql: &'a [u8]) -> TokenScanner<'a> {
        TokenScanner { rest: sql, last: sql_tokens::SqlToken::Other(&[]) }
    }

    /// Returns the text of the last token.
    pub(super) fn last(&self) -> &'a [u8] {
        self.last.text()
    }

    /// Returns the text of the last token if that token can be a name. SQLite accepts many keywords, and any
    /// quoted string, as names.
    pub(super) fn last_name(&self) -> Option<&'a [u8]> {
        match self.last {
            sql_tokens::SqlToken::Word(text) if !text[0].is_ascii_digit() => Some(text),
            sql_tokens::SqlToken::Other(text @ [first, ..]) if is_quote(*first) => Some(text),
            _ => None,
        }
    }

    pub(super) fn next(&mut self) -> Option<TokenKind> {
        self.last = next_token(&mut self.rest)?;
        Some(match self.last {
            sql_tokens::SqlToken::Word(text) => word(text),
            sql_tokens::SqlToken::Semicolon => TokenKind::Semicolon,
            sql_tokens::SqlToken::Other(text) => match text[0] {
                b'(' => TokenKind::Open,
                b')' => TokenKind::Close,
                b',' => TokenKind::Comma,
                b'.' => TokenKind::Link,
                b'[' | b'\'' | b'"' | b'`' | b'?' | b'$' | b'@' | b':' | b'#' => TokenKind::Other,
                _ => TokenKind::Operator,
            },
        })
    }
}

/// Whether a text contains more than blanks, comments and semicolons.
pub fn has_statement(sql: &[u8]) -> bool {
    !first_word(sql).is_empty()
}

/// Returns the first token of the first statement, or an empty slice if the text has no statement.
pub(super) fn first_word(sql: &[u8]) -> &[u8] {
    let mut tokens = TokenScanner::of(sql);
    let found = std::iter::from_fn(|| tokens.next()).any(|token| token != TokenKind::Semicolon);
    if found { tokens.last() } else { &[] }
}

/// Returns a hash (FNV-1a) of a name that ignores case and quotes, so that all spellings of the name have the
/// same hash. Collisions are harmless: they can only make the callers' estimates too high.
pub(super) fn name_hash(name: &[u8]) -> u64 {
    let bytes = name.iter().filter(|byte| !is_quote(**byte)).map(u8::to_ascii_lowercase);
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'\'' | b'"' | b'`' | b'[' | b']')
}

fn word(text: &[u8]) -> TokenKind {
    let mut room = [0; "MATERIALIZED".len()];
    if text.len() > room.len() || !text[0].is_ascii_alphabetic() {
        return TokenKind::Other;
    }
    let upper = &mut room[..text.len()];
    upper.copy_from_slice(text);
    upper.make_ascii_uppercase();
    match &*upper {
        b"AND" | b"OR" | b"IS" | b"IN" | b"ON" | b"LIKE" | b"GLOB" | b"MATCH" | b"REGEXP" | b"BETWEEN"
        | b"ISNULL" | b"NOTNULL" => TokenKind::Operator,
        b"FROM" | b"ESCAPE" => TokenKind::Link,
        b"AS" => TokenKind::As,
        b"CASE" => TokenKind::Case,
        b"WHEN" | b"THEN" | b"ELSE" => TokenKind::Branch,
        b"COLLATE" => TokenKind::Collate,
        b"END" => TokenKind::End,
        b"MATERIALIZED" => TokenKind::Materialized,
        b"NATURAL" => TokenKind::Natural,
        b"NOT" => TokenKind::Not,
        b"SELECT" => TokenKind::Select,
        b"TABLE" => TokenKind::Table,
        b"USING" => TokenKind::Using,
        _ => TokenKind::Other,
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
