//! Lets a server that a forced recovery has left out return with its old data directory, once the recovered
//! cluster has added that server again.
//!
//! A recovery gives the cluster a new *[cluster id]*, so the recovered cluster and the servers that were left
//! out refuse each other's messages. That keeps old voters from deposing the new leader or overwriting its
//! log. But LXD and Incus restart all remaining members after a recovery, and add them back with their old
//! directories. Such a member may know nothing of the recovery, because only some [find out that they were
//! left out](super::left_out). It may even have elected a leader together with other old voters, and have
//! committed further entries.
//!
//! So a server *rejoins* if a leader lists that server as a member, and names the server's cluster id among
//! its former ids. The server sets its whole log aside, empties its databases, and takes the leader's id.
//! From then on, the server is like a member whose disk was replaced, and receives all data from the leader.
//!
//! A server also counts as left out if the recovery has listed it as a stand-by or a spare, and its own
//! directory was not recovered. Only a listed voter keeps its old log, because the election may need its
//! vote.
//!
//! # Example
//!
//! S1, S2 and S3 have the id X and a log of 500 entries. The operator recovers S1 alone, which gets the id Y.
//!
//! 1. S2 and S3 start, elect S2, and commit a write as entry 502. S1 refuses their connections.
//! 2. S1 adds S3, and connects to S3. S3 refuses the connection, but sees that Y has the former id X.
//! 3. S3 asks S1 who it is ([`rejoin_if_added`]). S1 replies that it leads and lists S3.
//! 4. The record of Y says that the recovery has kept 500 entries. S3 has a further write, so it keeps its
//!    log in `dropped-502-2` and raises the alarm about [lost commits](crate::raft::lost_commits).
//! 5. S3 stores the id Y. S3 now accepts the next connection of S1, and refuses S2.
//!
//! Raft does not connect to a spare, so the leader does that itself ([`invite_spares`]).
//!
//! # Why this is safe
//!
//! * **No message crosses between the two clusters.** The server changes its id only after its old log and
//!   its old term are gone, and it drops all old connections. So the two logs are never compared, and entries
//!   with equal indexes and terms cannot be mistaken for each other.
//! * **The server cannot vote twice, or for an incomplete log.** It may be a voter of the recovered cluster
//!   whose disk was put back to the time before the recovery. So it starts with
//!   [amnesia](crate::raft::amnesia).
//! * **A server never returns to an earlier id**, because the leader's id must be newer than its own.
//! * **Other clusters stay refused.** Neither an unrelated cluster nor one that `dqlite recover --copy` has
//!   made names the server's id as a former id.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::admissions::{ConnectingServer, is_placeholder};
use super::identity::{NodeIdentity, holder};
use super::probe::{ProbeResult, probe, probe_all};
use crate::cluster_id::ClusterMatch;
use crate::cluster_id::record::{IdRecord, KeptLog, between_servers};
use crate::net::caller::ServerCaller;
use crate::node::shared::NodeHandles;
use crate::raft::{EntryKind, Index, PeerIdentity, Raft, RaftRole, Term};
use crate::wire::request::{Request, ServerIdAndAddress};

/// Largest number of servers that wait to be asked. The limit is needed because anybody who connects can name
/// any address.
const VISITORS_MAX: usize = 8;
/// Pauses before a leader asks its spares. The first pause keeps the leader from connecting to a process that
/// is just handing over and shutting down, which would make go-dqlite panic.
const INVITATION_PAUSE_MIN: Duration = Duration::from_secs(1);
const INVITATION_PAUSE_MAX: Duration = Duration::from_secs(16);
/// Time limit for the connection that invites a spare.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The leader of a recovered cluster that has added this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredLeader {
    /// Id and address of the leader.
    pub server: PeerIdentity,
    /// The leader's term.
    pub term: Term,
    /// The leader's record of the cluster id.
    pub record: IdRecord,
    /// The part of the log of this server's cluster that the recovery has kept, if the record says so.
    pub kept: Option<KeptLog>,
}

/// Addresses of the servers of a recovered cluster that have connected to this node.
#[derive(Default)]
pub(super) struct RecoveredServers(Mutex<BTreeSet<String>>);

impl RecoveredServers {
    pub(super) fn add(&self, address: &str) {
        let mut addresses = self.0.lock();
        if addresses.len() < VISITORS_MAX {
            addresses.insert(address.into());
        }
    }
}

/// Whether a recovery has made the cluster of `other` from the cluster of the server `own`, and has left that
/// server out. `record` is the server's record of its cluster id.
pub fn is_left_out(own: &PeerIdentity, record: Option<&IdRecord>, other: ConnectingServer) -> bool {
    other.record.zip(record).is_some_and(|(theirs, ours)| theirs.is_recovered_from(ours))
        && between_servers(holder(own, record), holder(other.server, other.record)) == ClusterMatch::Different
}

impl RecoveredLeader {
    /// Returns `other` as the leader that `node` must rejoin, if `other` leads a recovered cluster that has
    /// left `node` out and has added it again. `leads_to_node` tells whether an address leads to `node`
    /// although `node` spells its address differently.
    pub fn of(
        node: &NodeIdentity,
        other: &NodeIdentity,
        leads_to_node: impl FnOnce(&str) -> bool,
    ) -> Option<RecoveredLeader> {
        let connecting = ConnectingServer { server: &other.own, record: other.record.as_ref() };
        if !other.leads
            || other.own.id == node.own.id
            || !is_left_out(&node.own, node.record.as_ref(), connecting)
        {
            return None;
        }
        let listed = &other.cluster.get(node.own.id)?.address;
        if *listed != node.own.address && !leads_to_node(listed) {
            return None;
        }
        let record = other.record.clone()?;
        let kept = record.kept_logs.get(&node.record.as_ref()?.lineage.id).copied();
        Some(RecoveredLeader { server: other.own.clone(), term: other.term, record, kept })
    }

