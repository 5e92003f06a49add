//! Follows the file locks, reads and writes of one SQLite connection, and turns them into transactions in the
//! cluster.
//!
//! An application on the [mount] runs its own SQLite in WAL mode. Each connection has a private main file,
//! WAL and WAL-index (the `-shm` file). The mount sees no SQL, so it infers the beginning and end of each
//! transaction from SQLite's `fcntl` locks on the WAL-index:
//!
//! * When SQLite takes a read lock, the mount pins the newest committed state of the database in the cluster.
//!   That state is the transaction's *view*, and reads of the main file return its pages.
//! * When SQLite takes the write lock, the mount takes the database's write lock in the cluster.
//! * When SQLite writes a commit frame to the WAL, the mount commits the transaction's pages in the cluster
//!   before that `write` call returns.
//!
//! SQLite keeps its page cache until the header of the WAL-index changes. So if another client has committed
//! since the connection's last transaction, the mount stores a new header. Otherwise SQLite would mix cached
//! pages of the old state with pages of the new state. The mount also empties the WAL then, because the WAL
//! holds only this connection's earlier commits, which the new view includes.
//!
//! # Example
//!
//! A connection last read the database as of Raft log index 40. Another machine has since committed at log
//! index 41. The application runs an `UPDATE`:
//!
//! 1. SQLite asks for a read lock. The mount gets the view at 41. Because the view has changed, the mount
//!    stores a new header, and then grants the lock.
//! 2. SQLite notices the new header, releases the lock, drops its cache, and asks for a read lock again. The
//!    mount expects this second request, and keeps the view at 41, which matches the header. SQLite reads
//!    pages.
//! 3. SQLite asks for the write lock, and the mount gets the lock from the leader. If another client had held
//!    the lock or had committed after 41, the mount would have refused, and SQLite would have reported
//!    `SQLITE_BUSY`.
//! 4. SQLite writes two frames to the WAL. The second is a commit frame, so the mount sends both pages to the
//!    leader, which commits them at log index 42.
//! 5. SQLite releases the write lock and then the read lock. The mount unpins the view.
//!
//! [`MountConnection::lock_index`] has the complete state machine, and [`MountConnection`] describes how
//! errors are handled.
//!
//! # Submodules
//!
//! * `state` defines the data that describes a connection.
//! * `record` and `handover` save and restore that data, so that a transaction survives a crash of the
//!   process that serves the mount.
//! * `exclusive` supports `PRAGMA locking_mode=EXCLUSIVE`.
//! * `creation` handles the first transactions of a new database.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

mod creation;
mod exclusive;
mod handover;
mod record;
mod state;

use std::ops::RangeInclusive;

use dqlite_client::main_file::codes::{
    BUSY, BUSY_SNAPSHOT, FULL, IOERR_LOCK, IOERR_READ, IOERR_WRITE, READONLY, UNKNOWN, is_busy,
};
use dqlite_client::main_file::first_page::{ENCRYPTED, PLACEHOLDER_PAGES, placeholder, set_page_size};
use dqlite_client::main_file::wal::{ConnectionWal, FRAME_HEADER_BYTES, WalCommit};
use dqlite_client::main_file::{
    Bookmark, Error, MainFile, PAGE_SIZE, PageSource, TransactionPhase, error, page_offset,
};

use super::index::{FRAMES_MAX, WalIndexEdit};
use creation::Creation;
pub use record::SavedConnection;
use state::{ConnectionHealth, FileUsage, LastCall, SqliteFileState};
pub use state::{FcntlLock, LockKind, LockOwnerId};

/// Number of frames above which the mount empties the WAL. At 1000 frames SQLite would start a checkpoint.
const RESTART_FRAMES: usize = 900;

/// Bytes of the index that SQLite locks for transactions and checkpoints. Bit `n` of
/// [`SqliteFileState::locks`] stands for byte `120 + n`, and the constants below name those bits.
const LOCK_BYTES: RangeInclusive<u64> = WRITE_BYTE..=127;
/// Byte of the index that SQLite locks for a write transaction.
pub const WRITE_BYTE: u64 = 120;
const WRITE_LOCK: u8 = 1;
const CHECKPOINT_LOCK: u8 = 1 << 1;
const RECOVERY_LOCK: u8 = 1 << 2;
const FIRST_READ_BIT: usize = 3;
const READ_LOCKS: u8 = 0b1_1111 << FIRST_READ_BIT;
/// Highest of SQLite's read locks that the mount grants. It grants 1 to 3 in rotation; see [`super::index`].
const LAST_SLOT: usize = 3;
/// Byte of the index on which SQLite holds a shared lock for as long as it has the index open.
pub const IN_USE_BYTE: u64 = 128;
/// Byte of the main file that SQLite locks to write with a rollback journal. The next two constants are the
/// first and the last byte of SQLite's shared lock on that file.
const RESERVED_BYTE: u64 = (1 << 30) + 1;
const SHARED_BYTE: u64 = RESERVED_BYTE + 1;
const LAST_SHARED_BYTE: u64 = SHARED_BYTE + 509;

