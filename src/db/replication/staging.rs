//! Implements *[staging]*: replicates one large transaction as many small log entries, and a final entry that
//! applies them.
//!
//! All databases of a cluster share one Raft log. If a transaction of hundreds of megabytes were a single
//! entry, the writes to all other databases would wait until it is sent and synced, and the whole entry would
//! have to fit into memory. So a transaction above 8 MiB is cut into *pieces* of about 1 MiB. Every server
//! sets the pages of a piece aside, without changing the database. A small last entry, the *staged commit*,
//! then applies all pieces at once.
//!
//! SQLite has finished the transaction before the first piece is made, so a ROLLBACK leaves nothing in the
//! log. One background task on the leader makes all pieces. It proposes at most [`TURN_PIECES`] (4) pieces at
//! a time and waits for their commit, so a write to another database never waits behind more than four
//! pieces.
//!
//! # Example
//!
//! A transaction changes 2,550 pages of database `big`, and the log ends at index 99. Another client writes
//! to database `small` meanwhile.
//!
//! ```text
//! index   100 .. 103 | 104   | 105 .. 108 | 109   | 110, 111 | 112
//! entry   4 pieces   | small | 4 pieces   | small | 2 pieces | staged commit (first piece 100, 2,550 pages)
//! ```
//!
//! Each piece has 255 pages. The writes to `small` are committed and visible at 104 and 109. Readers of `big`
//! see nothing new until entry 112 is applied. A snapshot that is taken between entries 100 and 112 ends at
//! index 99 (rule 5 below). If the leader crashes after entry 108, the first entry of the next term makes all
//! servers drop the eight pieces, and the transaction is not committed.
//!
//! # Why this is safe
//!
//! 1. **All or nothing.** Pieces change no database: each server keeps their pages aside
//!    ([`StagedPages`](crate::vfs::StagedPages)). The staged commit applies them as one ordinary transaction.
//!    Until the staged commit is proposed, any failure means "not committed".
//! 2. **Order.** Earlier transactions of the same database were proposed before the first piece. Later
//!    transactions wait in a queue ([`StagingLine`]) until the staged commit is proposed. So the database
//!    does not change between the pieces and their commit.
//! 3. **Pieces of different transactions never mix.** If the leader fails to append a piece, or loses its
//!    leadership, it appends no further entry of that transaction. When a server applies the first piece of a
//!    transaction, it drops any older pieces of the same database. Each further piece must start where the
//!    previous piece ended. If pages are missing at the staged commit, the server halts rather than apply a
//!    part of a transaction.
//! 4. **Abandoned pieces do not stay.** A server drops a database's pieces when it applies another
//!    transaction of that database, applies an entry of a later term, or installs a snapshot. A long time may
//!    pass without any of these events, for example if the leader aborts the transaction and remains the
//!    leader. So the leader looks for pieces whose transaction is no longer in progress. It then appends a
//!    *discard* entry, which makes all servers drop those pieces. This also covers the restart of a
//!    single-server cluster, whose server leads again without starting a new term.
//! 5. **No snapshot contains a part of a transaction.** The snapshot format cannot store pieces. So while any
//!    pieces are set aside, a snapshot has the state from before the first piece
//!    ([`Fsm::capture`](super::fsm::Fsm::capture)). A server that starts from that snapshot finds all pieces
//!    in the log after it. If large transactions kept overlapping, snapshots could never advance. So
//!    [`Stager::admit`] delays some of these transactions, to create regular moments without any pieces.
//! 6. **C dqlite servers never show wrong data.** [C dqlite] (Canonical's original implementation) does not
//!    know staging. It ignores a piece, and it stops applying the log at a staged commit. So the leader does
//!    not stage while it has such a follower, and uses a single large entry instead. Such a server may also
//!    join when the log already contains a staged commit. The leader then sends that server a snapshot that
//!    was taken after the staged commit (`raft/staging.rs`).
//! 7. **Pieces do not fill the disks of a quorum.** Because of rule 5, log compaction cannot remove the
//!    pieces of an unfinished transaction. So before the first piece, the leader asks the voters whether they
//!    have room. It aborts the transaction if their disks are nearly full.
//!
//! [staging]: ../../../docs/internals/glossary.md#staging
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use super::command::{self, Additions};
use crate::config::{DISK_FULL_RETRY_MS, PAGE_SIZE, TRANSACTION_PAGES_MAX};
use crate::db::{Effect, Proposal, ReplicatedDatabase, RequestRefusal, Resources, SessionRequest};
use crate::vfs::{ExecutedTransaction, FollowerSupport, TransactionId, VfsPage, free_in_background};
use crate::wire::failure;
use bytes::Bytes;
use dqlite_protocol::system_memory;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// The largest number of pages in a piece. Such a piece just fits into an ordinary message between servers.
const PIECE_PAGES_MAX: usize = 255;
/// The number of full pieces that may be uncommitted at a time, for all databases together. A disk with 250
/// MB/s needs 16 ms to write them.
const TURN_PIECES: usize = 4;
/// The largest number of transactions that are staged at the same time.
const STAGINGS_MAX: usize = 16;

