//! Serves *[page clients]*: clients that run their own SQLite and exchange database pages, not SQL, with the
//! cluster.
//!
//! This lets an unmodified SQLite application use a replicated database, through our SQLite extension or the
//! [mount]. The client caches pages, executes transactions locally, and sends the changed pages to the
//! leader. The leader must ensure that these pages were computed from the current content of the database,
//! and that a commit which the client retries is applied only once.
//!
//! A *[version]* names one state of a database. It consists of a Raft log index and the database's *[digest]*
//! (a checksum of its content) at that index. [`PageConnection`] executes these requests:
//!
//! | request | purpose |
//! |---|---|
//! | VERSION | returns the current version, and the pages that changed since the client's version |
//! | WATCH | does the same, and promises that the database will not change for a short time |
//! | READ | returns pages of a given version |
//! | LOCK, UNLOCK | take and release the database's write lock |
//! | COMMIT | stores changed pages, and names the version on which they are based |
//! | PART | carries a part of a COMMIT that is too large for one request |
//!
//! # Why commits are safe
//!
//! A commit is a compare-and-swap. The leader proposes it to Raft only if three conditions hold: the
//! connection holds the write lock, no earlier transaction of the database is still uncommitted, and the
//! database has not changed since the commit's base version. The *base version* is the version that the
//! client's transaction has read.
//!
//! To check the last condition, the leader compares the database's current digest with the digest of the base
//! version. That alone is not enough, because the content may have changed and changed back. So the leader
//! also checks that no log entry after the index of the base version has changed the database.
//!
//! Applying a commit changes the database, so any duplicate of that commit fails the last condition. A client
//! may therefore send a commit any number of times, to any leader.
//!
//! The leader must still tell such a duplicate from a conflict with another client. For this purpose each
//! commit has a random id, which is stored in the commit's log entry. When the last condition fails, the
//! leader first confirms that it is still the leader, because a deposed leader could lack recent entries. It
//! then looks for the commit's id among the applied entries.
//!
//! For example, a client reads the version at index 40 and sends a commit with id 77. Leader S1 commits it as
//! entry 43, and crashes before it replies. The client sends the same commit to the new leader S2. The
//! database has changed at 43, so S2 proposes nothing. S2 finds id 77 in entry 43 and reports success. If
//! entry 43 had come from another client, S2 would report a conflict.
//!
//! # The write lock
//!
//! Each database has one write lock on the leader. Page clients share this FIFO lock (`db::lane`) with the
//! clients that send SQL. A page client takes the lock with LOCK at the start of a write transaction, and
//! releases it with COMMIT or UNLOCK. The lock is also lost when the connection breaks or the leader changes.
//!
//! Losing the lock never harms data, because a COMMIT takes the lock by itself if necessary, and is checked
//! as described above. Locking at the start of a transaction only avoids conflicts, which a SQLite
//! application does not expect after `BEGIN IMMEDIATE`.
//!
//! For example, page clients P1 and P2 use a database whose last change is at index 41.
//!
//! 1. P2 sends LOCK, and gets the lock.
//! 2. P1 sends a LOCK that must not wait. The leader refuses it, and P1's SQLite reports `SQLITE_BUSY`.
//! 3. The leader crashes, and the lock is gone.
//! 4. P2 sends its COMMIT, based on index 41, to the new leader, which takes the free lock for it. The
//!    database is unchanged, so the commit succeeds. If P1 had committed first, P2 would get a conflict and
//!    would have to repeat its transaction.
//!
//! The documentation of [`PageWriteLock`] lists all states and rules of the lock.
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `upload` | collects the pages of a commit |
//! | `checks`, `schema` | validate those pages |
//! | `lease` | lets a client trust its cache for a short time, and keep the write lock between transactions |
//! | `pollers` | prevents starvation of clients that poll for the write lock instead of queuing for it |
//! | `failover` | warns clients after a leader change that an open transaction may have lost the write lock |
//! | `reservation` | lets a client in exclusive locking mode regain the write lock after a leader change |
//! | `forced_end` | takes the lock from a client that hangs |
//! | `schema_prefetch` | sends the schema's pages to a client whose cache is empty |
//!
//! [digest]: ../../../docs/internals/glossary.md#digest
//! [mount]: ../../../docs/internals/glossary.md#mount
//! [page clients]: ../../../docs/internals/glossary.md#page-client
//! [version]: ../../../docs/internals/glossary.md#version

