//! Compares the states before and after a mistake, and records what an undo must do.
//!
//! The comparison sees only the result of the mistake. So it includes everything that triggers and foreign
//! key actions have done, and the undo must not run them again. The only change of the schema that can be
//! reverted is a dropped table, together with its indexes and triggers.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use anyhow::{Result, bail};
use rusqlite::{Connection, params_from_iter};

use super::catalog::{Catalog, TableRole};
use super::difference::StateDifference;
use super::foreign_keys::ForeignKey;
use super::ledger::{Action, Ledger, Obstacle, hash_of};
use super::table::Table;
use crate::import::schema::{HEADER, SEQUENCES, SchemaObject, all, key};
use crate::undo::pages::{Layer, PageConnection, TreeIndex};
use crate::undo::value::{StoredRow, StoredValue, values_of};

/// The state before or after the mistake.
pub struct StateOfMistake {
    pub pages: Rc<Layer>,
    pub catalog: Rc<Catalog>,
}

/// A table with rows in the ledger.
pub struct AffectedTable {
    /// The table's number in the ledger.
    pub number: u32,
    /// The definition before the mistake, which the rows of the ledger have.
    pub original: Table,
    /// The newest definition. `None` if the table is dropped, or no longer fits the rows of the ledger.
    pub current: Option<Table>,
    /// Whether the mistake has dropped the table.
    pub is_dropped: bool,
    /// The number of rows for each [`Action`].
    pub counts: [u64; 4],
    pub obstacle: Option<Obstacle>,
}

impl AffectedTable {
    /// Returns whether the undo changes the table, and does not just depend on some of its rows.
    pub fn is_changed(&self) -> bool {
        self.is_dropped || Action::CHANGES.iter().any(|action| self.counts[*action as usize] > 0)
    }
}

/// Everything that an undo must revert.
pub struct Mistake {
    pub before: StateOfMistake,
    pub ledger: Ledger,
    pub tables: Vec<AffectedTable>,
    /// The dropped tables with their indexes and triggers, in the order of their creation.
    pub dropped: Vec<SchemaObject>,
    /// The full-text indexes without texts of their own that the mistake has written to or dropped. The
    /// value is false if the index still has the same documents, each with the same number of words.
    pub changed_indexes: BTreeMap<String, bool>,
    /// The AUTOINCREMENT counters that the mistake has lowered or removed, with their former values.
    pub sequences: Vec<(String, i64)>,
}

impl Mistake {
    /// Compares the two states. `trees` must describe the state `before`. `changes_schema` says that a commit
    /// of the mistake has changed the schema, and so may have renumbered rows.
    pub fn between(
        before: StateOfMistake,
        after: &StateOfMistake,
        mut trees: TreeIndex,
        changes_schema: bool,
    ) -> Result<Mistake> {
        let old = before.pages.clone();
        let old_catalog = before.catalog.clone();
        let old_db = PageConnection::reader(old.clone())?;
        let new_db = PageConnection::reader(after.pages.clone())?;
        let _reading = [old_db.unchecked_transaction()?, new_db.unchecked_transaction()?];
        let mut mistake = Mistake {
            dropped: dropped_objects(&old_catalog, &after.catalog)?,
            before,
            ledger: Ledger::new()?,
            tables: Vec::new(),
            changed_indexes: BTreeMap::new(),
            sequences: lowered_sequences(&old_db, &new_db)?,
        };
        let changes = trees.advance(&*old, &*after.pages, &old.own_pages(), &after.catalog.roots)?;
        let difference = StateDifference {
            old: &*old,
            new: &*after.pages,
            old_db: &old_db,
            new_db: &new_db,
            catalog: &after.catalog,
            trees: &trees,
            changes: &changes,
        };
        let changed = difference.changed_tables();
        let dropped: HashSet<String> = mistake.dropped.iter().map(|object| key(&object.table)).collect();
        for object in old_catalog.objects.iter().filter(|object| object.kind == "table") {
            let is_dropped = dropped.contains(&key(&object.name));
            if is_dropped || changed.contains_key(&*key(&object.name)) {
                mistake.add_table(&difference, object, is_dropped, changes_schema)?;
            }
        }
        mistake.keep_parents(&old_db, &new_db)?;
        Ok(mistake)
    }

