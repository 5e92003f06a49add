//! Opens, locks and bootstraps a node's data directory before the node runs.
//!
//! Two nodes that used the same directory would corrupt each other's log. The types here enforce the order of
//! the steps. Creating a node yields a [`DataDirectory`], whose path has been checked. Starting the node
//! turns that into a [`LockedDirectory`], and only a locked directory can be bootstrapped (given the first
//! configuration of a new cluster) or loaded. All steps run on the caller's thread.
//!
//! The lock is an `flock` on the empty file `dqlite-lock`. [C dqlite] (Canonical's original C implementation)
//! has used the same lock since 1.16.5, so the two implementations exclude each other. An `flock` also
//! excludes a second node in the same process. Temporary files of an interrupted run are removed only under
//! the lock, so merely creating a node on a directory that is in use changes nothing.
//!
//! This module also names the *marker files*, whose mere existence records a fact about the server, for
//! example that the server must not vote.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::error::{Error, describe, synced};
use super::file_names::{ClosedName, DataDirectoryListing};
use super::fs::{Disk, Fs, IfFileExists, open_existing, remove_if_present, write_file};
use super::load::{self, LoadedState};
use super::load_closed::LoadShortcut;
use super::metadata::RaftMetadata;
use super::position_files;
use super::segment;
use super::set_aside::REMOVED_PREFIX;
use crate::config::DATA_DIR_PATH_MAX;
use crate::raft::{Configuration, Entry, EntryKind, Index, Term};
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// Name of the empty file on which a running node holds an exclusive `flock`.
pub const LOCK_NAME: &str = "dqlite-lock";
/// Name of the file that marks a server with [`amnesia`](crate::raft::amnesia), which must not vote. The file
/// is empty, or holds the position of a lost commit. C dqlite ignores the file.
pub(super) const AMNESIA_MARK: &str = "past-unknown";
/// Name of the file that keeps a bootstrap node from starting, because another cluster counts this server as
/// a member. The file contains the explanation. C dqlite ignores the file.
pub const OTHER_CLUSTER_MARK: &str = "other-cluster";
/// Name of the file that keeps a clone from starting, because the same server is running with another
/// directory. The file contains the explanation. C dqlite ignores the file.
pub const CLONE_MARK: &str = "copied";

/// Writes a marker file such as [`OTHER_CLUSTER_MARK`] with the content `text`, atomically and durably. A
/// failure is only logged, because the running node stays out of its cluster in any case.
pub fn write_mark(directory: &Path, name: &str, text: &str) {
    if let Err(error) = write_file(&Disk, directory, name, format!("{text}\n").as_bytes()) {
        tracing::error!(%error, "cannot write {}", directory.join(name).display());
    }
}

/// Returns the text of a marker file that `write_mark` has written, or `None` if there is no such file.
///
/// The existence of the file is what keeps a node from starting. So a file that cannot be read must not
/// count as absent, and this function then fails with a message for the operator.
pub fn read_mark(directory: &Path, name: &str) -> Result<Option<String>, String> {
    let path = directory.join(name);
    match fs::read(&path) {
        Ok(content) => Ok(Some(String::from_utf8_lossy(&content).into_owned())),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(format!(
            "cannot read the marker file {}, which explains why this directory must not be started: {error}",
            path.display()
        )),
    }
}

/// Name of the empty file that records that the node has run with TLS, so that a start without TLS can warn.
/// C dqlite ignores the file.
pub(super) const ENCRYPTION_MARK: &str = "tls-in-use";
/// Term of the first log entry, which holds the bootstrap configuration.
const BOOTSTRAP_TERM: Term = Term(1);

/// A data directory that exists and is writable, but is not locked yet.
#[derive(Clone)]
pub struct DataDirectory {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
}

impl DataDirectory {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that `path` is a writable directory. If no other node has locked the directory, also removes
    /// the temporary files of an interrupted run.
    ///
    /// Damaged metadata (the term and the vote) is an error here only if the directory has neither a log nor
    /// a snapshot. Otherwise the decision is left to the start of the node, which may be able to repair the
    /// directory.
    pub fn open(path: &Path) -> Result<DataDirectory, Error> {
        DataDirectory::open_on(Arc::new(Disk), path)
    }

    /// Like [`open`](DataDirectory::open), but performs the file operations through `fs`, so that tests can
    /// inject faults.
    pub fn open_on(fs: Arc<dyn Fs>, path: &Path) -> Result<DataDirectory, Error> {
        check(path)?;
        // Make the path absolute, because the host application may change its working directory later.
        let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let directory = DataDirectory { fs, path: path.clone() };
        let listing = DataDirectoryListing::scan(&*directory.fs, path).unwrap_or_default();
        // Locking creates the lock file, so take the lock only if there is something to remove.
        if !listing.leftovers.is_empty()
            && let Ok(_lock) = lock(path)
        {
            tidy(&*directory.fs, path);
        }
        if !listing.has_history() {
            RaftMetadata::read(&*directory.fs, path)?.check_size()?;
        }
        Ok(directory)
    }

