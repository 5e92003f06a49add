//! Read leases of a database: promises to page clients that it does not change for some time, so that they
//! read their caches without asking.
//!
//! The Raft core promises that no other server or process commits ([`crate::raft::read_leases`]). This module
//! keeps away the writers of this node. A lease is granted only while the write lane is free and the pipeline
//! is empty. Whoever gets the lane *recalls* all leases at once, and waits until they are returned or over.
//!
//! A writer takes the lane and then counts the holders. A grant adds its holder and then looks at the lane.
//! So at least one of the two sees the other, and without holders a writer pays for one atomic load.
//!
//! Times are those of the runtime's clock, which stands still while the machine sleeps. That is safe: a lease
//! then seems shorter to its holder and longer to writers.

use super::{Refused, Registry, ReplicatedDatabase, Resources, SessionRequest};
use crate::config::LEASE_MS_MAX;
use crate::vfs::DatabaseDefect;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Largest number of leases of one database. Each costs every writer a message and an answer.
const HOLDERS_MAX: usize = 64;
/// Time after a write in which no lease is granted. A client that writes again and again returns sooner.
const QUIET: Duration = Duration::from_millis(1);
/// Time without leases after a recall, as a multiple of its duration. So slow holders cost the writers at
/// most a tenth of the time.
const RECALL_PAUSE_FACTOR: u32 = 10;
/// Longest time for which a request waits until a lease can be granted. It covers an ordinary commit, so that
/// a holder gets its next lease with the request by which it returns the recalled one.
const GRANT_WAIT: Duration = Duration::from_millis(20);

/// Figures about the read leases of all databases of a node.
#[derive(Debug, Default)]
pub struct LeaseFigures {
    /// Number of leases that are neither returned nor over.
    pub held: AtomicU64,
    /// Number of leases since the start.
    pub granted: AtomicU64,
    /// Number of times that a writer has waited for leases.
    pub recalls: AtomicU64,
    /// Number of leases that ran out, because their holders did not return them.
    pub lapsed: AtomicU64,
    /// Time that writers have waited in all recalls, in microseconds.
    pub recall_us: AtomicU64,
}

/// Read leases of one database.
#[derive(Default)]
pub(super) struct ReadLeases {
    /// Length of [`Holders::all`], for writers.
    count: AtomicUsize,
    holders: Mutex<Holders>,
    /// Notification that the last holder has left.
    returned: Notify,
    /// Whether a client has ever asked for a lease. Only then is `written_at` kept.
    is_wanted: AtomicBool,
    /// Time at which the newest transaction was published.
    written_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Holders {
    all: Vec<Holder>,
    /// Number of the newest lease.
    newest: u64,
    /// End of the pause after the last recall.
    paused_until: Option<Instant>,
}

struct Holder {
    number: u64,
    end: Instant,
    /// Wakes the session of the holder.
    recall: Arc<Notify>,
    recalled_at: Option<Instant>,
}

impl Holders {
    /// Removes the leases that are over, and the one that is returned now. A recalled one starts the pause.
    /// This does not depend on the writer, which may have given up.
    fn remove(&mut self, returned: Option<u64>, now: Instant) {
        let leaves = |holder: &Holder| holder.end <= now || Some(holder.number) == returned;
        for holder in self.all.iter().filter(|holder| leaves(holder)) {
            let left_at = now.min(holder.end);
            let took = holder.recalled_at.map(|at| left_at.saturating_duration_since(at));
            self.paused_until = self.paused_until.max(took.map(|took| left_at + took * RECALL_PAUSE_FACTOR));
        }
        self.all.retain(|holder| !leaves(holder));
    }
}

impl ReadLeases {
    /// Must be called before a transaction is published.
    pub(super) fn note_write(&self) {
        if self.is_wanted.load(Ordering::Relaxed) {
            *self.written_at.lock() = Some(Instant::now());
        }
    }

