//! The data directory before the node runs: it is checked when the node is created, locked when the node
//! starts, and bootstrapped if it is new. Runs on the caller's thread.
//!
//! The lock is `flock` on the empty file `dqlite-lock`, as in the C library since 1.16.5. It also excludes
//! two nodes in one process. Files are removed only under the lock, so creating a node on a directory in use
//! changes nothing.

use super::committed;
use super::error::{Error, describe, synced};
use super::fs::{Disk, Existing, Fs, open_existing, remove_if_present, temporary_path, write_file};
use super::list::{ClosedName, Listing};
use super::load::{self, Loaded};
use super::metadata::Metadata;
use super::segment;
use crate::config::DATA_DIR_PATH_MAX;
use crate::raft::{Configuration, Entry, EntryKind, Index, Term};
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Empty file that a running node has locked.
pub const LOCK_NAME: &str = "dqlite-lock";
/// Prefix of the names of folders for files that are moved away.
pub(super) const REMOVED_PREFIX: &str = "removed-";
/// Empty file that marks a server with [`amnesia`](crate::raft::amnesia). The C library ignores it.
pub(super) const AMNESIA_MARK: &str = "past-unknown";
/// File with the reason why a founder must not start: another cluster counts it as a member. The C library
/// ignores it.
pub const CLAIM_MARK: &str = "other-cluster";
/// File with the reason why a node must not start: its server runs with another directory. The C library
/// ignores it.
pub const COPY_MARK: &str = "copied";

/// Writes one of these two marks with its text, atomically and durably. A failure is only logged, because the
/// node ends anyway.
pub fn write_mark(directory: &Path, name: &str, text: &str) {
    if let Err(error) = write_file(&Disk, directory, name, format!("{text}\n").as_bytes()) {
        tracing::error!(%error, "cannot write {}", directory.join(name).display());
    }
}
/// Empty file that marks a node that has had TLS. The C library ignores it.
pub(super) const ENCRYPTION_MARK: &str = "tls-in-use";
/// Term of the bootstrap configuration.
const BOOTSTRAP_TERM: Term = Term(1);

/// Data directory that passed the checks.
#[derive(Clone)]
pub struct Directory {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
}

impl Directory {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks the directory, and removes temporary files of an interrupted run. Damaged metadata is an error
    /// only without a log. Otherwise the start decides, which may heal the directory.
    pub fn open(path: &Path) -> Result<Directory, Error> {
        Directory::open_on(Arc::new(Disk), path)
    }

    /// Does the same as [`open`](Directory::open) with other file operations.
    pub fn open_on(fs: Arc<dyn Fs>, path: &Path) -> Result<Directory, Error> {
        check(path)?;
        // The host may change its working directory later.
        let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let directory = Directory { fs, path: path.clone() };
        let listing = Listing::scan(&*directory.fs, path).unwrap_or_default();
        // Locking creates a file, so it is avoided if there is nothing to remove.
        if !listing.leftovers.is_empty() {
            if let Ok(_lock) = lock(path) {
                tidy(&*directory.fs, path);
            }
        }
        if !listing.has_history() {
            Metadata::read(&*directory.fs, path)?.check_size()?;
        }
        Ok(directory)
    }

    /// Locks the directory until the result is dropped. Reads the metadata again, because the previous owner
    /// may have changed it.
    pub fn lock(&self) -> Result<LockedDirectory, Error> {
        let lock = lock(&self.path)?;
        tidy(&*self.fs, &self.path);
        let metadata = Metadata::read(&*self.fs, &self.path)?;
        let held = self.fs.with_open_dir(&self.path);
        let held = held.map_err(|e| Error::Lock(describe("open", &self.path, &e)))?;
        let fs = held.unwrap_or_else(|| Arc::clone(&self.fs));
        Ok(LockedDirectory { fs, path: self.path.clone(), metadata, lock: Arc::new(lock) })
    }
}

/// Data directory that only this process uses.
pub struct LockedDirectory {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    pub(super) lock: Arc<Lock>,
}

