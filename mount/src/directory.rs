//! Implements lookup, open, create and unlink for the two directories of the [mount] that show databases.
//!
//! `DIR` stands for the mount point. In `DIR/.snapshots`, each database is a read-only regular file, which
//! backup tools can copy. Applications open the databases in `DIR/db`.
//!
//! The mount needs to see SQLite's file locks, to tell where transactions begin and end. But if two
//! connections of one process open the same file, SQLite hides most of their lock calls from the file system.
//! So each connection must open a different file. To achieve that, each database in `DIR/db` is a symbolic
//! link. Every time the link is read, it returns a new target, called a *private name*.
//!
//! SQLite opens the database `app` in these steps:
//!
//! 1. The lookup of `app` returns a symbolic link.
//! 2. Reading the link returns a private name, such as `@5f3a@app`.
//! 3. The lookup of `@5f3a@app` returns a new inode. The code calls such an inode an *offer* until it is
//!    opened.
//! 4. SQLite opens that inode as its main file, and this module creates the mount's state for one connection.
//!    The state lasts until SQLite has closed all files of the connection.
//! 5. The lookups of `@5f3a@app-wal` and `@5f3a@app-shm` return the WAL and the WAL-index of that connection.
//!
//! The kernel locks the directory during a lookup, a create and an unlink. If one of these calls waits for
//! the cluster, it can delay other applications that use the directory. So the mount caches whether each
//! database exists and how large it is, and a lookup answers from that cache if the information is recent.
//! The mount refreshes the cache from the cluster in step 2, because reading a link does not lock the
//! directory.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use dqlite_client::main_file::Error;
use dqlite_client::pages::FencingToken;
use dqlite_protocol::config::{DATABASE_NAME_MAX, PAGE_SIZE};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::announcements::Announcements;
use super::attributes::FileOwnership;
use super::caller::CallingThread;
use super::copied_links::CopiedLinks;
use super::database::{CachedStatus, MountedDatabase};
use super::databases::MountedDatabases;
use super::file_name::{self, FileName, SqliteFileKind};
use super::fuse::abi::Attributes;
use super::fuse::{Device, FuseRequest};
use super::inodes::{InodeKind, InodeOffer, Inodes, common_inode, file_inode};
use super::log;
use super::open_database::{OpenDatabase, refuse_overwriting, unreadable};
use super::open_files::{AnnouncedToken, OpenFileHandle, OpenFileIdentity, OpenFilesRecord};
use super::records::{Inherited, MountRecordKind, MountRecords};
use super::shared_file_name::SharedFileName;
use super::shown_sizes::ShownSizes;

/// Maximum age of the cached status that a lookup accepts. SQLite looks a name up ten times to open it.
const STATUS_STALENESS_MAX: Duration = Duration::from_millis(100);
/// Maximum age of the cached status if `DIR/db/NAME` is still a regular file. No link is read in that case,
/// so the lookup is the only chance to refresh the status.
const REGULAR_FILE_STALENESS_MAX: Duration = Duration::from_millis(5);

/// Change of attributes that an application asks for. A change of times is accepted and has no effect.
pub struct AttributeChange {
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub mode: Option<u32>,
    pub size: Option<u64>,
}

/// The database names of the mount, and all open connections.
pub struct DatabaseDirectory {
    pub databases: MountedDatabases,
    pub rights: FileOwnership,
    pub mounted_at: SystemTime,
    records: Arc<MountRecords>,
    inodes: Mutex<Inodes>,
    opened: Mutex<OpenConnectionTable>,
    copied_links: CopiedLinks,
    pub announcements: Announcements,
    pub shown_sizes: ShownSizes,
    /// The last inode for which a request failed with `ESTALE`, and the caller of that request.
    last_stale: Mutex<(u64, CallingThread)>,
}

/// Open connections by serial number, and the state that connections with the same main file name share.
#[derive(Default)]
struct OpenConnectionTable {
    connections: HashMap<u64, Arc<OpenDatabase>>,
    names: HashMap<FileName, Arc<SharedFileName>>,
}

