//! Decides whether a server with an empty data directory bootstraps a new cluster or joins an existing one.
//!
//! The usual approach designates one server to bootstrap the cluster whenever its directory is empty. If that
//! server later loses its disk, it bootstraps a second cluster. Here, instead, every server is given the same
//! list of all servers, and no server is special. Before its Raft node starts, a server with an empty
//! directory repeatedly polls the listed servers:
//!
//! * If any of them has a cluster, the server joins that cluster. If the leader's configuration already
//!   contains the server's address, the server takes over the id that belongs to that address. Otherwise it
//!   is added as a new server.
//! * If all of them reply that they are also waiting for a cluster, and the bootstrap is permitted, they
//!   bootstrap one together.
//! * In any other case, for example if one of them is down, the server keeps waiting.
//!
//! # The permission
//!
//! Servers whose volumes are all missing look exactly like new ones. If they bootstrapped by themselves,
//! their clients would find empty databases. So a bootstrap needs a permission, which `dqlite init` gives.
//! The application can give it in advance, and a *trial* always has it: a server whose own address and all
//! listed ones are loopback addresses.
//!
//! # Bootstrapping together
//!
//! Each server computes the first Raft configuration, called the *plan*, from the sorted addresses of all
//! servers. The plan contains every server with its id and role. So the cluster never goes through a phase
//! with a single voter, whose disk would hold the only copy of a write.
//!
//! A server is *prepared* once it has written the plan to its file `founding.yaml`, and from then on includes
//! the plan in its replies. A prepared server starts its node when all other servers are prepared with the
//! same plan, or when one of them is already running with that plan as its configuration.
//!
//! For example, S1, S2 and S3 each have the list S1, S2, S3:
//!
//! 1. S1 and S2 start. S3 does not reply, so both wait.
//! 2. S3 starts, and the operator runs `dqlite init`. Each server gets the reply "waiting" from the other
//!    two, and writes the plan, which has three voters.
//! 3. S1 sees that S2 and S3 are prepared with the same plan, and starts its node. At their next poll, S2 and
//!    S3 find S1 running with their plan, and start too.
//! 4. Later S3 loses its disk and restarts. S1 and S2 reply that they have a cluster, so S3 joins under its
//!    old id. If S1 and S2 were down, S3 would wait for them.
//!
//! # Why it is safe
//!
//! **No second cluster.** A server prepares only if every other server has just replied that it is waiting. A
//! server that belongs to a cluster and still has its directory never gives this reply: either its node runs,
//! or it is down. So a single such server prevents another bootstrap. Servers that were given different lists
//! compute different plans, and a server does not bootstrap while a server on its list reports a different
//! plan.
//!
//! **No forgotten votes.** Raft requires a server to remember its votes and the entries that it has
//! acknowledged. S3 in step 4 has forgotten both, while S1 and S2 may still rely on them. So S3 starts in a
//! state in which it does not vote (`raft::amnesia`). Servers that bootstrap together may vote at once, even
//! if they belonged to an earlier cluster and have all lost their disks. When they prepared, none of them
//! held a vote or a log entry, so none of them relies on anything that another has forgotten.
//!
//! **A crash during the bootstrap is harmless.** No node starts before every server has the plan on disk. A
//! server that crashes therefore finds the plan at its restart. The plan shows that the server has not lost
//! its disk, so it starts as one of the initial servers and may vote at once.
//!
//! # Modules
//!
//! [`mod@survey`] polls the other servers, [`responder`] replies to their polls, and [`decision`] contains
//! the rules. [`init`] is the client that gives the permission.

