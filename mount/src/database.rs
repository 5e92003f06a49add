//! Tracks what the [mount] knows about one database, for all SQLite connections to that database.
//!
//! Lookups and `stat` calls need to know whether the database exists in the cluster, and how large it is.
//! They are frequent, so this module caches that *status*, and keeps serving the cached status while the
//! cluster is unreachable.
//!
//! # Creating a database
//!
//! Applications open the database `app` as `DIR/db/app`, where `DIR` is the mount point. The mount recognizes
//! transactions by each connection's file locks. But if two connections of one process open the same file,
//! SQLite shares the locks between them, and the mount cannot tell the connections apart.
//!
//! So `DIR/db/app` is normally a symbolic link, and the mount invents a new target for every `readlink` call.
//! Each connection follows the link, and thus opens the database under a file name of its own.
//!
//! A new database is different, because the cluster stores a database only from its first commit on. When an
//! application creates `app`, the mount shows an empty regular file, which other machines do not see. The
//! first commit turns that file into the symbolic link.
//!
//! The change from a regular file to a link could break an open that is in progress. SQLite first checks
//! whether a path is a link, and if not, opens the path with `O_NOFOLLOW`. For example, process A finds that
//! `app` is not a link, and process B then makes the first commit. If `app` became a link at once, A's open
//! would fail with `ELOOP`.
//!
//! So the mount remembers the processes that have looked up `app` before the first commit, and keeps showing
//! a regular file to them. When two seconds pass without a lookup of `app` by any of these processes, the
//! mount shows them the link too.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};

use dqlite_client::main_file::codes::is_busy;
use dqlite_client::main_file::{Bookmark, Error, PAGE_SIZE, TransactionView};
use dqlite_client::pages::{PageSession, UriOptions};
use dqlite_protocol::cluster_id::ClusterId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::caller::CallingThread;
use super::flocks::Flocks;
use super::log;
use super::records::{MountRecordKind, MountRecords, RecordCell};

/// Time without such a lookup after which the name of a stored database is a symbolic link for all processes.
const REGULAR_FILE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of processes for which a name stays a regular file.
const PROCESSES_MAX: usize = 128;
/// Time for which the mount relies on the cluster's confirmation that its certificate may write.
const RIGHT_STALENESS_MAX: Duration = Duration::from_secs(1);

/// Facts about a database that lookups and `stat` need.
#[derive(Debug, Clone, Copy)]
pub struct CachedStatus {
    /// Whether the cluster has the database, or an application has created it in this mount.
    pub exists: bool,
    /// Size in pages. The size is 0 until the first commit.
    pub pages: u32,
    /// Time at which the mount first saw the current content.
    pub modified: SystemTime,
    /// Version and size that the cluster has last reported.
    pub bookmark: Bookmark,
    /// Whether the cluster failed to reply to the last request, so that this status may be arbitrarily old.
    pub is_stale: bool,
}

impl CachedStatus {
    /// Returns the size of the main file in bytes.
    pub fn bytes(self) -> u64 {
        u64::from(self.pages) * PAGE_SIZE as u64
    }

    /// Returns whether the cluster has the database, which is the case from the first commit on.
    pub fn is_stored(self) -> bool {
        self.pages > 0
    }
}

/// State of a name whose database is not in the cluster yet, or has only just got there. Saved for the next
/// worker.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NewName {
    /// Whether an application has created the file, and nothing is committed yet.
    is_created: bool,
    /// Processes that have found the name not to be a symbolic link, and for which it must stay a regular
    /// file.
    processes: Vec<CallingThread>,
}

/// Limits that the user has set on waiting for the cluster. By default the mount waits indefinitely.
#[derive(Clone, Copy)]
pub struct WaitLimits {
    /// Time after which a commit whose outcome is unknown fails.
    pub commit_timeout: Option<Duration>,
    /// Whether beginning a transaction fails when the cluster has been unreachable for `--timeout`.
    pub limits_begin: bool,
}

/// A database whose name an application has looked up. The database need not exist.
pub struct MountedDatabase {
    pub name: String,
    pub flocks: Flocks,
    pub limits: WaitLimits,
    /// Whether the mount has returned an error that SQLite reports as corruption. The application may then
    /// try to remove the intact database, which the mount refuses.
    pub seems_damaged: AtomicBool,
    options: UriOptions,
    /// Session that fetches the status. It also keeps the sockets and the page cache alive for applications
    /// that open a new connection for each request.
    observer: Mutex<PageSession>,
    known: Mutex<StatusCache>,
    /// The `dqlite run --lock` process that last asked whether its application uses this database, and
    /// whether a descendant of that process has opened the database since; see the module `usage`.
    asker: Mutex<Option<(CallingThread, bool)>>,
}

