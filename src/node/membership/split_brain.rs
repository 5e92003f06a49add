//! Prevents a split brain when the server that bootstrapped a cluster restarts with an empty data directory.
//!
//! With the C API, a server that has one of two reserved ids (`BOOTSTRAP_IDS`) and finds an empty directory
//! creates a new cluster with itself as the only voter. We call it the *bootstrap node*. If that server later
//! loses its disk, it bootstraps again, because nothing in an empty directory names the other servers. It
//! then leads an empty cluster while its real cluster continues without it, and clients may write to either
//! cluster.
//!
//! The bootstrap node cannot find the other servers, so they must find it:
//!
//! 1. Every voter keeps a connection to the server with a reserved id, and reconnects as soon as that server
//!    listens again ([`bootstrap_node_to_watch`]).
//! 2. A bootstrap node whose log shows no other server begins each start with a short *grace period*, which
//!    gives these voters time to reconnect. During that period, clients must wait before they open a database
//!    or change the configuration.
//! 3. When a server connects, the bootstrap node connects back as a client and asks that server for its Raft
//!    configuration. The incoming connection alone would prove nothing, because anybody can open one.
//!
//! If that configuration contains the bootstrap node, the node's real cluster still exists, and the node
//! stops serving the cluster that it has just created. What follows depends on whether the new cluster has
//! accepted a write:
//!
//! * If it has not, the node rejoins its real cluster. The node has forgotten its earlier votes and entries,
//!   so it does not vote until it has caught up.
//! * If it has, there are two histories, which only an operator can reconcile. The node halts, and writes the
//!   marker file [`OTHER_CLUSTER_MARK`], which makes further starts fail. Without that file, a service
//!   manager would restart the node, perhaps at a time when the other servers cannot reach it, and the node
//!   would serve clients again.
//!
//! # Example
//!
//! S1, with id 1, bootstrapped a cluster, and S2 and S3 joined. The log has 500 entries when the disk of S1
//! is replaced.
//!
//! 1. At 0 ms, S1 starts, writes its bootstrap configuration as entry 1, and elects itself. A client connects
//!    and waits, because the grace period lasts until 400 ms.
//! 2. At 50 ms, S2 reconnects to S1. S1 asks S2 for its configuration, and gets S1, S2 and S3.
//! 3. S1 has only entry 1, so it steps down and receives the 500 entries from the real leader. The client has
//!    written nothing to the wrong cluster.
//!
//! If S2 and S3 are unreachable instead, the grace period ends, and S1 commits the client's write as entry 2.
//! When S2 connects later, S1 halts and writes the marker file, so the split brain is at least detected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::Membership;
use super::admissions::{ConnectingServer, is_placeholder};
use super::probe::Probe;
use crate::cluster_id::record::IdRecord;
use crate::config::{BOOTSTRAP_IDS, KEPT_RECONNECT_MAX_MS};
use crate::net::connect::Connect;
use crate::node::raft_thread::inbound::Inbound;
use crate::raft::{Configuration, PeerIdentity, ServerId};
use crate::store::{OTHER_CLUSTER_MARK, read_mark, write_mark};
use crate::trace;

/// Grace period of a bootstrap node that has written nothing. The other voters make eight connection attempts
/// in this time. Each new cluster pays this delay once.
const GRACE_PERIOD: Duration = Duration::from_millis(400);
/// Grace period of a bootstrap node that has data. It is shorter, because a single-server cluster pays it at
/// every start.
const SHORT_GRACE_PERIOD: Duration = Duration::from_millis(150);
/// Grace period of a bootstrap node with a connect function, with or without data. The other voters call that
/// function less often, because a call can be expensive.
const CONNECT_FUNCTION_GRACE_PERIOD: Duration = Duration::from_millis(KEPT_RECONNECT_MAX_MS + 250);
/// Longest time by which the grace period is extended while a server has not replied yet.
const GRACE_EXTENSION_MAX: Duration = Duration::from_secs(3);

