//! Groups servers into clusters by what each server reports, and decides which of those clusters a client
//! belongs to.
//!
//! The addresses that a client knows can lead to more than one cluster. For example, a server that has lost
//! its disk may have bootstrapped a new cluster, or an address may have been reassigned. A client that simply
//! followed the first leader to respond could then read and write the wrong database.
//!
//! So when a client searches for the leader, it collects a [`ServerClaim`] from each server. A claim contains
//! that server's leader, its list of members and its [cluster id] (a random number that identifies a
//! cluster). This module evaluates the claims. It does no I/O.
//!
//! # Choosing a cluster
//!
//! Servers are grouped by their cluster id. A client that already knows the id of its cluster stays with that
//! cluster. A client that knows no id yet must choose.
//!
//! The choice depends on the client's *known servers* ([`Electorate`]): the addresses that the application
//! has configured, and those that the client has learned from an earlier list of members. (Members that hold
//! no data are not taken from that list.) If the known servers all report the same id, the client adopts it.
//! If they report different ids, the first of these rules that applies decides:
//!
//! 1. After a loss of the quorum, an operator can rebuild a cluster from a surviving server. The rebuilt
//!    cluster gets a new id, and also reports its former id. It wins against any servers that still have the
//!    former id.
//! 2. The cluster whose list of members contains more of the known servers wins.
//! 3. The cluster from which more of the known servers have responded wins.
//! 4. Otherwise the result is a tie, and the client reports an error instead of guessing.
//!
//! Having a leader is deliberately not among these rules. For example, an application configures S1, S2 and
//! S3. S1 and S2 report the id X and list all three servers, but are in the middle of an election. S3 was
//! wiped, and now leads a cluster of its own with the id Y. X lists three of the known servers and Y lists
//! one. So the client ignores S3, and waits for X to elect a leader.
//!
//! The choice can only use the responses that have arrived. If all servers of the right cluster respond too
//! late, a client that knows no id yet can choose the wrong cluster.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::cmp::Reverse;

use crate::cluster_id::{ClusterId, ClusterMatch, Lineage, compare, lists_agree};
use crate::values::{Row, Server};
use crate::wire::role::Role;

/// One server's report about its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerClaim {
    /// Address at which the server was asked.
    pub address: String,
    /// Address of the leader, according to this server.
    pub leader: Option<String>,
    /// The servers of the cluster, according to this server. Empty if it knows none.
    pub servers: Vec<Server>,
    /// Current and former ids of the cluster, if the server reports them.
    pub lineage: Option<Lineage>,
}

/// A server's response to the request MEMBERS, which asks for the servers and the id of its cluster.
#[derive(Debug, Clone, Default)]
pub struct MemberListing {
    /// The servers of the cluster, according to this server.
    pub servers: Vec<Server>,
    /// Current and former ids of the cluster, if the server reports them.
    pub lineage: Option<Lineage>,
    /// Whether the cluster has only just been bootstrapped and has no id yet.
    pub is_new: bool,
}

impl MemberListing {
    /// Fails if the server belongs to a different cluster than the `known` one. The error text is meant to
    /// follow the server's address in a sentence.
    pub fn check(&self, known: Option<ClusterId>) -> Result<(), String> {
        match known {
            Some(known) if self.is_new => {
                Err(format!("belongs to another cluster, a new one instead of {known}"))
            }
            _ => check_cluster(known, self.lineage.as_ref()),
        }
    }

    /// Returns the current id of the cluster, if the server reports one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Returns whether a client must consult its other servers before it reads from this server. That is
    /// necessary unless the response shows that the server belongs to the client's `cluster` or, without ids,
    /// matches the client's list of `servers`. The response must have passed [`MemberListing::check`].
    pub fn needs_cluster_check(&self, cluster: Option<ClusterId>, servers: &[Server]) -> bool {
        let has_no_ids = self.lineage.is_none() && !self.is_new;
        let seems_same = || has_no_ids && lists_agree(entries(servers), entries(&self.servers));
        !compare(cluster, self.lineage.as_ref()).is_same_or(seems_same)
    }

