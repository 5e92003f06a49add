//! Writes an SQLite file under a temporary name, and gives the file its final name only when it is complete.
//!
//! Backups and restores often replace an earlier file, such as last night's backup. Writing to that file
//! directly would destroy it if the command fails halfway. So [`PartialFile`] writes to `NAME.partial` in the
//! same directory, lets SQLite check the result, syncs it, and then renames it to `NAME`. The earlier file is
//! thus replaced by a complete file or not at all.
//!
//! The temporary file is readable only by its owner, and is locked so that two commands cannot write it at
//! the same time. Dropping a `PartialFile` removes an unfinished file. Commands also use this type for
//! temporary databases in `TMPDIR` that never get a final name.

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

use crate::backup::archive::is_full_disk;
use crate::backup::background_sync::BackgroundSync;
use crate::backup::encryption::is_encrypted;
use crate::backup::signals;
pub use crate::backup::unlinked_file::JournalMode;
use crate::backup::unlinked_file::{UnlinkedDatabase, set_journal_mode};
use crate::error::{Reword, followed_by};
use crate::files::{beside, create, is_link_file, make_empty, remove, remove_side_files};
use crate::open_files::{check_no_wal_user, check_replaceable};
use crate::output::progress::ProgressLine;
use crate::sqlite_file::{CheckedFile, FileReading, Strictness, check, with_safe_schema};

/// Maximum number of symbolic links that are followed, the same as in Linux.
const LINKS_MAX: u32 = 40;

/// An SQLite file that is being written under a temporary name. The file is locked, and is removed on drop
/// unless it has been renamed or kept for diagnosis.
pub struct PartialFile {
    pub path: PathBuf,
    pub file: File,
    /// The final name, to which the file is renamed when it is complete.
    target: PathBuf,
    is_kept: bool,
    unlinked: Option<Mutex<UnlinkedDatabase>>,
}

