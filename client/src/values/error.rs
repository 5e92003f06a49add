//! Errors of the client. They say what is known about the changes of a call that failed.

use crate::wire::failure::{self, CODE_NOT_LEADER};
use crate::wire::permission::Need;
use crate::wire::response::Response;
use crate::wire::result_code::int::{
    ABORT, ABORT_ROLLBACK, BUSY, INTERRUPT, IOERR, LOCKED, NOTFOUND, READONLY,
};

/// Refusal of a request by SQLite or by the server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} (code {code})")]
pub struct SqlError {
    /// Extended result code of SQLite, for instance 2067 for a violated UNIQUE constraint. The codes 10250
    /// and 10506 belong to dqlite: "not leader" and "leadership lost".
    pub code: i32,
    /// Text of the error.
    pub message: String,
}

/// Failure of a call.
///
/// The variants tell what happened to the changes of the call:
///
/// | variant | changes | retry the call? |
/// |---|---|---|
/// | [`Error::Sql`], [`Error::Misuse`] | none were made | useless without a correction |
/// | [`Error::NotCommitted`] | none were made | safe; the client has already tried until its time limit |
/// | [`Error::Unknown`] | made, or not, or made a moment later | look at the data first |
/// | [`Error::Decode`], [`Error::NoRows`] | made, if there are any | useless without a correction |
///
/// If the connection or the leadership ends during a commit, the client asks the next leader. The call then
/// succeeds with its true result, or is retried. So `Unknown` is rare.
///
/// In a transaction, only `commit` can return `Unknown`. A batch that is several transactions keeps those
/// before the error, and the text says so.
///
/// ```
/// # async fn example(db: dqlite::Database) {
/// use dqlite::{Error, params};
///
/// match db.execute("INSERT INTO people VALUES (?)", params!["Ada"]).await {
///     Ok(_) => println!("Ada was added"),
///     Err(Error::Unknown(cause)) => println!("look for Ada before you add her again: {cause}"),
///     Err(error) if error.sql().is_some_and(|error| error.code == 2067) => println!("Ada is there already"),
///     Err(error) => println!("nothing was changed: {error}"),
/// }
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// SQLite or the server refused the statement: a constraint, a syntax error, a full disk.
    #[error(transparent)]
    Sql(SqlError),
    /// The cluster could not execute the call within the time limit, and has changed nothing.
    #[error("{}", not_committed(.0))]
    NotCommitted(Cause),
    /// The call got no answer, and no leader could tell whether it is committed: none answered within the
    /// time limit, its history is too short, or it runs C dqlite or early 0.1.0.
    #[error("the call may or may not be committed, look before it is repeated: {0}")]
    Unknown(Cause),
    /// The call cannot work, and was not sent.
    #[error("{0}")]
    Misuse(String),
    /// A value of the result does not fit into the requested type.
    #[error("{0}")]
    Decode(String),
    /// The result of `query_one` has no row.
    #[error("the result has no row")]
    NoRows,
    /// The migrations of the program do not fit those of the database.
    #[error(transparent)]
    Migration(MigrationError),
}

/// Difference between the migrations of a program and those that its database has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// The migration with this number was applied with another text.
    #[error("migration {0} has changed since it was applied: restore its text, and add a new migration")]
    Changed(i64),
    /// All migrations of the program are applied, and so is this later one. During a rolling upgrade, a
    /// program that can work with the newer schema may ignore this.
    #[error("the database has migration {0}, which is newer than this program: upgrade the program")]
    Newer(i64),
    /// The database has this migration, which the program lacks although it has later ones.
    #[error("the database has migration {0}, which this program lacks: add it to the list again")]
    Unknown(i64),
    /// The migration with this number is not applied, but a later one is.
    #[error("migration {0} is not applied, but a later one is: give it a higher number")]
    Skipped(i64),
}

/// Event that interrupted a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// No server could name a leader that responds. The text has the answer of each server, and begins with a
    /// refused certificate if there is one.
    #[error("{}{}", if begins_with_certificate(.0) { "" } else { "no leader found: " }, .0)]
    NoLeader(String),
    /// The servers of the client belong to two clusters, and neither has more of them. The text describes
    /// both.
    #[error(
        "the servers belong to two clusters, and neither has more of them: {0}. Name the servers of only one"
    )]
    TwoClusters(String),
    /// All servers of the client belong to another cluster than the one that it has met first. A client never
    /// changes its cluster. The text has the ids.
    #[error(
        "{0}. Check the addresses. If the cluster was replaced on purpose, restart the program; a link file \
         needs 'dqlite link' again before that"
    )]
    OtherCluster(String),
    /// The connection to the leader failed.
    #[error("{0}")]
    Connection(String),
    /// The time limit of the call was reached.
    #[error("no answer within the time limit of the call")]
    Timeout,
    /// The time limit of the call was reached while it waited for the write lock of the database.
    #[error("database is locked: the call waited for the transaction of another client until its time limit")]
    Locked,
    /// All connections of the pool were in use until the time limit.
    #[error("no connection of the pool became free within the time limit of the call")]
    PoolExhausted,
    /// Another thread has interrupted the call.
    #[error("the call was interrupted")]
    Interrupted,
    /// The server could not execute the request at this time, for instance because another client holds the
    /// write lock.
    #[error(transparent)]
    Refused(SqlError),
}

