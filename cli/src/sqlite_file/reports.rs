//! Check of plain SQLite files: those that `backup` writes, and those that `restore` and `load` read.

use std::collections::HashSet;

use rusqlite::{Connection, OptionalExtension, ffi};

use crate::quoting::identifier;

/// Number of problems that are listed of a damaged file.
const PROBLEMS_SHOWN: usize = 3;

/// Result of the check of a file that is not damaged.
pub enum Verdict {
    /// The check found nothing.
    Sound,
    /// SQLite cannot check the file, for this reason.
    Uncheckable(String),
}

/// Checks a whole file. The quick check does not compare indexes with their tables. Returns the problems of a
/// damaged file. A row that violates a CHECK is no damage: SQLite stores it on request.
pub fn check(db: &Connection, is_quick: bool) -> Result<Verdict, String> {
    db.execute_batch("PRAGMA ignore_check_constraints = ON").map_err(|error| error.to_string())?;
    let kind = if is_quick { "quick_check" } else { "integrity_check" };
    let checked = match problems(db, kind) {
        Err(error) if error.to_string().contains("no such collation sequence") => {
            // Only the program that defines the collation knows the order of its indexes. The quick check
            // does not need it, but SQLite refuses to begin without a collation of this name.
            let any_order = |db: &Connection, name: &str| db.create_collation(name, |a, b| a.cmp(b));
            db.collation_needed(any_order).and_then(|()| problems(db, "quick_check"))
        }
        checked => checked,
    };
    match checked {
        Ok(problems) if problems.is_empty() => Ok(Verdict::Sound),
        Ok(problems) => Err(problems.join("; ")),
        // A function or a module that belongs to the program that wrote the file.
        Err(error) if error.sqlite_error_code() == Some(ffi::ErrorCode::Unknown) => {
            Ok(Verdict::Uncheckable(error.to_string()))
        }
        Err(error) => Err(error.to_string()),
    }
}

fn problems(db: &Connection, kind: &str) -> rusqlite::Result<Vec<String>> {
    let (mut problems, mut refuted) = (Vec::new(), HashSet::new());
    // False reports use up the limit, and may hide true ones.
    for limit in [PROBLEMS_SHOWN, i32::MAX as usize] {
        problems.clear();
        let mut statement = db.prepare(&format!("PRAGMA {kind}({limit})"))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn false_reports_about_a_table_without_rowid_are_dropped_and_hide_no_true_ones() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Connection::open(directory.path().join("file")).unwrap();
        let sql = "CREATE TABLE a (x); CREATE TABLE z (x);
                   INSERT INTO a VALUES (NULL); INSERT INTO z VALUES (NULL);
                   CREATE TABLE t (a NOT NULL, b INT DEFAULT 'x', id PRIMARY KEY) WITHOUT ROWID;
                   CREATE TABLE u (a INT DEFAULT 'x', b, id PRIMARY KEY) WITHOUT ROWID;
                   INSERT INTO t VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3), (4, 4, 4);
                   INSERT INTO u SELECT * FROM t";
        open().execute_batch(sql).unwrap();
        assert!(matches!(check(&open(), false), Ok(Verdict::Sound)));
        let sql =
            "PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = replace(sql, '(x)', '(x NOT NULL)')";
        open().execute_batch(sql).unwrap();
        let problems = check(&open(), false).err().unwrap();
        let mut problems: Vec<_> = problems.split("; ").collect();
        problems.sort();
        assert_eq!(problems, ["NULL value in a.x", "NULL value in z.x"]);
    }
}
