//! Defines the C types that describe a server (id, address and role), and converts arrays of them to a Raft
//! configuration.
//!
//! An application passes such an array to `dqlite_node_recover` or `dqlite_node_recover_ext` to force a new
//! configuration on a cluster that has lost its quorum. A bad list would be written to the log and could
//! leave the cluster unusable. So the conversion rejects an id of 0, duplicate ids or addresses, and a list
//! without a voter. The module also exports `dqlite_generate_node_id`.

use std::ffi::{c_char, c_int, c_ulonglong};

use super::{CApiError, NOMEM, bytes, guarded, text};
use crate::node;
use crate::raft::configuration::{Configuration, ConfiguredServer};
use crate::raft::types::{RaftRole, ServerId};
use crate::wire::role::Role as WireRole;

/// The id of a server within its cluster. An id is never 0, and is chosen once for each data directory, for
/// example with dqlite_generate_node_id. The ids 1 and 3297041220608546238 make a node bootstrap a new
/// cluster; see dqlite_node_create.
pub type NodeId = c_ulonglong;

/// Describes one server for dqlite_node_recover. The library reads the structure and its string only during
/// that call.
///
/// Since 1.1.0.
#[repr(C)]
pub struct NodeInfo {
    /// The id of the server. It must not be 0, and must not occur twice in a list.
    pub id: NodeId,
    /// The address at which other servers reach the server, such as "10.0.0.1:9001". It must not be NULL, and
    /// must not occur twice in a list.
    pub address: *const c_char,
}

/// Describes one server and its role for dqlite_node_recover_ext. The library reads the structure and its
/// string only during that call. An array element may be longer than this structure, if `size` gives its real
/// length and all additional bytes are zero.
///
/// Since 1.9.0.
#[repr(C)]
pub struct NodeInfoExt {
    /// The size of this element in bytes, normally sizeof(dqlite_node_info_ext). It must be at least 32 and a
    /// multiple of 8.
    pub size: u64,
    /// The id of the server. It must not be 0, and must not occur twice in a list.
    pub id: u64,
    /// The address at which other servers reach the server. This is a pointer to a string, cast with
    /// (uint64_t)(uintptr_t).
    pub address: u64,
    /// The role of the server: 0 for a voter, 1 for a stand-by (replicates the log but does not vote), or 2
    /// for a spare (neither replicates nor votes).
    pub dqlite_role: u64,
}

/// The value of `DQLITE_NODE_INFO_EXT_SZ_ORIG` in `dqlite.h`.
const INFO_EXT_SIZE: u64 = 32;

// `NodeInfo` is a 64-bit integer and a pointer. Some 32-bit ABIs pad it to the alignment of the integer.
const _: () = {
    let fields = size_of::<NodeId>() + size_of::<usize>();
    assert!(size_of::<NodeInfo>() == fields.next_multiple_of(align_of::<NodeId>()));
};
const _: () = assert!(size_of::<NodeInfoExt>() as u64 == INFO_EXT_SIZE);

/// Generates an id for a new server from its address and the current time in nanoseconds. The chance that two
/// calls return the same id is 1 in 2^64. Returns 0, which is not a valid id, if `address` is NULL.
///
/// May be called from any thread, and does not need a node. Since 1.4.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_generate_node_id(address: *const c_char) -> NodeId {
    guarded(|| {
        // SAFETY: the module's contract for strings.
        let address = unsafe { bytes(address, "address") }?;
        Ok(node::generate_node_id(address))
    })
}

/// Converts the array argument of `dqlite_node_recover` to a configuration in which every server is a voter.
///
/// # Safety
/// `infos` must be NULL or have `count` elements, whose addresses must follow the module's contract for
/// strings.
pub(super) unsafe fn read_infos(infos: *const NodeInfo, count: c_int) -> Result<Configuration, CApiError> {
    let count = checked_count(infos.is_null(), count)?;
    let mut servers = Vec::new();
    for position in 0..count {
        // SAFETY: the position is below the count, so the array has this element.
        let info = unsafe { &*infos.add(position) };
        // SAFETY: the address belongs to an element of the array.
        servers.push(unsafe { server(info.id, info.address, RaftRole::Voter) }?);
    }
    checked(servers)
}

