//! State of the process that a child of `fork` must not take over: sockets, and the locks of certificates.

use std::io;
use std::os::fd::{AsFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Held while code runs that takes the locks of certificates.
static CERTIFICATES: Mutex<()> = Mutex::new(());
/// Descriptors and inodes of all open sockets.
static SOCKETS: Mutex<Vec<(RawFd, Inode)>> = Mutex::new(Vec::new());
pub(super) static FORKS: AtomicU64 = AtomicU64::new(0);
/// Number of calls of `fork` in this process. It changes under the lock of the sockets.
pub(super) static CHILDREN: AtomicU64 = AtomicU64::new(0);

/// Device and number of an inode, which tell a socket from whatever gets its descriptor later.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Inode(u64, u64);

impl Inode {
    /// Returns the inode of an open file.
    #[allow(clippy::unnecessary_cast, reason = "the types depend on the processor")]
    pub fn of(descriptor: impl AsFd) -> io::Result<Inode> {
        let status = rustix::fs::fstat(descriptor)?;
        Ok(Inode(status.st_dev as u64, status.st_ino as u64))
    }
}

pub(super) fn certificates() -> MutexGuard<'static, ()> {
    CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn sockets() -> MutexGuard<'static, Vec<(RawFd, Inode)>> {
    SOCKETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the number of forks that lead to this process. A thing with a lower one belongs to an ancestor.
pub(super) fn forks() -> u64 {
    FORKS.load(Ordering::Relaxed)
}

/// Returns a number that changes whenever a child may have got copies of the descriptors.
pub(super) fn children() -> u64 {
    CHILDREN.load(Ordering::Relaxed)
}
