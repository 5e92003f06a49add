//! Server with a real replica and real databases, and a model disk. Implements the ports of the replica.

use super::differences::{LOG_BYTES_MIN, Offered};
use super::reference::{NAMES, hash_of_database, new_vfs};
use super::{Event, World, trace};
#[cfg(feature = "planted-bugs")]
use crate::Defect;
use crate::describe::{describe, describe_message};
use crate::disk::{Disk, DiskRequest, no_space};
use crate::settings::{address_of, id_of, node_of};
use bytes::Bytes;
use dqlite::internals::config::APPLY_RETRY_MS;
use dqlite::internals::db::{Resources, SessionRequest, Snapshot};
use dqlite::internals::node::raft_thread::applier::{Applier, ReplyTo};
use dqlite::internals::node::replica::{
    self, HeldMessages, Ports, Replica, ReplicaFault, SnapshotOpened, SnapshotRead,
};
use dqlite::internals::raft::message::InstallSnapshot;
use dqlite::internals::raft::{
    Configuration, Entry, EntryKind, Index, Message, Output, PeerIdentity, Raft, Seq, ServerId, ServerState,
    SnapshotData, SnapshotPoint, Term, Time,
};
use dqlite::internals::store;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Largest number of failed attempts to apply an entry.
const RETRIES_MAX: u32 = 50;

/// Server: its disk, and its process while one runs.
pub struct Server {
    pub running: Option<Running>,
    pub disk: Disk<Bytes>,
    /// Number of the process. Events of earlier processes have no effect.
    pub life: u64,
    pub paused_until: u64,
    /// Time until which the disk has no space for entries.
    pub full_until: u64,
    /// Time until which the disk completes no write.
    pub stuck_until: u64,
    /// Number of times that the connection to each server was replaced.
    pub connections: Vec<u64>,
}

/// Process of a server.
pub struct Running {
    /// Replica, except during one of its own steps.
    replica: Option<Box<Replica<Applier>>>,
    pub resources: Arc<Resources>,
    pub state: ServerState,
    /// Requests of sessions.
    queue: mpsc::UnboundedReceiver<SessionRequest>,
    /// Clients of these requests, in the same order.
    owners: VecDeque<Owner>,
    /// Whether a request will be taken from the queue.
    taking: bool,
    /// Clients whose transactions are being proposed.
    proposing: Vec<Owner>,
    configuration: Configuration,
    held: HeldMessages<Letter>,
    /// Reports of the store that the Raft thread has not handled.
    reports: VecDeque<store::StoreEvent>,
    /// Messages that wait until the disk has room, with their senders.
    inbox: VecDeque<(usize, Message)>,
    compared: Index,
    tick: Option<u64>,
    retrying: bool,
    /// Number of failed attempts to apply the next entry.
    retries: u32,
}

/// Message that waits for a disk request.
#[derive(Debug, Clone)]
pub struct Letter {
    to: usize,
    /// Number of the connection for which the message was prepared.
    connection: u64,
    message: Message,
}

/// Client and number of its request.
#[derive(Debug, Clone, Copy)]
pub struct Owner {
    pub client: usize,
    pub request: u64,
}

impl Owner {
    /// Owner of the requests of all tasks.
    pub const TASK: Owner = Owner { client: usize::MAX, request: 0 };
}

impl Server {
    pub fn new(entries: Vec<Entry>, servers: usize) -> Server {
        Server {
            running: None,
            disk: Disk::new(entries),
            life: 0,
            paused_until: 0,
            full_until: 0,
            stuck_until: 0,
            connections: vec![0; servers],
        }
    }

    /// Returns the end of the lease on the clock of the core. Until then, sessions read without a
    /// confirmation.
    fn lease(&self) -> Option<Time> {
        self.running.as_ref().and_then(|running| running.replica().lease_until())
    }

