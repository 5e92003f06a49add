//! Tells people why a call has failed, or does something else than on a file.
//!
//! A VFS can return only a code, for which SQLite has a general text such as "disk I/O error". Most programs
//! never show SQLite's error log, so the reason also goes to standard error.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use dqlite_client::main_file::Error;

use super::c_types::WARNING;
use super::routines::Routines;
use super::standard_error;

/// A reason is printed once in such a period, because programs and busy handlers retry calls that fail.
const QUIET_PERIOD_S: u64 = 10;

/// Reports an error.
pub fn report(routines: &Routines, error: &Error) {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    say(routines, error.code, &error.message, now_s / QUIET_PERIOD_S);
}

/// Reports something that lets the call succeed. It is printed once, not for each connection.
pub fn warn(routines: &Routines, message: &str) {
    say(routines, WARNING, &format!("warning: {message}"), 0);
}

fn say(routines: &Routines, code: i32, message: &str, period: u64) {
    /// Hashes of recent lines with their periods. A lock could be held at a `fork`.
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
