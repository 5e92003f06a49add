//! Chooses the node that serves a client's follower reads.
//!
//! A follower read runs on a node's own copy of the database instead of on the leader, and the application
//! states how stale the result may be. The client prefers the first address in the application's
//! configuration, which is typically the nearest node. But that node may be down, may have no copy of the
//! data, or may be too far behind. The client then tries the other servers in turn, and stays with the first
//! one that can serve the read. Every five seconds it tries the preferred node again.
//!
//! The choice does not depend on finding the leader, so reads that accept any staleness continue while the
//! cluster has no leader. Before the client uses a node, it checks that the node belongs to the client's
//! cluster.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::cluster_choice::entries;
use super::locator::LeaderLocator;
use super::search::{ANSWER_TIMEOUT, listing_of};
use crate::cluster_id::compare;
use crate::cluster_id::guess::may_serve_reads;
use crate::config::SERVER_REFRESH_PERIOD_MS;
use crate::rules::certificate;
use crate::transport::{FreshnessTracker, HighestSeen, ServerConnection};
use crate::values::{Cause, RoundTripError, Server, SqlError};
use crate::wire::failure;
use crate::wire::request::Request;
use crate::wire::role::Role;

/// Time after which the client tries its preferred (first) address again. For the same time, a node that has
/// failed is tried last.
const RETURN_AFTER: Duration = Duration::from_secs(5);
/// Timeout for each of the two requests that try the preferred address again. It limits the delay that such
/// an attempt adds to a call.
const RETURN_TIMEOUT: Duration = Duration::from_millis(300);
/// Time that an unresponsive node gets before the client asks another node, and once more after that other
/// node has responded.
const HEAD_START: Duration = Duration::from_millis(200);
/// Timeout for the request LOCAL, which asks a node to serve reads from its own copy. The node may wait two
/// seconds for its leader before it responds.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(4);

/// State of a client's follower reads: the chosen node, which may be the leader, and the highest log index
/// that the client has seen.
#[derive(Default)]
pub(crate) struct FollowerReadState {
    pub(crate) highest_seen: Arc<HighestSeen>,
    choice: Mutex<Choice>,
}

#[derive(Default)]
struct Choice {
    current: Option<Arc<str>>,
    /// Time at which the preferred address is tried again. Set only while another node is the current one.
    return_at: Option<Instant>,
    /// Nodes that have failed recently, with the time of the failure, oldest first.
    failed: Vec<(String, Instant)>,
    /// List of servers from the node that was asked last. `listed_at` is the time of that request.
    listed: Vec<Server>,
    listed_at: Option<Instant>,
}

impl Choice {
    fn must_return(&self) -> bool {
        self.return_at.is_some_and(|at| at <= Instant::now())
    }
}

/// One search for a node that can serve follower reads of a database.
pub(super) struct FollowerSearch<'a> {
    pub(super) followers: &'a FollowerReadState,
    pub(super) locator: &'a Arc<LeaderLocator>,
    pub(super) database: &'a str,
    pub(super) max_staleness_ms: u64,
    pub(super) deadline: Instant,
}

impl FollowerReadState {
    /// Returns the address of the current node, whose idle connections may be reused. Returns `None` if a
    /// node must be chosen first.
    pub(super) fn current(&self) -> Option<Arc<str>> {
        let choice = self.choice.lock();
        if choice.must_return() { None } else { choice.current.clone() }
    }

    /// Records that a node has failed, so that the next connection goes to another node.
    pub(super) fn note_failure(&self, address: &str) {
        let mut choice = self.choice.lock();
        choice.current.take_if(|current| **current == *address);
        choice.failed.retain(|(failed, at)| failed != address && at.elapsed() < RETURN_AFTER);
        choice.failed.push((address.to_owned(), Instant::now()));
    }