type ProposalResult = oneshot::Receiver<Result<(), RequestRefusal>>;

/// A callback that finds out whether the disks of a quorum have room for the given number of pages.
pub type AskForRoom = Box<dyn Fn(u64) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

/// The large transactions that sessions have handed to the staging task, and the later transactions that must
/// wait for them. [`Resources::stage_transactions_asking`] creates that task.
#[derive(Default)]
pub struct StagingQueue {
    lines: Mutex<Vec<StagingLine>>,
    /// Whether `lines` is not empty. If it is empty, an ordinary writer skips the mutex.
    is_in_use: AtomicBool,
    work: Notify,
}

/// The queue of one database's transactions that must not be proposed yet, because a large transaction
/// precedes them. The database's limit on uncommitted transactions bounds the length.
struct StagingLine {
    database: Arc<ReplicatedDatabase>,
    /// The transactions in the order of their execution. Unless a transaction of the database is being
    /// staged, the first transaction is large.
    waiting: VecDeque<Queued>,
}

/// A transaction that waits in a [`StagingLine`], or is being staged.
struct Queued {
    /// The proposal that will commit the transaction. For a large transaction, its command is still empty.
    proposal: Proposal,
    additions: Additions,
    /// The pages of a large transaction. Empty for an ordinary transaction.
    pages: Vec<(u32, VfsPage)>,
    /// The number of pages that were already proposed as pieces.
    sent: usize,
    /// The number of the database's previous transaction.
    previous: u64,
    /// Whether the transaction can only be replicated in pieces, because it is too large for one entry or for
    /// the free memory. `None` until its staging has started.
    needs_pieces: Option<bool>,
}

impl Queued {
    fn pages_left(&self) -> usize {
        self.pages.len() - self.sent
    }
}

impl StagingQueue {
    /// Wakes the staging task, which then looks for new work and for abandoned pieces.
    pub fn wake(&self) {
        self.work.notify_one();
    }
}

impl Resources {
    /// Encodes `transaction` as the command of `proposal`, and sends the proposal to the Raft thread. A large
    /// transaction, and any transaction that must wait for a large one, is handed to the staging task
    /// instead.
    ///
    /// The caller must hold the database's write lane. `writers` is the number of sessions that are waiting
    /// for that lane. This function never waits.
    pub(in crate::db) fn propose(
        &self,
        mut proposal: Proposal,
        transaction: ExecutedTransaction,
        additions: Additions,
        writers: usize,
    ) {
        let ExecutedTransaction { id, pages, large_pages, room } = transaction;
        if large_pages.is_empty() {
            proposal.command = command::encode(&proposal.database.name, additions, &pages, room);
        }
        let previous = proposal.database.proposed();
        proposal.database.note_proposed(id);
        if !large_pages.is_empty() || self.staging.is_in_use.load(Ordering::Acquire) {
            let mut lines = self.staging.lines.lock();
            let is_own = |line: &StagingLine| Arc::ptr_eq(&line.database, &proposal.database);
            if !large_pages.is_empty() && !lines.iter().any(is_own) {
                lines.push(StagingLine { database: proposal.database.clone(), waiting: VecDeque::new() });
                self.staging.is_in_use.store(true, Ordering::Release);
            }
            if let Some(line) = lines.iter_mut().find(|line| is_own(line)) {
                let pages = large_pages;
                line.waiting.push_back(Queued {
                    proposal,
                    additions,
                    pages,
                    sent: 0,
                    previous,
                    needs_pieces: None,
                });
                return self.staging.wake();
            }
        }
        proposal.may_wait = self.group.add(proposal.command.len(), writers);
        self.send(SessionRequest::Propose(proposal));
    }

