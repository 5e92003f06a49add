//! Analyses an SQLite schema, so that the `dqlite` command can copy a database with SQL statements.
//!
//! A copy through SQL must know which objects exist, which columns can be written, and whether a table has a
//! row id besides its columns. This module has the types and the queries for these facts.
//!
//! Virtual tables need more work. A virtual table such as an FTS5 index keeps its data in ordinary tables,
//! its *shadow tables*. Inserting rows into the virtual table fills its shadow tables, so a copy that
//! transferred the rows of both would store the data twice. The copy must therefore know which tables are
//! shadow tables.
//!
//! `PRAGMA table_list` is not reliable for that, because it judges by names. For example, an FTS5 table
//! `pages` normally stores its texts in a shadow table `pages_content`. But the following statement makes
//! `pages` read its texts from a table that the user has created under that name:
//!
//! ```text
//! CREATE VIRTUAL TABLE pages USING fts5(body, content = pages_content)
//! ```
//!
//! The pragma wrongly reports the user's table as a shadow table. So [`virtual_tables`] runs an experiment
//! instead. It creates each virtual table in a temporary in-memory database, and observes which other tables
//! appear.

use std::collections::{HashMap, HashSet};

use rusqlite::{Connection, OptionalExtension, Params, Row};

use crate::quoting::{identifier, text};

/// Query for the fields of each [`SchemaObject`], in the order of creation. A copy must keep this order,
/// because the order in which triggers fire depends on it.
pub const OBJECTS: &str = "SELECT type, name, tbl_name, sql, type = 'table' AND ifnull(rootpage, 0) = 0 \
                           FROM main.sqlite_master WHERE sql IS NOT NULL ORDER BY rowid";

/// Query for the fields of [`Column`], for each column of the table `?1`.
pub const COLUMNS: &str = "SELECT name, type, hidden FROM pragma_table_xinfo(?1, 'main')";

/// Query for whether the ordinary table `?1` has a row id that is not also one of its columns.
///
/// There are three cases. A table without a primary key has a separate row id. A primary key that has no
/// index is an INTEGER PRIMARY KEY, and so is the row id. If the primary key has an index, the table has a
/// separate row id unless it is WITHOUT ROWID. Only for a WITHOUT ROWID table does `pragma_index_info` return
/// rows for the table's own name.
pub const HAS_SEPARATE_ROWID: &str = "SELECT CASE \
    WHEN EXISTS (SELECT 1 FROM pragma_index_list(?1, 'main') WHERE origin = 'pk') \
    THEN NOT EXISTS (SELECT 1 FROM pragma_index_info(?1, 'main')) \
    ELSE NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1, 'main') WHERE pk) END";

/// Query for the foreign key violations of the table `?1`. Each row has the name of a parent table, and the
/// number of rows of `?1` that refer to a missing row of that table.
pub const MISSING_PARENTS: &str = "SELECT parent, count(*) FROM pragma_foreign_key_check(?1) GROUP BY parent";

/// SQLite's internal table with the highest row id that each AUTOINCREMENT table has used.
pub const SEQUENCES: &str = "sqlite_sequence";
/// Statements that make SQLite create [`SEQUENCES`]. That table stays after the helper table is dropped.
pub const CREATE_SEQUENCES: &str =
    "CREATE TABLE dqlite_sequence (id INTEGER PRIMARY KEY AUTOINCREMENT);\nDROP TABLE dqlite_sequence;";

/// SQLite's internal table with the statistics that ANALYZE has collected.
pub const STATISTICS: &str = "sqlite_stat1";
/// Statement that makes SQLite create [`STATISTICS`] without computing any statistics.
pub const CREATE_STATISTICS: &str = "ANALYZE sqlite_master;";

/// Statements that make a connection reload its schema, by rolling back a schema change. Unlike
/// `PRAGMA writable_schema = RESET`, this also works with SQLite before 3.37.
pub const RELOAD: &str = "SAVEPOINT s; CREATE VIEW dqlite_reload AS SELECT 1; ROLLBACK TO s; RELEASE s;";

