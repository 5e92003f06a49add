//! Snapshot of a node that stops. The next program in the directory may be C dqlite or a release before
//! 0.1.2, which can neither apply a staged commit nor pass it on to its followers. So a snapshot replaces the
//! log up to the last one. The node has left its cluster by then, and delays no failover.

use super::applier::Applier;
use super::ports::NodePorts;
use crate::node::replica::{Ports, Replica, StateMachine};
use crate::raft::{Index, Raft};
use crate::store::Event;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

/// Longest time for which a node that was told to stop goes on, until that snapshot is possible.
pub(super) const SETTLING_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the snapshot, which is enough for 60 GB at 100 MB/s.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest wait for a snapshot that only saves time.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether the log has a staged commit that no snapshot can contain yet.
pub(super) fn is_unsettled(core: &Raft) -> bool {
    let status = core.status();
    let staged = core.last_staged_commit();
    staged > status.snapshot_index && !(staged..=status.persisted_index).contains(&core.settled_index())
}

/// Writes the snapshot if the log has a staged commit, or is so long that C would start slowly.
pub(super) async fn store_last_snapshot(
    replica: &Replica<Applier>,
    ports: &mut NodePorts,
    events: &mut UnboundedReceiver<Event>,
) {
    let core = replica.core();
    let staged = core.last_staged_commit();
    let snapshot = core.status().snapshot_index;
    if staged <= snapshot && core.is_log_long() {
        let _ = timeout(OPTIONAL_TIMEOUT, snapshot_with(snapshot.next(), replica, ports, events)).await;
    }
    if staged > Index(0) {
        replace_staged_commits(replica, ports, events).await;
    }
}

/// Takes the staged commits out of the log that other programs see, or warns that it cannot.
async fn replace_staged_commits(
    replica: &Replica<Applier>,
    ports: &mut NodePorts,
    events: &mut UnboundedReceiver<Event>,
) {
    let core = replica.core();
    let staged = core.last_staged_commit();
    let mut hide_behind = async |index| {
        let stored = timeout(SNAPSHOT_TIMEOUT, snapshot_with(index, replica, ports, events)).await;
        let snapshot = stored.unwrap_or_else(|_| Err("the snapshot takes too long".into()))?;
        ports.store.hide_log_through(staged, snapshot).map_err(|error| error.to_string())
    };
    let mut hidden = hide_behind(staged).await;
    // An earlier snapshot may end in the middle of the segment.
    if hidden.is_err() && (staged..core.settled_index()).contains(&core.status().snapshot_index) {
        hidden = hide_behind(core.settled_index()).await;
    }
    if let Err(reason) = hidden {
        tracing::warn!(
            %reason,
            "the log still has a large transaction: before going back to C dqlite or a release before 0.1.2, \
             start this node, let it catch up, and stop it again"
        );
    }
}

/// Returns the index of a stored snapshot that contains the entry `index`.
async fn snapshot_with(
    index: Index,
    replica: &Replica<Applier>,
    ports: &mut NodePorts,
    events: &mut UnboundedReceiver<Event>,
) -> Result<Index, String> {
    let core = replica.core();
    if core.status().snapshot_index >= index {
        return Ok(core.status().snapshot_index);
    }
    tracing::info!("writing a snapshot, so that C dqlite and older releases can start this directory");
    if core.snapshot_in_progress() < Some(index) {
        let possible = index..=core.status().persisted_index;
        let point =
            core.settled_point().filter(|point| possible.contains(&point.index) && !replica.is_installing());
        ports.store_snapshot(point.ok_or("this node has not caught up")?, replica.machine().capture());
    }
    loop {
        match events.recv().await.ok_or("the store has ended")? {
            Event::SnapshotStored { index: stored, .. } if stored >= index => return Ok(stored),
            Event::SnapshotFailed { index: failed, error } if failed >= index => {
                return Err(error.to_string());
            }
            Event::Failed { error, .. } => return Err(error.to_string()),
            _ => {}
        }
    }
}
