//! Write lane of a database. Only the session that holds it executes statements that write.
//!
//! Sessions get the lane in the order of their requests. Even with a busy timeout of 0, a session waits for
//! *statements* of others: for [`LANE_STATEMENT_PATIENCE_MS`], plus [`LANE_PASS_MS`] for each session that
//! gets the lane meanwhile. So a session waits for any number of ordinary statements. If one statement does
//! not end, or many take long, the session fails with "database is locked".
//!
//! The exception is a *backlog*: so much waits for its commit that the holder of the lane must wait, too. If
//! that lasts for more than [`LANE_PASS_MS`], the holder and the waiting sessions get no additional time.
//! Requests that continue (see below) are exempt, because a part of their statements is committed already.
//!
//! An *open transaction* ends when its client ends it. A session that waits for this fails when both
//! conditions hold:
//!
//! * Its busy timeout has passed.
//! * The client of the transaction pauses between two requests, or the session has waited for
//!   [`LANE_PATIENCE_MS`].
//!
//! A transaction whose client sends one request after the other ends soon. Waiting for it costs less than
//! repeated refusals, and lets transactions run one after the other. A request that has arrived ends the
//! pause, even if a busy machine has not read it yet.
//!
//! A request with many statements gives the lane back from time to time, and then *continues*. Of the waiting
//! sessions that continue, only one has a place in the queue, and the others get it one after the other. So a
//! new request waits for one of them, however many there are.
//!
//! The lane is held while SQL is executed, and not while Raft commits: see docs/ARCHITECTURE.md, section 6a.

use super::budget::ClientWatch;
use crate::config::{LANE_PASS_MS, LANE_PATIENCE_MS, LANE_STATEMENT_PATIENCE_MS, TRANSACTION_PAUSE_MS};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Another session held the lane for too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Busy;

/// Activity of the session that holds the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holder {
    /// Executes a statement outside a transaction, and releases the lane when it ends.
    Statement,
    /// Executes a statement in a transaction that the client must end.
    Transaction,
    /// Waits for the next request in a transaction, since this time.
    Idle(Instant),
}

struct Waiter {
    number: u64,
    /// Whether the session must be notified when the holder starts to wait for its client, because its
    /// deadline then changes.
    notify_when_idle: bool,
    /// Wakes the session.
    signal: Arc<Notify>,
}

/// Kind of request for the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The request needs the lane for the first time.
    First,
    /// The request has had the lane before.
    Continued,
}

#[derive(Default)]
struct LaneState {
    holder: Option<Holder>,
    /// Number of the session that holds the lane. Sessions are numbered in the order of their requests.
    holder_number: u64,
    /// Client for whose next request the holder waits.
    client: Option<ClientWatch>,
    queue: VecDeque<Waiter>,
    /// Number of the waiting session that continues and has its place in `queue`.
    continuing: Option<u64>,
    /// Other sessions that continue.
    later: VecDeque<Waiter>,
    arrivals: u64,
    /// Number of times that a session got the lane.
    passes: u64,
    /// Value of `passes` at the last backlog.
    backlog_pass: u64,
}

/// Start and limits of a wait.
struct Arrival {
    at: Instant,
    /// Value of [`LaneState::passes`] when the wait began.
    passes: u64,
    busy_timeout: Duration,
    claim: Claim,
}

/// Write lane of a database. Each client connection waits at most once, so their number limits the queue.
#[derive(Default)]
pub struct Lane {
    state: Mutex<LaneState>,
}

/// Right to hold the lane, or place in its queue. When it is dropped, the session that has waited for longest
/// gets the lane.
pub struct LaneGuard {
    lane: Arc<Lane>,
    number: u64,
    requested_at: Instant,
    claim: Claim,
}

/// Decision about a waiting session.
enum Decision {
    Granted,
    GiveUp,
    /// The session must wait until it is notified, at most until this time.
    Wait(Instant),
}

