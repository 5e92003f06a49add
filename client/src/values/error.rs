//! Defines the errors of the SQL client, which tell the application whether a failed call has changed the
//! database.
//!
//! With a local SQLite, a failed write has had no effect. Across a network, a write can also be committed
//! while its response is lost, and repeating it would apply it twice. So the public [`Error`] distinguishes
//! calls that have certainly committed nothing, and are safe to retry, from calls whose outcome is unknown.
//!
//! Internally, [`RoundTripError`] describes the failure of one request on one connection: the request was not
//! sent, was sent without a response, or was refused. `RoundTripError::for_write` and
//! `RoundTripError::for_read` convert it to an `Error`, depending on whether the request could have committed
//! anything.

use crate::wire::failure::{self, CODE_NOT_LEADER};
use crate::wire::response::Response;
use crate::wire::result_code::int::{
    ABORT, ABORT_ROLLBACK, BUSY, INTERRUPT, IOERR, LOCKED, NOTFOUND, READONLY,
};

/// Error that SQLite or the server returned for a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} (code {code})")]
pub struct SqlError {
    /// Extended result code of SQLite, for example 2067 for a violated UNIQUE constraint. Two codes are
    /// specific to dqlite: 10250 means "not leader", and 10506 means "leadership lost".
    pub code: i32,
    /// Human-readable description of the error.
    pub message: String,
}

/// Error from a call of the client.
///
/// The variant tells you what has happened to the changes of the call:
///
/// | variant | changes | retry the call? |
/// |---|---|---|
/// | [`Error::Sql`], [`Error::Misuse`] | none were made | only after correcting the cause |
/// | [`Error::NotCommitted`] | none were made | safe, but the client has already retried until its timeout |
/// | [`Error::Unknown`] | may have been made, or may yet be made | only if it cannot take effect twice |
/// | [`Error::Decode`], [`Error::NoRows`] | were made, if there are any | only after correcting the cause |
///
/// If the connection fails or the leader changes during a commit, the client asks the new leader whether the
/// commit succeeded. The call then either returns its true result or is retried. So `Unknown` is rare.
///
/// In a transaction, only `commit` can return `Unknown`. If SQL text runs as several transactions, the
/// transactions before the error stay committed, and the error message says so.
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
    /// SQLite or the server refused the statement, for example because of a constraint, a syntax error or a
    /// full disk.
    #[error(transparent)]
    Sql(SqlError),
    /// The cluster could not execute the call within the timeout. Nothing was changed.
    #[error("{}", not_committed(.0))]
    NotCommitted(Cause),
    /// The call got no response, and it is unknown whether the call was committed. Either no leader responded
    /// within the timeout, or the leader's history does not reach back far enough, or the leader runs C
    /// dqlite.
    #[error("the call may or may not be committed, look before it is repeated: {0}")]
    Unknown(Cause),
    /// The call is invalid, and was not sent to the server.
    #[error("{0}")]
    Misuse(String),
    /// A value in the result cannot be converted to the requested type.
    #[error("{0}")]
    Decode(String),
    /// The statement of a `query_one` call returned no row.
    #[error("the result has no row")]
    NoRows,
    /// The application's migrations do not match those that were applied to the database.
    #[error(transparent)]
    Migration(MigrationError),
}

/// Mismatch between an application's migrations and those that were applied to the database. Each variant has
/// the number of the migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// This migration was applied with a different SQL text.
    #[error("migration {0} has changed since it was applied: restore its text, and add a new migration")]
    Changed(i64),
    /// The database has all of the application's migrations, and also this later one. During a rolling
    /// upgrade, an application that can work with the newer schema may ignore this error.
    #[error("the database has migration {0}, which is newer than this program: upgrade the program")]
    Newer(i64),
    /// The database has this migration, but the application lacks it although it has later migrations.
    #[error("the database has migration {0}, which this program lacks: add it to the list again")]
    Unknown(i64),
    /// This migration has not been applied, but a later migration has.
    #[error("migration {0} is not applied, but a later one is: give it a higher number")]
    Skipped(i64),
}

