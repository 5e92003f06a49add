//! Implements the `dqlite_node_*` functions of the C API, with which an application runs one server of a
//! cluster in its own process.
//!
//! Each function converts its arguments and calls a method of [`RawNode`], the Rust type that represents such
//! a server. A C function can return only an integer code, so the handle also stores the message of the last
//! error for `dqlite_node_errmsg`.
//!
//! `dqlite_node_create` returns a handle even if it fails, because the caller needs the handle to get the
//! message. Canonical's original C implementation does the same. Such a handle contains no node, so only
//! `dqlite_node_errmsg` and `dqlite_node_destroy` accept it. The caller must still destroy it.

use std::ffi::{c_char, c_int, c_uint, c_ulonglong, c_void};

use parking_lot::Mutex;

use super::connect::connect_func;
use super::node_info::{NodeId, NodeInfo, NodeInfoExt, read_infos, read_infos_ext};
use super::process::run_starting_threads;
use super::tracing::enable_if_asked;
use super::{CApiError, OK, OpaqueHandle, ReturnedString, catch, give, guarded, object, path, take, text};
use crate::node::{self, RawNode, TrailingStrategy, Warning};
use crate::trace::tell;

/// A node: one server of a dqlite cluster, running inside this process. A process may have several nodes,
/// each with its own data directory and address.
pub struct NodeHandle {
    /// The node, or the reason why it could not be created.
    node: Result<RawNode, String>,
    last_failure: Mutex<String>,
    shown_failure: ReturnedString,
    shown_address: ReturnedString,
}

impl OpaqueHandle for NodeHandle {
    const MAGIC: u64 = u64::from_be_bytes(*b"dqNODE01");
    const NAME: &'static str = "node";
}

impl NodeHandle {
    fn new(node: Result<RawNode, String>) -> NodeHandle {
        let last_failure = node.as_ref().err().cloned().unwrap_or_default();
        NodeHandle {
            node,
            last_failure: Mutex::new(last_failure),
            shown_failure: ReturnedString::default(),
            shown_address: ReturnedString::default(),
        }
    }

    /// Makes the last of `warnings` the result of `dqlite_node_errmsg`. Also writes urgent warnings to
    /// standard error, because the application may never ask for the message after a successful call.
    fn show(&self, warnings: &[Warning]) {
        for Warning { text, is_urgent } in warnings {
            if *is_urgent {
                tell(text);
            }
            *self.last_failure.lock() = text.clone();
        }
    }

    /// Returns the node. Fails with `DQLITE_MISUSE` if its creation failed, or if this process is a fork of
    /// the one that runs the node.
    pub(super) fn node(&self) -> Result<&RawNode, CApiError> {
        let node = self.node.as_ref();
        let node =
            node.map_err(|reason| CApiError::misuse(format!("this node was not created: {reason}")))?;
        node.check_process()?;
        Ok(node)
    }
}

/// Runs the body of an exported function on a node handle, and returns the result code. The message of an
/// error or a panic is stored in the handle.
///
/// # Safety
/// `handle` must follow the module's contract for handles.
pub(super) unsafe fn call(
    handle: *const NodeHandle,
    body: impl FnOnce(&NodeHandle) -> Result<(), CApiError>,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let handle = match unsafe { object(handle) } {
        Ok(handle) => handle,
        Err(failure) => return failure.code,
    };
    match catch(|| body(handle)) {
        Ok(()) => OK,
        Err(failure) => {
            *handle.last_failure.lock() = failure.text;
            failure.code
        }
    }
}

/// Like [`call`], for a function that only calls one method of the node.
///
/// # Safety
/// See [`call`].
unsafe fn set(handle: *const NodeHandle, setter: impl FnOnce(&RawNode) -> Result<(), node::Error>) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { call(handle, |handle| Ok(setter(handle.node()?)?)) }
}

