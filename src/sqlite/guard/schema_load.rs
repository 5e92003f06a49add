//! Stops SQLite from loading a schema that is nested so deeply that it would overflow the stack.
//!
//! This is the last line of defence. The node already checks the nesting when a statement changes the schema,
//! and when a client that runs its own SQLite sends finished database pages. But those checks can be
//! bypassed. For example, a client can forge a table that shares a b-tree page with `sqlite_schema`, and then
//! add a CREATE VIEW statement to the schema with an ordinary INSERT into that table. So this module checks
//! each stored CREATE statement, or *definition*, again at the moment before SQLite parses it.
//!
//! SQLite has no hook for that, so we use two tricks. SQLite reads its schema with an internal query, and the
//! rows of that query reach the callback of `sqlite3_trace_v2` before they are parsed. That callback
//! ([`check_row`]) cannot make the query fail. So if a definition is too deep, the callback lowers
//! `SQLITE_LIMIT_SQL_LENGTH` below the length of that definition. SQLite then refuses to parse the
//! definition, and reports a malformed schema instead of crashing. The limit is restored at the next row or
//! statement.

use std::collections::HashMap;
use std::ffi::{c_int, c_uint, c_void};
use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use parking_lot::Mutex;

use super::authorizer::bytes;
use super::chain::{self, ChainLink};
use super::nesting::{self, STACK_MAX};
use super::schema_check::{TOO_DEEP, is_link};
use crate::sqlite::conn::Inner;
use crate::sqlite::{Error, ffi};

/// The stack that a schema may need when it is loaded, in bytes. It is twice what the other checks allow. So
/// a client that changes the schema in the ordinary way is refused only by those checks, and schemas that C
/// dqlite has written stay usable.
const LOADED_STACK_MAX: usize = 2 * STACK_MAX;
/// The search for the deepest chain is repeated whenever the newly loaded definitions need this much stack in
/// total. So a chain can exceed the limit by this much before it is noticed.
const UNSEARCHED_STACK_MAX: usize = STACK_MAX / 2;

/// A limit for the length of SQL that blocks a deeply nested definition, but is enough for the statements
/// that SQLite parses after the last row. An administrator can thus still open the database and delete the
/// definition.
const SHORT_SQL_LEN: c_int = 256;

const SQL_COLUMN: c_int = 4;

/// The state of the check for one connection. It is used only under the connection's lock.
#[derive(Debug, Default)]
pub struct LoadGuard {
    chains: Mutex<Chains>,
    /// Whether `chains` has changed since the last call of [`LoadGuard::is_stale`].
    has_news: AtomicBool,
    /// Whether the running query is that of [`Inner::check_stored_schema`], whose rows must be checked
    /// although SQLite is not loading a schema.
    is_checking: AtomicBool,
    has_refused: AtomicBool,
    /// While the limit for the length of SQL is lowered, its original value. Otherwise 0.
    lifted_limit: AtomicI32,
}

/// The views and virtual tables that SQLite has parsed since we last discarded the connection's cached
/// schema. They only accumulate, because SQLite does not report when it drops a definition.
#[derive(Debug, Default)]
struct Chains {
    hasher: RandomState,
    links: HashMap<u64, ChainLink>,
    /// The sum of the stacks of all links. `first_stack` is that sum after the first statement, and
    /// `searched_stack` is that sum at the last search.
    stack: usize,
    first_stack: Option<usize>,
    searched_stack: usize,
    is_too_deep: bool,
}

impl Chains {
    /// Records a definition that SQLite is about to parse. If SQLite must not parse it, returns the limit for
    /// the length of SQL that prevents that.
    fn add(&mut self, sql: &[u8]) -> Option<c_int> {
        if !nesting::fits_in(sql, LOADED_STACK_MAX) {
            return Some(SHORT_SQL_LEN);
        }
        if !is_link(sql) {
            return None;
        }
        if !self.is_too_deep {
            self.add_link(sql);
        }
        // A view in a chain can be very short, so only a limit of 0 is sure to block it.
        self.is_too_deep.then_some(0)
    }

    fn add_link(&mut self, sql: &[u8]) {
        self.links.entry(self.hasher.hash_one(sql)).or_insert_with(|| {
            let link = nesting::link(sql);
            self.stack = self.stack.saturating_add(link.stack);
            link
        });
        if self.stack - self.searched_stack > UNSEARCHED_STACK_MAX {
            self.searched_stack = self.stack;
            self.is_too_deep = chain::deepest(self.links.values(), LOADED_STACK_MAX) > LOADED_STACK_MAX;
        }
    }

