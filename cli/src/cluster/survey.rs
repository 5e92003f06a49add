//! Survey of a cluster: every server is asked what it knows. Needs no leader, and finds servers that cannot
//! be reached or that disagree.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use dqlite::tooling::census::{self, ClusterId, Electorate, ServerClaim, certificate, server_in};
use dqlite::{Client, Error, Role, Server, ServerView};
use tokio::task::JoinSet;

use crate::foreign_messages;

/// Number of servers that are asked at the same time.
const ASKED_AT_ONCE: usize = 16;
/// Number of servers that are asked in total. A server may name any number of others.
const ASKED_MAX: usize = 1000;

/// Advice after a refused certificate.
pub const CERTIFICATE_ADVICE: &str = "Check --cert and --key.";

/// Answer of a server, with the time that it took.
type Answer = Result<(ServerView, Duration), NoAnswer>;

/// Reason why one server has not answered. A command usually goes on, and shows the reason in its report.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct NoAnswer(pub String);

/// Server of the cluster, and what it knows.
pub struct Member {
    /// Id, address and role, as the leader knows them.
    pub server: Server,
    /// Knowledge of the server itself, or the reason why it does not answer.
    pub answer: Answer,
    /// Its answer for another cluster, with which it is of no use to this one.
    pub foreign: Option<Foreign>,
}

/// Server that answers for another cluster than the surveyed one.
#[derive(Clone, Debug, PartialEq)]
pub struct Foreign {
    /// Address at which it answers.
    pub address: String,
    /// Id of its cluster, if it tells one.
    pub cluster: Option<ClusterId>,
    /// Whether the surveyed cluster is a recovery of that one.
    pub is_left_out: bool,
}

/// One of several clusters that the servers belong to.
pub struct Cluster {
    /// Address of its leader.
    pub leader: Option<String>,
    /// Its list of servers.
    pub servers: Vec<Server>,
    /// Whether it is the cluster of a client with the named addresses, or one of those in a tie.
    pub is_chosen: bool,
    /// Whether the first cluster is a recovery of this one.
    pub is_left_out: bool,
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
    /// Servers that were named and answer for another cluster, and that no cluster below lists.
    pub outsiders: Vec<Foreign>,
    /// Clusters that have a leader or can elect one, after the one that clients with the named addresses
    /// choose. The other fields are about the first.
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
        let recovery = match &self.clusters[1..] {
            [second] if second.is_left_out => " The first is a recovery of the second.",
            others if others.iter().all(|other| other.is_left_out) => {
                " The first is a recovery of the others."
            }
            _ => "",
        };
        Some(format!("There are {count} clusters: {}.{recovery}", all.join(", and ")))
    }

    /// Whether two clusters have the same share in the named addresses, so that clients follow neither.
    pub fn is_tie(&self) -> bool {
        matches!(&self.clusters[..], [_, second, ..] if second.is_chosen)
    }
}

impl Member {
    /// Returns what the server knows, if it answers for this cluster.
    pub fn view(&self) -> Option<&ServerView> {
        let (view, _) = self.answer.as_ref().ok()?;
        self.foreign.is_none().then_some(view)
    }

    /// Whether the server votes.
    pub fn is_voter(&self) -> bool {
        self.server.role == Role::Voter
    }
}

/// Asks the servers with these addresses, and all that they name. The time limit of the client is that of
/// each answer.
pub async fn survey(client: &Client, mut addresses: Vec<String>) -> Result<Survey> {
    let (mut answers, claims) = ask_all(client, addresses.clone()).await;
    addresses.sort();
    addresses.dedup();
    let (clusters, foreign) = sort_into_clusters(&claims, &addresses);
    let foreign_at = |address: &str| foreign.iter().find(|foreign| foreign.address == address);
    let views = || {
        let own = answers.iter().filter(|(address, _)| foreign_at(address).is_none());
        own.filter_map(|(address, answer)| Some((address, &answer.as_ref().ok()?.0)))
    };
    let leading = clusters.first().and_then(|cluster| cluster.leader.as_ref());
    let leading = views().find(|(address, _)| Some(*address) == leading).map(|(_, view)| view);
    let leader = leading.and_then(|view| view.leader.clone());
    let lists = || views().map(|(_, view)| &view.servers).filter(|servers| !servers.is_empty());
    let usual = || lists().max_by_key(|list| lists().filter(|other| other == list).count());
    let Some(list) = leading.map(|view| &view.servers).or_else(usual).cloned() else {
        bail!(why_no_list(&answers));
    };
    let mut members = Vec::new();
    let mut strangers = Vec::new();
    for server in &list {
        let position = answers.iter().position(|(address, _)| *address == server.address);
        let answer = position.map(|position| answers.swap_remove(position).1);
        let answer =
            answer.unwrap_or_else(|| Err(NoAnswer("too many servers were named to ask all of them".into())));
        let foreign = foreign_at(&server.address).cloned();
        members.push(Member { server: server.clone(), answer, foreign });
    }
    answers.retain(|(address, _)| foreign_at(address).is_none());
    let unlisted = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(address, _)| address.clone());
    let unlisted = unlisted.collect();
    for (address, answer) in answers {
        // A server may have several names, and then has the same list.
        if let Ok((view, _)) = answer
            && view.servers != list
        {
            strangers.push((address, view));
        }
    }
    let listed = || clusters.iter().flat_map(|cluster| &cluster.servers).chain(&list);
    let outside = addresses.iter().filter(|address| listed().all(|server| server.address != **address));
    let outsiders = outside.filter_map(|address| foreign_at(address)).cloned().collect();
    Ok(Survey { leader, members, strangers, unlisted, outsiders, clusters })
}

