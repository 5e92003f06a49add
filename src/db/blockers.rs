//! Lets an operator find and end a write transaction that blocks other writers.
//!
//! A database has one writer at a time. If a client leaves its write transaction open, all other writers wait
//! or fail with "database is locked". A transaction that has kept other writers out for [`BLOCKER_AFTER`] is
//! called a *blocker*. The node lists each blocker in a status table with an id, and an operator can send
//! that id in an END_TRANSACTION request.
//!
//! The operator's request is served by another task than the blocker's connection, so it cannot roll the
//! transaction back itself. [`WriteTransaction::end`] only records an end request and waits. The task that
//! owns the connection sees the end request, ends the transaction, and reports the result.
//!
//! The blocker may finish by itself meanwhile, and the end request must then not hit the connection's next
//! transaction. So the end request is recorded under the mutex that the connection also takes to start and
//! finish a transaction. A transaction that finishes removes any end request that is pending for it, and the
//! operator gets the error [`failure::NO_SUCH_BLOCKER`].

use super::lane::Lane;
use super::{RequestFailure, RequestRefusal};
use crate::wire::failure;
use bytes::Bytes;
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// How long a transaction must have been in the way before it counts as a blocker. The time starts when
/// another writer first waits for the transaction or is refused. The transaction remains a blocker even while
/// nobody is waiting, because writers with a short busy timeout come and go.
const BLOCKER_AFTER: Duration = Duration::from_secs(3);
/// How long an operator waits for the blocker's session to carry out an end request. The session may not
/// react, because SQLite cannot be interrupted at every point.
const END_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of an end request that a session has carried out. `Ok(Some(receiver))` means that the end is
/// final only when a further log entry is committed, and `receiver` reports that commit. Page clients need
/// such an entry.
pub(super) type EndRequestResult =
    Result<Option<oneshot::Receiver<Result<(), RequestRefusal>>>, RequestFailure>;

/// Tracks the write transaction that a connection currently has open, if any. One object lasts for all
/// transactions of the connection, which shares it with the status tables.
pub struct WriteTransaction {
    database: Bytes,
    lane: Arc<Lane>,
    open: Mutex<Option<OpenWriteTransaction>>,
    /// Whether [`OpenWriteTransaction::end_request`] is set. Running statements check this flag, so that they
    /// need not take the mutex.
    has_end_request: AtomicBool,
    end_signal: Notify,
}

struct OpenWriteTransaction {
    began_at: Instant,
    /// The id that operators use. It is drawn at random when the transaction is first reported as a blocker,
    /// so that an id from another server or from before a restart matches nothing.
    id: Option<u64>,
    // Set when an operator has asked to end the transaction. The result is sent through this channel.
    end_request: Option<oneshot::Sender<EndRequestResult>>,
}

/// A description of a transaction that keeps other writers out, for the status table.
pub struct BlockerReport {
    /// The id that an operator passes to [`WriteTransaction::end`].
    pub id: u64,
    /// The name of the database whose writers are blocked.
    pub database: Bytes,
    /// The time since the transaction took the database's write lane.
    pub age: Duration,
    /// The time since another writer first had to wait for the transaction, or was refused.
    pub blocking: Duration,
}

impl WriteTransaction {
    pub(super) fn new(database: &Bytes, lane: &Arc<Lane>) -> Arc<WriteTransaction> {
        Arc::new(WriteTransaction {
            database: database.clone(),
            lane: lane.clone(),
            open: Mutex::default(),
            has_end_request: AtomicBool::new(false),
            end_signal: Notify::new(),
        })
    }

    /// Records the start of a write transaction, unless one is already open. Must be called when the
    /// connection holds the write lane and is about to write.
    pub(super) fn begin(&self) {
        self.open.lock().get_or_insert_with(|| OpenWriteTransaction {
            began_at: Instant::now(),
            id: None,
            end_request: None,
        });
    }

    /// Records the end of the transaction. Must be called before the write lane is released.
    ///
    /// If an operator has asked to end the transaction, returns the channel for the reply. Dropping that
    /// channel tells the operator that the request came too late.
    pub(super) fn finish(&self) -> Option<oneshot::Sender<EndRequestResult>> {
        let mut open = self.open.lock();
        self.has_end_request.store(false, Ordering::Relaxed);
        open.take()?.end_request
    }

    /// Whether an operator has asked to end the open transaction.
    pub fn is_end_requested(&self) -> bool {
        self.has_end_request.load(Ordering::Relaxed)
    }

