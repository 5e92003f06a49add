//! Dispatches the kernel's FUSE requests to the parts of the [mount] that implement them.
//!
//! This module is the mount's entry point for each file operation: it decodes the arguments, calls the module
//! that is responsible for the inode, and encodes the reply. It also lists directories and negotiates the
//! FUSE features. The methods run on the threads that read `/dev/fuse`, and may block.
//!
//! If the process that serves the mount crashes, another process takes over and runs the unanswered requests
//! again. An OPEN request can therefore run twice. To make that harmless, the file handle that OPEN returns
//! is the kernel's id of that request. The second run yields the same handle, and so does not leave a second
//! open file behind.
//!
//! `fsync` is not implemented, and after the first `ENOSYS` the kernel stops sending it. No sync is needed,
//! because a commit is on the disks of the cluster when SQLite's write to the WAL returns.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dqlite_client::main_file::PAGE_SIZE;
use parking_lot::Mutex;
use rustix::io::Errno;
use zerocopy::{Immutable, IntoBytes};

use super::announcements::STATUS_OFFSET;
use super::caller::CallingThread;
use super::connection::{FcntlLock, LockKind, LockOwnerId};
use super::databases::MountedDatabases;
use super::directory::{AttributeChange, DatabaseDirectory, refuse};
use super::file_name::{
    self, ALIVE_NAME, DIRECTORY_NAME, READY_NAME, SNAPSHOTS_NAME, SqliteFileKind, is_super_journal,
};
use super::fuse::abi::{
    self, Attributes, AttributesOut, CreateIn, DirectoryEntry, EntryOut, FileLock, FlushIn, Init, InitOut,
    LockIn, OpenOut, SetattrIn, StatfsOut, TransferIn, WriteOut, opcode,
};
use super::fuse::{FuseRequest, Handler, WRITE_BYTES_MAX};
use super::gate::{GatePosition, TransactionGate};
use super::health::{HEALTHY, Health};
use super::inodes::{
    ALIVE_INODE, CLUSTER_INODE, DIRECTORY_INODE, InodeKind, READY_INODE, ROOT_INODE, SNAPSHOTS_INODE,
    common_inode, super_journal_inode,
};
use super::log;
use super::open_database::OpenDatabase;
use super::records::MountRecords;
use super::settings::MountSettings;
use super::standby::{self, ACCESS_PREFIX, CLUSTER_NAME};
use super::super_journals::SuperJournals;
use super::usage::{self, USAGE_PREFIX};

/// Time in seconds for which the kernel may cache the names of directories, and attributes that only the
/// kernel's own requests change.
const TTL_S: u64 = 1;
/// Free space that the file system reports, in pages. Applications refuse to start on a full disk.
const FREE_PAGES: u64 = 1 << 28;
const MOUNT_POLL_PERIOD: Duration = Duration::from_millis(100);
const NAME_BYTES_MAX: u32 = 255;
/// Maximum number of pending requests for which no application waits: closes, and the reads and writes of the
/// kernel's page cache.
const BACKGROUND_REQUESTS_MAX: u16 = 64;
/// Flags of an open file that bypasses the kernel's page cache. Only the WAL-index uses that cache, because
/// SQLite maps it into memory.
const UNCACHED: u32 = abi::DIRECT_IO | abi::NO_FLUSH;

/// Entries of a directory, each with name, inode and file type. The key is the offset at which reading
/// continues after the entry.
///
/// A database uses its inode number, a hash of its name, as that offset. So the next worker continues a
/// listing at the same name, even if other databases were dropped meanwhile.
type DirectoryEntries = BTreeMap<u64, (String, u64, u8)>;

/// The mounted file system: all state that the request handlers share.
pub struct FileSystem {
    pub directory: DatabaseDirectory,
    pub gate: TransactionGate,
    pub health: Health,
    super_journals: SuperJournals,
    /// Listings of the open directories, by device id and file handle.
    listings: Mutex<HashMap<(u64, u64), DirectoryEntries>>,
}

impl Handler for FileSystem {
    fn handle(&self, request: &FuseRequest<'_>, body: &mut Vec<u8>) -> Result<(), Errno> {
        let result = self.dispatch(request, body);
        if result == Err(Errno::STALE) {
            self.directory.note_stale(request.header.inode, CallingThread::of(&request.header));
        }
        result
    }
}

