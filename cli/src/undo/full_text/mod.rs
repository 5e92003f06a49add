//! Gives each full-text index the content that it would have without the mistake, or reports a conflict.
//!
//! The table does not tell what its index should hold. Applications leave rows out, and prepare the texts
//! that they index, so the command `rebuild` would give other search results. Nor can the index's storage be
//! reverted row by row, because every later write rearranges it. An index is therefore treated in one of
//! three ways:
//!
//! 1. If the mistake has not written to it, it is left alone.
//! 2. If no later commit has written to it, it gets its earlier storage back.
//! 3. Otherwise copies of the application's triggers update it while the rows are reverted. The result counts
//!    only if it differs from the newest index by exactly the opposite of what the mistake has changed.
//!
//! The third way is also taken if a later commit has edited a row that the undo updates. For example, the
//! mistake hides a note, which takes it out of the index. Then somebody edits the hidden note, which does not
//! touch the index. The earlier storage has the outdated text. The triggers insert the new text, which is not
//! what the mistake has removed, so the undo is refused.
//!
//! A full-text table that stores its own texts is reverted like any table, except after such an edit.

mod sums;
mod triggers;

use std::collections::{BTreeSet, HashSet};
use std::sync::mpsc;

use anyhow::Result;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, params_from_iter};

use self::sums::{IndexReader, IndexSum};
use self::triggers::Trigger;
use super::rows::{
    Action, AffectedTable, Catalog, KeptState, Mistake, MistakePart, OpenState, Table, TableRole, settings_of,
};
use super::value::{StoredRow, StoredValue, parameters};
use crate::import::full_text::content;
use crate::import::schema::{COLUMNS, SchemaObject, all, key};
use crate::import::tokens::tokens;
use crate::quoting::identifier;

/// The first release of SQLite that runs temporary triggers while all other triggers are disabled.
const TEMPORARY_TRIGGERS_VERSION: i32 = 3_035_000;

/// The way in which an undo brings an index up to date.
pub enum IndexRepair {
    /// Nothing is needed besides the reverted rows.
    None,
    /// The index gets the storage that it has in this state.
    Storage(KeptState),
    /// The text of each copied trigger after its name. There may be none.
    Triggers(Vec<String>),
}

/// The treatment of one full-text table or index.
pub struct IndexUpkeep {
    pub index: SchemaObject,
    pub repair: IndexRepair,
    /// The statements that give a dropped index its settings back.
    pub settings: Vec<String>,
    /// The reason why the index cannot be made right, if that is clear from the start.
    pub conflict: Option<String>,
}

/// Plans the upkeep of the indexes.
pub struct IndexPlanner<'a> {
    pub mistake: &'a Mistake,
    pub newest: &'a OpenState,
    /// The newest state with the dropped tables, but without their rows and triggers.
    pub db: &'a Connection,
    pub catalog: &'a Catalog,
    /// Whether the earlier storage may be used. A script may be edited or run later, so it must not.
    pub may_copy_storage: bool,
}

/// Returns the parts of `mistake` that have written to `index`, each with the state after it.
fn parts_changing<'a>(mistake: &'a Mistake, index: &SchemaObject) -> Vec<(&'a MistakePart, &'a KeptState)> {
    let parts = mistake.parts.iter().filter(|part| part.full_text_tables.contains(&key(&index.name)));
    parts.filter_map(|part| Some((part, part.after.as_ref()?))).collect()
}

