//! Stores the rows that a mistake has changed, and what later commits have done to them.
//!
//! A mistake can change millions of rows, so they are kept in a temporary SQLite database. SQLite unlinks its
//! file as soon as it has created it.

use anyhow::{Context, Result};
use rusqlite::{Connection, OptionalExtension, Params, params};

use crate::import::fingerprint::row_hash;
use crate::undo::value::{StoredRow, StoredValue, decode, encode};

/// `tab` numbers the table, and `key` is the row's current key. The row of a keyless table has a `hash` of
/// its content, and no `key` if the mistake has deleted it. `twin` is then the rowid of an equal row that a
/// later commit has added. The table `detour` has each [`Detour`] of the last attempt to revert the rows.
const SCHEMA: &str = "PRAGMA journal_mode = OFF; PRAGMA cache_size = -16000; BEGIN;
    CREATE TABLE change (
        id INTEGER PRIMARY KEY, tab, action, key, hash, obstacle, is_reverted, is_final, is_strict, twin,
        before, after);
    CREATE INDEX by_action ON change (tab, action);
    CREATE INDEX by_key ON change (tab, key);
    CREATE INDEX deleted_by_hash ON change (tab, hash) WHERE key IS NULL AND obstacle IS NULL;
    CREATE INDEX by_twin ON change (tab, twin) WHERE twin IS NOT NULL;
    CREATE TABLE detour (id INTEGER PRIMARY KEY, tab, row, is_displaced)";

const SELECT: &str =
    "SELECT id, action, key, before, after, obstacle, is_reverted, is_final, is_strict FROM change";

/// The thing that the undo does with a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Delete,
    Update,
    Insert,
    /// The row stays as it is, but restored rows refer to it. If a later commit deleted the row and another
    /// one reused its key, the restored rows would belong to the wrong parent.
    Keep,
}

impl Action {
    /// The actions that change a row, in the order in which they are carried out.
    pub const CHANGES: [Action; 3] = [Action::Delete, Action::Update, Action::Insert];
    pub const ALL: [Action; 4] = [Action::Delete, Action::Update, Action::Insert, Action::Keep];

    /// Returns the action that turns the row `after` back into `before`. One of the two must exist.
    pub fn reverting(before: Option<&StoredRow>, after: Option<&StoredRow>) -> Action {
        match (before, after) {
            (None, _) => Action::Delete,
            (_, None) => Action::Insert,
            _ => Action::Update,
        }
    }
}

/// The reason why the undo cannot change a row or a table.
#[derive(Clone)]
pub struct Obstacle {
    /// A sentence about the row or table, such as "commit 12 has deleted it".
    pub text: String,
    /// Whether a later commit has already done what the undo would do.
    pub is_reverted: bool,
}

/// One row of the ledger.
pub struct RowChange {
    pub id: i64,
    pub action: Action,
    /// Empty for a deleted row of a keyless table.
    pub key: StoredRow,
    /// The row before and after the mistake. Empty if the row did not exist, or if it is kept.
    pub before: StoredRow,
    pub after: StoredRow,
    pub obstacle: Option<Obstacle>,
    /// Whether the obstacle stays, whatever later commits do.
    pub is_final: bool,
    /// Whether the row may be another row of the table under a new key. Any later change of such a row is a
    /// conflict, because the undo would apply that change to the wrong row, or lose it.
    pub is_strict: bool,
}

/// A row that the undo inserts after the others: one that it could not update in place, because another row
/// still had one of its unique values, or one whose rowid is taken.
pub struct Detour {
    /// The id of the [`RowChange`].
    pub id: i64,
    /// The values to insert. For an updated row, they follow the newest definition of the table.
    pub row: StoredRow,
    /// Whether another row has the rowid.
    pub is_displaced: bool,
}

impl RowChange {
    /// Returns the obstacle if it is a conflict. A row that the undo would delete may be gone already.
    pub fn conflict(&self) -> Option<&Obstacle> {
        let may_be_gone = self.action == Action::Delete && !self.is_strict;
        self.obstacle.as_ref().filter(|obstacle| !(obstacle.is_reverted && may_be_gone))
    }

