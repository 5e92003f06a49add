//! Prints lines for the people who run a program.
//!
//! The preloaded library compiles this file too, so it uses nothing else of the crate.

use std::mem::MaybeUninit;
use std::ptr;

/// Prints a line, unless `DQLITE_VFS_QUIET=1` prevents that.
///
/// It takes no lock, which could be held at a `fork`. If nobody reads the pipe any more, the program gets no
/// SIGPIPE for a line that is not its own.
pub fn print(line: &str) {
    if std::env::var_os("DQLITE_VFS_QUIET").is_some_and(|value| !value.is_empty() && value != "0") {
        return;
    }
    let line = format!("{line}\n");
    let mut pipe = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    // SAFETY: this fills the set.
    unsafe { libc::sigemptyset(pipe.as_mut_ptr()) };
    // SAFETY: the set is filled.
    unsafe { libc::sigaddset(pipe.as_mut_ptr(), libc::SIGPIPE) };
    // SAFETY: the first set is filled, and the call fills the second.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, pipe.as_ptr(), before.as_mut_ptr()) };
    // SAFETY: the line has this length.
    let written = unsafe { libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len()) };
    if written < 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EPIPE) {
        // SAFETY: a time of zero is valid.
        let at_once: libc::timespec = unsafe { std::mem::zeroed() };
        // SAFETY: the set is filled. The call takes the signal that the write has raised.
        unsafe { libc::sigtimedwait(pipe.as_ptr(), ptr::null_mut(), &raw const at_once) };
    }
    // SAFETY: the set was filled above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), ptr::null_mut()) };
}
