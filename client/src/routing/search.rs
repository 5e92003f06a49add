//! Finds the current leader of a cluster by asking its servers.
//!
//! A client needs the leader when it starts and after each failover. It has only a list of addresses, some of
//! which may be dead, and the servers that do respond may have outdated information. An address may even lead
//! to a different cluster. The search must find the right leader without waiting long for dead servers.
//!
//! # Algorithm
//!
//! The search asks all known addresses, up to ten at a time, for their leader, their list of servers and
//! their [cluster id] (the random number that identifies a cluster). A leader that a server names is asked as
//! well. A server is accepted as the leader only if both of these conditions hold:
//!
//! * The server names itself, because the word of any other server may be outdated.
//! * The server belongs to the right cluster. A client that already knows its cluster id ignores servers of
//!   other clusters. A new client checks how many of its known addresses belong to each cluster, and picks
//!   the cluster with the highest count ([`super::cluster_choice`]).
//!
//! A server that does not respond may be a crashed leader, which the other servers are about to replace. So
//! while some server is silent and no leader is found, the search keeps polling the servers that have
//! responded.
//!
//! The first leader that responds may belong to the wrong cluster, while the servers of the right cluster are
//! merely slower. So after finding a leader, the search normally gives the silent servers a short time to
//! respond. The search does not wait again for a server that has already been silent for that long during an
//! election.
//!
//! # Example
//!
//! The client knows the voters S1, S2 and S3. The leader S1 has just lost power.
//!
//! 1. At 0 ms, the search asks all three servers. S2 and S3 respond and name S1, but S1 is silent.
//! 2. The search asks S2 and S3 again every 25 ms, instead of waiting 1500 ms for the request to S1 to time
//!    out.
//! 3. At 400 ms, S2 wins the election, and its next response names S2 itself.
//! 4. The search would now wait 50 ms for S1. But it has already waited 400 ms during the election, so it
//!    returns the connection to S2 at once.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};

use super::cluster_choice::{Electorate, LeaderVerdict, MemberListing, ServerClaim, clusters, server_in};
use super::stall_aware_clock::{StallAwareClock, timeout_excluding_stalls};
use crate::cluster_id::ClusterId;
use crate::config::LEADER_ANSWER_TIMEOUT_MS;
use crate::rules::certificate;
use crate::transport::{Dialer, ServerConnection, rows_in};
use crate::values::{Cause, RoundTripError, Row, RowBatch, Server};
use crate::wire::request::{Request, STATUS_FORMAT, STATUS_TABLES};
use crate::wire::response::{Response, ServerEntry};
use crate::wire::role::Role;

/// Maximum number of servers that a search asks at the same time.
const ASKED_SERVERS_MAX: usize = 10;

/// Timeout for one response from a server.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(LEADER_ANSWER_TIMEOUT_MS);
/// Grace period for silent servers that the leader lists, and for all silent servers once a majority has
/// confirmed the leader. Such servers are more likely down than part of another cluster, and this wait adds
/// to the time of a failover.
const MEMBER_MAX_WAIT: Duration = Duration::from_millis(50);
/// Grace period for silent servers that the leader does not list. They may be the client's real cluster, or
/// they may be gone.
const STRANGER_MAX_WAIT: Duration = Duration::from_millis(500);
/// Interval at which a server is asked whether it has a new leader. This interval adds to the time of a
/// failover.
const ASK_AGAIN_PERIOD: Duration = Duration::from_millis(25);
/// Maximum number of servers that one search asks. A limit is needed because a server may name any number of
/// other servers.
const SEARCHED_MAX: usize = 256;

/// Server that has responded to a search. The one that [`Search::run`] returns is the leader.
pub(crate) struct RespondingServer {
    /// Open connection to the server.
    pub(crate) connection: ServerConnection,
    /// The server's list of servers and its cluster ids.
    pub(crate) listing: MemberListing,
}

type SearchReply = Result<(ServerClaim, RespondingServer), String>;

