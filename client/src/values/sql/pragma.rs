//! Parses PRAGMA statements, and tells whether a PRAGMA reads, writes to the database, or changes a setting
//! of the connection.
//!
//! All three look alike in SQL, but the client must treat them differently. A read such as
//! `PRAGMA table_info(t)` is always safe to retry. A write such as `PRAGMA user_version = 3` is not: if its
//! response is lost, it may already have been committed. A setting such as `PRAGMA foreign_keys = OFF` must
//! be restored after a reconnect, and must not leak to other users of a pooled connection.
//!
//! This module classifies a PRAGMA by its name and by whether it has an argument. To be safe, an unknown
//! PRAGMA with an argument is assumed to change a setting.

use super::kind::SqlKind;
use crate::sql_tokens::pragmas::{ANSWERING_SETTINGS, OFF, REPORTS, SILENT_SETTINGS};
use crate::sql_tokens::{SqlToken, is_one_of, next_token};

// The lists of names in `sql_tokens::pragmas` are shared with the server. The `OTHER_*` lists below extend
// them for the client.

/// Connection settings whose PRAGMA returns no row, in addition to `SILENT_SETTINGS`.
const OTHER_SILENT_SETTINGS: [&str; 5] =
    ["auto_vacuum", "checkpoint_fullfsync", "encoding", "fullfsync", "writable_schema"];
/// Connection settings whose PRAGMA returns the new value, in addition to `ANSWERING_SETTINGS`.
const OTHER_ANSWERING_SETTINGS: [&str; 3] = ["busy_timeout", "max_page_count", "secure_delete"];
/// Settings that exist separately for each attached database.
const SETTINGS_OF_A_SCHEMA: [&str; 7] = [
    "auto_vacuum",
    "cache_size",
    "cache_spill",
    "journal_size_limit",
    "max_page_count",
    "mmap_size",
    "secure_delete",
];
/// Numbers that are stored in the header of a database. A PRAGMA that sets one of them is a write, and
/// returns no row.
const NUMBERS: [&str; 4] = ["application_id", "default_cache_size", "schema_version", "user_version"];
/// Pragmas that write even without an argument.
const ACTIONS: [&str; 4] = ["delete_database", "incremental_vacuum", "optimize", "wal_checkpoint"];
/// Pragmas that return rows and change nothing whatever their argument is, in addition to `REPORTS`.
/// `journal_mode` is among them because replication fixes the journal mode.
const OTHER_REPORTS: [&str; 2] = ["dqlite_wait", "journal_mode"];
/// Settings that SQLite ignores or refuses inside a transaction.
const OUTSIDE_OF_TRANSACTIONS: [&str; 5] =
    ["auto_vacuum", "foreign_keys", "journal_mode", "synchronous", "temp_store"];

/// Parsed PRAGMA statement. Its parts have their quotes removed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParsedPragma<'a> {
    schema: &'a [u8],
    name: &'a [u8],
    /// First token of the argument.
    argument: Option<&'a [u8]>,
}

