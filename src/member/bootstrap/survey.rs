//! Polls the other servers on behalf of a new server, to learn whether they already have a cluster.
//!
//! A server with an empty data directory must not bootstrap a cluster if one already exists. So before its
//! Raft node starts, it contacts all servers in its configured list concurrently, as an ordinary client. For
//! each address the result is one of three [`SurveyReply`]s: the server there is also waiting for a cluster,
//! it is running (with its configuration and its leader), or it does not reply. `decision.rs` then evaluates
//! the answers.
//!
//! The cluster's leader may be missing from the configured list. So if a running server names a leader, that
//! leader is polled too. If a running server knows no leader, all servers in its Raft configuration are
//! polled.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinSet;

use super::responder::{BOOTSTRAP_STATE_FORMAT, WaitingServer};
use crate::client::Server;
use crate::net::advertised::{begin_lookups, look_up_servers};
use crate::net::caller::ServerCallError;
use crate::net::connect::Connect;
use crate::node::membership::identity::NodeIdentity;
use crate::node::membership::probe::Probe;
use crate::raft::Configuration;
use crate::wire::failure::WAITS_FOR_CLUSTER;

/// Maximum number of servers that one poll contacts in addition to the given addresses.
const FURTHER_SERVERS_MAX: usize = 32;

/// The result of polling one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SurveyReply {
    /// The server is waiting for its cluster, and its node has not started.
    Waits(WaitingServer),
    /// The server's node is running.
    Runs {
        /// The node's Raft configuration. Empty if no leader has sent the node anything, as is the case for a
        /// spare.
        servers: Vec<Server>,
        /// The address of the leader, if the node knows one.
        leader: Option<String>,
        /// The node's description of itself and its cluster. `None` if the server runs C dqlite.
        identity: Option<Box<NodeIdentity>>,
    },
    /// The server did not reply. The text gives the reason.
    None(String),
}

/// Resolves the host names in `listed`, and polls the resulting addresses and this server's `own` address.
///
/// A host name may resolve to several servers, or to several network interfaces of one server. The answers
/// tell these cases apart.
///
/// Returns the answers, together with a version of `listed` in which each name that stands for several
/// servers is replaced by their addresses. A name that stands for one server with several addresses is kept.
pub async fn expand(
    connect: &Connect,
    listed: &[String],
    own: &str,
) -> (Vec<String>, BTreeMap<String, SurveyReply>) {
    begin_lookups(connect, listed).await;
    let mut groups = Vec::new();
    for name in listed {
        groups.push((name, look_up_servers(connect, name).await));
    }
    let asked = groups.iter().flat_map(|(_, group)| group).map(String::as_str).chain([own]);
    let mut answers = survey(connect, &asked.map(String::from).collect::<Vec<_>>()).await;
    let mut expanded = Vec::new();
    for (name, group) in &groups {
        let is_named = |answer: &&SurveyReply| match answer {
            SurveyReply::Waits(server) => server.address == **name,
            SurveyReply::Runs { servers, .. } => servers.iter().any(|server| server.address == **name),
            SurveyReply::None(_) => false,
        };
        let others: Vec<&String> =
            groups.iter().filter(|(other, _)| other != name).flat_map(|(_, group)| group).collect();
        let named = group.iter().filter_map(|address| answers.get(address)).find(is_named);
        match named.or_else(|| only_server(group, &others, &answers)).cloned() {
            Some(answer) => {
                answers.insert((*name).clone(), answer);
                expanded.push((*name).clone());
            }
            None => expanded.extend(group.iter().cloned()),
        }
    }
    (expanded, answers)
}

/// If all addresses in `group`, the addresses of one host name, belong to a single waiting server, returns
/// that server's answer.
///
/// An address that does not reply is ambiguous: it may be an unused interface of the same machine, or another
/// server that has not started yet. It counts as an unused interface only if the list evidently names its
/// servers one by one. That is the case if the list has other entries (whose addresses are `others`), and
/// none of those leads to the same server.
fn only_server<'a>(
    group: &[String],
    others: &[&String],
    answers: &'a BTreeMap<String, SurveyReply>,
) -> Option<&'a SurveyReply> {
    let nonce_at = |address: &String| match answers.get(address) {
        Some(SurveyReply::Waits(server)) => Some(server.nonce),
        _ => None,
    };
    let first = group.iter().find(|address| nonce_at(address).is_some())?;
    let is_same = |address: &String| nonce_at(address) == nonce_at(first);
    let is_one_by_one = !others.is_empty() && !others.iter().copied().any(is_same);
    let is_unused = |address| is_one_by_one && matches!(answers.get(address), Some(SurveyReply::None(_)));
    if group.iter().all(|address| is_same(address) || is_unused(address)) { answers.get(first) } else { None }
}

/// Polls the servers at `addresses` concurrently. Also polls the leader that a running server names or, if it
/// knows no leader, all servers in its configuration.
pub async fn survey(connect: &Connect, addresses: &[String]) -> BTreeMap<String, SurveyReply> {
    let mut asked = BTreeSet::new();
    let mut questions = JoinSet::new();
    let mut answers = BTreeMap::new();
    let mut next = addresses.to_vec();
    loop {
        for address in next.drain(..) {
            if asked.len() < addresses.len() + FURTHER_SERVERS_MAX && asked.insert(address.clone()) {
                let connect = connect.clone();
                questions.spawn(async move { (ask(&connect, &address).await, address) });
            }
        }
        let Some(ended) = questions.join_next().await else { return answers };
        // If the task has panicked, its address has no answer. That prevents a bootstrap, as any other
        // failure does.
        let Ok((answer, address)) = ended else { continue };
        match &answer {
            Ok(SurveyReply::Runs { leader: Some(leader), .. }) => next.push(leader.clone()),
            Ok(SurveyReply::Runs { servers, .. }) => next.extend(servers.iter().map(|s| s.address.clone())),
            _ => {}
        }
        answers.insert(address, answer.unwrap_or_else(|error| SurveyReply::None(error.to_string())));
    }
}

/// Polls one server. Asks for the leader first, which a waiting server refuses with [`WAITS_FOR_CLUSTER`].
async fn ask(connect: &Connect, address: &str) -> Result<SurveyReply, ServerCallError> {
    let mut probe = Probe::open(connect, address).await?;
    let leader = match probe.leader().await {
        Ok(leader) => leader.map(|leader| leader.address),
        Err(ServerCallError::Refused { message, .. }) if message == WAITS_FOR_CLUSTER.text => {
            let mut plan = for_client(probe.list(BOOTSTRAP_STATE_FORMAT).await?).into_iter();
            let Server { id: nonce, address, .. } = plan.next().ok_or(ServerCallError::Unexpected)?;
            return Ok(SurveyReply::Waits(WaitingServer { nonce, address, plan: plan.collect() }));
        }
        Err(error) => return Err(error),
    };
    let servers = for_client(probe.servers().await?);
    Ok(SurveyReply::Runs { servers, leader, identity: probe.identity(None).await?.map(Box::new) })
}

fn for_client(list: Configuration) -> Vec<Server> {
    list.servers.into_iter().map(Server::from).collect()
}
