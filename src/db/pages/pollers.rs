//! Keeps clients that poll for a database's write lock from starving.
//!
//! A *[page client]* runs its own SQLite and asks the leader for the write lock with a LOCK request. Most
//! writers wait for the lock in a FIFO queue on the leader. But if the application has installed its own
//! SQLite busy handler, LOCK must not wait there, because the application expects that handler to be called,
//! for example to let its other threads run. Such a client, a *poller*, is refused at once and tries again
//! later. A released lock passes directly to the next writer in the queue, so a poller never finds the lock
//! free as long as any writer is queued.
//!
//! So once a poller has been refused [`STARVING_REFUSALS`] times in a row, a background task joins the lock's
//! queue on behalf of all pollers of the database. When the task gets the lock, it *reserves* the lock: it
//! holds the lock so that the longest-waiting poller can take it over with its next LOCK. That poller may
//! have given up, so the reservation has a time limit, which is computed from the intervals between the
//! poller's attempts. At that limit the reservation expires, and the lock passes to the next writer in the
//! queue.
//!
//! For example, two writers keep the queue occupied, and poller P tries every 10 ms. At P's fourth refusal,
//! the task joins the queue. When its turn comes, the task holds the lock for up to 40 ms: twice P's longest
//! interval, plus 20 ms of slack. P's next attempt arrives within 10 ms and gets the lock.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use crate::db::ReplicatedDatabase;
use crate::db::lane::{LaneGuard, LaneRequest, STALL_MS};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The number of consecutive refusals from which a poller counts as starving. With SQLite's built-in busy
/// handler, a client is refused three times and then waits in the queue, so it never reaches this number.
const STARVING_REFUSALS: u32 = 4;
/// The longest interval between two refusals that still count as consecutive. Also the longest reservation.
const POLL_GAP_MAX: Duration = Duration::from_millis(250);
/// The time that a reservation lasts beyond twice the poller's longest interval, to allow for a busy machine.
const RESERVATION_SLACK: Duration = Duration::from_millis(20);
/// The pause after a reservation before the next one, as a multiple of the reservation's duration. So pollers
/// that are slow or have given up cost the other writers at most a fifth of the time.
const RESERVATION_PAUSE_FACTOR: u32 = 4;
/// How often a LOCK request checks whether a reservation has ended.
const RESERVATION_CHECK_PERIOD: Duration = Duration::from_millis(1);
/// How long the background task stays in the lane's queue while that queue makes no progress.
const PLACE_TIMEOUT: Duration = Duration::from_secs(60);

/// A series of consecutive refusals of one connection.
struct Streak {
    refusals: u32,
    first_at: Instant,
    last_at: Instant,
    longest_gap: Duration,
}

impl Streak {
    fn is_starving(&self, now: Instant) -> bool {
        self.refusals >= STARVING_REFUSALS && now <= self.last_at + POLL_GAP_MAX
    }
}

#[derive(Default)]
struct PollersState {
    /// The current series of each poller, by the poller's number.
    streaks: BTreeMap<u64, Streak>,
    last_number: u64,
    /// Whether the background task [`keep_place`] is running.
    has_place: bool,
    reserved: Option<LaneGuard>,
    /// The end of the pause after the last reservation.
    paused_until: Option<Instant>,
}

impl PollersState {
    /// Returns the series of the starving poller that has been trying for longest.
    fn longest_starving(&self) -> Option<&Streak> {
        let now = Instant::now();
        self.streaks.values().filter(|streak| streak.is_starving(now)).min_by_key(|streak| streak.first_at)
    }
}

/// The polling clients of one database, and the write lane while it is reserved for them.
#[derive(Default)]
pub(in crate::db) struct Pollers {
    state: Mutex<PollersState>,
    /// Wakes the background task when a poller has taken the reserved lane, or no poller is left to take it.
    reservation_ended: Notify,
}

/// Represents a connection whose last LOCK did not want to wait and was refused. Dropping it ends the
/// connection's series of refusals.
pub(super) struct LockPoller {
    database: Arc<ReplicatedDatabase>,
    number: u64,
}

impl LockPoller {
    pub(super) fn new(database: &Arc<ReplicatedDatabase>) -> LockPoller {
        let mut state = database.pollers.state.lock();
        state.last_number += 1;
        LockPoller { database: database.clone(), number: state.last_number }
    }

    /// Records a refusal. If this poller is starving, starts the background task that queues for the lane,
    /// unless the task is running or the pause after a reservation still lasts.
    pub(super) fn note_refusal(&self) {
        let mut state = self.database.pollers.state.lock();
        let now = Instant::now();
        let new = || Streak { refusals: 0, first_at: now, last_at: now, longest_gap: Duration::ZERO };
        let streak = state.streaks.entry(self.number).or_insert_with(new);
        if now > streak.last_at + POLL_GAP_MAX {
            *streak = new();
        }
        streak.refusals = streak.refusals.saturating_add(1);
        streak.longest_gap = streak.longest_gap.max(now - streak.last_at);
        streak.last_at = now;
        if streak.is_starving(now) && !state.has_place && state.paused_until.is_none_or(|end| end <= now) {
            state.has_place = true;
            tokio::spawn(keep_place(self.database.clone()));
        }
    }