impl<'a> ParsedPragma<'a> {
    /// Parses a statement. Returns `None` if it is not a PRAGMA.
    pub(crate) fn parse(sql: &'a str) -> Option<ParsedPragma<'a>> {
        let mut text = sql.as_bytes();
        let first =
            std::iter::from_fn(|| next_token(&mut text)).find(|token| !matches!(token, SqlToken::Semicolon));
        if !is_one_of(first?.name(), &["PRAGMA"]) {
            return None;
        }
        ParsedPragma::after_keyword(text)
    }

    /// Parses the text that follows the keyword PRAGMA.
    pub(super) fn after_keyword(mut text: &'a [u8]) -> Option<ParsedPragma<'a>> {
        let mut next = || next_token(&mut text).filter(|token| !matches!(token, SqlToken::Semicolon));
        let mut schema = &[][..];
        let mut name = next()?.name();
        let mut following = next();
        if let Some(SqlToken::Other(b".")) = following {
            schema = name;
            name = next()?.name();
            following = next();
        }
        Some(ParsedPragma { schema, name, argument: following.and_then(|_| next()).map(SqlToken::name) })
    }

    /// Whether the PRAGMA has this name, ignoring case.
    pub(crate) fn is(&self, name: &str) -> bool {
        is_one_of(self.name, &[name])
    }

    /// Whether the PRAGMA has an argument that means "off".
    pub(crate) fn turns_off(&self) -> bool {
        self.argument.is_some_and(|value| is_one_of(value, &OFF))
    }

    /// Whether the PRAGMA has an argument that does not mean "off".
    pub(crate) fn turns_on(&self) -> bool {
        self.argument.is_some() && !self.turns_off()
    }

    fn sets(&self, names: &[&str]) -> bool {
        self.argument.is_some() && is_one_of(self.name, names)
    }

    fn is_silent_setting(&self) -> bool {
        self.sets(&SILENT_SETTINGS) || self.sets(&OTHER_SILENT_SETTINGS)
    }

    pub(super) fn kind(&self) -> SqlKind {
        if self.is_silent_setting() || self.sets(&ANSWERING_SETTINGS) || self.sets(&OTHER_ANSWERING_SETTINGS)
        {
            SqlKind::Setting
        } else if self.sets(&NUMBERS) || is_one_of(self.name, &ACTIONS) {
            SqlKind::Other
        } else {
            SqlKind::Read
        }
    }

    /// Whether the PRAGMA changes a setting of the connection, or might do so because its name is unknown.
    pub(super) fn may_change_connection(&self) -> bool {
        let is_report = self.sets(&REPORTS) || self.sets(&OTHER_REPORTS);
        self.argument.is_some() && self.kind() != SqlKind::Other && !is_report
    }

    pub(super) fn yields_rows(&self) -> bool {
        !(self.is_silent_setting() || self.sets(&NUMBERS) || self.is("delete_database"))
    }

    pub(super) fn may_lack_columns(&self) -> bool {
        let is_unknown = self.kind() == SqlKind::Read && self.may_change_connection();
        is_unknown
            || is_one_of(self.name, &["dqlite_wait", "incremental_vacuum", "optimize", "shrink_memory"])
    }

    pub(super) fn needs_autocommit(&self) -> bool {
        self.sets(&OUTSIDE_OF_TRANSACTIONS) || is_one_of(self.name, &["dqlite_wait", "wal_checkpoint"])
    }

    /// Returns the name of the setting in lower case. If the setting exists for each schema and the statement
    /// names a schema, the result includes that schema.
    pub(crate) fn setting(&self) -> String {
        let name = String::from_utf8_lossy(self.name).to_ascii_lowercase();
        if self.schema.is_empty() || !is_one_of(self.name, &SETTINGS_OF_A_SCHEMA) {
            return name;
        }
        let schema = String::from_utf8_lossy(self.schema).to_ascii_lowercase();
        format!("\"{}\".{name}", schema.replace('"', "\"\""))
    }

    /// Whether the setting belongs to an attached database.
    pub(crate) fn is_of_attached(&self) -> bool {
        is_one_of(self.name, &SETTINGS_OF_A_SCHEMA) && !is_one_of(self.schema, &["", "main", "temp"])
    }

    /// Returns a query whose result shows the current value of the setting.
    pub(crate) fn value_query(&self) -> String {
        match self.is("case_sensitive_like") {
            true => "SELECT 'a' LIKE 'A'".into(),
            false => format!("PRAGMA {}", self.setting()),
        }
    }

    /// Returns the mode that `PRAGMA auto_vacuum` sets (0, 1 or 2), or `None` for any other PRAGMA.
    pub(crate) fn auto_vacuum(&self) -> Option<i64> {
        if !self.is("auto_vacuum") {
            return None;
        }
        let mode = self.argument?;
        if is_one_of(mode, &["1", "full"]) {
            Some(1)
        } else if is_one_of(mode, &["2", "incremental"]) {
            Some(2)
        } else {
            Some(0)
        }
    }
}