struct StatusCache {
    status: CachedStatus,
    /// Time at which `status` was current, or `None` if `status` is known to be outdated.
    asked_at: Option<Instant>,
    /// Time of the last commit or deletion through this mount.
    changed_at: Instant,
    /// Time at which the mount last checked that its certificate may write, unless the cluster denied that.
    writable_at: Option<Instant>,
    /// Status of the database when its file in `.snapshots` was last opened for a copy.
    copied: Option<CachedStatus>,
    new_name: NewName,
    /// Time at which a process last found the name not to be a symbolic link.
    looked_up_at: Instant,
    cell: RecordCell,
}

impl MountedDatabase {
    pub fn new(
        name: &str,
        options: UriOptions,
        limits: WaitLimits,
        observer: PageSession,
        records: Arc<MountRecords>,
    ) -> MountedDatabase {
        let known = Mutex::new(StatusCache {
            status: CachedStatus {
                exists: false,
                pages: 0,
                modified: SystemTime::now(),
                bookmark: Bookmark::default(),
                is_stale: false,
            },
            asked_at: None,
            changed_at: Instant::now(),
            writable_at: None,
            copied: None,
            new_name: NewName::default(),
            looked_up_at: Instant::now(),
            cell: records.cell(MountRecordKind::NewName),
        });
        let observer = Mutex::new(observer);
        MountedDatabase {
            name: name.into(),
            flocks: Flocks::default(),
            limits,
            seems_damaged: false.into(),
            options,
            observer,
            known,
            asker: Mutex::default(),
        }
    }

    /// Takes over the state that an earlier worker has saved in `cell`.
    pub fn resume(&self, new_name: NewName, cell: RecordCell) {
        let mut known = self.known.lock();
        known.status.exists = new_name.is_created;
        known.new_name = new_name;
        known.cell = cell;
    }

    /// Opens a session with the cluster for a new connection. The session's transactions outlast outages of
    /// the cluster.
    pub fn session(&self) -> Result<PageSession, Error> {
        let mut session = PageSession::open(&self.options)?;
        session.make_resumable();
        session.set_commit_timeout(self.limits.commit_timeout);
        let name = self.name.clone();
        session.while_unknown(Box::new(move |cause| log::commit_waits(&name, &cause.message)));
        Ok(session)
    }

    /// Returns the status of the database. Asks the cluster, unless the database is stored and the cached
    /// status is at most `staleness_max` old. `note_cluster` gets the id of the cluster that has replied.
    ///
    /// If the cluster does not reply, a database that is known to exist keeps its cached status. For any
    /// other database the call waits longer and then fails. It must not report a missing file, because
    /// applications would take that for a new installation.
    pub fn status(
        &self,
        staleness_max: Duration,
        note_cluster: impl Fn(Option<ClusterId>),
    ) -> Result<CachedStatus, Error> {
        let called_at = Instant::now();
        let recall = || {
            let known = self.known.lock();
            let is_fresh = known.asked_at.is_some_and(|asked_at| asked_at + staleness_max >= called_at);
            (is_fresh && known.status.is_stored()).then_some(known.status)
        };
        if let Some(status) = recall() {
            return Ok(status);
        }
        let mut observer = self.observer.lock();
        if let Some(status) = recall() {
            return Ok(status);
        }
        let asked_at = Instant::now();
        let begun = observer.begin_read();
        observer.end();
        match begun {
            Ok(view) => {
                note_cluster(observer.cluster());
                return Ok(self.note_view(view, asked_at));
            }
            Err(error) if !is_busy(&error) => return Err(error),
            Err(_) => {}
        }
        let mut known = self.known.lock();
        if known.status.exists {
            known.asked_at = Some(Instant::now());
            known.status.is_stale = true;
            return Ok(known.status);
        }
        drop((known, observer));
        self.wait_for_status()
    }

    /// Fetches the status from the cluster, and waits for the reply as long as a new connection would.
    pub fn wait_for_status(&self) -> Result<CachedStatus, Error> {
        let asked_at = Instant::now();
        Ok(self.note_view(self.session()?.begin_read()?, asked_at))
    }

    fn note_view(&self, view: TransactionView, asked_at: Instant) -> CachedStatus {
        let mut known = self.known.lock();
        let bookmark =
            Bookmark { version: view.version, size: view.size, exists: view.exists, is_overtaken: false };
        if std::mem::replace(&mut known.status.bookmark, bookmark).version.digest != view.version.digest {
            known.status.modified = known.status.modified.max(SystemTime::now());
        }
        known.status.is_stale = false;
        // If this mount has changed the database after the request was sent, the reply may already be
        // outdated.
        if known.changed_at <= asked_at {
            known.status.pages = if view.exists { view.size } else { 0 };
            known.asked_at = Some(asked_at);
            let is_created = known.new_name.is_created;
            self.set_created_in(&mut known, is_created);
        }
        known.status
    }

