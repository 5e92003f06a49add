//! Link file and its record, as they get onto the disk.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, bail};
use dqlite::tooling::link_files::{DIRECTORY, LINK_BYTES_MAX, ORIGINAL, Uri, record_path};
use tempfile::NamedTempFile;

use super::access::Access;
use crate::error::into_io;
use crate::halfway::remove_at_the_end;

/// First bytes of every SQLite database.
pub const DATABASE_START: &[u8] = b"SQLite format 3\0";

/// Returns as much of a regular file as a link may have, and one byte more. `None` if there is no such name.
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

/// Link and record under temporary names. SQLite would take a link that is still empty for a new database.
pub struct Prepared {
    path: PathBuf,
    link: NamedTempFile,
    record: NamedTempFile,
    replaces: bool,
}

impl Prepared {
    /// Writes both files, and adds the path of the link to the URI. They get the access of a file that the
    /// link replaces.
    pub fn new(path: &Path, uri: &mut Uri, replaced: Option<&Access>) -> io::Result<Prepared> {
        let path = absolute(path)?;
        let directory = path.parent().unwrap_or(&path).canonicalize()?;
        let path = directory.join(path.file_name().ok_or(io::ErrorKind::InvalidInput)?);
        uri.set(ORIGINAL, &path.to_string_lossy());
        let link = write(&directory, uri, replaced)?;
        let mut recorded = uri.clone();
        recorded.set(DIRECTORY, &directory.metadata()?.ino().to_string());
        let record = write(&directory, &recorded, replaced)?;
        Ok(Prepared { path, link, record, replaces: replaced.is_some() })
    }

    /// Gives the link its name, and then the record.
    pub fn publish(self) -> io::Result<()> {
        let Prepared { path, link, record, replaces } = self;
        if replaces { link.persist(&path) } else { link.persist_noclobber(&path) }?;
        match record.persist(record_path(&path)) {
            // The longest names leave no room for that of a record.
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

fn write(directory: &Path, uri: &Uri, replaced: Option<&Access>) -> io::Result<NamedTempFile> {
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o644)).tempfile_in(directory)?;
    remove_at_the_end(file.path().into()).map_err(into_io)?;
    file.write_all(format!("{uri}\n").as_bytes())?;
    if let Some(replaced) = replaced {
        // Only who may write the link may write the database, so owner and mode stay. Without the right to
        // give the file away it becomes ours, as with any editor.
        let _ = replaced.give_owner(file.as_file());
        replaced.give_rights(file.as_file())?;
    }
    file.as_file().sync_all()?;
    Ok(file)
}

/// Removes the record of the link at this absolute path, if it has one.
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
