//! Reports what `dqlite load` has done with the rows of each table.
//!
//! A single number of skipped rows would hide the few rows that differ from the database's among the many
//! that are equal. The operator must know about those, and about triggers that have run for the new rows.

use dqlite::Transaction;
use serde::Serialize;

use super::compare;
use super::schema::{SchemaObject, all, key};
use super::source::{SourceFile, SourceTable, unreadable};
use super::tokens::tokens;
use crate::failure::SqlWorkError;
use crate::output::printable;
use crate::output::progress::counted;
use crate::output::table::aligned;

/// The result of a load, which is also the output of `load --json`.
#[derive(Serialize, Default)]
pub struct LoadOutput {
    pub database: String,
    pub file: String,
    pub tables: u64,
    /// Number of rows that the user's tables have in the file.
    pub rows: u64,
    /// Number of the file's rows that were not added, because the table had an equal row or a constraint
    /// rejected the row.
    pub skipped: u64,
    pub by_table: Vec<LoadedTable>,
    /// The triggers of the database that the loaded rows can fire.
    pub triggers: Vec<String>,
    /// Messages for the user about what was not copied or needs checking.
    pub notes: Vec<String>,
}

/// The fate of the rows that one table has in the file.
#[derive(Serialize)]
pub struct LoadedTable {
    name: String,
    added: u64,
    equal: u64,
    /// Number of rows that `--conflicts` has skipped, or with which it has replaced a row of the same key.
    different: u64,
}

impl LoadOutput {
    /// Enters a table with `rows` rows in the file. They count as added until they are noted otherwise.
    pub fn note_rows(&mut self, table: &str, rows: u64) {
        self.rows += rows;
        self.by_table.push(LoadedTable { name: table.into(), added: rows, equal: 0, different: 0 });
    }

    fn not_added(&mut self, table: &str, rows: u64) -> Option<&mut LoadedTable> {
        let found = self.by_table.iter_mut().find(|loaded| loaded.name == table)?;
        found.added = found.added.saturating_sub(rows);
        Some(found)
    }

    pub fn note_equal(&mut self, table: &str, rows: u64) {
        self.skipped += rows;
        if let Some(loaded) = self.not_added(table, rows) {
            loaded.equal += rows;
        }
    }

    pub fn note_different(&mut self, table: &str, rows: u64, is_replaced: bool) {
        self.skipped += if is_replaced { 0 } else { rows };
        if let Some(loaded) = self.not_added(table, rows) {
            loaded.different += rows;
        }
    }

    /// Finds the triggers among the database's `objects` that the inserted rows can fire, directly or through
    /// another trigger.
    pub fn note_triggers(&mut self, objects: &[SchemaObject]) {
        let is_filled = |name: &str| {
            self.by_table
                .iter()
                .any(|table| table.added + table.different > 0 && key(&table.name) == key(name))
        };
        let is_for_insert = |trigger: &SchemaObject| {
            let mut after_name = tokens(&trigger.sql).into_iter().skip(3);
            after_name
                .find(|token| ["insert", "update", "delete"].contains(&&**token))
                .is_some_and(|event| event == "insert")
        };
        let triggers = objects.iter().filter(|object| object.kind == "trigger");
        let (mut pending, mut others): (Vec<_>, Vec<_>) =
            triggers.partition(|trigger| is_filled(&trigger.table) && is_for_insert(trigger));
        let mut names = Vec::new();
        while let Some(trigger) = pending.pop() {
            names.push(trigger.name.clone());
            let body = Vec::from_iter(tokens(&trigger.sql).into_iter().skip_while(|token| token != "begin"));
            pending.extend(others.extract_if(.., |other| body.contains(&key(&other.table))));
        }
        names.sort();
        self.triggers = names;
    }

    pub fn print(&self) {
        let LoadOutput { database, file, tables, rows, skipped, by_table, triggers, notes } = self;
        println!(
            "{file} was loaded into {database}: {} in {}",
            counted(*rows, "row"),
            counted(*tables, "table")
        );
        if *skipped > 0 {
            println!("Not added because of an equal row or a conflict: {}", counted(*skipped, "row"));
            println!("Added: {}", counted(rows.saturating_sub(*skipped), "row"));
        }
        if !by_table.is_empty() {
            let head = ["TABLE", "ADDED", "EQUAL", "DIFFERENT"].map(str::to_owned).to_vec();
            let line = |LoadedTable { name, added, equal, different }: &LoadedTable| {
                vec![printable(name), added.to_string(), equal.to_string(), different.to_string()]
            };
            print!("{}", aligned([head].into_iter().chain(by_table.iter().map(line))));
        }
        if !triggers.is_empty() {
            println!("The loaded rows can fire these triggers: {}", printable(&triggers.join(", ")));
        }
        for note in notes {
            eprintln!("{note}");
        }
    }
}

/// Returns for each row of the file's `table` whether a row of the database has its primary key. The result
/// is empty for a table without a primary key.
pub async fn taken_keys(
    reader: &mut Transaction,
    source: &SourceFile,
    table: &SourceTable,
) -> Result<Vec<bool>, SqlWorkError> {
    let sql = "SELECT name FROM pragma_table_info(?) WHERE pk";
    let names = all(&source.db, sql, [&table.name], |row| row.get(0)).map_err(unreadable)?;
    if names.is_empty() || table.is_virtual() {
        return Ok(Vec::new());
    }
    compare::presence(reader, source, &table.with_columns(&names)).await
}
