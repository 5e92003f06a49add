//! Cluster of our replica and store, as in a node, but without databases and sockets.
//!
//! Durability of `ours`: the store of dqlite syncs each batch of its segments (group
//! commit). Its threads also prepare and close segments during the measurement. The leader sends entries
//! before they are durable on its own disk, and counts itself only when they are.
//!
//! `our-core` uses the file of the other libraries instead, which shows how much of the cost belongs to the
//! core and how much to the store.

use crate::append_file::{AppendFile, Blocks, Record};
use crate::gauge::{Gauge, leader_first};
use crate::load::Cluster;
use crate::{ELECTION_TIMEOUT_MS, HEARTBEAT_MS};
use bytes::Bytes;
use dqlite::internals::config;
use dqlite::internals::db::RequestRefusal;
use dqlite::internals::node::replica::{
    self, HeldMessages, Ports, Replica, ReplicaFault, ReplicaRequest, StateMachine,
};
use dqlite::internals::raft::message::InstallSnapshot;
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, Message, Output, PeerIdentity, Raft,
    RaftOptions, RaftRefusal, RaftRole, Seq, ServerId, ServerState, SnapshotData, SnapshotPoint, Start, Term,
    Time, TrailingStrategy,
};
use dqlite::internals::store::{self, AutoRecovery, DataDirectory, Store};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};

type Event = replica::ReplicaEvent<Callers, ()>;

/// State machine that ignores commands. A proposer only waits for the commit.
struct Callers;

struct Proposal {
    command: Bytes,
    done: oneshot::Sender<Result<(), RequestRefusal>>,
}

impl StateMachine for Callers {
    type Proposal = Proposal;
    type ReplyTo = ();
    type Snapshot = ();

    fn command(proposal: &Proposal) -> Bytes {
        proposal.command.clone()
    }

    fn is_void(&self, _: &Proposal) -> bool {
        false
    }

    fn publish(&mut self, proposal: Proposal) -> Result<(), ReplicaFault> {
        let _ = proposal.done.send(Ok(()));
        Ok(())
    }

    fn void(&mut self, _: &Proposal) {}

    fn refuse(&mut self, proposal: Proposal, why: RequestRefusal) {
        let _ = proposal.done.send(Err(why));
    }

    fn apply(&mut self, _: &Bytes) -> Result<bool, ReplicaFault> {
        Ok(true)
    }

    fn answer(&mut self, (): (), _: Result<(), RaftRefusal>) {}
    fn capture(&self) {}

    fn restore(&mut self, (): &()) -> Result<bool, ReplicaFault> {
        Ok(true)
    }

    fn begin_leading(&mut self) {}

    fn end_leading(&mut self, unfinished: impl Iterator<Item = Proposal>) {
        unfinished.for_each(|own| self.refuse(own, RequestRefusal::LeadershipLost));
    }

    fn set_ready(&mut self, _: bool, _: Option<Time>) {}
    fn set_transferring(&mut self, _: bool) {}
    fn set_space_low(&mut self, _: bool) {}

    fn fault(&self) -> Option<String> {
        None
    }
}

pub struct Ours {
    leader: UnboundedSender<Proposal>,
    gauges: Vec<Arc<Gauge>>,
}

impl Cluster for Ours {
    async fn propose(&self, command: Bytes) -> Result<(), String> {
        let (done, ended) = oneshot::channel();
        self.leader.send(Proposal { command, done }).map_err(|_| "the leader has ended")?;
        ended.await.map_err(|_| "the leader has ended")?.map_err(|refused| format!("{refused:?}"))
    }

    fn gauges(&self) -> &[Arc<Gauge>] {
        &self.gauges
    }

    async fn check(&self, _acknowledged: u64) -> Result<(), String> {
        Ok(())
    }
}

/// Kind of the log.
#[derive(Clone, Copy)]
pub enum LogKind {
    Store,
    AppendFile,
}

