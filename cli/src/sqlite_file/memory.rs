//! Gives SQLite enough memory to check a large file quickly, without crowding a small machine.
//!
//! `PRAGMA integrity_check` looks up every row in every index. With SQLite's default cache of 2 MB, most
//! lookups read a page from the file again, and these reads take half of the time. So SQLite maps the file
//! into memory. Mapped pages belong to the kernel's page cache: they appear in the resident size of the
//! process, but the kernel reclaims them when memory is short.
//!
//! Most builds of SQLite map at most the first 2 GB of a file. For the rest, SQLite gets a cache that can
//! hold the indexes of a typical table. For example, a file of 10 GB gets a mapping of 2 GB and a cache of
//! 1 GB on a machine with 16 GB, but only 128 MB and 32 MB in a container with 512 MB.

use dqlite::tooling::resource_limits::{Resource, soft_limit};
use dqlite::tooling::system_memory::{available_memory, has_room};
use rusqlite::{Connection, OptionalExtension};

/// A file of at least this many bytes counts as large. A smaller file is checked quickly in any case.
const LARGE_SIZE: u64 = 16 << 20;
/// SQLite's default size of the cache, and the largest size that a check gets, in bytes.
const CACHE_SIZE_MIN: u64 = 2000 << 10;
const CACHE_SIZE_MAX: u64 = 1 << 30;

/// How SQLite reads a file during a check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FileReading {
    /// Through a mapping. An I/O error would kill the process with SIGBUS, so this is only for a file that
    /// the process has just written or read.
    Mapped,
    /// With system calls, which report an I/O error.
    Cached,
}

/// Returns the size of the database in bytes if the database is large. Returns `None` if the size cannot be
/// read, and leaves it to the check to report the reason.
pub fn large_size(db: &Connection) -> Option<u64> {
    let pragma = |name| db.pragma_query_value(None, name, |row| row.get::<_, u32>(0)).ok().map(u64::from);
    Some(pragma("page_count")? * pragma("page_size")?).filter(|size| *size >= LARGE_SIZE)
}

/// Sets the sizes of the mapping and of the cache for a check of `db`. Does nothing for a small database.
pub fn enlarge(db: &Connection, reading: FileReading) -> rusqlite::Result<()> {
    let Some(size) = large_size(db) else { return Ok(()) };
    let memory = memory_limit();
    let mapped = map(db, if reading == FileReading::Mapped { size.min(memory / 4) } else { 0 })?;
    set_cache(db, cache_size(size.saturating_sub(mapped), memory, has_room))
}

/// Frees the memory that [`enlarge`] has allowed.
pub fn release(db: &Connection) -> rusqlite::Result<()> {
    map(db, 0)?;
    set_cache(db, CACHE_SIZE_MIN)
}

/// Asks SQLite to map `size` bytes of the file, and returns the number of bytes that SQLite accepts.
fn map(db: &Connection, size: u64) -> rusqlite::Result<u64> {
    let accepted = db.query_row(&format!("PRAGMA mmap_size = {size}"), [], |row| row.get(0)).optional()?;
    Ok(accepted.map_or(0, i64::unsigned_abs))
}

fn set_cache(db: &Connection, size: u64) -> rusqlite::Result<()> {
    db.execute_batch(&format!("PRAGMA cache_size = -{}", size >> 10))
}

/// Returns the memory that the machine, the cgroups, `ulimit` and the address space allow, in bytes.
fn memory_limit() -> u64 {
    let ulimits = [Resource::AS, Resource::DATA].into_iter().filter_map(soft_limit);
    ulimits.fold(available_memory().unwrap_or(0), u64::min).min(isize::MAX as u64)
}

/// Returns the size of the cache for `unmapped` bytes of a file. The cache takes at most a sixteenth of all
/// `memory`, and a quarter of the free memory, because a node may run on the same machine.
fn cache_size(unmapped: u64, memory: u64, is_free: impl Fn(u64) -> bool) -> u64 {
    let mut size = (unmapped / 8).min(memory / 16).min(CACHE_SIZE_MAX);
    while size > CACHE_SIZE_MIN && !is_free(4 * size) {
        size /= 2;
    }
    size.max(CACHE_SIZE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_follows_the_file_but_respects_the_machine() {
        assert_eq!(cache_size(0, 64 << 30, |_| true), CACHE_SIZE_MIN);
        assert_eq!(cache_size(1 << 30, 64 << 30, |_| true), 128 << 20);
        assert_eq!(cache_size(100 << 30, 64 << 30, |_| true), CACHE_SIZE_MAX);
        assert_eq!(cache_size(100 << 30, 512 << 20, |_| true), 32 << 20);
        assert_eq!(cache_size(100 << 30, 64 << 30, |size| size <= 100 << 20), 16 << 20);
        assert_eq!(cache_size(100 << 30, 64 << 30, |_| false), CACHE_SIZE_MIN);
    }
}
