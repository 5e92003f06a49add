//! Lets a replica start with a state machine that is already ahead of its snapshot.
//!
//! Raft starts from a snapshot, and applies the later entries once it learns that they are committed. For a
//! large database that takes minutes. A real node can often *preload* a later state more cheaply (see
//! `node/preloading.rs`), for example the state after entry 900 although its snapshot ends at entry 100.
//!
//! The Raft core does not learn of this, and starts with the commit index 100 as always. The replica applies
//! nothing until entry 900 is committed, and then raises its applied index to 900 in one step. Until then it
//! captures no snapshot, because the state machine does not match the applied index.
//!
//! # Why the core does not simply start at 900
//!
//! Entry 900 was committed, so normally every leader has it. But if the other servers were restored from
//! backups meanwhile, the leader [lacks committed entries](crate::raft::lost_commits), and a restarted server
//! must be able to follow that leader. The core then truncates its log, say from entry 800 on. The replica
//! notices that entry 900 is gone, and *rewinds*: its caller reads the snapshot from the disk, and the
//! replica continues from entry 100 as after an ordinary start.

use super::{Ports, Replica, ReplicaFault, StateMachine};
use crate::raft::{Index, Input, Start, Term, Time};

/// Describes the state that a state machine has before its replica starts.
#[derive(Debug, Clone, Copy)]
pub struct Preloaded {
    /// Index of the last entry that the state contains. An earlier process knew it to be committed.
    pub index: Index,
    /// Term of that entry.
    pub term: Term,
    /// Size of the data in the snapshot. The core measures growth from this size, to schedule snapshots.
    pub snapshot_data_bytes: u64,
}

/// A preloaded state that the applied index has not reached yet.
#[derive(Clone)]
pub(super) struct PendingPreload<S> {
    pub(super) state: Preloaded,
    /// Whether the log has lost the state's last entry, so that the replica must rewind.
    is_contradicted: bool,
    /// Whether the caller was asked for the snapshot.
    is_requested: bool,
    /// The snapshot for the rewind, once the caller has read it.
    snapshot: Option<S>,
}

impl<M: StateMachine> Replica<M> {
    /// Like [`Replica::start`], for a state machine that already has the given state.
    pub fn start_preloaded(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        start: Start,
        state: Preloaded,
    ) -> Result<(), ReplicaFault> {
        self.applied = start.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index);
        self.committed = self.applied;
        self.reported = self.applied;
        let size_bytes = state.snapshot_data_bytes;
        let mut outputs = self.step_core(now, Input::Start(start))?;
        if state.index > self.applied {
            self.preload =
                Some(PendingPreload { state, is_contradicted: false, is_requested: false, snapshot: None });
            outputs.extend(self.step_core(now, Input::DataMeasured { size_bytes })?);
        }
        self.carry_out_all(ports, outputs)?;
        self.finish_event(ports, now)
    }

    /// Returns the preloaded state, as long as the state machine has that state instead of the state at the
    /// applied index.
    pub fn preloaded(&self) -> Option<Preloaded> {
        self.preload.as_ref().map(|preload| preload.state)
    }

    /// Whether the state machine contains entries that a leader has replaced. The caller must hide the state
    /// machine from readers.
    pub fn must_rewind(&self) -> bool {
        self.preload.as_ref().is_some_and(|preload| preload.is_contradicted)
    }

    /// Returns the index of this server's snapshot (0 if there is none), if the caller must now read that
    /// snapshot and pass it in [`ReplicaEvent::SnapshotReread`](super::ReplicaEvent::SnapshotReread).
    pub fn take_reread_request(&mut self) -> Option<Index> {
        let preload = self.preload.as_mut()?;
        let is_due = preload.is_contradicted && !preload.is_requested && self.installing.is_none();
        preload.is_requested |= is_due;
        is_due.then_some(self.applied)
    }

    pub(super) fn on_snapshot_reread(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        snapshot: Result<M::Snapshot, String>,
    ) -> Result<(), ReplicaFault> {
        match (&mut self.preload, snapshot) {
            // A snapshot from the leader has made the rewind unnecessary.
            (None, _) => {}
            (Some(preload), Ok(snapshot)) => preload.snapshot = Some(snapshot),
            // The leader's snapshot may have replaced the file. If its installation fails, read again.
            (Some(preload), Err(_)) if self.installing.is_some() => preload.is_requested = false,
            (Some(_), Err(error)) => return Err(ReplicaFault(format!("go back to the snapshot: {error}"))),
        }
        self.finish_event(ports, now)
    }

    /// Makes the applied index and the state machine match if that has become possible, by raising the index
    /// or by rewinding the state machine.
    pub(super) fn resolve_preload(&mut self) -> Result<(), ReplicaFault> {
        let Some(preload) = self.preload.as_mut().filter(|_| self.installing.is_none()) else {
            return Ok(());
        };
        let Preloaded { index, term, .. } = preload.state;
        preload.is_contradicted |= self.core.term_at(index) != Some(term);
        if let Some(snapshot) = preload.snapshot.take() {
            self.restore(self.applied, &snapshot)?;
            // The preload remains if a session has blocked the restore.
            if let Some(preload) = &mut self.preload {
                preload.snapshot = Some(snapshot);
            }
        } else if !preload.is_contradicted && self.committed >= index {
            self.preload = None;
            self.applied = index;
            self.applied_term = term;
        }
        Ok(())
    }

    /// Handles the store's request for a snapshot that replaces damaged files. A spare, or a server without
    /// a leader, would wait for ever for the commit of its preloaded state, so that state is committed here.
    /// If that is not possible yet, the store repeats its request.
    pub(super) fn renew_snapshot(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        through: Index,
    ) -> Result<(), ReplicaFault> {
        if let Some(Preloaded { index, term, .. }) = self.preloaded() {
            self.step(ports, now, Input::Committed { index, term })?;
        }
        if self.preload.is_some() {
            return Ok(());
        }
        self.step(ports, now, Input::RenewSnapshot { through })
    }
}
