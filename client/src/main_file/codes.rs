//! Defines which SQLite result code an application gets for each kind of failure of the cluster.
//!
//! An application can run SQLite in its own process, while this library stores the database pages in the
//! cluster. SQLite passes only a numeric code from its file layer to the application, and the application
//! decides by that code whether to retry. So each failure of the cluster is mapped to the code that causes
//! the right reaction. The `BUSY` codes invite a retry, and only `UNKNOWN` leaves open whether a commit has
//! succeeded.
//!
//! | code | meaning |
//! |---|---|
//! | `BUSY` | another connection holds the write lock |
//! | `BUSY_RECOVERY` | the cluster cannot serve the call at the moment |
//! | `BUSY_SNAPSHOT` | the database has changed since the transaction began |
//! | `READONLY` | the connection may not write |
//! | `FULL` | the transaction or the disk has reached its size limit |
//! | `IOERR_READ` | a read has failed, and the whole transaction with it |
//! | `IOERR_WRITE` | a write has failed, and nothing is committed |
//! | `IOERR_LOCK` | a file lock is refused and a retry cannot help, for example in exclusive locking mode |
//! | `UNKNOWN` | a commit may or may not have succeeded; this code is specific to dqlite |

use crate::pages::Error;
use crate::wire::failure::FENCED;
pub use crate::wire::result_code::int::*;

/// Creates an error from an SQLite result code and a message.
pub fn error(code: i32, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

/// Returns whether the call may be retried within the same transaction. Only beginning a transaction and
/// taking the write lock fail in this way, unless the session is resumable (see
/// `PageSession::make_resumable`).
pub fn is_busy(error: &Error) -> bool {
    error.code & 0xff == BUSY
}

/// Returns whether the error only means that another writer was faster. That also happens with a local file,
/// so it is not worth reporting. The refusal of a former lock holder has the same code, but never ends.
pub fn is_contention(error: &Error) -> bool {
    matches!(error.code, BUSY | BUSY_SNAPSHOT) && !error.message.contains(FENCED.text)
}