    /// Calls `change` with the leases that are not over, and keeps their count up to date.
    fn update<T>(&self, returned: Option<u64>, change: impl FnOnce(&mut Holders, Instant) -> T) -> T {
        let mut holders = self.holders.lock();
        let now = Instant::now();
        holders.remove(returned, now);
        let result = change(&mut holders, now);
        let count = holders.all.len();
        let was_held = self.count.swap(count, Ordering::AcqRel) > 0;
        drop(holders);
        if was_held && count == 0 {
            self.returned.notify_waiters();
        }
        result
    }

    /// Asks all holders for their leases. Returns the end of the first one; `None` if there is none.
    fn ask_back(&self) -> Option<Instant> {
        self.update(None, |holders, now| {
            for holder in holders.all.iter_mut().filter(|holder| holder.recalled_at.is_none()) {
                holder.recalled_at = Some(now);
                holder.recall.notify_one();
            }
            holders.all.iter().map(|holder| holder.end).min()
        })
    }

    async fn recall(&self, figures: &LeaseFigures) {
        let begin = Instant::now();
        let mut has_waited = false;
        loop {
            // Must precede the check. Otherwise a notification between the check and the wait would be lost.
            let returned = self.returned.notified();
            let Some(end) = self.ask_back() else { break };
            has_waited = true;
            let _ = timeout_at(end, returned).await;
        }
        if has_waited {
            figures.recalls.fetch_add(1, Ordering::Relaxed);
            figures.recall_us.fetch_add(begin.elapsed().as_micros() as u64, Ordering::Relaxed);
        }
    }
}

impl ReplicatedDatabase {
    /// Recalls the read leases, and waits until all are returned or over: at most for [`LEASE_MS_MAX`]. Must
    /// be called by a session that has got the lane, before it writes. May be cancelled.
    pub(super) async fn recall_leases(&self, figures: &LeaseFigures) {
        if self.leases.count.load(Ordering::Acquire) > 0 && !self.vfs.has(DatabaseDefect::WriterSkipsRecall) {
            // The box keeps the timer out of the future of every statement.
            Box::pin(self.leases.recall(figures)).await;
        }
    }

    /// Whether nothing is being written. The lane must be looked at first, because its holder fills the
    /// pipeline before it leaves.
    fn is_at_rest(&self) -> bool {
        self.lane.is_free() && self.vfs.drained()
    }

    /// Returns the time before which no lease can be granted, if that is in the future.
    fn no_lease_before(&self, holders: &Holders, now: Instant) -> Option<Instant> {
        let is_recalled = holders.all.iter().any(|holder| holder.recalled_at.is_some());
        let written_at =
            if is_recalled || !self.is_at_rest() { Some(now) } else { *self.leases.written_at.lock() };
        let ends = holders.all.iter().map(|holder| holder.end);
        let has_room_at = if holders.all.len() >= HOLDERS_MAX { ends.min() } else { None };
        written_at.map(|at| at + QUIET).max(holders.paused_until).max(has_room_at).filter(|at| *at > now)
    }

