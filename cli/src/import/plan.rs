//! Plan and progress of a `load`, which the database keeps in the table `dqlite_load` until the load ends.
//!
//! Each transaction of the load also records how far it has come. So a load that was interrupted continues
//! after the last committed row, and a transaction whose outcome is unknown is neither lost nor done twice:
//!
//! ```text
//! file     identity of the file's content, in hexadecimal digits
//! name     name of a table that gets rows
//! is_new   whether the load has created it
//! rows     number of its rows in the file that are done
//! ```
//!
//! One more row has the name `sqlite_master`. Its `is_new` says whether the database was empty, and its
//! `rows` is 1 if rows are added although equal ones exist. Early 0.1.0 has a checksum of the file as
//! its identity, and an empty name in this row.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::Path;

use anyhow::{Context, anyhow};
use crc_fast::{CrcAlgorithm, Digest};
use dqlite::{Error, Transaction, params};

use super::reading;
use super::schema::{Object, VirtualRows, key};
use super::source::{Kind, Source, Table};
use super::target::{self, Method, NEEDS_WRITABLE_SCHEMA};
use crate::failure::Failure;
use crate::files::beside;
use crate::quoting::identifier;

/// Name of the table.
pub const TABLE: &str = "dqlite_load";
/// Name in the row about the whole database.
const DATABASE: &str = "sqlite_master";
const OTHER_FILE: &str = "the load of another file has not ended, or this file has changed since its load \
    began. Continue with the file as it was, or load into a new database. To give up, enter DROP TABLE \
    dqlite_load: the rows so far stay, without the triggers, views and virtual tables of their file";

/// Decisions of a load, and its progress when this run began.
pub struct Plan {
    /// Identity of the file.
    pub file: String,
    pub was_empty: bool,
    /// Whether rows are added although equal ones exist.
    pub duplicates: bool,
    /// Tables that get rows, by [`key`].
    steps: HashMap<String, TableProgress>,
}

/// Progress of one table.
#[derive(Clone, Copy)]
pub struct TableProgress {
    pub is_new: bool,
    pub rows: u64,
}

/// Returns the [`key`]s of all tables and views.
pub fn names(objects: &[Object]) -> HashSet<String> {
    objects
        .iter()
        .filter(|object| ["table", "view"].contains(&&*object.kind))
        .map(|object| key(&object.name))
        .collect()
}

/// Returns the tables of the file whose rows are added to `existing` ones, which must be able to take them.
pub async fn extended<'a>(
    reader: &mut Transaction,
    source: &'a Source,
    existing: &HashSet<String>,
) -> Result<Vec<&'a Table>, Failure> {
    let mut tables = Vec::new();
    for table in source.user_tables().filter(|table| existing.contains(&key(&table.name))) {
        let name = &table.name;
        match table.kind {
            // The triggers of the indexed table add the rows to a full-text index.
            Kind::Virtual(VirtualRows::Indexed | VirtualRows::Computed) => continue,
            Kind::Virtual(VirtualRows::Opaque) => {
                let text =
                    "exists, and the file has no rows that could be added to it. Load into a new database";
                return Err(anyhow!("the virtual table {name} {text}").into());
            }
            _ => tables.push(table),
        }
        let columns = reading::columns(reader, name).await?;
        let has =
            |name: &str| columns.iter().any(|column| column.hidden < 2 && key(&column.name) == key(name));
        if let Some(column) = table.columns.iter().find(|column| !has(&column.name)) {
            return Err(anyhow!("the existing table {name} has no column {}", column.name).into());
        }
    }
    Ok(tables)
}

impl Plan {
    /// Reads the plan of an earlier run for the file at `path`, which has this `identity`.
    pub async fn read(transaction: &mut Transaction, identity: &str, path: &Path) -> Result<Plan, Failure> {
        let sql = "SELECT file, name, is_new, rows FROM dqlite_load";
        let rows: Vec<(String, String, bool, u64)> = transaction.query_as(sql, params![]).await?;
        let file = rows.first().map(|(file, ..)| file.clone()).unwrap_or_default();
        let database = match &file {
            file if file == identity => DATABASE,
            file if file.len() == 16 && checksum(path).is_some_and(|checksum| checksum == *file) => "",
            _ => return Err(Failure::Other(anyhow!(OTHER_FILE))),
        };
        let mut steps: HashMap<_, _> = rows
            .into_iter()
            .map(|(_, name, is_new, rows)| (key(&name), TableProgress { is_new, rows }))
            .collect();
        let database = steps.remove(database).context(OTHER_FILE)?;
        Ok(Plan { file, was_empty: database.is_new, duplicates: database.rows == 1, steps })
    }