    /// Turns staging on for transactions with more than `small_pages_max` pages. Returns the staging task,
    /// which must run until the node stops. The task calls `has_room` before it starts a transaction.
    pub fn stage_transactions_asking(
        self: Arc<Resources>,
        small_pages_max: u32,
        has_room: AskForRoom,
    ) -> impl Future<Output = ()> {
        self.registry.vfs().transaction_limits().set_small_pages_max(small_pages_max);
        let small_pages_max = small_pages_max as usize;
        Stager { resources: self, small_pages_max, has_room, stagings: Vec::new() }.run()
    }

    /// Like [`Resources::stage_transactions_asking`], but assumes that the followers always have room. For
    /// tests.
    #[cfg(feature = "internals")]
    pub fn stage_transactions(self: Arc<Resources>, small_pages_max: u32) -> impl Future<Output = ()> {
        self.stage_transactions_asking(small_pages_max, Box::new(|_| Box::pin(async { true })))
    }
}

/// The state of the staging task.
///
/// Three details complete the rules in the module documentation:
///
/// * Only the staged commit carries the id by which a client can ask for the outcome of its request. And only
///   that entry waits for clients to return their read leases, the leader's promises that the database will
///   not change. So both mechanisms work as for any transaction (rule 1).
/// * All entries of a staging carry the [`ReplicatedDatabase::void_count`] of their transaction. That count
///   changes when an entry is refused or the leadership ends, and an entry with an outdated count is not
///   appended (rule 3).
/// * C dqlite could not start from a log that contains a staged commit (rule 6). So a node that may be
///   downgraded avoids staging (`node/raft_thread/downgrade.rs`). Nodes that are started through the C API do
///   so by default, unless they have a memory budget.
///
/// If the pages of a transaction are in a temporary file, this task reads them, so the thread that runs Raft
/// never waits for that file.
struct Stager {
    resources: Arc<Resources>,
    small_pages_max: usize,
    has_room: AskForRoom,
    /// The transactions that are being staged, at most one for each database.
    stagings: Vec<Queued>,
}

impl Stager {
    async fn run(mut self) {
        loop {
            self.discard_orphans().await;
            self.admit();
            if self.stagings.is_empty() {
                self.resources.staging.work.notified().await;
            } else {
                self.begin_admitted().await;
                self.take_turn().await;
            }
        }
    }

    fn is_staging(&self, name: &[u8]) -> bool {
        self.stagings.iter().any(|staging| staging.proposal.database.name == name)
    }

    /// Proposes a discard entry for each database with pieces that no staging continues, so that all servers
    /// drop those pieces.
    async fn discard_orphans(&self) {
        let Resources { registry, leadership, .. } = &*self.resources;
        for name in registry.vfs().staged().names() {
            if self.is_staging(&name) || !leadership.is_ready() {
                continue;
            }
            let Ok(database) = registry.open(&name) else { continue };
            let (mut proposal, outcome) = Proposal::new(&database, TransactionId::NONE, 0);
            proposal.effect = Effect::Discard;
            proposal.command = command::encode_discard(&name);
            self.resources.send(SessionRequest::Propose(proposal));
            let _ = outcome.await;
            registry.close(&database);
            if registry.vfs().staged().first_index(&name).is_some() {
                tokio::time::sleep(Duration::from_millis(DISK_FULL_RETRY_MS)).await;
            }
        }
    }

