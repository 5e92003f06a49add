//! Defines [`Server`], which describes one member of a cluster by its id, its address and its role.
//!
//! The client uses this type wherever it handles a list of members: in the responses of the cluster, in the
//! file that saves the list across restarts, and in the administrative methods of the public API.

use crate::wire::role::Role;

/// Member of a cluster, as listed in the cluster's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Id of the server, which is unique within the cluster.
    pub id: u64,
    /// Address at which clients and other servers reach the server.
    pub address: String,
    /// Role of the server, which says whether it replicates the data and whether it votes.
    pub role: Role,
}
