//! Read leases of a database: promises to page clients that nothing is committed to it for some time, so that
//! they read their caches without asking.
//!
//! ```text
//! writer     propose ------ replication ------ commit, publish
//! leader        | recall              ^              | next lease, with the changed pages
//! holder        +--> stops reading ---+ asks again   +--> reads again
//! ```
//!
//! So a transaction costs a holder one pause, and the writer no round trip of its own.
//!
//! **Reads stay linearizable**, because no transaction is committed while a client may use an earlier lease:
//!
//! 1. A lease is granted only while the pipeline is empty, on the committed state. A writer fills the
//!    pipeline and then counts the holders; a grant counts its holder and then looks at the pipeline. So one
//!    of the two sees the other, and a holder that has answered a recall gets no lease before the outcome.
//! 2. The Raft core replicates the transaction, but does not commit it while the database has a holder.
//!    Delaying only the answer to the writer would not do: followers and other sessions show what is
//!    committed.
//! 3. A holder leaves by a request, which its client sends after it has stopped using the lease, or at the
//!    end of the lease, which the client's clock reaches first. The end of its socket does not count: a lease
//!    lingers after the last connection of a program, which may close all descriptors and then read again.
//! 4. A later leader or process may commit the entry without knowing the holders. The core keeps both away
//!    until the last lease has ended ([`crate::raft::read_leases`]).
//! 5. Clients get only pages of committed states, so a transaction that fails leaves nothing in their caches.
//!    Any server may send them, because a request names its state by the digest.
//!
//! A held entry also holds the later ones of other databases. So a writer waits *before* it executes for
//! holders that are known to be lost, and holders that delay commits prevent leases for a while.
//!
//! Times are those of the runtime's clock, which stands still while the machine sleeps. That is safe, because
//! each lease rests on a promise that was asked for after its request: it then seems shorter to its holder
//! and longer to writers.

use super::{ReadPlace, Refused, ReplicatedDatabase, Resources, SessionRequest};
use crate::config::LEASE_MS_MAX;
use crate::vfs::DatabaseDefect;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Largest number of leases of one database. Each costs every writer three messages.
const HOLDERS_MAX: usize = 64;
/// Delay of a commit that a holder may cause without consequences, as on a machine that is busy.
const TOLERATED_DELAY: Duration = Duration::from_millis(2);
/// Time without leases after a longer delay, as a multiple of the excess. So slow holders cost the writers of
/// a node about a tenth of the time.
const DELAY_PAUSE_FACTOR: u32 = 10;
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
    /// End of the last delay, and of the pause that all delays so far have caused.
    delays: Mutex<Option<(Instant, Instant)>>,
}

impl LeaseFigures {
    /// Notes a delay that is not tolerated. Returns the end of the pause for its database, which follows the
    /// pauses of other databases: otherwise a slow holder of many would delay every commit.
    fn pause_after(&self, begin: Instant, end: Instant) -> Instant {
        let mut delays = self.delays.lock();
        let (counted_until, paused_until) = delays.unwrap_or((begin, end));
        let excess = end.saturating_duration_since(begin.max(counted_until));
        let paused_until = paused_until.max(end) + excess * DELAY_PAUSE_FACTOR;
        *delays = Some((counted_until.max(end), paused_until));
        paused_until
    }
}

/// Read leases of one database.
#[derive(Default)]
pub(super) struct ReadLeases {
    /// Length of [`Holders::all`], so that without holders a writer takes no lock.
    count: AtomicUsize,
    holders: Mutex<Holders>,
}

#[derive(Default)]
struct Holders {
    all: Vec<Holder>,
    /// Number of the newest lease.
    newest: u64,
    /// End of the pause after the last delay.
    paused_until: Option<Instant>,
}

struct Holder {
    number: u64,
    end: Instant,
    /// Wakes the session of the holder.
    recall: Arc<Notify>,
    /// Whether its session cannot return the lease any more.
    is_lost: bool,
    /// Time since which a writer waits for this holder.
    delays_since: Option<Instant>,
    figures: Arc<LeaseFigures>,
}

impl Holders {
    /// Removes the leases that are over, and the one that is returned now. Returns whether a writer has
    /// waited for them, and for no other. The pause does not depend on the writer, which may have given up.
    fn remove(&mut self, returned: Option<u64>, now: Instant) -> bool {
        let leaves = |holder: &Holder| holder.end <= now || Some(holder.number) == returned;
        let mut longest = None;
        for holder in self.all.iter().filter(|holder| leaves(holder)) {
            let Some(since) = holder.delays_since else { continue };
            let left_at = now.min(holder.end);
            let delay = left_at.saturating_duration_since(since);
            if delay > TOLERATED_DELAY {
                self.paused_until = Some(holder.figures.pause_after(since + TOLERATED_DELAY, left_at));
            }
            if longest.as_ref().is_none_or(|(other, _)| *other < delay) {
                longest = Some((delay, holder.figures.clone()));
            }
        }
        self.all.retain(|holder| !leaves(holder));
        let Some((delay, figures)) = longest else { return false };
        if self.all.iter().any(|holder| holder.delays_since.is_some()) {
            return false;
        }
        figures.recalls.fetch_add(1, Ordering::Relaxed);
        figures.recall_us.fetch_add(delay.as_micros() as u64, Ordering::Relaxed);
        true
    }

