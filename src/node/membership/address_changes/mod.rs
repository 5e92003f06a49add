//! Lets a server restart with its data directory at a new address, while keeping out clones of that
//! directory.
//!
//! A server that appears at a new address may really have changed its address, and the cluster should then
//! follow it without an operator. But it may also be a *clone*: a second node that runs on a copy of the
//! directory, while the *original* still runs. Two nodes with one server id could vote twice in a term.
//! Nothing in the directory distinguishes a clone from its original, so the only way to tell is to ask who
//! runs at the old address.
//!
//! # Who checks
//!
//! Servers that run [C dqlite] (Canonical's original implementation) accept Raft messages from any sender, so
//! they would not keep a clone out. The node at the new address therefore first checks whether it is a clone
//! itself. During that check the node is *on hold*: it neither reads Raft messages nor campaigns. If no
//! original answers at the old address for 3 s, the node ends its hold and announces its new address.
//!
//! The other servers check too, because they may reach an original that the clone cannot reach. They ask who
//! runs at the old and at the new address, and accept only one address for each server id at a time. Finally,
//! the leader writes the new address into the Raft configuration.
//!
//! The background task [`AddressChangeTask`] polls the addresses. [`rules`] evaluates the replies, and
//! [`clone_marker`] keeps a detected clone from starting again.
//!
//! # Example
//!
//! S1, S2 and S3 are voters, and S1 leads. S3 is listed at 10.0.0.3, and is started at 10.0.0.9.
//!
//! 1. S3 sees that its configuration has another address for it, and goes on hold. It polls 10.0.0.3 and the
//!    other servers about every 200 ms.
//! 2. No node answers at 10.0.0.3 for 3 s. S3 ends its hold, and announces its new address to S1 and S2.
//! 3. S1 asks at both addresses, and finds S3 only at 10.0.0.9. S2 hears a leader, and so leaves the decision
//!    to S1.
//! 4. S1 and S2 commit a configuration with the new address. Until then, S1 ignores the messages of S3, so
//!    that S3 cannot help to commit its own change. Then S1 replicates to 10.0.0.9.
//!
//! Suppose instead that the node at 10.0.0.9 is a clone. In step 2, the original answers at 10.0.0.3, so the
//! clone marks its directory and halts. If a network fault hides the original from the clone but not from S1,
//! then S1 finds the original in step 3 and ignores the clone.
//!
//! # Why this is safe
//!
//! Suppose that no server can reach the original, so that a clone passes all checks. If the clone was made
//! from an old copy, it lacks entries that the original has acknowledged. Committed entries must not get lost
//! when that clone replaces the original.
//!
//! **With a leader**, only the leader accepts an address change. If the voters that kept their addresses can
//! form a majority, they commit the change by themselves, as in step 4. Committing the change makes that
//! majority store all earlier entries, including every committed entry that the original has acknowledged.
//! That majority also ignores the original from then on. So nothing is lost.
//!
//! If those voters cannot form a majority, the leader needs the node at the new address to commit anything,
//! and accepts its messages at once. Safety then depends on the operator, as in the next case.
//!
//! **Without a leader**, nobody can commit a change. This happens, for example, when all servers have changed
//! their addresses at once. Each node then accepts the changes by itself, in memory, so that an election can
//! take place. The checks cannot protect committed entries in this case. It is safe only if the operator has
//! started each server with its newest directory, and not with an outdated clone.
//!
//! [C dqlite]: ../../../../docs/internals/glossary.md#c-dqlite

pub mod clone_marker;
pub mod rules;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::admissions::{AddressClaim, AdmissionReason, Decisions, Participation};
use super::identity::NodeIdentity;
use super::probe::{ProbeResult, probe, probe_all};
use crate::cluster_id::guess::are_same_sole_server;
use crate::net::advertised::{begin_lookups, look_up_servers};
use crate::net::connect::Connect;
use crate::node::replica::AdminAction;
use crate::node::shared::NodeHandles;
use crate::raft::{MembershipChange, PeerIdentity, ServerId};
use crate::store::file_table::WAITING_CLONE_MARK;
use crate::trace;
use rules::{AddressVerdict, Round, SelfCheck, may_replace};