pub async fn start(directory: &Path, nodes: usize, kind: LogKind) -> Result<Ours, String> {
    let gauges = Gauge::several(nodes);
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..nodes).map(|_| unbounded_channel()).unzip();
    let (leads, mut leader) = watch::channel(None);
    let mut proposals = Vec::new();
    for (position, events) in receivers.into_iter().enumerate() {
        let (proposer, requests) = unbounded_channel();
        proposals.push(proposer);
        let wiring = Wiring { position, servers: senders.clone(), requests, leads: leads.clone() };
        let mut node = Node::open(directory, wiring, (kind, gauges[position].clone()))?;
        tokio::spawn(async move {
            if let Err(error) = node.run(events).await {
                // Otherwise, proposers would wait for this node for ever.
                eprintln!("peers: node {} of ours has ended: {error}", position + 1);
                std::process::exit(1);
            }
        });
    }
    let leader = leader.wait_for(Option::is_some).await.map_err(|error| error.to_string())?;
    let position = leader.ok_or("no leader")?;
    Ok(Ours { leader: proposals[position].clone(), gauges: leader_first(gauges, position) })
}

enum Log {
    Store(Store),
    AppendFile(AppendFile),
}

/// Message that waits for a disk request.
struct Letter {
    to: UnboundedSender<Event>,
    event: Event,
}

impl Letter {
    /// Sends the message. This cannot fail, because all nodes run until the process ends.
    fn send(self) -> Option<Letter> {
        let _ = self.to.send(self.event);
        None
    }
}

/// Actions when disk requests have become durable.
struct Reports {
    held: HeldMessages<Letter>,
    /// Number of commands in each append that is not durable yet.
    appends: Mutex<VecDeque<(Seq, u64)>>,
    /// Counter for the syncs of the store. `None` for the append file, which counts by itself.
    gauge: Option<Arc<Gauge>>,
    events: UnboundedSender<Event>,
}

impl Reports {
    fn report(&self, event: store::StoreEvent) {
        if let (store::StoreEvent::Persisted { seq }, Some(gauge)) = (&event, &self.gauge) {
            let mut appends = self.appends.lock().unwrap_or_else(PoisonError::into_inner);
            let durable = appends.iter().take_while(|(append, _)| append <= seq).count();
            gauge.synced(appends.drain(..durable).map(|(_, commands)| commands).sum());
        }
        if self.held.report(&event, Letter::send) {
            let _ = self.events.send(Event::Disk(event));
        }
    }
}

/// Connections of a node with the others and with the proposers.
struct Wiring {
    position: usize,
    servers: Vec<UnboundedSender<Event>>,
    requests: UnboundedReceiver<Proposal>,
    leads: watch::Sender<Option<usize>>,
}

struct NodePorts {
    wiring: Wiring,
    log: Log,
    reports: Arc<Reports>,
}

struct Node {
    replica: Replica<Callers>,
    ports: NodePorts,
    clock: Instant,
}

fn id(position: usize) -> ServerId {
    ServerId(position as u64 + 1)
}

fn options(position: usize) -> RaftOptions {
    RaftOptions {
        id: id(position),
        address: address(position),
        election_timeout_ms: ELECTION_TIMEOUT_MS,
        heartbeat_timeout_ms: HEARTBEAT_MS,
        quick_timeout_ms: None,
        snapshot_threshold: u64::MAX,
        snapshot_log_bytes: 0..=0,
        snapshot_trailing: config::SNAPSHOT_TRAILING,
        trailing_strategy: TrailingStrategy::Static,
        log_memory_bytes: config::LOG_MEMORY_BYTES,
        gives_up_commits: false,
    }
}

fn address(position: usize) -> String {
    format!("node-{position}")
}

