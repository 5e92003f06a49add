//! Survey of a cluster: every server is asked what it knows. Needs no leader, and finds servers that cannot
//! be reached or that disagree.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use dqlite::tooling::census::{self, Claim, server_in};
use dqlite::{Client, Error, Role, Server, ServerView};
use tokio::task::JoinSet;

/// Number of servers that are asked at the same time.
const ASKED_AT_ONCE: usize = 16;
/// Number of servers that are asked in total. A server may name any number of others.
const ASKED_MAX: usize = 1000;

/// Answer of a server, with the time that it took.
type Answer = Result<(ServerView, Duration), String>;

/// Server of the cluster, and what it knows.
pub struct Member {
    /// Id, address and role, as the leader knows them.
    pub server: Server,
    /// Knowledge of the server itself, or the reason why it does not answer.
    pub answer: Answer,
    /// Whether it answers for another cluster, and so is of no use to this one.
    pub is_foreign: bool,
}

/// One of several clusters that the servers belong to.
pub struct Cluster {
    /// Address of its leader.
    pub leader: Option<String>,
    /// Its list of servers.
    pub servers: Vec<Server>,
    /// Number of the named addresses that belong to it.
    pub named: usize,
    /// Leader and servers, as a part of a sentence.
    pub description: String,
}

/// Result of a survey.
pub struct Survey {
    /// Server that leads, as it says itself.
    pub leader: Option<Server>,
    /// Servers of the cluster. Without a leader, those of the list that most servers have.
    pub members: Vec<Member>,
    /// Servers that were named and answer, but are not in the cluster.
    pub strangers: Vec<(String, ServerView)>,
    /// Addresses that were named and answer, but are not in the cluster: those of strangers, other names of
    /// members, and the new addresses of members that have moved.
    pub unlisted: Vec<String>,
    /// Clusters that have a leader or can elect one. The other fields are about the first, to which most of
    /// the named addresses belong.
    pub clusters: Vec<Cluster>,
}

impl Survey {
    /// Returns a sentence that names the clusters, if there are several.
    pub fn split(&self) -> Option<String> {
        let count = match self.clusters.len() {
            0 | 1 => return None,
            2 => "two",
            _ => "more than two",
        };
        let all: Vec<&str> = self.clusters.iter().map(|cluster| &*cluster.description).collect();
        Some(format!("There are {count} clusters: {}.", all.join(", and ")))
    }

    /// Whether two clusters have the same number of the named addresses, so that clients follow neither.
    pub fn is_tie(&self) -> bool {
        matches!(&self.clusters[..], [first, second, ..] if first.named == second.named)
    }
}

impl Member {
    /// Returns what the server knows, if it answers for this cluster.
    pub fn view(&self) -> Option<&ServerView> {
        self.answer.as_ref().ok().map(|(view, _)| view).filter(|_| !self.is_foreign)
    }

    /// Whether the server votes.
    pub fn is_voter(&self) -> bool {
        self.server.role == Role::Voter
    }
}

/// Asks the servers with these addresses, and all that they name. The time limit of the client is that of
/// each answer.
pub async fn survey(client: &Client, mut addresses: Vec<String>) -> Result<Survey, String> {
    let (mut answers, claims) = ask_all(client, addresses.clone()).await;
    addresses.sort();
    addresses.dedup();
    let (clusters, foreign) = sort_into_clusters(&claims, &addresses);
    let views = || {
        let own = answers.iter().filter(|(address, _)| !foreign.contains(address));
        own.filter_map(|(address, answer)| Some((address, &answer.as_ref().ok()?.0)))
    };
    let leading = clusters.first().and_then(|cluster| cluster.leader.as_ref());
    let leading = views().find(|(address, _)| Some(*address) == leading).map(|(_, view)| view);
    let leader = leading.and_then(|view| view.leader.clone());
    let lists = || views().map(|(_, view)| &view.servers).filter(|servers| !servers.is_empty());
    let usual = || lists().max_by_key(|list| lists().filter(|other| other == list).count());
    let Some(list) = leading.map(|view| &view.servers).or_else(usual).cloned() else {
        let reasons = answers.iter().map(|(address, answer)| match answer {
            Ok(_) => format!("{address} belongs to no cluster yet"),
            Err(reason) => format!("{address} does not answer: {reason}"),
        });
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        return Err(format!("{reasons}. Start a server of the cluster, or name another one after -s"));
    };
    let (mut members, mut strangers) = (Vec::new(), Vec::new());
    for server in &list {
        let position = answers.iter().position(|(address, _)| *address == server.address);
        let answer = position.map(|position| answers.swap_remove(position).1);
        let answer = answer.unwrap_or_else(|| Err("too many servers were named to ask all of them".into()));
        members.push(Member {
            server: server.clone(),
            answer,
            is_foreign: foreign.contains(&server.address),
        });
    }
    let unlisted = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(address, _)| address.clone());
    let unlisted = unlisted.collect();
    for (address, answer) in answers {
        // A server may have several names, and then has the same list.
        if let Ok((view, _)) = answer
            && view.servers != list
            && !foreign.contains(&address)
        {
            strangers.push((address, view));
        }
    }
    Ok(Survey { leader, members, strangers, unlisted, clusters })
}