/// Returns the text of [`Error::NotCommitted`]. A certificate comes first, because it needs an operator.
fn not_committed(cause: &Cause) -> String {
    match cause.is_certificate() {
        true => format!("{cause}; nothing was committed"),
        false => format!("nothing was committed, the call can be repeated: {cause}"),
    }
}

/// Whether a text has the form "CAUSE (at ADDRESS)", in which clients report a certificate.
fn begins_with_certificate(text: &str) -> bool {
    text.split_once(" (at ").is_some_and(|(cause, _)| cause.contains("certificate"))
}

impl Cause {
    /// Whether servers refuse the certificate of the client, it refuses theirs, or only one side has one.
    pub fn is_certificate(&self) -> bool {
        matches!(self, Cause::NoLeader(text) | Cause::Connection(text) if begins_with_certificate(text))
    }

    /// Whether the addresses of the client are wrong, so that another attempt is useless.
    pub(crate) fn is_wrong_cluster(&self) -> bool {
        matches!(self, Cause::TwoClusters(_) | Cause::OtherCluster(_))
    }
}

impl Error {
    /// Returns the error of SQLite or the server, if one is the reason.
    pub fn sql(&self) -> Option<&SqlError> {
        match self {
            Error::Sql(error)
            | Error::NotCommitted(Cause::Refused(error))
            | Error::Unknown(Cause::Refused(error)) => Some(error),
            _ => None,
        }
    }

    /// Whether the cluster does not have a position of [`Database::changes`](crate::Database::changes): its
    /// log begins later, or it has another history. Begin with a new copy of the database.
    pub fn is_position_unknown(&self) -> bool {
        self.sql().is_some_and(|error| error.says(failure::POSITION_UNKNOWN))
    }
}

/// Failure of a request on one connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The request has no effect: the server has not received it completely, or a leader has said so.
    #[error(transparent)]
    NotSent(Cause),
    /// The request was sent and has no complete response.
    #[error(transparent)]
    Lost(Cause),
    /// The server returned a failure.
    #[error(transparent)]
    Refused(SqlError),
    /// The request cannot work, and was not sent.
    #[error("{0}")]
    Misuse(String),
}

/// Form of [`CODE_NOT_LEADER`] before 2020.
const OLD_NOT_LEADER: i32 = IOERR | 32 << 8;

/// Text of `SQLITE_DONE`.
const TEXT_OF_SUCCESS: &str = "no more rows available";

impl SqlError {
    pub(crate) fn new(code: u64, message: &[u8]) -> SqlError {
        let code = i32::try_from(code).unwrap_or(i32::MAX);
        SqlError { code, message: String::from_utf8_lossy(message).into_owned() }
    }

    /// Returns the error for a statement of a transaction that SQLite has rolled back.
    pub(crate) fn rolled_back() -> SqlError {
        SqlError {
            code: ABORT_ROLLBACK,
            message: "the transaction was rolled back by an earlier error".into(),
        }
    }

    /// Whether the statement has waited in vain for another writer, and can be retried in its transaction.
    pub(crate) fn is_busy(&self) -> bool {
        self.code == BUSY
    }

    /// Whether the certificate or `PRAGMA query_only` forbids writing.
    pub(crate) fn is_read_only(&self) -> bool {
        self.code == READONLY
    }

    /// Whether this is that failure of the server.
    pub(crate) fn says(&self, failure: failure::Failure) -> bool {
        // The right that a request needs may follow its refusal.
        let is_extended = failure == failure::NOT_PERMITTED && self.message.starts_with(failure.text);
        self.code as u64 == failure.code && (self.message == failure.text || is_extended)
    }

    /// Whether the server is not the leader any more, or has closed the database because it was not for a
    /// moment. It has not executed the request.
    pub(crate) fn is_not_leader(&self) -> bool {
        self.code as u64 == CODE_NOT_LEADER
            || self.code == OLD_NOT_LEADER
            || self.says(failure::NO_DATABASE)
            || self.says(failure::NO_STATEMENT)
    }

    /// Whether the server refused a request that it may accept a moment later, and has changed nothing.
    pub(crate) fn is_temporary(&self) -> bool {
        let primary = self.code & 0xff;
        primary == BUSY || primary == LOCKED || primary == INTERRUPT || self.is_not_leader()
    }

    /// Whether the changes of the request may be committed in spite of the failure. C dqlite uses `IOERR` and
    /// `ABORT` both for requests that never ran and for those that a stop has interrupted. C 1.11 also sends
    /// error codes of its Raft library, with a text for the success of the statement.
    pub(crate) fn is_ambiguous(&self) -> bool {
        if self.message == TEXT_OF_SUCCESS {
            return true;
        }
        match self.code & 0xff {
            NOTFOUND => false,
            IOERR => !self.is_not_leader(),
            ABORT => self.code == ABORT && !self.says(failure::ROWS_NOT_TAKEN),
            _ => false,
        }
    }

