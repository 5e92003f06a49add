//! Classifies the pragmas that clients execute, so that the node can refuse the dangerous ones and run the
//! others correctly.
//!
//! On a shared, replicated database, some pragmas must be refused. `journal_mode = DELETE` would break
//! replication, which needs WAL mode, and `hard_heap_limit` would affect every client of the process.
//!
//! Other pragmas need special handling. The node must know before a statement runs whether it writes, because
//! a write has to wait for other writers and be replicated. For several pragmas, SQLite's
//! `sqlite3_stmt_readonly` gives the wrong answer. And many pragmas take effect already while they are
//! compiled. The node must postpone that effect, because a client may prepare a statement without running it.
//!
//! [`PragmaKind::of`] sorts a pragma into these categories by its name and argument. SQLite's authorizer
//! callback then enforces the result.

use crate::sql_tokens::is_one_of;
use crate::sql_tokens::pragmas::{ANSWERING_SETTINGS, OFF, REPORTS, SILENT_SETTINGS};

/// The settings on which replication depends. Clients may read them but not set them.
const FIXED: [&str; 4] = ["journal_mode", "page_size", "wal_autocheckpoint", "synchronous"];
/// Pragmas that clients can neither read nor set.
const DENIED: [&str; 5] =
    ["wal_checkpoint", "busy_timeout", "read_uncommitted", "locking_mode", "lock_proxy_file"];
/// The settings that apply to the whole process. Clients may read them but not set them, because one client
/// could leave all other clients without memory or temporary files.
const OF_PROCESS: [&str; 4] =
    ["hard_heap_limit", "soft_heap_limit", "temp_store_directory", "data_store_directory"];

/// The category of a pragma, as far as access rights and replication are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PragmaKind {
    /// A pragma without an argument, for which SQLite reports correctly whether it writes.
    Plain,
    /// `PRAGMA optimize`, which may execute ANALYZE although SQLite reports it as read-only.
    Optimize,
    /// `PRAGMA journal_mode` without an argument, which only reads although SQLite reports it as a write.
    JournalMode,
    /// `PRAGMA journal_mode = WAL`, which has no effect because every database is already in that mode.
    JournalModeWal,
    /// A pragma with an argument that changes at most a setting of its own connection.
    Harmless,
    /// `PRAGMA writable_schema = RESET`, which turns that setting off and makes the connection read its
    /// schema again.
    ResetSchema,
    /// Any other pragma with an argument. It may change the database.
    Setting,
    /// Turns `writable_schema` on or sets `schema_version`, which lets the client change the schema without
    /// SQLite's checks.
    SchemaAccess,
    /// `PRAGMA delete_database`, which our VFS implements.
    DeleteDatabase,
    /// A pragma that would change a setting of the whole process. It is refused.
    ProcessSetting,
    /// A pragma that would break replication. It is refused.
    Denied,
}

impl PragmaKind {
    /// Classifies a pragma by the name and the argument that SQLite passes to the authorizer.
    pub fn of(name: &[u8], argument: Option<&[u8]>) -> PragmaKind {
        let is = |names: &[&str]| is_one_of(name, names);
        match argument {
            _ if is(&DENIED) => PragmaKind::Denied,
            _ if is(&["delete_database"]) => PragmaKind::DeleteDatabase,
            _ if is(&["optimize"]) => PragmaKind::Optimize,
            None if is(&["journal_mode"]) => PragmaKind::JournalMode,
            None => PragmaKind::Plain,
            Some(mode) if is(&["journal_mode"]) && is_one_of(mode, &["wal"]) => PragmaKind::JournalModeWal,
            Some(_) if is(&FIXED) => PragmaKind::Denied,
            Some(_) if is(&OF_PROCESS) => PragmaKind::ProcessSetting,
            Some(value) if is(&["writable_schema"]) && is_one_of(value, &["reset"]) => {
                PragmaKind::ResetSchema
            }
            Some(value) if is(&["writable_schema"]) && is_one_of(value, &OFF) => PragmaKind::Harmless,
            Some(_) if is(&["writable_schema", "schema_version"]) => PragmaKind::SchemaAccess,
            Some(_) if is(&REPORTS) || is(&SILENT_SETTINGS) || is(&ANSWERING_SETTINGS) => {
                PragmaKind::Harmless
            }
            Some(_) => PragmaKind::Setting,
        }
    }

    /// Whether SQLite executes the pragma, or a part of it, during compilation.
    pub fn acts_when_compiled(self) -> bool {
        matches!(self, PragmaKind::Harmless | PragmaKind::ResetSchema) || self.may_change_database()
    }

    /// Whether the pragma may write to the database. SQLite itself can tell that only after it has compiled
    /// the pragma for real, by which time the pragma has taken effect.
    pub fn may_change_database(self) -> bool {
        matches!(self, PragmaKind::Setting | PragmaKind::SchemaAccess | PragmaKind::DeleteDatabase)
    }
}
