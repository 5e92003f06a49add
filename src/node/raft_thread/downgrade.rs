//! Keeps a data directory usable after a downgrade to [C dqlite] (Canonical's original implementation).
//!
//! This library can *stage* a large transaction: it replicates the pages as several log entries, followed by
//! a final entry that applies them. C dqlite can neither apply that final entry nor pass it on to its
//! followers. So a downgrade is unsafe as long as the log on disk contains such an entry. A snapshot that
//! includes the transaction is no problem, because a snapshot contains only the resulting pages.
//!
//! The Raft thread calls [`DowngradeWatch::review`] after each event. That method alerts the operator when
//! the log gets such an entry, and again when the last one is gone.
//!
//! An operator who plans a downgrade restarts the node with [staging] turned off. The node then removes such
//! entries as soon as it can, by [replacing](crate::store::Store::remove_log_through) that part of the log
//! with a snapshot.
//!
//! When a node stops, [`store_last_snapshot`] writes a final snapshot if a staged transaction follows the
//! last snapshot. It also does so if the log is very long, because C dqlite would replay that log slowly.
//!
//! [staging]: ../../../docs/internals/glossary.md#staging
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use super::applier::Applier;
use super::ports::NodePorts;
use crate::node::replica::{Ports, Replica, StateMachine};
use crate::raft::{Index, Raft, Time};
use crate::store::StoreEvent;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

/// Longest time for which the removal of a staged transaction is postponed because followers or backups still
/// need its entries, in milliseconds.
const READERS_WAIT_MS: u64 = 60_000;
/// Longest time for which a stopping node waits for its final snapshot.
const LAST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks whether the log on disk contains a staged transaction, which prevents a downgrade.
#[derive(Default)]
pub(super) struct DowngradeWatch {
    /// Time since which the log on disk has contained the final entry of a staged transaction. `None` if it
    /// contains none.
    blocked_since: Option<Time>,
    /// Index of the newest such entry whose removal has been requested from the store.
    requested: Index,
    /// Whether a removal is postponed for readers of the log. The Raft thread must then call `review` again
    /// soon, even without an event.
    pub(super) is_waiting: bool,
}

impl DowngradeWatch {
    /// Alerts the operator if a downgrade has become impossible or possible again, and requests the removal
    /// of a staged transaction when that is due. Must be called after each event.
    ///
    /// Even with staging turned off, a node can get a staged transaction in three ways: from an earlier run
    /// with staging on, from a leader that staged it before it had heard of this setting, or from a
    /// transaction that is too large for a single entry, which C dqlite could not have committed at all.
    pub(super) fn review(&mut self, core: &Raft, ports: &NodePorts, now: Time) {
        let staged = core.last_staged_commit();
        self.is_waiting = false;
        if staged < ports.store.first_index() {
            if self.blocked_since.take().is_some() {
                ports.watcher.alert("C dqlite can start this directory again".into());
            }
            return;
        }
        let since = *self.blocked_since.get_or_insert_with(|| {
            let remedy = match core.avoids_staging() {
                true => "wait until this node says that it is gone",
                false => "start this node with staging off (--no-staging), and wait until it says so",
            };
            ports.watcher.alert(format!(
                "the log has a staged transaction, which C dqlite cannot read: before going back to it, \
                 {remedy}"
            ));
            now
        });
        if core.avoids_staging() && self.requested != staged && staged <= core.settled_index() {
            self.is_waiting = core.may_be_read(staged) && now.0 < since.0 + READERS_WAIT_MS;
            if !self.is_waiting {
                self.requested = staged;
                ports.store.remove_log_through(staged);
            }
        }
    }
}

/// Writes a snapshot while the node stops, if the log after the last snapshot contains a staged transaction
/// or is so long that C dqlite would start slowly. Gives up after `LAST_SNAPSHOT_TIMEOUT`.
///
/// The node has already disconnected from its cluster, so this delays no failover.
pub(super) async fn store_last_snapshot(
    replica: &Replica<Applier>,
    ports: &mut NodePorts,
    events: &mut UnboundedReceiver<StoreEvent>,
) {
    let core = replica.core();
    let status = core.status();
    let is_useful = core.is_log_long() || core.last_staged_commit() > status.snapshot_index;
    let possible = status.snapshot_index.next()..=status.persisted_index;
    let point = core.settled_point().filter(|point| possible.contains(&point.index));
    let Some(point) = point.filter(|_| is_useful && !replica.is_installing()) else { return };
    let wanted = core.last_staged_commit().clamp(*possible.start(), point.index);
    if core.snapshot_in_progress() < Some(wanted) {
        ports.store_snapshot(point, replica.machine().capture());
    }
    let ended = async {
        while let Some(event) = events.recv().await {
            match event {
                StoreEvent::SnapshotStored { index, .. } | StoreEvent::SnapshotFailed { index, .. }
                    if index >= wanted =>
                {
                    break;
                }
                StoreEvent::Failed { .. } => break,
                _ => {}
            }
        }
    };
    let _ = timeout(LAST_SNAPSHOT_TIMEOUT, ended).await;
}
