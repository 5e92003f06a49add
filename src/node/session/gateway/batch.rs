//! EXEC_SQL with a list of statements, whose response is charged to the memory budget.

use super::Session;
use crate::db::{BatchAnswer, Failure};
use crate::wire::batch::Batch;

impl Session {
    /// Executes a batch.
    pub(super) async fn batch(&mut self, batch: Batch) -> Result<(), Failure> {
        self.require_sql()?;
        let budget = self.gateway.resources.registry.vfs().memory_budget();
        let fits = &mut |size| budget.charge(&mut self.rows_charge, size);
        let answer = BatchAnswer { out: &mut self.out, fits, is_exact: self.options.exact_values };
        self.databases.connection(batch.db)?.exec_batch(batch, answer).await
    }
}
