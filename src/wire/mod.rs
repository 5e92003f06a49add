//! Encoding and decoding of the protocol between servers ([`raft`], [`raft_decoder`]), beside the client
//! protocol. This module uses no sockets, no clock and no SQL.

pub mod raft;
pub mod raft_decoder;

pub use dqlite_protocol::wire::*;

use crate::raft::Role as CoreRole;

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
