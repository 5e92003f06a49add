//! Servers that return with their directory at another address. A task on the client runtime, which asks
//! other nodes only while an address is in doubt.
//!
//! ```text
//! the node that moved    held ─▶ no original at the old address ─▶ cleared ─▶ tells all that it knows
//! every other node       claim ─▶ asks at the old and the new address ─▶ accepts, or keeps waiting
//! the leader             also writes the new address into the configuration
//! ```
//!
//! Two nodes with one id would vote twice, so both sides check. The node checks itself, because servers of C
//! accept anybody. The others accept one address for each id at a time, because they may reach an original
//! that the copy does not. [`rules`] has the checks.
//!
//! **A copy has the id of its cluster**, so only its list tells it from a server that has moved: a node never
//! moves into a running cluster of which its list names no running server.
//!
//! **With a leader**, only the leader accepts a move, and commits it without the voter that has moved if the
//! others are a majority. They then have all that an original has acknowledged, and ignore it. So even an old
//! copy that replaces an unreachable original loses nothing. **Without a leader**, each node accepts moves by
//! itself, in memory, until one is elected. That relies on the directory being the newest of its server.

pub mod mark;
pub mod rules;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::admissions::{AddressClaim, Decisions, Ground, Standing};
use super::identity::Identity;
use super::probe::{Answer, probe, probe_all};
use crate::cluster_id::guess::are_same_sole_server;
use crate::net::advertised::{begin_lookups, look_up_servers};
use crate::net::connect::Connect;
use crate::node::replica::OrderKind;
use crate::node::shared::Shared;
use crate::raft::{MembershipChange, Peer, ServerId};
use crate::trace;
use rules::{AddressVerdict, Finding, Round, may_replace};

/// Time for which no original must answer before a node takes part at a new address, unless the election
/// timeout is shorter. An original that is being restarted returns within it.
const GRACE: Duration = Duration::from_secs(3);
/// Delay between two rounds of questions. After [`FAST_POLL_PERIOD`] it is the long one: a leader of C never
/// changes an address. It is shorter than the lifetime of a claim.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
const LONG_PAUSE: Duration = Duration::from_secs(2);
const FAST_POLL_PERIOD: Duration = Duration::from_secs(30);
/// Shortest delay, which a new claim does not end.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Number of addresses that are remembered from the answers of others, and of warnings that are not repeated.
const REMEMBERED_MAX: usize = 64;

