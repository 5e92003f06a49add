//! Bundles the handles that the background tasks of a running node need.
//!
//! A node runs several background tasks, for example to choose which servers are voters. They all need the
//! same few things: the databases, the current Raft configuration and leader, a queue to the Raft thread, and
//! a way to connect to other servers. [`NodeHandles`] holds these handles, is cheap to clone, and is passed
//! to each task when it is spawned.

use super::fault::FailStop;
use super::membership::Membership;
use super::membership::identity::NodeIdentity;
use super::membership::probe::connect_in_cluster;
use super::raft_thread::admin_requests::AdminRequests;
use super::report::NodeRecords;
use super::session::log_reader::LogReader;
use crate::db::Resources;
use crate::net::caller::{ServerCallError, ServerCaller};
use crate::net::connect::Connect;
use std::sync::Arc;
use tokio::time::Instant;

/// Handles to the parts of a running node, for its background tasks.
#[derive(Clone)]
pub struct NodeHandles {
    /// The databases, and whether this node is the leader.
    pub resources: Arc<Resources>,
    /// Cluster id, configuration and leader of the cluster.
    pub membership: Arc<Membership>,
    /// Data from which the node's status tables are computed, including its journal of events.
    pub records: Arc<NodeRecords>,
    /// Records a fault that halts the node.
    pub fence: Arc<FailStop>,
    /// Queue for asking the Raft thread to change the configuration or to transfer the leadership.
    pub orders: AdminRequests,
    /// Reads committed log entries through the Raft thread.
    pub log: LogReader,
    /// Method of connecting to other servers.
    pub connect: Connect,
}

impl NodeHandles {
    /// Returns a clone for a new task. The clone has its own limit of one running call per address of the
    /// host application's connect function: see [`Connect::one_at_a_time`].
    pub fn for_task(&self) -> NodeHandles {
        NodeHandles { connect: self.connect.clone().one_at_a_time(), ..self.clone() }
    }

    /// Opens a client connection to the server at `address`. Fails if that server has a different cluster id.
    pub async fn call(&self, address: &str, deadline: Instant) -> Result<ServerCaller, ServerCallError> {
        connect_in_cluster(self.membership.lineage(), &self.connect, address, deadline).await
    }

    /// Returns the description of itself that this node would currently send in response to IDENTIFY.
    pub fn identity(&self) -> NodeIdentity {
        NodeIdentity::of(&self.membership, &self.records)
    }
}
