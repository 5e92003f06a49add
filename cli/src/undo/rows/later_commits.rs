//! Checks each commit after a mistake for changes that conflict with the undo.
//!
//! Comparing only the newest state with the state after the mistake would miss conflicts. For example, the
//! mistake sets `active = 0` in row 9. Later, the application deletes row 9, and inserts a new inactive row,
//! which reuses the id 9. The newest state looks as the mistake has left it, but the undo would activate the
//! wrong row. In the same way, a row that an earlier undo has restored and the application has deleted again
//! would be restored twice. So every commit is checked, and a row keeps the first obstacle that it meets.
//!
//! Conflicts with constraints and foreign keys are found later, when the undo is tried.

use anyhow::Result;

use super::catalog::Catalog;
use super::difference::StateDifference;
use super::ledger::{Action, Ledger, Obstacle, RowChange, hash_of};
use super::mistake::{AffectedTable, Mistake};
use super::table::Table;
use crate::backup::time::utc;
use crate::import::schema::key;
use crate::undo::pages::{Step, StepKind};
use crate::undo::value::StoredValue;

/// Returns the obstacle for `change` if its key now belongs to the row `now`, or to no row. `table` is the
/// original definition. `cause` names the step that has led to this state.
pub fn judge(
    table: &Table,
    change: &RowChange,
    now: Option<&[StoredValue]>,
    cause: &str,
) -> Option<Obstacle> {
    let obstacle =
        |deed: &str, is_reverted| Some(Obstacle { text: format!("{cause} has {deed}"), is_reverted });
    let Some(now) = now else {
        return match change.action {
            Action::Insert => None,
            Action::Keep => obstacle("deleted it, but restored rows would refer to it", false),
            Action::Update | Action::Delete => obstacle("deleted it", change.action == Action::Delete),
        };
    };
    match change.action {
        Action::Keep => None,
        Action::Insert if table.content(now) == table.content(&change.before) => {
            obstacle("inserted it again", true)
        }
        Action::Insert => obstacle("given its key to another row", false),
        Action::Delete if table.content(now) == table.content(&change.after) => None,
        Action::Delete => obstacle("changed it", false),
        Action::Update => {
            let columns = || change.changed_columns().filter(|column| !(table.has_rowid && *column == 0));
            let Some(column) = columns().find(|column| now[*column] != change.after[*column]) else {
                // If the mistake has changed only the rowid, that alone shows an earlier undo.
                let is_reverted = columns().next().is_none() && now[0] == change.before[0];
                return if is_reverted { obstacle("changed it back", true) } else { None };
            };
            // A counter that the mistake has lowered may be back at its old value for another reason. So the
            // text has all three values, from which the operator can work out the right one.
            let [before, after, now_shown] =
                [&change.before[..], &change.after, now].map(|row| row[column].shown());
            let name = &table.columns[column];
            let deed = format!(
                "set {name} to {now_shown}, after the mistake had changed it from {before} to {after}"
            );
            obstacle(&deed, columns().all(|column| now[column] == change.before[column]))
        }
    }
}

impl Mistake {
    /// Records the obstacles that `step`, a step after the mistake, has created.
    pub fn check_later_step(&mut self, step: &Step, difference: &StateDifference) -> Result<()> {
        let changed = difference.changed_tables();
        let cause = match step.kind {
            StepKind::Commit => format!("commit {}", step.index),
            _ => format!("a commit in the gap before {} UTC", utc(step.time_ms)),
        };
        for table in &mut self.tables {
            let has_existed = table.current.is_some();
            if step.changes_schema && table.obstacle.is_none() {
                table.follow_schema(difference, &cause)?;
            }
            let Some(pages) = changed.get(&*key(&table.original.name)) else { continue };
            let Some(current) = &table.current else { continue };
            let check = RowCheck { ledger: &self.ledger, table, current, step, difference, cause: &cause };
            if current.is_keyless && step.changes_schema {
                let old_db = has_existed.then_some(difference.old_db);
                self.ledger.renumber(table.number, &table.original, old_db, difference.new_db, &cause)?;
            } else if current.is_keyless {
                difference.each_key(current, |key| check.keyless_row(&key))?;
            } else if step.changes_schema
                || current.row_tree.is_none()
                || *pages as u64 >= table.counts.iter().sum()
            {
                // Looking at every row of the mistake is cheaper here than finding the changed rows.
                self.ledger.each(table.number, &Action::ALL, |change| check.row(&change))?;
            } else {
                difference.each_key(current, |key| check.key(&key))?;
            }
        }
        Ok(())
    }