    /// Whether the connection must be closed, because the server has lost its database or its statements.
    pub(crate) fn ends_connection(&self) -> bool {
        self.is_not_leader() || self.is_ambiguous()
    }
}

impl CallError {
    /// Returns the error for a response that does not fit its request.
    pub(crate) fn unexpected(response: &Response) -> CallError {
        let name = format!("{response:?}");
        let name = name.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        CallError::lost(format!("the server sent an unexpected response ({name})"))
    }

    /// Returns the error for a connection that has failed after the request was sent.
    pub(crate) fn lost(text: impl Into<String>) -> CallError {
        CallError::Lost(Cause::Connection(text.into()))
    }

    /// Returns the error for a connection that has failed before the request was sent.
    pub(crate) fn not_sent(text: impl Into<String>) -> CallError {
        CallError::NotSent(Cause::Connection(text.into()))
    }

    /// Whether the server has returned this failure.
    pub(crate) fn says(&self, failure: failure::Failure) -> bool {
        matches!(self, CallError::Refused(error) if error.says(failure))
    }

    /// Adds the right that a request needs to a refusal that does not name it.
    pub(crate) fn naming(self, need: Need<'_>) -> CallError {
        match self {
            CallError::Refused(error) if error.message == failure::NOT_PERMITTED.text => {
                CallError::Refused(SqlError::new(failure::NOT_PERMITTED.code, need.refusal().as_bytes()))
            }
            other => other,
        }
    }

    /// Whether the server does not know an extension of CLUSTER, because it runs C dqlite.
    pub(crate) fn is_unknown_format(&self) -> bool {
        self.says(failure::UNKNOWN_CLUSTER_FORMAT)
    }

    /// Whether the request may be committed in spite of the error.
    pub(crate) fn is_in_doubt(&self) -> bool {
        match self {
            CallError::Lost(_) => true,
            CallError::Refused(error) => error.is_ambiguous(),
            CallError::NotSent(_) | CallError::Misuse(_) => false,
        }
    }

    /// Returns the error for a statement that is known to have had no effect, for instance because the error
    /// is that of a request before it.
    pub(crate) fn before_execution(self) -> CallError {
        match self {
            CallError::Lost(cause) => CallError::NotSent(cause),
            CallError::Refused(error) if error.is_ambiguous() => CallError::NotSent(Cause::Refused(error)),
            error => error,
        }
    }

    /// Returns the error for the caller of a request that may have been committed.
    pub(crate) fn for_write(self) -> Error {
        match self {
            CallError::NotSent(cause) => Error::NotCommitted(cause),
            CallError::Lost(cause) => Error::Unknown(cause),
            CallError::Refused(error) if error.is_ambiguous() => Error::Unknown(Cause::Refused(error)),
            CallError::Refused(error) if error.is_temporary() => Error::NotCommitted(Cause::Refused(error)),
            CallError::Refused(error) => Error::Sql(error),
            CallError::Misuse(problem) => Error::Misuse(problem),
        }
    }

    /// Returns the error for the caller of a request that cannot commit anything: a read, or a statement of a
    /// transaction that is not committed.
    pub(crate) fn for_read(self) -> Error {
        match self.for_write() {
            Error::Unknown(cause) => Error::NotCommitted(cause),
            error => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(failure: failure::Failure) -> Error {
        CallError::Refused(SqlError::new(failure.code, failure.text.as_bytes())).for_write()
    }

    #[test]
    fn only_a_refusal_that_excludes_a_commit_is_safe_to_retry() {
        for failure in
            [failure::NOT_LEADER, failure::DATABASE_LOCKED, failure::NO_DATABASE, failure::NO_STATEMENT]
        {
            assert!(matches!(refused(failure), Error::NotCommitted(_)), "{failure}");
        }
        // This is the code for "not leader" in the Raft library of C 1.11.
        let code_of_raft = failure::Failure { code: 7, text: TEXT_OF_SUCCESS };
        for failure in [failure::LEADERSHIP_LOST, failure::EXEC_FAILED, code_of_raft] {
            assert!(matches!(refused(failure), Error::Unknown(_)), "{failure}");
        }
        for failure in [failure::DISK_FULL, failure::BIND_PARAMETERS, failure::ROWS_NOT_TAKEN] {
            assert!(matches!(refused(failure), Error::Sql(_)), "{failure}");
        }
    }

    #[test]
    fn a_lost_request_is_unknown_for_a_write_and_harmless_for_a_read() {
        assert!(matches!(CallError::Lost(Cause::Timeout).for_write(), Error::Unknown(_)));
        assert!(matches!(CallError::Lost(Cause::Timeout).for_read(), Error::NotCommitted(_)));
        assert!(matches!(CallError::NotSent(Cause::Timeout).for_write(), Error::NotCommitted(_)));
    }
}
