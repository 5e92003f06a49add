//! Names of pragmas that the client and the guards of a node both know. A node takes all of them for
//! harmless, whatever their argument is, so a pragma that can change a database must not be added here.

/// Pragmas whose argument only selects what they report.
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
/// Settings of one connection that programs make before they read, and whose PRAGMA returns no row.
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
/// Settings of the same kind whose PRAGMA returns the new value.
pub const ANSWERING_SETTINGS: [&str; 4] = ["analysis_limit", "journal_size_limit", "mmap_size", "threads"];
/// Arguments that turn a setting off.
pub const OFF: [&str; 4] = ["0", "off", "no", "false"];
