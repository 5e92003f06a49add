//! Outcome of a statement that can commit and has no answer, because the connection, the leadership or the
//! time has ended. The client asks the leader, which first makes sure that the statement cannot run any more:
//! see [`crate::wire::outcome`].

use crate::values::sql::Pragma;
use crate::values::{CallError, Cause, SqlError, Statement, Want};
use crate::wire::failure;
use crate::wire::outcome::{Outcome, Receipt};
use crate::wire::response::{ExecResult, Response};
use crate::wire::result_code::CONSTRAINT;

/// Outcome that a leader has told, or the reason why none can.
pub(crate) type Told = Result<Outcome, &'static str>;

/// Reads the answer to OUTCOME. Returns `None` if the question is worth a retry.
pub(crate) fn told(answer: Result<Response, CallError>) -> Option<Told> {
    const TOO_OLD: &str = "the leader cannot tell, because it runs C dqlite or an earlier release";
    Some(match answer {
        Ok(Response::Outcome(outcome)) => Ok(outcome),
        Ok(_) => Err(TOO_OLD),
        Err(error) if error.is_unknown_format() => Err(TOO_OLD),
        Err(error) if error.says(failure::NOT_PERMITTED) => {
            Err("the certificate of this client does not permit it to ask: it needs the right read-write")
        }
        Err(CallError::NotSent(Cause::TwoClusters(_))) => Err("the servers belong to two clusters"),
        Err(CallError::NotSent(Cause::OtherCluster(_))) => {
            Err("the servers belong to another cluster by now")
        }
        Err(_) => return None,
    })
}

/// Decides what has become of a statement whose `error` leaves it [in doubt](CallError::is_in_doubt). Returns
/// the counters of one that has committed, perhaps with an error of SQLite. Otherwise returns its error.
pub(crate) fn settle(
    statement: &Statement<'_>,
    error: CallError,
    told: Told,
) -> Result<(ExecResult, Option<SqlError>), CallError> {
    let receipt = match told {
        Ok(Outcome::Committed(receipt)) => receipt,
        Ok(Outcome::NotCommitted) => return Err(error.before_execution()),
        Ok(Outcome::Forgotten) => {
            return Err(unknown(error, "the history of the leader is too short to tell"));
        }
        Err(why) => return Err(unknown(error, why)),
    };
    match receipt.code() {
        Receipt::DONE => Ok((receipt.counters(), None)),
        Receipt::ROWS if matches!(statement.want, Want::Counters | Want::Nothing) => {
            Ok((receipt.counters(), None))
        }
        code if u64::from(code) & 0xff == CONSTRAINT => {
            let message = "constraint failed: the statement keeps its earlier changes, as with OR FAIL; \
                the name of the constraint was lost with the connection to the leader";
            Ok((receipt.counters(), Some(SqlError::new(code.into(), message.as_bytes()))))
        }
        // `PRAGMA optimize` may commit after each table, and a retry does the rest.
        _ if Pragma::parse(statement.sql).is_some_and(|pragma| pragma.is("optimize")) => {
            Err(error.before_execution())
        }
        _ => Err(unknown(error, "at least a part of the statement is committed")),
    }
}

/// Adds to an error why the outcome is unknown. Causes that programs compare stay as they are.
fn unknown(error: CallError, why: &str) -> CallError {
    match error {
        CallError::Lost(Cause::Connection(text)) => CallError::lost(format!("{text}; {why}")),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_answer_stays_in_doubt_unless_the_leader_knows_all_of_it() {
        let committed = |code| Ok(Outcome::Committed(Receipt::new(ExecResult::default(), code)));
        for (sql, want, told, expected) in [
            ("DELETE", Want::Everything, committed(Receipt::DONE), "committed"),
            ("DELETE", Want::Nothing, committed(Receipt::ROWS), "committed"),
            ("DELETE", Want::Everything, committed(Receipt::ROWS), "in doubt"),
            ("DELETE", Want::Nothing, committed(2067), "committed and refused"),
            ("DELETE", Want::Nothing, committed(Receipt::PART), "in doubt"),
            ("PRAGMA optimize", Want::Nothing, committed(Receipt::PART), "retry"),
            ("DELETE", Want::Nothing, Ok(Outcome::NotCommitted), "retry"),
            ("DELETE", Want::Nothing, Ok(Outcome::Forgotten), "in doubt"),
            ("DELETE", Want::Nothing, Err("no leader"), "in doubt"),
        ] {
            let found = match settle(&Statement::implicit(sql, want), CallError::lost("closed"), told) {
                Ok((_, None)) => "committed",
                Ok((_, Some(_))) => "committed and refused",
                Err(error) if error.is_in_doubt() => "in doubt",
                Err(_) => "retry",
            };
            assert_eq!(found, expected, "{sql}, {want:?}, {told:?}");
        }
    }
}
