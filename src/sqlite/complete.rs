//! SQLite's own answer to whether a text ends with a whole statement.

use std::ffi::CStr;

use super::ffi;

/// Whether a text ends with a semicolon that is in no quote, comment or trigger. Reads the whole text.
pub fn is_complete(sql: &CStr) -> bool {
    // SAFETY: the text ends with a NUL. The function only reads it, and needs no initialisation.
    unsafe { ffi::sqlite3_complete(sql.as_ptr()) != 0 }
}
