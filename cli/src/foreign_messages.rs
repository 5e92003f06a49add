//! Recognises errors of other components by their message text, in the cases where no error code identifies
//! them.
//!
//! The `dqlite` command sometimes has to react to one particular error of SQLite, of a server or of a
//! library. For example, SQLite reports a missing table with the generic code `SQLITE_ERROR`, so only the
//! text "no such table" identifies that case. Matching text is fragile, because a new release of the
//! component can change the wording. Such matches are therefore collected here as named functions, where they
//! are easy to find and update. A function that edits such a message before it is printed is here too,
//! because it also depends on the wording.
//!
//! Errors that the `dqlite` command creates itself are never matched by text. Each of them that a caller must
//! recognise has its own type. The errors that a node creates are compared with their constants in
//! [`dqlite::tooling::failure`].

use dqlite::tooling::failure::{CHANGE_IN_PROGRESS, with_required_words};

/// Returns whether SQLite has refused a statement because a table is missing.
pub fn is_missing_table(message: &str) -> bool {
    message.starts_with("no such table")
}

/// Returns whether SQLite has refused a statement because a column is missing.
pub fn is_missing_column(message: &str) -> bool {
    message.starts_with("no such column")
}

/// Returns whether SQLite has refused to create a table because the table exists.
pub fn is_existing_table(message: &str) -> bool {
    message.contains("already exists")
}

/// Returns whether SQLite lacks the module of a virtual table.
pub fn is_missing_module(message: &str) -> bool {
    message.contains("no such module")
}

/// Returns whether SQLite lacks a collation that the schema uses.
pub fn is_missing_collation(message: &str) -> bool {
    message.contains("no such collation sequence")
}

/// Returns whether SQLite cannot use a schema, because the schema needs something that an application or a
/// newer SQLite would provide.
pub fn is_unsupported_schema(message: &str) -> bool {
    let lacks = |what| message.contains(&format!("no such {what}"));
    message.contains("malformed database schema")
        || message.contains("unknown function")
        || ["collation", "function", "module", "tokenizer"].into_iter().any(lacks)
}

/// Returns whether a leader has refused a membership change because another one is in progress. C dqlite
/// sends the text of [`CHANGE_IN_PROGRESS`] without "database is locked" in front.
pub fn is_change_in_progress(message: &str) -> bool {
    with_required_words(CHANGE_IN_PROGRESS.code, message.into()) == CHANGE_IN_PROGRESS.text
}

/// Returns whether rustls does not trust the certificate of an HTTPS server.
pub fn is_untrusted_certificate(message: &str) -> bool {
    message.contains("invalid peer certificate")
}

/// Returns whether jiff has refused a date because its month has no such day.
pub fn is_impossible_day(message: &str) -> bool {
    message.contains("parameter 'day'")
}

/// Rewrites a message of the library about a node's settings, so that it names the options of `dqlite serve`
/// in place of the builder's methods.
pub fn with_option_names(message: &str) -> String {
    message.replace("`join`", "--join").replace("`cluster`", "--cluster").replace("`listen_on`", "--listen")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_in_progress_is_recognised_from_both_implementations() {
        assert!(is_change_in_progress(CHANGE_IN_PROGRESS.text));
        assert!(is_change_in_progress("a configuration change is already in progress"));
        assert!(!is_change_in_progress("database is locked"));
    }
}
