//! Result codes of SQLite that say what a failure of a transaction means.

use crate::pages::Error;

/// Another connection has the write lock.
pub const BUSY: i32 = 5;
/// The connection may not write.
pub const READONLY: i32 = 8;
/// The transaction or the disk has reached its limit.
pub const FULL: i32 = 13;
/// The cluster cannot serve a begin or a lock just now.
pub const BUSY_RECOVERY: i32 = BUSY | 1 << 8;
/// The database has changed since the transaction began.
pub const BUSY_SNAPSHOT: i32 = BUSY | 2 << 8;
/// A read has failed, and the transaction with it.
pub const IOERR_READ: i32 = 10 | 1 << 8;
/// A write has failed, and nothing is committed.
pub const IOERR_WRITE: i32 = 10 | 3 << 8;
/// A lock is refused for good.
pub const IOERR_LOCK: i32 = 10 | 15 << 8;
/// A commit may or may not be stored.
pub const UNKNOWN: i32 = dqlite_protocol::wire::failure::CODE_LEADERSHIP_LOST as i32;

/// Returns an error with one of SQLite's codes.
pub fn error(code: i32, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

/// Whether the call may be retried in the same transaction. Only a begin and a lock fail like this.
pub fn is_busy(error: &Error) -> bool {
    error.code & 0xff == BUSY
}

/// Whether another writer was faster. This happens with a file too, and is not worth a report.
pub fn is_contention(error: &Error) -> bool {
    matches!(error.code, BUSY | BUSY_SNAPSHOT)
}
