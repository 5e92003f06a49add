//! Parses `PRAGMA dqlite_wait`, with which a client waits for the next commit to a database instead of
//! polling.
//!
//! The pragma is our own extension. SQLite silently ignores pragmas that it does not know, so the node must
//! recognise this pragma before SQLite sees the text. This module only parses; `node::session` does the
//! waiting.
//!
//! ```text
//! PRAGMA [main.]dqlite_wait [= ARGUMENT | (ARGUMENT)]
//! ARGUMENT: INDEX | 'INDEX' | 'INDEX,MS'
//! ```
//!
//! The pragma returns the Raft log index of the database's last change. Without an argument it returns at
//! once. With an argument, it waits until that index differs from `INDEX`, but for at most `MS` milliseconds.
//! For example, a client runs `PRAGMA dqlite_wait` and gets 40. It then runs
//! `PRAGMA dqlite_wait = '40,5000'`, which returns 43 as soon as log entry 43 changes the database, or 40
//! after five seconds without a change.

use std::sync::Arc;
use std::time::Duration;

use super::DatabaseConnection;
use crate::config::COMMIT_WAIT_MAX_MS;
use crate::db::registry::ReplicatedDatabase;
use crate::sql_tokens::{SqlToken, next_token};
use crate::sqlite::has_statement;
use crate::wire::failure::{self, Failure};

/// The placeholder statement that SQLite compiles when a client prepares the pragma, so that the pragma gets
/// an id like any other prepared statement.
pub(super) const PLACEHOLDER_SQL: &[u8] = b"SELECT 0";

/// The arguments of `PRAGMA dqlite_wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitPragma {
    /// The log index of the last change that the client knows. If this is `None`, the pragma does not wait.
    pub seen: Option<u64>,
    /// The longest time to wait for a commit.
    pub limit: Duration,
}

impl WaitPragma {
    /// Parses a text that consists only of the pragma. Returns `None` if the text starts with another
    /// statement, and an error if the pragma is malformed or is followed by another statement.
    pub fn alone_in(sql: &[u8]) -> Option<Result<WaitPragma, Failure>> {
        Some(WaitPragma::first_in(sql)?.and_then(|(pragma, tail)| match has_statement(&sql[tail..]) {
            true => Err(failure::WAIT_NOT_ALONE),
            false => Ok(pragma),
        }))
    }

    /// Parses the pragma at the start of a text, and also returns the offset of the remaining text. Returns
    /// `None` if the text starts with another statement.
    pub(super) fn first_in(sql: &[u8]) -> Option<Result<(WaitPragma, usize), Failure>> {
        let mut rest = sql;
        let is = |token: SqlToken, name: &str| token.name().eq_ignore_ascii_case(name.as_bytes());
        let first = std::iter::from_fn(|| next_token(&mut rest)).find(|token| token.text() != b";")?;
        if !first.text().eq_ignore_ascii_case(b"PRAGMA") {
            return None;
        }
        // The longest valid form has six more tokens. Taking seven is enough to detect a text that is too
        // long.
        let tokens = std::iter::from_fn(|| next_token(&mut rest)).take_while(|token| token.text() != b";");
        let tokens: Vec<SqlToken> = tokens.take(7).collect();
        let (is_of_main, name, arguments) = match &tokens[..] {
            [schema, SqlToken::Other(b"."), name, arguments @ ..] => (is(*schema, "main"), *name, arguments),
            [name, arguments @ ..] => (true, *name, arguments),
            [] => return None,
        };
        if !is(name, "dqlite_wait") {
            return None;
        }
        let pragma = match arguments {
            _ if !is_of_main => None,
            [] => Some(WaitPragma { seen: None, limit: Duration::ZERO }),
            [SqlToken::Other(b"=" | b"=="), value]
            | [SqlToken::Other(b"("), value, SqlToken::Other(b")")] => WaitPragma::of_argument(*value),
            _ => None,
        };
        Some(pragma.map(|pragma| (pragma, sql.len() - rest.len())).ok_or(failure::WAIT_ARGUMENT))
    }

    fn of_argument(argument: SqlToken) -> Option<WaitPragma> {
        if matches!(argument, SqlToken::Other([open, .., close])
            if open != close && [*open, *close] != *b"[]")
        {
            return None;
        }
        // `str::parse` would accept a leading plus sign.
        let number = |text: &str| if text.contains('+') { None } else { text.trim().parse::<u64>().ok() };
        let text = std::str::from_utf8(argument.name()).ok()?;
        let (seen, limit_ms) = match text.split_once(',') {
            Some((seen, limit_ms)) => (number(seen)?, number(limit_ms)?),
            None => (number(text)?, COMMIT_WAIT_MAX_MS),
        };
        Some(WaitPragma { seen: Some(seen), limit: Duration::from_millis(limit_ms.min(COMMIT_WAIT_MAX_MS)) })
    }
}

impl DatabaseConnection {
    /// Returns the arguments of a prepared statement if it is `PRAGMA dqlite_wait`.
    pub fn prepared_wait(&self, id: u32) -> Option<WaitPragma> {
        self.statements.get(id as usize)?.as_ref()?;
        self.texts[id as usize].wait
    }

    /// Returns this connection's database, whose commits `PRAGMA dqlite_wait` waits for.
    pub fn waited_for(&self) -> Arc<ReplicatedDatabase> {
        self.database.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(sql: &str) -> Option<Result<(Option<u64>, u128), Failure>> {
        Some(WaitPragma::alone_in(sql.as_bytes())?.map(|pragma| (pragma.seen, pragma.limit.as_millis())))
    }

    #[test]
    fn every_spelling_of_a_pragma_is_recognised() {
        for sql in [
            "PRAGMA dqlite_wait='7,50'",
            "; /* a */ pragma\n\tDQLITE_Wait = \" 7 , 50 \" ; -- b",
            "PRAGMA \"main\" . [dqlite_wait] ( '7,50' );;\0",
        ] {
            assert_eq!(parsed(sql), Some(Ok((Some(7), 50))), "{sql}");
        }
        for sql in ["PRAGMA dqlite_wait=7", "PRAGMA dqlite_wait('7')", "PRAGMA dqlite_wait='7,99999'"] {
            assert_eq!(parsed(sql), Some(Ok((Some(7), 10_000))), "{sql}");
        }
        assert_eq!(parsed("PRAGMA dqlite_wait;"), Some(Ok((None, 0))));
        for sql in
            ["", "PRAGMA", "PRAGMA dqlite_waits", "PRAGMA a=dqlite_wait", "SELECT 'PRAGMA dqlite_wait'"]
        {
            assert_eq!(parsed(sql), None, "{sql}");
        }
    }

    #[test]
    fn wrong_arguments_are_errors() {
        let too_large = "='18446744073709551616'";
        for rest in [
            "=", "=''", "=-1", "='1,-1'", "='+1'", "='1,'", "='1,2,3'", "=1.5", "=?", "(1,2)", "='17",
            too_large,
        ] {
            assert_eq!(
                parsed(&format!("PRAGMA dqlite_wait{rest}")),
                Some(Err(failure::WAIT_ARGUMENT)),
                "{rest}"
            );
        }
        assert_eq!(parsed("PRAGMA temp.dqlite_wait=1"), Some(Err(failure::WAIT_ARGUMENT)));
        assert_eq!(parsed("PRAGMA dqlite_wait=1; SELECT 1"), Some(Err(failure::WAIT_NOT_ALONE)));
    }
}