impl OpenConnectionTable {
    fn add(&mut self, mut open: OpenDatabase) -> Arc<OpenDatabase> {
        open.share_name(self.names.entry(open.identity.name.clone()).or_default());
        let open = Arc::new(open);
        self.connections.insert(open.identity.serial, open.clone());
        open
    }
}

impl DatabaseDirectory {
    /// Builds the directory, and restores the connections that earlier workers have saved in `records`.
    pub fn resume(
        mut databases: MountedDatabases,
        rights: FileOwnership,
        records: &Arc<MountRecords>,
    ) -> io::Result<DatabaseDirectory> {
        databases.resume(records)?;
        let mut inherited = Inherited::take(records)?;
        let mut opened = OpenConnectionTable::default();
        for (record, cell) in records.take::<OpenFilesRecord>(MountRecordKind::Connection)? {
            let database = databases.get(&record.identity.name.database).map_err(io::Error::other)?;
            let open = opened.add(OpenDatabase::resume(database, record, cell, &mut inherited)?);
            // SQLite looks up the name of its open file. Marking the database as existing lets that lookup
            // succeed even while the cluster is unreachable.
            if !open.database.is_created() {
                open.database.note_change((open.main_bytes() / PAGE_SIZE as u64) as u32);
            }
        }
        Ok(DatabaseDirectory {
            databases,
            rights,
            mounted_at: SystemTime::now(),
            records: records.clone(),
            inodes: Mutex::new(Inodes::resume(records)?),
            opened: Mutex::new(opened),
            copied_links: CopiedLinks::default(),
            announcements: Announcements::resume(records)?,
            shown_sizes: ShownSizes::default(),
            last_stale: Mutex::default(),
        })
    }

    /// Returns the connection to which an inode belongs, and which of its three files the inode is.
    pub fn open_file(&self, inode: u64) -> Result<(Arc<OpenDatabase>, SqliteFileKind), Errno> {
        let InodeKind::File(serial, part) = InodeKind::of(inode) else { return Err(Errno::BADF) };
        Ok((self.opened.lock().connections.get(&serial).ok_or(Errno::BADF)?.clone(), part))
    }

    /// Returns all open connections.
    pub fn connections(&self) -> Vec<Arc<OpenDatabase>> {
        self.opened.lock().connections.values().cloned().collect()
    }

    /// Returns the connections that hold the cluster's write lock for their database, or have lost it and
    /// should take it again.
    pub fn writers(&self) -> Vec<Arc<OpenDatabase>> {
        self.opened.lock().connections.values().filter(|open| open.may_commit()).cloned().collect()
    }

    /// Returns the connections that have failed permanently.
    pub fn broken(&self) -> Vec<Arc<OpenDatabase>> {
        self.opened.lock().connections.values().filter(|open| open.is_broken()).cloned().collect()
    }

    /// Returns the offer for an inode that was looked up but not opened. Fails with `ESTALE` if the offer is
    /// gone, which makes the kernel look the name up again.
    fn offer(&self, inode: u64) -> Result<InodeOffer, Errno> {
        self.inodes.lock().offers.get(&(inode / 4)).cloned().ok_or(Errno::STALE)
    }

    /// Records that a request has failed with `ESTALE`. If the same caller fails on the same inode twice in a
    /// row, the kernel has no name to look up again, and the likely cause is logged.
    pub fn note_stale(&self, inode: u64, caller: CallingThread) {
        if std::mem::replace(&mut *self.last_stale.lock(), (inode, caller)) == (inode, caller) {
            log::say_once(
                "refused: a program uses a file without its name, as through a bind mount of one database. \
                 Bind-mount the parent directory of the mount point instead",
            );
        }
    }

    /// Returns whether `inode` is an offer whose attributes the kernel may cache. For other offers, the mount
    /// must see each `stat`; see the module `shown_sizes`.
    pub fn is_unwatched_offer(&self, inode: u64) -> bool {
        self.offer(inode).is_ok_and(|offer| !offer.is_watched)
    }

    /// Records which size a `stat` of an unopened main file has shown to `caller`.
    pub fn note_stat(&self, inode: u64, caller: CallingThread) {
        if let Ok(InodeOffer { name, status, is_watched: true, .. }) = self.offer(inode) {
            self.shown_sizes.note_stat(&name.database, caller, inode / 4, status);
        }
    }

