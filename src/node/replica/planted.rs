//! Defines deliberate bugs in [`Replica`], the layer that carries out Raft's outputs, to prove that our
//! simulation tests can find such bugs.
//!
//! A passing simulation means little unless the simulator would notice a real bug. So tests switch on one
//! `ReplicaDefect` at a time, for example sending an acknowledgement before the entry is on disk, and expect
//! the simulation to fail.
//!
//! Without the cargo feature `planted-bugs`, every check for a defect is the constant `false`, so normal
//! builds contain none of these bugs and pay nothing for them.

use super::{DiskReports, Replica, StateMachine};
use crate::raft::{Index, Seq};
use bytes::Bytes;

defects! {
    ReplicaDefect:

    /// A message is sent before the disk request that it waits for is durable.
    MessageLeavesBeforeSync,
    /// Messages that wait for an append are sent although the append was dropped because the disk is full.
    FullDiskKeepsMessages,
    /// Messages that wait for the disk are lost if their connection was removed.
    ReplacedConnectionLosesMessages,
    /// The replica never learns of durable disk requests for which it was not woken.
    LateNewsIsLost,
    /// The disk thread does not wake the replica although the Raft core waits for a disk request.
    DiskIsNotAwaited,
    /// All committed entries are reported to the Raft core as applied, although some are not applied.
    AppliedReportedAhead,
    /// The lease stays valid for reads while committed entries are not applied.
    LeaseWhileBehind,
    /// An entry or snapshot that a session has blocked is never retried.
    BlockedForEver,
    /// Committed entries that are not in memory are skipped.
    EvictedIsSkipped,
    /// Entries that were read from the disk are applied without checking that they match the Raft core's log.
    ReadBackUnchecked,
    /// A command is proposed twice.
    ProposedTwice,
    /// Requests are refused during a leadership transfer, instead of waiting for its end.
    TransferRefusesRequests,
    /// Messages and requests are accepted however large the disk's backlog is.
    DiskQueueGrows,
    /// A snapshot from the leader replaces the state before it is installed on disk.
    RestoredBeforeStored,
    /// Writes are still refused when the disk has space again.
    SpaceStaysLow,
}

impl<M: StateMachine> Replica<M> {
    /// Switches on a defect.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: ReplicaDefect) {
        self.defect = Some(defect);
    }

    /// Whether a defect is switched on.
    #[inline(always)]
    pub(super) fn has(&self, defect: ReplicaDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }
}

/// Hooks for the defects that alter a value. Each method returns the correct value unless its defect is
/// switched on.
impl<M: StateMachine> Replica<M> {
    /// Returns the first disk request whose waiting messages must be dropped. The correct value is `lost`.
    pub(super) fn first_lost(&self, lost: Seq) -> Seq {
        if self.has(ReplicaDefect::FullDiskKeepsMessages) { Seq(u64::MAX) } else { lost }
    }

    /// Returns the results of the disk thread that the replica should handle. The correct value is `reports`.
    pub(super) fn reports<H>(&self, mut reports: DiskReports<H>) -> DiskReports<H> {
        if self.has(ReplicaDefect::LateNewsIsLost) {
            reports.durable = None;
        }
        if self.has(ReplicaDefect::ReplacedConnectionLosesMessages) {
            reports.undelivered.clear();
        }
        reports
    }

    /// Returns the index to report to the Raft core as applied.
    pub(super) fn applied_to_report(&self) -> Index {
        if self.has(ReplicaDefect::AppliedReportedAhead) { self.committed } else { self.applied }
    }

    /// Returns the commands to pass to the Raft core. The correct value is `commands`.
    pub(super) fn commands_to_propose(&self, mut commands: Vec<Bytes>) -> Vec<Bytes> {
        if self.has(ReplicaDefect::ProposedTwice) {
            commands.extend(commands.last().cloned());
        }
        commands
    }
}
