//! Bundles the node-wide state that every client connection needs in order to use a database.
//!
//! Each client is served by its own task, a *session*, while all Raft state belongs to a single Raft thread.
//! Sessions share one [`Resources`] value. It gives them the databases, the node's settings and statistics,
//! and a queue to the Raft thread. Through that queue a session proposes its transactions, and asks before a
//! read whether this node is still the leader.
//!
//! In the other direction, the Raft thread keeps the leadership state and [`DiskSpace`] up to date here. A
//! session can thus refuse a write on a follower, or on a nearly full disk, without sending a message.

use super::connection::statement_cache::CacheRoom;
use super::fairness::turns::Turns;
use super::fairness::watchdog::Watchdog;
use super::outcomes::TrackedConnections;
use super::quiet_moment::SqlTransactions;
use super::replication::proposal_group::ProposalGroup;
use super::{
    DatabaseRegistry, Latency, Leadership, LeaseStats, LocalCopy, PageCommits, ReadPermit, RequestRefusal,
    SessionRequest, StagingQueue, Timeouts,
};
use crate::config::READS_WAITING_MAX;
use crate::defaults::Defaults;
use crate::sqlite::{self, SqliteConnection, VirtualTable};
use crate::vfs::Vfs;
use crate::wire::failure;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// The node-wide state that all database connections share.
pub struct Resources {
    /// All databases of the node.
    pub registry: Arc<DatabaseRegistry>,
    /// Whether the node is the leader, and whether its leader lease is valid.
    pub leadership: Arc<Leadership>,
    /// How fresh this node's copy of the databases is, for follower reads.
    pub copy: Arc<LocalCopy>,
    /// Whether there is enough disk space for new write transactions.
    pub disk_space: Arc<DiskSpace>,
    /// The timeouts that apply to sessions.
    pub timeouts: Arc<Timeouts>,
    /// The defaults of the host application. Some of them decide which SQL requests are refused.
    pub defaults: Defaults,
    /// The permits by which long statements share the processors.
    pub turns: Turns,
    /// Interrupts statements that should end but are stuck inside SQLite.
    pub watchdog: Arc<Watchdog>,
    /// The timing statistics of requests.
    pub latency: Arc<Latency>,
    /// Statistics about the read leases of all databases.
    pub leases: Arc<LeaseStats>,
    /// Statistics about the commits of page clients.
    pub page_commits: Arc<PageCommits>,
    /// The queue that carries transactions and read confirmations to the Raft thread.
    requests: mpsc::UnboundedSender<SessionRequest>,
    /// Decides which transactions in that queue are proposed together.
    pub group: Arc<ProposalGroup>,
    /// The large transactions that are waiting to be replicated in pieces.
    pub staging: Arc<StagingQueue>,
    /// The connections whose clients may ask for the outcome of a request.
    pub(super) tracked: Arc<TrackedConnections>,
    /// The open transactions of SQL clients.
    pub(super) sql_transactions: Arc<SqlTransactions>,
    /// The memory that the statement caches of all connections share.
    pub(super) cache_room: Arc<CacheRoom>,
    /// The status tables: virtual tables that describe the node, and are added to every SQL connection.
    tables: OnceLock<Vec<Arc<VirtualTable>>>,
    reads: Arc<Semaphore>,
}

impl Resources {
    /// Creates the shared state of a node that has no databases yet. `requests` is the queue to the Raft
    /// thread.
    pub fn new(
        vfs: Arc<Vfs>,
        leadership: Arc<Leadership>,
        timeouts: Arc<Timeouts>,
        requests: mpsc::UnboundedSender<SessionRequest>,
    ) -> Resources {
        Resources {
            copy: Arc::new(LocalCopy::new(vfs.clone(), leadership.clone())),
            cache_room: Arc::new(CacheRoom::new(vfs.memory_budget().clone())),
            registry: Arc::new(DatabaseRegistry::new(vfs)),
            leadership,
            disk_space: Arc::default(),
            timeouts,
            defaults: Defaults::C_DQLITE,
            turns: Turns::default(),
            watchdog: Arc::default(),
            latency: Arc::default(),
            leases: Arc::default(),
            page_commits: Arc::default(),
            requests,
            group: Arc::default(),
            staging: Arc::default(),
            tracked: Arc::default(),
            sql_transactions: Arc::default(),
            tables: OnceLock::new(),
            reads: Arc::new(Semaphore::new(READS_WAITING_MAX)),
        }
    }

