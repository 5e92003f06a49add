//! Defines deliberate bugs in the handling of [cluster ids], to prove that our simulation tests can find such
//! bugs.
//!
//! A *cluster id* is the random number by which servers recognise, and refuse, servers of other clusters. A
//! randomised simulator checks that the servers of a cluster agree on one id and never mix two clusters. A
//! passing simulation means little unless the simulator would notice a violation. So its tests switch on one
//! [`IdentityDefect`] at a time, and expect the simulation to fail.
//!
//! Without the cargo feature `internals`, no defect can be switched on.
//!
//! [cluster ids]: ../../../docs/internals/glossary.md#cluster-id

use super::admissions::Decisions;

/// Deliberate bug that the simulator must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityDefect {
    /// A node without a leader skips the comparison of cluster ids, and reads the messages of any cluster.
    NoCheckWithoutLeader,
    /// A leader draws a new cluster id although an earlier leader has proposed one.
    IdDrawnTwice,
}

impl Decisions {
    /// Whether a defect is switched on.
    pub(super) fn has(&self, defect: IdentityDefect) -> bool {
        cfg!(feature = "internals") && self.defect == Some(defect)
    }
}