    /// Returns whether later commits have reverted the whole mistake.
    pub fn is_undone(&self) -> Result<bool> {
        let is_restored =
            |table: &AffectedTable| table.obstacle.as_ref().is_some_and(|found| found.is_reverted);
        Ok(self.changed_tables().next().is_some()
            && self.changed_tables().all(|table| !table.is_dropped || is_restored(table))
            && self.ledger.is_all_reverted()?)
    }

    /// Returns whether a conflict has been found for any row or table.
    pub fn has_conflict(&self) -> Result<bool> {
        Ok(self.tables.iter().any(|table| table.obstacle.is_some()) || self.ledger.has_conflict()?)
    }
}

impl AffectedTable {
    /// Reads the table's definition after a change of the schema, and records an obstacle if necessary.
    fn follow_schema(&mut self, difference: &StateDifference, cause: &str) -> Result<()> {
        let catalog: &Catalog = difference.catalog;
        let object = catalog.table(&self.original.name);
        self.current = None;
        if let Some(object) = object.filter(|object| catalog.role(object) == self.original.role) {
            let mut table = Table::read(difference.new_db, catalog, object)?;
            if self.original.is_keyless && table.has_rowid {
                table.ignore_key()?;
            }
            self.current = Some(table).filter(|table| table.extends(&self.original));
        }
        let (deed, is_reverted) = match (object, &self.current) {
            _ if !self.is_changed() => return Ok(()),
            (None, _) if self.is_dropped => return Ok(()),
            (Some(object), _) if self.is_dropped => {
                ("created a table of this name", object.sql == self.original.sql)
            }
            (Some(_), Some(_)) => return Ok(()),
            (Some(_), None) => ("changed its key, or removed or changed a column", false),
            (None, _) => ("dropped or renamed it", false),
        };
        self.obstacle = Some(Obstacle { text: format!("{cause} has {deed}"), is_reverted });
        Ok(())
    }
}

/// Checks the rows of one table after one step.
struct RowCheck<'a> {
    ledger: &'a Ledger,
    table: &'a AffectedTable,
    current: &'a Table,
    step: &'a Step,
    difference: &'a StateDifference<'a>,
    cause: &'a str,
}

impl RowCheck<'_> {
    fn key(&self, key: &[StoredValue]) -> Result<()> {
        match self.ledger.find(self.table.number, key)? {
            Some(change) => self.row(&change),
            None => Ok(()),
        }
    }

    fn row(&self, change: &RowChange) -> Result<()> {
        if change.obstacle.is_some() {
            return Ok(());
        }
        let original = &self.table.original;
        let now = original.find(self.difference.new_db, &change.key)?;
        let mut obstacle = judge(original, change, now.as_deref(), self.cause);
        if obstacle.is_none()
            && change.action == Action::Delete
            && self.has_changed_added_column(&change.key)?
        {
            obstacle = Some(Obstacle { text: format!("{} has changed it", self.cause), is_reverted: false });
        }
        match obstacle {
            Some(obstacle) => self.ledger.set_obstacle(change.id, &obstacle),
            None => Ok(()),
        }
    }

    /// Returns whether the step has changed the row in a column that was added after the mistake.
    fn has_changed_added_column(&self, key: &[StoredValue]) -> Result<bool> {
        if self.step.changes_schema || self.current.columns.len() == self.table.original.columns.len() {
            return Ok(false);
        }
        Ok(self.current.find(self.difference.old_db, key)?
            != self.current.find(self.difference.new_db, key)?)
    }

    fn keyless_row(&self, rowid: &[StoredValue]) -> Result<()> {
        self.key(rowid)?;
        let original = &self.table.original;
        if self.table.counts[Action::Insert as usize] > 0
            && let Some(row) = original.find(self.difference.new_db, rowid)?
            && original.find(self.difference.old_db, rowid)?.as_ref() != Some(&row)
        {
            self.ledger.note_equal_row(self.table.number, hash_of(original.content(&row)), self.cause)?;
        }
        Ok(())
    }
}
