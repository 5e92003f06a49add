//! Census of servers: sorts them into clusters by what each of them says, and finds the cluster that a client
//! follows.
//!
//! Clusters are told apart by their ids, and the client's own servers say which id is meant. Servers of C
//! and of 0.1.0 tell none, and then their lists of servers decide ([`crate::cluster_id`]). A copy
//! of a cluster has its id, but a leader of its own.
//!
//! The servers of a client are those that it names, and the voters and stand-bys that it has stored or
//! learned. A new client takes their id, even while that cluster has no leader. If they have two ids, it
//! takes the cluster that lists more of them, or else the one for which more answer. A tie is an error, which
//! is retried until the timeout if the two list a common address. A recovered cluster wins against the
//! servers that it left out, however many they are. So a cluster whose servers all answer later than the
//! search waits can lose against a faster one.

use std::cmp::Reverse;

use crate::cluster_id::{ClusterId, Kinship, Lineage, compare, lists_agree};
use crate::values::{Row, Server};
use crate::wire::role::Role;

/// Knowledge of one server about its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerClaim {
    /// Address at which the server was asked.
    pub address: String,
    /// Address of the leader that it names.
    pub leader: Option<String>,
    /// Servers of its cluster. Empty if it knows none.
    pub servers: Vec<Server>,
    /// Ids of its cluster, if it tells them.
    pub lineage: Option<Lineage>,
}

/// Answer of a server to MEMBERS.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Its list of servers.
    pub servers: Vec<Server>,
    /// Ids of its cluster, if it has one.
    pub lineage: Option<Lineage>,
    /// Whether the cluster is so new that it has no id yet.
    pub is_new: bool,
}

impl Listing {
    /// Fails if the server belongs to another cluster than the `known` one. The text follows its address.
    pub fn check(&self, known: Option<ClusterId>) -> Result<(), String> {
        match known {
            Some(known) if self.is_new => {
                Err(format!("belongs to another cluster, a new one instead of {known}"))
            }
            _ => check_cluster(known, self.lineage.as_ref()),
        }
    }

    /// Returns the id of the cluster, if the server tells it.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.lineage.as_ref().map(|lineage| lineage.id)
    }

    /// Whether a client that knows this id and these servers must ask its other servers before it reads the
    /// copy of this one. The answer must have passed [`Listing::check`].
    pub fn needs_census(&self, cluster: Option<ClusterId>, servers: &[Server]) -> bool {
        let has_no_ids = self.lineage.is_none() && !self.is_new;
        let seems_same = || has_no_ids && lists_agree(entries(servers), entries(&self.servers));
        !compare(cluster, self.lineage.as_ref()).is_same_or(seems_same)
    }

    /// Whether a client that knows this id and these servers can take the answer without a search. After any
    /// change but a new server it cannot: a copy of its cluster may have the address by now.
    pub fn is_unchanged(&self, cluster: Option<ClusterId>, servers: &[Server]) -> bool {
        self.check(cluster).is_ok()
            && cluster.zip(self.cluster()).is_none_or(|(known, told)| known == told)
            && servers.iter().all(|server| has(&self.servers, server))
    }
}

/// Fails if a server has told the id of another cluster than the `known` one. The text follows its address.
pub fn check_cluster(known: Option<ClusterId>, met: Option<&Lineage>) -> Result<(), String> {
    match (compare(known, met), known, met) {
        (Kinship::Different, Some(known), Some(met)) => {
            Err(format!("belongs to another cluster, with the id {} instead of {known}", met.id))
        }
        _ => Ok(()),
    }
}

/// Servers that belong together.
#[derive(Debug)]
pub struct Cluster<'a> {
    /// Claims of the servers that answer. If any of them leads, the first one is that with the most
    /// followers.
    pub claims: Vec<&'a ServerClaim>,
}

/// Result of a census for a client.
#[derive(Debug, PartialEq, Eq)]
pub enum LeaderVerdict<'a> {
    /// This server leads the cluster of the client.
    Leader(&'a ServerClaim),
    /// The cluster of the client has no leader. The text names another cluster that has one.
    NoLeader(Option<String>),
    /// Clusters have the same number of the client's servers.
    Tie {
        /// Names the clusters.
        text: String,
        /// Whether they have no server in common. Otherwise one leader may be about to step down.
        is_lasting: bool,
    },
}

