//! Compares a database of a cluster with the SQLite file that was imported into it.
//!
//! `dqlite restore` replaces a database with a file, and `dqlite load` adds a file's rows to a database. When
//! these commands cannot upload the file's raw pages, they send CREATE and INSERT statements. The statements
//! can succeed and still store something else than the file has: for example, a trigger may change a row, or
//! a column may convert the type of a value. So both commands read the result back and compare it with the
//! file. `restore` does so before it commits. `load` uses many transactions, and compares after its last row.
//!
//! The comparison covers:
//!
//! * the definitions of tables, indexes, views and triggers;
//! * all rows, including the type of each value;
//! * `PRAGMA user_version` and `PRAGMA application_id`.
//!
//! A table that the import has created must have exactly the rows of the file, with the same row ids
//! ([`rows`]). A table that existed before a `load` has other rows too, so it need only contain the rows of
//! the file ([`presence`]). Rows are compared by their hashes, so no table has to fit into memory.

use std::collections::HashMap;

use dqlite::Transaction;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params_from_iter};

use super::exact_reads::{self, each_row, one};
use super::existing_tables::{self, RowIds};
use super::fingerprint::{Fingerprint, row_hash};
use super::schema::{COLUMNS_MAX, Column, HEADER, SchemaObject, key};
use super::source::{SourceFile, SourceTable, unreadable};
use crate::failure::SqlWorkError;
use crate::output::progress::counted;
use crate::quoting::identifier;

/// Maximum number of differences that an error message lists.
const DIFFERENCES_SHOWN: usize = 5;

/// Joins the first [`DIFFERENCES_SHOWN`] differences into one text, and adds the number of the rest.
pub fn listed(differences: &[String]) -> String {
    let shown = differences[..differences.len().min(DIFFERENCES_SHOWN)].join("; ");
    match differences.len().saturating_sub(DIFFERENCES_SHOWN) {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}

/// Compares two schemas. Returns a message for each `wanted` object that is missing from `found`, or that has
/// a different CREATE statement there.
pub fn schema<'a>(wanted: impl IntoIterator<Item = &'a SchemaObject>, found: &[SchemaObject]) -> Vec<String> {
    let found: HashMap<_, _> =
        found.iter().map(|object| ((&object.kind, key(&object.name)), object)).collect();
    let difference = |SchemaObject { kind, name, sql, .. }: &SchemaObject| match found.get(&(kind, key(name)))
    {
        None => Some(format!("{kind} {name} is missing")),
        Some(other) if !is_same_statement(sql, &other.sql) => {
            Some(format!("{kind} {name} has another definition"))
        }
        Some(_) => None,
    };
    wanted.into_iter().filter_map(difference).collect()
}

/// Returns whether `stored`, a statement from the database's schema, matches the statement that was `given`
/// to SQLite.
///
/// The first two words are ignored, because SQLite normalises them when it stores a statement. They can be
/// different in a file whose schema was edited by hand.
fn is_same_statement(given: &str, stored: &str) -> bool {
    let is_end = |character: char| character == ';' || character.is_ascii_whitespace();
    let rest = stored.splitn(3, ' ').last().unwrap_or_default();
    given.trim_end_matches(is_end).ends_with(rest.trim_end_matches(is_end))
}

/// Returns a message for each of `user_version` and `application_id` that differs between the database and
/// the file. `load` copies these two values only into a database that was empty.
pub async fn header(reader: &mut Transaction, source: &SourceFile) -> Result<Vec<String>, SqlWorkError> {
    let mut differences = Vec::new();
    for (name, wanted) in HEADER.into_iter().zip(source.header) {
        let found: i64 = one(reader, &format!("PRAGMA {name}"), &[]).await?;
        if found != wanted {
            differences.push(format!("{name} is {found} instead of {wanted}"));
        }
    }
    Ok(differences)
}

/// Checks that a table of the database has exactly the rows of the file, with the same row ids. Returns a
/// message if it does not. `restore` also checks `sqlite_sequence` and `sqlite_stat1` this way.
pub async fn rows(
    reader: &mut Transaction,
    source: &SourceFile,
    table: &SourceTable,
) -> Result<Option<String>, SqlWorkError> {
    let mut found = Fingerprint::default();
    each_row(reader, &table.name, &table.column_names(true), "", |row| {
        found.add(row);
        Ok(())
    })
    .await?;
    let wanted = source.fingerprint(table)?;
    let name = &table.name;
    Ok(if found.rows != wanted.rows {
        Some(format!("{name} has {} instead of {}", counted(found.rows, "row"), wanted.rows))
    } else {
        (found.unordered != wanted.unordered).then(|| format!("{name} has other values"))
    })
}

