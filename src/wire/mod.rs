//! Converts the messages of a node's two network protocols to and from bytes.
//!
//! A node speaks one protocol with its clients and another with the other Raft servers of its cluster. The
//! client protocol is defined in the crate `dqlite-protocol`, which clients use too, and is re-exported here.
//! For the protocol between servers, [`raft`] defines the byte layout of each message, and [`raft_decoder`]
//! splits a received stream into messages.
//!
//! Nothing here uses sockets, a clock or SQL, so the formats can be tested and fuzzed on plain byte buffers.
//!
//! Each server has a *role*, which says whether it votes and whether it replicates the log. The two protocols
//! number the roles differently, so each has its own enum. This file converts between the two enums.

pub mod raft;
pub mod raft_decoder;

pub use dqlite_protocol::wire::*;

use crate::raft::RaftRole as CoreRole;

impl From<CoreRole> for role::Role {
    fn from(role: CoreRole) -> role::Role {
        match role {
            CoreRole::Voter => role::Role::Voter,
            CoreRole::Standby => role::Role::Standby,
            CoreRole::Spare => role::Role::Spare,
        }
    }
}

impl From<role::Role> for CoreRole {
    fn from(role: role::Role) -> CoreRole {
        match role {
            role::Role::Voter => CoreRole::Voter,
            role::Role::Standby => CoreRole::Standby,
            role::Role::Spare => CoreRole::Spare,
        }
    }
}
