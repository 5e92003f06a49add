//! Files of SQLite databases, together with those that SQLite creates beside them.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use dqlite::tooling::link_files::{LINK_BYTES_MAX, Uri, is_link};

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

/// Returns as much of a regular file as a link may have.
fn start_of(path: &Path) -> Option<Vec<u8>> {
    // Opening a pipe would wait for a writer.
    if !path.is_file() {
        return None;
    }
    let mut start = Vec::new();
    File::open(path).ok()?.take(LINK_BYTES_MAX as u64).read_to_end(&mut start).ok()?;
    Some(start)
}

/// Whether a path leads to a link file, as `dqlite link` writes it.
pub fn is_link_file(path: &Path) -> bool {
    start_of(path).is_some_and(|start| is_link(&start))
}

/// Returns the name of the database to which a file is a link, if it is one.
pub fn linked_database(path: &Path) -> Option<String> {
    Uri::from_link(&start_of(path)?).ok().map(|uri| uri.name)
}
