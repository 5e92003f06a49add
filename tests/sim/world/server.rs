//! Processes of the servers: start, events, ticks, and the messages and requests that wait for them.

use super::ports::{Hands, Letter, List};
use super::{Event, Node, World, trace};
#[cfg(feature = "planted-bugs")]
use crate::Defect;
use crate::check::value_of_command;
use crate::disk::Disk;
use crate::random::Random;
use crate::settings::Settings;
use dqlite::internals::config::APPLY_RETRY_MS;
use dqlite::internals::node::replica::{self, HeldMessages, Preloaded, Replica, ReplicaFault};
use dqlite::internals::raft::{Configuration, Entry, EntryKind, Index, Message, Raft, ServerState, Time};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

impl World {
    /// Starts the process of a server, with the content of its disk.
    pub(super) fn boot(&mut self, node: usize) {
        trace!(self, "server {} starts", node + 1);
        let leased = |n: &Node| {
            n.raft().and_then(Raft::lease_until).is_some_and(|until| n.local_time(self.now) < until)
        };
        if self.nodes.iter().any(leased) {
            self.count("restart while another has a lease");
        }
        let seed = self.random.draw();
        let options = self.settings.draw_options(node, &mut self.random);
        trace!(self, "server {} has an election timeout of {} ms", node + 1, options.election_timeout_ms);
        let is_quick = options.quick_timeout_ms.is_some();
        let mut raft = Raft::new(options, seed);
        // Planted defects are looked for with log and snapshot files alone, whose paths differences bypass.
        if !self.settings.plain[node] && self.defect.is_none() && !seed.is_multiple_of(3) {
            raft = raft.with_differences(500);
        }
        #[cfg(feature = "planted-bugs")]
        {
            use dqlite::internals::raft::RaftDefect::NoLeaseSupport;
            let of_c_server = self.settings.plain[node].then_some(Defect::Core(NoLeaseSupport));
            if let Some(Defect::Core(defect)) = of_c_server.or(self.defect) {
                raft.plant(defect);
            }
        }
        #[allow(unused_mut)]
        let mut replica = Box::new(Replica::new(raft, List::default()));
        #[cfg(feature = "planted-bugs")]
        if let Some(Defect::Replica(defect)) = self.defect {
            replica.plant(defect);
        }
        let server = &mut self.nodes[node];
        server.held = HeldMessages::default();
        server.returned.set(0);
        server.started = self.now;
        server.captured = Index(0);
        server.paused_until = 0;
        server.granted.inherit();
        server.tick = None;
        server.retrying = false;
        server.is_failing = false;
        let list = server.disk.snapshot.as_ref().map(|(_, list)| list.clone());
        let start = server.disk.start(self.settings.log_memory);
        let now = self.local_time(node);
        let preloaded = self.preload(node).filter(|_| self.defect.is_none() && seed.is_multiple_of(2));
        if preloaded.is_some() {
            self.count("start with preloaded data");
        }
        let mut hands = Hands::of(self, node);
        let result = match preloaded {
            Some((state, values)) => {
                replica.machine_mut().values = values;
                replica.start_preloaded(&mut hands, now, start, state)
            }
            None => replica.start(&mut hands, now, start, list),
        };
        let (sent, _) = hands.sent();
        self.after(node, replica, result, sent);
        if is_quick {
            self.handle(node, replica::ReplicaEvent::CampaignEarly);
        }
    }

    /// Returns the list after the commit that the server has recorded on its disk, as a real node preloads
    /// it.
    fn preload(&self, node: usize) -> Option<(Preloaded, Vec<u64>)> {
        let disk = &self.nodes[node].disk;
        let (index, term) = disk.recorded_commits.committed?;
        let after = disk.snapshot.as_ref().map_or(0, |(point, _)| point.index.0);
        let log = (disk.first..=index.0).zip(&disk.entries).filter(|(position, _)| *position > after);
        log.clone().find(|(position, entry)| *position == index.0 && entry.term == term)?;
        let commands = log.filter(|(_, entry)| entry.kind == EntryKind::Command);
        let mut values = self.stored_list(node);
        values.extend(commands.filter_map(|(_, entry)| value_of_command(&entry.payload)));
        Some((Preloaded { index, term, snapshot_data_bytes: 0 }, values))
    }

