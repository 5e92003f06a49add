//! Defines the three requests with which a cluster handles a server that returns under a new address.
//!
//! A node with a known server id at a new address may be that server, or may be a clone of its data
//! directory. Two nodes with one id would vote twice, so the cluster checks both addresses before it accepts
//! the change.
//!
//! * IDENTIFY asks a node who it is. The response is a list of small files, which
//!   `src/node/membership/identity.rs` describes.
//! * MOVE asks the leader to write the new address into the Raft configuration.
//! * ADMIT makes a node accept the new address without a check, so that a cluster without a leader can elect
//!   one.
//!
//! Each is sent as the request CLUSTER (which normally lists the servers), with a word in ASCII as its
//! `format` field:
//!
//! ```text
//! IDENTIFY   u64 "identify", u64 server id, text address     response: FILES
//! MOVE       u64 "move",     u64 server id, text address     response: EMPTY
//! ADMIT      u64 "admit",    u64 server id, text address     response: EMPTY
//! ```

/// Says which of the three requests is meant. The discriminant is the `format` field of CLUSTER, a word in
/// ASCII.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum MoveAction {
    /// Returns the identity of the node. Unless the server id in the request is 0, the node also checks
    /// whether that server runs at the given address.
    Identify = u64::from_be_bytes(*b"identify"),
    /// Changes the address of a server in the Raft configuration. Only the leader accepts this request.
    Move = u64::from_be_bytes(*b"move\0\0\0\0"),
    /// Makes the node accept a server at the given address without a check, so that a leader can be elected.
    Admit = u64::from_be_bytes(*b"admit\0\0\0"),
}

impl MoveAction {
    /// Returns the action for a `format` of CLUSTER, or `None` if the format means something else.
    pub fn from_format(format: u64) -> Option<MoveAction> {
        let all = [MoveAction::Identify, MoveAction::Move, MoveAction::Admit];
        all.into_iter().find(|action| *action as u64 == format)
    }
}