    /// Returns the attributes of a database's symbolic link. The inode number in them is derived from the
    /// database name, so it stays the same under the next worker.
    pub fn link_attributes(&self, serial: u64) -> Result<Attributes, Errno> {
        let database = self.inodes.lock().database_of_link(serial).ok_or(Errno::STALE)?;
        Ok(self.rights.link(common_inode(&database, false), self.mounted_at))
    }

    /// Returns the attributes of a main file, a WAL or a WAL-index.
    pub fn attributes(&self, inode: u64) -> Result<Attributes, Errno> {
        let Ok((open, part)) = self.open_file(inode) else {
            let InodeOffer { shown_inode, status, .. } = self.offer(inode)?;
            return Ok(self.rights.file(shown_inode, status.bytes(), status.modified));
        };
        let OpenFileIdentity { serial, shown_inode, modified, companion_rights, .. } = open.identity;
        Ok(match part {
            SqliteFileKind::Main => {
                open.await_turn()?;
                open.name.show(serial, shown_inode);
                let modified = if open.is_of_sqlite() { open.database.modified() } else { modified };
                self.rights.file(shown_inode, open.main_bytes(), modified)
            }
            // The WAL seems empty, so that SQLite's recovery finds no frames. In exclusive mode its size is
            // 1: SQLite must find the WAL again there, and treats an empty file as missing.
            SqliteFileKind::Wal => companion_rights.file(inode, open.is_exclusive().into(), modified),
            SqliteFileKind::Index => companion_rights.file(inode, open.index_bytes(), modified),
        })
    }

    /// Looks up a name in `DIR/db`, and returns its inode.
    pub fn lookup(&self, name: &OsStr, caller: CallingThread) -> Result<u64, Errno> {
        let (name, part) = parse(name)?;
        let shared = self.opened.lock().names.get(&name).cloned();
        if part != SqliteFileKind::Main {
            return shared.and_then(|shared| self.find_wal_or_index(&shared, part)).ok_or(Errno::NOENT);
        }
        let (database, mut status) = self.ask(&name.database, STATUS_STALENESS_MAX)?;
        if let Some(token) = name.token {
            self.copied_links.note_followed(token);
        } else {
            if database.is_link_for(caller, status) {
                return Ok(self.inodes.lock().link(&name.database));
            }
            if status.is_stored() {
                status = self.ask(&name.database, REGULAR_FILE_STALENESS_MAX)?.1;
            }
        }
        // SQLite opens no WAL unless the name of its main file exists. So a name that a connection still
        // needs stays, even after the database was deleted.
        let is_needed = shared.as_ref().is_some_and(|shared| name.token.is_some() || shared.turn().is_some());
        if !status.exists && !is_needed {
            return Err(Errno::NOENT);
        }
        let is_watched = shared.is_none() || name.token.is_none();
        let shown_inode = shared.and_then(|shared| shared.shown_inode(name.token.is_none()));
        let shown_inode = shown_inode.unwrap_or_else(|| common_inode(&name.database, false));
        Ok(self.inodes.lock().add_offer(InodeOffer {
            name,
            is_snapshot: false,
            shown_inode,
            status,
            is_watched,
        }))
    }

    fn find_wal_or_index(&self, shared: &SharedFileName, part: SqliteFileKind) -> Option<u64> {
        let turn = shared.turn();
        let inode = file_inode(turn.or_else(|| shared.only_user())?, part);
        let (open, _) = self.open_file(inode).ok()?;
        // Scripts copy `NAME-wal` along with a database if they find it, so hide that name unless SQLite
        // needs it.
        let is_shown = turn.is_some() || open.identity.name.token.is_some() || open.is_exclusive();
        (is_shown && !(part == SqliteFileKind::Wal && open.has_left_wal())).then_some(inode)
    }

