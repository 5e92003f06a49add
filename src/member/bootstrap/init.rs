//! Implements the client side of `dqlite init`, which permits waiting servers to bootstrap their cluster.
//!
//! Each waiting server reports a *proposal*: the first configuration that it would bootstrap with, once every
//! server in its own list has replied that it is empty. [`create_cluster`] polls the operator's addresses and
//! all servers in their proposals. Only if all of them report the same proposal does it send the permission
//! to each of them. It repeats this until one of them runs with a configuration.
//!
//! For example, the operator names only S1, whose list is S1, S2, S3. While S3 is down, S1 has no proposal,
//! and nothing is changed. Once S3 waits too, S1 proposes all three, so S2 and S3 are polled as well. They
//! propose the same, and all three get the permission. If S1 and S2 each had an empty list instead, their
//! proposals would differ, so naming both would not create two clusters.
//!
//! The command may be interrupted, repeated, or run twice at once, because the servers do not rely on it for
//! their agreement. A permission only lets a server store its plan after one further poll of its own, and no
//! node starts before all servers have stored the same plan.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::decision::describe;
use super::responder::{PERMIT_FORMAT, PROPOSAL_FORMAT, Proposal};
use super::survey::{SurveyReply, survey};
use crate::client::{Server, certificate};
use crate::cluster_id::record::IdRecord;
use crate::net::advertised::{begin_lookups, look_up_servers};
use crate::net::caller::ServerCallError;
use crate::net::connect::Connect;
use crate::net::tls::Tls;
use crate::node::membership::probe::Probe;
use crate::wire::failure::{NOT_PERMITTED, WAITS_FOR_CLUSTER};

/// Delay between two polls.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of servers that are polled because a proposal names them.
const PROPOSED_MAX: usize = 256;

/// The cluster that [`create_cluster`] has created or found.
#[derive(Debug)]
pub struct InitOutcome {
    /// Whether this call has permitted the bootstrap. Otherwise it has changed nothing.
    pub is_created: bool,
    /// The servers of the cluster. Empty if only a spare has replied.
    pub servers: Vec<Server>,
}

/// The reason why [`create_cluster`] has seen no cluster.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The certificate is missing, cannot be used, or lacks the right `admin`.
    #[error("{0}")]
    Certificate(String),
    /// The time is up. The text says what was missing.
    #[error("{0}")]
    Timeout(String),
}

/// The result of one round of polling.
enum InitRound {
    /// A cluster exists. It `is_settled` if it has a leader, and none of the polled servers still waits.
    Exists { servers: Vec<Server>, is_settled: bool },
    /// The servers at these addresses are all the servers of one proposal, and all of them report it.
    Agreed(Vec<String>),
    /// No cluster may be created yet, for this reason.
    Blocked(String),
}

/// Creates the cluster of the servers at `addresses`, unless it exists. `tls` has the paths of a certificate
/// and its key. Tries for at most `limit`, and meanwhile passes each reason for waiting to `report`.
pub async fn create_cluster(
    addresses: &[String],
    tls: Option<(&Path, &Path)>,
    limit: Duration,
    mut report: impl FnMut(&str),
) -> Result<InitOutcome, InitError> {
    let mut connect = Connect::TcpWithNames;
    if let Some((certificate, key)) = tls {
        let tls = Tls::load(certificate, key).map_err(InitError::Certificate)?;
        connect = Connect::Tls(Box::new(connect), Arc::new(tls));
    }
    let begin = Instant::now();
    let mut proposed = Vec::new();
    let mut is_created = false;
    let mut found = None;
    let mut reason = format!("{} did not answer", addresses.join(", "));
    loop {
        let round = poll(&connect, addresses, &mut proposed);
        let Ok(round) = timeout(limit.saturating_sub(begin.elapsed()), round).await else { break };
        let round = match round {
            // A server that stops waiting closes its connections, as a server without a certificate would.
            Err(InitError::Certificate(cause)) if is_created => InitRound::Blocked(cause),
            round => round?,
        };
        match round {
            // Wait until a new cluster is usable, because the operator's next command will use it.
            InitRound::Exists { servers, is_settled } => {
                found = Some(InitOutcome { is_created, servers });
                if is_settled || !is_created {
                    break;
                }
            }
            InitRound::Agreed(servers) => {
                // A server that misses its permission gets it again in the next round.
                ask_all(&connect, servers, PERMIT_FORMAT).await;
                is_created = true;
                reason = "the nodes have not finished the bootstrap; their logs say why".into();
            }
            InitRound::Blocked(why) => {
                report(&why);
                reason = why;
            }
        }
        if begin.elapsed() >= limit {
            break;
        }
        sleep(PAUSE).await;
    }
    found.ok_or(InitError::Timeout(reason))
}

