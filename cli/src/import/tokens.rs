//! Splits a CREATE statement into tokens, in order to find facts about a schema that no pragma reports.
//!
//! For example, before `dqlite load` adds rows to a table, it must know whether the table is declared with ON
//! CONFLICT REPLACE. A plain text search would depend on case, whitespace and quoting, and would also match
//! inside comments. So callers search this module's normalised tokens instead, here for the sequence `on`,
//! `conflict`, `replace`.

use dqlite::tooling::sql_text::next_token;

use super::schema::key;

/// Returns the keywords, names, literals and punctuation of a statement. Quotes are removed, and each token
/// is in lower case, like a [`key`].
pub fn tokens(sql: &str) -> Vec<String> {
    let mut rest = sql.as_bytes();
    let tokens = std::iter::from_fn(|| next_token(&mut rest)).map(|token| {
        let name = String::from_utf8_lossy(token.name());
        match token.text()[0] {
            b'[' => key(&name),
            quote @ (b'\'' | b'"' | b'`') => {
                let quote = char::from(quote).to_string();
                key(&name.replace(&quote.repeat(2), &quote))
            }
            _ => key(&String::from_utf8_lossy(token.text())),
        }
    });
    tokens.collect()
}
