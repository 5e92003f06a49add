//! Decides the result of an SQL statement that may have been committed although its response never arrived.
//!
//! The response is missing if the connection fails, the leader changes or the call times out. Retrying such a
//! statement blindly could apply it twice. So the client sends the request OUTCOME with the statement's id to
//! the current leader. That leader first makes sure that the statement can no longer be committed, and then
//! searches the ids of the committed entries (see [`crate::wire::outcome`]). This module interprets the
//! leader's response, without doing any I/O:
//!
//! | response | result of the statement |
//! |---|---|
//! | committed | success, with the row id and the change count that the log entry has recorded |
//! | not committed | an error that is safe to retry |
//! | the leader's history is too short, or it does not support OUTCOME | an error with an unknown outcome |

use crate::values::sql::ParsedPragma;
use crate::values::{Cause, OutgoingStatement, RoundTripError, SqlError, Want};
use crate::wire::failure;
use crate::wire::outcome::{OutcomeResponse, Receipt};
use crate::wire::response::{ExecResult, Response};
use crate::wire::result_code::CONSTRAINT;

/// The outcome that a leader has reported, or the reason why no leader can report it.
pub(crate) type ReportedOutcome = Result<OutcomeResponse, &'static str>;

/// Interprets the response to OUTCOME. Returns `None` if the request should be retried.
pub(crate) fn reported_outcome(answer: Result<Response, RoundTripError>) -> Option<ReportedOutcome> {
    const C_LEADER: &str = "the leader cannot tell, because it runs C dqlite";
    Some(match answer {
        Ok(Response::Outcome(outcome)) => Ok(outcome),
        Ok(_) => Err(C_LEADER),
        Err(error) if error.is_unknown_format() => Err(C_LEADER),
        Err(error) if error.says(failure::NOT_PERMITTED) => {
            Err("the certificate of this client does not permit it to ask: it needs the right read-write")
        }
        Err(RoundTripError::NotSent(Cause::TwoClusters(_))) => Err("the nodes belong to two clusters"),
        Err(RoundTripError::NotSent(Cause::OtherCluster(_))) => {
            Err("the nodes belong to another cluster by now")
        }
        Err(_) => return None,
    })
}

/// Decides the result of a statement that `error` has left [in doubt](RoundTripError::is_in_doubt), given the
/// leader's report.
///
/// If the statement was committed, returns its row id and change count, together with SQLite's error if the
/// statement failed after it had made some changes. Otherwise returns the error for the caller.
pub(crate) fn resolve_outcome(
    statement: &OutgoingStatement<'_>,
    error: RoundTripError,
    told: ReportedOutcome,
) -> Result<(ExecResult, Option<SqlError>), RoundTripError> {
    let receipt = match told {
        Ok(OutcomeResponse::Committed(receipt)) => receipt,
        Ok(OutcomeResponse::NotCommitted) => return Err(error.before_execution()),
        Ok(OutcomeResponse::Forgotten) => {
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
        // `PRAGMA optimize` may commit after each table. It is safe to retry, and the retry does the
        // remaining work.
        _ if ParsedPragma::parse(statement.sql).is_some_and(|pragma| pragma.is("optimize")) => {
            Err(error.before_execution())
        }
        _ => Err(unknown(error, "at least a part of the statement is committed")),
    }
}

/// Appends to an error the reason why the outcome is unknown. Only a `Cause::Connection` is changed, because
/// applications match on the other causes.
fn unknown(error: RoundTripError, why: &str) -> RoundTripError {
    match error {
        RoundTripError::Lost(Cause::Connection(text)) => RoundTripError::lost(format!("{text}; {why}")),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::result_code::CONSTRAINT_UNIQUE;

    #[test]
    fn a_lost_answer_stays_in_doubt_unless_the_leader_knows_all_of_it() {
        let committed = |code| Ok(OutcomeResponse::Committed(Receipt::new(ExecResult::default(), code)));
        for (sql, want, told, expected) in [
            ("DELETE", Want::Everything, committed(Receipt::DONE), "committed"),
            ("DELETE", Want::Nothing, committed(Receipt::ROWS), "committed"),
            ("DELETE", Want::Everything, committed(Receipt::ROWS), "in doubt"),
            ("DELETE", Want::Nothing, committed(CONSTRAINT_UNIQUE as u16), "committed and refused"),
            ("DELETE", Want::Nothing, committed(Receipt::PART), "in doubt"),
            ("PRAGMA optimize", Want::Nothing, committed(Receipt::PART), "retry"),
            ("DELETE", Want::Nothing, Ok(OutcomeResponse::NotCommitted), "retry"),
            ("DELETE", Want::Nothing, Ok(OutcomeResponse::Forgotten), "in doubt"),
            ("DELETE", Want::Nothing, Err("no leader"), "in doubt"),
        ] {
            let found = match resolve_outcome(
                &OutgoingStatement::implicit(sql, want),
                RoundTripError::lost("closed"),
                told,
            ) {
                Ok((_, None)) => "committed",
                Ok((_, Some(_))) => "committed and refused",
                Err(error) if error.is_in_doubt() => "in doubt",
                Err(_) => "retry",
            };
            assert_eq!(found, expected, "{sql}, {want:?}, {told:?}");
        }
    }
}