    /// Returns whether a client that knows this `cluster` id and these `servers` can accept the response
    /// without a new search for the leader.
    ///
    /// The only change that is accepted is an added server. After any other change, a clone of the client's
    /// cluster may have taken over the address.
    pub fn is_unchanged(&self, cluster: Option<ClusterId>, servers: &[Server]) -> bool {
        self.check(cluster).is_ok()
            && cluster.zip(self.cluster()).is_none_or(|(known, told)| known == told)
            && servers.iter().all(|server| has(&self.servers, server))
    }
}

/// Fails if a server has reported the id of a different cluster than the `known` one. The error text is meant
/// to follow the server's address in a sentence.
pub fn check_cluster(known: Option<ClusterId>, met: Option<&Lineage>) -> Result<(), String> {
    match (compare(known, met), known, met) {
        (ClusterMatch::Different, Some(known), Some(met)) => {
            Err(format!("belongs to another cluster, with the id {} instead of {known}", met.id))
        }
        _ => Ok(()),
    }
}

/// Group of responding servers that belong to the same cluster.
#[derive(Debug)]
pub struct ClusterGroup<'a> {
    /// Claims of the servers in this group. If any of them claims to lead, the first claim is that of the
    /// leader with the most followers.
    pub claims: Vec<&'a ServerClaim>,
}

/// Decision about which leader a client follows. See [`Electorate::verdict`].
#[derive(Debug, PartialEq, Eq)]
pub enum LeaderVerdict<'a> {
    /// This server leads the client's cluster.
    Leader(&'a ServerClaim),
    /// The client's cluster has no leader. If a different cluster has one, the text describes that cluster.
    NoLeader(Option<String>),
    /// Several clusters have equal support among the client's servers.
    Tie {
        /// Description of the tied clusters.
        text: String,
        /// Whether the clusters have no server in common. If they do have one, the tie may resolve itself,
        /// because one of the leaders may be about to step down.
        is_permanent: bool,
    },
}

impl ServerClaim {
    /// Returns whether the server names itself as the leader.
    pub fn leads(&self) -> bool {
        self.leader.as_ref() == Some(&self.address)
    }

    /// Returns whether the server's list of servers contains this address.
    pub fn lists(&self, address: &str) -> bool {
        lists(&self.servers, address)
    }

    /// Returns whether the cluster ids show that both servers belong to the same cluster.
    ///
    /// The check is made in both directions. A recovered cluster continues the former one, but a server that
    /// the recovery left out does not belong to the recovered cluster.
    pub fn compare_clusters(&self, other: &ServerClaim) -> ClusterMatch {
        let accepts = |one: &ServerClaim, other: &ServerClaim| {
            compare(one.lineage.as_ref().map(|lineage| lineage.id), other.lineage.as_ref())
        };
        match accepts(self, other) {
            ClusterMatch::Same => accepts(other, self),
            cluster_match => cluster_match,
        }
    }

    fn is_related_to(&self, other: &ServerClaim) -> bool {
        self.compare_clusters(other)
            .is_same_or(|| lists_agree(entries(&self.servers), entries(&other.servers)))
    }

    /// Whether more than half of the voters in this server's list have made a claim that satisfies `agrees`.
    fn has_majority(&self, claims: &[&ServerClaim], agrees: impl Fn(&ServerClaim) -> bool) -> bool {
        let voters = self.servers.iter().filter(|server| server.role == Role::Voter);
        let is_agreed = |voter: &&Server| claims.iter().any(|c| c.address == voter.address && agrees(c));
        2 * voters.clone().filter(is_agreed).count() > voters.count()
    }

    fn follows(&self, leader: &ServerClaim) -> bool {
        self.leader.as_ref() == Some(&leader.address) && self.is_related_to(leader)
    }
}

/// Converts a row of the status table `dqlite_servers` to a [`Server`].
pub fn server_in(row: &Row) -> Option<Server> {
    let role = match &*row.get::<String>("role").ok()? {
        "voter" => Role::Voter,
        "spare" => Role::Spare,
        _ => Role::Standby,
    };
    Some(Server { id: row.get::<i64>("id").ok()? as u64, address: row.get("address").ok()?, role })
}

