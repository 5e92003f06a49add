//! Creates the tables, indexes, views and triggers of an SQLite file in a database of a cluster.
//!
//! `dqlite restore` and `dqlite load` use this module when they copy the file by sending SQL statements to
//! the leader. Most objects only need their CREATE statement from the file.
//!
//! Virtual tables, such as full-text indexes, are harder. A virtual table keeps its data in ordinary tables,
//! its *shadow tables*. There are two methods to copy it:
//!
//! * [`VirtualTableMethod::ShadowTables`] gives an exact copy, and is preferred. The shadow tables are copied
//!   like ordinary tables. Then the definition of the virtual table is written directly into `sqlite_master`,
//!   because CREATE VIRTUAL TABLE would try to create the shadow tables again.
//! * [`VirtualTableMethod::Rows`] creates the virtual table with its CREATE statement, and inserts the rows
//!   that a SELECT from the file's virtual table returns. SQLite then builds new shadow tables.
//!
//! The second method is the fallback for a leader that refuses writes to `sqlite_master`, for example because
//! the client does not have `admin` access. This method cannot copy every virtual table. For example, a
//! contentless full-text index does not store its texts, so a SELECT cannot return them. The import then
//! fails with an error.

use anyhow::anyhow;
use dqlite::{Database, Error, Transaction, Value, params};

use super::exact_reads;
use super::rows::to_value;
use super::schema::{
    CREATE_SEQUENCES, CREATE_STATISTICS, HEADER, RELOAD, SEQUENCES, SchemaObject, VirtualRows, all, key,
};
use super::source::{SourceFile, SourceTable, SourceTableKind, unreadable};
use crate::cluster::arguments::explained;
use crate::failure::SqlWorkError;
use crate::foreign_messages;
use crate::quoting::identifier;

/// Explanation and advice for errors that arise because the leader does not let this client write to
/// `sqlite_master`.
pub const NEEDS_WRITABLE_SCHEMA: &str = "the leader does not let this client use PRAGMA writable_schema. \
                                         Update the nodes, or use a certificate with the right admin";

/// How virtual tables are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VirtualTableMethod {
    /// Copy the rows of the shadow tables, and then write the virtual table into `sqlite_master`.
    ShadowTables,
    /// Create the virtual table, and insert its own rows.
    Rows,
}

impl VirtualTableMethod {
    /// Returns [`VirtualTableMethod::ShadowTables`] if the leader lets this client write to `sqlite_master`,
    /// and otherwise [`VirtualTableMethod::Rows`]. The test is a DELETE that matches no row.
    pub async fn of_leader(transaction: &mut Transaction) -> Result<VirtualTableMethod, Error> {
        match edit_schema(transaction, "DELETE FROM sqlite_master WHERE 0").await {
            Ok(()) => Ok(VirtualTableMethod::ShadowTables),
            Err(Error::Sql(_)) => Ok(VirtualTableMethod::Rows),
            Err(error) => Err(error),
        }
    }

    /// Returns whether this method executes the table's CREATE statement before the rows are copied.
    pub fn creates(self, table: &SourceTable) -> bool {
        match table.kind {
            SourceTableKind::Ordinary => true,
            SourceTableKind::Shadow(_) => self == VirtualTableMethod::ShadowTables,
            SourceTableKind::Virtual(_) => self == VirtualTableMethod::Rows,
            SourceTableKind::Internal => false,
        }
    }

    /// Returns whether this method creates the table and also inserts rows into it.
    pub fn fills(self, table: &SourceTable) -> bool {
        self.creates(table) && table.kind != SourceTableKind::Virtual(VirtualRows::Computed)
    }

    /// Returns a message for the user if this method rebuilds the shadow tables of a virtual table instead of
    /// copying them.
    pub fn note(self, source: &SourceFile) -> Option<String> {
        let is_built = self == VirtualTableMethod::Rows
            && source.tables.iter().any(|table| matches!(table.kind, SourceTableKind::Shadow(_)));
        let text =
            "Virtual tables were built again from their rows: the leader refuses PRAGMA writable_schema";
        is_built.then(|| text.into())
    }