    /// Looks up a name in `DIR/.snapshots`, and returns its inode.
    pub fn lookup_snapshot(&self, name: &OsStr) -> Result<u64, Errno> {
        let (mut name @ FileName { token: None, .. }, SqliteFileKind::Main) = parse(name)? else {
            return Err(Errno::NOENT);
        };
        let (database, mut status) = self.ask(&name.database, Duration::ZERO)?;
        // With an outdated size and time, rsync would skip the file.
        if status.is_stale {
            status = database.wait_for_status().map_err(|error| unreadable(&name.database, &error))?;
        }
        if !status.is_stored() {
            return Err(Errno::NOENT);
        }
        status.modified = database.snapshot_time(status);
        let shown_inode = common_inode(&name.database, true);
        let mut inodes = self.inodes.lock();
        name.token = Some(inodes.new_serial());
        Ok(inodes.add_offer(InodeOffer { name, is_snapshot: true, shown_inode, status, is_watched: true }))
    }

    fn ask(
        &self,
        name: &str,
        staleness_max: Duration,
    ) -> Result<(Arc<MountedDatabase>, CachedStatus), Errno> {
        // `dqlite run` looks for a file `.NAME.dqlite` beside each database. If the certificate has no right
        // to a database of that name, the file is simply missing.
        let is_record = name.starts_with('.') && name.ends_with(".dqlite");
        let failed = |error: Error| match error.denial() {
            Some(_) if is_record => Errno::NOENT,
            _ => unreadable(name, &error),
        };
        let database = self.databases.get(name).map_err(failed)?;
        let status = self.databases.status(&database, staleness_max).map_err(failed)?;
        Ok((database, status))
    }

    /// Refreshes the status of a link's database, and returns the link's target, which is a new private name.
    pub fn read_link(&self, inode: u64, caller: CallingThread) -> Result<String, Errno> {
        let InodeKind::Link(serial) = InodeKind::of(inode) else { return Err(Errno::INVAL) };
        let database = self.inodes.lock().database_of_link(serial).ok_or(Errno::STALE)?;
        self.ask(&database, Duration::ZERO)?;
        let token = self.inodes.lock().new_serial();
        self.copied_links.note_read(token, database.clone(), caller);
        Ok(file_name::private(&database, token))
    }

    /// Creates a database in this mount and opens it. Returns the inode of the main file. The cluster gets
    /// the database at the first commit.
    pub fn create(&self, request: &FuseRequest<'_>, name: &OsStr, flags: i32) -> Result<u64, Errno> {
        let Ok((name, SqliteFileKind::Main)) = parse(name) else { return Err(refuse("create", name)) };
        if !self.databases.may_create {
            log::say_once("refused: with mode=ro, mode=rw or max_age the mount creates no database");
            return Err(Errno::ROFS);
        }
        let handle = OpenFileHandle::new(request, SqliteFileKind::Main);
        let find = || self.connections().into_iter().find(|open| open.files.has(handle));
        let already_open = if request.is_replayed { find() } else { None };
        let open = match already_open {
            Some(open) => open,
            None => {
                let (_, status) = self.ask(&name.database, Duration::ZERO)?;
                let shown_inode = common_inode(&name.database, false);
                let serial = self.inodes.lock().new_serial();
                self.open_main(
                    request,
                    serial,
                    InodeOffer { name, is_snapshot: false, shown_inode, status, is_watched: false },
                    flags,
                )?
            }
        };
        open.database.set_created(true);
        Ok(file_inode(open.identity.serial, SqliteFileKind::Main))
    }

    /// Opens a main file, a WAL or a WAL-index. Opening a main file consumes its offer, and creates a
    /// connection.
    pub fn open(
        &self,
        request: &FuseRequest<'_>,
        serial: u64,
        part: SqliteFileKind,
        flags: i32,
    ) -> Result<(), Errno> {
        let handle = OpenFileHandle::new(request, part);
        if let Some(open) = self.opened.lock().connections.get(&serial) {
            return match part {
                _ if open.files.has(handle) => Ok(()),
                SqliteFileKind::Main => Err(Errno::STALE),
                _ => request.claim().and_then(|()| open.open_wal_or_index(handle)),
            };
        }
        let offer = self.inodes.lock().offers.remove(&serial).ok_or(Errno::STALE)?;
        self.open_main(request, serial, offer, flags).map(drop)
    }