/// Returns whether `servers` contains a server with the id and the address of `wanted`, in any role.
pub fn has(servers: &[Server], wanted: &Server) -> bool {
    servers.iter().any(|server| server.id == wanted.id && server.address == wanted.address)
}

/// Returns the id and the address of each server.
pub fn entries(servers: &[Server]) -> impl Iterator<Item = (u64, &str)> {
    servers.iter().map(|server| (server.id, &*server.address))
}

fn lists(servers: &[Server], address: &str) -> bool {
    servers.iter().any(|server| server.address == address)
}

fn overlap(one: &[Server], other: &[Server]) -> bool {
    one.iter().any(|server| lists(other, &server.address))
}

impl<'a> ClusterGroup<'a> {
    /// Returns the claim of the cluster's leader, if the leader has responded.
    pub fn leader(&self) -> Option<&'a ServerClaim> {
        Some(self.claims[0]).filter(|claim| claim.leads())
    }

    /// Returns the cluster's list of servers. It is the leader's list if the leader has responded.
    pub fn servers(&self) -> &'a [Server] {
        &self.claims[0].servers
    }

    /// Returns the current and former ids of the cluster, if any of its servers reports them.
    pub fn lineage(&self) -> Option<&'a Lineage> {
        self.claims.iter().find_map(|claim| claim.lineage.as_ref())
    }

    /// Returns the current id of the cluster, if any of its servers reports one.
    pub fn id(&self) -> Option<ClusterId> {
        self.lineage().map(|lineage| lineage.id)
    }

    /// Returns whether this cluster is the result of recovering `other`. The servers of `other` are then the
    /// ones that the recovery left out.
    pub fn is_recovery_of(&self, other: &ClusterGroup<'_>) -> bool {
        self.id() != other.id() && compare(other.id(), self.lineage()) == ClusterMatch::Same
    }

    /// Whether this address is a member of the cluster. Without a leader, any server's list may be the
    /// newest, so all lists count.
    fn lists(&self, address: &str) -> bool {
        match self.leader() {
            Some(leader) => leader.lists(address),
            None => self.claims.iter().any(|claim| claim.lists(address)),
        }
    }

    /// Returns whether the cluster ids prove that a server does not belong to this cluster.
    pub fn excludes(&self, claim: &ServerClaim) -> bool {
        self.claims.iter().any(|member| member.compare_clusters(claim) == ClusterMatch::Different)
    }

    /// Returns whether the server at this address has responded as a member of this cluster.
    pub fn has_answer_of(&self, address: &str) -> bool {
        self.claims.iter().any(|claim| claim.address == address)
    }

    /// Returns whether the cluster has a leader, or has enough responding voters to elect one.
    ///
    /// Servers that were removed from a cluster never count as alive. Their list of servers was replaced, and
    /// a list is replaced only when a majority of its voters has received the next list. So no majority can
    /// still have the old list.
    pub fn is_alive(&self) -> bool {
        let can_elect =
            |claim: &&ServerClaim| claim.has_majority(&self.claims, |c| c.servers == claim.servers);
        self.leader().is_some() || self.claims.iter().any(can_elect)
    }

    /// Describes the cluster in a clause for an error message.
    pub fn describe(&self) -> String {
        match self.leader() {
            Some(leader) => format!("{} leads {}", leader.address, self.name()),
            None => format!("{} have no leader", self.name()),
        }
    }

    fn name(&self) -> String {
        let id = self.id().map(|id| format!(" (id {id})")).unwrap_or_default();
        addresses(self.servers()) + &id
    }
}

fn addresses(servers: &[Server]) -> String {
    let addresses: Vec<&str> = servers.iter().map(|server| &*server.address).collect();
    format!("[{}]", addresses.join(", "))
}