impl FileSystem {
    fn dispatch(&self, request: &FuseRequest<'_>, body: &mut Vec<u8>) -> Result<(), Errno> {
        let inode = request.header.inode;
        match request.header.opcode {
            opcode::SETLK | opcode::SETLKW => self.lock(request)?,
            opcode::GETLK => append(body, self.test_lock(request)?),
            opcode::READ => self.read(request, body)?,
            opcode::WRITE => append(body, self.write(request)?),
            opcode::LOOKUP => append(body, self.entry(self.lookup(request)?)?),
            opcode::READLINK => {
                body.extend(self.directory.read_link(inode, CallingThread::of(&request.header))?.bytes())
            }
            opcode::GETATTR => {
                append(body, self.timed_attributes(inode)?);
                self.directory.note_stat(inode, CallingThread::of(&request.header));
            }
            opcode::SETATTR => {
                self.directory.change(inode, &change(request.arguments()?))?;
                append(body, self.timed_attributes(inode)?);
            }
            opcode::OPEN | opcode::OPENDIR => append(body, opened(request, self.open(request)?)),
            opcode::CREATE => {
                append(body, self.entry(self.create(request)?)?);
                append(body, opened(request, UNCACHED));
            }
            opcode::FLUSH => {
                if let Ok((open, SqliteFileKind::Index)) = self.directory.open_file(inode) {
                    open.answer_early_if_busy(request);
                    open.flush_index(request.arguments::<FlushIn>()?.owner);
                }
            }
            opcode::RELEASE => {
                let handle = (request.device.id, request.arguments()?);
                if let Ok((open, _)) = self.directory.open_file(inode) {
                    open.answer_early_if_busy(request);
                    self.directory.close(&open, |file| (file.device, file.id) == handle);
                } else if inode == ALIVE_INODE {
                    self.directory.announcements.end(|file| (file.device, file.id) == handle);
                }
            }
            opcode::READDIR => self.read_directory(request, body)?,
            opcode::RELEASEDIR => {
                self.listings.lock().remove(&(request.device.id, request.arguments()?));
            }
            opcode::UNLINK => self.unlink(request)?,
            opcode::STATFS => append(body, free_space()),
            opcode::INIT => append(body, negotiate(request.arguments()?)?),
            opcode::MKNOD => return Err(refuse("create", request.name_after::<[u64; 2]>())),
            opcode::MKDIR => return Err(refuse("create the directory", request.name_after::<u64>())),
            opcode::SYMLINK => return Err(refuse("create the link", request.name_after::<()>())),
            opcode::LINK => return Err(refuse("create the link", request.name_after::<u64>())),
            opcode::RMDIR => return Err(refuse("remove", request.name_after::<()>())),
            opcode::RENAME => return Err(refuse("rename", request.name_after::<u64>())),
            opcode::RENAME2 => return Err(refuse("rename", request.name_after::<[u64; 2]>())),
            _ => return Err(Errno::NOSYS),
        }
        Ok(())
    }

    /// Builds the file system from the `records` of earlier workers, which are empty for a new mount.
    /// `beneath` is the directory that the mount hides.
    pub fn resume(
        settings: &MountSettings,
        mount_point: &Path,
        databases: MountedDatabases,
        records: &Arc<MountRecords>,
        beneath: OwnedFd,
    ) -> io::Result<FileSystem> {
        Ok(FileSystem {
            directory: DatabaseDirectory::resume(databases, settings.rights, records)?,
            gate: TransactionGate::default(),
            health: Health::new(mount_point, &settings.links),
            super_journals: SuperJournals(beneath),
            listings: Mutex::default(),
        })
    }

    fn attributes(&self, inode: u64) -> Result<Attributes, Errno> {
        let DatabaseDirectory { rights, mounted_at, .. } = self.directory;
        Ok(match InodeKind::of(inode) {
            InodeKind::Directory => rights.directory(inode, mounted_at),
            InodeKind::Link(serial) => self.directory.link_attributes(serial)?,
            InodeKind::Health => rights.file(inode, HEALTHY.len() as u64, mounted_at),
            InodeKind::SuperJournal => rights.file(inode, self.super_journals.size(inode)?, mounted_at),
            InodeKind::File(..) => self.directory.attributes(inode)?,
        })
    }

    fn timed_attributes(&self, inode: u64) -> Result<AttributesOut, Errno> {
        Ok(AttributesOut {
            ttl_s: attributes_ttl_s(inode),
            attributes: self.attributes(inode)?,
            ..Default::default()
        })
    }

