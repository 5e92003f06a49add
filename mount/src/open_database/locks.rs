//! Handles the kernel's lock requests for the files of one SQLite connection on the [mount].
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The mount sees no SQL, so it infers transactions from SQLite's `fcntl` locks on the main file and the
//! WAL-index. This module passes each lock request to the state machine in `connection`, and handles three
//! special cases:
//!
//! * If the cluster is unreachable, this module retries the request, so the application just waits.
//! * If a signal has interrupted the application's lock call, the application believes that it did not get
//!   the lock, and will never release it. This module then releases the lock itself.
//! * An upgrade or a restart of `dqlite mount` replaces the worker, which could make open transactions fail.
//!   So shortly before the worker exits, it leaves requests that would start a transaction for the next
//!   worker to answer.
//!
//! To tell SQLite connections apart, the mount creates a separate inode each time a database file is opened.
//! A lock on one such inode does not affect the others. SQLite's writers still exclude each other, because
//! the mount takes the database's write lock in the cluster for them. But an `fcntl` lock that an application
//! takes for its own purposes would exclude nobody. This module therefore refuses `fcntl` locks on bytes that
//! SQLite does not use. Applications can use `flock` instead, because the mount keeps one table of `flock`
//! locks for each database.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::ops::RangeInclusive;
use std::time::Duration;

use dqlite_client::main_file::codes::{IOERR_LOCK, is_contention};
use dqlite_client::main_file::{Error, error};
use parking_lot::MutexGuard;
use rustix::io::Errno;

use super::{OpenDatabase, WAIT_PERIOD};
use crate::connection::{FcntlLock, IN_USE_BYTE, LockKind, LockOwnerId, MountConnection, WRITE_BYTE};
use crate::file_name::SqliteFileKind;
use crate::flocks::Flock;
use crate::fuse::{Device, FuseRequest};
use crate::gate::{GatePosition, TransactionGate};
use crate::index::WalIndexEdit;
use crate::inodes::file_inode;
use crate::log;
use crate::open_files::{MainLock, OpenFilesRecord};
use crate::shared_file_name::NameTurn;

/// Maximum wait for the turn to open the WAL. Only a suspended application keeps its turn for so long.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of the main file that SQLite locks. The last byte is part of both its shared and its exclusive lock.
const SQLITE_BYTES: RangeInclusive<u64> = 1 << 30..=(1 << 30) + 511;

impl OpenDatabase {
    /// Handles an `fcntl` lock or unlock on the main file.
    pub fn lock_main(&self, request: &FuseRequest<'_>, lock: &FcntlLock) -> Result<(), Errno> {
        self.check_locker(lock)?;
        self.outlast_outage(request, || self.try_lock_main(request, lock))
    }

    fn try_lock_main(&self, request: &FuseRequest<'_>, lock: &FcntlLock) -> Result<Option<()>, Errno> {
        let connection = &mut *self.state_for(request)?;
        let before = self.main_lock();
        let is_exclusive = lock.kind == LockKind::Exclusive;
        let after = match lock.kind {
            _ if !lock.bytes.contains(SQLITE_BYTES.end()) => before,
            LockKind::Unlock => MainLock::default(),
            _ if before.holder.is_some() => MainLock { is_exclusive, ..before },
            _ => {
                let is_free = self.name.take_turn(self.identity.serial, Duration::ZERO);
                let turn = if is_free { NameTurn::Held } else { NameTurn::Needed };
                MainLock { holder: Some(lock.owner), is_exclusive, turn }
            }
        };
        let locked = self.change(connection, |connection| connection.lock_main(lock));
        if self.lock_must_wait(&locked) {
            self.set_main_lock(before);
            return Ok(None);
        }
        let locked = self.report_lock(lock, locked);
        // If the application has received `EINTR`, it believes that the lock was refused, so the lock must be
        // undone.
        let undo = |connection: &mut MountConnection| {
            if after.is_exclusive && !before.is_exclusive {
                connection.undo_exclusive_lock();
            } else if lock.kind == LockKind::Shared && before.holder.is_none() {
                let _ = connection.lock_main(&FcntlLock { kind: LockKind::Unlock, ..lock.clone() });
            }
        };
        let locked = locked.and_then(|()| request.claim().inspect_err(|_| self.change(connection, undo)));
        self.set_main_lock(if locked.is_ok() { after } else { before });
        locked.map(Some)
    }

