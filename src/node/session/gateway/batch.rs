//! Handles a *batch*: a request with a list of SQL statements, which lets a client run a whole transaction in
//! one round trip.
//!
//! The database layer executes the statements (`src/db/connection/batch.rs`). The results of all statements,
//! including their rows, go into one response, which can become large. So this handler has the response
//! charged to the node's memory budget as it grows, and a batch that exceeds the budget fails instead of
//! exhausting the node's memory.

use super::GatewaySession;
use crate::db::{BatchReply, RequestFailure};
use crate::wire::batch::BatchRequest;

impl GatewaySession {
    /// Executes a batch, and appends its response to `out`.
    pub(super) async fn batch(&mut self, batch: BatchRequest) -> Result<(), RequestFailure> {
        self.require_sql()?;
        let budget = self.gateway.resources.registry.vfs().memory_budget();
        let fits = &mut |size| budget.charge(&mut self.rows_charge, size);
        let answer = BatchReply { out: &mut self.out, fits, is_exact: self.options.exact_values };
        self.databases.connection(batch.db)?.exec_batch(batch, answer).await
    }
}
