//! Repairs a damaged data directory automatically at startup, if the rest of the cluster has a leader. We
//! call this *[healing]*.
//!
//! When a node finds a corrupt log segment, snapshot or metadata file, it cannot load its directory. Failing
//! the start would be safe, but would need an operator, although the other servers usually have all the data.
//! Simply dropping the damaged files would be unsafe, because the server would forget votes and acknowledged
//! entries, on which Raft relies.
//!
//! So the starting node first contacts the other servers as a client. If they have a leader, the node moves
//! the damaged files aside, as a manual [repair](crate::store::RepairPlan) does, and starts with what is
//! left. The leader then sends the missing data. Without a leader, the start fails and changes nothing. So if
//! every server has different damage, an operator still has all files.
//!
//! # Why this is safe
//!
//! A leader has every committed entry, so nothing committed is lost. A server that loses entries or its
//! stored vote is put into a state called [amnesia](crate::raft::amnesia). In that state it does not vote,
//! and its acknowledgements commit nothing.
//!
//! The amnesia ends when the other voters have committed a new entry without this server, and this server has
//! received the log up to that entry. The new commit proves that the leader has not been replaced, so the
//! leader's log contains every committed entry that this server has forgotten.
//!
//! # Example
//!
//! S1, S2 and S3 are voters, and S1 leads. The log of S3 has the entries 1 to 900, but at its restart S3
//! finds that its segment file is corrupt from entry 701 on.
//!
//! 1. S3 finds the addresses of S1 and S2 in the readable part of its log, and polls both every 200 ms.
//! 2. S1 replies that it leads, and that S3 is still a member with an unchanged address. S2 replies that it
//!    follows S1. Neither S1 nor S2 has [amnesia], so they are a quorum that can commit without S3.
//! 3. S3 keeps the entries 1 to 700, moves the damaged files into a subdirectory, marks itself as having
//!    amnesia, and loads its directory again.
//! 4. S1 sends the entries from 701 on. S1 and S2 commit a new entry, 901. When S3 has stored entry 901 and
//!    learns that it is committed, the amnesia ends and S3 votes again.
//!
//! If S2 were down, S1 alone could not commit that new entry, so the amnesia of S3 could not end. S3 would
//! therefore not heal. It would wait for a few seconds and then fail to start, with its files untouched.
//!
//! [`Healing::run`] lists further safety rules.
//!
//! [amnesia]: ../../docs/internals/glossary.md#amnesia
//! [healing]: ../../docs/internals/glossary.md#healing

use super::Error;
use super::loading::{Loading, listen};
use super::membership::identity::NodeIdentity;
use super::membership::probe::Probe;
use super::report::RepairState;
use crate::cluster_id::ClusterMatch;
use crate::db::Snapshot;
use crate::net::connect::Connect;
use crate::net::framed::{ProtocolFrame, ReadBuffer, ReadOutcome};
use crate::net::handshakes::Handshakes;
use crate::net::listen::ListeningSocket;
use crate::net::stream::Stream;
use crate::raft::{Configuration, PeerIdentity, RaftRole};
use crate::store;
use crate::wire::request::Request;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

/// Time for which the start waits while no other server responds. A leader reconnects to its followers every
/// second, so it would find this node within this time.
const SILENT_WAIT: Duration = Duration::from_secs(2);
/// Number of election timeouts for which the start waits after the first response, so that the other servers
/// can elect a leader. `ELECTION_WAIT_MAX` caps that time.
const ELECTIONS_AWAITED: u64 = 3;
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(15);
/// Time for which the start waits while no call of the host application's connect function returns. The
/// connect function of go-dqlite takes up to 5 s, and may first wait just as long for a call that the host
/// application has made itself.
const DIAL_WAIT: Duration = Duration::from_secs(11);
/// Time after which the host application's connect function is called for the next address, although the
/// previous call has not returned.
const DIAL_OVERLAP_AFTER: Duration = Duration::from_secs(2);
/// Upper limit on the whole search for a leader.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Interval at which each server is polled.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Limits the number of addresses that are learned from other servers, and the number of incoming connections
/// that are read at a time.
const SERVERS_MAX: usize = 64;
/// Size of the largest request that is read from an incoming connection, in bytes.
const REQUEST_SIZE_MAX: u64 = 4096;

/// Attempt to heal the data directory of a starting node.
pub struct Healing<'a>(pub &'a Loading<'a>);

/// Reply of one server to a poll: the leader and the configuration that it knows.
struct HealingReply {
    leader: Option<PeerIdentity>,
    servers: Configuration,
    /// The server's description of itself. `None` if the server runs C dqlite, which sends none, or knows no
    /// leader.
    identity: Option<NodeIdentity>,
}