/// Largest number of servers that are asked at the same time. The limit is needed because anybody who
/// connects can name any address.
const QUESTIONS_MAX: usize = 8;
/// Number of attempts to ask one server, which may still be starting. `ATTEMPT_DELAY` is the pause between
/// two attempts.
const ATTEMPTS: u32 = 3;
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);
/// Largest number of addresses in the text of the marker file.
const ADDRESSES_NAMED_MAX: usize = 16;

/// Returns the server with a bootstrap id to which the server `own` must keep a connection open.
///
/// Returns `None` unless `own` is a voter. Other servers may have an outdated configuration, whose bootstrap
/// node left the cluster long ago.
pub fn bootstrap_node_to_watch(configuration: &Configuration, own: ServerId) -> Option<PeerIdentity> {
    let mut others = configuration.servers.iter().filter(|server| server.id != own);
    let bootstrap_node = others.find(|server| BOOTSTRAP_IDS.contains(&server.id.0))?;
    configuration
        .is_voter(own)
        .then(|| PeerIdentity { id: bootstrap_node.id, address: bootstrap_node.address.clone() })
}

/// Evidence that another cluster counts this server as a member.
#[derive(Debug)]
pub struct ClusterClaim {
    /// Id that this server has in the other cluster.
    pub id: ServerId,
    /// Addresses of the other cluster's servers.
    addresses: Vec<String>,
    /// The server of the other cluster that has connected to this node.
    claimant: PeerIdentity,
    /// The cluster id record that `claimant` has sent, if any.
    record: Option<IdRecord>,
}

/// Result of asking a connecting server for its configuration.
pub struct SplitBrainFinding {
    /// The claim of that server's cluster, or `None` if that cluster does not list this server or the server
    /// did not reply.
    pub claim: Option<ClusterClaim>,
    /// The connection from that server, if it was held back until this result.
    pub held: Option<Inbound>,
}

/// Fails with the text of the marker file if `directory` has that file, that is, if another cluster has
/// claimed this server during an earlier run. A forced recovery removes the file.
pub fn check_marker(directory: &Path) -> Result<(), String> {
    match read_mark(directory, OTHER_CLUSTER_MARK)? {
        Some(text) => Err(text.trim_end().into()),
        None => Ok(()),
    }
}

/// Runs the grace period of a bootstrap node, and asks connecting servers for their configurations. The Raft
/// thread owns this value.
///
/// # Limits
///
/// This protection relies on timing, and on the other voters being up. Servers that are given the addresses
/// of all members bootstrap through `member::bootstrap` instead, which relies on neither.
///
/// The grace period lasts 400 ms while the node has written nothing, and 150 ms otherwise. With a connect
/// function it lasts 800 ms. Voters that run C dqlite reconnect only once a second, so they may miss it.
///
/// By the time that a voter of the real cluster connects, new servers may already have joined the wrong
/// cluster. So the check does not end when the cluster grows. A leader also asks each connecting server that
/// it knows was never a member, and reads that server's messages only afterwards.
///
/// # Relation to the cluster id
///
/// The *cluster id*, the random number by which servers otherwise recognise another cluster, does not help
/// here, because it was lost with the directory. A bootstrap node makes its new cluster id final only after
/// its first write, so that it can adopt the old id if it rejoins. It does not vote after rejoining until it
/// has caught up; see [`amnesia`](crate::raft::amnesia).
///
/// Once its cluster id is final, the node keeps running if it has merely inherited the address of a server of
/// another cluster ([`SplitBrainCheck::concerns_this_server`]).
pub struct SplitBrainCheck {
    own: PeerIdentity,
    directory: PathBuf,
    connect: Connect,
    /// Runtime on which the servers are asked. It is not the Raft thread's runtime, because the host
    /// application's connect function may block for a long time.
    runtime: Handle,
    membership: Arc<Membership>,
    grace_period_end: Option<Instant>,
    questions: JoinSet<SplitBrainFinding>,
}

impl SplitBrainCheck {
    /// Creates the check for the server `own`. The check is idle until [`SplitBrainCheck::begin`] or
    /// [`SplitBrainCheck::ask`] is called.
    pub fn new(
        own: PeerIdentity,
        directory: &Path,
        connect: Connect,
        runtime: Handle,
        membership: Arc<Membership>,
    ) -> SplitBrainCheck {
        let directory = directory.to_owned();
        let questions = JoinSet::new();
        SplitBrainCheck { own, directory, connect, runtime, membership, grace_period_end: None, questions }
    }

