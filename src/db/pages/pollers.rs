//! Turns for *pollers*: page clients that retry a LOCK without a wait, as SQLite does under a busy handler
//! of the program. They never find the lane free while other writers wait in its queue.
//!
//! While a poller is refused again and again, a task waits in the queue for the pollers of the database. When
//! it gets the lane, it *reserves* it until the poller that has tried for longest should have come again.
//! A request never waits for a writer here, because such a handler may exist to let other threads of its
//! program run. It does wait for the end of a reservation: a file is never locked while nobody writes.
//!
//! A process may send each attempt on another connection. So the place belongs to no connection, and each one
//! that has tried for about as long as the first may take the lane.

use crate::db::ReplicatedDatabase;
use crate::db::lane::{LaneGuard, LaneRequest, STALL_MS};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Number of refusals in a row from which a poller is starving. SQLite's own busy handler is refused three
/// times, and then waits in the queue.
const STARVING_REFUSALS: u32 = 4;
/// Longest time between two refusals in a row, and longest reservation.
const POLL_GAP_MAX: Duration = Duration::from_millis(250);
/// Time by which a reservation outlasts two of the poller's gaps, for a machine that is busy.
const RESERVATION_SLACK: Duration = Duration::from_millis(20);
/// Time without reservations after one, as a multiple of its duration. So pollers that are slow or have given
/// up cost the other writers at most a fifth of the time.
const RESERVATION_PAUSE_FACTOR: u32 = 4;
/// Time between two attempts of a request that waits for the end of a reservation.
const RESERVATION_CHECK_PERIOD: Duration = Duration::from_millis(1);
/// Time for which the task keeps its place while the queue makes no progress.
const PLACE_TIMEOUT: Duration = Duration::from_secs(60);

/// Refusals in a row of one connection.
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
struct State {
    /// Streaks by the numbers of their pollers.
    streaks: BTreeMap<u64, Streak>,
    last_number: u64,
    /// Whether the task runs.
    has_place: bool,
    reserved: Option<LaneGuard>,
    /// End of the pause after the last reservation.
    paused_until: Option<Instant>,
}

impl State {
    /// Returns the starving poller that has tried for longest.
    fn longest_starving(&self) -> Option<&Streak> {
        let now = Instant::now();
        self.streaks.values().filter(|streak| streak.is_starving(now)).min_by_key(|streak| streak.first_at)
    }
}

/// Pollers of one database.
#[derive(Default)]
pub(in crate::db) struct Pollers {
    state: Mutex<State>,
    /// Notification that the reserved lane was taken, or that nobody is left to take it.
    reservation_ended: Notify,
}

/// Connection whose last LOCK was refused without a wait.
pub(super) struct Poller {
    database: Arc<ReplicatedDatabase>,
    number: u64,
}

impl Poller {
    pub(super) fn new(database: &Arc<ReplicatedDatabase>) -> Poller {
        let mut state = database.pollers.state.lock();
        state.last_number += 1;
        Poller { database: database.clone(), number: state.last_number }
    }

    /// Notes a refusal, and takes a place in the queue if it is time.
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

    /// Takes the lane if it is reserved, and this poller has tried at least half as long as any other.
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

impl Drop for Poller {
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
    /// Whether a poller is about to try again.
    pub(super) fn are_active(&self) -> bool {
        self.state.lock().streaks.values().any(|streak| streak.last_at.elapsed() <= POLL_GAP_MAX)
    }

    /// Waits until no poller is starving.
    async fn gone(&self) {
        while self.state.lock().longest_starving().is_some() {
            sleep(POLL_GAP_MAX).await;
        }
    }

    /// Keeps the lane until a poller takes it, or should have.
    async fn reserve(&self, lane: LaneGuard) {
        // Must precede the reservation. Otherwise a notification before the wait would be lost.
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

/// Takes the lane for a LOCK without a wait, unless a writer has it. An idle lock is recalled first.
pub(super) async fn take_unless_written(
    database: &ReplicatedDatabase,
    poller: Option<&Poller>,
) -> Option<LaneGuard> {
    // A reservation that lasts longer is waiting for the commit of a writer.
    let deadline = Instant::now() + 2 * POLL_GAP_MAX;
    loop {
        let lane = poller.and_then(Poller::take_reserved).or_else(|| database.lane.try_acquire());
        if lane.is_none() && database.lane.is_kept() {
            return database.lane.acquire(Duration::ZERO, LaneRequest::Within(Duration::ZERO)).await.ok();
        }
        if lane.is_some() || database.lane.has_writer() || Instant::now() >= deadline {
            return lane;
        }
        sleep(RESERVATION_CHECK_PERIOD).await;
    }
}

/// Waits in the queue of the lane while pollers are starving, and reserves the lane for them.
async fn keep_place(database: Arc<ReplicatedDatabase>) {
    let lane = tokio::select! {
        biased;
        lane = database.lane.acquire(PLACE_TIMEOUT, LaneRequest::Reservation) => lane.ok(),
        () = database.pollers.gone() => None,
    };
    if let Some(lane) = lane {
        // No poller can have the newest version before the earlier transactions are committed.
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
