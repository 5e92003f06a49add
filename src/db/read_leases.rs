//! Implements [read leases], which let clients read their cached database pages without contacting the
//! leader.
//!
//! A *[page client]* runs its own SQLite on cached pages. For a linearizable read, it would have to ask the
//! leader before every transaction whether its cache is current. A *read lease* saves that round trip: the
//! leader promises that nothing is committed to the database for up to [`LEASE_MS_MAX`] (150 ms). A client
//! that has a lease is called a *holder*.
//!
//! Writers should not have to wait until the leases expire. So when a transaction is proposed, the leader
//! *recalls* the database's leases: it asks the holders to return them early. Replication runs at the same
//! time, and only the commit waits for the holders.
//!
//! ```text
//! writer   proposes ----------- replication -----------> commit
//! leader      | recalls the lease          ^                | sends the changed pages and a new lease
//!             v                            |                v
//! holder   stops reading ---------> returns the lease    reads again
//! ```
//!
//! So a holder stops reading once for each transaction. The writer normally loses little time, because the
//! round trip of the recall overlaps with the round trip of the replication.
//!
//! # Example
//!
//! Client R gets a lease at 0 ms that lasts until 150 ms. The database's last change is at index 40.
//!
//! * At 20 ms, a writer's transaction is proposed as entry 41, and the leader recalls the lease.
//! * At 21 ms, a quorum has stored entry 41. The leader does not commit it yet, because R may still be
//!   reading.
//! * R receives the recall, stops reading, and sends a request that returns the lease and asks for a new one.
//!   That request arrives at 22 ms.
//! * The leader commits entry 41 and replies to the writer. Then it sends R the changed pages and a new
//!   lease.
//!
//! If R had crashed, entry 41 would have been committed at 150 ms.
//!
//! # Why reads stay linearizable
//!
//! No transaction is committed while a client may still use a lease on an earlier state. Below, the
//! *pipeline* of a database is the list of its transactions that are executed but not yet committed.
//!
//! 1. A lease is granted only while the pipeline is empty, and it covers the committed state. A client that
//!    has returned a recalled lease therefore gets no new lease until the transaction is committed or has
//!    failed. A writer may race with the granting of a lease. The writer first adds its transaction to the
//!    pipeline, and then looks for holders to recall. The granting code first registers the new holder, and
//!    then checks the pipeline. So either the writer sees the holder, or the granting code sees the
//!    transaction and refuses the lease.
//! 2. Raft replicates the transaction, but does not commit it while the database has a holder. Delaying only
//!    the reply to the writer would not be enough, because followers and other clients can see whatever is
//!    committed.
//! 3. A client stops being a holder in only two ways. Either it returns the lease, which it does only after
//!    it has stopped using the lease. Or the lease expires. The client counts the lease's duration from when
//!    it asked for the lease, and the leader from when the request arrived, so the lease expires for the
//!    client first. A closed socket does not end a lease, because an application may close all its file
//!    descriptors and still read its cache afterwards.
//! 4. A later leader, or this server after a restart, knows nothing of the holders and could commit the
//!    entry. So our Raft implementation elects no new leader, not even the restarted server, until the last
//!    lease has expired ([`crate::raft::read_leases`]).
//! 5. Clients receive only pages of committed states, so a transaction that fails leaves nothing in their
//!    caches. A lagging server cannot send outdated pages either, because a request for pages names the
//!    wanted state by a checksum of its content.
//!
//! # Slow holders
//!
//! Raft commits in log order, so an entry that waits for a holder also delays the later entries of other
//! databases. Two rules limit the harm:
//!
//! * A holder whose connection has closed cannot return its lease. Writers then wait for that lease to expire
//!   *before* they execute, so that their entry does not block the log.
//! * If a holder delays a commit by more than 2 ms, the database grants no leases for a while: 10 ms for each
//!   millisecond beyond those 2 ms. For example, a delay of 5 ms causes a pause of 30 ms.
//!
//! [page client]: ../../docs/internals/glossary.md#page-client
//! [read leases]: ../../docs/internals/glossary.md#read-lease

use super::{ReadPermit, ReplicatedDatabase, RequestRefusal, Resources, SessionRequest};
use crate::config::LEASE_MS_MAX;
use crate::vfs::DatabaseDefect;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

/// The largest number of leases on one database. Each lease adds three messages to every write.
const HOLDERS_MAX: usize = 64;
/// How long a holder may delay a commit without consequences. Such delays are normal on a busy machine.
const TOLERATED_DELAY: Duration = Duration::from_millis(2);
/// The time without leases after a longer delay, as a multiple of the excess over [`TOLERATED_DELAY`]. So
/// slow holders cost the writers of a node about a tenth of the time.
const DELAY_PAUSE_FACTOR: u32 = 10;
/// How long a request for a lease waits until a lease can be granted. That is enough for an ordinary commit,
/// so the request that returns a recalled lease also gets the next lease.
const GRANT_WAIT: Duration = Duration::from_millis(20);