    fn stored_list(&self, node: usize) -> Vec<u64> {
        self.nodes[node].disk.snapshot.as_ref().map(|(_, list)| list.clone()).unwrap_or_default()
    }

    /// Passes one event to a server, which carries out everything that follows from it.
    pub(super) fn handle(&mut self, node: usize, event: replica::ReplicaEvent<List, Vec<u64>>) {
        if self.failure.is_some() {
            return;
        }
        let now = self.local_time(node);
        let is_busy = self.nodes[node].busy_until > self.now;
        let Some(mut replica) = self.nodes[node].replica.take() else { return };
        replica.machine_mut().is_busy = is_busy;
        let returned = self.nodes[node].returned.take();
        let mut hands = Hands::of(self, node);
        let result = replica.handle(&mut hands, now, event);
        let (sent, sent_again) = hands.sent();
        if sent_again < returned {
            self.fail(format!("server {} loses messages whose connection was replaced", node + 1));
        }
        let server = &mut self.nodes[node];
        server.returned.set((returned + server.returned.get()).saturating_sub(sent_again));
        let must_reread = replica.take_reread_request().is_some();
        self.after(node, replica, result, sent);
        if must_reread {
            self.count("preloaded data given up");
            self.handle(node, replica::ReplicaEvent::SnapshotReread(Ok(self.stored_list(node))));
        }
    }

    /// Takes over the results of an event: messages, answers to clients, disk requests and the next tick.
    fn after(
        &mut self,
        node: usize,
        mut replica: Box<Replica<List>>,
        result: Result<(), ReplicaFault>,
        sent: Vec<(usize, Message)>,
    ) {
        let status = replica.core().status();
        let state = [status.term.0, status.last_index.0, status.commit_index.0, sent.len() as u64];
        state.into_iter().chain([node as u64, self.now]).for_each(|value| self.mix(value));
        let answers = std::mem::take(&mut replica.machine_mut().answers);
        let grants = std::mem::take(&mut replica.machine_mut().grants);
        let is_blocked = replica.awaits(true).retry;
        self.nodes[node].replica = Some(replica);
        if let Err(ReplicaFault(fault)) = result
            && !self.nodes[node].is_failing
        {
            self.fail(format!("server {}: {fault}", node + 1));
        }
        for (to, message) in sent {
            self.send(node, to, message);
        }
        for (number, outcome) in answers {
            self.end(number, outcome);
        }
        if is_blocked && !std::mem::replace(&mut self.nodes[node].retrying, true) {
            self.count("state machine in use when it had to change");
            let life = self.nodes[node].life;
            self.schedule(APPLY_RETRY_MS * 1000, Event::Retry { node, life });
        }
        grants.into_iter().for_each(|duration_ms| self.granted(node, duration_ms));
        self.check_wait_for_leases(node);
        self.check_leases();
        self.start_sync(node);
        self.schedule_tick(node);
    }

    /// Passes waiting messages and requests to a server, as long as it accepts them.
    pub(super) fn go_on(&mut self, node: usize) {
        while self.failure.is_none()
            && let Some(replica) = &self.nodes[node].replica
        {
            let room = self.disk_has_room(node);
            let awaited = replica.awaits(room);
            let transferring = replica.core().is_transferring();
            let server = &mut self.nodes[node];
            let waits = (!server.inbox.is_empty(), !server.requests.is_empty());
            if let Some((from, message)) = server.inbox.pop_front_when(awaited.messages) {
                if !room {
                    return self.fail(format!("server {} does not let messages wait", node + 1));
                }
                self.receive(from, node, message);
            } else if let Some(request) = server.requests.pop_front_when(awaited.requests) {
                if !room || transferring {
                    return self.fail(format!("server {} does not let requests wait", node + 1));
                }
                self.handle(node, replica::ReplicaEvent::Request(request));
            } else {
                match waits {
                    (true, _) => self.count("messages waited for the disk"),
                    (_, true) if room => self.count("requests waited for a transfer"),
                    (_, true) => self.count("requests waited for the disk"),
                    _ => {}
                }
                return;
            }
        }
    }

