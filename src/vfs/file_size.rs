//! Limit of the process for the size of files (`ulimit -f`).
//!
//! A write beyond it fails, which counts as a full disk. But the kernel also sends SIGXFSZ to the writing
//! thread, which by default ends the process. The disposition of a signal belongs to the host, so the threads
//! that write block it instead.

use std::marker::PhantomData;

use crate::config::PAGE_SIZE;

/// Room in a segment for all that surrounds the pages of a transaction and their numbers, in bytes.
const ENTRY_OVERHEAD_MAX: u64 = 16 << 10;

/// Whether the log entry of a transaction with this number of pages fits into a file. A leader that proposed
/// a larger one would have to step down, and its client could not be told that nothing is committed.
pub fn fits_in_file(pages: usize) -> bool {
    let size = pages as u64 * (PAGE_SIZE as u64 + 8) + ENTRY_OVERHEAD_MAX;
    limit_bytes().is_none_or(|limit| size <= limit)
}

/// Returns the limit, if there is one. `rustix` would panic if a seccomp filter denies the call.
#[allow(clippy::useless_conversion, reason = "the type of a limit depends on the processor")]
fn limit_bytes() -> Option<u64> {
    let mut limit = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: the structure is writable. It stays as it is if the call fails.
    unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &mut limit) };
    (limit.rlim_cur != libc::RLIM_INFINITY).then_some(limit.rlim_cur.into())
}

/// Blocks SIGXFSZ on this thread while it exists. Threads that are started meanwhile block it for ever, and
/// so do those that they start.
pub struct FileSizeSignalBlock {
    was_blocked: bool,
    /// Keeps the object on its thread.
    _thread: PhantomData<*const ()>,
}

impl FileSizeSignalBlock {
    /// Blocks the signal.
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
        // A signal that a write has raised meanwhile would arrive as soon as it is unblocked.
        if limit_bytes().is_some() {
            // SAFETY: a time is plain data, for which zeros are a valid value.
            let no_wait: libc::timespec = unsafe { std::mem::zeroed() };
            // SAFETY: the set and the time are initialised, and the details of the signal are not asked for.
            unsafe { libc::sigtimedwait(&signal_set(), std::ptr::null_mut(), &no_wait) };
        }
        // SAFETY: the set is initialised, and the old mask is not asked for.
        unsafe { libc::pthread_sigmask(libc::SIG_UNBLOCK, &signal_set(), std::ptr::null_mut()) };
    }
}

/// Returns the set that has only SIGXFSZ.
fn signal_set() -> libc::sigset_t {
    // SAFETY: a signal set is plain data, and on Linux zeros are the empty set.
    let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: the set is initialised and writable.
    unsafe { libc::sigaddset(&mut set, libc::SIGXFSZ) };
    set
}
