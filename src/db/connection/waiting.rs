//! Makes a SQL statement wait until it may write, and reports the cause if the wait times out.
//!
//! A write first waits for the database's *[write lane]*, the FIFO lock that admits one writer at a time. The
//! previous writer releases the lane before Raft has committed its transaction, and the next writer normally
//! executes on top of those uncommitted changes. But if the uncommitted transactions have reached a limit on
//! their number or size, the next writer must also wait for Raft to commit some of them.
//!
//! A bare "database is locked" would not tell the user what to fix. So a wait that times out fails with
//! `SQLITE_BUSY` and a message that names the obstacle, such as another client's open transaction.
//!
//! [write lane]: ../../../docs/internals/glossary.md#write-lane

use super::DatabaseConnection;
use crate::db::lane::{Busy, LaneGuard, LaneRequest};
use crate::db::write_admission::enter_lane;
use crate::db::{RequestFailure, RequestRefusal, RequestStage};
use crate::wire::failure;
use crate::wire::token::FencingToken;
use std::time::Duration;

impl DatabaseConnection {
    /// Limits how long each later request waits for other writers. A client sets this so that it gets a
    /// definite error before its own timeout expires.
    pub fn set_max_wait(&mut self, max_wait: Duration) {
        self.max_wait = Some(max_wait);
    }

    /// Sets the fencing token that later writes are checked against. A connection keeps its first token.
    pub fn set_token(&mut self, token: Option<FencingToken>) {
        self.token = self.token.take().or(token);
    }

    /// Fails if the client runs under a lock that has passed to another holder. The node must have applied
    /// all entries of earlier leaders.
    fn check_token(&mut self) -> Result<(), RequestFailure> {
        let Some(token) = &self.token else { return Ok(()) };
        if self.admission.is_none() {
            self.admission = self.resources.registry.admit(token, &self.budget.client());
        }
        if self.resources.registry.is_fenced(token)? {
            self.admission = None;
            return Err(failure::FENCED.into());
        }
        Ok(())
    }

    /// Waits for the write lane and returns its guard. Also checks that the node can still accept this
    /// connection's write.
    pub(super) async fn wait_for_lane(&mut self) -> Result<LaneGuard, RequestFailure> {
        // The leader may pause the writers before a transfer; see `quiet_moment`. A transaction that has
        // begun must be allowed to finish, so it counts as a writer while it queues. Any other writer counts
        // only when it has the lane, so that a pause need not wait for the queue. A refusal here is repeated
        // below.
        if self.counted.is_some() {
            self.resources.sql_transactions.try_admit(&mut self.counted, true);
        }
        loop {
            let lane = self.queue_for_lane().await?;
            if self.resources.sql_transactions.try_admit(&mut self.counted, true) {
                return Ok(lane);
            }
            drop(lane);
            Box::pin(self.wait_out_pause()).await?;
        }
    }

    /// Counts the transaction that the next statement may open. Waits first if the leader holds new
    /// transactions back; see [`crate::db::quiet_moment`].
    pub(super) async fn count_transaction(&mut self) -> Result<(), RequestFailure> {
        while !self.is_read_only && !self.resources.sql_transactions.try_admit(&mut self.counted, false) {
            Box::pin(self.wait_out_pause()).await?;
        }
        Ok(())
    }

    /// Waits until the leader admits new transactions again. Fails if the leadership has moved meanwhile.
    async fn wait_out_pause(&mut self) -> Result<(), RequestFailure> {
        self.budget.suspend();
        let stage = self.progress.enter(RequestStage::Leadership);
        self.resources.sql_transactions.resumed().await;
        self.progress.enter(stage);
        self.budget.restart();
        if self.budget.leadership_ended() { Err(RequestRefusal::NotLeader.into()) } else { Ok(()) }
    }

    async fn queue_for_lane(&mut self) -> Result<LaneGuard, RequestFailure> {
        let DatabaseConnection { resources, database, progress, budget, .. } = &*self;
        budget.suspend();
        let max_wait = self.max_wait;
        let request = match max_wait {
            _ if self.request.has_released_lane => LaneRequest::Continued,
            Some(max_wait) => LaneRequest::Within(max_wait),
            None => LaneRequest::First,
        };
        let acquire = || async move {
            let lane = database.lane.acquire(resources.timeouts.busy(), request).await;
            lane.map_err(|busy| locked(busy, resources.timeouts.busy(), max_wait))
        };
        let acquire = || database.reservation.pass(&resources.registry, max_wait, acquire);
        let still_wanted = || {
            if budget.leadership_ended() {
                // This node may be the leader again, but a connection from an earlier leadership must not
                // write. The client has to open a new connection.
                return Err(RequestRefusal::NotLeader.into());
            }
            // The client may have given up during the wait.
            if budget.must_end() { Err(RequestFailure::interrupted()) } else { Ok(()) }
        };
        let entered = enter_lane(resources, database, progress, acquire, still_wanted).await?;
        self.check_token()?;
        self.void_count = entered.void_count;
        self.request.is_confirmed |= entered.has_confirmed;
        Ok(entered.lane)
    }

    /// Waits, while holding the write lane, until the uncommitted transactions are below their limits.
    pub(super) async fn wait_for_backlog(&mut self, lane: &LaneGuard) -> Result<(), RequestFailure> {
        self.resources.group.end();
        loop {
            let before = self.database.published();
            if !self.database.has_backlog() {
                return Ok(());
            }
            let commit = self.database.wait_published(self.void_count, |published| published != before);
            let waited = lane.wait_for_commit(self.resources.timeouts.busy(), commit).await;
            waited.map_err(|busy| locked(busy, self.resources.timeouts.busy(), self.max_wait))??;
        }
    }

    /// Returns a future that completes when another writer has timed out because this connection's client is
    /// slow to read the rows of a writing query. The future does not complete before `grace` has passed. The
    /// session then rolls the query back.
    pub fn writer_refused(&self, grace: Duration) -> impl Future<Output = ()> + use<> {
        let lane = self.database.lane.clone();
        Box::pin(async move {
            tokio::time::sleep(grace).await;
            lane.refused_for_rows().await;
        })
    }
}

/// Returns the error for a writer that has timed out because of `busy`, given the node's busy timeout and the
/// client's own limit.
fn locked(busy: Busy, busy_timeout: Duration, max_wait: Option<Duration>) -> failure::Failure {
    match busy {
        // The write was not configured to wait, and its client may recognise only the exact message of C
        // dqlite.
        Busy::Transaction if busy_timeout.is_zero() && max_wait.is_none() => failure::DATABASE_LOCKED,
        busy => busy.failure(),
    }
}