/// Time for which no original may answer before a node takes part at a new address. An original that is only
/// being restarted returns within this time. If the election timeout is shorter, the election timeout
/// applies.
const GRACE: Duration = Duration::from_secs(3);
/// Pause between two rounds of polling. After [`FAST_POLL_PERIOD`], `LONG_PAUSE` is used instead, because a
/// leader that runs C dqlite never records an address change, so the rounds may go on forever. Both pauses
/// are shorter than the lifetime of an address claim.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
const LONG_PAUSE: Duration = Duration::from_secs(2);
const FAST_POLL_PERIOD: Duration = Duration::from_secs(30);
/// Shortest pause between two rounds, which even a new address claim does not cut short.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Limits the number of addresses that are learned from other nodes, and the number of warnings that are
/// remembered in order not to repeat them.
const REMEMBERED_MAX: usize = 64;

/// Checks, before a node starts at a new address, that it is not a clone. The error is the reason for the
/// operator.
///
/// The check fails if the server `node` still runs at its `former` address, and then also marks `directory`
/// as a clone. It also fails if the cluster runs although no running server is on `list`, the server list
/// from the host application.
///
/// The only server of a cluster is not checked again after its start. So for such a server, the check also
/// fails if an unidentified process at `former` might be the original.
pub async fn check_before_start(
    connect: &Connect,
    directory: &Path,
    node: &NodeIdentity,
    former: &str,
    list: &[String],
) -> Result<(), String> {
    let own = &node.own;
    let is_alone = node.cluster.servers.len() == 1;
    let is_original = |other: &NodeIdentity| {
        let are_alone = other.own.address == former
            && are_same_sole_server(node.cluster.ids_and_addresses(), other.cluster.ids_and_addresses());
        let is_alone_there = other.own.id == own.id && node.compare_clusters(other).is_same_or(|| are_alone);
        other.is_cleared && (other.is_server(own.id, node) || is_alone_there)
    };
    let list = look_up(connect, list).await;
    let mut addresses: BTreeSet<String> = list.iter().cloned().chain([former.to_owned()]).collect();
    if !list.is_empty() {
        addresses.extend(node.cluster.servers.iter().map(|server| server.address.clone()));
    }
    addresses.retain(|address| address == former || *address != own.address);
    let answers = probe_all(connect, addresses, None).await;
    let round =
        Round { node, configuration: &node.cluster, decisions: &Decisions::default(), answers: &answers };
    // A server on the list that cannot be reached may be part of the running cluster, so the list proves
    // nothing yet.
    let is_unclear =
        |address| matches!(answers.get(address), Some(ProbeResult::Silent | ProbeResult::Stalled));
    match round.answer(former) {
        ProbeResult::Node(other) if is_original(other) => {
            Err(clone_marker::record(directory, own.id, former))
        }
        ProbeResult::Stalled if is_alone => Err(occupied_at_start(directory, own, former)),
        ProbeResult::Anonymous(theirs) if is_alone && *theirs == node.cluster => {
            Err(occupied_at_start(directory, own, former))
        }
        _ if list.iter().any(is_unclear) => Ok(()),
        _ => match round.runs_outside(&list) {
            Some(address) => {
                clone_marker::store_seen_outside_at(directory, Some(address));
                Err(outside(directory, address))
            }
            None => Ok(()),
        },
    }
}

/// Resolves `names` to server addresses. One DNS name may stand for several servers.
async fn look_up(connect: &Connect, names: &[String]) -> Vec<String> {
    begin_lookups(connect, names).await;
    let mut addresses = Vec::new();
    for name in names {
        addresses.extend(look_up_servers(connect, name).await);
    }
    addresses
}

