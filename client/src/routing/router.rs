//! Connects to the server that a call needs, and gives it up when it stays silent.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::followers::{FollowerSearch, Followers, unless_outrun};
use super::locator::{Locator, confirm_leader};
use super::search::ANSWER_TIMEOUT;
use crate::rules::outcome::{Told, told};
use crate::rules::retry::Retry;
use crate::rules::silence::Silence;
use crate::transport::{ServerConnection, Sight};
use crate::values::{CallError, Cause};
use crate::wire::outcome::{Outcome, Ticket};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Least time to ask for an outcome, by which a call may exceed its limit. Enough for a leader that works.
const OUTCOME_TIMEOUT_MIN: Duration = Duration::from_millis(200);

/// Servers of one client.
pub(crate) struct Router {
    pub(crate) locator: Arc<Locator>,
    pub(crate) followers: Followers,
}

/// Server of a connection, with the reason for which it was chosen.
pub(crate) struct Peer {
    pub(super) address: Arc<str>,
    /// Whether it reads its own copy. Otherwise it is taken for the leader.
    pub(super) is_follower: bool,
}

impl Peer {
    pub(crate) fn of(connection: &ServerConnection) -> Peer {
        Peer { address: connection.address.clone(), is_follower: connection.sight.max_staleness_ms.is_some() }
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.locator.stop_refreshing();
    }
}

impl Router {
    /// Connects to the leader, or with a maximum staleness to a node that can read this database.
    pub(super) async fn connect(
        &self,
        database: &str,
        max_staleness_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<ServerConnection, CallError> {
        let Router { locator, followers } = self;
        if let Some(max_staleness_ms) = max_staleness_ms {
            let search = FollowerSearch { followers, locator, database, max_staleness_ms, deadline };
            return Box::pin(search.run()).await;
        }
        let mut connection = locator.connect(deadline).await?;
        connection.sight = Sight::new(followers.horizon.clone(), None);
        Ok(connection)
    }

    /// Connects to a server that confirms that it leads. Requests without a database would not show that.
    pub(crate) async fn connect_to_leader(&self, deadline: Instant) -> Result<ServerConnection, CallError> {
        let mut connection = self.locator.connect(deadline).await?;
        let peer = Peer::of(&connection);
        let confirming = async { confirm_leader(&mut connection).await.map_err(CallError::before_execution) };
        self.supervise(&peer, deadline, confirming).await?;
        Ok(connection)
    }

    /// Sends a request that needs no database to the leader.
    pub(crate) async fn ask_leader(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, CallError> {
        let mut connection = self.connect_to_leader(deadline).await?;
        self.supervise(&Peer::of(&connection), deadline, connection.call(request)).await
    }

    /// Asks one leader after the other what has become of a statement, until one answers.
    pub(crate) async fn ask_outcome(&self, ticket: Ticket, deadline: Instant) -> Told {
        if ticket.first_id == 0 {
            return Ok(Outcome::NotCommitted);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let mut retry = Retry::new(remaining.max(OUTCOME_TIMEOUT_MIN));
        loop {
            if let Some(told) = told(self.ask_leader(&Request::Outcome(ticket), retry.deadline).await) {
                return told;
            }
            if !retry.pause().await {
                return Err("no leader could be asked within the time limit");
            }
        }
    }

    /// Waits for the response of a server. Returns an error at the deadline, and as soon as the server is
    /// given up. A server whose connection has ended is not chosen for the next one.
    pub(crate) async fn supervise<T>(
        &self,
        peer: &Peer,
        deadline: Instant,
        work: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut work = pin!(work);
        // A connection that waits for its responses itself has most of them at once, and needs no timers.
        if let Poll::Ready(outcome) = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
            return outcome.inspect_err(|error| self.note_failure(peer, error));
        }
        let silence = Silence::new(Instant::now(), deadline);
        let outcome = loop {
            if let Ok(outcome) = timeout_at(silence.wait_end(Instant::now()), &mut work).await {
                break outcome;
            }
            tokio::select! {
                biased;
                outcome = &mut work => break outcome,
                reason = Box::pin(timeout_at(deadline, self.why_to_leave(peer))) => match reason {
                    Ok(Some(text)) => break Err(CallError::lost(text)),
                    Ok(None) if Instant::now() < deadline => {}
                    _ => break Err(CallError::Lost(Cause::Timeout)),
                }
            }
        };
        outcome.inspect_err(|error| self.note_failure(peer, error))
    }

    /// Does the same as [`Router::supervise`] for a request that lets the server wait. That time does not
    /// count as silence.
    pub(crate) async fn supervise_after<T>(
        &self,
        wait: Duration,
        peer: &Peer,
        deadline: Instant,
        work: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut work = pin!(work);
        if !wait.is_zero() {
            if let Ok(outcome) = timeout_at(deadline.min(Instant::now() + wait), &mut work).await {
                return outcome.inspect_err(|error| self.note_failure(peer, error));
            }
        }
        self.supervise(peer, deadline, work).await
    }

    /// Returns the reason to give up a server that has not responded for long, if there is one.
    async fn why_to_leave(&self, peer: &Peer) -> Option<&'static str> {
        if peer.is_follower {
            let known = self.locator.servers().await;
            let other = self.followers.best_address(&self.locator, &known, |other| *other != *peer.address);
            let asking = timeout(ANSWER_TIMEOUT, self.locator.ask(&peer.address, &Request::Leader));
            let answer = unless_outrun(&self.locator, other.as_deref(), asking).await;
            return (!matches!(answer, Some(Ok(Ok(_))))).then_some("the server does not respond");
        }
        let is_replaced = self.locator.has_other_leader(&peer.address).await;
        is_replaced.then_some("the server does not respond, and the cluster has another leader")
    }

    fn note_failure(&self, peer: &Peer, error: &CallError) {
        match error {
            CallError::Refused(error) if !error.ends_connection() => {}
            CallError::Misuse(_) => {}
            _ if peer.is_follower => self.followers.note_failure(&peer.address),
            _ => self.locator.forget_leader(&peer.address),
        }
    }
}