    /// Returns the positions of the columns that the mistake has updated.
    pub fn changed_columns(&self) -> impl Iterator<Item = usize> {
        (0..self.after.len().min(self.before.len()))
            .filter(|column| self.before[*column] != self.after[*column])
    }

    /// Gives an updated `row` its former values in the columns that the mistake has changed.
    pub fn revert(&self, row: &mut [StoredValue]) {
        for column in self.changed_columns() {
            // Only the rowid can differ here, after a REPLACE or a VACUUM. It then stays.
            if row[column] == self.after[column] {
                row[column] = self.before[column].clone();
            }
        }
    }
}

/// Returns a hash of the content of a row.
pub fn hash_of(content: &[StoredValue]) -> [u8; 16] {
    row_hash(&Vec::from_iter(content.iter().map(StoredValue::borrowed))).to_le_bytes()
}

/// The temporary database. Its tables are described at [`SCHEMA`].
pub struct Ledger {
    pub(super) db: Connection,
}

impl Ledger {
    pub fn new() -> Result<Ledger> {
        let db = Connection::open("")?;
        db.execute_batch(SCHEMA)?;
        Ok(Ledger { db })
    }

    pub fn add(
        &self,
        table: u32,
        action: Action,
        key: &[StoredValue],
        hash: Option<[u8; 16]>,
        [before, after]: [&[StoredValue]; 2],
    ) -> Result<i64> {
        let sql = "INSERT INTO change (tab, action, key, hash, before, after) VALUES (?, ?, ?, ?, ?, ?)";
        let values = params![table, action as u8, encode(key), hash, encode(before), encode(after)];
        Ok(self.db.prepare_cached(sql)?.insert(values)?)
    }

    pub fn remove(&self, id: i64) -> Result<()> {
        self.run("DELETE FROM change WHERE id = ?", [id])
    }

    pub(super) fn run(&self, sql: &str, values: impl Params) -> Result<()> {
        self.db.prepare_cached(sql)?.execute(values)?;
        Ok(())
    }

    fn first(&self, condition: &str, values: impl Params) -> Result<Option<RowChange>> {
        let mut statement = self.db.prepare_cached(&format!("{SELECT} WHERE {condition} LIMIT 1"))?;
        let mut rows = statement.query(values)?;
        let Some(row) = rows.next()? else { return Ok(None) };
        let values = |column| decode(row.get_ref(column)?.as_blob_or_null()?.unwrap_or_default());
        let flag = |column| row.get::<_, Option<bool>>(column).map(|flag| flag == Some(true));
        let is_reverted = flag(6)?;
        Ok(Some(RowChange {
            id: row.get(0)?,
            action: Action::ALL[usize::from(row.get::<_, u8>(1)?)],
            key: values(2)?,
            before: values(3)?,
            after: values(4)?,
            obstacle: row.get::<_, Option<String>>(5)?.map(|text| Obstacle { text, is_reverted }),
            is_final: flag(7)?,
            is_strict: flag(8)?,
        }))
    }

    pub fn get(&self, id: i64) -> Result<RowChange> {
        self.first("id = ?", [id])?.context("a temporary file is damaged")
    }

    /// Returns the row with this key, unless it has a final obstacle.
    pub fn find(&self, table: u32, key: &[StoredValue]) -> Result<Option<RowChange>> {
        self.first("tab = ? AND key = ? AND is_final IS NULL", params![table, encode(key)])
    }

    /// Returns a deleted row of a keyless table that has this hash and no obstacle.
    pub fn find_deleted(&self, table: u32, hash: [u8; 16]) -> Result<Option<RowChange>> {
        self.first("tab = ? AND hash = ? AND key IS NULL AND obstacle IS NULL", params![table, hash])
    }

    /// Returns the row of a table with this action that follows the row `previous`. The first follows 0.
    pub fn next(&self, table: u32, action: Action, previous: i64) -> Result<Option<RowChange>> {
        self.first("tab = ? AND action = ? AND id > ? ORDER BY id", params![table, action as u8, previous])
    }