    /// Whether so many links have accumulated that definitions which no longer exist may cause a refusal.
    fn is_stale(&mut self) -> bool {
        let first_stack = *self.first_stack.get_or_insert(self.stack);
        self.is_too_deep || self.stack - first_stack > first_stack.max(UNSEARCHED_STACK_MAX)
    }
}

/// Whether a connection would load a schema that consists of these CREATE statements. The statements must be
/// in UTF-8.
pub fn is_loadable(mut statements: impl Iterator<Item = Vec<u8>>) -> bool {
    let mut chains = Chains::default();
    statements.all(|sql| chains.add(&sql).is_none())
}

impl LoadGuard {
    /// Whether SQLite has parsed definitions since the last call of [`LoadGuard::is_stale`].
    pub fn has_news(&self) -> bool {
        self.has_news.load(Ordering::Relaxed)
    }

    /// Whether the connection should discard its cached schema, so that this check can forget definitions
    /// that no longer exist.
    pub fn is_stale(&self) -> bool {
        self.has_news.store(false, Ordering::Relaxed);
        self.chains.lock().is_stale()
    }

    /// Forgets all definitions. Must be called after the cached schema was discarded.
    pub fn forget(&self) {
        self.has_news.store(false, Ordering::Relaxed);
        *self.chains.lock() = Chains::default();
    }
}

impl Inner {
    /// Restores the limit for the length of SQL, if it was lowered to refuse a definition. The caller must
    /// hold the lock.
    pub(in crate::sqlite) fn allow_parsing(&self) {
        let lifted = &self.load_guard().lifted_limit;
        if lifted.load(Ordering::Relaxed) != 0 {
            self.set_limit(ffi::SQLITE_LIMIT_SQL_LENGTH, lifted.swap(0, Ordering::Relaxed));
        }
    }

    /// Fails if the stored schema is nested too deeply. ALTER TABLE and VACUUM need this check, because they
    /// parse the stored definitions without loading the schema. The caller must hold the lock.
    pub(in crate::sqlite) fn check_stored_schema(&self) -> Result<(), Error> {
        let guard = self.load_guard();
        guard.has_refused.store(false, Ordering::Relaxed);
        guard.is_checking.store(true, Ordering::Relaxed);
        let code = self.execute_own(c"SELECT * FROM main.sqlite_master");
        guard.is_checking.store(false, Ordering::Relaxed);
        self.check(code)?;
        match guard.has_refused.load(Ordering::Relaxed) {
            true => Err(Error::new(ffi::SQLITE_ERROR, TOO_DEEP)),
            false => Ok(()),
        }
    }
}

/// The callback for `sqlite3_trace_v2` with `SQLITE_TRACE_ROW`, which SQLite calls for each row of every
/// query. It checks the rows from which SQLite loads a schema. Its user data is the [`Inner`] of the
/// connection.
///
/// # Safety
/// `inner` must point to a valid [`Inner`], and `statement` to a statement of that connection that has a
/// current row.
pub unsafe extern "C" fn check_row(
    _: c_uint,
    inner: *mut c_void,
    statement: *mut c_void,
    _: *mut c_void,
) -> c_int {
    // SAFETY: the pointer was registered together with this callback. The connection that is executing the
    // statement owns the `Inner`.
    let inner = unsafe { &*inner.cast::<Inner>() };
    let guard = inner.load_guard();
    let statement = statement.cast();
    // SQLite keeps the text of every statement except its internal ones, such as the query that loads a
    // schema.
    //
    // SAFETY: guaranteed by the caller.
    if !unsafe { ffi::sqlite3_sql(statement) }.is_null() && !guard.is_checking.load(Ordering::Relaxed) {
        return 0;
    }
    // SAFETY: guaranteed by the caller. A column that does not exist has no name.
    let name = unsafe { ffi::sqlite3_column_name(statement, SQL_COLUMN) };
    // SQLite's other internal statements read statistics or blobs, and have no column `sql`.
    //
    // SAFETY: the name is NULL or ends with a NUL, and lasts as long as the statement.
    if !unsafe { bytes(name) }.is_some_and(|name| name.ends_with(b"sql")) {
        return 0;
    }
    // SAFETY: guaranteed by the caller. SQLite makes the same call next.
    let sql = unsafe { ffi::sqlite3_column_text(statement, SQL_COLUMN) };
    // SAFETY: the text is NULL or ends with a NUL, and lasts as long as the row.
    let sql = unsafe { bytes(sql.cast()) }.unwrap_or_default();
    guard.has_news.store(true, Ordering::Relaxed);
    inner.allow_parsing();
    if let Some(limit) = catch_unwind(AssertUnwindSafe(|| guard.chains.lock().add(sql))).unwrap_or(Some(0)) {
        guard.has_refused.store(true, Ordering::Relaxed);
        guard.lifted_limit.store(inner.set_limit(ffi::SQLITE_LIMIT_SQL_LENGTH, limit), Ordering::Relaxed);
    }
    0
}

