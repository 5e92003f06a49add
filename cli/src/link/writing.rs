//! Writes a [link file] and its hidden backup copy to disk, each of them atomically.
//!
//! A *link file* is a small text file that stands in place of an application's SQLite file, and names a
//! database in a cluster. An SQLite extension in the application reads the link file and connects to the
//! cluster. The application may open the path at any moment. If it found the link file still empty, SQLite
//! would take the file for a new local database, and the application's writes would not be replicated. So
//! [`PreparedLink::new`] writes and syncs the file under a temporary name, and [`PreparedLink::publish`]
//! renames it into place.
//!
//! Applications sometimes delete or truncate what they believe to be their database, which destroys the link
//! file. So the two functions also write a hidden copy of the link file, called its *record*. For `app.db`,
//! the record is `.app.db.dqlite`. If the extension finds the link file missing or empty, it restores the
//! link file from the record.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, bail};
use dqlite::tooling::link_files::{
    CREATED, DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Uri, directory_creation_s, record_path,
};
use tempfile::NamedTempFile;

use super::access::FileAccess;
use crate::error::into_io;
use crate::interruption::remove_on_signal;

/// Reads the start of a regular file: up to [`LINK_BYTES_MAX`] bytes, plus one byte that reveals a file that
/// is too long for a link file. Returns `None` if nothing exists at `path`, and fails if `path` is not a
/// regular file.
pub fn read_start(path: &Path) -> Result<Option<Vec<u8>>> {
    let shown = path.display();
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => found.with_context(|| shown.to_string())?,
    };
    if !metadata.is_file() {
        bail!("{shown} is not a regular file: name the file of the program's database");
    }
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(LINK_BYTES_MAX as u64 + 1).read_to_end(&mut start));
    read.with_context(|| shown.to_string())?;
    Ok(Some(start))
}

/// A link file and its record, completely written and synced under temporary names. Dropping this value
/// removes both files.
pub struct PreparedLink {
    path: PathBuf,
    link: NamedTempFile,
    record: NamedTempFile,
    replaces: bool,
}

impl PreparedLink {
    /// Writes both files under temporary names in the directory of `path`.
    ///
    /// The path is added to `uri`, so that the extension can tell the link file from a copy of it. If the
    /// link file will replace a file, `replaced` has the owner and permissions that both new files get.
    pub fn new(path: &Path, uri: &mut Uri, replaced: Option<&FileAccess>) -> io::Result<PreparedLink> {
        let path = absolute(path)?;
        let directory = path.parent().unwrap_or(&path).canonicalize()?;
        let path = directory.join(path.file_name().ok_or(io::ErrorKind::InvalidInput)?);
        uri.set(ORIGINAL, &path.to_string_lossy());
        let link = write(&directory, uri, replaced)?;
        let mut recorded = uri.clone();
        recorded.set(DIRECTORY, &directory.metadata()?.ino().to_string());
        if let Some(seconds) = directory_creation_s(&path) {
            recorded.set(CREATED, &seconds.to_string());
        }
        let record = write(&directory, &recorded, replaced)?;
        Ok(PreparedLink { path, link, record, replaces: replaced.is_some() })
    }

    /// Renames the link file and then the record into place, and syncs the directory. If no file was to be
    /// replaced, this fails instead of overwriting a file that has appeared meanwhile.
    pub fn publish(self) -> io::Result<()> {
        let PreparedLink { path, link, record, replaces } = self;
        if replaces { link.persist(&path) } else { link.persist_noclobber(&path) }?;
        match record.persist(record_path(&path)) {
            // The record's name is longer than the link file's, and may exceed the file system's limit. The
            // link file works without a record.
            Err(error) if error.error.kind() == io::ErrorKind::InvalidFilename => {}
            Err(error) => {
                let text = format!("it is a link now, but lacks its record {}", record_path(&path).display());
                return Err(io::Error::other(format!("{text}: {}", error.error)));
            }
            Ok(_) => {}
        }
        sync_directory(&path)
    }
}

fn write(directory: &Path, uri: &Uri, replaced: Option<&FileAccess>) -> io::Result<NamedTempFile> {
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o644)).tempfile_in(directory)?;
    remove_on_signal(file.path().into()).map_err(into_io)?;
    file.write_all(format!("{uri}\n").as_bytes())?;
    if let Some(replaced) = replaced {
        // Write permission on a link file decides who may write to the database, so keep the owner and the
        // mode. If this process may not change the owner, the file stays ours, as it would with a text
        // editor.
        let _ = replaced.give_owner(file.as_file());
        replaced.give_rights(file.as_file())?;
    }
    file.as_file().sync_all()?;
    Ok(file)
}

/// Removes the record of the link file at the absolute path `link`, if there is a record, and syncs the
/// directory.
pub fn remove_record(link: &Path) -> io::Result<()> {
    match fs::remove_file(record_path(link)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename) => {
            Ok(())
        }
        removed => removed.and_then(|()| sync_directory(link)),
    }
}

fn sync_directory(file: &Path) -> io::Result<()> {
    File::open(file.parent().unwrap_or(file))?.sync_all()
}
