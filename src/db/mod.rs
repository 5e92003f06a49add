//! Executes the requests of clients on a node's SQLite databases, and applies the Raft log to those
//! databases.
//!
//! This layer connects SQLite to Raft. It has two kinds of caller. A *session* is the task that serves one
//! client connection. The *Raft thread* runs consensus, and never executes SQL. Clients either send SQL, or
//! are *[page clients]*, which run their own SQLite and exchange database pages with the cluster.
//!
//! # The path of a write
//!
//! Raft replicates the pages that a transaction has changed, not its SQL. So the leader must execute a
//! transaction before it knows whether Raft will commit it, and readers must not see the result until then.
//! Each database therefore has two views. The *[committed view]* is what readers see. The *[speculative
//! view]* also contains the transactions that SQLite has executed and Raft has not committed yet.
//!
//! 1. A session takes the database's *[write lane]*, a FIFO lock for writers, and executes the transaction in
//!    the speculative view.
//! 2. The session sends the changed pages to the Raft thread as a [`Proposal`], and releases the lane. The
//!    next writer can execute on top of this transaction at once.
//! 3. When a quorum has stored the log entry, the Raft thread *publishes* the transaction: it adds the
//!    transaction to the committed view. Only then does the session reply to its client.
//!
//! If the node loses the leadership, it drops all speculative transactions in one step, and their sessions
//! fail with the error [`RequestRefusal`].
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `connection` | executes the requests of a SQL client |
//! | `pages` | executes the requests of a page client |
//! | `lane`, `write_admission` | the write lane, and the checks that a writer passes when it takes the lane |
//! | `blockers` | lets an operator find and end a transaction that blocks other writers |
//! | `quiet_moment` | holds new transactions back, so that the leadership can move without failing a write |
//! | `fairness` | keeps long statements from delaying short ones |
//! | `read_leases` | lets page clients read their caches without contacting the leader |
//! | `local_copy` | decides when a follower's databases are fresh enough to be read |
//! | `outcomes` | tells a client that has lost a reply whether its request was committed |
//! | `fencing` | uses fencing tokens to refuse writes from the former holder of a distributed lock |
//! | `size_limits` | limits how large a database may grow |
//! | `registry`, `resources` | the databases by name, and the node-wide state that all sessions share |
//! | `replication` | the format of log entries and snapshots, and the state machine that applies them |
//!
//! [committed view]: ../../docs/internals/glossary.md#committed-view
//! [page clients]: ../../docs/internals/glossary.md#page-client
//! [speculative view]: ../../docs/internals/glossary.md#speculative-view
//! [write lane]: ../../docs/internals/glossary.md#write-lane

mod blockers;
mod connection;
mod fairness;
mod fencing;
mod lane;
mod local_copy;
mod outcomes;
mod pages;
mod quiet_moment;
mod read_leases;
mod registry;
mod replication;
mod resources;
mod size_limits;
mod write_admission;

pub use blockers::{BlockerReport, WriteTransaction};
pub use connection::DatabaseConnection;
pub use connection::batch::BatchReply;
pub use connection::progress::RequestText;
pub use connection::progress::{Latency, ReportSlow, RequestProgress, RequestStage, RunningRequest};
pub use connection::query::{Fill, Query};
pub use connection::timeouts::Timeouts;
pub use connection::totals::{ClientName, Totals};
pub use connection::wait_pragma::WaitPragma;
pub use fairness::budget::{ClientState, WatchedClient};
pub use fairness::spare_worker::Reserve;
pub use local_copy::{FOLLOWER_READ_TIMEOUT, LocalCopy, ReadIndexRequest};
pub use pages::{LockReservation, PageCommits, PageConnection, PageLease, is_schema_loadable};
pub use quiet_moment::OpenWriters;
pub use read_leases::LeaseStats;
pub use registry::{DatabaseRegistry, ReplicatedDatabase};
pub use replication::command::{
    LogCommand, StagedCommit, check as check_command, decode as decode_command, mark as command_mark,
};
pub use replication::difference;
pub use replication::fsm::{Fsm, FsmError};
pub use replication::leadership::{Leadership, clock_ms};
pub use replication::proposal_group::{GroupedRequests, ProposalGroup};
pub use replication::snapshot::{Snapshot, SnapshotError};
pub use replication::staging::{AskForRoom, StagingQueue};
pub use resources::{DiskSpace, Resources};