impl ServerClaim {
    /// Whether the server names itself as the leader.
    pub fn leads(&self) -> bool {
        self.leader.as_ref() == Some(&self.address)
    }

    /// Whether the list of the server has this address.
    pub fn lists(&self, address: &str) -> bool {
        lists(&self.servers, address)
    }

    /// Whether both servers belong to one cluster. Those that a recovery has left out do not belong to its
    /// result, so each must accept the other.
    pub fn kinship(&self, other: &ServerClaim) -> Kinship {
        let accepts = |one: &ServerClaim, other: &ServerClaim| {
            compare(one.lineage.as_ref().map(|lineage| lineage.id), other.lineage.as_ref())
        };
        match accepts(self, other) {
            Kinship::Same => accepts(other, self),
            kinship => kinship,
        }
    }

    fn is_related_to(&self, other: &ServerClaim) -> bool {
        self.kinship(other).is_same_or(|| lists_agree(entries(&self.servers), entries(&other.servers)))
    }

    /// Whether more than half of the voters in the list of this server make a claim with this property.
    fn has_majority(&self, claims: &[&ServerClaim], agrees: impl Fn(&ServerClaim) -> bool) -> bool {
        let voters = self.servers.iter().filter(|server| server.role == Role::Voter);
        let is_agreed = |voter: &&Server| claims.iter().any(|c| c.address == voter.address && agrees(c));
        2 * voters.clone().filter(is_agreed).count() > voters.count()
    }

    fn follows(&self, leader: &ServerClaim) -> bool {
        self.leader.as_ref() == Some(&leader.address) && self.is_related_to(leader)
    }
}

/// Converts a row of the table `dqlite_servers`.
pub fn server_in(row: &Row) -> Option<Server> {
    let role = match &*row.get::<String>("role").ok()? {
        "voter" => Role::Voter,
        "spare" => Role::Spare,
        _ => Role::Standby,
    };
    Some(Server { id: row.get::<i64>("id").ok()? as u64, address: row.get("address").ok()?, role })
}

/// Whether a list has a server with this id and address, in any role.
pub fn has(servers: &[Server], wanted: &Server) -> bool {
    servers.iter().any(|server| server.id == wanted.id && server.address == wanted.address)
}

/// Returns the ids and addresses of servers.
pub fn entries(servers: &[Server]) -> impl Iterator<Item = (u64, &str)> {
    servers.iter().map(|server| (server.id, &*server.address))
}

fn lists(servers: &[Server], address: &str) -> bool {
    servers.iter().any(|server| server.address == address)
}

fn overlap(one: &[Server], other: &[Server]) -> bool {
    one.iter().any(|server| lists(other, &server.address))
}

impl<'a> Cluster<'a> {
    /// Returns the claim of the leader, if it answers.
    pub fn leader(&self) -> Option<&'a ServerClaim> {
        Some(self.claims[0]).filter(|claim| claim.leads())
    }

    /// Returns the list of servers, which is that of the leader if there is one.
    pub fn servers(&self) -> &'a [Server] {
        &self.claims[0].servers
    }

    /// Returns the ids of the cluster, if one of its servers tells them.
    pub fn lineage(&self) -> Option<&'a Lineage> {
        self.claims.iter().find_map(|claim| claim.lineage.as_ref())
    }

    /// Returns the id of the cluster, if one of its servers tells it.
    pub fn id(&self) -> Option<ClusterId> {
        self.lineage().map(|lineage| lineage.id)
    }

    /// Whether a recovery has made this cluster of the other one, whose servers it has left out.
    pub fn is_recovery_of(&self, other: &Cluster<'_>) -> bool {
        self.id() != other.id() && compare(other.id(), self.lineage()) == Kinship::Same
    }

    /// Whether the cluster has this address. Without a leader, any of its lists may be the newest.
    fn lists(&self, address: &str) -> bool {
        match self.leader() {
            Some(leader) => leader.lists(address),
            None => self.claims.iter().any(|claim| claim.lists(address)),
        }
    }

    /// Whether the ids show that a server is none of this cluster.
    pub fn excludes(&self, claim: &ServerClaim) -> bool {
        self.claims.iter().any(|member| member.kinship(claim) == Kinship::Different)
    }

    /// Whether the server with this address has answered as a member.
    pub fn has_answer_of(&self, address: &str) -> bool {
        self.claims.iter().any(|claim| claim.address == address)
    }

    /// Whether the cluster has a leader or can elect one. Servers that were removed cannot: a list is
    /// replaced only if a majority of its voters gets the next one.
    pub fn is_alive(&self) -> bool {
        let can_elect =
            |claim: &&ServerClaim| claim.has_majority(&self.claims, |c| c.servers == claim.servers);
        self.leader().is_some() || self.claims.iter().any(can_elect)
    }

    /// Describes the cluster, as a part of a sentence.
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

