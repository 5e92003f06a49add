//! Implements the `dqlite_server_*` functions of the C API, which run a node that bootstraps or joins its
//! cluster by itself.
//!
//! With the lower-level `dqlite_node_*` functions, the application has to choose the server's id and have a
//! client add the server to the cluster. A `dqlite_server` does both automatically. Each function here
//! converts its arguments and calls a method of [`ManagedServer`].
//!
//! The message of an error is stored in the handle, for `dqlite_server_errmsg`. The message is also logged,
//! because Canonical's original C implementation lacks that function, so applications that were written for
//! it would never see the message.

use std::ffi::{c_char, c_int, c_uint, c_void};

use parking_lot::Mutex;

use super::connect::connect_func;
use super::node::ConnectFunction;
use super::node_info::NodeId;
use super::process::run_starting_threads;
use super::tls::{access_named, files};
use super::tracing::enable_if_asked;
use super::{CApiError, OK, OpaqueHandle, ReturnedString, catch, give, guarded, object, take, text};
use crate::member::server::{self, ManagedServer};

/// A server: a node that bootstraps or joins its cluster by itself, and remembers its own id and the other
/// servers in files in its directory. Unlike a dqlite_node, a server may be started again after a stop.
///
/// The dqlite_server functions that return int return DQLITE_OK on success, DQLITE_ERROR on failure, and
/// DQLITE_MISUSE if the handle or a required pointer is NULL. dqlite_server_errmsg returns the reason for an
/// error. All functions may be called from any thread.
///
/// Since 1.15.1.
pub struct ServerHandle {
    server: ManagedServer,
    last_failure: Mutex<String>,
    shown_failure: ReturnedString,
}

impl OpaqueHandle for ServerHandle {
    const MAGIC: u64 = u64::from_be_bytes(*b"dqSERV01");
    const NAME: &'static str = "server";
}

impl From<server::ManagedServerError> for CApiError {
    fn from(error: server::ManagedServerError) -> CApiError {
        CApiError::error(error.to_string())
    }
}

/// Runs the body of an exported function on a server handle, and returns the result code. The message of an
/// error or a panic is logged and stored in the handle.
///
/// # Safety
/// `handle` must follow the module's contract for handles.
unsafe fn call(
    handle: *const ServerHandle,
    body: impl FnOnce(&ManagedServer) -> Result<(), CApiError>,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let handle = match unsafe { object(handle) } {
        Ok(handle) => handle,
        Err(failure) => return failure.code,
    };
    let checked = || {
        handle.server.check_process().map_err(|error| CApiError::misuse(error.to_string()))?;
        body(&handle.server)
    };
    match catch(checked) {
        Ok(()) => OK,
        Err(CApiError { code, text }) => {
            tracing::error!(path = %handle.server.path().display(), "dqlite_server: {text}");
            *handle.last_failure.lock() = text;
            code
        }
    }
}

/// Like [`call`], for a setter that cannot fail.
///
/// # Safety
/// `handle` must follow the module's contract for handles.
unsafe fn set(handle: *const ServerHandle, setter: impl FnOnce(&ManagedServer)) -> c_int {
    let body = |server: &ManagedServer| {
        setter(server);
        Ok(())
    };
    // SAFETY: guaranteed by the caller.
    unsafe { call(handle, body) }
}

/// Creates a server that will keep its files in the existing directory `path`, and stores its handle in
/// `*server`. The function copies `path`, and does not read or write any file yet. The caller must pass the
/// handle to dqlite_server_destroy.
///
/// Returns DQLITE_OK. If an argument is NULL, returns DQLITE_MISUSE and stores no handle.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_create(path: *const c_char, server: *mut *mut ServerHandle) -> c_int {
    guarded(|| {
        if server.is_null() {
            return Err(CApiError::misuse("server is NULL"));
        }
        // SAFETY: the module's contract for strings.
        let path = unsafe { super::path(path, "path") }?;
        let handle = ServerHandle {
            server: ManagedServer::new(path),
            last_failure: Mutex::default(),
            shown_failure: ReturnedString::default(),
        };
        // SAFETY: an output pointer, checked for NULL.
        unsafe { server.write(give(handle)) };
        Ok(OK)
    })
}

/// Destroys a server, after stopping it if it is still running. May be called in any state, but not while
/// another thread is using the handle. Passing NULL does nothing.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_destroy(server: *mut ServerHandle) {
    guarded(|| {
        // SAFETY: the module's contract for handles. The application does not use the handle after this call.
        drop(unsafe { take(server) });
        Ok(())
    })
}

