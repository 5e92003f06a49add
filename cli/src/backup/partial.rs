//! SQLite file that is written beside its target. Only when it is complete, checked and on disk, it gets its
//! name, so that an earlier file of this name is replaced by a whole one or not at all.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use dqlite::DumpPiece;
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use rustix::fs::{FlockOperation, OFlags, flock, fstat};

use crate::backup::encryption::is_encrypted;
pub use crate::backup::nameless::JournalMode;
use crate::backup::nameless::{Nameless, set_journal_mode};
use crate::backup::signals;
use crate::error::Reword;
use crate::files::{beside, create, is_link_file, remove, remove_companions};
use crate::output::progress::Progress;
use crate::sqlite_file::{CheckedFile, check, with_safe_schema};

/// Number of symbolic links that are followed, as in Linux.
const LINKS_MAX: u32 = 40;

/// File that gets its name when it is complete. It is locked, and removed unless it was renamed.
pub struct Partial {
    pub path: PathBuf,
    pub file: File,
    /// File that it replaces in the end.
    target: PathBuf,
    is_kept: bool,
    nameless: Option<Mutex<Nameless>>,
}

/// Returns the regular file that a name means, which need not exist. A symbolic link stays what it is, and
/// the file behind it is replaced. Pipes and devices are refused: SQLite could not check what they get.
pub fn resolve(name: &Path) -> Result<PathBuf> {
    let shown = name.display();
    let text = name.to_string_lossy();
    let no_file = |what| {
        Err(anyhow!("{shown} is {what}, and a copy is checked before it is handed over: name a regular file"))
    };
    if text.starts_with("s3://") {
        bail!("{shown}: only a continuous backup is written to a bucket. Name a file");
    }
    match fs::metadata(name) {
        _ if text == "-" => return no_file("standard output"),
        found
            if found.as_ref().is_ok_and(Metadata::is_dir)
                || text.ends_with('/')
                || name.file_name().is_none() =>
        {
            bail!("{shown} is a directory: add the name of a file");
        }
        Ok(found) if !found.is_file() => return no_file("a pipe or a device"),
        Ok(found) if is_output(&found) => return no_file("the output of this command"),
        Ok(_) if is_link_file(name) => {
            bail!(
                "{shown} is a link to a database of a cluster. With a copy in its place, its program would \
                 leave the cluster: name another file. `restore --to-database` brings a copy into the cluster"
            );
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error).context(shown.to_string()),
        _ => {}
    }
    let mut path = name.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { return Ok(path) };
        path = path.parent().unwrap_or(Path::new("")).join(next);
    }
    Err(anyhow!("{shown}: too many symbolic links"))
}

fn is_output(file: &Metadata) -> bool {
    let outputs = [fstat(io::stdout()), fstat(io::stderr())];
    // The types of the fields differ between processors.
    #[allow(clippy::unnecessary_cast)]
    outputs
        .iter()
        .flatten()
        .any(|output| (output.st_dev as u64, output.st_ino as u64) == (file.dev(), file.ino()))
}

/// Whether a file has content that no interrupted command has left. That would be the beginning of a
/// database, which only its owner can read.
fn is_foreign(path: &Path) -> bool {
    let Some(found) = fs::symlink_metadata(path).ok().filter(|found| found.is_file() && found.len() > 0)
    else {
        return false;
    };
    let mut magic = [0; 16];
    let is_database = |file: File| {
        is_encrypted(&file) || file.read_exact_at(&mut magic, 0).is_ok() && magic == *b"SQLite format 3\0"
    };
    found.mode() & 0o077 != 0 || !File::open(path).is_ok_and(is_database)
}

impl Partial {
    /// Returns a new file in `TMPDIR` that only its owner can read. It is removed with the result, or at a
    /// signal.
    pub fn temporary() -> Result<Partial> {
        let reserved = tempfile::Builder::new().prefix("dqlite-").suffix(".partial").tempfile();
        let reserved = reserved.context("cannot create a file in TMPDIR")?;
        let file = Partial::in_place_of(&reserved.path().with_extension(""))?;
        // From here on, `file` removes it.
        reserved.keep()?;
        signals::remove_at_the_end(file.path.clone())?;
        Ok(file)
    }

    /// Removes the name of an empty file, so that not even SIGKILL leaves its content behind. SQLite cannot
    /// open its new path in `/proc`: see [`Partial::take_reader`]. Does nothing without `/proc`.
    pub fn without_name(mut self) -> Result<Partial> {
        let path = PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        if path.exists() {
            // SQLite refuses to write to a file that has lost its name, even if it would roll back.
            let reader = self.connect(OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            self.nameless = Some(Mutex::new(Nameless::new(reader)));
            remove(&std::mem::replace(&mut self.path, path));
        }
        Ok(self)
    }

    /// Returns words for the file in an error message.
    pub fn shown(&self) -> String {
        match self.nameless {
            Some(_) => format!("a file in TMPDIR ({})", std::env::temp_dir().display()),
            None => self.path.display().to_string(),
        }
    }

    /// Returns the only connection to a complete file without a name.
    pub fn take_reader(&self) -> Result<Option<Connection>> {
        let reader = self.nameless.as_ref().map(|nameless| nameless.lock().take_reader(&self.file));
        reader.transpose().context("cannot be checked")
    }

    /// Creates an empty file beside the one that it replaces in the end.
    pub fn create(target: &Path) -> Result<Partial> {
        Partial::in_place_of(&resolve(target)?)
    }

    /// Creates an empty file beside a regular one that it replaces, which may be a link file.
    pub fn in_place_of(target: &Path) -> Result<Partial> {
        for suffix in ["-wal", "-journal"] {
            let other = beside(target, suffix);
            if fs::metadata(&other).is_ok_and(|found| found.len() > 0) {
                let other = other.display();
                let target = target.display();
                bail!(
                    "{other} belongs to the old {target}, which a program may use. It may have transactions, \
                     so keep it, and name another file"
                );
            }
        }
        Partial::beside(target)
    }

    /// Creates an empty file beside `target`, whatever that is.
    pub fn beside(target: &Path) -> Result<Partial> {
        let target = target.to_owned();
        let is_taken = is_foreign(&beside(&target, ".partial"));
        let path = beside(&target, if is_taken { ".dqlite-partial" } else { ".partial" });
        let failed = |error: io::Error| anyhow!(error).context(path.display().to_string());
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        // A link with this name would make us overwrite another file.
        let file = options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(&path).map_err(failed)?;
        let found = file.metadata().map_err(failed)?;
        if !found.is_file() || found.nlink() > 1 {
            bail!("{} is in the way: rename it", path.display());
        }
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!("another backup is writing {}", path.display());
        }
        let partial = Partial { path: path.clone(), file, target, is_kept: false, nameless: None };
        partial.clear().map_err(failed)?;
        Ok(partial)
    }

