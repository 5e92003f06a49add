//! Finds the foreign key violations that an undo would cause.
//!
//! The undo runs with foreign keys off, so that their actions do not run. `PRAGMA foreign_key_check` would
//! read whole tables while the undo holds the write lock. So a [`ForeignKeyCheck`] collects only the values
//! that the undo can affect: the parent key of each row that it removes, and the child key of each row that
//! it adds. It then counts the *orphans* with these values, the child rows that have no parent.
//!
//! Many applications do not enforce foreign keys, and have orphans anyway. So orphans count as a conflict
//! only if there are more of them than before the mistake and before the undo together.

use std::collections::HashMap;

use anyhow::Result;
use rusqlite::{Connection, params_from_iter};

use super::table::Table;
use crate::import::schema::{all, key};
use crate::quoting::identifier;
use crate::undo::value::{StoredRow, encode, values_of};

/// Number of values with orphans that are compared with the earlier states together.
const BATCH_SIZE: usize = 10_000;

/// A foreign key constraint.
#[derive(Clone)]
pub struct ForeignKey {
    pub child: String,
    pub parent: String,
    pub child_columns: Vec<String>,
    /// The referenced columns. Empty if the parent table or one of these columns does not exist.
    parent_columns: Vec<ParentColumn>,
}

#[derive(Clone)]
struct ParentColumn {
    name: String,
    collation: String,
    /// Whether a value of the child must be converted to text to match, which SQL does not do by itself.
    converts_to_text: bool,
}

fn has_text_affinity(declared_type: &str) -> bool {
    let declared_type = key(declared_type);
    !declared_type.contains("int") && ["char", "clob", "text"].iter().any(|part| declared_type.contains(part))
}

