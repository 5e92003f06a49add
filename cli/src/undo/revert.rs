//! Reverts the rows of one table, and checks that each of them is then what it should be.
//!
//! The work has four phases, each of which runs for all tables before the next begins:
//!
//! 1. Delete the rows that the mistake has inserted.
//! 2. Update the rows that it has updated, in the columns that it has changed. That can violate a unique
//!    constraint on the way, for example if the mistake has swapped two values. Such a row is deleted, and
//!    takes a *detour*.
//! 3. Insert the rows on a detour, and those that the mistake has deleted. A violated constraint is now a
//!    real conflict. A row whose rowid is taken is put off.
//! 4. Insert those rows with new rowids. They come last, so that they take no rowid that another row needs.

use anyhow::Result;
use rusqlite::{Connection, ErrorCode, params_from_iter};

use super::computed::Computations;
use super::rowids::RowidReferences;
use super::rows::foreign_keys::ForeignKeyCheck;
use super::rows::{Action, AffectedTable, Detour, Mistake, Obstacle, OpenState, RowChange, Table, judge};
use super::value::{StoredValue, parameters};
use crate::quoting::identifier;

/// The database that is being reverted, and the states with which its rows are compared.
pub struct RevertContext<'a> {
    pub db: &'a Connection,
    pub mistake: &'a Mistake,
    /// The state before each part of the mistake.
    pub earlier: &'a [OpenState],
    pub newest: &'a OpenState,
}

/// Reverts the rows of one table. It records their conflicts in the ledger.
pub struct TableReverter<'a> {
    context: &'a RevertContext<'a>,
    pub table: &'a AffectedTable,
    current: &'a Table,
    computations: Computations,
    /// The statements of the foreign key checks, whose parameters are the key of a row.
    before_removal: Vec<String>,
    after_insertion: Vec<String>,
    removal: String,
    /// The first reason to doubt a value that SQLite has computed.
    pub doubt: Option<String>,
    /// The number of rows that have got a new rowid.
    pub displaced: u64,
}

impl<'a> TableReverter<'a> {
    pub fn new(
        context: &'a RevertContext<'a>,
        table: &'a AffectedTable,
        computations: Computations,
        checks: &[ForeignKeyCheck],
    ) -> Self {
        let current = table.current.as_ref().unwrap_or(&table.original);
        let condition = current.condition(|number| format!("?{number}"));
        TableReverter {
            context,
            table,
            current,
            computations,
            before_removal: checks.iter().filter_map(|check| check.before_removal(current)).collect(),
            after_insertion: checks.iter().filter_map(|check| check.after_insertion(current)).collect(),
            removal: format!("DELETE FROM {} WHERE {condition}", current.quoted()),
            doubt: None,
            displaced: 0,
        }
    }

    fn run_for_key(&self, statements: &[String], key: &[StoredValue]) -> Result<()> {
        for sql in statements {
            self.context.db.prepare_cached(sql)?.execute(params_from_iter(key))?;
        }
        Ok(())
    }

