//! Detects that the holder of a lock writes to a local SQLite file that `--local` does not name.
//!
//! Such writes are missing after the next failover, so `dqlite run` kills the application in two cases:
//!
//! * The application has never opened the locked database. The likely cause is a forgotten `dqlite link` on
//!   this machine. An application may write a cache before it opens its real database, so it gets [`GRACE`].
//! * The file lies beside a link. Our SQLite extension refuses such writes before they happen, but an
//!   application with SQLite built in has no extension. Its backups must stay possible, so this module reads
//!   the file's counters to tell a backup from an ordinary commit; see [`CommitCounters`].
//!
//! [`link_watch`](super::link_watch) supplies the files that the application opens for writing.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use dqlite::tooling::link_files::{LocalFileRules, local_file_remedies};
use dqlite_mount::{Usage, mount_points, usage_of};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::mount_watch::locate;
use crate::database::list::shown;
use crate::files::{DATABASE_START, beside, start_of};

/// Time that the application gets to open the locked database after its first local write.
const GRACE: Duration = Duration::from_secs(5);
/// Time that the mounts get to say whether the application has used them.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time by which the modification time of a file can lag behind the clock.
const FILE_TIME_LAG: Duration = Duration::from_millis(20);
/// Maximum number of remembered files.
const FILES_MAX: usize = 1024;
/// Smallest size of an SQLite file. Files such as those in `/proc` show no size, and must not be read.
const DATABASE_SIZE_MIN: u64 = 512;

/// The local databases of an application.
pub struct LocalWrites {
    database: String,
    rules: LocalFileRules,
    started_at: SystemTime,
    files: BTreeMap<PathBuf, LocalFile>,
    /// The first database that was seen to change, and when.
    changed: Option<(PathBuf, Instant)>,
}

/// The kind of a file that the application has had open for writing.
enum LocalFile {
    NoDatabase,
    /// A database in a directory without a link.
    Other,
    /// A database that this process has opened through the extension, which refuses writes beside a link.
    Guarded(Pid),
    /// A database beside a link, with its counters at the last look.
    BesideLink(Option<CommitCounters>),
}

/// The numbers in a database and its WAL-index that commits change.
///
/// A backup is one transaction that also changes the schema cookie. So an ordinary commit shows as a new
/// change counter with the old schema cookie. In WAL mode, both of these lag behind, but the WAL-index counts
/// the commits, and two of those are more than a backup.
#[derive(Clone, Copy)]
struct CommitCounters {
    inode: u64,
    schema_cookie: u32,
    change_counter: u32,
    /// `None` while there is no WAL-index.
    wal_commits: Option<u32>,
}

impl CommitCounters {
    fn read(path: &Path) -> Option<CommitCounters> {
        let word = |bytes: &[u8], offset: usize| bytes.get(offset..)?.first_chunk().copied();
        let header = start_of(path)?;
        Some(CommitCounters {
            inode: path.metadata().ok()?.ino(),
            schema_cookie: u32::from_be_bytes(word(&header, 40)?),
            change_counter: u32::from_be_bytes(word(&header, 24)?),
            wal_commits: start_of(&beside(path, "-shm"))
                .and_then(|index| word(&index, 8))
                .map(u32::from_ne_bytes),
        })
    }

    /// Moves on to the `new` counters, and returns whether an ordinary commit has happened.
    fn advance(&mut self, new: CommitCounters) -> bool {
        let old = std::mem::replace(self, new);
        if (old.inode, old.schema_cookie) != (new.inode, new.schema_cookie) {
            return false;
        }
        match (old.wal_commits, new.wal_commits) {
            (Some(first), Some(last)) if first <= last => {
                self.wal_commits = Some(first);
                last - first >= 2
            }
            _ => new.change_counter > old.change_counter,
        }
    }
}

impl LocalWrites {
    pub fn new(database: &str, rules: LocalFileRules) -> LocalWrites {
        let started_at = SystemTime::now();
        LocalWrites { database: database.into(), rules, started_at, files: BTreeMap::new(), changed: None }
    }

    /// Notes that the application is about to start. Earlier changes of files are not its own.
    pub fn start(&mut self) {
        self.started_at = SystemTime::now() - FILE_TIME_LAG;
    }

