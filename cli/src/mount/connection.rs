//! One SQLite connection, as its locks, reads and writes show it. It has no input and output but through its
//! [`Source`] and the function that stores a header of the WAL-index.
//!
//! | state | event | action | next state |
//! |---|---|---|---|
//! | idle | read lock | begin; the view is the same | reading |
//! | idle | read lock | begin; another view or a long WAL: empty the WAL, store a header | relocking |
//! | idle | read lock | the begin fails: store a header; all reads fail | relocking |
//! | relocking | unlock, read lock | keep the view | reading |
//! | idle, reading | write lock | begin if idle, and lock in the cluster | writing |
//! | writing | write to the WAL | keep it; commit if it completes a transaction | writing |
//! | writing | write unlock | drop unsent frames, unlock in the cluster | reading |
//! | reading | last unlock | end | idle |
//! | any | the holder of the locks closes the index | drop frames and locks | idle |
//! | idle | checkpoint | grant its locks, discard its writes | idle |
//!
//! SQLite takes every refusal of a lock for "busy". So a failure that no retry mends is granted the lock, and
//! comes out at the next read or write.
//!
//! After a failed read SQLite rolls back, and then commits each statement by itself. But it hides the errors
//! of some of its own queries, as in `PRAGMA table_list`, so the program would commit the second half of its
//! transaction alone. Therefore the first write after a read that has failed under the write lock fails too.
//!
//! After `fork`, several processes may use the connection. Only one of them at a time gets locks.

use std::ops::RangeInclusive;

use dqlite::tooling::main_file::codes::{
    BUSY, FULL, IOERR_LOCK, IOERR_READ, IOERR_WRITE, READONLY, UNKNOWN, is_busy,
};
use dqlite::tooling::main_file::first_page::{PLACEHOLDER_PAGES, placeholder};
use dqlite::tooling::main_file::wal::Wal;
use dqlite::tooling::main_file::{Error, MainFile, PAGE_SIZE, Phase, Source, error, page_offset};

use super::index::FRAMES_MAX;

/// Length of the WAL at which the mount empties it. At 1000 frames SQLite would copy them all in vain.
const RESTART_FRAMES: usize = 900;

/// Bytes of the index that SQLite locks for transactions and checkpoints, and the bits that stand for them.
const LOCK_BYTES: RangeInclusive<u64> = 120..=127;
const WRITE_LOCK: u8 = 1;
const CHECKPOINT_LOCK: u8 = 1 << 1;
const RECOVERY_LOCK: u8 = 1 << 2;
const READ_LOCKS: u8 = 0b1_1111 << 3;
/// Byte of the index on which each of its users has a shared lock.
const IN_USE_BYTE: u64 = 128;
/// Byte of the main file that a writer with a rollback journal locks, and the first one of the shared lock.
const RESERVED_BYTE: u64 = (1 << 30) + 1;
const SHARED_BYTE: u64 = RESERVED_BYTE + 1;

/// Size of the header, which SQLite reads without a lock when it opens a database.
const DATABASE_HEADER_BYTES: u64 = 100;

/// Holder of locks, as the kernel names it: a process, or an open file for locks that belong to one.
pub type Owner = u64;

/// Change of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    Shared,
    Exclusive,
    Unlock,
}

/// Call of `fcntl` that changes a lock.
#[derive(Debug, Clone)]
pub struct Lock {
    pub owner: Owner,
    pub kind: LockKind,
    pub bytes: RangeInclusive<u64>,
}

/// Function that gives SQLite the header of an empty WAL, for a database of so many pages.
pub type StoreHeader<'a> = &'a mut dyn FnMut(u32) -> Result<(), Error>;

/// Use that SQLite makes of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Nothing was locked, and only the header was read.
    Opened,
    /// Reads without locks get one state of the database. The first lock ends this mode.
    Snapshot,
    /// SQLite has no WAL open. Page 1 tells it to open one.
    BeforeWal,
    Wal,
    /// SQLite has the exclusive lock, and runs the checkpoint with which it closes the WAL.
    ClosingWal,
    /// SQLite has closed the WAL and still has its lock. Page 1 tells it that the change of the journal mode
    /// is done, so that it writes nothing.
    AfterWal,
}

