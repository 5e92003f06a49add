//! Sends all statements of a transaction to the server in a single request.
//!
//! With one request for each statement, a transaction holds the database's write lock during every round
//! trip, and other writers wait. A batch request lets the server execute BEGIN, the statements and COMMIT
//! without waiting for the network. This request is a protocol extension, so the caller must check
//! [`ServerConnection::runs_batches`], and send the statements one by one to a server that lacks it.

use super::ServerConnection;
use crate::values::{OutgoingStatement, ReceivedResult, RoundTripError, RowBatch, Value};
use crate::wire::batch::{StatementResult, encode_request};
use crate::wire::response::Response;

impl ServerConnection {
    /// Whether the server accepts a list of statements in one request.
    pub(crate) fn runs_batches(&self) -> bool {
        self.options.runs_batches
    }

    /// Executes the statements in one request. Stores the results of the statements that want rows in
    /// `batch_results`.
    pub(super) async fn run_batch(&mut self, parts: &[OutgoingStatement<'_>]) -> Result<(), RoundTripError> {
        self.failed_at = None;
        if !self.runs_batches() {
            return Err(RoundTripError::Misuse("the node takes no batches".into()));
        }
        let encoded = parts
            .iter()
            .map(|part| (part.sql, part.params.iter().map(Value::encoded), part.expected_changes));
        self.push_with(|out| encode_request(encoded, out))?;
        self.send(true).await?;
        let results = match self.response().await? {
            Response::Results(results) if results.len() == parts.len() => results,
            other => return Err(RoundTripError::unexpected(&other)),
        };
        let wanted = results.into_iter().zip(parts).filter(|(_, part)| part.want.has_rows());
        let received = wanted.map(|(StatementResult { rows: frames, counters }, _)| {
            let mut rows = RowBatch::default();
            for frame in frames {
                rows.push(frame);
            }
            ReceivedResult { rows, counters }
        });
        self.batch_results = Some(received.collect());
        Ok(())
    }
}
