//! Creates, reads and writes the temporary files that hold the pages of large transactions.
//!
//! Such a file contains an application's data, which must not stay on the disk if the process is killed. So
//! the file has no name, and the kernel frees it with its last descriptor. The file is never synced, because
//! an uncommitted transaction need not survive the machine.
//!
//! The file goes where SQLite puts its own temporary files: into the first writable directory among
//! `$SQLITE_TMPDIR`, `$TMPDIR`, `/var/tmp`, `/usr/tmp` and `/tmp`.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, io};

use dqlite_protocol::resource_limits::{Resource, soft_limit};
use rustix::fs::{self, Mode, OFlags, SeekFrom};
use rustix::io::{Errno, pread, pwrite, retry_on_intr};

use super::descriptor::GuardedDescriptor;
use super::{now, process};

/// The number by which `statfs` identifies tmpfs.
const TMPFS_MAGIC: fs::FsWord = 0x0102_1994;

/// File position for the next [`GuardedFile`], which is part of the file's `InodeId`. The first value is
/// arbitrary, and an unlikely position for a file of the application.
static NEXT_POSITION: AtomicU32 = AtomicU32::new(0x3d71_17e5);

/// Creates an empty file without a name. Returns `None` if this process cannot write any temporary file.
pub fn create() -> Option<OwnedFd> {
    if soft_limit(Resource::FSIZE) == Some(0) {
        return None;
    }
    let chosen =
        [env::var_os("SQLITE_TMPDIR"), env::var_os("TMPDIR")].into_iter().flatten().map(PathBuf::from);
    let usual = ["/var/tmp", "/usr/tmp", "/tmp"].map(PathBuf::from);
    chosen.chain(usual).find_map(|directory| create_in(&directory).ok())
}

fn create_in(directory: &Path) -> Result<OwnedFd, Errno> {
    let open = |path: &Path, flags| {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::EXCL | flags;
        retry_on_intr(|| fs::open(path, flags, Mode::RUSR | Mode::WUSR))
    };
    match open(directory, OFlags::TMPFILE) {
        // Some file systems, such as NFS, lack `O_TMPFILE`. There the file has a name while it is empty.
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => {
            let path = directory.join(format!("dqlite-{}-{}", std::process::id(), now().as_nanos()));
            let file = open(&path, OFlags::CREATE)?;
            fs::unlink(&path)?;
            Ok(file)
        }
        opened => opened,
    }
}

/// Returns whether the content of a file takes memory instead of disk space.
pub fn is_in_memory(file: impl AsFd) -> bool {
    fs::fstatfs(file).is_ok_and(|found| found.f_type == TMPFS_MAGIC)
}

/// Returns the free space in the file system of a file, in bytes, unless that file system reports no sizes.
pub fn free_bytes(file: impl AsFd) -> Option<u64> {
    let found = fs::fstatvfs(file).ok().filter(|found| found.f_blocks > 0)?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Writes all `bytes` at `offset`. Beyond `ulimit -f`, fails without the signal that would end the process.
pub fn write_at(file: impl AsFd, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    if soft_limit(Resource::FSIZE).is_some_and(|limit| offset + bytes.len() as u64 > limit) {
        return Err(Errno::FBIG.into());
    }
    while !bytes.is_empty() {
        let length = retry_on_intr(|| pwrite(&file, bytes, offset))?;
        if length == 0 {
            return Err(Errno::NOSPC.into());
        }
        bytes = &bytes[length..];
        offset += length as u64;
    }
    Ok(())
}

/// Fills `buffer` with the bytes at `offset`.
pub fn read_at(file: impl AsFd, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        let length = retry_on_intr(|| pread(&file, &mut *buffer, offset))?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        buffer = &mut buffer[length..];
        offset += length as u64;
    }
    Ok(())
}

/// Temporary file inside the process of an application, which may fork or close all descriptors.
pub(crate) struct GuardedFile(GuardedDescriptor);

impl GuardedFile {
    /// Creates a file like [`create`].
    pub(crate) fn create() -> Option<GuardedFile> {
        let mut list = process::descriptors();
        let file = create()?;
        fs::seek(&file, SeekFrom::Start(NEXT_POSITION.fetch_add(1, Ordering::Relaxed).into())).ok()?;
        GuardedDescriptor::register(file, &mut list).ok().map(GuardedFile)
    }

    /// Returns the descriptor, unless this process has lost the file.
    pub(crate) fn descriptor(&self) -> io::Result<BorrowedFd<'_>> {
        if self.0.is_inherited() {
            return Err(io::Error::other("the transaction began before fork() and belongs to the parent"));
        }
        if !self.0.is_ours() {
            return Err(io::Error::other("the program has closed its descriptor"));
        }
        Ok(self.0.as_fd())
    }

    /// Frees the file. That can take seconds, so the last descriptor is closed outside the process-wide lock
    /// under which a guarded descriptor is closed.
    pub(crate) fn close(self) {
        let last = self.descriptor().and_then(|descriptor| descriptor.try_clone_to_owned());
        drop(self);
        drop(last);
    }
}
