//! Defines the three requests with which a cluster handles a server that returns under a new address.
//!
//! A node with a known server id at a new address may be that server, or may be a clone that runs on a copy
//! of the server's data directory. Two nodes with one id would vote twice. So before the cluster accepts the
//! new address, it contacts both the new and the old address, to check that the server does not run at both.
//!
//! * IDENTIFY asks a node who it is, and is used for that check. The reply has the node's server id and
//!   address, and describes its cluster. It is encoded as a FILES response (a list of named byte strings).
//! * MOVE asks the leader to write the new address into the Raft configuration.
//! * ADMIT makes one node accept Raft messages from the new address without a check. It is needed when a
//!   majority of the servers have changed their addresses: they cannot reach each other to elect a leader,
//!   and without a leader MOVE is impossible. The operator's command `dqlite move` then sends ADMIT.
//!
//! # Encoding
//!
//! The three requests have no type numbers of their own, because Canonical's original C implementation could
//! later assign the same numbers to other requests. Instead they reuse the type of the request CLUSTER, which
//! normally lists the servers. The body of CLUSTER starts with the u64 field `format`. Here that field holds
//! the name of the request, as up to eight ASCII characters:
//!
//! ```text
//! IDENTIFY   u64 "identify", u64 server id, text address     response: FILES
//! MOVE       u64 "move",     u64 server id, text address     response: EMPTY
//! ADMIT      u64 "admit",    u64 server id, text address     response: EMPTY
//! ```
//!
//! The server id and address name the server that has moved and its new address. IDENTIFY does not need these
//! two fields for its reply, so the id may be 0. With any other id, IDENTIFY also passes on the news of a
//! move. For example, an IDENTIFY with the id of S3 and the address B tells the receiver that S3 is said to
//! run at B. If the receiver knows S3 under another address, the receiver starts its own check of B.

/// Says which of the three requests is meant. The discriminant is the `format` field of CLUSTER, a word in
/// ASCII.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum MoveAction {
    /// Returns the identity of the node. Unless the server id in the request is 0, the node also checks
    /// whether that server runs at the given address.
    ///
    /// `src/node/membership/identity.rs` describes the response.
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
