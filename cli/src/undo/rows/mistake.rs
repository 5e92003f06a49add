//! Compares the states before and after a mistake, and records what an undo must do.
//!
//! The comparison sees only the result of the mistake. So it includes everything that triggers and foreign
//! key actions have done, and the undo must not run them again. The only change of the schema that can be
//! reverted is a dropped table, together with its indexes and triggers.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Result, bail};
use rusqlite::{Connection, params_from_iter};

use super::catalog::{Catalog, TableRole, module_of};
use super::difference::{KeptState, StateDifference};
use super::foreign_keys::ForeignKey;
use super::later_work::LaterWork;
use super::ledger::{Action, Ledger, Obstacle, hash_of};
use super::table::Table;
use crate::import::schema::{HEADER, SEQUENCES, SchemaObject, all, key};
use crate::quoting::identifier;
use crate::undo::pages::{PageConnection, TreeIndex};
use crate::undo::value::{StoredRow, StoredValue, values_of};

/// One range of consecutive commits that belongs to the mistake.
pub struct MistakePart {
    pub before: KeptState,
    /// The state after the part. It is kept only if `full_text_tables` is not empty.
    pub after: Option<KeptState>,
    /// The full-text tables and indexes that the part has written to or dropped.
    pub full_text_tables: BTreeSet<String>,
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
    /// Whether the obstacle is that a later commit has dropped the table, which an undo may revert.
    pub is_missing: bool,
    /// Whether a later commit has changed another column of a row that the undo updates.
    pub is_edited: bool,
    /// The columns outside the key by which restored rows refer to this table.
    pub referenced_columns: Vec<String>,
}

impl AffectedTable {
    pub(super) fn new(number: u32, original: Table, is_dropped: bool) -> AffectedTable {
        AffectedTable {
            number,
            current: (!is_dropped).then(|| original.clone()),
            original,
            is_dropped,
            counts: [0; 4],
            obstacle: None,
            is_missing: false,
            is_edited: false,
            referenced_columns: Vec::new(),
        }
    }

    pub(super) fn count_rows(&mut self, ledger: &Ledger) -> Result<()> {
        for action in Action::ALL {
            self.counts[action as usize] = ledger.count(self.number, action)?;
        }
        Ok(())
    }

    pub fn has_rows_to(&self, action: Action) -> bool {
        self.counts[action as usize] > 0
    }

    /// Returns whether the undo changes the table, and does not just depend on some of its rows.
    pub fn is_changed(&self) -> bool {
        self.is_dropped || Action::CHANGES.iter().any(|action| self.has_rows_to(*action))
    }
}

/// Everything that an undo must revert.
pub struct Mistake {
    /// The parts in the order of the history. There is at least one.
    pub parts: Vec<MistakePart>,
    pub ledger: Ledger,
    pub tables: Vec<AffectedTable>,
    /// The dropped tables with their indexes and triggers, in the order of their creation.
    pub dropped: Vec<SchemaObject>,
    /// The AUTOINCREMENT counters that the mistake has lowered or removed, with their former values.
    pub sequences: Vec<(String, i64)>,
    pub later_work: LaterWork,
    /// Grows with each later step that changes the schema, or a row that the undo updates.
    pub revision: u64,
}

impl Mistake {
    /// Compares the two states. `trees` must describe the state `before`. `changes_schema` says that a commit
    /// of the mistake has changed the schema, and so may have renumbered rows.
    pub fn between(
        before: KeptState,
        after: &KeptState,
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
            parts: vec![MistakePart { before, after: None, full_text_tables: BTreeSet::new() }],
            ledger: Ledger::new()?,
            tables: Vec::new(),
            later_work: LaterWork::default(),
            revision: 0,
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
        let part = &mut mistake.parts[0];
        part.after = (!part.full_text_tables.is_empty()).then(|| after.clone());
        Ok(mistake)
    }

    /// Returns the state before the first commit of the mistake.
    pub fn before(&self) -> &KeptState {
        &self.parts[0].before
    }

    /// Returns whether there is nothing to revert.
    pub fn is_empty(&self) -> bool {
        let changes_index = |MistakePart { before: KeptState { catalog, .. }, full_text_tables, .. }: &_| {
            full_text_tables
                .iter()
                .filter_map(|name| catalog.table(name))
                .any(|table| catalog.role(table).is_index())
        };
        self.changed_tables().next().is_none()
            && self.dropped.is_empty()
            && !self.parts.iter().any(changes_index)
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
        let role = self.before().catalog.role(object);
        if role == TableRole::Unsupported {
            bail!(
                "it has changed the virtual table {name}, which is no R*Tree and no full-text table that \
                 this program's SQLite {} can open",
                rusqlite::version()
            );
        }
        if (role.is_index() || role == TableRole::FullText)
            && (is_dropped || difference.changes_storage_of(object)?)
        {
            if !is_dropped && settings_of(old_db, object)? != settings_of(new_db, object)? {
                bail!("it has changed a setting of the full-text table {name}");
            }
            self.parts[0].full_text_tables.insert(key(name));
        }
        if role.is_index() || role == TableRole::Computed {
            return Ok(());
        }
        let mut table = Table::read(old_db, &self.before().catalog, object)?;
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
        let mut affected = AffectedTable::new(number, table, is_dropped);
        affected.count_rows(&self.ledger)?;
        self.ledger.mark_moved_rows(number, &affected.original)?;
        if affected.is_changed() {
            self.tables.push(affected);
        }
        Ok(())
    }

    /// Adds the rows to which the restored rows refer to the ledger, with [`Action::Keep`].
    fn keep_parents(&mut self, old_db: &Connection, new_db: &Connection) -> Result<()> {
        let catalog = self.before().catalog.clone();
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
                    self.tables.push(AffectedTable::new(self.tables.len() as u32, original, false));
                }
                let position = known.unwrap_or(self.tables.len() - 1);
                let AffectedTable { number, current: Some(parent), counts, referenced_columns, .. } =
                    &mut self.tables[position]
                else {
                    continue;
                };
                let is_key = |name: &&str| parent.key_names().any(|key| key == *name);
                referenced_columns
                    .extend(foreign_key.parent_names().filter(|name| !is_key(name)).map(String::from));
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

/// Returns the name and the value of each setting that a full-text table has stored, such as `rank`.
pub fn settings_of(db: &Connection, table: &SchemaObject) -> Result<Vec<StoredRow>> {
    if module_of(table).as_deref() != Some("fts5") {
        return Ok(Vec::new());
    }
    let config = identifier(&format!("{}_config", table.name));
    Ok(all(db, &format!("SELECT k, v FROM {config} WHERE k <> 'version' ORDER BY k"), [], values_of)?)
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
        let rows = [before.unwrap_or_default(), after.unwrap_or_default()];
        self.ledger.add(self.number, action, key, hash, [&rows[0], &rows[1]]).map(drop)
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
