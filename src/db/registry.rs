//! Keeps a node's databases by name, with the state that client sessions and the Raft thread share about each
//! database.
//!
//! A *session* is the task that serves one client. Sessions open databases and execute transactions on them.
//! The Raft thread applies log entries and snapshots to the same databases. Both look up a
//! [`ReplicatedDatabase`] by name in the [`DatabaseRegistry`].
//!
//! # Speculative transactions
//!
//! The leader executes a transaction before Raft has committed it. Such a *speculative* transaction is
//! visible only to later writers, until the Raft thread *publishes* it to readers after the commit. If the
//! node loses the leadership or installs a snapshot, all [speculative transactions] become *void*: they are
//! dropped, and nothing that was built on them may be proposed. [`ReplicatedDatabase::void_count`] counts
//! these events. A session reads the count before it writes, and later compares it to detect that its work is
//! void.
//!
//! # One object for each name
//!
//! As long as any session has a database open, the name of that database refers to the same
//! [`ReplicatedDatabase`] object. Deleting the database or restoring a snapshot changes the object's content,
//! but never replaces the object. Otherwise this could happen:
//!
//! 1. A session opens a database while this node is the leader.
//! 2. The node loses the leadership and installs a snapshot, which replaces the object in the registry.
//! 3. The node becomes the leader again. The session writes to the old object, which is no longer replicated.
//!
//! [speculative transactions]: ../../docs/internals/glossary.md#speculative-view

use super::fencing::FencingState;
use super::lane::Lane;
use super::pages::{FailoverGrace, LockReservations, Pollers};
use super::read_leases::DatabaseLeases;
use super::replication::commit_ids::CommitIds;
use super::size_limits::SizeLimits;
use super::{RequestFailure, RequestRefusal};
use crate::config::{PIPELINE_BYTES_MAX, PIPELINE_TRANSACTIONS_MAX};
use crate::lock_order::{DATABASE, Ordered, REGISTRY};
use crate::sqlite::{DefinitionSizes, SqliteTransactionState};
use crate::vfs::{self, DatabaseDefect, ReplacementContent, TransactionId, Vfs, VfsConnection, View};
use crate::wire::failure;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// In disk mode, how long a new transaction waits for older pages to be moved from memory to the scratch
/// file, in milliseconds.
const SCRATCH_TIMEOUT_MS: u64 = 10_000;
/// The interval at which such a transaction checks for free memory, in milliseconds.
const SCRATCH_CHECK_MS: u64 = 5;

/// One database of a node: its pages, its write lock, its leases, and the progress of its speculative
/// transactions.
pub struct ReplicatedDatabase {
    /// The name of the database. It need not be UTF-8.
    pub name: Bytes,
    /// The pages and the WAL, which SQLite reads and writes through our VFS.
    pub vfs: Arc<vfs::VfsDatabase>,
    /// The write lane: the FIFO lock that a session holds while it executes writes.
    pub lane: Arc<Lane>,
    /// The page clients that poll for the write lane instead of waiting in its queue.
    pub(super) pollers: Pollers,
    /// The reservations of the write lane by a client in exclusive locking mode.
    pub(super) reservation: LockReservations,
    /// If this database stores a lock of `dqlite run --lock`, the sessions that write with fencing tokens of
    /// that lock.
    pub(super) fencing: FencingState,
    pub(super) failover_grace: FailoverGrace,
    /// The read leases of page clients. Each transaction recalls them.
    pub(super) leases: DatabaseLeases,
    /// The number of the newest transaction that was sent to the Raft thread. Written by the session that
    /// holds the write lane.
    proposed: AtomicU64,
    /// The number of the newest published transaction. Written by the Raft thread.
    published: AtomicU64,
    /// The number of times that all speculative transactions became void. When it changes, waiting sessions
    /// know that their transactions will never be published. It is changed only under the mutex of
    /// `has_void`.
    void_count: AtomicU64,
    /// Whether void transactions still exist. They cannot be dropped while a session has a transaction open
    /// in the speculative view.
    has_void: Ordered<Mutex<bool>, DATABASE>,
    progress: Notify,
    /// A cache of the schema's expanded definition sizes, which predict slow compilations.
    definitions: Mutex<SchemaDefinitions>,
}