/// Returns the path of the regular file that the output argument `name` refers to. The file need not exist.
/// Symbolic links are followed, so that the link stays and the file behind it is replaced.
///
/// Refuses pipes and devices, because SQLite could not check what is written to them. Also refuses
/// directories, S3 URLs, and link files, which stand in place of an SQLite file and name a database in a
/// cluster.
pub fn resolve(name: &Path) -> Result<PathBuf> {
    let shown = name.display();
    let text = name.to_string_lossy();
    let no_file = |what| {
        Err(anyhow!("{shown} is {what}, so the copy could not be read back and checked: name a regular file"))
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
                "{shown} is a link to a database of a cluster. If a copy replaced the link file, its \
                 program would stop using the cluster, so name another file. To restore a copy into the \
                 cluster, use `dqlite restore --to-database`"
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

/// Adds advice to an error from writing a [`PartialFile::temporary`], if the disk is full. `/tmp` is often
/// much smaller than a database.
pub fn in_tmpdir(problem: anyhow::Error) -> anyhow::Error {
    if !is_full_disk(&problem) {
        return problem;
    }
    let directory = std::env::temp_dir();
    let advice = format!(
        "{} needs space for the whole database. Set TMPDIR to use another directory",
        directory.display()
    );
    followed_by(problem, &advice)
}

fn is_output(file: &Metadata) -> bool {
    let outputs = [fstat(io::stdout()), fstat(io::stderr())];
    // The types of these fields differ between CPU architectures.
    #[allow(clippy::unnecessary_cast)]
    outputs
        .iter()
        .flatten()
        .any(|output| (output.st_dev as u64, output.st_ino as u64) == (file.dev(), file.ino()))
}

/// Returns whether `path` is a file with content that an interrupted `dqlite` command cannot have left. Such
/// a leftover would start like an SQLite file or an encrypted file, and would be accessible only to its
/// owner.
fn is_foreign(path: &Path) -> bool {
    let Some(found) = fs::symlink_metadata(path).ok().filter(|found| found.is_file() && found.len() > 0)
    else {
        return false;
    };
    found.mode() & 0o077 != 0 || !File::open(path).is_ok_and(|file| is_copy(&file))
}

/// Returns whether `file` starts like an SQLite file or an encrypted file.
fn is_copy(file: &File) -> bool {
    let mut magic = [0; 16];
    is_encrypted(file) || file.read_exact_at(&mut magic, 0).is_ok() && magic == *b"SQLite format 3\0"
}

/// Fails if the output argument `name` is a file with content that cannot be an earlier copy of a database.
pub fn refuse_other_content(name: &Path) -> Result<()> {
    let path = resolve(name)?;
    let shown = name.display();
    if fs::metadata(&path).is_ok_and(|found| found.len() > 0)
        && !is_copy(
            &File::open(&path).with_context(|| format!("cannot read {shown}, which would be replaced"))?,
        )
    {
        bail!(
            "{shown} exists, and is neither a SQLite file nor an encrypted file. Name another file, or \
             remove it"
        );
    }
    Ok(())
}

impl PartialFile {
    /// Creates a temporary file in `TMPDIR` that only its owner can read. The file is removed when the result
    /// is dropped, or when a signal ends the process.
    pub fn temporary() -> Result<PartialFile> {
        let reserved = tempfile::Builder::new().prefix("dqlite-").suffix(".partial").tempfile();
        let reserved = reserved.context("cannot create a file in TMPDIR")?;
        let file = PartialFile::in_place_of(&reserved.path().with_extension(""))?;
        // From here on, dropping `file` removes the temporary file.
        reserved.keep()?;
        signals::remove_on_signal(file.path.clone())?;
        Ok(file)
    }

    /// Unlinks the file, which must still be empty, so that not even SIGKILL can leave its content on disk.
    ///
    /// [`PartialFile::path`] then points into `/proc/self/fd`. SQLite cannot open that path, so use
    /// [`PartialFile::take_reader`] to get a connection. Does nothing if `/proc` is not available.
    pub fn unlink(mut self) -> Result<PartialFile> {
        let path = PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        if path.exists() {
            // Open read-only. SQLite refuses to write to an unlinked file anyway, even in a transaction that
            // would be rolled back.
            let reader = self.connect(OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            self.unlinked = Some(Mutex::new(UnlinkedDatabase::new(reader)));
            remove(&std::mem::replace(&mut self.path, path));
        }
        Ok(self)
    }

    /// Describes the file for an error message.
    pub fn shown(&self) -> String {
        match self.unlinked {
            Some(_) => format!("a file in TMPDIR ({})", std::env::temp_dir().display()),
            None => self.path.display().to_string(),
        }
    }

    /// If the file is unlinked, returns the only SQLite connection to it. The file must be complete, and this
    /// method must be called only once. Returns `None` if the file has a name.
    pub fn take_reader(&self) -> Result<Option<Connection>> {
        let reader = self.unlinked.as_ref().map(|unlinked| unlinked.lock().take_reader(&self.file));
        reader.transpose().context("cannot be checked")
    }

    /// Creates an empty temporary file that will replace `target`, a path given by the user. See [`resolve`]
    /// for the targets that are refused.
    pub fn create(target: &Path) -> Result<PartialFile> {
        PartialFile::in_place_of(&resolve(target)?)
    }

    /// Works like [`PartialFile::create`] without calling [`resolve`], so `target` may be a link file. Fails
    /// if another process is using `target` in a way that would corrupt its replacement.
    pub fn in_place_of(target: &Path) -> Result<PartialFile> {
        check_replaceable(target)?;
        PartialFile::beside(target)
    }

    /// Creates an empty temporary file next to `target`, without any check of `target` itself.
    pub fn beside(target: &Path) -> Result<PartialFile> {
        let target = target.to_owned();
        let is_taken = is_foreign(&beside(&target, ".partial"));
        let path = beside(&target, if is_taken { ".dqlite-partial" } else { ".partial" });
        let failed = |error: io::Error| anyhow!(error).context(path.display().to_string());
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        // Do not follow a symbolic link with this name, because we would overwrite the file behind it.
        let file = options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(&path).map_err(failed)?;
        let found = file.metadata().map_err(failed)?;
        if !found.is_file() || found.nlink() > 1 {
            bail!(
                "{} is in the way: the command needs this name for a temporary file. Rename the existing \
                 file",
                path.display()
            );
        }
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!("another backup is writing {}", path.display());
        }
        let partial = PartialFile { path: path.clone(), file, target, is_kept: false, unlinked: None };
        partial.clear().map_err(failed)?;
        Ok(partial)
    }

    /// Empties the file and removes its WAL, to discard what an earlier attempt has written.
    pub fn clear(&self) -> io::Result<()> {
        remove_side_files(&self.path);
        if let Some(unlinked) = &self.unlinked {
            unlinked.lock().wal = None;
        }
        make_empty(&self.file)
    }

    /// Appends the next part of a dump to the database file or to its WAL. Returns the number of bytes
    /// written.
    pub fn append(&self, piece: &DumpPiece) -> io::Result<usize> {
        match piece {
            DumpPiece::Database(bytes) => (&self.file).write_all(bytes).map(|()| bytes.len()),
            DumpPiece::Wal(bytes) => {
                let mut wal = match &self.unlinked {
                    Some(unlinked) => unlinked.lock().open_wal()?,
                    None => create(&beside(&self.path, "-wal"))?,
                };
                wal.seek(SeekFrom::End(0))?;
                wal.write_all(bytes).map(|()| bytes.len())
            }
        }
    }

    /// Merges the WAL into the file, sets the journal mode, and lets SQLite check the result. As with
    /// [`check`], the text of an error has no subject, as in "is damaged: …", and the caller puts a name for
    /// the file in front.
    pub fn check(&self, mode: JournalMode, strictness: Strictness) -> Result<CheckedFile> {
        with_safe_schema(&self.path, || self.merge_and_check(mode, strictness))
    }

    fn merge_and_check(&self, mode: JournalMode, strictness: Strictness) -> Result<CheckedFile> {
        let failed = |error: rusqlite::Error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                anyhow!(error).context("is damaged")
            }
            _ => anyhow!(error).context("cannot be checked"),
        };
        if let Some(db) = self.take_reader()? {
            // This pragma fails if the file is truncated.
            db.query_row("PRAGMA schema_version", [], |_| Ok(())).map_err(failed)?;
            let verdict = check(&db, strictness, FileReading::Mapped)?;
            set_journal_mode(&self.file, mode).context("cannot be checked")?;
            return Ok(verdict);
        }
        if !self.merge(mode).map_err(failed)? {
            bail!("cannot be checked: its write-ahead log stays separate");
        }
        check(
            &self.connect(OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?,
            strictness,
            FileReading::Mapped,
        )
    }

    fn connect(&self, access: OpenFlags) -> rusqlite::Result<Connection> {
        let flags = access | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        // Prefix a relative path with "./", because SQLite could take a path that starts with "file:" for a
        // URI.
        Connection::open_with_flags(Path::new(".").join(&self.path), flags)
    }

    /// Lets SQLite merge the WAL into the file, and leave the file in `mode`. Returns whether the whole WAL
    /// was merged.
    fn merge(&self, mode: JournalMode) -> rusqlite::Result<bool> {
        let db = self.connect(OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        // `writable_schema` makes SQLite skip schema entries that it does not understand. It also hides that
        // a file is truncated, so first read `schema_version`, which detects that.
        db.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
        db.execute_batch("PRAGMA writable_schema = ON")?;
        // The file is synced before it gets its final name, and a crash before that leaves nothing of value.
        db.execute_batch("PRAGMA synchronous = OFF")?;
        match mode {
            JournalMode::Delete => db.query_row("PRAGMA journal_mode = DELETE", [], |row| {
                row.get(0).map(|mode: String| mode == "delete")
            }),
            JournalMode::Wal => db.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| {
                row.get(0).map(|is_busy: bool| !is_busy)
            }),
        }
    }

    /// Checks the finished file, and gives it its final name. Returns the size of the file and the result of
    /// the check. A file that fails the check is kept under its temporary name.
    pub fn complete(mut self, strictness: Strictness, shows_progress: bool) -> Result<(u64, CheckedFile)> {
        let progress = ProgressLine::new(&format!("checking {}", self.path.display()), shows_progress);
        // Let the disk write the file while SQLite checks it.
        let unwritable = format!("cannot write {}", self.shown());
        let mut sync = BackgroundSync::default();
        let syncing = self.file.metadata().and_then(|found| sync.note_written(&self.file, found.len()));
        let verdict = self.check(JournalMode::Delete, strictness);
        syncing.and_then(|()| sync.finish()).context(unwritable)?;
        drop(progress);
        let verdict = verdict.reword(|problem| {
            self.is_kept = true;
            format!("the copy {problem}. It stays in {}", self.path.display())
        })?;
        let size = self.rename().with_context(|| self.target.display().to_string())?;
        Ok((size, verdict))
    }

    /// Gives the file and its WAL their final names without merging or checking them. Replaces an older file
    /// and its WAL.
    pub fn rename_with_wal(&mut self) -> io::Result<()> {
        check_no_wal_user(&self.target)?;
        // Remove the WAL of the older file, which SQLite would apply to the new file.
        remove_side_files(&self.target);
        let wal = beside(&self.path, "-wal");
        if wal.exists() {
            // Remove the older file too, so that it is never paired with the new WAL.
            remove(&self.target);
            fs::rename(wal, beside(&self.target, "-wal"))?;
        }
        self.file.sync_all()?;
        self.take_final_name().map(drop)
    }

    /// Syncs the file, and durably renames it to its final name. Returns the size of the file.
    pub fn rename(&mut self) -> io::Result<u64> {
        self.file.sync_all()?;
        // A program may have opened the old file during the copy.
        check_replaceable(&self.target)?;
        self.take_final_name()
    }

    fn take_final_name(&mut self) -> io::Result<u64> {
        fs::rename(&self.path, &self.target)?;
        self.is_kept = true;
        let directory = self.target.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(self.file.metadata()?.len())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_kept && self.unlinked.is_none() {
            remove(&self.path);
        }
    }
}