    fn lock_must_wait(&self, locked: &Result<(), Error>) -> bool {
        !self.database.limits.limits_begin && self.must_wait(locked)
    }

    /// Refuses a lock that would not exclude anybody: a lock outside SQLite's byte range, or on a file
    /// without an inode number of its own.
    fn check_locker(&self, lock: &FcntlLock) -> Result<(), Errno> {
        let (number, problem) = match lock.kind {
            LockKind::Unlock => return Ok(()),
            _ if !SQLITE_BYTES.contains(lock.bytes.start()) || !SQLITE_BYTES.contains(lock.bytes.end()) => (
                Errno::NOLCK,
                "only SQLite can lock it with fcntl or lockf: use flock, or a lock file outside the mount",
            ),
            // SQLite shares locks among files with the same inode number, so the mount would miss some. The
            // error is not `ENOLCK`, which SQLite would interpret as "busy".
            _ if !self.is_of_sqlite() => (
                Errno::PERM,
                "a snapshot has no locks, nor has a file that SQLite before 3.31 has opened for reading. \
                 Open it in the directory db for writing, or with immutable=1",
            ),
            _ => return Ok(()),
        };
        log::refused(&self.database.name, problem);
        Err(number)
    }

    pub(super) fn main_lock(&self) -> MainLock {
        self.files.get(|record| record.main_lock)
    }

    fn set_main_lock(&self, lock: MainLock) {
        if lock != self.main_lock() {
            self.files.update(|record| record.main_lock = lock);
        }
        if lock.turn != NameTurn::Held {
            self.name.end_turn(self.identity.serial);
        }
    }

    /// Called at an `fstat` of the main file. If SQLite is about to open its WAL, waits until the connection
    /// has the turn at its file name; see the module `shared_file_name`.
    ///
    /// Each connection has its own WAL. If several connections have opened the same file name, their WALs
    /// have the same name too, and the kernel's lookup of that name does not say which connection is asking.
    /// So only one of these connections at a time, the one that has the turn, may open its WAL.
    pub fn await_turn(&self) -> Result<(), Errno> {
        if self.main_lock().turn != NameTurn::Needed {
            return Ok(());
        }
        let _connection = self.connection.lock();
        let lock @ MainLock { turn: NameTurn::Needed, .. } = self.main_lock() else { return Ok(()) };
        if !self.name.take_turn(self.identity.serial, TURN_TIMEOUT) {
            log::refused(
                &self.database.name,
                "timed out waiting for another program, which has stalled while opening the same path",
            );
            return Err(Errno::TIMEDOUT);
        }
        self.set_main_lock(MainLock { turn: NameTurn::Held, ..lock });
        Ok(())
    }

    pub(super) fn end_turn(&self) {
        if let lock @ MainLock { turn: NameTurn::Held, .. } = self.main_lock() {
            self.set_main_lock(MainLock { turn: NameTurn::Unneeded, ..lock });
        }
    }

    /// Handles an `fcntl` lock or unlock on the WAL-index.
    pub fn lock_index(
        &self,
        request: &FuseRequest<'_>,
        gate: &TransactionGate,
        lock: &FcntlLock,
    ) -> Result<(), Errno> {
        if request.device.id != self.identity.device && self.main_lock().turn == NameTurn::Held {
            self.files.update(|record| record.holder_alias = Some(lock.owner));
        }
        self.end_turn();
        let lock = &FcntlLock { owner: self.without_alias(lock.owner), ..lock.clone() };
        self.outlast_outage(request, || {
            let connection = &mut *self.lock_state_past_gate(gate, request, lock)?;
            let locked = self.change(connection, |connection| {
                let was_idle = connection.is_idle();
                let store = &mut |change| self.store(change, request.device);
                connection.lock_index(lock, store)?;
                // The application has received `EINTR`, and so will not release the lock.
                if lock.kind != LockKind::Unlock && request.claim().is_err() {
                    connection.lock_index(&FcntlLock { kind: LockKind::Unlock, ..lock.clone() }, store)?;
                    if was_idle {
                        connection.drop_locks();
                    }
                }
                Ok(())
            });
            if self.lock_must_wait(&locked) { Ok(None) } else { self.report_lock(lock, locked).map(Some) }
        })
    }