impl LockedDirectory {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the term and the vote on disk.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// Writes the bootstrap configuration into a new directory. Does nothing if the directory has any
    /// history.
    ///
    /// The segment is written before the term. [`load`](LockedDirectory::load) completes what a crash between
    /// the two leaves. In the opposite order, a crash would leave a directory that counts as used but has no
    /// configuration.
    pub fn bootstrap(&mut self, configuration: &Configuration) -> Result<(), Error> {
        let listing = Listing::scan(&*self.fs, &self.path)
            .map_err(|e| Error::Bootstrap(describe("list", &self.path, &e)))?;
        // Healing may have moved all files away.
        let has_removed = self.fs.size(&self.path.join(format!("{REMOVED_PREFIX}1"))).is_ok();
        let is_healed = has_removed && has_amnesia_mark(&*self.fs, &self.path)?;
        if self.metadata.term != Term(0) || listing.has_history() || is_healed {
            return Ok(());
        }
        self.id_file().remove().map_err(Error::Bootstrap)?;
        committed::forget(&*self.fs, &self.path)
            .map_err(|e| Error::Bootstrap(describe("remove old files in", &self.path, &e)))?;
        let entry = Entry { term: BOOTSTRAP_TERM, kind: EntryKind::Change, payload: configuration.encode() };
        write_closed(&*self.fs, &self.path, Index(1), &[entry])
            .map_err(|e| Error::Bootstrap(describe("write the first segment in", &self.path, &e)))?;
        self.metadata
            .write(&*self.fs, &self.path, BOOTSTRAP_TERM, None)
            .map_err(|e| Error::Bootstrap(e.to_string()))
    }

    /// Returns the path of the file that marks a node that has had TLS, if it exists.
    pub fn encryption_mark(&self) -> Option<PathBuf> {
        Some(self.path.join(ENCRYPTION_MARK)).filter(|path| self.fs.size(path).is_ok())
    }

    /// Creates that file. It serves a warning only, so it is not synced.
    pub fn set_encryption_mark(&self) -> Result<(), Error> {
        let path = self.path.join(ENCRYPTION_MARK);
        self.fs.create(&path, Existing::Replace).map(drop).map_err(|e| Error::disk("create", &path, &e))
    }

    /// Creates an empty file without a name. Its space becomes free when it is closed.
    pub fn scratch_file(&self) -> Result<fs::File, Error> {
        let path = temporary_path(&self.path, "pages");
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = open_existing(&mut options, &path).map_err(|e| Error::disk("create", &path, &e))?;
        fs::remove_file(&path).map_err(|e| Error::disk("remove", &path, &e))?;
        Ok(file)
    }

    /// Reads the snapshot and the log, and repairs what a crash left; see [`Loaded`].
    pub fn load(&mut self, recovery: load::AutoRecovery) -> Result<Loaded, Error> {
        self.load_with(recovery, |content| {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes).map_err(|e| e.to_string())?;
            Ok(bytes.into())
        })
    }

    /// Does the same as [`load`](LockedDirectory::load), but passes the content of the snapshot to `restore`,
    /// which must read it to its end. If `restore` fails, the directory is not repaired.
    pub fn load_with<T>(
        &mut self,
        recovery: load::AutoRecovery,
        restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
    ) -> Result<Loaded<T>, Error> {
        load::load(self, recovery, restore)
    }
}

/// Whether a directory has segments or snapshots, which name the servers of its cluster.
pub fn has_log(dir: &Path) -> bool {
    Listing::scan(&Disk, dir).is_ok_and(|listing| listing.has_history())
}

/// Writes a closed segment with these entries, durably.
pub(super) fn write_closed(fs: &dyn Fs, dir: &Path, first: Index, entries: &[Entry]) -> io::Result<()> {
    let last = Index(first.0 + entries.len() as u64 - 1);
    write_file(fs, dir, &ClosedName::new(first, last).to_string(), &segment::encode_closed(entries))
}

/// Creates the next folder `removed-N` for files that are moved away, durably: otherwise a crash could lose
/// them.
pub(super) fn create_removed_folder(fs: &dyn Fs, dir: &Path) -> io::Result<PathBuf> {
    for number in 1_u64.. {
        let folder = dir.join(format!("{REMOVED_PREFIX}{number}"));
        match fs.create_dir(&folder).and_then(|()| fs.sync_dir(dir)) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            created => return created.map(|()| folder),
        }
    }
    unreachable!("the numbers do not end")
}

