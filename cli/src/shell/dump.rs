//! `.dump`: the database as SQL text, which `.read` and sqlite3 can execute.

use std::borrow::Cow;
use std::io::Write;

use dqlite::{Transaction, Value, params};

use super::Failure;
use super::output::{literal, text_literal};
use super::statements::Connection;
use crate::quoting::identifier;

impl Connection {
    /// Returns the first column of a result.
    pub async fn texts(&mut self, sql: &str, params: &[Value]) -> Result<Vec<String>, Failure> {
        Ok(match &mut self.transaction {
            Some(open) => open.query_as(sql, params).await?,
            None => self.database.query_as(sql, params).await?,
        })
    }

    /// Writes all statements that create the database again, or only one table. All rows belong to the same
    /// moment.
    pub async fn dump_sql(&mut self, only: Option<&str>) -> Result<(), Failure> {
        let Connection { transaction, database, out, .. } = self;
        // It stays in its place, where Ctrl-C finds it.
        if let Some(open) = transaction {
            return dump(open, out, only).await;
        }
        let mut reader = database.begin_read().await?;
        let result = dump(&mut reader, out, only).await;
        reader.rollback().await;
        result
    }
}

async fn dump(reader: &mut Transaction, out: &mut impl Write, only: Option<&str>) -> Result<(), Failure> {
    let sql = "SELECT type, name, sql FROM sqlite_master WHERE sql IS NOT NULL \
               AND (name NOT LIKE 'sqlite\\_%' ESCAPE '\\' OR name = 'sqlite_sequence') \
               AND lower(tbl_name) = lower(ifnull(?, tbl_name)) ORDER BY type <> 'table', rowid";
    let objects: Vec<(String, String, String)> = reader.query_as(sql, params![only]).await?;
    if let (Some(table), true) = (only, objects.is_empty()) {
        return Err(format!("there is no table {table}. Enter .tables for the list").into());
    }
    let is_virtual = |sql: &str| dqlite::sql_text::first_words(sql) == ["CREATE", "VIRTUAL"];
    if let Some((_, name, _)) = objects.iter().find(|(.., sql)| is_virtual(sql)) {
        let text = "is a virtual table, which SQL text cannot express. Copy the database as a file: .dump \
                    ADDRESS DATABASE";
        return Err(format!("{name} {text}").into());
    }
    let letter: Vec<String> = reader.query_as("SELECT hex(CAST('a' AS BLOB))", params![]).await?;
    out.write_all(b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n")?;
    for (kind, name, sql) in &objects {
        if name == "sqlite_sequence" {
            continue;
        }
        writeln!(out, "{sql};")?;
        if kind == "table" {
            dump_rows(reader, out, name, &letter[0]).await?;
        }
    }
    // The highest ids of AUTOINCREMENT. SQLite has created the table with the first table that needs it.
    if objects.iter().any(|(_, name, _)| name == "sqlite_sequence") {
        out.write_all(b"DELETE FROM sqlite_sequence;\n")?;
        dump_rows(reader, out, "sqlite_sequence", &letter[0]).await?;
    }
    Ok(out.write_all(b"COMMIT;\n")?)
}

/// Writes the rows of a table. `letter` has the hexadecimal digits of an `a` in the encoding of the database.
async fn dump_rows(
    reader: &mut Transaction,
    out: &mut impl Write,
    table: &str,
    letter: &str,
) -> Result<(), Failure> {
    // Generated columns cannot be inserted.
    let sql = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 0";
    let columns: Vec<String> = reader.query_as(sql, params![table]).await?;
    let columns: Vec<String> = columns.iter().map(|name| identifier(name)).collect();
    // The protocol ends a text at a NUL, and clients refuse one that is no UTF-8. So texts are read as blobs,
    // and blobs as texts.
    let value = |name: &String| {
        format!(
            "CASE typeof({name}) WHEN 'text' THEN CAST({name} AS BLOB) WHEN 'blob' THEN hex({name}) \
             ELSE {name} END"
        )
    };
    let values = columns.iter().map(value).collect::<Vec<_>>().join(",");
    let (columns, table) = (columns.join(","), identifier(table));
    let mut rows = reader.stream(&format!("SELECT {values} FROM {table}"), params![]).await?;
    while let Some(row) = rows.next().await? {
        let values = (0..row.len()).map(|column| {
            row.get(column).map(|value| match value {
                Value::Blob(text) => text_literal(&as_utf8(&text, letter)),
                Value::Text(digits) => format!("X'{digits}'"),
                other => literal(&other),
            })
        });
        let values: Vec<String> = values.collect::<Result<_, _>>()?;
        writeln!(out, "INSERT INTO {table}({columns}) VALUES({});", values.join(","))?;
    }
    Ok(())
}

/// Converts a text of a database in which an `a` has these digits.
fn as_utf8<'a>(text: &'a [u8], letter: &str) -> Cow<'a, [u8]> {
    let unit = match letter {
        "6100" => u16::from_le_bytes,
        "0061" => u16::from_be_bytes,
        _ => return text.into(),
    };
    let units: Vec<u16> = text.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
    String::from_utf16_lossy(&units).into_bytes().into()
}