    /// Moves waiting transactions into `stagings`, if they will end no later than the stagings that are under
    /// way.
    ///
    /// A longer transaction waits until those stagings have ended, which takes less time than it needs
    /// itself. So there is regularly a moment without any pieces, at which snapshots can advance.
    fn admit(&mut self) {
        let longest = self.stagings.iter().map(Queued::pages_left).max().unwrap_or(usize::MAX);
        for line in self.resources.staging.lines.lock().iter_mut() {
            let fits = line.waiting.front().is_some_and(|next| next.pages_left() <= longest);
            if fits && self.stagings.len() < STAGINGS_MAX && !self.is_staging(&line.database.name) {
                self.stagings.extend(line.waiting.pop_front());
            }
        }
    }

    /// Starts the stagings that were just admitted, or gives them up if the followers have no room for them.
    async fn begin_admitted(&mut self) {
        while let Some(position) = self.stagings.iter().position(|staging| staging.needs_pieces.is_none()) {
            let mut staging = self.stagings.remove(position);
            let pages = staging.pages.len();
            // A single entry needs the pages twice: in the command, and in the copy that is sent or written.
            let lacks_memory = || !system_memory::has_room(2 * pages as u64 * PAGE_SIZE as u64);
            staging.needs_pieces = Some(pages > TRANSACTION_PAGES_MAX as usize || lacks_memory());
            let begun = self.stagings.iter().filter(|other| other.needs_pieces.is_some());
            let all_pages = pages + begun.map(Queued::pages_left).sum::<usize>();
            let can_tell =
                self.resources.registry.vfs().transaction_limits().followers() != FollowerSupport::Old;
            if !can_tell || (self.has_room)(all_pages as u64).await {
                self.stagings.insert(position, staging);
            } else {
                self.finish(staging, Err(RequestRefusal::GivenUp(failure::FOLLOWERS_FULL))).await;
            }
        }
    }

    /// Runs one round: proposes the same number of pages for each staging, and waits for their commit. Then
    /// finishes the stagings that are complete or have failed.
    async fn take_turn(&mut self) {
        let share = (TURN_PIECES * self.piece_pages()).div_ceil(self.stagings.len().max(1));
        let mut turns = Vec::new();
        for mut staging in std::mem::take(&mut self.stagings) {
            let sent = self.resources.turns.reserve.call(true, || self.send_pieces(&mut staging, share));
            turns.push((staging, sent));
        }
        for (staging, sent) in turns {
            let committed = match sent {
                Ok(outcomes) => all_committed(outcomes).await,
                Err(refused) => Err(refused),
            };
            if committed.is_ok() && staging.pages_left() > 0 && self.may_stage(&staging) {
                self.stagings.push(staging);
            } else {
                let command = committed.and_then(|()| self.last_command(&staging));
                self.finish(staging, command).await;
            }
        }
    }

    fn piece_pages(&self) -> usize {
        self.small_pages_max.div_ceil(2 * TURN_PIECES).min(PIECE_PAGES_MAX)
    }

    fn may_stage(&self, staging: &Queued) -> bool {
        match self.resources.registry.vfs().transaction_limits().followers() {
            FollowerSupport::Current => staging.pages.len() > self.small_pages_max,
            // A follower that does not respond may run C dqlite. After a staged commit it would need a
            // snapshot, and C dqlite accepts none above 500 MiB. So stage only if there is no other way.
            FollowerSupport::Unknown => staging.needs_pieces == Some(true),
            FollowerSupport::Old => false,
        }
    }

    /// Proposes up to `count` further pages as pieces, and returns the receivers of their results. Proposes
    /// nothing if the transaction must be replicated as a single entry.
    fn send_pieces(&self, staging: &mut Queued, count: usize) -> Result<Vec<ProposalResult>, RequestRefusal> {
        let Proposal { ref database, transaction, void_count, .. } = staging.proposal;
        let mut outcomes = Vec::new();
        if !self.may_stage(staging) {
            return Ok(outcomes);
        }
        // Stop when the disk is nearly full. Its reserved space is not meant for transactions of this size.
        self.resources.disk_space.check()?;
        let end = staging.pages.len().min(staging.sent + count);
        for pages in staging.pages[staging.sent..end].chunks(self.piece_pages()) {
            let offset = staging.sent;
            let (mut piece, outcome) = Proposal::new(database, transaction, void_count);
            piece.command =
                command::encode_piece(&database.name, offset, pages).map_err(RequestRefusal::GivenUp)?;
            piece.effect = Effect::Piece { offset, pages: pages.to_vec() };
            self.resources.send(SessionRequest::Propose(piece));
            outcomes.push(outcome);
            staging.sent += pages.len();
        }
        Ok(outcomes)
    }

