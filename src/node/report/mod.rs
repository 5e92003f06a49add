//! Collects what a node knows about itself, and presents it to operators as status tables, metrics and a
//! journal of events.
//!
//! An operator needs this information most when the cluster is in trouble, so reading it must not depend on a
//! leader, and must not wait for the thread that runs Raft. That thread therefore publishes a copy of its
//! state from time to time (a [`RaftView`]). All other facts are recorded in [`NodeRecords`] by the thread on
//! which they occur. The tables are computed from both whenever somebody reads them.
//!
//! A client can query the leader's tables with SQL. It can also fetch the tables of any server, even if there
//! is no leader, by sending that server a special request (see `wire/request.rs`).
//! `docs/reference/status.md` describes the columns.
//!
//! | module | job |
//! |---|---|
//! | `tables`, `metrics` | compute the status tables; derive Prometheus metrics from them |
//! | `view`, `watcher` | define and publish the copy of the Raft thread's state |
//! | `journal`, `events` | keep the recent events; describe Raft and disk events in words |
//! | `elections`, `explanation` | record votes; explain why there is no leader |
//! | `readiness` | decides whether the node is ready to serve |
//! | `full_disk` | decides whether the node's disk counts as full |
//! | `progress`, `backlog`, `metered` | show how far a start or a catch-up is; count its bytes |
//! | `endpoint` | answers HTTP health checks while the directory is being loaded |
//! | `sessions`, `slow` | list the client connections; report slow requests |
//! | `comparison`, `divergence` | compare the database checksums of the servers; repeat that periodically |
//! | `failure_domains` | detects that one failure domain holds the quorum |
//! | `damage`, `loss_alarm` | remember damaged files; warn that acknowledged writes may be lost |
//! | `backups` | remembers the age of each backup |
//! | `names` | converts database names to valid UTF-8 |

mod backlog;
mod backups;
pub mod comparison;
mod damage;
mod divergence;
mod elections;
mod endpoint;
mod events;
mod explanation;
pub mod failure_domains;
mod full_disk;
mod journal;
mod loss_alarm;
pub mod metered;
mod metrics;
mod names;
pub mod progress;
mod readiness;
mod sessions;
mod slow;
mod tables;
mod view;
mod watcher;

pub use damage::RepairState;
pub use divergence::compare_replicas;
pub use endpoint::HttpEndpoint;
pub use journal::Journal;
pub use loss_alarm::dropped_entries_warning;
pub use metrics::Monitor;
pub use sessions::{SessionEntry, Sessions};
pub use slow::SlowRequests;
pub use tables::{ReportSources, answer, tables};
pub use view::{PolledCluster, RaftView};
pub use watcher::Watcher;

use crate::config::HANDOVER_WAIT_MS;
use crate::memory_budget::MemoryPool;
use crate::net::stream::ShownCertificate;
use crate::net::tls::Tls;
use crate::node::housekeeping::Housekeeping;
use crate::raft::ServerId;
use backups::Backups;
use damage::DamageHistory;
use loss_alarm::LossAlarm;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Facts that the threads of a node record for its status tables.
#[derive(Default)]
pub struct NodeRecords {
    /// Recent events.
    pub journal: Journal,
    /// Alarm about committed entries that a leader did not have.
    pub loss_alarm: LossAlarm,
    /// Damaged files that were found in the data directory.
    pub damage: DamageHistory,
    /// Open client connections.
    pub sessions: Arc<Sessions>,
    /// Timer of the periodic checks, to which the threads report their activity.
    pub housekeeping: Housekeeping,
    /// Ages of the backups of each database.
    pub backups: Backups,
    /// TLS configuration of the node, if it uses TLS.
    pub tls: OnceLock<Arc<Tls>>,
    /// Description of a difference between the servers' databases, as long as that alarm lasts.
    pub(super) divergence: Mutex<Option<String>>,
    /// Failure domain that each server has last reported to this node.
    failure_domains: Mutex<HashMap<ServerId, u64>>,
    /// Meter of the phase of loading that runs outside the Raft thread, if there is one.
    meter: Mutex<Weak<progress::ByteMeter>>,
    view: Mutex<Arc<RaftView>>,
    polled_cluster: Mutex<Option<Arc<PolledCluster>>>,
    leaving_since: Mutex<Option<Instant>>,
    /// Time at which the latest snapshot from the leader began to arrive.
    snapshot_began_at: Mutex<Option<Instant>>,
    /// Time until which a snapshot from the leader that did not fit makes the disk count as full.
    snapshot_refused_until: Mutex<Option<Instant>>,
    /// Time at which log entries last did not fit on the disk.
    entries_refused_at: Mutex<Option<Instant>>,
}

