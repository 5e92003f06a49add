//! Role of a server, with its number in the client protocol and in the C API. The numbers in the log are
//! different, see `raft::configuration`.

/// Role of a server in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Stores the data and votes.
    Voter = 0,
    /// Stores the data and does not vote.
    Standby = 1,
    /// Does neither.
    Spare = 2,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 3] = [Role::Voter, Role::Standby, Role::Spare];

    /// Returns the role with this number, or `None` if it is unknown.
    pub fn from_u64(number: u64) -> Option<Role> {
        Role::ALL.into_iter().find(|role| *role as u64 == number)
    }

    /// Returns the name of the role in the files of `dqlite_server`.
    pub fn name(self) -> &'static str {
        match self {
            Role::Voter => "voter",
            Role::Standby => "standby",
            Role::Spare => "spare",
        }
    }
}
