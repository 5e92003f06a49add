//! Supports connections in SQLite's exclusive locking mode (`locking_mode=EXCLUSIVE` or `vfs=unix-excl`).
//!
//! The [mount] normally learns of each transaction from SQLite's locks, and makes SQLite drop its page cache
//! when another client has written. In exclusive mode neither is possible: SQLite locks the main file once,
//! takes no locks for transactions, and never drops its cache.
//!
//! If another client wrote to the database, SQLite would go on using outdated pages from its cache. So for as
//! long as an SQLite connection is in exclusive mode, the mount holds the database's write lock in the
//! cluster on its behalf. The file that this connection sees changes only through the connection's own
//! commits, so SQLite's cache stays valid.
//!
//! The write lock can still be lost, for example when the leader changes, and another client may then write.
//! That cannot corrupt the database: each commit names the state on which it is based, and the leader refuses
//! the commit if the database has changed since. But SQLite would read outdated rows from its cache, so
//! the connection breaks, and the mount kills a program that does not close it.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use dqlite_client::main_file::first_page::set_wal_mode;
use dqlite_client::main_file::wal::WalCommit;
use dqlite_client::main_file::{Error, PAGE_SIZE, TransactionPhase};
use dqlite_protocol::digest::digest_part;

use super::creation::Creation;
use super::state::{FcntlLock, FileUsage, LockKind};
use super::{IndexUpdater, MountConnection, READ_LOCKS};
use crate::index::WalIndexEdit;

impl MountConnection {
    /// Returns whether SQLite is in exclusive locking mode, and so takes no locks for a transaction.
    pub fn is_exclusive(&self) -> bool {
        self.state.mode == FileUsage::Exclusive
    }

    /// Enters exclusive mode, and takes the write lock in the cluster. SQLite enters the mode either before
    /// it opens the WAL, or in a transaction that is about to write.
    ///
    /// If the application asks for another journal mode, SQLite closes its WAL. The mount lets SQLite find
    /// the WAL file again afterwards, so the connection continues in WAL mode.
    pub(super) fn enter_exclusive_mode(&mut self) -> Result<(), Error> {
        let is_idle = self.state.phase == TransactionPhase::Idle;
        self.creation = Creation::Over;
        if is_idle {
            self.begin_read()?;
            self.wal.clear();
        }
        self.main.source().keep_lock(true);
        if let Err(error) = self.main.lock() {
            self.main.source().keep_lock(false);
            if is_idle {
                self.main.source().end();
            }
            return Err(error);
        }
        // SQLite keeps its cache from here on, so a file that seems empty must stay empty until a commit.
        self.state.pages = if self.seems_empty { 0 } else { self.main.view()?.size };
        self.state.mode = FileUsage::Exclusive;
        Ok(())
    }

    /// Undoes an exclusive lock on the main file. This is for an application that was interrupted while it
    /// waited for the lock, and so believes that the lock was refused.
    pub fn undo_exclusive_lock(&mut self) {
        match self.state.mode {
            FileUsage::ClosingWal => self.state.mode = FileUsage::Wal,
            FileUsage::Exclusive if self.state.phase == TransactionPhase::Idle => {
                self.leave_exclusive_mode(FileUsage::BeforeWal)
            }
            FileUsage::Exclusive => {
                self.state.mode = FileUsage::Wal;
                self.give_up_lock();
            }
            _ => {}
        }
    }

    /// Leaves exclusive mode for `next`, and releases the write lock in the cluster. After
    /// `locking_mode=NORMAL`, SQLite has just taken a read lock, so the read transaction stays open until
    /// that lock is released.
    pub(super) fn leave_exclusive_mode(&mut self, next: FileUsage) {
        self.state.mode = next;
        self.needs_restart = true;
        self.wal.end_write();
        self.give_up_lock();
        self.state.phase = TransactionPhase::Reading;
        self.end_if_unlocked();
    }

    /// Handles the only two lock calls on the WAL-index in exclusive mode: the unlock with which SQLite
    /// enters the mode, and the read lock with which SQLite leaves it.
    pub(super) fn lock_index_in_exclusive_mode(
        &mut self,
        lock: &FcntlLock,
        bits: u8,
        store: IndexUpdater<'_>,
    ) -> Result<(), Error> {
        if lock.kind == LockKind::Unlock {
            self.state.phase = TransactionPhase::Idle;
            self.state.locks = 0;
            self.state.holder = None;
            // From here on the mount cannot empty the WAL, so SQLite's own checkpoints must do that.
            return store(WalIndexEdit::Checkpointed { frames: 0 });
        }
        self.state.locks = bits & READ_LOCKS;
        self.state.holder = Some(lock.owner);
        Ok(())
    }

    /// Writes to the WAL in exclusive mode. No unlock marks a rollback or the end of a commit, so a
    /// transaction counts as ended when the next transaction writes.
    pub(super) fn write_wal_in_exclusive_mode(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if self.wal.has_committed() && !self.wal.is_committed(offset) {
            self.wal.end_write();
        }
        let Some(commit) = self.store_frame(offset, bytes)? else { return Ok(()) };
        self.return_to_pinned_state()?;
        self.main.view()?;
        // Asking for the lock finds the newest version that has the content of our state. If that fails, the
        // commit is sent anyway, and reports the reason.
        if !self.has_ticket() && self.main.lock().is_err() {
            self.main.source().assume_lock();
        }
        let committed = self.commit(&commit);
        if committed.is_err() {
            self.main.source().assume_lock();
        }
        committed
    }

    /// Computes and pins the digest of the state after a commit whose reply did not include the new version.
    /// The connection later uses the digest to check that the database is still in that state.
    ///
    /// A digest is the sum of the hashes of all pages. So it is enough to subtract the old hash of each
    /// changed page and to add the new hash.
    pub(super) fn pin_state_after(&mut self, commit: &WalCommit) -> Result<(), Error> {
        let base = self.main.source().bookmark();
        let resized = base.size.min(commit.size) + 1..=base.size.max(commit.size);
        let pages = self.wal.pages(commit);
        let written = (0..pages.count()).map(|position| pages.number(position));
        let mut digest = base.version.digest;
        let mut room = None;
        for number in written.filter(|number| !resized.contains(number)).chain(resized.clone()) {
            let mut page = match pages.position_of(number) {
                Some(position) => *pages.page(position, &mut room)?,
                None => [0; PAGE_SIZE],
            };
            if number == 1 {
                let mut cookie = *self.main.cookie();
                cookie.store(&mut page);
                set_wal_mode(&mut page);
            }
            if (1..=commit.size).contains(&number) {
                digest = digest.wrapping_add(digest_part(number, &page));
            }
            if (1..=base.size).contains(&number) {
                self.main.source().read(number, 0, &mut page)?;
                digest = digest.wrapping_sub(digest_part(number, &page));
            }
        }
        self.state.pinned_digest = Some(digest);
        self.main.forget_view();
        Ok(())
    }
}