/// Size of the database header, which SQLite reads without a lock when it opens a database.
const DATABASE_HEADER_BYTES: u64 = 100;
/// Size of the salt at the start of an encrypted database. Plain SQLite never reads just these bytes, so such
/// a read reveals an application that encrypts.
const SALT_BYTES: usize = 16;

const REOPEN: &str = "The connection has failed for good: open it again. The database is not damaged";

/// Callback that applies a change to the WAL-index, including the copy that the application has mapped.
pub type IndexUpdater<'a> = &'a mut dyn FnMut(WalIndexEdit) -> Result<(), Error>;

/// One SQLite connection of an application, with its open transaction.
///
/// A connection does I/O only through its [`PageSource`], which talks to the cluster, through
/// [`SavedConnection`], the copy of its state that survives a crash of the worker process, and through a
/// [`IndexUpdater`] callback.
///
/// After `fork`, several processes may use one connection. Only one of them at a time gets locks.
///
/// # Errors
///
/// After a failed read, SQLite rolls the transaction back, and may hide the error from the application. So a
/// read fails only if it can never succeed. The connection is then *broken*: all its later transactions fail
/// too. If the cluster is merely unreachable, a method returns `BUSY_RECOVERY` and changes nothing, and the
/// caller repeats the call.
///
/// SQLite interprets every refused lock as "busy", and may retry. So if no retry could get the write lock,
/// for example without the right to write, the mount grants the lock and fails the commit instead.
pub struct MountConnection {
    main: MainFile,
    wal: ConnectionWal,
    saved: SavedConnection,
    state: SqliteFileState,
    /// Whether the next transaction must begin with an empty WAL and a new header, even if its view is
    /// unchanged.
    needs_restart: bool,
    /// Error with which the commit of the open write transaction will fail, if that is known already.
    write_failure: Option<Error>,
    creation: Creation,
    /// Whether SQLite was shown a main file without pages when the latest transaction began; see `creation`.
    seems_empty: bool,
    /// Whether the database may have statistics or virtual tables. SQLite runs queries of its own on such
    /// tables, and hides the errors of these queries from the application.
    may_hide_errors: bool,
}

impl MountConnection {
    /// Returns a connection without a transaction. `pages` is the last known size of the database.
    pub fn new(
        source: Box<dyn PageSource>,
        saved: SavedConnection,
        pages: u32,
        may_write: bool,
    ) -> MountConnection {
        let state = SqliteFileState { pages, may_write, ..SqliteFileState::default() };
        let wal = ConnectionWal::new(saved.spilled(0..0));
        MountConnection::inherit(source, saved, state, Default::default(), wal)
    }

    /// Pins the newest state of the database for a reader that takes no locks, such as `cp` or SQLite with
    /// `immutable=1`. The mount calls such a pinned state a *snapshot*; it is unrelated to Raft's snapshots.
    pub fn take_snapshot(&mut self) -> Result<(), Error> {
        let view = self.main.begin_read()?.view;
        self.state.pages = if view.exists { view.size } else { 0 };
        self.state.mode = FileUsage::Snapshot;
        Ok(())
    }

    /// Replaces the state that [`MountConnection::take_snapshot`] has pinned by an earlier state.
    pub fn move_snapshot(&mut self, earlier: Bookmark) {
        self.main.return_to(earlier, earlier.size, None);
        self.state.pages = earlier.size;
    }

    /// Takes a snapshot at the first read without a lock. This is for a file that was opened for writing too,
    /// as SQLite does with `immutable=1`.
    fn take_late_snapshot(&mut self) -> Result<(), Error> {
        let shown_pages = self.state.pages;
        self.take_snapshot()?;
        // The reader may have asked for the size already, and would consider a file of another size damaged.
        if self.state.pages != shown_pages {
            self.break_down(error(
                IOERR_READ,
                "it has changed since it was opened without locks, as with immutable=1",
            ));
        }
        Ok(())
    }

    /// Begins a read transaction again for a snapshot or for exclusive mode, if only the digest (the checksum
    /// of the content) of its state is known. Breaks the connection if the database has changed.
    fn return_to_pinned_state(&mut self) -> Result<(), Error> {
        let Some(digest) = self.state.pinned_digest else { return Ok(()) };
        self.main.continue_at(digest).map_err(|error| self.break_down(error))?;
        self.state.pinned_digest = None;
        if self.is_exclusive() {
            self.main.source().assume_lock();
        }
        Ok(())
    }

