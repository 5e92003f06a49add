//! Keeps the process-wide bookkeeping that lets the client survive a `fork` of the application in which it
//! runs.
//!
//! The client is loaded into unmodified SQLite applications, to fetch their database pages from a cluster and
//! to commit changed pages there. A child of `fork` inherits copies of the client's sockets. If the child
//! kept them open, the leader would not notice the death of the parent, and would not release the parent's
//! write lock. So this module lists all open sockets, and the fork handlers close them in the child. It also
//! counts forks, so that an object can tell whether it was created by this process or inherited from a
//! parent.
//!
//! Finally, the TLS code has internal locks for its certificates, which would stay locked in the child if
//! another thread held one during the `fork`. All such code therefore runs under one mutex from this module,
//! which the fork handlers take first.

use std::io;
use std::os::fd::{AsFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Held while TLS code runs that takes the internal locks for certificates.
static CERTIFICATES: Mutex<()> = Mutex::new(());
/// Descriptor and inode of each open socket and temporary file of the page client.
static DESCRIPTORS: Mutex<Vec<(RawFd, InodeId)>> = Mutex::new(Vec::new());
pub(super) static FORKS: AtomicU64 = AtomicU64::new(0);
/// Number of times that this process has called `fork`. It changes only under the lock of [`DESCRIPTORS`].
pub(super) static CHILDREN: AtomicU64 = AtomicU64::new(0);

/// Device and inode number of an open file. They distinguish a socket from any other file that later gets the
/// same descriptor number.
///
/// A file system gives the inode number of a closed temporary file to the next new file. So for a regular
/// file, the id also includes the file position, which the client sets to a unique value and never moves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct InodeId(u64, u64, u64);

impl InodeId {
    /// Returns the inode of an open file.
    #[allow(clippy::unnecessary_cast, reason = "the types depend on the processor")]
    pub fn of(descriptor: impl AsFd) -> io::Result<InodeId> {
        let status = rustix::fs::fstat(&descriptor)?;
        let is_file = rustix::fs::FileType::from_raw_mode(status.st_mode).is_file();
        let position = if is_file { rustix::fs::tell(&descriptor)? } else { 0 };
        Ok(InodeId(status.st_dev as u64, status.st_ino as u64, position))
    }
}

pub(super) fn certificates() -> MutexGuard<'static, ()> {
    CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn descriptors() -> MutexGuard<'static, Vec<(RawFd, InodeId)>> {
    DESCRIPTORS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the number of forks between the first process and this one. An object that has recorded a lower
/// number was created by an ancestor.
pub(super) fn forks() -> u64 {
    FORKS.load(Ordering::Relaxed)
}

/// Returns a counter that changes whenever this process forks, and so may have given copies of its
/// descriptors to a child.
pub(super) fn children() -> u64 {
    CHILDREN.load(Ordering::Relaxed)
}
