//! Log of a cluster that never had the server which starts with it, as after a first run under another id.
//!
//! The server starts as a new one. Its id may be a mistake, and the log the only copy of the data, so the
//! files stay where they are until a cluster adds the server, see `node/newcomer.rs`. Until then the store
//! is asked to write nothing, and does not scrub.

use super::committed::{COMMITTED, TERM_STARTS};
use super::directory::{Lock, LockedDirectory, create_removed_folder};
use super::error::Error;
use super::fs::{Fs, remove_if_present};
use super::id_file::ID_FILE;
use super::list::Listing;
use super::load::Loaded;
use super::metadata::{self, Metadata};
use crate::raft::{Configuration, Index, ServerId, StoredLog, Term};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

/// Files of such a log, which the store does not know.
#[derive(Clone)]
pub struct ForeignLog {
    /// Last configuration in the log.
    pub configuration: Configuration,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    lock: Weak<Lock>,
}

impl LockedDirectory {
    /// Empties what was `loaded` if none of its configurations has the server `own`. A server with amnesia
    /// keeps it: it has been added, and has not received that entry yet.
    pub fn disown<T>(&mut self, own: ServerId, loaded: &mut Loaded<T>) -> Result<Option<ForeignLog>, Error> {
        let first = loaded.snapshot.as_ref().map(|snapshot| snapshot.point.configuration.clone());
        let later = loaded.log.changes().filter_map(|(_, bytes)| Configuration::decode(bytes.clone()).ok());
        let mut all: Vec<Configuration> = first.into_iter().chain(later).collect();
        let is_member = loaded.has_amnesia || all.iter().any(|configuration| configuration.contains(own));
        let Some(configuration) = all.pop().filter(|_| !is_member) else { return Ok(None) };
        // The log can do without these hints, which the new server would take for its own.
        for path in [COMMITTED, TERM_STARTS].map(|name| self.path.join(name)) {
            remove_if_present(&*self.fs, &path).map_err(|e| Error::disk("remove", &path, &e))?;
        }
        self.metadata = Metadata::default();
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
    /// Moves the files into a folder `removed-N`, durably, and returns its path. The log becomes shorter at
    /// its end, so a crash leaves a foreign log or none.
    pub fn set_aside(&self) -> io::Result<PathBuf> {
        let _lock = self.lock.upgrade().ok_or_else(|| io::Error::other("the node has stopped"))?;
        let listing = Listing::scan(&*self.fs, &self.path)?;
        let log = listing.closed.iter().rev().map(ToString::to_string);
        let snapshots = listing.snapshots.iter().flat_map(|name| [name.to_string(), name.meta()]);
        let names = [ID_FILE.into()].into_iter().chain(log).chain(snapshots);
        let aside = create_removed_folder(&*self.fs, &self.path)?;
        for name in names.chain(metadata::NAMES.map(String::from)) {
            match self.fs.rename(&self.path.join(&name), &aside.join(&name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => moved.and_then(|()| self.fs.sync_dir(&aside))?,
            }
            self.fs.sync_dir(&self.path)?;
        }
        Ok(aside)
    }
}
