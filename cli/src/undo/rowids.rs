//! Finds out whether anything could refer to the rowid of a row that an undo restores.
//!
//! In a table without an INTEGER PRIMARY KEY, SQLite gives the rowids of the last deleted rows to new rows. A
//! restored row then needs another rowid. For most tables that does no harm. But a search index or another
//! table may refer to rows by their rowids, which no foreign key can declare. So a rowid counts as referred
//! to in these cases:
//!
//! * A full-text index has the table as its content, and goes by its rowids.
//! * A trigger or a view names both the table and a rowid, unless it only adds rows to the table, and neither
//!   chooses nor asks for their rowids.
//! * Before the mistake, a column had this rowid as a value, and mostly other rowids of the table besides. If
//!   the table has a primary key, the application has a better way to refer to its rows. Then only those
//!   columns count that are named after the table or a rowid, or whose table the mistake has changed too.
//!   The rowids of a virtual table always count.

use std::collections::HashSet;

use anyhow::Result;
use rusqlite::types::ValueRef;

use super::full_text::id_column;
use super::rows::foreign_keys::ForeignKey;
use super::rows::{Action, AffectedTable, Mistake, OpenState};
use super::value::StoredValue;
use crate::import::full_text::content;
use crate::import::schema::{SchemaObject, all, key};
use crate::import::tokens::tokens;
use crate::quoting::identifier;

/// Number of rows that decide whether a column holds rowids.
const SAMPLE_SIZE: i64 = 1000;
/// The share of a column's values that must be rowids. Any column of small numbers has some, so more is
/// demanded if neither the column's name nor the mistake hints at a reference.
const SHARE_WITH_HINT: f64 = 0.5;
const SHARE_WITHOUT_HINT: f64 = 0.95;

/// Returns an object of the schema that may use the rowids of `table`.
pub fn user_of_rowids<'a>(
    table: &AffectedTable,
    mut objects: impl Iterator<Item = &'a SchemaObject>,
) -> Option<&'a SchemaObject> {
    let name = key(&table.original.name);
    objects.find(|object| match &*object.kind {
        "trigger" | "view" => may_use_rowids(&tokens(&object.sql), &name),
        _ => content(&object.sql).as_ref() == Some(&name) && id_column(object, &table.original) == Some(0),
    })
}

/// Returns whether a trigger or a view with these `tokens` may use the rowids of `table`.
fn may_use_rowids(tokens: &[String], table: &str) -> bool {
    let is_rowid = |token: &String| ["rowid", "_rowid_", "oid"].contains(&&**token);
    let only_adds_rows = |at: usize| {
        let mut columns =
            tokens[at + 1..].iter().take_while(|token| !["values", "select"].contains(&&***token));
        tokens[..at].last().is_some_and(|word| word == "into") && !columns.any(is_rowid)
    };
    let mut mentions = (0..tokens.len()).filter(|at| tokens[*at] == table);
    match tokens.iter().any(|token| token == "last_insert_rowid") {
        true => mentions.next().is_some(),
        false => tokens.iter().any(is_rowid) && !mentions.all(only_adds_rows),
    }
}

/// The columns that had the rowids of a table's restored rows as values, each with those rowids.
#[derive(Default)]
pub struct RowidReferences(Vec<(String, HashSet<i64>)>);

impl RowidReferences {
    /// Searches `states`, the states before the parts of the mistake.
    pub fn find(mistake: &Mistake, table: &AffectedTable, states: &[OpenState]) -> Result<RowidReferences> {
        let mut restored = HashSet::new();
        mistake.ledger.each(table.number, &[Action::Update, Action::Insert], |change| {
            if let StoredValue::Integer(rowid) = change.before[0] {
                restored.insert(rowid);
            }
            Ok(())
        })?;
        let mut references = RowidReferences::default();
        for state in states.iter().filter(|state| state.catalog.table(&table.original.name).is_some()) {
            for other in state.catalog.roots.keys() {
                for (column, share) in candidate_columns(mistake, table, state, other)? {
                    let rowids = rowids_in(state, table, other, (&column, share), &restored)?;
                    let owner = state.catalog.owner(other);
                    let name = if owner == other { format!("{other}.{column}") } else { owner.into() };
                    references.0.push((name, rowids));
                }
            }
        }
        Ok(references)
    }