/// The pragmas for the two fields of the database header that belong to the application.
pub const HEADER: [&str; 2] = ["user_version", "application_id"];

/// The names by which SQL can refer to the row id. A column with the same name hides each of them.
const ROWID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];
/// SQLite's limit on the number of columns in a table, and also in the result of a query.
pub const COLUMNS_MAX: usize = 2000;

/// A table, index, view or trigger, as listed in `sqlite_master`.
#[derive(Clone)]
pub struct SchemaObject {
    pub kind: String,
    pub name: String,
    /// The table or view to which the object belongs, spelled as in the object's statement. For a table or
    /// view, this is its own name.
    pub table: String,
    pub sql: String,
    pub is_virtual: bool,
}

impl From<(String, String, String, String, bool)> for SchemaObject {
    fn from((kind, name, table, sql, is_virtual): (String, String, String, String, bool)) -> SchemaObject {
        SchemaObject { kind, name, table, sql, is_virtual }
    }
}

impl SchemaObject {
    /// Returns whether SQLite has created this object for its own use, such as `sqlite_sequence`.
    pub fn is_internal(&self) -> bool {
        key(&self.name).starts_with("sqlite_")
    }

    /// Returns two statements that add this virtual table to a database that already has its shadow tables.
    ///
    /// CREATE VIRTUAL TABLE would try to create the shadow tables again. So the first statement creates a
    /// view with the table's name, which makes SQLite check that the name is free, and signals a schema
    /// change to other connections. The second statement, which needs `PRAGMA writable_schema`, overwrites
    /// the view's row in `sqlite_master` with the virtual table.
    pub fn adoption(&self) -> [String; 2] {
        let view = format!("CREATE VIEW {} AS SELECT NULL", identifier(&self.name));
        let sql = text(&self.sql);
        let placeholder = text(&view);
        [view, format!("UPDATE sqlite_master SET type = 'table', sql = {sql} WHERE sql = {placeholder}")]
    }
}

/// Normalises a name for comparisons. Like SQLite, this ignores the case of ASCII letters only.
pub fn key(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// A column of a table, as `PRAGMA table_xinfo` reports it.
#[derive(Clone)]
pub struct Column {
    pub name: String,
    pub declared_type: String,
    /// 0 for an ordinary column, 1 for a hidden column of a virtual table, and 2 or 3 for a generated column.
    pub hidden: i64,
}

/// Returns a name by which a query can select the row id together with all ordinary `columns`. Returns `None`
/// if columns hide all names of the row id, or if the result would have more than [`COLUMNS_MAX`] columns.
pub fn rowid_name(columns: &[Column]) -> Option<&'static str> {
    let is_free = |name: &&str| !columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
    let written = columns.iter().filter(|column| column.hidden == 0).count();
    if written < COLUMNS_MAX { ROWID_NAMES.into_iter().find(is_free) } else { None }
}

/// The properties of a virtual table that [`virtual_tables`] has found with the SQLite of the `dqlite`
/// command.
pub struct Virtual {
    /// The [`key`]s of the shadow tables in which the virtual table keeps its data.
    pub shadow_tables: Vec<String>,
    pub rows: VirtualRows,
}

/// The kind of rows that a SELECT from a virtual table returns. This decides whether the table can be copied
/// row by row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VirtualRows {
    /// The rows that were inserted into the virtual table.
    Own,
    /// The rows of another table, for which the virtual table is an external-content full-text index.
    Indexed,
    /// Rows that the module computes. The virtual table has no shadow tables.
    Computed,
    /// Something other than what was inserted, as with a contentless full-text index. Also used if this
    /// SQLite lacks the module.
    Opaque,
}