/// Returns an English message that describes the most recent failed call on this server. Returns "" if no
/// call has failed, and "server is NULL" if `server` is NULL. A successful call does not clear the message.
///
/// The string belongs to the server. It is valid until this function is called again on the server, or until
/// the server is destroyed.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_errmsg(server: *mut ServerHandle) -> *const c_char {
    if server.is_null() {
        return c"server is NULL".as_ptr();
    }
    guarded(|| {
        // SAFETY: the module's contract for handles.
        let handle = unsafe { object(server.cast_const()) }?;
        let text = handle.last_failure.lock().clone();
        Ok(handle.shown_failure.show(&text))
    })
}

/// Sets the address at which the other servers reach this server. This call is required before the first
/// start.
///
/// `address` has one of the forms that dqlite_node_set_bind_address accepts, or is "HOSTNAME:PORT". A host
/// name is looked up for each connection. Servers that run C dqlite accept only numeric addresses.
///
/// The first start stores the address in the server's directory. If a later start is given a different
/// address, the server keeps the stored one, unless one of these signs shows that its address has really
/// changed:
///
/// - The new address is also the address of dqlite_server_set_bind_address.
/// - The list of dqlite_server_set_cluster contains the new address, but not the stored one.
/// - The stored address does not belong to this machine, and no connect function is set.
///
/// This setting, like all other settings of a server, may be changed at any time. Settings take effect at the
/// next start, which also validates them.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_address(
    server: *mut ServerHandle,
    address: *const c_char,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for strings.
        server.set_address(unsafe { text(address, "address") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// If `on` is true, the first start bootstraps a new cluster with this server as its only voter. The default
/// is false. Later starts ignore the setting and rejoin the existing cluster. The setting cannot be combined
/// with dqlite_server_set_auto_join. With dqlite_server_set_cluster, the new cluster has all listed servers.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_auto_bootstrap(server: *mut ServerHandle, on: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(server, |server| server.set_auto_bootstrap(on)) }
}

/// Makes the first start join an existing cluster. `addrs` is an array with the addresses of `n` servers of
/// that cluster. At least one of them should be a voter, because other servers may not know the leader. The
/// server joins as a spare; dqlite_server_enable_role_management or a client can promote it to voter.
///
/// Each call adds its addresses to those of earlier calls. Later starts also use the addresses to find the
/// cluster. The function copies the array and its strings. `addrs` may be NULL if `n` is 0.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_auto_join(
    server: *mut ServerHandle,
    addrs: *const *const c_char,
    n: c_uint,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for arrays and strings.
        server.add_auto_join(unsafe { addresses(addrs, n) }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Sets the addresses of all `n` servers of the cluster. Pass the same list to every server at every start;
/// the servers may then start in any order. A server's own address may be left out of its list. This function
/// implies dqlite_server_enable_role_management, with up to 3 stand-bys. It cannot be combined with
/// dqlite_server_set_auto_join.
///
/// At its first start, the server contacts all listed servers:
///
/// - If they already have a cluster, the server joins it. If the cluster had a server at this address before,
///   the new server takes over that server's id and role. Otherwise it is added.
/// - If every listed server replies that it has no cluster, they wait until the command `dqlite init` creates
///   one. Up to 3 of them become voters, or 5 if at least 5 are listed, or 7 if at least 7 are listed. The
///   rest become stand-bys. The command is not needed if all addresses are loopback addresses, or if all
///   servers have dqlite_server_set_auto_bootstrap.
///
/// So servers that have lost their directories do not bootstrap a second cluster.
///
/// dqlite_server_start waits at most 30 seconds for a cluster, and may be retried. If one application starts
/// several servers of a new cluster, it must therefore start each of them on a separate thread.
///
/// Each call replaces the list of earlier calls. The function copies the array and its strings. If `n` is 0,
/// `addrs` may be NULL and the setting is turned off.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_cluster(
    server: *mut ServerHandle,
    addrs: *const *const c_char,
    n: c_uint,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for arrays and strings.
        server.set_cluster(unsafe { addresses(addrs, n) }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Copies an array of `n` C strings.
///
/// # Safety
/// `addrs` must be NULL or have `n` elements, which must follow the module's contract for strings.
unsafe fn addresses(addrs: *const *const c_char, n: c_uint) -> Result<Vec<String>, CApiError> {
    if addrs.is_null() && n > 0 {
        return Err(CApiError::misuse("addrs is NULL"));
    }
    let mut addresses = Vec::new();
    for position in 0..n as usize {
        // SAFETY: the position is below the count, so the array has this element.
        let address = unsafe { addrs.add(position).read() };
        // SAFETY: guaranteed by the caller.
        addresses.push(unsafe { text(address, "address") }?.to_owned());
    }
    Ok(addresses)
}

/// Sets the address on which the server listens, in one of the forms that dqlite_server_set_address accepts.
/// This call is needed only if the address differs from that of dqlite_server_set_address.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_bind_address(
    server: *mut ServerHandle,
    addr: *const c_char,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for strings.
        server.set_bind_address(unsafe { text(addr, "addr") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Makes the server open all its connections by calling `f`, including connections to itself. Passing NULL
/// for `f` restores plain TCP. `f`, and the data to which `arg` points, must stay valid until the server is
/// stopped. See dqlite_connect_func.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_connect_func(
    server: *mut ServerHandle,
    f: ConnectFunction,
    arg: *mut c_void,
) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(server, |server| server.set_connect_func(connect_func(f, arg))) }
}

/// Enables role management, as dqlite_node_enable_role_management does: while this server is the leader, it
/// assigns the roles of all servers, so that three of them become voters. Without role management, a server
/// that joins stays a spare until a client gives it another role. The cluster would then stop working when
/// its first server is lost.
///
/// Call this function on all servers of a cluster, unless they have dqlite_server_set_cluster, which implies
/// it. It takes effect at the next start.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_enable_role_management(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(server, ManagedServer::enable_role_management) }
}

/// Enables TLS for all connections of the server, as dqlite_node_set_tls does. The files are read at the next
/// start.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_tls(
    server: *mut ServerHandle,
    certificate: *const c_char,
    key: *const c_char,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for strings.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        server.set_tls(certificate, key);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Grants access to clients that have their own certificate, as dqlite_node_set_tls_access does. Takes effect
/// at the next start, and requires dqlite_server_set_tls. Returns DQLITE_MISUSE if `access` is invalid.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_tls_access(
    server: *mut ServerHandle,
    name: *const c_char,
    access: *const c_char,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for strings.
        let name = unsafe { text(name, "name") }?;
        // SAFETY: the module's contract for strings.
        server.set_tls_access(name, access_named(unsafe { text(access, "access") }?)?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Makes the server serve metrics and health checks over HTTP, as dqlite_node_set_metrics_address does. Here
/// `address` may also contain a host name. The address is bound at the next start.
///
/// Not in C dqlite.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_metrics_address(
    server: *mut ServerHandle,
    address: *const c_char,
) -> c_int {
    let body = |server: &ManagedServer| {
        // SAFETY: the module's contract for strings.
        server.set_metrics_address(unsafe { text(address, "address") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Starts the server. The server bootstraps a new cluster, joins an existing one, or rejoins the cluster to
/// which it already belongs.
///
/// After loading its data, the server tries to reach the leader for at most 10 seconds, or 20 seconds if its
/// address has changed. A connect function that does not return can make this take longer. While the server
/// runs, it updates the list of servers in its directory every 30 seconds. A stopped server may be started
/// again.
///
/// Returns DQLITE_OK on success. Returns DQLITE_ERROR in these cases:
///
/// - The leader could not be reached. The server is not running then, but keeps its id, and the start may be
///   retried.
/// - The server is already running.
/// - The settings ask the server both to bootstrap a cluster and to join one.
/// - The server's files are damaged.
/// - This is the first start, and the directory contains the data of a dqlite_node with a different id.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_start(server: *mut ServerHandle) -> c_int {
    enable_if_asked();
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(run_starting_threads(|| server.start())?)) }
}

/// Returns the id of the server. Returns 0 before the first start, and if `server` is NULL.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_get_id(server: *mut ServerHandle) -> NodeId {
    guarded(|| {
        // SAFETY: the module's contract for handles.
        let handle = unsafe { object(server.cast_const()) }?;
        Ok(handle.server.id())
    })
}

/// Hands the server's leadership and role to other servers before a stop, as dqlite_node_handover does.
/// Blocks for at most 16 seconds.
///
/// Returns DQLITE_OK, or DQLITE_ERROR if the server is not running or had to keep the leadership or its role.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_handover(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(server.handover()?)) }
}

/// Stops the server, as dqlite_node_stop does. Blocks for at most 20 seconds. If several threads call this
/// function at once, one of them stops the server.
///
/// Returns DQLITE_OK on success. Returns DQLITE_ERROR if the server is not running, if it had already halted
/// because of a disk failure, or if something that cannot be interrupted is still running (see
/// dqlite_node_stop). In a forked child process, this function and all others return DQLITE_MISUSE for the
/// parent's servers, and change nothing.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_stop(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(server.stop()?)) }
}
