//! Pages of a plain SQLite file in the state that its open transaction reads, with 4096 bytes each.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use dqlite::tooling::page_copy::{LOCK_BYTE_PAGE, PAGE_SIZE};
use rusqlite::Connection;

use super::header::{Header, Page};
use crate::files::beside;
use crate::import::source::Source;
use crate::sqlite_file;

/// Pages of a file.
pub struct Image {
    /// The file itself or a copy without a name.
    file: Arc<File>,
    /// Page 1.
    pub header: Header,
    /// Number of pages.
    pub size: u32,
    /// Sentence for the user if the pages were made anew.
    pub note: Option<String>,
}

impl Drop for Image {
    /// Closes only a file without a name, which frees its space. Closing another one would release all locks
    /// of this process on it, also those of SQLite.
    fn drop(&mut self) {
        if !self.file.metadata().is_ok_and(|found| found.nlink() == 0) {
            std::mem::forget(Arc::clone(&self.file));
        }
    }
}

impl Image {
    /// Opens the pages of `source`, which is the file at `path`. An error says why there are none.
    pub fn open(source: &Source, path: &Path) -> Result<Image> {
        let page_size = source.page_size;
        let page_count = Some(source.page_count);
        // While a transaction reads a file whose write-ahead log is empty, nobody writes to the file itself.
        let log = beside(&path.canonicalize().unwrap_or_else(|_| path.into()), "-wal");
        let has_log = match std::fs::metadata(log) {
            Ok(log) => log.len() > 0,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        if page_size as usize == PAGE_SIZE && !has_log {
            return Ok(Image::read(path, page_count, None)?);
        }
        let no_copy = |error: &dyn std::fmt::Display| {
            let place = std::env::temp_dir();
            anyhow!("the file cannot be copied to {}, which TMPDIR can change ({error})", place.display())
        };
        let directory = tempfile::tempdir().map_err(|error| no_copy(&error))?;
        crate::halfway::remove_at_the_end(directory.path().into())?;
        let copy = directory.path().join("copy");
        let converted = directory.path().join("converted");
        back_up(&source.db, &copy).map_err(|error| no_copy(&error))?;
        if page_size as usize == PAGE_SIZE {
            return Image::read(&copy, page_count, None).map_err(|error| no_copy(&error));
        }
        convert(&copy, &converted).map_err(|error| match error.sqlite_error_code() {
            Some(rusqlite::ErrorCode::Unknown) => anyhow!(
                "they have {page_size} bytes, and only your program can convert them ({error}), with: \
                 PRAGMA page_size = {PAGE_SIZE}; VACUUM INTO 'NEW FILE'"
            ),
            _ => no_copy(&error),
        })?;
        let values = format!("PRAGMA page_size is {page_size} in the file, and {PAGE_SIZE} in the database");
        let note = format!("The page size is not carried over: {values}");
        Image::read(&converted, None, Some(note)).map_err(|error| no_copy(&error))
    }

    fn read(path: &Path, size: Option<u32>, note: Option<String>) -> io::Result<Image> {
        let file = Arc::new(File::open(path)?);
        let mut header = Header([0; PAGE_SIZE]);
        file.read_exact_at(&mut header.0, 0)?;
        Ok(Image { file, size: size.unwrap_or(header.size()), header, note })
    }

    /// Returns a file that has this size, and no pages that could be read.
    #[cfg(test)]
    pub fn of_size(size: u32) -> Image {
        let file = Arc::new(tempfile::tempfile().unwrap());
        Image { file, header: Header([0; PAGE_SIZE]), size, note: None }
    }

    /// Reads a page as it is in the file.
    pub fn page(&self, number: u32, page: &mut Page) -> io::Result<()> {
        if number == LOCK_BYTE_PAGE {
            page.fill(0);
            return Ok(());
        }
        self.file.read_exact_at(page, u64::from(number - 1) * PAGE_SIZE as u64)
    }
}

fn back_up(source: &Connection, path: &Path) -> rusqlite::Result<()> {
    let mut copy = Connection::open(path)?;
    copy.execute_batch("PRAGMA journal_mode = OFF")?;
    sqlite_file::back_up(source, &mut copy)?;
    copy.close().map_err(|(_, error)| error)
}

/// Writes a file with pages of [`PAGE_SIZE`]. Unlike a plain VACUUM, this keeps the row ids.
fn convert(from: &Path, to: &Path) -> rusqlite::Result<()> {
    let db = Connection::open(from)?;
    // Views and triggers are copied as text, also those that SQLite does not understand.
    db.execute_batch("PRAGMA writable_schema = ON")?;
    db.execute_batch(&format!("PRAGMA synchronous = OFF; PRAGMA page_size = {PAGE_SIZE}"))?;
    db.execute("VACUUM INTO ?", [to.to_string_lossy()]).map(drop)
}