    /// Returns the time before which no lease can be granted, if that is in the future.
    fn no_lease_before(&self, now: Instant) -> Option<Instant> {
        let ends = self.all.iter().map(|holder| holder.end);
        let has_room_at = if self.all.len() >= HOLDERS_MAX { ends.min() } else { None };
        self.paused_until.max(has_room_at).filter(|at| *at > now)
    }
}

impl ReadLeases {
    fn has_holders(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    /// Calls `change` with the leases that are not over, and keeps their count up to date.
    fn update<T>(&self, change: impl FnOnce(&mut Holders, Instant) -> T) -> T {
        let mut holders = self.holders.lock();
        let now = Instant::now();
        holders.remove(None, now);
        let result = change(&mut holders, now);
        self.count.store(holders.all.len(), Ordering::Release);
        result
    }

    /// Asks all holders for their leases. Must be called after a transaction has entered the pipeline.
    pub(super) fn recall(&self) {
        if self.has_holders() {
            self.update(|holders, _| holders.all.iter().for_each(|holder| holder.recall.notify_one()));
        }
    }

    /// Waits for the end of the leases that nobody will return: at most for [`LEASE_MS_MAX`].
    pub(super) async fn outlast_lost_holders(&self) {
        if !self.has_holders() {
            return;
        }
        let last_end = self.update(|holders, now| {
            let mut last_end = None;
            for holder in holders.all.iter_mut().filter(|holder| holder.is_lost) {
                holder.delays_since.get_or_insert(now);
                last_end = last_end.max(Some(holder.end));
            }
            last_end
        });
        if let Some(end) = last_end {
            // The box keeps the timer out of the future of every statement.
            Box::pin(sleep_until(end)).await;
        }
    }
}

impl ReplicatedDatabase {
    /// Whether a transaction in the pipeline must not be committed yet. If it `has_quorum`, the last holder
    /// that returns its lease wakes the Raft thread, which calls this.
    pub fn is_leased(&self, has_quorum: bool) -> bool {
        let note_delay = |holders: &mut Holders, now| {
            holders.all.iter_mut().for_each(|holder| _ = holder.delays_since.get_or_insert(now));
            !holders.all.is_empty()
        };
        self.leases.has_holders() && (!has_quorum || self.leases.update(note_delay))
    }

    fn is_between_transactions(&self) -> bool {
        self.vfs.drained() || self.vfs.has(DatabaseDefect::LeaseBeforeOutcome)
    }
}

/// Question to the Raft core, which confirms a read and tells for how long no other server or process commits
/// anything.
pub(super) struct Promise {
    period: u64,
    asked_at: Instant,
    answer: oneshot::Receiver<Result<Duration, Refused>>,
}

/// Answer to a [`Promise`].
#[derive(Clone, Copy)]
pub(super) struct Promised {
    /// Number of the leadership.
    period: u64,
    /// Time from which the lease counts.
    asked_at: Instant,
    pub(super) end: Instant,
}

impl Promise {
    fn ask(resources: &Resources, place: ReadPlace) -> Promise {
        let (done, answer) = oneshot::channel();
        let period = resources.leadership.current_period();
        let asked_at = Instant::now();
        resources.send(SessionRequest::ReadLease { done, place });
        Promise { period, asked_at, answer }
    }

    /// Asks unless the queue of reads is full.
    pub(super) fn try_ask(resources: &Resources) -> Option<Promise> {
        Some(Promise::ask(resources, resources.try_read_place()?))
    }

    /// Asks unless a lease of this database would have to wait.
    pub(super) fn for_reader(resources: &Resources, database: &ReplicatedDatabase) -> Option<Promise> {
        let is_paused = || database.leases.update(|holders, now| holders.no_lease_before(now)).is_some();
        if database.is_between_transactions() && !is_paused() { Promise::try_ask(resources) } else { None }
    }

    /// Returns the answer if it has arrived.
    pub(super) fn if_given(mut self) -> Option<Promised> {
        let duration = self.answer.try_recv().ok()?.ok()?;
        Some(self.lasting(duration))
    }

    pub(super) async fn given(mut self) -> Result<Promised, Refused> {
        let Ok(Ok(duration)) = (&mut self.answer).await else { return Err(Refused::NotLeader) };
        Ok(self.lasting(duration))
    }