/// Latest reply from each address, together with the identity of this node (`asker`).
struct HealingReplies {
    asker: NodeIdentity,
    by_address: BTreeMap<String, HealingReply>,
}

/// Queue of the addresses to which a connection must still be opened.
#[derive(Default)]
struct DialQueue {
    known: BTreeSet<String>,
    /// Addresses whose first connection attempt has not finished yet.
    untried: BTreeSet<String>,
    waiting: VecDeque<String>,
    dials: JoinSet<(String, Option<Probe>)>,
    dialed_at: Option<Instant>,
}

impl Healing<'_> {
    /// Heals the directory, records the damage for the status tables, and returns a description of what was
    /// done. `refusal` is the error with which loading has failed. If healing is not possible, returns that
    /// error, with advice where there is any.
    ///
    /// The node polls the servers in every configuration that it can still read, the addresses that the host
    /// application has passed in, and each server that connects to it while it waits.
    ///
    /// # Healing must never make things worse
    ///
    /// A second failure must not have a worse outcome than it would have had after a failed start. These
    /// rules ensure that:
    ///
    /// 1. A voter accepts amnesia only if the cluster can commit without it ([`HealingReplies::can_spare`]).
    ///    Further failures can still give amnesia to so many voters that the remaining voters are no quorum.
    ///    The voters then end their amnesia with a *roll call*: a poll of all servers that finds the most
    ///    complete log (`src/raft/roll_call.rs`).
    /// 2. If all voters have lost the ends of their logs, a roll call lets them elect the server with the
    ///    most complete log, unless that log lacks a recorded commit. If only one voter has lost data, no
    ///    roll call succeeds, and that voter never votes with its outdated log.
    /// 3. The last good copy of the data is never deleted to free disk space
    ///    (`src/store/snapshot_writer.rs`). Healing deletes damaged files instead of moving them only if a
    ///    leader exists and the files would leave too little space for catching up. A read error does not
    ///    count as damage, and moves no file (`src/store/repair.rs`).
    /// 4. The start does not hang. The host application may supply its own connect function, which may dial
    ///    one address at a time, take seconds for a machine that is off, or block until the start has
    ///    returned. So the likeliest leaders are dialed first, an open connection is reused, and every wait
    ///    has a time limit.
    /// 5. A healed server never leads alone, even if it is then started with C dqlite, which knows nothing of
    ///    amnesia. There are two ways in which it could. First, the remaining log could end with an outdated
    ///    set of voters, for example with this server as the only voter. None of the log is kept in that
    ///    case. Second, a directory that looks new could be used to bootstrap a cluster, so the directory
    ///    keeps a Raft term. Until the amnesia has ended, `dqlite check` also warns against a downgrade to C
    ///    dqlite.
    /// 6. Entries never get wrong indexes. An unfinished segment is kept only if it still follows its
    ///    predecessor, because its entries are numbered from the end of that predecessor
    ///    (`src/store/segment.rs`).
    pub fn run(&self, refusal: store::Error) -> Result<String, Error> {
        let Loading { node, clients, socket, .. } = *self.0;
        let Some(addresses) = self.other_servers() else { return Err(refusal.into()) };
        let Some(plan) = node.directory.plan_healing(Snapshot::verify) else { return Err(refusal.into()) };
        let listener = listen(clients, socket)?;
        let takes_vote = plan.suspends_voting();
        let answers = clients.block_on(self.ask_servers(addresses, listener, takes_vote));
        let path = node.directory.path().display();
        let refuse = |why| Error::failed(format!("{refusal}. {why} first, or see 'dqlite check {path}'"));
        let Some((leader, servers)) = answers.leader() else {
            return Err(refuse(
                "No leader was found from which this node could catch up: start the other nodes",
            ));
        };
        if takes_vote && !answers.can_spare() {
            return Err(refuse(
                "The cluster cannot commit while this node catches up: start more of its voters",
            ));
        }
        let failed = |error| Error::failed(format!("{refusal}; moving the damage aside failed: {error}"));
        let (folder, are_deleted) = plan.run(node.id, servers).map_err(failed)?;
        let cause = refusal.unloadable().unwrap_or_default();
        self.0.records.damage.note(cause.into(), RepairState::Replaced);
        Ok(format!(
            "the data directory was damaged: {cause}. The files {} {}, and this node catches up with its \
             leader, node {} at {}",
            if are_deleted { "were deleted, as the disk has no room to keep them in" } else { "are kept in" },
            folder.display(),
            leader.id,
            leader.address.escape_debug()
        ))
    }

    /// Returns the addresses of the other servers, with the likeliest leaders first: the voters of the newest
    /// readable configuration. Returns `None` if all evidence says that this server is alone, so that nobody
    /// could send the missing data.
    fn other_servers(&self) -> Option<Vec<String>> {
        let node = self.0.node;
        let mut configurations = node.directory.readable_configurations();
        let is_log_readable = !configurations.is_empty();
        // The damage may hide every configuration in the log. The leader would connect to this node sooner or
        // later, but its host application may be busy dialing a machine that is off.
        configurations.extend(node.directory.saved_configuration());
        for configuration in &mut configurations {
            configuration.servers.sort_by_key(|server| server.role != RaftRole::Voter);
        }
        let listed = configurations.iter().rev().flat_map(|configuration| &configuration.servers);
        let listed = listed.filter(|server| server.id != node.id).map(|server| server.address.clone());
        let known = listed.chain(node.hints.all_addresses());
        let addresses: Vec<String> = known.filter(|address| *address != node.address).collect();
        let is_alone = addresses.is_empty() && is_log_readable && !node.directory.had_other_voters();
        (!is_alone).then_some(addresses)
    }

    /// Polls the servers until their replies allow healing, or until the time is up. `takes_vote` says that
    /// healing would give this server amnesia, in which case a leader alone is not enough.
    async fn ask_servers(
        &self,
        addresses: Vec<String>,
        listener: ListeningSocket,
        takes_vote: bool,
    ) -> HealingReplies {
        let Loading { node, settings, connect, .. } = *self.0;
        let own = PeerIdentity { id: node.id, address: node.address.clone() };
        let asker = NodeIdentity::at_rest(own, Configuration::default(), node.id_record().ok().flatten());
        let mut answers = HealingReplies { asker, by_address: BTreeMap::new() };
        let election_wait = Duration::from_millis(settings.election_timeout_ms * ELECTIONS_AWAITED);
        let election_wait = election_wait.clamp(SILENT_WAIT, ELECTION_WAIT_MAX);
        // If this node knows no address, it must wait until the leader connects to it. A leader that runs C
        // dqlite takes two heartbeats to notice that it must reconnect.
        let awaits_leader = addresses.is_empty() && node.directory.had_other_voters();
        let silent_wait = if awaits_leader { election_wait } else { SILENT_WAIT };
        let begin = Instant::now();
        let mut first_answer_at = None;
        let mut progress_at = begin;
        let mut dialer = DialQueue::default();
        dialer.known.insert(node.address.clone());
        for address in addresses {
            dialer.add(address);
        }
        let mut questions = JoinSet::new();
        let mut incoming = JoinSet::new();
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
                    for voter in answer.servers.voters() {
                        dialer.prefer(&voter.address);
                    }
                    if let Some(leader) = &answer.leader {
                        dialer.prefer(&leader.address);
                    }
                    answers.by_address.insert(address.clone(), answer);
                    questions.spawn(ask(address, Some(probe), ASK_INTERVAL));
                }
                stream = listener.accept(), if incoming.len() < SERVERS_MAX => match &settings.tls {
                    None => {
                        incoming.spawn(timeout(SILENT_WAIT, address_of_server(stream)));
                    }
                    Some(tls) => {
                        let handshake = handshakes.add(stream, tls.clone());
                        let encrypted = async { address_of_server(handshake.complete().await?.0).await };
                        incoming.spawn(timeout(SILENT_WAIT, encrypted));
                    }
                },
                Some(caller) = incoming.join_next() => {
                    if let Ok(Ok(Some(address))) = caller {
                        dialer.prefer(&address);
                    }
                }
            }
        }
        answers
    }
}

