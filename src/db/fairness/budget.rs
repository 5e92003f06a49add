//! Time limit after which a statement no longer blocks other sessions. SQLite calls [`Budget::check`] every
//! few thousand instructions.
//!
//! A statement runs in the client thread that has read its request. When its budget is used up, and
//! periodically after that, the thread ensures that another one serves its other sessions: an idle client
//! thread, or a new thread that replaces this one. The statement continues where it is. So no statement is
//! restarted, and no number of long statements delays short ones. Long statements then take turns with each
//! other.
//!
//! The budget is that of a request. A request with many short statements counts like one long statement, and
//! other sessions run between two of its statements ([`Budget::pause`]).

use super::turns::{CompilationPlace, Place, Stopped, TimeSlice, Turns, blocking_runtime};
use crate::config::{CLIENT_CHECK_INTERVAL_MS, STATEMENT_BUDGET_US, STATEMENT_STACK_SIZE};
use crate::db::replication::leadership::Leadership;
use crate::sqlite::Interrupter;
use crate::wire::failure;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

/// Interval at which a long statement makes sure that another thread runs the other sessions, in
/// milliseconds.
const HAND_OVER_INTERVAL_MS: u64 = 5;
/// Time that a long statement runs before it yields its processor, in microseconds.
const LONG_YIELD_US: u64 = 200;

/// State of the client while its statement runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientState {
    /// The client waits for the response.
    Waiting,
    /// The client has sent an INTERRUPT or closed the connection.
    Stop,
}

/// Client of a connection, as the database sees it. No method waits.
pub trait WatchedClient: Send + Sync {
    /// Checks the client while its statement runs.
    fn client_state(&self) -> ClientState;

    /// Whether the client has sent something that was not read, or has closed the connection.
    fn has_input(&self) -> bool;

    /// Lets the session end soon, because its client has given it up.
    fn dismiss(&self) {}
}

/// Client that is silent between its requests, for tests and simulators.
impl<F: Fn() -> ClientState + Send + Sync> WatchedClient for F {
    fn client_state(&self) -> ClientState {
        self()
    }

    fn has_input(&self) -> bool {
        false
    }
}

/// Client that a connection shares with the lane.
pub type ClientWatch = Arc<dyn WatchedClient>;

/// Budget of one connection.
pub struct Budget {
    state: Mutex<BudgetState>,
    leadership: Arc<Leadership>,
    turns: Turns,
    /// Whether the connection holds the write lane. Its statements then do not wait for a turn, because other
    /// writers wait for them.
    urgent: AtomicBool,
    /// Whether the calls of SQLite for the current statement are known to take long.
    takes_long: AtomicBool,
    /// Number of the leadership in which the connection was opened.
    period: u64,
    watch: ClientWatch,
    call: Mutex<Call>,
    /// Means to interrupt the connection from another thread.
    pub interrupter: OnceLock<Interrupter>,
}

/// Call of SQLite that a connection is in, as the [watchdog](super::watchdog) knows it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Call {
    None,
    New,
    Seen,
}

struct BudgetState {
    /// Time at which the thread must ensure that another one serves its sessions.
    next_hand_over: Instant,
    /// Time at which the client must be checked.
    next_look: Instant,
    /// Time at which a long statement yields the processor.
    next_yield: Instant,
    /// Turn of a long statement while it runs.
    turn: Option<TimeSlice>,
    /// Place of a long statement among those that may run at the same time.
    place: Option<Place>,
    /// Place of a prepared statement that SQLite compiles again in its first step.
    compilation: CompilationPlace,
    /// Whether the statement was interrupted because no place was free.
    refused: bool,
}

impl BudgetState {
    fn starting(now: Instant) -> BudgetState {
        let budget = Duration::from_micros(STATEMENT_BUDGET_US);
        BudgetState {
            next_hand_over: now + budget,
            next_look: now + LOOK_INTERVAL,
            next_yield: now,
            turn: None,
            place: None,
            compilation: None,
            refused: false,
        }
    }
}