    /// Returns the command that commits a transaction. That is a staged commit if all pieces are committed
    /// and staging is still allowed, and otherwise a single FRAMES command with all pages.
    fn last_command(&self, staging: &Queued) -> Result<Bytes, RequestRefusal> {
        let Queued { proposal, additions, pages, .. } = staging;
        let name = &proposal.database.name;
        if proposal.is_void() {
            return Err(RequestRefusal::NotLeader);
        }
        if staging.pages_left() == 0 && self.may_stage(staging) {
            let first_index = self.resources.registry.vfs().staged().first_index(name);
            let first_index = first_index.ok_or(RequestRefusal::NotLeader)?;
            return Ok(command::encode_staged_commit(name, *additions, first_index, pages.len()));
        }
        if pages.len() > TRANSACTION_PAGES_MAX as usize {
            return Err(RequestRefusal::GivenUp(failure::TOO_LARGE_FOR_OLD_SERVER));
        }
        let encode = || command::encode_large(name, *additions, pages);
        self.resources.turns.reserve.call(true, encode).map_err(RequestRefusal::GivenUp)
    }

    /// Proposes `command`, which commits the transaction, or gives the transaction up if `command` is an
    /// error. Then lets the transactions that are waiting in the database's line proceed.
    async fn finish(&self, staging: Queued, command: Result<Bytes, RequestRefusal>) {
        let Queued { proposal, pages, previous, .. } = staging;
        let database = proposal.database.clone();
        let void_count = proposal.void_count;
        free_in_background(pages);
        match command {
            Ok(command) => {
                let number = proposal.transaction.number();
                let proposal = Proposal { command, executed_at: Instant::now(), ..proposal };
                self.resources.send(SessionRequest::Propose(proposal));
                self.advance_line(&database, None);
                // Wait for the commit. Until then, `discard_orphans` would take the pieces for abandoned
                // ones.
                let _ = database.wait_published(void_count, |published| published >= number).await;
            }
            Err(refused) => {
                // Dropping the speculative transactions is allowed only if none of them is in a log. So first
                // wait until the earlier transactions are published. The later ones are still in the line.
                if database.wait_published(void_count, |published| published >= previous).await.is_ok() {
                    database.void_speculation();
                }
                let _ = proposal.done.send(Err(refused));
                self.advance_line(&database, Some(refused));
            }
        }
    }

    /// Proposes the waiting transactions of a database, up to its next large transaction. If a transaction
    /// was given up with `refusal`, the transactions that were built on it get the same refusal.
    fn advance_line(&self, database: &Arc<ReplicatedDatabase>, refusal: Option<RequestRefusal>) {
        let mut lines = self.resources.staging.lines.lock();
        let position = lines.iter().position(|line| Arc::ptr_eq(&line.database, database));
        let mut line = lines.remove(position.expect("a line lasts as long as its staging"));
        while let Some(next) = line.waiting.pop_front() {
            if let Some(refused) = refusal.filter(|_| next.proposal.is_void()) {
                let _ = next.proposal.done.send(Err(refused));
            } else if next.pages.is_empty() {
                self.resources.send(SessionRequest::Propose(next.proposal));
            } else {
                line.waiting.push_front(next);
                lines.push(line);
                break;
            }
        }
        self.resources.staging.is_in_use.store(!lines.is_empty(), Ordering::Release);
    }
}

/// Waits until all these pieces are committed.
async fn all_committed(outcomes: Vec<ProposalResult>) -> Result<(), RequestRefusal> {
    for outcome in outcomes {
        match outcome.await {
            Ok(Ok(())) => {}
            // The piece may still be committed, but its transaction never will be. So the client may safely
            // retry.
            Ok(Err(RequestRefusal::LeadershipLost)) | Err(_) => return Err(RequestRefusal::NotLeader),
            Ok(Err(refused)) => return Err(refused),
        }
    }
    Ok(())
}