/// A schema version, and the expanded sizes of the views, triggers and generated columns in that schema.
pub type SchemaDefinitions = (u64, Arc<DefinitionSizes>);

impl ReplicatedDatabase {
    fn new(name: Bytes, vfs: Arc<vfs::VfsDatabase>) -> ReplicatedDatabase {
        ReplicatedDatabase {
            name,
            vfs,
            lane: Arc::default(),
            pollers: Pollers::default(),
            reservation: LockReservations::default(),
            fencing: FencingState::default(),
            failover_grace: FailoverGrace::default(),
            leases: DatabaseLeases::default(),
            proposed: AtomicU64::new(0),
            published: AtomicU64::new(0),
            void_count: AtomicU64::new(0),
            has_void: Ordered::default(),
            progress: Notify::new(),
            definitions: Mutex::default(),
        }
    }

    /// Returns the expanded sizes of the schema's definitions. If the schema has changed since they were
    /// cached, reads them through the connection `sqlite`, in that connection's current view.
    pub fn definitions(&self, sqlite: &VfsConnection, vfs: &Vfs) -> SchemaDefinitions {
        let version = self.vfs.schema_version();
        let known = self.definitions.lock().clone();
        if known.0 == version {
            return known;
        }
        let has_lock = sqlite.transaction_state() != SqliteTransactionState::None;
        if !has_lock && !sqlite.autocommit() {
            // The client has executed a deferred BEGIN, so a read here would keep its lock and fix the
            // transaction's snapshot. The client's first statement must choose the view and the snapshot. So
            // read through another connection.
            return vfs.connect(&self.name).map_or(known, |other| self.definitions(&other, vfs));
        }
        let is_current = sqlite.view() == View::Committed && !has_lock;
        match DefinitionSizes::read(sqlite) {
            Ok(read) if is_current => {
                let read = (version, Arc::new(read));
                self.definitions.lock().clone_from(&read);
                read
            }
            // The connection may not see the newest committed schema. Use the result, but neither cache it
            // nor label it with the current version, so that it is read again next time.
            Ok(read) => (known.0, Arc::new(read)),
            Err(_) => known,
        }
    }

    /// Returns the number of the newest transaction that was sent to the Raft thread. A statement that runs
    /// in the speculative view may depend on all transactions up to this number.
    pub fn proposed(&self) -> u64 {
        self.proposed.load(Ordering::Acquire)
    }

    /// Returns the number of the newest published transaction.
    pub fn published(&self) -> u64 {
        self.published.load(Ordering::Acquire)
    }

    /// Records that `transaction` is being sent to the Raft thread, and recalls the database's read leases.
    /// Must be called by the session that holds the write lane.
    pub fn note_proposed(&self, transaction: TransactionId) {
        self.proposed.store(transaction.number(), Ordering::Release);
        self.leases.recall();
    }

    /// Returns the number of times that all speculative transactions of this database became void, that is,
    /// were dropped without being published.
    pub fn void_count(&self) -> u64 {
        self.void_count.load(Ordering::Acquire)
    }

    /// Makes the oldest speculative transaction visible to readers. The Raft thread calls this in the order
    /// of the log.
    pub fn publish(&self, transaction: TransactionId) -> Result<(), vfs::Error> {
        self.vfs.publish_next(transaction)?;
        self.published.store(transaction.number(), Ordering::Release);
        self.progress.notify_waiters();
        Ok(())
    }

