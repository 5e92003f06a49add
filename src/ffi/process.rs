//! Keeps the library from disturbing the process of a C program: signals and `fork`.

use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::host;
use crate::net::resolver;

/// Signals with which a thread reports its own fault. If they were blocked, the process would die without the
/// handler of the program.
const FAULTS: [libc::c_int; 6] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP, libc::SIGSYS];

/// Prepares the process. Precedes everything that may start a thread.
pub(super) fn prepare() {
    // A `Once` would block a child that is forked while it runs. A second registration does no harm.
    static IS_PREPARED: AtomicBool = AtomicBool::new(false);
    if !IS_PREPARED.load(Ordering::Acquire) {
        host::set_signal_blocker(without_signals);
        // SAFETY: the library is never unloaded, so the handlers stay valid.
        let code = unsafe { libc::pthread_atfork(Some(before_fork), Some(after_fork), Some(after_fork)) };
        IS_PREPARED.store(code == 0, Ordering::Release);
    }
}

/// Runs a call that starts threads, which inherit the signal mask of their creator. Without a thread for it,
/// the call itself finds out what the system refuses, and says so.
pub(super) fn run_starting_threads<T: Send>(call: impl Fn() -> T + Sync) -> T {
    prepare();
    host::occupy_standard_descriptors();
    host::run_on_own_thread("dqlite/start", &call).unwrap_or_else(|_| call())
}

/// Blocks all signals but [`FAULTS`] in this thread, and returns its previous mask.
pub(super) fn block_signals() -> libc::sigset_t {
    let mut blocked = MaybeUninit::zeroed();
    let mut before = MaybeUninit::zeroed();
    // SAFETY: the set is writable.
    unsafe { libc::sigfillset(blocked.as_mut_ptr()) };
    for fault in FAULTS {
        // SAFETY: the set was filled above.
        unsafe { libc::sigdelset(blocked.as_mut_ptr(), fault) };
    }
    // SAFETY: the first set is filled, and the second is writable.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), before.as_mut_ptr()) };
    // SAFETY: a signal set is plain data, for which zeros are a valid value.
    unsafe { before.assume_init() }
}

fn without_signals(start: &mut dyn FnMut()) {
    let before = block_signals();
    start();
    // SAFETY: the set is initialised, and the old mask is not asked for.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut()) };
}

extern "C" fn before_fork() {
    resolver::before_fork();
}

extern "C" fn after_fork() {
    resolver::after_fork();
}
