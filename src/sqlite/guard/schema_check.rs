//! Check of the schemas after a statement that may have made them deeper than the stack allows.
//!
//! SQLite reads a schema and resolves its views without calling the authorizer, so no later statement could
//! be refused in time. The check reads only the column `sql`. With `writable_schema`, the other columns may
//! contain anything, and SQLite ignores them.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use twox_hash::XxHash3_64;

use super::chain::{self, ChainLink};
use super::nesting::{self, STACK_MAX};
use crate::sqlite::tokens::{Tokens, name_hash};
use crate::sqlite::{Connection, Error, Step, Value, ffi};

pub(super) const TOO_DEEP: &str = "the schema would be nested too deeply: use fewer views, generated columns \
                                   or subqueries in each other";
const RAW_PAGES: &str = "a schema may not contain a table of the module sqlite_dbpage";

/// Number of definitions that a connection remembers beyond twice the size of its schemas.
const SPARE_DEFINITIONS: usize = 1000;

/// Definitions by the hash of their text. Only views and virtual tables are links of chains.
type Definitions = HashMap<u64, Option<ChainLink>>;

/// Definitions that a connection has checked.
///
/// Definitions stay when their rows are gone: `writable_schema` can remove a row while SQLite keeps its view,
/// and further views could continue that chain. They are forgotten together with SQLite's cached schema.
#[derive(Debug)]
pub struct Checked {
    seed: u64,
    definitions: Definitions,
    /// Stack in bytes that the deepest chain of these definitions needs at most.
    stack: usize,
}

impl Default for Checked {
    fn default() -> Checked {
        Checked { seed: RandomState::new().hash_one(0), definitions: HashMap::new(), stack: 0 }
    }
}

impl Connection {
    /// Fails if a schema that the open transaction writes to could exhaust the stack. Must be called after
    /// each statement for which [`Statement::deepens_schema`](crate::sqlite::Statement::deepens_schema) is
    /// true, before any other. If it fails, the statement must be undone.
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

    /// Returns the names of the schemas with a write transaction, with doubled quotes. Reading another one
    /// would begin a transaction there that the client has not asked for.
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
        while run.step()? == Step::Row {
            if let Value::Text(text) = run.value(column)? {
                visit(text)?;
            }
        }
        Ok(())
    }
}

/// Fails if a schema with these statements could exhaust the stack. They must be in UTF-8.
pub fn check_definitions(statements: impl Iterator<Item = impl AsRef<[u8]>>) -> Result<(), Error> {
    let links = statements.map(|sql| check_definition(sql.as_ref())).collect::<Result<Vec<_>, _>>()?;
    if stack_of(links.iter()) <= STACK_MAX { Ok(()) } else { Err(Error::new(ffi::SQLITE_ERROR, TOO_DEEP)) }
}

fn stack_of<'a>(definitions: impl Iterator<Item = &'a Option<ChainLink>> + Clone) -> usize {
    chain::deepest(definitions.flatten(), STACK_MAX / 64)
}

/// Returns a sufficient stack without a search, if that is possible. A new view that no other one uses can
/// only begin a chain. This is the usual case, and a search after each of thousands of views would be slow.
fn stack_on_top(old: &Definitions, old_stack: usize, new: &Definitions) -> Option<usize> {
    let mut links = new.values().flatten();
    let Some(link) = links.next() else { return Some(old_stack) };
    let uses_it = |other: &ChainLink| other.may_use_all || other.uses.binary_search(&link.name).is_ok();
    let is_on_top = links.next().is_none() && !old.values().flatten().any(uses_it);
    old_stack.checked_add(link.stack).filter(|stack| is_on_top && *stack <= STACK_MAX)
}

/// Whether a statement of a schema has this word in its beginning, of which the longest is CREATE TEMP VIEW.
fn begins_with(sql: &[u8], keyword: &[u8]) -> bool {
    let mut tokens = Tokens::of(sql);
    let words = std::iter::from_fn(|| tokens.next().map(|_| tokens.last()));
    words.take(3).any(|word| word.eq_ignore_ascii_case(keyword))
}

/// Whether a statement of a schema can be part of a chain. A virtual table can, because full-text indexes
/// read their content from views.
pub(super) fn is_link(sql: &[u8]) -> bool {
    begins_with(sql, b"VIEW") || begins_with(sql, b"VIRTUAL")
}

/// Checks a statement of a schema by itself. Returns its link if it has one.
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
