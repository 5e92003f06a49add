//! Predicts whether a DROP TABLE would change rows of another table.
//!
//! While foreign keys are on, SQLite deletes all rows of a table before it drops the table, and that runs the
//! `ON DELETE` actions of the rows that refer to them. Plain SQLite has foreign keys off, so many migrations
//! rebuild a table without a pragma: they copy the rows to a new table, drop the old one and rename the copy.
//! Our connections start with foreign keys on, as in C dqlite, and such a migration would empty every table
//! that refers to the old one with `ON DELETE CASCADE`.
//!
//! [`SqliteConnection::table_changed_by_drop`] lets the node refuse such a statement before it runs. It looks
//! at the rows and not only at the schema, so a table to whose rows nothing refers can still be dropped.

use super::{Error, SqliteConnection, SqliteStep, SqliteValue};
use crate::sql_tokens::{SqlToken, is_one_of, next_token};

/// A row of a result. An integer is given as its digits, and NULL as an empty text.
type TextRow = Vec<Vec<u8>>;

/// The positions of columns in the result of `PRAGMA foreign_key_list`.
const KEY_ID: usize = 0;
const KEY_PARENT: usize = 2;
const KEY_FROM: usize = 3;
const KEY_TO: usize = 4;
const KEY_ON_DELETE: usize = 6;
/// The positions of columns in the result of `PRAGMA table_xinfo`.
const COLUMN_NAME: usize = 1;
const COLUMN_PLACE_IN_KEY: usize = 5;

impl SqliteConnection {
    /// If `sql` is a DROP TABLE that would run an `ON DELETE` action with foreign keys on, returns the name
    /// of a table on whose rows the action would run. The caller must keep other writers out until the
    /// statement has run.
    ///
    /// An action on the dropped table itself counts only if that table has triggers. The action fires them,
    /// and they may write to any table.
    pub fn table_changed_by_drop(&self, sql: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Some([schema, table]) = self.dropped_table(sql)? else { return Ok(None) };
        let children = self.text_rows(&[
            b"SELECT name FROM ",
            &schema,
            b".sqlite_master WHERE type = 'table' AND instr(upper(sql), 'REFERENCES') AND (name <> ",
            &quoted(&table, b'\''),
            b" OR name COLLATE NOCASE IN (SELECT tbl_name FROM ",
            &schema,
            b".sqlite_master WHERE type = 'trigger'))",
        ])?;
        for child in children.into_iter().flatten() {
            let list = [b"PRAGMA ", &*schema, b".foreign_key_list(", &quoted(&child, b'"'), b")"];
            for key in self.text_rows(&list)?.chunk_by(|one, next| one[KEY_ID] == next[KEY_ID]) {
                let acts = is_one_of(&key[0][KEY_ON_DELETE], &["CASCADE", "SET NULL", "SET DEFAULT"]);
                let refers = key[0][KEY_PARENT].eq_ignore_ascii_case(&table);
                if acts && refers && self.has_referring_row(&schema, &child, key)? {
                    return Ok(Some(child));
                }
            }
        }
        Ok(None)
    }

    /// Returns the quoted schema and the name of the table that `sql` would drop, if there is such a table.
    ///
    /// The name comes from the text and not from the authorizer, because a prepared statement may have been
    /// compiled before the table existed.
    fn dropped_table(&self, mut sql: &[u8]) -> Result<Option<[Vec<u8>; 2]>, Error> {
        let tokens = std::iter::from_fn(|| next_token(&mut sql));
        let tokens: Vec<_> = tokens.filter(|token| !matches!(token, SqlToken::Semicolon)).collect();
        let (named_schema, name) = match tokens[..] {
            [_, kind, ..] if !is_one_of(kind.text(), &["TABLE"]) => return Ok(None),
            [.., schema, SqlToken::Other(b"."), name] => (Some(unquoted(schema)), unquoted(name)),
            [.., name] => (None, unquoted(name)),
            [] => return Ok(None),
        };
        let list = self.text_rows(&[b"PRAGMA database_list"])?;
        let mut schemas: Vec<_> = list.into_iter().map(|mut row| row.swap_remove(1)).collect();
        schemas.retain(|schema| named_schema.as_ref().is_none_or(|named| named.eq_ignore_ascii_case(schema)));
        // SQLite searches `temp` first, and then the other schemas in the order of the list.
        schemas.sort_by_key(|schema| schema != b"temp");
        for schema in schemas {
            let schema = quoted(&schema, b'"');
            let found = self.text_rows(&[
                b"SELECT name FROM ",
                &schema,
                b".sqlite_master WHERE type = 'table' AND name COLLATE NOCASE = ",
                &quoted(&name, b'\''),
            ])?;
            if let Some(table) = found.into_iter().flatten().next() {
                return Ok(Some([schema, table]));
            }
        }
        Ok(None)
    }

