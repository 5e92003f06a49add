//! Steps of a start that concern the other servers: how a node finds its place among them, and whether its
//! directory belongs to them.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::NodeError;
use super::files::{Files, Identity};
use crate::client::{Role, Server};
use crate::member::founding::{self, Founding};
use crate::net::advertised::canonical;
use crate::node::{Observer, RawNode};

/// Other servers, as the application has named them.
#[derive(Clone)]
pub struct Others {
    /// Servers through which the node joins an existing cluster.
    pub join: Vec<String>,
    /// All servers of the cluster.
    pub cluster: Vec<String>,
    /// Time limit of the first start.
    pub timeout: Duration,
}

impl From<founding::Error> for NodeError {
    fn from(error: founding::Error) -> NodeError {
        match error {
            founding::Error::Timeout(text) => NodeError::Join(text),
            founding::Error::Node(error) => error.into(),
            founding::Error::System(text) => NodeError::Node(text),
            founding::Error::NoIdentity(_) | founding::Error::File(_) => {
                NodeError::Directory(error.to_string())
            }
        }
    }
}

impl Others {
    /// Returns all addresses but `own`. Fails if the settings contradict each other, or if the list has an
    /// address that can never answer, for which the start would wait in vain.
    pub fn addresses(&self, own: &str, has_connect_function: bool) -> Result<Vec<String>, NodeError> {
        if !self.join.is_empty() && !self.cluster.is_empty() {
            return Err(NodeError::Setting(
                "`cluster` and `join` exclude each other: `cluster` also joins a cluster that exists".into(),
            ));
        }
        for address in self.cluster.iter().filter(|_| !has_connect_function) {
            let wrong = |why| NodeError::Setting(format!("{address:?} in `cluster` is no address: {why}"));
            canonical(address).map_err(wrong)?;
        }
        Ok(self.join.iter().chain(&self.cluster).filter(|other| *other != own).cloned().collect())
    }

    /// Finds the place of a server that has the list of its cluster and is no member yet, and stores it.
    /// Returns the identity with which the node starts.
    pub fn find_place(
        &self,
        node: &mut RawNode,
        files: &Files,
        identity: Identity,
        voters: Option<u32>,
        is_cancelled: &AtomicBool,
    ) -> Result<Identity, NodeError> {
        if self.cluster.is_empty() || !(identity.is_new || identity.must_join) {
            return Ok(identity);
        }
        let founding = Founding {
            directory: files.directory(),
            listed: &self.cluster,
            voters,
            earlier_id: (!identity.is_new).then_some(identity.own.id),
            timeout: self.timeout,
            is_cancelled,
        };
        let place = founding.find_place(node)?;
        let own = Server { id: place.id, address: identity.own.address, role: Role::Voter };
        let identity = Identity { own, is_new: false, must_join: !place.is_member(), known: place.servers };
        files.write_place(&identity)?;
        Ok(identity)
    }

    /// Refuses the directory of a server that has founded a cluster alone at an earlier start, if it is told
    /// to be part of another one. A server that the others have left, or that a recovery has made the only
    /// one, keeps its usual settings.
    pub fn check_directory(
        &self,
        node: &RawNode,
        observer: &Observer,
        others: &[String],
    ) -> Result<(), NodeError> {
        if !observer.has_started_alone() || others.is_empty() {
            return Ok(());
        }
        let (other, setting) = match self.cluster.is_empty() {
            true => (others.first().cloned(), "join"),
            // Servers without a cluster will join this one.
            false => (founding::find_other_cluster(node, others)?, "cluster"),
        };
        other.map_or(Ok(()), |other| {
            Err(NodeError::Setting(format!(
                "this server has created a cluster of its own at an earlier start, and cannot join that of \
                 {other}. Its directory has the only copy of its data. To join, rename the directory and \
                 keep it, and start with a new one; to serve its data, start it without `{setting}`"
            )))
        })
    }
}
