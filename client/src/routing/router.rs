//! Connects to the server that a call needs, and abandons that server if it stops responding.
//!
//! A leader that has crashed or is cut off from the network often closes no connection, so a request to it
//! would simply hang until the call's deadline. A short fixed timeout is no solution, because a legitimate
//! statement can run for a long time. So [`Router::supervise`] keeps waiting for the response, and meanwhile
//! checks from time to time whether the cluster has elected a different leader. If it has, the request fails
//! at once, and the caller can continue on the new leader. If the request is a read on a follower, a new
//! leader would say nothing about that follower's health. So the router instead checks that the follower
//! still responds on a second connection.
//!
//! If the abandoned request may have committed, [`Router::ask_outcome`] asks the new leader whether it did.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::followers::{FollowerReadState, FollowerSearch, unless_outrun};
use super::locator::{LeaderLocator, confirm_leader};
use super::search::ANSWER_TIMEOUT;
use crate::rules::outcome::{ReportedOutcome, reported_outcome};
use crate::rules::retry::Retry;
use crate::rules::silence::Silence;
use crate::transport::{FreshnessTracker, ServerConnection, deadline_after};
use crate::values::{Cause, RoundTripError};
use crate::wire::outcome::{OutcomeRequest, OutcomeResponse};
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Minimum time that the client spends on asking for the outcome of a statement, even if the call then
/// exceeds its timeout. This is enough for a healthy leader.
const OUTCOME_TIMEOUT_MIN: Duration = Duration::from_millis(200);

/// Chooses the servers for one client: the leader, or a node for follower reads.
pub(crate) struct Router {
    pub(crate) locator: Arc<LeaderLocator>,
    pub(crate) followers: FollowerReadState,
}

/// The server at the other end of a connection, and the role for which it was chosen.
pub(crate) struct ChosenServer {
    pub(super) address: Arc<str>,
    /// Whether the server was chosen for follower reads. Otherwise the client believes it to be the leader.
    pub(super) is_follower: bool,
}

impl ChosenServer {
    pub(crate) fn of(connection: &ServerConnection) -> ChosenServer {
        ChosenServer {
            address: connection.address.clone(),
            is_follower: connection.freshness.max_staleness_ms.is_some(),
        }
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.locator.stop_refreshing();
    }
}

