//! Simulated world: servers with clocks and disks, a network, clients, an administrator, and faults. Events
//! happen one after the other in the order of their time, and everything depends on the seed alone.
//!
//! This file has the state and the main loop; each part of the world has a file of its own. Times are in
//! microseconds since the beginning of the run, unless they are read from the clock of a server.

use crate::Defect;
use crate::check::Checker;
use crate::disk::Disk;
use crate::history::History;
use crate::random::Random;
use crate::settings::{Settings, address_of, id_of};
use dqlite::internals::node::replica::{self, HeldMessages, Replica};
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, Message, RaftRole, ServerId, ServerState,
    SnapshotPoint, Term,
};
use dqlite::internals::store;
use ports::{Letter, List};
use std::cell::Cell;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

mod checks;
mod clients;
mod conditions;
mod faults;
mod losses;
mod network;
mod ports;
mod quick_failover;
mod read_back;
mod read_leases;
mod recovery;
mod server;
mod storage;

use losses::Loss;

/// Longest time after the last fault in which the cluster must recover.
const RECOVERY_US: u64 = 60_000_000;

/// Largest number of events at the beginning of a run. More events mean that the servers send each other
/// messages without end.
const EVENTS_MAX: u64 = 50_000;
/// Number by which this limit grows with each simulated second. About 2000 events per second are usual.
const EVENTS_PER_SECOND_MAX: u64 = 20_000;

/// One of this many seeds has holders of read leases. The waits for them would hide other defects.
const READ_LEASES_EVERY: u64 = 4;
/// One of this many seeds has servers with unequal network latencies.
const UNEQUAL_LATENCIES_EVERY: u64 = 3;
/// One of this many seeds has servers with quick failover.
const QUICK_FAILOVER_EVERY: u64 = 5;

/// Event of the world. `node` is the server that it concerns, and `life` the number of that server's process.
/// Some events are those of the replica with the same name. The others are:
///
/// * `Tick`: the replica needs a tick. `Deliver`: a message arrives.
/// * `Synced`: the disk ends a sync. `Reported`: the Raft thread gets the next report of the store.
/// * `SnapshotWritten`: the disk has written a snapshot of the server's own state.
/// * `Client`: a client begins an operation. `Ask`: the request arrives at a server. `GiveUp`: the client
///   stops waiting for the result.
/// * `Admin`: the administrator changes the configuration or transfers the leadership.
/// * `ReadLeases`: a client asks for a read lease. `StepDown`: a leader is made to step down.
/// * `Fault`: a random fault begins. `Restart`: a server starts again. `QuickRestart`: a process crashes and
///   starts again at once. `LeaderLost`: a follower is cut off from the leader.
/// * `Suppose`: a copy of the world must recover, although some of its servers never return. With `again`,
///   this is retried later.
/// * `Recover`: all faults end. `CheckRecovery`: the cluster must have recovered, or gets more time.
#[derive(Debug, Clone)]
enum Event {
    Tick { node: usize, life: u64, time: u64 },
    Deliver { from: usize, to: usize, message: Message, sent: u64 },
    Contact { node: usize, peer: usize },
    ConnectionLost { node: usize, leader: usize },
    Unreachable { node: usize, life: u64, peer: usize },
    Synced { node: usize, life: u64 },
    Reported { node: usize, life: u64 },
    Retry { node: usize, life: u64 },
    SnapshotOpened { node: usize, life: u64, to: ServerId, term: Term, index: Index },
    SnapshotSent { node: usize, life: u64, to: ServerId, ok: bool },
    SnapshotRead { node: usize, life: u64, point: SnapshotPoint, list: Vec<u64> },
    SnapshotWritten { node: usize, life: u64, point: SnapshotPoint, list: Vec<u64> },
    EntriesRead { node: usize, life: u64, to: ServerId, range: (Index, Index) },
    Client { client: usize },
    Ask { client: usize, number: usize, node: usize },
    GiveUp { client: usize, number: usize },
    Admin,
    ReadLeases,
    StepDown { node: usize },
    Fault,
    LeaderLost { node: usize, leader: usize, length: u64 },
    Restart { node: usize },
    QuickRestart { node: usize },
    Suppose { again: bool },
    Recover,
    CheckRecovery,
}

