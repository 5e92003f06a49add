//! Maintains the empty file `read-leases`, which tells a restarted server that its clients may still hold
//! [read leases].
//!
//! A [read lease](crate::raft::read_leases) is the leader's promise to a client that a database will not
//! change for a short time, so that the client can read from its own cache. The leader tracks these promises
//! only in memory. If the leader crashed, restarted quickly and accepted a write or voted for another leader,
//! the client would read stale data.
//!
//! The leader therefore creates the file durably before it grants the first lease. A clean stop removes the
//! file after the last lease has ended. A server that finds the file at startup assumes that it has crashed
//! with leases outstanding. It waits for the maximum duration of a lease before it accepts writes or votes.
//!
//! [read leases]: ../../docs/internals/glossary.md#read-lease

use super::directory::LockedDirectory;
use super::error::Error;
use super::fs::{Fs, IfFileExists};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Name of the marker file, which is always empty. Canonical's original C implementation ignores the file.
pub(super) const LEASE_MARK: &str = "read-leases";

/// A handle to the file `read-leases` of one data directory.
#[derive(Clone)]
pub struct LeaseMark {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
}

impl LockedDirectory {
    /// Returns a handle to the file `read-leases` of this directory.
    pub fn lease_mark(&self) -> LeaseMark {
        LeaseMark { fs: self.fs.clone(), directory: self.path.clone() }
    }
}

impl LeaseMark {
    /// Returns true unless the file is certainly absent. If `stat` fails for another reason, assuming that
    /// the file exists is safe, and costs only a short wait at startup.
    pub fn may_exist(&self) -> bool {
        !self.fs.size(&self.path()).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Creates the file durably. This must succeed before a read lease is granted.
    pub fn set(&self) -> Result<(), Error> {
        let created = self.fs.create(&self.path(), IfFileExists::Replace).map(drop);
        let synced = created.and_then(|()| self.fs.sync_dir(&self.directory));
        synced.map_err(|error| Error::disk("create", &self.path(), &error))
    }

    /// Removes the file if it exists. Errors are ignored and nothing is synced: if the file stays, or
    /// reappears after a power failure, the next start merely waits without need.
    pub fn remove(&self) {
        if self.may_exist() {
            let _ = self.fs.remove(&self.path());
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(LEASE_MARK)
    }
}
