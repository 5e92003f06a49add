//! Checks each commit after a mistake for changes that conflict with the undo.
//!
//! Comparing only the newest state with the state after the mistake would miss conflicts. For example, the
//! mistake sets `active = 0` in row 9. Later, the application deletes row 9, and inserts a new inactive row,
//! which reuses the id 9. The newest state looks as the mistake has left it, but the undo would activate the
//! wrong row. In the same way, a row that an earlier undo has restored and the application has deleted again
//! would be restored twice. So every commit is checked, and a row keeps the first obstacle that it meets.
//!
//! Only an undo can take an obstacle away, by returning the row to the state that the mistake has left. If an
//! ordinary commit makes the row look like that, as in the example, the obstacle becomes *final*.
//!
//! Conflicts with constraints and foreign keys are found later, when the undo is tried.

use std::cell::Cell;

use anyhow::Result;

use super::catalog::Catalog;
use super::difference::StateDifference;
use super::identity::{has_new_rows, may_be_replaced};
use super::later_work::{LaterEffect, changes_most_rows};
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
        Action::Update if change.is_strict && table.content(now) != table.content(&change.after) => {
            obstacle("changed it", table.content(now) == table.content(&change.before))
        }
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
        self.revision += u64::from(step.changes_schema);
        for table in &mut self.tables {
            let former =
                if step.changes_schema { table.follow_schema(step, difference, &cause)? } else { None };
            let Some(current) = &table.current else { continue };
            let name = &table.original.name;
            let has_new_columns =
                former.as_ref().is_some_and(|former| former.columns.len() < current.columns.len());
            if has_new_columns && table.has_rows_to(Action::Insert) {
                self.later_work.add(step, name, LaterEffect::AddsColumn);
            }
            let Some(pages) = changed.get(&*key(name)) else { continue };
            let check = RowCheck {
                ledger: &self.ledger,
                table,
                current,
                former: if step.changes_schema { former.as_ref() } else { Some(current) },
                step,
                difference,
                cause: &cause,
                has_new_rows: Cell::new(None),
                has_edited: Cell::new(false),
            };
            check.all_rows(*pages)?;
            if check.has_edited.get() {
                self.later_work.add(step, name, LaterEffect::ChangesAffectedRows);
                self.revision += 1;
                table.is_edited = true;
            } else if table.is_changed()
                && !step.is_undo
                && let Some(former) = check.former
                && !(current.is_keyless && step.changes_schema)
                && changes_most_rows(difference, former, current)?
            {
                self.later_work.add(step, name, LaterEffect::ChangesMostRows);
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
    /// Returns the definition before the step.
    fn follow_schema(
        &mut self,
        step: &Step,
        difference: &StateDifference,
        cause: &str,
    ) -> Result<Option<Table>> {
        let catalog: &Catalog = difference.catalog;
        let object = catalog.table(&self.original.name);
        if object.is_some() && std::mem::take(&mut self.is_missing) && step.is_undo {
            self.obstacle = None;
        }
        let former = self.current.take();
        if self.obstacle.is_some() {
            return Ok(former);
        }
        if let Some(object) = object.filter(|object| catalog.role(object) == self.original.role) {
            let mut table = Table::read(difference.new_db, catalog, object)?;
            if self.original.is_keyless && table.has_rowid {
                table.ignore_key()?;
            }
            // Of a table that the undo does not change, the ledger has only keys.
            let needs_only_key = !self.is_changed() && !table.is_keyless && step.schema_changes < 2;
            if needs_only_key && table.key_names().eq(self.original.key_names()) {
                self.original = table.clone();
            }
            self.current = Some(table).filter(|table| table.extends(&self.original));
        }
        let (deed, is_reverted) = match (object, &self.current) {
            (None, _) if self.is_dropped => return Ok(former),
            (Some(object), _) if self.is_dropped => {
                ("created a table of this name", object.sql == self.original.sql)
            }
            (Some(_), Some(_)) if former.is_none() && step.is_undo => return Ok(former),
            (Some(_), Some(_)) if former.is_some() && !may_be_replaced(step, difference, &self.original)? => {
                return Ok(former);
            }
            (Some(_), Some(_)) => ("probably replaced it, or a column, with another of the same name", false),
            (Some(_), None) => ("changed its key, or removed or changed a column", false),
            (None, _) if !self.is_changed() => return Ok(former),
            (None, _) => ("dropped or renamed it", false),
        };
        self.is_missing = object.is_none();
        self.obstacle = Some(Obstacle { text: format!("{cause} has {deed}"), is_reverted });
        Ok(former)
    }
}

/// Checks the rows of one table after one step.
struct RowCheck<'a> {
    ledger: &'a Ledger,
    table: &'a AffectedTable,
    /// The definitions after and before the step. `former` is `None` if the step has created the table.
    current: &'a Table,
    former: Option<&'a Table>,
    step: &'a Step,
    difference: &'a StateDifference<'a>,
    cause: &'a str,
    /// Whether the step has added rows to the table, once that is known.
    has_new_rows: Cell<Option<bool>>,
    /// Whether the step has changed a row that the undo updates, without a conflict.
    has_edited: Cell<bool>,
}

