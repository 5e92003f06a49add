//! Records the progress of `dqlite load` in the destination database, so that an interrupted load can resume.
//!
//! `dqlite load` adds the rows of an SQLite file to a database of a cluster, in many short transactions. The
//! command may be killed between two transactions. It may also lose its connection to the leader during a
//! commit, and then not know whether the commit succeeded. In both cases, no row may be lost or inserted
//! twice.
//!
//! So the load's first transaction creates the table `dqlite_load`, and its last transaction drops that
//! table. `dqlite_load` has one row for each table that receives rows, with these columns:
//!
//! ```text
//! file     hash of the file's content in hexadecimal, so that only the same file can resume the load
//! name     name of the table
//! is_new   whether the load has created the table
//! rows     how many of the file's rows for this table the load has processed
//! ```
//!
//! Each transaction that inserts rows also advances the count in `rows`, so the count is committed if and
//! only if the inserted rows are. For example, a transaction inserts the rows 1001 to 1500, changes the count
//! from 1000 to 1500, and gets no reply to its commit. The command then reads the count in a new transaction.
//! If the count is 1500, the commit has succeeded. If the count is 1000, the command inserts the rows again.

use std::collections::{HashMap, HashSet};

use anyhow::{Context, anyhow};
use dqlite::{Error, Transaction, params};

use super::ddl::{self, NEEDS_WRITABLE_SCHEMA, VirtualTableMethod};
use super::exact_reads;
use super::schema::{SchemaObject, VirtualRows, key};
use super::source::{SourceFile, SourceTable, SourceTableKind};
use crate::failure::SqlWorkError;
use crate::quoting::identifier;

/// Name of the table that holds the plan and the progress of an unfinished load.
pub const TABLE: &str = "dqlite_load";
/// Value of the column `name` in one extra row of `dqlite_load`, which describes the load as a whole.
///
/// In that row, `is_new` says whether the database was empty. `rows` is 1 if the user gave `--duplicates`,
/// which adds rows even if the table has equal rows, and is 0 otherwise.
const DATABASE: &str = "sqlite_master";
const OTHER_FILE: &str = "the load of another file has not ended, or this file has changed since its load \
                          began. Repeat the unfinished load with its original file, or load into a new \
                          database. To give up, enter DROP TABLE dqlite_load: the rows so far stay, without \
                          the triggers, views and virtual tables of their file";

/// The content of `dqlite_load` when this run started: which tables get rows, and how far earlier runs have
/// come.
pub struct LoadPlan {
    /// Hash of the file's content, as stored in the column `file`. See [`SourceFile::identity`].
    pub file: String,
    /// Whether the database had no tables or views when the load first started.
    pub was_empty: bool,
    /// Whether the load was started with `--duplicates`, so that rows are added even if the table has equal
    /// rows.
    pub duplicates: bool,
    /// The tables that get rows, by their [`key`].
    steps: HashMap<String, TableProgress>,
}

/// One table's row of `dqlite_load`: whether the load has created the table, and how many of the file's rows
/// are done.
#[derive(Clone, Copy)]
pub struct TableProgress {
    pub is_new: bool,
    pub rows: u64,
}

/// Returns the [`key`]s of the tables and views among `objects`.
pub fn names(objects: &[SchemaObject]) -> HashSet<String> {
    objects
        .iter()
        .filter(|object| ["table", "view"].contains(&&*object.kind))
        .map(|object| key(&object.name))
        .collect()
}

/// Returns the tables of the file whose rows are added to a table of the same name in the database.
/// `existing` has the [`key`]s of the database's tables and views.
///
/// Fails if an existing table lacks a column of the file's table, or if the file's table is a virtual table
/// whose rows cannot be read.
pub async fn extended<'a>(
    reader: &mut Transaction,
    source: &'a SourceFile,
    existing: &HashSet<String>,
) -> Result<Vec<&'a SourceTable>, SqlWorkError> {
    let mut tables = Vec::new();
    for table in source.user_tables().filter(|table| existing.contains(&key(&table.name))) {
        let name = &table.name;
        match table.kind {
            // These tables have no rows of their own. An external-content full-text index is updated from its
            // content table, and the other kind computes its rows.
            SourceTableKind::Virtual(VirtualRows::Indexed | VirtualRows::Computed) => continue,
            SourceTableKind::Virtual(VirtualRows::Opaque) => {
                let text =
                    "exists, and the file has no rows that could be added to it. Load into a new database";
                return Err(anyhow!("the virtual table {name} {text}").into());
            }
            _ => tables.push(table),
        }
        let columns = exact_reads::columns(reader, name).await?;
        let has =
            |name: &str| columns.iter().any(|column| column.hidden < 2 && key(&column.name) == key(name));
        if let Some(column) = table.columns.iter().find(|column| !has(&column.name)) {
            return Err(anyhow!("the existing table {name} has no column {}", column.name).into());
        }
    }
    Ok(tables)
}

