//! Checks that a change of the schema has not nested views so deeply that SQLite would overflow its stack.
//!
//! Each `CREATE VIEW` may be harmless by itself, but thousands of views that each select from the previous
//! view form a chain that SQLite resolves recursively. We can stop SQLite only from a callback, and SQLite
//! makes no callback while it loads a schema or resolves its views. So a later query of the last view could
//! not be stopped in time, and would crash the server. The statement that makes the chain too long must
//! therefore be refused.
//!
//! So after each statement that may deepen the schema, and before its commit,
//! [`SqliteConnection::check_schemas`] reads the stored definitions and estimates the stack that the deepest
//! chain needs. If that exceeds [`STACK_MAX`], the caller undoes the statement.
//!
//! The check takes the name and the kind of each definition from its CREATE statement, in the column `sql` of
//! `sqlite_schema`, as SQLite does. It does not trust the other columns, such as `name` and `type`, because a
//! client can put anything into them with `PRAGMA writable_schema`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use twox_hash::XxHash3_64;

use super::chain::{self, ChainLink};
use super::nesting::{self, STACK_MAX};
use crate::sqlite::tokens::{TokenScanner, name_hash};
use crate::sqlite::{Error, SqliteConnection, SqliteStep, SqliteValue, ffi};

pub(super) const TOO_DEEP: &str = "the schema would be nested too deeply: use fewer views, generated columns \
                                   or subqueries in each other";
const RAW_PAGES: &str = "a schema may not contain a table of the module sqlite_dbpage";

/// How many definitions a connection remembers beyond twice the number in its schemas, before it forgets
/// those that no longer exist.
const SPARE_DEFINITIONS: usize = 1000;

/// Checked definitions, by the hash of their SQL text. The value is `Some` only for views and virtual tables,
/// which can be links of a chain.
type CheckedDefinitions = HashMap<u64, Option<ChainLink>>;

/// The definitions that a connection has already checked.
///
/// A definition stays here even after its row has left `sqlite_schema`. With `writable_schema`, a client can
/// delete the row while SQLite keeps the view in its cached schema, and further views could continue that
/// chain. Definitions are therefore forgotten only together with SQLite's cached schema.
#[derive(Debug)]
pub struct Checked {
    seed: u64,
    definitions: CheckedDefinitions,
    /// An upper bound for the stack that the deepest chain of these definitions needs, in bytes.
    stack: usize,
}

impl Default for Checked {
    fn default() -> Checked {
        Checked { seed: RandomState::new().hash_one(0), definitions: HashMap::new(), stack: 0 }
    }
}

impl SqliteConnection {
    /// Fails if a schema that the open transaction writes to could overflow the stack. The caller must then
    /// undo the last statement.
    ///
    /// Must be called after each statement for which
    /// [`SqliteStatement::deepens_schema`](crate::sqlite::SqliteStatement::deepens_schema) is true, and
    /// before any other statement runs.
    pub fn check_schemas(&self) -> Result<(), Error> {
        let _guard = self.enter();
        let Checked { seed, definitions, stack } = &mut *self.checked.lock();
        let mut present = Vec::new();
        let mut new = HashMap::new();
        for schema in self.written_schemas()? {
            let query = [b"SELECT CAST(sql AS TEXT) FROM \"", &*schema, b"\".sqlite_master"].concat();
            self.for_each_text(&query, 0, |sql| {
                let hash = XxHash3_64::oneshot_with_seed(*seed, sql);
                present.push(hash);
                if !definitions.contains_key(&hash) {
                    new.insert(hash, check_definition(sql)?);
                }
                Ok(())
            })?;
        }
        let mut deepest = stack_on_top(definitions, *stack, &new)
            .unwrap_or_else(|| stack_of(definitions.values().chain(new.values())));
        if deepest > STACK_MAX || definitions.len() > 2 * present.len() + SPARE_DEFINITIONS {
            deepest = stack_of(present.iter().filter_map(|hash| definitions.get(hash)).chain(new.values()));
            if deepest > STACK_MAX {
                return Err(Error::new(ffi::SQLITE_ERROR, TOO_DEEP));
            }
            self.inner.forget_schema()?;
            new.extend(present.iter().filter_map(|hash| definitions.remove_entry(hash)));
            definitions.clear();
        }
        definitions.extend(new);
        *stack = deepest;
        Ok(())
    }

