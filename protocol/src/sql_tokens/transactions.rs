//! Finds out whether a SQL text would end the transaction that it begins.
//!
//! The execution of a text stops at the first statement that fails. In `BEGIN; INSERT …; COMMIT`, a failed
//! INSERT thus leaves the transaction open, although the sender of the text never meant to end it itself. A
//! pool would hand out that connection again, and later writes on it would succeed and never be committed.
//! So the node and the client roll such a transaction back. They cannot ask SQLite about the statements after
//! the failure, which may not even compile, so this module looks only at their tokens.

use super::{SqlToken, is_one_of, next_token};

/// The effect of a statement on the open transaction. The slices are names of savepoints.
enum TransactionEffect<'a> {
    Savepoint(&'a [u8]),
    Release(&'a [u8]),
    RollbackTo(&'a [u8]),
    Commit,
    Rollback,
    None,
}

/// Whether a statement of `sql` would end the transaction that the first statement has begun with BEGIN or
/// SAVEPOINT.
///
/// For example, `SAVEPOINT a; SAVEPOINT b; RELEASE a` ends its transaction. `BEGIN; SAVEPOINT a; RELEASE a`
/// does not, and neither does `SAVEPOINT a; SAVEPOINT a; RELEASE a`, which releases only the inner savepoint.
pub fn ends_own_transaction(mut sql: &[u8]) -> bool {
    // The open savepoints, outermost first. A transaction from BEGIN counts as a savepoint without a name.
    let mut open = match next_effect(&mut sql) {
        Some(TransactionEffect::Savepoint(name)) => vec![Some(name)],
        _ => vec![None],
    };
    while let Some(effect) = next_effect(&mut sql) {
        let find = |name: &[u8]| {
            open.iter().rposition(|known| known.is_some_and(|known| known.eq_ignore_ascii_case(name)))
        };
        // A statement with an unknown name would fail. It discards the inner savepoints here, so that many
        // such statements cannot make the searches take quadratic time.
        match effect {
            TransactionEffect::Commit | TransactionEffect::Rollback => return true,
            TransactionEffect::Savepoint(name) => open.push(Some(name)),
            TransactionEffect::Release(name) => open.truncate(find(name).unwrap_or(1)),
            TransactionEffect::RollbackTo(name) => open.truncate(find(name).unwrap_or(0) + 1),
            TransactionEffect::None => {}
        }
        if open.is_empty() {
            return true;
        }
    }
    false
}

/// Whether the first statement of `sql` is a ROLLBACK of the whole transaction.
pub fn is_rollback(mut sql: &[u8]) -> bool {
    matches!(next_effect(&mut sql), Some(TransactionEffect::Rollback))
}

/// Consumes the next statement, and returns its effect. Returns `None` at the end of the text.
fn next_effect<'a>(sql: &mut &'a [u8]) -> Option<TransactionEffect<'a>> {
    let first = std::iter::from_fn(|| next_token(sql)).find(|token| !matches!(token, SqlToken::Semicolon))?;
    let is = |keywords: &[&str]| is_one_of(first.text(), keywords);
    let mut last = first;
    let mut has_to = false;
    let mut is_trigger = false;
    while let Some(token) = next_token(sql) {
        if matches!(token, SqlToken::Semicolon) && !(is_trigger && continues_trigger(sql)) {
            break;
        }
        has_to |= is_one_of(token.text(), &["TO"]);
        is_trigger |=
            is_one_of(token.text(), &["TRIGGER"]) && is_one_of(last.text(), &["CREATE", "TEMP", "TEMPORARY"]);
        is_trigger &= !(matches!(last, SqlToken::Semicolon) && is_one_of(token.text(), &["END"]));
        last = token;
    }
    Some(if is(&["COMMIT", "END"]) {
        TransactionEffect::Commit
    } else if is(&["ROLLBACK"]) && has_to {
        TransactionEffect::RollbackTo(last.name())
    } else if is(&["ROLLBACK"]) {
        TransactionEffect::Rollback
    } else if is(&["SAVEPOINT"]) {
        TransactionEffect::Savepoint(last.name())
    } else if is(&["RELEASE"]) {
        TransactionEffect::Release(last.name())
    } else {
        TransactionEffect::None
    })
}

/// Whether the text after a semicolon in the body of a trigger still belongs to that body. It does not if the
/// trigger is malformed and lacks its END.
fn continues_trigger(mut rest: &[u8]) -> bool {
    const IN_BODY: [&str; 8] = ["SELECT", "VALUES", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE", "END"];
    next_token(&mut rest).is_some_and(|token| is_one_of(token.text(), &IN_BODY))
}