    /// Runs a statement. Returns the message if it violates a constraint.
    fn attempt<'v>(
        &self,
        sql: &str,
        values: impl Iterator<Item = &'v StoredValue>,
    ) -> Result<Option<String>> {
        match self.context.db.prepare_cached(sql)?.execute(params_from_iter(values)) {
            Ok(_) => Ok(None),
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn refuse(&self, change: &RowChange, text: String) -> Result<()> {
        self.context.mistake.ledger.set_obstacle(change.id, &Obstacle { text, is_reverted: false })
    }

    /// Runs phase 1 for [`Action::Delete`], or phase 2 for [`Action::Update`].
    pub fn change_rows(&mut self, action: Action) -> Result<()> {
        let RevertContext { db, mistake, .. } = self.context;
        let AffectedTable { number, original, .. } = self.table;
        mistake.ledger.each(*number, &[action], |change| {
            if change.obstacle.is_some() {
                return Ok(());
            }
            // The check of the later commits has covered this row. But its work depends on our own parser of
            // pages, so let SQLite confirm the result.
            let row = self.current.find(db, &change.key)?;
            let now = row.as_ref().map(|row| &row[..original.columns.len()]);
            if let Some(obstacle) = judge(original, &change, now, "a later commit") {
                return mistake.ledger.set_obstacle(change.id, &obstacle);
            }
            self.run_for_key(&self.before_removal, &change.key)?;
            if let Some(now) = row.filter(|_| action == Action::Update) {
                let mut row = now.clone();
                change.revert(&mut row);
                if self.update(&change.key, &now, &row)? {
                    return self.confirm(&change, &row);
                }
                mistake.ledger.set_detour(*number, &Detour { id: change.id, row, is_displaced: false })?;
            }
            self.run_for_key(std::slice::from_ref(&self.removal), &change.key)
        })
    }

    /// Turns the row `now` into `row`. Returns false if that violates a constraint.
    fn update(&self, key: &[StoredValue], now: &[StoredValue], row: &[StoredValue]) -> Result<bool> {
        let changed = Vec::from_iter((0..row.len()).filter(|at| now[*at] != row[*at]));
        let assignment = |at: &usize| format!("{} = ?", identifier(&self.current.columns[*at]));
        let sql = format!(
            "UPDATE OR ABORT {} SET {} WHERE {}",
            self.current.quoted(),
            Vec::from_iter(changed.iter().map(assignment)).join(", "),
            self.current.condition(|_| "?".into())
        );
        Ok(changed.is_empty() || self.attempt(&sql, changed.iter().map(|at| &row[*at]).chain(key))?.is_none())
    }

    /// Runs phase 3.
    pub fn insert_rows(&mut self) -> Result<()> {
        let RevertContext { db, mistake, .. } = self.context;
        let AffectedTable { number, original, .. } = self.table;
        let is_taken =
            format!("SELECT 1 FROM {} WHERE {} = ?", original.quoted(), identifier(&original.columns[0]));
        let [for_updated, for_deleted] =
            [self.current, original].map(|table| table.insertion(&parameters(table.columns.len())));
        let mut insert = |change: &RowChange, row: &[StoredValue], sql: &str| {
            if original.has_implicit_rowid() && db.prepare_cached(&is_taken)?.exists([&row[0]])? {
                let detour = Detour { id: change.id, row: row.into(), is_displaced: true };
                return mistake.ledger.set_detour(*number, &detour);
            }
            self.insert(change, sql, row.into()).map(drop)
        };
        mistake
            .ledger
            .each_detour(*number, false, |change, detour| insert(&change, &detour.row, &for_updated))?;
        mistake.ledger.each(*number, &[Action::Insert], |change| match change.obstacle {
            Some(_) => Ok(()),
            None => insert(&change, &change.before, &for_deleted),
        })
    }

    /// Runs phase 4. `user` is an object of the schema that may use any of the rowids.
    pub fn insert_displaced_rows(&mut self, user: Option<&str>, references: &RowidReferences) -> Result<()> {
        let AffectedTable { number, original, .. } = self.table;
        self.context.mistake.ledger.each_detour(*number, true, |change, Detour { mut row, .. }| {
            let StoredValue::Integer(rowid) = std::mem::replace(&mut row[0], StoredValue::Null) else {
                unreachable!("a rowid is an integer");
            };
            if let Some(user) = user.or(references.to(rowid)) {
                return self.refuse(
                    &change,
                    format!("another row has its rowid {rowid}, to which {user} may refer"),
                );
            }
            let table = if change.action == Action::Update { self.current } else { original };
            if self.insert(&change, &table.insertion(&parameters(row.len())), row)? {
                self.displaced += 1;
            }
            Ok(())
        })
    }

    /// Inserts `row`, and returns whether it fits into the table.
    fn insert(&mut self, change: &RowChange, sql: &str, mut row: Vec<StoredValue>) -> Result<bool> {
        if let Some(violation) = self.attempt(sql, row.iter())? {
            self.refuse(change, format!("it no longer fits into the table: {violation}"))?;
            return Ok(false);
        }
        if self.current.has_implicit_rowid() && row[0] == StoredValue::Null {
            row[0] = StoredValue::Integer(self.context.db.last_insert_rowid());
        }
        self.confirm(change, &row)?;
        Ok(true)
    }

    /// Checks that the table now has `row`, which may lack columns that were added after the mistake.
    fn confirm(&mut self, change: &RowChange, row: &[StoredValue]) -> Result<()> {
        let RevertContext { db, earlier, newest, .. } = self.context;
        let key = self.current.key_of(row);
        if !self.current.find(db, &key)?.is_some_and(|stored| stored.starts_with(row)) {
            return self.refuse(change, "the table would not store it as it was".into());
        }
        if self.doubt.is_none() {
            let former_key = self.table.original.key_of(&change.before);
            let mut known = Vec::from_iter(earlier.iter().map(|state| (state, &former_key[..])));
            known.extend((change.action == Action::Update).then_some((*newest, &change.key[..])));
            self.doubt = self.computations.check_row(db, &key, &known)?;
        }
        self.run_for_key(&self.after_insertion, &key)
    }
}