    /// Declares all speculative transactions void and drops them. Called when they cannot be committed, as at
    /// the end of the leadership.
    ///
    /// They cannot be dropped while a session has a transaction open in the speculative view. In that case
    /// they are dropped later: when that session releases the write lane or leaves the view, or when the next
    /// session gets the lane.
    pub fn void_speculation(&self) {
        let mut has_void = self.has_void.lock();
        self.void_count.fetch_add(1, Ordering::AcqRel);
        *has_void = !self.drop_speculation() && !self.vfs.has(DatabaseDefect::VoidStaysSpeculative);
        drop(has_void);
        self.progress.notify_waiters();
    }

    /// Drops any void transactions that remain, and fails if that is not possible yet. Must be called by a
    /// session that has taken the write lane, before it writes.
    ///
    /// Returns [`ReplicatedDatabase::void_count`]. If the count changes before the Raft thread receives this
    /// session's transactions, those transactions are void.
    pub fn begin_writing(&self) -> Result<u64, RequestRefusal> {
        let mut has_void = self.has_void.lock();
        if *has_void {
            *has_void = !self.drop_speculation();
        }
        if *has_void { Err(RequestRefusal::NotLeader) } else { Ok(self.void_count()) }
    }

    /// Must be called before a session releases the write lane, with the result of
    /// [`ReplicatedDatabase::begin_writing`]. If the speculative transactions have become void since then,
    /// this session's transactions were built on them and are void too. All of them are then dropped.
    pub fn end_writing(&self, void_count: u64) {
        let mut has_void = self.has_void.lock();
        if self.void_count() != void_count && !self.vfs.has(DatabaseDefect::VoidStaysSpeculative) {
            *has_void = !self.drop_speculation();
        }
    }

    /// Drops void transactions that this session's SQLite locks may have kept from being dropped. Must be
    /// called after a session without the write lane has left the speculative view, because no other session
    /// may ever come to drop them.
    pub fn end_reading(&self) {
        let mut has_void = self.has_void.lock();
        if *has_void {
            *has_void = !self.drop_speculation();
        }
    }

    /// Drops all speculative transactions. Returns false, and drops nothing, if a session has a transaction
    /// open in the speculative view.
    fn drop_speculation(&self) -> bool {
        let dropped = self.vfs.abort().is_ok();
        if dropped {
            self.published.store(self.proposed(), Ordering::Release);
        }
        dropped
    }

    /// Must be called after a snapshot was restored, which drops all speculative transactions. Wakes the
    /// sessions that wait for those transactions.
    fn note_replaced(&self) {
        let mut has_void = self.has_void.lock();
        *has_void = false;
        self.void_count.fetch_add(1, Ordering::AcqRel);
        self.published.store(self.proposed(), Ordering::Release);
        drop(has_void);
        self.progress.notify_waiters();
    }

    /// In disk mode, waits until enough pages have been moved to the scratch file that there is memory for
    /// another transaction. Fails if the disk is full or does not keep up.
    pub async fn wait_for_memory(&self) -> Result<(), RequestFailure> {
        for _ in 0..SCRATCH_TIMEOUT_MS / SCRATCH_CHECK_MS {
            if self.vfs.has_room() {
                return Ok(());
            }
            if self.vfs.has_full_disk() {
                return Err(failure::DISK_FULL.into());
            }
            tokio::time::sleep(Duration::from_millis(SCRATCH_CHECK_MS)).await;
        }
        Err(failure::LOCKED_BY_DISK.into())
    }

    /// Whether so many transactions, or so many bytes, are waiting for their commit that no further
    /// transaction may start.
    pub fn has_backlog(&self) -> bool {
        let pipeline = self.vfs.pipeline();
        pipeline.count >= PIPELINE_TRANSACTIONS_MAX || pipeline.bytes >= PIPELINE_BYTES_MAX
    }

    /// Waits until `done` returns true for the number of the newest published transaction. Fails if
    /// [`ReplicatedDatabase::void_count`] differs from `void_count`, because the awaited transactions are
    /// then void.
    pub async fn wait_published(
        &self,
        void_count: u64,
        mut done: impl FnMut(u64) -> bool,
    ) -> Result<(), RequestRefusal> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            // Subscribe before the check. Otherwise a notification between the check and the wait would be
            // lost.
            progress.as_mut().enable();
            if self.void_count() != void_count {
                return Err(RequestRefusal::NotLeader);
            }
            if done(self.published()) {
                return Ok(());
            }
            progress.await;
        }
    }
}