    /// Returns whether there is nothing to revert.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
            && self.dropped.is_empty()
            && self.changed_indexes.is_empty()
            && self.sequences.is_empty()
    }

    /// Returns the tables that the undo changes.
    pub fn changed_tables(&self) -> impl Iterator<Item = &AffectedTable> {
        self.tables.iter().filter(|table| table.is_changed())
    }

    fn add_table(
        &mut self,
        difference: &StateDifference,
        object: &SchemaObject,
        is_dropped: bool,
        changes_schema: bool,
    ) -> Result<()> {
        let StateDifference { old_db, new_db, .. } = difference;
        let name = &object.name;
        match self.before.catalog.role(object) {
            TableRole::Ordinary | TableRole::FullText | TableRole::RTree => {}
            TableRole::Computed => return Ok(()),
            TableRole::ContentlessIndex if is_dropped => {
                bail!("it has dropped the full-text index {name}, whose texts are not stored in the database")
            }
            TableRole::ExternalIndex | TableRole::ContentlessIndex => {
                self.changed_indexes.insert(key(name), is_dropped || has_other_documents(difference, name)?);
                return Ok(());
            }
            TableRole::Unsupported => bail!(
                "it has changed the virtual table {name}, which is no R*Tree and no full-text table that \
                 this program can open"
            ),
        }
        let mut table = Table::read(old_db, &self.before.catalog, object)?;
        if table.has_null_key(old_db)? || !is_dropped && table.has_null_key(new_db)? {
            table.ignore_key()?;
        }
        let number = self.tables.len() as u32;
        let recorder = RowRecorder { ledger: &self.ledger, number, table: &table, changes_schema };
        if is_dropped {
            table.each_row(old_db, |row| recorder.add(&table.key_of(&row), Some(row), None))?;
        } else {
            difference.each_key(&table, |key| match self.ledger.find(number, &key)? {
                Some(_) => Ok(()),
                None => recorder.add(&key, table.find(old_db, &key)?, table.find(new_db, &key)?),
            })?;
        }
        if table.is_keyless {
            if changes_schema && !is_dropped {
                self.ledger.cancel_equal_rows(number)?;
            }
            self.ledger.forget_deleted_rowids(number)?;
        }
        let mut counts = [0; 4];
        for action in Action::CHANGES {
            counts[action as usize] = self.ledger.count(number, action)?;
        }
        let current = (!is_dropped).then(|| table.clone());
        let affected = AffectedTable { number, original: table, current, is_dropped, counts, obstacle: None };
        if affected.is_changed() {
            self.tables.push(affected);
        }
        Ok(())
    }

    /// Adds the rows to which the restored rows refer to the ledger, with [`Action::Keep`].
    fn keep_parents(&mut self, old_db: &Connection, new_db: &Connection) -> Result<()> {
        let catalog = self.before.catalog.clone();
        for child in 0..self.tables.len() {
            let child_table = self.tables[child].original.clone();
            for foreign_key in ForeignKey::of(old_db, &child_table.name)? {
                let columns: Option<Vec<usize>> =
                    foreign_key.child_columns.iter().map(|name| child_table.position(name)).collect();
                let object = catalog.table(&foreign_key.parent).filter(|parent| !parent.is_virtual);
                let (Some(columns), Some(object), true) = (columns, object, foreign_key.has_parent_key())
                else {
                    continue;
                };
                let known = self.tables.iter().position(|table| table.original.name == object.name);
                if known.is_none() {
                    let Ok(mut original) = Table::read(old_db, &catalog, object) else { continue };
                    if original.has_null_key(new_db)? {
                        original.ignore_key()?;
                    }
                    let number = self.tables.len() as u32;
                    let current = Some(original.clone());
                    self.tables.push(AffectedTable {
                        number,
                        original,
                        current,
                        is_dropped: false,
                        counts: [0; 4],
                        obstacle: None,
                    });
                }
                let position = known.unwrap_or(self.tables.len() - 1);
                let AffectedTable { number, current: Some(parent), counts, .. } = &mut self.tables[position]
                else {
                    continue;
                };
                let mut lookup = new_db.prepare(&format!(
                    "{} WHERE {}",
                    parent.select_all(),
                    foreign_key.parent_condition()
                ))?;
                self.ledger.each(child as u32, &[Action::Update, Action::Insert], |change| {
                    if change.action == Action::Update
                        && !change.changed_columns().any(|column| columns.contains(&column))
                    {
                        return Ok(());
                    }
                    let values = params_from_iter(columns.iter().map(|column| &change.before[*column]));
                    if let Some(row) = lookup.query(values)?.next()? {
                        let key = parent.key_of(&values_of(row)?);
                        if self.ledger.find(*number, &key)?.is_none() {
                            self.ledger.add(*number, Action::Keep, &key, None, [&[], &[]])?;
                            counts[Action::Keep as usize] += 1;
                        }
                    }
                    Ok(())
                })?;
            }
        }
        Ok(())
    }
}