impl Node {
    fn open(directory: &Path, wiring: Wiring, (kind, gauge): (LogKind, Arc<Gauge>)) -> Result<Node, String> {
        let position = wiring.position;
        let servers = wiring.servers.len();
        let server = |position| ConfiguredServer {
            id: id(position),
            address: address(position),
            role: RaftRole::Voter,
        };
        let configuration = Configuration { servers: (0..servers).map(server).collect() };
        let path = directory.join(format!("node-{position}"));
        std::fs::create_dir(&path).map_err(|error| error.to_string())?;
        let describe = |error: store::Error| error.to_string();
        let mut locked =
            DataDirectory::open(&path).and_then(|directory| directory.lock()).map_err(describe)?;
        locked.bootstrap(&configuration).map_err(describe)?;
        let loaded = locked.load(AutoRecovery::Off).map_err(describe)?;
        let reports = Arc::new(Reports {
            held: HeldMessages::default(),
            appends: Mutex::default(),
            gauge: matches!(kind, LogKind::Store).then(|| gauge.clone()),
            events: wiring.servers[position].clone(),
        });
        let log = match kind {
            LogKind::Store => {
                let reports = reports.clone();
                let on_event = Box::new(move |event| reports.report(event));
                Log::Store(
                    Store::start(locked, &loaded, store::StoreOptions::default(), on_event)
                        .map_err(describe)?,
                )
            }
            LogKind::AppendFile => {
                let file = AppendFile::create(directory, position, gauge, Blocks::Reused);
                Log::AppendFile(file.map_err(|error| error.to_string())?)
            }
        };
        let start = Start {
            term: loaded.term,
            voted_for: loaded.voted_for,
            snapshot: None,
            snapshot_bytes: 0,
            log: loaded.log,
            has_amnesia: loaded.has_amnesia,
            has_losses: loaded.has_losses,
            has_lease_mark: false,
            recorded_commits: Default::default(),
        };
        let mut node = Node {
            replica: Replica::new(Raft::new(options(position), position as u64), Callers),
            ports: NodePorts { wiring, log, reports },
            clock: Instant::now(),
        };
        let now = node.now();
        node.replica.start(&mut node.ports, now, start, None).map_err(|ReplicaFault(fault)| fault)?;
        Ok(node)
    }

    fn now(&self) -> Time {
        Time(self.clock.elapsed().as_millis() as u64)
    }

    async fn run(&mut self, mut events: UnboundedReceiver<Event>) -> Result<(), String> {
        loop {
            let awaited = self.replica.awaits(self.ports.disk_has_room());
            let deadline = awaited.deadline.map(|Time(ms)| self.clock + Duration::from_millis(ms));
            let sleep = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                    None => std::future::pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = sleep => Event::Deadline,
                Some(event) = events.recv(), if awaited.messages => event,
                Some(proposal) = self.ports.wiring.requests.recv(), if awaited.requests => {
                    Event::Request(ReplicaRequest::Propose(proposal))
                }
            };
            let now = self.now();
            self.replica.handle(&mut self.ports, now, event).map_err(|ReplicaFault(fault)| fault)?;
        }
    }
}

impl NodePorts {
    fn letter(&self, to: ServerId, message: Message) -> Letter {
        let from = PeerIdentity { id: id(self.wiring.position), address: address(self.wiring.position) };
        let to = self.wiring.servers[to.0 as usize - 1].clone();
        Letter { to, event: Event::Received { from, message } }
    }

    fn append_records(&self, records: Vec<Record>, seq: Seq) {
        if let Log::AppendFile(file) = &self.log {
            let reports = self.reports.clone();
            file.append(records, move || reports.report(store::StoreEvent::Persisted { seq }));
        }
    }
}

/// Error for requests that must not occur during a measurement.
const NOT_MEASURED: &str = "no snapshots, truncations or long lags while it is measured";

impl Ports<Callers> for NodePorts {
    type Held = Letter;
    type Spooled = ();

