//! Splits SQL text into tokens, without using SQLite.
//!
//! The client inspects statements, for example to recognise a PRAGMA, and does not link SQLite. A node
//! inspects statements before it lets SQLite compile them, in order to refuse dangerous ones. Such checks are
//! sound only if they see the same tokens as SQLite. So string literals, quoted names, comments and
//! parameters end exactly where SQLite's tokenizer ends them. Otherwise an attacker could hide a statement:
//! the check would mistake the statement for part of a comment or a literal, but SQLite would execute it.
//!
//! [`pragmas`] has the lists of pragma names that the client and the node share. [`transactions`] finds the
//! statements that end a transaction.

pub mod pragmas;
pub mod transactions;

/// A token of SQL. Whitespace and comments are skipped, and are not tokens.
#[derive(Clone, Copy)]
pub enum SqlToken<'a> {
    /// A keyword, an unquoted name, or a run of digits.
    Word(&'a [u8]),
    /// The `;` that ends a statement.
    Semicolon,
    /// A quoted text or name including its quotes, a parameter, or an operator.
    Other(&'a [u8]),
}

impl<'a> SqlToken<'a> {
    /// Returns the token exactly as it appears in the SQL text.
    pub fn text(self) -> &'a [u8] {
        match self {
            SqlToken::Word(text) | SqlToken::Other(text) => text,
            SqlToken::Semicolon => b";",
        }
    }

    /// Returns the token as a name, without surrounding quotes. The result is empty if the token cannot be a
    /// name.
    pub fn name(self) -> &'a [u8] {
        match self {
            SqlToken::Word(name) | SqlToken::Other([b'\'' | b'"' | b'`' | b'[', name @ .., _]) => name,
            _ => &[],
        }
    }
}

/// Returns whether `word` equals one of `keywords`, ignoring ASCII case.
#[inline]
pub fn is_one_of(word: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
}

/// Returns the next token, and advances `text` past it. Returns `None` at the end of the text or at a NUL.
pub fn next_token<'a>(text: &mut &'a [u8]) -> Option<SqlToken<'a>> {
    while let Some(len) = blank_length(text) {
        *text = &text[len..];
    }
    let len = match *text {
        [] | [0, ..] => return None,
        [b'[', ..] => length_until(text, 1, b"]"),
        [b'\'' | b'"' | b'`', ..] => quoted_length(text),
        [b'?', ..] => length_while(text, 1, |byte| byte.is_ascii_digit()),
        [b'$' | b'@' | b':' | b'#', ..] => parameter_length(text),
        [b'0', b'x' | b'X', ..] => length_while(text, 2, |byte| byte.is_ascii_hexdigit()),
        [first, ..] if is_part_of_word(*first) => length_while(text, 1, is_part_of_word),
        [b'|', b'|', ..] | [b'<' | b'>' | b'=' | b'!' | b'-', b'=' | b'>', ..] => 2,
        _ => 1,
    };
    let (token, rest) = text.split_at(len);
    *text = rest;
    Some(match token[0] {
        b';' => SqlToken::Semicolon,
        first if first != b'$' && is_part_of_word(first) => SqlToken::Word(token),
        _ => SqlToken::Other(token),
    })
}

/// Returns the length of the whitespace or comment at the start of `text`, or `None` if a token starts there.
fn blank_length(text: &[u8]) -> Option<usize> {
    match text {
        // SQLite accepts a vertical tab as whitespace only after other whitespace.
        [b' ' | b'\t' | b'\n' | b'\r' | 0x0c, ..] => Some(length_while(text, 1, is_blank)),
        // SQLite treats a byte order mark as whitespace wherever a token can begin.
        [0xef, 0xbb, 0xbf, ..] => Some(3),
        // The line feed is not part of the comment.
        [b'-', b'-', ..] => Some(length_while(text, 2, |byte| byte != b'\n')),
        [b'/', b'*', ..] => Some(length_until(text, 2, b"*/")),
        _ => None,
    }
}

/// Returns the length of `text` up to the first `end` at or after `start`, including `end`. Returns the whole
/// length if there is none.
fn length_until(text: &[u8], start: usize, end: &[u8]) -> usize {
    let found = text[start..].windows(end.len()).position(|window| window == end);
    found.map_or(text.len(), |position| start + position + end.len())
}

/// Returns the position of the first byte at or after `start` for which `belongs` is false, or the length of
/// `text`.
fn length_while(text: &[u8], start: usize, belongs: impl Fn(u8) -> bool) -> usize {
    text[start..].iter().position(|byte| !belongs(*byte)).map_or(text.len(), |position| start + position)
}

/// Returns the length of the quoted text or name at the start of `text`. A doubled quote does not end it.
fn quoted_length(text: &[u8]) -> usize {
    let mut len = 0;
    while text.get(len) == Some(&text[0]) {
        len = text.len().min(length_while(text, len + 1, |byte| byte != text[0]) + 1);
    }
    len
}

/// Returns the length of a named parameter, such as `:name` or `$name::part(index)`. Between the parentheses,
/// quotes and semicolons have no special meaning.
fn parameter_length(text: &[u8]) -> usize {
    let mut len = 1;
    let mut has_name = false;
    loop {
        let end = length_while(text, len, is_part_of_word);
        has_name |= end > len;
        len = match text[end..] {
            [b':', b':', ..] => end + 2,
            [b'(', ..] if has_name => {
                return text.len().min(length_while(text, end, |byte| byte != b')' && !is_blank(byte)) + 1);
            }
            _ => return end,
        };
    }
}

fn is_blank(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | b' ')
}

fn is_part_of_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || byte >= 0x80
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(sql: &str) -> Vec<&str> {
        let mut text = sql.as_bytes();
        std::iter::from_fn(|| next_token(&mut text))
            .map(|token| std::str::from_utf8(token.text()).unwrap())
            .collect()
    }

    #[test]
    fn tokens_end_where_sqlite_ends_them() {
        assert_eq!(texts("'it''s'\"a\"\"\"[b']`c`"), ["'it''s'", "\"a\"\"\"", "[b']", "`c`"]);
        assert_eq!(texts("$a(') :b::c(\"/*) ?1COLLATE"), ["$a(')", ":b::c(\"/*)", "?1", "COLLATE"]);
        assert_eq!(texts("a||b<=~c-- d\n\u{feff}e/* f */"), ["a", "||", "b", "<=", "~", "c", "e"]);
        assert_eq!(texts("0x1isnull 'open"), ["0x1", "isnull", "'open"]);
    }
}