/// State of one search for the leader.
#[derive(Default)]
pub(crate) struct Search {
    electorate: Electorate,
    /// All addresses that have been asked or are queued in `waiting`.
    seen: Vec<String>,
    waiting: VecDeque<String>,
    /// Addresses that have neither responded nor failed yet.
    pending: Vec<String>,
    answers: JoinSet<(String, SearchReply)>,
    claims: Vec<ServerClaim>,
    /// Servers that name themselves as the leader.
    leaders: Vec<RespondingServer>,
    /// Connections to the other servers that have responded, each with the leader that the server names.
    followers: Vec<(ServerConnection, Option<String>)>,
    /// Tasks that poll the servers from `followers`. A task completes with a new response when its server
    /// names a different leader.
    changes: JoinSet<Option<(String, SearchReply)>>,
    /// Whether a task in `changes` has delivered a new response.
    has_changed: bool,
    /// A message for each server that has failed, or belongs to a different cluster.
    problems: Vec<String>,
    /// Number of servers that have reported the id of a different cluster.
    strangers: usize,
}

impl Search {
    /// Prepares a search among the addresses that the application has `named` and the `servers` of the latest
    /// list. `is_followed` says that this list came from a leader, and not from a store.
    pub(crate) fn among(
        named: &[String],
        mut servers: Vec<Server>,
        is_followed: bool,
        cluster: Option<ClusterId>,
    ) -> Search {
        let followed = if is_followed { servers.clone() } else { Vec::new() };
        servers.sort_by_key(|server| server.role as u8);
        let addresses = |is_wanted: fn(&&Server) -> bool| {
            let learned = servers.iter().filter(is_wanted).map(|server| server.address.clone());
            distinct(learned.chain(named.iter().cloned()))
        };
        let all = addresses(|server| server.role != Role::Spare);
        let electorate = Electorate { named: named.to_vec(), all, followed, cluster };
        let mut search = Search { electorate, ..Search::default() };
        for address in addresses(|_| true) {
            search.add(address);
        }
        search
    }

    /// Runs the search, and returns a connection to the leader.
    ///
    /// Once a leader is known, silent servers get at most half of the time that remains until `deadline`. But
    /// they get their full grace period if the client's previous search met two clusters, which
    /// `is_contested` records. Otherwise the last attempt of a call, which has little time left, would choose
    /// whichever cluster responds faster.
    pub(crate) async fn run(
        mut self,
        dialer: &Dialer,
        mut deadline: Instant,
        is_contested: &AtomicBool,
    ) -> Result<RespondingServer, RoundTripError> {
        if is_contested.load(Ordering::Relaxed) {
            deadline += 2 * STRANGER_MAX_WAIT;
        }
        self.gather(dialer, deadline).await;
        is_contested.store(clusters(&self.claims).len() > 1, Ordering::Relaxed);
        self.conclude()
    }

    /// Checks that the server at `address`, which has sent `listing`, belongs to the cluster that the
    /// client's servers choose. This needs no leader, and precedes reading from a follower.
    ///
    /// Silent servers get half of the time until `deadline`, or their full grace period as in
    /// [`Search::run`]. The error text is meant to follow the address in a sentence.
    pub(crate) async fn admit(
        mut self,
        address: &str,
        listing: &MemberListing,
        dialer: &Dialer,
        deadline: Instant,
        is_contested: &AtomicBool,
    ) -> Result<(), String> {
        if self.seen.iter().all(|other| other == address) {
            return Ok(());
        }
        let now = Instant::now();
        let max_wait = match is_contested.load(Ordering::Relaxed) {
            true => STRANGER_MAX_WAIT,
            false => STRANGER_MAX_WAIT.min(deadline.saturating_duration_since(now) / 2),
        };
        timeout_excluding_stalls(max_wait, self.gather(dialer, now + 2 * max_wait)).await;
        let MemberListing { servers, lineage, .. } = listing.clone();
        let server = ServerClaim { address: address.into(), leader: None, servers, lineage };
        if self.claims.iter().all(|claim| claim.address != address) {
            self.claims.push(server.clone());
        }
        let clusters = clusters(&self.claims);
        is_contested.store(clusters.len() > 1, Ordering::Relaxed);
        match self.electorate.rival_of(&clusters, &server) {
            Some(rival) => Err(format!("belongs to another cluster than other nodes: {}", rival.describe())),
            None => Ok(()),
        }
    }

