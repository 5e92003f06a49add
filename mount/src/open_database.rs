//! Handles the kernel's calls on the three files of one SQLite connection: main file, WAL and WAL-index.
//!
//! The [mount]'s *worker* is the process that answers the kernel's requests.
//!
//! The state machine in `connection` decides what each read, write and lock means. This module wraps that
//! state machine with everything that concerns the kernel and the waiting application:
//!
//! * It passes the kernel's calls to the state machine one at a time. It saves the machine's state after each
//!   call, so that the connection survives a crash of the mount's worker process.
//! * It repeats a call while the cluster is unreachable, so that the application sees a pause and not an
//!   error.
//! * It turns errors into error numbers, and logs the reasons.
//!
//! The choice of error numbers matters. If a read fails with `EIO`, `ENXIO` or `ERANGE`, SQLite reports a
//! corrupt database, and some applications then discard their database. So the mount normally reports a
//! failed read with another number. [`OpenDatabase::fail_read`] explains the one exception.
//!
//! The submodule `locks` handles the lock calls.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

mod locks;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dqlite_client::main_file::codes::{BUSY_RECOVERY, FULL, IOERR_READ, UNKNOWN, is_busy};
use dqlite_client::main_file::{Error, PAGE_SIZE, PageSource, error};
use dqlite_client::pages::{FencingToken, Program};
use dqlite_protocol::wire::failure::FENCED;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use super::announcements::Announcements;
use super::connection::{LockOwnerId, MountConnection, SavedConnection};
use super::database::MountedDatabase;
use super::file_name::SqliteFileKind;
use super::fuse::FuseRequest;
use super::gate::{GatePosition, TransactionGate};
use super::index::Index;
use super::inodes::file_inode;
use super::log;
use super::open_files::{
    AnnouncedToken, MainLock, OpenFileHandle, OpenFileIdentity, OpenFiles, OpenFilesRecord,
};
use super::records::{Inherited, MountRecordKind, MountRecords, RecordCell, StreamName};
use super::shared_file_name::{NameTurn, SharedFileName};
use super::shown_sizes::ShownState;

const ONLY_SQLITE_WRITES: &str = "only transactions of SQLite can change it, so it cannot be overwritten or \
    truncated. `dqlite restore` replaces it by a file. Keep other files, such as lock files with content, \
    outside the mount";
/// Interval at which a blocked request checks whether the application is still waiting for the reply.
const WAIT_PERIOD: Duration = Duration::from_millis(100);
/// Pause before a call is repeated while the cluster is unreachable. After a shorter pause, the client
/// library would fail without a new attempt.
const OUTAGE_BACKOFF: Duration = Duration::from_millis(300);
/// Maximum number of open files of one connection. SQLite needs three.
const HANDLES_MAX: usize = 64;

/// Time that a program is given to close a connection that has broken in exclusive locking mode.
const CLOSING_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum ProgramEnding {
    NotDue,
    DueAt(Instant),
    Settled,
}

/// One connection with its three files. The file sizes, the WAL-index and the list of open files are outside
/// the lock of `connection`, so access to them never waits for the cluster.
pub struct OpenDatabase {
    pub database: Arc<MountedDatabase>,
    pub identity: OpenFileIdentity,
    pub name: Arc<SharedFileName>,
    pub files: OpenFiles,
    index: Mutex<Index>,
    main_bytes: AtomicU64,
    is_committing: AtomicBool,
    /// Copy of [`MountConnection::may_commit`] that can be read without locking `connection`.
    may_commit: AtomicBool,
    is_broken: AtomicBool,
    /// How far the mount is with ending a program whose connection has broken in exclusive locking mode.
    ending: Mutex<ProgramEnding>,
    connection: Mutex<MountConnection>,
}