/// Sorts servers into clusters. Omits those that know no servers.
pub fn clusters(claims: &[ServerClaim]) -> Vec<Cluster<'_>> {
    let all: Vec<&ServerClaim> = claims.iter().filter(|claim| !claim.servers.is_empty()).collect();
    let is_elected = |claim: &ServerClaim| claim.leads() && claim.has_majority(&all, |c| c.follows(claim));
    let followers =
        |claim: &ServerClaim| claim.leads().then(|| all.iter().filter(|c| c.follows(claim)).count());
    let mut sorted = all.clone();
    sorted.sort_by_cached_key(|claim| Reverse((is_elected(claim), followers(claim))));
    let mut clusters = Vec::<Cluster<'_>>::new();
    for claim in sorted {
        // A leader that was replaced has lost its majority. Two that have one lead two clusters, as after a
        // recovery whose lost servers have returned.
        let is_own = |cluster: &Cluster<'_>| {
            claim.is_related_to(cluster.claims[0]) && !is_elected(claim) && !cluster.excludes(claim)
        };
        let followed = clusters.iter().position(|c| is_own(c) && claim.follows(c.claims[0]));
        match followed.or_else(|| clusters.iter().position(is_own)) {
            Some(position) => clusters[position].claims.push(claim),
            None => clusters.push(Cluster { claims: vec![claim] }),
        }
    }
    clusters
}

/// Returns how many of these addresses belong to the cluster with this position. A server that has answered
/// for no cluster that is alive belongs to all that list it.
pub fn weight(clusters: &[Cluster<'_>], position: usize, addresses: &[String]) -> usize {
    let cluster = &clusters[position];
    let belongs = |address: &&String| {
        let is_elsewhere = || clusters.iter().any(|other| other.has_answer_of(address) && other.is_alive());
        cluster.has_answer_of(address) || lists(cluster.servers(), address) && !is_elsewhere()
    };
    addresses.iter().filter(belongs).count()
}

/// Servers of a client, which decide between clusters.
#[derive(Debug, Default)]
pub struct Electorate {
    /// Addresses that the application has named, each once.
    pub named: Vec<String>,
    /// Those addresses, and the ones of the voters and stand-bys that the client has learned.
    pub all: Vec<String>,
    /// Servers of the cluster that the client has followed so far.
    pub followed: Vec<Server>,
    /// Id of that cluster, or the one that the application has named.
    pub cluster: Option<ClusterId>,
}

/// Share of a cluster in the servers of a client. The first field counts most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Support {
    /// Number of those that it lists, or that have answered for it.
    listed: usize,
    /// Number of those that have answered for it.
    answered: usize,
}

/// Returns the positions that have the highest key.
fn highest<K: Ord>(mut positions: Vec<usize>, key: impl Fn(usize) -> K) -> Vec<usize> {
    let most = positions.iter().map(|at| key(*at)).max();
    positions.retain(|at| Some(key(*at)) == most);
    positions
}

