//! Reverts a mistake in a *draft*, a layer over the newest state that holds the changed pages, and checks the
//! result.
//!
//! The local SQLite does the work in one transaction, with triggers and foreign key actions off. Nothing
//! guarantees that its statements reproduce the earlier state. So the draft compares the rows, the computed
//! values and the full-text indexes with that state, and treats each difference as a conflict.
//!
//! An undo makes two drafts: a *trial* for the plan, and the one that it commits, under the write lock. Some
//! checks read a whole table or index. The second draft repeats them only if a commit since the trial has
//! changed the schema, or a row that the undo updates.

use std::collections::HashMap;
use std::rc::Rc;

use anyhow::Result;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode};

use super::computed::Computations;
use super::full_text::{IndexPlanner, IndexRepair, IndexUpkeep};
use super::pages::{Layer, Mirror, PageConnection};
use super::revert::{RevertContext, TableReverter};
use super::rowids::{RowidReferences, user_of_rowids};
use super::rows::foreign_keys::{ForeignKey, ForeignKeyCheck, Orphans};
use super::rows::{Action, AffectedTable, Catalog, Mistake, OpenState};
use super::value::assignments;
use crate::import::schema::SchemaObject;
use crate::output::progress::{ProgressLine, counted};
use crate::quoting;

/// A conflict that does not belong to a row of the mistake.
pub struct OtherConflict {
    pub table: String,
    /// The values that identify the rows, if the conflict concerns rows.
    pub row: Option<String>,
    pub text: String,
}

impl OtherConflict {
    fn of_table(table: &str, text: String) -> OtherConflict {
        OtherConflict { table: table.into(), row: None, text }
    }
}

/// The use that a draft is made for.
#[derive(Clone, Copy)]
pub enum DraftPurpose<'a> {
    Trial,
    /// The draft does only what a printed script can do.
    Script,
    /// The draft follows this trial, which had no conflict.
    Commit(&'a Draft),
}

/// The result of an attempt to revert a mistake. The conflicts of single rows are in the mistake's ledger.
pub struct Draft {
    /// The new state. It is useless if there is any conflict.
    pub pages: Rc<Layer>,
    pub conflicts: Vec<OtherConflict>,
    /// Sentences about what the undo does besides reverting rows.
    pub notes: Vec<String>,
    pub indexes: Vec<IndexUpkeep>,
    /// The statements that raise the AUTOINCREMENT counters.
    pub sequences: Vec<String>,
    /// The foreign keys that the undo could violate.
    pub foreign_keys: Vec<ForeignKey>,
    /// Whether the draft has come as far as checking the full-text indexes.
    pub is_checked: bool,
    /// The value of [`Mistake::revision`] that the draft was made for.
    revision: u64,
    /// The references to the rowids of each table that has needed them, by its number.
    rowid_references: HashMap<u32, Rc<RowidReferences>>,
}

impl Draft {
    pub fn new(mistake: &Mistake, mirror: &Mirror, purpose: DraftPurpose) -> Result<Draft> {
        let _progress = ProgressLine::if_slow("reverting the rows");
        let trial = match purpose {
            DraftPurpose::Commit(trial) => Some(trial).filter(|trial| trial.revision == mistake.revision),
            DraftPurpose::Trial | DraftPurpose::Script => None,
        };
        let mut draft = Draft {
            pages: Rc::new(Layer::over(mirror.pages())?),
            conflicts: Vec::new(),
            notes: Vec::new(),
            indexes: Vec::new(),
            sequences: Vec::new(),
            foreign_keys: Vec::new(),
            is_checked: false,
            revision: mistake.revision,
            rowid_references: trial.map(|trial| trial.rowid_references.clone()).unwrap_or_default(),
        };
        let is_script = matches!(purpose, DraftPurpose::Script);
        draft.revert(mistake, mirror, trial, is_script)?;
        // The operator may resolve the conflicts that have kept the draft from checking the indexes.
        for upkeep in
            draft.indexes.iter().filter(|upkeep| is_script && !draft.is_checked && upkeep.conflict.is_none())
        {
            if matches!(&upkeep.repair, IndexRepair::Triggers(copies) if copies.is_empty()) {
                draft.conflicts.push(OtherConflict::of_table(&upkeep.index.name, upkeep.mismatch()));
            }
        }
        Ok(draft)
    }