    /// Whether the snapshot or the log of `core` may contain a transaction that the recovered cluster lacks.
    ///
    /// Entries count even if they are not known to be committed, because a leader may have acknowledged them
    /// without this server's knowledge. Barriers and configurations do not count, so old voters that have
    /// merely elected a leader raise no alarm.
    pub fn lacks_writes_of(&self, core: &Raft) -> bool {
        let is_kept = |index: Index| {
            self.kept.zip(core.term_at(index)).is_some_and(|(kept, term)| kept.covers(index.0, term.0))
        };
        let may_be_write = |index: Index| core.entry(index).is_none_or(|it| it.kind == EntryKind::Command);
        let status = core.status();
        let mut log = (status.snapshot_index.0 + 1..=status.last_index.0).map(Index);
        status.snapshot_index > Index(0) && !is_kept(status.snapshot_index)
            || log.any(|index| !is_kept(index) && may_be_write(index))
    }
}

/// Asks the servers of a recovered cluster that have connected since the last call. If one of them leads and
/// has added this server, has the Raft thread rejoin that cluster, and waits until that is done. The caller
/// must keep all other writers of the file `cluster-id` waiting.
pub(super) async fn rejoin_if_added(shared: &NodeHandles) {
    let addresses = std::mem::take(&mut *shared.membership.recovered_servers.0.lock());
    if addresses.is_empty() {
        return;
    }
    let answers = probe_all(&shared.connect, addresses, None).await;
    let node = shared.identity();
    for other in answers.values().filter_map(ProbeResult::node) {
        let mut alias = None;
        let leader = RecoveredLeader::of(&node, other, |listed| {
            alias = Some(listed.to_owned());
            true
        });
        let Some(leader) = leader else { continue };
        if let Some(alias) = alias.filter(|_| !is_placeholder(&node.own.address)) {
            let found = probe(&shared.connect, &alias, None).await;
            if found.node().is_none_or(|found| found.holder() != node.holder()) {
                continue;
            }
        }
        let admissions = &shared.membership.admissions;
        admissions.decide(|decisions| decisions.rejoins = Some(leader));
        // `shared` owns the sender, so waiting cannot fail.
        let _ = admissions.subscribe().wait_for(|decisions| decisions.rejoins.is_none()).await;
        return;
    }
}

/// Whenever this node leads a recovered cluster, connects to the spares that still have a former id, so that
/// they rejoin. Without that, two old voters that were added as spares would go on as a second cluster, and
/// role management would never find them fit for a promotion. Runs until the node stops.
pub(super) async fn invite_spares(shared: NodeHandles) {
    let mut changes = shared.membership.changes();
    let mut checked = Vec::new();
    let mut pause = INVITATION_PAUSE_MIN;
    loop {
        let spares = spares_of_recovered_cluster(&shared);
        checked.retain(|spare| spares.contains(spare));
        if checked.len() == spares.len() {
            changes.next().await;
            pause = INVITATION_PAUSE_MIN;
            continue;
        }
        sleep(INVITATION_PAUSE_MIN).await;
        tokio::select! {
            () = sleep(pause - INVITATION_PAUSE_MIN) => pause = (pause * 2).min(INVITATION_PAUSE_MAX),
            () = changes.next() => pause = INVITATION_PAUSE_MIN,
        }
        let mut unchecked = spares_of_recovered_cluster(&shared);
        unchecked.retain(|spare| !checked.contains(spare));
        let addresses = unchecked.iter().map(|spare| spare.address.clone()).collect();
        let answers = probe_all(&shared.connect, addresses, None).await;
        let node = shared.identity();
        let own = ConnectingServer { server: &node.own, record: node.record.as_ref() };
        for spare in unchecked {
            match answers.get(&spare.address) {
                Some(ProbeResult::Node(other)) if is_left_out(&other.own, other.record.as_ref(), own) => {
                    invite(&shared, &node, &spare.address).await;
                }
                Some(ProbeResult::Node(_) | ProbeResult::Anonymous(_)) => checked.push(spare),
                _ => {}
            }
        }
    }
}

/// Returns the spares of the cluster if this node leads and the cluster has former ids, and otherwise none.
fn spares_of_recovered_cluster(shared: &NodeHandles) -> Vec<PeerIdentity> {
    let membership = &shared.membership;
    let leads = membership.known_leader().is_some_and(|leader| leader.id == membership.own_id());
    if !leads || membership.lineage().is_none_or(|lineage| lineage.former.is_empty()) {
        return Vec::new();
    }
    let spares = membership.configuration().servers.into_iter().filter(|it| it.role == RaftRole::Spare);
    spares.map(|spare| PeerIdentity { id: spare.id, address: spare.address }).collect()
}

/// Opens a Raft connection from `node` to `address`, which shows the cluster id to the server there.
async fn invite(shared: &NodeHandles, node: &NodeIdentity, address: &str) {
    let Some(record) = node.record.clone() else { return };
    let own = ServerIdAndAddress { id: node.own.id.0, address: Bytes::from(node.own.address.clone()) };
    let deadline = Instant::now() + INVITATION_TIMEOUT;
    if let Ok(mut caller) = ServerCaller::connect(&shared.connect, address, deadline).await {
        // The call always fails, because the server closes the connection without a response.
        let _ = caller.call(&Request::ConnectWithId(own, Box::new(record))).await;
    }
}
