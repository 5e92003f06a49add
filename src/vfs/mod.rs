//! Implements the SQLite VFS (file layer) that keeps a node's databases in memory and captures their changed
//! pages for replication.
//!
//! SQLite considers a transaction finished at its COMMIT, but the cluster has committed the transaction only
//! when a quorum has stored its Raft log entry. Readers must not see the transaction before that, because a
//! change of leader could still discard it. But if the next writer had to wait as well, a database could
//! commit only one transaction per network round trip and disk sync. So this VFS shows each database in two
//! *views*:
//!
//! * The **[committed view]** contains the transactions that Raft has committed. Readers use this view.
//! * The **[speculative view]** also contains the transactions that SQLite has executed and Raft has not
//!   committed yet. These *speculative transactions* form a FIFO queue, the *pipeline*. The next writer uses
//!   this view.
//!
//! Both views share one set of pages and one in-memory write-ahead log (WAL), and differ only in how many WAL
//! frames they include. Each node has one [`Vfs`] with all its databases.
//!
//! # Example
//!
//! On the leader, a row holds the value 100, and the WAL has 3 committed frames. The clients A and B write,
//! and the client R reads, each through its own SQLite connection on the leader. Writers take turns through
//! the *[write lane]*, a per-database FIFO lock in the layer above.
//!
//! 1. A's connection takes the write lane, calls [`VfsConnection::set_view`] with [`View::Speculative`], and
//!    updates the row to 90. SQLite appends frame 4 and commits. The node fetches the changed pages with
//!    [`VfsDatabase::take_transaction`], proposes them as log entry 41, and releases the write lane. A gets
//!    no reply yet.
//! 2. B's connection does the same at once. B sees 90 and writes 80, which becomes frame 5 and entry 42.
//!    Meanwhile R, in the committed view, sees only the frames up to 3 and reads 100.
//! 3. Raft commits entry 41. [`VfsDatabase::publish_next`] extends the committed view to frame 4, and A gets
//!    its reply. New read transactions see 90, while a transaction that R still has open keeps seeing 100.
//! 4. The node loses its leadership before entry 42 is committed. [`VfsDatabase::abort`] drops frame 5, and
//!    both views show 90. No reader has seen 80.
//!
//! A follower executes no SQL to apply an entry. It passes the committed pages to
//! [`VfsDatabase::append_with`]. All these methods take only locks that are held briefly, so the thread that
//! runs Raft can call them.
//!
//! # Submodules
//!
//! | module | purpose |
//! |---|---|
//! | `registration`, `file` | the `sqlite3_vfs` and `sqlite3_io_methods` callbacks |
//! | `handle` | one connection's view of a database, and its SQLite locks |
//! | `database` | the shared state of one database |
//! | `txn` | the pipeline: starting, publishing and aborting transactions |
//! | `checkpoint` | moving committed pages out of the WAL |
//! | `capture` | copies of whole databases for snapshots, and restoring them |
//! | `wal`, `locks`, `page_table`, `pages` | the data structures that a database consists of |
//! | `old_states` | the replaced pages that slow readers still need |
//! | `versions`, `history`, `kept_versions` | pages for clients that download pages instead of sending SQL |
//! | `digest` | checksums for comparing a database between servers |
//! | `staged` | large transactions that are replicated as several log entries |
//! | `transaction_limits`, `file_size` | limits for the size of a transaction |
//! | `growth_limit` | the limit for the total size of the databases, which follows from the memory |
//! | `scratch` | a temporary file for databases that are larger than memory |
//! | `planted` | deliberate bugs that tests switch on, to prove that the tests can detect them |
//!
//! [committed view]: ../../docs/internals/glossary.md#committed-view
//! [speculative view]: ../../docs/internals/glossary.md#speculative-view
//! [write lane]: ../../docs/internals/glossary.md#write-lane

mod capture;
mod checkpoint;
mod database;
mod digest;
mod file;
mod file_size;
mod growth_limit;
mod handle;
mod history;
mod kept_versions;
mod locks;
mod old_states;
mod page_runs;
mod page_table;
mod pages;
mod planted;
mod registration;
mod scratch;
mod scratch_index;
mod scratch_overflow;
mod scratch_repair;
mod staged;
mod transaction_limits;
mod txn;
mod versions;
mod wal;