impl HealingReplies {
    /// Returns the leader and its configuration, if some server has confirmed that it leads this node's
    /// cluster. That configuration must have this server at its current address, and the leader must not have
    /// a different cluster id.
    fn leader(&self) -> Option<(&PeerIdentity, &Configuration)> {
        let own = &self.asker.own;
        self.by_address.iter().find_map(|(address, HealingReply { leader, servers, identity })| {
            let leader =
                leader.as_ref().filter(|leader| leader.address == *address && leader.id != own.id)?;
            let is_listed = servers.get(own.id).is_some_and(|server| server.address == own.address);
            let is_other = |node: &NodeIdentity| {
                !node.leads || node.compare_clusters(&self.asker) == ClusterMatch::Different
            };
            (is_listed && !identity.as_ref().is_some_and(is_other)).then_some((leader, servers))
        })
    }

    /// Whether the cluster can do without this server's vote while this server has amnesia. That is so in
    /// three cases:
    ///
    /// * This server is not a voter.
    /// * A quorum of the other voters follows the leader and has no amnesia.
    /// * Another voter has amnesia already, which could never end while this server stays down. Then all
    ///   other voters must follow the leader and run this library, so that a roll call can end the amnesia of
    ///   both.
    fn can_spare(&self) -> bool {
        let Some((leader, servers)) = self.leader() else { return false };
        let own = self.asker.own.id;
        let is_led = |answer: &&HealingReply| {
            answer.leader.as_ref() == Some(leader)
                && answer.identity.as_ref().is_none_or(|it| it.hears_leader)
        };
        let others = servers.voters().filter(|voter| voter.id != own);
        let present = others.filter_map(|voter| self.by_address.get(&voter.address)).filter(is_led);
        let identities: Vec<_> = present.map(|answer| answer.identity.as_ref()).collect();
        let with_amnesia = identities.iter().flatten().filter(|identity| identity.has_amnesia).count();
        let is_roll_complete = identities.iter().flatten().count() + 1 == servers.voters().count();
        !servers.is_voter(own)
            || identities.len() - with_amnesia >= servers.quorum()
            || is_roll_complete && with_amnesia > 0
    }
}

