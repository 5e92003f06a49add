//! Failure of work that sends SQL to a cluster: that of the shell, of `restore` and of `load`.

use std::io;

use anyhow::anyhow;
use dqlite::tooling::rights::Right;

use crate::cluster::arguments::{explain, name_needed_right, needing};
use crate::error::render;

/// Reason why a statement or a command has no result.
///
/// No variant has a `#[source]` or `#[from]`. Each message is complete, so [`render`] would repeat a source.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The cluster refused or did not answer.
    #[error("{}", explain(.0))]
    Client(dqlite::Error),
    /// Any failure that no caller needs to recognise.
    #[error("{}", render(.0))]
    Other(anyhow::Error),
    /// SQL has made something else than the file has. The text says what.
    #[error("{0}")]
    Inexact(String),
    /// Standard output cannot be written.
    #[error("cannot write the result: {0}")]
    Output(io::Error),
}

impl From<dqlite::Error> for Failure {
    fn from(error: dqlite::Error) -> Failure {
        Failure::Client(error)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::Other(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Output(error)
    }
}

impl Failure {
    /// Adds the line in which a statement ends. The reader of the output is in no line.
    pub fn at(self, place: &str, number: u64) -> Failure {
        match self {
            Failure::Output(_) => self,
            failure => Failure::Other(anyhow!(failure).context(format!("{place}{number}"))),
        }
    }

    /// Makes a refusal name the right that the whole command needs, as [`needing`] does.
    pub fn needing(self, right: Right) -> Failure {
        match self {
            Failure::Client(mut error) => {
                name_needed_right(&mut error, right);
                Failure::Client(error)
            }
            Failure::Other(error) => Failure::Other(needing(right, error)),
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
            (Failure::from(refusal(AUTH)), "it needs the right read-only"),
            (Failure::from(anyhow!("it is empty").context("a.db")), "a.db: it is empty"),
            (Failure::from(io::Error::other("it is full")), "cannot write the result: it is full"),
        ];
        for (failure, message) in failures {
            assert_eq!(failure.to_string(), message);
            assert_eq!(render(&failure.into()), message);
        }
    }

    #[test]
    fn only_a_refusal_for_lack_of_rights_names_the_right_of_the_command() {
        let message = |failure: Failure| failure.needing(Right::ReadWrite).to_string();
        assert_eq!(message(refusal(AUTH).into()), "it needs the right read-write");
        let with_context = explained(refusal(AUTH)).context("app");
        assert_eq!(message(with_context.into()), "app: it needs the right read-write");
        assert_eq!(message(refusal(1).into()), "it needs the right read-only");
    }
}