/// Creates a node and stores its handle in `*n`. The function checks the data directory, removes unfinished
/// files from it unless another node is using it, and reads its metadata. It does not start threads or open
/// sockets.
///
/// - `id` identifies the server within its cluster.
/// - `address` is where clients and the other servers reach this server. The id and the address belong to the
///   data directory, and must be the same at every start.
/// - `data_dir` is an existing directory that the process can write to and that no other node uses. Its path
///   may have at most 894 bytes.
///
/// The function copies its arguments.
///
/// If the directory is empty and `id` is 1 or 3297041220608546238 (the id that a dqlite_server uses to
/// bootstrap a cluster), the first start creates a new cluster with this server as its only voter. With any
/// other id, the node waits until a client asks the leader of an existing cluster to add it.
///
/// A handle is stored even if the function fails, and must be passed to dqlite_node_destroy. After a failure,
/// dqlite_node_errmsg returns the reason, and all other functions return DQLITE_MISUSE for the handle.
///
/// Returns DQLITE_OK; DQLITE_ERROR if the directory is missing, unusable or has damaged metadata, or if
/// SQLite cannot be used; or DQLITE_MISUSE if an argument is NULL. If `n` is NULL, no handle is stored.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_create(
    id: NodeId,
    address: *const c_char,
    data_dir: *const c_char,
    n: *mut *mut NodeHandle,
) -> c_int {
    guarded(|| {
        if n.is_null() {
            return Err(CApiError::misuse("n is NULL"));
        }
        let created = catch(|| {
            // SAFETY: the module's contract for strings.
            let address = unsafe { text(address, "address") }?;
            // SAFETY: the module's contract for strings.
            let data_dir = unsafe { path(data_dir, "data_dir") }?;
            Ok(RawNode::create(id, address, data_dir)?)
        });
        let code = created.as_ref().err().map_or(OK, |failure| failure.code);
        let handle = NodeHandle::new(created.map_err(|failure| failure.text));
        // SAFETY: an output pointer, checked for NULL.
        unsafe { n.write(give(handle)) };
        Ok(code)
    })
}

/// Destroys a node and frees its resources. If the node is still running, the function first stops it as
/// dqlite_node_stop does, and ignores the result. Threads that did not end in time are left running. In a
/// forked child process, a node of the parent is left untouched.
///
/// Every handle from dqlite_node_create must be destroyed, even if dqlite_node_create failed. This function
/// may be called in any state, but not while another thread is using the handle. Afterwards the handle, and
/// all strings that were obtained from it, are invalid. Passing NULL does nothing.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_destroy(n: *mut NodeHandle) {
    guarded(|| {
        // SAFETY: the module's contract for handles. The application does not use the handle after this call.
        let handle = unsafe { take(n) };
        if let Some(Ok(node)) = handle.as_ref().map(|handle| &handle.node) {
            // This fails if the node is not running, which is the normal case.
            let _ = node.stop();
        }
        Ok(())
    })
}

/// Returns an English message that describes the most recent failed call on this node. Returns "" if no call
/// has failed, and "node is NULL" if `n` is NULL.
///
/// A successful call does not clear the message, so read it only after a failure. The one exception is
/// dqlite_node_start, which can succeed and leave a warning here. It does so if the data directory belongs to
/// another id or address, or if the start has moved damaged files aside.
///
/// May be called in any state and from any thread. If calls fail on several threads, the message of the last
/// one replaces the others. The string belongs to the node. It is valid until this function is called again
/// on the node, or until the node is destroyed.
///
/// Since 1.2.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_errmsg(n: *mut NodeHandle) -> *const c_char {
    if n.is_null() {
        return c"node is NULL".as_ptr();
    }
    guarded(|| {
        // SAFETY: the module's contract for handles.
        let handle = unsafe { object(n.cast_const()) }?;
        let text = handle.last_failure.lock().clone();
        Ok(handle.shown_failure.show(&text))
    })
}

