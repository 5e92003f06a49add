//! Stores SQLite's super-journals, the only files of the [mount] that are kept on the local disk.
//!
//! An application may attach local database files to a connection whose main database is on the mount. To
//! commit to several local databases atomically, SQLite creates a super-journal in the directory of the main
//! database, and the removal of that file is the commit point. If the mount kept the file in memory, a crash
//! would look like that removal, and the local databases would keep half a transaction.
//!
//! A super-journal is therefore a real file, and every change to it is synced. It is stored in the local
//! directory that serves as the mount point. The mount hides the contents of that directory, so this module
//! accesses them through an open file descriptor of the directory instead of by path.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::ffi::{CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{self, AtFlags, Dir, Mode, OFlags};
use rustix::io::{self, Errno};

use super::inodes::super_journal_inode;
use super::log;

/// Maximum size of a super-journal: enough for the longest paths of as many databases as SQLite can attach.
const BYTES_MAX: u64 = 1 << 20;
const FILES_MAX: usize = 1024;

/// The directory beneath the mount, which holds the super-journals.
///
/// The inode number of a super-journal in the mount is a hash of its name, so a restarted mount process finds
/// the file without any saved state.
pub struct SuperJournals(pub OwnedFd);

impl SuperJournals {
    /// Creates a super-journal unless it exists, and syncs the directory.
    pub fn create(&self, name: &OsStr) -> Result<(), Errno> {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let created = match self.names()?.count() {
            FILES_MAX.. => Err(Errno::DQUOT),
            _ => fs::openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR),
        };
        created.and_then(|_| fs::fsync(&self.0)).inspect_err(|error| {
            log::say_once(&format!(
                "cannot create a super-journal in the directory beneath the mount: {error}"
            ));
        })
    }

    /// Removes a super-journal if it exists, and syncs the directory.
    pub fn remove(&self, name: &OsStr) -> Result<(), Errno> {
        match fs::unlinkat(&self.0, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => fs::fsync(&self.0),
            failed => failed,
        }
    }

    pub fn size(&self, inode: u64) -> Result<u64, Errno> {
        Ok(fs::fstat(self.open(inode)?)?.st_size as u64)
    }

    /// Reads from a super-journal into `buffer`, and truncates the buffer at the end of the file.
    pub fn read(&self, inode: u64, offset: u64, buffer: &mut Vec<u8>) -> Result<(), Errno> {
        let length = io::pread(self.open(inode)?, &mut buffer[..], offset)?;
        buffer.truncate(length);
        Ok(())
    }

    pub fn write(&self, inode: u64, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        if offset.saturating_add(bytes.len() as u64) > BYTES_MAX {
            return Err(Errno::FBIG);
        }
        if io::pwrite(self.open(inode)?, bytes, offset)? == bytes.len() { Ok(()) } else { Err(Errno::NOSPC) }
    }

    fn open(&self, inode: u64) -> Result<OwnedFd, Errno> {
        for name in self.names()? {
            let name = name?;
            if super_journal_inode(OsStr::from_bytes(name.as_bytes())) == inode {
                let flags = OFlags::RDWR | OFlags::SYNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                return fs::openat(&self.0, name, flags, Mode::empty());
            }
        }
        Err(Errno::NOENT)
    }

    fn names(&self) -> Result<impl Iterator<Item = Result<CString, Errno>>, Errno> {
        Ok(Dir::read_from(&self.0)?.map(|entry| Ok(entry?.file_name().into())))
    }
}