    /// Sends a message that has waited for the disk. Returns it if its connection was replaced.
    fn send_held(&self, left: &RefCell<Vec<Letter>>, letter: Letter) -> Option<Letter> {
        if letter.connection != self.connections[letter.to] {
            return Some(letter);
        }
        left.borrow_mut().push(letter);
        None
    }
}

impl Running {
    /// Returns the replica, between two of its steps.
    pub fn replica(&self) -> &Replica<Applier> {
        self.replica.as_ref().expect("no event is under way")
    }

    /// Returns the number of requests in the queue.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Records the client of the requests that were added since the queue had `before` of them.
    pub fn note_owner(&mut self, before: usize, owner: Owner) {
        for _ in before..self.queue.len() {
            self.owners.push_back(owner);
        }
    }

    /// Removes the oldest request from the queue, like the driver.
    fn take(&mut self) -> Option<replica::ReplicaRequest<Applier>> {
        let request = self.queue.try_recv().ok()?;
        let owner = self.owners.pop_front().expect("each request has an owner");
        Some(match request {
            SessionRequest::Read { done, .. } => replica::ReplicaRequest::Read(ReplyTo::Read(done)),
            SessionRequest::ReadLease { done, .. } => {
                replica::ReplicaRequest::ReadLease(ReplyTo::ReadLease(done))
            }
            SessionRequest::Propose(proposal) => {
                if !proposal.is_void() {
                    self.proposing.push(owner);
                }
                replica::ReplicaRequest::Propose(proposal)
            }
        })
    }
}