/// Whether the file that marks amnesia exists.
pub(super) fn has_amnesia_mark(fs: &dyn Fs, dir: &Path) -> Result<bool, Error> {
    let path = dir.join(AMNESIA_MARK);
    match fs.size(&path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::Load(describe("look at", &path, &e))),
    }
}

/// Creates or removes the file that marks amnesia, durably.
pub(super) fn set_amnesia_mark(fs: &dyn Fs, dir: &Path, unknown: bool) -> Result<(), Error> {
    let path = dir.join(AMNESIA_MARK);
    let change = || match unknown {
        // An existing mark may name a lost commit.
        true if fs.size(&path).is_ok() => Ok(()),
        true => fs.create(&path, Existing::Replace).map(drop),
        false => remove_if_present(fs, &path),
    };
    change().and_then(|()| synced(fs.sync_dir(dir))).map_err(|e| Error::disk("mark", &path, &e))
}

fn check(path: &Path) -> Result<(), Error> {
    let attributes = exists(path)?;
    if attributes.permissions().mode() & 0o200 == 0 {
        return Err(Error::DirectoryNotWritable(path.to_owned()));
    }
    Ok(())
}

/// Checks that the path is a directory, which may be read-only. Returns its attributes.
pub(super) fn exists(path: &Path) -> Result<fs::Metadata, Error> {
    if path.as_os_str().as_bytes().len() > DATA_DIR_PATH_MAX {
        return Err(Error::PathTooLong);
    }
    let owned = || path.to_owned();
    let attributes = fs::metadata(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Error::DirectoryMissing(owned()),
        io::ErrorKind::NotADirectory => Error::NotADirectory(owned()),
        io::ErrorKind::PermissionDenied => Error::DirectoryNotAccessible(owned()),
        _ => Error::DirectoryUnknown { path: owned(), reason: reason(&error) },
    })?;
    if !attributes.is_dir() {
        return Err(Error::NotADirectory(owned()));
    }
    Ok(attributes)
}

/// Returns the reason of an error. For two errors that a path can cause, the text is that of libuv.
fn reason(error: &io::Error) -> String {
    match error.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
        Some(rustix::io::Errno::NAMETOOLONG) => "name too long".into(),
        Some(rustix::io::Errno::LOOP) => "too many symbolic links encountered".into(),
        _ => error.to_string(),
    }
}

/// Lock on a directory. It is released explicitly when dropped: closing the file is not enough, because a
/// child process that another thread has just forked keeps it open until it executes its program.
#[derive(Debug)]
pub(super) struct Lock(fs::File);

impl Lock {
    /// Whether the directory has another lock file than this one, and so may be that of another node.
    pub(super) fn is_replaced(&self, dir: &Path) -> bool {
        let files = self.0.metadata().and_then(|own| Ok((own, fs::metadata(dir.join(LOCK_NAME))?)));
        files.is_ok_and(|(own, found)| (own.dev(), own.ino()) != (found.dev(), found.ino()))
    }

    /// Locks an open file.
    pub(super) fn take(file: fs::File, path: &Path) -> Result<Lock, Error> {
        use rustix::io::Errno;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Lock(file)),
            Err(Errno::WOULDBLOCK) => Err(Error::Locked),
            Err(e) => Err(Error::Lock(describe("lock", path, &e.into()))),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Unlocking a locked file cannot fail. The file is closed next in any case.
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

pub(super) fn lock(dir: &Path) -> Result<Lock, Error> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let path = dir.join(LOCK_NAME);
    let file = open_existing(&mut options, &path).map_err(|e| Error::Lock(describe("open", &path, &e)))?;
    Lock::take(file, &path)
}

/// Removes temporary files. Files that cannot be removed stay.
fn tidy(fs: &dyn Fs, dir: &Path) {
    let Ok(listing) = Listing::scan(fs, dir) else { return };
    for name in listing.leftovers {
        match fs.remove(&dir.join(&name)) {
            Ok(()) => tracing::info!(name, "removed an unfinished file"),
            Err(error) => tracing::warn!(name, %error, "cannot remove an unfinished file"),
        }
    }
}

#[cfg(test)]
#[path = "directory_test.rs"]
mod tests;
