//! Lists the names of SQLite pragmas that both the client and the node need to recognise.
//!
//! The client uses the lists to tell what a PRAGMA statement does, such as whether it returns a row. A node
//! uses them to decide which pragmas a client may run: it treats every pragma in these lists as harmless,
//! whatever the argument is. So a pragma that can change a database must never be added here.

/// Pragmas that only report, and whose argument only selects what they report.
pub const REPORTS: [&str; 10] = [
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];
/// Per-connection settings that applications make before they read, and whose PRAGMA returns no row.
pub const SILENT_SETTINGS: [&str; 18] = [
    "automatic_index",
    "cache_size",
    "cache_spill",
    "case_sensitive_like",
    "cell_size_check",
    "count_changes",
    "defer_foreign_keys",
    "empty_result_callbacks",
    "foreign_keys",
    "full_column_names",
    "ignore_check_constraints",
    "legacy_alter_table",
    "query_only",
    "recursive_triggers",
    "reverse_unordered_selects",
    "short_column_names",
    "temp_store",
    "trusted_schema",
];
/// Per-connection settings like [`SILENT_SETTINGS`], but whose PRAGMA returns the new value.
pub const ANSWERING_SETTINGS: [&str; 4] = ["analysis_limit", "journal_size_limit", "mmap_size", "threads"];
/// Arguments that turn a boolean setting off.
pub const OFF: [&str; 4] = ["0", "off", "no", "false"];