/// Server: its disk, its clock, and its process while one runs.
#[derive(Clone)]
struct Node {
    /// Replica of the process. `None` without a process, and during a step of the replica.
    replica: Option<Box<Replica<List>>>,
    disk: Disk,
    /// Number of the process. Events of earlier processes have no effect.
    life: u64,
    /// Time at which the replica needs a tick.
    due: u64,
    /// Time of the next scheduled tick.
    tick: Option<u64>,
    /// Speed of the clock, in millionths of the true speed.
    rate: u64,
    /// Time that the clock showed at the beginning of the run.
    offset_us: u64,
    paused_until: u64,
    /// Time until which the disk has no space for entries and snapshots.
    full_until: u64,
    /// Time until which the disk completes no write.
    stuck_until: u64,
    /// Duration of each sync, if the disk is slower than those of the settings.
    slow_sync_us: Option<u64>,
    /// Loss of data from which the server has not recovered.
    loss: Option<Loss>,
    /// Whether the server has recovered from a loss.
    had_loss: bool,
    /// Earlier state of the disk, which a fault may restore.
    saved: Option<Disk>,
    /// Time at which the process started.
    started: u64,
    /// Index at which the process last began to write a snapshot.
    captured: Index,
    /// Whether the server never starts again.
    gone: bool,
    /// Whether the server receives nothing for the rest of the run.
    deaf: bool,
    /// Time until which a session blocks the state machine.
    busy_until: u64,
    /// Whether a retry of a blocked change is scheduled.
    retrying: bool,
    configuration: Configuration,
    held: HeldMessages<Letter>,
    /// Number of times that the connection to each server was replaced.
    connections: Vec<u64>,
    /// Number of messages that were returned because their connection was replaced, and not sent again yet.
    returned: Cell<u64>,
    /// Reports of the store that the Raft thread has not handled.
    reports: VecDeque<store::StoreEvent>,
    /// Messages that wait for the Raft thread, with their senders.
    inbox: VecDeque<(usize, Message)>,
    /// Requests of clients that wait for the Raft thread.
    requests: VecDeque<replica::ReplicaRequest<List>>,
    /// Whether the disk has failed, so that a fault of the replica is expected.
    is_failing: bool,
    state: ServerState,
    granted: read_leases::Granted,
}