    /// Replaces the default proposal group, usually with a group to which the client threads report when they
    /// are idle.
    pub fn with_group(self, group: Arc<ProposalGroup>) -> Resources {
        Resources { group, ..self }
    }

    /// Replaces the defaults of the C API with those of the host application.
    pub fn with_defaults(self, defaults: Defaults) -> Resources {
        Resources { defaults, ..self }
    }

    /// Sets the status tables, which SQL connections get when they are opened. Only the first call has an
    /// effect.
    pub fn set_tables(&self, tables: Vec<Arc<VirtualTable>>) {
        self.tables.get_or_init(|| tables);
    }

    /// Returns the status tables, or nothing before [`Resources::set_tables`].
    pub fn tables(&self) -> &[Arc<VirtualTable>] {
        self.tables.get().map_or(&[], Vec::as_slice)
    }

    /// Adds the status tables to a SQLite connection.
    pub(super) fn add_tables(&self, connection: &SqliteConnection) -> Result<(), sqlite::Error> {
        for table in self.tables() {
            connection.add_table(table)?;
        }
        Ok(())
    }

    /// Sends a request to the Raft thread. If the node has stopped, the request is dropped, which its sender
    /// notices because the channel for the result closes.
    pub(super) fn send(&self, request: SessionRequest) {
        let may_wait = request.waits_since().is_some();
        let _ = self.requests.send(request);
        self.group.note_sent(may_wait);
    }

    /// Waits for a permit to put a read request into the queue to the Raft thread.
    pub async fn read_permit(&self) -> ReadPermit {
        let place = self.reads.clone().acquire_owned().await;
        place.expect("nobody closes the semaphore")
    }

    /// Like [`Resources::read_permit`], but returns `None` instead of waiting.
    pub(super) fn try_read_permit(&self) -> Option<ReadPermit> {
        self.reads.clone().try_acquire_owned().ok()
    }

    /// Sends the Raft thread a read request whose result is ignored. That makes the leader renew its lease if
    /// half of the lease is over. Does not wait.
    pub(super) fn renew_lease(&self) {
        if let Some(place) = self.try_read_permit() {
            self.send(SessionRequest::Read { done: oneshot::channel().0, place });
        }
    }

    /// Confirms that this node is the leader and has applied everything that was committed before the call.
    pub async fn confirm_read(&self) -> Result<(), RequestRefusal> {
        let place = self.read_permit().await;
        let (done, confirmed) = oneshot::channel();
        self.send(SessionRequest::Read { done, place });
        // Whatever the reason, report `NotLeader`. A read puts nothing into any log, so the client may retry.
        confirmed.await.unwrap_or(Err(RequestRefusal::NotLeader)).map_err(|_| RequestRefusal::NotLeader)
    }
}

/// Says whether this node and its followers have enough disk space for new write transactions.
#[derive(Debug, Default)]
pub struct DiskSpace {
    is_low: watch::Sender<bool>,
    followers_are_full: AtomicBool,
}

impl DiskSpace {
    /// Whether this node's disk has only its reserved space left, so that no write transaction may start.
    pub fn is_low(&self) -> bool {
        *self.is_low.borrow()
    }

    /// Sets the result of [`DiskSpace::is_low`], and notifies the subscribers if it changes.
    pub fn set_low(&self, is_low: bool) {
        self.is_low.send_if_modified(|current| std::mem::replace(current, is_low) != is_low);
    }

    /// Sets whether the voters that have more than their reserved space left are too few for a quorum.
    pub fn set_followers_full(&self, are_full: bool) {
        if self.followers_are_full.load(Ordering::Relaxed) != are_full {
            self.followers_are_full.store(are_full, Ordering::Relaxed);
        }
    }

    /// Fails if no write transaction may start, because this node or too many of its followers lack disk
    /// space.
    pub fn check(&self) -> Result<(), RequestRefusal> {
        if self.is_low() {
            return Err(RequestRefusal::DiskFull);
        }
        match self.followers_are_full.load(Ordering::Relaxed) {
            true => Err(RequestRefusal::GivenUp(failure::FOLLOWERS_FULL)),
            false => Ok(()),
        }
    }

    /// Returns a receiver that is notified when [`DiskSpace::is_low`] changes.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_low.subscribe()
    }
}
