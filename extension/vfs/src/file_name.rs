//! Reads the query parameters of a database URI during `xFullPathname`, where SQLite offers no API for them.
//!
//! A URI such as `file:app?servers=10.0.0.1:9001` names a database in a dqlite cluster. In shared-cache mode,
//! SQLite decides from the result of `xFullPathname` whether two connections use the same database. That
//! result must therefore include the servers, or databases of the same name in two clusters would share a
//! cache. But SQLite passes only the name `app`, and `sqlite3_uri_parameter` may not be used before `xOpen`.
//!
//! SQLite stores the parameters directly after the name, as NUL-terminated keys and values that end with an
//! empty string. This module reads them from there. Other callers of `xFullPathname` may pass a plain C
//! string, which can be followed by unmapped memory. So before the read crosses into another memory page, a
//! system call checks that the page is readable.
//!
//! The crate in `extension/preload` includes this source file too, so the file must not use any module of
//! this crate except `link_file`.

use std::ffi::{CStr, c_char};

use crate::link_file::LINK_BYTES_MAX;

/// The smallest size of a memory page on any supported system.
const MEMORY_PAGE_BYTES: usize = 4096;

/// Returns the URI parameters that follow `name` in memory, if they include `servers` and so name a database
/// in a cluster.
///
/// # Safety
///
/// `name` must be a C string.
pub unsafe fn cluster_parameters(name: *const c_char) -> Option<Vec<(String, String)>> {
    // SAFETY: promised by the caller.
    let start = name.wrapping_add(unsafe { CStr::from_ptr(name) }.count_bytes() + 1);
    let mut bytes = (0..LINK_BYTES_MAX).map_while(|offset| {
        let address = start.wrapping_add(offset);
        if address.addr() % MEMORY_PAGE_BYTES == 0 && !is_readable(address) {
            return None;
        }
        // SAFETY: the byte is in the same memory page as the previous byte, or `is_readable` has just checked
        // its page.
        Some(unsafe { address.cast::<u8>().read_volatile() })
    });
    let mut next_text = || {
        let text: Vec<u8> = bytes.by_ref().take_while(|&byte| byte != 0).collect();
        String::from_utf8_lossy(&text).into_owned()
    };
    let next_pair = || Some(next_text()).filter(|name| !name.is_empty()).map(|name| (name, next_text()));
    let parameters: Vec<_> = std::iter::from_fn(next_pair).collect();
    // Accept `server` too. It is a likely typing error, which must not silently create a local database.
    let has_servers = parameters.iter().any(|(name, _)| name == "servers" || name == "server");
    has_servers.then_some(parameters)
}

/// Whether the memory at `address` is readable. Passes the address to the kernel as a path, which fails with
/// `EFAULT` instead of crashing.
fn is_readable(address: *const c_char) -> bool {
    let mut target = 0;
    // SAFETY: the kernel validates `address`, and writes at most one byte to `target`.
    let length = unsafe { libc::readlinkat(-1, address, &raw mut target, 1) };
    length >= 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::EFAULT)
}
