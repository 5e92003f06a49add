//! Inspects a table that already exists in a database, before `dqlite load` adds the rows of an SQLite file
//! to it.
//!
//! A load has two goals for such a table. It must not destroy existing rows by accident. And if the user runs
//! the same load again, it must not add the file's rows twice. For the second goal, a load skips each row of
//! the file for which the table has a row with equal values.
//!
//! This module detects three situations that would defeat one of these goals:
//!
//! * An existing row may already use a row id of the file. [`row_ids`] decides whether the load sends the
//!   file's row ids or lets SQLite choose new row ids.
//! * The table may be declared with ON CONFLICT REPLACE, so that a plain INSERT deletes existing rows that
//!   have the same key. [`replaces_on_conflict`] detects that clause. The load then overrides the clause, and
//!   stops at a conflict unless the user has asked to skip or replace conflicting rows.
//! * The file may have NULL in a column that is NOT NULL or the INTEGER PRIMARY KEY in the existing table.
//!   SQLite may then store a default value or a generated id instead. The stored row would differ from the
//!   file's row, so a second run would add the row again. [`check_nulls`] refuses such a file before anything
//!   is loaded.

use anyhow::anyhow;
use dqlite::{Transaction, params};

use super::exact_reads::{self, one, query};
use super::schema::{HAS_SEPARATE_ROWID, key};
use super::source::{SourceFile, SourceTable, unreadable};
use super::tokens::tokens;
use crate::failure::SqlWorkError;
use crate::quoting::identifier;

/// How a load treats the row ids that a table has in the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RowIds {
    /// The row ids are not sent separately. Either they are an ordinary column (INTEGER PRIMARY KEY), or the
    /// existing table cannot store them.
    Omitted,
    /// A batch of rows keeps its row ids if they are all greater than the table's row ids, so that no
    /// existing row is displaced. Otherwise SQLite chooses new row ids.
    KeptIfFree,
    /// The row ids are sent, but are ignored when the load looks for rows that the table already has.
    Kept,
    /// The row ids are sent, and are part of a row's identity: equal values under another row id are a
    /// different row. This is the usual case for a full-text table.
    Key,
}

/// Decides what the load does with the file's row ids, for a table that exists in the database.
pub async fn row_ids(reader: &mut Transaction, table: &SourceTable) -> Result<RowIds, SqlWorkError> {
    let Some(rowid) = table.rowid else { return Ok(RowIds::Omitted) };
    let name = params![table.name];
    let sql =
        "SELECT ifnull(rootpage, 0) = 0 FROM sqlite_master WHERE type = 'table' AND name = ? COLLATE NOCASE";
    let Some(is_virtual) = query::<bool>(reader, sql, &name).await?.pop() else { return Ok(RowIds::Omitted) };
    if exact_reads::columns(reader, &table.name).await?.iter().any(|column| key(&column.name) == rowid) {
        return Ok(RowIds::Omitted);
    }
    if !is_virtual {
        let is_separate = one(reader, HAS_SEPARATE_ROWID, &name).await?;
        return Ok(if is_separate { RowIds::KeptIfFree } else { RowIds::Omitted });
    }
    if !table.is_virtual() {
        return Ok(RowIds::Omitted);
    }
    // If a trigger inserts into this virtual table, the trigger may already have added the file's rows under
    // other row ids. Then only the values can identify a row.
    let triggers: Vec<String> =
        query(reader, "SELECT sql FROM sqlite_master WHERE type = 'trigger'", &[]).await?;
    let insertion = ["into".to_owned(), key(&table.name)];
    let is_filled = triggers.iter().any(|sql| tokens(sql).windows(2).any(|pair| pair == insertion));
    Ok(if is_filled { RowIds::Kept } else { RowIds::Key })
}

/// Returns whether the existing table has a constraint with ON CONFLICT REPLACE, which lets a plain INSERT
/// delete existing rows.
pub async fn replaces_on_conflict(
    reader: &mut Transaction,
    table: &SourceTable,
) -> Result<bool, SqlWorkError> {
    let sql = "SELECT sql FROM sqlite_master WHERE type = 'table' AND name = ? COLLATE NOCASE";
    let definition = query::<String>(reader, sql, &params![table.name]).await?.pop().unwrap_or_default();
    // In `NOT NULL ON CONFLICT REPLACE`, the clause replaces only a value, and deletes no row.
    let is_clause = |words: &[String]| words[0] != "null" && words[1..] == ["on", "conflict", "replace"];
    Ok(tokens(&definition).windows(4).any(is_clause))
}

/// Fails if the file has NULL in a column that is NOT NULL or the INTEGER PRIMARY KEY in the existing table,
/// even if the column has a default.
///
/// SQLite may store the default or a new id instead of the NULL, and a repeated load would not recognise such
/// a row. `skips` is true with `--conflicts skip`, which leaves out the rows that violate NOT NULL. Then only
/// the INTEGER PRIMARY KEY is checked.
pub async fn check_nulls(
    reader: &mut Transaction,
    source: &SourceFile,
    table: &SourceTable,
    skips: bool,
) -> Result<(), SqlWorkError> {
    let sql = "SELECT name, is_id FROM (SELECT name, \"notnull\" AS is_required, pk AND NOT EXISTS \
               (SELECT 1 FROM pragma_index_list(?1, 'main') WHERE origin = 'pk') AS is_id \
               FROM pragma_table_xinfo(?1, 'main')) WHERE is_required OR is_id";
    let name = &table.name;
    for (required, is_id) in query::<(String, bool)>(reader, sql, &params![name]).await? {
        if skips && !is_id || !table.columns.iter().any(|column| key(&column.name) == key(&required)) {
            continue;
        }
        let sql = format!(
            "SELECT EXISTS (SELECT 1 FROM {} WHERE {} IS NULL)",
            identifier(name),
            identifier(&required)
        );
        if source.db.query_row(&sql, [], |row| row.get(0)).map_err(unreadable)? {
            let skip = if is_id { "" } else { ", or leave them out with --conflicts skip" };
            return Err(anyhow!(
                "nothing was loaded, because the file has rows with NULL in {name}.{required}, which the \
                 existing table cannot store. Give them a value in a copy of the file{skip}"
            )
            .into());
        }
    }
    Ok(())
}
