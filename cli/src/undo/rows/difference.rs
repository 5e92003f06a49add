//! Lists the tables and the keys of the rows in which two states of a database may differ.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::Result;
use rusqlite::Connection;

use super::catalog::Catalog;
use super::table::Table;
use crate::import::schema::{SchemaObject, key};
use crate::undo::pages::{Layer, PageConnection, Pages, TreeChange, TreeIndex};
use crate::undo::value::StoredRow;

/// A state before or after a mistake, which stays readable while the replay goes on.
#[derive(Clone)]
pub struct KeptState {
    pub pages: Rc<Layer>,
    pub catalog: Rc<Catalog>,
}

/// A state with a connection to it.
pub struct OpenState {
    pub pages: Rc<dyn Pages>,
    pub catalog: Rc<Catalog>,
    pub db: PageConnection,
}

impl OpenState {
    /// Opens a state that must not change while it is open.
    pub fn read(pages: Rc<dyn Pages>) -> Result<OpenState> {
        let db = PageConnection::reader(pages.clone())?;
        db.execute_batch("BEGIN")?;
        Ok(OpenState { pages, catalog: Rc::new(Catalog::read(&db)?), db })
    }
}

impl KeptState {
    pub fn open(&self) -> Result<OpenState> {
        let db = PageConnection::reader(self.pages.clone())?;
        db.execute_batch("BEGIN")?;
        Ok(OpenState { pages: self.pages.clone(), catalog: self.catalog.clone(), db })
    }

    /// Calls `inspect` with the difference between this state and a `later` one, as far as it concerns
    /// `tables`.
    pub fn compare<T>(
        &self,
        later: &OpenState,
        tables: &[&SchemaObject],
        inspect: impl FnOnce(&StateDifference) -> Result<T>,
    ) -> Result<T> {
        let roots = |catalog: &Catalog| {
            let mut roots = catalog.roots.clone();
            roots.retain(|name, _| tables.iter().any(|table| key(&table.name) == catalog.owner(name)));
            roots
        };
        let (old, new) = (&*self.pages, &*later.pages);
        let mut trees = TreeIndex::default();
        trees.advance(old, old, &[], &roots(&self.catalog))?;
        let changes = &trees.advance(old, new, &old.own_pages(), &roots(&later.catalog))?;
        let (old_db, new_db) = (&self.open()?.db, &later.db);
        inspect(&StateDifference {
            old,
            new,
            old_db,
            new_db,
            catalog: &later.catalog,
            trees: &trees,
            changes,
        })
    }

    /// Returns whether `table` has the same definition in a `later` state, and stores the same rows there.
    pub fn has_same(&self, table: &SchemaObject, later: &OpenState) -> Result<bool> {
        if !self.catalog.has_statement(&table.sql) || !later.catalog.has_statement(&table.sql) {
            return Ok(false);
        }
        self.compare(later, &[table], |difference| Ok(!difference.changes_storage_of(table)?))
    }
}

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

    /// Returns whether the two states differ in a row of `table`, or of one of its shadow tables.
    pub fn changes_storage_of(&self, table: &SchemaObject) -> Result<bool> {
        let own = (!table.is_virtual).then_some(table);
        let mut differs = false;
        for object in self.catalog.shadow_tables(&table.name).chain(own) {
            let table = Table::read(self.new_db, self.catalog, object)?;
            self.each_key(&table, |key| {
                differs = differs || table.find(self.old_db, &key)? != table.find(self.new_db, &key)?;
                Ok(())
            })?;
            if differs {
                break;
            }
        }
        Ok(differs)
    }
}
