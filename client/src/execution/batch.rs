//! Plan for a text of several statements: in which pieces it is sent, and where the client adds a
//! transaction.
//!
//! A text with its own BEGIN or COMMIT is a script, and runs as it does in sqlite3. Every other text is one
//! transaction. But some statements fail or do nothing in a transaction, such as `PRAGMA foreign_keys`. They
//! run outside, and divide the text into parts that are a transaction each.

use super::user::User;
use crate::sql_tokens::next_token;
use crate::values::sql::{Control, Kind, pieces, statements};
use crate::values::{BEGIN, CallError, Origin, Statement, Want, refuse_nul};

/// Longest text whose statements are sent in one request with their transaction, in bytes.
const ONE_REQUEST_SIZE_MAX: usize = 64 << 10;

/// Returns the statements of a text.
pub(super) fn plan(sql: &str, is_in_transaction: bool, user: User) -> Result<Vec<Statement<'_>>, CallError> {
    refuse_nul(sql)?;
    let pieces: Vec<Statement> = pieces(sql).into_iter().map(Statement::piece).collect();
    let count = |kind| pieces.iter().filter(|piece| piece.outline.kind == kind).count();
    let keeps_savepoint = !user.is_pooled() && count(Kind::Savepoint) > count(Kind::Release);
    let is_script = pieces.iter().any(|piece| piece.outline.control == Control::Boundary);
    if is_in_transaction || is_script || keeps_savepoint {
        return Ok(script(&pieces, is_in_transaction));
    }
    let mut plan = Vec::new();
    for part in pieces.split_inclusive(|piece| piece.outline.needs_autocommit) {
        let end = part.iter().position(|piece| piece.outline.needs_autocommit).unwrap_or(part.len());
        // Reads and settings need no lock, and one of the settings may be needed to get it.
        let is_passive = |piece: &&Statement| matches!(piece.outline.kind, Kind::Read | Kind::Setting);
        let start = part[..end].iter().take_while(is_passive).count();
        plan.extend(&part[..start]);
        if start < end {
            plan.extend(atomically(&part[start..end]));
        }
        plan.extend(&part[end..]);
    }
    Ok(plan)
}

/// Plans a script. Statements that may commit are sent one by one, so that it is known which has failed.
fn script<'a>(pieces: &[Statement<'a>], mut is_in_transaction: bool) -> Vec<Statement<'a>> {
    let mut plan = Vec::new();
    // A RELEASE ends a transaction that a SAVEPOINT has begun, which may have been before this text.
    let mut is_begun_here = false;
    for piece in pieces {
        match piece.outline.kind {
            Kind::Begin => is_begun_here = true,
            Kind::Commit | Kind::Rollback => is_begun_here = false,
            _ => {}
        }
        if matches!(piece.outline.kind, Kind::Begin | Kind::Commit | Kind::Rollback | Kind::Release) {
            is_in_transaction = is_begun_here;
        }
        if is_in_transaction {
            plan.push(*piece);
        } else {
            plan.extend(statements(piece.sql).map(Statement::piece));
        }
    }
    plan
}

/// Returns the single statements of a plan that is one short transaction of plain changes, and otherwise
/// none. In one request, they hold the write lock for no round trip.
pub(super) fn one_request<'a>(plan: &[Statement<'a>]) -> Vec<Statement<'a>> {
    let [begin, piece, _] = plan else { return Vec::new() };
    if begin.origin != Origin::Client || piece.sql.len() > ONE_REQUEST_SIZE_MAX {
        return Vec::new();
    }
    let parts: Vec<_> = statements(piece.sql).map(Statement::piece).collect();
    let is_plain = |Statement { outline, .. }: &Statement| {
        outline.kind == Kind::Change
            && !outline.yields_rows
            && !outline.reads_row_id
            && !outline.reads_changes
    };
    // In a text they are NULL, but a batch demands values.
    let mut rest = piece.sql.as_bytes();
    let has_parameters =
        std::iter::from_fn(|| next_token(&mut rest)).any(|token| b"?:@$#".contains(&token.text()[0]));
    if parts.iter().all(is_plain) && !has_parameters { atomically(&parts) } else { Vec::new() }
}

/// Returns statements with a transaction around them.
pub(super) fn atomically<'a>(plan: &[Statement<'a>]) -> Vec<Statement<'a>> {
    [&[Statement::implicit(BEGIN, Want::Nothing)], plan, &[Statement::implicit("COMMIT", Want::Nothing)]]
        .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::Origin;

    fn planned(sql: &str) -> String {
        let planned = plan(sql, false, User::Connection).unwrap();
        let shown = |statement: &Statement| match statement.outline.kind {
            Kind::Begin if statement.origin == Origin::Client => "[".to_owned(),
            Kind::Commit if statement.origin == Origin::Client => "]".to_owned(),
            _ => format!("<{}>", statement.sql.trim_end_matches(';')),
        };
        planned.iter().map(shown).collect()
    }

    #[test]
    fn a_transaction_is_added_around_what_writes_and_can_be_in_one() {
        for (sql, plan) in [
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
            assert_eq!(planned(sql), plan, "{sql}");
        }
    }
}