    /// Returns the objects of the file that the copy must have with the same definition. SQLite's internal
    /// tables are left out. With [`VirtualTableMethod::Rows`], shadow tables are left out too, because the
    /// leader's SQLite decides what they look like.
    pub fn objects(self, source: &SourceFile) -> impl Iterator<Item = &SchemaObject> {
        let is_built = move |object: &SchemaObject| {
            let is_storage = |table: &SourceTable| {
                table.name == object.name && matches!(table.kind, SourceTableKind::Shadow(_))
            };
            self == VirtualTableMethod::Rows && object.kind == "table" && source.tables.iter().any(is_storage)
        };
        source.objects.iter().filter(move |object| !object.is_internal() && !is_built(object))
    }
}

/// Begins a write transaction.
///
/// An error is returned as [`SqlWorkError::Other`], so that callers do not retry. The client has already
/// waited for a leader and for other writers until its timeout.
pub async fn begin(db: &Database) -> Result<Transaction, SqlWorkError> {
    db.begin().await.map_err(|error| explained(error).into())
}

/// Executes a statement that modifies `sqlite_master`, and then makes the connection reload its schema.
pub async fn edit_schema(transaction: &mut Transaction, sql: &str) -> Result<(), Error> {
    transaction.execute_batch("PRAGMA writable_schema = ON").await?;
    let edited = transaction.execute(sql, params![]).await;
    transaction.execute_batch("PRAGMA writable_schema = OFF").await?;
    edited?;
    transaction.execute_batch(RELOAD).await
}

/// Adds the kind and name of an object to an SQL error, as in "table t: ...". Other failures are unchanged,
/// so that callers can still retry them.
pub fn about(kind: &str, name: &str, failure: impl Into<SqlWorkError>) -> SqlWorkError {
    match failure.into() {
        SqlWorkError::Client(Error::Sql(refusal)) => anyhow!("{kind} {name}: {}", refusal.message).into(),
        failure => failure,
    }
}

/// Creates an empty table with its statement from the file. Fails for a virtual table whose rows cannot be
/// read back, because only [`VirtualTableMethod::ShadowTables`] can copy such a table.
pub async fn create(
    transaction: &mut Transaction,
    source: &SourceFile,
    table: &SourceTable,
) -> Result<(), SqlWorkError> {
    let SourceTable { name, sql, kind, .. } = table;
    if *kind == SourceTableKind::Virtual(VirtualRows::Opaque) {
        return Err(anyhow!(
            "the virtual table {name} can only be copied as it is, but {NEEDS_WRITABLE_SCHEMA}"
        )
        .into());
    }
    transaction.execute(sql, params![]).await.map_err(|error| about("table", name, error))?;
    // FTS5 keeps its settings in the shadow table `_config`, and not in its CREATE statement. Apply them to
    // the new table.
    let owner = SourceTableKind::Shadow(key(name));
    let config = key(name) + "_config";
    if let Some(config) = source.tables.iter().find(|other| other.kind == owner && key(&other.name) == config)
    {
        let sql = format!("INSERT INTO {0}({0}, rank) VALUES (?, ?)", identifier(name));
        for setting in
            small_table(source, config)?.iter().filter(|row| row[0] != Value::Text("version".into()))
        {
            transaction.execute(&sql, setting).await?;
        }
    }
    Ok(())
}

