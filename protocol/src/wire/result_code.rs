//! Result codes of SQLite as a FAILURE carries them, for code that does not link SQLite. They have SQLite's
//! names without `SQLITE_`, and <https://sqlite.org/rescode.html> explains them.

#![allow(missing_docs)]

pub const ERROR: u64 = 1;
pub const ABORT: u64 = 4;
pub const BUSY: u64 = 5;
pub const NOMEM: u64 = 7;
pub const READONLY: u64 = 8;
pub const INTERRUPT: u64 = 9;
pub const IOERR: u64 = 10;
pub const CORRUPT: u64 = 11;
pub const NOTFOUND: u64 = 12;
pub const FULL: u64 = 13;
pub const CANTOPEN: u64 = 14;
pub const PROTOCOL: u64 = 15;
pub const TOOBIG: u64 = 18;
pub const CONSTRAINT: u64 = 19;
pub const AUTH: u64 = 23;

pub const ABORT_ROLLBACK: u64 = ABORT | 2 << 8;
pub const BUSY_SNAPSHOT: u64 = BUSY | 2 << 8;
pub const IOERR_SHMLOCK: u64 = IOERR | 20 << 8;