/// All databases of a node, by name.
pub struct DatabaseRegistry {
    vfs: Arc<Vfs>,
    databases: Ordered<Mutex<HashMap<Bytes, RegistryEntry>>, REGISTRY>,
    ids: CommitIds,
    pub(super) size_limits: SizeLimits,
    /// The log index of the last command or snapshot that was applied. Written by the Raft thread.
    applied: AtomicU64,
}

struct RegistryEntry {
    database: Arc<ReplicatedDatabase>,
    /// The number of sessions that have the database open.
    sessions: usize,
}

impl DatabaseRegistry {
    /// Creates a registry without databases. Removes any databases that a failed start of the node has left
    /// in `vfs`.
    pub fn new(vfs: Arc<Vfs>) -> DatabaseRegistry {
        vfs.staged().clear();
        for left in vfs.databases() {
            vfs.remove_database(left.name());
        }
        DatabaseRegistry {
            vfs,
            databases: Ordered::default(),
            ids: CommitIds::default(),
            size_limits: SizeLimits::default(),
            applied: AtomicU64::new(0),
        }
    }

    /// Returns the ids of the most recently committed transactions.
    pub fn ids(&self) -> &CommitIds {
        &self.ids
    }

    /// Returns the log index of the last command or snapshot that was applied. The index covers every
    /// transaction that this node has acknowledged to a client.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Advances [`DatabaseRegistry::applied`] to [`Vfs::index`]. Must be called after the command or snapshot
    /// at that index was applied.
    pub fn note_applied(&self) {
        self.applied.store(self.vfs.index(), Ordering::Release);
    }

    /// Returns the VFS that contains the databases.
    pub fn vfs(&self) -> &Vfs {
        &self.vfs
    }

    /// Returns the database with this name, without creating it. The database may be deleted, or only opened
    /// and never written.
    pub fn get(&self, name: &[u8]) -> Option<Arc<ReplicatedDatabase>> {
        self.databases.lock().get(name).map(|e| e.database.clone())
    }

    /// Opens a database for a session, and creates it if necessary. The database stays in the registry at
    /// least until the matching call of [`DatabaseRegistry::close`].
    pub fn open(&self, name: &Bytes) -> Result<Arc<ReplicatedDatabase>, vfs::Error> {
        let mut databases = self.databases.lock();
        let entry = DatabaseRegistry::entry(&self.vfs, &mut databases, name)?;
        entry.sessions += 1;
        Ok(entry.database.clone())
    }

    /// Closes a database for a session. When the last session closes a database that was deleted, or to which
    /// nothing was ever committed, the database is removed from the registry.
    pub fn close(&self, database: &ReplicatedDatabase) {
        let mut databases = self.databases.lock();
        let Some(entry) = databases.get_mut(&database.name) else { return };
        entry.sessions -= 1;
        self.remove_locked(&mut databases, &database.name);
    }

    /// Removes a deleted or empty database that no session has open. Normally [`DatabaseRegistry::close`]
    /// does that. But a follower has no session that would, and on the leader the session may have ended
    /// before its transaction was decided.
    pub fn remove_if_unused(&self, name: &[u8]) {
        self.remove_locked(&mut self.databases.lock(), name);
    }

    fn remove_locked(&self, databases: &mut HashMap<Bytes, RegistryEntry>, name: &[u8]) {
        let Some(RegistryEntry { database, sessions: 0 }) = databases.get(name) else { return };
        if !database.vfs.exists() && database.vfs.drained() {
            self.vfs.remove_database(name);
            databases.remove(name);
        }
    }