    /// Whether a row of `child` refers to an existing row through a foreign key. `key` has the rows of
    /// `PRAGMA foreign_key_list` for that key, one for each column.
    fn has_referring_row(&self, schema: &[u8], child: &[u8], key: &[TextRow]) -> Result<bool, Error> {
        let parent = quoted(&key[0][KEY_PARENT], b'"');
        let columns = self.text_rows(&[b"PRAGMA ", schema, b".table_xinfo(", &parent, b")"])?;
        let mut condition = b"1".to_vec();
        for (place, pair) in key.iter().enumerate() {
            // A foreign key that names no columns refers to the primary key.
            let is_target = |column: &&TextRow| match &pair[KEY_TO][..] {
                b"" => column[COLUMN_PLACE_IN_KEY] == (place + 1).to_string().as_bytes(),
                name => column[COLUMN_NAME].eq_ignore_ascii_case(name),
            };
            // SQLite ignores a malformed foreign key when it drops a table.
            let Some(target) = columns.iter().find(is_target) else { return Ok(false) };
            // With the `+`, the affinity of the parent's column applies, as it does for a foreign key.
            let [to, from] = [&target[COLUMN_NAME], &pair[KEY_FROM]].map(|name| quoted(name, b'"'));
            condition.extend([&b" AND parent."[..], &to, b" = +child.", &from].concat());
        }
        let found = self.text_rows(&[
            b"SELECT 1 FROM ",
            &[schema, b".", &quoted(child, b'"')].concat(),
            b" AS child CROSS JOIN ",
            &[schema, b".", &parent].concat(),
            b" AS parent WHERE ",
            &condition,
            b" LIMIT 1",
        ])?;
        Ok(!found.is_empty())
    }

    /// Executes the statement that consists of these pieces of SQL, and returns all its rows.
    fn text_rows(&self, pieces: &[&[u8]]) -> Result<Vec<TextRow>, Error> {
        let mut rows = Vec::new();
        let Some(mut statement) = self.prepare(&pieces.concat())?.statement else { return Ok(rows) };
        while statement.step()? == SqliteStep::Row {
            let mut row = Vec::new();
            for column in 0..statement.column_count() {
                row.push(match statement.value(column)? {
                    SqliteValue::Text(bytes) | SqliteValue::Blob(bytes) => bytes.to_vec(),
                    SqliteValue::Integer(number) => number.to_string().into_bytes(),
                    SqliteValue::Null | SqliteValue::Real(_) => Vec::new(),
                });
            }
            rows.push(row);
        }
        Ok(rows)
    }
}

/// Encloses `name` in the character `quote`, and doubles that character within the name.
fn quoted(name: &[u8], quote: u8) -> Vec<u8> {
    let parts: Vec<_> = name.split(|byte| *byte == quote).collect();
    [&[quote][..], &parts.join(&[quote, quote][..]), &[quote]].concat()
}

/// Returns the name that a token stands for.
fn unquoted(token: SqlToken<'_>) -> Vec<u8> {
    let quote = token.text().first().filter(|first| b"'\"`".contains(first));
    let mut name = Vec::new();
    let mut bytes = token.name().iter();
    while let Some(byte) = bytes.next() {
        name.push(*byte);
        if Some(byte) == quote {
            bytes.next();
        }
    }
    name
}
