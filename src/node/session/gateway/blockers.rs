//! END_TRANSACTION, in the session of the operator and in that of the blocker: see [`WriteTransaction`].
//!
//! A SQL client is treated as after the transaction timeout. Its current or next request gets an error, and
//! then its connection is closed. So statements that it has meant for the transaction cannot commit alone.

use std::sync::Arc;

use super::Session;
use super::databases::Databases;
use crate::db::{Failure, WriteTransaction};
use crate::wire::{failure, response};

impl Session {
    /// Executes END_TRANSACTION.
    pub(super) async fn end_transaction(&mut self, id: u64) -> Result<(), Failure> {
        let records = &self.gateway.records;
        let found = records.sessions.blockers().into_iter().find(|found| found.blocker.id == id);
        let found = found.ok_or(failure::NO_SUCH_BLOCKER)?;
        found.transaction.end(id).await?;
        records.journal.warn(format!("{} has ended {found}", self.activity.client()));
        response::empty(&mut self.out);
        Ok(())
    }

    /// Ends the transaction of this session if an operator has ordered that. No query may be open.
    pub(super) fn end_if_ordered(&mut self) {
        if let Some(pages) = &mut self.databases.pages {
            pages.end_if_ordered();
        }
        if self.databases.sql.take_if(|sql| sql.transaction().is_ordered_to_end()).is_some() {
            self.rollback = Some(failure::ENDED_BY_OPERATOR);
        }
    }
}

impl Databases {
    /// Returns a future that ends when an operator orders the end of the SQL transaction.
    pub(super) fn sql_ordered_to_end(&self) -> impl Future<Output = ()> + use<> {
        ordered_to_end(self.sql.as_ref().filter(|sql| sql.holds_lane()).map(|sql| sql.transaction().clone()))
    }

    /// Does the same for the transaction of a page client.
    pub(super) fn pages_ordered_to_end(&self) -> impl Future<Output = ()> + use<> {
        let writer = self.pages.as_ref().filter(|pages| pages.holds_lane());
        ordered_to_end(writer.map(|pages| pages.transaction().clone()))
    }
}

async fn ordered_to_end(transaction: Option<Arc<WriteTransaction>>) {
    match transaction {
        // The box keeps the wait out of the future of every request.
        Some(transaction) => Box::pin(transaction.ordered_to_end()).await,
        None => std::future::pending().await,
    }
}
