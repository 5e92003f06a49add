//! Keeps the page client from disturbing the process of the program: signals, `fork` and `exit`.

use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::sync::Once;

use dqlite_client::pages;

/// Prepares the process, once for all copies of SQLite.
pub fn prepare() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        pages::set_signal_blocker(without_signals);
        // SAFETY: the library is never unloaded, so the handlers stay valid.
        unsafe {
            libc::pthread_atfork(Some(before_fork), Some(after_fork_in_parent), Some(after_fork_in_child))
        };
        // SAFETY: this handler stays valid too.
        unsafe { libc::atexit(before_exit) };
    });
}

/// Calls a function with all signals blocked, so that a thread that it starts gets none of the program's.
fn without_signals(start: &mut dyn FnMut()) {
    let mut all = MaybeUninit::uninit();
    let mut before = MaybeUninit::uninit();
    // SAFETY: this fills the set.
    unsafe { libc::sigfillset(all.as_mut_ptr()) };
    // SAFETY: the first set is filled, and the call fills the second.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr()) };
    start();
    // SAFETY: the set was filled above.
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
        // SAFETY: the descriptor is only examined. If the program has closed it, that fails.
        let descriptor = unsafe { BorrowedFd::borrow_raw(socket) };
        if pages::Inode::of(descriptor).is_ok_and(|found| found == inode) {
            // SAFETY: the client has given up this descriptor.
            unsafe { libc::close(socket) };
        }
    };
    let _ = std::panic::catch_unwind(|| pages::after_fork_in_child(close));
}