impl OpenDatabase {
    /// Returns the connection for a main file that was just opened. `pages` is the last known size of the
    /// database.
    ///
    /// `shown` is the state that an earlier `stat` has shown to a reader such as `tar`. If the size has
    /// changed since, the reader gets that earlier state, or the open fails; see the module `shown_sizes`.
    pub fn new(
        database: Arc<MountedDatabase>,
        mut identity: OpenFileIdentity,
        announced: AnnouncedToken,
        handle: OpenFileHandle,
        pages: u32,
        shown: Option<ShownState>,
        records: &Arc<MountRecords>,
    ) -> Result<OpenDatabase, Error> {
        let places = &mut Inherited::none(records);
        let saved = SavedConnection::open(identity.serial, places);
        let saved = saved.map_err(|cause| error(IOERR_READ, format!("the mount has no memory: {cause}")))?;
        let may_write = identity.writer.is_some();
        let source = source(&database, &identity, &announced, &saved)?;
        let mut connection = MountConnection::new(source, saved, pages, may_write);
        if !may_write {
            connection.take_snapshot()?;
        }
        let has_other_size = |shown: &ShownState| shown.status.bytes() != connection.main_bytes();
        if let Some(ShownState { status, is_outdated }) = shown.filter(has_other_size) {
            if is_outdated || status.bookmark.size != status.pages {
                let problem =
                    "its size has changed since the program asked for it, so a copy could be cut: try again";
                return Err(error(IOERR_READ, problem));
            }
            connection.move_snapshot(status.bookmark);
            identity.modified = status.modified;
        }
        connection.save();
        let record = OpenFilesRecord {
            identity,
            handles: vec![handle],
            main_lock: MainLock::default(),
            holder_alias: None,
            flock: None,
            announced,
            index_bytes: 0,
        };
        let cell = records.cell(MountRecordKind::Connection);
        Ok(OpenDatabase::with(database, record, cell, places, connection))
    }

    /// Rebuilds a connection from the records of an earlier worker.
    pub fn resume(
        database: Arc<MountedDatabase>,
        record: OpenFilesRecord,
        cell: RecordCell,
        inherited: &mut Inherited,
    ) -> io::Result<OpenDatabase> {
        let saved = SavedConnection::open(record.identity.serial, inherited)?;
        let source = source(&database, &record.identity, &record.announced, &saved);
        let source = source.map_err(io::Error::other)?;
        let connection = MountConnection::resume(source, saved);
        if let Some(flock) = record.flock {
            database.flocks.take(record.identity.serial, flock, Duration::ZERO);
        }
        Ok(OpenDatabase::with(database, record, cell, inherited, connection))
    }

    fn with(
        database: Arc<MountedDatabase>,
        record: OpenFilesRecord,
        cell: RecordCell,
        places: &mut Inherited,
        connection: MountConnection,
    ) -> OpenDatabase {
        let stream = places.stream(record.identity.serial, StreamName::Index);
        OpenDatabase {
            database,
            identity: record.identity.clone(),
            name: Arc::default(),
            index: Mutex::new(Index::new(stream, record.index_bytes)),
            files: OpenFiles::new(record, cell),
            main_bytes: AtomicU64::new(connection.main_bytes()),
            is_committing: AtomicBool::new(false),
            may_commit: AtomicBool::new(connection.may_commit()),
            is_broken: AtomicBool::new(connection.broken().is_some()),
            ending: Mutex::new(ProgramEnding::NotDue),
            connection: Mutex::new(connection),
        }
    }

    /// Registers the connection in `name`, the state that all connections with the same file name share.
    pub fn share_name(&mut self, name: &Arc<SharedFileName>) {
        self.name = name.clone();
        name.show(self.identity.serial, self.identity.shown_inode);
        name.end_comparison();
        if self.main_lock().turn == NameTurn::Held {
            name.take_turn(self.identity.serial, Duration::ZERO);
        }
    }

    /// Returns the size of the main file in bytes.
    pub fn main_bytes(&self) -> u64 {
        self.main_bytes.load(Ordering::SeqCst)
    }