    /// Does the work of [`Draft::new`], as far as conflicts allow. `trial` is a draft that is still valid.
    fn revert(
        &mut self,
        mistake: &Mistake,
        mirror: &Mirror,
        trial: Option<&Draft>,
        is_script: bool,
    ) -> Result<()> {
        mistake.ledger.forget_detours()?;
        let db = PageConnection::writer(self.pages.clone())?;
        db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        db.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA main.cache_size = -16000; BEGIN")?;
        let earlier: Vec<_> = mistake.parts.iter().map(|part| part.before.open()).collect::<Result<_>>()?;
        let newest = &OpenState::read(mirror.pages())?;
        let context = RevertContext { db: &db, mistake, earlier: &earlier, newest };
        self.create(&db, mistake.objects_to_create().filter(|object| object.kind == "table"))?;
        let catalog = &Catalog::read(&db)?;
        let checks = ForeignKeyCheck::all(
            &db,
            &Vec::from_iter(mistake.changed_tables().map(|table| &table.original)),
        )?;
        self.foreign_keys = checks.iter().map(|check| check.foreign_key.clone()).collect();
        self.sequences = sequence_statements(mistake, catalog);
        self.indexes =
            IndexPlanner { mistake, newest, db: &db, catalog, may_copy_storage: !is_script }.plan()?;
        let mut reverters = Vec::new();
        for table in mistake.changed_tables().filter(|table| table.obstacle.is_none()) {
            if !self.indexes.iter().any(|upkeep| upkeep.maintains(&table.original)) {
                let computations = self.check_computations(&context, table, mirror, trial.is_none())?;
                reverters.push(TableReverter::new(&context, table, computations, &checks));
            }
        }
        let can_revert = self.conflicts.is_empty();
        self.describe_indexes();
        if !can_revert {
            return Ok(());
        }
        if let Err(error) = self.revert_rows(&context, &mut reverters) {
            return self.blame_triggers(error);
        }
        self.create(&db, mistake.objects_to_create().filter(|object| object.kind != "table"))?;
        // A row that could not be reverted would make its children look like further conflicts.
        if self.conflicts.is_empty() && !mistake.has_conflict()? {
            self.check_foreign_keys(&checks, &context)?;
            self.finish(&context, trial)?;
        }
        Ok(())
    }

    fn add_conflict(&mut self, table: &str, text: String) {
        self.conflicts.push(OtherConflict::of_table(table, text));
    }

