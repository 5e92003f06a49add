//! Runs `PRAGMA integrity_check` or `PRAGMA quick_check`, and filters out the known false alarms.
//!
//! The `dqlite` command refuses a damaged SQLite file when it backs up or imports a database. But these
//! pragmas also report problems in some intact files, which the user could then neither back up nor import.
//! This module recognises three kinds of such reports:
//!
//! * A row is "missing from" an index whose keys are computed by an expression. The pragma evaluates the
//!   expression again, and may get another result than the application did, for example because the
//!   application has overridden a built-in function.
//! * SQLite is "unable to validate" a full-text index that does not store its texts, because there is nothing
//!   to compare the index with.
//! * A column is said to hold a NULL or a value of the wrong type, because of a bug in SQLite 3.40.
//!
//! In the first two cases, the file is accepted, and the command tells the user that the index could not be
//! checked. In the third case, this module searches the column with a query, and ignores the report if there
//! is no such value. Every other report counts as damage, unless the check is
//! [lenient](Strictness::Lenient) and the report is not about the structure of the pages.

use std::collections::{BTreeSet, HashSet};

use rusqlite::{Connection, ErrorCode, OptionalExtension};

use super::{FileCheckError, Strictness};
use crate::quoting::identifier;

/// Maximum number of problems that the error for a damaged file lists.
pub const PROBLEMS_SHOWN: usize = 3;
/// The start of the one report in which SQLite lists all malformed pages.
const STRUCTURE_REPORT: &str = "*** in database";

/// The parts of a file that a pragma could not check, in a run that has found no damage.
#[derive(Default)]
pub struct PragmaFindings {
    /// SQLite's error if the pragma could not run, because SQLite lacks a function, a collation or a module
    /// of the application.
    pub missing: Option<String>,
    /// The reports that a lenient check has let pass.
    pub faults: Vec<String>,
    /// Indexes with computed keys for which the local SQLite computes other keys than the file has. The
    /// application may have overridden a built-in function. Releases of SQLite also differ, for example in
    /// the digits of a number that is converted to text.
    differing: BTreeSet<String>,
    /// Full-text tables whose index cannot be verified, because SQLite cannot read the indexed texts.
    without_texts: BTreeSet<String>,
}

impl PragmaFindings {
    /// Describes each index that could not be compared with its table, together with the reason.
    pub fn unchecked_indexes(&self) -> impl Iterator<Item = String> {
        let reason = "this SQLite computes other keys; if PRAGMA integrity_check also fails in your \
                      application, run REINDEX there";
        let differing = self.differing.iter().map(move |name| format!("index {name} ({reason})"));
        let without_texts = self.without_texts.iter();
        differing.chain(
            without_texts.map(|name| format!("table {name} (SQLite cannot read the texts of its index)")),
        )
    }
}

