//! Joins the ledgers of several ranges of commits, so that one undo reverts them all.
//!
//! With `--index 7,9`, commit 7 fills the ledger, and commit 8 is checked against it like any later commit.
//! Commit 9 gets a ledger of its own, which is then joined with the first. If both have changed a row, the
//! joined entry leads from the row after commit 9 to the row before commit 7, but keeps what commit 8 has
//! done to other columns. So the parts are no obstacles for each other.

use anyhow::{Result, bail};

use super::ledger::{Action, Ledger, RowChange, hash_of};
use super::mistake::{AffectedTable, Mistake};
use super::table::Table;
use crate::undo::value::StoredRow;

impl Mistake {
    /// Adds `next`, a later part of the mistake. All steps before it must have been checked. `changes_schema`
    /// says that it may have renumbered rows.
    pub fn join(&mut self, next: Mistake, changes_schema: bool) -> Result<()> {
        let may_be_renumbered = |table: &&AffectedTable| {
            changes_schema && table.original.is_keyless && table.counts != only_insertions(table)
        };
        if let Some(table) = self.tables.iter().find(may_be_renumbered) {
            bail!("one of them may have renumbered the rows of {}", table.original.name);
        }
        for added in &next.tables {
            let name = &added.original.name;
            let known = self.tables.iter().position(|table| table.original.name.eq_ignore_ascii_case(name));
            if known.is_none() {
                self.tables.push(AffectedTable::new(self.tables.len() as u32, added.original.clone(), false));
            }
            let position = known.unwrap_or(self.tables.len() - 1);
            let table = &mut self.tables[position];
            if table.obstacle.is_some() {
                continue;
            }
            let has_same_key = added.original.key_names().eq(table.original.key_names());
            let has_other_columns = added.original.columns != table.original.columns;
            if !has_same_key || has_other_columns && table.is_changed() && added.is_changed() {
                bail!("the definition of {name} has changed between them");
            }
            table.referenced_columns.extend_from_slice(&added.referenced_columns);
            if added.is_changed() {
                table.original = added.original.clone();
                table.current = added.current.clone();
                table.is_dropped = added.is_dropped;
            }
            // In a table without a key, `next` may have deleted a row and given its rowid to another. The
            // deleted rows come first and lose their rowids, so that the two are not joined with each other.
            for actions in [&[Action::Insert][..], &[Action::Delete, Action::Update, Action::Keep]] {
                next.ledger.each(added.number, actions, |change| {
                    self.ledger.join_row(table.number, &table.original, change)
                })?;
                if table.original.is_keyless {
                    self.ledger.forget_deleted_rowids(table.number)?;
                }
            }
            table.count_rows(&self.ledger)?;
        }
        self.parts.extend(next.parts);
        self.dropped.extend(next.dropped);
        self.sequences.extend(next.sequences);
        Ok(())
    }
}

/// Returns the counts that `table` would have if the undo only inserted rows.
fn only_insertions(table: &AffectedTable) -> [u64; 4] {
    Action::ALL.map(|action| if action == Action::Insert { table.counts[action as usize] } else { 0 })
}

impl Ledger {
    fn join_row(&self, number: u32, table: &Table, mut next: RowChange) -> Result<()> {
        if next.action == Action::Insert {
            next.key = table.key_of(&next.before);
        }
        match self.find(number, &next.key)? {
            Some(first) if first.obstacle.is_some() => self.set_final(first.id)?,
            Some(_) if next.action == Action::Keep => return Ok(()),
            Some(first) => {
                self.remove(first.id)?;
                // A row that takes the key of a deleted row is another row.
                next.is_strict |= first.is_strict || first.action == Action::Insert;
                next.before = before_both(&first, next.before);
                next.action = match (next.before.is_empty(), next.after.is_empty()) {
                    (true, true) => return Ok(()),
                    (true, false) => Action::Delete,
                    (false, true) => Action::Insert,
                    (false, false) if next.before == next.after => Action::Keep,
                    (false, false) => Action::Update,
                };
            }
            None => {}
        }
        let row = if next.before.is_empty() { &next.after } else { &next.before };
        let hash = (table.is_keyless && !row.is_empty()).then(|| hash_of(table.content(row)));
        let id = self.add(number, next.action, &next.key, hash, [&next.before, &next.after])?;
        if next.is_strict { self.set_strict(id) } else { Ok(()) }
    }
}

/// Reverts `first` in `row`, which is the row as the next part has found it. An empty row does not exist.
fn before_both(first: &RowChange, mut row: StoredRow) -> StoredRow {
    match first.action {
        Action::Delete | Action::Insert => return first.before.clone(),
        Action::Update if !row.is_empty() => first.revert(&mut row),
        Action::Update | Action::Keep => {}
    }
    row
}
