//! Parts of a running node with which its tasks work.

use super::fault::Fence;
use super::membership::Membership;
use super::membership::identity::Identity;
use super::membership::probe::connect_within;
use super::raft_thread::orders::Orders;
use super::report::Records;
use super::session::log_reader::LogReader;
use crate::db::Resources;
use crate::net::caller::{CallError, Caller};
use crate::net::connect::Connect;
use std::sync::Arc;
use tokio::time::Instant;

/// Parts of a running node with which its tasks work.
#[derive(Clone)]
pub struct Shared {
    /// Databases and leadership.
    pub resources: Arc<Resources>,
    /// Id, configuration and leader of the cluster.
    pub membership: Arc<Membership>,
    /// Records for the tables about the node.
    pub records: Arc<Records>,
    /// Fence that records a fault.
    pub fence: Arc<Fence>,
    /// Orders to the Raft thread.
    pub orders: Orders,
    /// Access to committed log entries.
    pub log: LogReader,
    /// Way to connect to other servers.
    pub connect: Connect,
}

impl Shared {
    /// Returns a copy for a task with a limit of its own: see [`Connect::one_at_a_time`].
    pub fn for_task(&self) -> Shared {
        Shared { connect: self.connect.clone().one_at_a_time(), ..self.clone() }
    }

    /// Connects to a server as a client, unless it belongs to another cluster.
    pub async fn call(&self, address: &str, deadline: Instant) -> Result<Caller, CallError> {
        connect_within(self.membership.lineage(), &self.connect, address, deadline).await
    }

    /// Returns the identity that this node would send now.
    pub fn identity(&self) -> Identity {
        Identity::of(&self.membership, &self.records)
    }
}
