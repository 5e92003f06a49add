//! Requests about servers that have moved to another address. They are formats of CLUSTER:
//!
//! ```text
//! IDENTIFY   u64 "identify", u64 server id, text address     response: FILES
//! MOVE       u64 "move",     u64 server id, text address     response: EMPTY
//! ADMIT      u64 "admit",    u64 server id, text address     response: EMPTY
//! ```
//!
//! `node/membership/identity.rs` has the content of the files.

/// Action of a request. Its number is the format of CLUSTER, a word in ASCII.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum MoveAction {
    /// Returns the identity of the node. Unless the id is 0, the node also checks whether that server runs at
    /// that address.
    Identify = u64::from_be_bytes(*b"identify"),
    /// Changes the address of a server in the configuration. Needs the leader.
    Move = u64::from_be_bytes(*b"move\0\0\0\0"),
    /// Makes the node accept a server at that address without a check, so that a leader can be elected.
    Admit = u64::from_be_bytes(*b"admit\0\0\0"),
}

impl MoveAction {
    /// Returns the action that a format of CLUSTER means.
    pub fn from_format(format: u64) -> Option<MoveAction> {
        let all = [MoveAction::Identify, MoveAction::Move, MoveAction::Admit];
        all.into_iter().find(|action| *action as u64 == format)
    }
}
