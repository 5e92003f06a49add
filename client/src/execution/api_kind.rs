//! Lists the client APIs that execute SQL, and the ways in which their behaviour differs.
//!
//! `Database`, `Transaction`, `Connection` and the C API share one implementation of connecting and retrying.
//! They differ in a few details, such as whether the socket comes from the pool and whether PRAGMA settings
//! are restored after a reconnect. The shared code checks the [`ApiKind`] enum for these details, and the
//! table on that enum shows them all in one place.

/// The API on whose behalf a session executes statements.
///
/// | | `Statement` | `Transaction` | `Batch` | `Connection` | `CApi` |
/// |---|---|---|---|---|---|
/// | socket | pooled | pooled | pooled | dedicated | dedicated |
/// | keeps the socket during a backoff | no | once begun | yes | yes | yes |
/// | restores its state on a new socket | no | no | yes | yes | yes |
/// | retries inside a transaction | | only COMMIT | if busy | if busy | if busy |
/// | handles a failure or a dropped call | at once | at the next call | at once | at once | at once |
/// | transaction that SQLite rolls back | | stays aborted | ends | ends | stays aborted |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiKind {
    /// A single statement on a `Database`. It may call `changes()` or `last_insert_rowid()` only if it gets
    /// the connection that made the client's latest change.
    Statement,
    /// A `Transaction`. Its COMMIT is treated as a write even if the transaction has only read.
    Transaction,
    /// One call on a `Database` that executes several statements.
    Batch,
    /// A `Connection`. The application can ask it whether its transaction is still open.
    Connection,
    /// The C API, which offers no way to ask whether a transaction is still open. So the application must
    /// explicitly end a transaction that SQLite has rolled back.
    CApi,
}

impl ApiKind {
    /// Whether the session takes its socket from the pool.
    pub(super) fn is_pooled(self) -> bool {
        !matches!(self, ApiKind::Connection | ApiKind::CApi)
    }

    /// Whether the session keeps state outside of transactions, such as settings. Such a session holds on to
    /// its socket, and restores the state when the socket is replaced.
    pub(super) fn keeps_connection_state(self) -> bool {
        !matches!(self, ApiKind::Statement | ApiKind::Transaction)
    }
}
