//! Checks that this machine's SQLite computes generated columns and index entries as the application's did.
//!
//! An undo writes its rows with the local SQLite, which computes those values again. But SQLite 3.40 rounds
//! 0.595 to 0.6, and 3.45 rounds it to 0.59. A stored price would change, and the application would find an
//! index corrupt. The history has the application's own results, so the undo compares with them:
//!
//! * A stored generated column must have the value that the row had when it had the same inputs.
//! * An index is checked with `PRAGMA integrity_check` in the states that the rows come from. A check of the
//!   result would prove nothing, because SQLite always agrees with itself.
//!
//! The history has no such result if a row combines a reverted input with a later one, or if an index is
//! younger than the mistake. The local SQLite must then be the only version that the history's headers name.

use anyhow::Result;
use dqlite::tooling::sql_text::next_token;
use rusqlite::{Connection, OptionalExtension, params_from_iter};

use super::rows::{Catalog, OpenState, Table};
use super::value::{StoredRow, StoredValue, values_of};
use crate::import::schema::{COLUMNS, all, key};
use crate::import::tokens::tokens;
use crate::quoting::identifier;

/// The values of `hidden` in `PRAGMA table_xinfo` for generated columns.
const VIRTUAL: i64 = 2;
const STORED: i64 = 3;

/// The stored generated columns of a table, or an index whose entries depend on an expression.
struct Formula {
    /// A phrase for messages.
    name: String,
    /// The CREATE statement of an index.
    index_sql: Option<String>,
    /// The number of columns that the expressions may read.
    input_count: usize,
    /// The query for these inputs, and then for the stored results, of the row with a given key.
    query: String,
    has_results: bool,
}

/// Everything that SQLite computes when it writes a row of one table.
pub struct Computations {
    table: String,
    formulas: Vec<Formula>,
    /// Whether an index depends on an expression or a collation.
    has_sensitive_index: bool,
    /// The versions of SQLite that have written the database.
    versions: Vec<u32>,
}

/// Returns the tokens in all parentheses that follow AS, which are the expressions of generated columns.
fn generating_tokens(sql: &str) -> Vec<String> {
    let mut rest = sql.as_bytes();
    let mut found = Vec::new();
    let mut depth = 0;
    let mut follows_as = false;
    for (token, word) in std::iter::from_fn(|| next_token(&mut rest)).zip(tokens(sql)) {
        match token.text() {
            b"(" if depth > 0 || follows_as => depth += 1,
            b")" if depth > 0 => depth -= 1,
            _ if depth > 0 => found.push(word),
            _ => {}
        }
        follows_as = token.text().eq_ignore_ascii_case(b"as");
    }
    found
}

impl Computations {
    /// Reads the computations of `table` from a state that has it.
    pub fn read(
        db: &Connection,
        catalog: &Catalog,
        table: &Table,
        versions: Vec<u32>,
    ) -> Result<Computations> {
        let columns: Vec<(String, String, i64)> = all(db, COLUMNS, [&table.name], |row| row.try_into())?;
        let columns_of = |kind| columns.iter().filter(move |column| column.2 == kind).map(|column| &column.0);
        let generating = generating_tokens(&table.sql);
        let formula = |name, index_sql, words: &[String], results: Vec<&String>| {
            let inputs = Vec::from_iter(columns_of(0).filter(|name| words.contains(&key(name))));
            let selected = inputs
                .iter()
                .chain(&results)
                .map(|name| format!("{}.{}, ", table.quoted(), identifier(name)));
            let condition = table.condition(|number| format!("?{number}"));
            let query = format!(
                "SELECT {}NULL FROM {} WHERE {condition}",
                String::from_iter(selected),
                table.quoted()
            );
            Formula { name, index_sql, input_count: inputs.len(), query, has_results: !results.is_empty() }
        };
        let mut formulas = Vec::new();
        let stored = Vec::from_iter(columns_of(STORED));
        if !stored.is_empty() {
            let names = Vec::from_iter(stored.iter().map(|name| name.as_str())).join(", ");
            formulas.push(formula(format!("the generated values of {names}"), None, &generating, stored));
        }
        let sql = "SELECT i.name, i.partial OR max(k.cid = -2), max(ifnull(c.hidden, 0) = ?2),
                max(k.coll <> 'BINARY' COLLATE NOCASE)
            FROM pragma_index_list(?1) i JOIN pragma_index_xinfo(i.name) k
            LEFT JOIN pragma_table_xinfo(?1) c ON c.cid = k.cid GROUP BY i.name";
        let indexes: Vec<(String, bool, bool, bool)> =
            all(db, sql, (&table.name, VIRTUAL), |row| row.try_into())?;
        let mut has_sensitive_index = false;
        for (name, has_expression, has_virtual_column, has_collation) in indexes {
            has_sensitive_index |= has_expression || has_virtual_column || has_collation;
            if has_expression || has_virtual_column {
                let object =
                    catalog.objects.iter().find(|object| object.kind == "index" && object.name == name);
                let mut words = object.map(|object| tokens(&object.sql)).unwrap_or_default();
                let mut generated = columns_of(VIRTUAL).chain(columns_of(STORED));
                if has_virtual_column || generated.any(|name| words.contains(&key(name))) {
                    words.extend_from_slice(&generating);
                }
                let sql = object.map(|object| object.sql.clone());
                formulas.push(formula(format!("the entries of the index {name}"), sql, &words, Vec::new()));
            }
        }
        Ok(Computations { table: table.name.clone(), formulas, has_sensitive_index, versions })
    }