/// Checks, before it starts, that the server of `node` does not run at its `former` address, and that its
/// cluster does not run outside of its `list`. Returns the reason otherwise. A server that is alone gets no
/// further check, so a doubt counts there.
pub async fn check_before_start(
    connect: &Connect,
    directory: &Path,
    node: &Identity,
    former: &str,
    list: &[String],
) -> Result<(), String> {
    let own = &node.own;
    let is_alone = node.cluster.servers.len() == 1;
    let is_original = |other: &Identity| {
        let are_alone = other.own.address == former
            && are_same_sole_server(node.cluster.ids_and_addresses(), other.cluster.ids_and_addresses());
        let is_alone_there = other.own.id == own.id && node.kinship(other).is_same_or(|| are_alone);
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
    // A listed server that cannot be reached may run there.
    let is_unclear = |address| matches!(answers.get(address), Some(Answer::Silent | Answer::Stalled));
    match round.answer(former) {
        Answer::Node(other) if is_original(other) => Err(mark::record(directory, own.id, former)),
        Answer::Stalled if is_alone => Err(occupied_at_start(directory, own, former)),
        Answer::Anonymous(theirs) if is_alone && *theirs == node.cluster => {
            Err(occupied_at_start(directory, own, former))
        }
        _ if list.iter().any(is_unclear) => Ok(()),
        _ => round.runs_outside(&list).map_or(Ok(()), |address| Err(outside(address))),
    }
}

async fn look_up(connect: &Connect, names: &[String]) -> Vec<String> {
    begin_lookups(connect, names).await;
    let mut addresses = Vec::new();
    for name in names {
        addresses.extend(look_up_servers(connect, name).await);
    }
    addresses
}

/// Returns the refusal of the only server. `dqlite move` cannot help, because the node does not run.
fn occupied_at_start(directory: &Path, own: &Peer, former: &str) -> String {
    let id = own.id;
    let directory = directory.display();
    let former = former.escape_debug();
    format!(
        "server {id} cannot move: a process at {former} may be this server with another directory. If it is, \
         stop one of the two; if not, stop it or run 'dqlite recover --from {directory} --server {id}@{}'",
        own.address
    )
}

fn occupied(id: ServerId, address: &str) -> String {
    format!(
        "server {id} cannot move: a process at {} may be this server with another directory. If it is, stop \
         one of the two; if not, stop it or see 'dqlite move --help'",
        address.escape_debug()
    )
}

fn outside(address: &str) -> String {
    format!(
        "this server takes no part: its cluster runs at {}, and its list of servers names none that runs \
         there. If it has moved, add that address to the list. If its directory is a copy for another \
         cluster, stop it and run 'dqlite recover --copy'",
        address.escape_debug()
    )
}

/// Task that checks and records moves.
pub struct Moves {
    /// Parts of the node.
    pub shared: Shared,
    /// Data directory.
    pub directory: PathBuf,
}

/// Memory of the task between its rounds.
struct Progress {
    /// Former addresses of this node that need no further check.
    settled: Vec<String>,
    /// Last time at which an original may have been running.
    doubted_at: Instant,
    /// Addresses that other nodes of the cluster have named.
    learned: BTreeSet<String>,
    warned: BTreeSet<String>,
}

impl Moves {
    /// Runs until the node stops, or turns out to be a copy.
    pub async fn run(self) {
        let admissions = &self.shared.membership.admissions;
        let mut changes = self.shared.membership.changes();
        let mut busy_since = Instant::now();
        let mut progress = Progress {
            settled: Vec::new(),
            doubted_at: Instant::now(),
            learned: BTreeSet::new(),
            warned: BTreeSet::new(),
        };
        while !matches!(admissions.decisions().standing, Standing::Copy(_)) {
            let former = self.shared.membership.former_addresses();
            let has_moved = !former.is_empty() && former != progress.settled;
            let leads =
                self.shared.membership.known_leader().is_some_and(|leader| leader.id == self.own().id);
            let has_unrecorded = leads && !self.unrecorded_addresses().is_empty();
            let claims = admissions.claims();
            if !has_moved && !has_unrecorded && claims.is_empty() {
                admissions.clear();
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

    fn own(&self) -> &Peer {
        self.shared.membership.own()
    }

    /// Returns the old and the new addresses of the servers whose new ones a leader may have to record.
    fn unrecorded_addresses(&self) -> Vec<String> {
        let configuration = self.shared.membership.configuration();
        let mut addresses = Vec::new();
        for admission in &self.shared.membership.admissions.decisions().admitted {
            let new = &admission.server.address;
            match (admission.ground, &admission.listed) {
                (Ground::Moved, _) => addresses.push(new.clone()),
                (Ground::Alias, Some(old)) if may_replace(old, new) => addresses.push(new.clone()),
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

    /// Asks all nodes that matter, and acts on their answers. `former` is empty unless this node has moved.
    async fn round(&self, former: Vec<String>, claims: Vec<AddressClaim>, progress: &mut Progress) {
        let admissions = &self.shared.membership.admissions;
        let mut addresses = self.addresses(&former, &claims, progress);
        let mut listed = Vec::new();
        if !former.is_empty() {
            let named = self.shared.membership.hints().named();
            listed = look_up(&self.shared.connect, &named.cluster).await;
            addresses
                .extend(look_up(&self.shared.connect, &named.others).await.into_iter().chain(listed.clone()));
        }
        let announces = !former.is_empty() && admissions.decisions().standing == Standing::Cleared;
        let answers = probe_all(&self.shared.connect, addresses, announces.then(|| self.own())).await;
        let node = self.shared.identity();
        let configuration = self.shared.membership.configuration();
        let decisions = admissions.decisions().clone();
        let round =
            Round { node: &node, configuration: &configuration, decisions: &decisions, answers: &answers };
        for other in round.nodes().filter(|other| round.is_related(other) && other.own.id != node.own.id) {
            let named = other.cluster.servers.iter().map(|server| server.address.clone());
            progress.learned.extend(named.take(REMEMBERED_MAX.saturating_sub(progress.learned.len())));
            self.shared.membership.note_sighting(other.own.clone());
        }
        let has_twin = claims.iter().any(|claim| claim.server.id == node.own.id);
        if has_twin || !former.is_empty() {
            self.check_self(&round, former, &listed, progress).await;
        }
        let mut moved = Vec::new();
        for claim in claims.iter().filter(|claim| claim.server.id != node.own.id) {
            moved.extend(self.judge(&round, claim, progress).await);
        }
        self.accept_moves(&round, moved, progress).await;
    }

    /// Returns the addresses to ask in a round, beside those that the application has named.
    fn addresses(&self, former: &[String], claims: &[AddressClaim], progress: &Progress) -> BTreeSet<String> {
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

    /// Clears this node, or stops it as a copy. `list` has all servers, as the application has named them.
    async fn check_self(
        &self,
        round: &Round<'_>,
        former: Vec<String>,
        list: &[String],
        progress: &mut Progress,
    ) {
        let admissions = &self.shared.membership.admissions;
        let own = self.own();
        if round.runs_outside(list).is_none() {
            admissions.decide(|decisions| {
                decisions.may_be_outside = false;
                decisions.seen_outside_at = None;
            });
        }
        match round.check_self(former.first().unwrap_or(&own.address), list) {
            Finding::Reached => {
                admissions.clear();
                progress.settled = former;
            }
            Finding::Original(original) => {
                let directory = self.directory.clone();
                let id = own.id;
                let recorded = tokio::task::spawn_blocking(move || mark::record(&directory, id, &original));
                let text = recorded.await.unwrap_or_else(|_| "a copy: another node is this server".into());
                // Most programs of the C API keep no log, and would learn the reason only when they stop.
                if !tracing::enabled!(tracing::Level::ERROR) {
                    trace::tell(&text);
                }
                admissions.decide(|decisions| decisions.standing = Standing::Copy(text));
            }
            _ if round.node.is_cleared => {}
            Finding::Doubt(address) => {
                progress.doubted_at = Instant::now();
                self.warn(occupied(own.id, &address), progress);
            }
            Finding::Outside(address) => {
                progress.doubted_at = Instant::now();
                admissions.decide(|decisions| {
                    decisions.may_be_outside = true;
                    decisions.seen_outside_at = Some(address.clone());
                });
                self.warn(outside(&address), progress);
            }
            Finding::Alone => {
                let grace = GRACE.min(Duration::from_millis(self.shared.records.view().election_timeout_ms));
                if progress.doubted_at.elapsed() >= grace {
                    let text = format!("this server takes part at its new address {}", own.address);
                    self.shared.records.journal.info(text);
                    admissions.clear();
                }
            }
        }
    }

    /// Acts on the verdict about a claim. Returns the server if it has moved.
    async fn judge(&self, round: &Round<'_>, claim: &AddressClaim, progress: &mut Progress) -> Option<Peer> {
        let admissions = &self.shared.membership.admissions;
        let server = &claim.server;
        let id = server.id;
        let address = server.address.escape_debug();
        let old = round.decisions.address_of(id, round.configuration);
        if old == Some(&server.address) {
            admissions.settle(server);
            return None;
        }
        let problem = match round.judge(claim) {
            AddressVerdict::Accept(Ground::Moved) => return Some(server.clone()),
            AddressVerdict::Accept(ground) => {
                admissions.settle(server);
                admissions.decide(|decisions| decisions.accept(server.clone(), ground, round.configuration));
                return None;
            }
            AddressVerdict::Pending => return None,
            AddressVerdict::Copy(original) => {
                let text = format!("the node at {address} is ignored: server {id} runs at {original}");
                probe(&self.shared.connect, &server.address, Some(&Peer { id, address: original })).await;
                text
            }
            AddressVerdict::Foreign => {
                format!("the node {id} at {address} is ignored: it has another cluster")
            }
            AddressVerdict::LeftOut => format!(
                "the node {id} at {address} is ignored: it is no server of this cluster. If a recovery has \
                 left it out, it can join with a new directory. If this server is a copy for another use, \
                 stop this one and run 'dqlite recover --copy'"
            ),
            AddressVerdict::Occupied => occupied(id, old.unwrap_or_default()),
            AddressVerdict::MajorityMissing => format!(
                "server {id} cannot move to {address}: most voters cannot be reached, and may work on with \
                 another directory of this server. Start the missing voters, or if they are down, run \
                 'dqlite move --force'"
            ),
        };
        admissions.decide(|decisions| decisions.revoke_unverified(server));
        self.warn(problem, progress);
        None
    }

    /// Accepts the servers that have `moved`. A leader records all new addresses that it knows.
    async fn accept_moves(&self, round: &Round<'_>, moved: Vec<Peer>, progress: &mut Progress) {
        let admissions = &self.shared.membership.admissions;
        let configuration = round.configuration;
        let recorded = if round.node.leads { round.feasible(round.unrecorded(&moved)) } else { Vec::new() };
        let must_wait = |server: &Peer| configuration.is_voter(server.id) && recorded.contains(server);
        let (barred, accepted): (Vec<Peer>, Vec<Peer>) =
            moved.into_iter().partition(|server| must_wait(server) && round.has_quorum());
        admissions.decide(|decisions| {
            decisions.barred = barred;
            accepted.iter().for_each(|server| decisions.accept(server.clone(), Ground::Moved, configuration));
        });
        for server in &accepted {
            admissions.settle(server);
            let id = server.id;
            let address = server.address.escape_debug();
            self.shared.records.journal.info(format!("server {id} has moved to {address}"));
        }
        if !recorded.is_empty() {
            let change = MembershipChange::Move { servers: recorded };
            match self.shared.orders.execute(OrderKind::Change(change)).await {
                Ok(()) => progress.warned.clear(),
                Err(error) => tracing::debug!(%error, "new addresses are not recorded yet"),
            }
        }
        admissions.decide(|decisions| decisions.barred.clear());
    }

    /// Logs a warning, unless it was logged lately.
    fn warn(&self, text: String, progress: &mut Progress) {
        if progress.warned.len() >= REMEMBERED_MAX {
            return tracing::debug!("{text}");
        }
        if progress.warned.insert(text.clone()) {
            self.shared.records.journal.warn(text);
        }
    }
}
