//! Limit of the memory that SQLite allocates in this process.
//!
//! A statement of some hundred bytes can make SQLite allocate without end while it is compiled: thirty common
//! table expressions that each name the one before twice are expanded to 2^30 subqueries. No limit of
//! `sqlite3_limit` prevents that, and the process would end for lack of memory. With a limit for its heap,
//! SQLite fails the statement with `SQLITE_NOMEM`.

use std::fs;
use std::path::Path;

use crate::sqlite::ffi;

/// Limits the heap of SQLite to half of the memory that this process can have, unless the application has set
/// a limit. Databases are not in this heap.
pub fn limit() {
    // SAFETY: SQLite is initialised; a negative argument changes nothing.
    let current = unsafe { ffi::sqlite3_hard_heap_limit64(-1) };
    if current != 0 {
        return;
    }
    if let Some(memory) = available_memory() {
        // SAFETY: SQLite is initialised.
        unsafe { ffi::sqlite3_hard_heap_limit64(i64::try_from(memory / 2).unwrap_or(i64::MAX)) };
    }
}

/// Replaces the limit of the heap by `size` bytes.
pub fn limit_heap(size: u64) {
    let _guard = crate::sqlite::process_guard();
    // SAFETY: the call above has initialised SQLite, and keeps other threads out in single-thread mode.
    unsafe { ffi::sqlite3_hard_heap_limit64(i64::try_from(size).unwrap_or(i64::MAX)) };
}

/// Returns the memory of the machine in bytes, or the smallest limit of the control groups of this process.
pub fn available_memory() -> Option<u64> {
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total_bytes(&text));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let limits = Path::new("/sys/fs/cgroup").join(path);
    let limits = limits.ancestors().take_while(|group| group.starts_with("/sys/fs/cgroup"));
    let limits =
        limits.filter_map(|group| fs::read_to_string(group.join("memory.max")).ok()?.trim().parse().ok());
    machine.into_iter().chain(limits).min()
}

/// Reads `MemTotal` of `/proc/meminfo`, whose unit is 1024 bytes.
fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read_in_bytes() {
        assert_eq!(total_bytes("MemTotal:       16384 kB\nMemFree: 1 kB\n"), Some(16 << 20));
        assert_eq!(total_bytes("MemFree: 1 kB\n"), None);
        assert!(available_memory().is_some_and(|bytes| bytes > 64 << 20));
    }
}
