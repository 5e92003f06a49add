//! Random SQL for a database of the VFS and for one of plain SQLite.

use dqlite::internals::sqlite::{Error, SqliteStep, SqliteValue};
use dqlite::internals::vfs::VfsConnection;

use super::Random;

/// Source of decisions.
pub trait Choose {
    /// Returns a number below `bound`.
    fn below(&mut self, bound: u64) -> u64;
}

impl Choose for Random {
    fn below(&mut self, bound: u64) -> u64 {
        Random::below(self, bound)
    }
}

/// Random statements over a few tables; the same text goes to both databases.
pub struct Sql<R> {
    pub random: R,
    pub in_transaction: bool,
}

impl<R: Choose> Sql<R> {
    fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.random.below(from.len() as u64) as usize]
    }

    fn table(&mut self) -> &'static str {
        self.pick(&["a", "b", "c"])
    }

    fn value(&mut self) -> String {
        let number = self.random.below(50);
        match self.random.below(6) {
            0 => "NULL".into(),
            1 => format!("'text {number}'"),
            2 => format!("zeroblob({})", number * 300),
            3 => format!("{number}.5"),
            _ => number.to_string(),
        }
    }

    pub fn statement(&mut self) -> String {
        let table = self.table();
        let other = self.table();
        let one = self.value();
        let two = self.value();
        match self.random.below(100) {
            0..6 => {
                let rest = self.pick(&["y", "y UNIQUE", "y DEFAULT 3, z", "y CHECK(y <> 7)"]);
                format!("CREATE TABLE {table}(x INTEGER PRIMARY KEY, {rest})")
            }
            6..8 => format!("DROP TABLE {table}"),
            8..11 => format!("CREATE INDEX i_{table} ON {table}(y)"),
            11 => format!("DROP INDEX i_{table}"),
            12 => format!("ALTER TABLE {table} ADD COLUMN w DEFAULT 5"),
            13 => format!(
                "CREATE TRIGGER t_{table} AFTER INSERT ON {table} \
                 BEGIN DELETE FROM {other} WHERE x = new.x - 3; END"
            ),
            14 => format!("PRAGMA user_version = {}", self.random.below(1000)),
            15 => self.pick(&["VACUUM", "PRAGMA auto_vacuum = 1", "PRAGMA auto_vacuum = 0"]).into(),
            16 => "ANALYZE".into(),
            17 => format!("CREATE TEMP TABLE IF NOT EXISTS t AS SELECT * FROM {table}"),
            18..50 => format!("INSERT INTO {table}(y) VALUES({one})"),
            50..56 => format!("INSERT INTO {table}(y) VALUES({one}), ({two}) RETURNING x"),
            56..60 => format!("INSERT INTO {table}(y) SELECT y FROM {other} LIMIT 40"),
            60..70 => format!("UPDATE {table} SET y = {one} WHERE x % 5 = {}", self.random.below(5)),
            70..76 => format!("DELETE FROM {table} WHERE y = {one} OR x % 11 = {}", self.random.below(11)),
            76 => format!("DELETE FROM {table}"),
            77..84 => self.pick(&["BEGIN", "BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"]).into(),
            84..92 => self.pick(&["COMMIT", "COMMIT", "COMMIT", "ROLLBACK"]).into(),
            92..95 => "SAVEPOINT s".into(),
            95..97 => self.pick(&["ROLLBACK TO s", "RELEASE s"]).into(),
            _ => format!("SELECT count(*), sum(x) FROM {table} WHERE y > {one}"),
        }
    }
}

/// Everything a database holds, as text.
pub fn dump(query: impl Fn(&str) -> Result<Vec<String>, i32>) -> Vec<String> {
    let mut out = query("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name").unwrap();
    for table in ["a", "b", "c"] {
        out.extend(query(&format!("SELECT * FROM {table} ORDER BY x")).unwrap_or_default());
    }
    out.extend(query("PRAGMA user_version").unwrap());
    out
}

pub fn run_on_vfs(connection: &VfsConnection, sql: &str) -> Result<Vec<String>, i32> {
    let code = |error: Error| error.code;
    let mut statement = connection.prepare(sql.as_bytes()).map_err(code)?.statement.unwrap();
    let mut rows = Vec::new();
    while statement.step().map_err(code)? == SqliteStep::Row {
        let values = (0..statement.column_count()).map(|i| match statement.value(i).unwrap() {
            SqliteValue::Null => "NULL".into(),
            SqliteValue::Integer(value) => value.to_string(),
            SqliteValue::Real(value) => value.to_string(),
            SqliteValue::Text(text) => format!("'{}'", String::from_utf8_lossy(text)),
            SqliteValue::Blob(blob) => format!("blob of {}", blob.len()),
        });
        rows.push(values.collect::<Vec<String>>().join(" "));
    }
    Ok(rows)
}

pub fn run_on_plain(connection: &rusqlite::Connection, sql: &str) -> Result<Vec<String>, i32> {
    let code = |error: rusqlite::Error| error.sqlite_error().unwrap().extended_code;
    let mut statement = connection.prepare(sql).map_err(code)?;
    let columns = statement.column_count();
    let mut cursor = statement.raw_query();
    let mut rows = Vec::new();
    while let Some(row) = cursor.next().map_err(code)? {
        let values = (0..columns).map(|i| match row.get_ref(i).unwrap() {
            rusqlite::types::ValueRef::Null => "NULL".into(),
            rusqlite::types::ValueRef::Integer(value) => value.to_string(),
            rusqlite::types::ValueRef::Real(value) => value.to_string(),
            rusqlite::types::ValueRef::Text(text) => format!("'{}'", String::from_utf8_lossy(text)),
            rusqlite::types::ValueRef::Blob(blob) => format!("blob of {}", blob.len()),
        });
        rows.push(values.collect::<Vec<String>>().join(" "));
    }
    Ok(rows)
}
