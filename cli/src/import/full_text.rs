//! Full-text indexes of other tables, after a `load`. Such an index refers to rows by their ids, so that of
//! the file is wrong for a table with other rows, and that of the database lacks the loaded ones.

use std::collections::HashSet;

use dqlite::{Error, Transaction, params};

use super::schema::{Object, key};
use super::tokens::tokens;
use crate::quoting::identifier;

/// Effects of a load on the tables and views, each of which is given as a [`key`].
pub struct Changes<'a> {
    /// Whether it was created for the file.
    pub is_new: &'a dyn Fn(&str) -> bool,
    /// Tables that have got rows.
    pub filled: &'a HashSet<String>,
    /// Whether the database had any table of the file.
    pub shares_tables: bool,
}

/// Builds the indexes among the `objects` of the database again that may differ from their content. Triggers
/// are not relied on: REPLACE deletes rows without them. Returns a sentence for each index that fails.
pub async fn rebuild(
    transaction: &mut Transaction,
    objects: &[Object],
    changes: &Changes<'_>,
) -> Result<Vec<String>, Error> {
    let mut failures = Vec::new();
    for index in objects.iter().filter(|index| index.is_virtual && is_stale(index, objects, changes)) {
        let sql = format!("INSERT INTO {0}({0}) VALUES ('rebuild')", identifier(&index.name));
        match transaction.execute(&sql, params![]).await {
            Err(Error::Sql(refusal)) => failures
                .push(format!("the full-text index {} cannot be rebuilt: {}", index.name, refusal.message)),
            rebuilt => drop(rebuilt?),
        }
    }
    Ok(failures)
}

fn is_stale(index: &Object, objects: &[Object], changes: &Changes<'_>) -> bool {
    let Some(name) = content(&index.sql) else { return false };
    let Some(content) = objects.iter().find(|other| other.kind != "trigger" && key(&other.name) == name)
    else {
        return false;
    };
    // A view may read any table.
    let is_view = content.kind == "view";
    if (changes.is_new)(&key(&index.name)) {
        !(changes.is_new)(&name) || is_view && changes.shares_tables
    } else {
        changes.filled.contains(&name) || is_view && !changes.filled.is_empty()
    }
}

/// Returns the [`key`] of the table that the option `content` of FTS4 or FTS5 names.
fn content(sql: &str) -> Option<String> {
    let tokens = tokens(sql);
    let is_module = |three: &[String]| three[0] == "using" && ["fts4", "fts5"].contains(&&*three[1]);
    let arguments = &tokens[tokens.windows(3).position(is_module)?..];
    // FTS5 accepts any beginning of the name of an option.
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