mod decision;
pub mod init;
mod responder;
mod survey;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::identity::remove;
use super::membership_thread::runtime;
use crate::client::Server;
use crate::client::server_list::files::FileError;
use crate::client::server_list::yaml;
use crate::config::{NODE_VOTERS, STOP_TIMEOUT_MS};
use crate::net::addr::BindAddress;
use crate::net::connect::Connect;
use crate::net::http::{self, HttpResponse};
use crate::net::listen::{BoundSocket, ListeningSocket};
use crate::node::{self, Bootstrap, RawNode, generate_node_id};
use decision::{BootstrapInputs, BootstrapStep, ClusterPlacement, is_alias, is_running};
use responder::{Proposal, WaitingServer, WaitingState};
use survey::{SurveyReply, expand, survey};

/// Name of the file that holds the plan, from the time the server is prepared until its node has started.
const PLAN: &str = node::file_table::BOOTSTRAP_PLAN;

/// The words before the reason for a wait, in the log and in the response to a health check.
const WAITS: &str = "this node waits for its cluster";

/// Maximum number of its own earlier plans that a waiting server remembers.
const PLANS_MAX: usize = 16;

/// Maximum number of voters, unless the application sets a number. Each additional voter slows commits down.
const DEFAULT_VOTERS_MAX: u32 = 7;
/// Delay between two polls: short during the first second, when the other servers may be starting too, and
/// longer afterwards.
const SHORT_PAUSE: Duration = Duration::from_millis(40);
const LONG_PAUSE: Duration = Duration::from_millis(200);
/// Time before the first log line that says what the server is waiting for, and time between further such
/// lines.
const FIRST_REPORT: Duration = Duration::from_secs(1);
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The reason why a server could neither bootstrap nor join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The timeout expired, or the start was cancelled. The text says what the server was waiting for.
    #[error("{0}")]
    Timeout(String),
    /// The data directory contains a Raft log, but not the file with the server's id.
    #[error(
        "{0} has the data of a node, but not its id: 'dqlite check {0}' says how to write the file with the \
         id again"
    )]
    NoIdentity(String),
    /// A thread or an async runtime could not be created, or has failed.
    #[error("{0}")]
    System(String),
    /// A file in the data directory cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The node has reported an error.
    #[error(transparent)]
    Node(#[from] node::Error),
}

/// The inputs of the procedure that bootstraps or joins a cluster. [`BootstrapOrJoin::find_place`] runs the
/// procedure.
pub struct BootstrapOrJoin<'a> {
    /// The data directory of this server.
    pub directory: &'a Path,
    /// Addresses of all servers, in any order and spelling. This server's own address may be missing.
    pub listed: &'a [String],
    /// The desired number of voters, if the application has set it.
    pub voters: Option<u32>,
    /// The id that an earlier, unfinished start has stored and with which it has tried to join, if any.
    pub earlier_id: Option<u64>,
    /// Whether the application permits a bootstrap without `dqlite init`.
    pub auto_bootstrap: bool,
    /// Receives the reason after each poll, once the wait has lasted for `FIRST_REPORT`.
    pub listener: Option<&'a watch::Sender<ClusterWait>>,
    /// How long to wait for the other servers.
    pub timeout: Duration,
    /// A flag that the caller sets to end the wait early.
    pub is_cancelled: &'a AtomicBool,
}

/// The reason why a server with an empty data directory has not started its node yet.
#[derive(Debug, Clone, Default)]
pub struct ClusterWait {
    /// The text for the operator.
    pub reason: String,
    /// Whether the server has found its cluster, and so may only be waiting for the end of an election.
    pub has_cluster: bool,
}

/// Whether a server with the address `own` and the list `listed` is a trial, which bootstraps by itself.
///
/// Names other than `localhost` do not count, whatever they resolve to. Debian, for example, resolves the
/// name of every machine to a loopback address on that machine.
pub fn is_trial(own: &str, listed: &[String]) -> bool {
    let is_loopback = |address: &str| match address.parse() {
        Ok(BindAddress::Tcp(address)) => address.ip().to_canonical().is_loopback(),
        Ok(BindAddress::Abstract(_) | BindAddress::Autobind) => true,
        Err(_) => address.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case("localhost")),
    };
    is_loopback(own) && listed.iter().all(|address| is_loopback(address))
}