    /// Starts the grace period. `has_written` says whether the log has any entry after the bootstrap
    /// configuration.
    pub fn begin(&mut self, has_written: bool) {
        // No grace period is needed for an abstract socket, or for a placeholder such as LXD's "1", because
        // no other machine can reach such an address.
        if self.own.address.starts_with('@') || is_placeholder(&self.own.address) {
            return;
        }
        let duration = if !self.connect.is_built_in() {
            CONNECT_FUNCTION_GRACE_PERIOD
        } else if has_written {
            SHORT_GRACE_PERIOD
        } else {
            GRACE_PERIOD
        };
        self.grace_period_end = Some(Instant::now() + duration);
        self.membership.set_grace_period(true);
    }

    /// Starts to ask the server behind a new connection whether its cluster lists this server.
    /// [`SplitBrainCheck::next`] returns the result.
    ///
    /// If `must_wait` is set, the connection is held back and returned with the result. Otherwise it is
    /// returned at once. The connection is also returned at once, and nobody is asked, if `QUESTIONS_MAX`
    /// requests are running or the server states this node's own address.
    pub fn ask(&mut self, inbound: Inbound, must_wait: bool) -> Option<Inbound> {
        if self.questions.len() >= QUESTIONS_MAX || inbound.peer.address == self.own.address {
            return Some(inbound);
        }
        let question =
            ask(self.connect.clone(), inbound.peer.clone(), inbound.record.clone(), self.own.clone());
        let (held, free) = if must_wait { (Some(inbound), None) } else { (None, Some(inbound)) };
        self.questions
            .spawn_on(async move { SplitBrainFinding { claim: question.await, held } }, &self.runtime);
        free
    }

    /// Whether [`SplitBrainCheck::next`] has anything to wait for.
    pub fn is_active(&self) -> bool {
        self.grace_period_end.is_some() || !self.questions.is_empty()
    }

    /// Waits for the next result of [`SplitBrainCheck::ask`], and meanwhile ends the grace period when it is
    /// due. This method is cancel safe.
    ///
    /// The grace period ends only inside this method, so it cannot end between the arrival of a claim and the
    /// caller's reaction to that claim.
    pub async fn next(&mut self) -> SplitBrainFinding {
        loop {
            let prolongation = if self.questions.is_empty() { Duration::ZERO } else { GRACE_EXTENSION_MAX };
            let end = self.grace_period_end.unwrap_or_else(Instant::now) + prolongation;
            tokio::select! {
                biased;
                Some(answer) = self.questions.join_next() => {
                    if let Ok(finding) = answer {
                        return finding;
                    }
                }
                () = sleep_until(end), if self.grace_period_end.is_some() => {
                    self.grace_period_end = None;
                    self.membership.set_grace_period(false);
                }
                else => std::future::pending().await,
            }
        }
    }

    /// Whether `claim` may really be about this server, and not about an earlier owner of its address.
    ///
    /// Every claim counts unless the two clusters have different cluster ids. If they do, the claim counts
    /// only if it names this server's id, and this server still runs at the address at which it bootstrapped.
    pub fn concerns_this_server(&self, claim: &ClusterClaim) -> bool {
        let connecting = ConnectingServer { server: &claim.claimant, record: claim.record.as_ref() };
        let configuration = self.membership.configuration();
        let has_stayed = configuration.get(self.own.id).is_some_and(|own| own.address == self.own.address);
        self.membership.refusal(connecting).is_none() || claim.id == self.own.id && has_stayed
    }