/// Binds the node to the address on which it will listen. This call is required before dqlite_node_start, and
/// clients can connect only after dqlite_node_start. If the function is called several times, the last
/// address is used.
///
/// `address` has one of these forms:
///
/// - A numeric IP address with a port, such as "10.0.0.1:9001" or "[2001:db8::1]:9001". Host names are not
///   allowed. The default port is 8080. With port 0 the kernel chooses a port.
/// - "@name", for an abstract Unix socket that accepts connections only from this process. The name may have
///   at most 107 bytes. With "@" alone, the kernel chooses a name.
///
/// Returns DQLITE_OK; DQLITE_ERROR if `address` is malformed or cannot be bound; or DQLITE_MISUSE if
/// `address` is NULL or the node has already been started.
///
/// Since 1.0.0. IPv6 does not work in C dqlite 1.11.1.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_bind_address(n: *mut NodeHandle, address: *const c_char) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for strings.
        let address = unsafe { text(address, "address") }?;
        Ok(handle.node()?.set_bind_address(address)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Returns the address that was passed to dqlite_node_set_bind_address, or NULL if none was set. If that
/// address was "@", the result contains the name that the kernel chose. If it had port 0, the result does not
/// contain the port that the kernel chose.
///
/// May be called in any state and from any thread. The string belongs to the node. It is valid until this
/// function is called again on the node, or until the node is destroyed.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_get_bind_address(n: *mut NodeHandle) -> *const c_char {
    guarded(|| {
        // SAFETY: the module's contract for handles.
        let handle = unsafe { object(n.cast_const()) }?;
        Ok(handle.node()?.bind_address().map_or(std::ptr::null(), |bound| handle.shown_address.show(&bound)))
    })
}

/// A callback with which the application opens a connection to another server on behalf of the library.
///
/// `arg` is the pointer that was registered together with the callback. `address` is the server's address as
/// it appears in the cluster's configuration; the string is valid only during the call.
///
/// On success, the callback stores a connected stream socket in `*fd` and returns 0. The socket may be a TCP
/// or Unix socket, blocking or non-blocking. From then on the library owns the descriptor and will close it.
/// Any other return value means failure: the library does not take over `*fd`, and tries again later.
///
/// The library calls the callback on its own threads, possibly on several threads at once, even for the same
/// address. The callback may block, but dqlite_node_stop waits for calls that are in progress. The callback
/// must not stop or destroy the node that is calling it.
///
/// Wherever a callback of this type is expected, NULL selects the built-in connect function, which uses TCP
/// with a timeout of 2 seconds. For a dqlite_node it accepts only numeric IPv4 and IPv6 addresses. For a
/// dqlite_server it also looks up host names.
pub type ConnectFunction =
    Option<unsafe extern "C" fn(arg: *mut c_void, address: *const c_char, fd: *mut c_int) -> c_int>;

/// Makes the node open its connections to other servers by calling `f`, for example to go through a TLS
/// proxy. Passing NULL for `f` restores plain TCP. See dqlite_connect_func.
///
/// The library passes `arg` to `f` and does not use it otherwise, so it may be NULL. `f`, and the data to
/// which `arg` points, must stay valid until dqlite_node_stop or dqlite_node_destroy has returned.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_connect_func(
    n: *mut NodeHandle,
    f: ConnectFunction,
    arg: *mut c_void,
) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_connect_func(connect_func(f, arg))) }
}

/// Like dqlite_node_set_network_latency_ms, but takes nanoseconds. The value must be between one millisecond
/// and one hour, and is rounded down to whole milliseconds.
///
/// Deprecated. Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_network_latency(
    n: *mut NodeHandle,
    nanoseconds: c_ulonglong,
) -> c_int {
    // Rounding down would accept a value slightly above the limit.
    let milliseconds = if nanoseconds > 3_600_000_000_000 { u64::MAX } else { nanoseconds / 1_000_000 };
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_network_latency_ms(milliseconds)) }
}

/// Sets the expected one-way network latency between servers, from one millisecond to one hour. The node
/// derives two Raft timers from this value:
///
/// - The leader sends a heartbeat at intervals of 1.5 times the latency, rounded down to whole milliseconds.
///   Without this call, the interval is 500 ms.
/// - A server that does not hear from a leader starts an election after 15 to 30 times the latency. Without
///   this call, it waits 3000 to 6000 ms.
///
/// All servers of a cluster must use the same value.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the value is out of range or the node is running.
///
/// Since 1.9.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_network_latency_ms(
    n: *mut NodeHandle,
    milliseconds: c_uint,
) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_network_latency_ms(u64::from(milliseconds))) }
}

/// Enables or disables quick failover. It is disabled by default.
///
/// If the leader disappears without closing its connections, for example after a power failure, the other
/// voters normally wait for the election timeout of 3000 to 6000 ms. With quick failover they replace the
/// leader after 300 ms of silence. That time grows automatically if the servers or the network are slow.
///
/// Quick failover works only if it is enabled on all voters, and no voter has set a latency with
/// dqlite_node_set_network_latency_ms.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_quick_failover(n: *mut NodeHandle, enabled: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_quick_failover(enabled)) }
}

