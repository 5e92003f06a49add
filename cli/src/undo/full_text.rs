//! Decides how an undo keeps the full-text indexes of the reverted tables correct.
//!
//! The internal tables of an index cannot be reverted row by row, because every later commit rewrites them.
//! An index that stores its own texts is reverted like a table. But an index of another table's rows is
//! usually maintained by triggers, and an undo runs no triggers.
//!
//! Rebuilding such an index can take minutes, during which the undo would hold the write lock. So the undo
//! makes temporary copies of the triggers, and leaves out every statement that does not write to an index.
//! For example, a trigger inserts into `notes_fts` and into `audit`. The copy only inserts into `notes_fts`.
//!
//! An index is rebuilt if its triggers are incomplete, or if they read tables, whose state in the middle of
//! an undo is undefined. An index without stored texts cannot be rebuilt, so the undo is then refused.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use dqlite::tooling::sql_text::{SqlToken, next_token};

use super::rows::{Action, AffectedTable, Catalog, Mistake, TableRole};
use crate::import::full_text::content;
use crate::import::schema::{SchemaObject, key};
use crate::import::tokens::tokens;
use crate::quoting::identifier;

/// The first release of SQLite that runs temporary triggers while all other triggers are disabled.
const TEMPORARY_TRIGGERS_VERSION: i32 = 3_035_000;

/// The work that keeps the full-text indexes correct.
#[derive(Default)]
pub struct IndexUpkeep {
    /// The text of each copied trigger after its name.
    pub triggers: Vec<String>,
    /// The statements that rebuild indexes, after all rows are reverted.
    pub rebuilds: Vec<String>,
}

/// A trigger, split into parts.
struct Trigger<'a> {
    table: String,
    /// The text from after the name up to and including BEGIN.
    head: &'a str,
    /// The statements of the body, each with its semicolon.
    statements: Vec<&'a str>,
}

impl Trigger<'_> {
    fn parse(object: &SchemaObject) -> Option<Trigger<'_>> {
        let sql = &object.sql;
        let mut rest = sql.as_bytes();
        let offset = |rest: &[u8]| sql.len() - rest.len();
        // SQLite stores every trigger as CREATE TRIGGER and its plain name.
        for _ in 0..3 {
            next_token(&mut rest)?;
        }
        let head_start = offset(rest);
        let mut previous = next_token(&mut rest)?;
        loop {
            let token = next_token(&mut rest)?;
            if token.text().eq_ignore_ascii_case(b"begin") && previous.text() != b"." {
                break;
            }
            previous = token;
        }
        let mut start = offset(rest);
        let mut trigger =
            Trigger { table: key(&object.table), head: &sql[head_start..start], statements: Vec::new() };
        while let Some(token) = next_token(&mut rest) {
            if matches!(token, SqlToken::Semicolon) {
                trigger.statements.push(&sql[start..offset(rest)]);
                start = offset(rest);
            }
        }
        Some(trigger)
    }

    /// Returns `insert`, `update` or `delete`.
    fn event(&self) -> Option<String> {
        tokens(self.head).into_iter().find(|token| ["insert", "update", "delete"].contains(&&**token))
    }

    /// Returns the text of a copy that only writes to `index`, unless this trigger does not write to it.
    fn reduced_to(&self, index: &str) -> Option<String> {
        let writes_index = |statement: &&str| {
            let tokens = tokens(statement);
            let words = Vec::from_iter(tokens.iter().take(5).map(String::as_str));
            match words[..] {
                ["insert", "or", _, "into", target]
                | ["insert" | "replace", "into", target, ..]
                | ["delete", "from", target, ..]
                | ["update", "or", _, target, ..]
                | ["update", target, ..] => target == index,
                _ => false,
            }
        };
        let body: String = self.statements.iter().copied().filter(writes_index).collect();
        (!body.is_empty()).then(|| format!("{}{body} END", self.head))
    }
}

/// Returns the copies of `table`'s triggers that write to `index`, and whether they suffice to maintain it.
fn copies_for(triggers: &[Trigger], table: &AffectedTable, index: &str) -> (Vec<String>, bool) {
    let mut copies = Vec::new();
    let mut events = BTreeSet::new();
    for trigger in triggers.iter().filter(|trigger| trigger.table == key(&table.original.name)) {
        if let Some(copy) = trigger.reduced_to(index) {
            copies.push(copy);
            events.extend(trigger.event());
        }
    }
    let reads_tables = |copy: &String| {
        tokens(copy).windows(2).any(|pair| pair[1] == "from" && !["delete", "distinct"].contains(&&*pair[0]))
    };
    let suffice = events.contains("insert")
        && events.contains("delete")
        && (events.contains("update") || table.counts[Action::Update as usize] == 0)
        && !copies.iter().any(reads_tables)
        && rusqlite::version_number() >= TEMPORARY_TRIGGERS_VERSION;
    (copies, suffice)
}

impl IndexUpkeep {
    /// Plans the upkeep. `catalog` is the newest schema, with the dropped tables but without their triggers.
    pub fn plan(mistake: &Mistake, catalog: &Catalog) -> Result<IndexUpkeep> {
        let triggers = catalog.objects.iter().filter(|object| object.kind == "trigger");
        let triggers = Vec::from_iter(triggers.filter_map(Trigger::parse));
        let mut upkeep = IndexUpkeep::default();
        for index in catalog.objects.iter().filter(|object| object.is_virtual) {
            let name = key(&index.name);
            let role = catalog.role(index);
            // A full-text table that is younger than the mistake has never had the reverted rows.
            let is_younger = role == TableRole::FullText && mistake.before.catalog.table(&name).is_none();
            if !is_younger && ![TableRole::ExternalIndex, TableRole::ContentlessIndex].contains(&role) {
                continue;
            }
            let content = content(&index.sql);
            let is_of_view = content.as_ref().is_some_and(|content| catalog.table(content).is_none());
            let mut copies = Vec::new();
            let mut is_maintained = !mistake.dropped.iter().any(|object| key(&object.name) == name);
            let mut is_affected = false;
            for table in mistake.changed_tables() {
                let (own, suffice) = copies_for(&triggers, table, &name);
                let is_content = is_of_view || content == Some(key(&table.original.name));
                if is_content || !own.is_empty() {
                    is_maintained &= suffice;
                    is_affected |= is_content || is_younger;
                }
                copies.extend(own);
            }
            if let Some(has_other_documents) = mistake.changed_indexes.get(&name) {
                // Triggers also write to the index for an UPDATE that changes nothing.
                let has_triggers = triggers.iter().any(|trigger| trigger.reduced_to(&name).is_some());
                is_affected |= *has_other_documents || !has_triggers || !copies.is_empty();
            }
            if is_maintained && !copies.is_empty() {
                upkeep.triggers.extend(copies);
            } else if is_affected && role == TableRole::ExternalIndex {
                upkeep
                    .rebuilds
                    .push(format!("INSERT INTO {0} ({0}) VALUES ('rebuild')", identifier(&index.name)));
            } else if is_affected {
                bail!(
                    "the full-text index {} cannot be rebuilt, and has no triggers that could update it",
                    index.name
                );
            }
        }
        Ok(upkeep)
    }
}
