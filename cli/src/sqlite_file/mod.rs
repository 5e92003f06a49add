//! Checks an ordinary SQLite file for damage, even if the local SQLite does not understand its whole schema.
//!
//! The `dqlite` command checks each file that it writes as a backup, and each file that it imports into a
//! cluster. `PRAGMA integrity_check` alone is not enough for that. The application that owns the file may use
//! a newer SQLite than the command has, or its own functions, collations and virtual table modules. The
//! pragma then fails although the file is intact.
//!
//! In that case, [`check`] does as much as is possible without the application:
//!
//! 1. It runs the pragma separately for each table that the local SQLite understands.
//! 2. It checks the b-tree structure of all pages, which needs no table definitions.
//! 3. It returns the names of the objects whose content it could not check, so that the command can tell the
//!    user.
//!
//! # Submodules
//!
//! * [`definitions`] tells a schema from a newer SQLite apart from a damaged schema.
//! * [`integrity_reports`] runs the pragma, and filters out its known false alarms.
//! * [`structure`] implements step 2.
//! * [`memory`] speeds up the check of a large file.
//! * [`stack`] keeps a deeply nested schema from overflowing the stack during a check.

mod definitions;
mod integrity_reports;
mod memory;
mod stack;
mod structure;

use anyhow::Result;
use rusqlite::{Connection, ErrorCode};

use crate::foreign_messages;
use crate::output::printable;
use crate::quoting::{identifier, text};
use definitions::Definition;
use integrity_reports::PROBLEMS_SHOWN;
pub use memory::FileReading;
pub use stack::{large_stack_thread, with_large_stack, with_safe_schema};
pub use structure::back_up;

/// Maximum number of unchecked objects that a message lists.
const UNCHECKED_SHOWN: usize = 5;

/// The limits of a check that has found no damage.
#[derive(Default)]
pub struct CheckedFile {
    /// A list of the objects that could not be checked completely, each with the reason. `None` if everything
    /// was checked.
    pub unchecked: Option<String>,
    /// The reason why the local SQLite cannot read the whole file with SQL, or `None` if it can.
    pub unreadable: Option<String>,
    /// SQLite's first reports about indexes and rows that a lenient check has let pass.
    pub faults: Option<String>,
}

impl CheckedFile {
    /// Formats [`CheckedFile::faults`] as a warning that starts with `subject`, such as "The file".
    pub fn fault_note(&self, subject: &str) -> Option<String> {
        let faults = self.faults.as_ref()?;
        Some(format!(
            "{subject} fails PRAGMA integrity_check, although all its rows can be read: {faults}. If the \
             check also fails in your application, correct the rows and run REINDEX there"
        ))
    }
}

/// How a check treats a file whose pages are sound, but whose indexes or constraints disagree with its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// Such a file counts as damaged.
    Strict,
    /// Such a file passes with [`CheckedFile::faults`]. This is for an exact copy of a cluster's database,
    /// whose owner needs the copy most of all before a repair.
    Lenient,
    /// Works like `Lenient`, but does not compare the indexes with their tables.
    Quick,
}

impl Strictness {
    /// Returns the strictness for a command with the option `--quick`.
    pub fn of_option(is_quick: bool) -> Strictness {
        if is_quick { Strictness::Quick } else { Strictness::Strict }
    }
}

/// Reason why a file does not pass the check. The message continues a sentence that starts with the file's
/// name.
#[derive(Debug, thiserror::Error)]
enum FileCheckError {
    #[error("is damaged: {0}")]
    Damaged(String),
    /// Only a strict check fails in this way.
    #[error("is damaged: {0}. All its rows can be read, so `backup --quick` and `restore --quick` accept it")]
    Inconsistent(String),
    /// The check itself has failed, for example for lack of disk space. The file may be intact.
    #[error("cannot be checked: {0}")]
    Failed(String),
}

impl From<rusqlite::Error> for FileCheckError {
    fn from(error: rusqlite::Error) -> FileCheckError {
        match error.sqlite_error_code() {
            None | Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                FileCheckError::Damaged(error.to_string())
            }
            Some(_) => FileCheckError::Failed(error.to_string()),
        }
    }
}

/// Formats [`CheckedFile::unchecked`] as a message for the user. The message starts with `subject`, such as
/// "The file".
pub fn unchecked_note(subject: &str, unchecked: &str) -> String {
    let version = rusqlite::version();
    format!(
        "{subject} was not checked completely, because it needs your program or a newer SQLite than \
         {version}. Its pages have a sound structure. Not checked: {unchecked}"
    )
}

/// Checks the whole database of `db`. The connection must not have `writable_schema` on. Afterwards, it can
/// read every object that the local SQLite understands.
///
/// A row that violates a CHECK constraint does not count as damage, because SQLite stores such rows under
/// `PRAGMA ignore_check_constraints`.
///
/// The text of an error continues a sentence about the file: "is damaged: ..." or "cannot be checked: ...".
pub fn check(db: &Connection, strictness: Strictness, reading: FileReading) -> Result<CheckedFile> {
    let verdict = examine(db, strictness, reading)?;
    // A failure only keeps the memory until the connection is closed.
    let _ = memory::release(db);
    Ok(verdict)
}

