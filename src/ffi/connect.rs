//! Connect function of a program in C, as the node calls it.

use std::ffi::{CString, c_char, c_int, c_void};
use std::os::fd::{FromRawFd, OwnedFd};

use super::node::ConnectFunction;
use crate::node::ConnectFunc;

/// Connect function of the application with its argument.
struct Callback {
    function: unsafe extern "C" fn(*mut c_void, *const c_char, *mut c_int) -> c_int,
    arg: *mut c_void,
}

// SAFETY: according to the header, the library calls the function with this argument in its own threads.
unsafe impl Send for Callback {}
// SAFETY: according to the header, several threads may call the function at the same time.
unsafe impl Sync for Callback {}

impl Callback {
    fn connect(&self, address: &str) -> Option<OwnedFd> {
        let address = CString::new(address).ok()?;
        let mut fd: c_int = -1;
        // SAFETY: the function gets its own argument, and a text and an output that exist during the call.
        let code = unsafe { (self.function)(self.arg, address.as_ptr(), &mut fd) };
        if code != 0 || fd < 0 {
            return None;
        }
        // SAFETY: according to the header, the descriptor is open and belongs to the library now.
        Some(unsafe { OwnedFd::from_raw_fd(fd) })
    }
}

/// Converts the connect function of the application for the node.
pub(super) fn connect_func(function: ConnectFunction, arg: *mut c_void) -> Option<ConnectFunc> {
    let callback = Callback { function: function?, arg };
    Some(Box::new(move |address| callback.connect(address)))
}
