//! Choice of the node for the follower reads of a client: the first address of the application if that node
//! can read its own copy, and otherwise another one, until the first one can again. This needs no leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::census::entries;
use super::locator::Locator;
use super::search::{ANSWER_TIMEOUT, listing_of};
use crate::cluster_id::compare;
use crate::cluster_id::guess::may_serve_reads;
use crate::config::SERVER_REFRESH_PERIOD_MS;
use crate::rules::certificate;
use crate::transport::{Horizon, ServerConnection, Sight};
use crate::values::{CallError, Cause, Server, SqlError};
use crate::wire::failure;
use crate::wire::request::Request;
use crate::wire::role::Role;

/// Time after which a client tries the first address again, and for which a node that has failed comes last.
const RETURN_AFTER: Duration = Duration::from_secs(5);
/// Time that this attempt may add to a call, for each of its two requests.
const RETURN_TIMEOUT: Duration = Duration::from_millis(300);
/// Time for which a client waits for a silent node before it asks another one, and again after its answer.
const HEAD_START: Duration = Duration::from_millis(200);
/// Time for the answer to LOCAL. A node waits for its leader for two seconds.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(4);

/// Nodes that serve the follower reads of a client. The leader may be one of them.
#[derive(Default)]
pub(crate) struct Followers {
    pub(crate) horizon: Arc<Horizon>,
    choice: Mutex<Choice>,
}

#[derive(Default)]
struct Choice {
    current: Option<Arc<str>>,
    /// Time at which the first address is tried again, while another node is the current one.
    return_at: Option<Instant>,
    /// Nodes that have failed lately, with the time, oldest first.
    failed: Vec<(String, Instant)>,
    /// Servers that the last node has listed, and when it was asked.
    listed: Vec<Server>,
    listed_at: Option<Instant>,
}

impl Choice {
    fn must_return(&self) -> bool {
        self.return_at.is_some_and(|at| at <= Instant::now())
    }
}

/// Search for a node that can read a database.
pub(super) struct FollowerSearch<'a> {
    pub(super) followers: &'a Followers,
    pub(super) locator: &'a Arc<Locator>,
    pub(super) database: &'a str,
    pub(super) max_staleness_ms: u64,
    pub(super) deadline: Instant,
}

impl Followers {
    /// Returns the node whose idle connections may be used; `None` if it is time to choose again.
    pub(super) fn current(&self) -> Option<Arc<str>> {
        let choice = self.choice.lock();
        if choice.must_return() { None } else { choice.current.clone() }
    }

    /// Notes that a node cannot answer, so that the next connection goes to another one.
    pub(super) fn note_failure(&self, address: &str) {
        let mut choice = self.choice.lock();
        choice.current.take_if(|current| **current == *address);
        choice.failed.retain(|(failed, at)| failed != address && at.elapsed() < RETURN_AFTER);
        choice.failed.push((address.to_owned(), Instant::now()));
    }

