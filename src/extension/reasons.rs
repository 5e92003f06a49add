//! Tells people why a call has failed.
//!
//! A VFS can return only a code, for which SQLite has a general text such as "disk I/O error". Most programs
//! never show SQLite's error log, so the reason also goes to standard error. `DQLITE_VFS_QUIET=1` prevents
//! that.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use super::routines::Routines;
use super::source::Error;

/// A reason is printed once in such a period, because programs and busy handlers repeat calls that fail.
const REPETITION_PERIOD_S: u64 = 10;

/// Reports an error.
pub fn report(routines: &Routines, error: &Error) {
    /// Hash of the last line and its period. A lock could be held at a `fork`.
    static LAST_PRINTED: AtomicU64 = AtomicU64::new(0);

    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let line: String = format!("dqlite: {}", error.message).chars().map(escape).collect();
    routines.log(error.code, &line);
    if std::env::var_os("DQLITE_VFS_QUIET").is_some_and(|value| !value.is_empty() && value != "0") {
        return;
    }
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let mut hasher = DefaultHasher::new();
    (&line, now_s / REPETITION_PERIOD_S).hash(&mut hasher);
    if LAST_PRINTED.swap(hasher.finish(), Ordering::Relaxed) != hasher.finish() {
        // The program gets its error code whether or not anybody reads this.
        let _ = std::io::stderr().write_all((line + "\n").as_bytes());
    }
}