/// Returns the clusters that are alive, and the addresses that answer for another than the first.
fn sort_into_clusters(claims: &[Claim], named: &[String]) -> (Vec<Cluster>, Vec<String>) {
    let all = census::clusters(claims);
    let alive = all.iter().enumerate().filter(|(_, cluster)| cluster.is_alive());
    let mut alive: Vec<_> = alive.map(|(at, cluster)| (census::weight(&all, at, named), cluster)).collect();
    alive.sort_by_key(|(named, cluster)| Reverse((*named, cluster.servers().len())));
    let heaviest = || all.iter().enumerate().min_by_key(|(at, _)| Reverse(census::weight(&all, *at, named)));
    let first = alive.first().map(|(_, cluster)| *cluster).or_else(|| Some(heaviest()?.1));
    let is_foreign = |claim: &&Claim| {
        alive.iter().skip(1).any(|(_, other)| other.has_answer_of(&claim.address))
            || first.is_some_and(|first| first.excludes(claim))
    };
    let foreign = claims.iter().filter(is_foreign).map(|claim| claim.address.clone()).collect();
    let clusters = alive.into_iter().map(|(named, cluster)| Cluster {
        leader: cluster.leader().map(|leader| leader.address.clone()),
        servers: cluster.servers().to_vec(),
        named,
        description: cluster.describe(),
    });
    (clusters.collect(), foreign)
}

/// Returns what a server says about its cluster. The leader sends nothing to a spare, whose table has what it
/// has found out by itself.
async fn claim(client: &Client, address: &str, view: &ServerView) -> Claim {
    let leader = view.leader.as_ref().map(|leader| leader.address.clone());
    let rows = match leader {
        Some(_) => Vec::new(),
        None => client.status_of(address, "dqlite_servers").await.unwrap_or_default(),
    };
    let learned: Vec<Server> = rows.iter().filter_map(server_in).collect();
    let servers = if learned.is_empty() { view.servers.clone() } else { learned };
    Claim { address: address.into(), leader, servers, lineage: client.lineage_of(address).await }
}

async fn ask_all(client: &Client, addresses: Vec<String>) -> (Vec<(String, Answer)>, Vec<Claim>) {
    let mut known = Vec::new();
    let mut waiting: VecDeque<String> = VecDeque::new();
    let mut learn = |addresses: Vec<String>, waiting: &mut VecDeque<String>| {
        for address in addresses {
            if !known.contains(&address) && known.len() < ASKED_MAX {
                known.push(address.clone());
                waiting.push_back(address);
            }
        }
    };
    learn(addresses, &mut waiting);
    let (mut asked, mut answers, mut claims) = (JoinSet::new(), Vec::new(), Vec::new());
    loop {
        while asked.len() < ASKED_AT_ONCE
            && let Some(address) = waiting.pop_front()
        {
            let client = client.clone();
            asked.spawn(async move {
                let answer = ask(&client, &address).await;
                let claim = match &answer {
                    Ok((view, _)) => Some(claim(&client, &address, view).await),
                    Err(_) => None,
                };
                (address, answer, claim)
            });
        }
        let Some(done) = asked.join_next().await else { return (answers, claims) };
        let Ok((address, answer, claim)) = done else { continue };
        if let Some(claim) = claim {
            let named = claim.servers.iter().map(|server| server.address.clone()).chain(claim.leader.clone());
            learn(named.collect(), &mut waiting);
            claims.push(claim);
        }
        answers.push((address, answer));
    }
}

/// Asks one server.
pub async fn ask(client: &Client, address: &str) -> Answer {
    let asking = async {
        client.await_name(address).await?;
        let begun = Instant::now();
        Ok((client.view_of(address).await?, begun.elapsed()))
    };
    match asking.await {
        Ok(answer) => Ok(answer),
        Err(Error::NotCommitted(cause)) => {
            let text = cause.to_string();
            let prefix = format!("cannot connect to {address}: ");
            Err(text.strip_prefix(&prefix).unwrap_or(&text).to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use dqlite::tooling::census::ClusterId;

    use super::*;

    #[test]
    fn a_server_with_the_same_list_and_another_id_is_foreign() {
        let server = |(id, address): (u64, &str)| Server { id, address: address.into(), role: Role::Voter };
        let claim = |address: &str, leader: Option<&str>, cluster: &str| Claim {
            address: address.into(),
            leader: leader.map(String::from),
            servers: (1..).zip(["a", "b", "c"]).map(server).collect(),
            lineage: Some(cluster.repeat(32).parse::<ClusterId>().unwrap().into()),
        };
        for leader in [Some("b"), None] {
            let claims = [claim("a", None, "2"), claim("b", leader, "1"), claim("c", leader, "1")];
            let (clusters, foreign) = sort_into_clusters(&claims, &["a".into()]);
            assert_eq!((clusters.len(), foreign), (1, vec!["a".to_owned()]));
        }
    }
}