impl Electorate {
    /// Returns the position of the cluster of the client, with or without a leader, or several on a tie. The
    /// clusters must have passed [`Listing::check`].
    pub fn choose(&self, clusters: &[Cluster<'_>]) -> Vec<usize> {
        let is_left_out = |at: &usize| clusters.iter().any(|other| other.is_recovery_of(&clusters[*at]));
        let mut chosen: Vec<usize> = (0..clusters.len()).filter(|at| !is_left_out(at)).collect();
        let support = |at: usize| self.support(clusters, at);
        let has_id = |at: usize| clusters[at].id().is_some();
        if self.cluster.is_none() && chosen.iter().any(|at| has_id(*at) && support(*at).answered > 0) {
            // An address that is only in a list may belong to anybody by now. Servers without an id that can
            // elect nobody may have been removed.
            chosen.retain(|at| support(*at).answered > 0 && (has_id(*at) || clusters[*at].is_alive()));
            chosen = highest(chosen, support);
            let ids: Vec<ClusterId> = chosen.iter().filter_map(|at| clusters[*at].id()).collect();
            if ids.iter().any(|id| *id != ids[0]) {
                return chosen;
            }
        }
        let is_known = |at: usize| compare(self.cluster, clusters[at].lineage()) == Kinship::Same;
        let rank = |at: usize| (clusters[at].is_alive(), is_known(at), weight(clusters, at, &self.all));
        chosen = highest(chosen, rank);
        if chosen.iter().all(|at| !clusters[*at].is_alive()) {
            chosen.truncate(1);
        }
        chosen
    }

    /// Returns the support of a cluster, with that of its copies and of the clusters that it continues.
    fn support(&self, clusters: &[Cluster<'_>], position: usize) -> Support {
        let own = &clusters[position];
        let is_continued = |other: &&Cluster<'_>| compare(other.id(), own.lineage()) == Kinship::Same;
        let family = || clusters.iter().filter(is_continued).chain([own]);
        let has_answered = |address: &&String| family().any(|cluster| cluster.has_answer_of(address));
        let is_listed = |address: &&String| has_answered(address) || family().any(|c| c.lists(address));
        Support {
            listed: self.all.iter().filter(is_listed).count(),
            answered: self.all.iter().filter(has_answered).count(),
        }
    }

    /// Decides which server the client follows. The clusters must have passed [`Listing::check`].
    pub fn verdict<'a>(&self, clusters: &[Cluster<'a>]) -> LeaderVerdict<'a> {
        let Some(led) = clusters.iter().find(|cluster| cluster.leader().is_some()) else {
            return LeaderVerdict::NoLeader(None);
        };
        let outvoted = |loser: &Cluster<'_>, winner: String| {
            let loser = loser.describe();
            let text = format!("there are two clusters: {loser}, but this client belongs to {winner}");
            LeaderVerdict::NoLeader(Some(text))
        };
        let position = match self.choose(clusters)[..] {
            [] => return LeaderVerdict::NoLeader(None),
            [position] => position,
            [one, other, ..] => {
                let text = format!("{}, and {}", clusters[one].describe(), clusters[other].describe());
                let is_lasting = !overlap(clusters[one].servers(), clusters[other].servers());
                return LeaderVerdict::Tie { text, is_lasting };
            }
        };
        let best = &clusters[position];
        let Some(leader) = best.leader() else { return outvoted(led, best.name()) };
        if compare(self.cluster, best.lineage()) == Kinship::Same {
            return LeaderVerdict::Leader(leader);
        }
        // A cluster without an id that is down is still that of the client.
        let down = clusters.iter().filter(|cluster| !cluster.is_alive() && cluster.id().is_none());
        let named = weight(clusters, position, &self.named);
        let has_more = |servers: &&[Server]| {
            !overlap(servers, best.servers())
                && self.named.iter().filter(|address| lists(servers, address)).count() > named
        };
        match down.map(Cluster::servers).chain([&self.followed[..]]).find(has_more) {
            Some(servers) => outvoted(best, addresses(servers)),
            None => LeaderVerdict::Leader(leader),
        }
    }

    /// Returns the cluster that is chosen instead of that of this server, or ties with it.
    pub fn rival_of<'c, 'a>(
        &self,
        clusters: &'c [Cluster<'a>],
        server: &ServerClaim,
    ) -> Option<&'c Cluster<'a>> {
        let is_rival = |cluster: &&Cluster<'_>| {
            let has_same_id = cluster.id().is_some() && server.lineage.is_some();
            let may_be_own =
                has_same_id || server.servers.is_empty() || cluster.has_answer_of(&server.address);
            cluster.excludes(server) || !may_be_own
        };
        let is_known = |cluster: &&Cluster<'_>| compare(self.cluster, cluster.lineage()) == Kinship::Same;
        let chosen = self.choose(clusters).into_iter().map(|at| &clusters[at]);
        chosen.chain(clusters.iter().filter(is_known)).find(is_rival)
    }

    /// Whether more than half of the servers have answered for the cluster of this leader and name no other
    /// one, so that only an id can change the verdict.
    pub fn confirms(&self, clusters: &[Cluster<'_>], leader: &ServerClaim) -> bool {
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

    /// The founders a and x have the same id.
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
                LeaderVerdict::Tie { is_lasting, .. } => if is_lasting { "tie" } else { "doubt" }.into(),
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