    /// Calls `apply` with the database `name`, which is created if necessary, and cannot be removed during
    /// the call. Called by the Raft thread.
    pub fn with_database<T>(
        &self,
        name: &Bytes,
        apply: impl FnOnce(&ReplicatedDatabase) -> T,
    ) -> Result<T, vfs::Error> {
        let mut databases = self.databases.lock();
        DatabaseRegistry::entry(&self.vfs, &mut databases, name).map(|entry| apply(&entry.database))
    }

    /// Replaces all databases with the `images` of a snapshot, in one step. If this fails, nothing has
    /// changed, and the error contains the name of the database that caused it.
    ///
    /// Open databases stay open. A database without an image is removed. If a session has such a database
    /// open, only its content is deleted, and the last session removes it, because there must never be two
    /// objects with the same name.
    ///
    /// Open SQLite connections notice the new content. SQLite discards its page cache because the database
    /// has a new revision number after every restore, and its schema cache because of
    /// [`SchemaEpoch`](crate::sqlite::SchemaEpoch). An open transaction holds locks, which make this call
    /// fail, so a restore has to wait for that transaction. On a database that serves follower reads, open
    /// read transactions are cancelled instead.
    pub fn restore(&self, images: &[(Bytes, vfs::DatabaseImage)]) -> Result<(), (Bytes, vfs::Error)> {
        let mut databases = self.databases.lock();
        let mut created = Vec::new();
        let restored = self.restore_locked(&mut databases, images, &mut created);
        if restored.is_err() {
            // Remove the empty databases that were created for the images. The next snapshot would otherwise
            // contain them.
            for name in &created {
                self.vfs.remove_database(name);
                databases.remove(name);
            }
        }
        restored
    }

    fn restore_locked(
        &self,
        databases: &mut HashMap<Bytes, RegistryEntry>,
        images: &[(Bytes, vfs::DatabaseImage)],
        created: &mut Vec<Bytes>,
    ) -> Result<(), (Bytes, vfs::Error)> {
        for (name, _) in images.iter().filter(|(name, _)| !databases.contains_key(name)).collect::<Vec<_>>() {
            DatabaseRegistry::entry(&self.vfs, databases, name).map_err(|error| (name.clone(), error))?;
            created.push(name.clone());
        }
        let images: HashMap<_, _> = images.iter().map(|(name, image)| (name, image)).collect();
        let replacement = |name| match images.get(name) {
            Some(image) => ReplacementContent::Image((*image).clone()),
            None => ReplacementContent::Deleted,
        };
        let all: Vec<Arc<ReplicatedDatabase>> =
            databases.values().map(|entry| entry.database.clone()).collect();
        let changes: Vec<_> = all.iter().map(|d| (&*d.vfs, replacement(&d.name))).collect();
        vfs::replace_all(&changes).map_err(|(position, error)| (all[position].name.clone(), error))?;
        for database in all {
            database.note_replaced();
            let is_used = databases.get(&database.name).is_some_and(|entry| entry.sessions > 0);
            if !is_used && !images.contains_key(&database.name) {
                self.vfs.remove_database(&database.name);
                databases.remove(&database.name);
            }
        }
        Ok(())
    }

    /// Returns all databases in the order of their creation.
    pub fn all(&self) -> Vec<Arc<ReplicatedDatabase>> {
        let databases = self.databases.lock();
        let in_order = self.vfs.databases().into_iter();
        in_order.filter_map(|d| databases.get(d.name()).map(|e| e.database.clone())).collect()
    }

    fn entry<'a>(
        vfs: &Vfs,
        databases: &'a mut HashMap<Bytes, RegistryEntry>,
        name: &Bytes,
    ) -> Result<&'a mut RegistryEntry, vfs::Error> {
        if !databases.contains_key(name) {
            // The name is copied, because a slice would keep a whole request, log entry or snapshot in
            // memory.
            let name = Bytes::copy_from_slice(name);
            let database = Arc::new(ReplicatedDatabase::new(name.clone(), vfs.create_database(&name)?));
            databases.insert(name, RegistryEntry { database, sessions: 0 });
        }
        Ok(databases.get_mut(name).expect("it was inserted above if it was absent"))
    }
}
