//! Lets the program that embeds a node watch the node's state: the current leader, the servers and their
//! roles, a nearly full disk, and a fault that has halted the node.
//!
//! An [`Observer`] waits until something changes, and then returns the current [`ObservedStatus`]. There is
//! deliberately no queue of events. The caller compares each status with the previous status that it saw. So
//! a slow caller never delays the node, builds up no backlog in memory, and never acts on an outdated event.
//! In return, the caller may miss a state that lasted only briefly.

use super::membership::MembershipView;
use super::progress::NotReady;
use super::report::NodeRecords;
use super::shared::NodeHandles;
use crate::raft::{ConfiguredServer, PeerIdentity};
use std::sync::Arc;
use tokio::sync::watch;

/// State of a node at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedStatus {
    /// Current leader, if this node knows one. The leader may be this node.
    pub leader: Option<PeerIdentity>,
    /// Servers of the configuration, with their roles.
    pub servers: Vec<ConfiguredServer>,
    /// Whether the disk has only its reserved space left, so that writes are refused.
    pub is_space_low: bool,
    /// Reason why the node has halted, or `None` while it works.
    pub fault: Option<String>,
}

/// Handle for watching the state of a running node. The handle does not keep the node running.
#[derive(Clone)]
pub struct Observer {
    cluster: watch::Receiver<MembershipView>,
    is_space_low: watch::Receiver<bool>,
    fault: watch::Receiver<Option<String>>,
    records: Arc<NodeRecords>,
}

impl Observer {
    /// Creates an observer of the node to which `shared` belongs.
    pub(super) fn new(shared: &NodeHandles) -> Observer {
        Observer {
            cluster: shared.membership.subscribe(),
            is_space_low: shared.resources.disk_space.subscribe(),
            fault: shared.fence.subscribe(),
            records: shared.records.clone(),
        }
    }

    /// Returns the current state, and marks it as seen for [`Observer::changed`]. After the node has stopped,
    /// returns its last state.
    pub fn status(&mut self) -> ObservedStatus {
        let MembershipView { configuration, leader, .. } = self.cluster.borrow_and_update().clone();
        ObservedStatus {
            leader,
            servers: configuration.servers,
            is_space_low: *self.is_space_low.borrow_and_update(),
            fault: self.fault.borrow_and_update().clone(),
        }
    }

    /// Returns why the node is not ready to serve, or `None` if it is ready. A change of this result does not
    /// wake [`Observer::changed`].
    pub fn why_not_ready(&self) -> Option<NotReady> {
        let fault = self.fault.borrow().clone();
        fault.map(NotReady::Other).or_else(|| self.records.why_not_ready())
    }

    /// Reports damage to a file that the caller keeps in the data directory, so that the node's status tables
    /// show it. `written` is the result of the caller's attempt to rewrite the file.
    pub fn note_rewritten(&self, reason: String, written: Result<(), impl ToString>) {
        self.records.note_rewritten(reason, written.map_err(|error| error.to_string()));
    }

    /// Whether, when the node started, its cluster had never had any server but this one.
    pub fn has_started_alone(&self) -> bool {
        self.cluster.borrow().has_started_alone
    }

    /// Waits for a change since the last call of [`Observer::status`]. Returns false if the node has stopped.
    /// This method is cancel safe, and works in any async runtime.
    pub async fn changed(&mut self) -> bool {
        let changed = tokio::select! {
            changed = self.cluster.changed() => changed,
            changed = self.is_space_low.changed() => changed,
            changed = self.fault.changed() => changed,
        };
        changed.is_ok()
    }
}
