//! Reports of `PRAGMA integrity_check` and `quick_check`, without those that are known to be false.

use std::collections::{BTreeSet, HashSet};

use rusqlite::{Connection, ErrorCode, OptionalExtension};

use super::Fault;
use crate::quoting::identifier;

/// Number of problems that are listed of a damaged file.
const PROBLEMS_SHOWN: usize = 3;

/// Result of a pragma that has found no damage.
#[derive(Default)]
pub struct Findings {
    /// Reason why SQLite cannot run it: it lacks a function, a collation or a module of the program.
    pub missing: Option<String>,
    /// Indexes with computed keys that this SQLite computes differently. The program may have replaced a
    /// built-in function, and releases differ, for instance in the digits of a number that becomes a text.
    differing: BTreeSet<String>,
    /// Full-text tables whose texts SQLite cannot read to compare them with the index.
    without_texts: BTreeSet<String>,
}

impl Findings {
    /// Returns the indexes that could not be compared with their tables, each with the reason.
    pub fn unchecked_indexes(&self) -> impl Iterator<Item = String> {
        let reason = "this SQLite computes other keys; if your program's does too, run REINDEX there";
        let differing = self.differing.iter().map(move |name| format!("index {name} ({reason})"));
        let without_texts = self.without_texts.iter();
        differing.chain(
            without_texts.map(|name| format!("table {name} (SQLite cannot read the texts of its index)")),
        )
    }
}

/// Runs one of the pragmas for the file, or for the table with this quoted name.
pub fn run(db: &Connection, pragma: &str, table: Option<&str>) -> Result<Findings, Fault> {
    let mut findings = Findings::default();
    match problems(db, pragma, table, &mut findings) {
        Ok(problems) if problems.is_empty() => {}
        Ok(problems) => return Err(Fault::Damaged(problems.join("; "))),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::Unknown) => {
            findings.missing = Some(error.to_string());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(findings)
}

fn problems(
    db: &Connection,
    pragma: &str,
    table: Option<&str>,
    findings: &mut Findings,
) -> rusqlite::Result<Vec<String>> {
    let Findings { differing, without_texts, .. } = findings;
    let mut problems = Vec::new();
    let mut refuted = HashSet::new();
    // False reports use up the limit, and may hide true ones.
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

/// Returns the full-text table of a report that the check itself has failed. Newer releases of SQLite make it
/// about each sound table of FTS4 with `content=''`. Damage has another reason at the end.
fn table_without_texts(report: &str) -> Option<&str> {
    let rest = report.strip_prefix("unable to validate the inverted index for FTS")?;
    rest.split_once(" table main.")?.1.strip_suffix(": SQL logic error")
}

/// Whether an index has an expression, or a generated column that is not stored.
fn has_computed_keys(db: &Connection, index: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_master i, pragma_index_info(i.name) k \
               LEFT JOIN pragma_table_xinfo(i.tbl_name) c ON c.cid = k.cid \
               WHERE i.type = 'index' AND i.name = ? AND (k.cid = -2 OR c.hidden = 2))";
    db.query_row(sql, [index], |row| row.get(0))
}

/// Whether a query refutes a report such as "NULL value in t.a". SQLite 3.40 makes them about sound tables
/// WITHOUT ROWID whose primary key is not their first column.
fn is_refuted(db: &Connection, report: &str) -> rusqlite::Result<bool> {
    let Some((what, place)) = report.split_once(" value in ") else { return Ok(false) };
    let condition = match what {
        "NULL" => "typeof(v) = 'null'",
        // A text that a numeric column would have converted.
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