/// Checks the whole database, or only `table`, whose name must be quoted for SQL. Fails if any report is not
/// a known false alarm, and `strictness` does not let it pass.
pub fn run(
    db: &Connection,
    strictness: Strictness,
    table: Option<&str>,
) -> Result<PragmaFindings, FileCheckError> {
    let mut findings = PragmaFindings::default();
    let pragma = if strictness == Strictness::Quick { "quick_check" } else { "integrity_check" };
    match problems(db, pragma, table, &mut findings) {
        Ok(problems) if problems.is_empty() => {}
        // SQLite checks the structure first, so no limit on the number of reports can hide this one.
        Ok(problems) if problems.iter().any(|problem| problem.starts_with(STRUCTURE_REPORT)) => {
            return Err(FileCheckError::Damaged(problems.join("; ")));
        }
        Ok(problems) if strictness == Strictness::Strict => {
            return Err(FileCheckError::Inconsistent(problems.join("; ")));
        }
        Ok(problems) => findings.faults = problems,
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::Unknown) => {
            findings.missing = Some(error.to_string());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(findings)
}

/// Runs the pragma, and returns up to [`PROBLEMS_SHOWN`] reports of real damage. Records in `findings` the
/// indexes and full-text tables that cannot be checked.
fn problems(
    db: &Connection,
    pragma: &str,
    table: Option<&str>,
    findings: &mut PragmaFindings,
) -> rusqlite::Result<Vec<String>> {
    let PragmaFindings { differing, without_texts, .. } = findings;
    let mut problems = Vec::new();
    let mut refuted = HashSet::new();
    // The pragma stops after a given number of reports. False alarms count toward that limit and may hide
    // real damage, so after any false alarm the pragma runs again without a limit.
    let limits = [PROBLEMS_SHOWN.to_string(), i32::MAX.to_string()];
    for argument in table.map_or(limits.to_vec(), |table| vec![table.into()]) {
        problems.clear();
        let mut statement = db.prepare(&format!("PRAGMA {pragma}({argument})"))?;
        let mut lines = statement.query_map([], |row| row.get::<_, String>(0))?;
        while problems.len() < PROBLEMS_SHOWN
            && let Some(line) = lines.next().transpose()?
        {
            if let Some((_, index)) = line.split_once(" missing from index ")
                && (differing.contains(index) || has_computed_keys(db, index) == Ok(true))
            {
                differing.insert(index.into());
            } else if let Some(table) = table_without_texts(&line) {
                without_texts.insert(table.into());
            } else if refuted.contains(&line) || is_refuted(db, &line) == Ok(true) {
                refuted.insert(line);
            } else if line != "ok" {
                problems.push(line);
            }
        }
        if refuted.is_empty() && differing.is_empty() && without_texts.is_empty() {
            break;
        }
    }
    Ok(problems)
}

/// If `report` says that SQLite could not run the check of a full-text index, returns the name of the table.
///
/// Newer releases of SQLite make this report, ending in "SQL logic error", for every intact FTS4 table with
/// `content=''`. For a damaged index, the report ends with another reason.
fn table_without_texts(report: &str) -> Option<&str> {
    let rest = report.strip_prefix("unable to validate the inverted index for FTS")?;
    rest.split_once(" table main.")?.1.strip_suffix(": SQL logic error")
}

/// Returns whether the index has a key that is an expression or a virtual generated column.
fn has_computed_keys(db: &Connection, index: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_master i, pragma_index_info(i.name) k \
               LEFT JOIN pragma_table_xinfo(i.tbl_name) c ON c.cid = k.cid \
               WHERE i.type = 'index' AND i.name = ? AND (k.cid = -2 OR c.hidden = 2))";
    db.query_row(sql, [index], |row| row.get(0))
}

/// Returns true if `report` is of the form "NULL value in t.a", and a query shows that the column has no such
/// value.
///
/// SQLite 3.40 makes such reports about intact WITHOUT ROWID tables whose primary key is not their first
/// column.
fn is_refuted(db: &Connection, report: &str) -> rusqlite::Result<bool> {
    let Some((what, place)) = report.split_once(" value in ") else { return Ok(false) };
    let condition = match what {
        "NULL" => "typeof(v) = 'null'",
        // The report means a text that a numeric column would have converted to a number.
        "TEXT" => "typeof(v) = 'text' AND CAST(v AS NUMERIC) = v || ''",
        "NUMERIC" => "typeof(v) IN ('integer', 'real')",
        "non-INT" | "non-INTEGER" => "typeof(v) NOT IN ('null', 'integer')",
        "non-REAL" => "typeof(v) NOT IN ('null', 'real')",
        "non-TEXT" => "typeof(v) NOT IN ('null', 'text')",
        "non-BLOB" => "typeof(v) NOT IN ('null', 'blob')",
        _ => return Ok(false),
    };
    let sql = "SELECT t.name, c.name FROM sqlite_master t, pragma_table_xinfo(t.name) c \
               WHERE t.type = 'table' AND t.rootpage > 0 AND t.name || '.' || c.name = ?";
    let found: Option<(String, String)> = db.query_row(sql, [place], |row| row.try_into()).optional()?;
    let Some((table, column)) = found else { return Ok(false) };
    let values = format!("SELECT {} AS v FROM {} NOT INDEXED", identifier(&column), identifier(&table));
    db.query_row(&format!("SELECT NOT EXISTS (SELECT 1 FROM ({values}) WHERE {condition})"), [], |row| {
        row.get(0)
    })
}
