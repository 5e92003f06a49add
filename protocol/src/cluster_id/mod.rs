//! Id of a cluster, and the answer to "is this my cluster?" for clients and nodes. Nothing here has a clock,
//! files or sockets.
//!
//! [`compare`] decides by ids. C and 0.1.0 tell none, and a new cluster has none for a moment. The
//! answer is then [`Kinship::Unknown`], and only then may a caller [`guess`] by lists of servers.

pub mod guess;
pub mod record;

use std::fmt;
use std::num::NonZeroU128;
use std::str::FromStr;

pub use guess::lists_agree;

/// Number of former ids that a cluster remembers.
pub const FORMER_IDS_MAX: usize = 16;

/// Random id of a cluster. As a text it has 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(NonZeroU128);

/// Text that is no [`ClusterId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the id of a cluster has 32 hexadecimal digits, as 'dqlite status' shows it")]
pub struct InvalidClusterId;

impl ClusterId {
    /// Returns the id with this number. Zero is none.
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

/// Id of a cluster, with the ids that it had before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    /// Current id.
    pub id: ClusterId,
    /// Ids before recoveries, the newest first. At most [`FORMER_IDS_MAX`].
    pub former: Vec<ClusterId>,
}

impl From<ClusterId> for Lineage {
    fn from(id: ClusterId) -> Lineage {
        Lineage { id, former: Vec::new() }
    }
}

/// Answer to the question whether a server belongs to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kinship {
    /// The server belongs to that cluster, or to the one that a recovery has made of it.
    Same,
    /// The server belongs to another cluster.
    Different,
    /// The ids do not tell.
    Unknown,
}

/// Whether a server that has told `met` belongs to the cluster that is `known`. A recovered cluster continues
/// its former one, but not the reverse: servers that the recovery has left out lack the later writes.
pub fn compare(known: Option<ClusterId>, met: Option<&Lineage>) -> Kinship {
    match (known, met) {
        (Some(known), Some(met)) if met.id == known || met.former.contains(&known) => Kinship::Same,
        (Some(_), Some(_)) => Kinship::Different,
        _ => Kinship::Unknown,
    }
}

impl Kinship {
    /// Whether the cluster is the same. `guess` decides if the ids do not.
    pub fn is_same_or(self, guess: impl FnOnce() -> bool) -> bool {
        match self {
            Kinship::Same => true,
            Kinship::Different => false,
            Kinship::Unknown => guess(),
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
            (Some(id(3)), Some(&recovered), Kinship::Same),
            (Some(id(1)), Some(&recovered), Kinship::Same),
            (Some(id(4)), Some(&recovered), Kinship::Different),
            (Some(id(3)), Some(&id(2).into()), Kinship::Different),
            (Some(id(3)), None, Kinship::Unknown),
            (None, Some(&recovered), Kinship::Unknown),
            (None, None, Kinship::Unknown),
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
