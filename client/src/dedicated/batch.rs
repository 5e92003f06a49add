//! Plan for a text of several statements: in which pieces it is sent, and where the client adds a
//! transaction.
//!
//! A text with its own BEGIN or COMMIT is a script, and runs as it does in sqlite3. Every other text is one
//! transaction. But some statements fail or do nothing in a transaction, such as `PRAGMA foreign_keys`. They
//! run outside, and divide the text into parts that are a transaction each.

use super::User;
use crate::error::Error;
use crate::sql::{Control, Kind, Pragma, pieces, statements};
use crate::step::{Step, Want};

/// Beginning of the transactions that the client adds. A later attempt to get the write lock could fail.
pub(crate) const BEGIN: &str = "BEGIN IMMEDIATE";

/// Returns the steps of a text.
pub(super) fn plan(sql: &str, is_in_transaction: bool, user: User) -> Result<Vec<Step<'_>>, Error> {
    if sql.as_bytes().contains(&0) {
        return Err(Error::Misuse("the SQL text contains a NUL".into()));
    }
    let pieces: Vec<Step> = pieces(sql).into_iter().map(Step::piece).collect();
    let count = |kind| pieces.iter().filter(|piece| piece.outline.kind == kind).count();
    let keeps_savepoint = user != User::Pool && count(Kind::Savepoint) > count(Kind::Release);
    let is_script = pieces.iter().any(|piece| piece.outline.control == Control::Boundary);
    if is_in_transaction || is_script || keeps_savepoint {
        return Ok(script(&pieces, is_in_transaction));
    }
    let mut steps = Vec::new();
    for part in pieces.split_inclusive(|piece| piece.outline.needs_autocommit) {
        let end = part.iter().position(|piece| piece.outline.needs_autocommit).unwrap_or(part.len());
        // Reads and settings need no lock, and one of the settings may be needed to get it.
        let is_passive = |piece: &&Step| matches!(piece.outline.kind, Kind::Read | Kind::Setting);
        let start = part[..end].iter().take_while(is_passive).count();
        steps.extend(&part[..start]);
        if start < end {
            steps.extend(atomically(&part[start..end]));
        }
        steps.extend(&part[end..]);
    }
    Ok(steps)
}

/// Returns the steps of a script. Statements that may commit are sent one by one, so that it is known which
/// of them has failed.
fn script<'a>(pieces: &[Step<'a>], mut is_in_transaction: bool) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    // A RELEASE ends a transaction that a SAVEPOINT has begun, which may have been before this text.
    let mut is_begun_here = false;
    for piece in pieces {
        match piece.outline.kind {
            Kind::Begin => (is_in_transaction, is_begun_here) = (true, true),
            Kind::Commit | Kind::Rollback => (is_in_transaction, is_begun_here) = (false, false),
            Kind::Release => is_in_transaction = is_begun_here,
            _ => {}
        }
        if is_in_transaction {
            steps.push(*piece);
        } else {
            steps.extend(statements(piece.sql).map(Step::piece));
        }
    }
    steps
}

/// Returns steps with a transaction around them.
pub(super) fn atomically<'a>(steps: &[Step<'a>]) -> Vec<Step<'a>> {
    [&[Step::implicit(BEGIN, Want::Nothing)], steps, &[Step::implicit("COMMIT", Want::Nothing)]].concat()
}

/// Whether a statement is the one setting that can also write to the database.
pub(super) fn sets_auto_vacuum(sql: &str) -> bool {
    Pragma::parse(sql).is_some_and(|pragma| pragma.auto_vacuum().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(sql: &str) -> String {
        let steps = plan(sql, false, User::Rust).unwrap();
        let shown = |step: &Step| match step.outline.kind {
            Kind::Begin if step.is_implicit => "[".to_owned(),
            Kind::Commit if step.is_implicit => "]".to_owned(),
            _ => format!("<{}>", step.sql.trim_end_matches(';')),
        };
        steps.iter().map(shown).collect()
    }

    #[test]
    fn a_transaction_is_added_around_what_writes_and_can_be_in_one() {
        for (sql, steps) in [
            ("", ""),
            ("SELECT 1;SELECT 2", "<SELECT 1><SELECT 2>"),
            ("DELETE a;DELETE b;SELECT 1", "[<DELETE a;DELETE b><SELECT 1>]"),
            ("PRAGMA query_only=0;DELETE a", "<PRAGMA query_only=0>[<DELETE a>]"),
            (
                "PRAGMA foreign_keys=0;DROP a;PRAGMA foreign_keys=1",
                "<PRAGMA foreign_keys=0>[<DROP a>]<PRAGMA foreign_keys=1>",
            ),
            ("DELETE a;VACUUM;DELETE b", "[<DELETE a>]<VACUUM>[<DELETE b>]"),
            (
                "DELETE a;DELETE b;BEGIN;DELETE c;DELETE d;END",
                "<DELETE a><DELETE b><BEGIN><DELETE c;DELETE d><END>",
            ),
            ("SAVEPOINT s;DELETE a", "<SAVEPOINT s><DELETE a>"),
        ] {
            assert_eq!(planned(sql), steps, "{sql}");
        }
    }
}
