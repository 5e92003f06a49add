//! Defines the names and the schema of the small databases that hold the locks of `dqlite run --lock`.
//!
//! `dqlite run --lock` runs an application on only one machine at a time. The lock is named after the
//! application's database, for example `shop`. The lock itself is a row in a separate *lock database*, whose
//! name is `shop` plus a fixed suffix. That database is replicated like any other, so the lock survives a
//! change of leader.
//!
//! The `dqlite` command writes these databases, and the leader reads them to refuse writes from a former lock
//! holder, so both need the same definitions. A client has the same access rights to the lock database of
//! `shop` as to `shop` itself. Listings and backups leave lock databases out.

/// Suffix of the name of a lock database. dqlite has no reserved names, so the random part avoids a clash
/// with the databases of existing applications.
const SUFFIX: &str = ".lock_7f3a9c1e";

/// Maximum size of a lock database in pages. Without this limit, a client could evade the size limit of its
/// database by storing data in the lock database.
pub const LOCK_DATABASE_PAGES_MAX: u32 = 64;

/// Statements that create the tables of a lock. The lock is free while `holder` has no row. `history` has the
/// tokens of the first 4000 holders. Nodes recognise these two tables by comparing their SQL text, so that
/// text must never change.
pub const SCHEMA: [&str; 4] = [
    "CREATE TABLE IF NOT EXISTS holder (one INTEGER PRIMARY KEY, token INTEGER, version INTEGER, \
     is_warned INTEGER, timeout_ms INTEGER, host TEXT, pid INTEGER, program TEXT, seen_s INTEGER)",
    "CREATE TABLE IF NOT EXISTS history (token INTEGER PRIMARY KEY)",
    "CREATE TRIGGER IF NOT EXISTS remember AFTER INSERT ON holder WHEN (SELECT count(*) FROM history) < 4000 \
     BEGIN REPLACE INTO history VALUES (new.token); END",
    "CREATE TABLE IF NOT EXISTS waiters (token INTEGER PRIMARY KEY, timeout_ms INTEGER, host TEXT, \
     pid INTEGER, program TEXT, seen_s INTEGER)",
];

/// Query that returns a row if the fencing token `?1` belongs to a former holder of the lock.
///
/// A token that is neither the holder's nor in `history` belongs to a lock of the same name in another
/// cluster, and is not fenced. If `history` is full, such a token cannot be told from a former holder's, and
/// is fenced to be safe.
pub const IS_FENCED: &str = "SELECT 1 WHERE ?1 IS NOT (SELECT token FROM holder) AND (EXISTS \
    (SELECT 1 FROM history WHERE token = ?1) OR EXISTS (SELECT 1 FROM history LIMIT 1 OFFSET 3999))";

/// Statement with which the holder renews the lock. The leader recognises the holder's connection by this
/// text, in order to move the leadership to the holder's machine.
pub const RENEW: &str =
    "UPDATE holder SET version = random(), is_warned = 0, seen_s = strftime('%s') WHERE token = ?";

/// Returns the name of the database that holds the lock for `database`.
pub fn lock_database_of(database: &str) -> String {
    format!("{database}{SUFFIX}")
}

/// If `name` is a lock database, returns the name of the database that it locks.
pub fn locked_database(name: &[u8]) -> Option<&[u8]> {
    name.strip_suffix(SUFFIX.as_bytes())
}

/// Returns whether `name` is the name of a lock database.
pub fn is_lock_database(name: impl AsRef<[u8]>) -> bool {
    locked_database(name.as_ref()).is_some()
}