/// Polls the `named` servers and the `proposed` ones. Then replaces `proposed` with those servers of the
/// proposal that the named addresses do not reach.
async fn poll(
    connect: &Connect,
    named: &[String],
    proposed: &mut Vec<String>,
) -> Result<InitRound, InitError> {
    begin_lookups(connect, named).await;
    let mut groups = Vec::new();
    for name in named {
        groups.push(look_up_servers(connect, name).await);
    }
    let reached: Vec<String> = groups.concat();
    groups.extend(proposed.drain(..).map(|address| vec![address]));
    let answers = survey(connect, &groups.concat()).await;
    if let Some(round) = existing_cluster(&answers) {
        return Ok(round);
    }
    let waiting = answers.iter().filter(|(_, answer)| matches!(answer, SurveyReply::Waits(_)));
    let replies = ask_all(connect, waiting.map(|(address, _)| address.clone()).collect(), PROPOSAL_FORMAT);
    let mut replies = replies.await;
    let mut problems = Vec::new();
    let mut proposals = BTreeMap::new();
    for (address, answer) in &answers {
        let SurveyReply::Waits(server) = answer else { continue };
        let proposal = match replies.remove(address) {
            Some(Ok(proposal)) => proposal,
            Some(Err(ServerCallError::Refused { message, .. })) if message.contains(NOT_PERMITTED.text) => {
                return Err(InitError::Certificate(format!("{address}: {message}")));
            }
            // A server of release 0.4.0 stores its plan without a permission.
            Some(Err(ServerCallError::Refused { message, .. })) if message == WAITS_FOR_CLUSTER.text => {
                Proposal { reason: "its log says why".into(), plan: server.plan.clone() }
            }
            _ => Proposal { reason: "it has stopped answering".into(), plan: Vec::new() },
        };
        proposals.insert(server.address.as_str(), (address, proposal));
    }
    // One reply is enough for a host name, whose other addresses may be unused interfaces. If they are
    // servers of the cluster, the lists of the servers have them too.
    let is_waiting = |address: &String| matches!(answers.get(address), Some(SurveyReply::Waits(_)));
    for address in groups.iter().filter(|group| !group.iter().any(is_waiting)).flatten() {
        problems.push(match answers.get(address) {
            Some(SurveyReply::None(why)) => format!("{address}: {why}"),
            Some(_) => format!("{address}: it waits to be added to a cluster, so leave its address out"),
            None => format!("{address}: no answer"),
        });
    }
    if let Some(cause) = certificate::cause_among(&problems) {
        return Err(InitError::Certificate(cause));
    }
    let is_named = |own: &String| {
        let has_address = |at| matches!(answers.get(at), Some(SurveyReply::Waits(s)) if s.address == *own);
        reached.iter().any(has_address)
    };
    let plan = proposals.values().map(|(_, proposal)| &proposal.plan).find(|plan| !plan.is_empty());
    let members = plan.into_iter().flatten().map(|server| server.address.clone());
    proposed.extend(members.filter(|address| !is_named(address)).take(PROPOSED_MAX));
    if !problems.is_empty() {
        return Ok(InitRound::Blocked(problems.join("; ")));
    }
    Ok(compare(&proposals))
}

/// Returns [`InitRound::Exists`] if one of the polled servers belongs to a cluster.
fn existing_cluster(answers: &BTreeMap<String, SurveyReply>) -> Option<InitRound> {
    let mut found: Option<&Vec<Server>> = None;
    let mut has_leader = false;
    let mut has_waiting = false;
    for (address, answer) in answers {
        let SurveyReply::Runs { servers, leader, identity } = answer else {
            has_waiting |= matches!(answer, SurveyReply::Waits(_));
            continue;
        };
        // A spare may have no configuration, but it knows the id of its cluster.
        let has_id = identity.as_ref().is_some_and(|node| IdRecord::settled(node.record.as_ref()).is_some());
        let leads = leader.as_ref() == Some(address);
        has_leader |= leader.is_some();
        if leads || (has_id || !servers.is_empty()) && found.is_none_or(Vec::is_empty) {
            found = Some(servers);
        }
    }
    Some(InitRound::Exists { servers: found?.clone(), is_settled: has_leader && !has_waiting })
}

/// Checks that all servers report the same proposal, and that all servers of that proposal are among them.
/// The key of `proposals` is a server's own address, and the value has the address at which it was reached.
fn compare(proposals: &BTreeMap<&str, (&String, Proposal)>) -> InitRound {
    let mut plans = proposals.iter().map(|(address, (_, proposal))| (address, proposal));
    if let Some((address, proposal)) = plans.clone().find(|(_, proposal)| proposal.plan.is_empty()) {
        return InitRound::Blocked(format!("{address} waits: {}", proposal.reason));
    }
    let Some((first, Proposal { plan, .. })) = plans.next() else {
        return InitRound::Blocked("no node was named".into());
    };
    if let Some((other, theirs)) = plans.find(|(_, theirs)| theirs.plan != *plan) {
        return InitRound::Blocked(format!(
            "the lists differ: {first} would found {}, and {other} {}. Give all the same list and the same \
             number of voters",
            describe(plan),
            describe(&theirs.plan)
        ));
    }
    match plan.iter().find(|server| !proposals.contains_key(server.address.as_str())) {
        Some(server) => InitRound::Blocked(format!("{} has not answered yet", server.address)),
        None => InitRound::Agreed(proposals.values().map(|(reached, _)| (*reached).clone()).collect()),
    }
}

/// Sends the CLUSTER request with `format` to all `addresses` concurrently, and returns their proposals.
async fn ask_all(
    connect: &Connect,
    addresses: Vec<String>,
    format: u64,
) -> BTreeMap<String, Result<Proposal, ServerCallError>> {
    let mut questions = JoinSet::new();
    for address in addresses {
        let connect = connect.clone();
        questions.spawn(async move {
            let asking = async {
                let list = Probe::open(&connect, &address).await?.list(format).await?;
                let mut plan = list.servers.into_iter().map(Server::from);
                let reason = plan.next().ok_or(ServerCallError::Unexpected)?.address;
                Ok(Proposal { reason, plan: plan.collect() })
            };
            let reply = asking.await;
            (address, reply)
        });
    }
    questions.join_all().await.into_iter().collect()
}