impl Router {
    /// Connects to the leader or, if `max_staleness_ms` is set, to a node that can serve follower reads of
    /// this database.
    pub(super) async fn connect(
        &self,
        database: &str,
        max_staleness_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<ServerConnection, RoundTripError> {
        let Router { locator, followers } = self;
        if let Some(max_staleness_ms) = max_staleness_ms {
            let search = FollowerSearch { followers, locator, database, max_staleness_ms, deadline };
            return Box::pin(search.run()).await;
        }
        let mut connection = locator.connect(deadline).await?;
        connection.freshness = FreshnessTracker::new(followers.highest_seen.clone(), None);
        Ok(connection)
    }

    /// Connects to the leader, and has the server confirm that it leads. This is for requests that open no
    /// database, which a former leader would answer without an error.
    pub(crate) async fn connect_to_leader(
        &self,
        deadline: Instant,
    ) -> Result<ServerConnection, RoundTripError> {
        let mut connection = self.locator.connect(deadline).await?;
        let peer = ChosenServer::of(&connection);
        let confirming =
            async { confirm_leader(&mut connection).await.map_err(RoundTripError::before_execution) };
        self.supervise(&peer, deadline, confirming).await?;
        Ok(connection)
    }

    /// Sends a request that needs no database to the leader.
    pub(crate) async fn ask_leader(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, RoundTripError> {
        let mut connection = self.connect_to_leader(deadline).await?;
        self.supervise(&ChosenServer::of(&connection), deadline, connection.call(request)).await
    }

    /// Works like [`Router::ask_leader`], but `deadline` applies only to the connection. The wait for the
    /// response ends when `failure` returns its error.
    pub(crate) async fn ask_leader_until(
        &self,
        request: &Request,
        deadline: Instant,
        failure: impl Future<Output = RoundTripError>,
    ) -> Result<Response, RoundTripError> {
        let mut connection = self.connect_to_leader(deadline).await?;
        let leader = ChosenServer::of(&connection);
        let call = async {
            tokio::select! {
                biased;
                response = connection.call(request) => response,
                error = failure => Err(error),
            }
        };
        self.supervise(&leader, deadline_after(Duration::MAX), call).await
    }

    /// Asks the leader whether the statement that `ticket` identifies was committed. Retries with each new
    /// leader until one responds or the time is up.
    pub(crate) async fn ask_outcome(&self, ticket: OutcomeRequest, deadline: Instant) -> ReportedOutcome {
        if ticket.first_id == 0 {
            return Ok(OutcomeResponse::NotCommitted);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let mut retry = Retry::new(remaining.max(OUTCOME_TIMEOUT_MIN));
        loop {
            if let Some(told) =
                reported_outcome(self.ask_leader(&Request::Outcome(ticket), retry.deadline).await)
            {
                return told;
            }
            if !retry.pause().await {
                return Err("no leader could be asked within the time limit");
            }
        }
    }

    /// Waits for `work`, which exchanges a request and a response with `peer`.
    ///
    /// Fails at the deadline, or earlier if the server is unresponsive and the cluster has moved on without
    /// it. If the connection fails, the server is not chosen for the next connection.
    pub(crate) async fn supervise<T>(
        &self,
        peer: &ChosenServer,
        deadline: Instant,
        work: impl Future<Output = Result<T, RoundTripError>>,
    ) -> Result<T, RoundTripError> {
        let mut work = pin!(work);
        // Fast path: a `WaitingStream` blocks for its response, so the first poll usually completes and no
        // timer is needed.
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
                    Ok(Some(text)) => break Err(RoundTripError::lost(text)),
                    Ok(None) if Instant::now() < deadline => {}
                    _ => break Err(RoundTripError::Lost(Cause::Timeout)),
                }
            }
        };
        outcome.inspect_err(|error| self.note_failure(peer, error))
    }

    /// Works like [`Router::supervise`], for a request that the server may hold for `wait`. During that time
    /// the server does not count as unresponsive.
    pub(crate) async fn supervise_after<T>(
        &self,
        wait: Duration,
        peer: &ChosenServer,
        deadline: Instant,
        work: impl Future<Output = Result<T, RoundTripError>>,
    ) -> Result<T, RoundTripError> {
        let mut work = pin!(work);
        if !wait.is_zero()
            && let Ok(outcome) = timeout_at(deadline.min(Instant::now() + wait), &mut work).await
        {
            return outcome.inspect_err(|error| self.note_failure(peer, error));
        }
        self.supervise(peer, deadline, work).await
    }

    /// Checks on a server that has not responded for a while. Returns the reason for abandoning the server,
    /// or `None` to keep waiting.
    async fn why_to_leave(&self, peer: &ChosenServer) -> Option<&'static str> {
        if peer.is_follower {
            let known = self.locator.servers().await;
            let other = self.followers.best_address(&self.locator, &known, |other| *other != *peer.address);
            let asking = timeout(ANSWER_TIMEOUT, self.locator.ask(&peer.address, &Request::Leader));
            let answer = unless_outrun(&self.locator, other.as_deref(), asking).await;
            return (!matches!(answer, Some(Ok(Ok(_))))).then_some("the node does not respond");
        }
        let is_replaced = self.locator.has_other_leader(&peer.address).await;
        is_replaced.then_some("the node does not respond, and the cluster has another leader")
    }

    fn note_failure(&self, peer: &ChosenServer, error: &RoundTripError) {
        match error {
            RoundTripError::Refused(error) if !error.ends_connection() => {}
            RoundTripError::Misuse(_) => {}
            _ if peer.is_follower => self.followers.note_failure(&peer.address),
            _ => self.locator.forget_leader(&peer.address),
        }
    }
}