/// Sets the failure domain of the server: a number that identifies its rack or availability zone. The default
/// is 0. Role management, and clients that assign roles, use the number to spread the voters over different
/// domains. The value is not stored in the data directory, so set it after every dqlite_node_create.
///
/// May be called in any state and from any thread. Returns DQLITE_OK.
///
/// Since 1.5.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_failure_domain(n: *mut NodeHandle, code: c_ulonglong) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_failure_domain(code)) }
}

/// Equivalent to dqlite_node_set_snapshot_params_v2 with DQLITE_SNAPSHOT_TRAILING_STATIC.
///
/// Deprecated. Since 1.8.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_snapshot_params(
    n: *mut NodeHandle,
    snapshot_threshold: c_uint,
    snapshot_trailing: c_uint,
) -> c_int {
    let strategy = TrailingStrategy::Static;
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_snapshot_params(snapshot_threshold, snapshot_trailing, strategy)) }
}

/// Sets how often the node takes a snapshot of all databases, and how much of the log it keeps afterwards.
/// Both are counted in log entries; one transaction is one entry. If this function is never called, the node
/// does not strictly follow the defaults below, but keeps the size of snapshots and log in proportion to the
/// size of the data.
///
/// - `snapshot_threshold` is the minimum number of entries between two snapshots. The default is 1024. After
///   that many entries, the node also waits until the log written since the last snapshot is as large as that
///   snapshot, so that snapshots do not cause more disk writes than the log. It waits for at most 4 times
///   `snapshot_trailing` entries.
/// - `snapshot_trailing` is the number of entries that the node keeps although the snapshot already contains
///   them, so that a follower that has fallen behind can catch up without the snapshot. The default is 8192.
///   The value must be at least 4, and at least `snapshot_threshold`.
/// - `trailing_strategy` is DQLITE_SNAPSHOT_TRAILING_STATIC (the default) or
///   DQLITE_SNAPSHOT_TRAILING_DYNAMIC. The strategy affects only which entries the node keeps available for
///   followers. Log files are always deleted according to `snapshot_trailing`.
///
/// Returns DQLITE_OK. Returns DQLITE_MISUSE, and changes nothing, if a value is invalid or the node is
/// running.
///
/// Since 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_snapshot_params_v2(
    n: *mut NodeHandle,
    snapshot_threshold: c_uint,
    snapshot_trailing: c_uint,
    trailing_strategy: c_int,
) -> c_int {
    let body = |handle: &NodeHandle| {
        let strategy = match trailing_strategy {
            0 => TrailingStrategy::Static,
            1 => TrailingStrategy::Dynamic,
            other => return Err(CApiError::misuse(format!("no such trailing strategy: {other}"))),
        };
        Ok(handle.node()?.set_snapshot_params(snapshot_threshold, snapshot_trailing, strategy)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Validates `size` and has no other effect. In C dqlite this function sets the block size for direct I/O.
/// This library chooses the block size itself.
///
/// Returns DQLITE_OK; DQLITE_ERROR if `size` is not a power of two from 512 to 262144; or DQLITE_MISUSE if
/// the node is running.
///
/// Since 1.15.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_block_size(n: *mut NodeHandle, size: usize) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_block_size(size)) }
}

/// Sets the number of voters that role management aims for. The default is 3, and an odd number is best.
/// Values below 1 are treated as 1, because the leader is always a voter. The value has no effect without
/// dqlite_node_enable_role_management.
///
/// May be called in any state and from any thread, and takes effect within a second. Returns DQLITE_OK.
///
/// Since 1.15.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_target_voters(n: *mut NodeHandle, voters: c_int) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_target_voters(voters)) }
}

/// Sets the number of stand-bys that role management aims for. The default is 0, and negative values are
/// treated as 0. The value has no effect without dqlite_node_enable_role_management.
///
/// May be called in any state and from any thread, and takes effect within a second. Returns DQLITE_OK.
///
/// Since 1.15.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_target_standbys(n: *mut NodeHandle, standbys: c_int) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_target_standbys(standbys)) }
}

