//! Defines [`CommitTicket`], a small token that identifies one commit of database pages, so that another
//! process can find out whether the commit has succeeded.
//!
//! The [mount] commits on behalf of applications, and its worker process can crash while a commit is in
//! flight. So the worker saves a ticket before it sends each commit. The ticket has the commit's random id
//! and the version of the database that the transaction has read. With the ticket, the next worker can resend
//! the same commit or ask the leader for its outcome, without the risk of committing twice.
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount

use crate::wire::pages::{PageCommit, Version};

/// Identifies a commit. With the ticket, any session of the same database and cluster can ask for the
/// commit's outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitTicket {
    pub(super) id: u64,
    pub(super) base: Version,
}

impl CommitTicket {
    /// Size of a serialized ticket in bytes.
    pub const SIZE: usize = 24;

    pub(super) fn of(commit: &PageCommit) -> CommitTicket {
        CommitTicket { id: commit.id, base: commit.base }
    }

    /// Serializes the ticket as three little-endian `u64`s: the commit id, and the index and the digest of
    /// the base version. This format never changes.
    pub fn to_bytes(self) -> [u8; CommitTicket::SIZE] {
        let words = [self.id, self.base.index, self.base.digest].map(u64::to_le_bytes);
        std::array::from_fn(|at| words[at / 8][at % 8])
    }

    /// Parses the output of [`CommitTicket::to_bytes`]. Returns `None` for the id 0, which no commit has.
    pub fn from_bytes(bytes: [u8; CommitTicket::SIZE]) -> Option<CommitTicket> {
        let word = |start: usize| u64::from_le_bytes(std::array::from_fn(|at| bytes[start + at]));
        let base = Version { index: word(8), digest: word(16) };
        (word(0) != 0).then_some(CommitTicket { id: word(0), base })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_has_a_fixed_byte_form_and_zeros_are_none() {
        let ticket = CommitTicket { id: 0x201, base: Version { index: 3, digest: 4 << 56 } };
        let bytes = [1, 2, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4];
        assert_eq!(ticket.to_bytes(), bytes);
        assert_eq!(CommitTicket::from_bytes(bytes), Some(ticket));
        assert_eq!(CommitTicket::from_bytes([0; CommitTicket::SIZE]), None);
    }
}