    fn open_main(
        &self,
        request: &FuseRequest<'_>,
        serial: u64,
        offer: InodeOffer,
        flags: i32,
    ) -> Result<Arc<OpenDatabase>, Errno> {
        let may_write = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if may_write && (offer.is_snapshot || !self.databases.may_write) {
            return Err(Errno::ROFS);
        }
        let failed = |error| unreadable(&offer.name.database, &error);
        let database = self.databases.get(&offer.name.database).map_err(failed)?;
        // After `EACCES`, SQLite opens the file for reading, and reports writes as it does for any read-only
        // file.
        if may_write && database.is_write_denied() {
            log::refused(
                &database.name,
                "it is read-only: the certificate lacks the right write-pages for it",
            );
            return Err(Errno::ACCESS);
        }
        // SQLite opens for writing or, having resolved the links itself, with `O_NOFOLLOW`. It needs a unique
        // inode number. Readers such as `cp` need the number that `stat` has shown before.
        let may_be_sqlite = !offer.is_snapshot && (may_write || flags & libc::O_NOFOLLOW != 0);
        // A user who may only read the database must still be able to write its WAL-index.
        let own_rights =
            FileOwnership { user: request.header.user, group: request.header.group, mode: 0o600 };
        let writer = may_write.then(|| CallingThread::of(&request.header).process());
        let (token, announced) =
            writer.map(|writer| self.token_of(writer, &database.name)).unwrap_or_default();
        let identity = OpenFileIdentity {
            serial,
            device: request.device.id,
            name: offer.name.clone(),
            token: token.as_ref().map(ToString::to_string),
            outer_locks: token.as_ref().map(FencingToken::outer_text).unwrap_or_default(),
            shown_inode: if may_be_sqlite {
                file_inode(serial, SqliteFileKind::Main)
            } else {
                offer.shown_inode
            },
            modified: offer.status.modified,
            companion_rights: if may_write { self.rights } else { own_rights },
            writer,
        };
        if let Some(writer) = identity.writer {
            database.note_open(writer);
        }
        let handle = OpenFileHandle::new(request, SqliteFileKind::Main);
        let caller = CallingThread::of(&request.header);
        let shown = if may_be_sqlite {
            self.shown_sizes.forget(&database.name, caller);
            None
        } else {
            self.shown_sizes.take(&database.name, caller, serial, offer.is_snapshot)
        };
        if let Some(shown) = shown.filter(|_| offer.is_snapshot) {
            database.note_copy(shown.status);
        }
        let open = OpenDatabase::new(
            database,
            identity,
            announced,
            handle,
            offer.status.pages,
            shown,
            &self.records,
        );
        let open = open.map_err(failed)?;
        // `sendfile` and `splice` stop at the file size that the kernel has cached, and never ask for the
        // current size. Storing a byte beyond the cached size raises it. The open then empties the kernel's
        // page cache, so that byte is never read.
        if open.main_bytes() > offer.status.bytes() {
            request.device.store(file_inode(serial, SqliteFileKind::Main), open.main_bytes() - 1, &[0])?;
        }
        request.claim()?;
        Ok(self.opened.lock().add(open))
    }

    /// Returns the fencing token for the writes of `process` to `database`: either the token that `/proc`
    /// shows, or, if `/proc` does not tell, an announced token.
    fn token_of(&self, process: CallingThread, database: &str) -> (Option<FencingToken>, AnnouncedToken) {
        if let Ok(token) = process.token() {
            return (token, AnnouncedToken::default());
        }
        let newest = self.announcements.newest(database);
        let has_rival = newest.as_ref().is_some_and(|token| self.announcements.rival_of(token).is_some());
        (None, AnnouncedToken::new(newest.as_ref(), has_rival))
    }

    /// Returns the fencing token with which `process` removes `database`. A removal has no open file by which
    /// two announced holders could be told apart, so it counts as a removal by the former holder.
    fn token_for_removal(&self, process: CallingThread, database: &str) -> Option<FencingToken> {
        let (found, announced) = self.token_of(process, database);
        let Some(newest) = announced.token() else { return found };
        let rival = self.announcements.rival_of(&newest);
        FencingToken::nested(rival.iter().chain(newest.locks()))
    }

