//! Translates the file operations of one SQLite connection into transactions on a database in a dqlite
//! cluster.
//!
//! A VFS is never told that a transaction begins or commits. It sees only locks, reads and writes, and must
//! infer the transactions from those. An [`ExtensionConnection`] does this for one SQLite connection. It
//! presents the database to SQLite as a file in WAL mode. Reads of the main file fetch pages from the cluster
//! ([`MainFile`]). The WAL and the WAL-index belong to the `ExtensionConnection`, and are not shared with
//! other SQLite connections.
//!
//! # The steps of a write transaction
//!
//! 1. SQLite takes a read lock on the WAL-index, and the `ExtensionConnection` finds out whether the database
//!    in the cluster has changed since its previous transaction. If so, SQLite's page cache is stale, and the
//!    `ExtensionConnection` rewrites the header of the WAL-index. SQLite notices the new header, drops its
//!    page cache, and takes the read lock again.
//! 2. SQLite takes the write lock on the WAL-index. The `ExtensionConnection` asks the leader for the
//!    database's write lock, without waiting, and returns `SQLITE_BUSY` if another writer has it.
//! 3. SQLite writes frames to the WAL. During the write that completes the commit frame, the
//!    `ExtensionConnection` sends the changed pages to the cluster and waits for the commit. If that fails,
//!    the write returns an error and SQLite rolls back.
//! 4. SQLite announces its commit to the VFS with `SQLITE_FCNTL_COMMIT_PHASETWO`.
//!    [`ExtensionConnection::confirm_commit`] returns an error if SQLite has committed frames that step 3 did
//!    not send. Without this check, an SQLite release that wrote its WAL in another order could lose commits
//!    silently.
//! 5. SQLite releases its last lock, and the `ExtensionConnection` marks the WAL as checkpointed. From then
//!    on SQLite reads all pages from the main file, that is, from the cluster, which has the committed pages.
//!
//! All of this runs on the application's threads. SQLite calls an `ExtensionConnection` from one thread at a
//! time.

use std::path::PathBuf;
use std::time::Instant;

use dqlite_client::link_target::check_not_moved_back;
use dqlite_client::main_file::codes::{IOERR_LOCK, IOERR_READ, IOERR_WRITE, READONLY, is_contention};
use dqlite_client::main_file::first_page::{self, PLACEHOLDER_PAGES};
use dqlite_client::main_file::wal::ConnectionWal;
use dqlite_client::main_file::{
    Error, MainFile, PAGE_SIZE, PageSource, TransactionPhase, error, page_offset,
};
use dqlite_protocol::wal_index::WalIndex;

use super::busy::BusyRetry;
use super::c_types::CANTOPEN;
use super::fencing::MissingToken;
use super::memory;

/// Bytes that a commit allocates for each changed page, for its lists of pages.
const COMMIT_BYTES_PER_PAGE: usize = 24;

/// The state that the extension keeps for one SQLite connection to one database in a cluster.
pub struct ExtensionConnection {
    main: MainFile,
    /// The WAL-index, which SQLite maps with `xShmMap`.
    pub index: WalIndex,
    wal: ConnectionWal,
    phase: TransactionPhase,
    writer: BusyRetry,
    /// Set until the first write if the search for the fencing token has failed.
    pub missing_token: Option<MissingToken>,
    /// Whether SQLite has taken the exclusive lock in order to close the WAL, and has not yet released all
    /// locks on the main file.
    pub is_leaving_wal: bool,
    /// The name of the database, if the application opened it without the right to create it. Cleared once
    /// the database has been seen to exist.
    pub must_exist: Option<String>,
    /// A warning to print at the first write, for a copy of a link file that has `copies=warn`.
    pub write_warning: Option<String>,
    /// The reason with which writes fail, for any other copy of a link file.
    pub write_refusal: Option<String>,
    /// Path of the link file through which the database was opened. `None` if it was opened by URI.
    pub link_path: Option<PathBuf>,
    /// Name of the database in its cluster, for reports to `dqlite run --lock`.
    pub name: String,
}

impl ExtensionConnection {
    /// Creates an idle connection that reads and commits pages through `source`.
    pub fn new(source: Box<dyn PageSource>) -> ExtensionConnection {
        ExtensionConnection {
            main: MainFile::new(source),
            index: WalIndex::default(),
            wal: ConnectionWal::default(),
            phase: TransactionPhase::Idle,
            writer: BusyRetry::new(),
            missing_token: None,
            is_leaving_wal: false,
            must_exist: None,
            write_warning: None,
            write_refusal: None,
            link_path: None,
            name: String::new(),
        }
    }