impl Lane {
    /// Waits for the lane. The module documentation explains when this fails.
    pub async fn acquire(self: &Arc<Lane>, busy_timeout: Duration, claim: Claim) -> Result<LaneGuard, Busy> {
        let (guard, signal, arrival) = {
            let mut state = self.state.lock();
            state.arrivals += 1;
            let number = state.arrivals;
            let guard = LaneGuard { lane: self.clone(), number, requested_at: Instant::now(), claim };
            if state.holder.is_none() {
                state.give_to(number);
                return Ok(guard);
            }
            let signal = Arc::new(Notify::new());
            let waiter = Waiter { number, notify_when_idle: false, signal: signal.clone() };
            match claim {
                Claim::First => state.queue.push_back(waiter),
                Claim::Continued => {
                    state.later.push_back(waiter);
                    state.let_one_continue();
                }
            }
            let arrival = Arrival { at: guard.requested_at, passes: state.passes, busy_timeout, claim };
            (guard, signal, arrival)
        };
        loop {
            let decision = self.state.lock().decide(guard.number, &arrival);
            match decision {
                Decision::Granted => return Ok(guard),
                Decision::GiveUp => {
                    let client = self.state.lock().client.clone();
                    let is_patient = arrival.at.elapsed() < Duration::from_millis(LANE_PATIENCE_MS);
                    if !is_patient || !client.is_some_and(|client| client.has_input()) {
                        return Err(Busy);
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                Decision::Wait(until) => {
                    tokio::select! {
                        biased;
                        () = signal.notified() => {}
                        () = tokio::time::sleep_until(until) => {}
                    }
                }
            }
        }
    }

    /// Returns the number of waiting sessions.
    pub fn waiting(&self) -> usize {
        let state = self.state.lock();
        state.queue.len() + state.later.len()
    }
}

impl LaneState {
    fn give_to(&mut self, number: u64) {
        self.holder = Some(Holder::Statement);
        self.holder_number = number;
        self.passes += 1;
    }

    fn note_backlog(&mut self) {
        self.backlog_pass = self.passes;
    }

    fn release(&mut self) {
        (self.holder, self.client) = (None, None);
        if let Some(waiter) = self.queue.pop_front() {
            self.give_to(waiter.number);
            waiter.signal.notify_one();
            self.let_one_continue();
        }
    }

    /// Gives the next session that continues a place in the queue, if no other one has it.
    fn let_one_continue(&mut self) {
        let has_place = |number| self.queue.iter().any(|waiter| waiter.number == number);
        if !self.continuing.is_some_and(has_place)
            && let Some(next) = self.later.pop_front()
        {
            self.continuing = Some(next.number);
            self.queue.push_back(next);
        }
    }

    fn waiters(&mut self) -> impl Iterator<Item = &mut Waiter> {
        self.queue.iter_mut().chain(&mut self.later)
    }

    fn decide(&mut self, number: u64, arrival: &Arrival) -> Decision {
        if self.holder_number == number {
            return Decision::Granted;
        }
        let after = |patience_ms| arrival.at + Duration::from_millis(patience_ms);
        let until = match self.holder {
            Some(Holder::Transaction) => after(LANE_PATIENCE_MS),
            Some(Holder::Idle(since)) => {
                after(LANE_PATIENCE_MS).min(since + Duration::from_millis(TRANSACTION_PAUSE_MS))
            }
            Some(Holder::Statement) | None => {
                let met_backlog = arrival.claim == Claim::First && self.backlog_pass >= arrival.passes;
                let passes = if met_backlog { 0 } else { self.passes - arrival.passes };
                after(LANE_STATEMENT_PATIENCE_MS + passes * LANE_PASS_MS)
            }
        };
        let until = until.max(arrival.at + arrival.busy_timeout);
        if until <= Instant::now() {
            return Decision::GiveUp;
        }
        let is_idle = matches!(self.holder, Some(Holder::Idle(_)));
        if let Some(waiter) = self.waiters().find(|waiter| waiter.number == number) {
            waiter.notify_when_idle = !is_idle;
        }
        Decision::Wait(until)
    }
}

impl LaneGuard {
    /// Waits for `end`, the end of a backlog. The time for which the session has waited for the lane counts
    /// against the limit.
    pub async fn wait_for_backlog<T>(
        &self,
        busy_timeout: Duration,
        end: impl Future<Output = T>,
    ) -> Result<T, Busy> {
        tokio::pin!(end);
        if let Ok(ended) = tokio::time::timeout(Duration::from_millis(LANE_PASS_MS), &mut end).await {
            return Ok(ended);
        }
        self.lane.state.lock().note_backlog();
        if self.claim == Claim::Continued {
            return Ok(end.await);
        }
        let limit = busy_timeout.max(Duration::from_millis(LANE_STATEMENT_PATIENCE_MS));
        tokio::time::timeout_at(self.requested_at + limit, end).await.map_err(|_| Busy)
    }

    /// Must be called when the next request of an open transaction begins.
    pub fn resume_transaction(&self) {
        let mut state = self.lane.state.lock();
        if let Some(Holder::Idle(_)) = state.holder {
            (state.holder, state.client) = (Some(Holder::Transaction), None);
        }
    }

    /// Must be called when a request of this client ends and its transaction stays open.
    pub fn keep_for_transaction(&self, client: ClientWatch) {
        let mut state = self.lane.state.lock();
        debug_assert_eq!(state.holder_number, self.number, "only the holder keeps the lane");
        (state.holder, state.client) = (Some(Holder::Idle(Instant::now())), Some(client));
        for waiter in state.waiters().filter(|waiter| waiter.notify_when_idle) {
            waiter.notify_when_idle = false;
            waiter.signal.notify_one();
        }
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::{Verdict, WatchedClient};
    use tokio::task::JoinHandle;

    const FOREVER: Duration = Duration::from_secs(3600);

    fn silent() -> ClientWatch {
        Arc::new(|| Verdict::Waiting)
    }

    fn waiter(lane: &Arc<Lane>, timeout: Duration) -> JoinHandle<Result<LaneGuard, Busy>> {
        let lane = lane.clone();
        tokio::spawn(async move { lane.acquire(timeout, Claim::First).await })
    }

    async fn settle() {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_lane_passes_in_order_of_arrival() {
        let lane = Arc::new(Lane::default());
        let first = lane.acquire(FOREVER, Claim::First).await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..3 {
            waiting.push(waiter(&lane, FOREVER));
            settle().await;
        }
        drop(first);
        for next in waiting {
            drop(next.await.unwrap().unwrap());
        }
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_request_waits_for_one_that_continues_and_not_for_all() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(FOREVER, Claim::First).await.unwrap();
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut waiting = Vec::new();
        for (name, claim) in [
            ("a", Claim::Continued),
            ("b", Claim::Continued),
            ("c", Claim::Continued),
            ("new", Claim::First),
            ("given up", Claim::Continued),
            ("newer", Claim::First),
        ] {
            let (lane, order) = (lane.clone(), order.clone());
            waiting.push(tokio::spawn(async move {
                let _guard = lane.acquire(FOREVER, claim).await.unwrap();
                order.lock().push(name);
            }));
            settle().await;
        }
        waiting.remove(4).abort();
        settle().await;
        assert_eq!(lane.waiting(), 5);
        drop(holder);
        for next in waiting {
            next.await.unwrap();
        }
        assert_eq!(*order.lock(), ["a", "new", "newer", "b", "c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_statement_is_waited_out_even_without_a_timeout() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        let waiting = waiter(&lane, Duration::ZERO);
        settle().await;
        assert!(!waiting.is_finished());
        drop(holder);
        assert!(waiting.await.unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_statement_that_does_not_end_turns_away_those_whose_timeout_has_passed() {
        let lane = Arc::new(Lane::default());
        let _holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        let begin = Instant::now();
        let patient = waiter(&lane, Duration::from_millis(3 * LANE_STATEMENT_PATIENCE_MS));
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_err());
        assert_eq!(begin.elapsed().as_millis(), LANE_STATEMENT_PATIENCE_MS.into());
        assert!(matches!(patient.await.unwrap(), Err(Busy)));
        assert_eq!(begin.elapsed().as_millis(), u128::from(3 * LANE_STATEMENT_PATIENCE_MS));
    }

    /// Runs sessions that request the lane at the same time. Each holds it for `statement_ms`.
    async fn crowd(lane: &Arc<Lane>, sessions: u64, statement_ms: u64) -> Vec<JoinHandle<Result<(), Busy>>> {
        let session = |_| {
            let lane = lane.clone();
            tokio::spawn(async move {
                let _guard = lane.acquire(Duration::ZERO, Claim::First).await?;
                tokio::time::sleep(Duration::from_millis(statement_ms)).await;
                Ok(())
            })
        };
        let sessions = (0..sessions).map(session).collect();
        settle().await;
        sessions
    }

    #[tokio::test(start_paused = true)]
    async fn any_number_of_statements_is_waited_for_while_the_lane_moves() {
        let lane = Arc::new(Lane::default());
        for session in crowd(&lane, 1000, LANE_PASS_MS - 1).await {
            session.await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn behind_many_statements_that_take_long_one_is_answered_soon() {
        let lane = Arc::new(Lane::default());
        let _crowd = crowd(&lane, 64, 8 * LANE_PASS_MS).await;
        let begin = Instant::now();
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_err());
        let waited = begin.elapsed().as_millis();
        assert!(waited <= u128::from(LANE_STATEMENT_PATIENCE_MS + 2 * LANE_PASS_MS), "{waited} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn sessions_that_wait_during_a_long_backlog_get_no_additional_time() {
        for (backlog_ms, is_served) in [(LANE_PASS_MS - 1, true), (LANE_PASS_MS + 1, false)] {
            let lane = Arc::new(Lane::default());
            let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
            let _crowd = crowd(&lane, 100, LANE_PASS_MS - 1).await;
            let (begin, last) = (Instant::now(), waiter(&lane, Duration::ZERO));
            let backlog = tokio::time::sleep(Duration::from_millis(backlog_ms));
            holder.wait_for_backlog(Duration::ZERO, backlog).await.unwrap();
            drop(holder);
            assert_eq!(last.await.unwrap().is_ok(), is_served);
            assert_eq!(begin.elapsed().as_millis() > LANE_STATEMENT_PATIENCE_MS.into(), is_served);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_request_that_continues_waits_for_every_backlog() {
        for (claim, outcome) in [(Claim::First, Err(Busy)), (Claim::Continued, Ok(()))] {
            let holder = Arc::new(Lane::default()).acquire(Duration::ZERO, claim).await.unwrap();
            let backlog = tokio::time::sleep(Duration::from_secs(60));
            assert_eq!(holder.wait_for_backlog(Duration::ZERO, backlog).await, outcome);
        }
    }

    /// Client whose next request has arrived, but is not read.
    struct Asking;

    impl WatchedClient for Asking {
        fn verdict(&self) -> Verdict {
            Verdict::Waiting
        }

        fn has_input(&self) -> bool {
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_a_busy_machine_has_not_read_ends_a_pause() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        holder.keep_for_transaction(Arc::new(Asking));
        tokio::time::sleep(Duration::from_millis(10 * TRANSACTION_PAUSE_MS)).await;
        let patient = waiter(&lane, Duration::ZERO);
        tokio::time::sleep(Duration::from_millis(LANE_PATIENCE_MS / 2)).await;
        drop(holder);
        let holder = patient.await.unwrap().unwrap();
        holder.keep_for_transaction(Arc::new(Asking));
        let begin = Instant::now();
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_err());
        assert_eq!(begin.elapsed().as_millis(), LANE_PATIENCE_MS.into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_pauses_turns_away_those_whose_timeout_has_passed() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        let impatient = waiter(&lane, Duration::ZERO);
        let patient = waiter(&lane, Duration::from_millis(500));
        settle().await;
        let begin = Instant::now();
        holder.keep_for_transaction(silent());
        assert!(matches!(impatient.await.unwrap(), Err(Busy)));
        assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into());
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_err());
        assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into(), "refused at once");
        assert!(matches!(patient.await.unwrap(), Err(Busy)));
        assert_eq!(begin.elapsed().as_millis(), 500);
        assert_eq!(lane.waiting(), 0);
    }

    /// Executes requests of one millisecond, with pauses slightly shorter than [`TRANSACTION_PAUSE_MS`].
    async fn go_on(holder: &LaneGuard, requests: u64) {
        for _ in 0..requests {
            holder.resume_transaction();
            tokio::time::sleep(Duration::from_millis(1)).await;
            holder.keep_for_transaction(silent());
            tokio::time::sleep(Duration::from_millis(TRANSACTION_PAUSE_MS - 1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_moves_is_waited_for_even_without_a_timeout() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        let early = waiter(&lane, Duration::ZERO);
        settle().await;
        holder.keep_for_transaction(silent());
        go_on(&holder, 5).await;
        let late = waiter(&lane, Duration::ZERO);
        go_on(&holder, 5).await;
        assert!(!early.is_finished() && !late.is_finished());
        drop(holder);
        drop(early.await.unwrap().unwrap());
        drop(late.await.unwrap().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_beyond_timeout_and_patience_for_a_transaction_that_goes_on_and_on() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        holder.keep_for_transaction(silent());
        let begin = Instant::now();
        let impatient = waiter(&lane, Duration::ZERO);
        let patient = waiter(&lane, Duration::from_millis(3 * LANE_PATIENCE_MS));
        settle().await;
        go_on(&holder, LANE_PATIENCE_MS / TRANSACTION_PAUSE_MS - 1).await;
        assert!(!impatient.is_finished());
        go_on(&holder, 2).await;
        assert!(matches!(impatient.await.unwrap(), Err(Busy)));
        // A single long statement is part of the transaction, too.
        holder.resume_transaction();
        assert!(matches!(patient.await.unwrap(), Err(Busy)));
        assert_eq!(u128::from(3 * LANE_PATIENCE_MS), begin.elapsed().as_millis());
    }

    #[tokio::test(start_paused = true)]
    async fn who_came_during_a_statement_of_a_transaction_is_refused_once_its_client_pauses() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        holder.keep_for_transaction(silent());
        holder.resume_transaction();
        let impatient = waiter(&lane, Duration::ZERO);
        settle().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let begin = Instant::now();
        holder.keep_for_transaction(silent());
        assert!(matches!(impatient.await.unwrap(), Err(Busy)));
        assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_ends_in_time_lets_the_waiter_in() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        holder.keep_for_transaction(silent());
        let patient = waiter(&lane, Duration::from_millis(500));
        settle().await;
        tokio::time::advance(Duration::from_millis(499)).await;
        drop(holder);
        assert!(patient.await.unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_goes_away_never_keeps_the_lane() {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, Claim::First).await.unwrap();
        let queued = waiter(&lane, FOREVER);
        let granted = waiter(&lane, FOREVER);
        settle().await;
        queued.abort();
        let _ = queued.await;
        assert_eq!(lane.waiting(), 1);
        drop(holder);
        // The session has got the lane, but its task ends before it runs again.
        granted.abort();
        let _ = granted.await;
        assert!(lane.acquire(Duration::ZERO, Claim::First).await.is_ok());
    }
}
