//! Exports three functions and a variable that programs use to debug [C dqlite] (Canonical's original C
//! implementation), which this library replaces.
//!
//! These symbols are not declared in `dqlite.h`, but C dqlite exports them, so debuggers and test programs
//! may use them. A program that refers to one would fail to link or load if the symbol were missing.
//!
//! * `dqliteTracingMaybeEnable` and the variable `_dqliteTracingEnabled` switch logging to standard error on
//!   and off.
//! * `dqlite_print_trace` prints a stack trace.
//! * `dqlite_print_crash_trace` only prints a notice that this library does not support the feature.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use std::ffi::c_int;
use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};

use super::guarded;
use crate::trace;

/// Whether log lines are written to standard error. If `LIBDQLITE_TRACE` is set, a debugger can toggle this
/// variable.
/// cbindgen:ignore
#[unsafe(no_mangle)]
#[allow(non_upper_case_globals)]
pub static _dqliteTracingEnabled: AtomicBool = AtomicBool::new(false);

/// Enables logging to standard error if the environment variable `LIBDQLITE_TRACE` is set.
pub(super) fn enable_if_asked() {
    trace::install_from_environment(&_dqliteTracingEnabled);
}

/// Enables or disables logging to standard error. Has no effect unless `LIBDQLITE_TRACE` is set.
/// cbindgen:ignore
#[unsafe(no_mangle)]
#[allow(non_snake_case)]
pub extern "C" fn dqliteTracingMaybeEnable(enabled: bool) {
    guarded(|| {
        let asked = trace::install_from_environment(&_dqliteTracingEnabled);
        _dqliteTracingEnabled.store(enabled && asked, Ordering::Relaxed);
        Ok(())
    })
}

/// Writes a notice to `fd` that this library does not record a crash trace. May be called in a signal
/// handler.
/// cbindgen:ignore
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_print_crash_trace(fd: c_int) {
    if fd < 0 {
        return;
    }
    // SAFETY: the caller keeps the descriptor open during the call, and it is not -1.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };
    // The function has no way to report a failed write.
    let _ = rustix::io::write(fd, b"dqlite: no crash trace is kept; set LIBDQLITE_TRACE=1 for log lines\n");
}

/// Prints the stack of the calling thread to standard error. `skip`, a number of stack frames, is ignored.
/// cbindgen:ignore
#[unsafe(no_mangle)]
pub extern "C" fn dqlite_print_trace(_skip: c_int) {
    guarded(|| {
        // Standard error has no buffer, so formatting into it would write each line in several pieces.
        let text = format!("{}\n", std::backtrace::Backtrace::force_capture());
        // The function has no way to report a failed write.
        let _ = io::stderr().write_all(text.as_bytes());
        Ok(())
    })
}
