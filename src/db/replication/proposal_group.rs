//! Batches transactions on their way to Raft when the leader is under load, by delaying them for up to about
//! 2 ms.
//!
//! Each batch of log entries has a fixed cost: a wake-up of the thread that runs Raft, a message to each
//! follower, and a disk write on each server. Normally a transaction goes to Raft as soon as SQLite has
//! executed it, for low latency. But in two situations the bottleneck is not Raft, so a short delay costs no
//! throughput. The transaction then waits for later transactions, and they go to Raft together as a *group*:
//!
//! * **At least three other writers are queued for the same database.** SQLite is the bottleneck, because it
//!   executes one writer at a time. So the transaction waits while SQLite executes the queued writers, and
//!   their transactions join the group. The group is sent before the queue is empty, so that SQLite has work
//!   while Raft commits the group. Precisely, the group is sent once it is at least twice as long as the
//!   queue, or once fewer than three writers are queued.
//! * **All threads that serve clients are busy.** Processor time is the bottleneck, whichever databases the
//!   clients use, and fewer batches save processor time. The group is sent when one of these threads runs out
//!   of work.
//!
//! For example, ten writers each have a small transaction for one database. After SQLite has executed the
//! first transaction, nine writers are queued, so that transaction waits. After the sixth, the group has six
//! transactions and the queue has four writers, so the group still waits. After the seventh, the group has
//! seven transactions and the queue has three writers. The group is now more than twice as long as the queue,
//! so it goes to Raft, while SQLite executes the remaining three writers.
//!
//! A group is also sent when its size reaches [`GROUP_BYTES_MAX`] (256 KiB). Reads never wait for a group.

use crate::config::IDLE_PROPOSALS_CAPACITY;
use crate::db::SessionRequest;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

/// The number of writers in a database's queue from which a transaction waits for them before it is proposed.
/// Fewer writers could not keep SQLite busy during the commit.
const GROUP_WRITERS_MIN: usize = 3;
/// A group ends when it has this many transactions for each writer that is still in the queue.
const GROUP_PER_WRITER: usize = 2;
/// The size at which a group ends, in bytes. A disk write costs about two disk blocks in addition to the
/// entries, so its overhead is then about 3 percent.
const GROUP_BYTES_MAX: usize = 256 << 10;
/// The longest time that a transaction waits for its group to end, in milliseconds. The timer may add another
/// millisecond.
const GROUP_WAIT_MS: u64 = 1;

/// The sessions' side of the grouping: decides whether a transaction may wait, and signals when the group has
/// ended. A node has one group at a time, for all databases.
///
/// A group *ends* when it stops waiting for further transactions and goes to Raft.
///
/// A group ends early when a session needs the group's commit in order to continue ([`ProposalGroup::end`]).
/// For example, a session that has executed BEGIN on top of uncommitted transactions replies only after their
/// commit.
#[derive(Default)]
pub struct ProposalGroup {
    size: Mutex<GroupSize>,
    /// Whether the transactions that were already sent must stop waiting for later transactions.
    is_needed: AtomicBool,
    /// Wakes the Raft thread when the group has ended.
    ended: Notify,
    /// The number of client threads that have no session to serve. `None` if the threads do not report that.
    idle_threads: Option<AtomicUsize>,
    /// Whether the group ends as soon as a client thread becomes idle.
    ends_when_idle: AtomicBool,
}

#[derive(Default)]
struct GroupSize {
    transactions: usize,
    bytes: usize,
    /// Whether the newest transaction is waiting for the writers that are queued behind it.
    expects_writers: bool,
}

impl ProposalGroup {
    /// Creates the group for a node whose client threads call [`ProposalGroup::thread_sleeps`] and
    /// [`ProposalGroup::thread_wakes`].
    pub fn with_client_threads() -> ProposalGroup {
        ProposalGroup { idle_threads: Some(AtomicUsize::new(0)), ..ProposalGroup::default() }
    }

