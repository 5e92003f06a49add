//! Encrypted connections of a `dqlite_node`. The files are described in `net::tls`.

use std::ffi::{c_char, c_int};
use std::path::Path;

use super::node::{NodeHandle, call};
use super::{Failure, path, text};
use crate::node::Rights;

/// Encrypts all connections of the node with TLS, those of clients too, and refuses everybody without a
/// certificate of the cluster.
///
/// `certificate` and `key` are PEM files, as programs with go-dqlite have them: all servers of a cluster
/// share one certificate with its key. If the first file has several certificates, the first one belongs to
/// the key, and all are accepted from others. The node reads the files again when they have changed.
///
/// Returns DQLITE_OK, DQLITE_MISUSE for NULL or while the node runs, or DQLITE_ERROR if a file cannot be used
/// or the library was built without TLS.
///
/// Not in C.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_tls(
    n: *mut NodeHandle,
    certificate: *const c_char,
    key: *const c_char,
) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for texts.
        let (certificate, key) = unsafe { files(certificate, key) }?;
        Ok(handle.node()?.set_tls(certificate, key)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Returns the paths of a certificate and its key.
///
/// # Safety
/// Both must follow the module's contract for texts.
pub(super) unsafe fn files<'a>(
    certificate: *const c_char,
    key: *const c_char,
) -> Result<(&'a Path, &'a Path), Failure> {
    // SAFETY: guaranteed by the caller.
    let certificate = unsafe { path(certificate, "certificate") }?;
    // SAFETY: guaranteed by the caller.
    let key = unsafe { path(key, "key") }?;
    Ok((certificate, key))
}

/// Accepts clients whose certificate contains the DNS name `name` and is signed with the key of the node.
/// `access` says what they may do: "admin" everything, "read-write" SQL, "read-only" SQL that changes
/// nothing, "dump" only copy databases, "write-pages" SQL and the writes of SQLite programs. All but "admin"
/// can be limited to databases, as in "write-pages:shop,shop-* read-only:catalog".
///
/// Allowed in every state after dqlite_node_set_tls, and from every thread; applies to new connections. A
/// line NAME=ACCESS in the file cluster.rights, beside cluster.crt, takes its place, also for open
/// connections. Returns DQLITE_OK, or DQLITE_MISUSE for NULL, another `access`, or a node without a
/// certificate.
///
/// Not in C.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_node_set_tls_access(
    n: *mut NodeHandle,
    name: *const c_char,
    access: *const c_char,
) -> c_int {
    let body = |handle: &NodeHandle| {
        // SAFETY: the module's contract for texts.
        let name = unsafe { text(name, "name") }?;
        // SAFETY: the module's contract for texts.
        let access = access_named(unsafe { text(access, "access") }?)?;
        Ok(handle.node()?.set_tls_access(name, access)?)
    };
    // SAFETY: the module's contract for handles.
    unsafe { call(n, body) }
}

/// Returns the rights that this text states.
pub(super) fn access_named(text: &str) -> Result<Rights, Failure> {
    let wrong =
        |cause| format!("access is not admin, read-write, read-only or dump, nor other rights: {cause}");
    text.parse().map_err(|cause: String| Failure::misuse(wrong(cause)))
}
