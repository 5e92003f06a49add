//! Records which files of a SQLite connection are open on the [mount], and which process has opened them.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The worker can crash or be replaced while applications keep their files open, and the kernel does not
//! repeat the opens for the next worker. So the worker keeps an [`OpenFilesRecord`] for each connection, and
//! saves it in shared memory after each change. The next worker learns from these records which files are
//! open.
//!
//! Files are seldom opened or closed, whereas the state of a transaction changes all the time. That state is
//! therefore saved separately, by `connection::record`.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use dqlite_client::pages::FencingToken;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::attributes::FileOwnership;
use super::caller::CallingThread;
use super::connection::LockOwnerId;
use super::file_name::{FileName, SqliteFileKind};
use super::flocks::Flock;
use super::fuse::{Device, FuseRequest};
use super::index::failing_header;
use super::inodes::file_inode;
use super::records::{MountRecordKind, MountRecords, RecordCell};
use super::shared_file_name::NameTurn;

/// Facts about a connection that do not change while its main file is open.
#[derive(Clone, Serialize, Deserialize)]
pub struct OpenFileIdentity {
    /// Unique number of the connection, from which the inodes of its three files are computed.
    pub serial: u64,
    /// Id of the FUSE device on which the main file was opened.
    pub device: u64,
    /// Name under which the main file was opened.
    pub name: FileName,
    /// Inode number that `fstat` shows for the main file.
    pub shown_inode: u64,
    pub modified: SystemTime,
    /// Owner and mode of the WAL and the WAL-index.
    pub companion_rights: FileOwnership,
    /// Process that has opened the main file, or `None` if the file was opened read-only.
    pub writer: Option<CallingThread>,
    /// Fencing token of that process as text, if `/proc` has shown one.
    pub token: Option<String>,
    /// The outer locks of `token`, as [`FencingToken::outer_text`] returns them.
    pub outer_locks: String,
}

/// Fencing token that a process hidden from `/proc` has got from an announcement, in place of
/// [`OpenFileIdentity::token`]; see the module `announcements`.
#[derive(Default, Serialize, Deserialize)]
pub struct AnnouncedToken {
    announced_token: Option<String>,
    announced_outer_locks: String,
    /// Whether two holders were announced at the open, and the mount has yet to ask which of them has opened
    /// the file.
    pub needs_confirmation: bool,
}

impl AnnouncedToken {
    pub fn new(token: Option<&FencingToken>, needs_confirmation: bool) -> AnnouncedToken {
        AnnouncedToken {
            announced_token: token.map(ToString::to_string),
            announced_outer_locks: token.map(FencingToken::outer_text).unwrap_or_default(),
            needs_confirmation,
        }
    }

    pub fn token(&self) -> Option<FencingToken> {
        Some(
            FencingToken::parse(self.announced_token.as_ref()?)?.with_outer_text(&self.announced_outer_locks),
        )
    }
}

/// Identifies an open file. If `dqlite mount` has unmounted and mounted again, the files of one connection
/// may be on different FUSE devices.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct OpenFileHandle {
    pub device: u64,
    pub id: u64,
    pub part: SqliteFileKind,
}

impl OpenFileHandle {
    /// Returns the handle of the file that `request` opens.
    pub fn new(request: &FuseRequest<'_>, part: SqliteFileKind) -> OpenFileHandle {
        OpenFileHandle { device: request.device.id, id: request.header.id, part }
    }
}

/// SQLite's lock on the main file.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct MainLock {
    pub holder: Option<LockOwnerId>,
    pub is_exclusive: bool,
    pub turn: NameTurn,
}

/// Everything about a connection's files that is saved for the next worker.
#[derive(Serialize, Deserialize)]
pub struct OpenFilesRecord {
    pub identity: OpenFileIdentity,
    pub handles: Vec<OpenFileHandle>,
    pub main_lock: MainLock,
    /// The lock owner id that the holder of `main_lock` has on the device of the WAL-index, if that is
    /// another device. Each FUSE device numbers lock owners differently.
    pub holder_alias: Option<LockOwnerId>,
    pub flock: Option<Flock>,
    #[serde(flatten)]
    pub announced: AnnouncedToken,
    /// Size of the WAL-index. A smaller size would truncate the application's mapping, and the application
    /// would get SIGBUS.
    pub index_bytes: u64,
}

/// A connection's [`OpenFilesRecord`], with the cell in which each change is saved. The mutex is never held
/// during a wait.
pub struct OpenFiles {
    record: Mutex<OpenFilesRecord>,
    cell: RecordCell,
}

impl OpenFiles {
    pub fn new(record: OpenFilesRecord, cell: RecordCell) -> OpenFiles {
        cell.store(&record);
        OpenFiles { record: Mutex::new(record), cell }
    }

    /// Calls `look` with the record, and returns its result.
    pub fn get<T>(&self, look: impl FnOnce(&OpenFilesRecord) -> T) -> T {
        look(&self.record.lock())
    }

    /// Changes the record, and saves it for the next worker.
    pub fn update(&self, change: impl FnOnce(&mut OpenFilesRecord)) {
        let mut record = self.record.lock();
        change(&mut record);
        self.cell.store(&*record);
    }

    pub fn has(&self, handle: OpenFileHandle) -> bool {
        self.get(|record| record.handles.contains(&handle))
    }

    pub fn is_open(&self, part: SqliteFileKind) -> bool {
        self.get(|record| record.handles.iter().any(|handle| handle.part == part))
    }

    pub fn is_empty(&self) -> bool {
        self.get(|record| record.handles.is_empty())
    }
}

/// Makes the connections on `devices` fail from their next transaction on, by storing a header of an unknown
/// format in each WAL-index. Otherwise SQLite would interpret the lock errors of a dead mount as "busy", and
/// keep retrying.
///
/// Called when the mount shuts down for good, or gives up its oldest FUSE devices. The open WAL-indexes are
/// found in the saved [`OpenFilesRecord`] of each connection.
pub fn fail_connections(records: &MountRecords, devices: &[Arc<Device>]) -> io::Result<()> {
    for record in records.peek::<OpenFilesRecord>(MountRecordKind::Connection)? {
        let indexes = record.handles.iter().filter(|handle| handle.part == SqliteFileKind::Index);
        for device in indexes.filter_map(|handle| devices.iter().find(|device| device.id == handle.device)) {
            // The call fails if the application has closed the file meanwhile.
            let _ =
                device.store(file_inode(record.identity.serial, SqliteFileKind::Index), 0, &failing_header());
        }
    }
    Ok(())
}
