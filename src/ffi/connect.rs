//! Wraps an application's C connect callback in the Rust closure that a node uses to connect to other
//! servers.
//!
//! An application can replace the library's plain TCP connections with its own, for example to go through a
//! TLS proxy (`dqlite_node_set_connect_func`). It supplies a function pointer and a `void *` argument, and
//! the function returns a connected socket. Rust cannot know whether such a pair may be used from several
//! threads, or who owns the returned descriptor. This module relies on the promises in `dqlite.h` for both:
//! the callback is thread-safe, and the library owns the descriptor after a successful call.

use std::ffi::{CString, c_char, c_int, c_void};
use std::os::fd::{FromRawFd, OwnedFd};

use super::node::ConnectFunction;
use crate::node::ConnectFunc;

/// The application's connect function, with the argument to pass to it.
struct Callback {
    function: unsafe extern "C" fn(*mut c_void, *const c_char, *mut c_int) -> c_int,
    arg: *mut c_void,
}

// SAFETY: `dqlite.h` tells the application that the library calls the function, with `arg`, on its own
// threads.
unsafe impl Send for Callback {}
// SAFETY: `dqlite.h` tells the application that several threads may call the function at the same time.
unsafe impl Sync for Callback {}

impl Callback {
    fn connect(&self, address: &str) -> Option<OwnedFd> {
        let address = CString::new(address).ok()?;
        let mut fd: c_int = -1;
        // SAFETY: the function gets the argument that was registered with it. `address` and `fd` outlive the
        // call.
        let code = unsafe { (self.function)(self.arg, address.as_ptr(), &mut fd) };
        if code != 0 || fd < 0 {
            return None;
        }
        // SAFETY: according to `dqlite.h`, after a successful call the descriptor is open and belongs to the
        // library.
        Some(unsafe { OwnedFd::from_raw_fd(fd) })
    }
}

/// Wraps the application's connect function in a closure. Returns `None` if `function` is NULL.
pub(super) fn connect_func(function: ConnectFunction, arg: *mut c_void) -> Option<ConnectFunc> {
    let callback = Callback { function: function?, arg };
    Some(Box::new(move |address| callback.connect(address)))
}
