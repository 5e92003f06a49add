//! Makes the extension's network client safe for the signals, `fork` and `exit` of the application that
//! loaded it.
//!
//! This SQLite extension talks to a dqlite cluster through a client library (`dqlite_client::pages`) that has
//! background threads, mutexes and sockets. The application believes that it is using a plain file, and knows
//! nothing of these. This module installs the hooks that keep them from causing harm:
//!
//! * **Signals.** The client's threads start with all signals blocked, so that they never receive a signal
//!   that is meant for the application.
//! * **`fork`.** The client's mutexes are held across the `fork`, so that the child inherits a consistent
//!   state. The child then closes its copies of the sockets. The cluster's leader releases a client's write
//!   lock when the client's connection closes. If the parent were killed during a write, a copy of the socket
//!   in the child would keep that connection open, and other writers would stay locked out.
//! * **`exit`.** The client may hold [read leases]. A read lease is the leader's promise that a database will
//!   not change for a short time, so that the client can read from its cache. A writer has to wait until all
//!   leases are returned or have expired, so the client returns its leases when the application exits.
//!
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::sync::Once;

use dqlite_client::pages;

/// Installs the hooks. Only the first call has an effect, even if several copies of SQLite load the
/// extension.
pub fn prepare() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        pages::set_signal_blocker(without_signals);
        // SAFETY: the library is never unloaded, so the handlers stay valid.
        unsafe {
            libc::pthread_atfork(Some(before_fork), Some(after_fork_in_parent), Some(after_fork_in_child))
        };
        // SAFETY: the library is never unloaded, so the handler stays valid.
        unsafe { libc::atexit(before_exit) };
    });
}

/// Calls `start` with all signals blocked. A thread that `start` spawns inherits that signal mask, and so
/// never receives the application's signals.
fn without_signals(start: &mut dyn FnMut()) {
    let mut all = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    // SAFETY: `sigfillset` initializes `all`.
    unsafe { libc::sigfillset(all.as_mut_ptr()) };
    // SAFETY: `all` is initialized, and the call initializes `before`.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr()) };
    start();
    // SAFETY: `before` was initialized above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), std::ptr::null_mut()) };
}

extern "C" fn before_exit() {
    let _ = std::panic::catch_unwind(pages::before_exit);
}

extern "C" fn before_fork() {
    let _ = std::panic::catch_unwind(pages::before_fork);
}

extern "C" fn after_fork_in_parent() {
    let _ = std::panic::catch_unwind(pages::after_fork_in_parent);
}

extern "C" fn after_fork_in_child() {
    let close = |socket, inode| {
        // The application may have closed the descriptor and reused its number, so compare the inode first.
        // SAFETY: the descriptor is only inspected, which fails harmlessly if it is closed.
        let descriptor = unsafe { BorrowedFd::borrow_raw(socket) };
        if pages::InodeId::of(descriptor).is_ok_and(|found| found == inode) {
            // SAFETY: the descriptor is the client's socket, and the client will not use it again.
            unsafe { libc::close(socket) };
        }
    };
    let _ = std::panic::catch_unwind(|| pages::after_fork_in_child(close));
}
