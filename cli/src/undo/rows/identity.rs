//! Notices that a row, a table or a column has taken the place of another.
//!
//! The history has only states, in which a key or a name is all that identifies something. So a changed key
//! looks like a deletion and an unrelated insertion, and a table that one commit drops and creates again
//! looks like the same table. An undo that believed this would bring back a row that was deleted on purpose
//! under its new key, or put old rows into a new table. The functions here look for signs of such changes.
//! A false alarm only leads to a conflict.

use anyhow::Result;
use rusqlite::{Connection, params};

use super::difference::StateDifference;
use super::ledger::{Action, Ledger, hash_of};
use super::table::Table;
use crate::import::schema::all;
use crate::undo::pages::Step;
use crate::undo::value::{StoredRow, values_of};

impl Ledger {
    /// Marks the rows of `table`, which has the given `number`, as strict if the mistake may have given them
    /// their key.
    ///
    /// Each inserted row is marked if the mistake has also deleted rows. An updated row is marked if it has
    /// got the values of another row, because `SET id = id - 1` looks like one deletion, one insertion, and
    /// updates of most columns in all other rows.
    pub(super) fn mark_moved_rows(&self, number: u32, table: &Table) -> Result<()> {
        let has_new_keys = self.count(number, Action::Insert)? > 0 && self.count(number, Action::Delete)? > 0;
        if has_new_keys {
            let sql = "UPDATE change SET is_strict = 1 WHERE tab = ? AND action = ?";
            self.run(sql, params![number, Action::Delete as u8])?;
        }
        if table.is_keyless || self.count(number, Action::Update)? == 0 {
            return Ok(());
        }
        self.db.execute_batch("CREATE TABLE former (hash PRIMARY KEY) WITHOUT ROWID")?;
        self.each(number, &[Action::Update, Action::Insert], |change| {
            self.run("INSERT OR IGNORE INTO former VALUES (?)", [hash_of(&table.without_key(&change.before))])
        })?;
        self.each(number, &[Action::Update], |change| {
            let [before, after] = [&change.before, &change.after].map(|row| table.without_key(row));
            // Rows often exchange a single value, such as a position in a list, while they keep their keys.
            let changed = before.iter().zip(&after).filter(|(old, new)| old != new).count();
            let mut lookup = self.db.prepare_cached("SELECT 1 FROM former WHERE hash = ?")?;
            let is_mostly_new = has_new_keys && changed > 1 && 2 * changed > after.len();
            if is_mostly_new || changed > usize::from(!has_new_keys) && lookup.exists([hash_of(&after)])? {
                self.set_strict(change.id)?;
            }
            Ok(())
        })?;
        Ok(self.db.execute_batch("DROP TABLE former")?)
    }
}

/// Returns whether `table` has a key in the new state that it did not have in the old one.
pub(super) fn has_new_rows(difference: &StateDifference, table: &Table) -> Result<bool> {
    let mut is_found = false;
    difference.each_key(table, |key| {
        is_found = is_found || table.find(difference.old_db, &key)?.is_none();
        Ok(())
    })?;
    Ok(is_found)
}

/// Returns whether `step` may have replaced `table`, or its last column, with another of the same name. Both
/// states must have all columns of `table`. The replacement of any other column changes their order.
pub(super) fn may_be_replaced(step: &Step, difference: &StateDifference, table: &Table) -> Result<bool> {
    // A replacement takes two statements.
    if step.schema_changes < 2 || step.is_undo {
        return Ok(false);
    }
    let StateDifference { old_db, new_db, changes, .. } = difference;
    // The first row is the table's position in the schema, which ALTER TABLE keeps.
    let definition = |db: &Connection| -> Result<Vec<StoredRow>> {
        let sql = "SELECT -1, rowid, NULL FROM sqlite_master \
            WHERE type = 'table' AND name = ?1 COLLATE NOCASE \
            UNION ALL SELECT cid, \"notnull\", dflt_value FROM pragma_table_info(?1) ORDER BY 1 LIMIT ?2";
        let count = 1 + table.columns.len() - usize::from(table.has_rowid);
        Ok(all(db, sql, params![table.name, count as i64], values_of)?)
    };
    if definition(old_db)? != definition(new_db)? {
        return Ok(true);
    }
    if table.row_tree.as_ref().is_none_or(|tree| changes.get(tree).is_none_or(|change| !change.is_wide())) {
        return Ok(false);
    }
    // A new table can get the position of a dropped one. It then lacks the old rows. A new column has the
    // same value in all rows.
    let mut statement = old_db.prepare(&table.select_all())?;
    let mut first_value = None;
    let mut has_lost_value = false;
    for old in statement.query_map([], values_of)? {
        let old = old?;
        let Some(mut new) = table.find(new_db, &table.key_of(&old))? else { continue };
        let value = new.pop();
        if !old.starts_with(&new) {
            continue;
        }
        has_lost_value |= old.last() != value.as_ref();
        if *first_value.get_or_insert_with(|| value.clone()) != value {
            return Ok(false);
        }
    }
    Ok(first_value.is_none() || has_lost_value)
}
