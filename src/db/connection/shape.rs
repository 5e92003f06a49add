//! Normalizes a SQL statement by removing its values and comments.
//!
//! The node keeps statistics for each kind of statement, much like PostgreSQL's `pg_stat_statements`. If the
//! raw text were the key, every different literal would create a new row, and operators would see the
//! application's data. So the key is the normalized text, which we call the statement's *shape*. Logs and
//! the other status tables show only shapes too.
//!
//! Each literal and each parameter becomes `?`. Lists of values and of rows are collapsed, so that their
//! length does not matter. For example:
//!
//! ```text
//! statement   SELECT a FROM t WHERE b IN (1, 2, 3) AND c = 'x'
//! shape       SELECT a FROM t WHERE b IN (?, ...) AND c = ?
//! ```

use crate::sql_tokens::{SqlToken, is_one_of, next_token};

/// How much of a SQL text is examined, in bytes.
pub const SCANNED_SIZE_MAX: usize = 16 << 10;
/// The longest shape, in bytes. It is this long because the queries that frameworks generate often differ
/// only after a long list of columns.
const SHAPE_SIZE_MAX: usize = 2000;
const LIST: &[u8] = b"?, ...";
/// The keywords that can precede the INTO of an INSERT, which is followed by a table name. The INTO of
/// `VACUUM INTO` is followed by a value instead.
const BEFORE_INTO: [&str; 6] = ["INSERT", "REPLACE", "IGNORE", "ABORT", "FAIL", "ROLLBACK"];

/// Returns the text with `?` for each literal and parameter, and with lists of values and of rows collapsed.
/// A text that is too long is cut off and ends with ` ...`.
pub fn shape_of(sql: &[u8]) -> Vec<u8> {
    let mut shape = Vec::with_capacity(sql.len().min(SHAPE_SIZE_MAX));
    let mut rest = sql;
    let mut names = IdentifierDetector::default();
    while shape.len() < SHAPE_SIZE_MAX && sql.len() - rest.len() < SCANNED_SIZE_MAX {
        let before = rest;
        let Some(token) = next_token(&mut rest) else { return shape };
        let from_token = &before[before.len() - rest.len() - token.text().len()..];
        if from_token.len() < before.len() && !shape.is_empty() {
            shape.push(b' ');
        }
        let is_name = names.take(token.text(), rest);
        match (token, from_token) {
            (_, [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..]) => {
                rest = &from_token[number_length(from_token)..];
                push_value(&mut shape);
            }
            // Drop the `x` of a blob literal. The quoted part is the next token, and becomes `?`.
            (SqlToken::Word(b"x" | b"X"), [_, b'\'', ..]) => {}
            (_, [b'\'' | b'?' | b':' | b'@' | b'$', ..]) => push_value(&mut shape),
            (_, [b'"', ..]) if !is_name => push_value(&mut shape),
            (_, [b')', ..]) => close_row(&mut shape),
            _ => shape.extend_from_slice(&token.text()[..token.text().len().min(SHAPE_SIZE_MAX)]),
        }
    }
    shape.truncate(SHAPE_SIZE_MAX);
    shape.extend_from_slice(b" ...");
    shape
}

/// Decides whether a word in double quotes is an identifier. SQLite may take such a word for a string
/// literal, which must not appear in a shape. So the word is kept only in positions where nothing but an
/// identifier can stand.
#[derive(Default)]
struct IdentifierDetector<'a> {
    /// The last two tokens, oldest first.
    earlier: [&'a [u8]; 2],
    /// Whether the current tokens are the table name or the column list of an INSERT.
    is_in_target: bool,
    has_set: bool,
}

