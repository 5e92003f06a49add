//! Looks up the size to which an administrator allows each database to grow.
//!
//! All databases of a cluster share its memory and disks, so one runaway application could exhaust them for
//! everybody. To prevent that, the leader refuses a transaction that would make a database larger than its
//! limit. A database that is already above its limit can still be written, as long as it does not grow.
//!
//! The limits are the rows of a table in a special replicated database, [`LIMITS_DATABASE`]:
//!
//! ```text
//! size_limits (database TEXT PRIMARY KEY, size INTEGER)    the size is in bytes
//! ```
//!
//! Because this is an ordinary database, every server stores the limits, even a server that runs the original
//! [C dqlite]. And because a limit is stored outside the database that it applies to, the limit survives when
//! that database is deleted or restored from a backup. Each node caches the table, and reads it again when
//! the limits database has changed.
//!
//! In the column `database`, `*` is a wildcard for any text, so `tenant-*` limits each database whose name
//! starts with `tenant-`. A limit for the exact name takes precedence. Otherwise the smallest limit of all
//! matching patterns applies.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use std::collections::HashMap;

use dqlite_protocol::lock_database::{LOCK_DATABASE_PAGES_MAX, is_lock_database};
use parking_lot::Mutex;

use super::{DatabaseRegistry, RequestFailure};
use crate::config::{BACKUPS_DATABASE, LIMITS_DATABASE, PAGE_SIZE};
use crate::sqlite::{self, SqliteStep, SqliteValue, ffi};
use crate::wire::rights::Pattern;

/// The cached content of the table `size_limits`. Its mutex is never held while another lock is taken.
#[derive(Default)]
pub(super) struct SizeLimits(Mutex<CachedLimits>);

#[derive(Default)]
struct CachedLimits {
    /// The index of the last change and the digest of the limits database, from just before the table was
    /// read. `None` if that database did not exist.
    version: Option<(u64, u64)>,
    sizes: LimitTable,
}

#[derive(Default)]
struct LimitTable {
    by_name: HashMap<Vec<u8>, u64>,
    by_pattern: Vec<(Pattern, u64)>,
}

impl LimitTable {
    fn of(&self, name: &[u8]) -> Option<u64> {
        // The limits database has no limit, because an administrator must always be able to change the
        // limits. A lock database has a fixed limit instead.
        if name == LIMITS_DATABASE.as_bytes() || is_lock_database(name) {
            return None;
        }
        let matching = self.by_pattern.iter().filter(|(pattern, _)| pattern.matches(name));
        self.by_name.get(name).copied().or_else(|| matching.map(|(_, size)| *size).min())
    }
}

impl DatabaseRegistry {
    /// Returns the number of pages to which the database `name` may grow. This may run SQL to refresh the
    /// cache, so the caller must not hold any of the node's mutexes.
    pub(super) fn size_limit_pages(&self, name: &[u8]) -> Result<u32, RequestFailure> {
        if is_lock_database(name) && name != BACKUPS_DATABASE.as_bytes() {
            return Ok(LOCK_DATABASE_PAGES_MAX);
        }
        let limit = self.with_size_limits(|sizes| sizes.of(name))?;
        Ok(limit.and_then(|size| u32::try_from(size / PAGE_SIZE as u64).ok()).unwrap_or(u32::MAX))
    }

    /// Returns the cached limit of a database in bytes, for the status tables. This never runs SQL, so the
    /// caller may hold any lock.
    pub fn shown_size_limit(&self, name: &[u8]) -> Option<u64> {
        self.size_limits.0.lock().sizes.of(name)
    }

    /// Refreshes the cache that [`DatabaseRegistry::shown_size_limit`] reads. The caller must not hold any of
    /// the node's mutexes.
    pub fn refresh_shown_size_limits(&self) {
        // After a failure the earlier limits are shown, and the next call tries again.
        let _ = self.with_size_limits(|_| ());
    }

    /// Calls `read` with the committed limits. First reloads the cache if the limits database has changed.
    fn with_size_limits<T>(&self, read: impl FnOnce(&LimitTable) -> T) -> Result<T, RequestFailure> {
        let head = self.get(LIMITS_DATABASE.as_bytes()).map(|database| database.vfs.head());
        let version = head.filter(|head| head.exists).map(|head| (head.last_change, head.digest));
        let loaded = self.size_limits.0.lock();
        if loaded.version == version {
            return Ok(read(&loaded.sizes));
        }
        drop(loaded);
        let mut sizes = LimitTable::default();
        if version.is_some() {
            let connection = self.vfs().connect(LIMITS_DATABASE)?;
            match read_sizes(&connection, &mut sizes) {
                // A table that is missing or damaged must not stop the writes to all databases.
                Err(error) if matches!(error.primary_code(), ffi::SQLITE_ERROR | ffi::SQLITE_CORRUPT) => {
                    tracing::warn!(%error, "cannot read the size limits in the database {LIMITS_DATABASE}");
                }
                outcome => outcome?,
            }
        }
        let result = read(&sizes);
        *self.size_limits.0.lock() = CachedLimits { version, sizes };
        Ok(result)
    }
}

fn read_sizes(connection: &sqlite::SqliteConnection, sizes: &mut LimitTable) -> Result<(), sqlite::Error> {
    let prepared = connection.prepare(b"SELECT database, size FROM size_limits")?;
    let Some(mut statement) = prepared.statement else { return Ok(()) };
    while statement.step()? == SqliteStep::Row {
        let SqliteValue::Integer(size @ 0..) = statement.value(1)? else { continue };
        if let SqliteValue::Text(name) | SqliteValue::Blob(name) = statement.value(0)? {
            let starred = std::str::from_utf8(name).ok().filter(|name| name.contains('*'));
            if let Some(pattern) = starred.and_then(|name| Pattern::parse(name).ok()) {
                sizes.by_pattern.push((pattern, size.unsigned_abs()));
            }
            sizes.by_name.insert(name.to_vec(), size.unsigned_abs());
        }
    }
    Ok(())
}
