//! Applies committed Raft entries to a node's SQLite databases.
//!
//! [`Replica`](crate::node::replica::Replica) drives Raft, and knows the replicated state only through the
//! trait [`StateMachine`]. [`Applier`] implements that trait for the real databases. An entry contains the
//! pages that a transaction has changed, so applying it executes no SQL. There are two cases:
//!
//! * The transaction was executed on this server, as the leader. Its pages are then already in the database,
//!   but are *speculative*: later writers see them, and readers do not. When the entry is committed, the
//!   applier *publishes* the transaction, which makes it visible to readers, and wakes the task that serves
//!   the client.
//! * The transaction was executed elsewhere. The applier copies its pages from the entry into the database.
//!
//! When this server loses the leadership, the applier drops all [speculative transactions], because they may
//! never be committed. The applier also captures and restores snapshots, and tells the tasks that serve
//! clients whether this node leads and so may execute writes. Only the Raft thread calls it.
//!
//! [speculative transactions]: ../../../docs/internals/glossary.md#speculative-view

use crate::config::PAGE_SIZE;
use crate::db::{
    self, DatabaseRegistry, DiskSpace, Effect, Fsm, Latency, Leadership, Proposal, RequestRefusal, Resources,
    Snapshot, StagingQueue,
};
use crate::node::replica::{ReplicaFault, StateMachine, refused};
use crate::raft::{Index, RaftRefusal, Time};
use crate::vfs::{DatabaseDefect, FollowerSupport};
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The databases of a node, as the state machine of Raft.
pub struct Applier {
    registry: Arc<DatabaseRegistry>,
    leadership: Arc<Leadership>,
    disk_space: Arc<DiskSpace>,
    latency: Arc<Latency>,
    staging: Arc<StagingQueue>,
    fsm: Arc<Fsm>,
}

/// Channel on which the Raft thread sends the result of a request that is not a proposal.
pub enum ReplyTo {
    /// A session waits for the confirmation of a linearizable read.
    Read(oneshot::Sender<Result<(), RequestRefusal>>),
    /// A session waits for a read lease, and gets its duration.
    ReadLease(oneshot::Sender<Result<Duration, RequestRefusal>>),
    /// A task or session waits for a configuration change or a leadership transfer.
    Admin(oneshot::Sender<Result<(), RaftRefusal>>),
}

impl Applier {
    /// Creates the state machine. No entry may have been applied to the databases in `resources` yet.
    pub fn new(resources: &Resources) -> Applier {
        let registry = resources.registry.clone();
        let leadership = resources.leadership.clone();
        let disk_space = resources.disk_space.clone();
        let latency = resources.latency.clone();
        let staging = resources.staging.clone();
        Applier {
            fsm: Arc::new(Fsm::new(registry.clone())),
            registry,
            leadership,
            disk_space,
            latency,
            staging,
        }
    }

    /// Creates another state machine for the same databases. The caller must empty the databases before it
    /// applies an entry.
    pub(super) fn restarted(&self) -> Applier {
        Applier {
            registry: self.registry.clone(),
            leadership: self.leadership.clone(),
            disk_space: self.disk_space.clone(),
            latency: self.latency.clone(),
            staging: self.staging.clone(),
            fsm: Arc::new(Fsm::new(self.registry.clone())),
        }
    }

    /// Returns the databases' state machine, for the work before Raft starts and after it has stopped.
    pub fn fsm(&self) -> Arc<Fsm> {
        self.fsm.clone()
    }

    fn has(&self, defect: DatabaseDefect) -> bool {
        self.registry.vfs().has(defect)
    }
}

/// Converts the result of applying an entry or a snapshot. Returns `Ok(false)` if a session blocks the
/// database, so that the caller must retry.
fn unless_busy(result: Result<(), db::FsmError>) -> Result<bool, ReplicaFault> {
    match result {
        Ok(()) => Ok(true),
        Err(db::FsmError::Busy { .. }) => Ok(false),
        Err(error) => Err(ReplicaFault(error.to_string())),
    }
}

impl StateMachine for Applier {
    type Proposal = Proposal;
    type ReplyTo = ReplyTo;
    type Snapshot = Snapshot;

    fn command(proposal: &Proposal) -> Bytes {
        proposal.command.clone()
    }

    fn is_void(&self, proposal: &Proposal) -> bool {
        proposal.is_void()
    }

    fn must_hold(&self, proposal: &Proposal, has_quorum: bool) -> bool {
        matches!(proposal.effect, Effect::Commit)
            && proposal.database.is_leased(has_quorum)
            && !self.has(DatabaseDefect::CommitIgnoresHolders)
    }