    /// Records a commit or a deletion through this mount, which the next `stat` must show. `pages` is the new
    /// size.
    pub fn note_change(&self, pages: u32) {
        let mut known = self.known.lock();
        known.status.pages = pages;
        known.asked_at = None;
        known.changed_at = Instant::now();
        self.set_created_in(&mut known, false);
    }

    /// Records that `process` opens the database for writing, for [`MountedDatabase::was_opened_below`].
    pub fn note_open(&self, process: CallingThread) {
        if let Some((asker, has_opened @ false)) = &mut *self.asker.lock() {
            *has_opened = process.is_below(*asker);
        }
    }

    /// Returns whether a descendant of `process` has opened the database for writing since `process` first
    /// called this function. Only the latest calling process is tracked.
    pub fn was_opened_below(&self, process: CallingThread) -> bool {
        let mut asker = self.asker.lock();
        asker.take_if(|(earlier, _)| *earlier != process);
        asker.get_or_insert((process, false)).1
    }

    /// Returns the modification time of the newest state that the mount has seen.
    pub fn modified(&self) -> SystemTime {
        self.known.lock().status.modified
    }

    /// Records that an application copies the database's file in `.snapshots`, after it has seen `status`.
    pub fn note_copy(&self, status: CachedStatus) {
        self.known.lock().copied = Some(status);
    }

    /// Returns the modification time to show for the database's file in `.snapshots`.
    ///
    /// rsync skips a file whose size and modification time, in whole seconds, are those of its last copy. So
    /// if the content has changed since the last copy but the size has not, the time must be in a later
    /// second. This function sleeps until that second has begun.
    pub fn snapshot_time(&self, status: CachedStatus) -> SystemTime {
        let is_alike = |copied: &CachedStatus| {
            copied.pages == status.pages && copied.bookmark.version.digest != status.bookmark.version.digest
        };
        let Some(copied) = self.known.lock().copied.filter(is_alike) else { return status.modified };
        let second = copied.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let next_second = SystemTime::UNIX_EPOCH + Duration::from_secs(second + 1);
        let wait = next_second.duration_since(SystemTime::now()).unwrap_or_default();
        std::thread::sleep(wait.min(Duration::from_secs(1)));
        let modified = &mut self.known.lock().status.modified;
        *modified = next_second.max(*modified);
        next_second.max(status.modified)
    }

    /// Returns whether the cluster says that the mount's certificate may not write this database. Returns
    /// false if the cluster does not reply; a commit is then refused later if the right is missing.
    pub fn is_write_denied(&self) -> bool {
        if self.known.lock().writable_at.is_some_and(|time| time.elapsed() < RIGHT_STALENESS_MAX) {
            return false;
        }
        let is_denied = matches!(self.observer.lock().may_write(), Ok(false));
        self.known.lock().writable_at = (!is_denied).then(Instant::now);
        is_denied
    }

    /// Returns whether an application has created the file, and nothing is committed yet.
    pub fn is_created(&self) -> bool {
        self.known.lock().new_name.is_created
    }

    /// Records whether the name exists as an empty file in this mount. Has no effect on a database that the
    /// cluster has.
    pub fn set_created(&self, is_created: bool) {
        self.set_created_in(&mut self.known.lock(), is_created);
    }

    fn set_created_in(&self, known: &mut StatusCache, is_created: bool) {
        known.status.exists = is_created || known.status.is_stored();
        let is_created = is_created && !known.status.is_stored();
        if std::mem::replace(&mut known.new_name.is_created, is_created) != is_created {
            self.save(known);
        }
    }

    /// Decides whether `DIR/db/NAME` is a symbolic link for a caller that is looking it up. If not, remembers
    /// the caller's process, as the module header explains.
    pub fn is_link_for(&self, caller: CallingThread, status: CachedStatus) -> bool {
        let mut known = self.known.lock();
        if !known.new_name.processes.is_empty() && known.looked_up_at.elapsed() >= REGULAR_FILE_TIMEOUT {
            known.new_name.processes.clear();
            self.save(&known);
        }
        let processes = &mut known.new_name.processes;
        if status.is_stored() && processes.is_empty() {
            return true;
        }
        let process = caller.process();
        if !processes.contains(&process) {
            if status.is_stored() {
                return true;
            }
            processes.truncate(PROCESSES_MAX - 1);
            processes.insert(0, process);
            self.save(&known);
        }
        known.looked_up_at = Instant::now();
        false
    }

    fn save(&self, known: &StatusCache) {
        known.cell.store(&(&self.name, &known.new_name));
    }
}
