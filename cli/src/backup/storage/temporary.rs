//! Creates private working directories for a continuous backup in `TMPDIR`.
//!
//! A backup needs local space for temporary files, for example for files that it is about to upload to S3. If
//! the process is killed, the next run must find those files, in order to remove them. So the name of a
//! working directory is not random, but a hash of the path or URL of the backup.
//!
//! Because the name is predictable, another user could create the directory first. So a directory is used
//! only if it belongs to the current user and is not a symbolic link. New directories get the mode 0700.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};

use crate::error::{into_io, reworded};

/// Returns the path of the working directory for `identity`, such as the location of a backup. Equal
/// identities get the same path.
pub fn directory_of(identity: &[u8]) -> PathBuf {
    let hash = digest(&SHA256, identity);
    std::env::temp_dir().join(format!("dqlite-backup-{}", hex::encode(&hash.as_ref()[..8])))
}

/// Creates the directory `path` with access only for the current user. Succeeds if the directory already
/// exists and belongs to that user.
pub fn create_private(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(unwritable(error)),
        _ if is_own(path) => Ok(()),
        _ => Err(io::Error::other(format!("{} belongs to another user", path.display()))),
    }
}

/// Returns whether `path` is a directory that belongs to the current user. Other users may be able to create
/// directories in `TMPDIR`.
pub fn is_own(path: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == user)
}

/// Wraps an error from writing to `TMPDIR` in a message that names the directory and says how to choose a
/// different one.
pub fn unwritable(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    into_io(reworded(error, |error| {
        format!("cannot write to {}: {error}. Set TMPDIR to use another directory", directory.display())
    }))
}