    /// Returns a column that has referred to `rowid`.
    pub fn to(&self, rowid: i64) -> Option<&str> {
        self.0.iter().find(|(_, rowids)| rowids.contains(&rowid)).map(|(name, _)| &**name)
    }
}

/// Returns the columns of the table `other` that could hold rowids of `table`, to judge by the schema. Each
/// comes with the share of its values that must be rowids.
fn candidate_columns(
    mistake: &Mistake,
    table: &AffectedTable,
    state: &OpenState,
    other: &str,
) -> Result<Vec<(String, f64)>> {
    let owner = state.catalog.owner(other);
    if owner != other {
        // These shadow tables have a row for each row of their virtual table.
        let has_ids = ["_content", "_docsize", "_rowid"].iter().any(|suffix| other.ends_with(suffix));
        let names_its_content = state.catalog.table(owner).is_some_and(|index| content(&index.sql).is_some());
        return Ok(Vec::from_iter(
            (has_ids && !names_its_content).then(|| ("rowid".to_owned(), SHARE_WITH_HINT)),
        ));
    }
    let sql = "SELECT name, pk = 1 AND type = 'INTEGER' COLLATE NOCASE
        AND (SELECT max(pk) FROM pragma_table_info(?1)) = 1 FROM pragma_table_info(?1)";
    let is_changed = mistake.changed_tables().any(|table| key(&table.original.name) == other);
    let is_keyless = table.original.is_keyless;
    let foreign_keys = ForeignKey::of(&state.db, other)?;
    let name = key(&table.original.name);
    let mut candidates = Vec::new();
    for (column, is_own_id) in all(&state.db, sql, [other], |row| <(String, bool)>::try_from(row))? {
        let is_named = [name.trim_end_matches('s'), "rowid"].iter().any(|word| key(&column).contains(word));
        let refers_elsewhere = foreign_keys
            .iter()
            .any(|declared| declared.has_parent_key() && declared.child_columns.contains(&column));
        let is_likely = if is_own_id { is_keyless && is_changed } else { is_keyless || is_changed };
        if !refers_elsewhere && (is_named || is_likely) {
            candidates
                .push((column, if is_named || is_changed { SHARE_WITH_HINT } else { SHARE_WITHOUT_HINT }));
        }
    }
    Ok(candidates)
}

/// Returns those of the rowids `wanted` that `column` of the table `other` has, if it seems to hold rowids.
fn rowids_in(
    state: &OpenState,
    table: &AffectedTable,
    other: &str,
    (column, share): (&str, f64),
    wanted: &HashSet<i64>,
) -> Result<HashSet<i64>> {
    let (column, rowid) = (identifier(column), identifier(&table.original.columns[0]));
    // A row that has its own rowid as a value refers to no other row.
    let is_same = other == key(&table.original.name);
    let condition = if is_same { format!("{column} <> {rowid}") } else { format!("{column} IS NOT NULL") };
    let values = format!("SELECT {column} AS value FROM {} WHERE {condition}", identifier(other));
    let sample = format!(
        "SELECT min(typeof(value) = 'integer') AND avg(value IN (SELECT {rowid} FROM {})) > {share} \
         FROM ({values} LIMIT {SAMPLE_SIZE})",
        table.original.quoted()
    );
    let mut found = HashSet::new();
    if state.db.query_row(&sample, [], |row| row.get::<_, Option<bool>>(0))? == Some(true) {
        let mut statement = state.db.prepare(&values)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            if let ValueRef::Integer(value) = row.get_ref(0)?
                && wanted.contains(&value)
            {
                found.insert(value);
            }
        }
    }
    Ok(found)
}
