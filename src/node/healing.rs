//! Healing of a directory that a start has refused. If the other servers have a leader, the damaged files are
//! moved aside as by a [repair](crate::store::RepairPlan), and the leader sends what is missing.
//!
//! **Why this is safe.** A leader has every committed entry. A server that loses entries or its vote gets
//! [amnesia](crate::raft::amnesia), so it helps to elect nobody before it has caught up. Without a leader
//! nothing is changed: if each server has other damage, an operator still has all files.
//!
//! **Healing does no harm**: a second trouble must not end worse than after a plain refusal.
//!
//! 1. A voter gives up its vote only if the cluster can commit without it ([`Answers::can_spare`]). Otherwise
//!    it waits, and then refuses. If too many have amnesia all the same, a roll call ends it.
//! 2. If all voters were put back, a roll call lets them elect the most complete log, with a warning. One
//!    alone never votes (`src/raft/roll_call.rs`).
//! 3. The last good copy is never deleted for room (`src/store/snapshot_writer.rs`). Files are deleted in
//!    place of being moved only beside a leader, if they would keep the server from catching up. A read error
//!    is no damage, and moves nothing (`src/store/repair.rs`).
//! 4. A connect function of the application may dial one address at a time, take seconds for a machine that
//!    is off, or wait for the start. So the likeliest servers are dialed first and only once, and each wait
//!    has a limit.
//! 5. A healed directory never leads alone, not even under C, which knows nothing of amnesia. If the log
//!    would end with outdated voters, nothing of it is kept; and the directory keeps a term, so that nobody
//!    bootstraps it. Until amnesia has ended, `dqlite check` warns against going back.
//! 6. Entries never get wrong indexes: an open segment is kept only at its place (`src/store/segment.rs`).
//!
//! The servers are those in the configurations that can still be read, those that the application knows, and
//! those that connect meanwhile.

use super::Error;
use super::loading::{Loading, listen};
use super::membership::identity::Identity;
use super::membership::probe::Probe;
use super::report::Fate;
use crate::cluster_id::Kinship;
use crate::db::Snapshot;
use crate::net::connect::Connect;
use crate::net::framed::{Frame, ReadBuffer, ReadOutcome};
use crate::net::handshakes::Handshakes;
use crate::net::listen::Listener;
use crate::net::stream::Stream;
use crate::raft::{Configuration, Peer, Role};
use crate::store;
use crate::wire::request::Request;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

/// Time for which a start waits while no other server answers. A leader connects again every second.
const SILENT_WAIT: Duration = Duration::from_secs(2);
/// Number of election timeouts for which it waits while the others elect, and the limit of that time.
const ELECTIONS_AWAITED: u64 = 3;
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(15);
/// Time for which it waits while no call of the application's connect function returns. That of go-dqlite
/// takes up to 5 s, and may wait as long for the host's own call.
const DIAL_WAIT: Duration = Duration::from_secs(11);
/// Time after which that function is called again, although the last call has not returned.
const DIAL_PATIENCE: Duration = Duration::from_secs(2);
/// Limit of all waits together.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Interval at which each server is asked.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of addresses that are asked, and of connections that are read at a time.
const SERVERS_MAX: usize = 64;
/// Size of the largest request that is read, in bytes.
const REQUEST_SIZE_MAX: u64 = 4096;

/// Healing of the directory of a node that starts.
pub struct Healing<'a>(pub &'a Loading<'a>);

/// Answer of a server.
struct Answer {
    leader: Option<Peer>,
    servers: Configuration,
    /// Its identity, unless it runs C.
    identity: Option<Identity>,
}

/// Latest answers by address, and the server that has asked.
struct Answers {
    asker: Identity,
    by_address: BTreeMap<String, Answer>,
}

/// Connections to the other servers that are yet to be opened.
#[derive(Default)]
struct Dialer {
    known: BTreeSet<String>,
    /// Addresses that have not been dialed to the end yet.
    untried: BTreeSet<String>,
    waiting: VecDeque<String>,
    dials: JoinSet<(String, Option<Probe>)>,
    dialed_at: Option<Instant>,
}

