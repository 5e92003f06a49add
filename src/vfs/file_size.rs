//! Protects a node against the operating system's file size limit (`ulimit -f`, `RLIMIT_FSIZE`). Exceeding
//! that limit could otherwise kill the process or make a leader step down.
//!
//! A write beyond that limit fails with `EFBIG`, which the node handles like a full disk. But the kernel also
//! sends SIGXFSZ to the writing thread, and by default that signal terminates the process. We are a library,
//! and the signal's disposition belongs to the application that embeds us. So instead of ignoring the signal
//! for the whole process, the threads that write files block the signal with [`FileSizeSignalBlock`].
//!
//! A leader that fails to write an entry to its Raft log must step down. So before a transaction is proposed
//! to Raft, [`fits_in_file`] checks that its entry fits within the limit. If not, only that transaction
//! fails.

use std::marker::PhantomData;

use dqlite_protocol::resource_limits::{Resource, soft_limit};

use crate::config::PAGE_SIZE;

/// An upper bound, in bytes, for everything in a log file besides the pages of a transaction and their
/// numbers.
const ENTRY_OVERHEAD_MAX: u64 = 16 << 10;

/// Returns whether the log entry of a transaction with this number of `pages` fits within the file size
/// limit.
///
/// A larger transaction must be refused before it is proposed. Otherwise the leader would fail to write the
/// entry and would have to step down, and the client could not be assured that nothing was committed.
pub fn fits_in_file(pages: usize) -> bool {
    let size = pages as u64 * (PAGE_SIZE as u64 + 8) + ENTRY_OVERHEAD_MAX;
    soft_limit(Resource::FSIZE).is_none_or(|limit| size <= limit)
}

/// A guard that blocks SIGXFSZ on the current thread until the guard is dropped. Threads that are spawned
/// meanwhile inherit the blocked signal for good, and pass it on to the threads that they spawn.
pub struct FileSizeSignalBlock {
    was_blocked: bool,
    /// Makes the guard `!Send`, because it must be dropped on the thread whose signal mask it has changed.
    _thread: PhantomData<*const ()>,
}

impl FileSizeSignalBlock {
    /// Blocks SIGXFSZ on the current thread.
    pub fn begin() -> FileSizeSignalBlock {
        let mut before = signal_set();
        // SAFETY: both sets are initialised, and the second one is writable.
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &signal_set(), &mut before) };
        // SAFETY: the set is initialised.
        let was_blocked = unsafe { libc::sigismember(&before, libc::SIGXFSZ) } == 1;
        FileSizeSignalBlock { was_blocked, _thread: PhantomData }
    }
}

impl Drop for FileSizeSignalBlock {
    fn drop(&mut self) {
        if self.was_blocked {
            return;
        }
        // Discard a pending SIGXFSZ from a failed write. It would otherwise be delivered as soon as it is
        // unblocked.
        if soft_limit(Resource::FSIZE).is_some() {
            // SAFETY: `timespec` is plain data, for which all zeros are a valid value.
            let no_wait: libc::timespec = unsafe { std::mem::zeroed() };
            // SAFETY: the set and the timeout are initialised, and the pointer for the signal's details may
            // be NULL.
            unsafe { libc::sigtimedwait(&signal_set(), std::ptr::null_mut(), &no_wait) };
        }
        // SAFETY: the set is initialised, and the pointer for the old mask may be NULL.
        unsafe { libc::pthread_sigmask(libc::SIG_UNBLOCK, &signal_set(), std::ptr::null_mut()) };
    }
}

/// Returns a signal set that contains only SIGXFSZ.
fn signal_set() -> libc::sigset_t {
    // SAFETY: a signal set is plain data, and on Linux zeros are the empty set.
    let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: the set is initialised and writable.
    unsafe { libc::sigaddset(&mut set, libc::SIGXFSZ) };
    set
}
