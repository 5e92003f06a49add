//! Tells whether a SQL text ends with a complete statement, by calling `sqlite3_complete`.
//!
//! The interactive `dqlite` shell splits its input into statements. A semicolon does not always end a
//! statement: it may be inside a string, a comment or the body of a trigger. This wrapper lets the shell
//! leave that decision to SQLite.

use std::ffi::CStr;

use super::ffi;

/// Whether `sql` ends with a semicolon that is not inside a quoted string, a comment or an unfinished
/// trigger. Scans the whole text on each call.
pub fn is_complete(sql: &CStr) -> bool {
    // SAFETY: the text ends with a NUL. The function only reads the text, and does not need SQLite to be
    // initialised.
    unsafe { ffi::sqlite3_complete(sql.as_ptr()) != 0 }
}