    /// Creates the missing tables, and stores a plan.
    pub async fn create(
        transaction: &mut Transaction,
        source: &Source,
        identity: &str,
        duplicates: bool,
    ) -> Result<Plan, Failure> {
        let objects = reading::objects(transaction).await?;
        let existing = names(&objects);
        let has_virtual = source.tables.iter().any(Table::is_virtual);
        let method = if has_virtual { Method::of_leader(transaction).await? } else { Method::Storage };
        let mut steps: Vec<_> =
            extended(transaction, source, &existing).await?.into_iter().map(|t| (t, false)).collect();
        for table in source.tables.iter().filter(|table| method.creates(table)) {
            let owner = if let Kind::Storage(owner) = &table.kind { owner.clone() } else { key(&table.name) };
            if !existing.contains(&owner) {
                target::create(transaction, source, table).await?;
                steps.push((table, true));
            }
        }
        let sql = "CREATE TABLE dqlite_load (file TEXT, name TEXT PRIMARY KEY, is_new INTEGER, rows INTEGER)";
        transaction.execute(sql, params![]).await?;
        let sql = "INSERT INTO dqlite_load VALUES (?, ?, ?, ?)";
        transaction.execute(sql, params![identity, DATABASE, existing.is_empty(), duplicates]).await?;
        for (table, is_new) in &steps {
            transaction.execute(sql, params![identity, table.name, is_new, 0]).await?;
            if method == Method::Rows && table.kind == Kind::Ordinary {
                check_is_writable(transaction, &table.name).await?;
            }
        }
        let steps = steps
            .into_iter()
            .map(|(table, is_new)| (key(&table.name), TableProgress { is_new, rows: 0 }))
            .collect();
        let plan = Plan { file: identity.into(), was_empty: existing.is_empty(), duplicates, steps };
        let new = source.objects.iter().filter(|object| plan.is_new(&object.table, &existing));
        let is_trigger = |object: &&Object| object.kind == "trigger";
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
        // Indexes are created while the tables are empty, so that no single statement has to read all rows.
        target::create_objects(transaction, new.filter(|object| object.kind == "index"), method).await?;
        Ok(plan)
    }

    /// Creates the tables again that were dropped since an earlier run, and lets their rows begin anew.
    pub async fn replace_dropped(
        &mut self,
        transaction: &mut Transaction,
        source: &Source,
        existing: &HashSet<String>,
    ) -> Result<(), Failure> {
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
            target::create(transaction, source, table).await?;
            let indexes =
                source.objects.iter().filter(|object| object.kind == "index" && key(&object.table) == name);
            target::create_objects(transaction, indexes, method).await?;
            let sql = "UPDATE dqlite_load SET is_new = 1, rows = 0 WHERE name = ?";
            transaction.execute(sql, params![table.name]).await?;
            *step = TableProgress { is_new: true, rows: 0 };
        }
        Ok(())
    }

    /// Returns the [`key`]s of the tables to which this run or an earlier one has sent rows.
    pub async fn filled(transaction: &mut Transaction) -> Result<HashSet<String>, Error> {
        let sql = "SELECT name FROM dqlite_load WHERE rows > 0 AND name <> ?";
        let names: Vec<String> = transaction.query_as(sql, params![DATABASE]).await?;
        Ok(names.iter().map(|name| key(name)).collect())
    }

    /// Returns the step of a table, if rows are inserted into it.
    pub fn step(&self, table: &Table) -> Option<TableProgress> {
        if table.kind == Kind::Virtual(VirtualRows::Computed) {
            return None;
        }
        self.steps.get(&key(&table.name)).copied()
    }

    /// Whether a table or view is created for the file. Those that get no rows are created last, so they are
    /// not among the `existing` ones before.
    pub fn is_new(&self, name: &str, existing: &HashSet<String>) -> bool {
        self.steps.get(&key(name)).map_or_else(|| !existing.contains(&key(name)), |step| step.is_new)
    }

    /// Returns the way in which new virtual tables are copied.
    pub fn method(&self, source: &Source) -> Method {
        let is_created = |table: &Table| self.steps.get(&key(&table.name)).is_some_and(|step| step.is_new);
        if source.tables.iter().any(|table| table.is_virtual() && is_created(table)) {
            Method::Rows
        } else {
            Method::Storage
        }
    }
}

/// Checks that the leader does not take an ordinary table for the storage of a virtual one, by its name.
async fn check_is_writable(transaction: &mut Transaction, table: &str) -> Result<(), Failure> {
    match transaction.execute(&format!("DELETE FROM {} WHERE 0", identifier(table)), params![]).await {
        Err(Error::Sql(refusal)) => {
            Err(anyhow!("{}, because {NEEDS_WRITABLE_SCHEMA}", refusal.message).into())
        }
        written => Ok(written.map(drop)?),
    }
}

/// Returns the checksum by which early 0.1.0 recognises a file, unless a write-ahead log has a part of
/// the content.
fn checksum(path: &Path) -> Option<String> {
    let log = beside(&path.canonicalize().ok()?, "-wal");
    if std::fs::metadata(log).is_ok_and(|log| log.len() > 0) {
        return None;
    }
    // Closing the file would release all locks of this process on it, also those of SQLite.
    let mut file = std::mem::ManuallyDrop::new(File::open(path).ok()?);
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    std::io::copy(&mut *file, &mut digest).ok()?;
    Some(format!("{:016x}", digest.finalize()))
}