impl ForeignKey {
    /// Returns the foreign keys of the table `child`.
    pub fn of(db: &Connection, child: &str) -> Result<Vec<ForeignKey>> {
        // A constraint that names no parent columns means the primary key. The key's collations are those of
        // the unique index that SQLite demands.
        let sql = "SELECT f.id, f.\"table\", c.name, c.type, p.name, p.type,
                (SELECT k.coll FROM pragma_index_list(f.\"table\") i, pragma_index_xinfo(i.name) k
                 WHERE i.\"unique\" AND NOT i.partial AND k.key AND k.cid = p.cid ORDER BY i.origin = 'c')
            FROM pragma_foreign_key_list(?1) f
            JOIN pragma_table_xinfo(?1) c ON c.name = f.\"from\" COLLATE NOCASE
            LEFT JOIN pragma_table_xinfo(f.\"table\") p
                ON ifnull(p.name = f.\"to\" COLLATE NOCASE, p.pk = f.seq + 1)
            ORDER BY f.id, f.seq";
        type ColumnPair = (u32, String, String, String, Option<String>, Option<String>, Option<String>);
        let pairs: Vec<ColumnPair> = all(db, sql, [child], |row| row.try_into())?;
        let constraint = |pairs: &[ColumnPair]| {
            let parent_column = |(_, _, _, child_type, name, parent_type, collation): &ColumnPair| {
                Some(ParentColumn {
                    name: name.clone()?,
                    collation: collation.clone().unwrap_or_else(|| "BINARY".into()),
                    converts_to_text: has_text_affinity(parent_type.as_ref()?)
                        && !has_text_affinity(child_type),
                })
            };
            ForeignKey {
                child: child.into(),
                parent: pairs[0].1.clone(),
                child_columns: pairs.iter().map(|pair| pair.2.clone()).collect(),
                parent_columns: pairs.iter().map(parent_column).collect::<Option<_>>().unwrap_or_default(),
            }
        };
        Ok(pairs.chunk_by(|one, next| one.0 == next.0).map(constraint).collect())
    }

    /// Returns all foreign keys of the database.
    pub fn all(db: &Connection) -> Result<Vec<ForeignKey>> {
        let sql = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0";
        let mut found = Vec::new();
        for child in all(db, sql, [], |row| row.get::<_, String>(0))? {
            found.extend(ForeignKey::of(db, &child)?);
        }
        Ok(found)
    }

    pub fn has_parent_key(&self) -> bool {
        !self.parent_columns.is_empty()
    }

    pub fn parent_names(&self) -> impl Iterator<Item = &str> {
        self.parent_columns.iter().map(|column| &*column.name)
    }

    /// Returns the condition for the parent row whose key is in the parameters.
    pub fn parent_condition(&self) -> String {
        Vec::from_iter(self.parent_columns.iter().map(|column| format!("{} = ?", identifier(&column.name))))
            .join(" AND ")
    }

    fn list(&self, term: impl Fn(usize) -> String, separator: &str) -> String {
        Vec::from_iter((0..self.child_columns.len()).map(term)).join(separator)
    }

    /// Returns a condition that holds if no parent row has the key that `value` gives. The unary plus makes
    /// SQLite compare with the affinity of the parent, as it does for a foreign key.
    fn lacks_parent(&self, value: impl Fn(usize) -> String) -> String {
        let is_set = self.list(|at| format!("{} IS NOT NULL", value(at)), " AND ");
        if !self.has_parent_key() {
            return is_set;
        }
        let term = |at: usize| format!("p.{} = +{}", identifier(&self.parent_columns[at].name), value(at));
        format!(
            "{is_set} AND NOT EXISTS (SELECT 1 FROM main.{} p WHERE {})",
            identifier(&self.parent),
            self.list(term, " AND ")
        )
    }

    /// Creates the temporary table `name` for values of the key. Its columns have the parent's affinities.
    fn create_value_table(&self, db: &Connection, name: &str) -> rusqlite::Result<()> {
        let (columns, from) = if self.has_parent_key() {
            let column = |at: usize| format!("{} AS k{at}", identifier(&self.parent_columns[at].name));
            (self.list(column, ", "), format!("FROM main.{}", identifier(&self.parent)))
        } else {
            (self.list(|at| format!("NULL AS k{at}"), ", "), String::new())
        };
        db.execute_batch(&format!(
            "DROP TABLE IF EXISTS temp.{name}; CREATE TEMP TABLE {name} AS SELECT {columns} {from} LIMIT 0"
        ))
    }

    /// Returns the query for the orphans whose key is in the table `values`: each key, and then their number.
    fn orphans(&self, values: &str) -> String {
        let column = |at: usize| format!("c.{}", identifier(&self.child_columns[at]));
        let compared = |at: usize| match self.parent_columns.get(at) {
            Some(parent) if parent.converts_to_text => {
                format!("+{} COLLATE {}", column(at), identifier(&parent.collation))
            }
            Some(parent) => format!("{} COLLATE {}", column(at), identifier(&parent.collation)),
            None => column(at),
        };
        format!(
            "SELECT {}, count(*) FROM main.{} c WHERE ({}) IN (SELECT * FROM temp.{values}) AND {} \
             GROUP BY {}",
            self.list(column, ", "),
            identifier(&self.child),
            self.list(compared, ", "),
            self.lacks_parent(column),
            self.list(|at| format!("{} COLLATE BINARY", column(at)), ", ")
        )
    }

    /// Returns the query for all orphans: a text for each key in the column `key`, and their number in
    /// `count`.
    pub fn all_orphans(&self) -> String {
        let column = |at: usize| format!("c.{}", identifier(&self.child_columns[at]));
        format!(
            "SELECT {} AS key, count(*) AS count FROM main.{} c WHERE {} GROUP BY 1",
            self.list(|at| format!("quote({})", column(at)), " || ',' || "),
            identifier(&self.child),
            self.lacks_parent(column)
        )
    }

    /// Returns this constraint as another state has it.
    pub fn in_state(&self, db: &Connection) -> Result<Option<ForeignKey>> {
        let is_same = |other: &ForeignKey| {
            key(&other.parent) == key(&self.parent) && other.child_columns == self.child_columns
        };
        Ok(ForeignKey::of(db, &self.child)?.into_iter().find(is_same))
    }

    /// Counts the orphans with each of `keys` in an earlier state, which has an open transaction. A state
    /// without this constraint has none.
    fn earlier_orphans(&self, db: &Connection, keys: &[Orphans]) -> Result<HashMap<Vec<u8>, u64>> {
        let mut counts = HashMap::new();
        let Some(earlier) = self.in_state(db)? else { return Ok(counts) };
        earlier.create_value_table(db, "dqlite_undo")?;
        let mut insert = db
            .prepare(&format!("INSERT INTO temp.dqlite_undo VALUES ({})", self.list(|_| "?".into(), ", ")))?;
        for orphans in keys {
            insert.execute(params_from_iter(&orphans.key))?;
        }
        for orphans in db.prepare(&earlier.orphans("dqlite_undo"))?.query_map([], Orphans::read)? {
            let Orphans { key, count } = orphans?;
            counts.insert(encode(&key), count);
        }
        Ok(counts)
    }
}

/// The child rows that have a certain key and no parent.
pub struct Orphans {
    pub key: StoredRow,
    pub count: u64,
}

impl Orphans {
    fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Orphans> {
        let mut key = values_of(row)?;
        key.pop();
        Ok(Orphans { count: row.get::<_, i64>(key.len())?.unsigned_abs(), key })
    }
}

/// The check of one foreign key, during one attempt to revert a mistake.
pub struct ForeignKeyCheck<'a> {
    db: &'a Connection,
    pub foreign_key: ForeignKey,
    /// The temporary table with the affected values.
    values: String,
}

impl<'a> ForeignKeyCheck<'a> {
    /// Prepares a check of each foreign key of `db` whose parent or child is among `tables`.
    pub fn all(db: &'a Connection, tables: &[&Table]) -> Result<Vec<ForeignKeyCheck<'a>>> {
        let is_changed = |name: &str| tables.iter().any(|table| table.name.eq_ignore_ascii_case(name));
        let mut checks = Vec::new();
        for foreign_key in ForeignKey::all(db)? {
            if is_changed(&foreign_key.child) || is_changed(&foreign_key.parent) {
                let values = format!("dqlite_undo_{}", checks.len());
                foreign_key.create_value_table(db, &values)?;
                checks.push(ForeignKeyCheck { db, foreign_key, values });
            }
        }
        Ok(checks)
    }

    /// Returns the statement that must run before a row of `table` is removed, if there is one. Its
    /// parameters are the key of the row.
    pub fn before_removal(&self, table: &Table) -> Option<String> {
        let ForeignKey { parent, parent_columns, .. } = &self.foreign_key;
        let is_parent = table.name.eq_ignore_ascii_case(parent) && self.foreign_key.has_parent_key();
        is_parent.then(|| self.collection(table, |at| identifier(&parent_columns[at].name)))
    }

    /// Works like [`ForeignKeyCheck::before_removal`], for the statement that must run after an insertion.
    pub fn after_insertion(&self, table: &Table) -> Option<String> {
        let ForeignKey { child, child_columns, .. } = &self.foreign_key;
        table
            .name
            .eq_ignore_ascii_case(child)
            .then(|| self.collection(table, |at| identifier(&child_columns[at])))
    }

    fn collection(&self, table: &Table, column: impl Fn(usize) -> String) -> String {
        let columns = self.foreign_key.list(column, ", ");
        let condition = table.condition(|number| format!("?{number}"));
        format!(
            "INSERT INTO temp.{} SELECT {columns} FROM main.{} WHERE {condition}",
            self.values,
            table.quoted()
        )
    }

    /// Returns new orphans, if the undo has created any. There may be more than those. `earlier` has the
    /// states before the mistake and before the undo.
    pub fn new_orphans(&self, earlier: [&Connection; 2]) -> Result<Vec<Orphans>> {
        let ForeignKeyCheck { db, foreign_key, values } = self;
        let lacks_parent = foreign_key.lacks_parent(|at| format!("{values}.k{at}"));
        db.execute(&format!("DELETE FROM temp.{values} WHERE NOT ({lacks_parent})"), [])?;
        // The child may have no index, so do not search it without need.
        if !db.prepare(&format!("SELECT 1 FROM temp.{values}"))?.exists([])? {
            return Ok(Vec::new());
        }
        let mut statement = db.prepare(&foreign_key.orphans(values))?;
        let mut groups = statement.query_map([], Orphans::read)?;
        loop {
            let mut batch: Vec<Orphans> = groups.by_ref().take(BATCH_SIZE).collect::<Result<_, _>>()?;
            let is_last = batch.len() < BATCH_SIZE;
            for earlier in earlier {
                let counts = if batch.is_empty() {
                    HashMap::new()
                } else {
                    foreign_key.earlier_orphans(earlier, &batch)?
                };
                for orphans in &mut batch {
                    orphans.count =
                        orphans.count.saturating_sub(counts.get(&encode(&orphans.key)).copied().unwrap_or(0));
                }
                batch.retain(|orphans| orphans.count > 0);
            }
            if is_last || !batch.is_empty() {
                return Ok(batch);
            }
        }
    }
}
