//! Implements the SQL shell's `.dump`, which prints a database as an SQL script.
//!
//! Running the script in this shell or in SQLite's `sqlite3` shell should recreate exactly the same content.
//! Plain `CREATE` and `INSERT` statements would not be enough for that. So the script also preserves row ids,
//! the exact values of floating-point numbers, the bytes of text that is not valid UTF-8, virtual tables,
//! `AUTOINCREMENT` counters, the statistics of `ANALYZE`, `user_version` and `application_id`.
//!
//! The script is a single transaction with foreign keys turned off, so the order of the tables does not
//! matter. Triggers are created after the rows are inserted, so they do not fire while the script runs.

use std::collections::HashSet;
use std::io::Write;

use anyhow::anyhow;
use dqlite::{Connection, Error, RowStream, Value, params};
use rusqlite::types::ValueRef;

use crate::failure::SqlWorkError;
use crate::import::exact_reads::{self, SqlReader, each_row, one, query};
use crate::import::schema::{
    self, CREATE_SEQUENCES, CREATE_STATISTICS, HAS_SEPARATE_ROWID, HEADER, SchemaObject,
};
use crate::import::schema::{RELOAD, SEQUENCES, STATISTICS, key};
use crate::quoting::{identifier, literal, terminated, text};

impl SqlReader for Connection {
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error> {
        self.stream(sql, params).await
    }
}