    fn lasting(self, duration: Duration) -> Promised {
        Promised { period: self.period, asked_at: self.asked_at, end: self.asked_at + duration }
    }
}

/// Read lease of one client. If it is dropped without [`ReadLease::give_back`], as when the connection ends,
/// it lasts until its end: the client may still be reading.
pub(super) struct ReadLease {
    /// Always present, except while the lease is dropped.
    tenure: Option<Tenure>,
    resources: Arc<Resources>,
    promised: Promised,
    renew_at: Instant,
    recall: Arc<Notify>,
    runtime: Handle,
}

/// Place of a lease among the holders, which ends when this is dropped. It keeps the database in the
/// registry. Otherwise an empty one would be replaced by a new object, whose writers know nothing of the
/// lease.
struct Tenure {
    database: Arc<ReplicatedDatabase>,
    resources: Arc<Resources>,
    number: u64,
    is_returned: bool,
}

impl Drop for Tenure {
    fn drop(&mut self) {
        let returned = self.is_returned.then_some(self.number);
        if self.database.leases.update(|holders, now| holders.remove(returned, now)) {
            // Any request makes the Raft thread look at its held commit again.
            self.resources.renew_lease();
        }
        let figures = &self.resources.leases;
        figures.held.fetch_sub(1, Ordering::Relaxed);
        figures.lapsed.fetch_add(u64::from(!self.is_returned), Ordering::Relaxed);
        self.resources.registry.close(&self.database);
    }
}

impl ReadLease {
    /// Asks for a lease of an open database, and waits a little for the outcome of the transactions in the
    /// pipeline. The data directory must have its mark already.
    pub(super) async fn request(
        resources: &Arc<Resources>,
        database: &ReplicatedDatabase,
    ) -> Result<Option<ReadLease>, Refused> {
        let asked_at = Instant::now();
        let deadline = asked_at + GRANT_WAIT;
        match database.leases.update(|holders, now| holders.no_lease_before(now)) {
            Some(earliest) if earliest >= deadline => return Ok(None),
            Some(earliest) => sleep_until(earliest).await,
            None => {}
        }
        let promised = Promise::ask(resources, resources.read_place().await).given().await?;
        let end = promised.end.min(asked_at + Duration::from_millis(LEASE_MS_MAX));
        let outcome = database.wait_published(database.void_count(), |_| database.is_between_transactions());
        // If the wait fails, so does the grant.
        let _ = timeout_at(deadline.min(end), outcome).await;
        Ok(ReadLease::grant(resources, database, Promised { asked_at, end, ..promised }))
    }

    /// Grants a lease unless there is an obstacle. The committed view is then up to date, and stays so.
    pub(super) fn grant(
        resources: &Arc<Resources>,
        database: &ReplicatedDatabase,
        promised: Promised,
    ) -> Option<ReadLease> {
        let end = promised.end;
        let recall = Arc::new(Notify::new());
        let figures = &resources.leases;
        let (number, now) = database.leases.update(|holders, now| {
            // A writer that fills the pipeline after the check must not skip its recall.
            database.leases.count.store(holders.all.len() + 1, Ordering::Release);
            if end <= now || holders.no_lease_before(now).is_some() || !database.is_between_transactions() {
                return None;
            }
            holders.newest += 1;
            let number = holders.newest;
            let recall = recall.clone();
            let figures = figures.clone();
            holders.all.push(Holder { number, end, recall, is_lost: false, delays_since: None, figures });
            Some((number, now))
        })?;
        figures.held.fetch_add(1, Ordering::Relaxed);
        figures.granted.fetch_add(1, Ordering::Relaxed);
        let database = resources.registry.open(&database.name).expect("the session has this database open");
        let lease = ReadLease {
            tenure: Some(Tenure { database, resources: resources.clone(), number, is_returned: false }),
            resources: resources.clone(),
            promised,
            renew_at: now + (end - now) / 2,
            recall,
            runtime: Handle::current(),
        };
        // The end of a leadership empties the pipeline, although its transactions may be committed.
        if resources.leadership.current_period() != promised.period {
            lease.give_back();
            return None;
        }
        Some(lease)
    }

    pub(super) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Returns the duration of the lease, counted from its request.
    pub(super) fn duration(&self) -> Duration {
        self.promised.end - self.promised.asked_at
    }

    pub(super) fn end(&self) -> Instant {
        self.promised.end
    }

    /// Waits until the client must be asked for the lease: a writer recalls it, or half of it has passed.
    pub(super) async fn due(&self) {
        let _ = timeout_at(self.renew_at, self.recall.notified()).await;
    }

    /// Ends the lease, because the client does not use it any more.
    pub(super) fn give_back(mut self) {
        if let Some(mut tenure) = self.tenure.take() {
            tenure.is_returned = true;
        }
    }
}

impl Drop for ReadLease {
    fn drop(&mut self) {
        let end = self.end();
        let Some(mut tenure) = self.tenure.take() else { return };
        tenure.is_returned = tenure.database.vfs.has(DatabaseDefect::LeaseOutlivesSocket);
        if tenure.is_returned || end <= Instant::now() {
            return;
        }
        tenure.database.leases.update(|holders, _| {
            let own = holders.all.iter_mut().filter(|holder| holder.number == tenure.number);
            own.for_each(|holder| holder.is_lost = true);
        });
        self.runtime.spawn(async move {
            sleep_until(end).await;
            drop(tenure);
        });
    }
}

#[cfg(test)]
#[path = "read_leases_test.rs"]
mod tests;
