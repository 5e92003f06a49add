//! Defines the errors of the client that connects an application's SQLite to a cluster.
//!
//! The application runs SQLite in its own process. This client implements SQLite's file operations, by
//! fetching and committing database pages over the network. When a file operation fails, SQLite can pass only
//! a numeric result code on to the application. So each [`Error`] has two parts: an SQLite result code, and a
//! message that can be logged. The message says what went wrong and how to fix it.
//!
//! [`Denial`] picks out the errors that come from missing permissions, which no retry can fix.

use crate::rules::certificate;
pub(super) use crate::wire::result_code::int::*;

/// Failure of a call of the page client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Extended result code of SQLite.
    pub code: i32,
    /// Message with the cause and the remedy.
    pub message: String,
}

/// Permission that a client lacks. Retrying does not help until an operator has acted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// All servers refuse the client's certificate, or the client refuses theirs.
    Certificate,
    /// The client may not read the database.
    Read,
    /// The client may not write pages of the database.
    Write,
}

impl Denial {
    /// Returns the remedy for this denial. [`Error::denial`] recognises the denial by this text in the
    /// message. Only a certificate without any rights has a remedy of its own.
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Denial::Certificate => "Check the parameters cert= and key=",
            Denial::Read => "it needs the right read-only",
            Denial::Write => {
                "give it the right write-pages for this database or the right admin, or write with a SQL \
                 client"
            }
        }
    }
}

impl Error {
    /// Returns the missing permission, if a missing permission has caused this error.
    pub fn denial(&self) -> Option<Denial> {
        if certificate::lacks_rights(&self.message) && certificate::is_sole_cause(&self.message) {
            return Some(Denial::Certificate);
        }
        let all = [Denial::Certificate, Denial::Read, Denial::Write];
        all.into_iter().find(|denial| self.message.contains(denial.remedy()))
    }

    pub(super) fn new(code: i32, database: &str, message: impl std::fmt::Display) -> Error {
        Error { code, message: format!("database {database:?}: {message}") }
    }
}

/// The phrases by which a message says that a request has reached its timeout.
pub(super) const NO_LEADER: &str = "no leader has answered";
pub(super) const LEADER_REFUSES: &str = "the leader has refused";

impl Error {
    /// Returns whether a request was retried until its timeout, and may still succeed later.
    pub(crate) fn is_timeout(&self) -> bool {
        [NO_LEADER, LEADER_REFUSES].iter().any(|phrase| self.message.contains(phrase))
    }
}