    /// Breaks the connection, so that all later transactions fail, unless `reason` is a "busy" error that a
    /// retry can overcome. Returns the error for the current call.
    fn break_down(&mut self, reason: Error) -> Error {
        if is_busy(&reason) || self.broken().is_some() {
            return reason;
        }
        let may_have_writes = self.is_writing() || self.is_exclusive();
        self.state.condition = ConnectionHealth::Broken { may_have_writes };
        self.state.pinned_digest = None;
        // This advice is for users of the SQLite extension, who can retry on the same connection.
        let cause = reason.message.trim_end_matches(": repeat it from its beginning");
        let reason = error(reason.code, format!("{cause}. {REOPEN}"));
        self.main.fail(&reason);
        self.give_up_lock();
        reason
    }

    /// Returns `None` if the connection is not broken. Otherwise returns whether SQLite might roll back
    /// writes of the application without reporting an error.
    pub fn broken(&self) -> Option<bool> {
        let ConnectionHealth::Broken { may_have_writes } = self.state.condition else { return None };
        Some(self.may_hide_errors && (may_have_writes || self.is_writing()))
    }

    fn give_up_lock(&mut self) {
        self.main.source().keep_lock(false);
        self.main.source().unlock();
    }

    /// Returns whether the connection may still commit. It then holds the database's write lock in the
    /// cluster, or has lost that lock and should take it again.
    pub fn may_commit(&self) -> bool {
        let is_open_writer = self.is_writing() && self.write_failure.is_none() && !self.wal.has_committed();
        (is_open_writer || self.is_exclusive()) && self.broken().is_none()
    }

    /// Takes the cluster's write lock again if a change of leader or worker has lost it. If another client
    /// has written meanwhile, an ordinary transaction fails at its commit, and a connection in exclusive mode
    /// breaks.
    pub fn renew_lock(&mut self) -> Result<(), Error> {
        // An earlier worker may have sent the commit. Saving the record would drop the id of that commit, and
        // that very commit may be what has changed the database.
        if self.has_ticket() {
            return Ok(());
        }
        let renewed = self.return_to_pinned_state().and_then(|()| self.main.source().renew_lock());
        let renewed = renewed.map_err(|reason| match self.is_exclusive() && reason.code == BUSY_SNAPSHOT {
            true => self.break_down(error(IOERR_READ, reason.message)),
            false => reason,
        });
        self.save();
        renewed
    }

    /// Returns whether the application has done more than open the file and read its header.
    pub fn is_in_use(&self) -> bool {
        self.state.mode != FileUsage::Opened
    }

    /// Returns whether no transaction or checkpoint is in progress.
    pub fn is_idle(&self) -> bool {
        self.state.phase == TransactionPhase::Idle
            && self.state.locks == 0
            && self.state.mode != FileUsage::ClosingWal
    }

    /// Returns whether a write at `offset` in the WAL belongs to a transaction that the cluster has
    /// committed.
    pub fn has_committed(&self, offset: u64) -> bool {
        self.wal.has_committed() && (!self.is_exclusive() || self.wal.is_committed(offset))
    }

    /// Returns the size of the main file in bytes.
    pub fn main_bytes(&self) -> u64 {
        u64::from(self.state.pages) * PAGE_SIZE as u64
    }

    fn set_pages(&mut self, pages: u32) {
        // SQLite considers a file damaged if it is shorter than page 1 says, and the placeholder for page 1
        // that SQLite reads outside a transaction states this size.
        self.state.pages = pages.max(PLACEHOLDER_PAGES);
    }

    /// Handles an `fcntl` lock or unlock on the main file, and updates the [`FileUsage`] that the call
    /// reveals.
    pub fn lock_main(&mut self, lock: &FcntlLock) -> Result<(), Error> {
        let is_user = self.state.file_user == Some(lock.owner);
        match lock.kind {
            LockKind::Shared if !lock.bytes.contains(&SHARED_BYTE) => {}
            LockKind::Shared if self.is_exclusive() && !is_user => return Err(used_by_other_process()),
            LockKind::Shared if self.is_exclusive() => {
                self.leave_exclusive_mode(if self.state.index_user.is_some() {
                    FileUsage::Wal
                } else {
                    FileUsage::BeforeWal
                });
            }
            LockKind::Shared => {
                if self.state.mode == FileUsage::Snapshot {
                    self.end_snapshot();
                }
                self.state.mode = match self.state.mode {
                    FileUsage::Wal if is_user => FileUsage::Wal,
                    FileUsage::WalClosed | FileUsage::AfterWal if is_user => FileUsage::AfterWal,
                    _ => FileUsage::BeforeWal,
                };
                self.state.file_user = Some(lock.owner);
                self.set_pages(self.state.pages);
            }
            LockKind::Exclusive => return self.lock_main_exclusively(lock, is_user),
            LockKind::Unlock if is_user && lock.bytes.contains(&SHARED_BYTE) => {
                self.state.file_user = None;
                if self.is_exclusive() {
                    self.leave_exclusive_mode(FileUsage::BeforeWal);
                }
                if matches!(
                    self.state.mode,
                    FileUsage::ClosingWal | FileUsage::WalClosed | FileUsage::AfterWal
                ) {
                    self.state.mode = FileUsage::BeforeWal;
                }
            }
            LockKind::Unlock => {}
        }
        Ok(())
    }