const LOOK_INTERVAL: Duration = Duration::from_millis(CLIENT_CHECK_INTERVAL_MS);
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(HAND_OVER_INTERVAL_MS);

impl Budget {
    /// Returns the client of the connection.
    pub fn client(&self) -> ClientWatch {
        self.watch.clone()
    }

    /// Creates the budget of a new connection. `watch` checks its client.
    pub fn new(leadership: Arc<Leadership>, turns: Turns, watch: ClientWatch) -> Budget {
        let period = leadership.current_period();
        Budget {
            state: Mutex::new(BudgetState::starting(Instant::now())),
            leadership,
            turns,
            urgent: AtomicBool::new(false),
            takes_long: AtomicBool::new(false),
            period,
            watch,
            call: Mutex::new(Call::None),
            interrupter: OnceLock::new(),
        }
    }

    /// Restarts the budget, when a request continues after it has waited.
    pub fn restart(&self) {
        self.restart_at(Instant::now());
    }

    /// Restarts the budget, when a request begins at this time.
    pub fn restart_at(&self, now: Instant) {
        *self.state.lock() = BudgetState::starting(now);
    }

    /// Releases turn and places, when a request has ended or starts to wait.
    pub fn suspend(&self) {
        let mut state = self.state.lock();
        state.turn = None;
        state.place = None;
        state.compilation = None;
    }

    /// Whether the budget is used up.
    pub fn is_spent(&self) -> bool {
        Instant::now() >= self.state.lock().next_hand_over
    }

    /// Lets other sessions run between two statements of a long request. Fails if the request must end.
    pub async fn pause(&self) -> Result<(), Stopped> {
        if self.must_end() {
            return Err(Stopped);
        }
        let turn = self.state.lock().turn.take();
        let turn = match self.urgent.load(Ordering::Relaxed) {
            true => {
                tokio::task::yield_now().await;
                None
            }
            false => self.turns.take_async(turn).await,
        };
        let mut state = self.state.lock();
        state.next_hand_over = Instant::now() + Duration::from_micros(STATEMENT_BUDGET_US);
        state.turn = turn;
        state.place = None;
        Ok(())
    }

    /// Waits until a long compilation may begin. Fails if the request must end.
    pub async fn begin_compilation(&self) -> Result<CompilationPlace, Stopped> {
        self.suspend();
        let place = self.turns.begin_compilation(|| self.must_end()).await;
        self.restart();
        place
    }

    /// Keeps the place of a compilation until the statement executes or the request waits.
    pub fn keep_while_compiling(&self, place: CompilationPlace) {
        self.state.lock().compilation = place;
    }

    /// Calls SQLite, which may run for long without calling [`Budget::check`]. Fails if the call would need
    /// another thread and the limit is reached.
    pub fn call<T>(&self, call: impl FnOnce() -> T) -> Result<T, failure::Failure> {
        let takes_long = self.takes_long.load(Ordering::Relaxed);
        if takes_long || self.turns.reserve.is_in_use() {
            let mut state = self.state.lock();
            if state.place.is_none() {
                state.place = self.turns.place();
            }
            if state.place.is_none() {
                return Err(failure::TOO_MANY_STATEMENTS);
            }
        }
        *self.call.lock() = Call::New;
        let result = self.turns.reserve.call(takes_long, call);
        *self.call.lock() = Call::None;
        Ok(result)
    }

    /// Interrupts a call of SQLite that has lasted since the last time, if its request must end.
    pub(super) fn interrupt_if_stuck(&self) {
        // The lock keeps the session in its call, so that no other reads the socket, and no later call is
        // hit.
        let mut call = self.call.lock();
        match *call {
            Call::New => *call = Call::Seen,
            Call::Seen if self.must_end() => {
                self.interrupter.get().into_iter().for_each(Interrupter::interrupt)
            }
            Call::Seen | Call::None => {}
        }
    }

    /// Calls SQLite to end a statement, which must never fail for lack of a thread.
    pub fn end_call<T>(&self, call: impl FnOnce() -> T) -> T {
        self.turns.reserve.call(false, call)
    }