/// Reason for an [`Error::NotCommitted`] or an [`Error::Unknown`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// No server could name a leader that responds. The text has the response of each server. If a
    /// certificate was refused, the text starts with that.
    #[error("{}{}", if begins_with_certificate(.0) { "" } else { "no leader found: " }, .0)]
    NoLeader(String),
    /// The client's servers belong to two different clusters, and neither cluster has more of them than the
    /// other. The text describes both clusters.
    #[error(
        "the servers belong to two clusters, and neither has more of them: {0}. Name the servers of only one"
    )]
    TwoClusters(String),
    /// All of the client's servers now belong to a different cluster than the one that the client first
    /// reached. A client never switches to another cluster. The text has the cluster ids.
    #[error(
        "{0}. Check the addresses. If the cluster was replaced on purpose, restart the program; a link file \
         needs 'dqlite link' again before that"
    )]
    OtherCluster(String),
    /// The connection to the leader failed.
    #[error("{0}")]
    Connection(String),
    /// The call reached its timeout.
    #[error("no answer within the time limit of the call")]
    Timeout,
    /// The call reached its timeout while it was waiting for the write lock of the database.
    #[error("database is locked: the call waited for the transaction of another client until its time limit")]
    Locked,
    /// All connections of the pool stayed in use until the timeout.
    #[error("no connection of the pool became free within the time limit of the call")]
    PoolExhausted,
    /// Another thread has interrupted the call.
    #[error("the call was interrupted")]
    Interrupted,
    /// The server could not execute the request at the moment, for example because another client holds the
    /// write lock.
    #[error(transparent)]
    Refused(SqlError),
}

/// Returns the message of [`Error::NotCommitted`]. A certificate problem is put first, because it needs
/// action from an operator.
fn not_committed(cause: &Cause) -> String {
    match cause.is_certificate() {
        true => format!("{cause}; nothing was committed"),
        false => format!("nothing was committed, the call can be repeated: {cause}"),
    }
}

/// Whether a text starts with a certificate error in the form "CAUSE (at ADDRESS)", which
/// `rules::certificate` produces.
fn begins_with_certificate(text: &str) -> bool {
    text.split_once(" (at ").is_some_and(|(cause, _)| cause.contains("certificate"))
}

/// Returns the beginning of the text for a failed attempt to connect to `address`.
pub(crate) fn cannot_connect(address: &str) -> String {
    format!("cannot connect to {address}: ")
}

impl Cause {
    /// Returns the cause for a failed attempt to connect to `address`.
    pub(crate) fn not_connected(address: &str, error: impl std::fmt::Display) -> Cause {
        Cause::Connection(format!("{}{error}", cannot_connect(address)))
    }

    /// Returns the message for output that already shows `address`. Used by the `dqlite` command.
    #[doc(hidden)]
    pub fn without_address(&self, address: &str) -> String {
        self.to_string().trim_start_matches(&cannot_connect(address)).into()
    }

    /// Returns whether the cause is a TLS certificate: the servers refuse the client's certificate, the
    /// client refuses theirs, or only one side uses TLS.
    pub fn is_certificate(&self) -> bool {
        matches!(self, Cause::NoLeader(text) | Cause::Connection(text) if begins_with_certificate(text))
    }

    /// Whether the client's addresses lead to the wrong cluster, so that a retry is useless.
    pub(crate) fn is_wrong_cluster(&self) -> bool {
        matches!(self, Cause::TwoClusters(_) | Cause::OtherCluster(_))
    }
}

