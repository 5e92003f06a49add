//! Tokens of a statement of the schema, for the few facts that no pragma reports.

use dqlite::tooling::sql_text::next_token;

use super::schema::key;

/// Returns the words, quoted names, texts and signs of a statement, without quotes and each as a [`key`].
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