impl DialQueue {
    /// Queues an address, unless it is known already.
    fn add(&mut self, address: String) {
        if self.known.insert(address.clone()) {
            self.untried.insert(address.clone());
            self.waiting.push_back(address);
        }
    }

    /// Moves an address that another server has named to the front of the queue, unless it has been dialed
    /// already. Adds the address if it is new.
    fn prefer(&mut self, address: &str) {
        if self.known.len() < SERVERS_MAX {
            self.add(address.into());
        }
        let position = self.waiting.iter().position(|waiting| waiting == address);
        if let Some(position) = position.filter(|_| self.untried.contains(address)) {
            self.waiting.make_contiguous()[..=position].rotate_right(1);
        }
    }

    /// Dials all queued addresses at once. With a connect function of the host application, dials only one
    /// address, and only if the previous call has returned or has taken `DIAL_OVERLAP_AFTER`.
    fn dial(&mut self, connect: &Connect) {
        let is_free =
            self.dials.is_empty() || self.dialed_at.is_none_or(|at| at.elapsed() >= DIAL_OVERLAP_AFTER);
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

/// Waits for `pause`, and then polls the server at `address` through the connection `probe`. Returns the
/// reply together with the connection for reuse, or `None` if there is no connection or the poll fails.
async fn ask(
    address: String,
    probe: Option<Probe>,
    pause: Duration,
) -> (String, Option<(Probe, HealingReply)>) {
    let asking = async {
        let mut probe = probe?;
        sleep(pause).await;
        probe.renew();
        let leader = probe.leader().await.ok()?;
        if leader.is_none() {
            return Some((probe, HealingReply { leader, servers: Configuration::default(), identity: None }));
        }
        let servers = probe.servers().await.ok()?;
        let identity = probe.identity(None).await.ok()?;
        Some((probe, HealingReply { leader, servers, identity }))
    };
    (address, asking.await)
}

/// Reads the first request of an incoming connection. If that request is the CONNECT of another server,
/// returns the address that the server states as its own.
async fn address_of_server(stream: Stream) -> Option<String> {
    let mut received = ReadBuffer::new();
    let mut has_version = false;
    loop {
        has_version = has_version || received.next_version().is_some();
        if has_version {
            if received.peek_header().is_some_and(|header| header.body_size() > REQUEST_SIZE_MAX) {
                return None;
            }
            if let Some(ProtocolFrame { header, body }) = received.next_frame().ok()? {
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
    use crate::raft::{ConfiguredServer, ServerId};

    /// Whether the last voter can be spared. The others are whole (w), have amnesia (a), run C dqlite (c) or
    /// are down (-), and the first one leads.
    fn can_spare(others: &str) -> bool {
        let peer = |id: usize| PeerIdentity { id: ServerId(id as u64), address: id.to_string() };
        let voter = |PeerIdentity { id, address }| ConfiguredServer { id, address, role: RaftRole::Voter };
        let servers = Configuration { servers: (1..=others.len() + 1).map(peer).map(voter).collect() };
        let at_rest = |id| NodeIdentity::at_rest(peer(id), servers.clone(), None);
        let answer = |(kind, id): (char, usize)| {
            let has_amnesia = kind == 'a';
            let node = NodeIdentity { leads: id == 1, hears_leader: true, has_amnesia, ..at_rest(id) };
            let identity = (kind != 'c').then_some(node);
            (peer(id).address, HealingReply { leader: Some(peer(1)), servers: servers.clone(), identity })
        };
        let by_address = others.chars().zip(1..).filter(|(kind, _)| *kind != '-').map(answer).collect();
        HealingReplies { asker: at_rest(others.len() + 1), by_address }.can_spare()
    }

    #[test]
    fn a_voter_gives_up_its_vote_only_if_the_cluster_goes_on() {
        assert_eq!(["ww", "cc", "www-", "wwwa", "wa", "wwaa"].map(can_spare), [true; 6]);
        assert_eq!(["w", "w-", "ca", "wwa-", "wcaa", "-w"].map(can_spare), [false; 6]);
    }
}