impl RowCheck<'_> {
    /// Checks all rows that may have changed. `pages` is the number of changed pages.
    fn all_rows(&self, pages: usize) -> Result<()> {
        let RowCheck { ledger, table, current, step, difference, .. } = self;
        // An undo never renumbers rows.
        if current.is_keyless && step.changes_schema && (!step.is_undo || table.is_dropped) {
            let old_db = self.former.map(|_| difference.old_db);
            ledger.renumber(table.number, &table.original, old_db, difference.new_db, self.cause)
        } else if current.is_keyless && self.former.is_some() {
            difference.each_key(current, |key| self.keyless_row(&key))
        } else if step.changes_schema
            || current.row_tree.is_none()
            || pages as u64 >= table.counts.iter().sum()
        {
            // Looking at every row of the mistake is cheaper here than finding the changed rows.
            ledger.each(table.number, &Action::ALL, |change| self.row(&change))
        } else {
            difference.each_key(current, |key| self.key(&key))
        }
    }

    fn key(&self, key: &[StoredValue]) -> Result<()> {
        match self.ledger.find(self.table.number, key)? {
            Some(change) => self.row(&change),
            None => Ok(()),
        }
    }

    fn row(&self, change: &RowChange) -> Result<()> {
        if change.is_final || change.key.is_empty() {
            return Ok(());
        }
        let original = &self.table.original;
        let now = original.find(self.difference.new_db, &change.key)?;
        match (&change.obstacle, judge(original, change, now.as_deref(), self.cause)) {
            (Some(_), Some(_)) => Ok(()),
            (Some(_), None) if !self.step.is_undo => self.ledger.set_final(change.id),
            (Some(_), None) => {
                if change.action == Action::Update && now.as_ref() != Some(&change.after) {
                    self.has_edited.set(true);
                }
                self.ledger.clear_obstacle(change.id)
            }
            (None, Some(mut obstacle)) => {
                if change.action == Action::Delete
                    && now.is_none()
                    && (change.is_strict || self.adds_rows()?)
                {
                    obstacle.text = format!("{} has deleted it, or changed its key", self.cause);
                    obstacle.is_reverted = change.is_strict || self.step.is_undo;
                    self.ledger.set_strict(change.id)?;
                }
                self.ledger.set_obstacle(change.id, &obstacle)
            }
            (None, None) if self.changes_referenced_value(change)? => {
                self.refuse(change, "changed the value by which restored rows would refer to it")
            }
            (None, None) if !self.is_edited(change)? => Ok(()),
            (None, None) if change.action == Action::Update && !change.is_strict => {
                self.has_edited.set(true);
                Ok(())
            }
            // The step has changed a column that was added after the mistake.
            (None, None) => self.refuse(change, "changed it"),
        }
    }

    /// Records a final obstacle.
    fn refuse(&self, change: &RowChange, deed: &str) -> Result<()> {
        let text = format!("{} has {deed}", self.cause);
        self.ledger.set_obstacle(change.id, &Obstacle { text, is_reverted: false })?;
        self.ledger.set_final(change.id)
    }

    fn changes_referenced_value(&self, change: &RowChange) -> Result<bool> {
        let columns = &self.table.referenced_columns;
        let Some(former) = self.former.filter(|_| change.action == Action::Keep && !columns.is_empty())
        else {
            return Ok(false);
        };
        let old = former.find(self.difference.old_db, &change.key)?.unwrap_or_default();
        let new = self.current.find(self.difference.new_db, &change.key)?.unwrap_or_default();
        let positions = |name: &String| former.position(name).zip(self.current.position(name));
        Ok(columns.iter().filter_map(positions).any(|(before, after)| old.get(before) != new.get(after)))
    }

    fn adds_rows(&self) -> Result<bool> {
        if self.has_new_rows.get().is_none() {
            self.has_new_rows
                .set(Some(self.former.is_none() || has_new_rows(self.difference, &self.table.original)?));
        }
        Ok(self.has_new_rows.get() == Some(true))
    }

    /// Returns whether the step has changed a row that the undo deletes or updates.
    fn is_edited(&self, change: &RowChange) -> Result<bool> {
        let (Action::Delete | Action::Update, Some(former)) = (change.action, self.former) else {
            return Ok(false);
        };
        let StateDifference { old_db, new_db, .. } = self.difference;
        let has_same_columns = self.current.columns.starts_with(&former.columns);
        let table = if has_same_columns { former } else { &self.table.original };
        let [old, new] = [table.find(old_db, &change.key)?, table.find(new_db, &change.key)?];
        Ok(old.as_ref().map(|row| table.content(row)) != new.as_ref().map(|row| table.content(row)))
    }

    fn keyless_row(&self, rowid: &[StoredValue]) -> Result<()> {
        self.key(rowid)?;
        if !self.table.has_rows_to(Action::Insert) {
            return Ok(());
        }
        let AffectedTable { number, original, .. } = self.table;
        let hash_in =
            |db| -> Result<_> { Ok(original.find(db, rowid)?.map(|row| hash_of(original.content(&row)))) };
        let [old, new] = [hash_in(self.difference.old_db)?, hash_in(self.difference.new_db)?];
        if let Some(hash) = old.filter(|_| old != new && self.step.is_undo) {
            self.ledger.forget_equal_row(*number, hash, &rowid[0])?;
        }
        if let Some(hash) = new.filter(|_| old != new) {
            self.ledger.note_equal_row(*number, hash, &rowid[0], self.cause)?;
        }
        Ok(())
    }
}