    fn entry(&self, inode: u64) -> Result<EntryOut, Errno> {
        let node = InodeKind::of(inode);
        let name_ttl_s = if node == InodeKind::Directory { TTL_S } else { 0 };
        let is_offer = matches!(node, InodeKind::File(_, SqliteFileKind::Main))
            && self.directory.is_unwatched_offer(inode);
        Ok(EntryOut {
            inode,
            ttls_s: [name_ttl_s, if is_offer { TTL_S } else { attributes_ttl_s(inode) }],
            attributes: self.attributes(inode)?,
            ..Default::default()
        })
    }

    fn lookup(&self, request: &FuseRequest<'_>) -> Result<u64, Errno> {
        let name = request.name_after::<()>();
        match (request.header.inode, name.to_str()) {
            (DIRECTORY_INODE, _) if is_super_journal(name) => Ok(super_journal_inode(name)),
            (DIRECTORY_INODE, _) => self.directory.lookup(name, CallingThread::of(&request.header)),
            (SNAPSHOTS_INODE, _) => self.directory.lookup_snapshot(name),
            (_, Some(DIRECTORY_NAME)) => Ok(DIRECTORY_INODE),
            (_, Some(SNAPSHOTS_NAME)) => Ok(SNAPSHOTS_INODE),
            (_, Some(ALIVE_NAME)) => Ok(ALIVE_INODE),
            (_, Some(READY_NAME)) => Ok(READY_INODE),
            (_, Some(CLUSTER_NAME)) => Ok(CLUSTER_INODE),
            (_, Some(name)) if let Some(name) = name.strip_prefix(ACCESS_PREFIX) => {
                Err(standby::answer(name, &self.directory.databases, &self.health))
            }
            (_, Some(name)) if let Some(name) = name.strip_prefix(USAGE_PREFIX) => Err(usage::answer(
                name,
                CallingThread::of(&request.header).process(),
                &self.directory,
                &self.health,
            )),
            _ => Err(Errno::NOENT),
        }
    }

    fn create(&self, request: &FuseRequest<'_>) -> Result<u64, Errno> {
        let name = request.name_after::<CreateIn>();
        match request.header.inode {
            DIRECTORY_INODE if is_super_journal(name) => {
                request.claim()?;
                self.super_journals.create(name).map(|()| super_journal_inode(name))
            }
            DIRECTORY_INODE => self.directory.create(request, name, request.arguments::<CreateIn>()?.flags),
            _ => Err(refuse("create", name)),
        }
    }

    fn unlink(&self, request: &FuseRequest<'_>) -> Result<(), Errno> {
        let name = request.name_after::<()>();
        match request.header.inode {
            DIRECTORY_INODE if is_super_journal(name) => self.super_journals.remove(name),
            DIRECTORY_INODE => self.directory.unlink(name, CallingThread::of(&request.header)),
            _ => Err(Errno::ROFS),
        }
    }

    /// Opens a file, and returns the flags that tell the kernel how to cache it.
    fn open(&self, request: &FuseRequest<'_>) -> Result<u32, Errno> {
        match InodeKind::of(request.header.inode) {
            InodeKind::Directory => Ok(0),
            InodeKind::Health => {
                self.health.open(self.cluster_for(request), request.arguments()?).map(|()| UNCACHED)
            }
            InodeKind::SuperJournal => Ok(UNCACHED),
            InodeKind::Link(_) => Err(Errno::LOOP),
            InodeKind::File(serial, part) => {
                if part == SqliteFileKind::Main {
                    request.device.invalidate_attributes(request.header.inode)?;
                }
                self.directory.open(request, serial, part, request.arguments()?)?;
                Ok(if part == SqliteFileKind::Index { abi::KEEP_CACHE } else { UNCACHED })
            }
        }
    }

    fn read(&self, request: &FuseRequest<'_>, body: &mut Vec<u8>) -> Result<(), Errno> {
        let inode = request.header.inode;
        let read: TransferIn = request.arguments()?;
        body.resize(read.length as usize, 0);
        match InodeKind::of(inode) {
            InodeKind::Health if inode == CLUSTER_INODE => {
                *body = standby::read_cluster(&self.directory.databases, read.offset, body.len());
                Ok(())
            }
            InodeKind::Health if read.offset == STATUS_OFFSET => {
                *body = self.directory.announcements.read(request, read.handle, body.len())?;
                Ok(())
            }
            InodeKind::Health => {
                *body = self.health.read(self.cluster_for(request), read.offset, body.len())?;
                Ok(())
            }
            InodeKind::SuperJournal => self.super_journals.read(inode, read.offset, body),
            _ => {
                let (open, part) = self.directory.open_file(inode)?;
                if part == SqliteFileKind::Main {
                    self.await_mount(request, &open)?;
                }
                open.read(request, part, owner(request, &open, &read), read.offset, body)
            }
        }
    }

