//! Lists the later commits whose effect on the reverted rows nobody can know.
//!
//! The history has the pages of a commit, and not its statements. So it does not show that an UPDATE has
//! written the value that a row already had. Nor does it show what a statement would have done to a row that
//! the mistake had deleted: after `UPDATE item SET price = price * 100`, the restored rows still have the old
//! unit. Such commits are no conflicts, because most of them are harmless. The plan names the likely ones, so
//! that the operator can judge.

use anyhow::Result;
use serde::Serialize;

use super::difference::StateDifference;
use super::table::Table;
use crate::backup::time::utc;
use crate::undo::pages::Step;
use crate::undo::value::values_of;

/// Maximum number of listed commits for each table and effect.
const LISTED_MAX: usize = 5;
/// Number of rows from which [`changes_most_rows`] estimates the share of changed rows.
const SAMPLE_SIZE: usize = 1000;

/// The reason for which a later commit is listed.
#[derive(Serialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum LaterEffect {
    /// It has changed other columns of rows that the undo updates.
    ChangesAffectedRows,
    /// It has updated or deleted most rows of a table that the undo changes.
    ChangesMostRows,
    /// It has added a column to a table into which the undo inserts rows.
    AddsColumn,
}

#[derive(Serialize, Clone)]
pub struct LaterCommit {
    pub index: u64,
    pub time: String,
    pub table: String,
    pub effect: LaterEffect,
}

/// The first later commits of each kind, and the number of all.
#[derive(Serialize, Clone, Default)]
pub struct LaterWork {
    pub later_commits: Vec<LaterCommit>,
    pub later_commit_count: u64,
}

impl LaterWork {
    pub(super) fn add(&mut self, step: &Step, table: &str, effect: LaterEffect) {
        self.later_commit_count += 1;
        if self.has_room_for(table, effect) {
            let Step { index, time_ms, .. } = *step;
            self.later_commits.push(LaterCommit { index, time: utc(time_ms), table: table.into(), effect });
        }
    }

    fn has_room_for(&self, table: &str, effect: LaterEffect) -> bool {
        let listed = self.later_commits.iter();
        listed.filter(|commit| commit.table == table && commit.effect == effect).count() < LISTED_MAX
    }
}

/// Returns whether a step has updated or deleted more than half of a table's rows. `former` and `current` are
/// the definitions before and after the step. The work is proportional to the size of the step.
pub(super) fn changes_most_rows(
    difference: &StateDifference,
    former: &Table,
    current: &Table,
) -> Result<bool> {
    let StateDifference { old_db, new_db, changes, .. } = difference;
    if !current.row_tree.as_ref().and_then(|tree| changes.get(tree)).is_some_and(|change| change.is_wide()) {
        return Ok(false);
    }
    let mut candidates = 0;
    difference.each_key(current, |_| {
        candidates += 1;
        Ok(())
    })?;
    let count = format!("SELECT count(*) FROM {}", former.quoted());
    let total: i64 = old_db.prepare_cached(&count)?.query_row([], |row| row.get(0))?;
    if 2 * candidates <= total {
        return Ok(false);
    }
    let mut statement = old_db.prepare_cached(&former.select_all())?;
    let mut lead = 0;
    for old in statement.query_map([], values_of)?.step_by(1 + total as usize / SAMPLE_SIZE) {
        let old = old?;
        let new = current.find(new_db, &former.key_of(&old))?;
        lead += if new.is_some_and(|new| current.content(&new).starts_with(former.content(&old))) {
            -1
        } else {
            1
        };
    }
    Ok(lead > 0)
}