/// Finds out which rows of the file an existing table contains. The result has one flag for each row of the
/// file, in the order of [`SourceFile::rows`].
///
/// Rows match if they have the same values. Row ids count only in a virtual table for which they are the key
/// ([`RowIds::Key`]). Each row of the table matches at most one row of the file. For example, if the file has
/// the rows x, x, y and the table has x, y, z, the result is `[true, false, true]`.
///
/// Needs 25 bytes of memory for each row of the file.
pub async fn presence(
    reader: &mut Transaction,
    source: &SourceFile,
    table: &SourceTable,
) -> Result<Vec<bool>, SqlWorkError> {
    let sql = format!("SELECT EXISTS (SELECT 1 FROM {})", identifier(&table.name));
    if !one::<bool>(reader, &sql, &[]).await? {
        return Ok(vec![false; source.fingerprint(table)?.rows as usize]);
    }
    let with_rowid = table.is_virtual() && existing_tables::row_ids(reader, table).await? == RowIds::Key;
    let mut hashes =
        stored_hashes(source, table, with_rowid, &exact_reads::columns(reader, &table.name).await?)?;
    hashes.sort_unstable();
    let mut is_present = vec![false; hashes.len()];
    each_row(reader, &table.name, &table.column_names(with_rowid), "", |row| {
        let found = row_hash(row).to_le_bytes();
        // Equal rows of the file are adjacent in `hashes`, and are marked from first to last. So the binary
        // search can skip the marked rows, and finds the first unmarked row with this hash.
        let next = hashes.partition_point(|(hash, at)| *hash < found || *hash == found && is_present[*at]);
        if let Some((_, position)) = hashes.get(next).filter(|(hash, _)| *hash == found) {
            is_present[*position] = true;
        }
        Ok(())
    })
    .await?;
    Ok(is_present)
}

/// Returns the hash and the position of each row of the file, with the values that a table with the
/// `existing` columns would store.
///
/// The declared type of a column makes SQLite convert values: an INTEGER column stores the text '1' as the
/// number 1. If an existing column has another type than in the file, each row therefore passes through an
/// in-memory table with the existing types before it is hashed.
fn stored_hashes(
    source: &SourceFile,
    table: &SourceTable,
    with_rowid: bool,
    existing: &[Column],
) -> Result<Vec<([u8; 16], usize)>, SqlWorkError> {
    let other_type = |column: &Column| {
        let declared =
            &existing.iter().find(|other| other.name.eq_ignore_ascii_case(&column.name))?.declared_type;
        let is_neutral = ["", "any", &key(&column.declared_type)].contains(&&*key(declared));
        (!is_neutral).then(|| identifier(declared))
    };
    let mut types: Vec<Option<String>> = Vec::new();
    if with_rowid {
        types.push(None);
    }
    types.extend(table.columns.iter().map(other_type));
    let columns =
        types.iter().enumerate().map(|(at, name)| format!("c{at} {}", name.as_deref().unwrap_or("")));
    let scratch = Connection::open_in_memory().map_err(unreadable)?;
    let sql = format!("BEGIN; CREATE TABLE converted ({})", columns.collect::<Vec<_>>().join(","));
    scratch.execute_batch(&sql).map_err(unreadable)?;
    let prepare = |sql: &str| scratch.prepare(sql).map_err(unreadable);
    let mut insert =
        prepare(&format!("INSERT INTO converted VALUES ({})", vec!["?"; types.len()].join(",")))?;
    let mut select = prepare("SELECT * FROM converted")?;
    let mut delete = prepare("DELETE FROM converted")?;
    let converts = types.iter().any(Option::is_some);
    let mut hashes = Vec::new();
    source.each_row(table, with_rowid, |row| {
        let hash = if converts {
            delete.execute([])?;
            insert.execute(params_from_iter(row.iter().map(|value| ToSqlOutput::Borrowed(*value))))?;
            select.query_row([], |stored| {
                let values: rusqlite::Result<Vec<ValueRef<'_>>> =
                    (0..row.len()).map(|at| stored.get_ref(at)).collect();
                Ok(row_hash(&values?))
            })?
        } else {
            row_hash(row)
        };
        hashes.push((hash.to_le_bytes(), hashes.len()));
        Ok(())
    })?;
    Ok(hashes)
}

/// Returns a note for each property of the file that the database lacks because SQL cannot copy it: the text
/// encoding, the page size, `auto_vacuum`, internal tables such as `sqlite_stat4`, and the row ids of a table
/// with the maximum number of columns.
pub async fn properties(reader: &mut Transaction, source: &SourceFile) -> Result<Vec<String>, SqlWorkError> {
    let mut notes = Vec::new();
    for (name, what) in [("encoding", "encoding"), ("page_size", "page size"), ("auto_vacuum", "auto_vacuum")]
    {
        let sql = format!("SELECT CAST({name} AS TEXT) FROM pragma_{name}");
        let wanted: String = source.db.query_row(&sql, [], |row| row.get(0)).map_err(unreadable)?;
        let found: String = one(reader, &sql, &[]).await?;
        if wanted != found {
            let values = format!("PRAGMA {name} is {wanted} in the file, and {found} in the database");
            notes.push(format!("The {what} is not carried over: {values}"));
        }
    }
    let is_copied = |object: &SchemaObject| source.tables.iter().any(|table| table.name == object.name);
    for SchemaObject { name, .. } in
        source.objects.iter().filter(|object| object.is_internal() && !is_copied(object))
    {
        notes.push(format!("The table {name} is not carried over: ANALYZE computes it, if the nodes use it"));
    }
    for SourceTable { name, .. } in source.tables.iter().filter(|table| table.columns.len() >= COLUMNS_MAX) {
        notes.push(format!(
            "Only the columns of {name} are carried over: the table has too many columns to copy its row ids \
             as well"
        ));
    }
    Ok(notes)
}