    /// Returns the versions that have written the database and are not the local one, such as "3.45.1".
    fn other_versions(&self) -> impl Iterator<Item = String> {
        let others = self.versions.iter().filter(|number| number.cast_signed() != rusqlite::version_number());
        others.map(|number| format!("{}.{}.{}", number / 1_000_000, number / 1000 % 1000, number % 1000))
    }

    fn has_other_version(&self) -> bool {
        self.other_versions().next().is_some()
    }

    fn remedy(&self) -> String {
        if !self.has_other_version() {
            return "If the application overrides a function or a collation, load it with --extension".into();
        }
        format!(
            "This program uses SQLite {}. Run it on a machine with SQLite {}, which has written the database",
            rusqlite::version(),
            Vec::from_iter(self.other_versions()).join(" or ")
        )
    }

    /// Returns a conflict if the local SQLite disagrees with the table's indexes in `state`. For a table with
    /// an index that depends on an expression or a collation, this reads the whole table.
    pub fn check_indexes(&self, state: &OpenState) -> Result<Option<String>> {
        if !self.has_sensitive_index || state.catalog.table(&self.table).is_none() {
            return Ok(None);
        }
        state.db.pragma_update(None, "ignore_check_constraints", true)?;
        let check = format!("PRAGMA main.integrity_check({})", identifier(&self.table));
        let finding: String = state.db.query_row(&check, [], |row| row.get(0))?;
        Ok((finding != "ok").then(|| {
            format!("its indexes do not match its rows, as computed here ({finding}). {}", self.remedy())
        }))
    }

    /// Returns a conflict unless the row with `key` in `db` is known to be computed as by the application.
    /// `known` has the states in which the row has existed, each with its key there.
    pub fn check_row(
        &self,
        db: &Connection,
        key: &[StoredValue],
        known: &[(&OpenState, &[StoredValue])],
    ) -> Result<Option<String>> {
        for formula in self.formulas.iter().filter(|formula| formula.has_results || self.has_other_version())
        {
            let Some(result) = formula.read(db, key)? else { continue };
            let mut reference = None;
            for (state, key) in known {
                if formula.index_sql.as_ref().is_none_or(|sql| state.catalog.has_statement(sql))
                    // The state may lack the table or one of the columns.
                    && state.db.prepare_cached(&formula.query).is_ok()
                    && let Some(row) = formula.read(&state.db, key)?
                    && row[..formula.input_count] == result[..formula.input_count]
                {
                    reference = Some(row);
                    break;
                }
            }
            let Formula { name, .. } = formula;
            match reference {
                Some(row) if row != result => {
                    return Ok(Some(format!("{name} would not be what they were. {}", self.remedy())));
                }
                None if self.versions.len() > 1 => {
                    return Ok(Some(format!(
                        "{name} would be new, and cannot be checked, because several versions of SQLite have \
                         written the database. Use --print-sql, and run that with the application's SQLite"
                    )));
                }
                None if self.has_other_version() => {
                    return Ok(Some(format!(
                        "{name} would be new, and cannot be checked. {}",
                        self.remedy()
                    )));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

impl Formula {
    fn read(&self, db: &Connection, key: &[StoredValue]) -> Result<Option<StoredRow>> {
        Ok(db.prepare_cached(&self.query)?.query_row(params_from_iter(key), values_of).optional()?)
    }
}
