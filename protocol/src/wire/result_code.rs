//! Defines SQLite's result codes for code that does not link SQLite, such as the client.
//!
//! The constants have SQLite's names without the prefix `SQLITE_`, and <https://sqlite.org/rescode.html>
//! explains them. At the top level they are `u64`, the type of the code in an error response of the client
//! protocol. The submodule [`int`] has the same constants as `i32`, the type in SQLite's API.

#![allow(missing_docs)]

macro_rules! result_codes {
    ($($name:ident = $value:expr;)*) => {
        $(pub const $name: u64 = $value;)*

        /// The result codes as `i32`, the type that they have in SQLite's API and in the client's errors.
        pub mod int {
            $(pub const $name: i32 = super::$name as i32;)*

            /// Code for a commit that may or may not have been stored. dqlite defines this code as
            /// `SQLITE_IOERR_LEADERSHIP_LOST`.
            pub const UNKNOWN: i32 = crate::wire::failure::CODE_LEADERSHIP_LOST as i32;
        }
    };
}

result_codes! {
    ERROR = 1;
    ABORT = 4;
    BUSY = 5;
    LOCKED = 6;
    NOMEM = 7;
    READONLY = 8;
    INTERRUPT = 9;
    IOERR = 10;
    CORRUPT = 11;
    NOTFOUND = 12;
    FULL = 13;
    CANTOPEN = 14;
    PROTOCOL = 15;
    TOOBIG = 18;
    CONSTRAINT = 19;
    AUTH = 23;

    ABORT_ROLLBACK = ABORT | 2 << 8;
    BUSY_RECOVERY = BUSY | 1 << 8;
    BUSY_SNAPSHOT = BUSY | 2 << 8;
    READONLY_DBMOVED = READONLY | 4 << 8;
    IOERR_READ = IOERR | 1 << 8;
    IOERR_WRITE = IOERR | 3 << 8;
    IOERR_LOCK = IOERR | 15 << 8;
    IOERR_SHMLOCK = IOERR | 20 << 8;
    CONSTRAINT_FOREIGNKEY = CONSTRAINT | 3 << 8;
    CONSTRAINT_PRIMARYKEY = CONSTRAINT | 6 << 8;
    CONSTRAINT_UNIQUE = CONSTRAINT | 8 << 8;
}