    /// Waits until an operator asks to end the open transaction. Only the session that owns the connection
    /// may call this, because only one waiter is woken.
    pub async fn end_requested(&self) {
        while !self.is_end_requested() {
            self.end_signal.notified().await;
        }
    }

    /// Returns the open transaction if it is a blocker.
    pub fn blocker(&self) -> Option<BlockerReport> {
        let mut open = self.open.lock();
        let open = open.as_mut()?;
        let blocking = self.lane.wanted_since()?.max(open.began_at).elapsed();
        if blocking < BLOCKER_AFTER {
            return None;
        }
        let id = *open.id.get_or_insert_with(|| RandomState::new().hash_one(open.began_at));
        Some(BlockerReport { id, database: self.database.clone(), age: open.began_at.elapsed(), blocking })
    }

    /// Ends the open transaction if it has this id, on behalf of an operator. After `Ok`, the transaction can
    /// never commit, and the write lane has been released.
    pub async fn end(&self, id: u64) -> Result<(), RequestFailure> {
        let ending = self.request_end(id)?;
        let ending =
            timeout(END_REQUEST_TIMEOUT, ending).await.map_err(|_| failure::TRANSACTION_STILL_RUNS)?;
        match ending.map_err(|_| failure::NO_SUCH_BLOCKER)?? {
            Some(commit) => Ok(commit.await.unwrap_or(Err(RequestRefusal::LeadershipLost))?),
            None => Ok(()),
        }
    }

    fn request_end(&self, id: u64) -> Result<oneshot::Receiver<EndRequestResult>, failure::Failure> {
        let mut open = self.open.lock();
        let open = open.as_mut().filter(|open| open.id == Some(id)).ok_or(failure::NO_SUCH_BLOCKER)?;
        if open.end_request.as_ref().is_some_and(|earlier| !earlier.is_closed()) {
            return Err(failure::TRANSACTION_STILL_RUNS);
        }
        let (order, ending) = oneshot::channel();
        open.end_request = Some(order);
        self.has_end_request.store(true, Ordering::Relaxed);
        self.end_signal.notify_one();
        Ok(ending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::lane::{LaneGuard, LaneRequest};
    use tokio::time::sleep;

    fn open_transaction(lane: &Arc<Lane>) -> (Arc<WriteTransaction>, LaneGuard) {
        let transaction = WriteTransaction::new(&"test".into(), lane);
        let guard = lane.try_acquire().unwrap();
        transaction.begin();
        (transaction, guard)
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_is_a_blocker_only_some_time_after_it_has_kept_somebody_out() {
        let lane = Arc::default();
        let (transaction, guard) = open_transaction(&lane);
        sleep(10 * BLOCKER_AFTER).await;
        assert!(transaction.blocker().is_none(), "nobody has wanted to write");
        assert!(lane.acquire(Duration::ZERO, LaneRequest::Within(Duration::ZERO)).await.is_err());
        assert!(transaction.blocker().is_none());
        sleep(BLOCKER_AFTER).await;
        let blocker = transaction.blocker().unwrap();
        assert_eq!((blocker.age, blocker.blocking), (11 * BLOCKER_AFTER, BLOCKER_AFTER));
        transaction.finish();
        drop(guard);

        let (next, _guard) = open_transaction(&lane);
        sleep(BLOCKER_AFTER).await;
        assert!(next.blocker().is_none(), "the refusal was not its fault");
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_never_reaches_a_later_transaction_of_the_connection() {
        let lane = Arc::default();
        let (transaction, _guard) = open_transaction(&lane);
        assert!(lane.try_acquire().is_none());
        sleep(BLOCKER_AFTER).await;
        let id = transaction.blocker().unwrap().id;
        assert_eq!(transaction.end(id).await, Err(failure::TRANSACTION_STILL_RUNS.into()));
        assert!(transaction.is_end_requested(), "the order stands");
        let commit = async { drop(transaction.finish()) };
        let (ended, ()) = tokio::join!(transaction.end(id), commit);
        assert_eq!(ended, Err(failure::NO_SUCH_BLOCKER.into()));

        transaction.begin();
        sleep(BLOCKER_AFTER).await;
        assert_ne!(transaction.blocker().unwrap().id, id);
        assert_eq!(transaction.end(id).await, Err(failure::NO_SUCH_BLOCKER.into()));
        assert!(!transaction.is_end_requested());
    }
}