    /// Returns the path of the file `tls-in-use` if that file exists, which means that the node has run with
    /// TLS.
    pub fn encryption_mark(&self) -> Option<PathBuf> {
        Some(self.path.join(ENCRYPTION_MARK)).filter(|path| self.fs.size(path).is_ok())
    }

    /// Locks the directory until the result is dropped, and removes temporary files. The term and the vote
    /// are read only after the lock is taken, because the previous holder of the lock may have changed them.
    pub fn lock(&self) -> Result<LockedDirectory, Error> {
        let lock = lock(&self.path)?;
        tidy(&*self.fs, &self.path);
        let metadata = RaftMetadata::read(&*self.fs, &self.path)?;
        let held = self.fs.with_open_dir(&self.path);
        let held = held.map_err(|e| Error::Lock(describe("open", &self.path, &e)))?;
        let fs = held.unwrap_or_else(|| Arc::clone(&self.fs));
        Ok(LockedDirectory { fs, path: self.path.clone(), metadata, lock: Arc::new(lock) })
    }
}

/// A data directory whose lock is held, so that no other node or command can use the directory.
pub struct LockedDirectory {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
    pub(super) metadata: RaftMetadata,
    pub(super) lock: Arc<DataDirectoryLock>,
}

impl LockedDirectory {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the counter of the bytes that were read from the directory since it was locked.
    pub fn bytes_read(&self) -> Arc<AtomicU64> {
        self.fs.bytes_read()
    }

    /// Returns the size in bytes of the files that a full load reads: the newest snapshot and the log.
    pub fn bytes_to_load(&self) -> u64 {
        let listing = DataDirectoryListing::scan(&*self.fs, &self.path).unwrap_or_default();
        let mut names = Vec::from_iter(listing.snapshots.last().map(ToString::to_string));
        names.extend(listing.closed.iter().map(ToString::to_string));
        names.extend(listing.open.iter().map(ToString::to_string));
        names.iter().filter_map(|name| self.fs.size(&self.path.join(name)).ok()).sum()
    }

    /// Returns the term and the vote on disk.
    pub fn metadata(&self) -> RaftMetadata {
        self.metadata
    }

    /// Makes a new directory the start of a cluster, by writing `configuration` as log entry 1. Does nothing
    /// if the directory has been used before.
    ///
    /// The segment with that entry is written before the term. If the process crashes between the two writes,
    /// [`load`](LockedDirectory::load) adds the missing term. In the opposite order, a crash would leave a
    /// directory that counts as used but has no configuration.
    pub fn bootstrap(&mut self, configuration: &Configuration) -> Result<(), Error> {
        let listing = DataDirectoryListing::scan(&*self.fs, &self.path)
            .map_err(|e| Error::Bootstrap(describe("list", &self.path, &e)))?;
        // Healing (the automatic repair at startup) may have moved all files away. Such a directory looks
        // new, but belongs to an existing cluster and must not be bootstrapped again.
        let has_removed = self.fs.size(&self.path.join(format!("{REMOVED_PREFIX}1"))).is_ok();
        let is_healed = has_removed && has_amnesia_mark(&*self.fs, &self.path)?;
        if self.metadata.term != Term(0) || listing.has_history() || is_healed {
            return Ok(());
        }
        self.id_file().remove().map_err(Error::Bootstrap)?;
        position_files::forget(&*self.fs, &self.path)
            .map_err(|e| Error::Bootstrap(describe("remove old files in", &self.path, &e)))?;
        let entry = Entry { term: BOOTSTRAP_TERM, kind: EntryKind::Change, payload: configuration.encode() };
        write_closed(&*self.fs, &self.path, Index(1), &[entry])
            .map_err(|e| Error::Bootstrap(describe("write the first segment in", &self.path, &e)))?;
        self.metadata
            .write(&*self.fs, &self.path, BOOTSTRAP_TERM, None)
            .map_err(|e| Error::Bootstrap(e.to_string()))
    }

    /// Creates the file `tls-in-use`, unless it exists.
    pub fn set_encryption_mark(&self) -> Result<(), Error> {
        let path = self.path.join(ENCRYPTION_MARK);
        if self.fs.size(&path).is_ok() {
            return Ok(());
        }
        let created = self.fs.create(&path, IfFileExists::Replace).and_then(|_| self.fs.sync_dir(&self.path));
        created.map_err(|e| Error::disk("create", &path, &e))
    }

    /// Returns the position that the file `committed` records. The caller may trust the position only if the
    /// log contains an entry with that index and term.
    pub fn recorded_commit(&self) -> Option<(Index, Term)> {
        let committed = position_files::CommitPosition::read(&*self.fs, &self.path)?;
        Some((committed.index, committed.term))
    }

