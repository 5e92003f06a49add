//! Implements the *[write lane]*: the per-database FIFO lock that a writer holds on the leader while it
//! executes writes.
//!
//! SQLite allows one writer at a time, and refuses other writers with `SQLITE_BUSY`. If clients had to retry,
//! they would waste round trips, and some could starve. So *sessions*, the tasks that serve client
//! connections, queue for the lane before they call SQLite, and get it in the order of their requests. A
//! session holds the lane while its SQL executes and while its write transaction is open. It releases the
//! lane before Raft commits the transaction, so the next writer executes while the previous transaction is
//! replicated.
//!
//! # How long a writer waits
//!
//! The difficult part is to decide when a waiting session gives up with `SQLITE_BUSY`. The node's configured
//! *busy timeout*, which may be 0, is only the minimum wait. Beyond it, the limit depends on what the session
//! that holds the lane, the *holder*, is doing:
//!
//! * **The holder is executing a statement, or waiting for Raft.** A session waits as long as there is
//!   *progress*: the lane passes to the next session, or Raft commits a transaction that the holder is
//!   waiting for. The session fails after [`STALL_MS`] (15 s) without progress.
//! * **The holder has an open transaction, and its client sends one request after another.** Such a
//!   transaction usually ends soon, so the same 15 s apply.
//! * **The holder has an open transaction, and its client has sent nothing** for [`TRANSACTION_PAUSE_MS`] (5
//!   ms) beyond two of its network round trips. A session then waits only for the busy timeout, because
//!   waiting longer may be a deadlock. A single application thread may have opened the transaction on one
//!   connection, and then sent the waiting write on a second connection. That thread cannot continue the
//!   transaction until the write has returned.
//!
//! When a session fails, the error [`Busy`] says what the holder was doing.
//!
//! # Example
//!
//! Sessions W1, W2 and W3 write to one database, and the busy timeout is 0.
//!
//! * At 0 ms, W1 takes the free lane for an UPDATE that runs for 40 ms.
//! * At 1 ms, W2 asks for the lane to run `BEGIN IMMEDIATE`, and then W3 asks, for an INSERT. Both wait,
//!   because W1 is working.
//! * At 40 ms, W1 sends its transaction to Raft and releases the lane. W2 gets the lane. That is progress, so
//!   W3's 15 s start again. W2 executes its BEGIN, and keeps the lane for the open transaction.
//! * At 43 ms, W2's client sends an INSERT, which ends at 44 ms. The pause was shorter than 5 ms, so W3 still
//!   waits.
//! * At 49 ms, W2's client has been silent for 5 ms. W3 fails with [`Busy::Transaction`].
//!
//! [write lane]: ../../docs/internals/glossary.md#write-lane

use super::fairness::budget::ClientWatch;
use crate::wire::failure::{self, Failure};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a session waits without progress before it fails, in milliseconds. That is long enough for large
/// updates and for building indexes, and less than the 20 seconds after which a client gives up by default.
pub const STALL_MS: u64 = 15_000;
/// How long the client of an open transaction may be silent before it counts as pausing, in milliseconds.
/// A client across a network gets two of its round trips in addition.
const TRANSACTION_PAUSE_MS: u64 = 5;
/// The longest round trip that counts for this, in milliseconds.
const ROUND_TRIP_MAX_MS: u64 = 200;
/// How much longer a session waits if a pausing holder has input that it has not read yet, in milliseconds.
/// The wait is limited because the input may be an incomplete request.
const UNREAD_REQUEST_MS: u64 = 100;

/// The activity of the lane's holder at the moment when a waiting session gave up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Busy {
    /// The holder was executing a statement.
    Statement,
    /// The holder was waiting for its client to read rows.
    Rows,
    /// The holder was waiting for Raft to commit earlier transactions.
    Backlog,
    /// The holder had an open transaction, and its client was pausing.
    Transaction,
    /// The holder had an open transaction that lasted too long, although its client kept sending requests.
    LongTransaction,
}

impl Busy {
    /// Returns the `SQLITE_BUSY` error whose message names this cause.
    pub fn failure(self) -> Failure {
        match self {
            Busy::Transaction | Busy::LongTransaction => failure::LOCKED_BY_TRANSACTION,
            Busy::Statement => failure::LOCKED_BY_STATEMENT,
            Busy::Rows => failure::LOCKED_BY_ROWS,
            Busy::Backlog => failure::LOCKED_BY_BACKLOG,
        }
    }
}

