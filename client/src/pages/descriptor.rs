//! Guards a file descriptor that the client holds inside an application that does not know that the
//! descriptor exists.
//!
//! Our client library is loaded into unmodified SQLite applications, and opens sockets and temporary files
//! inside their processes. Such an application may do anything with its process. [`GuardedDescriptor`] guards
//! against the following:
//!
//! * The application may fork, and the child must not use the parent's connections and files. So the library
//!   keeps a list of its descriptors, and a `pthread_atfork` handler closes them in the child.
//! * A daemon may close all descriptors, and its own files then reuse their numbers. Writing into such a file
//!   would corrupt it. So before a descriptor is used or closed, its [`InodeId`] is checked.
//! * The descriptor could be reused between that check and the use. To make this unlikely, it is moved to a
//!   high number, because new files get the lowest free number.
//! * An application may write to the descriptors 0 to 2 even after closing them. So a guarded descriptor
//!   never has one of those numbers.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use super::process::{self, InodeId};

/// Lowest descriptor number after the standard streams.
const FIRST_DESCRIPTOR: RawFd = 3;
/// Lowest number for a guarded descriptor, if the process's descriptor limit allows it.
const HIGH_DESCRIPTOR: RawFd = 700;

/// Descriptor that can tell whether it still refers to the socket or file for which it was opened.
pub(super) struct GuardedDescriptor {
    /// The descriptor. It is `None` only during `drop`.
    descriptor: Option<OwnedFd>,
    inode: InodeId,
    forks: u64,
}

impl GuardedDescriptor {
    /// Moves a new descriptor to a high number, and adds it to `list`. The caller must have held the lock of
    /// that list since it opened the descriptor, so that no `fork` can happen in between.
    pub(super) fn register(
        mut descriptor: OwnedFd,
        list: &mut Vec<(RawFd, InodeId)>,
    ) -> io::Result<GuardedDescriptor> {
        if let Ok(high) = rustix::io::fcntl_dupfd_cloexec(&descriptor, HIGH_DESCRIPTOR) {
            descriptor = high;
        } else if descriptor.as_raw_fd() < FIRST_DESCRIPTOR {
            descriptor = rustix::io::fcntl_dupfd_cloexec(&descriptor, FIRST_DESCRIPTOR)?;
        }
        let inode = InodeId::of(&descriptor)?;
        list.push((descriptor.as_raw_fd(), inode));
        Ok(GuardedDescriptor { descriptor: Some(descriptor), inode, forks: process::forks() })
    }

    /// Whether the descriptor was inherited from a parent process. It has then been closed, and its number
    /// may belong to another file by now.
    pub(super) fn is_inherited(&self) -> bool {
        self.forks != process::forks()
    }

    /// Whether the descriptor still refers to the socket or file for which it was opened.
    pub(super) fn is_ours(&self) -> bool {
        !self.is_inherited() && InodeId::of(self).is_ok_and(|inode| inode == self.inode)
    }
}

impl AsFd for GuardedDescriptor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_ref().expect("only drop takes the descriptor").as_fd()
    }
}

impl Drop for GuardedDescriptor {
    fn drop(&mut self) {
        let is_ours = self.is_ours();
        // Do not take the lock for an inherited descriptor. A child of `fork` drops its parent's sockets
        // while it already holds that lock.
        let mut list = (!self.is_inherited()).then(process::descriptors);
        if let Some(list) = &mut list {
            list.retain(|open| *open != (self.as_fd().as_raw_fd(), self.inode));
        }
        let descriptor = self.descriptor.take();
        if is_ours {
            drop(descriptor);
        } else {
            std::mem::forget(descriptor);
        }
    }
}