    /// Handles a read lock on the WAL-index. On an idle connection this begins a transaction. SQLite also
    /// calls this within a write transaction, where it exchanges its read lock for another one before it
    /// writes the first frame.
    pub fn lock_for_reading(&mut self) -> Result<(), Error> {
        match self.phase {
            TransactionPhase::Idle => self.begin_read()?,
            TransactionPhase::Relocking => self.phase = TransactionPhase::Reading,
            TransactionPhase::Reading | TransactionPhase::Writing => {}
        }
        Ok(())
    }

    /// Begins a transaction on the newest state. If the transaction retries one that was refused the write
    /// lock, first waits in the leader's queue for that lock (see `busy.rs`).
    fn begin_read(&mut self) -> Result<(), Error> {
        memory::check(0)?;
        if let Some(limit) = self.writer.begin() {
            let start = Instant::now();
            // SQLite's busy handler believes that it has slept for `limit`, so use up the rest of that time.
            // An error can be ignored here, because its cause will show again in the calls below.
            if !matches!(self.main.source().wait_for_lock(limit), Ok(true)) {
                std::thread::sleep(limit.saturating_sub(start.elapsed()));
            }
        }
        let begun = self.main.begin_read()?;
        if let (Some(name), false) = (&self.must_exist, begun.view.exists) {
            self.main.source().end();
            self.main.forget_view();
            let problem = format!(
                "the cluster has no database {name:?}, and the program opens it without the right to create \
                 it, as with mode=ro or mode=rw: check the name"
            );
            return Err(error(CANTOPEN, problem));
        }
        self.must_exist = None;
        self.phase = TransactionPhase::Reading;
        if begun.has_changed {
            self.index.restart(begun.view.size, begun.view.version.index);
            self.wal.clear();
            self.phase = TransactionPhase::Relocking;
        }
        Ok(())
    }

    /// Handles the release of a read lock, which ends the transaction unless SQLite is only exchanging one
    /// read lock for another.
    pub fn unlock_for_reading(&mut self) {
        if self.phase == TransactionPhase::Reading {
            self.phase = TransactionPhase::Idle;
            self.index.mark_checkpointed();
            self.wal.free_last_commit();
            self.main.source().end();
        }
    }

    /// Handles the write lock on the WAL-index by acquiring the database's write lock in the cluster, without
    /// waiting. If SQLite holds no read lock, it wants the lock for a checkpoint, which has nothing to do, so
    /// the cluster is not asked.
    pub fn lock_for_writing(&mut self) -> Result<(), Error> {
        if self.phase == TransactionPhase::Idle {
            return Ok(());
        }
        if let Some(reason) = &self.write_refusal {
            return Err(error(READONLY, reason.clone()));
        }
        if let Err(error) = self.main.lock() {
            if is_contention(&error) {
                self.writer.refuse();
            }
            return Err(error);
        }
        if let Some(path) = &self.link_path
            && let Err(error) = check_not_moved_back(path)
        {
            self.main.source().unlock();
            return Err(error);
        }
        // A checkpoint may have restarted the WAL.
        if self.index.frames() == 0 {
            self.wal.clear();
        }
        self.phase = TransactionPhase::Writing;
        Ok(())
    }

    /// Handles the release of the write lock, after a commit or a rollback. If SQLite and the cluster
    /// disagree on which frames are committed, invalidates SQLite's cache.
    pub fn unlock_for_writing(&mut self) {
        if !self.is_writing() {
            return;
        }
        self.phase = TransactionPhase::Reading;
        self.main.source().unlock();
        self.wal.end_write();
        if self.index.frames() as usize != self.wal.committed_frames() {
            self.invalidate();
        }
    }

    /// Handles a lock on the main file above `SQLITE_LOCK_SHARED`.
    ///
    /// Between transactions, SQLite takes such a lock to close the WAL. That is harmless, because the next
    /// transaction opens the WAL again. Any other use is refused: SQLite would stop using the locks of the
    /// WAL-index, from which this module infers transactions.
    pub fn lock_main_file(&mut self, may_close_wal: bool) -> Result<(), Error> {
        if may_close_wal && self.phase == TransactionPhase::Idle {
            self.is_leaving_wal = true;
            return Ok(());
        }
        let problem = "a database of a cluster has no exclusive locking mode and no rollback journal. Beside \
            an attached link, name the file that is meant, as in PRAGMA main.locking_mode";
        Err(error(IOERR_LOCK, problem))
    }

    /// Handles the exclusive lock with which SQLite enters `locking_mode=EXCLUSIVE`, after the caller has
    /// switched the connection back to normal mode. Within a transaction, this lock takes the place of the
    /// write lock until SQLite unlocks the main file.
    pub fn lock_for_exclusive_mode(&mut self) -> Result<(), Error> {
        self.keep_write_lock(true);
        self.lock_for_writing()
    }

    /// Whether no transaction is open.
    pub fn is_idle(&self) -> bool {
        self.phase == TransactionPhase::Idle
    }

    /// Whether a write transaction is open.
    pub fn is_writing(&self) -> bool {
        self.phase == TransactionPhase::Writing
    }