/// Returns the default number of voters for a cluster that consists of `own` and `listed`: the number of
/// servers, rounded down to an odd number, but at least 3 and at most 7.
///
/// Within these bounds, every minority of the servers is also a minority of the voters. For example, 5 or 6
/// servers get 5 voters, so any two servers may fail.
pub fn default_voters(own: &str, listed: &[String]) -> u32 {
    let mut addresses: Vec<&str> = listed.iter().map(String::as_str).chain([own]).collect();
    addresses.sort_unstable();
    addresses.dedup();
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let odd = count - u32::from(count % 2 == 0);
    odd.clamp(NODE_VOTERS, DEFAULT_VOTERS_MAX)
}

/// Configures what `node`, which already has its id, does if it starts without a log.
///
/// If the stored plan contains the node, the node bootstraps with that plan. Otherwise, if the server knows
/// of other servers (`has_others`), it must never bootstrap a cluster alone, and waits for a leader.
/// Otherwise its id decides, as in the C API.
pub fn set_bootstrap(node: &RawNode, directory: &Path, has_others: bool) -> Result<(), BootstrapError> {
    let bootstrap = match read_plan(directory)? {
        plan if plan.iter().any(|server| server.id == node.id()) => {
            Bootstrap::with(plan.into_iter().map(|server| (server.id, server.address, server.role)))
        }
        _ if has_others => Bootstrap::Never,
        _ => Bootstrap::ById,
    };
    Ok(node.set_bootstrap(bootstrap)?)
}

/// Removes the file with the plan. Must be called once the node has started. From then on the node casts
/// votes, so it must not be allowed to bootstrap with the plan again.
pub fn remove_plan(directory: &Path) -> Result<(), FileError> {
    remove(&directory.join(PLAN))
}

/// Polls the `listed` servers, and returns the address of one whose cluster does not contain the address of
/// `node`, if there is such a server.
pub fn find_other_cluster(node: &RawNode, listed: &[String]) -> Result<Option<String>, BootstrapError> {
    let connect = node.connect().one_at_a_time();
    let own = node.address();
    let answers = block_on(|| async { Ok(survey(&connect, listed).await) })?;
    let is_foreign = |servers: &[Server]| !servers.is_empty() && servers.iter().all(|s| s.address != own);
    let other = answers.into_iter().find(|(_, answer)| match answer {
        SurveyReply::Runs { servers, .. } => is_foreign(servers),
        SurveyReply::Waits(_) | SurveyReply::None(_) => false,
    });
    Ok(other.map(|(address, _)| address))
}

fn read_plan(directory: &Path) -> Result<Vec<Server>, FileError> {
    Ok(yaml::read_servers(&directory.join(PLAN))?.unwrap_or_default())
}

