//! Asks every server of a cluster for its view of the cluster, and combines the responses into a
//! [`ClusterSurvey`].
//!
//! An ordinary client talks only to the leader. That is not enough for `dqlite status`, which must work
//! without a leader, or for subcommands such as `dqlite remove`, which must know which servers are running.
//! So a survey asks each server directly for its leader and its list of servers. It starts with the addresses
//! that the user has given, and continues with every address that a response mentions.
//!
//! For example, the user gives only the address of S1. S1 reports that S2 leads and that the members are S1,
//! S2 and S3, so S2 and S3 are asked next. S2 confirms that it leads, and S3 times out. The survey then has
//! the leader S2 and three members, and records for S3 why it did not respond.
//!
//! The survey takes its list of members from the leader. If there is no leader, it takes the list that most
//! servers report.
//!
//! # Responses from several clusters
//!
//! The addresses may lead to more than one cluster, for example if a server has lost its disk and has
//! bootstrapped a new cluster. The survey therefore groups the responses by cluster, and describes one of
//! these clusters. It chooses by the same rules as an ordinary client, which normally prefers the cluster
//! that contains most of the user's addresses. The other clusters are recorded too, so that `dqlite status`
//! can warn about them.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use dqlite::tooling::clusters::{self, ClusterId, Electorate, ServerClaim, certificate, server_in};
use dqlite::tooling::failure::{NOT_PERMITTED, WAITS_FOR_CLUSTER};
use dqlite::{Cause, Client, Error, Role, Server, ServerView};
use tokio::task::JoinSet;

use crate::cluster::tables::ASKED_AT_ONCE;

/// Maximum number of servers that are asked in total. Without this limit, a server could name any number of
/// further addresses.
const ASKED_MAX: usize = 1000;

/// A server's view of the cluster and its response time, or the reason why the server has not responded.
type SurveyResponse = Result<(ServerView, Duration), NoAnswer>;

/// The reason why one server has not responded. A subcommand usually continues, and shows the reason in its
/// output.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NoAnswer {
    /// The server has a new data directory, and refuses all requests until it has found its cluster.
    #[error("{}", WAITS_FOR_CLUSTER.text)]
    WaitsForCluster,
    #[error("{0}")]
    Failed(String),
}

/// The error of a survey that has found no cluster, although no certificate was refused. Nodes that have only
/// just been started give this error too.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoCluster(String);

/// A server in the cluster's configuration, together with its response to the survey.
pub struct SurveyedMember {
    /// Id, address and role, from the cluster's list of servers.
    pub server: Server,
    /// The server's own view of the cluster, or the reason why it has not responded.
    pub answer: SurveyResponse,
    /// Set if the node at this address has responded as a member of another cluster. Such a node does not
    /// count as running for the surveyed cluster.
    pub foreign: Option<Foreign>,
}

/// A node that responds as a member of another cluster than the surveyed one.
#[derive(Clone, Debug, PartialEq)]
pub struct Foreign {
    /// Address at which the node responds.
    pub address: String,
    /// Id of the node's cluster, if the node reports one.
    pub cluster: Option<ClusterId>,
    /// Whether the surveyed cluster was made from the node's cluster by a forced recovery (`dqlite recover`)
    /// that left this node out.
    pub is_left_out: bool,
}

/// One of the clusters that the responding servers belong to.
pub struct SurveyedCluster {
    /// Address of the cluster's leader.
    pub leader: Option<String>,
    /// The cluster's list of servers.
    pub servers: Vec<Server>,
    /// Whether a client with the user's addresses would choose this cluster. In a tie, this is true for all
    /// tied clusters.
    pub is_chosen: bool,
    /// Whether the first cluster of [`ClusterSurvey::clusters`] was made from this cluster by a forced
    /// recovery.
    pub is_left_out: bool,
    /// The leader and the servers, for use inside a sentence.
    pub description: String,
}

