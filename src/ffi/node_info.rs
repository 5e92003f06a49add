//! Structures that describe servers in the C API, and their ids.

use std::ffi::{c_char, c_int, c_ulonglong};

use super::{Failure, NOMEM, bytes, guarded, text};
use crate::node;
use crate::raft::configuration::{Configuration, Server};
use crate::raft::types::{Role, ServerId};
use crate::wire::role::Role as WireRole;

/// Identifies a server in its cluster. The number is never 0, and is chosen once for each data directory.
/// dqlite_generate_node_id makes one. The ids 1 and 3297041220608546238 create a new cluster, see
/// dqlite_node_create.
pub type NodeId = c_ulonglong;

/// A server of a cluster, for dqlite_node_recover. The library reads the structure and its string only during
/// the call.
///
/// Since 1.1.0.
#[repr(C)]
pub struct NodeInfo {
    /// The id of the server. It must not be 0, and must not occur twice in a list.
    pub id: NodeId,
    /// The address at which other servers reach it, such as "10.0.0.1:9001". It must not be NULL, and must
    /// not occur twice in a list.
    pub address: *const c_char,
}

/// A server of a cluster and its role, for dqlite_node_recover_ext. The library reads the structure and its
/// string only during the call. An element may be longer than this structure if `size` says so and the
/// additional bytes are zero.
///
/// Since 1.9.0.
#[repr(C)]
pub struct NodeInfoExt {
    /// The size of this element in bytes: sizeof(dqlite_node_info_ext). It is at least 32 and a multiple of
    /// 8.
    pub size: u64,
    /// The id of the server. It must not be 0, and must not occur twice in a list.
    pub id: u64,
    /// The address at which other servers reach it: a pointer to a string, converted with
    /// (uint64_t)(uintptr_t).
    pub address: u64,
    /// The role: 0 voter, 1 stand-by (stores the log and does not vote), 2 spare (does neither).
    pub dqlite_role: u64,
}

/// `DQLITE_NODE_INFO_EXT_SZ_ORIG` of the header.
const INFO_EXT_SIZE: u64 = 32;

// A number of 64 bits and a pointer, which some 32-bit processors align like the number.
const _: () = {
    let fields = size_of::<NodeId>() + size_of::<usize>();
    assert!(size_of::<NodeInfo>() == fields.next_multiple_of(align_of::<NodeId>()));
};
const _: () = assert!(size_of::<NodeInfoExt>() as u64 == INFO_EXT_SIZE);

/// Makes an id for a new server from its address and the current time in nanoseconds. The chance that two
/// calls return the same id is 1 in 2^64. Returns 0, which is not a valid id, if `address` is NULL.
///
/// Allowed from every thread and without a node. Since 1.4.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_generate_node_id(address: *const c_char) -> NodeId {
    guarded(|| {
        // SAFETY: the module's contract for texts.
        let address = unsafe { bytes(address, "address") }?;
        Ok(node::generate_node_id(address))
    })
}

/// Converts the servers of `dqlite_node_recover`, which are all voters.
///
/// # Safety
/// `infos` must be NULL or have `count` elements, whose addresses must follow the module's contract for
/// texts.
pub(super) unsafe fn read_infos(infos: *const NodeInfo, count: c_int) -> Result<Configuration, Failure> {
    let count = checked_count(infos.is_null(), count)?;
    let mut servers = Vec::new();
    for position in 0..count {
        // SAFETY: the position is below the count, so the array has this element.
        let info = unsafe { &*infos.add(position) };
        // SAFETY: the address belongs to an element of the array.
        servers.push(unsafe { server(info.id, info.address, Role::Voter) }?);
    }
    checked(servers)
}

/// Converts the servers of `dqlite_node_recover_ext`. The field `size` of each element contains its length.
/// Fields that this library does not know must be 0.
///
/// # Safety
/// See [`read_infos`]. Each element must be as long as its `size`, and be followed by the next one directly.
pub(super) unsafe fn read_infos_ext(
    infos: *const NodeInfoExt,
    count: c_int,
) -> Result<Configuration, Failure> {
    let count = checked_count(infos.is_null(), count)?;
    let mut servers = Vec::new();
    let mut element = infos;
    for position in 0..count {
        // SAFETY: the sizes of the previous elements lead to `element`, in which at least the field `size` is
        // readable.
        let size = unsafe { (&raw const (*element).size).read() };
        if size < INFO_EXT_SIZE || size % 8 != 0 {
            return Err(Failure::misuse(format!("server {position}: {size} is no valid size of its entry")));
        }
        // SAFETY: the element is at least as long as the structure.
        let info = unsafe { &*element };
        for word in INFO_EXT_SIZE / 8..size / 8 {
            // SAFETY: the word is inside the element, whose size is a multiple of 8.
            let value = unsafe { element.cast::<u64>().add(word as usize).read() };
            if value != 0 {
                return Err(Failure::misuse(format!("server {position}: unknown field with value {value}")));
            }
        }
        let role = WireRole::from_u64(info.dqlite_role).ok_or_else(|| {
            Failure::misuse(format!("server {position}: no such role: {}", info.dqlite_role))
        })?;
        let address = std::ptr::with_exposed_provenance(info.address as usize);
        // SAFETY: the address belongs to an element of the array.
        servers.push(unsafe { server(info.id, address, role.into()) }?);
        // SAFETY: this element ends where the next one begins, or at the end of the array.
        element = unsafe { element.byte_add(size as usize) };
    }
    checked(servers)
}

fn checked_count(is_null: bool, count: c_int) -> Result<usize, Failure> {
    match usize::try_from(count) {
        // The C library tries to allocate a negative number of entries, which returns this code.
        Err(_) => Err(Failure { code: NOMEM, text: format!("{count} is no number of servers") }),
        Ok(0) => Err(Failure::misuse("no servers given")),
        Ok(_) if is_null => Err(Failure::misuse("infos is NULL")),
        Ok(count) => Ok(count),
    }
}

/// # Safety
/// `address` must follow the module's contract for texts.
unsafe fn server(id: u64, address: *const c_char, role: Role) -> Result<Server, Failure> {
    if id == 0 {
        return Err(Failure::misuse("0 is no server id"));
    }
    // SAFETY: guaranteed by the caller.
    let address = unsafe { text(address, "address") }?;
    Ok(Server { id: ServerId(id), address: address.to_owned(), role })
}

fn checked(servers: Vec<Server>) -> Result<Configuration, Failure> {
    for (position, server) in servers.iter().enumerate() {
        for earlier in &servers[..position] {
            if earlier.id == server.id {
                return Err(Failure::misuse(format!("two servers have the id {}", server.id.0)));
            }
            if earlier.address == server.address {
                return Err(Failure::misuse(format!("two servers have the address {}", server.address)));
            }
        }
    }
    let configuration = Configuration { servers };
    if configuration.voters().next().is_none() {
        return Err(Failure::misuse(
            "without a voter nobody could lead: at least one server must be a voter",
        ));
    }
    Ok(configuration)
}
