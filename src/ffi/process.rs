//! Keeps the library's threads from interfering with the signals and `fork` calls of the C application that
//! embeds it.
//!
//! The kernel may deliver a process-directed signal to any thread that does not block it. An application that
//! waits for `SIGTERM` with `sigwait`, for example, would miss the signal if one of our threads received it.
//! So all our threads block signals, except those that report a fault of the thread itself. The signals are
//! blocked in the creating thread before a new thread is spawned. The new thread inherits that signal mask,
//! so there is no moment at which it could receive a signal.
//!
//! The library's cache of host name lookups has a mutex. If the application forked while another thread held
//! that mutex, it would stay locked in the child forever. So this module also registers `fork` handlers that
//! take the mutex before the `fork`, and release it afterwards in both processes.

use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::host;
use crate::net::resolver;

/// Signals that report a fault of the current thread. They stay unblocked, because a fault with its signal
/// blocked kills the process without running the application's handler.
const FAULTS: [libc::c_int; 6] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP, libc::SIGSYS];

/// Installs the signal blocker and the `fork` handlers, once. Must be called before anything that may start a
/// thread.
pub(super) fn prepare() {
    // Not a `Once`, which would block forever in a child that is forked during the initialization.
    // Registering the handlers twice is harmless.
    static IS_PREPARED: AtomicBool = AtomicBool::new(false);
    if !IS_PREPARED.load(Ordering::Acquire) {
        host::set_signal_blocker(without_signals);
        // SAFETY: the library is never unloaded, so the handlers stay valid.
        let code = unsafe { libc::pthread_atfork(Some(before_fork), Some(after_fork), Some(after_fork)) };
        IS_PREPARED.store(code == 0, Ordering::Release);
    }
}

/// Runs `call` on a temporary thread that blocks signals, so that every thread that `call` starts inherits
/// that signal mask.
///
/// If the temporary thread cannot be started, runs `call` on the current thread. `call` then meets the same
/// system limit itself, and reports it.
pub(super) fn run_starting_threads<T: Send>(call: impl Fn() -> T + Sync) -> T {
    prepare();
    host::occupy_standard_descriptors();
    host::run_on_own_thread("dqlite/start", &call).unwrap_or_else(|_| call())
}

/// Blocks all signals except [`FAULTS`] in this thread, and returns the previous signal mask.
pub(super) fn block_signals() -> libc::sigset_t {
    let mut blocked = MaybeUninit::zeroed();
    let mut before = MaybeUninit::zeroed();
    // SAFETY: `blocked` is writable.
    unsafe { libc::sigfillset(blocked.as_mut_ptr()) };
    for fault in FAULTS {
        // SAFETY: `blocked` was initialized above.
        unsafe { libc::sigdelset(blocked.as_mut_ptr(), fault) };
    }
    // SAFETY: `blocked` is initialized, and `before` is writable.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), before.as_mut_ptr()) };
    // SAFETY: a signal set is plain data, for which zeros are a valid value.
    unsafe { before.assume_init() }
}

fn without_signals(start: &mut dyn FnMut()) {
    let before = block_signals();
    start();
    // SAFETY: `before` is initialized, and a null pointer for the old mask is allowed.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
}

extern "C" fn before_fork() {
    resolver::before_fork();
}

extern "C" fn after_fork() {
    resolver::after_fork();
}