/// The combined responses of all servers.
#[derive(Default)]
pub struct ClusterSurvey {
    /// The leader, if a server has confirmed that it leads.
    pub leader: Option<Server>,
    /// The servers in the leader's list. Without a leader, those in the list that most servers report.
    pub members: Vec<SurveyedMember>,
    /// Responding nodes whose addresses are not among the members, except for nodes that are known to belong
    /// to another cluster. These are removed servers, other names of members, and new addresses of members.
    pub unlisted: Vec<(String, ServerView)>,
    /// Nodes whose addresses the user has given, that belong to another cluster, and that are not listed in
    /// `members` or in any of the `clusters`.
    pub foreign_nodes: Vec<Foreign>,
    /// The clusters that were found. The first is the one that a client with the user's addresses would
    /// choose, and all other fields describe that cluster. The other clusters are included if they have a
    /// leader, could elect one, or are tied with the first.
    ///
    /// The list is empty if there is only one cluster, and that cluster can elect no leader.
    pub clusters: Vec<SurveyedCluster>,
}

impl ClusterSurvey {
    /// Returns the cluster's list of servers.
    pub fn servers(&self) -> Vec<Server> {
        self.members.iter().map(|member| member.server.clone()).collect()
    }

    /// Returns the member with this `id`.
    pub fn member(&self, id: u64) -> Option<&SurveyedMember> {
        self.members.iter().find(|member| member.server.id == id)
    }

    /// Returns all members except the one with this `id`.
    pub fn others(&self, id: u64) -> impl Iterator<Item = &SurveyedMember> {
        self.members.iter().filter(move |member| member.server.id != id)
    }

    /// Returns a sentence that describes the clusters if the survey has found several, and `None` otherwise.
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

    /// Returns whether the user's addresses point equally to two clusters, so that a client would follow
    /// neither.
    pub fn is_tie(&self) -> bool {
        matches!(&self.clusters[..], [_, second, ..] if second.is_chosen)
    }
}

impl SurveyedMember {
    /// Returns the server's view of the cluster, or `None` if the server has not responded or belongs to
    /// another cluster.
    pub fn view(&self) -> Option<&ServerView> {
        let (view, _) = self.answer.as_ref().ok()?;
        self.foreign.is_none().then_some(view)
    }

    /// Returns whether the server has the role of a voter, whether or not it responds.
    pub fn is_voter(&self) -> bool {
        self.server.role == Role::Voter
    }
}

/// Counts the voters among `members`. Returns the number that respond for this cluster, and the total number.
pub fn voters<'a>(members: impl Iterator<Item = &'a SurveyedMember>) -> (usize, usize) {
    let voters: Vec<_> = members.filter(|member| member.is_voter()).collect();
    (voters.iter().filter(|voter| voter.view().is_some()).count(), voters.len())
}

/// Returns whether a majority of the voters among `members` responds, so that they could elect a leader.
pub fn has_majority<'a>(members: impl Iterator<Item = &'a SurveyedMember>) -> bool {
    let (online, all) = voters(members);
    online > all / 2
}

/// Asks the servers at `addresses`, and all servers that their responses mention. The timeout of `client`
/// applies to each request separately. Fails if no server reports a list of servers.
pub async fn survey(client: &Client, mut addresses: Vec<String>) -> Result<ClusterSurvey> {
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
        return Err(why_no_list(&answers));
    };
    let mut members = Vec::new();
    for server in &list {
        let position = answers.iter().position(|(address, _)| *address == server.address);
        let answer = position.map(|position| answers.swap_remove(position).1);
        let answer = answer
            .unwrap_or_else(|| Err(NoAnswer::Failed("too many nodes were named to ask all of them".into())));
        let foreign = foreign_at(&server.address).cloned();
        members.push(SurveyedMember { server: server.clone(), answer, foreign });
    }
    answers.retain(|(address, _)| foreign_at(address).is_none());
    let unlisted = answers.into_iter().filter_map(|(address, answer)| Some((address, answer.ok()?.0)));
    let unlisted = unlisted.collect();
    let listed = || clusters.iter().flat_map(|cluster| &cluster.servers).chain(&list);
    let outside = addresses.iter().filter(|address| listed().all(|server| server.address != **address));
    let foreign_nodes = outside.filter_map(|address| foreign_at(address)).cloned().collect();
    Ok(ClusterSurvey { leader, members, unlisted, foreign_nodes, clusters })
}

