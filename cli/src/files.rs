//! Files of SQLite databases, together with those that SQLite creates beside them.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use dqlite::tooling::link_files::{LINK_BYTES_MAX, is_link};

/// Creates a file for data that only its owner may read.
pub fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Returns the path of a file that belongs to this one.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// Removes a file with those that SQLite may have created beside it.
pub fn remove(path: &Path) {
    remove_companions(path);
    let _ = fs::remove_file(path);
}

/// Removes the files that SQLite may have created beside this one.
pub fn remove_companions(path: &Path) {
    for suffix in ["-wal", "-shm", "-journal"] {
        let _ = fs::remove_file(beside(path, suffix));
    }
}

/// Whether a path leads to a link file, as `dqlite link` writes it.
pub fn is_link_file(path: &Path) -> bool {
    let mut start = Vec::new();
    let mut read = |file: File| file.take(LINK_BYTES_MAX as u64).read_to_end(&mut start);
    path.is_file() && File::open(path).and_then(&mut read).is_ok() && is_link(&start)
}