pub use capture::{DamagedPage, DatabaseImage, ReplacementContent, replace_all};
pub use database::VfsDatabase;
pub use file_size::{FileSizeSignalBlock, fits_in_file};
pub use growth_limit::GrowthLimit;
pub use history::{HistoryClient, VersionClaim};
pub use pages::{
    PageRef, declared_size, free_in_background, is_wal_page1, limit_free_memory, note_much_freed, page_from,
    return_memory, schema_cookie, take_many_freed,
};
#[doc(hidden)]
pub use planted::DatabaseDefect;
pub use scratch::{PageStore, VfsPage};
pub use scratch_index::{ScratchIndexReader, ScratchIndexWriter};
pub use scratch_overflow::lacks_space;
pub use scratch_repair::LostPages;
pub use staged::StagedPages;
pub use transaction_limits::{FollowerSupport, Limit, TransactionLimits};
pub use txn::{ExecutedTransaction, TransactionId};
pub use versions::CurrentVersion;

use std::any::Any;
use std::ffi::CString;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::config::{DATABASE_NAME_MAX, PINNED_PAGES_MAX};
use crate::memory_budget::MemoryBudget;
use crate::sqlite;

use database::RetentionLimits;
use handle::MainHandle;
use history::Histories;
use planted::Planted;
use registration::VfsRegistration;
use scratch::ScratchFile;

/// Selects which transactions a connection sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum View {
    /// Only the transactions that Raft has committed. Readers use this view.
    #[default]
    Committed,
    /// All executed transactions, including those that Raft has not committed yet. The next writer uses this
    /// view.
    Speculative,
}

/// An error of an operation on the VFS or on one of its databases.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An open transaction or a speculative transaction prevents the operation for now.
    #[error("the database is in use")]
    Busy,
    /// The pages that a read transaction was seeing have been discarded, because slow readers kept too many
    /// old pages or because a snapshot replaced the database.
    #[error("the view of the transaction was given up")]
    LostView,
    /// A read transaction cannot become a write transaction, because the database has been written since the
    /// read transaction started.
    #[error("the transaction has read an earlier state")]
    Outdated,
    /// The view of a connection can be changed only between transactions.
    #[error("the connection is inside a transaction")]
    InTransaction,
    /// While a statement was starting, the state for which it was compiled was dropped, for example by an
    /// abort of the speculative transactions.
    #[error("the state that the statement was compiled for was dropped")]
    HistoryAbandoned,
    /// Transactions must be published in order, and the given transaction is not the oldest in the pipeline.
    #[error("transaction {given:?} is not the oldest one, which is {expected:?}")]
    NotOldest {
        /// The oldest speculative transaction, or `None` if the pipeline is empty.
        expected: Option<TransactionId>,
        /// The transaction that the caller tried to publish.
        given: TransactionId,
    },
    /// A transaction contains the page number 0. Page numbers start at 1.
    #[error("a transaction contains page number 0")]
    #[cfg(feature = "internals")]
    PageZero,
    /// The database image is empty, or its first page does not describe a database in WAL mode with the
    /// supported page size.
    #[error("the image is not a WAL-mode SQLite database with pages of 4096 bytes")]
    BadImage,
    /// The database name is too long or contains a NUL byte.
    #[error("a database name has at most {max} bytes, none of them NUL", max = DATABASE_NAME_MAX)]
    BadName,
    /// A database with this name already exists.
    #[error("the database exists")]
    Exists,
    /// The main database of the connection does not belong to this VFS.
    #[error("the connection does not use this VFS")]
    Foreign,
    /// SQLite was built without its `unix` VFS, to which this VFS delegates temporary files.
    #[error("SQLite has no VFS named unix")]
    NoUnixVfs,
    /// SQLite has returned an error.
    #[error(transparent)]
    Sqlite(#[from] sqlite::Error),
}

/// Remembers the first fatal problem in the VFS: a panic or a violated invariant in an SQLite callback, or a
/// failure to read the scratch file. The node must halt after such a problem (see [`Vfs::fault`]).
#[derive(Debug, Default)]
struct VfsFault(Mutex<Option<String>>);

impl VfsFault {
    fn record(&self, text: &str) {
        tracing::error!(fault = text, "the databases cannot be used any more");
        self.0.lock().get_or_insert_with(|| text.to_owned());
    }

    fn record_panic(&self, payload: &(dyn Any + Send)) {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        self.record(text.unwrap_or("a panic without a text"));
    }
}

/// A VFS that is registered with SQLite, together with the databases of one node. Dropping the value
/// unregisters the VFS, but connections that are already open continue to work.
#[derive(Debug)]
pub struct Vfs {
    registration: Arc<VfsRegistration>,
    checkpoint_threshold: u32,
    pinned_pages_max: AtomicU32,
    /// The scratch file, which exists only in disk mode.
    file: Mutex<Option<Arc<ScratchFile>>>,
    staged: StagedPages,
    planted: Planted,
}

static REGISTERED: AtomicU64 = AtomicU64::new(0);

