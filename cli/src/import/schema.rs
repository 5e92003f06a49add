//! Objects of a schema, and what SQLite says about them: which tables belong to a virtual table, and which
//! columns make up a row.
//!
//! `PRAGMA table_list` cannot tell the storage of a virtual table. It goes by names, and so also reports the
//! user's own table in `CREATE VIRTUAL TABLE pages USING fts5(body, content = pages_content)`. Instead, each
//! virtual table is created in an empty database, which shows the tables that come with it.

use std::collections::{HashMap, HashSet};

use rusqlite::{Connection, OptionalExtension, Params, Row};

use crate::quoting::{identifier, text};

/// Query for the members of [`Object`], in the order of creation. The order of triggers depends on it.
pub const OBJECTS: &str = "SELECT type, name, tbl_name, sql, type = 'table' AND ifnull(rootpage, 0) = 0 \
                           FROM main.sqlite_master WHERE sql IS NOT NULL ORDER BY rowid";

/// Query for the members of [`Column`], for all columns of the table `?1`.
pub const COLUMNS: &str = "SELECT name, type, hidden FROM pragma_table_xinfo(?1, 'main')";

/// Query that says whether the ordinary table `?1` has a row id that is none of its columns. A primary key
/// without an index is the row id, and only a table WITHOUT ROWID is an index itself.
pub const HAS_SEPARATE_ROWID: &str = "SELECT CASE \
    WHEN EXISTS (SELECT 1 FROM pragma_index_list(?1, 'main') WHERE origin = 'pk') \
    THEN NOT EXISTS (SELECT 1 FROM pragma_index_info(?1, 'main')) \
    ELSE NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1, 'main') WHERE pk) END";

/// Query for the tables of which rows are missing that the table `?1` refers to, and how many of its rows do.
pub const MISSING_PARENTS: &str = "SELECT parent, count(*) FROM pragma_foreign_key_check(?1) GROUP BY parent";

/// Table of SQLite with the highest ids that AUTOINCREMENT has used.
pub const SEQUENCES: &str = "sqlite_sequence";
/// Statements that make SQLite create [`SEQUENCES`], which it never drops.
pub const CREATE_SEQUENCES: &str =
    "CREATE TABLE dqlite_sequence (id INTEGER PRIMARY KEY AUTOINCREMENT);\nDROP TABLE dqlite_sequence;";

/// Table of SQLite with the statistics of ANALYZE.
pub const STATISTICS: &str = "sqlite_stat1";
/// Statement that makes SQLite create [`STATISTICS`], and computes none.
pub const CREATE_STATISTICS: &str = "ANALYZE sqlite_master;";

/// Statements after which a connection reads the schema again. Unlike `PRAGMA writable_schema = RESET`, they
/// work with SQLite before 3.37.
pub const RELOAD: &str = "SAVEPOINT s; CREATE VIEW dqlite_reload AS SELECT 1; ROLLBACK TO s; RELEASE s;";

/// Pragmas for the numbers in the header of a database that belong to the program.
pub const HEADER: [&str; 2] = ["user_version", "application_id"];

/// Names by which SQL reaches the row id, unless a column has the same name.
const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];
/// Largest number of columns in a table, and also in a result.
pub const COLUMNS_MAX: usize = 2000;

/// Table, index, view or trigger.
pub struct Object {
    pub kind: String,
    pub name: String,
    /// Table or view to which it belongs, as its statement spells it. Tables and views have their own name.
    pub table: String,
    pub sql: String,
    pub is_virtual: bool,
}

impl From<(String, String, String, String, bool)> for Object {
    fn from((kind, name, table, sql, is_virtual): (String, String, String, String, bool)) -> Object {
        Object { kind, name, table, sql, is_virtual }
    }
}

impl Object {
    /// Whether SQLite has created this table for itself.
    pub fn is_internal(&self) -> bool {
        key(&self.name).starts_with("sqlite_")
    }

    /// Returns the statements that add this virtual table to a database that has its storage already. The
    /// second one needs `PRAGMA writable_schema`. The view lets SQLite check that the name is free, and tells
    /// other connections that the schema has changed.
    pub fn adoption(&self) -> [String; 2] {
        let view = format!("CREATE VIEW {} AS SELECT NULL", identifier(&self.name));
        let sql = text(&self.sql);
        let placeholder = text(&view);
        [view, format!("UPDATE sqlite_master SET type = 'table', sql = {sql} WHERE sql = {placeholder}")]
    }
}

/// Returns a name in the form in which SQLite compares it: only the case of ASCII letters does not matter.
pub fn key(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// Column of a table.
pub struct Column {
    pub name: String,
    pub declared_type: String,
    /// 0 for an ordinary column, 1 for a hidden one of a virtual table, and more for a generated one.
    pub hidden: i64,
}

/// Returns a name for the row id of a table with these columns, if a query can return it beside them.
pub fn rowid_name(columns: &[Column]) -> Option<&'static str> {
    let is_free = |name: &&str| !columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    let written = columns.iter().filter(|column| column.hidden == 0).count();
    if written < COLUMNS_MAX { ROWID_NAMES.into_iter().find(is_free) } else { None }
}

/// Virtual table, as the SQLite of this program knows it.
pub struct Virtual {
    /// Tables in which it keeps its data, each as a [`key`].
    pub storage: Vec<String>,
    pub rows: VirtualRows,
}