    /// Whether the statement was interrupted because too many long ones are running.
    pub fn was_refused(&self) -> bool {
        self.state.lock().refused
    }

    /// Sets whether the calls of SQLite for the next statement are known to take long. Other sessions of the
    /// thread would otherwise wait for them, even if another thread has nothing to do.
    pub fn set_takes_long(&self, takes_long: bool) {
        self.takes_long.store(takes_long, Ordering::Relaxed);
    }

    /// Sets whether the connection holds the write lane.
    pub fn set_urgent(&self, urgent: bool) {
        self.urgent.store(urgent, Ordering::Relaxed);
    }

    /// Whether the leadership in which the connection was opened has ended. Its statements are then
    /// interrupted.
    pub fn leadership_ended(&self) -> bool {
        self.leadership.current_period() != self.period
    }

    /// Whether the statement must be interrupted. SQLite calls this between two instructions.
    pub fn check(&self) -> bool {
        if self.is_over() {
            return true;
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        state.compilation = None;
        if now < state.next_hand_over {
            // The threads that take part in a write need microseconds each. Without yielding, the kernel
            // would let this thread finish its time slice of some milliseconds first.
            let yields = state.turn.is_some() && now >= state.next_yield;
            if yields {
                state.next_yield = now + Duration::from_micros(LONG_YIELD_US);
            }
            drop(state);
            if yields {
                thread::yield_now();
            }
            return false;
        }
        state.next_hand_over = now + HAND_OVER_INTERVAL;
        let turn = state.turn.take();
        if state.place.is_none() {
            state.place = self.turns.place();
        }
        state.refused = state.place.is_none();
        if state.refused {
            return true;
        }
        drop(state);
        self.turns.reserve.note_running();
        if !hand_over_worker() {
            self.state.lock().refused = true;
            return true;
        }
        match self.next_turn(turn) {
            Ok(turn) => self.state.lock().turn = turn,
            Err(Stopped) => return true,
        }
        self.client_left()
    }

    /// Whether the request must end: because of its client, or because this node cannot answer it any more.
    ///
    /// This is all that is checked while SQLite compiles a statement. Compilations take no turns. They
    /// allocate memory all the time, and SQLite counts it under a lock of the process. With turns, other
    /// sessions waited for this lock for seconds.
    pub fn must_end(&self) -> bool {
        self.is_over() || self.client_left()
    }

    /// Whether statements must end for a reason other than the client.
    fn is_over(&self) -> bool {
        self.turns.are_stopped() || self.leadership_ended()
    }

    fn next_turn(&self, turn: Option<TimeSlice>) -> Result<Option<TimeSlice>, Stopped> {
        if self.urgent.load(Ordering::Relaxed) {
            return Ok(None);
        }
        self.turns.take(turn, || self.must_end())
    }

    /// Whether the client has gone or sent an INTERRUPT. Checks this only every [`LOOK_INTERVAL`].
    fn client_left(&self) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        if now < state.next_look {
            return false;
        }
        state.next_look = now + LOOK_INTERVAL;
        drop(state);
        self.watch.client_state() == ClientState::Stop
    }
}

/// Ensures that another thread serves the sessions of this client thread while it is busy.
///
/// `block_in_place` offers the role of this thread to a new one. If the new thread does not take it in time,
/// this thread keeps it at the end. So the function starts a task and waits until it has run: then either the
/// new thread has taken over, or another client thread has time for such tasks. Returns false if neither is
/// possible because the system refuses a new thread: the statement would block all others.
fn hand_over_worker() -> bool {
    let Some(runtime) = blocking_runtime() else { return true };
    let (ran, seen) = mpsc::sync_channel::<()>(1);
    runtime.spawn(async move { drop(ran) });
    let seen = tokio::task::block_in_place(|| seen.recv_timeout(HAND_OVER_INTERVAL));
    // The channel is disconnected when the task has run. A timeout may only mean that there is much to do.
    seen != Err(RecvTimeoutError::Timeout) || can_start_threads()
}