impl LoadPlan {
    /// Reads the plan of an interrupted load. `identity` is the hash of the content of the file. Fails if the
    /// plan belongs to a file with other content.
    pub async fn read(transaction: &mut Transaction, identity: &str) -> Result<LoadPlan, SqlWorkError> {
        let sql = "SELECT file, name, is_new, rows FROM dqlite_load";
        let rows: Vec<(String, String, bool, u64)> = transaction.query_as(sql, params![]).await?;
        let file = rows.first().map(|(file, ..)| file.clone()).unwrap_or_default();
        if file != identity {
            return Err(SqlWorkError::Other(anyhow!(OTHER_FILE)));
        }
        let mut steps: HashMap<_, _> = rows
            .into_iter()
            .map(|(_, name, is_new, rows)| (key(&name), TableProgress { is_new, rows }))
            .collect();
        let database = steps.remove(DATABASE).context(OTHER_FILE)?;
        Ok(LoadPlan { file, was_empty: database.is_new, duplicates: database.rows == 1, steps })
    }

    /// Starts a new load: creates the file's missing tables with their indexes, and writes the plan into
    /// `dqlite_load`. Fails if an existing table cannot take the file's rows, or if the name of a new trigger
    /// is taken.
    pub async fn create(
        transaction: &mut Transaction,
        source: &SourceFile,
        identity: &str,
        duplicates: bool,
    ) -> Result<LoadPlan, SqlWorkError> {
        let objects = exact_reads::objects(transaction).await?;
        let existing = names(&objects);
        let has_virtual = source.tables.iter().any(SourceTable::is_virtual);
        let method = if has_virtual {
            VirtualTableMethod::of_leader(transaction).await?
        } else {
            VirtualTableMethod::ShadowTables
        };
        let mut steps: Vec<_> =
            extended(transaction, source, &existing).await?.into_iter().map(|t| (t, false)).collect();
        for table in source.tables.iter().filter(|table| method.creates(table)) {
            let owner = if let SourceTableKind::Shadow(owner) = &table.kind {
                owner.clone()
            } else {
                key(&table.name)
            };
            if !existing.contains(&owner) {
                ddl::create(transaction, source, table).await?;
                steps.push((table, true));
            }
        }
        let sql = "CREATE TABLE dqlite_load (file TEXT, name TEXT PRIMARY KEY, is_new INTEGER, rows INTEGER)";
        transaction.execute(sql, params![]).await?;
        let sql = "INSERT INTO dqlite_load VALUES (?, ?, ?, ?)";
        transaction.execute(sql, params![identity, DATABASE, existing.is_empty(), duplicates]).await?;
        for (table, is_new) in &steps {
            transaction.execute(sql, params![identity, table.name, is_new, 0]).await?;
            if method == VirtualTableMethod::Rows && table.kind == SourceTableKind::Ordinary {
                check_is_writable(transaction, &table.name).await?;
            }
        }
        let steps = steps
            .into_iter()
            .map(|(table, is_new)| (key(&table.name), TableProgress { is_new, rows: 0 }))
            .collect();
        let plan = LoadPlan { file: identity.into(), was_empty: existing.is_empty(), duplicates, steps };
        let new = source.objects.iter().filter(|object| plan.is_new(&object.table, &existing));
        let is_trigger = |object: &&SchemaObject| object.kind == "trigger";
        let taken: HashSet<_> = objects.iter().filter(is_trigger).map(|object| key(&object.name)).collect();
        if let Some(trigger) =
            new.clone().filter(is_trigger).find(|trigger| taken.contains(&key(&trigger.name)))
        {
            return Err(anyhow!(
                "trigger {} exists already, for another table than in the file",
                trigger.name
            )
            .into());
        }
        // Create the indexes while the tables are still empty. Later, CREATE INDEX would hold the write lock
        // while it reads all rows.
        ddl::create_objects(transaction, new.filter(|object| object.kind == "index"), method).await?;
        Ok(plan)
    }