    /// Ensures that the server gets a tick at its deadline. Deadlines move with every message, so a tick that
    /// comes too early schedules the next one.
    fn schedule_tick(&mut self, node: usize) {
        let now = self.now;
        let server = &mut self.nodes[node];
        let deadline = server.raft().and_then(Raft::deadline);
        server.due = deadline.map_or(u64::MAX, |deadline| server.true_time(deadline).max(now + 1));
        if server.due < server.tick.unwrap_or(u64::MAX) {
            let life = server.life;
            let time = server.due;
            server.tick = Some(time);
            self.schedule_at(time, Event::Tick { node, life, time });
        }
    }

    pub(super) fn tick(&mut self, node: usize) {
        self.nodes[node].tick = None;
        if self.nodes[node].due <= self.now {
            self.handle(node, replica::ReplicaEvent::Deadline);
        } else {
            self.schedule_tick(node);
        }
    }

    /// Returns the time on the clock of a server.
    pub(super) fn local_time(&self, node: usize) -> Time {
        self.nodes[node].local_time(self.now)
    }

    /// Whether the server has neither crashed nor is paused.
    pub(super) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].is_up() && self.nodes[node].paused_until <= self.now
    }
}

impl Node {
    /// Creates a server that was never started, with these entries on its disk.
    pub(super) fn new(entries: Vec<Entry>, settings: &Settings, random: &mut Random) -> Node {
        let drift = settings.drift;
        Node {
            replica: None,
            disk: Disk::new(entries),
            life: 0,
            due: u64::MAX,
            tick: None,
            rate: 1_000_000 - drift + random.between(0, 2 * drift),
            offset_us: random.between(0, 1_000_000_000),
            paused_until: 0,
            full_until: 0,
            stuck_until: 0,
            slow_sync_us: None,
            loss: None,
            had_loss: false,
            saved: None,
            started: 0,
            captured: Index(0),
            gone: false,
            deaf: false,
            busy_until: 0,
            retrying: false,
            configuration: Configuration::default(),
            held: HeldMessages::default(),
            connections: vec![0; settings.nodes],
            returned: Cell::new(0),
            reports: VecDeque::new(),
            inbox: VecDeque::new(),
            requests: VecDeque::new(),
            is_failing: false,
            state: ServerState::Follower,
            granted: Default::default(),
        }
    }

    /// Whether the process runs.
    pub(super) fn is_up(&self) -> bool {
        self.replica.is_some()
    }

    /// Returns the Raft core of the process, except during one of its own steps.
    pub(super) fn raft(&self) -> Option<&Raft> {
        self.replica.as_ref().map(|replica| replica.core())
    }

    /// Sends a message that has waited for the disk. Returns it if its connection was replaced.
    pub(super) fn send_held(&self, left: &RefCell<Vec<(usize, Message)>>, letter: Letter) -> Option<Letter> {
        if letter.connection != self.connections[letter.to] {
            self.returned.set(self.returned.get() + 1);
            return Some(letter);
        }
        left.borrow_mut().push((letter.to, letter.message));
        None
    }

    /// Whether the server is out of reach for the rest of the run.
    pub(super) fn is_lost(&self) -> bool {
        self.gone || self.deaf
    }

    /// Returns the time on the clock of the server at the true time `now`.
    pub(super) fn local_time(&self, now: u64) -> Time {
        Time((self.offset_us + now * self.rate / 1_000_000) / 1000)
    }

    /// Returns the first true time at which the clock shows `time`.
    fn true_time(&self, time: Time) -> u64 {
        (time.0 * 1000).saturating_sub(self.offset_us) * 1_000_000 / self.rate + 1
    }
}

/// Queue whose elements are accepted only at times.
trait Queue<T> {
    /// Removes and returns the first element if elements are accepted.
    fn pop_front_when(&mut self, is_accepted: bool) -> Option<T>;
}

impl<T> Queue<T> for VecDeque<T> {
    fn pop_front_when(&mut self, is_accepted: bool) -> Option<T> {
        if is_accepted { self.pop_front() } else { None }
    }
}
