//! Writes the [mount]'s log lines to standard error.
//!
//! When a file operation on the mount fails, the application gets only an error number, so the log is the
//! only place that gives the reason. Applications and SQLite's busy handler retry failed calls, which could
//! flood the log. Most functions here therefore print an identical line only once in ten seconds.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use dqlite_client::main_file::Error;
use dqlite_client::main_file::codes::UNKNOWN;

use dqlite_protocol::terminal::printable;

/// Length in seconds of the period in which [`say_once`] prints a line only once.
const QUIET_PERIOD_S: u64 = 10;

/// Prints a line with a single write, so that the lines of different threads do not mix.
pub fn say(text: &str) {
    let line = format!("dqlite: {}\n", printable(text));
    // `eprint!` would panic if the reader of the pipe has exited or the disk is full.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Logs a failed commit. Every failure gets a line, because only the log tells a refused commit from a commit
/// with an unknown outcome.
pub fn commit_failed(database: &str, error: &Error) {
    let kind = if error.code == UNKNOWN { "commit unknown" } else { "commit refused" };
    say(&line(kind, database, &error.message));
}

/// Logs that an application is waiting for the outcome of its commit.
pub fn commit_waits(database: &str, reason: &str) {
    say_once(&line("commit waits", database, reason));
}

/// Logs that an application is waiting for an unreachable cluster.
pub fn waits(database: &str, reason: &str) {
    say_once(&line("waits", database, reason.trim_end_matches(", then try again")));
}

/// Logs that a transaction cannot get its lost write lock back.
pub fn lock_lost(database: &str, error: &Error) {
    say_once(&line("lock lost", database, &error.message));
}

/// Logs that the status or a page of a database could not be read.
pub fn read_failed(database: &str, error: &Error) {
    say_once(&line("read failed", database, &error.message));
}

/// Logs a call that the mount does not allow.
pub fn refused(database: &str, reason: &str) {
    say_once(&line("refused", database, reason));
}

/// Logs that an application may be below a lock of `dqlite run`, and could write after losing that lock.
pub fn not_fenced(database: &str, reason: &str) {
    say_once(&line("warning: not fenced", database, reason));
}

fn line(kind: &str, database: &str, reason: &str) -> String {
    // Error messages of the client library begin with the same words, which must not appear twice.
    let subject = format!("database {database:?}: ");
    format!("{kind}: {subject}{}", with_our_options(reason.strip_prefix(&subject).unwrap_or(reason)))
}

/// Rewrites a message of the client library, which names URI parameters such as `servers=`, so that it names
/// the mount's options instead.
pub fn with_our_options(text: &str) -> String {
    text.replace("the parameters cert= and key=", "--cert and --key")
        .replace("the parameter servers=", "--servers")
}

/// Prints a line, unless the same line was already printed in the current period of `QUIET_PERIOD_S` seconds.
pub fn say_once(text: &str) {
    /// Hashes of recently printed lines, each combined with the number of its period.
    static PRINTED: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    let place = &PRINTED[hasher.finish() as usize % PRINTED.len()];
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    (now_s / QUIET_PERIOD_S).hash(&mut hasher);
    if place.swap(hasher.finish(), Ordering::Relaxed) != hasher.finish() {
        say(text);
    }
}
