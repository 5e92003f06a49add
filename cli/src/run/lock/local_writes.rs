//! Warns if the holder of a lock writes to a local SQLite file, and has never opened the locked database.
//!
//! The likely cause is a forgotten `dqlite link` on this machine. The application then serves an old copy of
//! its data, and its writes are missing after the next failover. But the lock may also guard a program that
//! keeps local data on purpose, so this is only a warning.
//!
//! [`link_watch`](super::link_watch) supplies the files that the application opens for writing. An
//! application may write a local cache before it opens its real database, so the warning waits for [`GRACE`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use dqlite_mount::{Usage, mount_points, usage_of};

use super::mount_watch::locate;
use crate::database::list::shown;
use crate::files::{DATABASE_START, beside, start_of};

/// Time that the application gets to open the locked database after its first local write.
const GRACE: Duration = Duration::from_secs(5);
/// Time that the mounts get to say whether the application has used them.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of remembered files.
const FILES_MAX: usize = 1024;
/// Smallest size of an SQLite file. Files such as those in `/proc` show no size, and must not be read.
const DATABASE_SIZE_MIN: u64 = 512;

/// The local files of an application that has not opened the locked database yet.
pub struct LocalWrites {
    database: String,
    created_at: SystemTime,
    /// The files that were open for writing. The value says whether a file is a database, once that is known.
    files: BTreeMap<PathBuf, Option<bool>>,
    /// The first database that was seen to change, and when.
    changed: Option<(PathBuf, Instant)>,
    /// Whether the warning was given, or will never be needed.
    is_settled: bool,
}

impl LocalWrites {
    pub fn new(database: &str) -> LocalWrites {
        LocalWrites {
            database: database.into(),
            created_at: SystemTime::now(),
            files: BTreeMap::new(),
            changed: None,
            is_settled: false,
        }
    }

    /// Records a file outside all mounts that the application has open for writing.
    pub fn note_file(&mut self, path: PathBuf) {
        if !self.is_settled && self.files.len() < FILES_MAX {
            self.files.entry(path).or_default();
        }
    }

    /// Looks for changes, and returns the warning once it is due. `has_opened` is whether our SQLite
    /// extension has opened the locked database. With `has_ended`, the application gets no more time to do
    /// that.
    pub fn review(&mut self, has_opened: bool, has_ended: bool) -> Option<String> {
        self.is_settled |= has_opened;
        if self.is_settled {
            return None;
        }
        if self.changed.is_none() {
            self.changed = Some((self.changed_database()?, Instant::now()));
        }
        let (path, seen_at) = self.changed.as_ref()?;
        if !has_ended && seen_at.elapsed() < GRACE {
            return None;
        }
        self.is_settled = true;
        if may_have_used_a_mount(&self.database) {
            return None;
        }
        Some(format!(
            "the program writes to the local file {}, and has never opened the database {}. These writes are \
             not replicated. If the file should be a link to that database, stop the program, put the file \
             aside, and run `dqlite link`",
            path.display(),
            shown(&self.database)
        ))
    }

    /// Returns a database among the files that has changed since this process started.
    fn changed_database(&mut self) -> Option<PathBuf> {
        let has_changed = |path: &Path| {
            let Ok(found) = path.metadata() else { return false };
            found.len() >= DATABASE_SIZE_MIN && found.modified().is_ok_and(|time| time >= self.created_at)
        };
        for (path, is_database) in &mut self.files {
            if *is_database == Some(false) || !has_changed(path) && !has_changed(&beside(path, "-wal")) {
                continue;
            }
            *is_database = start_of(path).map(|start| start.starts_with(DATABASE_START));
            if *is_database == Some(true) {
                return Some(path.clone());
            }
        }
        None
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