impl Healing<'_> {
    /// Heals the directory, reports the damage and describes what was done, or returns the `refusal`.
    pub fn run(&self, refusal: store::Error) -> Result<String, Error> {
        let Loading { node, clients, socket, .. } = *self.0;
        let Some(addresses) = self.other_servers() else { return Err(refusal.into()) };
        let Some(plan) = node.directory.plan_healing(Snapshot::verify) else { return Err(refusal.into()) };
        let listener = listen(clients, socket)?;
        let takes_vote = plan.takes_vote();
        let answers = clients.block_on(self.ask_servers(addresses, listener, takes_vote));
        let path = node.directory.path().display();
        let refuse = |why| Error::failed(format!("{refusal}. {why} first, or see 'dqlite check {path}'"));
        let Some((leader, servers)) = answers.leader() else {
            return Err(refuse(
                "No leader was found from which this server could catch up: start the other servers",
            ));
        };
        if takes_vote && !answers.can_spare() {
            return Err(refuse(
                "The cluster cannot commit while this server catches up: start more of its voters",
            ));
        }
        let failed = |error| Error::failed(format!("{refusal}; moving the damage aside failed: {error}"));
        let (folder, are_deleted) = plan.run(node.id, servers).map_err(failed)?;
        let cause = refusal.unloadable().unwrap_or_default();
        self.0.records.damage.note(cause.into(), Fate::Replaced);
        Ok(format!(
            "the data directory was damaged: {cause}. The files {} {}, and this server catches up with its \
             leader, server {} at {}",
            if are_deleted { "were deleted, as the disk has no room to keep them in" } else { "are kept in" },
            folder.display(),
            leader.id,
            leader.address.escape_debug()
        ))
    }

    /// Returns the addresses of the other servers, the likeliest leaders first; `None` if everything says
    /// that there are none.
    fn other_servers(&self) -> Option<Vec<String>> {
        let node = self.0.node;
        let mut configurations = node.directory.readable_configurations();
        configurations.iter_mut().for_each(|it| it.servers.sort_by_key(|server| server.role != Role::Voter));
        let listed = configurations.iter().rev().flat_map(|configuration| &configuration.servers);
        let listed = listed.filter(|server| server.id != node.id).map(|server| server.address.clone());
        let known = listed.chain(node.hints.all_addresses());
        let addresses: Vec<String> = known.filter(|address| *address != node.address).collect();
        let is_alone =
            addresses.is_empty() && !configurations.is_empty() && !node.directory.had_other_voters();
        (!is_alone).then_some(addresses)
    }

    /// Asks the servers until their answers allow the healing, or the time is over.
    async fn ask_servers(&self, addresses: Vec<String>, listener: Listener, takes_vote: bool) -> Answers {
        let Loading { node, settings, connect, .. } = *self.0;
        let own = Peer { id: node.id, address: node.address.clone() };
        let asker = Identity::at_rest(own, Configuration::default(), node.id_record().ok().flatten());
        let mut answers = Answers { asker, by_address: BTreeMap::new() };
        let election_wait = Duration::from_millis(settings.election_timeout_ms * ELECTIONS_AWAITED);
        let election_wait = election_wait.clamp(SILENT_WAIT, ELECTION_WAIT_MAX);
        // Without an address, only the leader can find this server. That of C takes two heartbeats to notice
        // that it must connect again.
        let awaits_leader = addresses.is_empty() && node.directory.had_other_voters();
        let silent_wait = if awaits_leader { election_wait } else { SILENT_WAIT };
        let begin = Instant::now();
        let mut first_answer_at = None;
        let mut progress_at = begin;
        let mut dialer = Dialer::default();
        dialer.known.insert(node.address.clone());
        addresses.into_iter().for_each(|address| dialer.add(address));
        let mut questions = JoinSet::new();
        let mut visitors = JoinSet::new();
        let mut handshakes = Handshakes::default();
        let mut rounds = interval(ASK_INTERVAL);
        while answers.leader().is_none() || takes_vote && !answers.can_spare() {
            tokio::select! {
                _ = rounds.tick() => {
                    let answers_end = first_answer_at.map_or(begin, |at| at + election_wait);
                    let is_dialing = !connect.is_built_in() && !dialer.untried.is_empty();
                    let silence_end = progress_at + if is_dialing { DIAL_WAIT } else { silent_wait };
                    if Instant::now() >= answers_end.max(silence_end).min(begin + WAIT_MAX) {
                        break;
                    }
                    dialer.dial(connect);
                }
                Some(Ok((address, probe))) = dialer.dials.join_next() => {
                    if dialer.untried.remove(&address) && !connect.is_built_in() {
                        progress_at = Instant::now();
                    }
                    questions.spawn(ask(address, probe, Duration::ZERO));
                }
                Some(Ok((address, answered))) = questions.join_next() => {
                    let Some((probe, answer)) = answered else {
                        answers.by_address.remove(&address);
                        dialer.waiting.push_back(address);
                        continue;
                    };
                    first_answer_at.get_or_insert_with(Instant::now);
                    answer.servers.voters().for_each(|voter| dialer.prefer(&voter.address));
                    answer.leader.iter().for_each(|leader| dialer.prefer(&leader.address));
                    answers.by_address.insert(address.clone(), answer);
                    questions.spawn(ask(address, Some(probe), ASK_INTERVAL));
                }
                stream = listener.accept(), if visitors.len() < SERVERS_MAX => match &settings.tls {
                    None => drop(visitors.spawn(timeout(SILENT_WAIT, address_of_server(stream)))),
                    Some(tls) => {
                        let handshake = handshakes.add(stream, tls.clone());
                        let encrypted = async { address_of_server(handshake.complete().await?.0).await };
                        visitors.spawn(timeout(SILENT_WAIT, encrypted));
                    }
                },
                Some(visitor) = visitors.join_next() => {
                    visitor.ok().and_then(Result::ok).flatten().inspect(|address| dialer.prefer(address));
                }
            }
        }
        answers
    }
}

