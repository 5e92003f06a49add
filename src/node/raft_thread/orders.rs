//! Orders to the Raft thread: changes of the configuration and transfers of the leadership. It executes them
//! if this server is the leader.

use crate::config::ORDERS_MAX;
use crate::node::replica::OrderKind;
use crate::raft::Refusal;
use tokio::sync::{mpsc, oneshot};

/// Request to change the configuration or to transfer the leadership.
pub struct Order {
    /// Requested action.
    pub kind: OrderKind,
    /// Receives the result.
    pub done: oneshot::Sender<Result<(), Refusal>>,
}

/// Queue of orders to the Raft thread.
#[derive(Clone)]
pub struct Orders(mpsc::Sender<Order>);

/// Reason why an order has no effect, or an unknown one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// The Raft core has refused the order.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The node has stopped before the result was known.
    #[error("the node is stopping")]
    Stopping,
}

impl Orders {
    /// Creates the queue. Returns it with the receiver for the Raft thread.
    pub fn new() -> (Orders, mpsc::Receiver<Order>) {
        let (orders, receiver) = mpsc::channel(ORDERS_MAX);
        (Orders(orders), receiver)
    }

    /// Sends an order to the Raft thread and waits for its result.
    pub async fn execute(&self, kind: OrderKind) -> Result<(), OrderError> {
        let (done, outcome) = oneshot::channel();
        // The queue is closed only once the node has stopped; then the outcome reports it.
        let _ = self.0.send(Order { kind, done }).await;
        outcome.await.map_err(|_| OrderError::Stopping)?.map_err(OrderError::Refused)
    }
}