    /// Records a file outside all mounts that the extension in `process` has opened for writing.
    pub fn note_reported(&mut self, path: PathBuf, process: Option<Pid>) {
        if self.has_room_for(&path) {
            self.files.insert(path, process.map_or(LocalFile::Other, LocalFile::Guarded));
        }
    }

    /// Records a file outside all mounts that the application has open for writing.
    pub fn note_open(&mut self, path: PathBuf) {
        let has_size =
            || path.metadata().is_ok_and(|found| found.is_file() && found.len() >= DATABASE_SIZE_MIN);
        let is_known = match self.files.get(&path) {
            // If that process has ended, another one has the file open, and may have SQLite built in.
            Some(LocalFile::Guarded(process)) => test_kill_process(*process) != Err(Errno::SRCH),
            file => file.is_some(),
        };
        if is_known || !self.has_room_for(&path) || !has_size() {
            return;
        }
        let file = match start_of(&path) {
            Some(start) if start.starts_with(DATABASE_START) => match path.parent() {
                Some(directory) if self.rules.has_link(directory) => LocalFile::BesideLink(None),
                _ => LocalFile::Other,
            },
            // SQLite writes the first page of a new database last.
            Some(start) if start.iter().any(|byte| *byte != 0) => LocalFile::NoDatabase,
            _ => return,
        };
        self.files.insert(path, file);
    }

    fn has_room_for(&mut self, path: &Path) -> bool {
        if self.files.len() >= FILES_MAX {
            self.files.retain(|path, file| !matches!(file, LocalFile::NoDatabase) && path.exists());
        }
        self.files.len() < FILES_MAX && !self.rules.is_named(path)
    }

    /// Looks for changes, and returns the reason once the application must end. `has_opened` is whether it is
    /// known to have opened the locked database. With `has_ended`, it gets no more time to do that.
    pub fn review(&mut self, has_opened: bool, has_ended: bool) -> Option<String> {
        if let Some(path) = self.committed_beside_link() {
            return Some(format!(
                "it writes to the local file {}, which lies beside a link, and would be missing on the \
                 machine that takes over the lock. {}",
                path.display(),
                local_file_remedies(&path)
            ));
        }
        if has_opened {
            return None;
        }
        if self.changed.is_none() {
            self.changed = Some((self.changed_database()?, Instant::now()));
        }
        let (path, seen_at) = self.changed.as_ref()?;
        if !has_ended && seen_at.elapsed() < GRACE || may_have_used_a_mount(&self.database) {
            return None;
        }
        Some(format!(
            "it writes to the local file {}, and has never opened the database {}. If the cluster has that \
             database already, put the file aside first. {}",
            path.display(),
            shown(&self.database),
            local_file_remedies(path)
        ))
    }

    fn committed_beside_link(&mut self) -> Option<PathBuf> {
        for (path, file) in &mut self.files {
            if let LocalFile::BesideLink(counters) = file
                && let Some(new) = CommitCounters::read(path)
                && counters.get_or_insert(new).advance(new)
            {
                return Some(path.clone());
            }
        }
        None
    }

    /// Returns a database among the files that has changed since the application started.
    fn changed_database(&self) -> Option<PathBuf> {
        let has_changed = |path: &Path| {
            let Ok(found) = path.metadata() else { return false };
            found.len() >= DATABASE_SIZE_MIN && found.modified().is_ok_and(|time| time >= self.started_at)
        };
        let mut databases = self.files.iter().filter(|(_, file)| !matches!(file, LocalFile::NoDatabase));
        let (path, _) =
            databases.find(|(path, _)| has_changed(path) || has_changed(&beside(path, "-wal")))?;
        Some(path.clone())
    }
}

/// Returns false if all mounts reply in time that the application has not opened `database`.
fn may_have_used_a_mount(database: &str) -> bool {
    let database = database.to_owned();
    let (sender, receiver) = mpsc::channel();
    let ask = move || {
        let mut roots = mount_points().into_iter().filter_map(|path| locate(&path));
        sender.send(roots.any(|root| matches!(usage_of(&database, &root), Usage::Working | Usage::Broken)))
    };
    let _ = thread::Builder::new().spawn(ask);
    receiver.recv_timeout(MOUNT_TIMEOUT).unwrap_or(true)
}
