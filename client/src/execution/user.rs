//! Users of the statement path, and all that it does differently for them.

/// User of a session.
///
/// | | `Statement` | `Transaction` | `Batch` | `Connection` | `C` |
/// |---|---|---|---|---|---|
/// | socket | of the pool | of the pool | of the pool | own | own |
/// | keeps it during a backoff | no | once begun | yes | yes | yes |
/// | restores its state on the next one | no | no | yes | yes | yes |
/// | retries in a transaction | | only COMMIT | if busy | if busy | if busy |
/// | looks at a failure or a dropped call | at once | at the next call | at once | at once | at once |
/// | transaction that SQLite rolls back | | stays aborted | ends | ends | stays aborted |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    /// One statement of a `Database`. It may read the counters only of the client's latest change.
    Statement,
    /// A `Transaction`. Its COMMIT counts as a write, whatever it has done.
    Transaction,
    /// One call of a `Database` that takes several statements.
    Batch,
    /// A `Connection`, whose program can ask whether its transaction is still open.
    Connection,
    /// The C client, whose program cannot ask. It must end a transaction that SQLite has rolled back.
    C,
}

impl User {
    /// Whether the socket belongs to the pool.
    pub(super) fn is_pooled(self) -> bool {
        !matches!(self, User::Connection | User::C)
    }

    /// Whether the session has state outside of a transaction, for which it keeps or replaces its socket.
    pub(super) fn has_memory(self) -> bool {
        !matches!(self, User::Statement | User::Transaction)
    }
}