/// The current activity of the session that holds the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HolderActivity {
    /// The holder is executing a statement.
    Statement,
    /// The holder is waiting for its client to read rows.
    Rows,
    /// The holder is waiting for the commit of an earlier transaction.
    Backlog,
    /// The holder has an open transaction, and has been waiting for its client's next request since this
    /// time.
    Idle(Instant),
    /// The holder is a page client's idle lock: it keeps the lane without a transaction, at most until this
    /// time.
    Kept(Instant),
}

struct LaneWaiter {
    number: u64,
    /// Whether the session has set no timer for the end of the holder's pause, so that it must be woken when
    /// the holder pauses.
    needs_notice: bool,
    /// Wakes the session.
    signal: Arc<Notify>,
}

impl LaneWaiter {
    fn give_notice(&mut self) {
        if std::mem::take(&mut self.needs_notice) {
            self.signal.notify_one();
        }
    }
}

/// The kind of a request for the lane. It determines the position in the queue and the limit of the wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaneRequest {
    /// A client's request needs the lane for the first time.
    First,
    /// Like `First`, but the client waits at most this long, whatever the holder is doing.
    Within(Duration),
    /// A request with many statements has released the lane for other writers, and needs it again.
    ///
    /// Of all waiting sessions of this kind, only one is in the queue at a time, and the others wait behind
    /// it in a second queue. So a new request waits for at most one of them, however many there are.
    Continued,
    /// A background task wants the lane only to keep it free for a page client that polls for it. See
    /// `pages::pollers`.
    Reservation,
}

#[derive(Default)]
struct LaneState {
    holder: Option<HolderActivity>,
    /// The number of the request that holds the lane. Requests are numbered in the order of their arrival.
    holder_number: u64,
    /// While the holder is idle in a transaction, the client whose next request the holder is waiting for.
    client: Option<ClientWatch>,
    queue: VecDeque<LaneWaiter>,
    /// The number of the [`LaneRequest::Continued`] request that was last moved from `later` to `queue`.
    continuing: Option<u64>,
    /// The other waiting [`LaneRequest::Continued`] requests. They enter `queue` one at a time.
    later: VecDeque<LaneWaiter>,
    arrivals: u64,
    /// The number of the latest [`LaneRequest::Reservation`].
    reservation: Option<u64>,
    /// The time of the last progress while sessions were waiting.
    progress_at: Option<Instant>,
    /// When the holder's last request ended, if its transaction stayed open after that request.
    request_ended_at: Option<Instant>,
    /// Whether a session has failed because the current holder's client is too slow to read its rows.
    refused_for_rows: bool,
    /// When another writer first had to wait or was refused. It is reset when a session gets the lane and
    /// nobody is waiting behind it.
    wanted_since: Option<Instant>,
}

/// The write lane of one database. Each client connection waits at most once at a time, so the number of
/// connections limits the length of the queue.
#[derive(Default)]
pub struct Lane {
    state: Mutex<LaneState>,
    /// Wakes [`Lane::refused_for_rows`] when a session has given up.
    refusal: Notify,
    /// Wakes [`Lane::wanted`] when a session starts to wait for a lane that is kept as an idle lock.
    arrival: Notify,
}

/// Proof that a session holds the lane. Dropping the guard passes the lane to the first session in the queue.
/// While [`Lane::acquire`] is still waiting, the guard stands for the position in the queue, and dropping it
/// leaves the queue.
pub struct LaneGuard {
    lane: Arc<Lane>,
    number: u64,
    requested_at: Instant,
    request: LaneRequest,
}

/// The next action of a waiting session.
enum WaitDecision {
    Granted,
    GiveUp(Busy),
    /// The session must sleep until it is woken, but at most until this time.
    Wait(Instant),
}