    /// Sets whether the connection keeps the cluster's write lock between transactions, starting with the
    /// next write. This approximates `locking_mode=EXCLUSIVE`.
    pub fn keep_write_lock(&mut self, keeps: bool) {
        self.main.source().keep_lock(keeps);
    }

    /// Records the value of `PRAGMA auto_vacuum` for a database that does not exist yet. Returns whether
    /// SQLite must read page 1 again before it executes the pragma.
    ///
    /// SQLite ignores the pragma once it has seen a page 1 with another setting, and the extension shows a
    /// page 1 even for a database that does not exist.
    pub fn choose_auto_vacuum(&mut self, is_on: bool) -> bool {
        self.is_idle() && self.main.begin_with_auto_vacuum(is_on)
    }

    /// Makes the rest of the current transaction fail, and makes the next transaction begin with empty
    /// caches.
    pub fn invalidate(&mut self) {
        self.main.invalidate();
    }

    /// Checks that the commit which SQLite is about to report to the application was sent to the cluster. The
    /// order of SQLite's VFS calls is not a documented interface, so a future release could commit in a way
    /// that `write_wal` does not recognize.
    pub fn confirm_commit(&self) -> Result<(), Error> {
        if self.index.frames() as usize > self.wal.committed_frames() {
            return Err(error(
                IOERR_WRITE,
                "nothing is committed: this SQLite writes its WAL in an unknown way",
            ));
        }
        Ok(())
    }

    /// Frees the WAL-index after SQLite has unmapped it.
    pub fn unmap_index(&mut self) {
        self.index = WalIndex::default();
        self.main.forget_view();
    }

    /// Returns the size of the main file in bytes.
    pub fn database_bytes(&self) -> u64 {
        u64::from(self.main.view().map_or(PLACEHOLDER_PAGES, |view| view.size)) * PAGE_SIZE as u64
    }

    /// Reads from the main file. Returns false for a short read, where the file ends before `buffer` is full.
    /// `keeps_waiting` decides whether a read that has reached its timeout is repeated.
    pub fn read_database(
        &mut self,
        offset: u64,
        buffer: &mut [u8],
        keeps_waiting: impl Fn(&Error) -> bool,
    ) -> Result<bool, Error> {
        if self.phase == TransactionPhase::Idle {
            return self.read_placeholder(offset, buffer);
        }
        if let Err(error) = memory::check(0) {
            self.main.fail(&error);
            return Err(error);
        }
        self.main.read_patiently(offset, buffer, keeps_waiting)
    }

    /// Serves a read outside a transaction, with which SQLite learns the page size and the journal mode. Only
    /// a synthetic page 1 can be read in this way.
    fn read_placeholder(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, Error> {
        let page = first_page::placeholder(!self.is_leaving_wal);
        let part = usize::try_from(offset).ok().and_then(|start| page.get(start..)?.get(..buffer.len()));
        let problem = "this connection reads without locks, and would miss what others commit: open it \
            again without immutable, nolock and locking_mode=EXCLUSIVE";
        buffer.copy_from_slice(part.ok_or_else(|| error(IOERR_READ, problem))?);
        Ok(true)
    }

    /// Returns the size of the WAL in bytes.
    pub fn wal_bytes(&self) -> u64 {
        self.wal.bytes()
    }

    /// Reads from the WAL. Older frames are not kept in memory, so their pages are read from the main file.
    /// Returns false if such a page is past the end of the database.
    pub fn read_wal(
        &mut self,
        offset: u64,
        buffer: &mut [u8],
        keeps_waiting: impl Fn(&Error) -> bool,
    ) -> Result<bool, Error> {
        match self.wal.read(offset, buffer).inspect_err(|error| self.main.fail(error))? {
            Some(number) => self.read_database(page_offset(number), buffer, keeps_waiting),
            None => Ok(true),
        }
    }

    /// Writes to the WAL. If this write completes a commit frame, commits the transaction in the cluster
    /// before it returns.
    pub fn write_wal(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if !self.is_writing() {
            return Err(error(IOERR_WRITE, "SQLite writes without the write lock"));
        }
        // Skip the check once the transaction has committed. An error would then make SQLite report a failure
        // for a transaction that the cluster has stored.
        if !self.wal.has_committed() {
            memory::check(self.wal.growth_bytes())?;
        }
        let Some(commit) = self.wal.write(offset, bytes)? else { return Ok(()) };
        self.main.view()?;
        memory::check(COMMIT_BYTES_PER_PAGE * (self.wal.frames() - self.wal.committed_frames()))?;
        self.index.reserve(self.wal.frames());
        self.main.commit(self.wal.pages(&commit))?;
        self.wal.mark_sent(&commit);
        if self.wal.has_spilled_commit() && !self.main.lacks_last_commit() {
            self.wal.free_last_commit();
        }
        Ok(())
    }
}
