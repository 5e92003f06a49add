//! Replica: the Raft core and the state machine of one server, and the protocol between them. A [`Replica`]
//! passes events to the core, carries out its outputs, applies committed entries, and reports them to the
//! core as applied. It has no clock, threads, files or sockets: its owner passes one [`Event`] at a time,
//! with the current time, and implements [`Ports`]. So the node and the simulators run the same code.
//!
//! Guarantees:
//!
//! * **Durability before messages.** A message that depends on a disk request waits in [`HeldMessages`] until
//!   that request is durable.
//! * **Commands are applied in log order**, each once, and never while a snapshot of the leader is installed.
//!   A command that was executed on this server already has its pages in the database, so it is only
//!   published. Then the core learns up to which index all commands are applied.
//! * **The Raft thread is not woken for every durable disk request.** The disk thread records which requests
//!   are durable, and the replica handles these records before its next event. Only if the core waits for a
//!   request, the disk thread wakes the Raft thread for it.
//! * **Every request of a session gets one answer**, unless the node stops. Requests wait while the disk has
//!   a backlog or the leadership is transferred; see [`Awaited`].
//! * **A received snapshot waits** until it is on disk and no transaction is open.
//! * **A fault is final.** All later events return the same fault and have no effect.

mod contract;
mod held;
mod planted;
mod proposals;
mod read_back;

pub use contract::{
    Awaited, Event, Fault, OrderKind, Ports, ReplicaRequest, SnapshotOpened, SnapshotRead, StateMachine,
};
pub use held::{DiskReports, HeldMessages};
#[doc(hidden)]
pub use planted::ReplicaDefect;
pub use proposals::refused;

use crate::config::APPEND_BYTES_MAX;
use crate::raft::message::InstallSnapshot;
use crate::raft::{
    EntryKind, Gap, Index, Input, Message, Output, Outputs, Peer, Raft, Seq, ServerState, SnapshotData,
    SnapshotPoint, Start, Term, Time, Token,
};
use crate::store;
use contract::Tokens;
use proposals::Proposals;
use read_back::ReadBack;
use std::collections::BTreeMap;

/// Replica of one server; see the [module documentation](self).
#[derive(Clone)]
pub struct Replica<M: StateMachine> {
    core: Raft,
    machine: M,
    /// Highest index whose entry is applied to the state machine.
    applied: Index,
    /// Term of the last entry that was applied.
    applied_term: Term,
    /// Highest index known to be committed.
    committed: Index,
    /// Applied index that was last reported to the core.
    reported: Index,
    /// Whether a session blocks the next entry or a snapshot, so that the replica must try again later.
    is_blocked: bool,
    read_back: ReadBack,
    proposals: Proposals<M::Proposal>,
    tokens: Tokens,
    /// Recipients of the results of reads and of changes of the cluster. Those of proposals are in
    /// `proposals`.
    waiting: BTreeMap<Token, M::ReplyTo>,
    /// Whether a transfer of the leadership was last reported to the state machine as in progress.
    is_transferring: bool,
    installing: Option<Installing<M::Snapshot>>,
    fault: Option<Fault>,
    defect: Option<planted::ReplicaDefect>,
}

/// Snapshot of the leader that is being installed.
#[derive(Clone)]
struct Installing<S> {
    index: Index,
    /// State in the snapshot, once it was read into memory. Only then is the snapshot installed on disk.
    snapshot: Option<S>,
    /// Whether the snapshot has replaced the log on disk.
    is_stored: bool,
}

impl<M: StateMachine> Replica<M> {
    /// Creates a replica. [`Replica::start`] must be called before it handles events.
    pub fn new(core: Raft, machine: M) -> Replica<M> {
        Replica {
            core,
            machine,
            applied: Index(0),
            applied_term: Term(0),
            committed: Index(0),
            reported: Index(0),
            is_blocked: false,
            read_back: ReadBack::default(),
            proposals: Proposals::default(),
            tokens: Tokens::default(),
            waiting: BTreeMap::new(),
            is_transferring: false,
            installing: None,
            fault: None,
            defect: None,
        }
    }

