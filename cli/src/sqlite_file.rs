//! Check of plain SQLite files: those that `backup` writes, and those that `restore` and `load` read.

use rusqlite::{Connection, ffi};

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
/// damaged file.
pub fn check(db: &Connection, is_quick: bool) -> Result<Verdict, String> {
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
    let mut statement = db.prepare(&format!("PRAGMA {kind}({PROBLEMS_SHOWN})"))?;
    let lines = statement.query_map([], |row| row.get::<_, String>(0))?;
    lines.filter(|line| !matches!(line, Ok(text) if text == "ok")).collect()
}