    /// Returns the size of the WAL-index in bytes.
    pub fn index_bytes(&self) -> u64 {
        self.index.lock().size()
    }

    /// Returns whether the connection holds the cluster's write lock, or has lost that lock and should take
    /// it again.
    pub fn may_commit(&self) -> bool {
        self.may_commit.load(Ordering::SeqCst)
    }

    /// Returns whether the connection has failed permanently, so that all its later transactions fail.
    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::SeqCst)
    }

    /// Returns whether the file may have been opened by SQLite, and so shows an inode number of its own.
    pub fn is_of_sqlite(&self) -> bool {
        self.identity.shown_inode == file_inode(self.identity.serial, SqliteFileKind::Main)
    }

    /// Returns whether a write to the WAL, which may be a commit, is being handled.
    pub fn is_committing(&self) -> bool {
        self.is_committing.load(Ordering::SeqCst)
    }

    /// Returns whether SQLite holds the exclusive lock on the main file.
    pub fn is_exclusive(&self) -> bool {
        self.main_lock().is_exclusive
    }

    /// Takes the cluster's write lock again if it was lost. Skips a connection that is busy with a request;
    /// the next periodic call tries again.
    pub fn renew_lock(&self) {
        let Some(mut connection) = self.connection.try_lock_for(WAIT_PERIOD) else { return };
        let renewed = connection.renew_lock();
        self.may_commit.store(connection.may_commit(), Ordering::SeqCst);
        self.is_broken.store(connection.broken().is_some(), Ordering::SeqCst);
        if let Some(error) = renewed.err().filter(|error| error.code != BUSY_RECOVERY) {
            log::lock_lost(&self.database.name, &error);
            // A former holder of an application lock is killed by its own `dqlite run`.
            if error.message.contains(FENCED.text) {
                *self.ending.lock() = ProgramEnding::Settled;
            }
        }
    }

    /// Kills the program if it keeps a connection open that has broken in exclusive locking mode. Other
    /// clients can write then. SQLite would go on reading its cache without any system call, so the mount has
    /// no way to return an error. Must be called periodically.
    pub fn end_outdated_reader(&self) {
        let Some(program) = self.identity.writer.filter(|_| self.is_broken() && self.is_exclusive()) else {
            return;
        };
        let mut ending = self.ending.lock();
        match *ending {
            ProgramEnding::NotDue => *ending = ProgramEnding::DueAt(Instant::now() + CLOSING_GRACE),
            ProgramEnding::DueAt(time) if Instant::now() >= time => {
                *ending = ProgramEnding::Settled;
                let outcome = match program.kill_if_it_has_open(self.identity.shown_inode) {
                    Ok(()) => "so it was killed".into(),
                    Err(error) => format!("and the mount cannot kill it ({error}). Restart the program now"),
                };
                log::say(&format!(
                    "database {:?}: a program in exclusive locking mode has lost the write lock for good, \
                     and would read outdated rows, {outcome}",
                    self.database.name
                ));
            }
            _ => {}
        }
    }

    /// Updates a fencing token that came from an announcement; see the module `announcements`. Finds out to
    /// which of two holders a new connection belongs, and removes a token whose announcement has ended. An
    /// open write transaction keeps its token.
    pub fn check_announcement(&self, request: &FuseRequest<'_>, all: &Announcements) -> Result<(), Errno> {
        let Some(token) = self.files.get(|record| record.announced.token()) else { return Ok(()) };
        let token = if self.files.get(|record| record.announced.needs_confirmation) {
            Some(all.confirm(request, token, self.identity.shown_inode)?)
        } else if all.has(&token) || self.may_commit() {
            return Ok(());
        } else {
            None
        };
        self.state_for(request)?.set_token(token.clone());
        self.files.update(|record| record.announced = AnnouncedToken::new(token.as_ref(), false));
        Ok(())
    }

    /// Locks the state of the connection. The handler of an earlier, interrupted request may still hold the
    /// lock. Fails with `EINTR` if `request` is interrupted too.
    fn state_for(&self, request: &FuseRequest<'_>) -> Result<MutexGuard<'_, MountConnection>, Errno> {
        self.name.end_comparison();
        loop {
            let connection = self.connection.try_lock_for(WAIT_PERIOD);
            request.check_awaited()?;
            if let Some(connection) = connection {
                return Ok(connection);
            }
        }
    }

    /// Repeats `call` until it returns a result or an error. `call` returns `Ok(None)` while the cluster is
    /// unreachable, and must fail once the application has stopped waiting.
    fn outlast_outage<T>(
        &self,
        request: &FuseRequest<'_>,
        mut call: impl FnMut() -> Result<Option<T>, Errno>,
    ) -> Result<T, Errno> {
        loop {
            if let Some(result) = call()? {
                return Ok(result);
            }
            if request.device.has_ended() {
                return Err(Errno::NOTCONN);
            }
            thread::sleep(OUTAGE_BACKOFF);
        }
    }

    /// Returns whether `result` is a failure due to an unreachable cluster. If so, logs that the application
    /// waits.
    fn must_wait<T>(&self, result: &Result<T, Error>) -> bool {
        match result {
            Err(error) if error.code == BUSY_RECOVERY => {
                log::waits(&self.database.name, &error.message);
                true
            }
            _ => false,
        }
    }

    /// Replies to a close request in advance if the connection is busy. The application would otherwise block
    /// in `close`, where no signal ends the wait.
    pub fn answer_early_if_busy(&self, request: &FuseRequest<'_>) {
        if self.connection.try_lock_for(WAIT_PERIOD).is_none() {
            request.answer(Ok(&[]));
        }
    }

    /// Runs a call that may change the connection. Then saves the connection for the next worker, and updates
    /// the atomic copies of its state.
    fn change<T>(&self, connection: &mut MountConnection, call: impl FnOnce(&mut MountConnection) -> T) -> T {
        let result = call(connection);
        connection.save();
        self.main_bytes.store(connection.main_bytes(), Ordering::SeqCst);
        self.may_commit.store(connection.may_commit(), Ordering::SeqCst);
        self.is_broken.store(connection.broken().is_some(), Ordering::SeqCst);
        result
    }

    /// Reads from one of the three files into `buffer`, which must be zeroed. Truncates the buffer at the end
    /// of the file.
    pub fn read(
        &self,
        request: &FuseRequest<'_>,
        part: SqliteFileKind,
        process: Option<LockOwnerId>,
        offset: u64,
        buffer: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let length = buffer.len();
        if part == SqliteFileKind::Index {
            *buffer = self.index.lock().read(offset, length);
            return Ok(());
        }
        let length = self.outlast_outage(request, || {
            let connection = &mut *self.state_for(request)?;
            let read = self.change(connection, |connection| match part {
                _ if length == 1 && connection.broken().is_some() => Err(error(IOERR_READ, "")),
                SqliteFileKind::Wal => connection.read_wal(process, offset, buffer).map(|()| length),
                _ => connection.read_main(process, offset, buffer),
            });
            if connection.is_in_use() && self.must_wait(&read) {
                return Ok(None);
            }
            read.or_else(|error| self.fail_read(connection, &error, buffer)).map(Some)
        })?;
        buffer.truncate(length);
        Ok(())
    }

    /// Chooses the reply to a failed read.
    ///
    /// Some builds of SQLite ignore the error of a read, and use the old content of their buffer. So a broken
    /// connection first gets a short read of zeros, which are not a valid page. It gets the error when SQLite
    /// asks for the missing last byte.
    ///
    /// After an ordinary I/O error SQLite rolls the transaction back, even if it hides the error from the
    /// application. A driver's `commit()` then finds no open transaction, and succeeds although the writes
    /// are lost. After `EIO`, in contrast, the transaction stays open, so its commit reports the loss. But
    /// SQLite reports `EIO` as corruption. So `EIO` is used only if the transaction may have writes and the
    /// database has tables for which SQLite can hide an error.
    fn fail_read(
        &self,
        connection: &MountConnection,
        error: &Error,
        buffer: &mut [u8],
    ) -> Result<usize, Errno> {
        let name = &self.database.name;
        let Some(may_lose_writes) = connection.broken().filter(|_| self.is_of_sqlite() && !is_busy(error))
        else {
            return Err(unreadable(name, error));
        };
        if buffer.len() > 1 {
            log::read_failed(name, error);
            buffer.fill(0);
            return Ok(buffer.len() - 1);
        }
        self.database.seems_damaged.fetch_or(may_lose_writes, Ordering::SeqCst);
        Err(if may_lose_writes { Errno::IO } else { Errno::TIMEDOUT })
    }

    /// Handles the kernel's write to the WAL-index, such as the write-back of a page that SQLite has changed
    /// in memory.
    pub fn write_index(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let mut index = self.index.lock();
        let old_bytes = index.size();
        if !index.write(offset, bytes) {
            return Err(Errno::FBIG);
        }
        if index.size() != old_bytes {
            self.files.update(|record| record.index_bytes = index.size());
        }
        Ok(())
    }

    /// Writes to the WAL, and waits for the commit if the write completes a transaction. Returns whether the
    /// transaction is committed.
    pub fn write_wal(
        &self,
        request: &FuseRequest<'_>,
        gate: &TransactionGate,
        process: Option<LockOwnerId>,
        offset: u64,
        bytes: &[u8],
    ) -> Result<bool, Errno> {
        self.outlast_outage(request, || {
            let connection = &mut *self.state_for(request)?;
            self.is_committing.store(true, Ordering::SeqCst);
            let is_refused = gate.position() == GatePosition::Ended && !connection.has_committed(offset);
            let result = if is_refused {
                Err(Errno::NOTCONN)
            } else {
                match self.write_frame(connection, process, offset, bytes) {
                    written if self.must_wait(&written) => Ok(None),
                    Ok(has_committed) => Ok(Some(has_committed)),
                    Err(error) => Err(self.fail_commit(request, &error)),
                }
            };
            self.is_committing.store(false, Ordering::SeqCst);
            result
        })
    }

    fn write_frame(
        &self,
        connection: &mut MountConnection,
        process: Option<LockOwnerId>,
        offset: u64,
        bytes: &[u8],
    ) -> Result<bool, Error> {
        self.change(connection, |connection| connection.write_wal(process, offset, bytes))?;
        let has_committed = connection.has_committed(offset);
        if has_committed {
            self.database.note_change((self.main_bytes() / PAGE_SIZE as u64) as u32);
        }
        Ok(has_committed)
    }

    /// Logs a failed write to the WAL, and returns the error number for it.
    ///
    /// SQLite maps all error numbers of a write except `ENOSPC` to the same code. An application could not
    /// tell an unknown outcome from a refusal, and would retry a transaction that may be committed. So unless
    /// the user has set a commit timeout, a commit whose outcome cannot be determined blocks until the
    /// application is killed.
    fn fail_commit(&self, request: &FuseRequest<'_>, error: &Error) -> Errno {
        let name = &self.database.name;
        log::commit_failed(name, error);
        let is_awaited = || request.check_awaited().is_ok() && !request.device.has_ended();
        while error.code == UNKNOWN && self.database.limits.commit_timeout.is_none() && is_awaited() {
            log::commit_waits(
                name,
                "its outcome cannot be determined: kill the program, and check in the database whether the \
                 transaction was committed",
            );
            thread::sleep(WAIT_PERIOD);
        }
        match error.code {
            FULL => Errno::NOSPC,
            UNKNOWN => Errno::TIMEDOUT,
            _ => Errno::CANCELED,
        }
    }

    /// Handles a write to the main file, or a change of its size. The writes of a checkpoint are discarded,
    /// and all other writes are refused.
    pub fn change_main(&self, is_replayed: bool) -> Result<(), Errno> {
        if self.change(&mut self.connection.lock(), |connection| connection.change_main(is_replayed)) {
            return Ok(());
        }
        // A refused `cp` into the mount must not leave an empty file that looks like a backup. A file with a
        // `flock` stays, because it serves as a lock file.
        if self.files.get(|record| record.flock.is_none()) {
            self.database.set_created(false);
        }
        Err(refuse_overwriting(&self.database.name))
    }

    /// Returns whether SQLite has closed the WAL, which must then appear to be deleted.
    pub fn has_left_wal(&self) -> bool {
        self.connection.lock().has_left_wal()
    }

    /// Records an open of the WAL or the WAL-index.
    pub fn open_wal_or_index(&self, handle: OpenFileHandle) -> Result<(), Errno> {
        if self.files.get(|record| record.handles.len() >= HANDLES_MAX) {
            return Err(Errno::NFILE);
        }
        // Under the exclusive lock, SQLite opens no WAL-index, so the lock that normally ends the turn will
        // not come.
        if self.is_exclusive() {
            self.end_turn();
        }
        self.files.update(|record| record.handles.push(handle));
        Ok(())
    }

    /// Records that `process` has closed a descriptor of the WAL-index, which releases its POSIX locks.
    pub fn flush_index(&self, process: LockOwnerId) {
        let process = self.without_alias(process);
        self.change(&mut self.connection.lock(), |connection| connection.close_index(process));
    }

    /// Records that the files that `is_closed` selects have lost their last descriptors. This releases the
    /// locks that belong to an open file rather than to a process.
    pub fn close(&self, is_closed: impl Fn(&OpenFileHandle) -> bool) {
        let closed: Vec<_> =
            self.files.get(|record| record.handles.iter().copied().filter(is_closed).collect());
        for handle in closed {
            if handle.part == SqliteFileKind::Main {
                self.release_flock();
            }
            self.files.update(|record| record.handles.retain(|other| *other != handle));
            if handle.part == SqliteFileKind::Main {
                let _connection = self.connection.lock();
                self.end_turn();
            } else if handle.part == SqliteFileKind::Index {
                let connection = &mut *self.connection.lock();
                if !self.files.is_open(SqliteFileKind::Index) {
                    self.change(connection, MountConnection::drop_locks);
                }
            }
        }
    }
}

fn source(
    database: &MountedDatabase,
    identity: &OpenFileIdentity,
    announced: &AnnouncedToken,
    saved: &SavedConnection,
) -> Result<Box<dyn PageSource>, Error> {
    let mut session = database.session()?;
    session.program = identity.writer.map(|writer| writer.program().unwrap_or_else(Program::current));
    let found = identity.token.as_ref().and_then(FencingToken::parse);
    session.set_token(found.map(|token| token.with_outer_text(&identity.outer_locks)).or(announced.token()));
    saved.watch(&mut session);
    Ok(Box::new(session))
}

/// Logs that a database cannot be read, and returns the error number: `EACCES` for a missing right, and
/// otherwise `ETIMEDOUT`.
pub fn unreadable(database: &str, error: &Error) -> Errno {
    if error.denial().is_some() {
        log::refused(database, &error.message);
        return Errno::ACCESS;
    }
    log::read_failed(database, error);
    Errno::TIMEDOUT
}

/// Logs a write to a database that does not come from a SQLite transaction, and returns `EPERM`.
pub fn refuse_overwriting(database: &str) -> Errno {
    log::refused(database, ONLY_SQLITE_WRITES);
    Errno::PERM
}