impl BootstrapOrJoin<'_> {
    /// Polls the other servers, and replies to their polls, until this server can bootstrap or join a
    /// cluster. Then sets the resulting id on `node`.
    ///
    /// `node` must have bound its socket, and must not have been started. Afterwards the caller must store
    /// the identity, and then call [`set_bootstrap`].
    ///
    /// # Host names that resolve to several servers
    ///
    /// A listed host name may stand for several servers, and may not resolve to all of them yet. It is
    /// therefore looked up again for each poll, and the servers bootstrap only once there are at least as
    /// many of them as the desired number of voters. Servers that appear later join the cluster.
    ///
    /// If the list is a single name that resolves only to this server, more servers may be about to appear.
    /// So a server that is meant to run alone under such an alias needs the number of voters set to 1.
    pub fn find_place(&self, node: &mut RawNode) -> Result<ClusterPlacement, BootstrapError> {
        let has_log = node.last_entry()? != (0, 0);
        if has_log && self.earlier_id.is_none() {
            return Err(BootstrapError::NoIdentity(self.directory.display().to_string()));
        }
        let connect = node.connect().one_at_a_time();
        let address = node.address().to_owned();
        let place = node.before_start_with_socket(|socket, metrics, tls| {
            let nonce = generate_node_id(format!("{address} {}", std::process::id()).as_bytes());
            let own = WaitingServer { nonce, address, plan: read_plan(self.directory)? };
            let state = Arc::new(Mutex::new(WaitingState::new(own)));
            block_on(|| async {
                let listener = listen(socket)?;
                if let Some(metrics) = metrics {
                    let state = state.clone();
                    tokio::spawn(http::serve(listen(metrics)?, Arc::new(move |path| health(&state, path))));
                }
                tokio::select! {
                    never = responder::serve(listener, tls, state.clone()) => match never {},
                    place = self.search(&connect, &state, has_log) => place,
                }
            })
        })??;
        node.set_id(place.id);
        if self.earlier_id.is_none() {
            node.set_id_record(place.record.as_ref())?;
        }
        Ok(place)
    }

    async fn search(
        &self,
        connect: &Connect,
        state: &Mutex<WaitingState>,
        has_log: bool,
    ) -> Result<ClusterPlacement, BootstrapError> {
        let begin = Instant::now();
        let mut report_at = begin + FIRST_REPORT;
        let mut earlier_plans = Vec::new();
        let address = state.lock().own.address.clone();
        let is_automatic = self.auto_bootstrap || is_trial(&address, self.listed);
        loop {
            // Take the permission before the poll, so that it never applies to older replies.
            let is_permitted = std::mem::take(&mut state.lock().is_permitted) || is_automatic;
            let (listed, mut answers) = expand(connect, self.listed, &address).await;
            if !is_automatic && self.listed.iter().all(|listed| *listed == address) {
                let callers = Vec::from(state.lock().callers.clone());
                answers.extend(former_cluster(connect, &callers, &address).await);
            }
            // The other servers may have bootstrapped with a plan that this server has replaced since,
            // because a host name began to resolve to an additional server. This server was once prepared for
            // that plan, so it returns to the plan and starts as one of the initial servers.
            if let Some(plan) =
                earlier_plans.iter().find(|plan: &&Vec<Server>| is_running(plan, &address, &answers))
            {
                yaml::write_servers(&self.directory.join(PLAN), plan)?;
                state.lock().own.plan.clone_from(plan);
            }
            let own = state.lock().own.clone();
            let is_open = listed != self.listed || is_alias(&listed, &own, &answers);
            let voters = self.voters.or(is_open.then_some(NODE_VOTERS));
            let knowledge = BootstrapInputs {
                own: &own,
                listed: &listed,
                voters,
                servers_min: if is_open { voters.unwrap_or(1) as usize } else { 1 },
                earlier_id: self.earlier_id,
                has_log,
                is_permitted,
                answers,
            };
            let reason = match knowledge.decide() {
                BootstrapStep::Bootstrap(place) => return Ok(place),
                BootstrapStep::Join(place) => {
                    remove(&self.directory.join(PLAN))?;
                    return Ok(place);
                }
                BootstrapStep::Prepare(plan) => {
                    yaml::write_servers(&self.directory.join(PLAN), &plan)?;
                    earlier_plans.insert(0, plan.clone());
                    earlier_plans.truncate(PLANS_MAX);
                    state.lock().own.plan = plan;
                    continue;
                }
                BootstrapStep::Wait(reason) => reason,
            };
            if begin.elapsed() >= self.timeout || self.is_cancelled.load(Ordering::Relaxed) {
                return Err(BootstrapError::Timeout(reason));
            }
            let plan = knowledge.proposal().unwrap_or_default();
            // Tell the operator at once that only the permission is missing now.
            let has_new_plan = !plan.is_empty() && plan != state.lock().proposal.plan;
            state.lock().proposal = Proposal { reason: reason.clone(), plan };
            if begin.elapsed() < FIRST_REPORT {
                sleep(SHORT_PAUSE).await;
                continue;
            }
            if Instant::now() >= report_at || has_new_plan && !is_automatic {
                tracing::warn!("{WAITS}: {reason}");
                report_at = Instant::now() + REPORT_PERIOD;
            }
            if let Some(listener) = self.listener {
                listener.send_replace(ClusterWait { reason, has_cluster: knowledge.has_cluster() });
            }
            sleep(LONG_PAUSE).await;
        }
    }
}

