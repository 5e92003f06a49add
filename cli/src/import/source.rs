//! Content of a plain SQLite file, as `restore` and `load` copy it: the statements that create it, and rows.
//!
//! Everything is copied through SQL, which every release of dqlite understands. The tables in which FTS and
//! R*Tree keep their data are not copied, because servers refuse to change them. The rows of the virtual
//! table itself write them again.

use std::path::Path;

use dqlite::Value;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Params, Row, Statement};

use crate::output::progress::Progress;
use crate::quoting::identifier;
use crate::sqlite_file::{Verdict, check};

/// Modules of virtual tables whose rows can be copied, each with the suffixes of the tables with its data.
const MODULES: [(&str, &[&str]); 5] = [
    ("fts3", &["_content", "_segments", "_segdir", "_docsize", "_stat"]),
    ("fts4", &["_content", "_segments", "_segdir", "_docsize", "_stat"]),
    ("fts5", &["_data", "_idx", "_content", "_docsize", "_config"]),
    ("rtree", &["_node", "_rowid", "_parent"]),
    ("rtree_i32", &["_node", "_rowid", "_parent"]),
];

/// Arguments of FTS tables that do not keep their texts, or have a column that is not listed.
const INCOMPLETE_TABLES: [&str; 3] = ["content=''", "content=\"\"", "languageid="];

/// Names by which SQL reaches the row id, unless a column has the same name.
const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];

/// Plain SQLite file. Nobody can change it while this object exists.
pub struct Source {
    db: Connection,
    /// Ordinary tables, and then virtual ones, which may refer to them.
    pub tables: Vec<Table>,
    /// Indexes, views and triggers, in this order.
    pub others: Vec<Object>,
    /// Highest ids that AUTOINCREMENT has used in each table.
    pub sequences: Vec<(String, i64)>,
    /// Statistics of ANALYZE: table, index and numbers.
    pub statistics: Vec<[Value; 3]>,
    /// Numbers in the header that belong to the program, with the names of their pragmas.
    pub header: [(&'static str, i64); 2],
    /// Size of the content in bytes.
    pub size: u64,
}

/// Table with all that is needed to copy its rows.
pub struct Table {
    pub name: String,
    pub sql: String,
    /// Columns that can be written, which generated ones cannot.
    pub columns: Vec<String>,
    /// Name of the row id, if it is no column and SQL can reach it.
    pub rowid: Option<&'static str>,
    /// Settings of a table of FTS5, each with its value.
    pub settings: Vec<[Value; 2]>,
    /// Module of a virtual table.
    module: Option<&'static str>,
}

/// Index, view or trigger.
pub struct Object {
    pub kind: String,
    pub name: String,
    /// Table to which it belongs. For a view, its own name.
    pub table: String,
    pub sql: String,
}

impl Source {
    /// Opens a file and checks all of it. An error says what is wrong with it.
    pub fn open(path: &Path, shows_progress: bool) -> Result<Source, String> {
        let _progress = Progress::new(&format!("checking {}", path.display()), shows_progress);
        Source::read(path).map_err(|problem| format!("{}: {problem}", path.display()))
    }

    fn read(path: &Path) -> Result<Source, String> {
        // SQLite takes an empty file for an empty database, with which `restore` would only delete.
        if std::fs::metadata(path).map_err(text)?.len() == 0 {
            return Err("the file is empty".into());
        }
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let db = Connection::open_with_flags(path, flags).map_err(text)?;
        // The transaction keeps other programs from changing the file.
        db.execute_batch("BEGIN").map_err(text)?;
        match check(&db, false) {
            Ok(Verdict::Sound) => {}
            Ok(Verdict::Uncheckable(reason)) => {
                return Err(format!("only your program can read it: {reason}"));
            }
            Err(problem) => return Err(format!("the file is damaged: {problem}")),
        }
        let sql = "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL \
                   AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                   ORDER BY instr('table index view trigger', type), rowid";
        let object = |row: &Row<'_>| {
            Ok(Object { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
        };
        let (tables, others): (Vec<_>, Vec<_>) =
            all(&db, sql, [], object).map_err(text)?.into_iter().partition(|object| object.kind == "table");
        let real = tables.iter().filter(|table| !tables.iter().any(|owner| is_data_of(owner, &table.name)));
        let mut tables: Vec<_> = real.map(|table| Table::read(&db, table)).collect::<Result<_, _>>()?;
        if tables.is_empty() {
            return Err("the file has no tables".into());
        }
        tables.sort_by_key(|table| table.module.is_some());
        Source::with_numbers(db, tables, others).map_err(text)
    }

    fn with_numbers(db: Connection, tables: Vec<Table>, others: Vec<Object>) -> rusqlite::Result<Source> {
        let pragma = |name: &str| db.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, i64>(0));
        let header = ["user_version", "application_id"];
        let header = [(header[0], pragma(header[0])?), (header[1], pragma(header[1])?)];
        let pages = pragma("page_count")? - pragma("freelist_count")?;
        let size = (pages * pragma("page_size")?) as u64;
        // SQLite creates these two tables when it needs them.
        let mut sequences = Vec::new();
        if db.table_exists(None, "sqlite_sequence")? {
            let pair = |row: &Row<'_>| Ok((row.get(0)?, row.get(1)?));
            sequences = all(&db, "SELECT name, seq FROM sqlite_sequence", [], pair)?;
        }
        let mut statistics = Vec::new();
        if db.table_exists(None, "sqlite_stat1")? {
            statistics = all(&db, "SELECT tbl, idx, stat FROM sqlite_stat1", [], values)?;
        }
        Ok(Source { db, tables, others, sequences, statistics, header, size })
    }

    /// Returns a query for the rows of a table behind the first `skipped` ones, always in the same order.
    /// With `with_rowid`, the first column is the row id.
    pub fn rows(&self, table: &Table, with_rowid: bool, skipped: i64) -> Result<Statement<'_>, String> {
        let (columns, name) = (table.column_list(with_rowid), identifier(&table.name));
        // An index could have another order.
        let sql = format!("SELECT {columns} FROM {name} NOT INDEXED LIMIT -1 OFFSET {skipped}");
        self.db.prepare(&sql).map_err(text)
    }
}

impl Table {
    fn read(db: &Connection, object: &Object) -> Result<Table, String> {
        let (name, sql) = (object.name.clone(), object.sql.clone());
        let module = module(object);
        if let Some(module) = module {
            let words: String = sql.to_lowercase().split_whitespace().collect();
            if module.is_empty() || INCOMPLETE_TABLES.iter().any(|argument| words.contains(argument)) {
                let text = "is a virtual table whose rows cannot be read. Drop it in a copy of the file";
                return Err(format!("{name} {text}"));
            }
        }
        Table { name, sql, columns: Vec::new(), rowid: None, settings: Vec::new(), module }
            .with_columns(db)
            .map_err(text)
    }

