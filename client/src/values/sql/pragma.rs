//! PRAGMA statements: which of them read, which write to the database, and which change the connection.

use super::kind::Kind;
use crate::sql_tokens::pragmas::{ANSWERING_SETTINGS, OFF, REPORTS, SILENT_SETTINGS};
use crate::sql_tokens::{Token, is_one_of, next_token};

/// Further settings of a connection whose PRAGMA returns no row.
const OTHER_SILENT_SETTINGS: [&str; 5] =
    ["auto_vacuum", "checkpoint_fullfsync", "encoding", "fullfsync", "writable_schema"];
/// Further settings of a connection whose PRAGMA returns the new value.
const OTHER_ANSWERING_SETTINGS: [&str; 3] = ["busy_timeout", "max_page_count", "secure_delete"];
/// Settings that each attached database has for itself.
const SETTINGS_OF_A_SCHEMA: [&str; 7] = [
    "auto_vacuum",
    "cache_size",
    "cache_spill",
    "journal_size_limit",
    "max_page_count",
    "mmap_size",
    "secure_delete",
];
/// Numbers in the header of a database. A PRAGMA that sets one of them writes, and returns no row.
const NUMBERS: [&str; 4] = ["application_id", "default_cache_size", "schema_version", "user_version"];
/// Pragmas that write without an argument, too.
const ACTIONS: [&str; 4] = ["delete_database", "incremental_vacuum", "optimize", "wal_checkpoint"];
/// Further pragmas that return rows and change nothing, whatever their argument is. Replication determines
/// the journal mode.
const OTHER_REPORTS: [&str; 2] = ["dqlite_wait", "journal_mode"];
/// Settings that SQLite ignores or refuses in a transaction.
const OUTSIDE_OF_TRANSACTIONS: [&str; 5] =
    ["auto_vacuum", "foreign_keys", "journal_mode", "synchronous", "temp_store"];

/// Parts of a PRAGMA statement, without their quotes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pragma<'a> {
    schema: &'a [u8],
    name: &'a [u8],
    /// First token of the argument.
    argument: Option<&'a [u8]>,
}

impl<'a> Pragma<'a> {
    /// Returns the parts of a statement, or `None` if it is no PRAGMA.
    pub(crate) fn parse(sql: &'a str) -> Option<Pragma<'a>> {
        let mut text = sql.as_bytes();
        let first =
            std::iter::from_fn(|| next_token(&mut text)).find(|token| !matches!(token, Token::Semicolon));
        is_one_of(first?.name(), &["PRAGMA"]).then(|| Pragma::after_keyword(text))?
    }

    /// Does the same for the text after the word PRAGMA.
    pub(super) fn after_keyword(mut text: &'a [u8]) -> Option<Pragma<'a>> {
        let mut next = || next_token(&mut text).filter(|token| !matches!(token, Token::Semicolon));
        let mut schema = &[][..];
        let mut name = next()?.name();
        let mut following = next();
        if let Some(Token::Other(b".")) = following {
            schema = name;
            name = next()?.name();
            following = next();
        }
        Some(Pragma { schema, name, argument: following.and_then(|_| next()).map(Token::name) })
    }

    /// Whether it has this name.
    pub(crate) fn is(&self, name: &str) -> bool {
        is_one_of(self.name, &[name])
    }

    /// Whether its argument means "off".
    pub(crate) fn turns_off(&self) -> bool {
        self.argument.is_some_and(|value| is_one_of(value, &OFF))
    }

    /// Whether it has another argument than "off".
    pub(crate) fn turns_on(&self) -> bool {
        self.argument.is_some() && !self.turns_off()
    }

    fn sets(&self, names: &[&str]) -> bool {
        self.argument.is_some() && is_one_of(self.name, names)
    }

    fn is_silent_setting(&self) -> bool {
        self.sets(&SILENT_SETTINGS) || self.sets(&OTHER_SILENT_SETTINGS)
    }

    pub(super) fn kind(&self) -> Kind {
        if self.is_silent_setting() || self.sets(&ANSWERING_SETTINGS) || self.sets(&OTHER_ANSWERING_SETTINGS)
        {
            Kind::Setting
        } else if self.sets(&NUMBERS) || is_one_of(self.name, &ACTIONS) {
            Kind::Other
        } else {
            Kind::Read
        }
    }

    /// Whether it changes a setting, or may do so because it is not known here.
    pub(super) fn may_change_connection(&self) -> bool {
        let is_report = self.sets(&REPORTS) || self.sets(&OTHER_REPORTS);
        self.argument.is_some() && self.kind() != Kind::Other && !is_report
    }

    pub(super) fn yields_rows(&self) -> bool {
        !(self.is_silent_setting() || self.sets(&NUMBERS) || self.is("delete_database"))
    }

    pub(super) fn may_lack_columns(&self) -> bool {
        let is_unknown = self.kind() == Kind::Read && self.may_change_connection();
        is_unknown
            || is_one_of(self.name, &["dqlite_wait", "incremental_vacuum", "optimize", "shrink_memory"])
    }

    pub(super) fn needs_autocommit(&self) -> bool {
        self.sets(&OUTSIDE_OF_TRANSACTIONS) || is_one_of(self.name, &["dqlite_wait", "wal_checkpoint"])
    }

    /// Returns the name of the setting in small letters, with its schema if that matters.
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

    /// Returns a query whose result shows the value of the setting.
    pub(crate) fn value_query(&self) -> String {
        match self.is("case_sensitive_like") {
            true => "SELECT 'a' LIKE 'A'".into(),
            false => format!("PRAGMA {}", self.setting()),
        }
    }

    /// Returns the mode for which `PRAGMA auto_vacuum` asks, or `None` for every other PRAGMA.
    pub(crate) fn auto_vacuum(&self) -> Option<i64> {
        if !self.is("auto_vacuum") {
            return None;
        }
        let mode = self.argument?;
        Some(
            i64::from(is_one_of(mode, &["1", "full"]))
                + 2 * i64::from(is_one_of(mode, &["2", "incremental"])),
        )
    }
}