/// Enables role management: while this node is the leader, it assigns the roles of all servers automatically.
/// Role management is off by default. dqlite_node_handover turns it off, and it may be enabled again
/// afterwards.
///
/// Every second, the leader checks which servers are alive. A server that does not answer within 5 seconds
/// becomes a spare. The leader then promotes and demotes servers, one at a time, until the cluster has the
/// target numbers of voters and stand-bys. It prefers servers in other failure domains, then servers with a
/// lower weight (a number that clients can set for each server), and then stand-bys over spares. It changes
/// nothing unless a majority of the voters answers.
///
/// When the targets are met, the leader moves votes to failure domains that have too few, and then to servers
/// with a lower weight. It also transfers the leadership to a voter with a lower weight than its own.
///
/// Enable role management on all nodes of a cluster, with the same targets. Do not enable it if a client
/// assigns the roles, as the `app` package of go-dqlite does.
///
/// May be called in any state and from any thread. Returns DQLITE_OK.
///
/// Since 1.15.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_enable_role_management(n: *mut NodeHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, RawNode::enable_role_management) }
}

/// Sets the number of threads that serve clients and execute their SQL, from 1 to 512. 0 is treated as 1, and
/// larger numbers as 512. The default is the number of processors, but at most 4. The node starts additional
/// threads for long-running statements.
///
/// May be called in any state, and takes effect at dqlite_node_start. Returns DQLITE_OK.
///
/// Since 1.16.5.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_pool_thread_count(
    n: *mut NodeHandle,
    thread_count: c_uint,
) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_pool_thread_count(thread_count)) }
}

/// Sets whether dqlite_node_start may repair a damaged data directory. If `enabled` is false, the start fails
/// with DQLITE_ERROR instead. If it is true, which is the default, the start proceeds as follows:
///
/// - If the end of the log is damaged, the node renames the affected files to "corrupt-..." and continues
///   with the entries before them.
/// - If the damage is anywhere else, the node looks for a leader among the other servers for up to 30
///   seconds. If it finds one, it moves the damaged files into a subdirectory "removed-N" and catches up from
///   the leader. Otherwise the start fails with DQLITE_ERROR.
///
/// An incomplete last write, such as a power failure leaves behind, is discarded regardless of this setting.
///
/// May be called in any state, and takes effect at dqlite_node_start, dqlite_node_recover_ext and
/// dqlite_node_describe_last_entry. Returns DQLITE_OK.
///
/// Since 1.16.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_auto_recovery(n: *mut NodeHandle, enabled: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_auto_recovery(enabled)) }
}

/// Sets whether the node compresses its snapshots with LZ4. The default is true. The node can read both
/// compressed and uncompressed snapshots. C dqlite 1.18.3 and later can read only the kind that it writes
/// itself, so keep the default if you may want to downgrade to C dqlite.
///
/// May be called in any state and from any thread, and takes effect at the next snapshot. Returns DQLITE_OK.
///
/// Since 1.16.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_snapshot_compression(n: *mut NodeHandle, enabled: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_snapshot_compression(enabled)) }
}

/// Sets how long a write statement waits for other writers of the same database before it fails with
/// SQLITE_BUSY, in milliseconds. The default is 0.
///
/// Even with a timeout of 0, a write waits in these cases:
///
/// - It waits up to 15 s for another client's open transaction, as long as that client stays active. If that
///   client pauses for 5 ms, the write fails with SQLITE_BUSY.
/// - It waits up to 15 s for each statement ahead of it that is executing or whose rows are being read.
/// - It waits for a backlog of uncommitted transactions, unless none of them has been committed for 15 s.
///
/// May be called in any state and from any thread, and takes effect at the next statement. Returns DQLITE_OK.
///
/// Since 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_busy_timeout(n: *mut NodeHandle, msecs: c_uint) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_busy_timeout(msecs)) }
}

/// Sets how long a client may stay idle while it has an open transaction, in milliseconds. The default is 0,
/// which means no limit, as in C dqlite.
///
/// After that time the node rolls the transaction back, so that other clients can write. The idle client's
/// next request fails with SQLITE_ABORT_ROLLBACK (516), and the node then closes the connection, so later
/// requests of the same transaction have no effect. Regardless of this setting, the node notices within 20
/// seconds if a client's machine has disappeared.
///
/// May be called in any state and from any thread, and takes effect at each client's next request. Returns
/// DQLITE_OK.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_transaction_timeout(n: *mut NodeHandle, msecs: c_uint) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_transaction_timeout(msecs)) }
}

