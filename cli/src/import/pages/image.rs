//! Reads the raw pages of an SQLite file, so that the `dqlite` command can upload them into a cluster.
//!
//! The pages must form one consistent state, although an application may be writing to the database. The
//! caller therefore holds an SQLite read transaction. Usually the pages can then be read straight from the
//! main file, because that transaction keeps the file from changing. With a rollback journal, its shared lock
//! blocks writers. In WAL mode with an empty WAL, writers append to the WAL, but the transaction keeps
//! checkpoints from copying their pages into the main file.
//!
//! In two cases, the main file does not have the right pages, and this module reads a temporary copy instead:
//!
//! * The WAL is not empty, so some committed pages may be only in the WAL. SQLite's backup API then writes a
//!   copy of the state that the read transaction sees.
//! * The file's page size is not 4096 bytes, the only size that a cluster supports. This module then makes a
//!   copy with the backup API too, and converts that copy to 4096-byte pages with `VACUUM INTO`.
//!
//! The copies may hold the content of an encrypted backup. Each is unlinked before it gets any data, so that
//! not even SIGKILL leaves that content on disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use dqlite::tooling::page_copy::{LOCK_BYTE_PAGE, PAGE_SIZE};
use parking_lot::Mutex;
use rusqlite::Connection;

use super::header::{HeaderPage, RawPage};
use crate::backup::unlinked_file::{JournalMode, set_journal_mode};
use crate::files::beside;
use crate::import::source::SourceFile;
use crate::output::progress::ProgressLine;
use crate::sqlite_file;

/// Number of pages that are read with one system call.
const READ_AHEAD_PAGES: u32 = 32;

/// The consecutive pages that were read last.
#[derive(Default)]
struct PageWindow {
    first: u32,
    pages: Vec<RawPage>,
}

/// A consistent state of an SQLite file, which can be read as pages of 4096 bytes.
pub struct FilePages {
    /// The file itself, or a temporary copy that has been unlinked.
    file: Arc<File>,
    window: Mutex<PageWindow>,
    /// Page 1, as it is in the file.
    pub header: HeaderPage,
    /// Size in pages.
    pub size: u32,
    /// A message for the user, if the file was converted to another page size.
    pub note: Option<String>,
}

impl Drop for FilePages {
    /// Closes the descriptor only if the file is unlinked, in order to free its space. Any other descriptor
    /// is leaked on purpose. Closing it would release all POSIX locks of this process on the file, including
    /// those of SQLite's read transaction.
    fn drop(&mut self) {
        if !self.file.metadata().is_ok_and(|found| found.nlink() == 0) {
            std::mem::forget(Arc::clone(&self.file));
        }
    }
}

