//! Basic types of the Raft core. Terms, indexes, ids and times each have a type of their own, so that they
//! cannot be mixed up.

use bytes::Bytes;
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the following value.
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
    /// Raft term (dissertation 3.3); 0 before the first election.
    Term
}
number! {
    /// Position of an entry in the log. The first entry has index 1; 0 is the position before it.
    Index
}
number! {
    /// Identity of a server in the configuration.
    ServerId
}
number! {
    /// Milliseconds of a monotonic clock with an arbitrary origin. The driver provides it.
    Time
}
number! {
    /// Sequence number of a disk request. Requests become durable in this order.
    Seq
}
number! {
    /// Number by which the driver recognises the result of a proposal, read or other request.
    Token
}

number! {
    /// Sequence number of the messages of a leader. A follower returns the stamp of the message that it
    /// answers, which tells the leader when that message was sent. Stamps grow within a term; 0 means none.
    Stamp
}

/// Role of a server in the cluster. The numbers are those of the log and of the Raft messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Replicates the log and does not vote.
    Standby = 0,
    /// Replicates the log, votes, and may become leader.
    Voter = 1,
    /// Member of the configuration that neither replicates nor votes.
    Spare = 2,
}

impl Role {
    /// Returns the name that error texts of the C library use.
    pub fn name(self) -> &'static str {
        match self {
            Role::Standby => "stand-by",
            Role::Voter => "voter",
            Role::Spare => "spare",
        }
    }

    /// Returns the number of steps by which this role is below that of a voter.
    pub(crate) fn steps_below_voter(self) -> u8 {
        match self {
            Role::Voter => 0,
            Role::Standby => 1,
            Role::Spare => 2,
        }
    }
}

/// Kind of a log entry. The numbers are those of the log and of the Raft messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A command for the databases.
    Command = 1,
    /// An entry without effect. When it is committed, all entries before it are.
    Barrier = 2,
    /// A configuration.
    Change = 3,
}

/// A log entry. A clone shares the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Format of the payload.
    pub kind: EntryKind,
    /// Content, a multiple of 8 bytes long.
    pub payload: Bytes,
}

impl Entry {
    /// Returns the memory that the entry uses, in bytes.
    pub fn size_in_memory(&self) -> usize {
        size_of::<Entry>() + self.payload.len()
    }
}