/// Limits the total memory that the node uses to serve clients, in bytes. The default is 0, which means no
/// limit. A request that would exceed the budget fails with SQLITE_NOMEM. The databases themselves do not
/// count toward the budget.
///
/// Half of the budget is for large requests, rows and transactions. The other half is for SQLite's
/// statements, sorting and temporary tables. SQLite may overdraw its half, so dqlite_node_start passes three
/// quarters of the budget to sqlite3_hard_heap_limit64. That limit applies to the whole process, and stays in
/// force after the node has stopped.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if `bytes` is neither 0 nor at least 32 MiB, or if the node is
/// running.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_memory_budget(n: *mut NodeHandle, bytes: u64) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_memory_budget(bytes)) }
}

/// Sets whether the node grants read leases while it is the leader. The default is true.
///
/// Read leases concern only applications that run their own SQLite and fetch database pages from the cluster,
/// through dqlite's SQLite extension or `dqlite mount`. A lease is the leader's promise that a database will
/// not change for a short time, during which the application reads its cached pages without contacting the
/// leader. In return, a write waits up to 150 ms if an application that holds a lease is suspended or
/// unreachable. Without leases, each read transaction starts with a round trip to the leader, and nothing
/// depends on the clocks of clients.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_read_leases(n: *mut NodeHandle, enabled: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_read_leases(enabled)) }
}

/// Enables or disables staging, which replicates a transaction of more than 8 MiB as several smaller log
/// entries. A staged transaction needs less memory, and does not hold up the transactions of other databases.
/// Staging takes effect only if it is enabled on all voters and stand-bys.
///
/// C dqlite cannot read a log that contains a staged transaction. Staging is therefore disabled by default,
/// unless a memory budget is set. While staging is disabled, a transaction is staged only if it is too large
/// for C dqlite to commit, and a snapshot then replaces it in the log.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_staging(n: *mut NodeHandle, enabled: bool) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_staging(enabled)) }
}

/// Sets the period of the scrub, in milliseconds. Within each period, the node rereads its log and snapshot
/// files, and replaces damaged files from the data in its memory. The default is one day, and 0 disables the
/// scrub.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_scrub_period(n: *mut NodeHandle, milliseconds: u64) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_scrub_period(std::time::Duration::from_millis(milliseconds))) }
}

/// Sets the duration, in milliseconds, from which a client's request is reported as slow. The default is
/// 1000, and 0 disables the reports.
///
/// A report says how long the request waited for other writers, for SQLite and for the commit. It appears as
/// a log line and in the table `dqlite_events`, at most once every 10 seconds. It contains the first 200
/// bytes of the SQL text, with `?` in place of each value. `show_sql` has no effect.
///
/// May be called in any state and from any thread, and takes effect at each client's next request. Returns
/// DQLITE_OK.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_slow_requests(
    n: *mut NodeHandle,
    msecs: c_uint,
    show_sql: bool,
) -> c_int {
    let _ = show_sql;
    // SAFETY: the module's contract for handles.
    unsafe { set(n, |node| node.set_slow_requests(msecs)) }
}

/// Makes the node serve HTTP on `address` while it runs. `address` is a numeric IP address with a port. The
/// node answers these paths:
///
/// - `/metrics` returns its metrics in the Prometheus format.
/// - `/healthz` says whether the node is working.
/// - `/readyz` says whether the node is up to date.
///
/// There is no authentication: anyone who can reach the address can read the names of databases and servers.
/// HTTP clients can delay each other, but cannot delay the node.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if `address` is NULL or the node is running; or DQLITE_ERROR if the
/// address is invalid or in use.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_metrics_address(
    n: *mut NodeHandle,
    address: *const c_char,
) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for strings.
        let address = unsafe { text(address, "address") }?;
        Ok(handle.node()?.set_metrics_address(address)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Enables disk mode, in which databases may be larger than memory. By default, databases are kept entirely
/// in memory.
///
/// In disk mode, only recently written pages and the pages of transactions in progress stay in memory. All
/// other pages are in the file `page-cache` in the data directory, which the kernel caches as memory allows.
/// That file is as large as the databases, and every change is written to it as well as to the log. A clean
/// stop keeps the file, so that the next start need not rebuild it. If the disk is full, writes fail with
/// SQLITE_FULL. Durability comes from the log and the snapshots in both modes.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if the node is running.
///
/// Since 1.13.0. C dqlite removed the function in 1.18.3.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_enable_disk_mode(n: *mut NodeHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, RawNode::enable_disk_mode) }
}