    /// Returns the best address for which `is_eligible` is true. The order is: the current node, the
    /// addresses that the application has named, and the other voters and stand-bys. Nodes that have failed
    /// recently come last.
    pub(super) fn best_address(
        &self,
        locator: &LeaderLocator,
        known: &[Server],
        is_eligible: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let choice = self.choice.lock();
        let listed = choice.listed.iter().chain(known).filter(|server| server.role != Role::Spare);
        let named = locator.named.iter().map(String::as_str);
        let all = choice.current.as_deref().into_iter().chain(named).chain(listed.map(|s| &*s.address));
        let failed_at = |address: &&str| {
            let failed = choice.failed.iter().find(|(failed, _)| failed == address);
            let is_current = choice.current.as_deref() == Some(*address);
            failed.map(|(_, at)| *at).filter(|at| at.elapsed() < RETURN_AFTER && !is_current)
        };
        all.filter(|address| is_eligible(address)).min_by_key(failed_at).map(str::to_owned)
    }

    /// Refreshes the list of servers if it is old, using a connection that is about to send a statement.
    pub(super) async fn refresh_servers(
        &self,
        locator: &LeaderLocator,
        connection: &mut ServerConnection,
    ) -> Result<(), RoundTripError> {
        let period = Duration::from_millis(SERVER_REFRESH_PERIOD_MS);
        if self.choice.lock().listed_at.take_if(|at| at.elapsed() >= period).is_some() {
            let listing = Box::pin(listing_of(connection)).await.map_err(RoundTripError::before_execution)?;
            if let Err(error) = locator.adopt_cluster_ids(&connection.address, &listing) {
                connection.give_up();
                return Err(error);
            }
            self.note_servers(listing.servers);
        }
        Ok(())
    }

    fn note_servers(&self, servers: Vec<Server>) {
        let mut choice = self.choice.lock();
        choice.listed_at = Some(Instant::now());
        if !servers.is_empty() {
            choice.listed = servers;
        }
    }
}

impl FollowerSearch<'_> {
    /// Returns a connection to a node that has a fresh enough copy of the database. The caller must still
    /// open the database on that connection.
    pub(super) async fn run(self) -> Result<ServerConnection, RoundTripError> {
        let locator = self.locator;
        let mut has_sought_leader = false;
        let mut failures = Vec::<(String, RoundTripError)>::new();
        let first = locator.named.first();
        let mut returning = {
            let mut choice = self.followers.choice.lock();
            let is_due = choice.must_return() && choice.current.is_some();
            // Taking `return_at` lets other calls keep using the current node while this call tries the
            // preferred one.
            if is_due { choice.return_at.take().and(first.cloned()) } else { None }
        };
        while Instant::now() < self.deadline {
            let known = locator.servers().await;
            let is_returning = returning.is_some();
            let is_untried = |address: &str| failures.iter().all(|(tried, _)| tried != address);
            let next = || self.followers.best_address(locator, &known, is_untried);
            let Some(address) = returning.take().or_else(next) else {
                // All known addresses have failed. A spare may know its leader but no list of servers, so
                // search for the leader once to learn more addresses.
                if has_sought_leader || !failures.iter().any(|(_, error)| error.says(failure::NO_COPY)) {
                    break;
                }
                has_sought_leader = true;
                let _ = locator.connect(self.deadline.min(Instant::now() + ANSWER_TIMEOUT)).await;
                continue;
            };
            let is_other = |other: &str| is_untried(other) && other != address;
            let other = self.followers.best_address(locator, &known, is_other);
            match self.attempt(&address, other.as_deref(), &known, is_returning).await {
                Ok(connection) => {
                    let mut choice = self.followers.choice.lock();
                    let now = Instant::now();
                    let return_at = choice.return_at.filter(|at| *at > now).unwrap_or(now + RETURN_AFTER);
                    choice.return_at = (Some(&address) != first).then_some(return_at);
                    choice.current = Some(connection.address.clone());
                    return Ok(connection);
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => {
                    self.followers.note_failure(&address);
                    failures.push((address, error));
                }
            }
        }
        Err(none_can_read(failures))
    }

    /// Tries to use the node at `address`. `other` is the node that would be tried next. `is_returning`
    /// selects the short [`RETURN_TIMEOUT`].
    async fn attempt(
        &self,
        address: &str,
        other: Option<&str>,
        known: &[Server],
        is_returning: bool,
    ) -> Result<ServerConnection, RoundTripError> {
        let limit = |usual: Duration| {
            // Use at most half of the remaining time, so that an unresponsive node leaves time for the next
            // node.
            let share = self.deadline.saturating_duration_since(Instant::now()) / 2;
            if is_returning { RETURN_TIMEOUT } else { usual }.min(share)
        };
        let greeting = async {
            let mut connection = self.locator.dial(address).await?;
            listing_of(&mut connection).await.map(|listing| (connection, listing))
        };
        let greeted = unless_outrun(self.locator, other, timeout(limit(ANSWER_TIMEOUT), greeting)).await;
        let Some(Ok(greeted)) = greeted else { return Err(RoundTripError::not_sent("no answer")) };
        let (mut connection, listing) = greeted?;
        let stranger = |problem: &str| RoundTripError::not_sent(format!("it {problem}"));
        let cluster = self.locator.cluster();
        listing.check(cluster).map_err(|problem| stranger(&problem))?;
        let is_named = self.locator.named.iter().any(|named| named == address);
        let listed = self.followers.choice.lock().listed.clone();
        let is_known =
            |list: &[Server]| !list.is_empty() && may_serve_reads(entries(list), entries(&listing.servers));
        let seems_same = || is_named || is_known(known) || is_known(&listed);
        if !compare(cluster, listing.lineage.as_ref()).is_same_or(seems_same) {
            return Err(stranger("belongs to another cluster"));
        }
        if listing.needs_cluster_check(cluster, if listed.is_empty() { known } else { &listed }) {
            // The client stays with the first cluster that it uses, also for writes. So consult the other
            // addresses before accepting this node's cluster.
            self.locator
                .admit(address, &listing, self.deadline)
                .await
                .map_err(|problem| stranger(&problem))?;
        }
        self.locator.adopt_cluster_ids(address, &listing)?;
        self.followers.note_servers(listing.servers);
        connection.freshness =
            FreshnessTracker::new(self.followers.highest_seen.clone(), Some(self.max_staleness_ms));
        let unconfirmed = "it runs, but has not confirmed its copy in time; only any age needs no leader";
        let reading = timeout(limit(LOCAL_TIMEOUT), connection.read_locally(self.database)).await;
        reading.map_err(|_| RoundTripError::not_sent(unconfirmed))??;
        Ok(connection)
    }
}

