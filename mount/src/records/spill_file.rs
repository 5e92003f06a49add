//! Divides one temporary file among the large transactions of a [mount].
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! A large transaction keeps most of its WAL frames on disk. These frames must survive a crash of the worker,
//! but must not stay behind when the whole mount is killed. So the worker's parent process creates one file
//! without a name, the *spill file*, and passes it to each worker. Several databases can have large
//! transactions at once, so the file is allocated in *extents* of 16 MiB. The file is sparse: an extent takes
//! disk space only as far as it is written, and only until it is freed.
//!
//! Which extents are in use is not saved here. Each transaction saves its own list (`spill_stream`), and
//! claims those extents again in the next worker.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, ftruncate};

pub(super) const EXTENT_BYTES: u64 = 16 << 20;

/// The spill file, with the bookkeeping of its extents.
pub struct MountSpillFile {
    /// `None` if no temporary directory is writable.
    file: Option<OwnedFd>,
    extents: Mutex<SpillExtents>,
}

#[derive(Default)]
struct SpillExtents {
    used: BTreeSet<u32>,
    /// Whether this worker has restored all transactions. Until then, nothing in the file is erased.
    is_owned: bool,
}

impl MountSpillFile {
    pub(super) fn new(file: Option<OwnedFd>) -> MountSpillFile {
        MountSpillFile { file, extents: Mutex::default() }
    }

    pub(super) fn descriptor(&self) -> io::Result<&OwnedFd> {
        self.file.as_ref().ok_or_else(|| io::Error::other("the mount has no such file"))
    }

    /// Marks the extents of a transaction of an earlier worker as used.
    pub(super) fn claim(&self, extents: &[u32]) {
        self.extents.lock().used.extend(extents);
    }

    /// Records that all transactions of earlier workers have claimed their extents.
    pub(super) fn own(&self) {
        self.extents.lock().is_owned = true;
        self.free(&[]);
    }

    /// Allocates the first free extent from the number `lowest` on. Returns `None` if the file is missing.
    pub(super) fn allocate(&self, lowest: u32) -> Option<u32> {
        self.file.as_ref()?;
        let mut extents = self.extents.lock();
        (lowest..u32::MAX).find(|extent| extents.used.insert(*extent))
    }

    /// Frees extents and their disk space. Errors are ignored: if the file system cannot punch holes, the
    /// space returns when the last extent is freed.
    pub(super) fn free(&self, freed: &[u32]) {
        let Some(file) = self.file.as_ref().filter(|_| self.extents.lock().is_owned) else { return };
        for extent in freed {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = fallocate(file, flags, u64::from(*extent) * EXTENT_BYTES, EXTENT_BYTES);
            self.extents.lock().used.remove(extent);
        }
        let extents = self.extents.lock();
        if extents.used.is_empty() {
            let _ = ftruncate(file, 0);
        }
    }
}
