//! Sends ReadIndex requests to the leader on behalf of the queries that this node answers locally.
//!
//! Before a follower answers a query from its own copy of a database, it must learn how far the leader has
//! applied the log. Otherwise the query could miss committed writes. [`LocalCopy`](crate::db::LocalCopy)
//! decides when such a request is due, and wakes the waiting queries when the copy has caught up. The
//! background task in this module does the network part: it sends each request, and passes the response back
//! to `LocalCopy`.
//!
//! One connection to the leader serves all queries of all databases. The task closes the connection after
//! `IDLE_TIME` without a request, so a node without such queries has neither a connection nor a timer for
//! them.

use crate::db::{FOLLOWER_READ_TIMEOUT, ReadIndexRequest};
use crate::net::caller::ServerCallError;
use crate::node::shared::NodeHandles;
use crate::raft::PeerIdentity;
use crate::wire::failure::{self, Failure};
use crate::wire::reads::ReadRequest;
use crate::wire::request::Request;
use crate::wire::response::Response;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time for which queries wait for a new leader when the last known leader does not respond. A leadership
/// transfer takes less time than this, and should not make clients switch to other nodes.
const NEXT_LEADER_WAIT: Duration = Duration::from_millis(250);
/// Time without a request after which the connection to the leader is closed.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Background task that sends the ReadIndex requests of this node to the leader.
pub struct ReadIndexTask {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
}

impl ReadIndexTask {
    /// Sends each request when it is due, and starts over whenever the leader changes. Runs until the node
    /// stops.
    pub async fn run(self) {
        let copy = &self.shared.resources.copy;
        let mut view = self.shared.membership.subscribe();
        loop {
            copy.due().await;
            if let Some(recovered) = copy.recovered() {
                self.shared.log.announce(recovered).await;
            }
            let leader = self.shared.membership.known_leader();
            let asking = async {
                let asked = self.ask(leader.as_ref()).await;
                if let Err(why) = asked {
                    if why != failure::COPY_UNCONFIRMED {
                        copy.refuse(why);
                    }
                    // This pause also limits the rate of new connections to a leader that cannot respond.
                    sleep(NEXT_LEADER_WAIT).await;
                    copy.refuse(why);
                }
            };
            tokio::select! {
                () = asking => {}
                _ = async { view.wait_for(|view| view.leader != leader).await.is_ok() } => copy.ask_again(),
            }
        }
    }

    /// Sends requests to `leader` until none has been due for `IDLE_TIME`. If this node is the leader itself,
    /// answers one request locally instead. An error is the failure that the waiting queries should get.
    async fn ask(&self, leader: Option<&PeerIdentity>) -> Result<(), Failure> {
        let leader = leader.ok_or(failure::COPY_UNCONFIRMED)?;
        if leader.id == self.shared.membership.own_id() {
            let question = self.shared.resources.copy.ask();
            let answer = timeout(FOLLOWER_READ_TIMEOUT, self.shared.resources.read_index())
                .await
                .ok()
                .and_then(Result::ok);
            self.shared.resources.copy.answered(question, answer.ok_or(failure::COPY_UNCONFIRMED)?);
            return Ok(());
        }
        let says = |code: u64, text: &str, known: Failure| code == known.code && text == known.text;
        self.converse(leader).await.map_err(|error| match error {
            ServerCallError::Refused { code, message } if says(code, &message, failure::NO_COPY) => {
                failure::NO_COPY
            }
            ServerCallError::Refused { code: failure::CODE_PARSE, .. } | ServerCallError::Unexpected => {
                failure::LEADER_TOO_OLD
            }
            error => {
                tracing::debug!(%error, leader = %leader.address, "the leader has not answered for readers");
                failure::COPY_UNCONFIRMED
            }
        })
    }

    /// Exchanges requests and responses with a remote leader on one connection. Requests are pipelined, and
    /// the responses arrive in the same order.
    async fn converse(&self, leader: &PeerIdentity) -> Result<(), ServerCallError> {
        let copy = &self.shared.resources.copy;
        let mut caller = self.shared.call(&leader.address, Instant::now() + FOLLOWER_READ_TIMEOUT).await?;
        let request = Request::Reads(ReadRequest::Index {
            asker: self.shared.membership.own_id().0,
            leader: leader.id.0,
        });
        let mut unanswered = VecDeque::<ReadIndexRequest>::new();
        loop {
            let is_idle = unanswered.is_empty();
            let may_ask = copy.may_ask(unanswered.len());
            tokio::select! {
                biased;
                answer = caller.receive(), if !is_idle => {
                    let (Response::Index(answer), Some(question)) = (answer?, unanswered.pop_front()) else {
                        return Err(ServerCallError::Unexpected);
                    };
                    caller.set_deadline(Instant::now() + FOLLOWER_READ_TIMEOUT);
                    if copy.answered(question, answer) {
                        self.shared.log.announce(answer.position).await;
                    }
                }
                () = copy.due(), if may_ask => {
                    if is_idle {
                        caller.set_deadline(Instant::now() + FOLLOWER_READ_TIMEOUT);
                    }
                    unanswered.push_back(copy.ask());
                    caller.send(&request).await?;
                }
                () = sleep(IDLE_TIME), if is_idle => return Ok(()),
            }
        }
    }
}