/// Finds the shadow tables and the kind of rows of each virtual table among `objects`. The map's keys are the
/// [`key`]s of the virtual tables.
///
/// The other tables and views are created in the in-memory database too, because a virtual table may refer to
/// them. But a table whose name starts with the name of a virtual table and `_` may be a shadow table, so it
/// is created only after all virtual tables.
pub fn virtual_tables(objects: &[SchemaObject]) -> rusqlite::Result<HashMap<String, Virtual>> {
    let wanted: Vec<&SchemaObject> = objects.iter().filter(|object| object.is_virtual).collect();
    if wanted.is_empty() {
        return Ok(HashMap::new());
    }
    let scratch = Connection::open_in_memory()?;
    // Ignore errors. A table that needs the application's collations or functions is not a shadow table, and
    // the experiment can do without it. A shadow table already exists by the time it is created here.
    let create_all = |objects: &[&SchemaObject]| {
        for object in objects {
            let _ = scratch.execute(&object.sql, []);
        }
    };
    let is_named_after =
        |owner: &SchemaObject, other: &SchemaObject| key(&other.name).starts_with(&(key(&owner.name) + "_"));
    let (similar, unrelated): (Vec<&SchemaObject>, Vec<&SchemaObject>) = objects
        .iter()
        .filter(|object| !object.is_virtual && ["table", "view"].contains(&&*object.kind))
        .partition(|object| wanted.iter().any(|owner| is_named_after(owner, object)));
    create_all(&unrelated);
    let mut storages = Vec::new();
    for table in &wanted {
        // FTS4 may take its columns from its content table, which may be named like a shadow table. So if the
        // virtual table cannot be created alone, try again with each such table.
        let contents = similar.iter().filter(|other| is_named_after(table, other)).map(|other| Some(*other));
        let mut attempts = [None]
            .into_iter()
            .chain(contents)
            .map(|content| create_with_shadow_tables(&scratch, table, content));
        storages.push(attempts.find_map(Result::ok));
    }
    create_all(&similar);
    let examined = wanted.into_iter().zip(storages).map(|(table, storage)| {
        let rows = match &storage {
            Some(storage) if storage.is_empty() => VirtualRows::Computed,
            Some(_) => try_a_row(&scratch, table).unwrap_or(VirtualRows::Opaque),
            None => VirtualRows::Opaque,
        };
        (key(&table.name), Virtual { shadow_tables: storage.unwrap_or_default(), rows })
    });
    Ok(examined.collect())
}

/// Creates the table `content`, if given, and then the virtual `table`. Returns the [`key`]s of the tables
/// that the virtual table has created. On failure, both steps are rolled back.
fn create_with_shadow_tables(
    scratch: &Connection,
    table: &SchemaObject,
    content: Option<&SchemaObject>,
) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0";
    let names = || all(scratch, sql, [], |row| Ok(key(&row.get::<_, String>(0)?)));
    let transaction = scratch.unchecked_transaction()?;
    if let Some(content) = content {
        scratch.execute(&content.sql, [])?;
    }
    let before: HashSet<String> = names()?.into_iter().collect();
    scratch.execute(&table.sql, [])?;
    // A shadow table with AUTOINCREMENT also makes `sqlite_sequence` appear, which all tables share.
    let added = names()?.into_iter().filter(|name| !before.contains(name) && name != SEQUENCES).collect();
    transaction.commit()?;
    Ok(added)
}

/// Classifies an empty virtual table by inserting one row and reading the table back.
fn try_a_row(scratch: &Connection, table: &SchemaObject) -> rusqlite::Result<VirtualRows> {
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

/// Runs a query on a local SQLite connection, and returns the result of `read` for each row.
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
            all(&db, OBJECTS, [], |row| <(_, _, _, _, _)>::try_from(row).map(SchemaObject::from)).unwrap();
        let found = virtual_tables(&objects).unwrap();
        for (name, rows, suffixes) in [
            ("pages", VirtualRows::Indexed, &["segments", "segdir", "docsize", "stat"][..]),
            ("notes", VirtualRows::Own, &["content", "segments", "segdir"]),
            ("b \"", VirtualRows::Opaque, &["data", "idx", "config"]),
            ("words", VirtualRows::Computed, &[]),
            ("area", VirtualRows::Own, &["rowid", "node", "parent"]),
        ] {
            let storage: Vec<_> = suffixes.iter().map(|suffix| format!("{name}_{suffix}")).collect();
            assert_eq!(found[name].shadow_tables, storage);
            assert!(found[name].rows == rows, "{name}");
        }
    }
}
