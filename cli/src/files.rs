//! Files of SQLite databases, together with those that SQLite creates beside them.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use dqlite::tooling::link_files::{LINK_BYTES_MAX, Uri, is_link};

use crate::output::print_warning;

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

/// Returns the URI in a file, if that is a link.
pub fn link_uri(path: &Path) -> Option<Uri> {
    Uri::from_link(&start_of(path)?).ok()
}

/// Fails if a `name` that should be that of a database is the path of a link to another one.
pub fn refuse_link_as_database(name: &str) -> Result<()> {
    let Some(linked) = other_database_at(name) else { return Ok(()) };
    Err(anyhow!("{name} is a link to the database {linked}: name that. Nothing was changed"))
}

/// Warns of such a `name`, for the commands that accept it in 0.1.0.
pub fn warn_of_link_as_database(name: &str) {
    if let Some(linked) = other_database_at(name) {
        print_warning(&format!(
            "{name} is a link to the database {linked}, but this command writes a database named {name}"
        ));
    }
}

fn other_database_at(path: &str) -> Option<String> {
    link_uri(Path::new(path)).map(|uri| uri.name).filter(|linked| linked != path)
}