    /// Creates dropped objects. A name that is in use is a conflict.
    fn create<'a>(&mut self, db: &Connection, objects: impl Iterator<Item = &'a SchemaObject>) -> Result<()> {
        let is_taken =
            "SELECT 1 FROM main.sqlite_master WHERE name = ? COLLATE NOCASE AND (type = 'trigger') = ?";
        for SchemaObject { kind, name, table, sql, .. } in objects {
            if db.prepare(is_taken)?.exists((name, kind == "trigger"))? {
                self.add_conflict(
                    table,
                    format!("a later commit has used the name of the dropped {kind} {name}"),
                );
            } else {
                db.execute(sql, [])?;
            }
        }
        Ok(())
    }

    /// Reads what SQLite computes for `table`. With `checks_indexes`, checks its indexes in the states that
    /// the undo takes rows from, or removes them from.
    fn check_computations(
        &mut self,
        RevertContext { earlier, newest, .. }: &RevertContext,
        table: &AffectedTable,
        mirror: &Mirror,
        checks_indexes: bool,
    ) -> Result<Computations> {
        let name = &table.original.name;
        let last_earlier = earlier.iter().rfind(|state| state.catalog.table(name).is_some());
        let state = last_earlier.filter(|_| table.is_dropped).unwrap_or(newest);
        let definition = table.current.as_ref().unwrap_or(&table.original);
        let versions = Vec::from_iter(mirror.sqlite_versions.iter().copied());
        let computations = Computations::read(&state.db, &state.catalog, definition, versions)?;
        let updates = table.has_rows_to(Action::Update);
        let sources = earlier.iter().filter(|_| updates || table.has_rows_to(Action::Insert));
        let target = (updates || table.has_rows_to(Action::Delete)).then_some(*newest);
        for state in sources.chain(target).filter(|_| checks_indexes) {
            if let Some(text) = computations.check_indexes(state)? {
                self.add_conflict(name, text);
                break;
            }
        }
        Ok(computations)
    }

    fn describe_indexes(&mut self) {
        for IndexUpkeep { index, repair, conflict, .. } in &self.indexes {
            let name = &index.name;
            match (conflict, repair) {
                (Some(text), _) => {
                    self.conflicts.push(OtherConflict::of_table(name, text.clone()));
                }
                (None, IndexRepair::Storage(_)) => {
                    self.notes.push(format!("The full-text index {name} gets its earlier content back"));
                }
                (None, IndexRepair::Triggers(copies)) if !copies.is_empty() => {
                    self.notes.push(format!("The full-text index {name} is updated by its triggers"));
                }
                (None, _) => {}
            }
        }
    }

    /// Returns the text of each copied trigger after its name.
    pub fn triggers(&self) -> impl Iterator<Item = &String> {
        self.indexes.iter().flat_map(IndexUpkeep::triggers)
    }

    fn revert_rows(&mut self, context: &RevertContext, reverters: &mut [TableReverter]) -> Result<()> {
        let RevertContext { db, mistake, earlier, newest } = context;
        for upkeep in &self.indexes {
            upkeep.restore(db, newest)?;
        }
        for (number, trigger) in self.triggers().enumerate() {
            db.execute_batch(&format!("CREATE TEMP TRIGGER dqlite_undo_{number} {trigger}"))?;
        }
        for action in [Action::Delete, Action::Update] {
            reverters.iter_mut().try_for_each(|reverter| reverter.change_rows(action))?;
        }
        reverters.iter_mut().try_for_each(TableReverter::insert_rows)?;
        for reverter in reverters {
            let table = reverter.table;
            let name = &table.original.name;
            if mistake.ledger.has_displaced_rows(table.number)? {
                let user = user_of_rowids(table, newest.catalog.objects.iter().chain(&mistake.dropped));
                let references = match (user, self.rowid_references.get(&table.number)) {
                    (Some(_), _) => Rc::default(),
                    (None, Some(known)) => known.clone(),
                    (None, None) => Rc::new(RowidReferences::find(mistake, table, earlier)?),
                };
                reverter.insert_displaced_rows(user.map(|object| &*object.name), &references)?;
                self.rowid_references.insert(table.number, references);
            }
            if reverter.displaced > 0 {
                let rows = counted(reverter.displaced, "row");
                self.notes.push(format!(
                    "The rowid changes for {rows} of {name}, because later rows use the old one"
                ));
            }
            if let Some(text) = reverter.doubt.take() {
                self.add_conflict(name, text);
            }
        }
        Ok(())
    }

    /// Turns an error that copied triggers may have caused into conflicts, and returns any other error.
    fn blame_triggers(&mut self, error: anyhow::Error) -> Result<()> {
        let cause = error.downcast_ref::<rusqlite::Error>();
        // FTS5 reports a corrupt database if a trigger deletes what the index does not hold.
        let is_rejected = matches!(
            cause.and_then(rusqlite::Error::sqlite_error_code),
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::ConstraintViolation)
        );
        if !is_rejected || self.triggers().next().is_none() {
            return Err(error);
        }
        for upkeep in self.indexes.iter().filter(|upkeep| !upkeep.triggers().is_empty()) {
            self.conflicts.push(OtherConflict::of_table(&upkeep.index.name, upkeep.mismatch()));
        }
        Ok(())
    }

    fn check_foreign_keys(&mut self, checks: &[ForeignKeyCheck], context: &RevertContext) -> Result<()> {
        for check in checks {
            let foreign_key = &check.foreign_key;
            for Orphans { key, count } in check.new_orphans([&context.earlier[0].db, &context.newest.db])? {
                self.conflicts.push(OtherConflict {
                    table: foreign_key.child.clone(),
                    row: Some(assignments(foreign_key.child_columns.iter().map(String::as_str), &key)),
                    text: format!(
                        "{} would refer to a missing row of {}",
                        counted(count, "row"),
                        foreign_key.parent
                    ),
                });
            }
        }
        Ok(())
    }

    /// Ends the transaction, and checks the indexes that depend on triggers.
    fn finish(&mut self, context: &RevertContext, trial: Option<&Draft>) -> Result<()> {
        for sql in &self.sequences {
            context.db.execute_batch(sql)?;
        }
        if let Err(error) = context.db.execute_batch("COMMIT") {
            return self.blame_triggers(error.into());
        }
        self.is_checked = true;
        let result = OpenState::read(self.pages.clone())?;
        let uses_triggers = |upkeep: &&IndexUpkeep| matches!(upkeep.repair, IndexRepair::Triggers(_));
        for upkeep in self.indexes.iter().filter(uses_triggers) {
            let mut tried = trial.into_iter().flat_map(|trial| &trial.indexes).filter(uses_triggers);
            let compares_entries = !tried.any(|other| other.index.name == upkeep.index.name);
            if !upkeep.is_right_in(&result, context.newest, context.mistake, compares_entries)? {
                self.conflicts.push(OtherConflict::of_table(&upkeep.index.name, upkeep.mismatch()));
            }
        }
        Ok(())
    }
}

impl Mistake {
    /// Returns the dropped objects, except for those of a table that a later commit has created again.
    pub fn objects_to_create(&self) -> impl Iterator<Item = &SchemaObject> {
        self.dropped.iter().filter(|object| {
            !self.tables.iter().any(|table| {
                table.obstacle.is_some() && table.original.name.eq_ignore_ascii_case(&object.table)
            })
        })
    }
}

fn sequence_statements(mistake: &Mistake, catalog: &Catalog) -> Vec<String> {
    let mut statements = Vec::new();
    for (name, value) in mistake.sequences.iter().filter(|(name, _)| catalog.table(name).is_some()) {
        let name = quoting::text(name);
        statements
            .push(format!("UPDATE sqlite_sequence SET seq = {value} WHERE name = {name} AND seq < {value}"));
        statements.push(format!(
            "INSERT INTO sqlite_sequence SELECT {name}, {value} \
             WHERE {name} NOT IN (SELECT name FROM sqlite_sequence)"
        ));
    }
    statements
}