    /// Returns the best address that `is_eligible`.
    pub(super) fn best_address(
        &self,
        locator: &Locator,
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

    /// Asks for the list of servers if it is time, on a connection that is about to send a statement.
    pub(super) async fn refresh_servers(
        &self,
        locator: &Locator,
        connection: &mut ServerConnection,
    ) -> Result<(), CallError> {
        let period = Duration::from_millis(SERVER_REFRESH_PERIOD_MS);
        if self.choice.lock().listed_at.take_if(|at| at.elapsed() >= period).is_some() {
            let listing = Box::pin(listing_of(connection)).await.map_err(CallError::before_execution)?;
            let met = locator.meet(&connection.address, &listing);
            met.inspect_err(|_| _ = connection.give_up())?;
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
    /// Returns a connection to a node that has the database, fresh enough. The database is not open on it.
    pub(super) async fn run(self) -> Result<ServerConnection, CallError> {
        let locator = self.locator;
        let mut has_sought_leader = false;
        let mut failures = Vec::<(String, CallError)>::new();
        let first = locator.named.first();
        let mut returning = {
            let mut choice = self.followers.choice.lock();
            let is_due = choice.must_return() && choice.current.is_some();
            // Other calls keep their connections meanwhile.
            if is_due { choice.return_at.take().and(first.cloned()) } else { None }
        };
        while Instant::now() < self.deadline {
            let known = locator.servers().await;
            let is_hasty = returning.is_some();
            let is_untried = |address: &str| failures.iter().all(|(tried, _)| tried != address);
            let next = || self.followers.best_address(locator, &known, is_untried);
            let Some(address) = returning.take().or_else(next) else {
                // A spare may know its leader, but no list.
                if has_sought_leader || !failures.iter().any(|(_, error)| error.says(failure::NO_COPY)) {
                    break;
                }
                has_sought_leader = true;
                let _ = locator.connect(self.deadline.min(Instant::now() + ANSWER_TIMEOUT)).await;
                continue;
            };
            let is_other = |other: &str| is_untried(other) && other != address;
            let other = self.followers.best_address(locator, &known, is_other);
            match self.attempt(&address, other.as_deref(), &known, is_hasty).await {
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

    /// Tries one node. `other` is the one that would be tried next.
    async fn attempt(
        &self,
        address: &str,
        other: Option<&str>,
        known: &[Server],
        is_hasty: bool,
    ) -> Result<ServerConnection, CallError> {
        let limit = |usual: Duration| {
            // A silent node must leave time for the next one.
            let share = self.deadline.saturating_duration_since(Instant::now()) / 2;
            if is_hasty { RETURN_TIMEOUT } else { usual }.min(share)
        };
        let greeting = async {
            let mut connection = self.locator.dial(address).await?;
            listing_of(&mut connection).await.map(|listing| (connection, listing))
        };
        let greeted = unless_outrun(self.locator, other, timeout(limit(ANSWER_TIMEOUT), greeting)).await;
        let Some(Ok(greeted)) = greeted else { return Err(CallError::not_sent("no answer")) };
        let (mut connection, listing) = greeted?;
        let stranger = |problem: &str| CallError::not_sent(format!("it {problem}"));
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
        if listing.needs_census(cluster, if listed.is_empty() { known } else { &listed }) {
            // The client keeps to its first cluster, also for writes. So the other addresses get a say.
            self.locator
                .admit(address, &listing, self.deadline)
                .await
                .map_err(|problem| stranger(&problem))?;
        }
        self.locator.meet(address, &listing)?;
        self.followers.note_servers(listing.servers);
        connection.sight = Sight::new(self.followers.horizon.clone(), Some(self.max_staleness_ms));
        let unconfirmed = "it runs, but has not confirmed its copy in time; only any age needs no leader";
        let reading = timeout(limit(LOCAL_TIMEOUT), connection.read_locally(self.database)).await;
        reading.map_err(|_| CallError::not_sent(unconfirmed))??;
        Ok(connection)
    }
}

/// Waits for the answer of a node to a question that takes it no time. Returns `None` if it stays silent
/// although the node at the address `other` answers.
pub(super) async fn unless_outrun<T>(
    locator: &Locator,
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

/// Returns the error of a search in which no node could answer.
fn none_can_read(mut failures: Vec<(String, CallError)>) -> CallError {
    if let Some(place) = failures.iter().position(|(_, e)| e.says(failure::DATABASE_NOT_HERE)) {
        return failures.swap_remove(place).1;
    }
    let reasons = failures.iter().map(|(address, error)| match error {
        CallError::Refused(SqlError { message, .. }) => format!("{address}: {message}"),
        error => format!("{address}: {error}"),
    });
    let reasons: Vec<String> = reasons.collect();
    if let Some(text) = certificate::cause_among(&reasons) {
        return CallError::NotSent(Cause::Connection(text));
    }
    let text = format!("no node can read its own copy ({})", reasons.join("; "));
    match failures.iter().all(|(_, error)| matches!(error, CallError::Misuse(_))) {
        _ if failures.is_empty() => CallError::NotSent(Cause::Timeout),
        true => CallError::Misuse(text),
        false => CallError::NotSent(Cause::Connection(text)),
    }
}

/// Whether every other node would give the same answer.
fn is_final(error: &CallError) -> bool {
    let answers = [failure::NO_SUCH_DATABASE, failure::NOT_PERMITTED, failure::LEADER_TOO_OLD];
    answers.into_iter().any(|failure| error.says(failure))
}