/// Returns whether [`check`] is worth running in parallel with other work on the file. That is so for a large
/// file with indexes that passes `PRAGMA quick_check`: its pages and its schema are sound, but the slow
/// comparison of the indexes with their tables remains.
pub fn may_defer_check(db: &Connection) -> bool {
    let holds = |sql| db.query_row(sql, [], |row| row.get::<_, String>(0)).is_ok_and(|found| found == "ok");
    memory::large_size(db).is_some()
        && holds("SELECT 'ok' FROM sqlite_master WHERE type = 'index'")
        && db.execute_batch("PRAGMA ignore_check_constraints = ON").is_ok()
        && holds("PRAGMA quick_check(1)")
}

fn examine(
    db: &Connection,
    strictness: Strictness,
    reading: FileReading,
) -> Result<CheckedFile, FileCheckError> {
    db.execute_batch("PRAGMA ignore_check_constraints = ON")?;
    let refusal = read_schema(db)?;
    memory::enlarge(db, reading)?;
    let definitions = definitions::read(db)?;
    let mut unchecked = Vec::new();
    let mut unreadable = None;
    let mut faults = Vec::new();
    let mut unknown = Vec::new();
    if let Some(refusal) = &refusal {
        unknown = definitions::unknown(&definitions, refusal)?;
        unchecked.extend(unknown.iter().map(|(definition, reason)| definition.with_reason(reason)));
        unreadable = unchecked.first().cloned();
    }
    let incomplete: Vec<&Definition> =
        unknown.iter().map(|(definition, _)| *definition).filter(|unknown| unknown.has_pages()).collect();
    if !incomplete.is_empty() {
        unchecked.extend(check_tables(db, strictness, &definitions, &incomplete, &mut faults)?);
        check_structure(db, false)?;
    } else {
        let findings = integrity_reports::run(db, strictness, None)?;
        unchecked.extend(findings.unchecked_indexes());
        faults.extend(findings.faults);
        if let Some(missing) = findings.missing {
            unchecked.extend(check_tables(db, strictness, &definitions, &[], &mut faults)?);
            check_structure(db, true)?;
            if unchecked.is_empty() {
                unchecked.push(missing.clone());
            }
            // A missing collation does not prevent reading the rows, unlike a missing function or module.
            if !foreign_messages::is_missing_collation(&missing) {
                unreadable.get_or_insert(missing);
            }
        }
    }
    for table in definitions.iter().filter(|table| table.kind == "table" && !table.has_pages()) {
        let opened = db.prepare(&format!("SELECT * FROM main.{}", identifier(&table.name)));
        if let Err(error) = opened {
            unchecked.push(table.with_reason(&error.to_string()));
        }
    }
    faults.truncate(PROBLEMS_SHOWN);
    let faults = (!faults.is_empty()).then(|| printable(&faults.join("; ")));
    Ok(CheckedFile { unchecked: listed(unchecked), unreadable, faults })
}

/// Makes SQLite load the schema. If SQLite rejects a definition, returns the error message, and turns on
/// `writable_schema` so that SQLite skips all such definitions from then on.
fn read_schema(db: &Connection) -> Result<Option<String>, FileCheckError> {
    match db.prepare("SELECT 1 FROM sqlite_master") {
        Ok(_) => Ok(None),
        Err(error) if is_refused_schema(&error.to_string()) => {
            db.execute_batch("PRAGMA writable_schema = ON")?;
            Ok(Some(error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns whether `message` is SQLite's error for a definition in the schema that it cannot parse.
pub fn is_refused_schema(message: &str) -> bool {
    message.starts_with("malformed database schema")
}

/// Checks each ordinary table separately. Returns the tables and indexes that could not be checked, each with
/// the reason, and adds the reports that a lenient check lets pass to `faults`.
///
/// `incomplete` has the tables and indexes whose definitions SQLite has rejected. The tables to which they
/// belong are skipped, and are not in the result.
fn check_tables(
    db: &Connection,
    strictness: Strictness,
    definitions: &[Definition],
    incomplete: &[&Definition],
    faults: &mut Vec<String>,
) -> Result<Vec<String>, FileCheckError> {
    let mut unchecked = Vec::new();
    for table in definitions.iter().filter(|table| table.kind == "table" && table.has_pages()) {
        if incomplete.iter().any(|part| part.table.eq_ignore_ascii_case(&table.name)) {
            continue;
        }
        // The pragma would take a name that starts like a number for the maximum number of errors to report.
        if table.name.trim_start_matches(['+', '-']).starts_with(|first: char| first.is_ascii_digit()) {
            unchecked.push(table.with_reason("SQLite cannot check it separately from the other tables"));
            continue;
        }
        let findings = integrity_reports::run(db, strictness, Some(&text(&table.name)))?;
        unchecked.extend(findings.unchecked_indexes());
        faults.extend(findings.faults);
        if let Some(missing) = findings.missing {
            unchecked.push(table.with_reason(&missing));
        }
    }
    Ok(unchecked)
}

/// Checks the b-tree structure of all pages.
///
/// `knows_all_trees` says that SQLite has accepted the definitions of all tables and indexes. Then
/// `PRAGMA quick_check` is tried first, which computes no index keys and so usually needs nothing from the
/// application. That avoids [`structure::check`], which may have to copy the file.
fn check_structure(db: &Connection, knows_all_trees: bool) -> Result<(), FileCheckError> {
    // Only the application knows the order that its collations define. Neither the quick check nor a table
    // scan needs that order, but SQLite refuses to start unless a collation with the name exists.
    db.collation_needed(any_order)?;
    if knows_all_trees && integrity_reports::run(db, Strictness::Quick, None)?.missing.is_none() {
        return Ok(());
    }
    structure::check(db)
}

/// Registers a placeholder for the application's collation `name`. The placeholder compares bytes.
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
