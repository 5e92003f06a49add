//! Locks an application's SQLite file while `dqlite link --move` moves its content into a cluster.
//!
//! The move copies the file, and then replaces it with a small text file that redirects the application to
//! the cluster. A transaction that another process committed to the old file after the copy would be lost.
//! This module prevents that in three ways:
//!
//! * It holds SQLite's exclusive lock for the whole move. Under that lock, it rolls back a hot journal and
//!   checkpoints the WAL, so that the main file alone has exactly the committed transactions.
//! * It refuses the move if another process could still reach the old file afterwards. That is so if the file
//!   has another hard link, or if `/proc` shows that a process has the file open. The lock alone does not
//!   exclude such a process: an idle SQLite connection may hold no lock, and could commit through its open
//!   descriptor after the move.
//! * After the file has been replaced, it overwrites the header of the old, unlinked file. A process that
//!   `/proc` did not show, for example in another container, may still have that file open. That process then
//!   gets the error "file is not a database", instead of committing to a file that nobody will read again.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::open_files::{holder, is_same};

/// Text that overwrites the start of the SQLite header after the file has been unlinked.
const MOVED: &[u8] = b"This database was moved into a cluster of dqlite.\n";

/// An SQLite file under SQLite's exclusive lock. The main file has all committed transactions and no
/// uncommitted changes.
pub struct LockedOriginal {
    path: PathBuf,
    /// The connection that holds the lock. Closing any descriptor of the file releases the process's POSIX
    /// locks on it, so this field comes before `file` and is dropped first.
    _db: Connection,
    file: File,
}

impl LockedOriginal {
    /// Locks the file at the canonical `path`, rolls back a hot journal, and checkpoints the WAL.
    ///
    /// Fails if the file is not writable, has other hard links, is in use by another process, or is too
    /// damaged to be opened.
    pub fn lock(path: &Path) -> Result<LockedOriginal> {
        let shown = path.display();
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file =
            file.with_context(|| format!("cannot open {shown} for writing, which is necessary to lock it"))?;
        check_alone(path, &file)?;
        let db = connect(path).map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => anyhow!("another program uses {shown}. Stop it first"),
            Some(ErrorCode::DatabaseCorrupt) => anyhow!(error).context(format!("{shown} is damaged")),
            _ => anyhow!(error).context(shown.to_string()),
        })?;
        Ok(LockedOriginal { path: path.into(), _db: db, file })
    }

    /// Copies all bytes of the file into `copy`.
    pub fn copy_to(&self, mut copy: &File) -> io::Result<()> {
        io::copy(&mut &self.file, &mut copy).map(drop)
    }

    /// Fails if the file has since been removed or replaced, has gained a hard link, or has been opened by
    /// another process.
    pub fn check_alone(&self) -> Result<()> {
        check_alone(&self.path, &self.file)
    }

    /// Overwrites the header of the file if the file has been unlinked, and releases the lock.
    ///
    /// A process that `/proc` did not show may have the file open without a lock. That process then gets an
    /// error, instead of committing to a deleted file.
    pub fn invalidate_if_unlinked(self) -> io::Result<()> {
        if self.file.metadata()?.nlink() == 0 {
            self.file.write_all_at(MOVED, 0)?;
        }
        Ok(())
    }
}

/// Opens a connection that holds the exclusive lock until it is closed, and empties the WAL into the main
/// file.
fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = Connection::open_with_flags(path, flags)?;
    // In this locking mode, SQLite never releases a lock. The first read waits a few seconds for its lock.
    db.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    db.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
    // With `writable_schema`, SQLite skips the definitions in the schema that it cannot parse.
    db.execute_batch("PRAGMA writable_schema = ON; BEGIN EXCLUSIVE; ROLLBACK")?;
    if db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
        return Err(rusqlite::Error::SqliteFailure(
            rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_BUSY),
            None,
        ));
    }
    Ok(db)
}

fn check_alone(path: &Path, file: &File) -> Result<()> {
    let shown = path.display();
    let open = file.metadata().with_context(|| shown.to_string())?;
    if !path.symlink_metadata().is_ok_and(|named| is_same(&named, &open)) {
        bail!(
            "another program has removed or replaced {shown} during the move. Stop that program, and run \
             the command again"
        );
    }
    if open.nlink() > 1 {
        bail!(
            "{shown} has other hard links, which would still refer to the local file after the move. \
             Remove those hard links, or replace them with symbolic links"
        );
    }
    // SQLite's locks are not enough, because a connection with a rollback journal holds no lock between
    // transactions.
    match holder(path, &open, |_| true) {
        Some(process) => Err(anyhow!("{process} has {shown} open. Stop it first")),
        None => Ok(()),
    }
}