    /// Returns the Raft core.
    pub fn core(&self) -> &Raft {
        &self.core
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the state machine for changes by the owner.
    #[cfg(feature = "internals")]
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Returns the highest index whose entry is applied to the state machine.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the highest index known to be committed.
    #[cfg(feature = "internals")]
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// Whether a snapshot of the leader is being installed.
    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Returns the end of the lease, until which reads need no confirmation by other servers. There is no
    /// lease while committed entries are not applied.
    pub fn lease_until(&self) -> Option<Time> {
        let is_behind = self.applied < self.committed && !self.has(ReplicaDefect::LeaseWhileBehind);
        if is_behind { None } else { self.core.lease_until() }
    }

    /// Returns the events that are accepted now. `disk_has_room` is the result of [`Ports::disk_has_room`].
    pub fn awaits(&self, disk_has_room: bool) -> Awaited {
        let messages = disk_has_room || self.has(ReplicaDefect::DiskQueueGrows);
        let is_transferring =
            self.core.is_transferring() && !self.has(ReplicaDefect::TransferRefusesRequests);
        Awaited {
            deadline: self.core.deadline(),
            retry: self.is_blocked || self.read_back.must_retry() || self.core.delayed_commit().is_some(),
            messages,
            requests: messages && !is_transferring,
        }
    }

    /// Restores the state machine from the snapshot on disk, and starts the core. A server that has always
    /// been the only voter is the leader when this returns, unless it has the mark of read leases.
    pub fn start(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        start: Start,
        snapshot: Option<M::Snapshot>,
    ) -> Result<(), Fault> {
        if let Some(SnapshotPoint { index, .. }) = start.snapshot {
            let snapshot = snapshot.ok_or_else(|| Fault("snapshot without content".into()))?;
            if !self.restore(index, &snapshot)? {
                return Err(Fault(format!("restore snapshot {index}: a database is in use")));
            }
            self.reported = index;
        }
        self.step(ports, now, Input::Start(start))
    }

    /// Handles one event and everything that follows from it. Durable disk requests for which the Raft thread
    /// was not woken are handled first.
    pub fn handle<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: Event<M, P::Spooled>,
    ) -> Result<(), Fault> {
        if let Some(fault) = &self.fault {
            return Err(fault.clone());
        }
        let result = self.handle_durable(ports, now).and_then(|()| self.handle_event(ports, now, event));
        self.fault = result.as_ref().err().cloned();
        result
    }

    /// Ends the leadership in the state machine when the node stops. The outcome of pending proposals is
    /// unknown.
    pub fn end(&mut self) {
        self.proposals.end_leading(&mut self.machine);
        self.machine.set_transferring(false);
    }

