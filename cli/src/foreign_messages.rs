//! Recognises errors of other components by their message text, in the cases where no error code identifies
//! them.
//!
//! The `dqlite` command sometimes has to react to one particular error of SQLite, of a server or of a
//! library. For example, SQLite reports a missing table with the generic code `SQLITE_ERROR`, so only the
//! text "no such table" identifies that case. Matching text is fragile, because a new release of the
//! component can change the wording. Such matches are therefore collected here as named functions, where they
//! are easy to find and update. The few functions that edit such a message before it is printed are here too,
//! because they also depend on its wording.
//!
//! Errors that the `dqlite` command creates itself are never matched by text. Each of them that a caller must
//! recognise has its own type.

use dqlite::tooling::rights::Right;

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
        || ["collation", "function", "module", "tokenizer"].into_iter().any(lacks)
}

/// Returns whether a leader has refused a membership change because another one is in progress. The code of
/// that refusal is the same as for a locked database.
pub fn is_change_in_progress(message: &str) -> bool {
    message.contains("configuration change")
}

/// Returns whether a server has accepted the certificate, but the certificate lacks the right for a request.
pub fn is_not_permitted(message: &str) -> bool {
    message.contains("does not permit this request")
}

/// Returns whether a library could be loaded as an SQLite extension, but lacks the entry point.
pub fn is_missing_entry_point(message: &str) -> bool {
    message.starts_with("it has no function")
}

/// Returns whether rustls does not trust the certificate of an HTTPS server.
pub fn is_untrusted_certificate(message: &str) -> bool {
    message.contains("invalid peer certificate")
}

/// Returns whether jiff has refused a date because its month has no such day.
pub fn is_impossible_day(message: &str) -> bool {
    message.contains("parameter 'day'")
}

/// Removes the prefix "cannot connect to ADDRESS: " from a message of the client library, for output that
/// already shows the address.
pub fn without_address<'a>(message: &'a str, address: &str) -> &'a str {
    message.strip_prefix(&format!("cannot connect to {address}: ")).unwrap_or(message)
}

/// Rewrites a server's refusal so that it names `right` as the missing right, in place of `read-only`. The
/// protocol has no field for the missing right, so the text must be edited.
pub fn with_needed_right(refusal: &str, right: Right) -> String {
    let words = |right: Right| format!("needs the right {}", right.name());
    refusal.replace(&words(Right::ReadOnly), &words(right))
}

/// Rewrites a message of the library about a node's settings, so that it names the options of `dqlite serve`
/// in place of the builder's methods.
pub fn with_option_names(message: &str) -> String {
    message.replace("`join`", "--join").replace("`cluster`", "--cluster").replace("`listen_on`", "--listen")
}