    /// Asks the servers and records their responses, until further responses are not worth waiting for.
    ///
    /// The waits for silent servers do not count time for which this process was suspended
    /// ([`super::stall_aware_clock`]). A throttled client may therefore reach the deadline of its call. That
    /// is safer than choosing a cluster without having listened to the other servers.
    async fn gather(&mut self, dialer: &Dialer, deadline: Instant) {
        let mut led_since = None;
        let mut clock = StallAwareClock::start();
        let mut asked_at = clock.now();
        loop {
            let max_wait = self.max_wait();
            while self.answers.len() < ASKED_SERVERS_MAX && max_wait != Some(Duration::ZERO) {
                let Some(address) = self.waiting.pop_front() else { break };
                let dialer = dialer.clone();
                asked_at = clock.now();
                self.answers.spawn(async move { (address.clone(), ask(&dialer, &address).await) });
            }
            let next = match max_wait {
                Some(Duration::ZERO) => None,
                Some(max_wait) => {
                    // If the leader was elected during this search, count the grace period from the last
                    // request. Servers that were silent throughout the election have already had their time.
                    let since =
                        *led_since.get_or_insert(if self.has_changed { asked_at } else { clock.now() });
                    let end = since + max_wait.min(deadline.saturating_duration_since(since) / 2);
                    clock.wait(Some(end), self.answers.join_next()).await.flatten()
                }
                None => clock.wait(None, self.next_answer(dialer)).await.flatten(),
            };
            match next {
                Some(Ok((address, answer))) => self.note(&address, answer),
                Some(Err(error)) => self.problems.push(format!("the connect function failed: {error}")),
                None => return,
            }
        }
    }

    /// Waits for a server's first response, or for a new response from a server that has changed its leader.
    /// Returns `None` when every server has responded or failed once.
    async fn next_answer(&mut self, dialer: &Dialer) -> Option<Result<(String, SearchReply), JoinError>> {
        loop {
            tokio::select! {
                biased;
                answer = self.answers.join_next() => return answer,
                Some(change) = self.changes.join_next() => {
                    if let Some(change) = change.transpose() {
                        self.has_changed = true;
                        return Some(change);
                    }
                }
                () = sleep(ASK_AGAIN_PERIOD), if !self.followers.is_empty() => {
                    for (connection, leader) in self.followers.drain(..) {
                        self.changes.spawn(ask_until_changed(dialer.clone(), connection, leader));
                    }
                }
            }
        }
    }

    fn add(&mut self, address: String) {
        if self.seen.len() < SEARCHED_MAX && !self.seen.contains(&address) {
            self.seen.push(address.clone());
            self.pending.push(address.clone());
            self.waiting.push_back(address);
        }
    }

    fn note(&mut self, address: &str, answer: SearchReply) {
        self.pending.retain(|pending| pending != address);
        // A server's new response replaces its earlier one.
        self.claims.retain(|claim| claim.address != address);
        let checked =
            answer.as_ref().map_or(Ok(()), |(_, found)| found.listing.check(self.electorate.cluster));
        match (answer, checked) {
            (_, Err(problem)) => {
                self.strangers += 1;
                self.problems.push(format!("{address} {problem}"));
            }
            (Ok((claim, found)), Ok(())) => {
                match &claim.leader {
                    Some(_) if claim.leads() => {
                        for address in possible_recovery_sources(&claim) {
                            self.add(address.clone());
                        }
                    }
                    Some(leader) => self.add(leader.clone()),
                    None => {}
                }
                match claim.leads() {
                    true => self.leaders.push(found),
                    false => self.followers.push((found.connection, claim.leader.clone())),
                }
                self.claims.push(claim);
            }
            (Err(problem), Ok(())) => self.problems.push(format!("{address}: {problem}")),
        }
        // Widen the search to all listed servers if the responses lead to no leader, or reveal several
        // clusters. Stand-bys and spares name no leader, and the leader that a follower names may be gone.
        let is_lost = self.pending.is_empty() || self.claims.iter().all(|claim| claim.leader.is_none());
        if is_lost && self.leaders.is_empty() || clusters(&self.claims).len() > 1 {
            let mut listed: Vec<&Server> = self.claims.iter().flat_map(|claim| &claim.servers).collect();
            listed.sort_by_key(|server| server.role as u8);
            let listed: Vec<String> = listed.into_iter().map(|server| server.address.clone()).collect();
            for address in listed {
                self.add(address);
            }
        }
    }