mod checks;
mod failover;
mod forced_end;
mod lease;
mod pollers;
mod reservation;
mod schema;
mod schema_prefetch;
mod upload;

use super::blockers::WriteTransaction;
use super::connection::check_name;
use super::connection::progress::{RequestProgress, RequestStage};
use super::connection::totals::WriteLockTime;
use super::fairness::budget::ClientWatch;
use super::fencing::TokenAdmission;
use super::lane::{Busy, LaneGuard, LaneRequest, STALL_MS};
use super::read_leases::ReadLease;
use super::replication::command::Additions;
use super::replication::commit_ids::IdLookup;
use super::replication::page_locks::CountedLock;
use super::write_admission::enter_lane;
use super::{Proposal, ReplicatedDatabase, RequestFailure, RequestRefusal, Resources};
use crate::config::{ANSWER_MEMORY_MAX, PAGE_SIZE};
use crate::vfs::{CurrentVersion, DatabaseDefect, HistoryClient};
use crate::wire::commit_parts::CommitPart;
use crate::wire::failure;
use crate::wire::pages::{
    Changed, CommittedResponse, READ_PAGES_MAX, Version, VersionResponse, Wants, pages_head,
};
use crate::wire::result_code::BUSY;
use crate::wire::token::FencingToken;
use bytes::{Bytes, BytesMut};
pub(super) use failover::FailoverGrace;
pub use lease::PageLease;
use pollers::LockPoller;
pub(super) use pollers::Pollers;
pub use reservation::LockReservation;
pub(super) use reservation::LockReservations;
pub use schema::is_schema_loadable;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use upload::CommitUpload;

/// The longest time that a LOCK request waits for the write lane, whatever the client asks for.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(60);
/// The largest commit that counts as small, in pages. A larger commit is charged to the memory budget, as a
/// SQL transaction is, and first moves the other sessions of its thread to another thread.
const SMALL_COMMIT_PAGES_MAX: usize = 256;
/// The largest number of page images in a reply that reports a version. A reply of this size needs no memory
/// from the budget.
const IMAGES_MAX: usize = ANSWER_MEMORY_MAX / PAGE_SIZE - 1;

/// Counts the COMMIT requests that a node has received since its start, by their result.
#[derive(Debug, Default)]
pub struct PageCommits {
    /// Requests that were proposed and committed.
    pub committed: AtomicU64,
    /// Retries of a request that had already been committed.
    pub retried: AtomicU64,
    /// Requests that were refused because the database had changed since their base version.
    pub conflicts: AtomicU64,
    /// Requests that were refused because their pages failed a check.
    pub malformed: AtomicU64,
}