/// Waits for `answer`, a node's response to a request that needs no work. Returns `None` if the node stays
/// silent although the node at `other` responds.
///
/// This detects a dead node long before a timeout would. If the network is slow for all nodes, `other` does
/// not respond either, and the wait continues.
pub(super) async fn unless_outrun<T>(
    locator: &LeaderLocator,
    other: Option<&str>,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let outrunning = async {
        let other = other?;
        sleep(HEAD_START).await;
        locator.ask(other, &Request::Leader).await.ok()?;
        sleep(HEAD_START).await;
        Some(())
    };
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        Some(()) = outrunning => None,
    }
}

/// Builds the error for a search in which no node could serve the read.
fn none_can_read(mut failures: Vec<(String, RoundTripError)>) -> RoundTripError {
    if let Some(place) = failures.iter().position(|(_, e)| e.says(failure::DATABASE_NOT_HERE)) {
        return failures.swap_remove(place).1;
    }
    let reasons = failures.iter().map(|(address, error)| match error {
        RoundTripError::Refused(SqlError { message, .. }) => format!("{address}: {message}"),
        error => format!("{address}: {error}"),
    });
    let reasons: Vec<String> = reasons.collect();
    if let Some(text) = certificate::cause_among(&reasons) {
        return RoundTripError::NotSent(Cause::Connection(text));
    }
    let text = format!("no node can read its own copy ({})", reasons.join("; "));
    match failures.iter().all(|(_, error)| matches!(error, RoundTripError::Misuse(_))) {
        _ if failures.is_empty() => RoundTripError::NotSent(Cause::Timeout),
        true => RoundTripError::Misuse(text),
        false => RoundTripError::NotSent(Cause::Connection(text)),
    }
}

/// Whether every other node would return the same error, so that trying them is useless.
fn is_final(error: &RoundTripError) -> bool {
    let answers = [failure::NO_SUCH_DATABASE, failure::NOT_PERMITTED, failure::LEADER_TOO_OLD];
    answers.into_iter().any(|failure| error.says(failure))
}