impl Lane {
    /// Waits for the lane. The module documentation explains when the wait fails.
    ///
    /// `request` can change those rules. A client can set a shorter limit of its own
    /// ([`LaneRequest::Within`]). And a request with many statements releases the lane from time to time, and
    /// then queues again ([`LaneRequest::Continued`]).
    ///
    /// Waiting for an open transaction whose client keeps sending requests is cheaper than repeated refusals:
    /// with 16 clients and ten statements per transaction, refusals cut the throughput by a factor of 1.6.
    pub async fn acquire(
        self: &Arc<Lane>,
        busy_timeout: Duration,
        request: LaneRequest,
    ) -> Result<LaneGuard, Busy> {
        let (guard, signal) = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            let number = state.arrivals;
            let guard = LaneGuard { lane: self.clone(), number, requested_at: Instant::now(), request };
            if request == LaneRequest::Reservation {
                state.reservation = Some(number);
            }
            if state.holder.is_none() {
                state.give_to(number);
                return Ok(guard);
            }
            state.wanted_since.get_or_insert(guard.requested_at);
            let signal = Arc::new(Notify::new());
            let waiter = LaneWaiter { number, needs_notice: false, signal: signal.clone() };
            match request {
                LaneRequest::First | LaneRequest::Within(_) | LaneRequest::Reservation => {
                    state.queue.push_back(waiter)
                }
                LaneRequest::Continued => {
                    state.later.push_back(waiter);
                    state.let_one_continue();
                }
            }
            if state.is_kept() {
                self.arrival.notify_waiters();
            }
            (guard, signal)
        };
        loop {
            let decision = self.state.lock().decide(&guard, busy_timeout);
            match decision {
                WaitDecision::Granted => return Ok(guard),
                WaitDecision::GiveUp(Busy::Transaction) if self.has_unread_request(&guard) => {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                WaitDecision::GiveUp(busy) => {
                    self.refusal.notify_waiters();
                    return Err(busy);
                }
                WaitDecision::Wait(until) => {
                    tokio::select! {
                        biased;
                        () = signal.notified() => {}
                        () = tokio::time::sleep_until(until) => {}
                    }
                }
            }
        }
    }

    /// Takes the lane if it is free, without waiting.
    pub fn try_acquire(self: &Arc<Lane>) -> Option<LaneGuard> {
        self.take_if_free(HolderActivity::Statement)
    }

    /// Takes the lane if it is free, as an *idle lock*: a client that runs its own SQLite and sends pages
    /// instead of SQL keeps the lane between its transactions. By the time `end`, the caller must drop the
    /// guard or call [`LaneGuard::resume`].
    ///
    /// No session fails because of an idle lock. A session waits until the client has returned the lane or
    /// has started a transaction, and the usual limits apply from then on.
    pub fn try_keep(self: &Arc<Lane>, end: Instant) -> Option<LaneGuard> {
        self.take_if_free(HolderActivity::Kept(end))
    }

    fn take_if_free(self: &Arc<Lane>, holder: HolderActivity) -> Option<LaneGuard> {
        let mut state = self.state.lock();
        if state.holder.is_some() {
            state.wanted_since.get_or_insert_with(Instant::now);
            return None;
        }
        state.arrivals += 1;
        let number = state.arrivals;
        state.give_to(number);
        state.holder = Some(holder);
        Some(LaneGuard {
            lane: self.clone(),
            number,
            requested_at: Instant::now(),
            request: LaneRequest::First,
        })
    }

    /// Whether a holder that was found pausing is about to continue, or has continued since. A request that
    /// has arrived ends the pause, even if the holder's session has not read it yet because the machine is
    /// busy.
    fn has_unread_request(&self, waiting: &LaneGuard) -> bool {
        let state = self.state.lock();
        let (Some(HolderActivity::Idle(since)), Some(client)) = (state.holder, state.client.clone()) else {
            return true;
        };
        drop(state);
        let waited = since.max(waiting.requested_at).elapsed();
        waited < Duration::from_millis(UNREAD_REQUEST_MS) && client.has_input()
    }

    /// Waits until another session has failed because the current holder's client is too slow to read its
    /// rows.
    pub async fn refused_for_rows(&self) {
        loop {
            // Subscribe before the check. Otherwise a notification between the check and the wait would be
            // lost.
            let refusal = self.refusal.notified();
            if self.state.lock().refused_for_rows {
                return;
            }
            refusal.await;
        }
    }

    /// Waits until another session is waiting for the lane. The holder of an idle lock uses this to learn
    /// when to recall the lock from its client.
    pub async fn wanted(&self) {
        loop {
            // Subscribe before the check. Otherwise a notification between the check and the wait would be
            // lost.
            let arrival = self.arrival.notified();
            if self.waiting() > 0 {
                return;
            }
            arrival.await;
        }
    }

    /// Whether a page client keeps the lane as an idle lock, without a transaction.
    pub fn is_kept(&self) -> bool {
        self.state.lock().is_kept()
    }

    /// Whether a writer holds the lane. Otherwise the lane is free, is kept as an idle lock, or is reserved
    /// for a polling client.
    pub fn has_writer(&self) -> bool {
        self.writer_number().is_some()
    }

    /// If a writer holds the lane, returns a number that differs from the numbers of all earlier holders.
    pub fn writer_number(&self) -> Option<u64> {
        let state = self.state.lock();
        let is_reserved = state.reservation == Some(state.holder_number);
        (state.holder.is_some() && !state.is_kept() && !is_reserved).then_some(state.holder_number)
    }