impl<'a> IdentifierDetector<'a> {
    /// Consumes the next token, which is followed by the text `rest`. Returns whether the token is in double
    /// quotes and certainly an identifier.
    fn take(&mut self, token: &'a [u8], mut rest: &[u8]) -> bool {
        const BEFORE_NAME: [&str; 9] =
            [".", "JOIN", "UPDATE", "SET", "AS", "TABLE", "INDEX", "VIEW", "EXISTS"];
        let [before, previous] = self.earlier;
        self.earlier = [previous, token];
        self.has_set |= is_one_of(token, &["SET"]);
        self.is_in_target &= !is_one_of(token, &[")", ";", "VALUES", "SELECT", "WITH"]);
        self.is_in_target |= is_one_of(token, &["INTO"]) && is_one_of(previous, &BEFORE_INTO);
        if !token.starts_with(b"\"") {
            return false;
        }
        let next = next_token(&mut rest).map_or(&[][..], |next| next.text());
        self.is_in_target
            || is_one_of(previous, &BEFORE_NAME)
            || is_one_of(previous, &["FROM"]) && !is_one_of(before, &["DISTINCT"])
            || next == b"."
            || self.has_set && previous == b"," && next == b"="
    }
}

/// Returns the length of the number with which a text begins, with its fraction and exponent.
fn number_length(text: &[u8]) -> usize {
    let belongs = |pair: &[u8]| match pair {
        [b'e' | b'E', b'+' | b'-'] => true,
        [_, byte] => byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_'),
        _ => false,
    };
    1 + text.windows(2).take_while(|pair| belongs(pair)).count()
}

/// If `shape` ends with a comma, returns the text before that comma.
fn before_comma(shape: &[u8]) -> Option<&[u8]> {
    shape.trim_ascii_end().strip_suffix(b",").map(<[u8]>::trim_ascii_end)
}

fn push_value(shape: &mut Vec<u8>) {
    match before_comma(shape) {
        Some(list) if list.ends_with(LIST) => shape.truncate(list.len()),
        Some([before @ .., b'?']) => {
            shape.truncate(before.len());
            shape.extend_from_slice(LIST);
        }
        _ => shape.push(b'?'),
    }
}

/// Appends a closing parenthesis. If that ends a row which equals the previous row of a list, drops the new
/// row.
fn close_row(shape: &mut Vec<u8>) {
    shape.push(b')');
    let Some(start) = shape.iter().rposition(|byte| *byte == b'(') else { return };
    let (earlier, row) = shape.split_at(start);
    if let Some(rows) = before_comma(earlier).filter(|rows| rows.ends_with(row)) {
        shape.truncate(rows.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_or_comment_is_left_and_lists_of_any_length_are_alike() {
        for (sql, shape) in [
            (
                "SELECT a1 FROM t2\n  WHERE b='it''s' -- secret\n AND c<1.5e-3",
                "SELECT a1 FROM t2 WHERE b=? AND c<?",
            ),
            ("/* secret */ UPDATE t SET x = x'00ff', y = .5 + 0xAB\0secret", "UPDATE t SET x = ?, y = ? + ?"),
            ("DELETE FROM \"t\" WHERE id IN (1,2 , :three, ?4)", "DELETE FROM \"t\" WHERE id IN (?, ...)"),
            ("INSERT INTO t VALUES (1, 'a'), (2, 'b'),(3, 'c')", "INSERT INTO t VALUES (?, ...)"),
            ("SELECT 'secret without an end", "SELECT ?"),
            (
                r#"INSERT INTO "t" ("a", "b") VALUES ("se""cret", 1)"#,
                r#"INSERT INTO "t" ("a", "b") VALUES (?, ...)"#,
            ),
            (r#"INSERT INTO "t" SELECT "secret" AS "a""#, r#"INSERT INTO "t" SELECT ? AS "a""#),
            (
                r#"UPDATE "t" SET "a" = "secret", "b" = f("secret") WHERE "secret" = "t"."c""#,
                r#"UPDATE "t" SET "a" = ?, "b" = f(?) WHERE ? = "t"."c""#,
            ),
            (r#"SELECT a IS DISTINCT FROM "secret" FROM "t""#, r#"SELECT a IS DISTINCT FROM ? FROM "t""#),
            (r#"VACUUM INTO "secret""#, "VACUUM INTO ?"),
        ] {
            assert_eq!(String::from_utf8_lossy(&shape_of(sql.as_bytes())), shape);
        }
        let many = format!("INSERT INTO t VALUES {}", "(1),".repeat(100_000));
        assert!(shape_of(many.as_bytes()).len() < 50);
        assert_eq!(shape_of("x".repeat(100_000).as_bytes()).len(), SHAPE_SIZE_MAX + 4);
    }
}