/// Groups servers into clusters. Servers that report an empty list of servers are omitted.
///
/// Servers with different cluster ids belong to different clusters. Two cases need more than the id:
///
/// * C dqlite (Canonical's original implementation) reports no id. Such servers are grouped by comparing
///   their lists of servers ([`crate::cluster_id`]).
/// * A cluster that was started from copied data directories has the same id as the original. It is
///   recognised by having a leader of its own, whom a majority of its voters follows.
pub fn clusters(claims: &[ServerClaim]) -> Vec<ClusterGroup<'_>> {
    let all: Vec<&ServerClaim> = claims.iter().filter(|claim| !claim.servers.is_empty()).collect();
    let is_elected = |claim: &ServerClaim| claim.leads() && claim.has_majority(&all, |c| c.follows(claim));
    let followers =
        |claim: &ServerClaim| claim.leads().then(|| all.iter().filter(|c| c.follows(claim)).count());
    let mut sorted = all.clone();
    sorted.sort_by_cached_key(|claim| Reverse((is_elected(claim), followers(claim))));
    let mut clusters = Vec::<ClusterGroup<'_>>::new();
    for claim in sorted {
        // A leader that has been replaced no longer has a majority, and joins the group of its successor. Two
        // leaders that both have a majority lead two different clusters. That happens when the lost servers
        // of a recovered cluster come back.
        let is_own = |cluster: &ClusterGroup<'_>| {
            claim.is_related_to(cluster.claims[0]) && !is_elected(claim) && !cluster.excludes(claim)
        };
        let followed = clusters.iter().position(|c| is_own(c) && claim.follows(c.claims[0]));
        match followed.or_else(|| clusters.iter().position(is_own)) {
            Some(position) => clusters[position].claims.push(claim),
            None => clusters.push(ClusterGroup { claims: vec![claim] }),
        }
    }
    clusters
}

/// Returns how many of `addresses` belong to the cluster `clusters[position]`.
///
/// An address belongs to the cluster for which its server has responded. If the server has not responded for
/// any cluster that is [alive](ClusterGroup::is_alive), the address also belongs to every cluster that lists
/// it.
pub fn weight(clusters: &[ClusterGroup<'_>], position: usize, addresses: &[String]) -> usize {
    let cluster = &clusters[position];
    let belongs = |address: &&String| {
        let is_elsewhere = || clusters.iter().any(|other| other.has_answer_of(address) && other.is_alive());
        cluster.has_answer_of(address) || lists(cluster.servers(), address) && !is_elsewhere()
    };
    addresses.iter().filter(belongs).count()
}

/// The servers that a client knows. When responses come from several clusters, these servers decide which
/// cluster the client follows.
#[derive(Debug, Default)]
pub struct Electorate {
    /// Addresses that the application has named, without duplicates.
    pub named: Vec<String>,
    /// The addresses in `named`, plus those of the voters and stand-bys in a list of members that the client
    /// has received or loaded from disk. Spares, the members that do not store the Raft log, are left out.
    pub all: Vec<String>,
    /// Servers of the cluster that the client has followed so far.
    pub followed: Vec<Server>,
    /// Id of the cluster that the client has followed so far, or the id that the application has named.
    pub cluster: Option<ClusterId>,
}

/// Support for one cluster among the client's servers. Values are compared by `listed` first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Support {
    /// Number of the client's servers that the cluster lists, or that have responded as its members.
    listed: usize,
    /// Number of the client's servers that have responded as members of the cluster.
    answered: usize,
}

/// Returns those of `positions` for which `key` has its maximum.
fn highest<K: Ord>(mut positions: Vec<usize>, key: impl Fn(usize) -> K) -> Vec<usize> {
    let most = positions.iter().map(|at| key(*at)).max();
    positions.retain(|at| Some(key(*at)) == most);
    positions
}