    /// Returns since when other writers have wanted the lane, or `None` if none has while the current holder
    /// had it.
    pub fn wanted_since(&self) -> Option<Instant> {
        self.state.lock().wanted_since
    }

    /// Returns the number of waiting sessions.
    pub fn waiting(&self) -> usize {
        let state = self.state.lock();
        state.queue.len() + state.later.len()
    }
}

impl LaneState {
    fn give_to(&mut self, number: u64) {
        self.holder = Some(HolderActivity::Statement);
        self.holder_number = number;
        self.request_ended_at = None;
        self.refused_for_rows = false;
        if self.queue.is_empty() && self.later.is_empty() {
            self.wanted_since = None;
        }
    }

    fn is_kept(&self) -> bool {
        matches!(self.holder, Some(HolderActivity::Kept(_)))
    }

    /// Must be called before the holder's state changes. If the lane was kept as an idle lock, wakes all
    /// waiting sessions, because their usual time limits apply again.
    fn end_keeping(&mut self) {
        if self.is_kept() {
            for waiter in self.waiters() {
                waiter.signal.notify_one();
            }
        }
    }

    fn release(&mut self) {
        self.end_keeping();
        // If the holder gives up because it has stalled, that is no progress. It must not restart the time
        // limit of the waiting sessions.
        let has_backlog = self.holder == Some(HolderActivity::Backlog);
        let is_progress = !has_backlog && !self.refused_for_rows;
        self.holder = None;
        self.client = None;
        if let Some(waiter) = self.queue.pop_front() {
            if is_progress {
                self.progress_at = Some(Instant::now());
            }
            self.give_to(waiter.number);
            if has_backlog {
                self.holder = Some(HolderActivity::Backlog);
            }
            waiter.signal.notify_one();
            self.let_one_continue();
        }
    }

    /// Moves the next [`LaneRequest::Continued`] request into the queue, unless such a request is already
    /// there.
    fn let_one_continue(&mut self) {
        let has_place = |number| self.queue.iter().any(|waiter| waiter.number == number);
        if self.continuing.is_some_and(has_place) {
            return;
        }
        if let Some(next) = self.later.pop_front() {
            self.continuing = Some(next.number);
            self.queue.push_back(next);
        }
    }

    /// If the holder is waiting for its client, wakes the first session in the queue, so that this session
    /// sets a timer for the end of the allowed pause.
    ///
    /// Only the first session watches for a pause. It wakes the other sessions when the pause has lasted long
    /// enough. If all sessions watched, each request of a transaction would cost a wake-up for every waiting
    /// writer.
    fn wake_watcher(&mut self) {
        if let (Some(HolderActivity::Idle(_)), Some(first)) = (self.holder, self.queue.front_mut()) {
            first.give_notice();
        }
    }

    fn waiters(&mut self) -> impl Iterator<Item = &mut LaneWaiter> {
        self.queue.iter_mut().chain(&mut self.later)
    }

    /// Returns the time at which the `waiting` session will have seen no progress for [`STALL_MS`].
    fn stalls_at(&self, waiting: &LaneGuard) -> Instant {
        let since = self.progress_at.map_or(waiting.requested_at, |at| at.max(waiting.requested_at));
        since + Duration::from_millis(STALL_MS)
    }

    /// Returns how long the client of the idle holder may be silent before it counts as pausing.
    fn allowed_pause(&self) -> Duration {
        let round_trip = self.client.as_ref().map_or(Duration::ZERO, |client| client.round_trip());
        Duration::from_millis(TRANSACTION_PAUSE_MS)
            + 2 * round_trip.min(Duration::from_millis(ROUND_TRIP_MAX_MS))
    }