    /// Returns the cluster to check if the request is for the readiness file. The liveness file does not
    /// depend on the cluster.
    fn cluster_for(&self, request: &FuseRequest<'_>) -> Option<&MountedDatabases> {
        (request.header.inode == READY_INODE).then_some(&self.directory.databases)
    }

    /// Blocks a connection that is about to open its WAL while `dqlite mount` is stopped. The file system may
    /// be unmounted then, so the path of the WAL would lead nowhere. The next worker runs the request again.
    fn await_mount(&self, request: &FuseRequest<'_>, open: &OpenDatabase) -> Result<(), Errno> {
        while self.health.is_stopped.load(Ordering::SeqCst)
            && self.gate.position() == GatePosition::Closed
            && open.name.turn() == Some(open.identity.serial)
        {
            request.check_awaited()?;
            self.gate.wait(MOUNT_POLL_PERIOD);
        }
        Ok(())
    }

    fn write(&self, request: &FuseRequest<'_>) -> Result<WriteOut, Errno> {
        let inode = request.header.inode;
        let write: TransferIn = request.arguments()?;
        let bytes = request.bytes_after::<TransferIn>();
        if InodeKind::of(inode) == InodeKind::SuperJournal {
            self.super_journals.write(inode, write.offset, bytes)?;
        } else if inode == ALIVE_INODE {
            self.directory.announcements.write(request, write.handle, bytes)?;
        } else {
            match self.directory.open_file(inode)? {
                (open, SqliteFileKind::Wal) => {
                    if open.write_wal(
                        request,
                        &self.gate,
                        owner(request, &open, &write),
                        write.offset,
                        bytes,
                    )? {
                        self.directory
                            .shown_sizes
                            .note_commit(&open.database.name, CallingThread::of(&request.header));
                    }
                }
                (open, SqliteFileKind::Index) => open.write_index(write.offset, bytes)?,
                (open, SqliteFileKind::Main) => open.change_main(request.is_replayed)?,
            }
        }
        Ok(WriteOut { length: write.length, unused: 0 })
    }

    fn test_lock(&self, request: &FuseRequest<'_>) -> Result<FileLock, Errno> {
        let LockIn { owner, lock, .. } = request.arguments()?;
        let seems_locked = match self.directory.open_file(request.header.inode) {
            Ok((open, SqliteFileKind::Index)) => open.seems_locked(owner, &(lock.first..=lock.last)),
            _ => false,
        };
        Ok(FileLock { kind: if seems_locked { libc::F_RDLCK } else { libc::F_UNLCK }, process: 0, ..lock })
    }

    fn lock(&self, request: &FuseRequest<'_>) -> Result<(), Errno> {
        let LockIn { owner, lock, flags, .. } = request.arguments()?;
        let kind = match lock.kind {
            libc::F_RDLCK => LockKind::Shared,
            libc::F_WRLCK => LockKind::Exclusive,
            _ => LockKind::Unlock,
        };
        let (open, part) = self.directory.open_file(request.header.inode).map_err(|_| Errno::NOLCK)?;
        if kind != LockKind::Unlock {
            open.check_announcement(request, &self.directory.announcements)?;
        }
        let lock = FcntlLock { owner, kind, bytes: lock.first..=lock.last };
        match (part, flags & abi::IS_FLOCK != 0) {
            (SqliteFileKind::Index, false) => open.lock_index(request, &self.gate, &lock),
            (SqliteFileKind::Main, false) => open.lock_main(request, &lock),
            (SqliteFileKind::Main, true) => {
                open.flock(request, kind, request.header.opcode == opcode::SETLKW)
            }
            _ => Err(Errno::NOLCK),
        }
    }

    fn read_directory(&self, request: &FuseRequest<'_>, body: &mut Vec<u8>) -> Result<(), Errno> {
        let read: TransferIn = request.arguments()?;
        let key = (request.device.id, read.handle);
        // SQLite opens the directory only to sync it. So the list is fetched from the cluster at the first
        // read, not at the open.
        let kept = self.listings.lock().remove(&key).filter(|_| read.offset > 0);
        let listing = match kept {
            Some(listing) => listing,
            None => self.list(request.header.inode)?,
        };
        for (&next_offset, (name, inode, kind)) in listing.range(read.offset.saturating_add(1)..) {
            let end = body.len() + size_of::<DirectoryEntry>() + name.len().next_multiple_of(8);
            if end > read.length as usize {
                break;
            }
            let name_length = name.len() as u32;
            append(body, DirectoryEntry { inode: *inode, next_offset, name_length, kind: u32::from(*kind) });
            body.extend(name.bytes());
            body.resize(end, 0);
        }
        request.claim()?;
        self.listings.lock().insert(key, listing);
        Ok(())
    }