    /// Returns the names of the attached databases that have a write transaction, with double quotes escaped
    /// for use in SQL. The other databases must not be read, because that would start a transaction on them
    /// that the client has not asked for.
    fn written_schemas(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        self.for_each_text(b"PRAGMA database_list", 1, |name| {
            if self.writes_to(name) {
                names.push(name.split(|byte| *byte == b'"').collect::<Vec<_>>().join(&b"\"\""[..]));
            }
            Ok(())
        })?;
        Ok(names)
    }

    fn for_each_text(
        &self,
        query: &[u8],
        column: usize,
        mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(mut rows) = self.prepare(query)?.statement else { return Ok(()) };
        let mut run = rows.run();
        while run.step()? == SqliteStep::Row {
            if let SqliteValue::Text(text) = run.value(column)? {
                visit(text)?;
            }
        }
        Ok(())
    }
}

/// Fails if a schema that consists of these CREATE statements could overflow the stack. The statements must
/// be in UTF-8.
pub fn check_definitions(statements: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<(), Error> {
    let links = statements.map(|sql| check_definition(sql.as_ref())).collect::<Result<Vec<_>, _>>()?;
    if stack_of(links.iter()) <= STACK_MAX { Ok(()) } else { Err(Error::new(ffi::SQLITE_ERROR, TOO_DEEP)) }
}

fn stack_of<'a>(definitions: impl Iterator<Item = &'a Option<ChainLink>> + Clone) -> usize {
    chain::deepest(definitions.flatten(), STACK_MAX / 64)
}

/// Returns an upper bound for the stack after the `new` definitions are added, without searching the graph.
/// Returns `None` if a search is needed.
///
/// A single new view that no existing view mentions can only be the start of a chain, so it adds at most its
/// own stack. This is the usual case, and a full search after each of thousands of views would be slow.
fn stack_on_top(old: &CheckedDefinitions, old_stack: usize, new: &CheckedDefinitions) -> Option<usize> {
    let mut links = new.values().flatten();
    let Some(link) = links.next() else { return Some(old_stack) };
    let uses_it = |other: &ChainLink| other.may_use_all || other.uses.binary_search(&link.name).is_ok();
    let is_on_top = links.next().is_none() && !old.values().flatten().any(uses_it);
    old_stack.checked_add(link.stack).filter(|stack| is_on_top && *stack <= STACK_MAX)
}

/// Whether `keyword` is among the first three words of a statement from a schema. Three words are enough for
/// the longest case, CREATE TEMP VIEW.
fn begins_with(sql: &[u8], keyword: &[u8]) -> bool {
    let mut tokens = TokenScanner::of(sql);
    let words = std::iter::from_fn(|| tokens.next().map(|_| tokens.last()));
    words.take(3).any(|word| word.eq_ignore_ascii_case(keyword))
}

/// Whether a statement from a schema can be a link of a chain. Besides views, virtual tables can, because a
/// full-text index can read its content from a view.
pub(super) fn is_link(sql: &[u8]) -> bool {
    begins_with(sql, b"VIEW") || begins_with(sql, b"VIRTUAL")
}

/// Checks one statement from a schema on its own. If the statement can be a link of a chain, returns that
/// link, and leaves the check of its stack to the caller.
fn check_definition(sql: &[u8]) -> Result<Option<ChainLink>, Error> {
    if !is_link(sql) {
        return if nesting::fits(sql) { Ok(None) } else { Err(Error::new(ffi::SQLITE_ERROR, TOO_DEEP)) };
    }
    let link = nesting::link(sql);
    if begins_with(sql, b"VIRTUAL") && link.uses.contains(&name_hash(super::authorizer::PAGE_TABLE)) {
        return Err(Error::new(ffi::SQLITE_AUTH, RAW_PAGES));
    }
    Ok(Some(link))
}