    /// Returns how long it is worth waiting for the outstanding responses, or `None` if the search needs all
    /// of them.
    fn max_wait(&self) -> Option<Duration> {
        let clusters = clusters(&self.claims);
        let leader = match self.electorate.verdict(&clusters) {
            LeaderVerdict::Leader(leader) => leader,
            LeaderVerdict::Tie { .. } => return Some(STRANGER_MAX_WAIT),
            LeaderVerdict::NoLeader(_) => return None,
        };
        let mut deciding = self.pending.iter().filter(|address| self.electorate.all.contains(address));
        let may_tell_id = |address: &String| {
            leader.lineage.is_some() && self.electorate.all.contains(address)
                || possible_recovery_sources(leader).any(|source| source == address)
        };
        Some(if self.electorate.confirms(&clusters, leader) {
            if self.pending.iter().any(may_tell_id) { MEMBER_MAX_WAIT } else { Duration::ZERO }
        } else if clusters.len() == 1 && deciding.all(|address| leader.lists(address)) {
            MEMBER_MAX_WAIT
        } else {
            STRANGER_MAX_WAIT
        })
    }

    fn conclude(mut self) -> Result<RespondingServer, RoundTripError> {
        let cause = match self.electorate.verdict(&clusters(&self.claims)) {
            LeaderVerdict::Leader(ServerClaim { address, .. }) => {
                let found = self.leaders.into_iter().find(|leader| *leader.connection.address == **address);
                return Ok(found.expect("the connection to each leader is kept"));
            }
            LeaderVerdict::Tie { text, is_permanent: true } => Cause::TwoClusters(text),
            LeaderVerdict::Tie { text, .. } => Cause::NoLeader(Cause::TwoClusters(text).to_string()),
            // While one server is silent, the cluster of the client may return.
            LeaderVerdict::NoLeader(_) if self.strangers == self.seen.len().max(1) => {
                Cause::OtherCluster(self.problems.join("; "))
            }
            LeaderVerdict::NoLeader(other) => {
                self.problems.splice(..0, other);
                for claim in self.claims.iter().filter(|claim| claim.leader.is_none()) {
                    let alone = if claim.servers.is_empty() { " and no other node" } else { "" };
                    self.problems.push(format!("{} knows no leader{alone}", claim.address));
                }
                // Servers that answer and know no leader show that there is none to refuse the client.
                let is_leaderless =
                    !self.claims.is_empty() && self.claims.iter().all(|claim| claim.leader.is_none());
                let refusal = certificate::cause_among(&self.problems).filter(|_| !is_leaderless);
                Cause::NoLeader(refusal.unwrap_or_else(|| self.problems.join("; ")))
            }
        };
        Err(RoundTripError::NotSent(cause))
    }
}

/// Returns the addresses of the leader's voters and stand-bys, from any of which the cluster may have been
/// recovered without this leader. Returns none if the leader has no cluster id, because only ids reveal a
/// recovery.
///
/// The search asks these servers too, even after it has found the leader. After a loss of the quorum, an
/// operator may have rebuilt the cluster from one of them, and the leader that was left out cannot know that.
fn possible_recovery_sources(leader: &ServerClaim) -> impl Iterator<Item = &String> {
    let servers = if leader.lineage.is_some() { &leader.servers[..] } else { &[] };
    servers.iter().filter(|server| server.role != Role::Spare).map(|server| &server.address)
}

/// Removes duplicate addresses, and keeps the order.
pub(crate) fn distinct(addresses: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut distinct = Vec::new();
    for address in addresses {
        if !distinct.contains(&address) {
            distinct.push(address);
        }
    }
    distinct
}

/// Polls a server until it names a leader other than `leader`, and returns its complete new response. Returns
/// `None` if the connection fails.
async fn ask_until_changed(
    dialer: Dialer,
    mut connection: ServerConnection,
    leader: Option<String>,
) -> Option<(String, SearchReply)> {
    loop {
        let named = connection.call(&Request::Leader).await.and_then(leader_in).ok()?;
        if named.is_some_and(|named| Some(named.address) != leader) {
            return Some((connection.address.to_string(), ask(&dialer, &connection.address).await));
        }
        sleep(ASK_AGAIN_PERIOD).await;
    }
}