/// The write lock of a page client: the database's write lane, and the state of the transaction that holds
/// it. Dropping this releases the lock.
///
/// # States
///
/// * *free*;
/// * *held* by a transaction;
/// * *idle*: a client keeps the lock between its transactions;
/// * *reserved*: the lock is kept free for a particular client that is about to ask for it.
///
/// # Rules
///
/// 1. **Queue.** LOCK takes a free lock. If the lock is held, LOCK waits in the queue, or is refused if the
///    client does not want to wait. COMMIT and UNLOCK release the lock. A held or idle lock also ends with
///    its connection and with the leadership.
/// 2. **Idle lock** (`lease`). COMMIT or WATCH can ask for an idle lock, and gets it if nobody is waiting.
///    The idle lock is part of a *read lease*, the leader's promise that the database will not change for a
///    short time. The leader asks the client to return both when another writer arrives, when half of the
///    lease is over, or before a planned change of the leader. Other writers wait meanwhile. The client's
///    next LOCK turns the idle lock into a held lock; any other request frees it. If the client is silent,
///    the lock is freed at the end of the lease. A client can ask for a *firm* idle lock, which is freed 10 s
///    later (or after the transaction timeout, if that is shorter), and for which the client need not wait
///    for the reply to LOCK.
/// 3. **Polling clients** (`pollers`). A client that retries LOCK without waiting, and was refused four times
///    in a row, gets a position in the queue. When its turn comes, the lock is reserved for its next LOCK,
///    for at most 250 ms.
/// 4. **Planned change of the leader** (`db::replication::page_locks`). The leader waits up to 3 s for idle
///    and held locks to end. It holds new LOCK requests back, and then sends their clients to the next
///    leader.
/// 5. **Lost lock** (`failover`, and the client's `writer.rs`). A transaction that has lost the lock can
///    still commit if nobody else writes first. So a client that gets the lock releases it again if such a
///    transaction is still open. For a transaction of the same process, the client yields for up to 3 s. With
///    the SQLite extension, it also yields for up to 60 s to a transaction on the same machine that lost the
///    lock with the previous leader. On the mount, the transaction instead *renews* its lock with another
///    LOCK, which succeeds unless rule 7 has ended the transaction.
/// 6. **Exclusive locking mode** (`reservation`, and the client's `PageSession::keep_lock`). The lock stays
///    held at the end of a transaction, unless the COMMIT fails or the leader is about to change. A client on
///    the mount also reserves the lock on all servers. If it loses the lock, other writers are kept out for
///    up to 3 s, so that it can renew the lock.
/// 7. **Blocking transactions** (`forced_end`). The leader frees a held lock if the client is silent for the
///    configured transaction timeout, or if an operator asks for it. In the operator's case, the leader also
///    makes the transaction's base version obsolete.
/// 8. **Fencing** (`db::fencing`). An idle or held lock is freed when its application has lost the lock of
///    `dqlite run --lock`, which ensures that only one instance of an application runs.
///
/// For example, client P1 sends LOCK and holds the lock (rule 1). Nobody is waiting when P1 commits, so the
/// reply grants P1 the idle lock that it has asked for (rule 2). Client P2 then sends a LOCK that may wait
/// for 5 s. The leader asks P1 to return the idle lock. P1 returns it, and P2 holds the lock.
struct PageWriteLock {
    database: Arc<ReplicatedDatabase>,
    /// The value of [`ReplicatedDatabase::void_count`] when the client got the lane.
    void_count: u64,
    /// The version that was current when LOCK granted the lock. COMMIT and UNLOCK reset it to `None`, so a
    /// value at the time of the drop means that an open transaction has lost the lock.
    granted: Option<Version>,
    /// The parts of a large commit that have arrived so far.
    upload: CommitUpload,
    lane: LaneGuard,
    transaction: Arc<WriteTransaction>,
    /// Measures for the statistics how long the lock has been held since LOCK.
    time: Option<WriteLockTime>,
    _counted: CountedLock,
}

impl Drop for PageWriteLock {
    fn drop(&mut self) {
        if self.granted.is_some() {
            self.database.failover_grace.end();
        }
        self.transaction.finish();
        self.database.end_writing(self.void_count);
    }
}

/// The connection of one page client to one database. It is valid only until this node next loses the
/// leadership.
pub struct PageConnection {
    database: Arc<ReplicatedDatabase>,
    resources: Arc<Resources>,
    progress: Arc<RequestProgress>,
    /// The value of `Leadership::current_period` when the connection was opened.
    period: u64,
    writing: Option<PageWriteLock>,
    /// Set while the client is polling: its last LOCK did not want to wait, and was refused.
    poller: Option<LockPoller>,
    /// The options of the last LOCK. They also apply to the COMMIT that follows.
    wants: Wants,
    /// The read lease that came with an idle lock which LOCK has since turned into a held lock. COMMIT and
    /// UNLOCK return this lease.
    continued: Option<ReadLease>,
    transaction: Arc<WriteTransaction>,
    /// Whether an operator has ended the transaction, and the client has not been told yet.
    was_ended: bool,
    /// Whether the lock was taken from the transaction on purpose, by an operator or by the transaction
    /// timeout. The transaction must then not renew the lock.
    is_evicted: bool,
    /// The registration for the fencing token of the last LOCK, COMMIT or PART, if that request had a token.
    admission: Option<Arc<TokenAdmission>>,
    schema: schema::SchemaCheck,
    _history: HistoryClient,
}

impl Drop for PageConnection {
    fn drop(&mut self) {
        self.progress.end();
        self.unlock();
        self.resources.registry.close(&self.database);
    }
}

impl PageConnection {
    /// Opens a connection to the database `name`, which need not exist. While the connection is open, the
    /// database records its recent versions, so that clients can read them and learn which pages have
    /// changed.
    pub fn open(resources: &Arc<Resources>, name: &Bytes) -> Result<PageConnection, RequestFailure> {
        check_name(name)?;
        let period = resources.leadership.current_period();
        let database = resources.registry.open(name)?;
        let _history = database.vfs.add_page_client();
        Ok(PageConnection {
            transaction: WriteTransaction::new(&database.name, &database.lane),
            was_ended: false,
            is_evicted: false,
            admission: None,
            database,
            resources: resources.clone(),
            progress: Arc::new(RequestProgress::new(
                name,
                resources.latency.clone(),
                resources.timeouts.clone(),
            )),
            period,
            writing: None,
            poller: None,
            wants: Wants::default(),
            continued: None,
            schema: schema::SchemaCheck::default(),
            _history,
        })
    }

