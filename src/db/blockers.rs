//! Write transactions as operators see and end them. A *blocker* is one that has kept other writers out of
//! the write lane for [`BLOCKER_AFTER`].
//!
//! An operator only leaves an *order*, under the lock with which the connection begins and finishes its
//! transactions. So an order never reaches a later transaction. The session of the blocker carries it out,
//! and tells the operator. If the transaction finishes first, its order is dropped, and the operator learns
//! that, too.

use super::lane::Lane;
use super::{Failure, Refused};
use crate::wire::failure;
use bytes::Bytes;
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// Time after the first wait or refusal of another writer from which a transaction is a blocker. It stays one
/// while nobody waits, because writers with a short busy timeout come and go.
const BLOCKER_AFTER: Duration = Duration::from_secs(3);
/// Longest wait of an operator for the session of a blocker. SQLite cannot be interrupted everywhere.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Result of an order that was carried out: the commit that must follow, if the end depends on one.
pub(super) type Ending = Result<Option<oneshot::Receiver<Result<(), Refused>>>, Failure>;

/// Write transaction of a connection, whichever it has at the moment. The connection shares it with reports.
pub struct WriteTransaction {
    database: Bytes,
    lane: Arc<Lane>,
    open: Mutex<Option<Open>>,
    /// Whether [`Open::order`] is set, for checks that take no lock.
    is_ordered: AtomicBool,
    ordered: Notify,
}

struct Open {
    began_at: Instant,
    /// Random number, from the first report on. So it means nothing on another server or after a restart.
    id: Option<u64>,
    order: Option<oneshot::Sender<Ending>>,
}

/// Transaction that keeps other writers out.
pub struct Blocker {
    /// Number by which an operator can end it.
    pub id: u64,
    /// Name of the database.
    pub database: Bytes,
    /// Time since it got the write lane.
    pub age: Duration,
    /// Time since the first other writer had to wait for it, or was refused.
    pub blocking: Duration,
}

impl WriteTransaction {
    pub(super) fn new(database: &Bytes, lane: &Arc<Lane>) -> Arc<WriteTransaction> {
        Arc::new(WriteTransaction {
            database: database.clone(),
            lane: lane.clone(),
            open: Mutex::default(),
            is_ordered: AtomicBool::new(false),
            ordered: Notify::new(),
        })
    }

    /// Must be called when the connection has the lane and is about to write. An open transaction goes on.
    pub(super) fn begin(&self) {
        self.open.lock().get_or_insert_with(|| Open { began_at: Instant::now(), id: None, order: None });
    }

    /// Must be called when the transaction is over, and before the lane is released. Returns the way to the
    /// operator who has ordered its end. Dropping that says that the order came too late.
    pub(super) fn finish(&self) -> Option<oneshot::Sender<Ending>> {
        let mut open = self.open.lock();
        self.is_ordered.store(false, Ordering::Relaxed);
        open.take()?.order
    }

    /// Whether an operator has ordered the end of the open transaction.
    pub fn is_ordered_to_end(&self) -> bool {
        self.is_ordered.load(Ordering::Relaxed)
    }

    /// Waits for such an order. Only the session of the connection may do so.
    pub async fn ordered_to_end(&self) {
        while !self.is_ordered_to_end() {
            self.ordered.notified().await;
        }
    }

    /// Returns the open transaction if it is a blocker.
    pub fn blocker(&self) -> Option<Blocker> {
        let mut open = self.open.lock();
        let open = open.as_mut()?;
        let blocking = self.lane.wanted_since()?.max(open.began_at).elapsed();
        if blocking < BLOCKER_AFTER {
            return None;
        }
        let id = *open.id.get_or_insert_with(|| RandomState::new().hash_one(open.began_at));
        Some(Blocker { id, database: self.database.clone(), age: open.began_at.elapsed(), blocking })
    }

    /// Ends the transaction with this id. After a success it can never commit, and the lane is released.
    pub async fn end(&self, id: u64) -> Result<(), Failure> {
        let ending = self.order(id)?;
        let ending = timeout(ORDER_TIMEOUT, ending).await.map_err(|_| failure::TRANSACTION_STILL_RUNS)?;
        match ending.map_err(|_| failure::NO_SUCH_BLOCKER)?? {
            Some(commit) => Ok(commit.await.unwrap_or(Err(Refused::LeadershipLost))?),
            None => Ok(()),
        }
    }

    fn order(&self, id: u64) -> Result<oneshot::Receiver<Ending>, failure::Failure> {
        let mut open = self.open.lock();
        let open = open.as_mut().filter(|open| open.id == Some(id)).ok_or(failure::NO_SUCH_BLOCKER)?;
        if open.order.as_ref().is_some_and(|earlier| !earlier.is_closed()) {
            return Err(failure::TRANSACTION_STILL_RUNS);
        }
        let (order, ending) = oneshot::channel();
        open.order = Some(order);
        self.is_ordered.store(true, Ordering::Relaxed);
        self.ordered.notify_one();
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
        assert!(transaction.is_ordered_to_end(), "the order stands");
        let commit = async { drop(transaction.finish()) };
        let (ended, ()) = tokio::join!(transaction.end(id), commit);
        assert_eq!(ended, Err(failure::NO_SUCH_BLOCKER.into()));

        transaction.begin();
        sleep(BLOCKER_AFTER).await;
        assert_ne!(transaction.blocker().unwrap().id, id);
        assert_eq!(transaction.end(id).await, Err(failure::NO_SUCH_BLOCKER.into()));
        assert!(!transaction.is_ordered_to_end());
    }
}
