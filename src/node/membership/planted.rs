//! Known defects in the rules about the id of a cluster, which the simulator must find. Without the feature
//! `internals` none can be switched on.

use super::admissions::Decisions;

/// Defect that the simulator plants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityDefect {
    /// A node without a leader reads the messages of any cluster.
    NoCheckWithoutLeader,
    /// A leader draws an id although an earlier leader has proposed one.
    IdDrawnTwice,
}

impl Decisions {
    /// Whether a defect is switched on.
    pub(super) fn has(&self, defect: IdentityDefect) -> bool {
        cfg!(feature = "internals") && self.defect == Some(defect)
    }
}