    /// Treats the pages of later commits as possibly forged, which makes the check of the schema stricter.
    /// Used for every client that is not an administrator.
    pub fn distrust(&mut self) {
        self.schema.is_strict = true;
    }

    /// Returns the database that this connection has open.
    pub fn database(&self) -> &Arc<ReplicatedDatabase> {
        &self.database
    }

    /// Whether this connection has the database `name` open, and is still valid in the current leadership.
    pub fn is_open(&self, name: &[u8]) -> bool {
        self.database.name == name && self.check_period().is_ok()
    }

    /// Returns the timing record of this connection's requests. The caller must record the start and the end
    /// of each request in it.
    pub fn progress(&self) -> &Arc<RequestProgress> {
        &self.progress
    }

    /// Whether this connection holds the write lane, so that others cannot write.
    pub fn holds_lane(&self) -> bool {
        self.writing.is_some()
    }

    /// Whether this connection holds the write lane while another writer is waiting for it.
    pub fn blocks_writers(&self) -> bool {
        self.holds_lane() && self.database.lane.waiting() > 0
    }

    /// Executes VERSION: confirms the leadership, and returns the current version and the pages that have
    /// changed since `held`, the version in the client's cache.
    pub async fn version(&self, held: Version) -> Result<VersionResponse, RequestFailure> {
        self.confirm().await?;
        Ok(self.current(held))
    }

    /// Like [`PageConnection::version`], but without confirming that this node is still the leader.
    pub fn current(&self, held: Version) -> VersionResponse {
        // Read the index before the state. A later entry may change the database at any moment, and its index
        // must not be paired with an older digest.
        let applied = self.resources.registry.applied();
        let (head, changed) = self.database.vfs.changes_since(held.index, held.digest);
        VersionResponse {
            version: Version { index: applied.max(head.last_change), digest: head.digest },
            size: head.size,
            changed: changed.map_or(Changed::All, Changed::Pages),
            may_write: true,
            exists: head.exists,
            ..VersionResponse::default()
        }
    }

    /// Adds the content of the changed pages to a reply, which saves the client a READ. Adds nothing if there
    /// are more pages than the client wants, or if a page cannot be read. The client's READ then fetches the
    /// pages, or gets the error.
    pub fn add_images(&self, current: &mut VersionResponse, wants: Wants) {
        let Changed::Pages(numbers) = &current.changed else { return };
        if numbers.is_empty() || numbers.len() > IMAGES_MAX.min(wants.images_max as usize) {
            return;
        }
        let vfs = &self.database.vfs;
        let Version { index, digest } = current.version;
        let mut images = Vec::with_capacity(numbers.len() * PAGE_SIZE);
        let mut room = [0; PAGE_SIZE];
        for number in numbers {
            let page = match vfs.has(DatabaseDefect::ImagesAreSpeculative) {
                true => vfs.speculative_page(*number),
                false => vfs.pages_at(index, digest, *number, 1).and_then(|mut pages| pages.pop()),
            };
            let Some(Ok(image)) = page.as_ref().map(|page| page.read(&mut room)) else { return };
            images.extend_from_slice(image);
        }
        current.images = images.into();
    }

