//! `.dump`: the database as SQL text, from which this shell and sqlite3 create exactly the same content.
//!
//! The content differs in two cases. sqlite3 turns CR LF in a CREATE statement into LF. In a database in
//! UTF-16, bytes that are not UTF-8 become U+FFFD.

use std::collections::HashSet;
use std::io::Write;

use anyhow::anyhow;
use dqlite::{Connection, Error, RowStream, Value, params};
use rusqlite::types::ValueRef;

use crate::failure::Failure;
use crate::import::reading::{self, Reader, each_row, one, query};
use crate::import::schema::{self, CREATE_SEQUENCES, CREATE_STATISTICS, HAS_SEPARATE_ROWID, HEADER, Object};
use crate::import::schema::{RELOAD, SEQUENCES, STATISTICS, key};
use crate::quoting::{blob, exact_text, identifier, real_literal, terminated, text};

impl Reader for Connection {
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error> {
        self.stream(sql, params).await
    }
}

/// Writes the statements that create the database again, or only these tables and views with their indexes
/// and triggers. A word that is no name is a pattern for LIKE.
pub async fn dump(reader: &mut impl Reader, out: &mut impl Write, tables: &[String]) -> Result<(), Failure> {
    let all = reading::objects(reader).await?;
    let chosen = if tables.is_empty() { None } else { Some(choose(reader, &all, tables).await?) };
    let is_chosen =
        |object: &&Object| chosen.as_ref().is_none_or(|names| names.contains(&key(&object.table)));
    let objects: Vec<&Object> = all.iter().filter(|object| !object.is_internal()).filter(is_chosen).collect();
    out.write_all(b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n")?;
    for table in objects.iter().filter(|object| object.kind == "table" && !object.is_virtual) {
        writeln!(out, "{}", terminated(&table.sql))?;
        write_rows(reader, out, &table.name, "").await?;
    }
    // Their storage is among the tables above. To create them by their statements would create it again.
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

/// Returns the [`key`]s of the tables and views that these words mean, and of their storage.
async fn choose(
    reader: &mut impl Reader,
    all: &[Object],
    words: &[String],
) -> Result<HashSet<String>, Failure> {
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
            chosen.extend(table.storage);
        }
    }
    Ok(chosen)
}

/// Writes [`SEQUENCES`] or [`STATISTICS`]: the whole table, or its rows about these objects.
async fn write_internal_table(
    reader: &mut impl Reader,
    out: &mut impl Write,
    table: &str,
    objects: &[&Object],
    is_whole: bool,
) -> Result<(), Failure> {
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

/// Whether SQLite is known to create [`SEQUENCES`] with one of these objects.
fn has_autoincrement(objects: &[&Object]) -> bool {
    rusqlite::Connection::open_in_memory().is_ok_and(|scratch| {
        let mut tables = objects.iter().filter(|object| object.kind == "table" && !object.is_virtual);
        tables.any(|table| {
            scratch.execute(&table.sql, []).is_ok() && scratch.table_exists(None, SEQUENCES) == Ok(true)
        })
    })
}

/// Writes the rows of a table that meet a condition, each with its row id unless SQLite would choose that.
async fn write_rows(
    reader: &mut impl Reader,
    out: &mut impl Write,
    table: &str,
    condition: &str,
) -> Result<(), Failure> {
    let columns = reading::columns(reader, table).await?;
    let has_rowid =
        ![SEQUENCES, STATISTICS].contains(&table) && one(reader, HAS_SEPARATE_ROWID, &params![table]).await?;
    let rowid = if has_rowid { schema::rowid_name(&columns) } else { None };
    // Generated columns cannot be inserted.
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

/// Returns a value as SQL.
fn literal(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => "NULL".into(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => real_literal(number),
        ValueRef::Blob(bytes) => blob(bytes),
        ValueRef::Text(bytes) => exact_text(bytes),
    }
}