/// Result of a run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    /// Hash of all steps of the servers.
    pub hash: u64,
    pub events: u64,
    /// Number of times that an invariant was checked.
    pub checks: u64,
    pub appends: u64,
    pub reads: u64,
    pub leaders: u64,
    pub changes: u64,
    pub transfers: u64,
    pub installations: u64,
    pub simulated_us: u64,
    /// Number of events of each kind.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Summary {
    /// Adds the result of another run.
    pub fn add(&mut self, other: &Summary) {
        self.hash ^= other.hash;
        self.events += other.events;
        self.checks += other.checks;
        self.appends += other.appends;
        self.reads += other.reads;
        self.leaders += other.leaders;
        self.changes += other.changes;
        self.transfers += other.transfers;
        self.installations += other.installations;
        self.simulated_us += other.simulated_us;
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

/// See the [module documentation](self).
#[derive(Clone)]
pub struct World {
    random: Random,
    settings: Settings,
    now: u64,
    /// Number of events that were scheduled. Events at the same time happen in the order of these numbers.
    order: u64,
    /// Scheduled events: time, value of `order`, and place in `bodies`.
    events: BinaryHeap<std::cmp::Reverse<(u64, u64, usize)>>,
    /// Scheduled events by their place.
    bodies: Vec<Option<Event>>,
    /// Free places in `bodies`.
    free: Vec<usize>,
    nodes: Vec<Node>,
    /// Time until which the network drops messages from one server to another.
    blocked: Vec<Vec<u64>>,
    /// Delay of messages from one server to another: the time until which it applies, and its length.
    lags: Vec<Vec<(u64, u64)>>,
    checker: Checker,
    history: History,
    next_value: u64,
    /// Operation for which each client waits.
    waits: Vec<Option<usize>>,
    /// Last server that was seen as the leader.
    leader_hint: usize,
    faults_end: u64,
    recovering: bool,
    /// Append that must succeed after the last fault.
    probe: Option<usize>,
    /// Read that must succeed after the last fault.
    read_probe: Option<usize>,
    /// Term of the current leader, and the time since which it leads.
    steady: (Option<Term>, u64),
    summary: Summary,
    /// Defect planted in every server. Ignored without the feature.
    #[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
    defect: Option<Defect>,
    failure: Option<String>,
    pub trace: Option<Vec<String>>,
}

macro_rules! trace {
    ($world:expr, $($arg:tt)*) => {
        if $world.trace.is_some() {
            $world.note(format_args!($($arg)*).to_string());
        }
    };
}
use trace;

impl World {
    /// Creates the world of a seed. Faults end after `seconds` of simulated time.
    pub fn new(seed: u64, seconds: u64, defect: Option<Defect>, traced: bool) -> World {
        let mut random = Random::new(seed);
        let settings = Settings::draw(&mut random, seconds);
        let mut settings = Settings { read_leases: seed.is_multiple_of(READ_LEASES_EVERY), ..settings };
        if seed.is_multiple_of(UNEQUAL_LATENCIES_EVERY) {
            settings.unequal_latencies = true;
        }
        if seed.is_multiple_of(QUICK_FAILOVER_EVERY) {
            settings.add_quick_failover(&mut random);
        }
        World::with_settings(settings, random, defect, traced)
    }

    fn with_settings(settings: Settings, mut random: Random, defect: Option<Defect>, traced: bool) -> World {
        let bootstrap_nodes = if settings.together { settings.nodes } else { 1 };
        let servers = (0..bootstrap_nodes)
            .map(|n| ConfiguredServer { id: id_of(n), address: address_of(n), role: RaftRole::Voter })
            .collect();
        let payload = Configuration { servers }.encode();
        let bootstrap = vec![Entry { term: Term(1), kind: EntryKind::Change, payload }];
        let nodes = (0..settings.nodes)
            .map(|n| {
                Node::new(
                    if n < bootstrap_nodes { bootstrap.clone() } else { Vec::new() },
                    &settings,
                    &mut random,
                )
            })
            .collect();
        let mut world = World {
            now: 0,
            order: 0,
            events: BinaryHeap::new(),
            bodies: Vec::new(),
            free: Vec::new(),
            nodes,
            blocked: vec![vec![0; settings.nodes]; settings.nodes],
            lags: vec![vec![(0, 0); settings.nodes]; settings.nodes],
            checker: Checker::new(&bootstrap),
            history: History::default(),
            next_value: 1,
            waits: vec![None; settings.clients],
            leader_hint: 0,
            faults_end: settings.duration_us,
            recovering: false,
            probe: None,
            read_probe: None,
            steady: (None, 0),
            summary: Summary::default(),
            defect,
            failure: None,
            trace: traced.then(Vec::new),
            random,
            settings,
        };
        trace!(world, "{:?}", world.settings);
        for node in 0..world.nodes.len() {
            world.boot(node);
        }
        for client in 0..world.settings.clients {
            world.schedule(1000 + client as u64, Event::Client { client });
        }
        world.schedule(world.settings.election_ms * 3000, Event::Fault);
        if world.settings.admin_us.1 > 0 {
            world.schedule(world.settings.election_ms * 2000, Event::Admin);
        }
        world.schedule(world.settings.election_ms * 2000, Event::Suppose { again: true });
        world.schedule(world.faults_end, Event::Recover);
        if world.settings.read_leases {
            world.schedule(1000, Event::ReadLeases);
        }
        world.count_kind();
        world
    }

    fn count_kind(&mut self) {
        for (applies, kind) in [
            (self.settings.drift > 0, "world with clocks that run apart"),
            (self.settings.plain.contains(&true), "world with C servers"),
            (self.settings.unequal_latencies, "world with unequal latencies"),
            (!self.settings.quick_ms.is_empty(), "world with quick failover"),
        ] {
            if applies {
                self.count(kind);
            }
        }
    }

    /// Runs until no events are left, or until the first violation.
    pub fn run(&mut self) -> Result<Summary, String> {
        while self.failure.is_none() && !self.events.is_empty() {
            let Some(event) = self.next_event() else { continue };
            if !self.recovering || !matches!(event, Event::Fault | Event::Admin | Event::Suppose { .. }) {
                self.handle_event(event);
            }
        }
        if self.failure.is_none()
            && let Err(why) = self.history.check(self.checker.list())
        {
            self.fail(why);
        }
        self.summary.simulated_us = self.now;
        (self.summary.appends, self.summary.reads) = self.history.successes();
        match self.failure.take() {
            Some(why) => Err(why),
            None => Ok(self.summary.clone()),
        }
    }

    /// Advances to the next event, and returns it unless it was cancelled.
    fn next_event(&mut self) -> Option<Event> {
        let std::cmp::Reverse((time, _, number)) = self.events.pop()?;
        let event = self.bodies[number].take()?;
        self.free.push(number);
        self.now = time;
        self.summary.events += 1;
        if self.summary.events > EVENTS_MAX + self.now / 1_000_000 * EVENTS_PER_SECOND_MAX {
            self.fail("the servers talk without end".into());
        }
        Some(event)
    }

    /// Adds a line to the trace.
    fn note(&mut self, what: String) {
        let time = self.now as f64 / 1000.0;
        self.trace.get_or_insert_default().push(format!("{time:>12.3} ms  {what}"));
    }

    /// Counts an event of this kind in the summary.
    fn count(&mut self, what: &'static str) {
        *self.summary.counts.entry(what).or_default() += 1;
    }

    /// Records a violation, which ends the run.
    fn fail(&mut self, why: String) {
        trace!(self, "FAILED: {why}");
        self.failure.get_or_insert(why);
    }

    /// Records a violation if the checker has found one.
    fn judge(&mut self, verdict: Result<(), String>) {
        self.summary.checks += 1;
        if let Err(why) = verdict {
            self.fail(why);
        }
    }

    /// Schedules an event after a delay in microseconds.
    fn schedule(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    fn schedule_at(&mut self, time: u64, event: Event) {
        let number = self.free.pop().unwrap_or(self.bodies.len());
        if number == self.bodies.len() {
            self.bodies.push(None);
        }
        self.bodies[number] = Some(event);
        self.order += 1;
        self.events.push(std::cmp::Reverse((time, self.order, number)));
    }

    /// Adds a value to the hash of the run, with which two runs of one seed are compared.
    fn mix(&mut self, value: u64) {
        self.summary.hash = (self.summary.hash ^ value).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(23);
    }

    /// Carries out an event. Events of a paused server wait.
    fn handle_event(&mut self, event: Event) {
        let node = event.node();
        if let Some(node) = node {
            let resume = self.nodes[node].paused_until;
            if resume > self.now {
                self.schedule_at(resume, event);
                return;
            }
            if event.life().is_some_and(|life| life != self.nodes[node].life) || !self.nodes[node].is_up() {
                return self.drop_event(event);
            }
        }
        match event {
            Event::Tick { node, time, .. } if self.nodes[node].tick == Some(time) => self.tick(node),
            Event::Tick { .. } => {}
            Event::Deliver { from, to, message, sent } => {
                if !self.is_of_another_process(from, to, sent) && !self.holds_back_vote(from, to, &message) {
                    self.deliver(from, to, message);
                }
            }
            Event::ConnectionLost { node, leader } => {
                self.handle(node, replica::ReplicaEvent::ConnectionLost { leader: id_of(leader) });
            }
            Event::Contact { node, peer } => {
                self.handle(node, replica::ReplicaEvent::Contact { id: id_of(peer) });
            }
            Event::Unreachable { node, peer, .. } => {
                self.handle(node, replica::ReplicaEvent::Unreachable { id: id_of(peer) });
            }
            Event::Synced { node, .. } => self.synced(node),
            Event::Reported { node, .. } => self.reported(node),
            Event::Retry { node, .. } => {
                self.nodes[node].retrying = false;
                self.handle(node, replica::ReplicaEvent::Retry);
            }
            Event::SnapshotOpened { node, to, term, index, .. } => {
                self.snapshot_opened(node, to, term, index);
            }
            Event::SnapshotSent { node, to, ok, .. } => {
                self.handle(node, replica::ReplicaEvent::SnapshotSent { to, ok });
            }
            Event::SnapshotRead { node, point, list, .. } => self.snapshot_read(node, point, list),
            Event::SnapshotWritten { node, point, list, .. } => self.snapshot_written(node, point, list),
            Event::EntriesRead { node, to, range, .. } => self.entries_read(node, to, range),
            Event::Client { client } => self.client(client),
            Event::Ask { client, number, node } => self.ask(client, number, node),
            Event::GiveUp { client, number } => {
                if self.waits[client] == Some(number) {
                    trace!(self, "client {client} gives up on {number}");
                    self.client_is_free(client);
                }
            }
            Event::Admin => self.admin(),
            Event::ReadLeases => self.ask_for_read_leases(),
            Event::StepDown { node } => self.step_down(node),
            Event::Fault => self.fault(),
            Event::LeaderLost { node, leader, length } => self.lose_leader(node, leader, length),
            Event::Restart { node } => {
                if !self.nodes[node].is_up() && !self.nodes[node].gone {
                    self.boot(node);
                }
            }
            Event::QuickRestart { node } => self.quick_restart(node),
            Event::Suppose { again } => self.suppose(again),
            Event::Recover => self.recover(),
            Event::CheckRecovery => self.check_recovery(),
        }
        // Sometimes the Raft thread is busy, so that several requests wait for it.
        if let Some(node) = node
            && !self.random.permille(30)
        {
            self.go_on(node);
        }
    }

    /// Drops an event of a process that has ended. If it is the request of a client, the client is refused.
    fn drop_event(&mut self, event: Event) {
        if let Event::Ask { client, number, node } = event {
            self.ask(client, number, node);
        }
    }
}

impl Event {
    /// Returns the server that the event concerns. If this server is paused, the event waits.
    fn node(&self) -> Option<usize> {
        match self {
            Event::Tick { node, .. }
            | Event::Deliver { to: node, .. }
            | Event::ConnectionLost { node, .. }
            | Event::Contact { node, .. }
            | Event::Unreachable { node, .. }
            | Event::Synced { node, .. }
            | Event::Reported { node, .. }
            | Event::Retry { node, .. }
            | Event::SnapshotOpened { node, .. }
            | Event::SnapshotSent { node, .. }
            | Event::SnapshotRead { node, .. }
            | Event::SnapshotWritten { node, .. }
            | Event::EntriesRead { node, .. }
            | Event::StepDown { node }
            | Event::Ask { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Returns the number of the process that the event concerns, or `None` if it concerns any process of
    /// that server.
    fn life(&self) -> Option<u64> {
        match self {
            Event::Tick { life, .. }
            | Event::Unreachable { life, .. }
            | Event::Synced { life, .. }
            | Event::Reported { life, .. }
            | Event::Retry { life, .. }
            | Event::SnapshotOpened { life, .. }
            | Event::SnapshotSent { life, .. }
            | Event::SnapshotRead { life, .. }
            | Event::SnapshotWritten { life, .. }
            | Event::EntriesRead { life, .. } => Some(*life),
            _ => None,
        }
    }
}
