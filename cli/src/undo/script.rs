//! Prints an undo as an SQL script, which the operator can edit to resolve conflicts.
//!
//! SQL cannot turn triggers off, so the script drops the triggers of the changed tables, and creates them
//! again in the same transaction. Each conflict is marked by a line that is not valid SQL. So a script whose
//! conflicts the operator has not looked at fails, and changes nothing.

use anyhow::Result;

use super::pages::{Mirror, PageConnection};
use super::revert::{Draft, OtherConflict};
use super::rows::{Action, Catalog, Mistake, RowChange, Table};
use super::value::StoredValue;
use crate::import::schema::SchemaObject;
use crate::output::printable;
use crate::quoting::{identifier, terminated};

const INSTRUCTIONS: &str = "\
-- Each line that begins with CONFLICT makes this script fail. Correct or remove the statement
-- below it, and then remove the line. Also correct the rows that refer to such a row.
-- Unlike `dqlite undo`, the script does not notice changes that are made after it was printed.
PRAGMA foreign_keys = OFF;
BEGIN IMMEDIATE;";

fn print_conflict(text: &str) {
    println!("CONFLICT; -- {}", printable(text));
}

/// Prints the script that reverts `mistake`. `subject` names its commits.
pub fn print(subject: &str, mistake: &Mistake, draft: &Draft, mirror: &Mirror) -> Result<()> {
    println!("-- Reverts {subject}.\n{INSTRUCTIONS}");
    for OtherConflict { table, row, text } in &draft.conflicts {
        print_conflict(&format!(
            "{table}{}: {text}",
            row.as_ref().map(|row| format!(" ({row})")).unwrap_or_default()
        ));
    }
    let catalog = Catalog::read(&*PageConnection::reader(mirror.pages())?)?;
    let is_changed =
        |name: &str| mistake.changed_tables().any(|table| table.original.name.eq_ignore_ascii_case(name));
    let triggers = Vec::from_iter(
        catalog.objects.iter().filter(|object| object.kind == "trigger" && is_changed(&object.table)),
    );
    for trigger in &triggers {
        println!("DROP TRIGGER {};", identifier(&trigger.name));
    }
    let (tables, others): (Vec<_>, Vec<_>) =
        mistake.objects_to_create().partition(|object| object.kind == "table");
    for SchemaObject { sql, .. } in tables {
        println!("{}", terminated(sql));
    }
    for (number, trigger) in draft.upkeep.triggers.iter().enumerate() {
        println!("CREATE TRIGGER dqlite_undo_{number} {trigger};");
    }
    for table in &mistake.tables {
        if let Some(obstacle) = &table.obstacle {
            print_conflict(&format!("{}: {}", table.original.name, obstacle.text));
        }
        mistake.ledger.each(table.number, &Action::ALL, |change| {
            print_change(&table.original, &change);
            Ok(())
        })?;
    }
    for number in 0..draft.upkeep.triggers.len() {
        println!("DROP TRIGGER dqlite_undo_{number};");
    }
    for sql in others
        .into_iter()
        .chain(triggers)
        .map(|object| &object.sql)
        .chain(&draft.sequences)
        .chain(&draft.upkeep.rebuilds)
    {
        println!("{}", terminated(sql));
    }
    println!("COMMIT;");
    Ok(())
}

fn print_change(table: &Table, change: &RowChange) {
    let name = table.quoted();
    let condition = || table.condition(|number| change.key[number - 1].literal());
    match (&change.obstacle, change.conflict()) {
        (_, Some(obstacle)) if change.action == Action::Keep => {
            print_conflict(&format!("{} ({}): {}", table.name, condition(), obstacle.text));
        }
        (_, Some(obstacle)) => print_conflict(&obstacle.text),
        // The row is gone already, and its key may belong to a new row.
        (Some(_), None) => return,
        (None, None) => {}
    }
    match change.action {
        Action::Delete => println!("DELETE FROM {name} WHERE {};", condition()),
        Action::Insert => {
            println!("{};", table.insertion(change.before.iter().map(StoredValue::literal).collect()))
        }
        Action::Update => {
            let assignment =
                |at: usize| format!("{} = {}", identifier(&table.columns[at]), change.before[at].literal());
            let assignments = Vec::from_iter(change.changed_columns().map(assignment));
            println!("UPDATE OR ABORT {name} SET {} WHERE {};", assignments.join(", "), condition());
        }
        Action::Keep => {}
    }
}
