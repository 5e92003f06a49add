//! `dqlite_server`: C API of [`Server`]. The text of an error stays in the handle. It is also written to the
//! log, because programs for the C library cannot ask for it.

use std::ffi::{c_char, c_int, c_uint, c_void};

use parking_lot::Mutex;

use super::connect::connect_func;
use super::node::ConnectFunction;
use super::node_info::NodeId;
use super::process::run_starting_threads;
use super::tls::{access_named, files};
use super::tracing::enable_if_asked;
use super::{Failure, Handle, OK, ShownText, catch, give, guarded, object, take, text};
use crate::member::server::{self, Server};

/// A server: a node that creates or joins its cluster by itself. It remembers the other servers in files of
/// its own. Unlike a node it may be started again after a stop.
///
/// Functions of type int return DQLITE_OK, DQLITE_ERROR, or DQLITE_MISUSE if the handle or a required pointer
/// is NULL. dqlite_server_errmsg returns the reason of an error. All functions may be called from every
/// thread.
///
/// Since 1.15.1.
pub struct ServerHandle {
    server: Server,
    last_failure: Mutex<String>,
    shown_failure: ShownText,
}

impl Handle for ServerHandle {
    const MAGIC: u64 = u64::from_be_bytes(*b"dqSERV01");
    const NAME: &'static str = "server";
}

impl From<server::Error> for Failure {
    fn from(error: server::Error) -> Failure {
        Failure::error(error.to_string())
    }
}

/// Calls the body of an exported function with the object, and stores and logs an error.
///
/// # Safety
/// `handle` must follow the module's contract for handles.
unsafe fn call(handle: *const ServerHandle, body: impl FnOnce(&Server) -> Result<(), Failure>) -> c_int {
    // SAFETY: guaranteed by the caller.
    let handle = match unsafe { object(handle) } {
        Ok(handle) => handle,
        Err(failure) => return failure.code,
    };
    let checked = || {
        handle.server.check_process().map_err(|error| Failure::misuse(error.to_string()))?;
        body(&handle.server)
    };
    match catch(checked) {
        Ok(()) => OK,
        Err(Failure { code, text }) => {
            tracing::error!(path = %handle.server.path().display(), "dqlite_server: {text}");
            *handle.last_failure.lock() = text;
            code
        }
    }
}

/// Does the same as [`call`] for a setter that cannot fail.
///
/// # Safety
/// `handle` must follow the module's contract for handles.
unsafe fn set(handle: *const ServerHandle, setter: impl FnOnce(&Server)) -> c_int {
    let body = |server: &Server| {
        setter(server);
        Ok(())
    };
    // SAFETY: guaranteed by the caller.
    unsafe { call(handle, body) }
}

/// Creates a server that keeps its files in the existing directory `path`. The function reads and writes no
/// file yet. It copies `path` and stores a handle in `*server`, which the caller must pass to
/// dqlite_server_destroy.
///
/// Returns DQLITE_OK. Returns DQLITE_MISUSE and stores no handle if an argument is NULL.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_create(path: *const c_char, server: *mut *mut ServerHandle) -> c_int {
    guarded(|| {
        if server.is_null() {
            return Err(Failure::misuse("server is NULL"));
        }
        // SAFETY: the module's contract for texts.
        let path = unsafe { super::path(path, "path") }?;
        let handle = ServerHandle {
            server: Server::new(path),
            last_failure: Mutex::default(),
            shown_failure: ShownText::default(),
        };
        // SAFETY: an output pointer, checked for NULL.
        unsafe { server.write(give(handle)) };
        Ok(OK)
    })
}

/// Destroys a server. If it still runs, the function stops it first. It may be called in every state, but not
/// while another thread uses the handle. NULL is allowed.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_destroy(server: *mut ServerHandle) {
    guarded(|| {
        // SAFETY: the module's contract for handles. After this call, the handle is not used.
        drop(unsafe { take(server) });
        Ok(())
    })
}

/// Returns the reason of the last call on this server that failed, in English. The result is "" if no call
/// has failed, and "server is NULL" if `server` is NULL. A call that succeeds does not clear the text.
///
/// The string belongs to the server. It is valid until the next call of this function on the server, or until
/// the server is destroyed.
///
/// Not in C.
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