/// Statistics about the read leases of all databases of a node.
#[derive(Debug, Default)]
pub struct LeaseStats {
    /// The number of leases that are neither returned nor expired.
    pub held: AtomicU64,
    /// The number of leases that were granted since the node started.
    pub granted: AtomicU64,
    /// The number of times that a writer has had to wait for leases.
    pub recalls: AtomicU64,
    /// The number of leases that expired because their holders did not return them.
    pub lapsed: AtomicU64,
    /// The total time that writers have waited for leases, in microseconds.
    pub recall_us: AtomicU64,
    /// The end of the last delay that was counted, and the end of the pause that all delays so far have
    /// caused.
    delays: Mutex<Option<(Instant, Instant)>>,
}

impl LeaseStats {
    /// Records that a holder has delayed a commit from `begin` to `end`, beyond the tolerated delay. Returns
    /// the time until which the holder's database grants no leases.
    ///
    /// The pause is appended to the pauses of other databases. If the pauses overlapped, a slow client with
    /// leases on many databases could delay every commit.
    fn pause_after(&self, begin: Instant, end: Instant) -> Instant {
        let mut delays = self.delays.lock();
        let (counted_until, paused_until) = delays.unwrap_or((begin, end));
        let excess = end.saturating_duration_since(begin.max(counted_until));
        let paused_until = paused_until.max(end) + excess * DELAY_PAUSE_FACTOR;
        *delays = Some((counted_until.max(end), paused_until));
        paused_until
    }
}

/// The read leases on one database.
#[derive(Default)]
pub(super) struct DatabaseLeases {
    /// The length of [`LeaseHolders::all`]. It lets a writer skip the mutex if there are no holders.
    count: AtomicUsize,
    holders: Mutex<LeaseHolders>,
}

#[derive(Default)]
struct LeaseHolders {
    all: Vec<LeaseHolder>,
    /// The number of the newest lease.
    newest: u64,
    /// The time until which no lease is granted, because a holder has delayed a commit.
    paused_until: Option<Instant>,
}

struct LeaseHolder {
    number: u64,
    end: Instant,
    /// Wakes the holder's session, which then asks its client to return the lease.
    recall: Arc<Notify>,
    /// Whether the holder's session has dropped the lease, as when its connection closes. The lease can then
    /// only expire.
    is_lost: bool,
    /// The time since which a writer has been waiting for this holder.
    delays_since: Option<Instant>,
    figures: Arc<LeaseStats>,
}

impl LeaseHolders {
    /// Removes the expired leases, and the lease with the number `returned`. Returns whether a writer was
    /// waiting for one of these leases and is not waiting for any other.
    ///
    /// If a removed holder has delayed a writer for too long, the pause in granting starts here. It is not
    /// left to the writer, which may have given up.
    fn remove(&mut self, returned: Option<u64>, now: Instant) -> bool {
        let leaves = |holder: &LeaseHolder| holder.end <= now || Some(holder.number) == returned;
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

    /// If no lease can be granted at present, because of a pause or because there are too many holders,
    /// returns the earliest time at which one can.
    fn no_lease_before(&self, now: Instant) -> Option<Instant> {
        let ends = self.all.iter().map(|holder| holder.end);
        let has_room_at = if self.all.len() >= HOLDERS_MAX { ends.min() } else { None };
        self.paused_until.max(has_room_at).filter(|at| *at > now)
    }
}

impl DatabaseLeases {
    fn has_holders(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    /// Removes the expired leases, calls `change` with the remaining holders and the current time, and
    /// updates `count`.
    fn update<T>(&self, change: impl FnOnce(&mut LeaseHolders, Instant) -> T) -> T {
        let mut holders = self.holders.lock();
        let now = Instant::now();
        holders.remove(None, now);
        let result = change(&mut holders, now);
        self.count.store(holders.all.len(), Ordering::Release);
        result
    }

    /// Asks all holders to return their leases. Must be called after a transaction has entered the pipeline,
    /// not before.
    pub(super) fn recall(&self) {
        if self.has_holders() {
            self.update(|holders, _| {
                for holder in &holders.all {
                    holder.recall.notify_one();
                }
            });
        }
    }

    /// Waits until all leases whose holders are lost have expired, which takes at most [`LEASE_MS_MAX`].
    /// Writers call this before they execute, so that their entries do not block the log meanwhile.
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
            // Boxing keeps the timer of this rare wait from enlarging the future of every statement.
            Box::pin(sleep_until(end)).await;
        }
    }
}