    /// Executes READ: appends to `out` a reply with up to `count` pages of `version`, starting at page
    /// `first`.
    ///
    /// The digest determines the content of the pages, so any server that has the version may send them
    /// without confirming the leadership. Only a refusal needs that confirmation, because a new leader may
    /// not have applied the version yet.
    pub async fn read(
        &self,
        version: Version,
        first: u32,
        count: u32,
        out: &mut BytesMut,
    ) -> Result<(), RequestFailure> {
        if first == 0 {
            return Err(failure::INVALID_PARAMETER.into());
        }
        let vfs = &self.database.vfs;
        let find = || vfs.pages_at(version.index, version.digest, first, count.min(READ_PAGES_MAX));
        let pages = match find() {
            Some(pages) => pages,
            None if self.resources.leadership.is_leading() => {
                self.confirm().await?;
                find().ok_or(failure::VERSION_LOST)?
            }
            None if vfs.has(DatabaseDefect::LaggingServerSendsPages) => {
                let head = vfs.head();
                let pages = vfs.pages_at(head.last_change, head.digest, first, count);
                pages.filter(|pages| pages.len() == count as usize).ok_or(RequestRefusal::NotLeader)?
            }
            // A follower that has not reached this version cannot tell whether the leader has it.
            None if vfs.head().last_change <= version.index => return Err(RequestRefusal::NotLeader.into()),
            None => find().ok_or(failure::VERSION_LOST)?,
        };
        let start = out.len();
        out.reserve(16 + pages.len() * PAGE_SIZE);
        pages_head(pages.len(), out);
        self.progress.count_pages(pages.len());
        let mut room = [0; PAGE_SIZE];
        for page in &pages {
            let image = page.read(&mut room).map_err(|error| {
                tracing::error!(%error, "cannot read a database page that a client has requested");
                out.truncate(start);
                failure::PAGE_UNREADABLE
            })?;
            out.extend_from_slice(image);
        }
        Ok(())
    }

    /// Checks the fencing token of a request, and returns whether the request may write. Must be called
    /// before LOCK, COMMIT and PART.
    ///
    /// If the token belongs to a former holder of its lock, this releases the write lane. It then returns
    /// `false` only when no earlier request with that token can commit any more.
    pub async fn admit(
        &mut self,
        token: Option<&FencingToken>,
        client: ClientWatch,
    ) -> Result<bool, RequestFailure> {
        self.admission.take_if(|admission| Some(&admission.token) != token);
        let Some(token) = token else { return Ok(true) };
        if !self.resources.leadership.is_ready() {
            self.confirm().await?;
        }
        if self.admission.is_none() {
            self.admission = self.resources.registry.admit(token, &client);
        }
        if !self.resources.registry.is_fenced(token)? {
            return Ok(true);
        }
        self.return_continued_lease();
        self.unlock();
        self.admission = None;
        self.resources.registry.evict_with(token).await?;
        self.confirm().await?;
        Ok(false)
    }

    /// Replies to a COMMIT, or to the last PART of a commit, that [`PageConnection::admit`] has refused. An
    /// earlier attempt of the same commit may have succeeded before the token was fenced, and the reply then
    /// reports that success.
    pub async fn fenced_outcome(&mut self, last: &CommitPart) -> Result<CommittedResponse, RequestFailure> {
        match self.earlier_outcome(last.commit.base, last.commit.id).await {
            Err(refusal) if refusal == failure::VERSION_OLD.into() => Err(failure::FENCED.into()),
            outcome => outcome,
        }
    }

    /// Executes LOCK: takes the write lock, waiting at most for `wait`, and returns the current version. If
    /// `wait` is zero, fails if another writer is active or if the client's version `held` is out of date.
    pub async fn lock(
        &mut self,
        held: Version,
        wait: Duration,
        wants: Wants,
    ) -> Result<VersionResponse, RequestFailure> {
        if wants.is_renewal && self.is_evicted {
            return Err(failure::VERSION_OLD.into());
        }
        self.wants = wants;
        let locked = self.try_lock(held, wait).await;
        let refusals = [failure::DATABASE_LOCKED, failure::VERSION_OLD];
        if wait.is_zero() && refusals.iter().any(|refusal| locked == Err((*refusal).into())) {
            self.poller.get_or_insert_with(|| LockPoller::new(&self.database)).note_refusal();
        } else {
            self.poller = None;
        }
        match locked {
            Err(refusal) if refusal.code == BUSY && wants.version_if_busy => {
                Ok(VersionResponse { is_lock_refused: true, ..self.version(held).await? })
            }
            locked => locked,
        }
    }

