//! Stores the files of a continuous backup in a directory, which may be on a network file system.
//!
//! Readers must never see an incomplete file, even after a crash. So the writer creates each file under a
//! temporary name in the same directory, and [`DirectoryStorage`] renames the finished file and syncs the
//! directory.
//!
//! Only one process may write to a backup. That process holds an `flock` on a file named `writer`, and the
//! kernel releases the lock if the process dies. We do not lock the directory itself, because NFS keeps the
//! lock of a directory local to one machine. NFS does forward the lock of a file to its server, so our lock
//! also excludes writers on other machines.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock, statvfs};
use rustix::io::Errno;

use super::interface::{LOCK, Notes, Storage, StorageEntry, WriterLock};
use super::s3::notes_in_lease;
use crate::backup::time::milliseconds;
use crate::files::create;

/// The directory of a backup. It also serves as the work directory, so that storing a finished file is just a
/// rename.
pub struct DirectoryStorage(pub PathBuf);

/// The locked file [`LOCK`]. Such a lock cannot be lost while the file is open.
impl WriterLock for File {
    fn confirm(&self) -> io::Result<()> {
        Ok(())
    }

    /// Does nothing, because closing the file releases the lock.
    fn release(&self) {}
}

impl Storage for DirectoryStorage {
    fn work_directory(&self) -> io::Result<PathBuf> {
        if fs::metadata(&self.0).is_ok_and(|found| !found.is_dir()) {
            return Err(io::Error::other("it is not a directory"));
        }
        fs::create_dir_all(&self.0)?;
        Ok(self.0.clone())
    }

    fn lock(&self, _: &File, _: &dyn Fn(&str), _: Option<&Notes>) -> io::Result<Box<dyn WriterLock>> {
        let file = create(&self.0.join(LOCK))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Box::new(file)),
            Err(Errno::WOULDBLOCK) => Err(io::Error::other("another backup is writing to it")),
            Err(error) => Err(io::Error::other(format!("its file system cannot lock a file: {error}"))),
        }
    }

    fn folder(&self, name: &str) -> Box<dyn Storage> {
        Box::new(DirectoryStorage(self.0.join(name)))
    }

    fn notes(&self) -> BTreeMap<String, String> {
        notes_in_lease(|name| fs::read_to_string(self.0.join(name)).ok())
    }

    fn list(&self) -> io::Result<Vec<StorageEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match entry.metadata() {
                Ok(found) => {
                    let modified_ms = found.modified().map_or(0, milliseconds);
                    entries.push(StorageEntry { name, size: found.len(), modified_ms });
                }
                // A running backup has renamed or removed the file since the directory was read.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                // One file on a bad part of the disk must not hide the others. Opening it reports the error.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                    entries.push(StorageEntry { name, size: 0, modified_ms: 0 });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(entries)
    }

    fn global_name(&self) -> String {
        let path = fs::canonicalize(&self.0).unwrap_or_else(|_| self.0.clone());
        format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), path.display())
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn free_space(&self) -> u64 {
        match statvfs(&self.0) {
            // Some FUSE file systems report a size of zero.
            Ok(found) if found.f_blocks > 0 => found.f_bavail.saturating_mul(found.f_frsize),
            _ => u64::MAX,
        }
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let entries = if self.0.is_dir() { self.list()? } else { Vec::new() };
        let names = entries.into_iter().map(|entry| entry.name);
        Ok(names.filter(|name| name != "lost+found" && self.0.join(name).is_dir()).collect())
    }

    fn open(&self, name: &str) -> io::Result<File> {
        File::open(self.0.join(name))
    }

    fn add(&self, file: &Path, name: &str) -> io::Result<()> {
        fs::rename(file, self.0.join(name))?;
        File::open(&self.0)?.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