use crate::sqlite;
use crate::vfs::{self, DatabaseDefect, Limit, TransactionId, VfsPage};
use crate::wire::failure;
use crate::wire::result_code::{CANTOPEN, INTERRUPT, IOERR_SHMLOCK};
use bytes::Bytes;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A log entry that a session asks the Raft thread to append, usually for a transaction that the session has
/// executed in the speculative view.
pub struct Proposal {
    /// The database that the transaction has changed.
    pub database: Arc<ReplicatedDatabase>,
    /// Identifies the transaction among the speculative transactions of `database`.
    pub transaction: TransactionId,
    /// The value of [`ReplicatedDatabase::void_count`] while the transaction was executed. If the count has
    /// changed since, the state on which the transaction was built has been dropped, and the transaction must
    /// not be appended.
    pub void_count: u64,
    /// The payload of the log entry: an encoded [`LogCommand`].
    pub command: Bytes,
    /// The action that the leader takes when the entry is committed.
    pub effect: Effect,
    /// When the execution of the transaction ended. Latency statistics and the wait for a proposal group
    /// count from here.
    pub executed_at: Instant,
    /// Whether the Raft thread may hold this proposal back briefly, in order to append it together with later
    /// proposals. See [`GroupedRequests`].
    pub may_wait: bool,
    /// Receives `Ok` when the transaction has been published, or the reason why it was not published.
    pub done: oneshot::Sender<Result<(), RequestRefusal>>,
    /// While this reference exists, an OUTCOME request ("was my request committed?") for the proposing
    /// connection waits. So the leader cannot reply "not committed" while the proposal is undecided.
    pub _registration: Option<Arc<outcomes::TrackedRegistration>>,
    /// While this reference exists, [`DatabaseRegistry::evict`] waits if the proposal has the fencing token
    /// of a former lock holder. So the next holder of the lock cannot start while the proposal is undecided.
    pub _admission: Option<Arc<fencing::TokenAdmission>>,
}

/// The action that the leader takes when the log entry of a [`Proposal`] is committed.
pub enum Effect {
    /// Publishes the transaction.
    Commit,
    /// Sets aside one piece of a large transaction that is replicated as several log entries (staging).
    Piece {
        /// The number of pages in the earlier pieces of the transaction.
        offset: usize,
        /// The pages of this piece. They are passed along so that the leader need not copy them out of the
        /// command.
        pages: Vec<(u32, VfsPage)>,
    },
    /// Drops the pieces that were set aside for the database. Such an entry belongs to no transaction.
    Discard,
}

impl Proposal {
    /// Returns a proposal whose command is still empty, and the receiver of the proposal's result.
    fn new(
        database: &Arc<ReplicatedDatabase>,
        transaction: TransactionId,
        void_count: u64,
    ) -> (Proposal, oneshot::Receiver<Result<(), RequestRefusal>>) {
        let (done, outcome) = oneshot::channel();
        let proposal = Proposal {
            database: database.clone(),
            transaction,
            void_count,
            command: Bytes::new(),
            effect: Effect::Commit,
            executed_at: Instant::now(),
            may_wait: false,
            done,
            _registration: None,
            _admission: None,
        };
        (proposal, outcome)
    }

    /// Whether this proposal must not be appended, because the speculative transactions of its database were
    /// dropped after it was executed.
    pub fn is_void(&self) -> bool {
        self.database.void_count() != self.void_count
            && !matches!(self.effect, Effect::Discard)
            && !self.database.vfs.has(DatabaseDefect::VoidIsProposed)
    }
}

/// A request from a session to the Raft thread.
///
/// The queue of these requests is unbounded. With a bounded queue, a session could be cancelled while it
/// waits for room. Its transaction would then be executed but never proposed, and would block all later
/// transactions of the database. Other limits apply instead: each database limits its uncommitted
/// transactions ([`ReplicatedDatabase::has_backlog`]), and each read needs a [`ReadPermit`].
pub enum SessionRequest {
    /// Asks Raft to append and commit an entry.
    Propose(Proposal),
    /// Asks for the confirmation that a linearizable read needs: this node was the leader at some time after
    /// the request was sent, and has applied all entries that were committed before that time.
    Read {
        /// Receives the confirmation or the refusal.
        done: oneshot::Sender<Result<(), RequestRefusal>>,
        /// The permit to be in the queue. It is released when the Raft thread takes the request.
        place: ReadPermit,
    },
    /// Asks for the same confirmation as `Read`, and also for the guarantee on which a page client's read
    /// lease rests.
    ReadLease {
        /// Receives the time during which no other server, and no later process of this server, commits
        /// anything. The time may be 0.
        done: oneshot::Sender<Result<Duration, RequestRefusal>>,
        /// The permit to be in the queue. It is released when the Raft thread takes the request.
        place: ReadPermit,
    },
}

