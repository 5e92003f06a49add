//! Provides small file operations for the subcommands that read or write local SQLite files.
//!
//! SQLite creates `-wal`, `-shm` and `-journal` files next to a database file. [`remove`] deletes them
//! together with the database, so that a later database at the same path does not pick them up.
//!
//! A path may also hold a *[link file]*: a small text file that stands in place of an SQLite file and names a
//! database in a cluster. This module has functions to recognise and read link files. It also catches a
//! likely mistake: a user passes the path of a link file, such as `app.db`, to a subcommand that expects the
//! name of a database in the cluster.
//!
//! [link file]: ../../docs/internals/glossary.md#link-file

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use dqlite::tooling::link_files::{LINK_BYTES_MAX, Uri, is_link};

/// The first bytes of every SQLite database.
pub const DATABASE_START: &[u8] = b"SQLite format 3\0";

/// Opens a file for reading and writing, without truncating it. If the file does not exist, creates it with
/// access for its owner only.
pub fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Discards the content of `file`, and moves its position to the start.
///
/// A file that is already empty is not truncated. After a truncation, ext4 assumes that the file is being
/// replaced in place, and makes the next `close` wait until all new content is on its way to the disk. A
/// restore would wait for that before its integrity check, instead of during the check.
pub fn make_empty(mut file: &File) -> io::Result<()> {
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    file.rewind()
}

/// Returns `path` with `suffix` appended to the file name, for example `app.db-wal` for `app.db`.
pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// Removes an SQLite database file and its `-wal`, `-shm` and `-journal` files. Errors are ignored.
pub fn remove(path: &Path) {
    remove_side_files(path);
    let _ = fs::remove_file(path);
}

/// Removes the `-wal`, `-shm` and `-journal` files of the database at `path`, but not the database. Errors
/// are ignored.
pub fn remove_side_files(path: &Path) {
    for suffix in ["-wal", "-shm", "-journal"] {
        let _ = fs::remove_file(beside(path, suffix));
    }
}

/// Returns the first bytes of a regular file, up to the maximum size of a link file.
pub fn start_of(path: &Path) -> Option<Vec<u8>> {
    // Opening a named pipe would block until it has a writer.
    if !path.is_file() {
        return None;
    }
    let mut start = Vec::new();
    File::open(path).ok()?.take(LINK_BYTES_MAX as u64).read_to_end(&mut start).ok()?;
    Some(start)
}

/// Returns whether `path` leads to a link file, as `dqlite link` writes it.
pub fn is_link_file(path: &Path) -> bool {
    start_of(path).is_some_and(|start| is_link(&start))
}

/// Returns the database URI in the link file at `path`, or `None` if there is no valid link file.
pub fn link_uri(path: &Path) -> Option<Uri> {
    Uri::from_link(&start_of(path)?).ok()
}

/// Fails if `name`, which should be the name of a database, is the path of a link file for a database with a
/// different name. The user then probably means the linked database.
pub fn refuse_link_as_database(name: &str) -> Result<()> {
    let linked = link_uri(Path::new(name)).map(|uri| uri.name);
    let Some(linked) = linked.filter(|linked| linked != name) else { return Ok(()) };
    Err(anyhow!(
        "{name} is a link to the database {linked}: give the name of that database instead of the link \
         file's path. Nothing was changed"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::time::SystemTime;

    #[test]
    fn only_a_file_with_content_is_truncated() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"old content").unwrap();
        make_empty(&file).unwrap();
        assert_eq!((file.metadata().unwrap().len(), file.stream_position().unwrap()), (0, 0));
        // Any truncation would set the modification time.
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        make_empty(&file).unwrap();
        assert_eq!(file.metadata().unwrap().modified().unwrap(), SystemTime::UNIX_EPOCH);
    }
}
