//! Task that carries the questions of readers to the leader, on one connection for all databases. Without
//! readers it has no connection and no timer.

use crate::db::{FOLLOWER_READ_TIMEOUT, Question};
use crate::net::caller::CallError;
use crate::node::shared::Shared;
use crate::raft::Peer;
use crate::wire::failure::{self, Failure};
use crate::wire::reads::ReadRequest;
use crate::wire::request::Request;
use crate::wire::response::Response;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time for which readers wait for another leader when the last one does not answer. A transfer of the
/// leadership takes less, and should not drive them to other nodes.
const NEXT_LEADER_WAIT: Duration = Duration::from_millis(250);
/// Time without a question after which the connection to the leader is closed.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Task that asks the leader.
pub struct Asker {
    /// Parts of the node.
    pub shared: Shared,
}

impl Asker {
    /// Runs until the node stops.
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
                    // The pause also limits the connections to a leader that cannot answer.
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

    /// Asks a leader until no question is due for a while, or returns the reason why that is impossible.
    async fn ask(&self, leader: Option<&Peer>) -> Result<(), Failure> {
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
            CallError::Refused { code, message } if says(code, &message, failure::NO_COPY) => {
                failure::NO_COPY
            }
            CallError::Refused { code: failure::CODE_PARSE, .. } | CallError::Unexpected => {
                failure::LEADER_TOO_OLD
            }
            error => {
                tracing::debug!(%error, leader = %leader.address, "the leader has not answered for readers");
                failure::COPY_UNCONFIRMED
            }
        })
    }

    async fn converse(&self, leader: &Peer) -> Result<(), CallError> {
        let copy = &self.shared.resources.copy;
        let mut caller = self.shared.call(&leader.address, Instant::now() + FOLLOWER_READ_TIMEOUT).await?;
        let request = Request::Reads(ReadRequest::Index {
            asker: self.shared.membership.own_id().0,
            leader: leader.id.0,
        });
        let mut unanswered = VecDeque::<Question>::new();
        loop {
            let is_idle = unanswered.is_empty();
            let may_ask = copy.may_ask(unanswered.len());
            tokio::select! {
                biased;
                answer = caller.receive(), if !is_idle => {
                    let (Response::Index(answer), Some(question)) = (answer?, unanswered.pop_front()) else {
                        return Err(CallError::Unexpected);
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