    /// Recreates the tables of the plan that someone has dropped since the interrupted run, and resets their
    /// progress to 0. Fails if such a table is a virtual table that the load cannot create at this stage.
    pub async fn replace_dropped(
        &mut self,
        transaction: &mut Transaction,
        source: &SourceFile,
        existing: &HashSet<String>,
    ) -> Result<(), SqlWorkError> {
        let method = self.method(source);
        for table in source.tables.iter().filter(|table| !existing.contains(&key(&table.name))) {
            let name = key(&table.name);
            let Some(step) = self.steps.get_mut(&name) else { continue };
            if !method.creates(table) {
                return Err(anyhow!(
                    "the load cannot continue, because the virtual table {} was dropped. Load the file into \
                     a new database",
                    table.name
                )
                .into());
            }
            ddl::create(transaction, source, table).await?;
            let indexes =
                source.objects.iter().filter(|object| object.kind == "index" && key(&object.table) == name);
            ddl::create_objects(transaction, indexes, method).await?;
            let sql = "UPDATE dqlite_load SET is_new = 1, rows = 0 WHERE name = ?";
            transaction.execute(sql, params![table.name]).await?;
            *step = TableProgress { is_new: true, rows: 0 };
        }
        Ok(())
    }

    /// Returns the [`key`]s of the tables to which this run or an earlier run has sent rows.
    pub async fn filled(transaction: &mut Transaction) -> Result<HashSet<String>, Error> {
        let sql = "SELECT name FROM dqlite_load WHERE rows > 0 AND name <> ?";
        let names: Vec<String> = transaction.query_as(sql, params![DATABASE]).await?;
        Ok(names.iter().map(|name| key(name)).collect())
    }

    /// Returns the progress of a table, or `None` if the load inserts no rows into the table.
    pub fn step(&self, table: &SourceTable) -> Option<TableProgress> {
        if table.kind == SourceTableKind::Virtual(VirtualRows::Computed) {
            return None;
        }
        self.steps.get(&key(&table.name)).copied()
    }

    /// Returns whether the load has created, or will create, the table or view `name`. `existing` has the
    /// [`key`]s of the database's current tables and views.
    ///
    /// For a table that gets rows, the plan has the answer. Views and other tables are created only in the
    /// last transaction, so they are new if they do not exist yet.
    pub fn is_new(&self, name: &str, existing: &HashSet<String>) -> bool {
        self.steps.get(&key(name)).map_or_else(|| !existing.contains(&key(name)), |step| step.is_new)
    }

    /// Returns how this load copies new virtual tables. The method is not stored: only
    /// [`VirtualTableMethod::Rows`] puts a new virtual table itself into the plan.
    pub fn method(&self, source: &SourceFile) -> VirtualTableMethod {
        let is_created =
            |table: &SourceTable| self.steps.get(&key(&table.name)).is_some_and(|step| step.is_new);
        if source.tables.iter().any(|table| table.is_virtual() && is_created(table)) {
            VirtualTableMethod::Rows
        } else {
            VirtualTableMethod::ShadowTables
        }
    }
}

/// Fails if the leader refuses writes to an ordinary table. That happens if the table is named like a shadow
/// table of a virtual table, because SQLite recognises shadow tables by their names and protects them.
async fn check_is_writable(transaction: &mut Transaction, table: &str) -> Result<(), SqlWorkError> {
    match transaction.execute(&format!("DELETE FROM {} WHERE 0", identifier(table)), params![]).await {
        Err(Error::Sql(refusal)) => {
            Err(anyhow!("{}, because {NEEDS_WRITABLE_SCHEMA}", refusal.message).into())
        }
        written => Ok(written.map(drop)?),
    }
}