    fn end_snapshot(&mut self) {
        self.state.pinned_digest = None;
        self.state.condition = ConnectionHealth::Sound;
        self.main.source().end();
    }

    /// Handles an exclusive lock on the main file.
    ///
    /// Between transactions, SQLite takes this lock to close its WAL. Granting the lock is harmless, because
    /// the next transaction opens the WAL again. At any other time, the lock means that SQLite enters
    /// exclusive locking mode.
    fn lock_main_exclusively(&mut self, lock: &FcntlLock, is_user: bool) -> Result<(), Error> {
        let is_other = |owner: LockOwnerId| owner != lock.owner;
        if self.state.file_user.is_some_and(is_other)
            || self.state.has_process_locks && self.state.holder.is_some_and(is_other)
        {
            return Err(used_by_other_process());
        }
        // With `vfs=unix-excl`, this is the first and only lock that SQLite takes.
        if self.state.mode == FileUsage::Opened && lock.bytes == (SHARED_BYTE..=LAST_SHARED_BYTE) {
            self.enter_exclusive_mode()?;
            self.state.file_user = Some(lock.owner);
            return Ok(());
        }
        if !is_user || self.has_left_wal() || lock.bytes.contains(&RESERVED_BYTE) {
            let problem = "a database of a cluster has no rollback journal, and needs SQLite's usual locks: \
                remove journal_mode and the VFS from the program's settings";
            return Err(error(IOERR_LOCK, problem));
        }
        if !lock.bytes.contains(&SHARED_BYTE) || self.is_exclusive() {
            return Ok(());
        }
        if self.state.phase != TransactionPhase::Idle || self.state.mode == FileUsage::BeforeWal {
            return self.enter_exclusive_mode();
        }
        self.state.mode = FileUsage::ClosingWal;
        self.needs_restart = true;
        Ok(())
    }

    /// Returns whether `F_GETLK` on these bytes of the index should report another process's shared lock.
    ///
    /// Until `owner` has locked [`IN_USE_BYTE`] itself, the index must seem to be in use, or SQLite would
    /// truncate the index. Afterwards the index must seem unused, or SQLite would refuse to close the WAL.
    pub fn seems_locked(&self, owner: LockOwnerId, bytes: &RangeInclusive<u64>) -> bool {
        bytes.contains(&IN_USE_BYTE) && self.state.index_user != Some(owner)
    }

    /// Handles an `fcntl` lock or unlock on the index, as the table below describes. An unlock takes effect
    /// even if it returns an error.
    ///
    /// The phase *relocking* means that the mount has just stored a new header, so SQLite will release its
    /// read lock and ask for a read lock again.
    ///
    /// | phase | event | action | next phase |
    /// |---|---|---|---|
    /// | idle | read lock | begin a transaction, whose view is unchanged | reading |
    /// | idle | read lock | begin; new view or long WAL: empty the WAL, store a header | relocking |
    /// | idle | read lock | beginning fails: store an invalid header, and refuse the lock | idle |
    /// | relocking | unlock, read lock | keep the view | reading |
    /// | idle, reading | write lock | begin if idle, and take the write lock in the cluster | writing |
    /// | writing | write to the WAL | keep the bytes; commit if they complete a transaction | writing |
    /// | writing | write unlock | drop unsent frames, release the write lock in the cluster | reading |
    /// | reading | last unlock | end the transaction | idle |
    /// | any | the holder of the locks closes the index | drop frames and locks | idle |
    /// | idle | checkpoint | grant its locks, mark all frames as checkpointed | idle |
    pub fn lock_index(&mut self, lock: &FcntlLock, store: IndexUpdater<'_>) -> Result<(), Error> {
        if lock.bytes.contains(&IN_USE_BYTE) {
            return self.lock_in_use_byte(lock);
        }
        let is_foreign = self.state.holder.is_some_and(|holder| holder != lock.owner);
        let bits = LOCK_BYTES.enumerate().filter(|(_, byte)| lock.bytes.contains(byte));
        let bits = bits.fold(0, |bits, (position, _)| bits | 1 << position);
        match lock.kind {
            LockKind::Unlock if is_foreign => return Ok(()),
            _ if self.is_exclusive() => return self.lock_index_in_exclusive_mode(lock, bits, store),
            LockKind::Unlock => return self.unlock(bits, store),
            _ if is_foreign || self.state.mode == FileUsage::ClosingWal => {
                return Err(used_by_other_process());
            }
            _ if self.state.mode == FileUsage::Snapshot => {
                return Err(error(IOERR_LOCK, "the main file is not locked"));
            }
            LockKind::Shared if bits & READ_LOCKS != 0 => self.lock_for_reading(bits, store)?,
            // SQLite has found the invalid header that a failed begin has left, and tests whether another
            // connection is recovering the index. The refusal makes SQLite call its busy handler.
            LockKind::Shared if bits == RECOVERY_LOCK && self.needs_restart => {
                return Err(error(BUSY, "the last begin has failed"));
            }
            LockKind::Exclusive if bits & RECOVERY_LOCK != 0 => {
                self.main.fail(&error(IOERR_READ, "the WAL-index was overwritten: retry the transaction"));
            }
            LockKind::Exclusive if bits == CHECKPOINT_LOCK && self.state.phase == TransactionPhase::Idle => {
                self.begin_checkpoint(store)?;
            }
            // A checkpoint takes several read locks at once in order to empty the WAL.
            LockKind::Exclusive if (bits & READ_LOCKS).count_ones() > 1 => self.needs_restart = true,
            // A checkpoint takes the write lock too, but needs no lock in the cluster, because it commits
            // nothing.
            LockKind::Exclusive if bits & WRITE_LOCK != 0 && self.state.locks & CHECKPOINT_LOCK == 0 => {
                self.lock_for_writing(store)?;
            }
            _ => {}
        }
        self.state.locks |= bits;
        self.state.holder = Some(lock.owner);
        self.end_if_unlocked();
        Ok(())
    }

