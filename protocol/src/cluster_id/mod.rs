//! Defines the [cluster id], a random 128-bit number, and uses it to decide whether a server belongs to a
//! given cluster.
//!
//! Addresses get reused. Without an id, a client or node that dials a known address could reach a server of
//! another cluster, and read or write the wrong data. So clients and nodes remember their cluster's id, and
//! check each server that they meet with [`compare`].
//!
//! If a cluster has lost its quorum for good, an operator can force the surviving servers to continue alone.
//! Such a *recovery* gives the cluster a new id, and the cluster remembers its former ids. For example, a
//! recovery changes the id from X to Y. A client that knows X accepts the servers with Y, because they list X
//! as a former id. A client that knows Y refuses a server that still has X, because that server was left out
//! of the recovery and lacks the later writes.
//!
//! Some servers report no id: those of [C dqlite] (Canonical's original implementation), and those of a new
//! cluster in its first moments. [`compare`] then returns [`ClusterMatch::Unknown`]. Only in that case may a
//! caller fall back on [`guess`], which checks whether the two sides list the same cluster members.
//!
//! [`record`] defines how a server stores and sends the id. Nothing in this module uses a clock, files or
//! sockets.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

pub mod guess;
pub mod record;

use std::fmt;
use std::num::NonZeroU128;
use std::str::FromStr;

pub use guess::lists_agree;

/// Maximum number of former ids that a cluster remembers.
pub const FORMER_IDS_MAX: usize = 16;

/// The random, non-zero id of a cluster. Its text form has 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(NonZeroU128);

/// Error for a text that is not a valid [`ClusterId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the id of a cluster has 32 hexadecimal digits, as 'dqlite status' shows it")]
pub struct InvalidClusterId;

impl ClusterId {
    /// Returns the id with this number, or `None` for zero.
    pub fn new(number: u128) -> Option<ClusterId> {
        NonZeroU128::new(number).map(ClusterId)
    }

    /// Returns the number of the id.
    pub fn number(self) -> u128 {
        self.0.get()
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

impl FromStr for ClusterId {
    type Err = InvalidClusterId;

    fn from_str(text: &str) -> Result<ClusterId, InvalidClusterId> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(InvalidClusterId);
        }
        u128::from_str_radix(text, 16).ok().and_then(ClusterId::new).ok_or(InvalidClusterId)
    }
}

/// The id of a cluster, together with the ids that the cluster had before forced recoveries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    /// Current id.
    pub id: ClusterId,
    /// Ids from before recoveries, the newest first. The list has at most [`FORMER_IDS_MAX`] entries.
    pub former: Vec<ClusterId>,
}

impl From<ClusterId> for Lineage {
    fn from(id: ClusterId) -> Lineage {
        Lineage { id, former: Vec::new() }
    }
}

/// Result of checking by ids whether a server belongs to a given cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterMatch {
    /// The server belongs to that cluster, or to a cluster that a recovery has made from it.
    Same,
    /// The server belongs to another cluster.
    Different,
    /// The ids do not decide the question, for example because one side has no id.
    Unknown,
}

/// Checks whether a server that has reported the ids `met` belongs to the cluster with the id `known`.
///
/// A recovered cluster counts as a continuation of its former cluster. The reverse does not hold, because the
/// servers that the recovery has left out lack the later writes.
pub fn compare(known: Option<ClusterId>, met: Option<&Lineage>) -> ClusterMatch {
    match (known, met) {
        (Some(known), Some(met)) if met.id == known || met.former.contains(&known) => ClusterMatch::Same,
        (Some(_), Some(_)) => ClusterMatch::Different,
        _ => ClusterMatch::Unknown,
    }
}

impl ClusterMatch {
    /// Returns whether the cluster is the same. Calls `guess` only if the ids do not decide.
    pub fn is_same_or(self, guess: impl FnOnce() -> bool) -> bool {
        match self {
            ClusterMatch::Same => true,
            ClusterMatch::Different => false,
            ClusterMatch::Unknown => guess(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u128) -> ClusterId {
        ClusterId::new(number).unwrap()
    }

    #[test]
    fn a_recovered_cluster_continues_its_former_one_but_not_the_reverse() {
        let recovered = Lineage { id: id(3), former: vec![id(2), id(1)] };
        for (known, met, expected) in [
            (Some(id(3)), Some(&recovered), ClusterMatch::Same),
            (Some(id(1)), Some(&recovered), ClusterMatch::Same),
            (Some(id(4)), Some(&recovered), ClusterMatch::Different),
            (Some(id(3)), Some(&id(2).into()), ClusterMatch::Different),
            (Some(id(3)), None, ClusterMatch::Unknown),
            (None, Some(&recovered), ClusterMatch::Unknown),
            (None, None, ClusterMatch::Unknown),
        ] {
            assert_eq!(compare(known, met), expected, "{known:?} {met:?}");
        }
    }

    #[test]
    fn the_text_of_an_id_has_32_digits() {
        let text = "000000000000000000000000000000ab";
        assert_eq!(id(0xab).to_string(), text);
        assert_eq!(text.to_uppercase().parse(), Ok(id(0xab)));
        for invalid in ["", "ab", &"0".repeat(32), &text.replacen('0', "+", 1), &format!("{text}0")] {
            assert_eq!(invalid.parse::<ClusterId>(), Err(InvalidClusterId), "{invalid}");
        }
    }
}
