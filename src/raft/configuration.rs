//! Defines a cluster's configuration, which is the list of its servers with their roles, and encodes it as
//! bytes.
//!
//! Each server is a voter (replicates the log and votes), a stand-by (replicates without voting) or a spare
//! (does neither). Only voters count towards a quorum. A configuration is stored in log entries and in the
//! metadata of snapshots, and is sent between servers. The encoding must match that of [C dqlite],
//! Canonical's original C implementation, so that both can read the same data directory and share a cluster:
//!
//! ```text
//!  0        1                 9
//! +--------+-----------------+---------------------------------------------+-----------+
//! | u8     | u64             | servers, one after the other:               | padding   |
//! | format | count           |   u64 id | address bytes, NUL | u8 role     | (zeros)   |
//! | = 1    |                 |   role: 0 stand-by, 1 voter, 2 spare        |           |
//! +--------+-----------------+---------------------------------------------+-----------+
//! ```
//!
//! Integers are little-endian and not aligned. The whole encoding is padded to a multiple of 8 bytes, and a
//! reader ignores everything after the last server. Other implementations leave garbage in the padding, so
//! compare decoded configurations, never their bytes.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::types::{RaftRole, ServerId};
use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::CONFIGURATION_SIZE_MAX;
use bytes::{BufMut, Bytes};
use std::collections::BTreeSet;

const FORMAT: u8 = 1;
const HEADER_SIZE: usize = 1 + 8;

/// One member of a cluster, as a [`Configuration`] lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredServer {
    /// Id of the server, unique within the cluster.
    pub id: ServerId,
    /// Address at which other servers reach this server. The Raft core does not interpret the address, which
    /// must not contain a NUL byte.
    pub address: String,
    /// Whether the server is a voter, a stand-by or a spare.
    pub role: RaftRole,
}

/// The members of a cluster, with their addresses and roles.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Configuration {
    /// Members in the order in which they were added. The encoding preserves this order.
    pub servers: Vec<ConfiguredServer>,
}

/// Reason why [`Configuration::decode`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    /// The format number is not 1.
    #[error("configuration format {0} is unknown")]
    UnknownFormat(u8),
    /// The input ends before the last server is complete.
    #[error("configuration is {0}")]
    Truncated(#[from] Truncated),
    /// The address of this server is not valid UTF-8.
    #[error("address of node {0} is not UTF-8")]
    AddressNotText(ServerId),
    /// The role of a server is not one of the numbers 0, 1 and 2.
    #[error("node {id} has the unknown role {role}")]
    UnknownRole {
        /// Server that has the unknown role.
        id: ServerId,
        /// Role number that was found.
        role: u8,
    },
    /// Two servers have the same id.
    #[error("node id {0} occurs twice")]
    DuplicateId(ServerId),
    /// Two servers have the same address.
    #[error("node address {0:?} occurs twice")]
    DuplicateAddress(String),
}

impl Configuration {
    /// Returns the id and the address of each server.
    pub fn ids_and_addresses(&self) -> impl Iterator<Item = (u64, &str)> {
        self.servers.iter().map(|server| (server.id.0, &*server.address))
    }

    /// Returns the server with this id.
    pub fn get(&self, id: ServerId) -> Option<&ConfiguredServer> {
        self.servers.iter().find(|server| server.id == id)
    }

    /// Returns the server at this address.
    pub fn by_address(&self, address: &str) -> Option<&ConfiguredServer> {
        self.servers.iter().find(|server| server.address == address)
    }

    /// Whether the server `id` is a member, in any role.
    pub fn contains(&self, id: ServerId) -> bool {
        self.get(id).is_some()
    }

    /// Returns the members that are voters, in the order of `servers`.
    pub fn voters(&self) -> impl Iterator<Item = &ConfiguredServer> {
        self.servers.iter().filter(|server| server.role == RaftRole::Voter)
    }

    /// Whether the server `id` is a member and a voter.
    pub fn is_voter(&self, id: ServerId) -> bool {
        self.get(id).is_some_and(|server| server.role == RaftRole::Voter)
    }

    /// Whether the server `id` is the only voter, and thus a quorum by itself.
    pub fn is_sole_voter(&self, id: ServerId) -> bool {
        self.is_voter(id) && self.voters().count() == 1
    }

    /// Returns the number of voters that form a majority. Without voters the result is 1, a quorum that can
    /// never be reached.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Fails if this configuration would make its cluster unusable. Without a voter, no later configuration
    /// could be committed. If the encoding is larger than `CONFIGURATION_SIZE_MAX`, a snapshot that
    /// contains it could not be read.
    pub fn check(&self) -> Result<(), String> {
        let size = self.encoded_len() as u64;
        if self.voters().next().is_none() {
            return Err("a configuration without voters".into());
        }
        if size > CONFIGURATION_SIZE_MAX {
            return Err(format!("a configuration of {size} bytes, more than {CONFIGURATION_SIZE_MAX}"));
        }
        Ok(())
    }

    /// Returns the size in bytes of the result of [`encode`](Configuration::encode), a multiple of 8.
    pub fn encoded_len(&self) -> usize {
        let servers: usize = self.servers.iter().map(|server| 8 + server.address.len() + 1 + 1).sum();
        pad8(HEADER_SIZE + servers)
    }

    /// Encodes the configuration in the format of the module documentation, padded with zeros.
    ///
    /// # Panics
    /// Panics if an address contains a NUL byte. Decoding never returns such an address, and the Raft core
    /// refuses to add one.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.encoded_len());
        out.put_u8(FORMAT);
        out.put_u64_le(self.servers.len() as u64);
        for server in &self.servers {
            assert!(!server.address.contains('\0'), "address {:?} contains a NUL", server.address);
            out.put_u64_le(server.id.0);
            out.put_slice(server.address.as_bytes());
            out.put_u8(0);
            out.put_u8(server.role as u8);
        }
        out.put_padding(out.len());
        assert_eq!(out.len(), self.encoded_len(), "encoded_len() must agree with encode()");
        out.into()
    }

    /// Decodes a configuration, and checks that ids and addresses are unique. Bytes after the last server are
    /// ignored.
    pub fn decode(bytes: Bytes) -> Result<Configuration, ConfigurationError> {
        let mut reader = Reader::new(bytes);
        let format = reader.u8()?;
        if format != FORMAT {
            return Err(ConfigurationError::UnknownFormat(format));
        }
        let count = reader.u64()?;
        let mut servers = Vec::new();
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        // `count` is untrusted input, so no memory is reserved for that many servers in advance.
        for _ in 0..count {
            let server = decode_server(&mut reader)?;
            if !ids.insert(server.id) {
                return Err(ConfigurationError::DuplicateId(server.id));
            }
            if !addresses.insert(server.address.clone()) {
                return Err(ConfigurationError::DuplicateAddress(server.address));
            }
            servers.push(server);
        }
        Ok(Configuration { servers })
    }
}

fn decode_server(reader: &mut Reader) -> Result<ConfiguredServer, ConfigurationError> {
    let id = ServerId(reader.u64()?);
    let address = reader.cstring()?;
    let address =
        std::str::from_utf8(&address).map_err(|_| ConfigurationError::AddressNotText(id))?.to_owned();
    let role = match reader.u8()? {
        0 => RaftRole::Standby,
        1 => RaftRole::Voter,
        2 => RaftRole::Spare,
        role => return Err(ConfigurationError::UnknownRole { id, role }),
    };
    Ok(ConfiguredServer { id, address, role })
}

#[cfg(test)]
#[path = "configuration_test.rs"]
mod tests;
