//! Tokens of a statement of the schema, for the few facts that no pragma reports.

use super::schema::key;

/// Returns the words, quoted names, texts and signs of a statement, without quotes and each as a [`key`].
pub fn tokens(sql: &str) -> Vec<String> {
    let is_word =
        |character: char| character.is_alphanumeric() || !character.is_ascii() || "_$".contains(character);
    let (mut tokens, mut rest) = (Vec::new(), sql.trim_ascii_start());
    while let Some(first) = rest.chars().next() {
        if let Some(comment) = rest.strip_prefix("--") {
            rest = comment.split_once('\n').unwrap_or_default().1;
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/").unwrap_or_default().1;
        } else if "'\"`[".contains(first) {
            let (close, mut token) = (if first == '[' { ']' } else { first }, String::new());
            loop {
                let (part, behind) = rest[1..].split_once(close).unwrap_or_default();
                token.push_str(part);
                rest = behind;
                if first == '[' || !rest.starts_with(close) {
                    break;
                }
                token.push(close);
            }
            tokens.push(key(&token));
        } else {
            let end = rest.find(|character| !is_word(character)).unwrap_or(rest.len()).max(1);
            tokens.push(key(&rest[..end]));
            rest = &rest[end..];
        }
        rest = rest.trim_ascii_start();
    }
    tokens
}
