//! Reverts a mistake in a *draft*, a layer over the newest state that holds the changed pages.
//!
//! The local SQLite does the work in one transaction, with triggers and foreign key actions off. It first
//! deletes every row that must be deleted or updated, and then inserts the updated and the restored rows.
//! Updating rows one by one could violate a unique constraint on the way, for example if the mistake has
//! swapped two values. In this order, a violated constraint is always a real conflict.
//!
//! An updated row gets its former values only in the columns that the mistake has changed.

use std::rc::Rc;

use anyhow::{Result, anyhow};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, params_from_iter};

use super::full_text::IndexUpkeep;
use super::pages::{Layer, Mirror, PageConnection};
use super::rows::foreign_keys::{ForeignKeyCheck, Orphans};
use super::rows::{Action, AffectedTable, Catalog, Mistake, Obstacle, RowChange, Table, judge};
use super::value::{StoredValue, assignments};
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

/// The result of an attempt to revert a mistake. The conflicts of single rows are in the mistake's ledger.
pub struct Draft {
    /// The new state. It is useless if there is any conflict.
    pub pages: Rc<Layer>,
    pub conflicts: Vec<OtherConflict>,
    pub upkeep: IndexUpkeep,
    /// The statements that raise the AUTOINCREMENT counters.
    pub sequences: Vec<String>,
}

impl Draft {
    pub fn new(mistake: &Mistake, mirror: &Mirror) -> Result<Draft> {
        let _progress = ProgressLine::if_slow("reverting the rows");
        let pages = Rc::new(Layer::over(mirror.pages())?);
        let db = PageConnection::writer(pages.clone())?;
        db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        db.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA main.cache_size = -16000; BEGIN")?;
        let mut conflicts = Vec::new();
        let (tables, others): (Vec<_>, Vec<_>) =
            mistake.objects_to_create().partition(|object| object.kind == "table");
        for object in tables {
            conflicts.extend(create(&db, object)?);
        }
        let catalog = Catalog::read(&db)?;
        let upkeep = IndexUpkeep::plan(mistake, &catalog)?;
        let mut draft = Draft { pages, conflicts, upkeep, sequences: sequence_statements(mistake, &catalog) };
        if !draft.conflicts.is_empty() {
            return Ok(draft);
        }
        for (number, trigger) in draft.upkeep.triggers.iter().enumerate() {
            db.execute_batch(&format!("CREATE TEMP TRIGGER dqlite_undo_{number} {trigger}"))?;
        }
        let affected = Vec::from_iter(mistake.changed_tables().filter(|table| table.obstacle.is_none()));
        let checks =
            ForeignKeyCheck::all(&db, &Vec::from_iter(affected.iter().map(|table| &table.original)))?;
        let reverters =
            Vec::from_iter(affected.iter().map(|table| TableReverter::new(&db, mistake, table, &checks)));
        for reverter in &reverters {
            reverter.remove_rows()?;
        }
        for reverter in &reverters {
            reverter.insert_rows()?;
        }
        for object in others {
            draft.conflicts.extend(create(&db, object)?);
        }
        // A row that could not be reverted would make its children look like further conflicts.
        if !draft.conflicts.is_empty() || mistake.has_conflict()? {
            return Ok(draft);
        }
        draft.check_foreign_keys(&checks, mistake, mirror)?;
        if draft.conflicts.is_empty() {
            for sql in draft.sequences.iter().chain(&draft.upkeep.rebuilds) {
                db.execute_batch(sql)?;
            }
            db.execute_batch("COMMIT")?;
        }
        Ok(draft)
    }