    fn lock_in_use_byte(&mut self, lock: &FcntlLock) -> Result<(), Error> {
        match lock.kind {
            LockKind::Shared if !matches!(self.state.mode, FileUsage::Snapshot | FileUsage::Exclusive) => {
                self.state.index_user = Some(lock.owner);
                self.state.mode = FileUsage::Wal;
            }
            LockKind::Unlock => self.close_index(lock.owner),
            _ => return Err(used_by_other_process()),
        }
        Ok(())
    }

    /// Marks all frames as checkpointed, so that SQLite's checkpoint has nothing to copy. The main file
    /// already shows all committed pages.
    fn begin_checkpoint(&mut self, store: IndexUpdater<'_>) -> Result<(), Error> {
        if self.needs_restart {
            self.empty_wal(store)?;
        }
        store(WalIndexEdit::Checkpointed { frames: self.frames() })
    }

    fn frames(&self) -> u32 {
        self.wal.committed_frames() as u32
    }

    /// Grants a read lock, and begins a transaction unless one is open. First changes the read marks so that
    /// SQLite chooses another read lock next time; [`super::index`] explains why.
    fn lock_for_reading(&mut self, bits: u8, store: IndexUpdater<'_>) -> Result<(), Error> {
        let slot = (bits >> FIRST_READ_BIT).trailing_zeros() as usize;
        if !(1..=LAST_SLOT).contains(&slot) {
            store(WalIndexEdit::FirstMark { frames: self.frames() })?;
            return Err(error(BUSY, "SQLite must choose another read lock"));
        }
        store(WalIndexEdit::Mark { slot: slot + 1, frames: self.frames() })?;
        self.end_relocking();
        if self.state.phase != TransactionPhase::Idle {
            return Ok(());
        }
        self.begin_or_withdraw(store)?;
        self.state.phase = if self.restart_if_needed(store)? {
            TransactionPhase::Relocking
        } else {
            TransactionPhase::Reading
        };
        Ok(())
    }

    fn end_relocking(&mut self) {
        if self.state.phase == TransactionPhase::Relocking {
            self.state.phase = TransactionPhase::Reading;
        }
    }

    fn begin_read(&mut self) -> Result<(), Error> {
        if self.broken().is_some() {
            return Err(error(IOERR_LOCK, REOPEN));
        }
        let begun = self.main.begin_read()?;
        self.state.pinned_digest = None;
        self.needs_restart |= std::mem::take(&mut self.seems_empty);
        self.set_pages(begun.view.size);
        if self.creation.begin(begun.view.exists) {
            // SQLite assumes the schema cookie 0 for an empty file. Reading page 1 records that cookie as
            // shown to SQLite.
            self.main.read(0, &mut [0])?;
            self.state.pages = 0;
            self.seems_empty = true;
            self.needs_restart = true;
        }
        self.needs_restart |= begun.has_changed || self.wal.committed_frames() > RESTART_FRAMES;
        Ok(())
    }

    /// Begins a read transaction. If that fails, stores a header that makes SQLite report the refused lock at
    /// once. With a normal header, SQLite would retry a refused read lock for 10 s.
    fn begin_or_withdraw(&mut self, store: IndexUpdater<'_>) -> Result<(), Error> {
        let Err(reason) = self.begin_read() else { return Ok(()) };
        self.needs_restart = true;
        store(if self.broken().is_some() {
            WalIndexEdit::FailPermanently
        } else {
            WalIndexEdit::Invalidate
        })?;
        Err(reason)
    }