impl Error {
    /// Returns the underlying error of SQLite or the server, if there is one.
    pub fn sql(&self) -> Option<&SqlError> {
        match self {
            Error::Sql(error)
            | Error::NotCommitted(Cause::Refused(error))
            | Error::Unknown(Cause::Refused(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns whether the cluster does not have the position that was passed to
    /// [`Database::changes`](crate::Database::changes). Either the log no longer reaches back to the
    /// position, or the cluster has a different history. Start again from a new dump of the database.
    pub fn is_position_unknown(&self) -> bool {
        self.sql().is_some_and(|error| error.says(failure::POSITION_UNKNOWN))
    }
}

/// Failure of a request on one connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoundTripError {
    /// The request has had no effect. Either the server has not received it completely, or a leader has
    /// confirmed that it is not committed.
    #[error(transparent)]
    NotSent(Cause),
    /// The request was sent, but no complete response has arrived.
    #[error(transparent)]
    Lost(Cause),
    /// The server returned a failure.
    #[error(transparent)]
    Refused(SqlError),
    /// The request is invalid, and was not sent.
    #[error("{0}")]
    Misuse(String),
}

/// Code that dqlite used instead of [`CODE_NOT_LEADER`] before 2020.
const OLD_NOT_LEADER: i32 = IOERR | 32 << 8;

/// SQLite's message for `SQLITE_DONE`.
const TEXT_OF_SUCCESS: &str = "no more rows available";

impl SqlError {
    pub(crate) fn new(code: u64, message: &[u8]) -> SqlError {
        let code = i32::try_from(code).unwrap_or(i32::MAX);
        SqlError { code, message: String::from_utf8_lossy(message).into_owned() }
    }

    /// Returns the error for a statement in a transaction that SQLite has already rolled back.
    pub(crate) fn rolled_back() -> SqlError {
        SqlError {
            code: ABORT_ROLLBACK,
            message: "the transaction was rolled back by an earlier error".into(),
        }
    }

    /// Whether the statement gave up waiting for another writer. Such a statement can be retried within its
    /// transaction.
    pub(crate) fn is_busy(&self) -> bool {
        self.code == BUSY
    }

    /// Whether the client's certificate or `PRAGMA query_only` forbids writing.
    pub(crate) fn is_read_only(&self) -> bool {
        self.code == READONLY
    }

    /// Whether this error is the well-known server failure `failure`. Used by the `dqlite` command too.
    #[doc(hidden)]
    pub fn says(&self, failure: failure::Failure) -> bool {
        // The server may append the missing right to the message of NOT_PERMITTED.
        let is_extended = failure == failure::NOT_PERMITTED && self.message.starts_with(failure.text);
        self.code as u64 == failure.code && (self.message == failure.text || is_extended)
    }

    /// Whether the server is no longer the leader, or has closed the database because it briefly lost its
    /// leadership. In both cases the server has not executed the request.
    pub(crate) fn is_not_leader(&self) -> bool {
        self.code as u64 == CODE_NOT_LEADER
            || self.code == OLD_NOT_LEADER
            || self.says(failure::NO_DATABASE)
            || self.says(failure::NO_STATEMENT)
    }

    /// Whether the request has changed nothing, and the server may accept it a moment later.
    pub(crate) fn is_temporary(&self) -> bool {
        let primary = self.code & 0xff;
        // A former holder of an application lock is told "busy", but for ever.
        primary == BUSY && !self.says(failure::FENCED)
            || primary == LOCKED
            || primary == INTERRUPT
            || self.is_not_leader()
    }

    /// Whether the request may have been committed in spite of this failure.
    ///
    /// C dqlite uses `IOERR` and `ABORT` both for requests that never ran and for requests that a shutdown
    /// has interrupted. C dqlite 1.11 also sends error codes of its Raft library, together with SQLite's
    /// message for a statement that has succeeded.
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

    /// Whether the connection must be closed, because the server may have lost the open database or the
    /// prepared statements.
    pub(crate) fn ends_connection(&self) -> bool {
        self.is_not_leader() || self.is_ambiguous()
    }
}

impl RoundTripError {
    /// Returns the error for a response of the wrong type.
    pub(crate) fn unexpected(response: &Response) -> RoundTripError {
        let name = format!("{response:?}");
        let name = name.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        RoundTripError::lost(format!("the node sent an unexpected response ({name})"))
    }

    /// Returns the error for a connection that has failed after the request was sent.
    pub(crate) fn lost(text: impl Into<String>) -> RoundTripError {
        RoundTripError::Lost(Cause::Connection(text.into()))
    }

    /// Returns the error for a connection that has failed before the request was sent.
    pub(crate) fn not_sent(text: impl Into<String>) -> RoundTripError {
        RoundTripError::NotSent(Cause::Connection(text.into()))
    }

    /// Whether the server has responded with the well-known failure `failure`.
    pub(crate) fn says(&self, failure: failure::Failure) -> bool {
        matches!(self, RoundTripError::Refused(error) if error.says(failure))
    }

    /// Returns the error with which C dqlite refuses an unknown format of the request CLUSTER. Its early
    /// releases respond with their list of servers instead, which callers convert to this error.
    pub(crate) fn unknown_format() -> RoundTripError {
        let refusal = failure::UNKNOWN_CLUSTER_FORMAT;
        RoundTripError::Refused(SqlError::new(refusal.code, refusal.text.as_bytes()))
    }

    /// Whether the server does not know the request, as with C dqlite. This library's own requests are
    /// encoded as additional formats of the request CLUSTER.
    pub(crate) fn is_unknown_format(&self) -> bool {
        self.says(failure::UNKNOWN_CLUSTER_FORMAT)
    }

    /// Whether the request may have been committed in spite of the error.
    pub(crate) fn is_in_doubt(&self) -> bool {
        match self {
            RoundTripError::Lost(_) => true,
            RoundTripError::Refused(error) => error.is_ambiguous(),
            RoundTripError::NotSent(_) | RoundTripError::Misuse(_) => false,
        }
    }

    /// Converts the error into one that says that the statement has had no effect. Use this where that is
    /// certain, for example if the failed request was only a preparation for the statement.
    pub(crate) fn before_execution(self) -> RoundTripError {
        match self {
            RoundTripError::Lost(cause) => RoundTripError::NotSent(cause),
            RoundTripError::Refused(error) if error.is_ambiguous() => {
                RoundTripError::NotSent(Cause::Refused(error))
            }
            error => error,
        }
    }

    /// Converts the error for the application, for a request that can commit.
    pub(crate) fn for_write(self) -> Error {
        match self {
            RoundTripError::NotSent(cause) => Error::NotCommitted(cause),
            RoundTripError::Lost(cause) => Error::Unknown(cause),
            RoundTripError::Refused(error) if error.is_ambiguous() => Error::Unknown(Cause::Refused(error)),
            RoundTripError::Refused(error) if error.is_temporary() => {
                Error::NotCommitted(Cause::Refused(error))
            }
            RoundTripError::Refused(error) => Error::Sql(error),
            RoundTripError::Misuse(problem) => Error::Misuse(problem),
        }
    }

    /// Converts the error for the application, for a request that cannot commit anything: a read, or a
    /// statement inside an open transaction. The outcome of such a request is never unknown.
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
        RoundTripError::Refused(SqlError::new(failure.code, failure.text.as_bytes())).for_write()
    }

    #[test]
    fn only_a_refusal_that_excludes_a_commit_is_safe_to_retry() {
        for failure in
            [failure::NOT_LEADER, failure::DATABASE_LOCKED, failure::NO_DATABASE, failure::NO_STATEMENT]
        {
            assert!(matches!(refused(failure), Error::NotCommitted(_)), "{failure}");
        }
        // This is the code for "not leader" in the Raft library of C dqlite 1.11.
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
        assert!(matches!(RoundTripError::Lost(Cause::Timeout).for_write(), Error::Unknown(_)));
        assert!(matches!(RoundTripError::Lost(Cause::Timeout).for_read(), Error::NotCommitted(_)));
        assert!(matches!(RoundTripError::NotSent(Cause::Timeout).for_write(), Error::NotCommitted(_)));
    }
}
