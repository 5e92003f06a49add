//! Prints a diagnostic line to the standard error of an application that has loaded this library.
//!
//! The application does not know about our messages, so printing must never harm it. `eprintln!` could: it
//! takes a lock, which stays locked in the child if another thread forks at that moment. And if standard
//! error is a pipe without a reader, the write raises `SIGPIPE`, which kills the application. This module
//! therefore calls `write` directly, with `SIGPIPE` blocked, and discards the signal if the write raised it.
//!
//! The crate in `extension/preload` includes this source file too, so the file must not use any other module
//! of this crate.

use std::mem::MaybeUninit;
use std::ptr;

/// Prints `line` and a newline, unless `DQLITE_VFS_QUIET` is set to a non-empty value other than `0`. Errors
/// are ignored.
pub fn print(line: &str) {
    if std::env::var_os("DQLITE_VFS_QUIET").is_some_and(|value| !value.is_empty() && value != "0") {
        return;
    }
    let line = format!("{line}\n");
    let mut pipe = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initializes `pipe`.
    unsafe { libc::sigemptyset(pipe.as_mut_ptr()) };
    // SAFETY: `pipe` is initialized.
    unsafe { libc::sigaddset(pipe.as_mut_ptr(), libc::SIGPIPE) };
    // SAFETY: `pipe` is initialized, and the call initializes `before`.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, pipe.as_ptr(), before.as_mut_ptr()) };
    // SAFETY: pointer and length are those of `line`.
    let written = unsafe { libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len()) };
    if written < 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EPIPE) {
        // SAFETY: all zeros is a valid `timespec`.
        let at_once: libc::timespec = unsafe { std::mem::zeroed() };
        // Consume the `SIGPIPE` that the write has raised, before the signal is unblocked.
        // SAFETY: `pipe` is initialized.
        unsafe { libc::sigtimedwait(pipe.as_ptr(), ptr::null_mut(), &raw const at_once) };
    }
    // SAFETY: `before` was initialized above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), ptr::null_mut()) };
}
