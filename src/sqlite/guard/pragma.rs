//! Rules for the pragmas of clients.

use crate::sql_tokens::is_one_of;
use crate::sql_tokens::pragmas::{ANSWERING_SETTINGS, OFF, REPORTS, SILENT_SETTINGS};

/// Pragmas on which replication depends. Clients may read but not set them.
const FIXED: [&str; 4] = ["journal_mode", "page_size", "wal_autocheckpoint", "synchronous"];
/// Pragmas that clients can neither read nor set.
const DENIED: [&str; 5] =
    ["wal_checkpoint", "busy_timeout", "read_uncommitted", "locking_mode", "lock_proxy_file"];
/// Settings of the whole process, which clients may read. One client could leave all others without memory or
/// temporary files.
const OF_PROCESS: [&str; 4] =
    ["hard_heap_limit", "soft_heap_limit", "temp_store_directory", "data_store_directory"];

/// Kind of a pragma, as far as rights and replication are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pragma {
    /// Has no argument. Whether it writes, SQLite reports.
    Plain,
    /// Executes ANALYZE, although SQLite reports it as read-only.
    Optimize,
    /// Reads the journal mode. SQLite reports this as a write.
    JournalMode,
    /// Asks for the journal mode that every database has.
    JournalModeWal,
    /// Has an argument, and changes at most a setting of its connection.
    Harmless,
    /// Turns `writable_schema` off, and lets the connection read its schema again.
    ResetSchema,
    /// Has an argument, and may change the database.
    Setting,
    /// Lets the client change the schema behind SQLite's back.
    SchemaAccess,
    /// Deletes the database. The VFS implements it.
    DeleteDatabase,
    /// Would change the whole process.
    ProcessSetting,
    /// Would break replication.
    Denied,
}

impl Pragma {
    pub fn of(name: &[u8], argument: Option<&[u8]>) -> Pragma {
        let is = |names: &[&str]| is_one_of(name, names);
        match argument {
            _ if is(&DENIED) => Pragma::Denied,
            _ if is(&["delete_database"]) => Pragma::DeleteDatabase,
            _ if is(&["optimize"]) => Pragma::Optimize,
            None if is(&["journal_mode"]) => Pragma::JournalMode,
            None => Pragma::Plain,
            Some(mode) if is(&["journal_mode"]) && is_one_of(mode, &["wal"]) => Pragma::JournalModeWal,
            Some(_) if is(&FIXED) => Pragma::Denied,
            Some(_) if is(&OF_PROCESS) => Pragma::ProcessSetting,
            Some(value) if is(&["writable_schema"]) && is_one_of(value, &["reset"]) => Pragma::ResetSchema,
            Some(value) if is(&["writable_schema"]) && is_one_of(value, &OFF) => Pragma::Harmless,
            Some(_) if is(&["writable_schema", "schema_version"]) => Pragma::SchemaAccess,
            Some(_) if is(&REPORTS) || is(&SILENT_SETTINGS) || is(&ANSWERING_SETTINGS) => Pragma::Harmless,
            Some(_) => Pragma::Setting,
        }
    }

    /// Whether SQLite executes the pragma, or a part of it, while it compiles it.
    pub fn acts(self) -> bool {
        matches!(self, Pragma::Harmless | Pragma::ResetSchema) || self.may_change_database()
    }

    /// Whether the pragma may write, which SQLite can tell only after it has taken effect.
    pub fn may_change_database(self) -> bool {
        matches!(self, Pragma::Setting | Pragma::SchemaAccess | Pragma::DeleteDatabase)
    }
}
