//! Statements by which `restore` and `load` create the objects of a file in a database of a cluster.
//!
//! A virtual table is copied as it is: its storage becomes ordinary tables, and then the virtual table is
//! written into the schema. A leader that does not allow this gets the rows of the virtual table instead, and
//! builds the storage again.

use anyhow::anyhow;
use dqlite::{Database, Error, Transaction, Value, params};

use super::reading;
use super::rows::to_value;
use super::schema::{
    CREATE_SEQUENCES, CREATE_STATISTICS, HEADER, Object, RELOAD, SEQUENCES, VirtualRows, all, key,
};
use super::source::{Kind, Source, Table, unreadable};
use crate::cluster::arguments::explained;
use crate::failure::Failure;
use crate::foreign_messages;
use crate::quoting::identifier;

/// Remedy for a leader that does not let this client write the schema.
pub const NEEDS_WRITABLE_SCHEMA: &str = "the leader does not let this client use PRAGMA writable_schema. \
                                         Update the servers, or use a certificate with the right admin";

/// Way in which virtual tables are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// The rows of their storage are inserted.
    Storage,
    /// Their own rows are inserted.
    Rows,
}

impl Method {
    /// Returns the best method that the leader allows.
    pub async fn of_leader(transaction: &mut Transaction) -> Result<Method, Error> {
        match edit_schema(transaction, "DELETE FROM sqlite_master WHERE 0").await {
            Ok(()) => Ok(Method::Storage),
            Err(Error::Sql(_)) => Ok(Method::Rows),
            Err(error) => Err(error),
        }
    }

    /// Whether a table is created by its statement, before its rows are inserted.
    pub fn creates(self, table: &Table) -> bool {
        match table.kind {
            Kind::Ordinary => true,
            Kind::Storage(_) => self == Method::Storage,
            Kind::Virtual(_) => self == Method::Rows,
            Kind::Internal => false,
        }
    }

    /// Whether a table is created, and rows are inserted into it.
    pub fn fills(self, table: &Table) -> bool {
        self.creates(table) && table.kind != Kind::Virtual(VirtualRows::Computed)
    }

    /// Returns a sentence for the user if storage is built again.
    pub fn note(self, source: &Source) -> Option<String> {
        let is_built =
            self == Method::Rows && source.tables.iter().any(|table| matches!(table.kind, Kind::Storage(_)));
        let text =
            "Virtual tables were built again from their rows: the leader refuses PRAGMA writable_schema";
        is_built.then(|| text.into())
    }

    /// Returns the objects of the file that the copy must have. The leader decides about the storage that it
    /// builds itself.
    pub fn objects(self, source: &Source) -> impl Iterator<Item = &Object> {
        let is_built = move |object: &Object| {
            let is_storage =
                |table: &Table| table.name == object.name && matches!(table.kind, Kind::Storage(_));
            self == Method::Rows && object.kind == "table" && source.tables.iter().any(is_storage)
        };
        source.objects.iter().filter(move |object| !object.is_internal() && !is_built(object))
    }
}

/// Begins a transaction. An error is final, because the client has waited for a leader and for other writers.
pub async fn begin(db: &Database) -> Result<Transaction, Failure> {
    db.begin().await.map_err(|error| explained(error).into())
}

/// Executes a statement that changes the table of the schema, and lets the connection read that table again.
pub async fn edit_schema(transaction: &mut Transaction, sql: &str) -> Result<(), Error> {
    transaction.execute_batch("PRAGMA writable_schema = ON").await?;
    let edited = transaction.execute(sql, params![]).await;
    transaction.execute_batch("PRAGMA writable_schema = OFF").await?;
    edited?;
    transaction.execute_batch(RELOAD).await
}

/// Adds to a refusal of SQLite what was refused.
pub fn about(kind: &str, name: &str, failure: impl Into<Failure>) -> Failure {
    match failure.into() {
        Failure::Client(Error::Sql(refusal)) => anyhow!("{kind} {name}: {}", refusal.message).into(),
        failure => failure,
    }
}

/// Creates a table without rows.
pub async fn create(transaction: &mut Transaction, source: &Source, table: &Table) -> Result<(), Failure> {
    let Table { name, sql, kind, .. } = table;
    if *kind == Kind::Virtual(VirtualRows::Opaque) {
        return Err(anyhow!(
            "the virtual table {name} can only be copied as it is, but {NEEDS_WRITABLE_SCHEMA}"
        )
        .into());
    }
    transaction.execute(sql, params![]).await.map_err(|error| about("table", name, error))?;
    // FTS5 has its settings in its storage.
    let owner = Kind::Storage(key(name));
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

/// Creates indexes, views and triggers. With [`Method::Storage`], also creates virtual tables.
pub async fn create_objects<'a>(
    transaction: &mut Transaction,
    objects: impl Iterator<Item = &'a Object> + Clone,
    method: Method,
) -> Result<(), Failure> {
    let adopted = objects.clone().filter(|object| object.is_virtual && method == Method::Storage);
    for table in adopted.clone() {
        let [view, update] = table.adoption();
        transaction.execute(&view, params![]).await.map_err(|error| about("table", &table.name, error))?;
        edit_schema(transaction, &update).await.map_err(|error| about("table", &table.name, error))?;
    }
    for kind in ["index", "view", "trigger"] {
        for Object { name, sql, .. } in objects.clone().filter(|object| object.kind == kind) {
            transaction.execute(sql, params![]).await.map_err(|error| about(kind, name, error))?;
        }
    }
    for Object { name, .. } in adopted {
        match reading::columns(transaction, name).await {
            // Other reasons are those of the file, such as a missing table with the content.
            Err(Error::Sql(refusal)) if !foreign_messages::is_missing_module(&refusal.message) => {}
            opened => drop(opened.map_err(|error| about("table", name, error))?),
        }
    }
    Ok(())
}

/// Copies what SQLite itself notes about tables. `is_new` tells whether a table was created for the file. An
/// existing one keeps its statistics, and gets the higher of both counters of AUTOINCREMENT.
pub async fn fill_internal_tables(
    transaction: &mut Transaction,
    source: &Source,
    is_new: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    let existing = reading::objects(transaction).await?;
    for table in source.tables.iter().filter(|table| table.kind == Kind::Internal) {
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

/// Sets the numbers in the header of the database.
pub async fn set_header(transaction: &mut Transaction, source: &Source) -> Result<(), Error> {
    for (name, value) in HEADER.into_iter().zip(source.header) {
        transaction.execute(&format!("PRAGMA {name} = {value}"), params![]).await?;
    }
    Ok(())
}

/// Returns all rows of a table of the file.
fn small_table(source: &Source, table: &Table) -> Result<Vec<Vec<Value>>, Failure> {
    let sql = format!("SELECT * FROM {}", identifier(&table.name));
    let values = |row: &rusqlite::Row<'_>| {
        (0..table.columns.len())
            .map(|at| Ok(to_value(row.get_ref(at)?).unwrap_or_else(|bytes| bytes)))
            .collect()
    };
    all(&source.db, &sql, [], values).map_err(unreadable)
}