    /// Reads the snapshot and the log, and cleans up after a crash. The uncompressed content of the snapshot
    /// is returned as bytes in [`LoadedState`].
    pub fn load(&mut self, recovery: load::AutoRecovery) -> Result<LoadedState, Error> {
        self.load_with(recovery, |content| {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes).map_err(|e| e.to_string())?;
            Ok(bytes.into())
        })
    }

    /// Like [`load`](LockedDirectory::load), but streams the content of the snapshot to `restore`, which must
    /// read the content to its end. If `restore` fails, none of the planned repairs is made.
    pub fn load_with<T>(
        &mut self,
        recovery: load::AutoRecovery,
        restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
    ) -> Result<LoadedState<T>, Error> {
        load::load(self, recovery, restore, None)
    }

    /// Like [`load_with`](LockedDirectory::load_with), with a shortcut for the log. Any part of the snapshot
    /// that `restore` does not read stays unverified.
    pub fn load_quickly<T>(
        &mut self,
        recovery: load::AutoRecovery,
        restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
        shortcut: LoadShortcut<'_>,
    ) -> Result<LoadedState<T>, Error> {
        load::load(self, recovery, restore, Some(shortcut))
    }
}

/// Returns whether `dir` contains segments or snapshots, and so records the servers of its cluster.
pub fn has_log(dir: &Path) -> bool {
    DataDirectoryListing::scan(&Disk, dir).is_ok_and(|listing| listing.has_history())
}

/// Writes `entries` durably as one closed segment whose first entry has the index `first`.
pub(super) fn write_closed(fs: &dyn Fs, dir: &Path, first: Index, entries: &[Entry]) -> io::Result<()> {
    let last = Index(first.0 + entries.len() as u64 - 1);
    write_file(fs, dir, &ClosedName::new(first, last).to_string(), &segment::encode_closed(entries))
}

/// Returns whether the file [`AMNESIA_MARK`] exists.
pub(super) fn has_amnesia_mark(fs: &dyn Fs, dir: &Path) -> Result<bool, Error> {
    let path = dir.join(AMNESIA_MARK);
    match fs.size(&path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::Load(describe("look at", &path, &e))),
    }
}

/// Durably creates the file [`AMNESIA_MARK`] if `unknown` is true, and durably removes the file otherwise.
pub(super) fn set_amnesia_mark(fs: &dyn Fs, dir: &Path, unknown: bool) -> Result<(), Error> {
    let path = dir.join(AMNESIA_MARK);
    let change = || match unknown {
        // Do not truncate an existing file, which may hold the position of a lost commit.
        true if fs.size(&path).is_ok() => Ok(()),
        true => fs.create(&path, IfFileExists::Replace).map(drop),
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

/// Checks that `path` is a directory, and returns its attributes. A read-only directory is accepted.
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

/// Returns the text of an error from `stat`. For two errors that a bad path can cause, the text is libuv's
/// wording, which C dqlite reports.
fn reason(error: &io::Error) -> String {
    match error.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
        Some(rustix::io::Errno::NAMETOOLONG) => "name too long".into(),
        Some(rustix::io::Errno::LOOP) => "too many symbolic links encountered".into(),
        _ => error.to_string(),
    }
}

/// An exclusive `flock` on the lock file of a directory.
///
/// Dropping the value unlocks the file explicitly. Closing the file would not be enough: if another thread
/// has just forked, the child process shares the open file, and with it the lock, until the child calls
/// `exec`.
#[derive(Debug)]
pub(super) struct DataDirectoryLock(fs::File);

impl DataDirectoryLock {
    /// Returns whether the lock file in `dir` is a different file from the locked file. In that case the
    /// directory was replaced, and may belong to another node.
    pub(super) fn is_replaced(&self, dir: &Path) -> bool {
        let files = self.0.metadata().and_then(|own| Ok((own, fs::metadata(dir.join(LOCK_NAME))?)));
        files.is_ok_and(|(own, found)| (own.dev(), own.ino()) != (found.dev(), found.ino()))
    }

    /// Locks `file` without waiting. Fails with [`Error::Locked`] if the lock is held elsewhere.
    pub(super) fn take(file: fs::File, path: &Path) -> Result<DataDirectoryLock, Error> {
        use rustix::io::Errno;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(DataDirectoryLock(file)),
            Err(Errno::WOULDBLOCK) => Err(Error::Locked),
            Err(e) => Err(Error::Lock(describe("lock", path, &e.into()))),
        }
    }
}

impl Drop for DataDirectoryLock {
    fn drop(&mut self) {
        // Unlocking a locked file cannot fail, and the file is closed next in any case.
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Locks the directory `dir`, and creates its lock file if necessary.
pub(super) fn lock(dir: &Path) -> Result<DataDirectoryLock, Error> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let path = dir.join(LOCK_NAME);
    let file = open_existing(&mut options, &path).map_err(|e| Error::Lock(describe("open", &path, &e)))?;
    DataDirectoryLock::take(file, &path)
}

/// Removes the temporary files of an interrupted run. A file that cannot be removed is logged and left in
/// place.
fn tidy(fs: &dyn Fs, dir: &Path) {
    let Ok(listing) = DataDirectoryListing::scan(fs, dir) else { return };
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