/// Returns the error of a survey in which no server has told a list.
fn why_no_list(answers: &[(String, Answer)]) -> String {
    let reasons = |separator: &str| -> Vec<String> {
        let reasons = answers.iter().map(|(address, answer)| match answer {
            Ok(_) => format!("{address} belongs to no cluster yet"),
            Err(reason) => format!("{address}{separator}{reason}"),
        });
        reasons.collect()
    };
    match certificate::cause_among(&reasons(": ")) {
        Some(cause) if foreign_messages::is_not_permitted(&cause) => cause,
        Some(cause) => format!("{cause}. {CERTIFICATE_ADVICE}"),
        None => format!(
            "{}. Start a server of the cluster, or name another one after -s",
            reasons(" does not answer: ").join("; ")
        ),
    }
}

/// Returns [`Survey::clusters`], and the servers that answer for another cluster than the first.
fn sort_into_clusters(claims: &[ServerClaim], named: &[String]) -> (Vec<Cluster>, Vec<Foreign>) {
    let all = census::clusters(claims);
    let chosen = Electorate { all: named.to_vec(), ..Electorate::default() }.choose(&all);
    let mut shown: Vec<usize> =
        (0..all.len()).filter(|at| chosen.contains(at) || all[*at].is_alive()).collect();
    let rank = |at: usize| (chosen.contains(&at), census::weight(&all, at, named), all[at].servers().len());
    shown.sort_by_key(|at| Reverse(rank(*at)));
    let Some(first) = shown.first().map(|at| &all[*at]) else { return Default::default() };
    let mut foreign = Vec::new();
    for (at, cluster) in all.iter().enumerate() {
        let is_foreign = |claim: &&&ServerClaim| shown[1..].contains(&at) || first.excludes(claim);
        foreign.extend(cluster.claims.iter().filter(is_foreign).map(|claim| Foreign {
            address: claim.address.clone(),
            cluster: cluster.id(),
            is_left_out: first.is_recovery_of(cluster),
        }));
    }
    if shown.len() == 1 && !first.is_alive() {
        return (Vec::new(), foreign);
    }
    let clusters = shown.into_iter().map(|at| Cluster {
        leader: all[at].leader().map(|leader| leader.address.clone()),
        servers: all[at].servers().to_vec(),
        is_chosen: chosen.contains(&at),
        is_left_out: first.is_recovery_of(&all[at]),
        description: all[at].describe(),
    });
    (clusters.collect(), foreign)
}

/// Returns what a server says about its cluster. The leader sends nothing to a spare, whose table has what it
/// has found out by itself.
async fn claim(client: &Client, address: &str, view: &ServerView) -> ServerClaim {
    let leader = view.leader.as_ref().map(|leader| leader.address.clone());
    let rows = match leader {
        Some(_) => Vec::new(),
        None => client.status_of(address, "dqlite_servers").await.unwrap_or_default(),
    };
    let learned: Vec<Server> = rows.iter().filter_map(server_in).collect();
    let servers = if learned.is_empty() { view.servers.clone() } else { learned };
    ServerClaim { address: address.into(), leader, servers, lineage: client.lineage_of(address).await }
}

async fn ask_all(client: &Client, addresses: Vec<String>) -> (Vec<(String, Answer)>, Vec<ServerClaim>) {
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
    let mut asked = JoinSet::new();
    let mut answers = Vec::new();
    let mut claims = Vec::new();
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
            Err(NoAnswer(foreign_messages::without_address(&cause.to_string(), address).to_owned()))
        }
        Err(error) => Err(NoAnswer(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the claim of a voter. Each digit of `ids` is an id of its cluster, the current one first.
    fn claim(address: &str, leader: Option<&str>, voters: &str, ids: &str) -> ServerClaim {
        let server = |name: char| Server { id: name.into(), address: name.into(), role: Role::Voter };
        let ids: Vec<ClusterId> = ids.bytes().filter_map(|digit| ClusterId::new(digit.into())).collect();
        let mut claim = ServerClaim {
            address: address.into(),
            leader: leader.map(String::from),
            servers: voters.chars().map(server).collect(),
            lineage: Some(ids[0].into()),
        };
        claim.lineage.as_mut().unwrap().former = ids[1..].to_vec();
        claim
    }

    /// Returns the leaders of the clusters, and the foreign addresses. Those that were left out have a "!".
    fn sorted(claims: &[ServerClaim], named: &str) -> [String; 2] {
        let named: Vec<String> = named.chars().map(String::from).collect();
        let (clusters, foreign) = sort_into_clusters(claims, &named);
        let leaders = clusters.iter().map(|cluster| cluster.leader.as_deref().unwrap_or("-"));
        let marked = |one: &Foreign| one.address.clone() + if one.is_left_out { "!" } else { "" };
        [leaders.collect(), foreign.iter().map(marked).collect()]
    }

    #[test]
    fn the_first_cluster_is_that_of_the_named_servers_or_its_recovery() {
        let beside = |a| [a, claim("b", Some("b"), "abc", "1"), claim("c", Some("b"), "abc", "1")];
        let rebuilt = beside(claim("a", None, "abc", "2"));
        assert_eq!(sorted(&rebuilt, "abc"), ["b", "a"]);
        assert_eq!(sorted(&rebuilt, "a"), ["-b", "bc"]);
        assert_eq!(sorted(&beside(claim("a", Some("a"), "a", "21")), "abc"), ["ab", "b!c!"]);
    }
}
