//! Lists the kinds of SQL statements that the client tells apart.
//!
//! The client executes no SQL itself, but it must follow the state of its SQLite connection on the server.
//! For example, it must know whether a transaction is open, and whether a statement may have committed when
//! its response is lost. The parent module assigns a [`SqlKind`] to each statement from its keywords, and the
//! client updates its view of the connection from that kind.

/// Kind of an SQL statement, as far as it matters for the state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SqlKind {
    /// SELECT, VALUES, EXPLAIN, or a PRAGMA that changes nothing.
    #[default]
    Read,
    /// INSERT, REPLACE, UPDATE or DELETE.
    Change,
    /// PRAGMA that changes a setting of the connection.
    Setting,
    Begin,
    Commit,
    Rollback,
    Savepoint,
    Release,
    /// CREATE of a temporary table, view or trigger.
    CreateTemporary,
    Attach,
    Detach,
    Drop,
    Vacuum,
    /// Any other statement, such as CREATE, ALTER, ROLLBACK TO or a PRAGMA that writes. It is assumed to
    /// write.
    Other,
}
