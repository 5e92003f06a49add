//! Runs the waits and checks that every writer must pass before it may change a database.
//!
//! A writer needs the database's *[write lane]*, the FIFO lock that admits one writer at a time on the
//! leader. But the lock alone is not enough. There must also be memory and disk space for the transaction,
//! and a new leader must have applied the entries of earlier terms, or the writer would build on a stale
//! state.
//!
//! Clients that send SQL and clients that send database pages wait for the lock in different ways, but need
//! the same checks in the same order. [`enter_lane`] implements that sequence once for both.
//!
//! [write lane]: ../../docs/internals/glossary.md#write-lane

use super::lane::LaneGuard;
use super::{ReplicatedDatabase, RequestFailure, RequestProgress, RequestStage, Resources};
use crate::wire::failure;

/// The permission to write, which [`enter_lane`] returns.
pub(super) struct Entered {
    pub lane: LaneGuard,
    /// The value of [`ReplicatedDatabase::void_count`] that this writer's proposals must carry.
    pub void_count: u64,
    /// Whether the leadership had to be confirmed with Raft. That confirmation also permits reads of the
    /// committed view.
    pub has_confirmed: bool,
}

/// Waits for memory, takes the write lane with `acquire`, and waits for the expiry of read leases whose
/// holders have disconnected. Only then checks the disk space and the leadership, because both may change
/// during these waits.
///
/// `still_wanted` is called after the waits. If it returns an error, the attempt ends with that error, even
/// if `acquire` has failed too.
///
/// This node may have lost the leadership and won it again meanwhile. So the caller must check afterwards
/// that the leadership in which its connection was opened still lasts.
pub(super) async fn enter_lane<F: Future<Output = Result<LaneGuard, failure::Failure>>>(
    resources: &Resources,
    database: &ReplicatedDatabase,
    progress: &RequestProgress,
    acquire: impl FnOnce() -> F,
    still_wanted: impl FnOnce() -> Result<(), RequestFailure>,
) -> Result<Entered, RequestFailure> {
    progress.enter(RequestStage::Lane);
    database.wait_for_memory().await?;
    let lane = acquire().await;
    if lane.is_ok() {
        database.leases.outlast_lost_holders().await;
    }
    still_wanted()?;
    let lane = lane?;
    resources.disk_space.check()?;
    let must_confirm = !resources.leadership.is_ready();
    if must_confirm {
        progress.enter(RequestStage::Leadership);
        resources.confirm_read().await?;
        progress.enter(RequestStage::Lane);
    }
    Ok(Entered { lane, void_count: database.begin_writing()?, has_confirmed: must_confirm })
}