    /// Adds a holder unless there is an obstacle. Returns its number.
    fn add_holder(&self, end: Instant, recall: &Arc<Notify>) -> Option<u64> {
        self.leases.update(None, |holders, now| {
            // A writer that gets the lane after the check must not skip its recall.
            self.leases.count.store(holders.all.len() + 1, Ordering::Release);
            if self.no_lease_before(holders, now).is_some() {
                return None;
            }
            holders.newest += 1;
            let number = holders.newest;
            holders.all.push(Holder { number, end, recall: recall.clone(), recalled_at: None });
            Some(number)
        })
    }
}

/// Read lease that a session holds for its client. If it is dropped without [`ReadLease::give_back`], as when
/// the connection ends, it lasts until its end: the client may still be reading.
pub struct ReadLease {
    /// Always present, except while the lease is dropped.
    tenure: Option<Tenure>,
    duration: Duration,
    renew_at: Instant,
    recall: Arc<Notify>,
    runtime: Handle,
}

/// Place of a lease among the holders, which ends when this is dropped. It keeps the database in the
/// registry. Otherwise an empty one would be replaced by a new object, whose writers know nothing of the
/// lease.
struct Tenure {
    database: Arc<ReplicatedDatabase>,
    registry: Arc<Registry>,
    figures: Arc<LeaseFigures>,
    number: u64,
    end: Instant,
    is_returned: bool,
}

impl Drop for Tenure {
    fn drop(&mut self) {
        self.database.leases.update(self.is_returned.then_some(self.number), |_, _| ());
        self.figures.held.fetch_sub(1, Ordering::Relaxed);
        self.figures.lapsed.fetch_add(u64::from(!self.is_returned), Ordering::Relaxed);
        self.registry.close(&self.database);
    }
}

impl ReadLease {
    /// Asks for a lease of an open database, and waits a little if writers are in the way. With a lease, the
    /// committed view is up to date and stays so. The data directory must have its mark already.
    pub(super) async fn request(
        resources: &Resources,
        database: &Arc<ReplicatedDatabase>,
    ) -> Result<Option<ReadLease>, Refused> {
        let asked_at = Instant::now();
        let recall = Arc::new(Notify::new());
        database.leases.is_wanted.store(true, Ordering::Relaxed);
        while asked_at.elapsed() < GRANT_WAIT {
            match database.leases.update(None, |holders, now| database.no_lease_before(holders, now)) {
                Some(earliest) if earliest >= asked_at + GRANT_WAIT => break,
                Some(earliest) => {
                    sleep_until(earliest).await;
                    continue;
                }
                None => {}
            }
            let period = resources.leadership.current_period();
            let sent_at = Instant::now();
            let promised = promise(resources).await?;
            let end = (sent_at + promised).min(asked_at + Duration::from_millis(LEASE_MS_MAX));
            let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) else {
                break;
            };
            let Some(number) = database.add_holder(end, &recall) else { continue };
            let lease = ReadLease {
                tenure: Some(Tenure::begin(resources, database, number, end)),
                duration: end - asked_at,
                renew_at: end - left / 2,
                recall,
                runtime: Handle::current(),
            };
            // The end of a leadership empties the pipeline, although its transactions may be committed.
            if resources.leadership.current_period() != period {
                lease.give_back();
                return Err(Refused::NotLeader);
            }
            return Ok(Some(lease));
        }
        Ok(None)
    }

    /// Returns the duration of the lease, counted from the call of [`ReadLease::request`].
    pub(super) fn duration(&self) -> Duration {
        self.duration
    }

    /// Waits until the client must be asked for the lease: a writer recalls it, or half of it has passed.
    pub async fn due(&self) {
        let _ = timeout_at(self.renew_at, self.recall.notified()).await;
    }

    /// Waits for the end of the lease.
    pub async fn over(&self) {
        if let Some(tenure) = &self.tenure {
            sleep_until(tenure.end).await;
        }
    }

    /// Ends the lease, because the client does not use it any more.
    pub fn give_back(mut self) {
        if let Some(mut tenure) = self.tenure.take() {
            tenure.is_returned = true;
        }
    }
}

impl Drop for ReadLease {
    fn drop(&mut self) {
        if let Some(tenure) = self.tenure.take().filter(|tenure| tenure.end > Instant::now()) {
            self.runtime.spawn(async move {
                sleep_until(tenure.end).await;
                drop(tenure);
            });
        }
    }
}

impl Tenure {
    fn begin(resources: &Resources, database: &ReplicatedDatabase, number: u64, end: Instant) -> Tenure {
        let registry = resources.registry.clone();
        let figures = resources.leases.clone();
        let database = registry.open(&database.name).expect("the session has this database open");
        figures.held.fetch_add(1, Ordering::Relaxed);
        figures.granted.fetch_add(1, Ordering::Relaxed);
        Tenure { database, registry, figures, number, end, is_returned: false }
    }
}

/// Confirms a read. Returns for how long after the call no other server or process commits anything.
async fn promise(resources: &Resources) -> Result<Duration, Refused> {
    let place = resources.read_place().await;
    let (done, promised) = oneshot::channel();
    resources.send(SessionRequest::ReadLease { done, place });
    promised.await.unwrap_or(Err(Refused::NotLeader)).map_err(|_| Refused::NotLeader)
}

#[cfg(test)]
#[path = "read_leases_test.rs"]
mod tests;
