//! Recognises the rows of a keyless table by their content, across a step that may have renumbered them.
//!
//! The rows of a table without a primary key are identified by their rowids, but VACUUM may change those. A
//! VACUUM always changes the schema cookie. So for a step that changes the schema, the rowids mean nothing,
//! and equal rows are matched instead. Rows with equal content are interchangeable, and VACUUM keeps their
//! order, so the n-th copy before the step is taken to be the n-th copy after it.
//!
//! For example, the rows 4, 7 and 9 have the content x, y and x, and the mistake has updated row 9. VACUUM
//! renumbers the rows to 1, 2 and 3. Row 9 was the second x, so the undo updates row 3. If only one x is left
//! after the step, nobody can tell which one, and that is a conflict.

use anyhow::Result;
use rusqlite::{Connection, OptionalExtension, params};

use super::ledger::{Action, Ledger, Obstacle, hash_of};
use super::table::Table;
use crate::undo::value::{StoredValue, encode};

impl Ledger {
    /// Removes pairs of an insertion and a deletion with the same content, which are only a renumbered row.
    pub(super) fn cancel_equal_rows(&self, table: u32) -> Result<()> {
        let sql = "DELETE FROM change WHERE id IN (SELECT id FROM (
            SELECT id, row_number() OVER (PARTITION BY hash, action ORDER BY id) AS copy,
                min(sum(action = ?2) OVER equal, sum(action = ?3) OVER equal) AS pairs
            FROM change WHERE tab = ?1 WINDOW equal AS (PARTITION BY hash)) WHERE copy <= pairs)";
        self.db.execute(sql, params![table, Action::Insert as u8, Action::Delete as u8])?;
        Ok(())
    }

    /// Forgets the rowids of the rows that the mistake has deleted, because later rows may reuse them.
    pub(super) fn forget_deleted_rowids(&self, table: u32) -> Result<()> {
        self.db.execute(
            "UPDATE change SET key = NULL WHERE tab = ? AND action = ?",
            params![table, Action::Insert as u8],
        )?;
        Ok(())
    }

    /// Gives the rows of the table `number` their rowids in `new_db`, and records the obstacles that the step
    /// has created. `old_db` is `None` if the step has created the table. `cause` names the step.
    pub(super) fn renumber(
        &self,
        number: u32,
        table: &Table,
        old_db: Option<&Connection>,
        new_db: &Connection,
        cause: &str,
    ) -> Result<()> {
        const EXISTING: [Action; 3] = [Action::Delete, Action::Update, Action::Keep];
        self.db.execute_batch(
            "CREATE TABLE wanted (hash PRIMARY KEY) WITHOUT ROWID; CREATE TABLE found (is_new, hash, row_id)",
        )?;
        self.db.execute(
            "INSERT OR IGNORE INTO wanted SELECT hash FROM change WHERE tab = ? AND key IS NULL",
            [number],
        )?;
        if let Some(old_db) = old_db {
            self.each(number, &EXISTING, |change| {
                if let Some(row) = table.find(old_db, &change.key)? {
                    self.db
                        .prepare_cached("INSERT OR IGNORE INTO wanted VALUES (?)")?
                        .execute([hash_of(table.content(&row))])?;
                }
                Ok(())
            })?;
            self.find_wanted_rows(table, old_db, false)?;
        }
        self.find_wanted_rows(table, new_db, true)?;
        self.db.execute_batch(
            "CREATE TABLE copies AS SELECT is_new, hash, row_id,
                count(*) OVER (PARTITION BY is_new, hash) AS total,
                row_number() OVER (PARTITION BY is_new, hash ORDER BY row_id) AS copy FROM found;
             CREATE INDEX by_rowid ON copies (is_new, row_id);
             CREATE INDEX by_copy ON copies (is_new, hash, copy)",
        )?;
        self.each(number, &EXISTING, |change| {
            if change.obstacle.is_some() {
                return self.set_final(change.id);
            }
            let sql = "SELECT new.row_id FROM copies old, copies new WHERE old.is_new = 0 AND old.row_id = ? \
                AND new.is_new = 1 AND new.hash = old.hash AND new.copy = old.copy \
                AND new.total >= old.total";
            match self.db.prepare_cached(sql)?.query_row([&change.key[0]], |row| row.get(0)).optional()? {
                Some(rowid) => {
                    let key = encode(&[StoredValue::Integer(rowid)]);
                    let sql = "UPDATE change SET key = ? WHERE id = ?";
                    self.db.prepare_cached(sql)?.execute(params![key, change.id])?;
                    Ok(())
                }
                None => {
                    let text = format!("{cause} has changed or deleted it, or a row with the same values");
                    self.set_obstacle(change.id, &Obstacle { text, is_reverted: false })?;
                    self.set_final(change.id)
                }
            }
        })?;
        self.note_additional_copies(number, cause)?;
        Ok(self.db.execute_batch("DROP TABLE wanted; DROP TABLE found; DROP TABLE copies")?)
    }

    fn find_wanted_rows(&self, table: &Table, db: &Connection, is_new: bool) -> Result<()> {
        let mut insert = self.db.prepare("INSERT INTO found SELECT ?, hash, ? FROM wanted WHERE hash = ?")?;
        table.each_row(db, |row| {
            insert.execute(params![is_new, row[0], hash_of(table.content(&row))])?;
            Ok(())
        })
    }

    fn note_additional_copies(&self, number: u32, cause: &str) -> Result<()> {
        let sql = "SELECT hash, row_id FROM copies new WHERE is_new = 1 AND NOT EXISTS \
            (SELECT 1 FROM copies old WHERE old.is_new = 0 AND old.hash = new.hash AND old.copy = new.copy)";
        for copy in self.db.prepare(sql)?.query_map([], |row| row.try_into())? {
            let (hash, rowid) = copy?;
            self.note_equal_row(number, hash, &StoredValue::Integer(rowid), cause)?;
        }
        Ok(())
    }

    /// Records that a later step has added a row with this hash. If the mistake has deleted such a row, the
    /// new row may be a repair, and inserting the deleted row could duplicate it.
    pub(super) fn note_equal_row(
        &self,
        number: u32,
        hash: [u8; 16],
        rowid: &StoredValue,
        cause: &str,
    ) -> Result<()> {
        let Some(change) = self.find_deleted(number, hash)? else { return Ok(()) };
        let text = format!("{cause} has added a row with the same values");
        self.set_obstacle(change.id, &Obstacle { text, is_reverted: true })?;
        self.run("UPDATE change SET twin = ? WHERE id = ?", params![rowid, change.id])
    }

    /// Reverses [`Ledger::note_equal_row`], because an undo has removed that row.
    pub(super) fn forget_equal_row(&self, number: u32, hash: [u8; 16], rowid: &StoredValue) -> Result<()> {
        let sql = "UPDATE change SET obstacle = NULL, is_reverted = NULL, twin = NULL \
            WHERE tab = ? AND twin = ? AND hash = ?";
        self.run(sql, params![number, rowid, hash])
    }
}
