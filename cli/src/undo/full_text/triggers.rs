//! Makes copies of triggers that write to one full-text index, and do nothing else.
//!
//! An undo runs no triggers, because it also reverts what they did. But often only the triggers know what an
//! index should hold. For example, a trigger inserts into `notes_fts` and into `audit`. Its copy only inserts
//! into `notes_fts`.

use dqlite::tooling::sql_text::{SqlToken, next_token};

use crate::import::schema::{SchemaObject, key};
use crate::import::tokens::tokens;

/// A trigger, split into parts.
pub struct Trigger<'a> {
    /// The [`key`] of the table on which it fires.
    pub table: String,
    /// The text from after the name up to and including BEGIN.
    head: &'a str,
    /// The statements of the body, each with its semicolon.
    statements: Vec<&'a str>,
}

impl Trigger<'_> {
    pub fn parse(object: &SchemaObject) -> Option<Trigger<'_>> {
        let sql = &object.sql;
        let mut rest = sql.as_bytes();
        let offset = |rest: &[u8]| sql.len() - rest.len();
        // SQLite stores every trigger as CREATE TRIGGER and its plain name.
        for _ in 0..3 {
            next_token(&mut rest)?;
        }
        let head_start = offset(rest);
        let mut previous = next_token(&mut rest)?;
        loop {
            let token = next_token(&mut rest)?;
            if token.text().eq_ignore_ascii_case(b"begin") && previous.text() != b"." {
                break;
            }
            previous = token;
        }
        let mut start = offset(rest);
        let mut trigger =
            Trigger { table: key(&object.table), head: &sql[head_start..start], statements: Vec::new() };
        while let Some(token) = next_token(&mut rest) {
            if matches!(token, SqlToken::Semicolon) {
                trigger.statements.push(&sql[start..offset(rest)]);
                start = offset(rest);
            }
        }
        Some(trigger)
    }

    /// Returns the text of a copy that only writes to `index`, unless this trigger does not write to it.
    pub fn reduced_to(&self, index: &str) -> Option<String> {
        let writes_index = |statement: &&str| {
            let tokens = tokens(statement);
            let words = Vec::from_iter(tokens.iter().take(5).map(String::as_str));
            match words[..] {
                ["insert", "or", _, "into", target]
                | ["insert" | "replace", "into", target, ..]
                | ["delete", "from", target, ..]
                | ["update", "or", _, target, ..]
                | ["update", target, ..] => target == index,
                _ => false,
            }
        };
        let body: String = self.statements.iter().copied().filter(writes_index).collect();
        (!body.is_empty()).then(|| format!("{}{body} END", self.head))
    }
}