/// Starts the node: locks and loads the data directory, starts the node's threads, and listens for
/// connections.
///
/// The function returns as soon as clients can connect, even if the cluster has no leader yet. How long that
/// takes depends on the size of the newest snapshot and of the log. If the start fails, the node is unchanged
/// and the call may be retried. A stopped node cannot be started again; create a new node instead.
///
/// Returns:
///
/// - DQLITE_OK on success. dqlite_node_errmsg may then return a warning that the data directory belongs to
///   another id or address, or that damaged files were moved aside. Warnings about a wrong id and about
///   damage are also printed to standard error.
/// - DQLITE_ERROR if a node, possibly this one, is already using the directory. The message contains
///   "couldn't lock the raft directory".
/// - DQLITE_ERROR if files are damaged. The message starts with "raft_start(): io:" and names the file. The
///   command `dqlite check` says what to do.
/// - DQLITE_ERROR if the node cannot listen on its address.
/// - DQLITE_MISUSE if no bind address is set, or if the node has been stopped.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_start(n: *mut NodeHandle) -> c_int {
    let body = |handle: &NodeHandle| {
        enable_if_asked();
        let node = handle.node()?;
        Ok(run_starting_threads(|| node.start().map(|()| handle.show(&node.warnings())))?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Stops the node: interrupts running statements, rolls back open transactions, closes all connections,
/// finishes writing its files, ends its threads, and unlocks the data directory. A write whose client
/// received no reply may or may not have been committed.
///
/// Call dqlite_node_handover first, so that another server becomes the leader without waiting for an election
/// timeout. Any thread may call dqlite_node_stop, even while dqlite_node_handover is blocking. If several
/// threads call it at once, one of them stops the node.
///
/// If another voter has just left, and the remaining voters need this node for their quorum, the node first
/// goes on serving for up to 2 seconds. When all members are stopped together, each can then finish its last
/// transaction.
///
/// Returns:
///
/// - DQLITE_OK on success.
/// - DQLITE_ERROR if the node had already halted because of a disk failure or an internal error.
///   dqlite_node_errmsg gives the reason. The node is stopped, and acknowledged transactions are safe.
/// - DQLITE_ERROR if part of the node is still running after 10 seconds; see below.
/// - DQLITE_MISUSE if the node is not running. In a forked child process, this function and all others return
///   DQLITE_MISUSE for the parent's nodes, and change nothing.
///
/// Three things cannot be interrupted: a call of the connect function, a single instruction of SQLite's
/// virtual machine, and I/O on a disk that does not respond. If one of these takes longer than 10 seconds,
/// the function returns DQLITE_ERROR, and dqlite_node_errmsg names the cause ("the node takes no part any
/// more, but is not gone: ..."). The affected threads end by themselves later, and own all the memory that
/// they use, so the application may call dqlite_node_destroy. It may also start another node on the same
/// directory, unless the message says that the directory stays locked. After this error, the connect
/// function, its argument, and any SQL functions that the application has registered must stay valid until
/// the process exits.
///
/// Since 1.0.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_stop(n: *mut NodeHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, RawNode::stop_jointly) }
}

/// Hands the node's responsibilities to other servers, in preparation for dqlite_node_stop. If the node is
/// the leader, another voter becomes the leader. Then a stand-by or a spare takes over the node's role, and
/// the node becomes a spare. The function also turns off role management on this node.
///
/// The function blocks for at most 16 seconds. Any thread may call it, and dqlite_node_stop interrupts it.
///
/// Returns DQLITE_OK if everything was handed over. Returns DQLITE_ERROR if the node had to keep the
/// leadership or its role; dqlite_node_errmsg says which and why. For example, if all servers are voters, the
/// leadership moves but no server can take over the role. In both cases the node may be stopped afterwards.
/// Returns DQLITE_MISUSE if the node is not running.
///
/// Since 1.15.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_handover(n: *mut NodeHandle) -> c_int {
    // SAFETY: the module's contract for handles.
    unsafe { set(n, RawNode::handover) }
}