    /// Records that a client thread has run out of work and is about to park. Ends a group that was waiting
    /// only because all threads were busy.
    pub fn thread_sleeps(&self) {
        if let Some(idle) = &self.idle_threads {
            idle.fetch_add(1, Ordering::Relaxed);
        }
        if self.ends_when_idle.swap(false, Ordering::AcqRel) {
            *self.size.lock() = GroupSize::default();
            self.release();
        }
    }

    /// Records that a parked client thread continues.
    pub fn thread_wakes(&self) {
        if let Some(idle) = &self.idle_threads {
            idle.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether no client thread is idle.
    pub fn are_threads_busy(&self) -> bool {
        self.idle_threads.as_ref().is_some_and(|idle| idle.load(Ordering::Relaxed) == 0)
    }

    /// Adds a transaction of `bytes` to the group. `writers` is the number of sessions that are queued behind
    /// the transaction for its database's write lane. Returns whether the transaction may wait for further
    /// transactions.
    pub fn add(&self, bytes: usize, writers: usize) -> bool {
        let mut size = self.size.lock();
        size.transactions += 1;
        size.bytes += bytes;
        size.expects_writers = writers >= GROUP_WRITERS_MIN && size.transactions < writers * GROUP_PER_WRITER;
        let goes_on = (size.expects_writers || self.are_threads_busy()) && size.bytes < GROUP_BYTES_MAX;
        if !goes_on {
            *size = GroupSize::default();
        }
        goes_on
    }

    /// Must be called after a request was sent to the Raft thread. `may_wait` is the result of
    /// [`ProposalGroup::add`], or false for a request that was not added to the group.
    pub fn note_sent(&self, may_wait: bool) {
        // Set this only after the request was sent. A thread that became idle earlier would clear the flag
        // without releasing the request.
        self.ends_when_idle.store(may_wait && !self.size.lock().expects_writers, Ordering::Release);
        if !may_wait {
            self.ended.notify_one();
        }
    }

    /// Ends the current group, so that its transactions are proposed. Must be called before a session waits
    /// for the commit of other transactions. That session may hold the write lane, and the group would then
    /// wait for writers that cannot run.
    pub fn end(&self) {
        if std::mem::take(&mut *self.size.lock()).transactions > 0 {
            self.release();
        }
    }

    fn release(&self) {
        self.is_needed.store(true, Ordering::Release);
        self.ended.notify_one();
    }
}

/// The Raft thread's side of the grouping: yields the requests of sessions in their order, but holds each
/// request back until its group has ended.
pub struct GroupedRequests {
    channel: mpsc::UnboundedReceiver<SessionRequest>,
    group: Arc<ProposalGroup>,
    taken: VecDeque<SessionRequest>,
    /// The number of requests at the front of `taken` whose group has ended.
    ready: usize,
}

impl GroupedRequests {
    /// Wraps the channel to which the sessions that share `group` send their requests.
    pub fn new(
        channel: mpsc::UnboundedReceiver<SessionRequest>,
        group: Arc<ProposalGroup>,
    ) -> GroupedRequests {
        GroupedRequests { channel, group, taken: VecDeque::new(), ready: 0 }
    }

    /// Waits for the next request and for the end of its group. Returns `None` when all senders are gone.
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<SessionRequest> {
        loop {
            // Yield from time to time, so that the thread's other tasks run even if requests never stop.
            tokio::task::coop::consume_budget().await;
            if let Some(request) = self.try_next() {
                return Some(request);
            }
            match self.taken.front().and_then(SessionRequest::waits_since) {
                None => {
                    let request = self.channel.recv().await?;
                    self.take(request);
                }
                Some(since) => {
                    // Limit the wait: the queued writers may take long, or may have nothing to propose.
                    let limit = Instant::from_std(since) + Duration::from_millis(GROUP_WAIT_MS);
                    if timeout_at(limit, self.group.ended.notified()).await.is_err() {
                        self.group.end();
                        self.ready = self.taken.len();
                    }
                }
            }
        }
    }

    /// Returns the next request if its group has ended.
    pub fn try_next(&mut self) -> Option<SessionRequest> {
        let is_needed = self.group.is_needed.swap(false, Ordering::Acquire);
        while let Ok(request) = self.channel.try_recv() {
            self.take(request);
        }
        if is_needed {
            self.ready = self.taken.len();
        }
        self.ready = self.ready.checked_sub(1)?;
        let request = self.taken.pop_front();
        if self.taken.is_empty() {
            self.taken.shrink_to(IDLE_PROPOSALS_CAPACITY);
        }
        request
    }

    fn take(&mut self, request: SessionRequest) {
        if request.waits_since().is_none() {
            self.ready = self.taken.len() + 1;
        }
        self.taken.push_back(request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
    use crate::db::lane::LaneRequest;
    use crate::db::{ClientState, DatabaseConnection, Resources};
    use crate::vfs::Vfs;
    use crate::wire::tuple::WireParams;
    use std::pin::{Pin, pin};
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    /// Leader whose Raft thread is the test.
    struct Leader {
        resources: Arc<Resources>,
        requests: GroupedRequests,
    }

    impl Leader {
        fn new() -> Leader {
            Leader::with(ProposalGroup::default())
        }

        fn with(group: ProposalGroup) -> Leader {
            let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
            let (sender, receiver) = mpsc::unbounded_channel();
            let resources = Arc::new(
                Resources::new(vfs, Arc::default(), Arc::default(), sender).with_group(Arc::new(group)),
            );
            resources.leadership.begin();
            resources.leadership.publish(true, u64::MAX);
            Leader { requests: GroupedRequests::new(receiver, resources.group.clone()), resources }
        }

        fn open(&self) -> DatabaseConnection {
            DatabaseConnection::open(&self.resources, &"db".into(), Arc::new(|| ClientState::Waiting))
                .unwrap()
        }

        /// Executes a statement behind which sessions with these requests wait for the lane. They do not run
        /// before the test waits.
        async fn write_before(&self, requests: &[&'static str]) -> Vec<JoinHandle<()>> {
            let mut first = self.open();
            let lane = self.resources.registry.get(b"db").unwrap().lane.clone();
            let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
            let mut write = pin!(first.exec_sql("CREATE TABLE t (n)".into(), WireParams::none()));
            assert!(waits(write.as_mut()).await);
            let writers = self.queue_up(requests).await;
            drop(holder);
            assert!(waits(write).await);
            writers
        }

        /// Lets sessions with these requests wait for the lane, which must be taken.
        async fn queue_up(&self, requests: &[&'static str]) -> Vec<JoinHandle<()>> {
            let lane = self.resources.registry.get(b"db").unwrap().lane.clone();
            let before = lane.waiting();
            let begin = |&sql: &&'static str| {
                let mut writer = self.open();
                tokio::spawn(async move { drop(writer.exec_sql(sql.into(), WireParams::none()).await) })
            };
            let writers = requests.iter().map(begin).collect();
            while lane.waiting() < before + requests.len() {
                tokio::task::yield_now().await;
            }
            writers
        }

        /// Takes the requests that are ready, and returns their number.
        fn take_ready(&mut self) -> usize {
            std::iter::from_fn(|| self.requests.try_next()).count()
        }
    }

    /// Polls a request once, and returns whether it has not ended.
    async fn waits(mut request: Pin<&mut impl Future>) -> bool {
        std::future::poll_fn(|context| request.as_mut().poll(context).is_pending().into()).await
    }

    const WRITE: &str = "PRAGMA user_version = 1";

    /// Returns the sizes of the groups of a queue of writers, behind which no further ones arrive.
    fn groups(writers: usize, bytes: usize) -> Vec<usize> {
        let group = ProposalGroup::default();
        let waits: Vec<bool> = (0..writers).rev().map(|behind| group.add(bytes, behind)).collect();
        waits.split_inclusive(|waits| !waits).map(<[bool]>::len).collect()
    }

    #[test]
    fn a_group_ends_while_writers_are_left_or_when_it_is_large() {
        assert_eq!(groups(3, 1), [1, 1, 1]);
        assert_eq!(groups(24, 1), [16, 6, 1, 1]);
        assert_eq!(groups(9, GROUP_BYTES_MAX / 2), [2, 2, 2, 1, 1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_with_few_writers_behind_it_is_proposed_at_once() {
        let mut leader = Leader::new();
        leader.write_before(&[WRITE; GROUP_WRITERS_MIN - 1]).await;
        assert_eq!(leader.take_ready(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_waits_for_busy_client_threads_until_one_is_idle() {
        let mut leader = Leader::with(ProposalGroup::with_client_threads());
        leader.write_before(&[]).await;
        assert_eq!(leader.take_ready(), 0);
        leader.resources.group.thread_sleeps();
        assert_eq!(leader.take_ready(), 1);
        assert!(!leader.resources.group.add(1, 0), "a thread is idle");
        leader.resources.group.thread_wakes();
        assert!(leader.resources.group.add(1, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_thread_does_not_end_the_wait_for_a_queue_of_writers() {
        let mut leader = Leader::with(ProposalGroup::with_client_threads());
        leader.write_before(&[WRITE; GROUP_WRITERS_MIN]).await;
        leader.resources.group.thread_sleeps();
        assert_eq!(leader.take_ready(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_explicit_transaction_is_proposed_at_once() {
        let mut leader = Leader::new();
        let mut first = leader.open();
        first.exec_sql("BEGIN IMMEDIATE; CREATE TABLE t (n)".into(), WireParams::none()).await.unwrap();
        leader.queue_up(&[WRITE; GROUP_WRITERS_MIN]).await;
        assert!(waits(pin!(first.exec_sql("COMMIT".into(), WireParams::none()))).await);
        assert_eq!(leader.take_ready(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_waits_for_a_queue_of_writers_and_no_longer() {
        let mut leader = Leader::new();
        leader.write_before(&[WRITE; GROUP_WRITERS_MIN]).await;
        assert_eq!(leader.take_ready(), 0);
        let begin = Instant::now();
        let Some(SessionRequest::Propose(first)) = leader.requests.next().await else { panic!() };
        let Some(SessionRequest::Propose(second)) = leader.requests.try_next() else { panic!() };
        assert!(first.transaction < second.transaction);
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_that_needs_the_commit_of_the_group_ends_it_at_once() {
        let after_a_read = "BEGIN; SELECT * FROM sqlite_schema; CREATE TABLE u (n)";
        for sql in ["BEGIN IMMEDIATE", after_a_read] {
            let mut leader = Leader::new();
            leader.write_before(&[sql; GROUP_WRITERS_MIN]).await;
            let begin = Instant::now();
            assert!(matches!(leader.requests.next().await, Some(SessionRequest::Propose(_))));
            assert_eq!(begin.elapsed(), Duration::ZERO, "{sql}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_is_proposed_although_the_writers_behind_it_propose_nothing() {
        let mut leader = Leader::new();
        let writers = leader.write_before(&[WRITE; GROUP_WRITERS_MIN]).await;
        writers.iter().for_each(JoinHandle::abort);
        assert_eq!(leader.take_ready(), 0);
        let proposed = tokio::time::timeout(Duration::from_secs(3600), leader.requests.next()).await;
        assert!(matches!(proposed, Ok(Some(SessionRequest::Propose(_)))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_ends_the_group_and_stays_behind_it() {
        let mut leader = Leader::new();
        leader.write_before(&[WRITE; GROUP_WRITERS_MIN]).await;
        let done = oneshot::channel().0;
        let place = leader.resources.read_permit().await;
        leader.resources.send(SessionRequest::Read { done, place });
        assert!(matches!(leader.requests.try_next(), Some(SessionRequest::Propose(_))));
        assert!(matches!(leader.requests.try_next(), Some(SessionRequest::Read { .. })));
    }
}