impl ReplicatedDatabase {
    /// Whether a lease prevents the commit of this database's next transaction. Called by the Raft thread.
    ///
    /// `has_quorum` says that a quorum has stored the entry, so that only the holders delay the commit. Their
    /// delay is measured from then on, and the last holder that returns its lease wakes the Raft thread.
    pub fn is_leased(&self, has_quorum: bool) -> bool {
        let note_delay = |holders: &mut LeaseHolders, now| {
            for holder in &mut holders.all {
                holder.delays_since.get_or_insert(now);
            }
            !holders.all.is_empty()
        };
        self.leases.has_holders() && (!has_quorum || self.leases.update(note_delay))
    }

    fn is_between_transactions(&self) -> bool {
        self.vfs.drained() || self.vfs.has(DatabaseDefect::LeaseBeforeOutcome)
    }
}

/// A pending request to the Raft core for the guarantee on which a lease rests. The reply confirms the
/// leadership, and states for how long no other server, and no later process of this server, commits
/// anything.
///
/// This module uses tokio's clock, which stands still while the machine is suspended. That is safe, because
/// the leader requests this guarantee after the client's request has arrived. A suspension can then only make
/// the lease seem shorter to its holder and longer to writers.
pub(super) struct PendingGuarantee {
    period: u64,
    asked_at: Instant,
    answer: oneshot::Receiver<Result<Duration, RequestRefusal>>,
}

/// The Raft core's reply to a [`PendingGuarantee`]: nobody else commits anything until `end`.
#[derive(Clone, Copy)]
pub(super) struct LeaseGuarantee {
    /// The value of `Leadership::current_period` when the request was made.
    period: u64,
    /// The time from which the lease's duration counts.
    asked_at: Instant,
    pub(super) end: Instant,
}

impl PendingGuarantee {
    fn ask(resources: &Resources, place: ReadPermit) -> PendingGuarantee {
        let (done, answer) = oneshot::channel();
        let period = resources.leadership.current_period();
        let asked_at = Instant::now();
        resources.send(SessionRequest::ReadLease { done, place });
        PendingGuarantee { period, asked_at, answer }
    }

    /// Sends the request to the Raft thread, unless its queue of reads is full.
    pub(super) fn try_ask(resources: &Resources) -> Option<PendingGuarantee> {
        Some(PendingGuarantee::ask(resources, resources.try_read_permit()?))
    }

    /// Like [`PendingGuarantee::try_ask`], but sends no request if `database` cannot grant a lease at
    /// present.
    pub(super) fn for_reader(
        resources: &Resources,
        database: &ReplicatedDatabase,
    ) -> Option<PendingGuarantee> {
        let is_paused = || database.leases.update(|holders, now| holders.no_lease_before(now)).is_some();
        if database.is_between_transactions() && !is_paused() {
            PendingGuarantee::try_ask(resources)
        } else {
            None
        }
    }

    /// Returns the guarantee if it has already arrived. Does not wait.
    pub(super) fn if_given(mut self) -> Option<LeaseGuarantee> {
        let duration = self.answer.try_recv().ok()?.ok()?;
        Some(self.valid_for(duration))
    }

    /// Waits for the guarantee. Fails if this node is not the leader.
    pub(super) async fn given(mut self) -> Result<LeaseGuarantee, RequestRefusal> {
        let Ok(Ok(duration)) = (&mut self.answer).await else { return Err(RequestRefusal::NotLeader) };
        Ok(self.valid_for(duration))
    }

    fn valid_for(self, duration: Duration) -> LeaseGuarantee {
        LeaseGuarantee { period: self.period, asked_at: self.asked_at, end: self.asked_at + duration }
    }
}

/// The read lease of one client. If it is dropped without [`ReadLease::give_back`], as when the connection
/// closes, it stays in force until it expires, because the client may still be reading.
pub(super) struct ReadLease {
    /// Always `Some`, except while the lease is being returned or dropped.
    registration: Option<LeaseRegistration>,
    resources: Arc<Resources>,
    promised: LeaseGuarantee,
    renew_at: Instant,
    recall: Arc<Notify>,
    runtime: Handle,
}

/// The registration of a lease among the holders of its database. Dropping it removes the holder if the lease
/// was returned or has expired.
///
/// It also keeps the database open in the registry. Otherwise a database without content could be removed and
/// replaced by a new object, whose writers would know nothing of the lease.
struct LeaseRegistration {
    database: Arc<ReplicatedDatabase>,
    resources: Arc<Resources>,
    number: u64,
    is_returned: bool,
}

impl Drop for LeaseRegistration {
    fn drop(&mut self) {
        let returned = self.is_returned.then_some(self.number);
        if self.database.leases.update(|holders, now| holders.remove(returned, now)) {
            // Wake the Raft thread. Any request makes it check again whether the delayed entry may be
            // committed.
            self.resources.renew_lease();
        }
        let figures = &self.resources.leases;
        figures.held.fetch_sub(1, Ordering::Relaxed);
        figures.lapsed.fetch_add(u64::from(!self.is_returned), Ordering::Relaxed);
        self.resources.registry.close(&self.database);
    }
}