    fn disk_has_room(&self) -> bool {
        match &self.log {
            Log::Store(store) => store.queued_bytes() < config::DISK_QUEUE_BYTES_MAX,
            Log::AppendFile(_) => true,
        }
    }

    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq) {
        match &self.log {
            Log::Store(store) => store.persist_vote(term, voted_for, seq),
            Log::AppendFile(_) => {
                let vote = voted_for.map_or(0, |server| server.0).to_le_bytes();
                let payload = Bytes::copy_from_slice(&vote);
                let record = Record { term: term.0, index: 0, payload, is_command: false };
                self.append_records(vec![record], seq);
            }
        }
    }

    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq) {
        match &self.log {
            Log::Store(store) => store.persist_amnesia(has_amnesia, seq),
            Log::AppendFile(_) => unreachable!("{NOT_MEASURED}"),
        }
    }

    fn append(&mut self, first_index: Index, entries: Vec<Entry>, seq: Seq) {
        let is_command = |entry: &Entry| entry.kind == EntryKind::Command;
        if self.reports.gauge.is_some() {
            let commands = entries.iter().filter(|entry| is_command(entry)).count() as u64;
            let mut appends = self.reports.appends.lock().unwrap_or_else(PoisonError::into_inner);
            appends.push_back((seq, commands));
        }
        match &self.log {
            Log::Store(store) => store.append(first_index, entries, seq),
            Log::AppendFile(_) => {
                let record = |(entry, index): (Entry, u64)| {
                    let is_command = is_command(&entry);
                    Record { term: entry.term.0, index, payload: entry.payload, is_command }
                };
                self.append_records(entries.into_iter().zip(first_index.0..).map(record).collect(), seq);
            }
        }
    }

    fn truncate(&mut self, from: Index, seq: Seq) {
        match &self.log {
            Log::Store(store) => store.truncate(from, seq),
            Log::AppendFile(_) => unreachable!("{NOT_MEASURED}"),
        }
    }

    fn resume_appends(&mut self) {
        unreachable!("{NOT_MEASURED}");
    }

    fn read_entries(&mut self, to: ServerId, first: Index, last: Index) {
        let Log::Store(store) = &self.log else { unreachable!("{NOT_MEASURED}") };
        let events = self.reports.events.clone();
        let reply = move |entries: Result<Vec<Entry>, store::Error>| {
            let _ = events.send(Event::EntriesRead { to, entries: entries.unwrap_or_default() });
        };
        store.read_entries(first, last, Box::new(reply));
    }

    fn send(&mut self, to: ServerId, _: &str, message: Message) {
        self.letter(to, message).send();
    }

    fn prepare(&mut self, to: ServerId, _: String, message: Message) -> Letter {
        self.letter(to, message)
    }

    fn held(&self) -> &HeldMessages<Letter> {
        &self.reports.held
    }

    fn send_held(&self, message: Letter) -> Option<Letter> {
        message.send()
    }

    fn send_again(&mut self, message: Letter) {
        message.send();
    }

    fn store_snapshot(&mut self, _: SnapshotPoint, (): ()) {
        unreachable!("{NOT_MEASURED}");
    }

    fn open_snapshot(&mut self, _: ServerId, _: String, _: Term, _: Index) {
        unreachable!("{NOT_MEASURED}");
    }

    fn send_snapshot(&mut self, _: ServerId, _: &str, _: InstallSnapshot) {
        unreachable!("{NOT_MEASURED}");
    }

    fn read_snapshot(&mut self, _: SnapshotPoint, _: SnapshotData) -> Result<(), ReplicaFault> {
        Err(ReplicaFault(NOT_MEASURED.into()))
    }

    fn install_snapshot(&mut self, _: SnapshotPoint, (): ()) {
        unreachable!("{NOT_MEASURED}");
    }

    fn next_request(&mut self) -> Option<ReplicaRequest<Callers>> {
        self.wiring.requests.try_recv().ok().map(ReplicaRequest::Propose)
    }

    fn observe(&mut self, _: &Replica<Callers>, output: &Output) {
        if let Output::RoleChanged { state: ServerState::Leader, .. } = output {
            self.wiring.leads.send_replace(Some(self.wiring.position));
        }
    }
}