/// Returns the advice for a refused TLS certificate, unless the `refusal` has advice of its own.
pub fn certificate_advice(refusal: &str) -> Option<&'static str> {
    let has_advice = certificate::lacks_rights(refusal) || refusal.contains(NOT_PERMITTED.text);
    (!has_advice).then_some("Check --cert and --key.")
}

/// Returns the error for a survey in which no server has reported a list of servers.
fn why_no_list(answers: &[(String, SurveyResponse)]) -> anyhow::Error {
    let is_waiting = |answer: &SurveyResponse| matches!(answer, Ok(_) | Err(NoAnswer::WaitsForCluster));
    let reasons = |separator: &str| -> Vec<String> {
        let reasons = answers.iter().map(|(address, answer)| match answer {
            Err(reason) if !is_waiting(answer) => format!("{address}{separator}{reason}"),
            Err(_) => format!("{address} is empty and belongs to no cluster yet"),
            Ok(_) => format!("{address} belongs to no cluster yet"),
        });
        reasons.collect()
    };
    if let Some(cause) = certificate::cause_among(&reasons(": ")) {
        return match certificate_advice(&cause) {
            Some(advice) => anyhow!("{cause}. {advice}"),
            None => anyhow!(cause),
        };
    }
    let advice = if answers.iter().any(|(_, answer)| is_waiting(answer)) {
        "If these nodes have had data, check that their volumes are mounted. To create a new cluster, start \
         all its nodes and run `dqlite init`. The log of a node says what it waits for"
    } else {
        "If the nodes are still starting, ask again in a few seconds. Otherwise start them, or check the \
         addresses"
    };
    NoCluster(format!("{}. {advice}", reasons(" does not answer: ").join("; "))).into()
}

/// Groups the responses by cluster. Returns the value of [`ClusterSurvey::clusters`], and the servers that
/// belong to another cluster than the first. `named` are the addresses that the user has given.
fn sort_into_clusters(claims: &[ServerClaim], named: &[String]) -> (Vec<SurveyedCluster>, Vec<Foreign>) {
    let all = clusters::clusters(claims);
    let chosen = Electorate { all: named.to_vec(), ..Electorate::default() }.choose(&all);
    let mut shown: Vec<usize> =
        (0..all.len()).filter(|at| chosen.contains(at) || all[*at].is_alive()).collect();
    let rank = |at: usize| (chosen.contains(&at), clusters::weight(&all, at, named), all[at].servers().len());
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
    let clusters = shown.into_iter().map(|at| SurveyedCluster {
        leader: all[at].leader().map(|leader| leader.address.clone()),
        servers: all[at].servers().to_vec(),
        is_chosen: chosen.contains(&at),
        is_left_out: first.is_recovery_of(&all[at]),
        description: all[at].describe(),
    });
    (clusters.collect(), foreign)
}

/// Collects what a server says about its cluster, for grouping the servers by cluster.
///
/// The leader sends nothing to a spare, so a spare's Raft configuration may be outdated. Its table
/// `dqlite_servers` has the list that the spare has learned by polling the other servers. That table is
/// therefore preferred for a server that knows no leader.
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

/// Asks the servers at `addresses` in parallel, and then every new address that a response mentions. Returns
/// the response or error for each address, and a claim for each server that has responded.
async fn ask_all(
    client: &Client,
    addresses: Vec<String>,
) -> (Vec<(String, SurveyResponse)>, Vec<ServerClaim>) {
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

/// Asks one server for its view of the cluster, and measures the response time. The time for resolving a host
/// name is not included.
pub async fn ask(client: &Client, address: &str) -> SurveyResponse {
    let asking = async {
        client.await_name(address).await?;
        let begun = Instant::now();
        Ok((client.view_of(address).await?, begun.elapsed()))
    };
    match asking.await {
        Ok(answer) => Ok(answer),
        Err(Error::NotCommitted(Cause::Refused(refusal))) if refusal.says(WAITS_FOR_CLUSTER) => {
            Err(NoAnswer::WaitsForCluster)
        }
        Err(Error::NotCommitted(cause)) => Err(NoAnswer::Failed(cause.without_address(address))),
        Err(error) => Err(NoAnswer::Failed(error.to_string())),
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
