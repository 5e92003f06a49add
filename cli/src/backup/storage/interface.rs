//! Operations that a continuous backup needs of its storage.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Name of the file by which writers exclude each other.
pub const LOCK: &str = "writer";

/// File in a storage.
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    /// Size in bytes.
    pub size: u64,
}

/// Place for complete files. Readers see a file whole or not at all.
pub trait Storage: Send + Sync {
    /// Creates a directory on this machine for files that are not complete yet, and returns its path.
    fn work_directory(&self) -> io::Result<PathBuf>;

    /// Excludes the writers of all machines. `work` is the work directory, which the caller has locked. If it
    /// takes time to find out whether another writer is alive, `waiting` gets a sentence about that.
    fn lock(&self, work: &File, waiting: &dyn Fn(&str)) -> io::Result<Box<dyn Lock>>;

    /// Lists all files.
    fn list(&self) -> io::Result<Vec<Entry>>;

    /// Opens a file to read it. If there is none, the error has the kind `NotFound`.
    fn open(&self, name: &str) -> io::Result<File>;

    /// Stores a file of the work directory under this name. The file is complete and synced, and is moved.
    fn add(&self, file: &Path, name: &str) -> io::Result<()>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// Right to write to a storage.
pub trait Lock: Send + Sync {
    /// Fails if the right has passed to another writer.
    fn confirm(&self) -> io::Result<()>;

    /// Lets the next writer begin without a wait.
    fn release(&self);
}
