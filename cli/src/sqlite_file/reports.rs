//! Reports of `PRAGMA integrity_check` and `quick_check`, without those that are known to be false.

use std::collections::HashSet;

use rusqlite::{Connection, ErrorCode, OptionalExtension};

use super::Fault;
use crate::quoting::identifier;

/// Number of problems that are listed of a damaged file.
const PROBLEMS_SHOWN: usize = 3;

/// Runs one of the pragmas for the file, or for the table with this quoted name. If SQLite cannot, returns
/// what it lacks: a function, a collation or a module of the program that wrote the file.
pub fn run(db: &Connection, pragma: &str, table: Option<&str>) -> Result<Option<String>, Fault> {
    match problems(db, pragma, table) {
        Ok(problems) if problems.is_empty() => Ok(None),
        Ok(problems) => Err(Fault::Damaged(problems.join("; "))),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::Unknown) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

fn problems(db: &Connection, pragma: &str, table: Option<&str>) -> rusqlite::Result<Vec<String>> {
    let (mut problems, mut refuted) = (Vec::new(), HashSet::new());
    // False reports use up the limit, and may hide true ones.
    let limits = [PROBLEMS_SHOWN.to_string(), i32::MAX.to_string()];
    for argument in table.map_or(limits.to_vec(), |table| vec![table.into()]) {
        problems.clear();
        let mut statement = db.prepare(&format!("PRAGMA {pragma}({argument})"))?;
        let mut lines = statement.query_map([], |row| row.get::<_, String>(0))?;
        while problems.len() < PROBLEMS_SHOWN
            && let Some(line) = lines.next().transpose()?
        {
            if refuted.contains(&line) || is_refuted(db, &line) == Ok(true) {
                refuted.insert(line);
            } else if line != "ok" {
                problems.push(line);
            }
        }
        if refuted.is_empty() {
            break;
        }
    }
    Ok(problems)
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