/// Writes the SQL script that recreates the database. If `tables` is not empty, the script covers only those
/// tables and views, with their indexes and triggers. An element of `tables` that is not an exact name is
/// treated as a `LIKE` pattern.
///
/// The recreated content differs from the original in two cases:
///
/// * If `sqlite3` runs the script, it converts CR LF within a `CREATE` statement to LF.
/// * If the script is loaded into a database whose encoding is UTF-16, text bytes that are not valid UTF-8
///   become U+FFFD.
pub async fn dump(
    reader: &mut impl SqlReader,
    out: &mut impl Write,
    tables: &[String],
) -> Result<(), SqlWorkError> {
    let all = exact_reads::objects(reader).await?;
    let chosen = if tables.is_empty() { None } else { Some(choose(reader, &all, tables).await?) };
    let is_chosen =
        |object: &&SchemaObject| chosen.as_ref().is_none_or(|names| names.contains(&key(&object.table)));
    let objects: Vec<&SchemaObject> =
        all.iter().filter(|object| !object.is_internal()).filter(is_chosen).collect();
    out.write_all(b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n")?;
    for table in objects.iter().filter(|object| object.kind == "table" && !object.is_virtual) {
        writeln!(out, "{}", terminated(&table.sql))?;
        write_rows(reader, out, &table.name, "").await?;
    }
    // A virtual table keeps its data in shadow tables, which the loop above has dumped as ordinary tables.
    // `CREATE VIRTUAL TABLE` would try to create the shadow tables again, so write the definition directly
    // into `sqlite_master` instead.
    for table in objects.iter().filter(|object| object.is_virtual) {
        let [view, update] = table.adoption();
        writeln!(
            out,
            "{view};\nPRAGMA writable_schema=ON;\n{update};\nPRAGMA writable_schema=OFF;\n{RELOAD}"
        )?;
    }
    for object in objects.iter().filter(|object| object.kind != "table") {
        writeln!(out, "{}", terminated(&object.sql))?;
    }
    for table in
        [SEQUENCES, STATISTICS].into_iter().filter(|name| all.iter().any(|object| object.name == *name))
    {
        let is_whole = chosen.as_ref().is_none_or(|names| names.contains(table));
        write_internal_table(reader, out, table, &objects, is_whole).await?;
    }
    let header: &[&str] = if chosen.is_none() { &HEADER } else { &[] };
    for name in header {
        match one::<i64>(reader, &format!("PRAGMA main.{name}"), &[]).await? {
            0 => {}
            number => writeln!(out, "PRAGMA {name}={number};")?,
        }
    }
    Ok(out.write_all(b"COMMIT;\n")?)
}

/// Resolves the arguments of `.dump`. Returns the normalised names ([`key`]) of the tables and views that
/// match `words`, plus the shadow tables of the matching virtual tables. Fails if a word matches nothing.
async fn choose(
    reader: &mut impl SqlReader,
    all: &[SchemaObject],
    words: &[String],
) -> Result<HashSet<String>, SqlWorkError> {
    let mut chosen = HashSet::new();
    for word in words {
        let sql = "SELECT name FROM main.sqlite_master WHERE type IN ('table', 'view') \
                   AND lower(name) LIKE lower(?)";
        let mut names: Vec<String> = query(reader, sql, &params![word]).await?;
        if names.iter().any(|name| key(name) == key(word)) {
            names = vec![word.clone()];
        } else if names.is_empty() {
            return Err(anyhow!("there is no table {word}. Enter .tables for the list").into());
        }
        chosen.extend(names.iter().map(|name| key(name)));
    }
    for (name, table) in schema::virtual_tables(all).map_err(anyhow::Error::from)? {
        if chosen.contains(&name) {
            chosen.extend(table.shadow_tables);
        }
    }
    Ok(chosen)
}

/// Writes the statements that restore one of SQLite's internal tables, [`SEQUENCES`] or [`STATISTICS`].
/// Restores all rows if `is_whole` is true, and otherwise only the rows about `objects`.
async fn write_internal_table(
    reader: &mut impl SqlReader,
    out: &mut impl Write,
    table: &str,
    objects: &[&SchemaObject],
    is_whole: bool,
) -> Result<(), SqlWorkError> {
    let mut condition = String::new();
    if !is_whole {
        let names: Vec<_> =
            objects.iter().filter(|object| object.kind == "table").map(|t| text(&t.name)).collect();
        condition =
            format!(" WHERE {} IN ({})", if table == SEQUENCES { "name" } else { "tbl" }, names.join(","));
        if !one::<bool>(reader, &format!("SELECT EXISTS (SELECT 1 FROM main.{table}{condition})"), &[])
            .await?
        {
            return Ok(());
        }
    }
    if table == STATISTICS {
        writeln!(out, "{CREATE_STATISTICS}")?;
    } else if !has_autoincrement(objects) {
        writeln!(out, "{CREATE_SEQUENCES}")?;
    }
    writeln!(out, "DELETE FROM {table}{condition};")?;
    write_rows(reader, out, table, &condition).await
}

/// Returns whether creating the tables in `objects` is certain to make SQLite create [`SEQUENCES`], as it
/// does for a table with `AUTOINCREMENT`. The function finds out by creating the tables in an in-memory
/// database.
fn has_autoincrement(objects: &[&SchemaObject]) -> bool {
    rusqlite::Connection::open_in_memory().is_ok_and(|scratch| {
        let mut tables = objects.iter().filter(|object| object.kind == "table" && !object.is_virtual);
        tables.any(|table| {
            scratch.execute(&table.sql, []).is_ok() && scratch.table_exists(None, SEQUENCES) == Ok(true)
        })
    })
}

/// Writes an `INSERT` statement for each row of `table`. `condition` is a `WHERE` clause, or is empty.
///
/// If the row id is not one of the table's columns, the rows are written in the order of their row ids. A
/// statement then names the row id only if SQLite would assign a different one. For example, with the row ids
/// 1, 2 and 5, only the third statement names its row id.
async fn write_rows(
    reader: &mut impl SqlReader,
    out: &mut impl Write,
    table: &str,
    condition: &str,
) -> Result<(), SqlWorkError> {
    let columns = exact_reads::columns(reader, table).await?;
    let has_rowid =
        ![SEQUENCES, STATISTICS].contains(&table) && one(reader, HAS_SEPARATE_ROWID, &params![table]).await?;
    let rowid = if has_rowid { schema::rowid_name(&columns) } else { None };
    // Omit generated columns, because `INSERT` cannot set them.
    let names = columns.iter().filter(|column| column.hidden == 0).map(|column| identifier(&column.name));
    let names: Vec<String> = rowid.map(str::to_owned).into_iter().chain(names).collect();
    let head = |names: &[String]| format!("INSERT INTO {}({}) VALUES(", identifier(table), names.join(","));
    let heads = [head(&names), head(&names[1..])];
    let order = rowid.map(|rowid| format!(" ORDER BY t.{rowid}")).unwrap_or_default();
    let mut last_rowid = 0_i64;
    each_row(reader, table, &names, &format!("{condition}{order}"), |row| {
        let mut left_out = 0;
        if let (Some(_), ValueRef::Integer(id)) = (rowid, row[0]) {
            left_out = usize::from(last_rowid.checked_add(1) == Some(id));
            last_rowid = id;
        }
        let values: Vec<String> = row[left_out..].iter().copied().map(literal).collect();
        Ok(writeln!(out, "{}{});", heads[left_out], values.join(","))?)
    })
    .await
}