    /// Locks the state of the connection. If `lock` would begin a transaction or a write that `gate` holds
    /// back, waits for the gate first.
    fn lock_state_past_gate(
        &self,
        gate: &TransactionGate,
        request: &FuseRequest<'_>,
        lock: &FcntlLock,
    ) -> Result<MutexGuard<'_, MountConnection>, Errno> {
        // SQLite holds its global mutex while it locks `IN_USE_BYTE`, so waiting would block its other
        // connections.
        let is_exempt = lock.kind == LockKind::Unlock || lock.bytes.contains(&IN_USE_BYTE);
        loop {
            let connection = self.state_for(request)?;
            let is_held_back = match gate.position() {
                _ if is_exempt => false,
                GatePosition::Open => false,
                GatePosition::ClosedForWriters => lock.bytes.contains(&WRITE_BYTE),
                GatePosition::Closed => connection.is_idle(),
                GatePosition::Ended => return Err(Errno::NOTCONN),
            };
            if !is_held_back {
                return Ok(connection);
            }
            drop(connection);
            gate.wait(WAIT_PERIOD);
        }
    }

    pub(super) fn without_alias(&self, owner: LockOwnerId) -> LockOwnerId {
        let holder =
            |record: &OpenFilesRecord| record.main_lock.holder.filter(|_| record.holder_alias == Some(owner));
        self.files.get(holder).unwrap_or(owner)
    }

    fn report_lock(&self, lock: &FcntlLock, locked: Result<(), Error>) -> Result<(), Errno> {
        let Err(error) = locked else { return Ok(()) };
        if lock.kind == LockKind::Unlock {
            log::commit_failed(&self.database.name, &error);
            return Ok(());
        }
        if !is_contention(&error) {
            log::refused(&self.database.name, &error.message);
        }
        Err(Errno::AGAIN)
    }

    /// Applies a change to the WAL-index, including the memory of the application, which is waiting for its
    /// lock. The kernel may first have to finish a read or write-back of that page, which needs the mutex of
    /// `index`. So the mutex is released before the kernel is called.
    fn store(&self, change: WalIndexEdit, device: &Device) -> Result<(), Error> {
        let (offset, bytes) = self.index.lock().apply(change);
        let stored = device.store(file_inode(self.identity.serial, SqliteFileKind::Index), offset, &bytes);
        stored.map_err(|cause| error(IOERR_LOCK, format!("the kernel does not take the WAL-index: {cause}")))
    }

    /// Handles a `flock` call. Even a non-blocking call waits for a moment, because the kernel reports the
    /// close of the previous holder late.
    pub fn flock(&self, request: &FuseRequest<'_>, kind: LockKind, blocks: bool) -> Result<(), Errno> {
        let wanted = match kind {
            LockKind::Shared => Some(Flock::Shared),
            LockKind::Exclusive => Some(Flock::Exclusive),
            LockKind::Unlock => None,
        };
        if self.files.get(|record| record.flock == wanted) {
            return Ok(());
        }
        self.release_flock();
        let Some(wanted) = wanted else { return Ok(()) };
        while !self.database.flocks.take(self.identity.serial, wanted, WAIT_PERIOD) {
            request.check_awaited()?;
            if !blocks || !request.may_wait {
                return Err(if blocks { Errno::NOLCK } else { Errno::AGAIN });
            }
        }
        request.claim().inspect_err(|_| self.release_flock())?;
        self.files.update(|record| record.flock = Some(wanted));
        Ok(())
    }

    pub(super) fn release_flock(&self) {
        if self.files.get(|record| record.flock.is_some()) {
            self.files.update(|record| record.flock = None);
        }
        self.database.flocks.release(self.identity.serial);
    }

    /// Returns whether `F_GETLK` on these bytes of the WAL-index should report another process's shared lock.
    pub fn seems_locked(&self, owner: LockOwnerId, bytes: &RangeInclusive<u64>) -> bool {
        self.connection.lock().seems_locked(self.without_alias(owner), bytes)
    }
}
