//! Places that can hold the files of a continuous backup: a directory, or a bucket of S3 (see [`crate::backup::storage::s3`]).

mod https;
mod s3;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::backup::storage::s3::Bucket;

/// Place for complete files, which never change. Readers see a file whole or not at all.
pub trait Storage: Send + Sync {
    /// Creates a directory on this machine for files that are not complete yet, and returns its path.
    fn work_directory(&self) -> io::Result<PathBuf>;

    /// Lists the names of all files.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Opens a file to read it. If there is none, the error has the kind `NotFound`.
    fn open(&self, name: &str) -> io::Result<File>;

    /// Stores a file of the work directory under this name. The file is complete and synced, and is moved.
    fn add(&self, file: &Path, name: &str) -> io::Result<()>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// Returns the storage at a location, which is the path of a directory or begins with `s3://`.
pub fn at(location: &str) -> io::Result<Box<dyn Storage>> {
    match location.split_once("://") {
        Some(("s3", path)) => Ok(Box::new(Bucket::from_environment(path)?)),
        Some(_) => Err(io::Error::other("a backup can be in a directory, or in s3://BUCKET/PREFIX")),
        None => Ok(Box::new(Directory(location.into()))),
    }
}

/// Directory on this machine. It is also the work directory, so that a file only needs its name.
struct Directory(PathBuf);

impl Storage for Directory {
    fn work_directory(&self) -> io::Result<PathBuf> {
        fs::create_dir_all(&self.0)?;
        Ok(self.0.clone())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.0)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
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
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