    fn publish(&mut self, proposal: Proposal) -> Result<(), ReplicaFault> {
        let committed_at = Instant::now();
        let published = self.fsm.publish(&proposal);
        let Proposal { executed_at, done, .. } = proposal;
        self.latency.quorum.add(committed_at.saturating_duration_since(executed_at));
        self.latency.publishing.add(committed_at.elapsed());
        let published = if self.has(DatabaseDefect::PublishAtAppend) { Ok(()) } else { published };
        published.map_err(|error| ReplicaFault(error.to_string()))?;
        // Sending fails if the session has closed. Its transaction is committed nevertheless.
        let _ = done.send(Ok(()));
        Ok(())
    }

    fn void(&mut self, proposal: &Proposal) {
        if !matches!(proposal.effect, Effect::Discard) {
            proposal.database.void_speculation();
        }
    }

    fn refuse(&mut self, proposal: Proposal, why: RequestRefusal) {
        let _ = proposal.done.send(Err(why));
    }

    fn apply(&mut self, command: &Bytes) -> Result<bool, ReplicaFault> {
        unless_busy(self.fsm.apply(command.clone()))
    }

    fn answer(&mut self, reply_to: ReplyTo, result: Result<(), RaftRefusal>) {
        match reply_to {
            ReplyTo::Read(done) => {
                let _ = done.send(result.map_err(refused));
            }
            ReplyTo::ReadLease(done) => {
                let _ = done.send(result.map(|()| Duration::ZERO).map_err(refused));
            }
            ReplyTo::Admin(done) => {
                let _ = done.send(result);
            }
        }
    }

    fn grant(&mut self, reply_to: ReplyTo, duration_ms: u64) {
        match reply_to {
            ReplyTo::ReadLease(done) => {
                let _ = done.send(Ok(Duration::from_millis(duration_ms)));
            }
            other => self.answer(other, Ok(())),
        }
    }

    fn set_index(&mut self, index: Index) {
        self.registry.vfs().set_index(index.0);
    }

    fn size_bytes(&self) -> u64 {
        let databases = self.registry.vfs().databases();
        let pages: u64 = databases.iter().map(|database| u64::from(database.committed_pages().0)).sum();
        pages * crate::config::PAGE_SIZE as u64
    }

    fn begin_term(&mut self, index: Index) {
        self.fsm.begin_term(index.0);
    }

    fn staging_after(&self) -> Option<Index> {
        self.fsm.staging_after().map(Index)
    }

    fn set_may_stage(&mut self, may_stage: Option<bool>) {
        self.registry.vfs().transaction_limits().set_followers(match may_stage {
            Some(true) => FollowerSupport::Current,
            Some(false) => FollowerSupport::Old,
            None => FollowerSupport::Unknown,
        });
    }

    fn capture(&self) -> Snapshot {
        self.fsm.capture()
    }

