//! Errors of a page client, with the codes that SQLite passes on to the program.

pub(super) use crate::wire::result_code::int::*;

/// Failure of a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Extended result code of SQLite.
    pub code: i32,
    /// Cause and remedy.
    pub message: String,
}

/// Permission that a client lacks. A retry does not help until an operator has acted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// All servers refuse the certificate, or the client refuses theirs.
    Certificate,
    /// The right to read the database.
    Read,
    /// The right to write its pages.
    Write,
}

impl Denial {
    /// Returns the remedy, which the message of such an error has.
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
    /// Returns the missing permission if that is the cause.
    pub fn denial(&self) -> Option<Denial> {
        let all = [Denial::Certificate, Denial::Read, Denial::Write];
        all.into_iter().find(|denial| self.message.contains(denial.remedy()))
    }

    pub(super) fn new(code: i32, database: &str, message: impl std::fmt::Display) -> Error {
        Error { code, message: format!("database {database:?}: {message}") }
    }
}
