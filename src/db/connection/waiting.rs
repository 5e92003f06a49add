//! Waits of a statement before it may write, and the errors that name what it has waited for in vain.

use super::{DatabaseConnection, interrupted};
use crate::db::lane::{Busy, Claim, LaneGuard};
use crate::db::{Failure, Refused};
use crate::wire::failure;
use std::time::Duration;

impl DatabaseConnection {
    /// Limits how long each later request waits for other writers.
    pub fn set_patience(&mut self, patience: Duration) {
        self.patience = Some(patience);
    }

    /// Waits for the write lane, and for the read leases of the database.
    pub(super) async fn wait_for_lane(&mut self) -> Result<LaneGuard, Failure> {
        self.database.wait_for_memory().await?;
        let claim = match self.patience {
            _ if self.has_released_lane => Claim::Continued,
            Some(patience) => Claim::Within(patience),
            None => Claim::First,
        };
        let lane = self.database.lane.acquire(self.resources.timeouts.busy(), claim).await;
        if lane.is_ok() {
            self.database.recall_leases(&self.resources.leases).await;
        }
        if self.budget.leadership_ended() {
            // This node may be the leader again, but the session must begin anew: see
            // `node/session/gateway/mod.rs`.
            return Err(Refused::NotLeader.into());
        }
        if self.budget.must_end() {
            // The client has given up during the wait.
            return Err(interrupted());
        }
        lane.map_err(|busy| self.locked(busy))
    }

    /// Waits with the lane until enough earlier transactions are committed.
    pub(super) async fn wait_for_commits(
        &mut self,
        lane: &LaneGuard,
        is_enough: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        self.resources.group.end();
        loop {
            let before = self.database.published();
            if is_enough() {
                return Ok(());
            }
            let commit = self.database.wait_published(self.void_count, |published| published != before);
            let waited = lane.wait_for_commit(self.resources.timeouts.busy(), commit).await;
            waited.map_err(|busy| self.locked(busy))??;
        }
    }

    /// Returns a future that ends when another writer has waited in vain for the rows that the client of this
    /// connection reads, but not before `patience` is over.
    pub fn writer_refused(&self, patience: Duration) -> impl Future<Output = ()> + use<> {
        let lane = self.database.lane.clone();
        Box::pin(async move {
            tokio::time::sleep(patience).await;
            lane.refused_for_rows().await;
        })
    }

    fn locked(&self, busy: Busy) -> Failure {
        match busy {
            // The write has not waited, and its client may know only the text of C.
            Busy::Transaction if self.resources.timeouts.busy().is_zero() && self.patience.is_none() => {
                failure::DATABASE_LOCKED
            }
            busy => busy.failure(),
        }
        .into()
    }
}