impl NodeRecords {
    /// Registers the session of a client with this address and certificate. The session is listed until the
    /// result is dropped.
    pub fn begin_session(&self, address: &str, mut certificate: Option<ShownCertificate>) -> SessionEntry {
        if let (Some(tls), Some(certificate)) = (self.tls.get(), &mut certificate) {
            tls.omit_cluster_name(certificate);
        }
        self.sessions.begin(address.into(), certificate)
    }

    /// Records in the journal that a session is evicted because of its memory use. Call this before the
    /// session frees its memory, because the event states the amount.
    pub fn note_eviction(&self, activity: &sessions::SessionActivity) {
        if activity.account.get().is_some_and(|account| account.note_eviction()) {
            let kibibytes = (activity.memory(MemoryPool::Heap) + activity.memory(MemoryPool::Buffers)) >> 10;
            let database = slow::printable(&activity.state().database.unwrap_or_default());
            let client = activity.client();
            self.journal.warn(format!(
                "evicted {client} from {database:?}: it held {kibibytes} KiB of memory, which others needed"
            ));
        }
    }

    /// Records a damaged file that the running node has found, and alerts the operator. `is_replaced` says
    /// that the file has already been rewritten. Otherwise a snapshot will replace it.
    pub fn note_damage(&self, reason: String, is_replaced: bool) {
        let outcome = if is_replaced { "it was written again" } else { "a snapshot replaces it" };
        self.journal.alert(format!("a file of the data directory is damaged, and {outcome}: {reason}"));
        self.damage.note(reason, if is_replaced { RepairState::Replaced } else { RepairState::Waiting });
    }

    /// Records a damaged file that the running node has tried to rewrite, with the result of that attempt,
    /// and alerts the operator.
    pub fn note_rewritten(&self, reason: String, written: Result<(), String>) {
        let Err(error) = written else { return self.note_damage(reason, true) };
        self.journal
            .alert(format!("a file of the data directory is damaged: {reason}; cannot write {error}"));
        self.damage.note(reason, RepairState::Unwritten);
    }

    /// Returns the state that the Raft thread has last published.
    pub fn view(&self) -> Arc<RaftView> {
        self.view.lock().clone()
    }

    /// Returns the leader and the servers that this server has found by polling. Returns `None` unless this
    /// server is a spare.
    pub fn polled_cluster(&self) -> Option<Arc<PolledCluster>> {
        self.polled_cluster.lock().clone()
    }

    /// Stores the result of a spare's latest poll.
    pub fn set_polled_cluster(&self, polled_cluster: Option<PolledCluster>) {
        *self.polled_cluster.lock() = polled_cluster.map(Arc::new);
    }

    /// Records that this server is about to stop. The server then refuses health checks, so that it is not
    /// promoted.
    pub fn begin_leaving(&self) {
        *self.leaving_since.lock() = Some(Instant::now());
    }

    /// Whether this server is about to stop. The state expires after [`HANDOVER_WAIT_MS`], because the host
    /// application may keep the node running after a handover.
    pub fn is_leaving(&self) -> bool {
        let longest = Duration::from_millis(HANDOVER_WAIT_MS);
        self.leaving_since.lock().is_some_and(|since| since.elapsed() < longest)
    }

    /// Replaces the published state of the Raft thread.
    fn publish(&self, view: RaftView) {
        let indexes = (view.last_index, view.applied_index);
        let view = Arc::new(view);
        let before = std::mem::replace(&mut *self.view.lock(), view);
        if indexes != (before.last_index, before.applied_index) {
            self.housekeeping.note_activity();
        }
        // Free the old view only after the lock has been released.
        drop(before);
    }
}