    /// Removes what an earlier attempt has written.
    pub fn clear(&self) -> io::Result<()> {
        remove_companions(&self.path);
        self.nameless.iter().for_each(|nameless| nameless.lock().wal = None);
        self.file.set_len(0)?;
        (&self.file).rewind()
    }

    /// Adds the next piece of a dump to the file or to its write-ahead log. Returns the number of bytes.
    pub fn append(&self, piece: &DumpPiece) -> io::Result<usize> {
        match piece {
            DumpPiece::Database(bytes) => (&self.file).write_all(bytes).map(|()| bytes.len()),
            DumpPiece::Wal(bytes) => {
                let mut wal = match &self.nameless {
                    Some(nameless) => nameless.lock().open_wal()?,
                    None => create(&beside(&self.path, "-wal"))?,
                };
                wal.seek(SeekFrom::End(0))?;
                wal.write_all(bytes).map(|()| bytes.len())
            }
        }
    }

    /// Merges the write-ahead log into the file, and lets SQLite check the result. An error continues a
    /// sentence about the file, as that of [`check`] does.
    pub fn check(&self, mode: JournalMode, is_quick: bool) -> Result<CheckedFile> {
        with_safe_schema(&self.path, || self.merge_and_check(mode, is_quick))
    }

    fn merge_and_check(&self, mode: JournalMode, is_quick: bool) -> Result<CheckedFile> {
        let failed = |error: rusqlite::Error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                anyhow!(error).context("is damaged")
            }
            _ => anyhow!(error).context("cannot be checked"),
        };
        if let Some(db) = self.take_reader()? {
            // This notices that the file lacks its end.
            db.query_row("PRAGMA schema_version", [], |_| Ok(())).map_err(failed)?;
            let verdict = check(&db, is_quick)?;
            set_journal_mode(&self.file, mode).context("cannot be checked")?;
            return Ok(verdict);
        }
        if !self.merge(mode).map_err(failed)? {
            bail!("cannot be checked: its write-ahead log stays separate");
        }
        check(&self.connect(OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?, is_quick)
    }

    fn connect(&self, access: OpenFlags) -> rusqlite::Result<Connection> {
        let flags = access | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        // A relative path that begins with "file:" could be taken for a URI.
        Connection::open_with_flags(Path::new(".").join(&self.path), flags)
    }

    /// Merges the write-ahead log. Returns whether all of it is in the file.
    fn merge(&self, mode: JournalMode) -> rusqlite::Result<bool> {
        let db = self.connect(OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        // With the second pragma SQLite skips the definitions that it does not understand. It would also
        // overlook that the file lacks its end, which the first one notices.
        db.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
        db.execute_batch("PRAGMA writable_schema = ON")?;
        match mode {
            JournalMode::Delete => db.query_row("PRAGMA journal_mode = DELETE", [], |row| {
                row.get(0).map(|mode: String| mode == "delete")
            }),
            JournalMode::Wal => db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| {
                row.get(0).map(|is_busy: bool| !is_busy)
            }),
        }
    }

    /// Checks the complete content, and gives the file its name. Returns its size and what SQLite says.
    pub fn complete(mut self, is_quick: bool, shows_progress: bool) -> Result<(u64, CheckedFile)> {
        let progress = Progress::new(&format!("checking {}", self.path.display()), shows_progress);
        let verdict = self.check(JournalMode::Delete, is_quick);
        drop(progress);
        let verdict = verdict.reword(|problem| {
            self.is_kept = true;
            format!("the copy {problem}. It stays in {}", self.path.display())
        })?;
        let size = self.rename().with_context(|| self.target.display().to_string())?;
        Ok((size, verdict))
    }

    /// Gives the file and its write-ahead log their names, unchecked, in place of an older pair.
    pub fn rename_with_wal(&mut self) -> io::Result<()> {
        // SQLite would apply the log of an older copy to this one.
        remove_companions(&self.target);
        let wal = beside(&self.path, "-wal");
        if wal.exists() {
            // Nor may the older copy get the new log.
            remove(&self.target);
            fs::rename(wal, beside(&self.target, "-wal"))?;
        }
        self.rename().map(drop)
    }

    /// Gives the file its name. Returns its size.
    pub fn rename(&mut self) -> io::Result<u64> {
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        self.is_kept = true;
        let directory = self.target.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(self.file.metadata()?.len())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.is_kept && self.nameless.is_none() {
            remove(&self.path);
        }
    }
}
