//! Server of a cluster, as lists name it.

use crate::wire::role::Role;

/// Server of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Id of the server.
    pub id: u64,
    /// Address at which clients and other servers reach it.
    pub address: String,
    /// Role in the cluster.
    pub role: Role,
}
