//! Failure of work that sends SQL to a cluster: that of the shell, of `restore` and of `load`.

use std::{fmt, io};

use crate::cluster::arguments::explain;

/// Reason why a statement or a command has no result.
pub enum Failure {
    /// The cluster refused or did not answer.
    Client(dqlite::Error),
    /// The text says what is wrong.
    Text(String),
    /// Standard output cannot be written.
    Output(io::Error),
}

impl From<dqlite::Error> for Failure {
    fn from(error: dqlite::Error) -> Failure {
        Failure::Client(error)
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure::Text(text)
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
            failure => Failure::Text(format!("{place}{number}: {failure}")),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Client(error) => f.write_str(&explain(error)),
            Failure::Text(text) => f.write_str(text),
            Failure::Output(error) => write!(f, "cannot write the result: {error}"),
        }
    }
}