    async fn try_lock(&mut self, held: Version, wait: Duration) -> Result<VersionResponse, RequestFailure> {
        let is_old = |head: CurrentVersion| wait.is_zero() && head.digest != held.digest;
        if !self.resources.leadership.is_ready() {
            // A new leader must first apply the entries of earlier terms. Until then, the client's version
            // may be newer than the leader's state.
            self.confirm().await?;
        }
        let mut writing = match self.take_writing() {
            Some(writing) => writing,
            // Refuse these cases before touching the lane, so that they delay no writer and recall no idle
            // lock.
            None if is_old(self.database.vfs.head()) => return Err(failure::VERSION_OLD.into()),
            None if wait.is_zero() && !self.database.vfs.drained() => {
                return Err(failure::DATABASE_LOCKED.into());
            }
            None => self.take_lane_for_lock(wait.min(LOCK_WAIT_MAX)).await?,
        };
        self.confirm().await?;
        if is_old(self.database.vfs.head()) {
            return Err(failure::VERSION_OLD.into());
        }
        if self.wants.is_renewal {
            self.database.reservation.renew();
        }
        self.was_ended = false;
        self.is_evicted = false;
        self.transaction.begin();
        let mut current = self.current(held);
        let timeout = self.resources.timeouts.transaction();
        current.is_after_failover =
            self.database.failover_grace.note_lock(self.period, current.version.digest, timeout);
        writing.granted = Some(current.version);
        writing.time = self.progress.hold_write_lock(std::time::Instant::now());
        self.writing = Some(writing);
        Ok(current)
    }

    /// Takes the write lane for a LOCK request. If the leadership is about to be transferred, waits for the
    /// result even if `wait` is zero. A refusal would fail the application's transaction, because SQLite
    /// calls no busy handler for a transaction that has already read.
    async fn take_lane_for_lock(&self, wait: Duration) -> Result<PageWriteLock, RequestFailure> {
        let locks = &self.resources.leadership.page_locks;
        let deadline = tokio::time::Instant::now() + wait;
        loop {
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            let writing = self.take_lane(Some(left)).await?;
            if !locks.is_paused() {
                return Ok(writing);
            }
            drop(writing);
            self.progress.enter(RequestStage::Leadership);
            locks.resumed().await;
            self.check_period()?;
        }
    }

    /// Releases the write lock, if this connection holds it.
    pub fn unlock(&mut self) {
        self.writing = None;
    }

    /// Executes a PART that is not the last part of its commit: takes the write lock if necessary, and stores
    /// the pages. Releases the lock if it fails.
    pub async fn add_part(&mut self, part: CommitPart) -> Result<(), RequestFailure> {
        self.return_continued_lease();
        let held = self.take_writing();
        checks::check_form(&part.commit).inspect_err(|_| self.count(|commits| &commits.malformed))?;
        let head = self.database.vfs.head();
        if head.exists && head.last_change > part.commit.base.index {
            return Err(failure::VERSION_OLD.into());
        }
        let held_pages = held.as_ref().map_or(0, |writing| writing.upload.numbers.len());
        self.check_size_limit(part.commit.size, held_pages, head)?;
        let mut writing = match held {
            Some(writing) => writing,
            None => self.take_lane(None).await?,
        };
        self.resources
            .turns
            .reserve
            .call(true, || writing.upload.add(part, self.resources.registry.vfs()))?;
        self.transaction.begin();
        self.writing = Some(writing);
        Ok(())
    }

    /// Executes a COMMIT, or the last PART of a commit, and waits until Raft has committed it. Releases the
    /// write lock, unless the commit succeeds and `keeps_lock` is true.
    async fn commit_pages(
        &mut self,
        last: CommitPart,
        keeps_lock: bool,
    ) -> Result<CommittedResponse, RequestFailure> {
        let held = self.take_writing();
        let base = last.commit.base;
        let id = last.commit.id;
        checks::check_form(&last.commit).inspect_err(|_| self.count(|commits| &commits.malformed))?;
        // If the base version is already obsolete, reply without taking the lane. The outcome of a retried
        // commit must not have to wait for another client's transaction.
        let head = self.database.vfs.head();
        if head.exists && head.last_change > base.index && !self.accepts(head, base, id) {
            drop(held);
            return self.earlier_outcome(base, id).await;
        }
        let mut writing = match held {
            Some(writing) => writing,
            None => self.take_lane(None).await?,
        };
        let head = self.database.vfs.head();
        // A database that does not exist seems to change whenever any other database is deleted (see
        // `CurrentVersion::last_change`). If the client has held the lock since it got `base`, this database
        // has not really changed.
        let is_still_absent = writing.granted.take() == Some(base) && !head.exists;
        if !is_still_absent && !self.accepts(head, base, id) {
            drop(writing);
            return self.earlier_outcome(base, id).await;
        }
        let upload = std::mem::take(&mut writing.upload);
        let is_large = last.total as usize > SMALL_COMMIT_PAGES_MAX;
        let outcome =
            self.resources.turns.reserve.call(is_large, || self.propose(upload, last, head, &writing))?;
        // A transfer of the leadership must also wait until the proposal has reached the log.
        let _counted = self.resources.leadership.page_locks.count();
        let kept = (keeps_lock && !self.resources.leadership.page_locks.is_paused()).then_some(writing);
        self.progress.enter(RequestStage::Commit);
        outcome.await.unwrap_or(Err(RequestRefusal::LeadershipLost))?;
        self.count(|commits| &commits.committed);
        self.writing = kept;
        match self.resources.registry.ids().find(&self.database.name, id, base.index) {
            IdLookup::At(index) => Ok(self.committed_at(index)),
            IdLookup::No | IdLookup::Forgotten => Err(RequestRefusal::LeadershipLost.into()),
        }
    }

