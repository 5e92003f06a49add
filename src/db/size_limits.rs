//! Sizes to which databases may grow. They are the rows of a table in the database [`LIMITS_DATABASE`]:
//!
//! ```text
//! size_limits (database TEXT PRIMARY KEY, size INTEGER)    the size is in bytes
//! ```
//!
//! So every server stores them, also one of C, and they outlive the deletion or the restore of a database.
//! A name with `*` is also a pattern, as in rights. Without a limit by name, the least matching one applies.
//! The leader refuses a transaction that makes a database larger than both its limit and its present size.

use std::collections::HashMap;

use dqlite_protocol::lock_database::{LOCK_DATABASE_PAGES_MAX, is_lock_database};
use parking_lot::Mutex;

use super::{Failure, Registry};
use crate::config::{LIMITS_DATABASE, PAGE_SIZE};
use crate::sqlite::{self, Step, Value, ffi};
use crate::wire::rights::Pattern;

/// Copy of the table. Its lock is never held while another one is taken.
#[derive(Default)]
pub(super) struct SizeLimits(Mutex<Loaded>);

#[derive(Default)]
struct Loaded {
    /// Index and digest of the database before the table was read; `None` if it did not exist.
    version: Option<(u64, u64)>,
    sizes: Sizes,
}

#[derive(Default)]
struct Sizes {
    by_name: HashMap<Vec<u8>, u64>,
    by_pattern: Vec<(Pattern, u64)>,
}

impl Sizes {
    fn of(&self, name: &[u8]) -> Option<u64> {
        // An administrator must always be able to change the limits.
        if name == LIMITS_DATABASE.as_bytes() || is_lock_database(name) {
            return None;
        }
        let matching = self.by_pattern.iter().filter(|(pattern, _)| pattern.matches(name));
        self.by_name.get(name).copied().or_else(|| matching.map(|(_, size)| *size).min())
    }
}

impl Registry {
    /// Returns the number of pages to which a database may grow. The caller must hold no lock.
    pub(super) fn size_limit_pages(&self, name: &[u8]) -> Result<u32, Failure> {
        if is_lock_database(name) {
            return Ok(LOCK_DATABASE_PAGES_MAX);
        }
        let limit = self.with_size_limits(|sizes| sizes.of(name))?;
        Ok(limit.and_then(|size| u32::try_from(size / PAGE_SIZE as u64).ok()).unwrap_or(u32::MAX))
    }

    /// Returns the limit of a database in bytes as it was last read, for a caller that may hold any lock.
    pub fn shown_size_limit(&self, name: &[u8]) -> Option<u64> {
        self.size_limits.0.lock().sizes.of(name)
    }

    /// Updates the results of [`Registry::shown_size_limit`]. The caller must hold no lock.
    pub fn refresh_shown_size_limits(&self) {
        // After a failure the earlier limits are shown, and the next call tries again.
        let _ = self.with_size_limits(|_| ());
    }

    /// Runs a function on the committed limits, which are read again if they have changed.
    fn with_size_limits<T>(&self, read: impl FnOnce(&Sizes) -> T) -> Result<T, Failure> {
        let head = self.get(LIMITS_DATABASE.as_bytes()).map(|database| database.vfs.head());
        let version = head.filter(|head| head.exists).map(|head| (head.last_change, head.digest));
        let loaded = self.size_limits.0.lock();
        if loaded.version == version {
            return Ok(read(&loaded.sizes));
        }
        drop(loaded);
        let mut sizes = Sizes::default();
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
        *self.size_limits.0.lock() = Loaded { version, sizes };
        Ok(result)
    }
}

fn read_sizes(connection: &sqlite::Connection, sizes: &mut Sizes) -> Result<(), sqlite::Error> {
    let prepared = connection.prepare(b"SELECT database, size FROM size_limits")?;
    let Some(mut statement) = prepared.statement else { return Ok(()) };
    while statement.step()? == Step::Row {
        let Value::Integer(size @ 0..) = statement.value(1)? else { continue };
        if let Value::Text(name) | Value::Blob(name) = statement.value(0)? {
            let starred = std::str::from_utf8(name).ok().filter(|name| name.contains('*'));
            let pattern = starred.and_then(|name| Pattern::parse(name).ok());
            sizes.by_pattern.extend(pattern.map(|pattern| (pattern, size.unsigned_abs())));
            sizes.by_name.insert(name.to_vec(), size.unsigned_abs());
        }
    }
    Ok(())
}
