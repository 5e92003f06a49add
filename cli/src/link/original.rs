//! SQLite file that is being moved into a cluster, and that no other program uses meanwhile.
//!
//! Its WAL is merged, and a hot journal is rolled back. It is refused if it is damaged, has hard links, is
//! open in another program, or has an owner that this user could not keep. An idle program that cannot be
//! seen, as in another container, gets "file is not a database" after the move.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::output::printable;

/// Text that replaces the header of the file when it has no name any more.
const MOVED: &[u8] = b"This database was moved into a cluster of dqlite.\n";

/// File under SQLite's exclusive lock, with all its committed transactions in it and no others.
pub struct Original {
    path: PathBuf,
    /// Holder of the lock. Closing any descriptor of the file would release that, so it is dropped first.
    _db: Connection,
    file: File,
}

impl Original {
    /// Locks the file at this canonical path, rolls back a hot journal, and merges a write-ahead log.
    pub fn lock(path: &Path) -> Result<Original> {
        let shown = path.display();
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.with_context(|| format!("{shown} cannot be locked without writing to it"))?;
        check_alone(path, &file)?;
        let db = connect(path).map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => anyhow!("another program uses {shown}. Stop it first"),
            Some(ErrorCode::DatabaseCorrupt) => anyhow!(error).context(format!("{shown} is damaged")),
            _ => anyhow!(error).context(shown.to_string()),
        })?;
        Ok(Original { path: path.into(), _db: db, file })
    }

    /// Writes the whole content into another file.
    pub fn copy_to(&self, mut copy: &File) -> io::Result<()> {
        io::copy(&mut &self.file, &mut copy).map(drop)
    }

    /// Fails if the file has another name or another user by now.
    pub fn check_alone(&self) -> Result<()> {
        check_alone(&self.path, &self.file)
    }

    /// Makes the file no database, if it has lost its name. A program that has it open without a lock, and
    /// that this process could not see, then gets an error, and does not commit into a lost file.
    pub fn retire(self) -> io::Result<()> {
        if self.file.metadata()?.nlink() == 0 {
            self.file.write_all_at(MOVED, 0)?;
        }
        Ok(())
    }
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = Connection::open_with_flags(path, flags)?;
    // In this mode every lock stays. The first read waits some seconds for it.
    db.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    db.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
    // SQLite then skips the definitions that it does not understand.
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
        bail!("another program has removed or replaced {shown} meanwhile. Stop it first");
    }
    if open.nlink() > 1 {
        bail!(
            "{shown} has other hard links, which would not lead to the cluster. Remove them, or make them \
             symbolic links"
        );
    }
    match holder(path, &open) {
        Some(process) => Err(anyhow!("{process} has {shown} open. Stop it first")),
        None => Ok(()),
    }
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Returns words for another process that has the file open, as far as /proc tells. Between two transactions
/// a connection with a rollback journal has no lock.
fn holder(path: &Path, file: &Metadata) -> Option<String> {
    let own = fs::read_link("/proc/self").ok()?;
    // The name comes first, because a look at a file of a lost network share would not return.
    let leads_to_file = |descriptor: PathBuf| {
        fs::read_link(&descriptor).is_ok_and(|target| target.file_name() == path.file_name())
            && descriptor.metadata().is_ok_and(|found| is_same(&found, file))
    };
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let id = process.file_name();
        let Some(number) = id.to_str().and_then(|id| id.parse::<u32>().ok()) else { continue };
        let Ok(descriptors) = fs::read_dir(process.path().join("fd")) else { continue };
        if id != own && descriptors.flatten().map(|descriptor| descriptor.path()).any(leads_to_file) {
            let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some(format!("the process {number} ({})", printable(name.trim_end())));
        }
    }
    None
}
