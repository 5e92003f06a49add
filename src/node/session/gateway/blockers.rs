//! Handles END_TRANSACTION, the request with which an operator aborts another client's transaction that
//! blocks all other writers of a database.
//!
//! Two *sessions*, the tasks that serve client connections, are involved. The operator's session looks the
//! transaction up by its id, flags it through [`WriteTransaction`], and waits. Only the session that owns the
//! transaction can roll it back, which it does as soon as it notices the flag.
//!
//! An SQL client whose transaction was aborted still believes that the transaction is open. Its remaining
//! statements would then be committed one by one. To prevent that, its current or next request gets an error,
//! and then its connection is closed, just as after a transaction timeout.

use std::sync::Arc;

use super::GatewaySession;
use super::databases::SessionDatabases;
use crate::db::{RequestFailure, WriteTransaction};
use crate::wire::{failure, response};

impl GatewaySession {
    /// Executes END_TRANSACTION in the operator's session: ends the blocking transaction `id`, and records in
    /// the journal who has ended it.
    pub(super) async fn end_transaction(&mut self, id: u64) -> Result<(), RequestFailure> {
        let records = &self.gateway.records;
        let found = records.sessions.blockers().into_iter().find(|found| found.blocker.id == id);
        let found = found.ok_or(failure::NO_SUCH_BLOCKER)?;
        found.transaction.end(id).await?;
        records.journal.warn(format!("{} has ended {found}", self.activity.client()));
        response::empty(&mut self.out);
        Ok(())
    }

    /// Rolls back this session's transaction if an operator has asked for that. No query may be open.
    pub(super) fn end_if_requested(&mut self) {
        if let Some(pages) = &mut self.databases.pages {
            pages.end_if_requested();
        }
        if self.databases.sql.take_if(|sql| sql.transaction().is_end_requested()).is_some() {
            self.rollback = Some(failure::ENDED_BY_OPERATOR);
        }
    }
}

impl SessionDatabases {
    /// Returns a future that completes when an operator asks to end this session's SQL transaction.
    pub(super) fn sql_end_requested(&self) -> impl Future<Output = ()> + use<> {
        ordered_to_end(self.sql.as_ref().filter(|sql| sql.holds_lane()).map(|sql| sql.transaction().clone()))
    }

    /// Returns a future that completes when an operator asks to end this session's page client transaction.
    pub(super) fn pages_end_requested(&self) -> impl Future<Output = ()> + use<> {
        let writer = self.pages.as_ref().filter(|pages| pages.holds_lane());
        ordered_to_end(writer.map(|pages| pages.transaction().clone()))
    }
}

async fn ordered_to_end(transaction: Option<Arc<WriteTransaction>>) {
    match transaction {
        // Box the wait, so that it does not enlarge the future of every request.
        Some(transaction) => Box::pin(transaction.end_requested()).await,
        None => std::future::pending().await,
    }
}
