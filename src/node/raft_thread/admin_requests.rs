//! Lets other threads ask the Raft thread to change the cluster's configuration or to transfer the
//! leadership.
//!
//! Only the Raft thread may touch the Raft state, but these requests come from clients and from background
//! tasks such as automatic role assignment. [`AdminRequests::execute`] puts a request into a bounded queue,
//! and waits until the Raft thread reports the outcome. The Raft thread carries the request out if this
//! server is the leader, and refuses it otherwise.

use crate::config::RAFT_REQUESTS_MAX;
use crate::node::replica::AdminAction;
use crate::raft::RaftRefusal;
use tokio::sync::{mpsc, oneshot};

/// Request to change the configuration or to transfer the leadership.
pub struct AdminRequest {
    /// Requested action.
    pub kind: AdminAction,
    /// Receives the result.
    pub done: oneshot::Sender<Result<(), RaftRefusal>>,
}

/// Sending end of the queue of configuration changes and leadership transfers for the Raft thread.
#[derive(Clone)]
pub struct AdminRequests(mpsc::Sender<AdminRequest>);

/// Reason why a request has failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminRequestError {
    /// The Raft core has refused the request.
    #[error(transparent)]
    Refused(#[from] RaftRefusal),
    /// The node has stopped before the result was known.
    #[error("the node is stopping")]
    Stopping,
}

impl AdminRequests {
    /// Creates the queue. Returns its sending end, and the receiving end for the Raft thread.
    pub fn new() -> (AdminRequests, mpsc::Receiver<AdminRequest>) {
        let (orders, receiver) = mpsc::channel(RAFT_REQUESTS_MAX);
        (AdminRequests(orders), receiver)
    }

    /// Sends a request to the Raft thread and waits for its result.
    pub async fn execute(&self, kind: AdminAction) -> Result<(), AdminRequestError> {
        let (done, outcome) = oneshot::channel();
        // Sending fails only if the node has stopped. `done` is then dropped, so the next line reports the
        // error.
        let _ = self.0.send(AdminRequest { kind, done }).await;
        outcome.await.map_err(|_| AdminRequestError::Stopping)?.map_err(AdminRequestError::Refused)
    }
}
