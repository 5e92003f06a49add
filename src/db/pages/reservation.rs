//! Reserves a database's write lock for an application that uses the database exclusively, so that it regains
//! the lock after a failover.
//!
//! An application in SQLite's exclusive locking mode assumes that nobody else writes. Such an application may
//! open a replicated database through the [mount]. The process that serves the mount is a client of the
//! cluster, and holds the database's write lock on the leader for the application. But that lock ends when
//! the connection breaks or the leader changes. Another writer that is already waiting would then get the
//! lock first, and the application's next commit would fail with a conflict.
//!
//! So this client also registers a *reservation* ([`LockReservation`]) on every server, because any of them
//! may be the next leader. It does so by periodically sending each server the request KEEP, with a flag set.
//! If a lock is free but reserved, the leader keeps other writers out for [`GRACE`] (3 s). In that time the
//! client reconnects and *renews* its lock: it sends a lock request that is marked as a renewal, and
//! reservations do not hold such requests back.
//!
//! For example, leader S1 crashes, and S2 is elected. Another writer reaches S2 first. The lock is free, but
//! reserved, so S2 makes that writer wait, and checks again every 20 ms. The client with the reservation
//! arrives 100 ms later and renews its lock. If it had not come within 3 s, the other writer would have
//! proceeded.
//!
//! A reservation only avoids failed commits; every commit is still checked for conflicts.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::db::lane::LaneGuard;
use crate::db::{DatabaseRegistry, ReplicatedDatabase};
use crate::wire::failure::{DATABASE_LOCKED, Failure};
use crate::wire::token::FencingToken;

/// The longest time for which a reservation delays other writers, counted from the arrival of the first such
/// writer. A reservation also outlives its connection by this long.
const GRACE: Duration = Duration::from_secs(3);
/// The interval at which a writer that is kept out tries again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// The reservations of one database's write lock.
#[derive(Debug, Default)]
pub struct LockReservations {
    /// Whether `claims` may contain a reservation. If not, writers skip the mutex.
    is_used: AtomicBool,
    list: Mutex<ReservationList>,
}

#[derive(Debug, Default)]
struct ReservationList {
    /// One element for each reservation: the fencing token of its client, if the client has one.
    tokens: Vec<Option<FencingToken>>,
    /// The last reservation whose connection has ended: the time until which it still counts, and its token.
    lost: Option<(Instant, Option<FencingToken>)>,
    /// The time until which other writers are kept out. It is set when the first such writer arrives, or to
    /// the present when the exclusive client releases the lock. `None` means that the whole grace period is
    /// still available.
    grace_end: Option<Instant>,
}

impl ReservationList {
    fn exist(&self, now: Instant) -> bool {
        !self.tokens.is_empty() || self.lost.as_ref().is_some_and(|(until, _)| now < *until)
    }
}

/// The reservation that one connection has made. If it is dropped without [`LockReservation::withdraw`], as
/// when the connection breaks, it remains in force for [`GRACE`].
pub struct LockReservation {
    database: Arc<ReplicatedDatabase>,
    token: Option<FencingToken>,
    is_withdrawn: bool,
}

impl LockReservation {
    /// Reserves the write lock of `database`. On the leader, the first reservation takes effect only after
    /// the client's next renewal. The client may have released the lock meanwhile, with an UNLOCK that
    /// overtook this KEEP.
    pub fn new(
        database: Arc<ReplicatedDatabase>,
        token: Option<FencingToken>,
        is_leading: bool,
    ) -> LockReservation {
        let now = Instant::now();
        let mut claims = database.reservation.list.lock();
        if !claims.exist(now) {
            claims.grace_end = is_leading.then_some(now);
        }
        claims.tokens.push(token.clone());
        database.reservation.is_used.store(true, Ordering::Release);
        drop(claims);
        LockReservation { database, token, is_withdrawn: false }
    }

    /// Ends the reservation at once, without a grace period.
    pub fn withdraw(mut self) {
        self.is_withdrawn = true;
    }
}

impl Drop for LockReservation {
    fn drop(&mut self) {
        let mut claims = self.database.reservation.list.lock();
        let Some(position) = claims.tokens.iter().position(|token| *token == self.token) else { return };
        let token = claims.tokens.swap_remove(position);
        claims.lost = (!self.is_withdrawn).then(|| (Instant::now() + GRACE, token));
    }
}

impl LockReservations {
    fn with_list<T: Default>(&self, use_claims: impl FnOnce(&mut ReservationList, Instant) -> T) -> T {
        if !self.is_used.load(Ordering::Acquire) {
            return T::default();
        }
        let now = Instant::now();
        let mut claims = self.list.lock();
        if !claims.exist(now) {
            self.is_used.store(false, Ordering::Release);
            return T::default();
        }
        use_claims(&mut claims, now)
    }

    /// Records that the exclusive client has renewed the lock, so that its next loss of the lock gets the
    /// whole grace period.
    pub(super) fn renew(&self) {
        self.with_list(|claims, _| claims.grace_end = None);
    }

    /// Lets other writers in until the exclusive client next renews the lock.
    pub(super) fn release(&self) {
        self.with_list(|claims, now| claims.grace_end = Some(now));
    }

    /// Whether another writer that has just got the write lane must release it again. The first such call
    /// starts the grace period.
    pub(super) fn keeps_out(&self) -> bool {
        self.with_list(|claims, now| now < *claims.grace_end.get_or_insert(now + GRACE))
    }

    /// Removes the reservations whose tokens are fenced. A reservation whose token cannot be checked stays.
    fn remove_fenced(&self, registry: &DatabaseRegistry) {
        let tokens: Vec<FencingToken> = self.with_list(|claims, _| {
            let lost = claims.lost.iter().map(|(_, token)| token);
            claims.tokens.iter().chain(lost).flatten().cloned().collect()
        });
        for fenced in tokens.iter().filter(|token| registry.is_fenced(token).unwrap_or(false)) {
            let mut claims = self.list.lock();
            claims.tokens.retain(|token| token.as_ref() != Some(fenced));
            claims.lost.take_if(|(_, token)| token.as_ref() == Some(fenced));
        }
    }

    /// Takes the write lane with `acquire`, for a writer that has no reservation. While a reservation keeps
    /// the writer out, releases the lane and tries again. Fails when the pauses between attempts add up to
    /// `max_wait`.
    pub async fn pass<F: Future<Output = Result<LaneGuard, Failure>>>(
        &self,
        registry: &DatabaseRegistry,
        max_wait: Option<Duration>,
        acquire: impl Fn() -> F,
    ) -> Result<LaneGuard, Failure> {
        let mut waited = Duration::ZERO;
        loop {
            let lane = acquire().await?;
            // A reservation does not count if its application has lost the lock of `dqlite run --lock`, and
            // so was replaced by another instance. See `db::fencing`.
            self.remove_fenced(registry);
            if !self.keeps_out() {
                return Ok(lane);
            }
            drop(lane);
            if max_wait.is_some_and(|max_wait| waited >= max_wait) {
                return Err(DATABASE_LOCKED);
            }
            sleep(RETRY_BACKOFF).await;
            waited += RETRY_BACKOFF;
        }
    }
}
