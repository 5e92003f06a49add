//! Rules of `load` for a table that the database has already: how it takes row ids, conflicts and NULL.
//!
//! Rows are recognised by their values, so one that was changed in the database counts as missing. In a
//! full-text table, the row id is the key. `--conflicts` also overrides ON CONFLICT REPLACE. NULL for a
//! column that is NOT NULL or the INTEGER PRIMARY KEY is refused before anything changes, even if the column
//! has a default. CHECK applies only here: new tables take the rows as they are.

use anyhow::anyhow;
use dqlite::{Transaction, params};

use super::reading::{self, one, query};
use super::schema::{HAS_SEPARATE_ROWID, key};
use super::source::{Source, Table, unreadable};
use super::tokens::tokens;
use crate::failure::Failure;
use crate::quoting::identifier;

/// Treatment of the row ids that a table has in the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RowIds {
    /// They are not sent: they are a column, or the table has no place for them.
    Omitted,
    /// They are kept if they are above all that the table has, so that they displace no row.
    KeptIfFree,
    /// They are kept, but a row is recognised by its values alone.
    Kept,
    /// They are kept, and a row with another one is another row.
    Key,
}

/// Returns the treatment of the row ids for an existing table.
pub async fn row_ids(reader: &mut Transaction, table: &Table) -> Result<RowIds, Failure> {
    let Some(rowid) = table.rowid else { return Ok(RowIds::Omitted) };
    let name = params![table.name];
    let sql =
        "SELECT ifnull(rootpage, 0) = 0 FROM sqlite_master WHERE type = 'table' AND name = ? COLLATE NOCASE";
    let Some(is_virtual) = query::<bool>(reader, sql, &name).await?.pop() else { return Ok(RowIds::Omitted) };
    if reading::columns(reader, &table.name).await?.iter().any(|column| key(&column.name) == rowid) {
        return Ok(RowIds::Omitted);
    }
    if !is_virtual {
        let is_separate = one(reader, HAS_SEPARATE_ROWID, &name).await?;
        return Ok(if is_separate { RowIds::KeptIfFree } else { RowIds::Omitted });
    }
    if !table.is_virtual() {
        return Ok(RowIds::Omitted);
    }
    // A trigger may have added the rows of the file under row ids of its own.
    let triggers: Vec<String> =
        query(reader, "SELECT sql FROM sqlite_master WHERE type = 'trigger'", &[]).await?;
    let insertion = ["into".to_owned(), key(&table.name)];
    let is_filled = triggers.iter().any(|sql| tokens(sql).windows(2).any(|pair| pair == insertion));
    Ok(if is_filled { RowIds::Kept } else { RowIds::Key })
}

/// Whether the existing table has ON CONFLICT REPLACE, with which a plain INSERT can delete its rows.
pub async fn replaces_on_conflict(reader: &mut Transaction, table: &Table) -> Result<bool, Failure> {
    let sql = "SELECT sql FROM sqlite_master WHERE type = 'table' AND name = ? COLLATE NOCASE";
    let definition = query::<String>(reader, sql, &params![table.name]).await?.pop().unwrap_or_default();
    // After NOT NULL, the clause replaces a value and no row.
    let is_clause = |words: &[String]| words[0] != "null" && words[1..] == ["on", "conflict", "replace"];
    Ok(tokens(&definition).windows(4).any(is_clause))
}

/// Refuses a file with NULL in a column in which the existing table cannot store it. SQLite may store a
/// default or a new id instead, and a repeated load would not recognise such a row. With `skips`, the rows
/// that violate NOT NULL are left out.
pub async fn check_nulls(
    reader: &mut Transaction,
    source: &Source,
    table: &Table,
    skips: bool,
) -> Result<(), Failure> {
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