    /// Compares the work of both ways, by counting two costs for each page: the network and the disks.
    ///
    /// Each page of the log is sent, and is also read by the leader and written by the follower, so the page
    /// counts twice. A difference sends only the changed pages. But both servers read all pages of all
    /// databases, and the follower writes all of them into a snapshot.
    ///
    /// For example, with 4 GB of data, a log that rewrites the same few pages is cheaper up to 2 GB, and a
    /// log that writes each page once is cheaper up to 4 GB. A new server thus gets a difference.
    fn is_difference_cheaper(&self, after: Index, log_bytes: u64) -> bool {
        let log_cost = 2 * (log_bytes / PAGE_SIZE as u64);
        let all_pages = self.size_bytes() / PAGE_SIZE as u64;
        // Counting the changed pages takes time in proportion to the data, so skip that for a short log.
        if log_cost < all_pages {
            return false;
        }
        let databases = self.registry.all();
        let changed_pages: u64 = databases.iter().map(|one| one.vfs.pages_written_after(after.0)).sum();
        all_pages + changed_pages <= log_cost
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<bool, ReplicaFault> {
        unless_busy(self.fsm.replace(snapshot))
    }

    fn begin_leading(&mut self) {
        self.leadership.begin();
    }

    /// Fails the `unfinished` transactions with an unknown outcome, and drops all speculative transactions.
    fn end_leading(&mut self, unfinished: impl Iterator<Item = Proposal>) {
        self.leadership.end();
        let lost = if self.has(DatabaseDefect::LostIsNotLeader) {
            RequestRefusal::NotLeader
        } else {
            RequestRefusal::LeadershipLost
        };
        for proposal in unfinished {
            self.refuse(proposal, lost);
        }
        for database in self.registry.all() {
            database.void_speculation();
        }
    }

    fn set_ready(&mut self, is_ready: bool, lease_until: Option<Time>) {
        self.leadership.publish(is_ready, lease_until.map_or(0, |Time(ms)| ms));
        if is_ready && self.fsm.staging_after().is_some() {
            self.staging.wake();
        }
    }

    fn set_transferring(&mut self, is_transferring: bool) {
        self.leadership.set_transferring(is_transferring);
    }

    fn set_space_low(&mut self, is_low: bool) {
        self.disk_space.set_low(is_low);
    }

    fn set_followers_full(&mut self, are_full: bool) {
        self.disk_space.set_followers_full(are_full);
    }

    fn fault(&self) -> Option<String> {
        self.registry.vfs().fault()
    }

    #[cfg(feature = "planted-bugs")]
    fn appended(&mut self, proposal: &mut Proposal) {
        if self.has(DatabaseDefect::PublishAtAppend) {
            let _ = proposal.database.publish(proposal.transaction);
        }
        if self.has(DatabaseDefect::AnswerAtAppend) {
            answer_early(proposal);
        }
    }

    #[cfg(feature = "planted-bugs")]
    fn durable_here(&mut self, proposal: &mut Proposal) {
        if self.has(DatabaseDefect::AnswerWhenDurableHere) {
            answer_early(proposal);
        }
    }
}

#[cfg(feature = "planted-bugs")]
fn answer_early(proposal: &mut Proposal) {
    let answered = std::mem::replace(&mut proposal.done, oneshot::channel().0);
    let _ = answered.send(Ok(()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
    use crate::db::{ClientState, DatabaseConnection};
    use crate::vfs::Vfs;
    use crate::wire::tuple::WireParams;
    use tokio::sync::mpsc;

    /// State machine of a leader, and a session whose transactions the test takes from `proposed`.
    fn leader() -> (Applier, DatabaseConnection, mpsc::UnboundedReceiver<db::SessionRequest>) {
        let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
        let (requests, proposed) = mpsc::unbounded_channel();
        let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), requests));
        let mut applier = Applier::new(&resources);
        applier.begin_leading();
        applier.set_ready(true, Some(Time(u64::MAX)));
        let watch = Arc::new(|| ClientState::Waiting);
        let session = DatabaseConnection::open(&resources, &"test".into(), watch).unwrap();
        (applier, session, proposed)
    }

    async fn next(proposed: &mut mpsc::UnboundedReceiver<db::SessionRequest>) -> Proposal {
        let Some(db::SessionRequest::Propose(proposal)) = proposed.recv().await else {
            panic!("no transaction")
        };
        proposal
    }

    #[tokio::test]
    async fn the_end_of_leadership_answers_every_unfinished_transaction_and_drops_it() {
        let (mut applier, mut session, mut proposed) = leader();
        let write =
            session.exec_sql("CREATE TABLE t (n); INSERT INTO t VALUES (1)".into(), WireParams::none());
        let end = async {
            let first = next(&mut proposed).await;
            let second = next(&mut proposed).await;
            applier.publish(first).unwrap();
            applier.end_leading([second].into_iter());
        };
        let (written, ()) = tokio::join!(write, end);
        assert_eq!(written.unwrap_err(), RequestRefusal::LeadershipLost.into());
        assert!(!applier.leadership.is_leading());
        assert!(applier.registry.get(b"test").unwrap().vfs.drained(), "it is still in the speculative view");
    }

    #[tokio::test]
    async fn an_entry_waits_until_the_transaction_of_an_earlier_leadership_is_rolled_back() {
        let (mut applier, mut session, mut proposed) = leader();
        let write = session.exec_sql("CREATE TABLE t (n)".into(), WireParams::none());
        let refuse = async {
            let proposal = next(&mut proposed).await;
            let command = proposal.command.clone();
            applier.end_leading([proposal].into_iter());
            command
        };
        let (_, command) = tokio::join!(write, refuse);
        drop(session);
        let (mut other, mut session, _proposed) = leader();
        session.exec_sql("BEGIN IMMEDIATE".into(), WireParams::none()).await.unwrap();
        other.end_leading(std::iter::empty());
        assert_eq!(other.apply(&command), Ok(false));
        drop(session);
        assert_eq!(other.apply(&command), Ok(true));
    }
}
