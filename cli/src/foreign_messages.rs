//! Recognises failures by their message, where SQLite, a server or a library gives no code for them.
//!
//! Such a message can change with a new release of its author, so each search has a named function here. The
//! program never searches a message of its own: it uses a type for each failure that a caller must recognise.

use dqlite::tooling::census::WAITS;
use dqlite::tooling::rights::Right;

/// Whether SQLite has refused a statement because a table is missing.
pub fn is_missing_table(message: &str) -> bool {
    message.starts_with("no such table")
}

/// Whether SQLite has refused to create a table because the table exists.
pub fn is_existing_table(message: &str) -> bool {
    message.contains("already exists")
}

/// Whether SQLite lacks the module of a virtual table.
pub fn is_missing_module(message: &str) -> bool {
    message.contains("no such module")
}

/// Whether SQLite lacks a collation that the schema uses.
pub fn is_missing_collation(message: &str) -> bool {
    message.contains("no such collation sequence")
}

/// Whether SQLite cannot use a schema, because the schema needs something that an application or a newer
/// SQLite would provide.
pub fn is_unsupported_schema(message: &str) -> bool {
    let lacks = |what| message.contains(&format!("no such {what}"));
    message.contains("malformed database schema")
        || ["collation", "function", "module", "tokenizer"].into_iter().any(lacks)
}

/// Whether a leader has refused a change of the servers because another change is in progress.
pub fn is_change_in_progress(message: &str) -> bool {
    message.contains("configuration change")
}

/// Whether a server does not know the format of a request, as with C dqlite and our extensions.
pub fn is_unknown_format(message: &str) -> bool {
    message.contains("format")
}

/// Whether a server has accepted the certificate, but the certificate lacks the right for a request.
pub fn is_not_permitted(message: &str) -> bool {
    message.contains("does not permit this request")
}

/// Whether a server refuses clients because its directory is new and it still waits for its cluster.
pub fn is_waiting_for_cluster(message: &str) -> bool {
    message.contains(WAITS)
}

/// Whether the status of a server says that its directory is new. Servers without the column `amnesia` say so
/// only in a sentence.
pub fn has_new_directory(message: &str) -> bool {
    message.contains("its directory is new")
}

/// Whether a library could be loaded as an extension, but lacks the entry point.
pub fn is_missing_entry_point(message: &str) -> bool {
    message.starts_with("it has no function")
}

/// Whether rustls does not trust the certificate of an HTTPS server.
pub fn is_untrusted_certificate(message: &str) -> bool {
    message.contains("invalid peer certificate")
}

/// Whether jiff has refused a date because its month has no such day.
pub fn is_impossible_day(message: &str) -> bool {
    message.contains("parameter 'day'")
}

/// Returns the client's message about a server without its beginning that names the server's `address`.
pub fn without_address<'a>(message: &'a str, address: &str) -> &'a str {
    message.strip_prefix(&format!("cannot connect to {address}: ")).unwrap_or(message)
}

/// Returns a server's refusal to read with `right` in place of the right read-only. The protocol has no field
/// for the missing right.
pub fn with_needed_right(refusal: &str, right: Right) -> String {
    let words = |right: Right| format!("needs the right {}", right.name());
    refusal.replace(&words(Right::ReadOnly), &words(right))
}

/// Returns a message of the library about a node's settings with the options of `dqlite serve` in place of
/// the methods of the library's builder.
pub fn with_option_names(message: &str) -> String {
    message.replace("`join`", "--join").replace("`cluster`", "--cluster").replace("`listen_on`", "--listen")
}
