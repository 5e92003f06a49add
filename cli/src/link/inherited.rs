//! State of the process before Rust's runtime changes it, which `dqlite run` passes on as `env` would.
//!
//! Before `main`, the runtime ignores SIGPIPE, and opens /dev/null on each closed descriptor from 0 to 2.
//! Only a constructor of the C library runs earlier. This is the one file of the program with `unsafe`.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, mem, ptr};

use rustix::io::{FdFlags, fcntl_setfd};

static IGNORED_SIGPIPE: AtomicBool = AtomicBool::new(false);
static WAS_CLOSED: [AtomicBool; 3] = [const { AtomicBool::new(false) }; 3];

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = record;

extern "C" fn record() {
    // SAFETY: all fields of this structure may be zero.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    // SAFETY: without a new action, the call only fills in the structure.
    unsafe { libc::sigaction(libc::SIGPIPE, ptr::null(), &raw mut action) };
    IGNORED_SIGPIPE.store(action.sa_sigaction == libc::SIG_IGN, Ordering::Relaxed);
    for (descriptor, was_closed) in (0..).zip(&WAS_CLOSED) {
        // SAFETY: this request takes no argument, and changes nothing.
        was_closed.store(unsafe { libc::fcntl(descriptor, libc::F_GETFD) } == -1, Ordering::Relaxed);
    }
}

/// Replaces this process by a program, with these variables added to the environment. Returns the reason why
/// that has failed. The process must have no other thread.
pub fn exec(command: &mut Command, variables: &[(&str, impl AsRef<OsStr>)]) -> io::Error {
    for (name, value) in variables {
        // `Command::env` would sort the environment, and drop what it takes for malformed or repeated.
        // SAFETY: no other thread reads the environment.
        unsafe { std::env::set_var(name, value) };
    }
    // It runs after `Command` has reset SIGPIPE.
    // SAFETY: there is no fork, so the function may call anything.
    unsafe { command.pre_exec(restore) };
    command.exec()
}

fn restore() -> io::Result<()> {
    if IGNORED_SIGPIPE.load(Ordering::Relaxed) {
        // SAFETY: this installs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    }
    let streams: [&dyn AsFd; 3] = [&io::stdin(), &io::stdout(), &io::stderr()];
    for (stream, was_closed) in streams.into_iter().zip(&WAS_CLOSED) {
        if was_closed.load(Ordering::Relaxed) {
            fcntl_setfd(stream, FdFlags::CLOEXEC)?;
        }
    }
    Ok(())
}
