//! Decides whether a schema that SQLite rejects is damaged, or was only written by a newer SQLite.
//!
//! The `dqlite` command checks SQLite files when it backs up or imports a database. SQLite reports "malformed
//! database schema" both for a corrupt CREATE statement and for a statement with syntax from a later release.
//! The command must refuse the first kind of file, and accept the second.
//!
//! So this module executes the statements from `sqlite_master` one by one in an empty in-memory database, to
//! see which statements fail and why. The file counts as damaged in any of these cases:
//!
//! * A row of `sqlite_master` has a form that no release writes, such as an index whose SQL does not start
//!   with CREATE.
//! * A statement fails with an error that new syntax does not explain, such as "duplicate column name".
//! * The original error, "malformed database schema (t1)", blames an object `t1` whose CREATE statement
//!   succeeds in the in-memory database. SQLite evidently knows that syntax, so the error must have another
//!   cause.
//!
//! Otherwise the failing statements are assumed to come from a newer SQLite. The command accepts the file,
//! and tells the user which objects it could not check.

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::{FileCheckError, any_order};

/// Parts of SQLite's error messages for a definition that no release would accept.
const NEVER_VALID: [&str; 4] =
    ["incomplete input", "already exists", "no such table", "duplicate column name"];

/// A row of `sqlite_master`. Invalid UTF-8 is replaced by U+FFFD.
pub struct Definition {
    pub kind: String,
    pub name: String,
    /// The table or view to which the object belongs. For a table or view, this is its own name.
    pub table: String,
    root_page: i64,
    /// The CREATE statement. Empty for the automatic index of a UNIQUE or PRIMARY KEY constraint.
    sql: String,
}

impl Definition {
    /// Returns whether the object has a b-tree, as ordinary tables and indexes do.
    pub fn has_pages(&self) -> bool {
        self.root_page != 0
    }

    /// Describes the object for a message, as in "table t (reason)".
    pub fn with_reason(&self, reason: &str) -> String {
        format!("{} {} ({reason})", self.kind, self.name)
    }

    /// Returns whether the row's type, its root page and the first two words of its statement fit together,
    /// as they do with every release of SQLite.
    fn is_well_formed(&self) -> bool {
        let forms: &[&str] = match (&*self.kind, self.has_pages()) {
            ("table", true) => &["TABLE"],
            ("table", false) => &["VIRTUAL"],
            ("index", true) => &["INDEX", "UNIQUE"],
            ("view", false) => &["VIEW"],
            ("trigger", false) => &["TRIGGER"],
            _ => &[],
        };
        let mut words = self.sql.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let mut is_next = |wanted: &[&str]| {
            words.next().is_some_and(|word| wanted.iter().any(|form| form.eq_ignore_ascii_case(word)))
        };
        is_next(&["CREATE"]) && is_next(forms) && !self.sql.contains('\0')
    }
}

/// Returns all rows of `sqlite_master`, in the order in which SQLite loads them.
pub fn read(db: &Connection) -> rusqlite::Result<Vec<Definition>> {
    let sql = "SELECT CAST(type AS TEXT), CAST(name AS TEXT), CAST(tbl_name AS TEXT), CAST(sql AS TEXT), \
               CAST(ifnull(rootpage, 0) AS INTEGER) FROM main.sqlite_master ORDER BY rowid";
    let definition = |row: &rusqlite::Row<'_>| {
        let text = |column| match row.get_ref_unwrap(column) {
            ValueRef::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            _ => String::new(),
        };
        Ok(Definition { kind: text(0), name: text(1), table: text(2), sql: text(3), root_page: row.get(4)? })
    };
    db.prepare(sql)?.query_map([], definition)?.collect()
}

/// Returns the definitions that the local SQLite does not understand, each with its error message. `refusal`
/// is the error with which SQLite has rejected the file's schema. Fails with [`FileCheckError::Damaged`] if a
/// newer SQLite cannot explain the errors.
///
/// Each definition is tried in an in-memory database. The connection to the file cannot show which
/// definitions have failed, because it keeps the part of a statement that it has parsed before the first
/// unknown word.
pub fn unknown<'a>(
    definitions: &'a [Definition],
    refusal: &str,
) -> Result<Vec<(&'a Definition, String)>, FileCheckError> {
    let scratch = Connection::open_in_memory()?;
    scratch.collation_needed(any_order)?;
    let mut unknown: Vec<(&Definition, String)> = Vec::new();
    for definition in definitions {
        let is_owner = |(owner, _): &(&Definition, String)| {
            ["table", "view"].contains(&&*owner.kind) && owner.name.eq_ignore_ascii_case(&definition.table)
        };
        let is_internal = definition.name.to_ascii_lowercase().starts_with("sqlite_");
        if is_internal {
            continue;
        }
        if !definition.is_well_formed() {
            return Err(FileCheckError::Damaged(format!(
                "its schema has a malformed row: {}",
                definition.name
            )));
        }
        // Skip a virtual table, because it would create its shadow tables, which have definitions of their
        // own. Also skip the indexes and triggers of an unknown table or view, which would fail with "no such
        // table".
        let is_virtual = definition.kind == "table" && !definition.has_pages();
        if is_virtual || unknown.iter().any(is_owner) {
            continue;
        }
        let Err(error) = scratch.execute(&definition.sql, []) else { continue };
        let reason = error.to_string();
        if NEVER_VALID.iter().any(|words| reason.contains(words)) {
            return Err(FileCheckError::Damaged(format!(
                "its schema is malformed: {}",
                definition.with_reason(&reason)
            )));
        }
        unknown.push((definition, reason));
    }
    if !unknown.iter().any(|(definition, _)| refusal.contains(&format!("({})", definition.name))) {
        return Err(FileCheckError::Damaged(refusal.into()));
    }
    Ok(unknown)
}