/// State of a connection.
pub struct Connection {
    main: MainFile,
    wal: Wal,
    mode: Mode,
    may_write: bool,
    /// Size of the main file in pages.
    pages: u32,
    /// Holder of the shared lock on the main file, and that of the lock on [`IN_USE_BYTE`].
    file_user: Option<Owner>,
    index_user: Option<Owner>,
    /// Whether the owners of locks are processes, and so can be compared with those of reads and writes.
    has_process_locks: bool,
    /// Holder of `locks` and of the transaction.
    holder: Option<Owner>,
    locks: u8,
    phase: Phase,
    /// Whether the next transaction begins with an empty WAL, even if the view is the same.
    needs_restart: bool,
    /// Reason for which the open write transaction cannot commit.
    write_failure: Option<Error>,
    /// Whether a read has failed in a write transaction, and no write has failed since.
    has_unreported_rollback: bool,
}

impl Connection {
    /// Returns a connection without a transaction, to a database that last had so many pages.
    pub fn new(source: Box<dyn Source>, pages: u32, may_write: bool) -> Connection {
        Connection {
            main: MainFile::new(source),
            wal: Wal::default(),
            mode: Mode::Opened,
            may_write,
            pages,
            file_user: None,
            index_user: None,
            has_process_locks: false,
            holder: None,
            locks: 0,
            phase: Phase::Idle,
            needs_restart: true,
            write_failure: None,
            has_unreported_rollback: false,
        }
    }

    /// Chooses the state that reads without locks get, as those of `cp` and of `immutable=1`.
    pub fn take_snapshot(&mut self) -> Result<(), Error> {
        let view = self.main.begin_read()?.view;
        self.pages = if view.exists { view.size } else { 0 };
        self.mode = Mode::Snapshot;
        Ok(())
    }

    /// Takes the snapshot for a file that was opened for writing too, as SQLite does with `immutable=1`.
    fn take_late_snapshot(&mut self) -> Result<(), Error> {
        let shown_pages = self.pages;
        self.take_snapshot()?;
        // The reader may have asked for the size already, and would take the file for damaged.
        if self.pages != shown_pages {
            self.main
                .fail(&error(IOERR_READ, "it has changed since it was opened without locks: open it again"));
        }
        Ok(())
    }

