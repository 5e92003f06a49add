//! Prints an undo as an SQL script, which the operator can edit to resolve conflicts.
//!
//! The script has the statements of a draft, in the same order. SQL cannot turn triggers off, so it drops the
//! triggers of the changed tables, and creates them again in the same transaction. Each conflict is marked by
//! a line that is not valid SQL. So a script whose conflicts the operator has not looked at fails, and
//! changes nothing.
//!
//! Foreign keys are off, so that their actions do not run. Instead, the script counts the rows without a
//! parent at its start and at its end, and fails if it has added any that the database did not have before
//! the mistake.

use std::collections::HashMap;

use anyhow::Result;

use super::draft::{Draft, OtherConflict};
use super::pages::Mirror;
use super::rows::foreign_keys::ForeignKey;
use super::rows::{Action, AffectedTable, Mistake, OpenState, RowChange, Table};
use super::value::StoredValue;
use crate::import::schema::{SchemaObject, all};
use crate::output::printable;
use crate::quoting::{identifier, terminated};

const INSTRUCTIONS: &str = "\
-- Each line that begins with CONFLICT makes this script fail. Resolve the conflict, and remove the line.
-- It concerns the statement directly below it, unless it says otherwise.
-- If you give a row another key, change every statement that uses the old key, above and below.
-- Unlike `dqlite undo`, the script does not notice changes that are made after it was printed.
PRAGMA foreign_keys = OFF;
BEGIN IMMEDIATE;";

/// Prints a conflict that no single statement causes.
fn print_general_conflict(table: &str, row: Option<&str>, text: &str) {
    let row = row.map(|row| format!(" ({row})")).unwrap_or_default();
    println!("CONFLICT; -- Not about one statement: {}\n", printable(&format!("{table}{row}: {text}")));
}

/// Prints the script that reverts `mistake`. `subject` names its commits.
pub fn print(subject: &str, mistake: &Mistake, draft: &Draft, mirror: &Mirror) -> Result<()> {
    println!("-- Reverts {subject}.\n{INSTRUCTIONS}");
    let is_maintained =
        |table: &AffectedTable| draft.indexes.iter().any(|index| index.maintains(&table.original));
    let tables = Vec::from_iter(mistake.changed_tables().filter(|table| !is_maintained(table)));
    for OtherConflict { table, row, text } in &draft.conflicts {
        print_general_conflict(table, row.as_deref(), text);
    }
    for table in &mistake.tables {
        let AffectedTable { number, original, .. } = table;
        if let Some(obstacle) = &table.obstacle {
            print_general_conflict(&original.name, None, &obstacle.text);
        }
        let without_statement: &[_] = if is_maintained(table) { &Action::ALL } else { &[Action::Keep] };
        mistake.ledger.each(*number, without_statement, |change| {
            if let Some(obstacle) = change.conflict() {
                print_general_conflict(&original.name, Some(&condition(original, &change)), &obstacle.text);
            }
            Ok(())
        })?;
    }
    let newest = OpenState::read(mirror.pages())?;
    let is_changed = |name: &str| tables.iter().any(|table| table.original.name.eq_ignore_ascii_case(name));
    let objects = newest.catalog.objects.iter();
    let triggers =
        Vec::from_iter(objects.filter(|object| object.kind == "trigger" && is_changed(&object.table)));
    for trigger in &triggers {
        println!("DROP TRIGGER {};", identifier(&trigger.name));
    }
    let (created, others): (Vec<_>, Vec<_>) =
        mistake.objects_to_create().partition(|object| object.kind == "table");
    let settings = draft.indexes.iter().flat_map(|index| &index.settings);
    for sql in created.into_iter().map(|object| &object.sql).chain(settings) {
        println!("{}", terminated(sql));
    }
    let before = mistake.before().open()?;
    for (number, foreign_key) in draft.foreign_keys.iter().enumerate() {
        print_orphan_count(number, foreign_key, [&before, &newest])?;
    }
    if !draft.is_checked && draft.triggers().next().is_some() {
        println!(
            "-- These triggers update full-text indexes. Their result is unchecked, because of the conflicts."
        );
    }
    for (number, trigger) in draft.triggers().enumerate() {
        println!("CREATE TRIGGER dqlite_undo_{number} {trigger};");
    }
    print_rows(mistake, &tables)?;
    for number in 0..draft.triggers().count() {
        println!("DROP TRIGGER dqlite_undo_{number};");
    }
    for sql in others.into_iter().chain(triggers).map(|SchemaObject { sql, .. }| sql).chain(&draft.sequences)
    {
        println!("{}", terminated(sql));
    }
    for (number, foreign_key) in draft.foreign_keys.iter().enumerate() {
        let table = format!("dqlite_undo_orphans_{number}");
        println!(
            "INSERT INTO {table} SELECT NULL, NULL FROM ({}) o \
             WHERE o.count > (SELECT total(a.count) FROM {table} a WHERE a.key = o.key);",
            foreign_key.all_orphans()
        );
        println!("DROP TABLE {table};");
    }
    println!("COMMIT;");
    Ok(())
}

