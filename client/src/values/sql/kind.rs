//! Kinds of statements.

/// Kind of a statement, as far as it matters for the state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Kind {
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
    Other,
}