/// Returns whether the full-text index `name` may list other documents after the mistake than before.
fn has_other_documents(difference: &StateDifference, name: &str) -> Result<bool> {
    let StateDifference { old_db, new_db, catalog, .. } = difference;
    let Some(sizes) = catalog.table(&format!("{name}_docsize")) else { return Ok(true) };
    let sizes = Table::read(new_db, catalog, sizes)?;
    let mut differs = false;
    difference.each_key(&sizes, |key| {
        differs = differs || sizes.find(old_db, &key)? != sizes.find(new_db, &key)?;
        Ok(())
    })?;
    Ok(differs)
}

/// Enters the rows of one table into the ledger.
struct RowRecorder<'a> {
    ledger: &'a Ledger,
    number: u32,
    table: &'a Table,
    changes_schema: bool,
}

impl RowRecorder<'_> {
    fn add(
        &self,
        key: &[StoredValue],
        mut before: Option<StoredRow>,
        after: Option<StoredRow>,
    ) -> Result<()> {
        let table = self.table;
        if let Some((old, new)) =
            before.as_mut().zip(after.as_ref()).filter(|_| self.changes_schema && table.has_rowid)
        {
            // A VACUUM may have given the row another rowid, or given its rowid to another row.
            old[0] = new[0].clone();
            if table.is_keyless && old != new {
                self.add(key, before, None)?;
                return self.add(key, None, after);
            }
        }
        if before == after {
            return Ok(());
        }
        let action = Action::reverting(before.as_ref(), after.as_ref());
        let hash = before
            .as_ref()
            .or(after.as_ref())
            .filter(|_| table.is_keyless)
            .map(|row| hash_of(table.content(row)));
        self.ledger.add(
            self.number,
            action,
            key,
            hash,
            [&before.unwrap_or_default(), &after.unwrap_or_default()],
        )
    }
}

/// Returns the dropped tables with their indexes and triggers. Fails if the schemas differ in any other way.
fn dropped_objects(before: &Catalog, after: &Catalog) -> Result<Vec<SchemaObject>> {
    let missing_in = |catalog: &Catalog, objects: &[SchemaObject]| -> Vec<SchemaObject> {
        let statements: HashSet<&str> = catalog.objects.iter().map(|object| &*object.sql).collect();
        objects.iter().filter(|object| !statements.contains(&*object.sql)).cloned().collect()
    };
    if let Some(SchemaObject { kind, name, .. }) = missing_in(before, &after.objects).first() {
        bail!("it has created or altered the {kind} {name}");
    }
    if let Some(position) =
        (0..HEADER.len()).find(|position| before.header[*position] != after.header[*position])
    {
        bail!("it has changed the {}", HEADER[position]);
    }
    let mut dropped = missing_in(after, &before.objects);
    for SchemaObject { kind, name, table, .. } in &dropped {
        if before.table(table).is_none() || after.table(table).is_some() {
            bail!("it has dropped the {kind} {name}");
        }
    }
    // A virtual table creates its shadow tables itself.
    dropped.retain(|object| {
        !(before.is_shadow_table(&object.table) && after.table(before.owner(&key(&object.table))).is_none())
    });
    if let Some(object) = dropped.iter().find(|object| before.is_shadow_table(&object.table)) {
        bail!("it has dropped {}, which is a part of a virtual table", object.name);
    }
    Ok(dropped)
}

fn lowered_sequences(old_db: &Connection, new_db: &Connection) -> Result<Vec<(String, i64)>> {
    let read = |db: &Connection| -> Result<Vec<(String, i64)>> {
        if !db.prepare("SELECT 1 FROM sqlite_master WHERE name = ?")?.exists([SEQUENCES])? {
            return Ok(Vec::new());
        }
        let sql =
            "SELECT name, seq FROM sqlite_sequence WHERE typeof(name) = 'text' AND typeof(seq) = 'integer'";
        Ok(all(db, sql, [], |row| row.try_into())?)
    };
    let after = read(new_db)?;
    let mut lowered = read(old_db)?;
    lowered.retain(|(name, value)| !after.iter().any(|(other, later)| other == name && later >= value));
    Ok(lowered)
}
