//! Handles a data directory whose Raft log belongs to a cluster of which the starting server was never a
//! member.
//!
//! For example, a directory is first used by the server with the id 1, and is then started with the id 2. No
//! configuration in the log contains server 2. We call such a log *foreign*. If server 2 joined a cluster
//! with that log, two unrelated logs could be merged. But deleting the log is wrong too: the id 2 may be a
//! mistake, and the log may be the only copy of the data.
//!
//! So the server starts as a new server with an empty log in memory, and leaves the files where they are. If
//! the id was a mistake, the operator can restart with the right id and finds the log unchanged. If a cluster
//! adds server 2 as a member and connects to it, the id was evidently intended. Only then are the old files
//! moved into a subdirectory `removed-N`, to make room for the new log (see `node/foreign_log.rs`). Until
//! then, the node writes nothing to the log, and does not run its background check for damaged files.

use super::configuration_file::NEWEST_CONFIGURATION;
use super::directory::{DataDirectoryLock, LockedDirectory};
use super::error::Error;
use super::file_names::DataDirectoryListing;
use super::fs::{Fs, remove_if_present};
use super::id_file::ID_FILE;
use super::load::LoadedState;
use super::metadata::{self, RaftMetadata};
use super::position_files::{COMMITTED, TERM_STARTS};
use super::set_aside::{AsideReason, set_aside};
use crate::raft::{Configuration, Index, ServerId, StoredLog, Term};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

/// A foreign log whose files are still in the data directory, although the node has started without them.
#[derive(Clone)]
pub struct ForeignLog {
    /// The last configuration in the foreign log.
    pub configuration: Configuration,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    lock: Weak<DataDirectoryLock>,
}

impl LockedDirectory {
    /// Checks whether the log in `loaded` is foreign, which means that none of its configurations contains
    /// the server `own`. If so, resets `loaded` to the state of a new server, and returns a handle to the
    /// files.
    ///
    /// The log of a server with amnesia (one that may have forgotten votes or entries) is never foreign. Such
    /// a server has been added to the cluster, but has not yet received the entry that adds it.
    pub fn ignore_foreign_log<T>(
        &mut self,
        own: ServerId,
        loaded: &mut LoadedState<T>,
    ) -> Result<Option<ForeignLog>, Error> {
        let first = loaded.snapshot.as_ref().map(|snapshot| snapshot.point.configuration.clone());
        let later = loaded.log.changes().filter_map(|(_, bytes)| Configuration::decode(bytes.clone()).ok());
        let mut all: Vec<Configuration> = first.into_iter().chain(later).collect();
        let is_member = loaded.has_amnesia || all.iter().any(|configuration| configuration.contains(own));
        let Some(configuration) = all.pop().filter(|_| !is_member) else { return Ok(None) };
        // Remove the files with positions in the foreign log, because the new server would take them for
        // positions in its own log. They are only hints, so the foreign log stays usable without them.
        for path in [COMMITTED, TERM_STARTS, NEWEST_CONFIGURATION].map(|name| self.path.join(name)) {
            remove_if_present(&*self.fs, &path).map_err(|e| Error::disk("remove", &path, &e))?;
        }
        self.metadata = RaftMetadata::default();
        loaded.term = Term(0);
        loaded.voted_for = None;
        loaded.snapshot = None;
        loaded.snapshot_sizes.clear();
        loaded.log = StoredLog::new(Index(1), Vec::new());
        let lock = Arc::downgrade(&self.lock);
        Ok(Some(ForeignLog { configuration, fs: self.fs.clone(), path: self.path.clone(), lock }))
    }
}

impl ForeignLog {
    /// Durably moves the files into a new subdirectory `removed-N`, and returns its path. The segments are
    /// moved from the last to the first, so a crash leaves either a shorter foreign log or no log.
    pub fn set_aside(&self) -> io::Result<PathBuf> {
        let _lock = self.lock.upgrade().ok_or_else(|| io::Error::other("the node has stopped"))?;
        let listing = DataDirectoryListing::scan(&*self.fs, &self.path)?;
        let log = listing.closed.iter().rev().map(ToString::to_string);
        let snapshots = listing.snapshots.iter().flat_map(|name| [name.to_string(), name.meta()]);
        let names = [ID_FILE.into()].into_iter().chain(log).chain(snapshots);
        let servers =
            self.configuration.servers.iter().map(|server| format!("{}@{}", server.id, server.address));
        let detail = format!("its nodes were {}", servers.collect::<Vec<_>>().join(", "));
        let folder = set_aside(&*self.fs, &self.path, None, AsideReason::ForeignLog, &detail)?;
        for name in names.chain(metadata::NAMES.map(String::from)) {
            match folder.move_file(&name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => moved?,
            }
            self.fs.sync_dir(&self.path)?;
        }
        Ok(folder.path)
    }
}