    /// Returns the size of the main file.
    pub fn main_bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE_SIZE as u64
    }

    fn set_pages(&mut self, pages: u32) {
        // SQLite takes a file for damaged if it is shorter than page 1 says.
        self.pages = pages.max(PLACEHOLDER_PAGES);
    }

    /// Changes a lock on the main file.
    pub fn lock_main(&mut self, lock: &Lock) -> Result<(), Error> {
        let is_user = self.file_user == Some(lock.owner);
        match lock.kind {
            LockKind::Shared if !lock.bytes.contains(&SHARED_BYTE) => {}
            LockKind::Shared => {
                if self.mode == Mode::Snapshot {
                    self.main.source().end();
                }
                if !(is_user && self.mode == Mode::AfterWal) {
                    self.mode = Mode::BeforeWal;
                }
                self.file_user = Some(lock.owner);
                self.set_pages(self.pages);
            }
            LockKind::Exclusive => return self.lock_main_exclusively(lock, is_user),
            LockKind::Unlock if is_user && lock.bytes.contains(&SHARED_BYTE) => {
                self.file_user = None;
                if matches!(self.mode, Mode::ClosingWal | Mode::AfterWal) {
                    self.mode = Mode::BeforeWal;
                }
            }
            LockKind::Unlock => {}
        }
        Ok(())
    }

    /// Grants the lock with which SQLite closes the WAL between transactions. That is harmless, because the
    /// next one opens it again. Any other use would bypass the locks of the index.
    fn lock_main_exclusively(&mut self, lock: &Lock, is_user: bool) -> Result<(), Error> {
        let is_other = |owner: Owner| owner != lock.owner;
        if self.file_user.is_some_and(is_other) || self.has_process_locks && self.holder.is_some_and(is_other)
        {
            return Err(used_by_other_process());
        }
        let has_wal = matches!(self.mode, Mode::Wal | Mode::ClosingWal);
        if !is_user || !has_wal || self.holder.is_some() || lock.bytes.contains(&RESERVED_BYTE) {
            let problem = "a database of a cluster has no exclusive locking mode and no rollback journal: \
                remove locking_mode=EXCLUSIVE from the program's settings";
            return Err(error(IOERR_LOCK, problem));
        }
        if lock.bytes.contains(&SHARED_BYTE) {
            self.mode = Mode::ClosingWal;
            self.needs_restart = true;
        }
        Ok(())
    }

    /// Whether a test of these bytes of the index finds a shared lock. Until the connection has its own, the
    /// index must seem in use, or SQLite would empty it. Afterwards it must not, or SQLite keeps the WAL.
    pub fn seems_locked(&self, owner: Owner, bytes: &RangeInclusive<u64>) -> bool {
        bytes.contains(&IN_USE_BYTE) && self.index_user != Some(owner)
    }

    /// Changes a lock on the index. An unlock takes effect even if it returns an error.
    pub fn lock_index(&mut self, lock: &Lock, store_header: StoreHeader<'_>) -> Result<(), Error> {
        if lock.bytes.contains(&IN_USE_BYTE) {
            return self.lock_in_use_byte(lock);
        }
        let is_foreign = self.holder.is_some_and(|holder| holder != lock.owner);
        let bits = LOCK_BYTES.enumerate().filter(|(_, byte)| lock.bytes.contains(byte));
        let bits = bits.fold(0, |bits, (position, _)| bits | 1 << position);
        match lock.kind {
            LockKind::Unlock if is_foreign => return Ok(()),
            LockKind::Unlock => return self.unlock(bits),
            _ if is_foreign || self.mode == Mode::ClosingWal => return Err(used_by_other_process()),
            _ if self.mode == Mode::Snapshot => return Err(error(IOERR_LOCK, "the main file is not locked")),
            LockKind::Shared if bits & READ_LOCKS != 0 => self.lock_for_reading(store_header)?,
            LockKind::Exclusive if bits & RECOVERY_LOCK != 0 => {
                self.main.fail(&error(IOERR_READ, "the WAL-index was overwritten: retry the transaction"));
            }
            // A checkpoint takes the write lock too, and has nothing to write.
            LockKind::Exclusive if bits & WRITE_LOCK != 0 && self.locks & CHECKPOINT_LOCK == 0 => {
                self.lock_for_writing(store_header)?;
            }
            _ => {}
        }
        self.locks |= bits;
        self.holder = Some(lock.owner);
        self.end_if_unlocked();
        Ok(())
    }

    fn lock_in_use_byte(&mut self, lock: &Lock) -> Result<(), Error> {
        match lock.kind {
            LockKind::Shared if self.mode != Mode::Snapshot => {
                self.index_user = Some(lock.owner);
                self.mode = Mode::Wal;
            }
            LockKind::Unlock => self.close_index(lock.owner),
            _ => return Err(used_by_other_process()),
        }
        Ok(())
    }

    /// Takes a read lock. A writer also changes its lock for another one before its first frame.
    fn lock_for_reading(&mut self, store_header: StoreHeader<'_>) -> Result<(), Error> {
        self.end_relocking();
        if self.phase != Phase::Idle {
            return Ok(());
        }
        if let Err(error) = self.begin_read() {
            self.fail_begin(&error);
        }
        self.phase = if self.restart_if_needed(store_header)? { Phase::Relocking } else { Phase::Reading };
        Ok(())
    }

    fn end_relocking(&mut self) {
        if self.phase == Phase::Relocking {
            self.phase = Phase::Reading;
        }
    }

    fn begin_read(&mut self) -> Result<(), Error> {
        let begun = self.main.begin_read()?;
        self.set_pages(begun.view.size);
        self.needs_restart |= begun.has_changed || self.wal.committed_frames() > RESTART_FRAMES;
        Ok(())
    }

    /// Lets a transaction without a state begin. With a new header SQLite drops its cache, reads page 1, and
    /// so gets the error.
    fn fail_begin(&mut self, reason: &Error) {
        self.main.fail(reason);
        self.needs_restart = true;
    }

    /// Empties the WAL at the beginning of a transaction, if that is due. Returns whether it was.
    fn restart_if_needed(&mut self, store_header: StoreHeader<'_>) -> Result<bool, Error> {
        if !self.needs_restart {
            return Ok(false);
        }
        let pages = self.main.view().map_or(self.pages, |view| view.size);
        store_header(pages).inspect_err(|_| self.main.source().end())?;
        self.wal = Wal::default();
        self.needs_restart = false;
        Ok(true)
    }

    /// Takes the write lock. With a busy timeout, some builds of SQLite do this before they take a read lock.
    fn lock_for_writing(&mut self, store_header: StoreHeader<'_>) -> Result<(), Error> {
        if self.phase == Phase::Idle {
            match self.begin_read() {
                Err(error) if is_busy(&error) => return Err(error),
                Err(error) => self.fail_begin(&error),
                Ok(()) => {}
            }
            self.restart_if_needed(store_header)?;
            self.phase = Phase::Reading;
        }
        let locked = match self.may_write {
            true => self.main.lock(),
            false => Err(error(READONLY, "the database was opened for reading only")),
        };
        match locked {
            Err(error) if is_busy(&error) => {
                self.end_if_unlocked();
                return Err(error);
            }
            locked => self.write_failure = locked.err(),
        }
        self.phase = Phase::Writing;
        Ok(())
    }

    fn unlock(&mut self, bits: u8) -> Result<(), Error> {
        let ends_write = self.is_writing() && bits & WRITE_LOCK != 0;
        let is_lost = ends_write && self.write_failure.is_none() && self.wal.has_unsent_commit();
        if ends_write {
            self.phase = Phase::Reading;
            self.wal.end_write();
            self.main.source().unlock();
        }
        self.locks &= !bits;
        self.end_if_unlocked();
        if is_lost {
            let problem = "SQLite has ended a transaction in the middle of its commit. Nothing was committed";
            let lost = error(IOERR_WRITE, problem);
            self.main.fail(&lost);
            return Err(lost);
        }
        Ok(())
    }

    /// Whether a write transaction is open.
    pub fn is_writing(&self) -> bool {
        self.phase == Phase::Writing
    }

    fn end_if_unlocked(&mut self) {
        if self.locks != 0 || self.phase == Phase::Relocking {
            return;
        }
        self.holder = None;
        if std::mem::replace(&mut self.phase, Phase::Idle) != Phase::Idle {
            self.wal.end_read();
            self.main.source().end();
        }
    }

    /// Notes that a process has closed a descriptor of the index, which releases its locks. Children close
    /// those that they have inherited.
    pub fn close_index(&mut self, process: Owner) {
        if self.holder == Some(process) {
            self.drop_locks();
        }
        if self.mode == Mode::ClosingWal && (self.file_user == Some(process) || !self.has_process_locks) {
            self.mode = Mode::AfterWal;
        }
        self.index_user.take_if(|user| *user == process);
    }

    /// Drops the locks on the index and the transaction, whoever has them.
    pub fn drop_locks(&mut self) {
        // The holder may have stopped anywhere, also between a commit and its entry in the index.
        self.needs_restart |= self.holder.is_some();
        self.end_relocking();
        self.locks = 0;
        self.wal.end_write();
        self.end_if_unlocked();
    }

    /// Whether a read or a write belongs to the open transaction, and not to a child that has inherited it.
    fn is_in_transaction(&self, process: Option<Owner>) -> bool {
        self.phase != Phase::Idle && (!self.has_process_locks || process.is_none() || process == self.holder)
    }

    /// Whether SQLite has closed the WAL to change the journal mode. It must not find the file meanwhile.
    pub fn has_left_wal(&self) -> bool {
        self.mode == Mode::AfterWal
    }

    /// Whether SQLite is copying frames into the main file, which has their pages already.
    pub fn is_checkpointing(&self) -> bool {
        self.phase == Phase::Idle && (self.locks & CHECKPOINT_LOCK != 0 || self.mode == Mode::ClosingWal)
    }

    /// Reads from the main file. Returns the number of bytes, which is smaller at its end.
    pub fn read_main(
        &mut self,
        process: Option<Owner>,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, Error> {
        self.has_process_locks |= process.is_some() && process == self.file_user;
        if self.mode == Mode::Opened && offset.saturating_add(buffer.len() as u64) > DATABASE_HEADER_BYTES {
            self.take_late_snapshot()?;
        }
        if self.mode == Mode::Snapshot || self.is_in_transaction(process) {
            self.main.view()?;
            let length = self.main_bytes().saturating_sub(offset).min(buffer.len() as u64) as usize;
            self.main.read(offset, &mut buffer[..length]).inspect_err(|_| self.note_failed_read())?;
            return Ok(length);
        }
        if matches!(self.mode, Mode::Wal | Mode::ClosingWal) || offset >= PAGE_SIZE as u64 {
            return Err(without_locks(IOERR_READ));
        }
        let page = placeholder(self.mode != Mode::AfterWal);
        let rest = &page[offset as usize..];
        let length = rest.len().min(buffer.len());
        buffer[..length].copy_from_slice(&rest[..length]);
        Ok(length)
    }

    /// Reads from the WAL into a buffer of zeros.
    pub fn read_wal(&mut self, process: Option<Owner>, offset: u64, buffer: &mut [u8]) -> Result<(), Error> {
        if self.is_checkpointing() {
            return Ok(());
        }
        if !self.is_in_transaction(process) {
            return Err(without_locks(IOERR_READ));
        }
        self.main.view()?;
        let read = match self.wal.read(offset, buffer).inspect_err(|error| self.main.fail(error)) {
            Ok(Some(number)) => self.main.read(page_offset(number), buffer).map(drop),
            in_memory => in_memory.map(drop),
        };
        read.inspect_err(|_| self.note_failed_read())
    }

    fn note_failed_read(&mut self) {
        self.has_unreported_rollback |= self.is_writing();
    }

    /// Writes to the WAL, and commits if that completes a transaction. After an error nothing is committed,
    /// unless it has the code [`UNKNOWN`].
    pub fn write_wal(&mut self, process: Option<Owner>, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if !self.is_writing() || !self.is_in_transaction(process) {
            return Err(without_locks(IOERR_WRITE));
        }
        if std::mem::take(&mut self.has_unreported_rollback) && self.write_failure.is_none() {
            let problem = "nothing was committed, because a read has failed in an earlier transaction, and \
                this may be the rest of that one: retry the transaction from its beginning";
            let reason = self.main.view().err().unwrap_or_else(|| error(IOERR_WRITE, problem));
            self.write_failure = Some(reason);
        }
        if let Some(failure) = &self.write_failure {
            return Err(failure.clone());
        }
        let Err(mut failure) = self.write_frame(offset, bytes) else { return Ok(()) };
        if self.wal.has_committed() {
            failure = error(UNKNOWN, format!("it is committed, but the program gets an error: {failure}"));
            self.main.fail(&failure);
        }
        self.write_failure = Some(failure.clone());
        Err(failure)
    }

    fn write_frame(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.main.view()?;
        if self.wal.frames() > FRAMES_MAX && !self.wal.has_committed() {
            let text = format!("a query has stayed open while {FRAMES_MAX} pages were written: finish it");
            return Err(error(FULL, text));
        }
        let Some(commit) = self.wal.write(offset, bytes)? else { return Ok(()) };
        self.wal.verify(&commit)?;
        self.main.commit(commit.size, self.wal.pages(&commit))?;
        self.wal.mark_sent(&commit);
        self.set_pages(commit.size);
        // SQLite has more to do for such a commit. If that fails, its cache is that of the old state.
        self.needs_restart |= commit.lacks_checksums;
        Ok(())
    }
}

fn used_by_other_process() -> Error {
    error(BUSY, "another process is using this connection")
}

fn without_locks(code: i32) -> Error {
    let problem = "the program uses the file without holding its locks. A transaction that began before \
        fork() belongs to the parent";
    error(code, problem)
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