    /// Closes the files of a connection that `is_closed` selects. Removes the connection when its last file
    /// is closed.
    pub fn close(&self, open: &OpenDatabase, is_closed: impl Fn(&OpenFileHandle) -> bool) {
        let OpenFileIdentity { serial, ref name, .. } = open.identity;
        open.close(is_closed);
        let mut opened = self.opened.lock();
        if open.files.is_empty() && opened.connections.remove(&serial).is_some() && open.name.remove(serial) {
            opened.names.remove(name);
        }
    }

    /// Closes all files that are not on a live member of `devices`. When a FUSE connection ends, the kernel
    /// drops the requests that would have reported these closes.
    pub fn close_files_of_dead_devices(&self, devices: &[Arc<Device>]) {
        let alive: Vec<_> =
            devices.iter().filter(|device| !device.has_ended()).map(|device| device.id).collect();
        self.announcements.end(|handle| !alive.contains(&handle.device));
        for open in self.connections() {
            self.close(&open, |handle| !alive.contains(&handle.device));
        }
    }

    /// Removes a name from `DIR/db`. For a database that the cluster has, this deletes the database if the
    /// options allow that.
    pub fn unlink(&self, name: &OsStr, caller: CallingThread) -> Result<(), Errno> {
        // The WAL and the WAL-index last as long as their connection, which may open them again.
        let (name, SqliteFileKind::Main) = parse(name)? else { return Ok(()) };
        let (database, status) = self.ask(&name.database, Duration::ZERO)?;
        if status.is_stored() {
            let checked = match database.seems_damaged.load(Ordering::SeqCst) {
                true => Err("a program may be removing the database because it appeared corrupt after an \
                             error, but the database is not damaged. If you do want to delete it, use \
                             `dqlite database drop`"
                    .into()),
                false => self.copied_links.check_removal(&database.name, caller),
            };
            let token = self.token_for_removal(caller.process(), &database.name);
            if let Err(problem) = checked.and_then(|()| self.databases.delete(&database.name, token)) {
                log::refused(&database.name, &problem);
                return Err(Errno::PERM);
            }
            log::say(&format!("deleted the database {:?}, because a program has removed it", database.name));
        }
        database.note_change(0);
        Ok(())
    }

    /// Accepts or refuses a `chmod`, `chown` or `truncate`. An accepted change has no effect.
    pub fn change(&self, inode: u64, change: &AttributeChange) -> Result<(), Errno> {
        match (self.open_file(inode), change.size) {
            (Ok((_, SqliteFileKind::Index)), Some(_)) => return Err(Errno::PERM),
            (Ok((_, SqliteFileKind::Index | SqliteFileKind::Wal)), _) => return Ok(()),
            (Ok((open, SqliteFileKind::Main)), Some(size)) if size != open.main_bytes() => {
                return open.change_main(false);
            }
            (Err(_), Some(size)) if size != self.attributes(inode)?.size => {
                return Err(refuse_overwriting(&self.offer(inode)?.name.database));
            }
            _ => {}
        }
        if !self.rights.satisfy(change.user, change.group, change.mode) {
            log::say_once("refused: chown and chmod have no effect in the mount: use --owner and --mode");
            return Err(Errno::PERM);
        }
        Ok(())
    }
}

/// Logs that an application has tried an operation on something other than a database, and returns `EPERM`.
pub fn refuse(action: &str, name: &OsStr) -> Errno {
    let name = name.to_string_lossy();
    log::say_once(&format!(
        "refused: cannot {action} {name}: the mount has only databases, in its directory db"
    ));
    Errno::PERM
}

fn parse(name: &OsStr) -> Result<(FileName, SqliteFileKind), Errno> {
    let (name, part) = name.to_str().and_then(file_name::parse).ok_or(Errno::NOENT)?;
    if name.database.len() > DATABASE_NAME_MAX { Err(Errno::NAMETOOLONG) } else { Ok((name, part)) }
}