/// Connects to a server, and asks it for its leader, its list of servers and its cluster ids.
async fn ask(dialer: &Dialer, address: &str) -> SearchReply {
    let asking = async {
        let mut connection =
            ServerConnection::dial(dialer, address.into()).await.map_err(|e| e.to_string())?;
        let leader = connection.call_both(&Request::Leader, &Request::Members).await.and_then(leader_in);
        Ok::<_, String>((connection, leader.map_err(|error| error.to_string())?))
    };
    let (mut connection, leader) =
        timeout_excluding_stalls(ANSWER_TIMEOUT, asking).await.ok_or("no answer")??;
    let listing = async {
        let mut listing = match connection.response().await.and_then(listing) {
            Err(RoundTripError::Refused(_)) => MemberListing::default(),
            listing => listing?,
        };
        let is_informed =
            listing.servers.iter().any(|own| own.address == address && own.role == Role::Standby);
        if leader.is_some() || is_informed {
            return Ok(listing);
        }
        // The leader replicates nothing to a spare, so a spare's configuration may be outdated. Its table
        // `dqlite_servers` has the list that the spare has obtained by polling the other servers.
        let rows = table_of(&mut connection, "dqlite_servers").await.unwrap_or_default();
        let learned: Vec<Server> = rows.iter().filter_map(server_in).collect();
        if !learned.is_empty() {
            listing.servers = learned;
        }
        Ok::<_, RoundTripError>(listing)
    };
    let listing = timeout_excluding_stalls(ANSWER_TIMEOUT, listing).await.ok_or("no answer")?;
    let mut listing = listing.map_err(|error| error.to_string())?;
    if listing.servers.is_empty() {
        listing.servers.extend(leader.clone().filter(|leader| leader.address == address));
    }
    let claim = ServerClaim {
        address: address.into(),
        leader: leader.map(|leader| leader.address),
        servers: listing.servers.clone(),
        lineage: listing.lineage.clone(),
    };
    Ok((claim, RespondingServer { connection, listing }))
}

/// Asks a server for its list of servers and the id of its cluster.
pub(crate) async fn listing_of(connection: &mut ServerConnection) -> Result<MemberListing, RoundTripError> {
    listing(connection.call(&Request::Members).await?)
}

/// Decodes the response to LEADER. Returns `None` if the server knows no leader.
pub(crate) fn leader_in(response: Response) -> Result<Option<Server>, RoundTripError> {
    match response {
        Response::Server { id: 0, .. } => Ok(None),
        Response::Server { id, address } => {
            let address = String::from_utf8_lossy(&address).into_owned();
            Ok(Some(Server { id, address, role: Role::Voter }))
        }
        other => Err(RoundTripError::unexpected(&other)),
    }
}

/// Decodes the response to MEMBERS. Servers without a cluster id respond with a plain list of servers.
pub(crate) fn listing(response: Response) -> Result<MemberListing, RoundTripError> {
    match response {
        Response::Members(entries, lineage) => Ok(MemberListing {
            servers: servers(Response::Servers(entries))?,
            is_new: lineage.is_none(),
            lineage,
        }),
        other => Ok(MemberListing { servers: servers(other)?, ..MemberListing::default() }),
    }
}

/// Decodes the response to CLUSTER, the list of servers. Omits servers with an unknown role or with an
/// address that is not UTF-8.
pub(crate) fn servers(response: Response) -> Result<Vec<Server>, RoundTripError> {
    let server = |entry: ServerEntry<Bytes>| {
        let address = String::from_utf8(entry.address.to_vec()).ok()?;
        Some(Server { id: entry.id, address, role: Role::from_u64(entry.role)? })
    };
    match response {
        Response::Servers(entries) => Ok(entries.into_iter().filter_map(server).collect()),
        other => Err(RoundTripError::unexpected(&other)),
    }
}

/// Reads one of a server's status tables, such as `dqlite_servers`.
pub(crate) async fn table_of(
    connection: &mut ServerConnection,
    table: &str,
) -> Result<Vec<Row>, RoundTripError> {
    let answer = connection.call(&table_request(table)?).await?;
    if matches!(answer, Response::Servers(_)) {
        return Err(RoundTripError::unknown_format());
    }
    let mut rows = RowBatch::from(rows_in(answer)?);
    while !rows.is_complete() {
        rows.push(connection.more_rows().await?);
    }
    rows.into_rows()
}

/// Returns the request for the status table with this name.
pub(crate) fn table_request(table: &str) -> Result<Request, RoundTripError> {
    match STATUS_TABLES.iter().position(|name| *name == table) {
        Some(number) => Ok(Request::Cluster { format: STATUS_FORMAT + number as u64 }),
        None => Err(RoundTripError::Misuse(format!("there is no table {table} about a node"))),
    }
}

#[cfg(test)]
#[path = "search_test.rs"]
mod tests;