impl World {
    pub(super) fn boot(&mut self, node: usize) {
        if self.servers[node].running.is_some() {
            return;
        }
        trace!(self, "server {} starts", node + 1);
        let seed = self.random.draw();
        let (requests, queue) = mpsc::unbounded_channel();
        let vfs = new_vfs(self.settings.checkpoint, self.defect);
        let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), requests));
        resources.timeouts.set_busy_ms(if self.settings.writers_wait { 1_000_000 } else { 0 });
        let mut core = Raft::new(self.settings.options(node), seed);
        // The other processes catch up by log entries and whole snapshots, as with C dqlite.
        if !seed.is_multiple_of(4) {
            core = core.with_differences(LOG_BYTES_MIN);
        }
        #[cfg(feature = "planted-bugs")]
        if let Some(Defect::Core(defect)) = self.defect {
            core.plant(defect);
        }
        let server = &mut self.servers[node];
        server.running = Some(Running {
            replica: None,
            resources: resources.clone(),
            state: ServerState::Follower,
            queue,
            owners: VecDeque::new(),
            taking: false,
            proposing: Vec::new(),
            configuration: Configuration::default(),
            held: HeldMessages::default(),
            reports: VecDeque::new(),
            inbox: VecDeque::new(),
            compared: Index(0),
            tick: None,
            retrying: false,
            retries: 0,
        });
        server.paused_until = 0;
        let snapshot = server.disk.snapshot.as_ref().map(|(_, content)| {
            Snapshot::read_from(&mut &content[..]).expect("the disk keeps what it was given")
        });
        let start = self.servers[node].disk.start(self.settings.log_memory);
        let mut replica = Box::new(Replica::new(core, Applier::new(&resources)));
        #[cfg(feature = "planted-bugs")]
        if let Some(Defect::Replica(defect)) = self.defect {
            replica.plant(defect);
        }
        let now = Time(self.now / 1000);
        let started = replica.start(&mut Hands::of(self, node), now, start, snapshot);
        if let Some(pages) = self.settings.unstaged_pages_max {
            self.spawn_on(node, |resources| resources.stage_transactions(pages));
        }
        self.start_follower_reads(node, &resources, &replica);
        self.after(node, replica, started);
    }

    fn running(&mut self, node: usize) -> &mut Running {
        self.servers[node].running.as_mut().expect("the caller knows that it runs")
    }

    /// Passes one event to a server, which carries out everything that follows from it.
    pub(super) fn handle(&mut self, node: usize, event: replica::ReplicaEvent<Applier, Bytes>) {
        let Some(running) = &mut self.servers[node].running else { return };
        if self.failure.is_some() {
            return;
        }
        let mut replica = running.replica.take().expect("no event is under way");
        let now = Time(self.now / 1000);
        let handled = replica.handle(&mut Hands::of(self, node), now, event);
        self.after(node, replica, handled);
    }

    /// Takes over the results of an event, and checks the databases.
    fn after(&mut self, node: usize, replica: Box<Replica<Applier>>, result: Result<(), ReplicaFault>) {
        self.publish_applied(node, &replica);
        let status = replica.core().status();
        let state = [status.term.0, status.last_index.0, status.commit_index.0, node as u64, self.now];
        state.into_iter().for_each(|value| self.mix(value));
        let is_blocked = replica.awaits(true).retry;
        let is_delayed = replica.core().delayed_commit().is_some();
        let running = self.running(node);
        running.proposing.clear();
        running.replica = Some(replica);
        self.judge(result.map_err(|ReplicaFault(fault)| format!("server {}: {fault}", node + 1)));
        self.compare(node);
        self.publish_status(node);
        if is_blocked && !std::mem::replace(&mut self.running(node).retrying, true) {
            self.count(match is_delayed {
                true => "commit held for read leases",
                false => "databases in use when they had to change",
            });
            let life = self.servers[node].life;
            self.schedule(APPLY_RETRY_MS * 1000, Event::Retry { node, life });
        }
        self.start_sync(node);
        self.schedule_tick(node);
    }

    /// Retries a blocked change. Readers can delay a restore for long. Entries are blocked only by sessions
    /// of an earlier leadership, which end soon.
    pub(super) fn retry(&mut self, node: usize) {
        self.running(node).retrying = false;
        self.handle(node, replica::ReplicaEvent::Retry);
        let running = self.running(node);
        let replica = running.replica();
        let is_delayed = replica.core().delayed_commit().is_some();
        let waits = replica.awaits(true).retry && !replica.is_installing() && !is_delayed;
        running.retries = if waits { running.retries + 1 } else { 0 };
        if running.retries > RETRIES_MAX {
            self.fail(format!("server {} cannot apply what is committed", node + 1));
        }
    }

    /// Publishes the leadership and the lease to sessions.
    pub(super) fn publish_status(&mut self, node: usize) {
        let now = Time(self.now / 1000);
        let leased = self.servers[node].lease().is_some_and(|until| now < until);
        let running = self.running(node);
        // Sessions use the real clock. So for them the lease is either endless or has ended.
        let ready = running.replica().core().is_ready_to_execute();
        running.resources.leadership.publish(ready, if leased { u64::MAX } else { 0 });
    }

    /// Compares the databases with the reference at the applied index.
    fn compare(&mut self, node: usize) {
        let running = self.running(node);
        let applied = running.replica().applied();
        // After a failure, the reference may lack entries.
        if std::mem::replace(&mut running.compared, applied) == applied || self.failure.is_some() {
            return;
        }
        let running = self.servers[node].running.as_ref().expect("the caller knows that it runs");
        for (number, name) in NAMES.iter().enumerate() {
            let hash = hash_of_database(running.resources.registry.get(name.as_bytes()));
            if hash != self.reference.at(applied, number).hash {
                let why = format!("server {}: {name:?} has other pages at index {applied}", node + 1);
                return self.fail(why);
            }
        }
        let hash = self.reference.at(applied, 0).hash ^ self.reference.at(applied, 1).hash.rotate_left(1);
        self.mix(hash);
    }

    fn role_changed(&mut self, node: usize, state: ServerState, core: &Raft) {
        let led = std::mem::replace(&mut self.running(node).state, state) == ServerState::Leader;
        if led && state != ServerState::Leader {
            self.note_abort(node);
        } else if !led && state == ServerState::Leader {
            self.count("leader elected");
            self.write_under_read_lease(node);
            let verdict = self.checker.became_leader(node, core);
            self.judge(verdict);
        }
    }

    /// Counts the uncommitted transactions that the end of a leadership drops.
    pub(super) fn note_abort(&mut self, node: usize) {
        let registry = self.running(node).resources.registry.clone();
        if !registry.vfs().staged().is_empty() {
            self.count("staging cut off");
        }
        for database in NAMES.iter().filter_map(|name| registry.get(name.as_bytes())) {
            self.count(match database.vfs.pipeline().count {
                0 => "pipeline cut off: empty",
                1 => "pipeline cut off: 1 deep",
                2..=7 => "pipeline cut off: 2 to 7 deep",
                8..=31 => "pipeline cut off: 8 to 31 deep",
                _ => "pipeline cut off: 32 deep or more",
            });
        }
    }

    fn accepted(&mut self, node: usize, first_index: Index, term: Term) {
        let owners = std::mem::take(&mut self.running(node).proposing);
        if owners.len() > 1 {
            self.count("transactions proposed together");
        }
        for (index, owner) in (first_index.0..).map(Index).zip(owners) {
            self.note_entry(owner, index, term);
        }
    }

    fn appended(&mut self, node: usize, first: Index, entries: &[Entry], core: &Raft) {
        let previous = Index(first.0 - 1);
        let before = match &self.servers[node].disk.snapshot {
            _ if previous == Index(0) => Some(Term(0)),
            Some((point, _)) if point.index == previous => Some(point.term),
            _ => core.term_at(previous),
        };
        let verdict = self.checker.appended(node, first, entries, before);
        self.judge(verdict);
        if self.running(node).state == ServerState::Leader
            && entries.iter().any(|e| e.kind == EntryKind::Change)
        {
            self.check_change_for_pages();
        }
    }

    fn committed(&mut self, node: usize, (from, up_to): (Index, Index), core: &Raft) {
        let running = self.servers[node].running.as_ref().expect("it runs");
        let leads = running.state == ServerState::Leader;
        let configuration = running.configuration.clone();
        let disks: Vec<&Disk<Bytes>> = self.servers.iter().map(|server| &server.disk).collect();
        let configuration = leads.then_some((&configuration, &disks[..]));
        let disk = disks[node];
        let mut verdict = self.checker.committed(node, core, disk, (from, up_to), configuration);
        while verdict.is_ok() && self.reference.last() < up_to {
            let entry = self.servers[node].disk.entry_of(core, self.reference.last().next());
            let entry = entry.expect("the checker has seen it").clone();
            if entry.is_staged_commit() {
                self.count("staged transaction committed");
            }
            verdict = self.reference.apply(&entry).and_then(|()| self.check_entry_for_pages(&entry));
        }
        self.judge(verdict);
    }

    // ---- requests of sessions ----

    /// Passes the oldest request to the replica, which may take more of them. Requests wait during a transfer
    /// of the leadership and while the queue of the disk is full.
    pub(super) fn take_request(&mut self, node: usize) {
        let room = self.disk_has_room(node);
        let running = self.running(node);
        running.taking = false;
        if !running.replica().awaits(room).requests {
            self.count(if room { "requests waited for a transfer" } else { "requests waited for the disk" });
            return self.take_later(node);
        }
        if !room || running.replica().core().is_transferring() {
            return self.fail(format!("server {} does not let requests wait", node + 1));
        }
        if let Some(request) = self.running(node).take() {
            self.handle(node, replica::ReplicaEvent::Request(request));
        }
        self.take_later(node);
    }

    /// Schedules the next request, if there is one.
    pub(super) fn take_later(&mut self, node: usize) {
        let life = self.servers[node].life;
        let Some(running) = &mut self.servers[node].running else { return };
        if running.queue.is_empty() || std::mem::replace(&mut running.taking, true) {
            return;
        }
        let must_wait = !running.replica().awaits(true).requests;
        let slow = self.random.permille(20);
        let delay = if must_wait || slow { (100, 5000) } else { self.settings.take_us };
        let delay = self.delay(delay);
        self.schedule(delay, Event::Requests { node, life });
    }

    // ---- disk ----

    fn disk_has_room(&self, node: usize) -> bool {
        self.servers[node].disk.queue.len() < self.settings.disk_room
    }

    fn start_sync(&mut self, node: usize) {
        let disk = &mut self.servers[node].disk;
        if disk.syncing > 0 || disk.queue.is_empty() {
            return;
        }
        disk.syncing = disk.queue.len();
        let delay = self.delay(self.settings.sync_us);
        let life = self.servers[node].life;
        let delay = delay.max(self.servers[node].stuck_until.saturating_sub(self.now));
        self.schedule(delay, Event::Synced { node, life });
    }

    /// Ends a sync, and reports its results like the disk thread.
    pub(super) fn synced(&mut self, node: usize) {
        let full = self.servers[node].full_until > self.now;
        for event in self.servers[node].disk.finish_sync(full, false, &mut self.random) {
            match &event {
                store::StoreEvent::Full { .. } => {
                    self.count("disk full");
                    self.note_abort(node);
                }
                store::StoreEvent::SnapshotInstalled { .. } => self.count("snapshot stored"),
                _ => {}
            }
            self.report(node, event);
        }
        self.start_sync(node);
        self.mail_waits_no_more(node);
    }

    /// Reports an event like a thread of the store. Sends the messages that have waited for it. The Raft
    /// thread is woken only if necessary, after some time.
    pub(super) fn report(&mut self, node: usize, event: store::StoreEvent) {
        let left = RefCell::default();
        let server = &self.servers[node];
        let Some(running) = &server.running else { return };
        let is_new = running.held.report(&event, |letter| server.send_held(&left, letter));
        for Letter { to, message, .. } in left.into_inner() {
            self.count("message sent by the disk");
            self.send(node, to, message);
        }
        if !is_new {
            return self.count("news of the disk that nobody was woken for");
        }
        self.running(node).reports.push_back(event);
        let delay = if self.random.permille(100) { self.delay((10, 3000)) } else { self.delay((0, 20)) };
        let life = self.servers[node].life;
        self.schedule(delay, Event::Reported { node, life });
    }

    pub(super) fn reported(&mut self, node: usize) {
        if let Some(event) = self.running(node).reports.pop_front() {
            self.handle(node, replica::ReplicaEvent::Disk(event));
        }
    }

    pub(super) fn entries_read(&mut self, node: usize, to: ServerId, (first, last): (Index, Index)) {
        let has_failed = !self.recovering && self.random.permille(50);
        self.count(if has_failed { "read back failed" } else { "entries read back" });
        let disk = &self.servers[node].disk;
        let stored = (first.0..=last.0).map_while(|index| disk.entry(index).cloned());
        let entries = if has_failed { Vec::new() } else { stored.collect() };
        self.handle(node, replica::ReplicaEvent::EntriesRead { to, entries });
    }

    // ---- snapshots ----

    pub(super) fn snapshot_written(&mut self, node: usize, point: SnapshotPoint, content: Bytes) {
        let index = point.index;
        if self.servers[node].full_until > self.now || self.random.permille(20) {
            return self.report(node, store::StoreEvent::SnapshotFailed { index, error: no_space() });
        }
        self.count("snapshot taken");
        let size_bytes = content.len() as u64;
        let needed_behind = self.running(node).replica().core().log_needed_after();
        let replaces_log = self.running(node).replica().core().snapshot_replaces_log();
        let disk = &mut self.servers[node].disk;
        if replaces_log {
            disk.store_snapshot_in_place_of_log(point, content);
        } else {
            disk.store_snapshot(point, content, self.settings.trailing, needed_behind);
        }
        disk.snapshot_bytes = size_bytes;
        let event = store::StoreEvent::SnapshotStored { index, size_bytes, log_bytes_due: size_bytes };
        self.report(node, event);
    }

    /// Ends the reading of a snapshot of the leader, which may have failed.
    pub(super) fn snapshot_read(&mut self, node: usize, point: SnapshotPoint, content: Bytes) {
        let snapshot = match self.random.permille(50) {
            true => Err("a bad sector".into()),
            false => Ok(Snapshot::read_from(&mut &content[..]).expect("the network alters nothing")),
        };
        self.handle(node, replica::ReplicaEvent::SnapshotRead(SnapshotRead { point, content, snapshot }));
    }

    pub(super) fn snapshot_opened(&mut self, node: usize, to: ServerId, term: Term, index: Index) {
        let stored = self.servers[node].disk.snapshot.clone().filter(|(point, _)| point.index == index);
        let found = stored.map(|(point, content)| (point, SnapshotData::new(content)));
        let found = found.ok_or_else(|| "there is a newer one".to_owned());
        let address = address_of(node_of(to));
        self.handle(
            node,
            replica::ReplicaEvent::SnapshotOpened(SnapshotOpened { to, address, term, index, found }),
        );
    }

    // ---- network and time ----

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let verdict = self.checker.sent(from, id_of(to), &message, &self.servers[from].disk);
        self.judge(verdict);
        let lost = self.blocked[from][to] > self.now || self.random.permille(self.settings.loss);
        if lost && !self.recovering {
            // A lost message means that the connection has failed. The sender may notice this, and always
            // does if it sends a snapshot.
            if matches!(message, Message::InstallSnapshot(_)) || self.random.permille(500) {
                let delay = self.delay((100, 20_000));
                let life = self.servers[from].life;
                self.schedule(delay, Event::Unreachable { node: from, life, peer: to });
            }
            return;
        }
        let mut delay = self.delay(self.settings.delay_us);
        if self.random.permille(5) {
            delay += self.delay((0, self.settings.election_ms * 3000));
        }
        self.schedule(delay, Event::Deliver { from, to, message });
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, message: Message) {
        if self.blocked[from][to] <= self.now && self.servers[to].running.is_some() {
            self.running(to).inbox.push_back((from, message));
            self.mail_waits_no_more(to);
        }
    }

    /// Passes waiting messages to the replica while the disk has room.
    fn mail_waits_no_more(&mut self, node: usize) {
        while let Some(running) = &self.servers[node].running
            && !running.inbox.is_empty()
            && self.failure.is_none()
        {
            let room = self.disk_has_room(node);
            if !running.replica().awaits(room).messages {
                return self.count("messages waited for the disk");
            }
            if !room {
                return self.fail(format!("server {} does not let messages wait", node + 1));
            }
            if let Some((from, message)) = self.running(node).inbox.pop_front() {
                self.receive(from, node, message);
            }
        }
    }

    fn receive(&mut self, from: usize, to: usize, mut message: Message) {
        if !self.take_difference(from, to, &mut message) {
            return;
        }
        if self.trace.is_some() {
            trace!(self, "server {} receives from {}: {}", to + 1, from + 1, describe_message(&message));
        }
        let result = matches!(message, Message::AppendEntriesResult(_));
        let peer = PeerIdentity { id: id_of(from), address: address_of(from) };
        self.handle(to, replica::ReplicaEvent::Received { from: peer, message });
        if let (true, Some(running)) = (result, &self.servers[to].running) {
            let verdict = self.checker.matched(running.replica().core(), id_of(from), |index, term| {
                self.servers[from].disk.holds(index, term)
            });
            self.judge(verdict);
        }
    }

    pub(super) fn connection_lost(&mut self, node: usize, leader: usize) {
        self.handle(node, replica::ReplicaEvent::ConnectionLost { leader: id_of(leader) });
    }

    pub(super) fn unreachable(&mut self, node: usize, peer: usize) {
        self.handle(node, replica::ReplicaEvent::Unreachable { id: id_of(peer) });
    }

    /// Ensures that the server gets a tick at its deadline. A tick that comes too early schedules the next
    /// one.
    fn schedule_tick(&mut self, node: usize) {
        let now = self.now;
        let life = self.servers[node].life;
        let Some(running) = &mut self.servers[node].running else { return };
        let Some(Time(deadline)) = running.replica().core().deadline() else { return };
        let time = (deadline * 1000).max(now + 1);
        if time < running.tick.unwrap_or(u64::MAX) {
            running.tick = Some(time);
            self.schedule_at(time, Event::Tick { node, life, time });
        }
    }

    pub(super) fn tick(&mut self, node: usize, time: u64) {
        let now = self.now;
        let running = self.running(node);
        if running.tick != Some(time) {
            return;
        }
        running.tick = None;
        match running.replica().core().deadline() {
            Some(Time(deadline)) if deadline * 1000 <= now => {
                self.handle(node, replica::ReplicaEvent::Deadline)
            }
            _ => self.schedule_tick(node),
        }
    }

    /// Makes a checkpoint of the databases on a server.
    pub(super) fn checkpoint(&mut self, node: usize) {
        let delay = self.delay((1000, 100_000));
        self.schedule(delay, Event::Checkpoint { node });
        let Some(running) = &self.servers[node].running else { return };
        let mut done = 0;
        for database in running.resources.registry.all() {
            let before = database.vfs.checkpoints();
            let deep = !database.vfs.drained();
            database.vfs.checkpoint();
            if database.vfs.checkpoints() > before {
                done += 1 + u64::from(deep);
            }
        }
        for what in ["checkpoint", "checkpoint under a pipeline"].iter().take(done as usize) {
            self.count(what);
        }
    }
}

