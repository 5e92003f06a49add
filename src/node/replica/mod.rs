//! Drives the Raft state machine of one server, and applies the committed entries to the replicated data.
//!
//! [`Raft`], the *[Raft core]*, does no I/O. For each input, it returns a list of outputs, such as "append
//! these entries" or "send this message". Its caller must carry out these outputs in the right order, and
//! mistakes there lose data just as mistakes in Raft do. A *[replica]* ([`Replica`]) is that caller. It
//! passes each event to the core, carries out the outputs, applies committed entries to a [`StateMachine`],
//! and reports the applied index back to the core.
//!
//! A replica has no clock, threads, files or sockets. Its own caller passes in one [`ReplicaEvent`] at a time
//! together with the current time, and provides all I/O through the trait [`Ports`]. So a real node and our
//! deterministic test simulators run the same code.
//!
//! # Guarantees
//!
//! * **Durability comes before messages.** A message that depends on a disk write, such as a vote or an
//!   acknowledgement, waits in [`HeldMessages`] until that write is durable.
//! * **Commands are applied in log order**, each exactly once, and never while a snapshot from the leader is
//!   being installed. On a real node, a command is an SQLite transaction. The leader executes the transaction
//!   before it appends the command to the log, so on the leader, applying the command only makes its result
//!   visible to readers.
//! * **Every request from a client gets exactly one reply**, unless the node stops. While the disk has a
//!   backlog or a leadership transfer is in progress, the replica leaves new requests in their queue.
//! * **A received snapshot replaces the data** only once the snapshot is on disk and no open transaction
//!   holds a lock that prevents the replacement.
//! * **A fatal error is final.** After a [`ReplicaFault`], all events return the same fault and have no
//!   effect.
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `contract` | defines the events, and the traits that the caller implements |
//! | `proposals` | tracks the commands that this server has executed but not yet committed |
//! | `held` | holds messages back until a disk write is durable |
//! | `read_back` | reads committed entries from the disk if they are not in memory |
//! | `preloaded` | starts with a state machine that is already ahead of the snapshot |
//! | `planted` | has deliberate bugs with which the simulators are tested |
//!
//! [Raft core]: ../../../docs/internals/glossary.md#raft-core
//! [replica]: ../../../docs/internals/glossary.md#replica

mod contract;
mod held;
mod planted;
mod preloaded;
mod proposals;
mod read_back;

pub use contract::{
    AcceptedEvents, AdminAction, Ports, ReplicaEvent, ReplicaFault, ReplicaRequest, SnapshotOpened,
    SnapshotRead, StateMachine,
};
pub use held::{DiskReports, HeldMessages};
#[doc(hidden)]
pub use planted::ReplicaDefect;
pub use preloaded::Preloaded;
pub use proposals::refused;

use crate::config::APPEND_BYTES_MAX;
use crate::raft::message::InstallSnapshot;
use crate::raft::{
    EntryKind, Index, Input, LogGap, Message, Output, Outputs, PeerIdentity, Raft, Seq, ServerState,
    SnapshotData, SnapshotPoint, Start, Term, Time, Token,
};
use crate::store;
use contract::TokenCounter;
use proposals::Proposals;
use read_back::ApplyReadBack;
use std::collections::BTreeMap;

/// The Raft core of one server together with its state machine. See the [module documentation](self).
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
    /// Whether a session blocks the application of the next entry or of a snapshot, so that the replica must
    /// retry later.
    is_blocked: bool,
    read_back: ApplyReadBack,
    proposals: Proposals<M::Proposal>,
    tokens: TokenCounter,
    /// Recipients of the results of pending reads, configuration changes and leadership transfers. The
    /// recipients for proposals are in `proposals`.
    waiting: BTreeMap<Token, M::ReplyTo>,
    /// Whether the state machine was last told that a leadership transfer is in progress.
    is_transferring: bool,
    installing: Option<Installing<M::Snapshot>>,
    preload: Option<preloaded::PendingPreload<M::Snapshot>>,
    fault: Option<ReplicaFault>,
    defect: Option<planted::ReplicaDefect>,
}