    /// Takes the lane if it is reserved, and this poller is starving and has been trying at least half as
    /// long as any other poller.
    ///
    /// A reservation does not belong to the longest-waiting connection alone, because a process may send each
    /// attempt on a different connection.
    pub(super) fn take_reserved(&self) -> Option<LaneGuard> {
        let pollers = &self.database.pollers;
        let mut state = pollers.state.lock();
        state.reserved.as_ref()?;
        let own = state.streaks.get(&self.number).filter(|own| own.is_starving(Instant::now()))?;
        if 2 * own.first_at.elapsed() < state.longest_starving()?.first_at.elapsed() {
            return None;
        }
        pollers.reservation_ended.notify_waiters();
        state.reserved.take()
    }
}

impl Drop for LockPoller {
    fn drop(&mut self) {
        let pollers = &self.database.pollers;
        let mut state = pollers.state.lock();
        state.streaks.remove(&self.number);
        if state.reserved.is_some() && state.longest_starving().is_none() {
            pollers.reservation_ended.notify_waiters();
        }
    }
}

impl Pollers {
    /// Whether any poller was refused so recently that it is expected to try again.
    pub(super) fn are_active(&self) -> bool {
        self.state.lock().streaks.values().any(|streak| streak.last_at.elapsed() <= POLL_GAP_MAX)
    }

    /// Waits until no poller is starving.
    async fn gone(&self) {
        while self.state.lock().longest_starving().is_some() {
            sleep(POLL_GAP_MAX).await;
        }
    }

    /// Holds the lane until a poller takes it, or until the longest-waiting poller should have tried again.
    async fn reserve(&self, lane: LaneGuard) {
        // Subscribe before the lane is reserved. Otherwise a notification before the wait would be lost.
        let ended = self.reservation_ended.notified();
        let begin = Instant::now();
        let limit = {
            let mut state = self.state.lock();
            let Some(gap) = state.longest_starving().map(|streak| streak.longest_gap) else { return };
            state.reserved = Some(lane);
            POLL_GAP_MAX.min(2 * gap + RESERVATION_SLACK)
        };
        let _ = timeout(limit, ended).await;
        let mut state = self.state.lock();
        state.reserved = None;
        state.paused_until = Some(Instant::now() + begin.elapsed().min(limit) * RESERVATION_PAUSE_FACTOR);
    }
}

/// Takes the lane for a LOCK without a wait. Returns `None` if a writer holds the lane.
///
/// If the lane is only reserved, or is kept as another client's idle lock, this waits for the reservation to
/// end or for the idle lock to be recalled. An application expects that a SQLite file is never locked while
/// nobody writes.
pub(super) async fn take_unless_written(
    database: &ReplicatedDatabase,
    poller: Option<&LockPoller>,
) -> Option<LaneGuard> {
    // If a reservation lasts longer than this, the background task is still waiting for a writer's commit.
    let deadline = Instant::now() + 2 * POLL_GAP_MAX;
    loop {
        let lane = poller.and_then(LockPoller::take_reserved).or_else(|| database.lane.try_acquire());
        if lane.is_none() && database.lane.is_kept() {
            return database.lane.acquire(Duration::ZERO, LaneRequest::Within(Duration::ZERO)).await.ok();
        }
        if lane.is_some() || database.lane.has_writer() || Instant::now() >= deadline {
            return lane;
        }
        sleep(RESERVATION_CHECK_PERIOD).await;
    }
}

/// The background task: waits in the lane's queue for as long as pollers are starving, and then reserves the
/// lane for them.
async fn keep_place(database: Arc<ReplicatedDatabase>) {
    let lane = tokio::select! {
        biased;
        lane = database.lane.acquire(PLACE_TIMEOUT, LaneRequest::Reservation) => lane.ok(),
        () = database.pollers.gone() => None,
    };
    if let Some(lane) = lane {
        // Wait for the commit of earlier transactions first. Until then no poller can have the newest
        // version, and its LOCK would be refused.
        let proposed = database.proposed();
        let drained = database.wait_published(database.void_count(), |published| published >= proposed);
        tokio::select! {
            biased;
            _ = timeout(Duration::from_millis(STALL_MS), drained) => database.pollers.reserve(lane).await,
            () = database.pollers.gone() => {}
        }
    }
    database.pollers.state.lock().has_place = false;
}

#[cfg(test)]
#[path = "pollers_test.rs"]
mod tests;