impl Answers {
    /// Returns the leader of the asker's cluster, with its servers.
    fn leader(&self) -> Option<(&Peer, &Configuration)> {
        let own = &self.asker.own;
        self.by_address.iter().find_map(|(address, Answer { leader, servers, identity })| {
            let leader =
                leader.as_ref().filter(|leader| leader.address == *address && leader.id != own.id)?;
            let is_listed = servers.get(own.id).is_some_and(|server| server.address == own.address);
            let is_other = |node: &Identity| !node.leads || node.kinship(&self.asker) == Kinship::Different;
            (is_listed && !identity.as_ref().is_some_and(is_other)).then_some((leader, servers))
        })
    }

    /// Whether the cluster can commit without the vote of the asker: a quorum of the others is with the
    /// leader and has no amnesia. Or another voter has amnesia, which without the asker could never end, and
    /// all are there for a roll call.
    fn can_spare(&self) -> bool {
        let Some((leader, servers)) = self.leader() else { return false };
        let own = self.asker.own.id;
        let is_led = |answer: &&Answer| {
            answer.leader.as_ref() == Some(leader)
                && answer.identity.as_ref().is_none_or(|it| it.hears_leader)
        };
        let others = servers.voters().filter(|voter| voter.id != own);
        let present = others.filter_map(|voter| self.by_address.get(&voter.address)).filter(is_led);
        let amnesia: Vec<_> = present.map(|answer| answer.identity.as_ref()?.has_amnesia).collect();
        let whole = amnesia.iter().filter(|has| **has != Some(true)).count();
        let is_roll_complete = amnesia.iter().flatten().count() + 1 == servers.voters().count();
        !servers.is_voter(own) || whole >= servers.quorum() || is_roll_complete && whole < amnesia.len()
    }
}

impl Dialer {
    fn add(&mut self, address: String) {
        if self.known.insert(address.clone()) {
            self.untried.insert(address.clone());
            self.waiting.push_back(address);
        }
    }

