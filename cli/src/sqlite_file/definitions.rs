//! Rows of a schema that SQLite refuses: those that a newer one may have written, and those that none has.

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::{Fault, any_order};

/// Words of SQLite about a definition that no release accepts.
const NEVER_VALID: [&str; 4] =
    ["incomplete input", "already exists", "no such table", "duplicate column name"];

/// Row of a schema. Bytes that are not UTF-8 are replaced.
pub struct Definition {
    pub kind: String,
    pub name: String,
    /// Table or view to which it belongs. Tables and views have their own name.
    pub table: String,
    root_page: i64,
    /// Statement, which is empty for the index of a constraint.
    sql: String,
}

impl Definition {
    /// Whether it has a b-tree, as ordinary tables and indexes do.
    pub fn has_pages(&self) -> bool {
        self.root_page != 0
    }

    /// Returns its kind and name with a reason, for the user.
    pub fn with_reason(&self, reason: &str) -> String {
        format!("{} {} ({reason})", self.kind, self.name)
    }

    /// Whether the row has the form that every release of SQLite gives it.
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

/// Returns all rows of the schema, in the order in which SQLite reads them.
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

/// Returns the definitions that this SQLite does not understand, each with its words about it. `refusal` has
/// its words about the whole schema. Fails if a newer SQLite is no explanation for them.
///
/// Each definition is tried in an empty database. The connection to the file cannot tell: it keeps what it
/// has understood of a statement up to the first unknown word.
pub fn unknown<'a>(
    definitions: &'a [Definition],
    refusal: &str,
) -> Result<Vec<(&'a Definition, String)>, Fault> {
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
            return Err(Fault::Damaged(format!("its schema has a malformed row: {}", definition.name)));
        }
        // A virtual table would create its storage, which has definitions of its own.
        let is_virtual = definition.kind == "table" && !definition.has_pages();
        if is_virtual || unknown.iter().any(is_owner) {
            continue;
        }
        let Err(error) = scratch.execute(&definition.sql, []) else { continue };
        let reason = error.to_string();
        if NEVER_VALID.iter().any(|words| reason.contains(words)) {
            return Err(Fault::Damaged(format!(
                "its schema is malformed: {}",
                definition.with_reason(&reason)
            )));
        }
        unknown.push((definition, reason));
    }
    if !unknown.iter().any(|(definition, _)| refusal.contains(&format!("({})", definition.name))) {
        return Err(Fault::Damaged(refusal.into()));
    }
    Ok(unknown)
}
