//! Implements `PRAGMA dqlite_wait`, with which an SQL client waits for the next commit to a database instead
//! of polling it.
//!
//! The pragma returns the Raft log index of the database's last change. The client passes the index that it
//! already knows, and the pragma returns as soon as the current index differs, or when a timeout expires. For
//! example, a client gets the index 40 from a plain `PRAGMA dqlite_wait`, reads the database, and sends
//! `PRAGMA dqlite_wait='40,10000'`. When another client commits entry 45 to that database, the pragma returns
//! 45, and the client reads again.
//!
//! If two results are equal, nothing was committed to the database between them, even if different leaders
//! returned them. But different results do not prove a change. A server that has loaded a snapshot does not
//! know which entry in that snapshot last changed the database, so it returns the snapshot's last index
//! instead. The client then merely reads the database once more than necessary.
//!
//! A waiting client costs one timer, and holds neither a lock nor a thread.

use std::mem::take;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::databases::SessionMode;
use super::{Closed, GatewaySession, RequestFailure, Unanswered};
use crate::config::COMMIT_WAIT_MAX_MS;
use crate::db::{self, ReplicatedDatabase, WaitPragma};
use crate::wire::failure;
use crate::wire::request::Request;
use crate::wire::response::{self, ExecResult};
use crate::wire::rows::{RowsEnd, RowsFrame};
use crate::wire::tuple::WireValue;

/// Timeout from which a wait's end is rounded to a multiple of [`STEP_MS`], in milliseconds. Waking an idle
/// node costs more than sending a response, so the timeouts of many waiting clients should expire together.
const LONG_WAIT_MS: u64 = 5000;
const STEP_MS: u64 = 250;

/// A request that executes `PRAGMA dqlite_wait`.
pub(super) struct WaitRequest {
    db: u64,
    pragma: Result<WaitPragma, failure::Failure>,
    is_query: bool,
}

impl GatewaySession {
    /// Returns the parsed pragma if `request` executes `PRAGMA dqlite_wait`, either as SQL text or as a
    /// prepared statement.
    pub(super) fn wait_in(&self, request: &Request) -> Option<WaitRequest> {
        let (db, pragma, params) = match request {
            Request::ExecSql(text) | Request::QuerySql(text) => {
                (text.db, WaitPragma::alone_in(&text.sql)?, &text.params)
            }
            Request::Exec(run) | Request::Query(run) => {
                (run.db.into(), Ok(self.databases.sql.as_ref()?.prepared_wait(run.statement)?), &run.params)
            }
            _ => return None,
        };
        let pragma = if params.len() == 0 { pragma } else { Err(failure::WAIT_ARGUMENT) };
        Some(WaitRequest {
            db,
            pragma,
            is_query: matches!(request, Request::Query(_) | Request::QuerySql(_)),
        })
    }

    /// Waits, and then responds with the index. A query gets the index as a row, and an exec request gets it
    /// as the last insert id.
    pub(super) async fn wait(&mut self, wait: WaitRequest) -> Result<(), Unanswered> {
        let index = match self.next_index(&wait).await? {
            Some(index) => index as i64,
            None if wait.is_query => return Ok(self.answer_interrupt()?),
            None => return Err(RequestFailure::interrupted().into()),
        };
        if wait.is_query {
            let mut frame = RowsFrame::begin(take(&mut self.out), ["dqlite_wait"]);
            frame.row(|row| row.push(WireValue::Integer(index)));
            self.out = frame.finish(RowsEnd::Done).map_err(|_| Closed)?;
        } else {
            response::result(&mut self.out, ExecResult { last_insert_id: index, rows_affected: 0 });
        }
        Ok(())
    }

    /// Waits for a change or for the timeout, and returns the index of the database's last change. Returns
    /// `None` if the client has interrupted the wait.
    async fn next_index(&mut self, wait: &WaitRequest) -> Result<Option<u64>, RequestFailure> {
        let SessionMode::Leader(period) = &self.databases.mode else {
            return Err(failure::WAIT_ON_COPY.into());
        };
        // Use a clone of the receiver. The session itself must still notice the end of the leadership, in
        // order to close its database.
        let mut period = period.clone();
        let connection = self.sql_connection(wait.db)?;
        let WaitPragma { seen, limit } = wait.pragma?;
        if connection.is_in_transaction() {
            return Err(failure::WAIT_IN_TRANSACTION.into());
        }
        let database = connection.waited_for();
        let deadline = Instant::now() + aligned(limit, db::clock_ms());
        let resources = self.gateway.resources.clone();
        let last_change = || database.vfs.head().last_change;
        loop {
            let is_over = tokio::select! {
                biased;
                Ok(()) = period.changed() => return Err(failure::NOT_LEADER.into()),
                () = until(&database, || Some(last_change()) != seen) => false,
                () = sleep_until(deadline) => true,
                // A client that has only closed its sending side still gets a response.
                () = self.client.interrupted_or_ended() => match self.client.is_interrupted() {
                    true => return Ok(None),
                    false => true,
                },
            };
            if !resources.leadership.has_lease() {
                resources.confirm_read().await?;
            }
            // Read the index only after the confirmation, because a new leader may have had an older index
            // until then.
            let index = last_change();
            if is_over || Some(index) != seen {
                return Ok(Some(index));
            }
        }
    }
}

/// Waits until `holds` returns true. The condition is checked after each transaction of the database.
async fn until(database: &ReplicatedDatabase, holds: impl Fn() -> bool) {
    // The wait also fails when uncommitted transactions are dropped while the leadership lasts, for example
    // on a full disk. Just wait again.
    while database.wait_published(database.void_count(), |_| holds()).await.is_err() {}
}

/// Returns the actual duration of a wait with the timeout `limit` that begins at `now_ms`. See
/// [`LONG_WAIT_MS`].
fn aligned(limit: Duration, now_ms: u64) -> Duration {
    let limit_ms = limit.as_millis() as u64;
    if limit_ms < LONG_WAIT_MS {
        return limit;
    }
    let longer_ms = (now_ms + limit_ms).next_multiple_of(STEP_MS) - now_ms;
    Duration::from_millis(if longer_ms > COMMIT_WAIT_MAX_MS { longer_ms - STEP_MS } else { longer_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_waits_end_together_and_never_beyond_the_limit_of_all() {
        let end_ms =
            |(now_ms, limit_ms)| now_ms + aligned(Duration::from_millis(limit_ms), now_ms).as_millis() as u64;
        let waits = [(1, 4999), (7, 100), (1, 5000), (250, 5000), (249, 10_000), (250, 10_000)];
        assert_eq!(waits.map(end_ms), [5000, 107, 5250, 5250, 10_000, 10_250]);
    }
}