/// Prints the statements that store how many orphans each value of `foreign_key` may have at the end.
fn print_orphan_count(number: usize, foreign_key: &ForeignKey, states: [&OpenState; 2]) -> Result<()> {
    let table = format!("dqlite_undo_orphans_{number}");
    let ForeignKey { child, parent, .. } = foreign_key;
    let failure =
        identifier(&printable(&format!("a row of {child} would refer to a missing row of {parent}")));
    println!("CREATE TABLE {table} (key UNIQUE, count, CONSTRAINT {failure} CHECK (count IS NOT NULL));");
    println!("INSERT INTO {table} {};", foreign_key.all_orphans());
    let orphans_in = |state: &OpenState| -> Result<Vec<(String, i64)>> {
        let Some(same) = foreign_key.in_state(&state.db)? else { return Ok(Vec::new()) };
        let read = |row: &rusqlite::Row| Ok((StoredValue::from(row.get_ref(0)?).literal(), row.get(1)?));
        Ok(all(&state.db, &same.all_orphans(), [], read)?)
    };
    let [before, newest] = states;
    let newest: HashMap<String, i64> = orphans_in(newest)?.into_iter().collect();
    for (key, count) in orphans_in(before)? {
        if newest.get(&key).is_none_or(|now| *now < count) {
            println!(
                "INSERT INTO {table} VALUES ({key}, {count}) \
                 ON CONFLICT (key) DO UPDATE SET count = count + {count};"
            );
        }
    }
    Ok(())
}

/// Prints the statements for the rows, in the phases that the module `revert` describes.
fn print_rows(mistake: &Mistake, tables: &[&AffectedTable]) -> Result<()> {
    let ledger = &mistake.ledger;
    for action in [Action::Delete, Action::Update] {
        for AffectedTable { number, original, .. } in tables {
            ledger.each(*number, &[action], |change| {
                let (name, condition) = (original.quoted(), condition(original, &change));
                // A conflicting row takes no detour, or removing its INSERT would lose the row.
                if change.obstacle.is_none() && ledger.has_detour(change.id)? {
                    println!("DELETE FROM {name} WHERE {condition}; -- The row is inserted again below.");
                } else if action == Action::Delete {
                    print_statement(&change, &format!("DELETE FROM {name} WHERE {condition}"));
                } else {
                    let assignments = assignments(original, &change);
                    print_statement(
                        &change,
                        &format!("UPDATE OR ABORT {name} SET {assignments} WHERE {condition}"),
                    );
                }
                Ok(())
            })?;
        }
    }
    let print_detours = |AffectedTable { number, original, current, .. }: &AffectedTable, is_displaced| {
        ledger.each_detour(*number, is_displaced, |change, mut detour| {
            match (&change.obstacle, change.action) {
                (Some(_), Action::Update) => return Ok(()),
                (None, _) if is_displaced => detour.row[0] = StoredValue::Null,
                _ => {}
            }
            let table = current.as_ref().filter(|_| change.action == Action::Update).unwrap_or(original);
            print_statement(&change, &table.insertion(&literals(&detour.row)));
            Ok(())
        })
    };
    for table in tables {
        print_detours(table, false)?;
        ledger.each(table.number, &[Action::Insert], |change| {
            if !ledger.has_detour(change.id)? {
                print_statement(&change, &table.original.insertion(&literals(&change.before)));
            }
            Ok(())
        })?;
    }
    tables.iter().try_for_each(|table| print_detours(table, true))
}

fn print_statement(change: &RowChange, sql: &str) {
    match (&change.obstacle, change.conflict()) {
        (_, Some(obstacle)) => println!("CONFLICT; -- {}\n{sql};", printable(&obstacle.text)),
        // The row is gone already, and its key may belong to a new row.
        (Some(_), None) => {}
        (None, None) => println!("{sql};"),
    }
}

fn literals(row: &[StoredValue]) -> Vec<String> {
    row.iter().map(StoredValue::literal).collect()
}

fn condition(table: &Table, change: &RowChange) -> String {
    table.condition(|number| change.key.get(number - 1).unwrap_or(&StoredValue::Null).literal())
}

fn assignments(table: &Table, change: &RowChange) -> String {
    let assignment =
        |at: usize| format!("{} = {}", identifier(&table.columns[at]), change.before[at].literal());
    Vec::from_iter(change.changed_columns().map(assignment)).join(", ")
}