/// Returns the error text for the only server of a cluster, if its former address is occupied. The text does
/// not suggest `dqlite move`, because that command needs a running node.
fn occupied_at_start(directory: &Path, own: &PeerIdentity, former: &str) -> String {
    let id = own.id;
    let directory = directory.display();
    let former = former.escape_debug();
    format!(
        "node {id} cannot move: a process at {former} may be this node with another directory. If it is, \
         stop one of the two processes. Otherwise stop that process, or run 'dqlite recover --from \
         {directory} --server {id}@{}'",
        own.address
    )
}

/// Returns the warning that the server `id` cannot change its address, because an unidentified process at the
/// old `address` may be the original.
fn occupied(id: ServerId, address: &str) -> String {
    format!(
        "node {id} cannot move: a process at {} may be this node with another directory. If it is, stop \
         one of the two processes. Otherwise stop that process, or see 'dqlite move --help'",
        address.escape_debug()
    )
}

/// Returns the warning that this node stays on hold, because its cluster runs at `address` but no running
/// server is on the node's list.
fn outside(directory: &Path, address: &str) -> String {
    format!(
        "this node takes no part: its cluster runs at {}, and its list of nodes names none that runs \
         there. If it has moved, add that address to the list. If its directory is a copy for another \
         cluster, stop it and run 'dqlite recover --copy'. If the cluster at that address is gone for good, \
         stop this node and remove the marker file {}",
        address.escape_debug(),
        directory.join(WAITING_CLONE_MARK).display()
    )
}

/// Background task that checks address changes, of this node and of other servers, and records them when this
/// node leads. It sends requests only while the address of some server is in doubt.
///
/// # Clones that are meant for another cluster
///
/// An operator may clone a directory to build a separate cluster. If the original happens to be down, the
/// clone looks exactly like an address change. The only difference is the list of server addresses that the
/// operator gives the node at startup (`--cluster`). So a node at a new address stays on hold if its cluster
/// is running, but none of the running servers is on that list. The node remembers that across restarts (see
/// [`clone_marker`]).
pub struct AddressChangeTask {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
    /// Path of the data directory, which gets a marker file if this node is a clone.
    pub directory: PathBuf,
}

/// State that the task keeps between rounds.
struct AddressChangeState {
    /// Former addresses of this node that need no further check, because the cluster has reached the node at
    /// its new address.
    settled: Vec<String>,
    /// Latest time at which an original of this node may have been running.
    doubted_at: Instant,
    /// Addresses from the configurations of other nodes of this cluster, which later rounds also poll.
    learned: BTreeSet<String>,
    warned: BTreeSet<String>,
}