impl Vfs {
    /// Registers a new VFS with SQLite, under a name that is unique in the process. A database is
    /// checkpointed once its WAL has `checkpoint_threshold` committed frames.
    pub fn register(checkpoint_threshold: u32) -> Result<Vfs, Error> {
        // The counter alone is not enough: libdqlite.so and libcowsql.so may be loaded in one process, and
        // each library has its own counter.
        let name = loop {
            let number = REGISTERED.fetch_add(1, Ordering::Relaxed) + 1;
            let name = CString::new(format!("dqlite-{number}")).map_err(|_| Error::BadName)?;
            if !VfsRegistration::is_name_taken(&name)? {
                break name;
            }
        };
        let registration = VfsRegistration::register(name)?;
        let pinned_pages_max = AtomicU32::new(PINNED_PAGES_MAX);
        let file = Mutex::default();
        Ok(Vfs {
            registration,
            checkpoint_threshold,
            pinned_pages_max,
            file,
            staged: StagedPages::default(),
            planted: Planted::default(),
        })
    }

    /// Overrides [`PINNED_PAGES_MAX`], the number of replaced pages that dumps and slow readers may keep in
    /// memory. The limit for dumps applies only to databases that are created afterwards. For tests.
    #[cfg(feature = "internals")]
    pub fn set_pinned_pages_max(&self, pages: u32) {
        self.pinned_pages_max.store(pages, Ordering::Relaxed);
        self.histories().old_pages().lower_limit(u64::from(pages) * crate::config::PAGE_SIZE as u64);
    }

    /// Returns the name under which SQLite knows this VFS.
    #[cfg(feature = "internals")]
    pub fn name(&self) -> &str {
        self.registration.name().to_str().unwrap_or_default()
    }

    /// Returns the node's memory budget, to which large transactions are charged.
    pub fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.registration.budget
    }

    /// Returns the limits for the size of a transaction, which apply to all databases of this VFS.
    pub fn transaction_limits(&self) -> &TransactionLimits {
        &self.registration.transaction_limits
    }

    /// Returns the total size of the databases, and the limit for it.
    pub fn growth_limit(&self) -> &GrowthLimit {
        &self.registration.transaction_limits.growth
    }

    /// Returns the pages of the staged transactions: large transactions that are replicated as several log
    /// entries, and whose final entry has not been applied yet.
    pub fn staged(&self) -> &StagedPages {
        &self.staged
    }

    /// Creates an empty database. Fails if the name is invalid or already in use.
    pub fn create_database(&self, name: impl AsRef<[u8]>) -> Result<Arc<VfsDatabase>, Error> {
        let limits = RetentionLimits {
            checkpoint_threshold: self.checkpoint_threshold,
            pinned_pages_max: self.pinned_pages_max.load(Ordering::Relaxed),
        };
        let file = self.file.lock().clone();
        self.registration.create_database(name.as_ref(), limits, file, self.planted)
    }

    /// Returns the database with this name, if it exists.
    #[cfg(feature = "internals")]
    pub fn database(&self, name: impl AsRef<[u8]>) -> Option<Arc<VfsDatabase>> {
        self.registration.database(name.as_ref())
    }

    /// Removes a database from the VFS and returns it. Connections that have the database open can use it
    /// until they are closed.
    pub fn remove_database(&self, name: impl AsRef<[u8]>) -> Option<Arc<VfsDatabase>> {
        self.registration.remove_database(name.as_ref())
    }

    /// Returns all databases in the order of their creation.
    pub fn databases(&self) -> Vec<Arc<VfsDatabase>> {
        self.registration.databases()
    }

    /// Opens an SQLite connection to an existing database. The connection starts in the committed view.
    pub fn connect(&self, name: impl AsRef<[u8]>) -> Result<VfsConnection, Error> {
        let file = registration::file_name(name.as_ref()).ok_or(Error::BadName)?;
        let keep_alive: Arc<dyn Any + Send + Sync> = Arc::clone(&self.registration) as _;
        let connection = sqlite::SqliteConnection::open(&file, self.registration.name(), Some(keep_alive))?;
        VfsConnection::new(connection)
    }

    /// Sets the index of the log entry or the snapshot that is applied next. Databases record this index with
    /// each change, to label their digests and versions. Only the Raft thread calls this method.
    pub fn set_index(&self, index: u64) {
        self.registration.index.store(index, Ordering::Relaxed);
    }

    /// Returns the index from the last call of [`Vfs::set_index`]. The entry with that index is committed,
    /// and no database shows the effect of a later entry.
    pub fn index(&self) -> u64 {
        self.registration.index.load(Ordering::Relaxed)
    }

    /// Must be called after a snapshot has replaced all databases. A snapshot does not say when the databases
    /// that it lacks were deleted, so this method records the snapshot's index as the latest possible
    /// deletion.
    pub fn note_restored(&self) {
        self.registration.last_deletion.store(self.index(), Ordering::Release);
    }

    /// Returns the recent changes of the databases that have page clients (clients that run their own SQLite
    /// and fetch pages from this node).
    pub fn histories(&self) -> &Histories {
        &self.registration.histories
    }

    /// Returns the first fatal problem that the VFS has met, if any: a panic or a violated invariant in a
    /// callback, or a failure to read the scratch file. The node must then halt.
    pub fn fault(&self) -> Option<String> {
        self.registration.fault.0.lock().clone()
    }
}

