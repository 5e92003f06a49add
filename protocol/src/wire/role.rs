//! Defines the three roles that a server can have in a dqlite cluster, with their numbers in the client
//! protocol and the C API.
//!
//! A voter replicates the data and votes in Raft elections. A stand-by replicates without voting, and a spare
//! does neither. The Raft log uses different numbers for the same roles; see `raft::configuration` in the
//! crate `dqlite`.

/// The role of a server in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server replicates the data, and votes in elections.
    Voter = 0,
    /// The server replicates the data, but does not vote.
    Standby = 1,
    /// The server neither replicates the data nor votes. It can be promoted when another server fails.
    Spare = 2,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 3] = [Role::Voter, Role::Standby, Role::Spare];

    /// Returns the role with this number, or `None` if it is unknown.
    pub fn from_u64(number: u64) -> Option<Role> {
        Role::ALL.into_iter().find(|role| *role as u64 == number)
    }

    /// Returns the name of the role, as the files of `dqlite_server` spell it.
    pub fn name(self) -> &'static str {
        match self {
            Role::Voter => "voter",
            Role::Standby => "standby",
            Role::Spare => "spare",
        }
    }
}