    /// Calls `visit` with each row of a table that has one of `actions`. `visit` may change the ledger.
    pub fn each(
        &self,
        table: u32,
        actions: &[Action],
        mut visit: impl FnMut(RowChange) -> Result<()>,
    ) -> Result<()> {
        for action in actions {
            let mut previous = 0;
            while let Some(change) = self.next(table, *action, previous)? {
                previous = change.id;
                visit(change)?;
            }
        }
        Ok(())
    }

    pub fn count(&self, table: u32, action: Action) -> Result<u64> {
        let sql = "SELECT count(*) FROM change WHERE tab = ? AND action = ?";
        Ok(self.db.query_row(sql, params![table, action as u8], |row| row.get(0)).map(i64::unsigned_abs)?)
    }

    pub fn set_obstacle(&self, id: i64, Obstacle { text, is_reverted }: &Obstacle) -> Result<()> {
        let sql = "UPDATE change SET obstacle = ?, is_reverted = ? WHERE id = ?";
        self.run(sql, params![text, is_reverted, id])
    }

    pub fn clear_obstacle(&self, id: i64) -> Result<()> {
        self.run("UPDATE change SET obstacle = NULL, is_reverted = NULL WHERE id = ?", [id])
    }

    pub fn set_final(&self, id: i64) -> Result<()> {
        self.run("UPDATE change SET is_final = 1 WHERE id = ?", [id])
    }

    pub fn set_strict(&self, id: i64) -> Result<()> {
        self.run("UPDATE change SET is_strict = 1 WHERE id = ?", [id])
    }

    /// Returns whether any row has an obstacle that [`RowChange::conflict`] counts as a conflict.
    pub fn has_conflict(&self) -> Result<bool> {
        let sql = "SELECT 1 FROM change WHERE obstacle IS NOT NULL \
            AND NOT (is_reverted AND action = ? AND is_strict IS NULL)";
        Ok(self.db.prepare(sql)?.exists([Action::Delete as u8])?)
    }

    /// Returns whether later commits have reverted every row that the mistake has changed.
    pub fn is_all_reverted(&self) -> Result<bool> {
        let sql = "SELECT 1 FROM change WHERE action <> ? AND is_reverted IS NOT 1";
        Ok(!self.db.prepare(sql)?.exists([Action::Keep as u8])?)
    }

    pub fn forget_detours(&self) -> Result<()> {
        self.run("DELETE FROM detour", [])
    }

    pub fn set_detour(&self, table: u32, Detour { id, row, is_displaced }: &Detour) -> Result<()> {
        self.run("REPLACE INTO detour VALUES (?, ?, ?, ?)", params![id, table, encode(row), is_displaced])
    }

    pub fn has_detour(&self, id: i64) -> Result<bool> {
        Ok(self.db.prepare_cached("SELECT 1 FROM detour WHERE id = ?")?.exists([id])?)
    }

    pub fn has_displaced_rows(&self, table: u32) -> Result<bool> {
        Ok(self.db.prepare("SELECT 1 FROM detour WHERE tab = ? AND is_displaced")?.exists([table])?)
    }

    /// Calls `visit` with each detour of a table that has this value of [`Detour::is_displaced`]. `visit` may
    /// change the ledger.
    pub fn each_detour(
        &self,
        table: u32,
        is_displaced: bool,
        mut visit: impl FnMut(RowChange, Detour) -> Result<()>,
    ) -> Result<()> {
        let sql = "SELECT id, row FROM detour WHERE tab = ? AND is_displaced = ? AND id > ? ORDER BY id";
        let mut previous = 0;
        loop {
            let values = params![table, is_displaced, previous];
            let next = self.db.prepare_cached(sql)?.query_row(values, |row| row.try_into()).optional()?;
            let Some((id, row)): Option<(i64, Vec<u8>)> = next else { return Ok(()) };
            previous = id;
            visit(self.get(id)?, Detour { id, row: decode(&row)?, is_displaced })?;
        }
    }
}
