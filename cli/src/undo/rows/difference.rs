//! Lists the tables and the keys of the rows in which two states of a database may differ.

use std::collections::BTreeMap;

use anyhow::Result;
use rusqlite::Connection;

use super::catalog::Catalog;
use super::table::Table;
use crate::undo::pages::{Pages, TreeChange, TreeIndex};
use crate::undo::value::StoredRow;

/// Two states, each with an open transaction, and the result of advancing `trees` from one to the other.
pub struct StateDifference<'a> {
    pub old: &'a dyn Pages,
    pub new: &'a dyn Pages,
    pub old_db: &'a Connection,
    pub new_db: &'a Connection,
    /// The schema of the new state.
    pub catalog: &'a Catalog,
    pub trees: &'a TreeIndex,
    pub changes: &'a BTreeMap<String, TreeChange>,
}

impl StateDifference<'_> {
    /// Returns the number of changed pages of each table that may have changed. Shadow tables count for their
    /// virtual table.
    pub fn changed_tables(&self) -> BTreeMap<&str, usize> {
        let mut tables = BTreeMap::new();
        for (name, change) in self.changes {
            *tables.entry(self.catalog.owner(name)).or_default() += change.page_count();
        }
        tables
    }

    /// Calls `visit` with the key of each row of `table` that may have changed. A key may be repeated. The
    /// table must have the same definition in both states.
    pub fn each_key(&self, table: &Table, mut visit: impl FnMut(StoredRow) -> Result<()>) -> Result<()> {
        let Some(tree) = &table.row_tree else {
            table.each_row(self.old_db, |row| visit(table.key_of(&row)))?;
            return table.each_row(self.new_db, |row| visit(table.key_of(&row)));
        };
        let Some(change) = self.changes.get(tree) else { return Ok(()) };
        self.trees.each_changed_row(self.old, self.new, change, |cell| visit(table.key_in(cell)?))
    }
}