impl SessionRequest {
    /// Returns the time since which this request has been waiting for its proposal group, or `None` if the
    /// request must be handled at once.
    fn waits_since(&self) -> Option<Instant> {
        match self {
            SessionRequest::Propose(proposal) => proposal.may_wait.then_some(proposal.executed_at),
            SessionRequest::Read { .. } | SessionRequest::ReadLease { .. } => None,
        }
    }
}

/// A permit for one read request in the queue to the Raft thread. There are
/// [`READS_WAITING_MAX`](crate::config::READS_WAITING_MAX) permits.
pub type ReadPermit = tokio::sync::OwnedSemaphorePermit;

/// The reason why a request to the Raft thread did not succeed.
///
/// Clients may retry a request after `NotLeader`. That variant must therefore be used only if no part of the
/// request can have reached a log. Otherwise the retry could execute a write twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestRefusal {
    /// This node is not the leader, and no part of the request is in any log.
    NotLeader,
    /// The leadership ended while a transaction of the request was waiting for its commit. The outcome is
    /// unknown: the next leader may commit the transaction or drop it.
    LeadershipLost,
    /// The disk of this node is full. The transaction is in no log.
    DiskFull,
    /// The transaction was abandoned for the given reason, and will never be committed. For example, the
    /// followers have no disk space for it, or it is too large for a follower's release.
    GivenUp(failure::Failure),
}

/// An error in the form in which it is sent to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestFailure {
    /// An extended result code of SQLite, or one of the codes that [`failure`] defines.
    pub code: u64,
    /// The message for the client.
    pub text: Cow<'static, str>,
}

/// The SQLite result code by which our VFS reports that the leadership ended, and the speculative state of
/// the database was dropped, just as a statement began.
const STATE_DROPPED: i32 = IOERR_SHMLOCK as i32;

impl RequestFailure {
    /// Returns SQLite's error for an interrupted statement.
    pub fn interrupted() -> RequestFailure {
        sqlite::Error::from_code(INTERRUPT as i32).into()
    }
}

impl From<failure::Failure> for RequestFailure {
    fn from(fixed: failure::Failure) -> RequestFailure {
        RequestFailure { code: fixed.code, text: Cow::Borrowed(fixed.text) }
    }
}

impl From<sqlite::Error> for RequestFailure {
    fn from(error: sqlite::Error) -> RequestFailure {
        if error.code == STATE_DROPPED {
            return failure::NOT_LEADER.into();
        }
        let code = u64::from(error.code.unsigned_abs());
        RequestFailure { code, text: Cow::Owned(failure::with_required_words(code, error.message)) }
    }
}

impl From<vfs::Error> for RequestFailure {
    fn from(error: vfs::Error) -> RequestFailure {
        match error {
            vfs::Error::Sqlite(error) if error.code == STATE_DROPPED => error.into(),
            error => RequestFailure { code: CANTOPEN, text: Cow::Owned(error.to_string()) },
        }
    }
}

impl From<Limit> for RequestFailure {
    fn from(limit: Limit) -> RequestFailure {
        match limit {
            Limit::OldServer => failure::TOO_LARGE_FOR_OLD_SERVER.into(),
            Limit::Budget => failure::TOO_LARGE_FOR_BUDGET.into(),
            Limit::Memory => failure::TOO_LARGE_FOR_MEMORY.into(),
            Limit::Growth => failure::MEMORY_FULL.into(),
            Limit::Size => failure::OVER_SIZE_LIMIT.into(),
            Limit::SnapshotSpace => failure::TOO_LARGE_FOR_DISK.into(),
            Limit::Disk => failure::DISK_FULL.into(),
        }
    }
}

impl From<RequestRefusal> for RequestFailure {
    fn from(refused: RequestRefusal) -> RequestFailure {
        match refused {
            RequestRefusal::NotLeader => failure::NOT_LEADER.into(),
            RequestRefusal::LeadershipLost => failure::LEADERSHIP_LOST.into(),
            RequestRefusal::DiskFull => failure::DISK_FULL.into(),
            RequestRefusal::GivenUp(reason) => reason.into(),
        }
    }
}