    /// Whether a transaction that has read the version `base` may be committed on top of the committed state
    /// `head`. That requires that the database has not changed since `base`.
    fn accepts(&self, head: CurrentVersion, base: Version, id: u64) -> bool {
        let vfs = &self.database.vfs;
        let registry = &self.resources.registry;
        let is_retry = || matches!(registry.ids().find(&self.database.name, id, base.index), IdLookup::At(_));
        let is_current =
            head.digest == base.digest && (head.last_change..=registry.vfs().index()).contains(&base.index);
        is_current
            || vfs.has(DatabaseDefect::CommitIgnoresVersion) && !is_retry()
            || vfs.has(DatabaseDefect::CommitIgnoresRetry) && is_retry()
    }

    /// Replies to a commit whose base version is obsolete. The reply is a success if an earlier attempt with
    /// the same `id` was committed, and otherwise a refusal.
    async fn earlier_outcome(&mut self, base: Version, id: u64) -> Result<CommittedResponse, RequestFailure> {
        // Another leader may have committed an earlier attempt, so this node's state must be current.
        self.confirm().await?;
        let refusal = match self.resources.registry.ids().find(&self.database.name, id, base.index) {
            IdLookup::At(index) => {
                self.count(|commits| &commits.retried);
                return Ok(self.committed_at(index));
            }
            IdLookup::No if std::mem::take(&mut self.was_ended) => failure::ENDED_BY_OPERATOR,
            IdLookup::No => failure::VERSION_OLD,
            IdLookup::Forgotten => failure::FORGOTTEN,
        };
        self.count(|commits| &commits.conflicts);
        Err(refusal.into())
    }

    fn committed_at(&self, index: u64) -> CommittedResponse {
        let vfs = &self.database.vfs;
        let head = vfs.show_head();
        let is_newest = head.exists && head.last_change == index;
        let digest = if is_newest { Some(head.digest) } else { vfs.past_digest(index) };
        CommittedResponse { index, digest, ..CommittedResponse::default() }
    }

    /// Checks the pages of a commit, adds them to the database as a speculative transaction, and sends that
    /// transaction to the Raft thread. Returns the receiver of the result.
    ///
    /// This function never waits. If the session were cancelled during a wait, the transaction would stay
    /// speculative and never be published.
    fn propose(
        &self,
        mut commit: CommitUpload,
        last: CommitPart,
        head: CurrentVersion,
        writing: &PageWriteLock,
    ) -> Result<oneshot::Receiver<Result<(), RequestRefusal>>, RequestFailure> {
        let vfs = &self.database.vfs;
        self.check_size_limit(last.commit.size, commit.numbers.len(), head)?;
        commit.add(last, self.resources.registry.vfs())?;
        let checked = checks::check_growth(&commit, head).and_then(|()| self.schema.check(&commit, vfs));
        checked.inspect_err(|_| self.count(|commits| &commits.malformed))?;
        self.resources.disk_space.check()?;
        let additions = Additions { id: commit.id, receipt: None, has_page_clients: true };
        let transaction = commit.into_transaction(&self.database, self.resources.registry.vfs())?;
        let (mut proposal, outcome) = Proposal::new(&self.database, transaction.id, writing.void_count);
        proposal._admission.clone_from(&self.admission);
        self.progress.count_pages(transaction.pages.len() + transaction.large_pages.len());
        self.resources.propose(proposal, transaction, additions, 0);
        Ok(outcome)
    }

