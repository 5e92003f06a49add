//! Reads the parameters of a URI while SQLite resolves its name.
//!
//! SQLite keeps them after the name, as strings that an empty one ends. Its own functions may read them
//! only in `open`, but a shared cache is chosen before that. Others who resolve a name pass a plain string,
//! so no page of memory is touched until the kernel has found it readable.
//!
//! The preloaded library compiles this file too, so it uses nothing else of the crate but `link_file`.

use std::ffi::{CStr, c_char};

use crate::link_file::LINK_BYTES_MAX;

/// Smallest size of a page of memory.
const MEMORY_PAGE_BYTES: usize = 4096;

/// Returns the parameters after a name if they name servers.
///
/// # Safety
///
/// `name` is a string.
pub unsafe fn cluster_parameters(name: *const c_char) -> Option<Vec<(String, String)>> {
    // SAFETY: promised by the caller.
    let start = name.wrapping_add(unsafe { CStr::from_ptr(name) }.count_bytes() + 1);
    let mut bytes = (0..LINK_BYTES_MAX).map_while(|offset| {
        let address = start.wrapping_add(offset);
        if address.addr() % MEMORY_PAGE_BYTES == 0 && !is_readable(address) {
            return None;
        }
        // SAFETY: the byte is in the page of the one before, or in one that the kernel has just read.
        Some(unsafe { address.cast::<u8>().read_volatile() })
    });
    let mut next_text = || {
        let text: Vec<u8> = bytes.by_ref().take_while(|&byte| byte != 0).collect();
        String::from_utf8_lossy(&text).into_owned()
    };
    let next_pair = || Some(next_text()).filter(|name| !name.is_empty()).map(|name| (name, next_text()));
    let parameters: Vec<_> = std::iter::from_fn(next_pair).collect();
    // The singular is a likely slip, and must not create a local database.
    let has_servers = parameters.iter().any(|(name, _)| name == "servers" || name == "server");
    has_servers.then_some(parameters)
}

fn is_readable(address: *const c_char) -> bool {
    let mut target = 0;
    // SAFETY: the kernel checks the address, and writes at most one byte.
    let length = unsafe { libc::readlinkat(-1, address, &raw mut target, 1) };
    length >= 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::EFAULT)
}