impl Electorate {
    /// Returns the position in `clusters` of the client's cluster, whether or not that cluster has a leader.
    /// Returns several positions on a tie. All claims must have passed [`MemberListing::check`].
    pub fn choose(&self, clusters: &[ClusterGroup<'_>]) -> Vec<usize> {
        let is_left_out = |at: &usize| clusters.iter().any(|other| other.is_recovery_of(&clusters[*at]));
        let mut chosen: Vec<usize> = (0..clusters.len()).filter(|at| !is_left_out(at)).collect();
        let support = |at: usize| self.support(clusters, at);
        let has_id = |at: usize| clusters[at].id().is_some();
        if self.cluster.is_none() && chosen.iter().any(|at| has_id(*at) && support(*at).answered > 0) {
            // Require a response from one of the client's servers, because an address that only appears in a
            // list may have been reassigned. Also drop groups without an id that cannot elect a leader,
            // because they may consist of removed servers.
            chosen.retain(|at| support(*at).answered > 0 && (has_id(*at) || clusters[*at].is_alive()));
            chosen = highest(chosen, support);
            let ids: Vec<ClusterId> = chosen.iter().filter_map(|at| clusters[*at].id()).collect();
            if ids.iter().any(|id| *id != ids[0]) {
                return chosen;
            }
        }
        let is_known = |at: usize| compare(self.cluster, clusters[at].lineage()) == ClusterMatch::Same;
        let rank = |at: usize| (clusters[at].is_alive(), is_known(at), weight(clusters, at, &self.all));
        chosen = highest(chosen, rank);
        if chosen.iter().all(|at| !clusters[*at].is_alive()) {
            chosen.truncate(1);
        }
        chosen
    }

    /// Returns the support for a cluster. This includes the support for its clones, which have the same id,
    /// and for the clusters from which it was recovered.
    fn support(&self, clusters: &[ClusterGroup<'_>], position: usize) -> Support {
        let own = &clusters[position];
        let is_continued =
            |other: &&ClusterGroup<'_>| compare(other.id(), own.lineage()) == ClusterMatch::Same;
        let family = || clusters.iter().filter(is_continued).chain([own]);
        let has_answered = |address: &&String| family().any(|cluster| cluster.has_answer_of(address));
        let is_listed = |address: &&String| has_answered(address) || family().any(|c| c.lists(address));
        Support {
            listed: self.all.iter().filter(is_listed).count(),
            answered: self.all.iter().filter(has_answered).count(),
        }
    }

    /// Decides which leader the client follows. All claims must have passed [`MemberListing::check`].
    ///
    /// If two tied clusters list a common address, one of their leaders may be about to step down. The client
    /// then retries until its timeout before it reports the tie.
    pub fn verdict<'a>(&self, clusters: &[ClusterGroup<'a>]) -> LeaderVerdict<'a> {
        let Some(led) = clusters.iter().find(|cluster| cluster.leader().is_some()) else {
            return LeaderVerdict::NoLeader(None);
        };
        let outvoted = |loser: &ClusterGroup<'_>, winner: String| {
            let loser = loser.describe();
            let text = format!("there are two clusters: {loser}, but this client belongs to {winner}");
            LeaderVerdict::NoLeader(Some(text))
        };
        let position = match self.choose(clusters)[..] {
            [] => return LeaderVerdict::NoLeader(None),
            [position] => position,
            [one, other, ..] => {
                let text = format!("{}, and {}", clusters[one].describe(), clusters[other].describe());
                let is_permanent = !overlap(clusters[one].servers(), clusters[other].servers());
                return LeaderVerdict::Tie { text, is_permanent };
            }
        };
        let best = &clusters[position];
        let Some(leader) = best.leader() else { return outvoted(led, best.name()) };
        if compare(self.cluster, best.lineage()) == ClusterMatch::Same {
            return LeaderVerdict::Leader(leader);
        }
        // The ids do not prove that `best` is the client's cluster. A cluster without an id that is down
        // remains the client's cluster if it has more of the named addresses.
        let down = clusters.iter().filter(|cluster| !cluster.is_alive() && cluster.id().is_none());
        let named = weight(clusters, position, &self.named);
        let has_more = |servers: &&[Server]| {
            !overlap(servers, best.servers())
                && self.named.iter().filter(|address| lists(servers, address)).count() > named
        };
        match down.map(ClusterGroup::servers).chain([&self.followed[..]]).find(has_more) {
            Some(servers) => outvoted(best, addresses(servers)),
            None => LeaderVerdict::Leader(leader),
        }
    }

    /// Returns a cluster that wins against, or ties with, the cluster of `server`. `None` means that the
    /// client may use `server`.
    pub fn rival_of<'c, 'a>(
        &self,
        clusters: &'c [ClusterGroup<'a>],
        server: &ServerClaim,
    ) -> Option<&'c ClusterGroup<'a>> {
        let is_rival = |cluster: &&ClusterGroup<'_>| {
            let has_same_id = cluster.id().is_some() && server.lineage.is_some();
            let may_be_own =
                has_same_id || server.servers.is_empty() || cluster.has_answer_of(&server.address);
            cluster.excludes(server) || !may_be_own
        };
        let is_known =
            |cluster: &&ClusterGroup<'_>| compare(self.cluster, cluster.lineage()) == ClusterMatch::Same;
        let chosen = self.choose(clusters).into_iter().map(|at| &clusters[at]);
        chosen.chain(clusters.iter().filter(is_known)).find(is_rival)
    }

    /// Returns whether more than half of the client's servers have responded as members of this leader's
    /// cluster, without naming a different leader. After that, only a response with a different cluster id
    /// can change the verdict.
    pub fn confirms(&self, clusters: &[ClusterGroup<'_>], leader: &ServerClaim) -> bool {
        let own = clusters.iter().filter(|cluster| cluster.leader() == Some(leader));
        let agrees = |claim: &&&ServerClaim| claim.leader.is_none() || claim.leader == leader.leader;
        let agreed = own.flat_map(|cluster| &cluster.claims).filter(agrees);
        2 * agreed.filter(|claim| self.all.contains(&claim.address)).count() > self.all.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses claims such as "b>a:abc", where b names the leader a and the voters a, b and c. Digits
    /// at the end are the ids of its cluster, the current one first.
    fn claims(text: &str) -> Vec<ServerClaim> {
        let claim = |word: &str| {
            let (head, list) = word.split_once(':').unwrap();
            let (address, leader) = head.split_once('>').unwrap();
            let leader = (!leader.is_empty()).then(|| leader.into());
            let ids: Vec<_> = list.chars().filter_map(|c| ClusterId::new(c.to_digit(10)?.into())).collect();
            let lineage = ids.split_first().map(|(id, former)| Lineage { id: *id, former: former.to_vec() });
            let servers = voters(list.trim_end_matches(char::is_numeric));
            ServerClaim { address: address.into(), leader, servers, lineage }
        };
        text.split(' ').map(claim).collect()
    }

    /// The bootstrap nodes a and x have the same id.
    fn voters(list: &str) -> Vec<Server> {
        let id = |name| if name == 'x' { 'a' } else { name } as u64;
        list.chars().map(|name| Server { id: id(name), address: name.into(), role: Role::Voter }).collect()
    }

    fn verdict(named: &str, followed: &str, text: &str) -> String {
        let named: Vec<String> = named.chars().map(String::from).collect();
        let electorate = Electorate { all: named.clone(), named, followed: voters(followed), cluster: None };
        let mut claims = claims(text);
        let mut found = Vec::new();
        for _ in 0..claims.len() {
            claims.rotate_left(1);
            found.push(match electorate.verdict(&clusters(&claims)) {
                LeaderVerdict::Leader(leader) => leader.address.clone(),
                LeaderVerdict::NoLeader(_) => "none".into(),
                LeaderVerdict::Tie { is_permanent, .. } => if is_permanent { "tie" } else { "doubt" }.into(),
            });
        }
        found.dedup();
        found.join(" or ")
    }

    #[test]
    fn the_cluster_with_most_of_the_named_servers_is_followed() {
        for (named, answers, expected) in [
            ("abc", "a>a:a b>b:abc c>b:abc", "b"),
            ("xbc", "x>x:x b>b:abc c>b:abc", "b"),
            // A silent server belongs to the cluster that lists it.
            ("abc", "a>a:a b>b:abc", "b"),
            // The size of a cluster does not count.
            ("xya", "x>x:xy y>x:xy a>a:abcde b>a:abcde c>a:abcde", "x"),
            ("xa", "x>x:x a>a:a", "tie"),
            ("xb", "x>x:x a>a:abc b>a:abc c>a:abc", "tie"),
            ("ab", "a>a:a b>b:abc c>b:abc", "doubt"),
            // The lost servers of a recovery have returned.
            ("abcde", "a>a:ab b>a:ab c>c:abcde d>c:abcde e>c:abcde", "c"),
        ] {
            assert_eq!(verdict(named, "", answers), expected, "{named}: {answers}");
        }
    }

    #[test]
    fn a_cluster_without_a_leader_is_not_left_for_another_one() {
        // The others have not noticed yet that their leader has lost its disk, or they elect the next one.
        assert_eq!(verdict("abc", "", "a>a:a b>a:abc c>a:abc"), "none");
        assert_eq!(verdict("abc", "", "a>a:a b>:abc c>:abc"), "none");
        assert_eq!(verdict("xbc", "", "x>x:x b>:abc"), "none");
        assert_eq!(verdict("xbc", "abc", "x>x:x"), "none");
    }

    #[test]
    fn the_named_servers_decide_by_their_id() {
        // The server b of another cluster has the address of a dead one.
        let moved = "a>:abc1 b>y:byz2 y>y:byz2 z>y:byz2";
        for (named, answers, expected) in [
            ("abc", moved, "none"),
            ("ab", moved, "none"),
            ("a", moved, "none"),
            ("byz", moved, "y"),
            ("ay", moved, "doubt"),
            ("a", "a>b:abc1 b>b:b2", "none"),
            ("a", "a>:abc1 b>b:b", "none"),
            ("abc", "a>:abc1 b>b:bc2 c>b:bc2", "none"),
            ("ab", "a>a:a2 b>b:abc1 c>b:abc1", "b"),
            // The cluster was built again, and one server has kept its directory.
            ("abc", "a>:abc1 b>b:abc2 c>b:abc2", "b"),
            ("a", "a>:abc1 b>b:abc2 c>b:abc2", "none"),
            ("ab", "a>:abc1 b>b:abc2 c>b:abc2", "doubt"),
            // Servers without an id.
            ("abc", "a>a:a1 b>:ab c>:abc", "a"),
            ("xbc", "x>x:x1 b>:abc", "none"),
            ("abc", "a>a:a1 b>b:abc c>b:abc", "b"),
        ] {
            assert_eq!(verdict(named, "", answers), expected, "{named}: {answers}");
        }
    }

    #[test]
    fn a_recovered_cluster_wins_against_the_servers_that_it_has_left_out() {
        for (named, answers, expected) in [
            ("abc", "a>a:a21 b>b:abc1 c>b:abc1", "a"),
            ("b", "a>a:a21 b>b:abc1 c>b:abc1", "a"),
            ("abc", "a>a:a321 b>b:b21 c>:abc1", "a"),
            ("xbc", "x>x:x21 b>:abc1", "x"),
            ("abc", "a>:ad21 b>b:abc1 c>b:abc1", "none"),
            ("abc", "a>a:a21 b>b:b31 c>:abc1", "tie"),
        ] {
            assert_eq!(verdict(named, "", answers), expected, "{named}: {answers}");
        }
    }

    #[test]
    fn former_leaders_and_former_members_are_no_second_cluster() {
        for (named, followed, answers, expected) in [
            ("ab", "", "a>a:abc b>b:abc c>b:abc", "b"),
            ("ad", "", "a>a:abc b>d:bcd d>d:bcd", "d"),
            // The cluster was reduced to one server, and the others still run.
            ("abcde", "abcde", "a>a:a b>:ab c>:abc d>:abcd e>:abcde", "a"),
            // It was recovered from one server, at the same address or at a new one.
            ("abc", "abc", "a>a:a b>:abc", "a"),
            ("ax", "a", "x>x:x", "x"),
        ] {
            assert_eq!(verdict(named, followed, answers), expected, "{named}: {answers}");
        }
    }
}