    /// Empties the WAL at the beginning of a transaction if `needs_restart` is set. Returns whether the WAL
    /// was emptied.
    fn restart_if_needed(&mut self, store: IndexUpdater<'_>) -> Result<bool, Error> {
        if !self.needs_restart {
            return Ok(false);
        }
        self.empty_wal(store).inspect_err(|_| self.main.source().end())?;
        self.needs_restart = false;
        Ok(true)
    }

    fn empty_wal(&mut self, store: IndexUpdater<'_>) -> Result<(), Error> {
        store(match self.main.view() {
            Ok(view) => WalIndexEdit::Restart {
                pages: view.size.min(self.state.pages),
                log_index: view.version.index,
            },
            Err(_) => WalIndexEdit::Restart { pages: self.state.pages, log_index: 0 },
        })?;
        self.wal.clear();
        Ok(())
    }

    /// Handles SQLite's write lock. Some builds of SQLite ask for the write lock before any read lock if a
    /// busy timeout is set, so this may also have to begin the transaction.
    fn lock_for_writing(&mut self, store: IndexUpdater<'_>) -> Result<(), Error> {
        if self.state.phase == TransactionPhase::Idle {
            self.begin_or_withdraw(store)?;
            self.restart_if_needed(store)?;
            self.state.phase = TransactionPhase::Reading;
        }
        let locked = match self.state.may_write {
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
        self.state.phase = TransactionPhase::Writing;
        Ok(())
    }

    fn unlock(&mut self, bits: u8, store: IndexUpdater<'_>) -> Result<(), Error> {
        if bits == 1 << (FIRST_READ_BIT + LAST_SLOT) {
            // The rotation of read locks starts again at 1. A failure is harmless: SQLite then asks for read
            // lock 4, and the refusal of that lock stores the same marks.
            let _ = store(WalIndexEdit::FirstMark { frames: self.frames() });
        }
        let ends_write = self.is_writing() && bits & WRITE_LOCK != 0;
        let is_lost = ends_write && self.write_failure.is_none() && self.wal.has_unsent_commit();
        if ends_write {
            self.state.phase = TransactionPhase::Reading;
            self.wal.end_write();
            self.write_failure = None;
            self.main.source().unlock();
        }
        self.state.locks &= !bits;
        self.end_if_unlocked();
        if is_lost {
            let problem = "SQLite has ended a transaction in the middle of its commit. Nothing was committed";
            let lost = error(IOERR_WRITE, problem);
            self.main.fail(&lost);
            return Err(lost);
        }
        Ok(())
    }

    /// Returns whether a write transaction is open.
    pub fn is_writing(&self) -> bool {
        self.state.phase == TransactionPhase::Writing
    }

    fn end_if_unlocked(&mut self) {
        if self.state.locks != 0 || self.state.phase == TransactionPhase::Relocking {
            return;
        }
        self.state.holder = None;
        if std::mem::replace(&mut self.state.phase, TransactionPhase::Idle) != TransactionPhase::Idle {
            self.wal.free_last_commit();
            self.main.source().end();
            self.set_pages(self.state.pages);
        }
    }

    /// Handles the close of a descriptor of the index, which releases the POSIX locks of the closing process.
    /// A child process that closes an inherited descriptor does not affect the parent's locks.
    pub fn close_index(&mut self, process: LockOwnerId) {
        if self.state.holder == Some(process) {
            self.drop_locks();
        }
        if self.state.mode == FileUsage::ClosingWal
            && (self.state.file_user == Some(process) || !self.state.has_process_locks)
        {
            self.state.mode = FileUsage::WalClosed;
        }
        self.state.index_user.take_if(|user| *user == process);
    }

    /// Drops all locks on the index and ends the transaction, whichever process holds the locks.
    pub fn drop_locks(&mut self) {
        // The kernel may report the close of the index late, and exclusive mode does not depend on the index.
        if self.is_exclusive() {
            return;
        }
        // The holder may have stopped at any point, even between a commit and SQLite's update of the index.
        self.needs_restart |= self.state.holder.is_some();
        self.end_relocking();
        self.state.locks = 0;
        self.wal.end_write();
        self.end_if_unlocked();
    }

    /// Returns whether a read or write by `process` belongs to the open transaction. The calls of a child
    /// process that has inherited the connection in the middle of a transaction do not.
    fn is_in_transaction(&self, process: Option<LockOwnerId>) -> bool {
        let owner = if self.is_exclusive() { self.state.file_user } else { self.state.holder };
        let is_open = self.state.phase != TransactionPhase::Idle || self.is_exclusive();
        is_open && (!self.state.has_process_locks || process.is_none() || process == owner)
    }

    /// Returns whether SQLite has closed the WAL in order to change the journal mode. A lookup of the WAL
    /// must fail meanwhile.
    pub fn has_left_wal(&self) -> bool {
        matches!(self.state.mode, FileUsage::WalClosed | FileUsage::AfterWal)
    }

    /// Returns whether SQLite is running a checkpoint. The main file already shows the pages that SQLite
    /// copies.
    fn is_checkpointing(&self) -> bool {
        self.state.phase == TransactionPhase::Idle
            && (self.state.locks & CHECKPOINT_LOCK != 0 || self.state.mode == FileUsage::ClosingWal)
    }

    /// Classifies a write to the main file, or a change of its size. Returns true if the call is part of a
    /// checkpoint, in which case the caller discards the data. The caller must refuse any other write.
    /// `is_replayed` says that an earlier worker may have handled the same request.
    pub fn change_main(&mut self, is_replayed: bool) -> bool {
        let last_call = self.state.last_call;
        let is_copy = last_call == LastCall::Frame || last_call == LastCall::Copy && is_replayed;
        self.state.last_call = if is_copy { LastCall::Copy } else { LastCall::Other };
        is_copy && self.is_exclusive() || self.is_checkpointing()
    }

    /// Reads from the main file into `buffer`. Returns the number of bytes read, which is less than the
    /// buffer's length at the end of the file.
    pub fn read_main(
        &mut self,
        process: Option<LockOwnerId>,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, Error> {
        self.state.has_process_locks |= process.is_some() && process == self.state.file_user;
        if (self.state.last_call == LastCall::Header || self.state.file_user.is_some())
            && offset == 0
            && buffer.len() == SALT_BYTES
        {
            return Err(error(IOERR_READ, ENCRYPTED));
        }
        let is_header = offset == 0 && buffer.len() as u64 == DATABASE_HEADER_BYTES;
        self.state.last_call = if is_header && self.state.mode == FileUsage::Opened {
            LastCall::Header
        } else {
            LastCall::Other
        };
        if self.state.mode == FileUsage::WalClosed {
            self.enter_exclusive_mode()?;
        }
        if self.state.mode == FileUsage::Opened
            && offset.saturating_add(buffer.len() as u64) > DATABASE_HEADER_BYTES
        {
            self.take_late_snapshot()?;
        }
        // SQLite reads the header before it takes its first lock. That read does not need the snapshot.
        let uses_snapshot = self.state.mode == FileUsage::Snapshot && (!is_header || self.main.has_view());
        if uses_snapshot || self.is_in_transaction(process) {
            let length = self.main_bytes().saturating_sub(offset).min(buffer.len() as u64) as usize;
            self.read_pages(offset, &mut buffer[..length])?;
            if offset == 0 && length > 0 {
                self.creation.show_first_page(buffer);
            }
            return Ok(length);
        }
        if matches!(self.state.mode, FileUsage::Wal | FileUsage::ClosingWal | FileUsage::Exclusive)
            || offset >= PAGE_SIZE as u64
        {
            return Err(self.refuse(IOERR_READ));
        }
        let start = offset as usize;
        let length = buffer.len().min(PAGE_SIZE - start);
        if self.state.file_user.is_some() || self.state.phase != TransactionPhase::Idle {
            if offset == 0 && buffer.len() != PAGE_SIZE {
                self.creation = Creation::Over;
            }
            buffer[..length]
                .copy_from_slice(&placeholder(self.state.mode != FileUsage::AfterWal)[start..start + length]);
            // If SQLite expects a larger page size, a short read would make it ask for the rest, and it would
            // treat the refusal as a failure.
            return Ok(if offset == 0 { buffer.len() } else { length });
        }
        let source = self.main.source();
        let read =
            source.begin_read().and_then(|view| source.read(1, start, &mut buffer[..length]).map(|()| view));
        source.end();
        if !read?.exists && self.state.last_call == LastCall::Header {
            set_page_size(buffer, 0);
            self.creation = Creation::First;
        }
        Ok(length)
    }

    /// Reads from the view of the open transaction. A failure that no retry can overcome breaks the
    /// connection.
    fn read_pages(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), Error> {
        self.return_to_pinned_state()?;
        let read = self.main.view().and_then(|_| self.main.read(offset, buffer));
        read.map_err(|error| self.break_down(error))?;
        self.look_for_own_tables(buffer);
        Ok(())
    }

    /// Sets `may_hide_errors` if a page may define statistics or a virtual table. SQLite always reads or
    /// writes that page of the schema before it queries such a table.
    fn look_for_own_tables(&mut self, page: &[u8]) {
        let has = |text: &[u8]| memchr::memmem::find(page, text).is_some();
        self.may_hide_errors = self.may_hide_errors || has(b"sqlite_stat") || has(b"CREATE VIRTUAL TABLE");
    }

    /// Returns the error for a read or write that does not belong to an open transaction.
    fn refuse(&self, code: i32) -> Error {
        let problem = match self.state.mode {
            _ if self.broken().is_some() => REOPEN,
            FileUsage::BeforeWal => {
                "the program finds no WAL beside the file, as with a bind mount of this one file. Make the \
                 whole directory of the mount available to the program"
            }
            _ => {
                "the program uses the file without holding its locks. A transaction that began before fork() \
                belongs to the parent"
            }
        };
        error(code, problem)
    }

    /// Reads from the WAL into `buffer`, which must be zeroed.
    pub fn read_wal(
        &mut self,
        process: Option<LockOwnerId>,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), Error> {
        if self.is_checkpointing() {
            return Ok(());
        }
        if !self.is_in_transaction(process) {
            return Err(self.refuse(IOERR_READ));
        }
        let number = self.wal.read(offset, buffer).map_err(|error| self.break_down(error))?;
        if let Some(number) = number {
            self.read_pages(page_offset(number), buffer)?;
        }
        self.state.last_call = if buffer.len() == PAGE_SIZE { LastCall::Frame } else { LastCall::Other };
        Ok(())
    }

    /// Writes to the WAL, and commits in the cluster if the write completes a transaction. After an error
    /// nothing is committed, unless the error has the code [`UNKNOWN`].
    pub fn write_wal(
        &mut self,
        process: Option<LockOwnerId>,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), Error> {
        if !self.is_in_transaction(process) || !(self.is_writing() || self.is_exclusive()) {
            return Err(self.refuse(IOERR_WRITE));
        }
        // A write of a finished commit is being repeated, and can be ignored. A repeated frame header is the
        // exception, because it may carry a corrected checksum.
        if self.state.last_call == (LastCall::Committed { offset }) && bytes.len() != FRAME_HEADER_BYTES {
            return Ok(());
        }
        self.state.last_call = LastCall::Other;
        self.write_in_transaction(offset, bytes)?;
        if self.wal.has_committed() && self.wal.is_committed(offset) {
            self.state.last_call = LastCall::Committed { offset };
        }
        Ok(())
    }

    fn write_in_transaction(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if self.is_exclusive() {
            return self.write_wal_in_exclusive_mode(offset, bytes);
        }
        let mut failure = match self.write_frame(offset, bytes) {
            Err(failure) if !is_busy(&failure) => failure,
            result => return result,
        };
        if self.wal.has_committed() {
            failure = error(UNKNOWN, format!("it is committed, but the program gets an error: {failure}"));
            self.main.fail(&failure);
        }
        Err(self.write_failure.get_or_insert(failure).clone())
    }

    /// Stores a write to the WAL, and commits if it completes a transaction. Frames are accepted even if
    /// their commit is bound to fail, because SQLite may be writing them during a query of its own, whose
    /// error it would hide.
    fn write_frame(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let Some(commit) = self.store_frame(offset, bytes)? else { return Ok(()) };
        if let Some(failure) = &self.write_failure {
            return Err(failure.clone());
        }
        self.commit(&commit)
    }

    fn store_frame(&mut self, offset: u64, bytes: &[u8]) -> Result<Option<WalCommit>, Error> {
        if self.wal.frames() > FRAMES_MAX && !self.wal.has_committed() {
            let text = match self.wal.committed_frames() > FRAMES_MAX / 2 {
                true => format!("a query has stayed open while {FRAMES_MAX} pages were written: finish it"),
                false => format!("a transaction on a mount can write {FRAMES_MAX} pages: use a SQL client"),
            };
            return Err(error(FULL, text));
        }
        self.look_for_own_tables(bytes);
        let is_open_frame = !self.wal.is_committed(offset);
        let written = self.wal.write(offset, bytes);
        self.saved.add_moved_frames(&self.wal);
        let commit = written.map_err(|cause| self.unsent_error(cause))?;
        if is_open_frame {
            self.saved.add_to_frames(&self.wal, offset, bytes);
        }
        Ok(commit)
    }

    fn commit(&mut self, commit: &WalCommit) -> Result<(), Error> {
        self.wal.verify(commit)?;
        self.store_record(true);
        match self.main.commit(self.wal.pages(commit)) {
            Err(cause) if cause.code == IOERR_READ && self.main.has_view() => {
                return Err(self.unsent_error(cause));
            }
            committed => committed?,
        }
        if self.is_exclusive()
            && self.main.source().bookmark().is_overtaken
            && let Err(reason) = self.pin_state_after(commit)
        {
            self.break_down(error(IOERR_READ, reason.message));
        }
        self.wal.mark_sent(commit);
        if self.wal.has_spilled_commit() && !self.main.lacks_last_commit() {
            self.wal.free_last_commit();
            self.saved.skip_committed_frames(&self.wal);
        }
        self.set_pages(commit.size);
        // SQLite still has to add the checksums of this commit. If that fails, SQLite's cache keeps the old
        // state, so the next transaction must drop the cache.
        self.needs_restart |= commit.lacks_checksums;
        Ok(())
    }
}

fn used_by_other_process() -> Error {
    error(BUSY, "another process is using this connection")
}

#[cfg(test)]
#[path = "connection_test.rs"]
mod tests;