/// Sets the address at which the other servers reach this one, in the form of dqlite_node_set_bind_address
/// or as "NAME:PORT". It is required before the first start. Later starts keep the stored address, unless the
/// server has moved: this machine does not have that address, or the new one is also the bind address, or the
/// list of dqlite_server_set_cluster has only the new one.
/// The name of a host is looked up for each connection. Servers of the C library accept numbers only.
///
/// This setting and the others may be changed at any time. They take effect at the next start, which also
/// checks their values.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_address(
    server: *mut ServerHandle,
    address: *const c_char,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for texts.
        server.set_address(unsafe { text(address, "address") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Makes the first start create a new cluster with this server as its only voter. The default is false. Later
/// starts return to the existing cluster and ignore the setting. It cannot be combined with
/// dqlite_server_set_auto_join.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_auto_bootstrap(server: *mut ServerHandle, on: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(server, |server| server.set_auto_bootstrap(on)) }
}

/// Makes the first start join an existing cluster. `addrs` has the addresses of `n` servers of that cluster.
/// At least one of them should be a voter, because the others do not know the leader. The server joins as a
/// spare; dqlite_server_enable_role_management or a client can make it a voter.
///
/// Further calls add addresses to the list. Later starts also use the list to find the cluster. The function
/// copies the array and its strings. `addrs` may be NULL if `n` is 0.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_auto_join(
    server: *mut ServerHandle,
    addrs: *const *const c_char,
    n: c_uint,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for arrays and texts.
        server.add_auto_join(unsafe { addresses(addrs, n) }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Names all `n` servers of the cluster. Each of them gets the same list at every start, and they may start
/// in any order. The own address may be left out. This replaces dqlite_server_set_auto_bootstrap and
/// dqlite_server_set_auto_join, and cannot be combined with them.
///
/// The first start asks all listed servers. If they have a cluster, the server joins it: it takes the id and
/// the role of the server that had its address before, or is added as a spare. If every one answers that it
/// has none, they found it together, with up to 3 voters, or 5 or 7 if that many are listed; the others stand
/// by. So a server that has lost its directory never founds a second cluster.
///
/// dqlite_server_start waits for the others for at most 30 seconds, and may be retried. A program that
/// starts several servers of a new cluster needs a thread for each.
///
/// A further call replaces the list. The function copies the array and its strings. `addrs` may be NULL if
/// `n` is 0, which turns the setting off.
///
/// Not in C.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_cluster(
    server: *mut ServerHandle,
    addrs: *const *const c_char,
    n: c_uint,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for arrays and texts.
        server.set_cluster(unsafe { addresses(addrs, n) }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Copies an array of addresses.
///
/// # Safety
/// `addrs` must be NULL or have `n` elements, which follow the module's contract for texts.
unsafe fn addresses(addrs: *const *const c_char, n: c_uint) -> Result<Vec<String>, Failure> {
    if addrs.is_null() && n > 0 {
        return Err(Failure::misuse("addrs is NULL"));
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

/// Sets the address on which the server listens, in the form of dqlite_server_set_address. It is needed
/// only if this is not the address of dqlite_server_set_address.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_bind_address(
    server: *mut ServerHandle,
    addr: *const c_char,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for texts.
        server.set_bind_address(unsafe { text(addr, "addr") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Makes the server connect to all servers, itself included, through `f`. NULL restores plain TCP. `f` and
/// the data behind `arg` must stay valid until the server is stopped. See dqlite_connect_func.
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

/// Makes the server assign the roles of all servers while it is the leader, as
/// dqlite_node_enable_role_management does. Three servers then become voters. Without this function every
/// server that joins stays a spare unless a client assigns roles, and the cluster stops when the first server
/// is lost.
///
/// Call it on all servers of a cluster. It takes effect at the next start.
///
/// Not in C.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_enable_role_management(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(server, Server::enable_role_management) }
}

/// Encrypts all connections of the server, as dqlite_node_set_tls does. The next start reads the files.
///
/// Not in C.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_tls(
    server: *mut ServerHandle,
    certificate: *const c_char,
    key: *const c_char,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for texts.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        server.set_tls(certificate, key);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Accepts clients with a certificate of their own, as dqlite_node_set_tls_access does. It takes effect at
/// the next start, and needs dqlite_server_set_tls. Returns DQLITE_MISUSE for an unknown `access`.
///
/// Not in C.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_tls_access(
    server: *mut ServerHandle,
    name: *const c_char,
    access: *const c_char,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for texts.
        let name = unsafe { text(name, "name") }?;
        // SAFETY: the module's contract for texts.
        server.set_tls_access(name, access_named(unsafe { text(access, "access") }?)?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Makes the server answer HTTP requests for metrics and health, as dqlite_node_set_metrics_address does.
/// `address` may have the name of a host. The next start binds it.
///
/// Not in C.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_set_metrics_address(
    server: *mut ServerHandle,
    address: *const c_char,
) -> c_int {
    let body = |server: &Server| {
        // SAFETY: the module's contract for texts.
        server.set_metrics_address(unsafe { text(address, "address") }?);
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(server, body) }
}

/// Starts the server. It creates a cluster, joins one, or returns to the cluster that it belongs to.
///
/// After loading its data the server tries for at most 10 seconds to reach the leader; a connect function
/// that does not return can make this longer. While it runs, the server updates the list of servers in `path`
/// every 30 seconds. After a stop it may be started again.
///
/// Returns DQLITE_OK. Returns DQLITE_ERROR in these cases:
///
/// - The leader was not reached. Nothing runs then; the start may be retried, and the server keeps its id.
/// - The server runs already.
/// - The settings ask it to create a cluster and also to join one.
/// - Its files are damaged.
/// - This is the first start, and the directory has the data of a
///   dqlite_node that has another id.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_start(server: *mut ServerHandle) -> c_int {
    enable_if_asked();
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(run_starting_threads(|| server.start())?)) }
}

/// Returns the id of the server. It is 0 before the first start, and if `server` is NULL.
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

/// Gives up the duties of the server before a stop, like dqlite_node_handover. It blocks for at most 16
/// seconds.
///
/// Returns DQLITE_OK. Returns DQLITE_ERROR if the server does not run, or if it kept a duty.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_handover(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(server.handover()?)) }
}

/// Stops the server within 20 seconds, like dqlite_node_stop. If several threads call it at once, one of them
/// stops the server.
///
/// Returns DQLITE_OK. Returns DQLITE_ERROR if the server does not run, if it had stopped working before
/// because of a failed disk, or if something is still running that cannot be interrupted; dqlite_node_stop
/// describes that case. In a forked child process, this function and all others return DQLITE_MISUSE for the
/// servers of the parent, and change nothing.
///
/// Since 1.15.1.
/// cbindgen:prefix=DQLITE_API DQLITE_EXPERIMENTAL
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_server_stop(server: *mut ServerHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { call(server, |server| Ok(server.stop()?)) }
}