/// Polls the nodes that have connected to the server at `own`, and returns the replies of those whose cluster
/// has that address.
///
/// This is how a server without a list finds its cluster after the loss of its disk. For example, S1 was
/// started alone, and S2 and S3 have joined it. When S1 returns with an empty directory, it knows no address,
/// but the leader S2 keeps connecting to it.
async fn former_cluster(connect: &Connect, callers: &[String], own: &str) -> BTreeMap<String, SurveyReply> {
    let mut answers = survey(connect, callers).await;
    answers.retain(|_, answer| match answer {
        SurveyReply::Runs { servers, .. } => servers.iter().any(|server| server.address == own),
        SurveyReply::Waits(_) | SurveyReply::None(_) => false,
    });
    answers
}

fn listen(socket: &BoundSocket) -> Result<ListeningSocket, node::Error> {
    socket.listen().map_err(|error| {
        let obstacle = Some(node::StartObstacle::Bind(error.kind()));
        node::Error { obstacle, ..node::Error::failed(format!("cannot listen: {error}")) }
    })
}

/// Answers an HTTP request. A waiting server is alive, because a restart would not help, but it is not ready.
fn health(state: &Mutex<WaitingState>, path: &str) -> HttpResponse {
    match path {
        "/healthz" => HttpResponse::line(200, "ok"),
        _ => HttpResponse::line(503, &format!("{WAITS}: {}", state.lock().proposal.reason)),
    }
}

/// Runs a future to completion on a new thread with its own runtime. A new thread is needed because the
/// caller may be inside another async runtime.
pub(super) fn block_on<T: Send, F: Future<Output = Result<T, BootstrapError>>>(
    work: impl FnOnce() -> F + Send,
) -> Result<T, BootstrapError> {
    let failed = |error| BootstrapError::System(format!("cannot start the thread of the node: {error}"));
    std::thread::scope(|scope| {
        let run = || {
            let runtime = runtime().map_err(failed)?;
            let result = runtime.block_on(work());
            // Limit the wait, because the application's connect function may still be blocking.
            runtime.shutdown_timeout(Duration::from_millis(STOP_TIMEOUT_MS));
            result
        };
        let thread = std::thread::Builder::new().name("dqlite/server".into()).spawn_scoped(scope, run);
        let panicked = |_| Err(BootstrapError::System("internal error while looking for the cluster".into()));
        thread.map_err(failed)?.join().unwrap_or_else(panicked)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_make_a_trial() {
        let local = ["127.0.0.1:1", "127.8.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "LocalHost:1", "@a"];
        assert!(is_trial("127.0.0.1:2", &local.map(String::from)));
        for other in ["10.0.0.1:1", "[fd00::1]:1", "db1:1", "localhost.example.com:1", "0.0.0.0:1"] {
            assert!(!is_trial(other, &[]) && !is_trial("127.0.0.1:1", &[other.into()]), "{other}");
        }
    }

    #[test]
    fn each_minority_of_the_listed_servers_is_a_minority_of_the_voters() {
        let voters =
            |count: u32| default_voters("1", &(1..=count).map(|n| n.to_string()).collect::<Vec<_>>());
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 7, 8, 20].map(voters), [3, 3, 3, 3, 3, 5, 5, 7, 7, 7]);
        assert_eq!(default_voters("own", &["a", "b", "c", "d", "d"].map(String::from)), 5);
    }
}