impl AddressChangeTask {
    /// Polls while any address is in doubt, and sleeps otherwise. Runs until the node stops, or turns out to
    /// be a clone.
    pub async fn run(self) {
        let admissions = &self.shared.membership.admissions;
        let mut changes = self.shared.membership.changes();
        let mut busy_since = Instant::now();
        let mut progress = AddressChangeState {
            settled: Vec::new(),
            doubted_at: Instant::now(),
            learned: BTreeSet::new(),
            warned: BTreeSet::new(),
        };
        self.restore_seen_outside_at(&mut progress).await;
        while !matches!(admissions.decisions().participation, Participation::Cloned(_)) {
            let former = self.shared.membership.former_addresses();
            let has_moved = !former.is_empty() && former != progress.settled;
            let leads =
                self.shared.membership.known_leader().is_some_and(|leader| leader.id == self.own().id);
            let has_unrecorded = leads && !self.unrecorded_addresses().is_empty();
            let claims = admissions.claims();
            if !has_moved && !has_unrecorded && claims.is_empty() {
                admissions.clear();
                self.set_seen_outside_at(None).await;
                tokio::select! {
                    () = admissions.claimed() => {}
                    () = changes.next() => {}
                }
                busy_since = Instant::now();
                continue;
            }
            self.round(if has_moved { former } else { Vec::new() }, claims, &mut progress).await;
            sleep(PAUSE_MIN).await;
            let pause = if busy_since.elapsed() < FAST_POLL_PERIOD { SHORT_PAUSE } else { LONG_PAUSE };
            tokio::select! {
                () = admissions.claimed() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Restores the address at which an earlier process saw this node's cluster running outside its list.
    async fn restore_seen_outside_at(&self, progress: &mut AddressChangeState) {
        let directory = self.directory.clone();
        let stored =
            tokio::task::spawn_blocking(move || clone_marker::read_seen_outside_at(&directory)).await;
        let address = match stored.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(None) => return,
            Ok(Some(address)) => {
                progress.learned.insert(address.clone());
                address
            }
            // An address that is never polled counts as cut off, so the node keeps waiting.
            Err(problem) => {
                self.warn(problem, progress);
                "an unknown address".into()
            }
        };
        self.shared.membership.admissions.decide(|decisions| decisions.seen_outside_at = Some(address));
    }

    /// Changes [`Decisions::seen_outside_at`], first on disk and then in memory.
    async fn set_seen_outside_at(&self, address: Option<String>) {
        let admissions = &self.shared.membership.admissions;
        if admissions.decisions().seen_outside_at == address {
            return;
        }
        let directory = self.directory.clone();
        let stored = address.clone();
        let store = move || clone_marker::store_seen_outside_at(&directory, stored.as_deref());
        // The call fails only while the node stops.
        let _ = tokio::task::spawn_blocking(store).await;
        admissions.decide(|decisions| decisions.seen_outside_at = address);
    }

    fn own(&self) -> &PeerIdentity {
        self.shared.membership.own()
    }

    /// Returns the addresses that a leader must poll because an address change may still have to be written
    /// to the configuration. These are the new addresses of admitted servers, and this node's own old and new
    /// address.
    fn unrecorded_addresses(&self) -> Vec<String> {
        let configuration = self.shared.membership.configuration();
        let mut addresses = Vec::new();
        for admission in &self.shared.membership.admissions.decisions().admitted {
            let new = &admission.server.address;
            match (admission.reason, &admission.listed) {
                (AdmissionReason::AddressChanged, _) => addresses.push(new.clone()),
                (AdmissionReason::Alias, Some(old)) if may_replace(old, new) => addresses.push(new.clone()),
                _ => {}
            }
        }
        let own = self.own();
        let listed = configuration.get(own.id).map(|listed| &listed.address);
        if let Some(old) =
            listed.filter(|old| configuration.servers.len() > 1 && may_replace(old, &own.address))
        {
            addresses.extend([old.clone(), own.address.clone()]);
        }
        addresses
    }

    /// Polls all relevant addresses once, and acts on the replies. `former` holds this node's former
    /// addresses, and is empty unless its own address change is still open. `claims` holds the unconfirmed
    /// addresses of servers that have connected or were reported.
    async fn round(&self, former: Vec<String>, claims: Vec<AddressClaim>, progress: &mut AddressChangeState) {
        let admissions = &self.shared.membership.admissions;
        let mut addresses = self.addresses(&former, &claims, progress);
        let mut listed = Vec::new();
        if !former.is_empty() {
            let named = self.shared.membership.hints().named();
            listed = look_up(&self.shared.connect, &named.cluster).await;
            addresses
                .extend(look_up(&self.shared.connect, &named.others).await.into_iter().chain(listed.clone()));
        }
        let announces = !former.is_empty() && admissions.decisions().participation == Participation::Cleared;
        let answers = probe_all(&self.shared.connect, addresses, announces.then(|| self.own())).await;
        let node = self.shared.identity();
        let configuration = self.shared.membership.configuration();
        let decisions = admissions.decisions().clone();
        let round =
            Round { node: &node, configuration: &configuration, decisions: &decisions, answers: &answers };
        for other in round.nodes().filter(|other| round.is_related(other) && other.own.id != node.own.id) {
            let named = other.cluster.servers.iter().map(|server| server.address.clone());
            progress.learned.extend(named.take(REMEMBERED_MAX.saturating_sub(progress.learned.len())));
            self.shared.membership.note_reported_address(other.own.clone());
        }
        let has_duplicate = claims.iter().any(|claim| claim.server.id == node.own.id);
        if has_duplicate || !former.is_empty() {
            self.check_self(&round, former, &listed, progress).await;
        }
        let mut moved = Vec::new();
        for claim in claims.iter().filter(|claim| claim.server.id != node.own.id) {
            moved.extend(self.judge(&round, claim, progress).await);
        }
        self.accept_moves(&round, moved, progress).await;
    }

    /// Returns the addresses to poll in a round, apart from those that the host application has supplied.
    fn addresses(
        &self,
        former: &[String],
        claims: &[AddressClaim],
        progress: &AddressChangeState,
    ) -> BTreeSet<String> {
        let configuration = self.shared.membership.configuration();
        let known = self.shared.membership.last_known();
        let mut addresses: BTreeSet<String> = claims.iter().map(|one| one.server.address.clone()).collect();
        let is_claimed = |id| claims.iter().any(|claim| claim.server.id == id);
        let is_about_strangers = configuration.servers.iter().all(|server| !is_claimed(server.id));
        let decisions = self.shared.membership.admissions.decisions().clone();
        addresses.extend(self.unrecorded_addresses());
        if !is_about_strangers {
            let deciding = configuration.servers.iter().map(|server| server.id);
            let deciding = deciding.filter(|id| is_claimed(*id) || configuration.is_voter(*id));
            addresses
                .extend(deciding.filter_map(|id| Some(decisions.address_of(id, &configuration)?.into())));
        }
        if !former.is_empty() {
            let listed = configuration.servers.into_iter().chain(known.servers).map(|server| server.address);
            addresses.extend(listed.chain(former.iter().chain(&progress.learned).cloned()));
        }
        addresses
    }

    /// Acts on [`Round::check_self`]: ends this node's hold, keeps the hold, or halts the node as a clone.
    /// `list` is the host application's list of all servers.
    async fn check_self(
        &self,
        round: &Round<'_>,
        former: Vec<String>,
        list: &[String],
        progress: &mut AddressChangeState,
    ) {
        let admissions = &self.shared.membership.admissions;
        let own = self.own();
        if round.runs_outside(list).is_none() {
            self.set_seen_outside_at(None).await;
            admissions.decide(|decisions| decisions.may_be_outside = false);
        }
        match round.check_self(former.first().unwrap_or(&own.address), list) {
            SelfCheck::Reached => {
                admissions.clear();
                progress.settled = former;
            }
            SelfCheck::Original(original) => {
                let directory = self.directory.clone();
                let id = own.id;
                let recorded =
                    tokio::task::spawn_blocking(move || clone_marker::record(&directory, id, &original));
                let text = recorded.await.unwrap_or_else(|_| "a copy: another node runs with this id".into());
                // Most users of the C API have logging off, and would otherwise learn the reason only when
                // they stop the node.
                if !tracing::enabled!(tracing::Level::ERROR) {
                    trace::tell(&text);
                }
                admissions.decide(|decisions| decisions.participation = Participation::Cloned(text));
            }
            _ if round.node.is_cleared => {}
            SelfCheck::Doubt(address) => {
                progress.doubted_at = Instant::now();
                self.warn(occupied(own.id, &address), progress);
            }
            SelfCheck::Outside(address) => {
                progress.doubted_at = Instant::now();
                admissions.decide(|decisions| decisions.may_be_outside = true);
                self.set_seen_outside_at(Some(address.clone())).await;
                self.warn(outside(&self.directory, &address), progress);
            }
            SelfCheck::Alone => {
                let grace = GRACE.min(Duration::from_millis(self.shared.records.view().election_timeout_ms));
                if progress.doubted_at.elapsed() >= grace {
                    let text = format!("this node takes part at its new address {}", own.address);
                    self.shared.records.journal.info(text);
                    admissions.clear();
                }
            }
        }
    }

    /// Acts on [`Round::judge`] for one address claim. Returns the server if it has changed its address, so
    /// that the caller can accept all address changes together.
    async fn judge(
        &self,
        round: &Round<'_>,
        claim: &AddressClaim,
        progress: &mut AddressChangeState,
    ) -> Option<PeerIdentity> {
        let admissions = &self.shared.membership.admissions;
        let server = &claim.server;
        let id = server.id;
        let address = server.address.escape_debug();
        let old = round.decisions.address_of(id, round.configuration);
        if old == Some(&server.address) {
            admissions.remove_claim(server);
            return None;
        }
        let problem = match round.judge(claim) {
            AddressVerdict::Accept(AdmissionReason::AddressChanged) => return Some(server.clone()),
            AddressVerdict::Accept(reason) => {
                admissions.remove_claim(server);
                admissions.decide(|decisions| decisions.accept(server.clone(), reason, round.configuration));
                return None;
            }
            AddressVerdict::Pending => return None,
            AddressVerdict::Cloned(original) => {
                let text = format!("the node at {address} is ignored: node {id} runs at {original}");
                probe(&self.shared.connect, &server.address, Some(&PeerIdentity { id, address: original }))
                    .await;
                text
            }
            AddressVerdict::Foreign => {
                format!("the node {id} at {address} is ignored: it has another cluster")
            }
            AddressVerdict::LeftOut => format!(
                "the node {id} at {address} is ignored: it is no node of this cluster. If a recovery has \
                 left it out, it can join with a new directory. If this node is a copy for another use, \
                 stop this one and run 'dqlite recover --copy'"
            ),
            AddressVerdict::Occupied => occupied(id, old.unwrap_or_default()),
            AddressVerdict::MajorityMissing => format!(
                "node {id} cannot move to {address}: most voters cannot be reached, and they may still be \
                 working with another copy of this node. Start the missing voters, or if they are down, \
                 run 'dqlite move --force'"
            ),
        };
        admissions.decide(|decisions| decisions.revoke_unverified(server));
        self.warn(problem, progress);
        None
    }

    /// Accepts the address changes of the servers in `moved`. A leader also writes all new addresses that it
    /// knows into the configuration.
    ///
    /// If the leader has a quorum without a voter in `moved`, that voter's messages are ignored until the
    /// change is committed. See the module documentation for the reason.
    async fn accept_moves(
        &self,
        round: &Round<'_>,
        moved: Vec<PeerIdentity>,
        progress: &mut AddressChangeState,
    ) {
        let admissions = &self.shared.membership.admissions;
        let configuration = round.configuration;
        let recorded = if round.node.leads { round.feasible(round.unrecorded(&moved)) } else { Vec::new() };
        let must_wait =
            |server: &PeerIdentity| configuration.is_voter(server.id) && recorded.contains(server);
        let (barred, accepted): (Vec<PeerIdentity>, Vec<PeerIdentity>) =
            moved.into_iter().partition(|server| must_wait(server) && round.has_quorum());
        admissions.decide(|decisions| {
            decisions.barred = barred;
            for server in &accepted {
                decisions.accept(server.clone(), AdmissionReason::AddressChanged, configuration);
            }
        });
        for server in &accepted {
            admissions.remove_claim(server);
            let id = server.id;
            let address = server.address.escape_debug();
            self.shared.records.journal.info(format!("node {id} has moved to {address}"));
        }
        if !recorded.is_empty() {
            let change = MembershipChange::ChangeAddresses { servers: recorded };
            match self.shared.orders.execute(AdminAction::Change(change)).await {
                Ok(()) => progress.warned.clear(),
                Err(error) => tracing::debug!(%error, "new addresses are not recorded yet"),
            }
        }
        admissions.decide(|decisions| decisions.barred.clear());
    }

    /// Logs a warning, unless the same text was logged since the last successful address change.
    fn warn(&self, text: String, progress: &mut AddressChangeState) {
        if progress.warned.len() >= REMEMBERED_MAX {
            tracing::debug!("{text}");
            return;
        }
        if progress.warned.insert(text.clone()) {
            self.shared.records.journal.warn(text);
        }
    }
}
