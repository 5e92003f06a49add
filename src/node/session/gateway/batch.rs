//! Handles a *batch*: a request with a list of SQL statements, which lets a client run a whole transaction in
//! one round trip.
//!
//! The database layer executes the statements (`src/db/connection/batch.rs`). The results of all statements,
//! including their rows, go into one response, which could exhaust the node's memory. So this handler counts
//! the growing response against the node's memory limit. A batch that would exceed the limit fails.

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
