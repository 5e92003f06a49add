//! Outcome of a statement that can commit and has no answer, because the connection, the leadership or the
//! time has ended. The client asks the leader, which first makes sure that the statement cannot run any more:
//! see [`crate::wire::outcome`].

use std::time::Duration;

use tokio::time::Instant;

use super::database::Repetition;
use super::error::{CallError, Cause, SqlError};
use super::pool::Pool;
use super::sql::Pragma;
use super::step::{Step, Want};
use crate::wire::frame::Header;
use crate::wire::outcome::{Outcome, Receipt, Ticket, Tracking};
use crate::wire::request::Request;
use crate::wire::response::{ExecResult, Response};

/// Least time for the question, by which a call may exceed its limit. It is enough for a leader that works.
const QUESTION_TIME_MIN: Duration = Duration::from_millis(200);

const SQLITE_CONSTRAINT: u16 = 19;

/// Numbers of the statements of one connection.
#[derive(Default)]
pub(super) struct Tracker {
    /// Last report of the server; `None` if it does not track commits.
    pub(super) tracking: Option<Tracking>,
    statements: u64,
    /// Ticket of the statement that was sent completely and has no final answer.
    pub(super) open: Option<Ticket>,
}

impl Tracker {
    /// Counts an encoded request as the server does: by its type alone.
    pub(super) fn count(&mut self, frame: &[u8]) {
        let header = frame.first_chunk().map(|header| Header::decode(*header));
        self.statements += u64::from(header.is_some_and(Header::executes_sql));
    }

    /// Notes that the last request executes SQL and was sent completely.
    pub(super) fn note_statement(&mut self) {
        self.open = self.tracking.map(|tracking| tracking.ticket(self.statements));
    }
}

/// Result of a statement whose answer was lost.
pub(super) enum Settled {
    /// The statement has committed, with these counters and perhaps with an error.
    Committed(ExecResult, Option<SqlError>),
    /// Error of a statement that has not committed, or whose outcome stays unknown.
    Failed(CallError),
}

/// Finds out what has become of a statement that has ended with a [doubtful](CallError::is_doubtful) error.
pub(super) async fn settle(
    pool: &Pool,
    ticket: Ticket,
    step: &Step<'_>,
    error: CallError,
    deadline: Instant,
) -> Settled {
    let outcome = match ticket.first_id {
        0 => Ok(Outcome::NotCommitted),
        _ => ask(pool, ticket, deadline).await,
    };
    let receipt = match outcome {
        Ok(Outcome::Committed(receipt)) => receipt,
        Ok(Outcome::NotCommitted) => return Settled::Failed(error.before_execution()),
        Ok(Outcome::Forgotten) => {
            return still_unknown(error, "the history of the leader is too short to tell");
        }
        Err(why) => return still_unknown(error, why),
    };
    match receipt.code() {
        Receipt::DONE => Settled::Committed(receipt.counters(), None),
        Receipt::ROWS if step.want == Want::Nothing => Settled::Committed(receipt.counters(), None),
        code if code & 0xff == SQLITE_CONSTRAINT => {
            let message = "constraint failed: the statement keeps its earlier changes, as with OR FAIL; \
                the name of the constraint was lost with the connection to the leader";
            Settled::Committed(receipt.counters(), Some(SqlError::new(code.into(), message.as_bytes())))
        }
        // `PRAGMA optimize` may commit after each table, and a repetition does the rest.
        _ if Pragma::parse(step.sql).is_some_and(|pragma| pragma.is("optimize")) => {
            Settled::Failed(error.before_execution())
        }
        _ => still_unknown(error, "at least a part of the statement is committed"),
    }
}

/// Adds to an error why the outcome is unknown. Causes that programs compare stay as they are.
fn still_unknown(error: CallError, why: &str) -> Settled {
    Settled::Failed(match error {
        CallError::Lost(Cause::Connection(text)) => {
            CallError::Lost(Cause::Connection(format!("{text}; {why}")))
        }
        error => error,
    })
}

/// Asks one leader after the other, until one answers. Returns the reason if none does.
async fn ask(pool: &Pool, ticket: Ticket, deadline: Instant) -> Result<Outcome, &'static str> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let mut repetition = Repetition::new(remaining.max(QUESTION_TIME_MIN));
    loop {
        match pool.ask_leader(&Request::Outcome(ticket), repetition.deadline).await {
            Ok(Response::Outcome(outcome)) => return Ok(outcome),
            Err(CallError::Refused(error)) if error.is_not_permitted() => {
                return Err("the certificate of this client does not permit it to ask");
            }
            Err(CallError::Refused(error)) if !error.is_unknown_format() => {}
            Ok(_) | Err(CallError::Refused(_)) => {
                return Err("the leader cannot tell, because it runs C dqlite or an earlier release");
            }
            Err(CallError::NotSent(Cause::TwoClusters(_))) => {
                return Err("the servers belong to two clusters");
            }
            Err(CallError::NotSent(Cause::OtherCluster(_))) => {
                return Err("the servers belong to another cluster by now");
            }
            Err(_) => {}
        }
        if !repetition.pause().await {
            return Err("no leader could be asked within the time limit");
        }
    }
}