/// Result of reading a virtual table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VirtualRows {
    /// The rows that were inserted.
    Own,
    /// The rows of another table, of which this one is a full-text index.
    Indexed,
    /// Rows that it computes, because it has no storage.
    Computed,
    /// Not what was inserted, as with a full-text index without content. Or the module is unknown here.
    Opaque,
}

/// Examines the virtual tables among these objects. Returns them by [`key`].
pub fn virtual_tables(objects: &[Object]) -> rusqlite::Result<HashMap<String, Virtual>> {
    let wanted: Vec<&Object> = objects.iter().filter(|object| object.is_virtual).collect();
    if wanted.is_empty() {
        return Ok(HashMap::new());
    }
    let scratch = Connection::open_in_memory()?;
    // A table that needs the collations or functions of its program is no storage, and is not missed.
    let create = |object: &&Object| drop(scratch.execute(&object.sql, []));
    let is_named_after =
        |owner: &Object, other: &Object| key(&other.name).starts_with(&(key(&owner.name) + "_"));
    let (similar, unrelated): (Vec<&Object>, Vec<&Object>) = objects
        .iter()
        .filter(|object| !object.is_virtual && ["table", "view"].contains(&&*object.kind))
        .partition(|object| wanted.iter().any(|owner| is_named_after(owner, object)));
    unrelated.iter().for_each(create);
    let mut storages = Vec::new();
    for table in &wanted {
        // FTS4 may take its columns from a table with a similar name.
        let contents = similar.iter().filter(|other| is_named_after(table, other)).map(|other| Some(*other));
        let mut attempts =
            [None].into_iter().chain(contents).map(|content| storage(&scratch, table, content));
        storages.push(attempts.find_map(Result::ok));
    }
    similar.iter().for_each(create);
    let examined = wanted.into_iter().zip(storages).map(|(table, storage)| {
        let rows = match &storage {
            Some(storage) if storage.is_empty() => VirtualRows::Computed,
            Some(_) => try_a_row(&scratch, table).unwrap_or(VirtualRows::Opaque),
            None => VirtualRows::Opaque,
        };
        (key(&table.name), Virtual { storage: storage.unwrap_or_default(), rows })
    });
    Ok(examined.collect())
}

/// Creates a virtual table, after the table with its `content`. Returns the tables that come with it.
fn storage(scratch: &Connection, table: &Object, content: Option<&Object>) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0";
    let names = || all(scratch, sql, [], |row| Ok(key(&row.get::<_, String>(0)?)));
    let transaction = scratch.unchecked_transaction()?;
    content.map(|content| scratch.execute(&content.sql, [])).transpose()?;
    let before: HashSet<String> = names()?.into_iter().collect();
    scratch.execute(&table.sql, [])?;
    // Storage with AUTOINCREMENT brings the table of sequences, which all tables share.
    let added = names()?.into_iter().filter(|name| !before.contains(name) && name != SEQUENCES).collect();
    transaction.commit().map(|()| added)
}

/// Inserts a row into an empty virtual table, and sees what comes back.
fn try_a_row(scratch: &Connection, table: &Object) -> rusqlite::Result<VirtualRows> {
    let column = identifier(&scratch.query_row(COLUMNS, [&table.name], |row| row.get::<_, String>(0))?);
    let name = identifier(&table.name);
    scratch.execute(&format!("INSERT INTO {name}(_rowid_, {column}) VALUES (1, 1)"), [])?;
    let sql = format!("SELECT {column} IS NOT NULL FROM {name}");
    Ok(match scratch.query_row(&sql, [], |row| row.get(0)).optional()? {
        Some(true) => VirtualRows::Own,
        Some(false) => VirtualRows::Opaque,
        None => VirtualRows::Indexed,
    })
}

/// Returns all rows of a query of a local database.
pub fn all<T>(
    db: &Connection,
    sql: &str,
    params: impl Params,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> rusqlite::Result<Vec<T>> {
    db.prepare(sql)?.query_map(params, read)?.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_is_what_sqlite_creates_and_not_what_has_such_a_name() {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(
            "CREATE TABLE Pages_Content (body); CREATE VIRTUAL TABLE pages USING fts4 (content=pages_content);
             CREATE TABLE notes_docsize (a); CREATE VIRTUAL TABLE notes USING fts3 (body);
             CREATE VIRTUAL TABLE [b \"] USING fts5 (body, content = '', columnsize = 0);
             CREATE VIRTUAL TABLE words USING fts4aux (notes);
             CREATE VIRTUAL TABLE area USING rtree (id, low, high)",
        )
        .unwrap();
        let objects =
            all(&db, OBJECTS, [], |row| <(_, _, _, _, _)>::try_from(row).map(Object::from)).unwrap();
        let found = virtual_tables(&objects).unwrap();
        for (name, rows, suffixes) in [
            ("pages", VirtualRows::Indexed, &["segments", "segdir", "docsize", "stat"][..]),
            ("notes", VirtualRows::Own, &["content", "segments", "segdir"]),
            ("b \"", VirtualRows::Opaque, &["data", "idx", "config"]),
            ("words", VirtualRows::Computed, &[]),
            ("area", VirtualRows::Own, &["rowid", "node", "parent"]),
        ] {
            let storage: Vec<_> = suffixes.iter().map(|suffix| format!("{name}_{suffix}")).collect();
            assert_eq!(found[name].storage, storage);
            assert!(found[name].rows == rows, "{name}");
        }
    }
}
