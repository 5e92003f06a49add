//! Defines the error type for the parts of the `dqlite` command that send SQL to a cluster: the SQL shell,
//! `dqlite restore` and `dqlite load`.
//!
//! Most of the command uses `anyhow::Error`, because its errors are only printed. These parts must also react
//! to the kind of failure. For example, the shell adds the script's line number to an SQL error, but not to
//! an error in writing its output. [`SqlWorkError`] keeps such cases apart.

use std::io;

use anyhow::anyhow;
use dqlite::tooling::rights::Right;

use crate::cluster::arguments::{explain, name_needed_right, needing};
use crate::error::render;

/// The reason why an SQL statement, a shell command or an import has failed.
///
/// No variant has a `#[source]` or `#[from]`. Each message already includes its cause, so [`render`] would
/// print a source twice.
#[derive(Debug, thiserror::Error)]
pub enum SqlWorkError {
    /// The cluster has refused the request, or has not responded.
    #[error("{}", explain(.0))]
    Client(dqlite::Error),
    /// Any failure that no caller needs to recognise.
    #[error("{}", render(.0))]
    Other(anyhow::Error),
    /// A file was copied into the cluster with SQL statements, and the copy differs from the file. The text
    /// describes the difference.
    #[error("{0}")]
    Inexact(String),
    /// Standard output cannot be written.
    #[error("cannot write the result: {0}")]
    Output(io::Error),
}

impl From<dqlite::Error> for SqlWorkError {
    fn from(error: dqlite::Error) -> SqlWorkError {
        SqlWorkError::Client(error)
    }
}

impl From<anyhow::Error> for SqlWorkError {
    fn from(error: anyhow::Error) -> SqlWorkError {
        SqlWorkError::Other(error)
    }
}

impl From<io::Error> for SqlWorkError {
    fn from(error: io::Error) -> SqlWorkError {
        SqlWorkError::Output(error)
    }
}

impl SqlWorkError {
    /// Prefixes the message with the position of the failed statement in a script. `place` is the text before
    /// the line `number`, such as "line ". A failure to write the output is returned unchanged, because no
    /// line has caused it.
    pub fn at(self, place: &str, number: u64) -> SqlWorkError {
        match self {
            SqlWorkError::Output(_) => self,
            failure => SqlWorkError::Other(anyhow!(failure).context(format!("{place}{number}"))),
        }
    }

    /// If the failure is a refusal for lack of rights, makes its message name `right`, which the whole
    /// subcommand needs. See [`needing`].
    pub fn needing(self, right: Right) -> SqlWorkError {
        match self {
            SqlWorkError::Client(mut error) => {
                name_needed_right(&mut error, right);
                SqlWorkError::Client(error)
            }
            SqlWorkError::Other(error) => SqlWorkError::Other(needing(right, error)),
            failure => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use dqlite::tooling::result_codes::AUTH;
    use dqlite::{Error, SqlError};

    use super::*;
    use crate::cluster::arguments::explained;

    fn refusal(code: i32) -> Error {
        Error::Sql(SqlError { code, message: "it needs the right read-only".into() })
    }

    #[test]
    fn a_failure_has_the_same_message_inside_another_error() {
        let failures = [
            (SqlWorkError::from(refusal(AUTH)), "it needs the right read-only"),
            (SqlWorkError::from(anyhow!("it is empty").context("a.db")), "a.db: it is empty"),
            (SqlWorkError::from(io::Error::other("it is full")), "cannot write the result: it is full"),
        ];
        for (failure, message) in failures {
            assert_eq!(failure.to_string(), message);
            assert_eq!(render(&failure.into()), message);
        }
    }

    #[test]
    fn only_a_refusal_for_lack_of_rights_names_the_right_of_the_command() {
        let message = |failure: SqlWorkError| failure.needing(Right::ReadWrite).to_string();
        assert_eq!(message(refusal(AUTH).into()), "it needs the right read-write");
        let with_context = explained(refusal(AUTH)).context("app");
        assert_eq!(message(with_context.into()), "app: it needs the right read-write");
        assert_eq!(message(refusal(1).into()), "it needs the right read-only");
    }
}
