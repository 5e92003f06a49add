//! Names of the small databases that hold the locks of `dqlite run --lock`. Each has the rights of the
//! database that it locks, and is left out of lists and backups.

/// End of such a name. No name was reserved for this, so the random part keeps it apart from the databases of
/// existing programs.
const SUFFIX: &str = ".lock_7f3a9c1e";

/// Size to which such a database may grow, in pages. Otherwise it would be a way around a size limit.
pub const LOCK_DATABASE_PAGES_MAX: u32 = 64;

/// Returns the name of the database that holds the lock of this one.
pub fn lock_database_of(database: &str) -> String {
    format!("{database}{SUFFIX}")
}

/// Returns the name of the database whose lock this one holds, if it holds one.
pub fn locked_database(name: &[u8]) -> Option<&[u8]> {
    name.strip_suffix(SUFFIX.as_bytes())
}

/// Whether the database with this name holds a lock.
pub fn is_lock_database(name: impl AsRef<[u8]>) -> bool {
    locked_database(name.as_ref()).is_some()
}
