//! Defines the basic value types of the Raft implementation: terms, log indexes, server ids, times, roles and
//! log entries.
//!
//! Most of these values are 64-bit numbers, and many functions take several of them. Each kind of number
//! therefore has its own newtype, so that the compiler rejects a term where an index is expected. The numeric
//! values of [`RaftRole`] and [`EntryKind`] appear on disk and in messages between servers, and must not
//! change.

use bytes::Bytes;
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns this value plus one.
            #[allow(dead_code)] // Some of these numbers are never counted.
            pub fn next(self) -> $name {
                $name(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Raft term (dissertation 3.3). The term is 0 before the first election.
    Term
}
number! {
    /// Position of an entry in the log. The first entry has index 1, and 0 is the position before the first
    /// entry.
    Index
}
number! {
    /// Id of a server, unique within its cluster.
    ServerId
}
number! {
    /// Point in time, in milliseconds of a monotonic clock with an arbitrary origin. The caller of the Raft
    /// core provides the time.
    Time
}
number! {
    /// Sequence number of a disk request. Requests become durable in the order of these numbers.
    Seq
}
number! {
    /// Number that the caller attaches to a proposal, a read or another request, in order to recognise the
    /// result among the outputs.
    Token
}

number! {
    /// Sequence number that a leader puts into each AppendEntries. The follower repeats the stamp in its
    /// reply, which shows the leader when the acknowledged message was sent. Stamps increase within a term,
    /// and 0 means "no stamp".
    Stamp
}

/// Role of a server in the configuration. The numeric values are used in the log and in Raft messages; the
/// client protocol numbers the roles differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RaftRole {
    /// Replicates the log, but does not vote.
    Standby = 0,
    /// Replicates the log, votes, and may become leader.
    Voter = 1,
    /// Is listed in the configuration, but neither replicates the log nor votes.
    Spare = 2,
}

impl RaftRole {
    /// Returns the name of the role as it appears in the error texts of C dqlite.
    pub fn name(self) -> &'static str {
        match self {
            RaftRole::Standby => "stand-by",
            RaftRole::Voter => "voter",
            RaftRole::Spare => "spare",
        }
    }

    /// Returns how far this role ranks below a voter: 0 for a voter, 1 for a stand-by and 2 for a spare.
    pub(crate) fn steps_below_voter(self) -> u8 {
        match self {
            RaftRole::Voter => 0,
            RaftRole::Standby => 1,
            RaftRole::Spare => 2,
        }
    }
}

/// Kind of a log entry. The numeric values are used in the log and in Raft messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A command that changes a database.
    Command = 1,
    /// A no-op entry. Its commit proves that all earlier entries are committed.
    Barrier = 2,
    /// A new configuration of the cluster.
    Change = 3,
}

/// One entry of the Raft log. Cloning is cheap, because clones share the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Kind of the entry, which determines the format of the payload.
    pub kind: EntryKind,
    /// Content of the entry. Its length is a multiple of 8 bytes.
    pub payload: Bytes,
}

impl Entry {
    /// Returns the memory that the entry uses, in bytes.
    pub fn size_in_memory(&self) -> usize {
        size_of::<Entry>() + self.payload.len()
    }
}