    /// Returns the text that explains why this server halts because of `claim`, and usually writes the marker
    /// file that prevents further starts.
    ///
    /// No marker is written if the server has no history of its own and was given a server list that names
    /// only itself. Such a server is meant to be alone, and has only been started at an address that is in
    /// use.
    pub fn give_up(&self, claim: &ClusterClaim, has_own_history: bool) -> String {
        let list = self.membership.hints().named().cluster;
        if has_own_history || list.is_empty() || list.iter().any(|address| *address != self.own.address) {
            return self.record(claim);
        }
        format!(
            "the address {} is in use: the cluster of {} has its node {} there. Start this node at \
             another address, or remove that one from its cluster. To take its place instead, start with a \
             new directory and the nodes of that cluster in the list",
            self.own.address,
            claim.claimant.address.escape_debug(),
            claim.id
        )
    }

    /// Writes the marker file that prevents further starts, and returns its text. This blocks on the disk, so
    /// the node must already have stopped serving.
    fn record(&self, claim: &ClusterClaim) -> String {
        let directory = self.directory.display();
        let mark = self.directory.join(OTHER_CLUSTER_MARK);
        let addresses = claim.addresses.iter().take(ADDRESSES_NAMED_MAX);
        let addresses: Vec<String> = addresses.map(|address| address.escape_debug().to_string()).collect();
        let mut text = format!(
            "two clusters: another cluster counts this node as a member, but this node has founded one \
             of its own, probably after its directory was lost. It serves no clients. What it has \
             acknowledged since is in {directory} and not in that cluster. To rejoin, rename that directory \
             and keep it, and start the node with a new one and the id {} ('dqlite serve --cluster {}' \
             finds the id). To read the old data, give the renamed directory an unused address with 'dqlite \
             recover --copy --from DIR --server {}@ADDRESS', and serve it there. If the other cluster has \
             added this node by mistake, remove it there, and then the marker file {}",
            claim.id,
            addresses.join(","),
            self.own.id,
            mark.display()
        );
        for joined in self.membership.servers().iter().filter(|server| server.id != self.own.id) {
            let address = joined.address.escape_debug();
            text += &format!(". The node at {address} has joined this one: rename its directory, too");
        }
        write_mark(&self.directory, OTHER_CLUSTER_MARK, &text);
        // Most users of the C API have logging off, and would otherwise learn the reason only when they stop
        // the node.
        if !tracing::enabled!(tracing::Level::ERROR) {
            trace::tell(&text);
        }
        text
    }
}

/// Asks the server `claimant` for its configuration. Returns a claim if that configuration contains the
/// address or the id of `own`.
async fn ask(
    connect: Connect,
    claimant: PeerIdentity,
    record: Option<IdRecord>,
    own: PeerIdentity,
) -> Option<ClusterClaim> {
    let PeerIdentity { id: other, address } = claimant.clone();
    for _ in 0..ATTEMPTS {
        let members = async { Probe::open(&connect, &address).await?.servers().await };
        match members.await.map(|list| list.servers) {
            // The configuration lacks the claimant's own id. That happens if the claimant was added to our
            // cluster with a wrong id, and so has received our own configuration.
            Ok(members) if members.iter().all(|member| member.id != other) => return None,
            Ok(members) => {
                let by_address = members.iter().find(|member| member.address == own.address);
                let id = by_address.or_else(|| members.iter().find(|member| member.id == own.id))?.id;
                let addresses: Vec<String> = members.into_iter().map(|member| member.address).collect();
                // A configuration with a single server is no claim: the address may lead to this server
                // itself, or to another bootstrap node that is alone.
                return (addresses.len() > 1).then_some(ClusterClaim { id, addresses, claimant, record });
            }
            Err(error) => tracing::debug!(address, %error, "a node that has connected does not answer"),
        }
        sleep(ATTEMPT_DELAY).await;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{configuration, peer};
    use crate::raft::RaftRole::{Spare, Standby, Voter};

    #[test]
    fn only_other_voters_keep_a_connection_to_the_bootstrap_node_whatever_its_role() {
        let kept = |roles, own| bootstrap_node_to_watch(&configuration(roles), ServerId(own));
        assert_eq!(kept(&[Spare, Voter, Standby], 2), Some(peer(1)));
        assert_eq!(kept(&[Spare, Voter, Standby], 3), None);
        assert_eq!(kept(&[Voter, Voter], 1), None);
    }
}
