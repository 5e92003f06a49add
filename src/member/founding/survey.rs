//! Questions of a waiting server to the others: do they wait too, or which cluster do they have?

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinSet;

use super::answers::{FOUNDING_FORMAT, WAITS, Waiting};
use crate::client::Server;
use crate::net::advertised::{begin_lookups, look_up_servers};
use crate::net::caller::CallError;
use crate::net::connect::Connect;
use crate::node::membership::identity::Identity;
use crate::node::membership::probe::Probe;
use crate::raft::Configuration;

/// Number of servers that a survey asks beyond the given ones.
const FURTHER_SERVERS_MAX: usize = 32;

/// Answer of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The server waits for its cluster.
    Waits(Waiting),
    /// The node of the server runs.
    Runs {
        /// Its configuration. It is empty if no leader has sent it anything, as to a spare.
        servers: Vec<Server>,
        /// Address of the leader that it knows.
        leader: Option<String>,
        /// Its description of itself, unless it runs C or early 0.1.0.
        identity: Option<Box<Identity>>,
    },
    /// The server gives no answer, for this reason.
    None(String),
}

/// Surveys the `listed` servers and the `own` address. Also returns the list, in which each name for several
/// servers is replaced by their addresses. The name of one server with several addresses stays.
pub async fn expand(
    connect: &Connect,
    listed: &[String],
    own: &str,
) -> (Vec<String>, BTreeMap<String, Answer>) {
    begin_lookups(connect, listed).await;
    let mut groups = Vec::new();
    for name in listed {
        groups.push((name, look_up_servers(connect, name).await));
    }
    let asked = groups.iter().flat_map(|(_, group)| group).map(String::as_str).chain([own]);
    let mut answers = survey(connect, &asked.map(String::from).collect::<Vec<_>>()).await;
    let mut expanded = Vec::new();
    for (name, group) in &groups {
        let is_named = |answer: &&Answer| match answer {
            Answer::Waits(server) => server.address == **name,
            Answer::Runs { servers, .. } => servers.iter().any(|server| server.address == **name),
            Answer::None(_) => false,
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

/// Returns the answer of the one waiting server that has the addresses of a `group`. An address without an
/// answer counts as another interface of its machine only if the list names its servers one by one: it has
/// `others`, and none of them leads to this server.
fn only_server<'a>(
    group: &[String],
    others: &[&String],
    answers: &'a BTreeMap<String, Answer>,
) -> Option<&'a Answer> {
    let nonce_at = |address: &String| match answers.get(address) {
        Some(Answer::Waits(server)) => Some(server.nonce),
        _ => None,
    };
    let first = group.iter().find(|address| nonce_at(address).is_some())?;
    let is_same = |address: &String| nonce_at(address) == nonce_at(first);
    let is_one_by_one = !others.is_empty() && !others.iter().copied().any(is_same);
    let is_unused = |address| is_one_by_one && matches!(answers.get(address), Some(Answer::None(_)));
    if group.iter().all(|address| is_same(address) || is_unused(address)) { answers.get(first) } else { None }
}

/// Asks the servers at these addresses, and those that they name: the leader, or without one all members.
pub async fn survey(connect: &Connect, addresses: &[String]) -> BTreeMap<String, Answer> {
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
        // After a panic the address has no answer, which prevents a founding like any other failure.
        let Ok((answer, address)) = ended else { continue };
        match &answer {
            Ok(Answer::Runs { leader: Some(leader), .. }) => next.push(leader.clone()),
            Ok(Answer::Runs { servers, .. }) => next.extend(servers.iter().map(|s| s.address.clone())),
            _ => {}
        }
        answers.insert(address, answer.unwrap_or_else(|error| Answer::None(error.to_string())));
    }
}

async fn ask(connect: &Connect, address: &str) -> Result<Answer, CallError> {
    let mut probe = Probe::open(connect, address).await?;
    let leader = match probe.leader().await {
        Ok(leader) => leader.map(|leader| leader.address),
        Err(CallError::Refused { message, .. }) if message == WAITS => {
            let mut plan = for_client(probe.list(FOUNDING_FORMAT).await?).into_iter();
            let Server { id: nonce, address, .. } = plan.next().ok_or(CallError::Unexpected)?;
            return Ok(Answer::Waits(Waiting { nonce, address, plan: plan.collect() }));
        }
        Err(error) => return Err(error),
    };
    let servers = for_client(probe.servers().await?);
    Ok(Answer::Runs { servers, leader, identity: probe.identity(None).await?.map(Box::new) })
}

fn for_client(list: Configuration) -> Vec<Server> {
    list.servers.into_iter().map(Server::from).collect()
}