impl IndexPlanner<'_> {
    pub fn plan(&self) -> Result<Vec<IndexUpkeep>> {
        let objects = &self.catalog.objects;
        let triggers = objects.iter().filter(|object| object.kind == "trigger").filter_map(Trigger::parse);
        let triggers = Vec::from_iter(triggers.filter(|trigger| self.changed(&trigger.table).is_some()));
        let is_full_text = |role: TableRole| role.is_index() || role == TableRole::FullText;
        let indexes =
            objects.iter().filter(|object| object.is_virtual && is_full_text(self.catalog.role(object)));
        indexes.map(|index| self.plan_index(index, &triggers)).collect()
    }

    fn changed(&self, name: &str) -> Option<&AffectedTable> {
        self.mistake.changed_tables().find(|table| table.original.name.eq_ignore_ascii_case(name))
    }

    fn plan_index(&self, index: &SchemaObject, triggers: &[Trigger]) -> Result<IndexUpkeep> {
        let name = key(&index.name);
        let has_own_texts = self.catalog.role(index) == TableRole::FullText;
        let parts = parts_changing(self.mistake, index);
        let is_younger = !self.mistake.before().catalog.has_statement(&index.sql);
        let (mut sources, copies): (BTreeSet<String>, Vec<String>) = triggers
            .iter()
            .filter_map(|trigger| Some((trigger.table.clone(), trigger.reduced_to(&name)?)))
            .unzip();
        sources.extend(self.content_tables(index)?.into_iter().filter(|name| self.changed(name).is_some()));
        // If nothing names the tables that the index is made of, it may be any of them.
        let is_edited = self.mistake.changed_tables().any(|table| {
            table.is_edited && (sources.is_empty() || sources.contains(&key(&table.original.name)))
        });
        let mut upkeep = IndexUpkeep {
            index: index.clone(),
            repair: IndexRepair::None,
            settings: Vec::new(),
            conflict: None,
        };
        let is_dropped = self.mistake.dropped.iter().any(|object| object.sql == index.sql);
        if let Some((part, _)) = parts.last().filter(|_| is_dropped) {
            for setting in settings_of(&part.before.open()?.db, index)? {
                let (name, value) = (setting[0].literal(), setting[1].literal());
                upkeep.settings.push(format!(
                    "INSERT INTO {0} ({0}, rank) VALUES ({name}, {value})",
                    identifier(&index.name)
                ));
            }
        }
        // An application without triggers edits the stored texts too, except for those that were removed.
        let moves_texts = self
            .changed(&name)
            .is_some_and(|table| table.has_rows_to(Action::Insert) || table.has_rows_to(Action::Delete));
        let is_in_doubt = if copies.is_empty() { is_edited && moves_texts } else { is_edited || is_younger };
        let needs_repair = !has_own_texts && !parts.is_empty();
        if needs_repair && self.may_copy_storage && !is_edited && self.is_untouched_since(index, &parts)? {
            upkeep.repair = IndexRepair::Storage(parts[0].0.before.clone());
        } else if needs_repair && is_dropped {
            let reason =
                if self.may_copy_storage { "its table has changed since" } else { "a script cannot copy it" };
            upkeep.conflict = Some(format!("the index would come back empty, because {reason}. {BY_HAND}"));
        } else if needs_repair || is_in_doubt && !is_dropped {
            if !copies.is_empty() && rusqlite::version_number() < TEMPORARY_TRIGGERS_VERSION {
                upkeep.conflict = Some("running its triggers needs SQLite 3.35 or newer".into());
            }
            upkeep.repair = IndexRepair::Triggers(copies);
        }
        if (is_younger || parts.is_empty()) && self.has_indexed_wrong_rows(index, is_younger)? {
            upkeep.conflict =
                Some(format!("later commits have indexed the rows as the mistake had left them. {BY_HAND}"));
        }
        Ok(upkeep)
    }

    /// Returns the [`key`]s of the tables from which `index` reads its texts. If it reads them from a view
    /// that this SQLite cannot run, returns all tables.
    fn content_tables(&self, index: &SchemaObject) -> Result<BTreeSet<String>> {
        let Some(content) = content(&index.sql) else { return Ok(BTreeSet::new()) };
        if self.catalog.table(&content).is_some() {
            return Ok(BTreeSet::from([content]));
        }
        let (sender, read) = mpsc::channel();
        self.db.authorizer(Some(move |context: AuthContext<'_>| {
            if let AuthAction::Read { table_name, .. } = context.action {
                let _ = sender.send(key(table_name));
            }
            Authorization::Allow
        }))?;
        let is_valid = self.db.prepare(&format!("SELECT * FROM {}", identifier(&content))).is_ok();
        self.db.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        Ok(if is_valid { read.try_iter().collect() } else { self.catalog.roots.keys().cloned().collect() })
    }

    /// Returns whether only `parts` have written to `index` since the first of them, and whether its texts
    /// are still the same. They may not be if a view joins the reverted rows with a table that has changed,
    /// or if the index was dropped and has missed changes.
    fn is_untouched_since(&self, index: &SchemaObject, parts: &[(&MistakePart, &KeptState)]) -> Result<bool> {
        for ((_, after), (next, _)) in parts.iter().zip(&parts[1..]) {
            if !after.has_same(index, &next.before.open()?)? {
                return Ok(false);
            }
        }
        let (_, after) = parts[parts.len() - 1];
        let exists = self.newest.catalog.table(&index.name).is_some();
        if exists && !after.has_same(index, self.newest)? {
            return Ok(false);
        }
        let is_of_view = content(&index.sql).is_some_and(|name| self.catalog.table(&name).is_none());
        for name in self.content_tables(index)? {
            if exists && (!is_of_view || self.changed(&name).is_some()) {
                continue;
            }
            if let Some(table) = after.catalog.table(&name)
                && !after.has_same(table, self.newest)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether later commits have built or changed the entries of rows whose texts the undo changes.
    /// Such commits occur if an application fills its index some time after it has changed the table.
    fn has_indexed_wrong_rows(&self, index: &SchemaObject, is_younger: bool) -> Result<bool> {
        if is_younger {
            return Ok(self.content_tables(index)?.iter().any(|name| self.changed(name).is_some()));
        }
        let Some(table) = content(&index.sql).and_then(|name| self.changed(&name)) else { return Ok(false) };
        let AffectedTable { number, original, .. } = table;
        let indexed =
            all(self.db, COLUMNS, [&index.name], |row| Ok(original.position(&row.get::<_, String>(0)?)))?;
        let id_column = id_column(index, original);
        let mut ids = HashSet::new();
        self.mistake.ledger.each(*number, &Action::CHANGES, |change| {
            if change.action != Action::Update
                || change.changed_columns().any(|at| indexed.contains(&Some(at)))
            {
                for row in [&change.before, &change.after] {
                    if let Some(StoredValue::Integer(id)) = id_column.and_then(|at| row.get(at)) {
                        ids.insert(*id);
                    }
                }
            }
            Ok(())
        })?;
        let before = self.mistake.before();
        if ids.is_empty() || before.has_same(index, self.newest)? {
            return Ok(false);
        }
        let entries_in =
            |state| IndexReader::new(state, &index.name).map(|reader| reader.entries(Some(&ids)));
        let before = before.open()?;
        Ok(entries_in(&before).transpose()? != entries_in(self.newest).transpose()?)
    }
}

/// The remedy for an index that an undo cannot make right.
const BY_HAND: &str = "Bring it up to date in the way that your application does";

/// Returns the position of the column by which `index` refers to the rows of `table`, its content table.
pub fn id_column(index: &SchemaObject, table: &Table) -> Option<usize> {
    let tokens = tokens(&index.sql);
    let option = tokens.windows(3).find(|three| three[0] == "content_rowid" && three[1] == "=");
    let named = option.and_then(|three| table.position(&three[2]));
    named.or_else(|| if table.has_rowid { Some(0) } else { table.position(table.key_names().next()?) })
}

impl IndexUpkeep {
    /// Returns the copied triggers.
    pub fn triggers(&self) -> &[String] {
        if let IndexRepair::Triggers(copies) = &self.repair { copies } else { &[] }
    }

    /// Returns whether triggers maintain `table`, so that its rows must not be reverted from the ledger.
    pub fn maintains(&self, table: &Table) -> bool {
        matches!(self.repair, IndexRepair::Triggers(_)) && self.index.name == table.name
    }

    /// Gives the index in `db` its settings or its earlier storage, if the plan says so.
    pub fn restore(&self, db: &Connection, newest: &OpenState) -> Result<()> {
        let IndexRepair::Storage(before) = &self.repair else {
            return Ok(self.settings.iter().try_for_each(|sql| db.execute_batch(sql))?);
        };
        let earlier = before.open()?;
        let read = |object| Table::read(&earlier.db, &earlier.catalog, object);
        let tables: Vec<Table> =
            earlier.catalog.shadow_tables(&self.index.name).map(read).collect::<Result<_>>()?;
        let run = |sql: &str, values: StoredRow| -> Result<()> {
            db.prepare_cached(sql)?.execute(params_from_iter(values))?;
            Ok(())
        };
        let insertion = |table: &Table| table.insertion(&parameters(table.columns.len()));
        if newest.catalog.table(&self.index.name).is_none() {
            for table in &tables {
                run(&format!("DELETE FROM {}", table.quoted()), Vec::new())?;
                let insertion = insertion(table);
                table.each_row(&earlier.db, |row| run(&insertion, row))?;
            }
            return Ok(());
        }
        before.compare(newest, &[&self.index], |difference| {
            for table in &tables {
                let condition = table.condition(|number| format!("?{number}"));
                let removal = format!("DELETE FROM {} WHERE {condition}", table.quoted());
                difference.each_key(table, |key| run(&removal, key))?;
                let insertion = insertion(table);
                difference.each_key(table, |key| {
                    match (table.find(&earlier.db, &key)?, table.find(db, &key)?) {
                        (Some(row), None) => run(&insertion, row),
                        _ => Ok(()),
                    }
                })?;
            }
            Ok(())
        })
    }

    /// Returns whether the index in `result` differs from the newest one by the opposite of the mistake's
    /// change. Without `compares_entries`, it compares only the numbers of documents and words.
    pub fn is_right_in(
        &self,
        result: &OpenState,
        newest: &OpenState,
        mistake: &Mistake,
        compares_entries: bool,
    ) -> Result<bool> {
        let sum_in = |state: &OpenState| -> Result<IndexSum> {
            let Some(reader) = IndexReader::new(state, &self.index.name) else {
                return Ok(IndexSum::default());
            };
            Ok(reader.totals()? + if compares_entries { reader.entries(None)? } else { IndexSum::default() })
        };
        let mut expected = sum_in(newest)?;
        for (part, after) in parts_changing(mistake, &self.index) {
            expected += sum_in(&part.before.open()?)? - sum_in(&after.open()?)?;
        }
        Ok(sum_in(result)? == expected)
    }

    /// Returns the conflict for an index that is not right after the undo.
    pub fn mismatch(&self) -> String {
        let reason = match self.triggers() {
            [] => "no trigger maintains it",
            _ => "its triggers do not give it back exactly the entries that it had before the mistake",
        };
        format!("the index could be wrong, because {reason}. {BY_HAND}")
    }
}