/// Snapshot from the leader that is being installed.
#[derive(Clone)]
struct Installing<S> {
    index: Index,
    /// Content of the snapshot, once it has been loaded. Only then is the snapshot installed on disk.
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
            read_back: ApplyReadBack::default(),
            proposals: Proposals::default(),
            tokens: TokenCounter::default(),
            waiting: BTreeMap::new(),
            is_transferring: false,
            installing: None,
            preload: None,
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

    /// Returns the state machine mutably, for the simulators.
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

    /// Whether a snapshot from the leader is being installed.
    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Returns the end of the leader's lease, until which reads need no confirmation by other servers.
    /// Returns `None` while committed entries remain to be applied, because a read would miss them.
    pub fn lease_until(&self) -> Option<Time> {
        let is_behind = self.applied < self.committed && !self.has(ReplicaDefect::LeaseWhileBehind);
        if is_behind { None } else { self.core.lease_until() }
    }

    /// Returns which kinds of event the caller should wait for next. `disk_has_room` is the result of
    /// [`Ports::disk_has_room`].
    pub fn awaits(&self, disk_has_room: bool) -> AcceptedEvents {
        let messages = disk_has_room || self.has(ReplicaDefect::DiskQueueGrows);
        let is_transferring =
            self.core.is_transferring() && !self.has(ReplicaDefect::TransferRefusesRequests);
        AcceptedEvents {
            deadline: self.core.deadline(),
            retry: self.is_blocked || self.read_back.must_retry() || self.core.delayed_commit().is_some(),
            messages,
            requests: messages && !is_transferring,
        }
    }

    /// Restores the state machine from `snapshot`, and starts the Raft core. A server that has always been
    /// the only voter is the leader when this returns, unless read leases from its previous run may still be
    /// valid ([`Start::has_lease_mark`]).
    pub fn start(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        start: Start,
        snapshot: Option<M::Snapshot>,
    ) -> Result<(), ReplicaFault> {
        if let Some(SnapshotPoint { index, .. }) = start.snapshot {
            let snapshot = snapshot.ok_or_else(|| ReplicaFault("snapshot without content".into()))?;
            if !self.restore(index, &snapshot)? {
                return Err(ReplicaFault(format!("restore snapshot {index}: a database is in use")));
            }
            self.reported = index;
        }
        self.step(ports, now, Input::Start(start))
    }

