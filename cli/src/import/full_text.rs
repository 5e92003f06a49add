//! Rebuilds the full-text indexes that `dqlite load` has made stale.
//!
//! `dqlite load` merges the tables of an SQLite file into a database that may already have data. An FTS4 or
//! FTS5 table with the option `content=docs` stores only an index, which refers by row id to the rows of its
//! *content table*, here `docs`. SQLite does not update the index when `docs` changes. A load can therefore
//! make such an index wrong in two ways:
//!
//! * The load has copied the index from the file, but `docs` already existed in the database. The index then
//!   lacks the rows that `docs` had before. Also, the load gives rows new row ids if their ids are already in
//!   use in `docs`. The copied index still refers to these rows by their old ids.
//! * The index already existed in the database, and the load has added rows to `docs`. Unless a trigger
//!   maintains the index, the index lacks the loaded rows.
//!
//! Searches would silently return wrong results. So in its last transaction, the load runs the FTS command
//! `rebuild` on each index to which one of these cases applies.

use std::collections::HashSet;

use dqlite::{Error, Transaction, params};

use super::schema::{SchemaObject, key};
use super::tokens::tokens;
use crate::quoting::identifier;

/// The effects of a load on the tables and views of the database. All names are in the form of [`key`].
pub struct LoadEffects<'a> {
    /// Returns whether the load has created the table or view with this name.
    pub is_new: &'a dyn Fn(&str) -> bool,
    /// Tables to which the load has sent rows.
    pub filled: &'a HashSet<String>,
    /// Whether any table of the file existed in the database before the load.
    pub shares_tables: bool,
}

/// Rebuilds each external-content index among the database's `objects` that may no longer match its content
/// table. Returns a message for each index that SQLite cannot rebuild.
///
/// An index is rebuilt even if triggers maintain it, because INSERT OR REPLACE deletes rows without firing
/// the delete triggers.
pub async fn rebuild(
    transaction: &mut Transaction,
    objects: &[SchemaObject],
    changes: &LoadEffects<'_>,
) -> Result<Vec<String>, Error> {
    let mut failures = Vec::new();
    for index in objects.iter().filter(|index| index.is_virtual && is_stale(index, objects, changes)) {
        let sql = format!("INSERT INTO {0}({0}) VALUES ('rebuild')", identifier(&index.name));
        match transaction.execute(&sql, params![]).await {
            Err(Error::Sql(refusal)) => failures
                .push(format!("the full-text index {} cannot be rebuilt: {}", index.name, refusal.message)),
            Err(error) => return Err(error),
            Ok(_) => {}
        }
    }
    Ok(failures)
}

/// Returns whether `index` is an external-content index that may differ from its content after the load.
fn is_stale(index: &SchemaObject, objects: &[SchemaObject], changes: &LoadEffects<'_>) -> bool {
    let Some(name) = content(&index.sql) else { return false };
    let Some(content) = objects.iter().find(|other| other.kind != "trigger" && key(&other.name) == name)
    else {
        return false;
    };
    // If the content is a view, assume that the view reads every table.
    let is_view = content.kind == "view";
    if (changes.is_new)(&key(&index.name)) {
        !(changes.is_new)(&name) || is_view && changes.shares_tables
    } else {
        changes.filled.contains(&name) || is_view && !changes.filled.is_empty()
    }
}

/// Returns the [`key`] of the content table, if `sql` creates an FTS4 or FTS5 table with a non-empty option
/// `content`.
pub fn content(sql: &str) -> Option<String> {
    let tokens = tokens(sql);
    let is_module = |three: &[String]| three[0] == "using" && ["fts4", "fts5"].contains(&&*three[1]);
    let arguments = &tokens[tokens.windows(3).position(is_module)?..];
    // FTS5 accepts any prefix of an option's name.
    let option = arguments.windows(3).find(|three| "content".starts_with(&three[0]) && three[1] == "=")?;
    Some(option[2].clone()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_is_found_in_every_spelling() {
        for (module, expected) in [
            ("FTS5(x,Content=Döcs,content_rowid=id)", Some("döcs")),
            ("fts5 (content, /* content=a */ content_rowid = id, content = 'it''s')", Some("it's")),
            ("fts4(x, -- content=a\n content=[a b])", Some("a b")),
            ("fts5(x, content='')", None),
            ("fts5(\"content=a\")", None),
            ("other(content=a)", None),
        ] {
            assert_eq!(content(&format!("CREATE VIRTUAL TABLE f USING {module}")).as_deref(), expected);
        }
    }
}
