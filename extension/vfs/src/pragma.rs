//! Decides how to handle the pragmas that cannot work on a database in a dqlite cluster as they do on a local
//! file.
//!
//! This crate is a VFS that lets an application's own SQLite use a database in a cluster. It infers
//! transactions from the locks and writes of SQLite's WAL mode, so the database must stay in WAL mode with
//! normal locking. SQLite offers each pragma to the VFS before executing it, and [`treatment`] then chooses
//! what happens:
//!
//! * An attempt to change `journal_mode` or `locking_mode` succeeds, but returns the unchanged mode. An error
//!   would stop the many applications that set a mode when they connect.
//! * `auto_vacuum` must be chosen before a database is created, so the VFS remembers the value in case this
//!   connection creates the database.
//! * `dqlite_last_error` is answered by the VFS. It returns the message of the connection's last error,
//!   because a VFS can otherwise report only a result code.
//! * dqlite's other pragmas, such as `delete_database`, are implemented by the servers, which never see this
//!   application's SQL. They fail with an error here, because SQLite would silently ignore them.

/// The way in which the extension handles a pragma.
#[derive(Debug, PartialEq, Eq)]
pub enum Treatment {
    /// SQLite executes the pragma normally.
    Pass,
    /// SQLite executes the pragma without its value, and so returns the current mode. This is also how SQLite
    /// declines a mode for a local file.
    Decline,
    /// Like `Decline`, for `locking_mode`. In addition the connection starts (true) or stops (false) keeping
    /// the cluster's write lock between transactions.
    KeepLock(bool),
    /// SQLite executes the pragma. The value says whether the database gets `auto_vacuum` if this connection
    /// creates it.
    AutoVacuum(bool),
    /// The extension returns the message of the connection's last error.
    LastError,
    /// The pragma fails with this message.
    Refuse(String),
}

/// Warning for an application that asks for `locking_mode=EXCLUSIVE`.
pub const EXCLUSIVE_WARNING: &str = "locking_mode stays normal for a database of a cluster. After its first \
    write, this connection still blocks other writers until the leader changes, but it never blocks readers. \
    To set the mode of an attached local file, use PRAGMA SCHEMA.locking_mode";

/// Returns how to handle `PRAGMA name = value`. `has_attached` says whether the connection has attached
/// databases, for which the pragma may also be meant.
pub fn treatment(name: &str, value: Option<&str>, has_attached: bool) -> Treatment {
    let is = |word: &str| value.is_some_and(|value| value.eq_ignore_ascii_case(word));
    match &*name.to_ascii_lowercase() {
        "journal_mode" if value.is_some() && !is("wal") && !has_attached => Treatment::Decline,
        "locking_mode" if is("exclusive") || is("normal") => Treatment::KeepLock(is("exclusive")),
        "auto_vacuum" if value.is_some() => {
            Treatment::AutoVacuum(["full", "incremental", "1", "2"].into_iter().any(is))
        }
        "dqlite_last_error" if value.is_none() => Treatment::LastError,
        // Refuse explicitly, because SQLite silently ignores pragmas that it does not know.
        own if own == "delete_database" || own.starts_with("dqlite_") => Treatment::Refuse(format!(
            "PRAGMA {own} does nothing in a program's own SQLite, which knows only dqlite_last_error: send \
             it with the shell `dqlite` or with another SQL client"
        )),
        _ => Treatment::Pass,
    }
}