    fn decide(&mut self, waiting: &LaneGuard, busy_timeout: Duration) -> WaitDecision {
        if self.holder_number == waiting.number {
            return WaitDecision::Granted;
        }
        let now = Instant::now();
        let stalls_at = self.stalls_at(waiting);
        let has_many_requests = self.request_ended_at.is_some_and(|at| at > waiting.requested_at);
        let is_first = self.queue.front().is_some_and(|first| first.number == waiting.number);
        let pause_ends_at = match self.holder {
            Some(HolderActivity::Idle(since)) => Some(since + self.allowed_pause()),
            _ => None,
        };
        if is_first && pause_ends_at.is_some_and(|at| at <= now) {
            for waiter in self.waiters().skip(1) {
                waiter.give_notice();
            }
        }
        let (until, busy) = match self.holder {
            // Do not give up at `end`. If the node's threads were delayed, the idle lock is taken away long
            // after that time.
            Some(HolderActivity::Kept(end)) if now < end.max(stalls_at) => {
                return WaitDecision::Wait(end.max(stalls_at));
            }
            Some(HolderActivity::Idle(_)) => match pause_ends_at {
                Some(at) if now < stalls_at => (at, Busy::Transaction),
                _ => (stalls_at, Busy::LongTransaction),
            },
            Some(HolderActivity::Backlog) => (stalls_at, Busy::Backlog),
            Some(HolderActivity::Rows) => (stalls_at, Busy::Rows),
            _ if has_many_requests => (stalls_at, Busy::LongTransaction),
            Some(HolderActivity::Statement | HolderActivity::Kept(_)) | None => (stalls_at, Busy::Statement),
        };
        let until = waiting.gives_up_at(until, busy_timeout);
        if until <= now {
            self.refused_for_rows |= busy == Busy::Rows && stalls_at <= now;
            return WaitDecision::GiveUp(busy);
        }
        let pause_ends_at = pause_ends_at.filter(|at| *at > now);
        if let Some(waiter) = self.waiters().find(|waiter| waiter.number == waiting.number) {
            waiter.needs_notice = !is_first || pause_ends_at.is_none();
        }
        WaitDecision::Wait(match pause_ends_at {
            Some(at) if is_first => at.min(until),
            Some(_) => waiting.gives_up_at(stalls_at, busy_timeout),
            None => until,
        })
    }
}

impl LaneGuard {
    /// Applies the configured limits to a wait that would otherwise end at `until`. The node's busy timeout
    /// can extend the wait, and the client's own limit can shorten it.
    fn gives_up_at(&self, until: Instant, busy_timeout: Duration) -> Instant {
        let until = until.max(self.requested_at + busy_timeout);
        match self.request {
            LaneRequest::Within(max_wait) => until.min(self.requested_at + max_wait),
            LaneRequest::First | LaneRequest::Continued | LaneRequest::Reservation => until,
        }
    }

    /// Waits, while holding the lane, for `commit`, which is the next commit of an earlier transaction.
    ///
    /// The time that the session has already waited for the lane without progress counts against the limit. A
    /// [`LaneRequest::Continued`] request has no limit, because some of its statements are already committed.
    pub async fn wait_for_commit<T>(
        &self,
        busy_timeout: Duration,
        commit: impl Future<Output = T>,
    ) -> Result<T, Busy> {
        let until = {
            let mut state = self.lane.state.lock();
            state.holder = Some(HolderActivity::Backlog);
            self.gives_up_at(state.stalls_at(self), busy_timeout)
        };
        let committed = match self.request {
            LaneRequest::Continued => commit.await,
            _ => tokio::time::timeout_at(until, commit).await.map_err(|_| Busy::Backlog)?,
        };
        let mut state = self.lane.state.lock();
        state.holder = Some(HolderActivity::Statement);
        state.progress_at = Some(Instant::now());
        Ok(committed)
    }

    /// Records that the holder's reply is about to wait for the commit of an earlier transaction. If that
    /// commit stalls, the waiting sessions then fail with the right cause.
    pub fn wait_for_earlier_commit(&self) {
        self.lane.state.lock().holder = Some(HolderActivity::Backlog);
    }

    /// Records that the holder is about to wait for its client to read a reply.
    pub fn wait_for_reader(&self) {
        let mut state = self.lane.state.lock();
        if state.holder == Some(HolderActivity::Statement) {
            state.holder = Some(HolderActivity::Rows);
        }
    }

    /// Records that the holder starts or continues to execute a statement. This also turns an idle lock into
    /// an ordinary lock.
    pub fn resume(&self) {
        let mut state = self.lane.state.lock();
        state.end_keeping();
        state.holder = Some(HolderActivity::Statement);
        state.client = None;
    }

    /// Records that the holder's request has ended with its transaction still open, so that the holder is
    /// waiting for the next request of `client`.
    pub fn keep_for_transaction(&self, client: ClientWatch) {
        let mut state = self.lane.state.lock();
        debug_assert_eq!(state.holder_number, self.number, "only the holder keeps the lane");
        let now = Instant::now();
        state.holder = Some(HolderActivity::Idle(now));
        state.client = Some(client);
        state.request_ended_at = Some(now);
        state.wake_watcher();
    }
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        let mut state = self.lane.state.lock();
        if state.holder.is_some() && state.holder_number == self.number {
            state.release();
        } else {
            state.queue.retain(|w| w.number != self.number);
            state.later.retain(|w| w.number != self.number);
            state.let_one_continue();
            state.wake_watcher();
        }
    }
}

#[cfg(test)]
#[path = "lane_test.rs"]
mod tests;