    /// Lets an address that a server has named be the next one, unless it has had its turn.
    fn prefer(&mut self, address: &str) {
        if self.known.len() < SERVERS_MAX {
            self.add(address.into());
        }
        let position = self.waiting.iter().position(|waiting| waiting == address);
        if let Some(position) = position.filter(|_| self.untried.contains(address)) {
            self.waiting.make_contiguous()[..=position].rotate_right(1);
        }
    }

    /// Dials all waiting addresses; with a function of the application only one, after the last call.
    fn dial(&mut self, connect: &Connect) {
        let is_free = self.dials.is_empty() || self.dialed_at.is_none_or(|at| at.elapsed() >= DIAL_PATIENCE);
        let count = if connect.is_built_in() { usize::MAX } else { usize::from(is_free) };
        let time = if connect.is_built_in() { SILENT_WAIT } else { WAIT_MAX };
        for address in self.waiting.drain(..count.min(self.waiting.len())) {
            let connect = connect.clone();
            self.dialed_at = Some(Instant::now());
            self.dials.spawn(async move {
                let probe = Probe::open_within(time, &connect, &address).await.ok();
                (address, probe)
            });
        }
    }
}

/// Asks the server at an address after a pause. Returns its answer with the connection, if there is one.
async fn ask(address: String, probe: Option<Probe>, pause: Duration) -> (String, Option<(Probe, Answer)>) {
    let asking = async {
        let mut probe = probe?;
        sleep(pause).await;
        probe.renew();
        let leader = probe.leader().await.ok()?;
        if leader.is_none() {
            return Some((probe, Answer { leader, servers: Configuration::default(), identity: None }));
        }
        let servers = probe.servers().await.ok()?;
        let identity = probe.identity(None).await.ok()?;
        Some((probe, Answer { leader, servers, identity }))
    };
    (address, asking.await)
}

/// Returns the address with which the other side of a connection introduces itself, if it is a server.
async fn address_of_server(stream: Stream) -> Option<String> {
    let mut received = ReadBuffer::new();
    let mut has_version = false;
    loop {
        has_version = has_version || received.next_version().is_some();
        if has_version {
            if received.peek_header().is_some_and(|header| header.body_size() > REQUEST_SIZE_MAX) {
                return None;
            }
            if let Some(Frame { header, body }) = received.next_frame().ok()? {
                let (Request::Connect(server) | Request::ConnectWithId(server, _)) =
                    Request::decode(header, body).ok()?
                else {
                    return None;
                };
                return String::from_utf8(server.address.to_vec()).ok();
            }
        }
        stream.readable().await.ok()?;
        match received.try_fill(&stream) {
            Ok(ReadOutcome::Bytes | ReadOutcome::Full) => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) | Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Server, ServerId};

    /// Whether the last voter can be spared. The others are whole (w), have amnesia (a), run C (c) or are
    /// down (-), and the first one leads.
    fn can_spare(others: &str) -> bool {
        let peer = |id: usize| Peer { id: ServerId(id as u64), address: id.to_string() };
        let voter = |Peer { id, address }| Server { id, address, role: Role::Voter };
        let servers = Configuration { servers: (1..=others.len() + 1).map(peer).map(voter).collect() };
        let at_rest = |id| Identity::at_rest(peer(id), servers.clone(), None);
        let answer = |(kind, id): (char, usize)| {
            let has_amnesia = Some(kind == 'a');
            let node = Identity { leads: id == 1, hears_leader: true, has_amnesia, ..at_rest(id) };
            let identity = (kind != 'c').then_some(node);
            (peer(id).address, Answer { leader: Some(peer(1)), servers: servers.clone(), identity })
        };
        let by_address = others.chars().zip(1..).filter(|(kind, _)| *kind != '-').map(answer).collect();
        Answers { asker: at_rest(others.len() + 1), by_address }.can_spare()
    }

    #[test]
    fn a_voter_gives_up_its_vote_only_if_the_cluster_goes_on() {
        assert_eq!(["ww", "cc", "www-", "wwwa", "wa", "wwaa"].map(can_spare), [true; 6]);
        assert_eq!(["w", "w-", "ca", "wwa-", "wcaa", "-w"].map(can_spare), [false; 6]);
    }
}