/// Creates the indexes, views and triggers among `objects`. With [`VirtualTableMethod::ShadowTables`], first
/// adds the virtual tables to the schema, and finally checks that the leader has their modules. Their shadow
/// tables must already exist.
pub async fn create_objects<'a>(
    transaction: &mut Transaction,
    objects: impl Iterator<Item = &'a SchemaObject> + Clone,
    method: VirtualTableMethod,
) -> Result<(), SqlWorkError> {
    let adopted =
        objects.clone().filter(|object| object.is_virtual && method == VirtualTableMethod::ShadowTables);
    for table in adopted.clone() {
        let [view, update] = table.adoption();
        transaction.execute(&view, params![]).await.map_err(|error| about("table", &table.name, error))?;
        edit_schema(transaction, &update).await.map_err(|error| about("table", &table.name, error))?;
    }
    for kind in ["index", "view", "trigger"] {
        for SchemaObject { name, sql, .. } in objects.clone().filter(|object| object.kind == kind) {
            transaction.execute(sql, params![]).await.map_err(|error| about(kind, name, error))?;
        }
    }
    for SchemaObject { name, .. } in adopted {
        match exact_reads::columns(transaction, name).await {
            // Only a missing module is an error. Any other problem exists in the file too, such as a missing
            // content table.
            Err(Error::Sql(refusal)) if !foreign_messages::is_missing_module(&refusal.message) => {}
            Err(error) => return Err(about("table", name, error)),
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Copies the rows of SQLite's internal tables `sqlite_sequence` and `sqlite_stat1`.
///
/// Each of these rows describes one table. `is_new` returns whether the import has created that table, which
/// then gets the file's rows. A table that existed before keeps its statistics, and its AUTOINCREMENT counter
/// becomes the higher of its own counter and the file's.
pub async fn fill_internal_tables(
    transaction: &mut Transaction,
    source: &SourceFile,
    is_new: impl Fn(&str) -> bool,
) -> Result<(), SqlWorkError> {
    let existing = exact_reads::objects(transaction).await?;
    for table in source.tables.iter().filter(|table| table.kind == SourceTableKind::Internal) {
        let name = &table.name;
        let columns = table.column_names(false);
        if !existing.iter().any(|object| object.name == *name) {
            transaction
                .execute_batch(if name == SEQUENCES { CREATE_SEQUENCES } else { CREATE_STATISTICS })
                .await?;
        }
        let owners: Vec<(Value,)> =
            transaction.query_as(&format!("SELECT {} FROM {name}", columns[0]), params![]).await?;
        let is_of_new = |owner: &Value| is_new(if let Value::Text(owner) = owner { owner } else { "" });
        for owner in owners.into_iter().map(|(owner,)| owner).filter(is_of_new) {
            transaction.execute(&format!("DELETE FROM {name} WHERE {} IS ?", columns[0]), [owner]).await?;
        }
        let insert = format!("INSERT INTO {name} VALUES ({})", vec!["?"; columns.len()].join(","));
        for row in small_table(source, table)? {
            if is_of_new(&row[0]) {
                transaction.execute(&insert, row).await?;
            } else if name == SEQUENCES {
                let sql = "UPDATE sqlite_sequence SET seq = max(seq, ?2) WHERE name = ?1 COLLATE NOCASE";
                transaction.execute(sql, row).await?;
            }
        }
    }
    Ok(())
}

/// Sets the database's `user_version` and `application_id` to the values in the file.
pub async fn set_header(transaction: &mut Transaction, source: &SourceFile) -> Result<(), Error> {
    for (name, value) in HEADER.into_iter().zip(source.header) {
        transaction.execute(&format!("PRAGMA {name} = {value}"), params![]).await?;
    }
    Ok(())
}

/// Reads all rows of a small table of the file into memory.
fn small_table(source: &SourceFile, table: &SourceTable) -> Result<Vec<Vec<Value>>, SqlWorkError> {
    let sql = format!("SELECT * FROM {}", identifier(&table.name));
    let values = |row: &rusqlite::Row<'_>| {
        (0..table.columns.len())
            .map(|at| Ok(to_value(row.get_ref(at)?).unwrap_or_else(|bytes| bytes)))
            .collect()
    };
    all(&source.db, &sql, [], values).map_err(unreadable)
}
