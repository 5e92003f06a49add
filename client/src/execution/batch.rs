//! Plans how SQL text with several statements is sent: how it is split into requests, and where the client
//! adds BEGIN and COMMIT.
//!
//! If such text ran in autocommit mode, a failover in the middle would leave it half applied, and the client
//! could not retry it. So the client normally wraps the text in one transaction. There are two exceptions:
//!
//! * Text with its own BEGIN or COMMIT is a *script*, and runs as written, as it would in the `sqlite3`
//!   shell.
//! * Some statements fail or do nothing inside a transaction, such as `PRAGMA foreign_keys` and VACUUM. They
//!   run outside, and split the text into parts that are one transaction each.
//!
//! For example, `INSERT …; UPDATE …; VACUUM; DELETE …` is planned as:
//!
//! ```text
//! BEGIN IMMEDIATE | INSERT …; UPDATE … | COMMIT | VACUUM | BEGIN IMMEDIATE | DELETE … | COMMIT
//! ```
//!
//! Each `|` separates two requests. Consecutive statements that return no rows share a request.

use super::api_kind::ApiKind;
use crate::values::sql::{Control, SqlKind, has_parameters, pieces, statements};
use crate::values::{BEGIN, OutgoingStatement, RoundTripError, StatementOrigin, Want, refuse_nul};

/// Maximum length in bytes of SQL text that is sent in a single request together with its BEGIN and COMMIT.
const ONE_REQUEST_SIZE_MAX: usize = 64 << 10;

/// Returns the requests that execute `sql`, in order, including any BEGIN and COMMIT that the client adds.
pub(super) fn plan(
    sql: &str,
    is_in_transaction: bool,
    user: ApiKind,
) -> Result<Vec<OutgoingStatement<'_>>, RoundTripError> {
    refuse_nul(sql)?;
    let pieces: Vec<OutgoingStatement> = pieces(sql).into_iter().map(OutgoingStatement::piece).collect();
    let count = |kind| pieces.iter().filter(|piece| piece.outline.kind == kind).count();
    let keeps_savepoint = !user.is_pooled() && count(SqlKind::Savepoint) > count(SqlKind::Release);
    let is_script = pieces.iter().any(|piece| piece.outline.control == Control::Boundary);
    if is_in_transaction || is_script || keeps_savepoint {
        return Ok(script(&pieces, is_in_transaction));
    }
    let mut plan = Vec::new();
    for part in pieces.split_inclusive(|piece| piece.outline.needs_autocommit) {
        let end = part.iter().position(|piece| piece.outline.needs_autocommit).unwrap_or(part.len());
        // Leading reads and settings run before the BEGIN. They need no write lock, and a setting such as
        // `PRAGMA query_only = OFF` may be required to get the lock.
        let is_passive =
            |piece: &&OutgoingStatement| matches!(piece.outline.kind, SqlKind::Read | SqlKind::Setting);
        let start = part[..end].iter().take_while(is_passive).count();
        plan.extend(&part[..start]);
        if start < end {
            plan.extend(atomically(&part[start..end]));
        }
        plan.extend(&part[end..]);
    }
    Ok(plan)
}

/// Plans a script. Statements that may commit are sent one by one, so that the client knows which of them has
/// failed.
fn script<'a>(pieces: &[OutgoingStatement<'a>], mut is_in_transaction: bool) -> Vec<OutgoingStatement<'a>> {
    let mut plan = Vec::new();
    // Only a BEGIN in this text proves that a transaction is still open after a RELEASE. A transaction that
    // was open before this text may have been started by a SAVEPOINT, and then the RELEASE commits it.
    let mut is_begun_here = false;
    for piece in pieces {
        match piece.outline.kind {
            SqlKind::Begin => is_begun_here = true,
            SqlKind::Commit | SqlKind::Rollback => is_begun_here = false,
            _ => {}
        }
        if matches!(
            piece.outline.kind,
            SqlKind::Begin | SqlKind::Commit | SqlKind::Rollback | SqlKind::Release
        ) {
            is_in_transaction = is_begun_here;
        }
        if is_in_transaction {
            plan.push(*piece);
        } else {
            plan.extend(statements(piece.sql).map(OutgoingStatement::piece));
        }
    }
    plan
}

/// Returns the plan as single statements if the whole plan can be sent in one request, and an empty list
/// otherwise.
///
/// One request suffices for one short transaction that consists only of plain INSERT, UPDATE and DELETE
/// statements. Sent in one request, the transaction does not hold the write lock during a network round trip.
pub(super) fn one_request<'a>(plan: &[OutgoingStatement<'a>]) -> Vec<OutgoingStatement<'a>> {
    let [begin, piece, _] = plan else { return Vec::new() };
    if begin.origin != StatementOrigin::Client || piece.sql.len() > ONE_REQUEST_SIZE_MAX {
        return Vec::new();
    }
    let parts: Vec<_> = statements(piece.sql).map(OutgoingStatement::piece).collect();
    let is_plain = |OutgoingStatement { outline, .. }: &OutgoingStatement| {
        outline.kind == SqlKind::Change
            && !outline.yields_rows
            && !outline.reads_row_id
            && !outline.reads_changes
    };
    // A node of the C API takes unbound parameters in SQL text for NULL, but the batch request demands a
    // value for each parameter.
    if parts.iter().all(is_plain) && !has_parameters(piece.sql) { atomically(&parts) } else { Vec::new() }
}

/// Returns `plan` with BEGIN IMMEDIATE before it and COMMIT after it.
pub(super) fn atomically<'a>(plan: &[OutgoingStatement<'a>]) -> Vec<OutgoingStatement<'a>> {
    [
        &[OutgoingStatement::implicit(BEGIN, Want::Nothing)],
        plan,
        &[OutgoingStatement::implicit("COMMIT", Want::Nothing)],
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::StatementOrigin;

    fn planned(sql: &str) -> String {
        let planned = plan(sql, false, ApiKind::Connection).unwrap();
        let shown = |statement: &OutgoingStatement| match statement.outline.kind {
            SqlKind::Begin if statement.origin == StatementOrigin::Client => "[".to_owned(),
            SqlKind::Commit if statement.origin == StatementOrigin::Client => "]".to_owned(),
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