    fn check_foreign_keys(
        &mut self,
        checks: &[ForeignKeyCheck],
        mistake: &Mistake,
        mirror: &Mirror,
    ) -> Result<()> {
        let before = PageConnection::reader(mistake.before.pages.clone())?;
        let newest = PageConnection::reader(mirror.pages())?;
        for check in checks {
            let foreign_key = &check.foreign_key;
            for Orphans { key, count } in check.new_orphans([&before, &newest])? {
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

/// Creates a dropped object. Returns a conflict if its name is in use.
fn create(db: &Connection, object: &SchemaObject) -> Result<Option<OtherConflict>> {
    let SchemaObject { kind, name, table, sql, .. } = object;
    let is_taken =
        "SELECT 1 FROM main.sqlite_master WHERE name = ? COLLATE NOCASE AND (type = 'trigger') = ?";
    if db.prepare(is_taken)?.exists((name, kind == "trigger"))? {
        let text = format!("a later commit has used the name of the dropped {kind} {name}");
        return Ok(Some(OtherConflict { table: table.clone(), row: None, text }));
    }
    db.execute(sql, [])?;
    Ok(None)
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

/// Reverts the rows of one table.
struct TableReverter<'a> {
    db: &'a Connection,
    mistake: &'a Mistake,
    table: &'a AffectedTable,
    current: &'a Table,
    /// The statements that remove the row with a given key, including those of the foreign key checks.
    removal: Vec<String>,
    after_insertion: Vec<String>,
}

impl<'a> TableReverter<'a> {
    fn new(
        db: &'a Connection,
        mistake: &'a Mistake,
        table: &'a AffectedTable,
        checks: &[ForeignKeyCheck],
    ) -> Self {
        let current = table.current.as_ref().unwrap_or(&table.original);
        let mut removal = Vec::from_iter(checks.iter().filter_map(|check| check.before_removal(current)));
        removal.push(format!(
            "DELETE FROM {} WHERE {}",
            current.quoted(),
            current.condition(|number| format!("?{number}"))
        ));
        let after_insertion = checks.iter().filter_map(|check| check.after_insertion(current)).collect();
        TableReverter { db, mistake, table, current, removal, after_insertion }
    }

    fn run_for_key(&self, statements: &[String], key: &[StoredValue]) -> Result<()> {
        for sql in statements {
            self.db.prepare_cached(sql)?.execute(params_from_iter(key))?;
        }
        Ok(())
    }

    /// Deletes the rows that are to be deleted or updated, and saves the new content of the latter.
    fn remove_rows(&self) -> Result<()> {
        let ledger = &self.mistake.ledger;
        let original = &self.table.original;
        let position =
            |name: &String| self.current.position(name).ok_or_else(|| anyhow!("the column {name} is gone"));
        let positions: Vec<usize> = original.columns.iter().map(position).collect::<Result<_>>()?;
        ledger.each(self.table.number, &[Action::Delete, Action::Update], |change| {
            if change.obstacle.is_some() {
                return Ok(());
            }
            // The check of the later commits has covered this row. But its work depends on our own parser of
            // pages, so let SQLite confirm the result.
            let row = self.current.find(self.db, &change.key)?;
            let now = row.as_ref().map(|row| Vec::from_iter(positions.iter().map(|at| row[*at].clone())));
            if let Some(obstacle) = judge(original, &change, now.as_deref(), "a later commit") {
                return ledger.set_obstacle(change.id, &obstacle);
            }
            if let Some(mut row) = row.filter(|_| change.action == Action::Update) {
                for column in change.changed_columns() {
                    // Only the rowid can differ here, after a REPLACE or a VACUUM. It then stays.
                    if row[positions[column]] == change.after[column] {
                        row[positions[column]] = change.before[column].clone();
                    }
                }
                ledger.set_merged(change.id, &row)?;
            }
            self.run_for_key(&self.removal, &change.key)
        })
    }

    /// Inserts the updated rows, which keep their rowids, and then the restored rows.
    fn insert_rows(&self) -> Result<()> {
        let ledger = &self.mistake.ledger;
        for (action, table) in [(Action::Update, self.current), (Action::Insert, &self.table.original)] {
            let sql = table.insertion((1..=table.columns.len()).map(|number| format!("?{number}")).collect());
            ledger.each(self.table.number, &[action], |change| match (&change.obstacle, action) {
                (Some(_), _) => Ok(()),
                (None, Action::Update) => self.insert(table, &sql, &change, &ledger.merged(change.id)?),
                (None, _) => self.insert(table, &sql, &change, &change.before),
            })?;
        }
        Ok(())
    }

    fn insert(&self, table: &Table, sql: &str, change: &RowChange, row: &[StoredValue]) -> Result<()> {
        match self.db.prepare_cached(sql)?.execute(params_from_iter(row)) {
            Ok(_) if table.is_keyless => {
                self.run_for_key(&self.after_insertion, &[StoredValue::Integer(self.db.last_insert_rowid())])
            }
            Ok(_) => self.run_for_key(&self.after_insertion, &table.key_of(row)),
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                let text = format!("it no longer fits into the table: {error}");
                self.mistake.ledger.set_obstacle(change.id, &Obstacle { text, is_reverted: false })
            }
            Err(error) => Err(error.into()),
        }
    }
}