/// Like dqlite_node_recover_ext, but makes every listed server a voter.
///
/// Deprecated. Since 1.1.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_recover(
    n: *mut NodeHandle,
    infos: *mut NodeInfo,
    n_info: c_int,
) -> c_int {
    let body = |handle: &NodeHandle| {
        let node = handle.node()?;
        // SAFETY: the module's contract for arrays.
        let configuration = unsafe { read_infos(infos, n_info) }?;
        Ok(run_starting_threads(|| node.recover(&configuration))?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Forces a new cluster configuration (the list of servers) into the node's data directory. Use this function
/// when a cluster has lost so many servers that the remaining ones cannot elect a leader. The node must not
/// be running. The id and the address with which the node was created do not matter.
///
/// To recover a cluster:
///
/// 1. Stop all servers. Among the remaining data directories, choose the one with the newest last entry (see
///    dqlite_node_describe_last_entry). Transactions that exist only in other directories will be lost.
/// 2. Call this function on the chosen directory, with the new list of servers. At least one server must be a
///    voter.
/// 3. Start every other server in the list with a copy of the chosen directory. Alternatively, leave a server
///    out of the list, and add it to the cluster later. With its old directory, that server then sets its
///    log aside and gets the recovered data. Until then, old voters can form a second cluster.
///
/// The function appends the new configuration to the log, in a new term. A repeated call replaces that entry,
/// so repeat step 3 too. The same node may be started afterwards. The command `dqlite recover` does the same,
/// and also chooses the directory for you.
///
/// `infos` is an array of `n_info` elements. The `size` field of each element gives the length of that
/// element.
///
/// Returns DQLITE_OK; DQLITE_ERROR if the directory is in use or cannot be loaded ("raft_recover(): ...");
/// DQLITE_MISUSE if the list is empty or contains an invalid id, address, role or size; or DQLITE_NOMEM if
/// `n_info` is negative.
///
/// Since 1.9.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_recover_ext(
    n: *mut NodeHandle,
    infos: *mut NodeInfoExt,
    n_info: c_int,
) -> c_int {
    enable_if_asked();
    let body = |handle: &NodeHandle| {
        let node = handle.node()?;
        // SAFETY: the module's contract for arrays.
        let configuration = unsafe { read_infos_ext(infos, n_info) }?;
        Ok(run_starting_threads(|| node.recover(&configuration))?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Stores the index and the term of the last entry in the node's log in `*last_entry_index` and
/// `*last_entry_term`. Both are 0 if the log is empty. The node must not have been started. The function
/// changes no file.
///
/// Use this function to choose the data directory from which to recover a cluster. Choose the directory with
/// the highest term and, among those with the same term, the highest index. There is one exception: if C
/// dqlite's dqlite_node_recover_ext has been run on a directory, its last entry has term 1, and that
/// directory is nevertheless the newest.
///
/// If the end of the log is damaged, the result is the last entry that a start would keep. If
/// dqlite_node_set_auto_recovery has disabled repairs, such damage is an error.
///
/// Returns DQLITE_OK; DQLITE_ERROR if the log is damaged or the directory is in use; or DQLITE_MISUSE if a
/// pointer is NULL or the node has been started. After a failure nothing is stored.
///
/// Since 1.17.0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_describe_last_entry(
    n: *mut NodeHandle,
    last_entry_index: *mut u64,
    last_entry_term: *mut u64,
) -> c_int {
    let body = |handle: &NodeHandle| {
        if last_entry_index.is_null() || last_entry_term.is_null() {
            return Err(CApiError::misuse("last_entry_index and last_entry_term must not be NULL"));
        }
        let node = handle.node()?;
        let (index, term) = run_starting_threads(|| node.last_entry())?;
        // SAFETY: an output pointer, checked for NULL.
        unsafe { last_entry_index.write(index) };
        // SAFETY: an output pointer, checked for NULL.
        unsafe { last_entry_term.write(term) };
        Ok(())
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}