    fn handle_event<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: Event<M, P::Spooled>,
    ) -> Result<(), Fault> {
        let input = match event {
            Event::Deadline => Input::Tick,
            Event::Retry => return self.settle(ports, now),
            Event::Disk(event) => return self.on_disk_event(ports, now, event),
            Event::Received { from, message } => return self.on_message(ports, now, from, message),
            Event::Contact { id } => Input::Contact { id },
            Event::ConnectionLost { leader } => Input::ConnectionLost { leader },
            Event::Founded => Input::Founded,
            Event::ClaimedByOtherCluster => Input::ClaimedByOtherCluster,
            Event::Unreachable { id } => Input::PeerUnreachable { id },
            Event::SnapshotSent { to, ok } => Input::SnapshotSent { to, ok },
            Event::SnapshotDamaged => Input::RetrySnapshot,
            Event::Committed { index, term } => Input::Committed { index, term },
            Event::LogFollowed { after } => Input::LogFollowed { after },
            Event::SnapshotOpened(opened) => return self.on_snapshot_opened(ports, now, opened),
            Event::SnapshotRead(read) => return self.on_snapshot_read(ports, now, read),
            Event::EntriesRead { to, entries } if to == self.core.id() => {
                return self.on_own_entries_read(ports, now, entries);
            }
            Event::EntriesRead { to, entries } => Input::EntriesRead { to, entries },
            Event::Request(ReplicaRequest::Propose(proposal)) => return self.propose(ports, now, proposal),
            Event::Request(ReplicaRequest::Read(reply_to)) => Input::Read { token: self.register(reply_to) },
            Event::Request(ReplicaRequest::ReadLease(reply_to)) => {
                Input::ReadLease { token: self.register(reply_to) }
            }
            Event::Order(OrderKind::Change(change), reply_to) => {
                Input::Change { token: self.register(reply_to), change }
            }
            Event::Order(OrderKind::Transfer(to), reply_to) => {
                Input::Transfer { token: self.register(reply_to), to }
            }
        };
        self.step(ports, now, input)
    }

    /// Passes a message to the core. If it shows that its sender is far behind, chooses how that catches up.
    fn on_message(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        from: Peer,
        message: Message,
    ) -> Result<(), Fault> {
        let id = from.id;
        self.step(ports, now, Input::Receive { from, message })?;
        let by_difference = match self.core.gap(id) {
            None => return Ok(()),
            Some(Gap::BeyondLog) => true,
            Some(Gap::InLog { after, log_bytes }) => self.machine.is_difference_cheaper(after, log_bytes),
        };
        self.step(ports, now, Input::CloseGap { id, by_difference })
    }

    fn on_disk_event<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: store::Event,
    ) -> Result<(), Fault> {
        let input = match event {
            store::Event::Persisted { seq } => {
                // `handle_durable` may have handled this request already.
                let is_new = ports.held().release(seq, |message| ports.send_held(message));
                if is_new {
                    self.persisted(ports, now, seq)?;
                }
                return self.settle(ports, now);
            }
            store::Event::Failed { seq, error } => {
                // After a failed write or sync the state of the disk is unknown, so the node must stop. An
                // error of the core is ignored: it only means that no request was pending, for example when a
                // full segment could not be closed.
                let _ = self.step(ports, now, Input::DiskFailed { seq });
                return Err(Fault(format!("writing the log failed: {error}")));
            }
            store::Event::Full { seq, stored, .. } => {
                ports.held().drop_from(self.first_lost(seq));
                // Until this call, the disk thread drops all appends. It must carry out those that the core
                // requests after `DiskFull`.
                ports.resume_appends();
                Input::DiskFull { seq, stored }
            }
            store::Event::SpaceLow { error } => {
                tracing::warn!(%error, "no space for more log: writes are refused, reads go on");
                self.machine.set_space_low(true);
                // A small snapshot may still fit on the disk. Then the log before it can be removed.
                Input::Space { is_low: true }
            }
            store::Event::SpaceBack => {
                tracing::info!("there is space for the log again: writes go on");
                self.machine.set_space_low(self.has(ReplicaDefect::SpaceStaysLow));
                Input::Space { is_low: false }
            }
            store::Event::SnapshotStored { index, size_bytes, log_bytes_due } => {
                Input::SnapshotTaken { index, size_bytes, log_bytes_due }
            }
            store::Event::SnapshotFailed { index, error } => {
                tracing::warn!(%index, %error, "snapshot failed, the log keeps growing until one succeeds");
                Input::SnapshotFailed { index }
            }
            store::Event::SnapshotUrgent | store::Event::SnapshotSpaceBack => Input::RetrySnapshot,
            store::Event::SnapshotNeeded { through } => Input::RenewSnapshot { through },
            store::Event::Replaced { through } => Input::LogRemoved { through },
            store::Event::Damaged { .. } | store::Event::Scrubbed => return Ok(()),
            store::Event::SnapshotInstalled { index } => {
                if let Some(installing) = self.installing.as_mut().filter(|i| i.index == index) {
                    installing.is_stored = true;
                }
                return self.settle(ports, now);
            }
            store::Event::SnapshotInstallFailed { index, error } => {
                tracing::warn!(%index, %error, "the leader's snapshot could not be stored");
                self.installing = None;
                Input::SnapshotInstalled { index, ok: false }
            }
        };
        self.step(ports, now, input)
    }

    /// Stores the recipient of a result, and returns the token with which the core reports this result.
    fn register(&mut self, reply_to: M::ReplyTo) -> Token {
        let token = self.tokens.next();
        self.waiting.insert(token, reply_to);
        token
    }

    /// Proposes a command together with the next ones in the queue, up to [`APPEND_BYTES_MAX`] or to the next
    /// read. These commands share one disk request and one message to each follower.
    fn propose<P: Ports<M>>(&mut self, ports: &mut P, now: Time, first: M::Proposal) -> Result<(), Fault> {
        let mut size = M::command(&first).len();
        let mut read = None;
        self.proposals.gather(first, &mut self.machine);
        while size < APPEND_BYTES_MAX && read.is_none() {
            match ports.next_request() {
                Some(ReplicaRequest::Propose(proposal)) => {
                    size += M::command(&proposal).len();
                    self.proposals.gather(proposal, &mut self.machine);
                }
                Some(other) => read = Some(other),
                None => break,
            }
        }
        if let Some(commands) = self.proposals.commands::<M>() {
            let token = self.tokens.next();
            let commands = self.commands_to_propose(commands);
            let first = self.core.status().last_index.next();
            self.step_once(ports, now, Input::Propose { token, commands })?;
            if self.core.held_from().is_none_or(|held| held > first) {
                self.hold_commits(ports, now, first, Index(0))?;
            }
            self.settle(ports, now)?;
            self.proposals.refuse_rest(&mut self.machine);
        }
        read.map_or(Ok(()), |read| self.handle_event(ports, now, Event::Request(read)))
    }

    /// Tells the core the first proposal from `first` on that it must not commit yet. A quorum stores the
    /// entries up to `stored`.
    fn hold_commits(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        first: Index,
        stored: Index,
    ) -> Result<(), Fault> {
        let from = self.proposals.first_held(first, stored, &self.machine);
        if from == self.core.held_from() {
            return Ok(());
        }
        self.step_once(ports, now, Input::HoldCommits { from })
    }

    fn step(&mut self, ports: &mut impl Ports<M>, now: Time, input: Input) -> Result<(), Fault> {
        self.step_once(ports, now, input)?;
        self.settle(ports, now)
    }

    /// Passes an input to the core and carries out its outputs.
    fn step_once(&mut self, ports: &mut impl Ports<M>, now: Time, input: Input) -> Result<(), Fault> {
        let outputs = self.step_core(now, input)?;
        self.carry_out_all(ports, outputs)
    }

    fn step_core(&mut self, now: Time, input: Input) -> Result<Outputs, Fault> {
        let mut outputs = Outputs::new();
        self.core.step(now, input, &mut outputs).map_err(|e| Fault(e.to_string()))?;
        Ok(outputs)
    }

    fn carry_out_all(&mut self, ports: &mut impl Ports<M>, outputs: Outputs) -> Result<(), Fault> {
        outputs.into_iter().try_for_each(|output| self.carry_out(ports, output))
    }

    /// Completes the handling of an event: restores an installed snapshot, applies committed entries, reports
    /// them to the core, and publishes the state of the leadership to the state machine.
    fn settle(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), Fault> {
        self.is_blocked &= self.has(ReplicaDefect::BlockedForEver);
        self.restore_installed(ports, now)?;
        loop {
            self.apply_committed()?;
            if self.report_applied(ports, now)? {
                continue;
            }
            if let Some(stored) = self.core.delayed_commit() {
                self.hold_commits(ports, now, Index(0), stored)?;
            }
            if self.report_applied(ports, now)? {
                continue;
            }
            let is_awaited = !ports.disk_has_room() || self.core.awaits_disk();
            let is_awaited = is_awaited && !self.has(ReplicaDefect::DiskIsNotAwaited);
            if !ports.held().wake_when_durable(is_awaited) {
                break;
            }
            self.handle_durable(ports, now)?;
        }
        self.read_if_missing(ports, now);
        self.machine.set_may_stage(self.core.may_stage());
        self.machine.set_followers_full(self.core.lacks_quorum_with_space());
        self.machine.set_ready(self.core.is_ready_to_execute(), self.lease_until());
        if self.is_transferring != self.core.is_transferring() {
            self.is_transferring = self.core.is_transferring();
            self.machine.set_transferring(self.is_transferring);
        }
        self.machine.fault().map_or(Ok(()), |fault| Err(Fault(fault)))
    }

    /// Tells the core up to which index entries are applied, if it does not know. Returns whether it did not.
    /// The core requests snapshots at the index that it knows, so it must know the current one before its
    /// next input.
    fn report_applied(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<bool, Fault> {
        let is_new = self.reported != self.applied_to_report();
        if is_new {
            self.reported = self.applied_to_report();
            let after = self.machine.staging_after();
            if after != self.core.staging_after() {
                self.step_once(ports, now, Input::Staging { after })?;
            }
            self.step_once(ports, now, Input::Applied { index: self.reported })?;
        }
        if self.core.wants_data_size() {
            self.step_once(ports, now, Input::DataMeasured { size_bytes: self.machine.size_bytes() })?;
        }
        Ok(is_new)
    }

    /// Handles durable disk requests for which the Raft thread was not woken.
    fn handle_durable(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), Fault> {
        let DiskReports { durable, undelivered } = self.reports(ports.held().take_reports());
        undelivered.into_iter().for_each(|message| ports.send_again(message));
        durable.map_or(Ok(()), |seq| self.persisted(ports, now, seq))
    }

    /// Tells the core that disk requests up to `seq` are durable, and carries out its outputs. The Raft
    /// thread is woken for this only if the core awaits it, so all outputs in other cases must be able to
    /// wait.
    fn persisted(&mut self, ports: &mut impl Ports<M>, now: Time, seq: Seq) -> Result<(), Fault> {
        let is_awaited = self.core.awaits_disk();
        let outputs = self.step_core(now, Input::Persisted { seq })?;
        let can_wait = |output: &Output| matches!(output, Output::TakeSnapshot { .. });
        debug_assert!(
            is_awaited || outputs.iter().all(can_wait),
            "the core awaited the disk for {outputs:?}"
        );
        self.carry_out_all(ports, outputs)?;
        #[cfg(feature = "planted-bugs")]
        self.proposals.durable_here(self.core.status().persisted_index, &mut self.machine);
        self.report_applied(ports, now)?;
        Ok(())
    }

    fn carry_out(&mut self, ports: &mut impl Ports<M>, output: Output) -> Result<(), Fault> {
        if matches!(output, Output::RoleChanged { state: ServerState::Leader, .. }) {
            // First, because a client that is told of this leader sends its request at once.
            self.machine.begin_leading();
        }
        ports.observe(self, &output);
        match output {
            Output::PersistVote { term, voted_for, seq } => ports.persist_vote(term, voted_for, seq),
            Output::PersistAmnesia { has_amnesia, seq } => ports.persist_amnesia(has_amnesia, seq),
            Output::Append { first_index, entries, seq } => ports.append(first_index, entries, seq),
            Output::Truncate { from, seq } => ports.truncate(from, seq),
            Output::Send { to, address, message, after: Some(after) }
                if !self.has(ReplicaDefect::MessageLeavesBeforeSync) =>
            {
                let message = ports.prepare(to, address, message);
                ports.held().keep(after, message, |message| ports.send_held(message));
            }
            Output::Send { to, address, message, .. } => ports.send(to, &address, message),
            Output::SendSnapshot { to, address, term, index, is_difference: true } => {
                let point = self.core.settled_point().expect("a leader has a log and a configuration");
                let no_data = SnapshotData::new(bytes::Bytes::new());
                let offer = InstallSnapshot::new(term, point, no_data);
                ports.send_difference(to, &address, offer, self.capture_at(index));
            }
            Output::SendSnapshot { to, address, term, index, is_difference: false } => {
                ports.open_snapshot(to, address, term, index);
            }
            Output::ReadEntries { to, first, last } => ports.read_entries(to, first, last),
            Output::InstallSnapshot { snapshot: point, data } => {
                // The snapshot is read into memory first, which proves that it is readable. Then it replaces
                // the log on disk, and last the state machine. After a crash in between, the disk has all of
                // it.
                self.installing = Some(Installing { index: point.index, snapshot: None, is_stored: false });
                return ports.read_snapshot(point, data);
            }
            Output::Accepted { token, first_index, term } => {
                #[cfg(feature = "planted-bugs")]
                self.proposals.appended(&mut self.machine);
                self.proposals.accept(token, first_index, term);
            }
            Output::Commit { up_to } => {
                self.committed = up_to;
                return self.apply_committed();
            }
            Output::Complete { token, result } => match self.waiting.remove(&token) {
                Some(reply_to) => self.machine.answer(reply_to, result.map(drop)),
                None => self.proposals.end(token, result, &mut self.machine),
            },
            Output::ReadLease { token, duration_ms } => {
                let reply_to = self.waiting.remove(&token).expect("the core ends each request once");
                self.machine.grant(reply_to, duration_ms);
            }
            Output::TakeSnapshot { index, term, configuration, configuration_index } => {
                let point = SnapshotPoint { index, term, configuration, configuration_index };
                ports.store_snapshot(point, self.capture_at(index));
            }
            Output::RoleChanged { state: ServerState::Leader, .. } => {}
            Output::RoleChanged { state: ServerState::Follower | ServerState::Candidate, .. } => {
                self.proposals.end_leading(&mut self.machine);
            }
            // `Ports::observe` has handled these outputs.
            Output::HistoriesDiffer { .. } | Output::CommitsContradicted { .. } => {}
            Output::LogLost { .. } | Output::ConfigurationChanged { .. } => {}
        }
        Ok(())
    }

    /// Captures the state for a snapshot that the core lets end at `index`.
    fn capture_at(&self, index: Index) -> M::Snapshot {
        let settled = self.machine.staging_after().unwrap_or(self.applied);
        assert_eq!(index, settled, "a snapshot is captured at the settled index");
        self.machine.capture()
    }

    /// Applies committed entries in log order, up to the first one that must be read back from the disk.
    /// Commands that were executed on this server are only published.
    fn apply_committed(&mut self) -> Result<(), Fault> {
        while self.applied < self.committed && !self.is_blocked && self.installing.is_none() {
            let index = self.applied.next();
            let Some(entry) = self.core.entry(index).or_else(|| self.read_back.get(index)) else {
                if self.has(ReplicaDefect::EvictedIsSkipped) {
                    self.applied = index;
                    continue;
                }
                break;
            };
            let at = |Fault(fault)| Fault(format!("apply entry {index}: {fault}"));
            self.machine.set_index(index);
            if let Some(own) = self.proposals.take_own(index, entry) {
                self.machine.publish(own).map_err(at)?;
            } else if entry.kind == EntryKind::Command && !self.machine.apply(&entry.payload).map_err(at)? {
                self.is_blocked = true;
                break;
            }
            if std::mem::replace(&mut self.applied_term, entry.term) != entry.term {
                self.machine.begin_term(index);
            }
            self.applied = index;
            self.read_back.forget_through(index);
        }
        Ok(())
    }

    /// Replaces the state by that of a snapshot. Returns false if a session blocks that.
    fn restore(&mut self, index: Index, snapshot: &M::Snapshot) -> Result<bool, Fault> {
        self.machine.set_index(index);
        let restored = self.machine.restore(snapshot);
        if restored.map_err(|Fault(fault)| Fault(format!("restore snapshot {index}: {fault}")))? {
            self.applied = index;
            self.committed = index.max(self.committed);
            self.read_back.forget_through(index);
            self.read_back.forget_failures();
            return Ok(true);
        }
        self.is_blocked = true;
        Ok(false)
    }

    fn on_snapshot_opened(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        opened: SnapshotOpened,
    ) -> Result<(), Fault> {
        let SnapshotOpened { to, address, term, index, found } = opened;
        match found {
            Ok((point, data)) => {
                ports.send_snapshot(to, &address, InstallSnapshot::new(term, point, data));
                Ok(())
            }
            Err(error) => {
                tracing::warn!(%to, %error, "the snapshot for a server that is far behind cannot be read");
                self.step(ports, now, Input::SnapshotSent { to, ok: false })?;
                // A newer snapshot may have replaced this one. Otherwise it is damaged, and a new one is
                // needed.
                let is_newest = index == self.core.status().snapshot_index;
                if is_newest { self.step(ports, now, Input::RetrySnapshot) } else { Ok(()) }
            }
        }
    }

    fn on_snapshot_read<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        read: SnapshotRead<M, P::Spooled>,
    ) -> Result<(), Fault> {
        let SnapshotRead { point, content, snapshot } = read;
        let index = point.index;
        match (snapshot, &mut self.installing) {
            (Ok(snapshot), Some(installing)) => {
                installing.snapshot = Some(snapshot);
                ports.install_snapshot(point, content);
                Ok(())
            }
            (Ok(_), None) => Ok(()),
            (Err(error), _) => {
                tracing::warn!(%index, %error, "the leader's snapshot cannot be read");
                self.installing = None;
                self.step(ports, now, Input::SnapshotInstalled { index, ok: false })
            }
        }
    }

    /// Restores the state machine from the snapshot of the leader, once that is installed on disk. If a
    /// session blocks this, it is tried again later.
    fn restore_installed(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), Fault> {
        let ready = {
            let needs_disk = !self.has(ReplicaDefect::RestoredBeforeStored);
            self.installing.take_if(|i| (i.is_stored || !needs_disk) && i.snapshot.is_some())
        };
        let Some(Installing { index, snapshot: Some(snapshot), is_stored }) = ready else { return Ok(()) };
        if !self.restore(index, &snapshot)? {
            self.installing = Some(Installing { index, snapshot: Some(snapshot), is_stored });
            return Ok(());
        }
        self.reported = index;
        self.step_once(ports, now, Input::SnapshotInstalled { index, ok: true })
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