#[cfg(test)]
mod tests {
    use crate::sqlite::SqliteConnection;
    use std::ffi::CString;

    /// Returns a function that opens a file with the table `t`, and one that stores definitions in it
    /// without a change of the schema cookie, as a forged table does.
    fn opened(directory: &tempfile::TempDir) -> (impl Fn() -> SqliteConnection, impl Fn(&[String])) {
        let path = directory.path().join("schema.db");
        let plain = rusqlite::Connection::open(&path).unwrap();
        plain.execute_batch("PRAGMA synchronous=OFF; CREATE TABLE t (a); PRAGMA writable_schema=ON").unwrap();
        let path = CString::new(path.to_str().unwrap()).unwrap();
        let store = move |definitions: &[String]| {
            plain.execute_batch("BEGIN").unwrap();
            for sql in definitions {
                let name = sql.split(' ').nth(2).unwrap();
                plain
                    .execute("INSERT INTO sqlite_master VALUES ('view', ?1, ?1, 0, ?2)", [name, sql])
                    .unwrap();
            }
            plain.execute_batch("COMMIT").unwrap();
        };
        (move || SqliteConnection::open(&path, c"unix", None).unwrap(), store)
    }

    #[test]
    fn a_schema_that_is_too_deep_is_not_parsed_and_can_be_repaired() {
        let wide = format!("CREATE VIEW v0 AS SELECT 1{}", " COLLATE a".repeat(300_000));
        let chain =
            (0..300).map(|n| format!("CREATE VIEW v{n} AS SELECT a{} FROM v{}", "+1".repeat(900), n + 1));
        // A connection can be opened after a chain only if that does not end the schema.
        let chain = chain.chain(["CREATE TABLE last (a)".into()]);
        for definitions in [vec![wide], chain.collect()] {
            let directory = tempfile::tempdir().unwrap();
            let (open, store) = opened(&directory);
            let earlier = [(open(), "ALTER TABLE t RENAME TO u"), (open(), "VACUUM")];
            store(&definitions);
            for (connection, sql) in earlier {
                let error = connection.execute(sql.as_bytes()).unwrap_err();
                assert!(error.message.contains("nested too deeply"), "{sql}: {error:?}");
            }
            let later = open();
            let error = later.execute(b"SELECT * FROM v0").unwrap_err();
            assert!(error.message.starts_with("malformed database schema (v"), "{error:?}");
            later.set_may_write_schema(true).unwrap();
            later
                .execute(b"PRAGMA writable_schema=ON; DELETE FROM sqlite_master WHERE type = 'view'")
                .unwrap();
            later.execute(b"PRAGMA writable_schema=RESET; CREATE VIEW v AS SELECT 1; VACUUM").unwrap();
        }
    }

    #[test]
    fn a_view_that_another_connection_redefines_again_and_again_stays_usable() {
        let directory = tempfile::tempdir().unwrap();
        let (open, _) = opened(&directory);
        let writer = open();
        let reader = open();
        for n in 0..60 {
            let sql = format!("DROP VIEW IF EXISTS v; CREATE VIEW v AS SELECT {n}{}", "+1".repeat(900));
            writer.execute(sql.as_bytes()).unwrap();
            reader.execute(b"SELECT * FROM t, v").unwrap();
        }
    }

    #[test]
    fn many_views_beside_each_other_are_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let (open, store) = opened(&directory);
        let view = |n| format!("CREATE VIEW v{n} AS SELECT a{} FROM t", "+1".repeat(200));
        store(&(0..300).map(view).collect::<Vec<_>>());
        open().execute(b"SELECT * FROM v299").unwrap();
    }
}