impl ReadLease {
    /// Asks for a lease on an open database, and waits up to [`GRANT_WAIT`] for the transactions in the
    /// pipeline to be decided. Returns `None` if no lease can be granted.
    ///
    /// The caller must first have recorded in the data directory that this node grants leases, so that the
    /// node waits for their expiry after a restart.
    pub(super) async fn request(
        resources: &Arc<Resources>,
        database: &ReplicatedDatabase,
    ) -> Result<Option<ReadLease>, RequestRefusal> {
        let asked_at = Instant::now();
        let deadline = asked_at + GRANT_WAIT;
        match database.leases.update(|holders, now| holders.no_lease_before(now)) {
            Some(earliest) if earliest >= deadline => return Ok(None),
            Some(earliest) => sleep_until(earliest).await,
            None => {}
        }
        let promised = PendingGuarantee::ask(resources, resources.read_permit().await).given().await?;
        let end = promised.end.min(asked_at + Duration::from_millis(LEASE_MS_MAX));
        let outcome = database.wait_published(database.void_count(), |_| database.is_between_transactions());
        // The result can be ignored: if the wait fails, `grant` refuses the lease.
        let _ = timeout_at(deadline.min(end), outcome).await;
        Ok(ReadLease::grant(resources, database, LeaseGuarantee { asked_at, end, ..promised }))
    }

    /// Grants a lease that ends with the guarantee `promised`. Returns `None` if the guarantee has expired,
    /// the pipeline is not empty, or the database grants no leases at present. After a grant, the committed
    /// view is current, and does not change while the lease lasts.
    pub(super) fn grant(
        resources: &Arc<Resources>,
        database: &ReplicatedDatabase,
        promised: LeaseGuarantee,
    ) -> Option<ReadLease> {
        let end = promised.end;
        let recall = Arc::new(Notify::new());
        let figures = &resources.leases;
        let (number, now) = database.leases.update(|holders, now| {
            // Count the new holder before checking the pipeline. A writer that adds a transaction after the
            // check then sees the count, and does not skip its recall.
            database.leases.count.store(holders.all.len() + 1, Ordering::Release);
            if end <= now || holders.no_lease_before(now).is_some() || !database.is_between_transactions() {
                return None;
            }
            holders.newest += 1;
            let number = holders.newest;
            let recall = recall.clone();
            let figures = figures.clone();
            holders.all.push(LeaseHolder {
                number,
                end,
                recall,
                is_lost: false,
                delays_since: None,
                figures,
            });
            Some((number, now))
        })?;
        figures.held.fetch_add(1, Ordering::Relaxed);
        figures.granted.fetch_add(1, Ordering::Relaxed);
        let database = resources.registry.open(&database.name).expect("the session has this database open");
        let lease = ReadLease {
            registration: Some(LeaseRegistration {
                database,
                resources: resources.clone(),
                number,
                is_returned: false,
            }),
            resources: resources.clone(),
            promised,
            renew_at: now + (end - now) / 2,
            recall,
            runtime: Handle::current(),
        };
        // The pipeline is also emptied when the leadership ends, although the next leader may still commit
        // its transactions. So the check above counts only if the leadership has lasted.
        if resources.leadership.current_period() != promised.period {
            lease.give_back();
            return None;
        }
        Some(lease)
    }

    pub(super) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Returns the duration of the lease, counted from the time at which it was requested.
    pub(super) fn duration(&self) -> Duration {
        self.promised.end - self.promised.asked_at
    }

    pub(super) fn end(&self) -> Instant {
        self.promised.end
    }

    /// Waits until the client must be asked to return the lease: a writer has recalled the lease, or half of
    /// it has passed.
    pub(super) async fn due(&self) {
        let _ = timeout_at(self.renew_at, self.recall.notified()).await;
    }

    /// Ends the lease early, because the client no longer uses it.
    pub(super) fn give_back(mut self) {
        if let Some(mut registration) = self.registration.take() {
            registration.is_returned = true;
        }
    }
}

impl Drop for ReadLease {
    fn drop(&mut self) {
        let end = self.end();
        let Some(mut registration) = self.registration.take() else { return };
        registration.is_returned = registration.database.vfs.has(DatabaseDefect::LeaseOutlivesSocket);
        if registration.is_returned || end <= Instant::now() {
            return;
        }
        registration.database.leases.update(|holders, _| {
            if let Some(own) = holders.all.iter_mut().find(|holder| holder.number == registration.number) {
                own.is_lost = true;
            }
        });
        self.runtime.spawn(async move {
            sleep_until(end).await;
            drop(registration);
        });
    }
}

#[cfg(test)]
#[path = "read_leases_test.rs"]
mod tests;