fn can_start_threads() -> bool {
    let thread = thread::Builder::new().name("dqlite/probe".into()).stack_size(STATEMENT_STACK_SIZE);
    thread.spawn(|| ()).is_ok_and(|thread| thread.join().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a long statement until `done`, and checks the budget all the time.
    fn spin(budget: &Budget, done: &AtomicBool) {
        while !done.load(Ordering::Acquire) {
            assert!(!budget.check());
        }
    }

    #[test]
    fn long_statements_leave_the_only_worker_to_others() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let done = Arc::new(AtomicBool::new(false));
        let mut long = Vec::new();
        for _ in 0..8 {
            let done = done.clone();
            let budget = Budget::new(Arc::default(), Turns::default(), Arc::new(|| ClientState::Waiting));
            long.push(runtime.spawn(async move { spin(&budget, &done) }));
        }
        let short = runtime.spawn(async { tokio::task::yield_now().await });
        runtime.block_on(short).unwrap();
        done.store(true, Ordering::Release);
        long.into_iter().for_each(|task| runtime.block_on(task).unwrap());
    }

    #[test]
    fn a_statement_that_others_wait_for_waits_for_no_turn() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let turns = Turns::default();
        let mut held = Vec::new();
        while let Ok(Some(turn)) = turns.take(None, || true) {
            held.push(turn);
        }
        let budget = Budget::new(Arc::default(), turns, Arc::new(|| ClientState::Waiting));
        budget.set_urgent(true);
        let long = runtime.spawn(async move {
            let begin = Instant::now();
            while begin.elapsed() < 4 * HAND_OVER_INTERVAL {
                assert!(!budget.check());
            }
        });
        runtime.block_on(long).unwrap();
    }

    #[test]
    fn a_long_statement_for_which_there_is_no_place_is_refused() {
        let turns = Turns::of(1, 1);
        let budget =
            |turns: &Turns| Budget::new(Arc::default(), turns.clone(), Arc::new(|| ClientState::Waiting));
        let first = budget(&turns);
        let second = budget(&turns);
        while first.state.lock().place.is_none() {
            assert!(!first.check());
        }
        while !second.check() {}
        assert!(second.was_refused() && !first.was_refused());
        first.suspend();
        second.restart();
        while second.state.lock().place.is_none() {
            assert!(!second.check());
        }
        assert!(!second.was_refused());
    }

    #[test]
    fn a_request_of_many_statements_leaves_the_only_worker_to_others_in_between() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let done = Arc::new(AtomicBool::new(false));
        let budget = Budget::new(Arc::default(), Turns::default(), Arc::new(|| ClientState::Waiting));
        let request = {
            let done = done.clone();
            runtime.spawn(async move {
                while !done.load(Ordering::Acquire) {
                    if budget.is_spent() {
                        budget.pause().await.unwrap();
                    }
                }
            })
        };
        runtime.spawn(async move { done.store(true, Ordering::Release) });
        runtime.block_on(request).unwrap();
    }

    #[test]
    fn a_client_that_interrupts_stops_its_statement() {
        let budget = Budget::new(Arc::default(), Turns::default(), Arc::new(|| ClientState::Stop));
        budget.restart();
        while !budget.check() {}
    }

    #[test]
    fn the_end_of_leadership_stops_every_statement_at_once() {
        let leadership: Arc<Leadership> = Arc::default();
        leadership.begin();
        let budget = Budget::new(leadership.clone(), Turns::default(), Arc::new(|| ClientState::Waiting));
        assert!(!budget.check());
        leadership.end();
        assert!(budget.check());
    }

    #[test]
    fn a_stopping_node_stops_every_statement_at_once() {
        let turns = Turns::default();
        let budget = Budget::new(Arc::default(), turns.clone(), Arc::new(|| ClientState::Waiting));
        assert!(!budget.check());
        turns.stop();
        assert!(budget.check());
    }
}