    /// Fails if growing the database to `size` pages would exceed its size limit, or the memory of a node.
    /// `held_pages` pages of the commit are in memory already.
    fn check_size_limit(
        &self,
        size: u32,
        held_pages: usize,
        head: CurrentVersion,
    ) -> Result<(), RequestFailure> {
        if size <= head.size {
            return Ok(());
        }
        let name = &self.database.name;
        if size > self.resources.registry.size_limit_pages(name)? {
            return Err(failure::OVER_SIZE_LIMIT.into());
        }
        let vfs = self.resources.registry.vfs();
        Ok(vfs.growth_limit().admit(
            name,
            size - head.size,
            held_pages as u32,
            vfs.page_store().is_on_disk(),
        )?)
    }

    /// Takes the write lock out of the connection. If the database's speculative transactions were dropped
    /// since the client got the lock, the lock is no longer valid: it is released, and the result is `None`.
    fn take_writing(&mut self) -> Option<PageWriteLock> {
        self.writing.take().filter(|writing| writing.void_count == self.database.void_count())
    }

    /// Waits for the write lane, and then until all earlier transactions of the database are committed.
    ///
    /// `wait` limits the wait for the lane. With `None`, the limits are those of a SQL writer. The lane
    /// regards the new holder as executing a statement, so SQL writers wait for it instead of failing after a
    /// short pause.
    async fn take_lane(&self, wait: Option<Duration>) -> Result<PageWriteLock, RequestFailure> {
        let database = &self.database;
        let acquire = || async move {
            match wait {
                Some(_) if !self.wants.is_renewal => {
                    database
                        .reservation
                        .pass(&self.resources.registry, wait, || self.wait_for_lane(wait))
                        .await
                }
                // Renewals and commits ignore a reservation. A commit may come from the client that made the
                // reservation, and may have been under way when that client lost the lock.
                _ => self.wait_for_lane(wait).await,
            }
        };
        let entered = enter_lane(&self.resources, database, &self.progress, acquire, || Ok(())).await?;
        let writing = PageWriteLock {
            database: database.clone(),
            void_count: entered.void_count,
            granted: None,
            upload: CommitUpload::default(),
            lane: entered.lane,
            transaction: self.transaction.clone(),
            time: None,
            _counted: self.resources.leadership.page_locks.count(),
        };
        // Check the leadership after `void_count` was read. If the leadership ends later, that count changes
        // and invalidates the transaction.
        self.check_period()?;
        let proposed = database.proposed();
        if database.published() < proposed {
            self.resources.group.end();
            let drained = database.wait_published(writing.void_count, |published| published >= proposed);
            let drained = tokio::time::timeout(Duration::from_millis(STALL_MS), drained).await;
            drained.map_err(|_| failure::LOCKED_BY_BACKLOG)??;
        }
        self.progress.enter(RequestStage::Execution);
        Ok(writing)
    }

    async fn wait_for_lane(&self, wait: Option<Duration>) -> Result<LaneGuard, failure::Failure> {
        if let Some(reserved) = self.poller.as_ref().and_then(LockPoller::take_reserved) {
            return Ok(reserved);
        }
        let lane = &self.database.lane;
        match wait {
            Some(Duration::ZERO) => {
                let taken = pollers::take_unless_written(&self.database, self.poller.as_ref()).await;
                taken.ok_or(failure::DATABASE_LOCKED)
            }
            Some(wait) => lane.acquire(wait, LaneRequest::Within(wait)).await.map_err(Busy::failure),
            None => {
                lane.acquire(self.resources.timeouts.busy(), LaneRequest::First).await.map_err(Busy::failure)
            }
        }
    }

    /// Confirms that the leadership in which this connection was opened still lasts, and that the committed
    /// state contains every commit that was ever acknowledged to a client.
    async fn confirm(&self) -> Result<(), RequestRefusal> {
        let is_skipped = self.database.vfs.has(DatabaseDefect::ReadUnconfirmed);
        if !self.resources.leadership.has_lease() && !is_skipped {
            let stage = self.progress.enter(RequestStage::Leadership);
            self.resources.confirm_read().await?;
            self.progress.enter(stage);
        }
        self.check_period()
    }

    fn check_period(&self) -> Result<(), RequestRefusal> {
        if self.resources.leadership.current_period() == self.period {
            Ok(())
        } else {
            Err(RequestRefusal::NotLeader)
        }
    }

    fn count(&self, counter: impl FnOnce(&PageCommits) -> &AtomicU64) {
        counter(&self.resources.page_commits).fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