    /// Handles one event and everything that follows from it. First handles the disk writes that have become
    /// durable without waking the Raft thread.
    pub fn handle<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: ReplicaEvent<M, P::Spooled>,
    ) -> Result<(), ReplicaFault> {
        if let Some(fault) = &self.fault {
            return Err(fault.clone());
        }
        let result = self.handle_durable(ports, now).and_then(|()| self.handle_event(ports, now, event));
        self.fault = result.as_ref().err().cloned();
        result
    }

    /// Tells the state machine that the leadership has ended, because the node stops. Pending proposals fail
    /// with an unknown outcome.
    pub fn end(&mut self) {
        self.proposals.end_leading(&mut self.machine);
        self.machine.set_transferring(false);
    }

    fn handle_event<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: ReplicaEvent<M, P::Spooled>,
    ) -> Result<(), ReplicaFault> {
        let input = match event {
            ReplicaEvent::Deadline => Input::Tick,
            ReplicaEvent::Retry => return self.finish_event(ports, now),
            ReplicaEvent::Disk(event) => return self.on_disk_event(ports, now, event),
            ReplicaEvent::Received { from, message } => return self.on_message(ports, now, from, message),
            ReplicaEvent::Contact { id } => Input::Contact { id },
            ReplicaEvent::ConnectionLost { leader } => Input::ConnectionLost { leader },
            ReplicaEvent::CampaignEarly => Input::CampaignEarly,
            ReplicaEvent::ClaimedByOtherCluster => Input::ClaimedByOtherCluster,
            ReplicaEvent::LeftOut => Input::LeftOut,
            ReplicaEvent::Unreachable { id } => Input::PeerUnreachable { id },
            ReplicaEvent::SnapshotSent { to, ok } => Input::SnapshotSent { to, ok },
            ReplicaEvent::SnapshotDamaged => Input::RetrySnapshot,
            ReplicaEvent::Committed { index, term } => Input::Committed { index, term },
            ReplicaEvent::LogFollowed { after } => Input::LogFollowed { after },
            ReplicaEvent::SnapshotOpened(opened) => return self.on_snapshot_opened(ports, now, opened),
            ReplicaEvent::SnapshotRead(read) => return self.on_snapshot_read(ports, now, read),
            ReplicaEvent::SnapshotReread(read) => return self.on_snapshot_reread(ports, now, read),
            ReplicaEvent::EntriesRead { to, entries } if to == self.core.id() => {
                return self.on_own_entries_read(ports, now, entries);
            }
            ReplicaEvent::EntriesRead { to, entries } => Input::EntriesRead { to, entries },
            ReplicaEvent::Request(ReplicaRequest::Propose(proposal)) => {
                return self.propose(ports, now, proposal);
            }
            ReplicaEvent::Request(ReplicaRequest::Read(reply_to)) => {
                Input::Read { token: self.register(reply_to) }
            }
            ReplicaEvent::Request(ReplicaRequest::ReadLease(reply_to)) => {
                Input::ReadLease { token: self.register(reply_to) }
            }
            ReplicaEvent::Admin(AdminAction::Change(change), reply_to) => {
                Input::Change { token: self.register(reply_to), change }
            }
            ReplicaEvent::Admin(AdminAction::Transfer(to), reply_to) => {
                Input::Transfer { token: self.register(reply_to), to }
            }
        };
        self.step(ports, now, input)
    }

    /// Passes a message to the Raft core. If the message shows that its sender is far behind, also decides
    /// whether the sender catches up from the log or by difference.
    fn on_message(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        from: PeerIdentity,
        message: Message,
    ) -> Result<(), ReplicaFault> {
        let id = from.id;
        self.step(ports, now, Input::Receive { from, message })?;
        let by_difference = match self.core.gap(id) {
            None => return Ok(()),
            // A difference is made from the state at the applied index.
            Some(_) if self.preload.is_some() => false,
            Some(LogGap::BeyondLog) => true,
            Some(LogGap::InLog { after, log_bytes }) => self.machine.is_difference_cheaper(after, log_bytes),
        };
        self.step(ports, now, Input::CloseGap { id, by_difference })
    }

    fn on_disk_event<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        event: store::StoreEvent,
    ) -> Result<(), ReplicaFault> {
        let input = match event {
            store::StoreEvent::Persisted { seq } => {
                // `handle_durable` may already have handled this write.
                let is_new = ports.held().release(seq, |message| ports.send_held(message));
                if is_new {
                    self.persisted(ports, now, seq)?;
                }
                return self.finish_event(ports, now);
            }
            store::StoreEvent::Failed { seq, error } => {
                // After a failed write or sync, the state of the disk is unknown, so the node must halt. An
                // error from the Raft core is ignored: it only means that no write was pending, for example
                // if the failure came from closing a full segment.
                let _ = self.step(ports, now, Input::DiskFailed { seq });
                return Err(ReplicaFault(format!("writing the log failed: {error}")));
            }
            store::StoreEvent::Full { seq, stored, .. } => {
                ports.held().drop_from(self.first_lost(seq));
                // The disk thread drops all appends until this call. The call must precede `DiskFull`,
                // because the appends that the Raft core requests after that input must be carried out.
                ports.resume_appends();
                Input::DiskFull { seq, stored }
            }
            store::StoreEvent::SpaceLow { error } => {
                tracing::warn!(%error, "no space for more log: writes are refused, reads go on");
                self.machine.set_space_low(true);
                // A small snapshot may still fit on the disk, and would allow the log before it to be
                // removed.
                Input::Space { is_low: true }
            }
            store::StoreEvent::SpaceBack => {
                tracing::info!("there is space for the log again: writes go on");
                self.machine.set_space_low(self.has(ReplicaDefect::SpaceStaysLow));
                Input::Space { is_low: false }
            }
            store::StoreEvent::SnapshotStored { index, size_bytes, log_bytes_due } => {
                Input::SnapshotTaken { index, size_bytes, log_bytes_due }
            }
            store::StoreEvent::SnapshotFailed { index, error } => {
                tracing::warn!(%index, %error, "snapshot failed, the log keeps growing until one succeeds");
                Input::SnapshotFailed { index }
            }
            store::StoreEvent::SnapshotUrgent | store::StoreEvent::SnapshotSpaceBack => Input::RetrySnapshot,
            store::StoreEvent::SnapshotNeeded { through } => return self.renew_snapshot(ports, now, through),
            store::StoreEvent::Replaced { through } => Input::LogRemoved { through },
            store::StoreEvent::Damaged { .. } | store::StoreEvent::Scrubbed => return Ok(()),
            store::StoreEvent::SnapshotInstalled { index } => {
                if let Some(installing) = self.installing.as_mut().filter(|i| i.index == index) {
                    installing.is_stored = true;
                }
                return self.finish_event(ports, now);
            }
            store::StoreEvent::SnapshotInstallFailed { index, error } => {
                tracing::warn!(%index, %error, "the leader's snapshot could not be stored");
                self.installing = None;
                Input::SnapshotInstalled { index, ok: false }
            }
        };
        self.step(ports, now, input)
    }

    /// Stores the recipient of a result, and returns the token under which the Raft core will report that
    /// result.
    fn register(&mut self, reply_to: M::ReplyTo) -> Token {
        let token = self.tokens.next();
        self.waiting.insert(token, reply_to);
        token
    }

    /// Proposes `first` together with the proposals that follow it in the queue, up to [`APPEND_BYTES_MAX`]
    /// or up to the next read. The commands of such a batch share one disk write and one message to each
    /// follower.
    fn propose<P: Ports<M>>(
        &mut self,
        ports: &mut P,
        now: Time,
        first: M::Proposal,
    ) -> Result<(), ReplicaFault> {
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
            self.finish_event(ports, now)?;
            self.proposals.refuse_rest(&mut self.machine);
        }
        match read {
            Some(read) => self.handle_event(ports, now, ReplicaEvent::Request(read)),
            None => Ok(()),
        }
    }

    /// Finds the first pending proposal at or after `first` that must not be committed yet, because a client
    /// still holds a read lease on its database. Tells the Raft core to hold commits from there on. A quorum
    /// has stored the entries up to `stored`.
    fn hold_commits(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        first: Index,
        stored: Index,
    ) -> Result<(), ReplicaFault> {
        let from = self.proposals.first_held(first, stored, &self.machine);
        if from == self.core.held_from() {
            return Ok(());
        }
        self.step_once(ports, now, Input::HoldCommits { from })
    }

    /// Passes an input to the Raft core, carries out the outputs, and then calls [`Replica::finish_event`].
    fn step(&mut self, ports: &mut impl Ports<M>, now: Time, input: Input) -> Result<(), ReplicaFault> {
        self.step_once(ports, now, input)?;
        self.finish_event(ports, now)
    }

    /// Passes an input to the Raft core and carries out the outputs.
    fn step_once(&mut self, ports: &mut impl Ports<M>, now: Time, input: Input) -> Result<(), ReplicaFault> {
        let outputs = self.step_core(now, input)?;
        self.carry_out_all(ports, outputs)
    }

    fn step_core(&mut self, now: Time, input: Input) -> Result<Outputs, ReplicaFault> {
        let mut outputs = Outputs::new();
        self.core.step(now, input, &mut outputs).map_err(|e| ReplicaFault(e.to_string()))?;
        Ok(outputs)
    }

    fn carry_out_all(&mut self, ports: &mut impl Ports<M>, outputs: Outputs) -> Result<(), ReplicaFault> {
        for output in outputs {
            self.carry_out(ports, output)?;
        }
        Ok(())
    }

    /// Completes the handling of an event. Restores a snapshot whose installation has finished, applies
    /// committed entries and reports them to the Raft core, and passes the current leadership state to the
    /// state machine.
    ///
    /// Also decides whether the next finished disk write wakes the replica's thread. It does so only if the
    /// replica is waiting for the disk. Otherwise, the thread that writes the log merely records which writes
    /// are durable, and the replica reads that record before it handles its next event.
    fn finish_event(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), ReplicaFault> {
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
        match self.machine.fault() {
            Some(fault) => Err(ReplicaFault(fault)),
            None => Ok(()),
        }
    }

    /// Reports the applied index to the Raft core if the index has changed, and returns whether it has.
    ///
    /// The Raft core requests snapshots at the applied index that it knows, so it must know the current index
    /// before its next input.
    fn report_applied(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<bool, ReplicaFault> {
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

    /// Handles the disk writes that have become durable without waking the Raft thread.
    fn handle_durable(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), ReplicaFault> {
        let DiskReports { durable, undelivered } = self.reports(ports.held().take_reports());
        for message in undelivered {
            ports.send_again(message);
        }
        match durable {
            Some(seq) => self.persisted(ports, now, seq),
            None => Ok(()),
        }
    }

    /// Reports to the Raft core that the disk requests up to `seq` are durable, and carries out the outputs.
    ///
    /// The Raft thread is woken for a durable write only if the Raft core was waiting for the disk. In all
    /// other cases this call may come late, so the core must not produce an urgent output. The assertion
    /// checks that.
    fn persisted(&mut self, ports: &mut impl Ports<M>, now: Time, seq: Seq) -> Result<(), ReplicaFault> {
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

    fn carry_out(&mut self, ports: &mut impl Ports<M>, output: Output) -> Result<(), ReplicaFault> {
        if matches!(output, Output::RoleChanged { state: ServerState::Leader, .. }) {
            // This must precede `observe`, which publishes the new leader. A client that learns of this
            // leader sends its request at once.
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
                // Installation has three steps. The snapshot is first loaded, which proves that it is
                // readable. Then it replaces the log on disk, and last it replaces the state machine. After a
                // crash between the last two steps, the disk has the whole snapshot.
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
            Output::CommitsMayBeLost => {}
            Output::LogLost { .. } | Output::ConfigurationChanged { .. } => {}
        }
        Ok(())
    }

    /// Captures the state for a snapshot that ends at `index`. That must be the applied index, or, while a
    /// staged transaction is unfinished, the last index before that transaction.
    fn capture_at(&self, index: Index) -> M::Snapshot {
        let settled = self.machine.staging_after().unwrap_or(self.applied);
        assert_eq!(index, settled, "a snapshot is captured at the settled index");
        assert!(self.preload.is_none(), "the state machine is ahead of the applied index");
        self.machine.capture()
    }

    /// Applies committed entries in log order, until an entry must first be read from the disk or is blocked
    /// by a session. A command that was executed on this server is only published.
    fn apply_committed(&mut self) -> Result<(), ReplicaFault> {
        self.resolve_preload()?;
        if self.preload.is_some() {
            return Ok(());
        }
        while self.applied < self.committed && !self.is_blocked && self.installing.is_none() {
            let index = self.applied.next();
            let Some(entry) = self.core.entry(index).or_else(|| self.read_back.get(index)) else {
                if self.has(ReplicaDefect::EvictedIsSkipped) {
                    self.applied = index;
                    continue;
                }
                break;
            };
            let at = |ReplicaFault(fault)| ReplicaFault(format!("apply entry {index}: {fault}"));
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

    /// Replaces the state machine's content by `snapshot`, which ends at `index`. Returns false if a session
    /// blocks that.
    fn restore(&mut self, index: Index, snapshot: &M::Snapshot) -> Result<bool, ReplicaFault> {
        self.machine.set_index(index);
        let restored = self.machine.restore(snapshot);
        if restored
            .map_err(|ReplicaFault(fault)| ReplicaFault(format!("restore snapshot {index}: {fault}")))?
        {
            self.preload = None;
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
    ) -> Result<(), ReplicaFault> {
        let SnapshotOpened { to, address, term, index, found } = opened;
        match found {
            Ok((point, data)) => {
                ports.send_snapshot(to, &address, InstallSnapshot::new(term, point, data));
                Ok(())
            }
            Err(error) => {
                tracing::warn!(%to, %error, "the snapshot for a node that is far behind cannot be read");
                self.step(ports, now, Input::SnapshotSent { to, ok: false })?;
                // If a newer snapshot exists, it may simply have replaced this file. Otherwise the file is
                // damaged, and a new snapshot is needed.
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
    ) -> Result<(), ReplicaFault> {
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

    /// Restores the state machine from the leader's snapshot, once that snapshot is installed on disk. If a
    /// session blocks the restore, a later call retries it.
    fn restore_installed(&mut self, ports: &mut impl Ports<M>, now: Time) -> Result<(), ReplicaFault> {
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
