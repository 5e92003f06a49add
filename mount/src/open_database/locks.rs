//! Locks on the files of a connection: those of SQLite, the turn at its name, and `flock`.

use std::ops::RangeInclusive;
use std::time::Duration;

use dqlite_client::main_file::codes::{IOERR_LOCK, is_contention};
use dqlite_client::main_file::{Error, error};
use parking_lot::MutexGuard;
use rustix::io::Errno;

use super::{OpenDatabase, State, WAIT_PERIOD};
use crate::connection::{Connection, IN_USE_BYTE, Lock, LockKind, Owner, WRITE_BYTE};
use crate::file_name::Part;
use crate::flocks::Flock;
use crate::fuse::{Device, Request};
use crate::gate::{Gate, Position};
use crate::index::Change;
use crate::inodes::file_inode;
use crate::log;
use crate::main_name::NameTurn;
use crate::open_files::{MainLock, Record};

/// Longest wait for the turn at a name. Only a program that is stopped keeps its turn for so long.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of the main file that SQLite locks. The last one belongs to its shared and its exclusive lock.
const SQLITE_BYTES: RangeInclusive<u64> = 1 << 30..=(1 << 30) + 511;

impl OpenDatabase {
    /// Changes a lock of `fcntl` on the main file.
    pub fn lock_main(&self, request: &Request<'_>, lock: &Lock) -> Result<(), Errno> {
        self.check_locker(lock)?;
        self.outlast_outage(request, || self.try_lock_main(request, lock))
    }

    fn try_lock_main(&self, request: &Request<'_>, lock: &Lock) -> Result<Option<()>, Errno> {
        let connection = &mut self.state_for(request)?.connection;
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
        // The caller has got `EINTR`, and so takes its lock for refused.
        let undo = |connection: &mut Connection| {
            if after.is_exclusive && !before.is_exclusive {
                connection.undo_exclusive_lock();
            } else if lock.kind == LockKind::Shared && before.holder.is_none() {
                let _ = connection.lock_main(&Lock { kind: LockKind::Unlock, ..lock.clone() });
            }
        };
        let locked = locked.and_then(|()| request.claim().inspect_err(|_| self.change(connection, undo)));
        self.set_main_lock(if locked.is_ok() { after } else { before });
        locked.map(Some)
    }

    fn lock_must_wait(&self, locked: &Result<(), Error>) -> bool {
        !self.database.limits.limits_begin && self.must_wait(locked)
    }

    /// Refuses the locks that would exclude nobody.
    fn check_locker(&self, lock: &Lock) -> Result<(), Errno> {
        let (number, problem) = match lock.kind {
            LockKind::Unlock => return Ok(()),
            _ if !SQLITE_BYTES.contains(lock.bytes.start()) || !SQLITE_BYTES.contains(lock.bytes.end()) => (
                Errno::NOLCK,
                "only SQLite can lock it with fcntl or lockf: use flock, or a lock file outside the mount",
            ),
            // SQLite shares locks among files with the same inode. It would take `ENOLCK` for "busy".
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

    /// Waits for the turn at the name, if SQLite is about to open its WAL.
    pub fn await_turn(&self) -> Result<(), Errno> {
        if self.main_lock().turn != NameTurn::Needed {
            return Ok(());
        }
        let _state = self.state.lock();
        let lock @ MainLock { turn: NameTurn::Needed, .. } = self.main_lock() else { return Ok(()) };
        if !self.name.take_turn(self.identity.serial, TURN_TIMEOUT) {
            log::refused(&self.database.name, "another program has stopped while it opened this very path");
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

    /// Changes a lock on the index.
    pub fn lock_index(&self, request: &Request<'_>, gate: &Gate, lock: &Lock) -> Result<(), Errno> {
        if request.device.id != self.identity.device && self.main_lock().turn == NameTurn::Held {
            self.files.update(|record| record.holder_alias = Some(lock.owner));
        }
        self.end_turn();
        let lock = &Lock { owner: self.without_alias(lock.owner), ..lock.clone() };
        self.outlast_outage(request, || {
            let State { connection, old_commit } = &mut *self.state_behind(gate, request, lock)?;
            *old_commit = None;
            let locked = self.change(connection, |connection| {
                let was_idle = connection.is_idle();
                let store = &mut |change| self.store(change, request.device);
                connection.lock_index(lock, store)?;
                // The caller has got `EINTR`, and so will not unlock.
                if lock.kind != LockKind::Unlock && request.claim().is_err() {
                    connection.lock_index(&Lock { kind: LockKind::Unlock, ..lock.clone() }, store)?;
                    if was_idle {
                        connection.drop_locks();
                    }
                }
                Ok(())
            });
            if self.lock_must_wait(&locked) { Ok(None) } else { self.report_lock(lock, locked).map(Some) }
        })
    }

    /// Waits for the state, and for the gate if a lock on the index would begin a transaction.
    fn state_behind(
        &self,
        gate: &Gate,
        request: &Request<'_>,
        lock: &Lock,
    ) -> Result<MutexGuard<'_, State>, Errno> {
        // SQLite holds its global mutex while it locks that byte.
        let is_exempt = lock.kind == LockKind::Unlock || lock.bytes.contains(&IN_USE_BYTE);
        loop {
            let state = self.state_for(request)?;
            match gate.position() {
                _ if is_exempt => return Ok(state),
                Position::Ended => return Err(Errno::NOTCONN),
                Position::Closed if state.connection.is_idle() => drop(state),
                Position::ClosedForWriters if lock.bytes.contains(&WRITE_BYTE) => drop(state),
                _ => return Ok(state),
            }
            gate.wait(WAIT_PERIOD);
        }
    }

    pub(super) fn without_alias(&self, owner: Owner) -> Owner {
        let holder = |record: &Record| record.main_lock.holder.filter(|_| record.holder_alias == Some(owner));
        self.files.get(holder).unwrap_or(owner)
    }

    fn report_lock(&self, lock: &Lock, locked: Result<(), Error>) -> Result<(), Errno> {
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

    /// Changes the index in the memory of the program, which is waiting for its lock. The kernel may first
    /// have to finish a read or a write of that page, so the index is unlocked meanwhile.
    fn store(&self, change: Change, device: &Device) -> Result<(), Error> {
        let (offset, bytes) = self.index.lock().apply(change);
        let stored = device.store(file_inode(self.identity.serial, Part::Index), offset, &bytes);
        stored.map_err(|cause| error(IOERR_LOCK, format!("the kernel does not take the WAL-index: {cause}")))
    }

    /// Changes the lock of `flock`. Even a call that must not block waits for a moment, because the kernel
    /// reports the close of the last holder late.
    pub fn flock(&self, request: &Request<'_>, kind: LockKind, blocks: bool) -> Result<(), Errno> {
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

    /// Whether a test of these bytes of the index finds a shared lock.
    pub fn seems_locked(&self, owner: Owner, bytes: &RangeInclusive<u64>) -> bool {
        self.state.lock().connection.seems_locked(self.without_alias(owner), bytes)
    }
}
