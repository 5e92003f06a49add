//! Check of plain SQLite files: those that `backup` writes, and those that `restore` and `load` read.
//!
//! The program of a file may have a newer SQLite than this one, and functions, collations and modules of its
//! own. That is no damage. Then the [`structure`] of all pages is checked without the schema, and the rows
//! and indexes of those tables that SQLite understands.

mod definitions;
mod reports;
mod stack;
mod structure;

use anyhow::Result;
use rusqlite::{Connection, ErrorCode};

use crate::foreign_messages;
use crate::output::printable;
use crate::quoting::{identifier, text};
use definitions::Definition;
pub use stack::with_safe_schema;
pub use structure::back_up;

/// Number of objects that are named of those that were not checked.
const UNCHECKED_SHOWN: usize = 5;

/// Result of the check of a file that is not damaged.
#[derive(Default)]
pub struct CheckedFile {
    /// Objects that were not checked completely, each with the reason.
    pub unchecked: Option<String>,
    /// Reason why SQL cannot read all of the file.
    pub unreadable: Option<String>,
}

/// Reason why a file does not pass the check.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("is damaged: {0}")]
    Damaged(String),
    /// The check itself has failed, for instance for lack of space.
    #[error("cannot be checked: {0}")]
    Failed(String),
}

impl From<rusqlite::Error> for Fault {
    fn from(error: rusqlite::Error) -> Fault {
        match error.sqlite_error_code() {
            None | Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                Fault::Damaged(error.to_string())
            }
            Some(_) => Fault::Failed(error.to_string()),
        }
    }
}

/// Returns the sentence for the user about [`CheckedFile::unchecked`]. `subject` begins it.
pub fn unchecked_note(subject: &str, unchecked: &str) -> String {
    let version = rusqlite::version();
    format!(
        "{subject} was not checked completely, because it needs your program or a newer SQLite than \
         {version}. Its pages have a sound structure. Not checked: {unchecked}"
    )
}

/// Checks a whole file, whose schema the connection has not read yet. Afterwards it can read all that SQLite
/// understands. The quick check does not compare indexes with their tables. A row that violates a CHECK is no
/// damage: SQLite stores it on request.
///
/// An error continues a sentence about the file: "is damaged: ..." or "cannot be checked: ...".
pub fn check(db: &Connection, is_quick: bool) -> Result<CheckedFile> {
    Ok(examine(db, if is_quick { "quick_check" } else { "integrity_check" })?)
}

fn examine(db: &Connection, pragma: &str) -> Result<CheckedFile, Fault> {
    db.execute_batch("PRAGMA ignore_check_constraints = ON")?;
    let refusal = read_schema(db)?;
    let definitions = definitions::read(db)?;
    let mut unchecked = Vec::new();
    let mut unreadable = None;
    let mut unknown = Vec::new();
    if let Some(refusal) = &refusal {
        unknown = definitions::unknown(&definitions, refusal)?;
        unchecked.extend(unknown.iter().map(|(definition, reason)| definition.with_reason(reason)));
        unreadable = unchecked.first().cloned();
    }
    let incomplete: Vec<&Definition> =
        unknown.iter().map(|(definition, _)| *definition).filter(|unknown| unknown.has_pages()).collect();
    if !incomplete.is_empty() {
        unchecked.extend(check_tables(db, pragma, &definitions, &incomplete)?);
        check_structure(db, false)?;
    } else {
        let findings = reports::run(db, pragma, None)?;
        unchecked.extend(findings.unchecked_indexes());
        if let Some(missing) = findings.missing {
            unchecked.extend(check_tables(db, pragma, &definitions, &[])?);
            check_structure(db, true)?;
            if unchecked.is_empty() {
                unchecked.push(missing.clone());
            }
            // Rows can be read without their collations.
            if !foreign_messages::is_missing_collation(&missing) {
                unreadable.get_or_insert(missing);
            }
        }
    }
    for table in definitions.iter().filter(|table| table.kind == "table" && !table.has_pages()) {
        let opened = db.prepare(&format!("SELECT * FROM main.{}", identifier(&table.name)));
        unchecked.extend(opened.err().map(|error| table.with_reason(&error.to_string())));
    }
    Ok(CheckedFile { unchecked: listed(unchecked), unreadable })
}

/// Lets SQLite read the schema. If it refuses a definition, returns its words, and lets it skip all such.
fn read_schema(db: &Connection) -> Result<Option<String>, Fault> {
    match db.prepare("SELECT 1 FROM sqlite_master") {
        Ok(_) => Ok(None),
        Err(error) if is_refused_schema(&error.to_string()) => {
            db.execute_batch("PRAGMA writable_schema = ON")?;
            Ok(Some(error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether these are the words of a SQLite that does not understand a definition of a schema.
pub fn is_refused_schema(message: &str) -> bool {
    message.starts_with("malformed database schema")
}

/// Checks each table by itself, but those to which one of the `incomplete` definitions belongs. Returns the
/// others that cannot be checked, each with the reason.
fn check_tables(
    db: &Connection,
    pragma: &str,
    definitions: &[Definition],
    incomplete: &[&Definition],
) -> Result<Vec<String>, Fault> {
    let mut unchecked = Vec::new();
    for table in definitions.iter().filter(|table| table.kind == "table" && table.has_pages()) {
        if incomplete.iter().any(|part| part.table.eq_ignore_ascii_case(&table.name)) {
            continue;
        }
        // The pragma takes such a name for a number of reports.
        if table.name.trim_start_matches(['+', '-']).starts_with(|first: char| first.is_ascii_digit()) {
            unchecked.push(table.with_reason("SQLite cannot check it without the others"));
            continue;
        }
        let findings = reports::run(db, pragma, Some(&text(&table.name)))?;
        unchecked.extend(findings.unchecked_indexes());
        unchecked.extend(findings.missing.map(|missing| table.with_reason(&missing)));
    }
    Ok(unchecked)
}

/// Checks the structure of all pages. If SQLite `knows_all_trees`, its quick check may do that without a copy
/// of the file, since it computes no keys of indexes.
fn check_structure(db: &Connection, knows_all_trees: bool) -> Result<(), Fault> {
    // Only the program that defines a collation knows the order of its indexes. Neither the quick check nor a
    // scan needs it, but SQLite refuses to begin without a collation of this name.
    db.collation_needed(any_order)?;
    if knows_all_trees && reports::run(db, "quick_check", None)?.missing.is_none() {
        return Ok(());
    }
    structure::check(db)
}

fn any_order(db: &Connection, name: &str) -> rusqlite::Result<()> {
    db.create_collation(name, |a, b| a.cmp(b))
}

fn listed(mut unchecked: Vec<String>) -> Option<String> {
    let more = unchecked.len().saturating_sub(UNCHECKED_SHOWN);
    if more > 0 {
        unchecked.truncate(UNCHECKED_SHOWN);
        unchecked.push(format!("and {more} more"));
    }
    (!unchecked.is_empty()).then(|| printable(&unchecked.join(", ")))
}

#[cfg(test)]
#[path = "check_test.rs"]
mod tests;
