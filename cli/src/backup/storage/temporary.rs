//! Private directories in `TMPDIR`, which the next run of a backup finds again.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};

use crate::error::{into_io, reworded};

/// Returns the path of the directory for whatever has this identity.
pub fn directory_of(identity: &[u8]) -> PathBuf {
    let hash = digest(&SHA256, identity);
    std::env::temp_dir().join(format!("dqlite-backup-{}", hex::encode(&hash.as_ref()[..8])))
}

/// Creates such a directory, unless it exists.
pub fn create_private(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(unwritable(error)),
        _ if is_own(path) => Ok(()),
        _ => Err(io::Error::other(format!("{} belongs to another user", path.display()))),
    }
}

/// Whether a directory exists and belongs to this user. All users may be able to create one in `TMPDIR`.
pub fn is_own(path: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == user)
}

/// Adds the place and the remedy to an error of `TMPDIR`.
pub fn unwritable(error: io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    into_io(reworded(error, |error| {
        format!("cannot write to {}: {error}. TMPDIR names another place", directory.display())
    }))
}