impl Drop for Vfs {
    fn drop(&mut self) {
        self.registration.unregister();
    }
}

/// An SQLite connection to a database of a [`Vfs`], with methods to choose which [`View`] the connection
/// sees.
#[derive(Debug)]
pub struct VfsConnection {
    sqlite: sqlite::SqliteConnection,
    handle: Arc<MainHandle>,
}

impl VfsConnection {
    /// Wraps `sqlite`, and looks up the VFS's handle for the connection's main file.
    fn new(sqlite: sqlite::SqliteConnection) -> Result<VfsConnection, Error> {
        let guard = sqlite.enter();
        let file = sqlite.main_file()?;
        // SAFETY: the file stays open as long as the connection does, and the guard keeps other threads from
        // closing the connection.
        let handle = unsafe { file::main_handle(file) }.ok_or(Error::Foreign)?;
        drop(guard);
        sqlite.follow(Arc::clone(&handle.schema_epoch));
        sqlite.read_pages_in_place()?;
        Ok(VfsConnection { sqlite, handle })
    }

    /// Switches to `view` for the following transactions. The connection may write in the speculative view,
    /// and may not write in the committed view. Fails if a transaction is open.
    pub fn set_view(&self, view: View) -> Result<(), Error> {
        let _guard = self.sqlite.enter();
        self.handle.set_view(view)
    }

    /// Moves an open read transaction from the speculative view to the committed view, without changing what
    /// the transaction sees. All transactions that it sees must already be published. Fails inside a write
    /// transaction.
    pub fn continue_committed(&self) -> Result<(), Error> {
        let _guard = self.sqlite.enter();
        self.handle.continue_committed()
    }

    /// Returns the view that the connection currently uses.
    pub fn view(&self) -> View {
        self.handle.view()
    }

    /// Allows an open read transaction in the committed view to become a write transaction. The caller must
    /// hold the write lane.
    ///
    /// The upgrade succeeds only if the transaction sees the newest speculative state. Otherwise SQLite
    /// returns `SQLITE_BUSY_SNAPSHOT`. The permission ends with the transaction, or with
    /// [`VfsConnection::revoke_permit`].
    pub fn grant_permit(&self) {
        let _guard = self.sqlite.enter();
        self.handle.set_permit(true);
    }

    /// If the open read transaction is behind the newest speculative state, keeps its snapshot beyond its end
    /// and returns true. Until [`VfsConnection::release_held_snapshot`], this connection's transactions in
    /// the committed view get that snapshot.
    pub fn hold_outdated_snapshot(&self) -> bool {
        let _guard = self.sqlite.enter();
        self.handle.hold_outdated_snapshot()
    }

    /// Ends the effect of [`VfsConnection::hold_outdated_snapshot`]. An open transaction keeps its snapshot.
    pub fn release_held_snapshot(&self) {
        let _guard = self.sqlite.enter();
        self.handle.release_held_snapshot();
    }

    /// Sets the size in pages beyond which this connection may not grow the database.
    pub fn set_size_limit(&self, pages: u32) {
        self.handle.size_limit.store(pages, Ordering::Relaxed);
    }

    /// Withdraws the permission of [`VfsConnection::grant_permit`], after a statement that could not use it.
    pub fn revoke_permit(&self) {
        let _guard = self.sqlite.enter();
        self.handle.set_permit(false);
    }

    /// Returns whether, since the last call, an access has failed with `SQLITE_BUSY_SNAPSHOT` because the
    /// pages that the transaction was seeing had been discarded ([`Error::LostView`]).
    pub fn take_lost_view(&self) -> bool {
        self.handle.take_lost_view()
    }

    /// Returns the limit because of which the VFS has refused one of SQLite's writes since the last call, if
    /// any.
    pub fn take_exceeded_limit(&self) -> Option<Limit> {
        self.handle.exceeded.lock().take()
    }

    /// Returns the database that this connection has open.
    #[cfg(feature = "internals")]
    pub fn database(&self) -> &Arc<VfsDatabase> {
        &self.handle.database
    }
}

impl Deref for VfsConnection {
    type Target = sqlite::SqliteConnection;

    fn deref(&self) -> &sqlite::SqliteConnection {
        &self.sqlite
    }
}