    fn with_columns(mut self, db: &Connection) -> rusqlite::Result<Table> {
        let sql = "SELECT name, hidden FROM pragma_table_xinfo(?)";
        let columns: Vec<(String, i64)> = all(db, sql, [&self.name], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let is_free = |name: &&&str| !columns.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
        let table = identifier(&self.name);
        // Tables WITHOUT ROWID have none, and R*Tree has it in its first column.
        let is_there = |name: &&str| db.prepare(&format!("SELECT {name} FROM {table}")).is_ok();
        if !self.module.is_some_and(|module| module.starts_with("rtree")) {
            self.rowid = ROWID_NAMES.iter().find(is_free).copied().filter(is_there);
        }
        if self.module == Some("fts5") {
            let config = identifier(&format!("{}_config", self.name));
            self.settings = all(db, &format!("SELECT k, v FROM {config} WHERE k <> 'version'"), [], values)?;
        }
        self.columns = columns.into_iter().filter(|(_, hidden)| *hidden == 0).map(|(name, _)| name).collect();
        Ok(self)
    }

    /// Whether this is a full-text index of the rows of another table, which triggers usually maintain.
    pub fn has_foreign_rows(&self) -> bool {
        self.module.is_some() && self.sql.to_lowercase().contains("content=")
    }

    /// Returns the columns as SQL, with the row id as the first one if it is wanted.
    pub fn column_list(&self, with_rowid: bool) -> String {
        let rowid = self.rowid.filter(|_| with_rowid).map(str::to_owned);
        let names = rowid.into_iter().chain(self.columns.iter().map(|name| identifier(name)));
        names.collect::<Vec<_>>().join(",")
    }
}

/// Returns the module of a virtual table, or "" if it is not one of [`MODULES`].
fn module(table: &Object) -> Option<&'static str> {
    // SQLite keeps the statement from the name of the table on.
    let rest = table.sql.strip_prefix("CREATE VIRTUAL TABLE ")?;
    let quoted = identifier(&table.name).len();
    let behind_name = match rest.as_bytes().first() {
        Some(b'"' | b'\'' | b'`' | b'[') => rest.get(quoted..),
        _ => rest.get(table.name.len()..),
    };
    let mut words = behind_name.unwrap_or_default().split(|c: char| !c.is_alphanumeric() && c != '_');
    let module = words.by_ref().filter(|word| !word.is_empty()).nth(1).unwrap_or_default();
    Some(MODULES.iter().find(|(name, _)| name.eq_ignore_ascii_case(module)).map_or("", |(name, _)| name))
}

/// Whether a virtual table keeps its data in the table with this name.
fn is_data_of(owner: &Object, name: &str) -> bool {
    let suffixes = module(owner).and_then(|module| MODULES.iter().find(|(name, _)| *name == module));
    let (start, end) = name.split_at_checked(owner.name.len()).unwrap_or_default();
    start.eq_ignore_ascii_case(&owner.name) && suffixes.is_some_and(|(_, suffixes)| suffixes.contains(&end))
}

fn all<T>(
    db: &Connection,
    sql: &str,
    params: impl Params,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> rusqlite::Result<Vec<T>> {
    db.prepare(sql)?.query_map(params, read)?.collect()
}

fn values<const N: usize>(row: &Row<'_>) -> rusqlite::Result<[Value; N]> {
    let mut values = [const { Value::Null }; N];
    for (column, value) in values.iter_mut().enumerate() {
        *value = to_value(row.get_ref(column)?).unwrap_or_default();
    }
    Ok(values)
}

/// Converts a value. Returns the bytes of a text that the protocol of dqlite cannot express as a text: one
/// with a NUL, or one that is not valid UTF-8.
pub fn to_value(value: ValueRef<'_>) -> Result<Value, Value> {
    Ok(match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Float(number),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec().into()),
        ValueRef::Text(bytes) => match str::from_utf8(bytes) {
            Ok(text) if !bytes.contains(&0) => Value::Text(text.to_owned()),
            _ => return Err(Value::Blob(bytes.to_vec().into())),
        },
    })
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
