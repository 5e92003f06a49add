//! Known defects of the code around the Raft core that tests can switch on, to prove that the simulators find
//! them. Without the feature `planted-bugs` every switch is the constant `false`.

use super::{DiskReports, Replica, StateMachine};
use crate::raft::{Index, Seq};
use bytes::Bytes;

defects! {
    ReplicaDefect:

    /// A message is sent before the disk request that it waits for is durable.
    MessageLeavesBeforeSync,
    /// Messages that wait for an append are sent although a full disk has dropped it.
    FullDiskKeepsMessages,
    /// Messages that wait for the disk are lost if their connection was removed.
    ReplacedConnectionLosesMessages,
    /// Reports of durable requests for which the replica was not woken are lost.
    LateNewsIsLost,
    /// The disk thread does not wake the replica although the core waits for a disk request.
    DiskIsNotAwaited,
    /// All committed entries are reported to the core as applied, although some are not.
    AppliedReportedAhead,
    /// The lease stays valid for reads while committed entries are not applied.
    LeaseWhileBehind,
    /// An entry or snapshot that a session has blocked is not applied again.
    BlockedForEver,
    /// Committed entries that are not in memory are skipped.
    EvictedIsSkipped,
    /// Entries that were read back are applied without comparing them with the log.
    ReadBackUnchecked,
    /// A command is proposed twice.
    ProposedTwice,
    /// Requests are accepted during a transfer of the leadership, and refused.
    TransferRefusesRequests,
    /// Messages and requests are accepted however far the disk is behind.
    DiskQueueGrows,
    /// A snapshot of the leader replaces the state before it is installed on disk.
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

/// Effects of defects that need more than a condition. Each method returns the value for "no defect" unless
/// its defect is switched on.
impl<M: StateMachine> Replica<M> {
    /// Returns the first request whose waiting messages are removed.
    pub(super) fn first_lost(&self, lost: Seq) -> Seq {
        if self.has(ReplicaDefect::FullDiskKeepsMessages) { Seq(u64::MAX) } else { lost }
    }

    /// Returns the reports of the disk that the replica handles.
    pub(super) fn reports<H>(&self, mut reports: DiskReports<H>) -> DiskReports<H> {
        if self.has(ReplicaDefect::LateNewsIsLost) {
            reports.durable = None;
        }
        if self.has(ReplicaDefect::ReplacedConnectionLosesMessages) {
            reports.undelivered.clear();
        }
        reports
    }

    /// Returns the index that is reported to the core as applied.
    pub(super) fn applied_to_report(&self) -> Index {
        if self.has(ReplicaDefect::AppliedReportedAhead) { self.committed } else { self.applied }
    }

    /// Returns the commands that are passed to the core.
    pub(super) fn commands_to_propose(&self, mut commands: Vec<Bytes>) -> Vec<Bytes> {
        if self.has(ReplicaDefect::ProposedTwice) {
            commands.extend(commands.last().cloned());
        }
        commands
    }
}
