//! File that marks a server whose clients may hold [read leases](crate::raft::read_leases). It is durable
//! before the first one is granted, and removed by a stop that has waited for the last one. So only a start
//! after a crash finds it. The C library and early 0.1.0 ignore it.

use super::directory::LockedDirectory;
use super::error::Error;
use super::fs::{Existing, Fs};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Name of the file, which is empty.
pub(super) const LEASE_MARK: &str = "read-leases";

/// Access to the mark of one directory.
#[derive(Clone)]
pub struct LeaseMark {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
}

impl LockedDirectory {
    /// Returns access to the mark of this directory.
    pub fn lease_mark(&self) -> LeaseMark {
        LeaseMark { fs: self.fs.clone(), directory: self.path.clone() }
    }
}

impl LeaseMark {
    /// Whether the file may exist. A doubt costs only a short wait.
    pub fn may_exist(&self) -> bool {
        !self.fs.size(&self.path()).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Creates the file, durably.
    pub fn set(&self) -> Result<(), Error> {
        let created = self.fs.create(&self.path(), Existing::Replace).map(drop);
        let synced = created.and_then(|()| self.fs.sync_dir(&self.directory));
        synced.map_err(|error| Error::disk("create", &self.path(), &error))
    }

    /// Removes the file if it exists. If it stays, or returns after a power failure, the next start waits
    /// without need, so errors are ignored.
    pub fn remove(&self) {
        if self.may_exist() {
            let _ = self.fs.remove(&self.path());
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(LEASE_MARK)
    }
}