impl FilePages {
    /// Opens the pages of `source`, which is the file at `path`. The error says why the pages are not
    /// available, and the caller then falls back to SQL.
    pub fn open(source: &SourceFile, path: &Path) -> Result<FilePages> {
        let page_size = source.page_size;
        let page_count = Some(source.page_count);
        // With an empty or absent WAL, the read transaction of `source` keeps others from writing to the file
        // itself. In WAL mode it blocks checkpoints, and with a rollback journal it holds a shared lock.
        let log = beside(&path.canonicalize().unwrap_or_else(|_| path.into()), "-wal");
        let has_log = match fs::metadata(log) {
            Ok(log) => log.len() > 0,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        if page_size as usize == PAGE_SIZE && !has_log {
            return Ok(FilePages::read(File::open(path)?, page_count, None)?);
        }
        let no_copy = |error: &dyn std::fmt::Display| {
            let place = std::env::temp_dir();
            anyhow!("the file cannot be copied to {}, which TMPDIR can change ({error})", place.display())
        };
        let _progress = ProgressLine::if_slow(&format!("copying {} to TMPDIR", source.name));
        let directory = tempfile::tempdir().map_err(|error| no_copy(&error))?;
        crate::interruption::remove_on_signal(directory.path().into())?;
        let copy = back_up(&source.db, &directory.path().join("copy"));
        let (copy, reader) = copy.map_err(|error| no_copy(&error))?;
        if page_size as usize == PAGE_SIZE {
            return FilePages::read(copy, page_count, None).map_err(|error| no_copy(&error));
        }
        let converted = directory.path().join("converted");
        let file = File::create_new(&converted).map_err(|error| no_copy(&error))?;
        convert(&reader, &converted).map_err(|error| match error.sqlite_error_code() {
            Some(rusqlite::ErrorCode::Unknown) => anyhow!(
                "they have {page_size} bytes each, and converting them needs your application's own SQLite \
                 ({error}). Run this in the application, and import the new file: PRAGMA page_size = \
                 {PAGE_SIZE}; VACUUM INTO 'NEW FILE'"
            ),
            _ => no_copy(&error),
        })?;
        let values = format!("PRAGMA page_size is {page_size} in the file, and {PAGE_SIZE} in the database");
        let note = format!("The page size is not carried over: {values}");
        FilePages::read(file, None, Some(note)).map_err(|error| no_copy(&error))
    }

    fn read(file: File, size: Option<u32>, note: Option<String>) -> io::Result<FilePages> {
        let file = Arc::new(file);
        let mut header = HeaderPage([0; PAGE_SIZE]);
        file.read_exact_at(&mut header.0, 0)?;
        Ok(FilePages { file, window: Mutex::default(), size: size.unwrap_or(header.size()), header, note })
    }

    /// Returns an image that claims to have `size` pages, none of which can be read.
    #[cfg(test)]
    pub fn of_size(size: u32) -> FilePages {
        let file = Arc::new(tempfile::tempfile().unwrap());
        FilePages { file, window: Mutex::default(), header: HeaderPage([0; PAGE_SIZE]), size, note: None }
    }

    /// Reads the page with this number. The lock-byte page, which SQLite never uses for data, reads as zeros.
    pub fn page(&self, number: u32, page: &mut RawPage) -> io::Result<()> {
        if number == LOCK_BYTE_PAGE {
            page.fill(0);
            return Ok(());
        }
        let PageWindow { first, pages } = &mut *self.window.lock();
        if number < *first || (number - *first) as usize >= pages.len() {
            let count = READ_AHEAD_PAGES.min(self.size.saturating_sub(number) + 1);
            *first = number;
            pages.resize(count as usize, [0; PAGE_SIZE]);
            let offset = u64::from(number - 1) * PAGE_SIZE as u64;
            self.file.read_exact_at(pages.as_flattened_mut(), offset).inspect_err(|_| pages.clear())?;
        }
        *page = pages[(number - *first) as usize];
        Ok(())
    }
}

/// Writes the state that `source` sees into a new file at `path`, which it unlinks first. Returns the file,
/// and a connection that can read it.
fn back_up(source: &Connection, path: &Path) -> Result<(File, Connection)> {
    let file = File::create_new(path)?;
    let mut writer = Connection::open(path)?;
    let reader = Connection::open(path)?;
    writer.execute_batch("PRAGMA journal_mode = OFF")?;
    fs::remove_file(path)?;
    sqlite_file::back_up(source, &mut writer)?;
    writer.close().map_err(|(_, error)| error)?;
    // SQLite cannot open a WAL beside a file that has no name.
    set_journal_mode(&file, JournalMode::Delete)?;
    Ok((file, reader))
}

/// Copies `db` into the empty file `to`, with pages of [`PAGE_SIZE`] bytes. Unlike a plain VACUUM,
/// `VACUUM INTO` keeps the row ids.
fn convert(db: &Connection, to: &Path) -> rusqlite::Result<()> {
    // With `writable_schema`, SQLite tolerates views and triggers that it cannot parse. VACUUM copies them as
    // text.
    db.execute_batch("PRAGMA writable_schema = ON")?;
    db.execute_batch(&format!("PRAGMA synchronous = OFF; PRAGMA page_size = {PAGE_SIZE}"))?;
    // SQLite opens the file during the statement, and needs its name until it has created the journal. That
    // happens before the first row is copied, and the journal of an empty file holds no data.
    let journal = beside(to, "-journal");
    let mut named = Some(to.to_owned());
    let unlink = move || {
        if let Some(file) = named.take_if(|_| journal.exists()) {
            let _ = fs::remove_file(file);
        }
        false
    };
    db.progress_handler(1, Some(unlink))?;
    db.execute("VACUUM INTO ?", [to.to_string_lossy()]).map(drop)
}