/// Ports of a server. They exist only during one step.
struct Hands<'a> {
    world: &'a mut World,
    node: usize,
    /// Messages of this step for which the disk requests were durable already.
    left: RefCell<Vec<Letter>>,
}

impl Hands<'_> {
    fn of(world: &mut World, node: usize) -> Hands<'_> {
        Hands { world, node, left: RefCell::default() }
    }

    fn disk(&mut self) -> &mut Disk<Bytes> {
        &mut self.world.servers[self.node].disk
    }

    /// Returns a random delay, and the number of the process.
    fn soon(&mut self, between: (u64, u64)) -> (u64, u64) {
        (self.world.delay(between), self.world.servers[self.node].life)
    }
}

impl Drop for Hands<'_> {
    fn drop(&mut self) {
        for Letter { to, message, .. } in self.left.take() {
            self.world.send(self.node, to, message);
        }
    }
}

impl Ports<Applier> for Hands<'_> {
    type Held = Letter;
    type Spooled = Bytes;

    fn disk_has_room(&self) -> bool {
        self.world.disk_has_room(self.node)
    }

    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq) {
        self.disk().push(DiskRequest::Vote { term, voted_for, seq });
    }

    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq) {
        self.disk().push(DiskRequest::Amnesia { has_amnesia, seq });
    }

    fn append(&mut self, first: Index, entries: Vec<Entry>, seq: Seq) {
        self.disk().push(DiskRequest::Append { first, entries, seq });
    }

    fn truncate(&mut self, from: Index, seq: Seq) {
        self.world.count("log truncated");
        self.disk().push(DiskRequest::Truncate { from, seq });
    }

    fn resume_appends(&mut self) {
        self.disk().drops_appends = false;
    }

    fn read_entries(&mut self, to: ServerId, first: Index, last: Index) {
        let node = self.node;
        let (delay, life) = self.soon((20, 5000));
        self.world.schedule(delay, Event::EntriesRead { node, life, to, range: (first, last) });
    }

    fn send(&mut self, to: ServerId, _: &str, message: Message) {
        self.world.send(self.node, node_of(to), message);
    }

    fn prepare(&mut self, to: ServerId, _: String, message: Message) -> Letter {
        let to = node_of(to);
        Letter { to, connection: self.world.servers[self.node].connections[to], message }
    }

    fn held(&self) -> &HeldMessages<Letter> {
        &self.world.servers[self.node].running.as_ref().expect("it runs").held
    }

    fn send_held(&self, letter: Letter) -> Option<Letter> {
        self.world.servers[self.node].send_held(&self.left, letter)
    }

    fn send_again(&mut self, Letter { to, message, .. }: Letter) {
        self.world.count("message sent another way");
        self.world.send(self.node, to, message);
    }

    fn store_snapshot(&mut self, point: SnapshotPoint, captured: Snapshot) {
        let mut content = Vec::new();
        captured.write_to(&mut content).expect("memory takes everything");
        let node = self.node;
        let (delay, life) = self.soon((500, 30_000));
        self.world.schedule(delay, Event::SnapshotWritten { node, life, point, content: content.into() });
    }

    fn open_snapshot(&mut self, to: ServerId, _: String, term: Term, index: Index) {
        let node = self.node;
        let (delay, life) = self.soon((10, 5000));
        self.world.schedule(delay, Event::SnapshotOpened { node, life, to, term, index });
    }

    fn send_snapshot(&mut self, to: ServerId, _: &str, message: InstallSnapshot) {
        self.world.send(self.node, node_of(to), Message::InstallSnapshot(message));
        let node = self.node;
        let (delay, life) = self.soon((10, 1000));
        self.world.schedule(delay, Event::SnapshotSent { node, life, to, ok: true });
    }

    fn send_difference(&mut self, to: ServerId, address: &str, offer: InstallSnapshot, state: Snapshot) {
        self.send_snapshot(to, address, InstallSnapshot { data: SnapshotData::new(Offered(state)), ..offer });
    }

    fn read_snapshot(&mut self, point: SnapshotPoint, data: SnapshotData) -> Result<(), ReplicaFault> {
        let mut content = Vec::new();
        data.open().and_then(|mut data| data.read_to_end(&mut content)).expect("it is in memory");
        let node = self.node;
        let (delay, life) = self.soon((20, 5000));
        self.world.schedule(delay, Event::SnapshotRead { node, life, point, content: content.into() });
        Ok(())
    }

    fn install_snapshot(&mut self, point: SnapshotPoint, content: Bytes) {
        self.disk().push(DiskRequest::Install { point, content });
    }

    fn next_request(&mut self) -> Option<replica::ReplicaRequest<Applier>> {
        self.world.running(self.node).take()
    }

    /// Checks each output of the Raft core before it is carried out.
    fn observe(&mut self, replica: &Replica<Applier>, output: &Output) {
        let core = replica.core();
        let world = &mut *self.world;
        let node = self.node;
        if world.trace.is_some()
            && let Some(line) = describe(output)
        {
            trace!(world, "  server {}: {line}", node + 1);
        }
        match output {
            Output::HistoriesDiffer { leader, index } => {
                world.fail(format!("server {} has another history than {leader} at {index}", node + 1));
            }
            Output::Append { first_index, entries, .. } => world.appended(node, *first_index, entries, core),
            Output::Accepted { first_index, term, .. } => world.accepted(node, *first_index, *term),
            Output::Commit { up_to } => world.committed(node, (replica.committed().next(), *up_to), core),
            Output::RoleChanged { state, .. } => world.role_changed(node, *state, core),
            Output::ConfigurationChanged { configuration } => {
                world.running(node).configuration = configuration.clone();
            }
            // A node syncs this mark before it asks its core.
            Output::ReadLease { .. } => world.servers[node].disk.has_lease_mark = true,
            Output::TakeSnapshot { index, .. } if *index < replica.applied() => {
                world.count("snapshot during a staging")
            }
            Output::LogLost { .. } => world.count("loss of a log noticed"),
            _ => {}
        }
    }
}
