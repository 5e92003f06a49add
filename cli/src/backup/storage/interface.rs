//! Defines the operations that a continuous backup needs from its storage, so that the same code can write to
//! a directory and to an S3 bucket.
//!
//! [`Storage`] is a collection of named files that can be listed, read, added and removed. A file is never
//! modified in place. The writer prepares each file in a local work directory, and then adds it in one atomic
//! step, so readers see the whole file or nothing.
//!
//! [`WriterLock`] makes sure that only one process writes to a backup. In a directory it is a file lock. S3
//! has no locks, so there it is a lease: an object that the writer rewrites regularly, and that another
//! process may take over when the rewrites stop.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// Name of the lock file, or of the lease object in S3.
pub const LOCK: &str = "writer";

/// The key in [`Notes`] of the note that covers all databases of a backup. No database has the empty name.
pub const SET_NOTE: &str = "";
/// The file that holds the note [`SET_NOTE`] in a directory, where there is no lease to hold it.
pub const SET_NOTE_FILE: &str = ".progress";

/// The error kind for an object that S3 has moved to an archival storage class, where it cannot be read.
pub const ARCHIVED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// Short texts, by database name, that are stored with each renewal of a lease. The writer uses these notes
/// to record that databases are idle, without paying for an extra request.
pub type Notes = Arc<Mutex<BTreeMap<String, String>>>;

/// A file in the listing of a storage.
#[derive(Debug, Clone)]
pub struct StorageEntry {
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// When the file was last written, in milliseconds since 1970, or 0 if the storage does not say.
    pub modified_ms: u64,
}

/// The result of [`Storage::list_range`].
pub struct ListedRange {
    pub entries: Vec<StorageEntry>,
    /// Whether the listing has stopped before the last file.
    pub has_more: bool,
}

/// A directory or S3 prefix that holds the files of a backup. Readers see each file completely or not at all.
pub trait Storage: Send + Sync {
    /// Returns the local directory in which the writer prepares files, and creates that directory if
    /// necessary.
    fn work_directory(&self) -> io::Result<PathBuf>;

    /// Takes the lock that excludes other writers, including writers on other machines.
    ///
    /// `work` is the open work directory, which the caller has already locked. `waiting` gets a message for
    /// the user if it takes time to find out whether another writer is alive. `set_notes` is given for a
    /// subdirectory of a backup of all databases, and holds the notes of that backup's lease.
    fn lock(
        &self,
        work: &File,
        waiting: &dyn Fn(&str),
        set_notes: Option<&Notes>,
    ) -> io::Result<Box<dyn WriterLock>>;

    /// Returns the storage for the subdirectory `name`. In S3, both share connections and credentials.
    fn folder(&self, name: &str) -> Box<dyn Storage>;

    /// Reads the notes in the lease of the last writer. A directory has a lease if it is a copy of a bucket.
    /// For a subdirectory of a backup of all databases, these may be the notes of that backup. An error
    /// counts as no notes, because a backup is valid without them.
    fn notes(&self) -> BTreeMap<String, String>;

    /// Lists the files. The listing of a directory also includes its subdirectories.
    fn list(&self) -> io::Result<Vec<StorageEntry>>;

    /// Lists at least the files whose names sort after `after` and up to `until`. `None` means no limit.
    fn list_range(&self, _after: Option<&str>, _until: Option<&str>) -> io::Result<ListedRange> {
        Ok(ListedRange { entries: self.list()?, has_more: false })
    }

    /// Returns a name for the storage that means the same on every machine, however the user has spelt it.
    fn global_name(&self) -> String;

    /// Returns whether each operation is a request to a server, as in S3.
    fn is_remote(&self) -> bool;

    /// Returns the number of bytes that can still be stored, or `u64::MAX` if no limit is known.
    fn free_space(&self) -> u64 {
        u64::MAX
    }

    /// Lists the names of the subdirectories.
    fn folders(&self) -> io::Result<Vec<String>>;

    /// Opens a file for reading. If the file does not exist, the error has the kind `NotFound`.
    fn open(&self, name: &str) -> io::Result<File>;

    /// Moves `file` from the work directory into the storage, under `name`. The file must be complete and
    /// synced.
    fn add(&self, file: &Path, name: &str) -> io::Result<()>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// The exclusive right to write to a storage.
pub trait WriterLock: Send + Sync {
    /// Fails if another writer has taken over. The writer calls this before each change to the storage.
    fn confirm(&self) -> io::Result<()>;

    /// Works like [`WriterLock::confirm`] for a writer that has nothing to write. Sends no request as long as
    /// the lease is being renewed.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the notes if this lock is a lease. Initially they are the notes of the previous writer.
    fn notes(&self) -> Option<&Notes> {
        None
    }

    /// Gives up the lock, so that the next writer need not wait for a lease to expire.
    fn release(&self);
}