    fn list(&self, inode: u64) -> Result<DirectoryEntries, Errno> {
        let mut directories = vec![(".", inode), ("..", ROOT_INODE)];
        if inode == ROOT_INODE {
            directories.extend([(DIRECTORY_NAME, DIRECTORY_INODE), (SNAPSHOTS_NAME, SNAPSHOTS_INODE)]);
        }
        let directories = directories.into_iter().map(|(name, inode)| (name.into(), inode, libc::DT_DIR));
        let mut listing: DirectoryEntries = (1..).zip(directories).collect();
        if inode == ROOT_INODE {
            return Ok(listing);
        }
        let is_snapshot = inode == SNAPSHOTS_INODE;
        // A newly created database is a link for some processes and a regular file for others, so only
        // `lstat` can tell the type.
        let kind = if is_snapshot { libc::DT_REG } else { libc::DT_UNKNOWN };
        for name in self.directory.databases.list().ok_or(Errno::TIMEDOUT)? {
            let inode = common_inode(&name, is_snapshot);
            // Two names may hash to the same inode number.
            let mut offset = inode;
            while listing.contains_key(&offset) {
                offset += 1;
            }
            listing.insert(offset, (file_name::public(&name), inode, kind));
        }
        Ok(listing)
    }
}

fn append(body: &mut Vec<u8>, value: impl IntoBytes + Immutable) {
    body.extend_from_slice(value.as_bytes());
}

fn attributes_ttl_s(inode: u64) -> u64 {
    match InodeKind::of(inode) {
        InodeKind::Directory
        | InodeKind::Link(_)
        | InodeKind::File(_, SqliteFileKind::Wal | SqliteFileKind::Index) => TTL_S,
        InodeKind::Health | InodeKind::SuperJournal | InodeKind::File(_, SqliteFileKind::Main) => 0,
    }
}

fn opened(request: &FuseRequest<'_>, flags: u32) -> OpenOut {
    OpenOut { handle: request.header.id, flags, unused: 0 }
}

/// Returns the lock owner of the process that reads or writes, if the kernel has sent one that can be
/// compared with the holders of the connection's locks. Each device numbers owners differently.
fn owner(request: &FuseRequest<'_>, open: &OpenDatabase, transfer: &TransferIn) -> Option<LockOwnerId> {
    let is_comparable =
        transfer.flags & abi::HAS_LOCK_OWNER != 0 && request.device.id == open.identity.device;
    is_comparable.then_some(transfer.owner)
}

fn change(wanted: SetattrIn) -> AttributeChange {
    let sets = |bit| wanted.valid & bit != 0;
    AttributeChange {
        user: sets(abi::SETS_USER).then_some(wanted.user),
        group: sets(abi::SETS_GROUP).then_some(wanted.group),
        mode: sets(abi::SETS_MODE).then_some(wanted.mode),
        size: sets(abi::SETS_SIZE).then_some(wanted.size),
    }
}

fn free_space() -> StatfsOut {
    StatfsOut {
        counts: [FREE_PAGES; 5],
        block_bytes: PAGE_SIZE as u32,
        name_bytes_max: NAME_BYTES_MAX,
        fragment_bytes: PAGE_SIZE as u32,
        ..Default::default()
    }
}

fn negotiate(kernel: Init) -> Result<InitOut, Errno> {
    // If the kernel handled locks itself, the mount would see no transactions.
    let flags =
        abi::POSIX_LOCKS | abi::FLOCK_LOCKS | abi::PARALLEL_DIROPS | abi::ASYNC_READ | abi::BIG_WRITES;
    if kernel.flags & flags != flags {
        log::say("error: the FUSE of this kernel lacks locks or parallel lookups, so all calls fail");
        return Err(Errno::PROTO);
    }
    Ok(InitOut {
        init: Init { major: abi::MAJOR, minor: abi::MINOR, flags, ..kernel },
        background_max: BACKGROUND_REQUESTS_MAX,
        congestion: BACKGROUND_REQUESTS_MAX,
        write_bytes_max: WRITE_BYTES_MAX as u32,
        ..Default::default()
    })
}