/// Converts the array argument of `dqlite_node_recover_ext` to a configuration. The `size` field of each
/// element gives its length, and any fields that this library does not know must be 0.
///
/// # Safety
/// See [`read_infos`]. Each element must be as long as its `size` says, and the next element must follow
/// directly.
pub(super) unsafe fn read_infos_ext(
    infos: *const NodeInfoExt,
    count: c_int,
) -> Result<Configuration, CApiError> {
    let count = checked_count(infos.is_null(), count)?;
    let mut servers = Vec::new();
    let mut element = infos;
    for position in 0..count {
        // SAFETY: the sizes of the previous elements lead to `element`, of which at least the field `size` is
        // readable.
        let size = unsafe { (&raw const (*element).size).read() };
        if size < INFO_EXT_SIZE || size % 8 != 0 {
            return Err(CApiError::misuse(format!("node {position}: {size} is no valid size of its entry")));
        }
        // SAFETY: the element is at least as long as the structure.
        let info = unsafe { &*element };
        for word in INFO_EXT_SIZE / 8..size / 8 {
            // SAFETY: the word is inside the element, whose size is a multiple of 8.
            let value = unsafe { element.cast::<u64>().add(word as usize).read() };
            if value != 0 {
                return Err(CApiError::misuse(format!("node {position}: unknown field with value {value}")));
            }
        }
        let role = WireRole::from_u64(info.dqlite_role).ok_or_else(|| {
            CApiError::misuse(format!("node {position}: no such role: {}", info.dqlite_role))
        })?;
        let address = std::ptr::with_exposed_provenance(info.address as usize);
        // SAFETY: the address belongs to an element of the array.
        servers.push(unsafe { server(info.id, address, role.into()) }?);
        // SAFETY: this element ends where the next one begins, or at the end of the array.
        element = unsafe { element.byte_add(size as usize) };
    }
    checked(servers)
}

fn checked_count(is_null: bool, count: c_int) -> Result<usize, CApiError> {
    match usize::try_from(count) {
        // For compatibility: C dqlite tries to allocate a negative number of entries, and so returns
        // `DQLITE_NOMEM`.
        Err(_) => Err(CApiError { code: NOMEM, text: format!("{count} is no number of nodes") }),
        Ok(0) => Err(CApiError::misuse("no nodes given")),
        Ok(_) if is_null => Err(CApiError::misuse("infos is NULL")),
        Ok(count) => Ok(count),
    }
}

/// Validates and converts one element of a server list.
///
/// # Safety
/// `address` must follow the module's contract for strings.
unsafe fn server(id: u64, address: *const c_char, role: RaftRole) -> Result<ConfiguredServer, CApiError> {
    if id == 0 {
        return Err(CApiError::misuse("0 is no node id"));
    }
    // SAFETY: guaranteed by the caller.
    let address = unsafe { text(address, "address") }?;
    Ok(ConfiguredServer { id: ServerId(id), address: address.to_owned(), role })
}

/// Turns `servers` into a configuration. Fails if an id or an address occurs twice, or if there is no voter.
fn checked(servers: Vec<ConfiguredServer>) -> Result<Configuration, CApiError> {
    for (position, server) in servers.iter().enumerate() {
        for earlier in &servers[..position] {
            if earlier.id == server.id {
                return Err(CApiError::misuse(format!("two nodes have the id {}", server.id.0)));
            }
            if earlier.address == server.address {
                return Err(CApiError::misuse(format!("two nodes have the address {}", server.address)));
            }
        }
    }
    let configuration = Configuration { servers };
    if configuration.voters().next().is_none() {
        return Err(CApiError::misuse(
            "without a voter nobody could lead: at least one node must be a voter",
        ));
    }
    Ok(configuration)
}
