//! Implements the two C API functions that configure TLS and client permissions for a `dqlite_node`.
//!
//! Without TLS, anyone who can reach a node's address can read and change its databases.
//! `dqlite_node_set_tls` makes the node encrypt all connections and require the certificate that the servers
//! of the cluster share. `dqlite_node_set_tls_access` additionally admits clients that have their own
//! certificate, with limited rights. This file only converts the arguments; `protocol/src/net/tls` describes
//! the certificate files.

use std::ffi::{c_char, c_int};
use std::path::Path;

use super::node::{NodeHandle, call};
use super::{CApiError, path, text};
use crate::node::Rights;

/// Enables TLS for all connections of the node, including those of clients. The node then refuses every peer
/// that does not present a certificate of the cluster.
///
/// `certificate` and `key` are the paths of PEM files. As in applications that use go-dqlite, all servers of
/// a cluster share one certificate and its key. If the certificate file contains several certificates, the
/// first must match the key, and the node accepts any of them from its peers. The node reloads the files when
/// they change.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if an argument is NULL or the node is running; or DQLITE_ERROR if a file
/// cannot be used or the library was built without TLS.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_tls(
    n: *mut NodeHandle,
    certificate: *const c_char,
    key: *const c_char,
) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for strings.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        Ok(handle.node()?.set_tls(certificate, key)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Converts the C string arguments `certificate` and `key` to paths.
///
/// # Safety
/// Both arguments must follow the module's contract for strings.
pub(super) unsafe fn files<'a>(
    certificate: *const c_char,
    key: *const c_char,
) -> Result<(&'a Path, &'a Path), CApiError> {
    // SAFETY: guaranteed by the caller.
    let certificate = unsafe { path(certificate, "certificate") }?;
    // SAFETY: guaranteed by the caller.
    let key = unsafe { path(key, "key") }?;
    Ok((certificate, key))
}

/// Grants access to clients whose certificate contains the DNS name `name` and is signed with the node's key.
/// `access` says what these clients may do:
///
/// - "admin": everything.
/// - "read-write": execute SQL.
/// - "read-only": execute SQL that changes nothing.
/// - "dump": only copy databases.
/// - "write-pages": execute SQL, and also write database pages directly, as applications do that run their
///   own SQLite through dqlite's SQLite extension or `dqlite mount`.
///
/// All rights except "admin" can be limited to certain databases, as in "write-pages:shop,shop-*
/// read-only:catalog".
///
/// May be called in any state after dqlite_node_set_tls, and from any thread. The call affects only new
/// connections. A line NAME=ACCESS in the file cluster.rights, next to cluster.crt, overrides this call, even
/// for open connections.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE if an argument is NULL, `access` is invalid, or the node has no
/// certificate.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_tls_access(
    n: *mut NodeHandle,
    name: *const c_char,
    access: *const c_char,
) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for strings.
        let name = unsafe { text(name, "name") }?;
        // SAFETY: the module's contract for strings.
        let access = access_named(unsafe { text(access, "access") }?)?;
        Ok(handle.node()?.set_tls_access(name, access)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Parses the `access` argument of the C API. Fails with `DQLITE_MISUSE` if it is invalid.
pub(super) fn access_named(text: &str) -> Result<Rights, CApiError> {
    let wrong =
        |cause| format!("access is not admin, read-write, read-only or dump, nor other rights: {cause}");
    text.parse().map_err(|cause: String| CApiError::misuse(wrong(cause)))
}
