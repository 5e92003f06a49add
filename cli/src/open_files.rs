//! Finds out whether another process is using an SQLite file that a command is about to replace.
//!
//! A process keeps the old file open after a rename. With a rollback journal, it then just reads the old
//! content, and SQLite refuses to write. But in WAL mode, SQLite goes on committing to the file `NAME-wal`,
//! which now counts as a part of the new file, and corrupts it.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::files::{DATABASE_START, beside};
use crate::output::printable;

/// Offset of the byte in an SQLite header that is 2 in WAL mode.
const MODE_OFFSET: usize = 18;

/// Fails if replacing the file at `path` could lose transactions or corrupt the new file.
pub fn check_replaceable(path: &Path) -> io::Result<()> {
    let shown = path.display();
    for suffix in ["-wal", "-journal"] {
        let other = beside(path, suffix);
        if fs::metadata(&other).is_ok_and(|found| found.len() > 0) {
            return Err(io::Error::other(format!(
                "{} belongs to the old {shown}, which a program may still be using. Do not delete either \
                 file, because transactions could be lost. Instead, name another file for the copy",
                other.display()
            )));
        }
    }
    check_no_wal_user(path)
}

/// Fails if another process has the file at `path` open in WAL mode.
pub fn check_no_wal_user(path: &Path) -> io::Result<()> {
    let Some(process) = wal_user(path) else { return Ok(()) };
    Err(io::Error::other(format!(
        "{process} has {} open in WAL mode, and would corrupt a file that replaces it. Stop that program \
         first, or name another file for the copy",
        path.display()
    )))
}

fn wal_user(path: &Path) -> Option<String> {
    let found = fs::metadata(path).ok().filter(Metadata::is_file)?;
    let file = File::open(path).ok();
    let mut header = [0; MODE_OFFSET + 1];
    let is_wal = match &file {
        Some(file) => {
            file.read_exact_at(&mut header, 0).is_ok()
                && header.starts_with(DATABASE_START)
                && header[MODE_OFFSET] == 2
        }
        // The user may be allowed to replace a file without being allowed to read it.
        None => return beside(path, "-shm").exists().then(|| "a program probably".into()),
    };
    if !is_wal {
        return None;
    }
    // A connection that has not read yet holds no lock, but has the file open for writing. A program such as
    // `cp` has it open for reading only.
    let is_writable =
        |descriptor: &Path| descriptor.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0);
    // A connection that has read keeps a lock on the file. That also reveals processes that `/proc` hides.
    let is_locked =
        || fcntl_getlk(file?, &Flock::from(FlockType::WriteLock)).ok()?.map(|_| "another process".into());
    holder(path, &found, is_writable).or_else(is_locked)
}

/// Returns whether two results of `stat` belong to the same file.
pub fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Looks in `/proc` for another process that has `file` open, and describes that process for a message.
/// `counts` gets the path of each such descriptor in `/proc`, and can exclude it.
pub fn holder(path: &Path, file: &Metadata, counts: impl Fn(&Path) -> bool) -> Option<String> {
    let own = fs::read_link("/proc/self").ok()?;
    // Compare the file name first, because `stat` on a file of an unreachable network share would hang.
    let leads_to_file = |descriptor: PathBuf| {
        fs::read_link(&descriptor).is_ok_and(|target| target.file_name() == path.file_name())
            && descriptor.metadata().is_ok_and(|found| is_same(&found, file))
            && counts(&descriptor)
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
