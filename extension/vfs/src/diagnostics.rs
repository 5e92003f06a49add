//! Reports the errors and warnings of dqlite's SQLite extension to the person who runs the application.
//!
//! The extension is a VFS that reads and writes databases in a cluster. A VFS can return only a result code,
//! for which SQLite shows a generic text such as "disk I/O error". The real reason, for example that the
//! cluster has no leader, would be lost. Each message is therefore written to SQLite's error log and, because
//! most applications never show that log, also to standard error.
//!
//! Applications and busy handlers retry failing calls, so repeated lines are suppressed on standard error.
//! The same error is printed once in each period of 10 seconds. The same warning is printed once in the life
//! of the process.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use dqlite_client::main_file::Error;

use super::c_types::WARNING;
use super::routines::Routines;
use super::standard_error;

/// Length in seconds of the period in which the same error is printed only once.
const QUIET_PERIOD_S: u64 = 10;

/// Writes an error to SQLite's error log, and to standard error unless it was already printed in the current
/// period.
pub fn report(routines: &Routines, error: &Error) {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    say(routines, error.code, &error.message, now_s / QUIET_PERIOD_S);
}

/// Reports a problem that does not make the call fail. The warning is printed once for the process, not once
/// for each connection.
pub fn warn(routines: &Routines, message: &str) {
    say(routines, WARNING, &format!("warning: {message}"), 0);
}

fn say(routines: &Routines, code: i32, message: &str, period: u64) {
    /// A hash table of recently printed lines. Each slot holds the hash of a line and its period. It uses
    /// atomics, because a lock that is held during a `fork` would stay locked in the child.
    static PRINTED: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let line: String = format!("dqlite: {message}").chars().map(escape).collect();
    routines.log(code, &line);
    let mut hasher = DefaultHasher::new();
    line.hash(&mut hasher);
    let place = &PRINTED[hasher.finish() as usize % PRINTED.len()];
    period.hash(&mut hasher);
    if place.swap(hasher.finish(), Ordering::Relaxed) != hasher.finish() {
        standard_error::print(&line);
    }
}
