//! Limits how long a SQL statement can block the other clients that share its thread.
//!
//! A statement runs on the tokio worker thread that read its request. That is fastest for short statements,
//! but a long statement would stall all other connections of that worker. Nobody knows in advance which
//! statements are long.
//!
//! So each request starts with a time budget of [`STATEMENT_BUDGET_US`] (1 ms), and SQLite's progress
//! callback calls [`Budget::check`] every few thousand bytecode instructions. When the budget is used up, and
//! periodically after that, `check` makes sure that another thread serves the worker's other connections.
//! Either an idle worker takes them, or tokio's `block_in_place` moves them to a new thread. The long
//! statement keeps running on its original thread, so it never has to be restarted. To leave processor time
//! for short statements, long statements also need a permit from [`Turns`], which lets only a few of them run
//! at a time.
//!
//! The same callback interrupts a statement if its client has left, the node has lost the leadership, or the
//! node stops.
//!
//! One request can contain many short statements, which together would block the worker just as long. So all
//! statements of a request share one budget. When that budget is used up, [`Budget::pause`] yields to other
//! tasks between two statements.

use super::turns::{CompilationPermit, Stopped, ThreadPermit, TimeSlice, Turns, blocking_runtime};
use crate::config::{CLIENT_CHECK_INTERVAL_MS, STATEMENT_BUDGET_US, STATEMENT_STACK_SIZE};
use crate::db::replication::leadership::Leadership;
use crate::sqlite::StatementInterrupter;
use crate::wire::failure;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

/// The interval at which a long statement makes sure again that another thread serves the other sessions, in
/// milliseconds.
const HAND_OVER_INTERVAL_MS: u64 = 5;
/// How long a long statement runs before it yields its processor to the kernel's scheduler, in microseconds.
const LONG_YIELD_US: u64 = 200;

/// Whether a client still wants the result of its running statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientState {
    /// The client is waiting for the reply.
    Waiting,
    /// The client has sent an INTERRUPT request or closed the connection.
    Stop,
}

/// Lets the database layer observe a connection's client without knowing about sockets. No method may block.
pub trait WatchedClient: Send + Sync {
    /// Returns whether the client still wants the result. Called periodically while a long statement runs.
    fn client_state(&self) -> ClientState;

    /// Whether the client has sent bytes that the session has not read yet, or has closed the connection.
    fn has_input(&self) -> bool;

    /// Returns the shortest time between two requests so far, which is about the client's round trip.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    /// Asks the session to close soon. Used when the client has abandoned this connection, or its fencing
    /// token is no longer valid.
    fn dismiss(&self) {}
}

/// Lets a closure stand for a client that never has unread input, for tests and simulators.
impl<F: Fn() -> ClientState + Send + Sync> WatchedClient for F {
    fn client_state(&self) -> ClientState {
        self()
    }

    fn has_input(&self) -> bool {
        false
    }
}

/// A shared handle for observing a client. The write lane also uses it, to see whether an idle holder has
/// sent its next request.
pub type ClientWatch = Arc<dyn WatchedClient>;

/// The time budget of one connection's requests, and the permits that its long statements hold.
pub struct Budget {
    state: Mutex<BudgetState>,
    leadership: Arc<Leadership>,
    turns: Turns,
    /// Whether the connection holds the write lane. Its statements then do not wait for a turn, because other
    /// writers are waiting for them.
    urgent: AtomicBool,
    /// Whether the SQLite calls of the current statement are known in advance to take long.
    takes_long: AtomicBool,
    /// The value of [`Leadership::current_period`] when the connection was opened.
    period: u64,
    watch: ClientWatch,
    call: Mutex<SqliteCallState>,
    /// Interrupts the connection's statement from another thread. It is set once the SQLite connection is
    /// open.
    pub interrupter: OnceLock<StatementInterrupter>,
}

/// Whether a connection is inside a call to SQLite, for the [watchdog](super::watchdog). A call is `New`
/// until the watchdog has found it once, and `Seen` after that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SqliteCallState {
    None,
    New,
    Seen,
}

struct BudgetState {
    /// When the thread must next make sure that another thread serves its other sessions.
    next_hand_over: Instant,
    /// When to check next whether the client has left.
    next_look: Instant,
    /// When a long statement next yields the processor.
    next_yield: Instant,
    /// The turn that a long statement holds while it runs.
    turn: Option<TimeSlice>,
    /// The permit of a long statement to occupy a thread.
    place: Option<ThreadPermit>,
    /// The compilation permit of a prepared statement that SQLite will compile again in its first step.
    compilation: CompilationPermit,
    /// Whether the statement was interrupted because it could not get a thread of its own.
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
    /// Returns the handle for observing the connection's client.
    pub fn client(&self) -> ClientWatch {
        self.watch.clone()
    }

    /// Creates the budget of a new connection, which is tied to the current leadership. `watch` observes the
    /// connection's client.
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
            call: Mutex::new(SqliteCallState::None),
            interrupter: OnceLock::new(),
        }
    }

    /// Gives the request a fresh budget, and releases its turn and permits. Called when a request continues
    /// after a wait.
    pub fn restart(&self) {
        self.restart_at(Instant::now());
    }

    /// Like [`Budget::restart`], for a request that starts at `now`.
    pub fn restart_at(&self, now: Instant) {
        *self.state.lock() = BudgetState::starting(now);
    }

    /// Releases the turn and the permits. Called when a request has ended or is about to wait.
    pub fn suspend(&self) {
        let mut state = self.state.lock();
        state.turn = None;
        state.place = None;
        state.compilation = None;
    }

    /// Whether the request has run for so long that it should let other sessions run.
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

    /// Waits for a permit to run a slow compilation. Fails if the request must end.
    pub async fn begin_compilation(&self) -> Result<CompilationPermit, Stopped> {
        self.suspend();
        let place = self.turns.begin_compilation(|| self.must_end()).await;
        self.restart();
        place
    }

    /// Keeps a compilation permit until the statement starts to execute, or the request waits for something.
    pub fn keep_while_compiling(&self, place: CompilationPermit) {
        self.state.lock().compilation = place;
    }

    /// Runs `call`, which calls SQLite and may run for long without reaching [`Budget::check`].
    ///
    /// If the call is known to take long, or the spare worker is in use, the call needs a thread of its own.
    /// Fails if too many statements already have one.
    pub fn call<T>(&self, call: impl FnOnce() -> T) -> Result<T, failure::Failure> {
        let takes_long = self.takes_long.load(Ordering::Relaxed);
        if takes_long || self.turns.reserve.is_in_use() {
            let mut state = self.state.lock();
            if state.place.is_none() {
                state.place = self.turns.thread_permit();
            }
            if state.place.is_none() {
                return Err(failure::TOO_MANY_STATEMENTS);
            }
        }
        *self.call.lock() = SqliteCallState::New;
        let result = self.turns.reserve.call(takes_long, call);
        *self.call.lock() = SqliteCallState::None;
        Ok(result)
    }

    /// Interrupts the current SQLite call if the watchdog's previous pass already found it, and the request
    /// must end. Returns whether there is a current call.
    pub(super) fn interrupt_if_stuck(&self) -> bool {
        // While this lock is held, the session cannot return from its call. So the session does not read the
        // socket while `must_end` inspects it, and the interrupt cannot hit a later call.
        let mut call = self.call.lock();
        match *call {
            SqliteCallState::New => *call = SqliteCallState::Seen,
            SqliteCallState::Seen if self.must_end() => {
                if let Some(interrupter) = self.interrupter.get() {
                    interrupter.interrupt();
                }
            }
            SqliteCallState::Seen => {}
            SqliteCallState::None => return false,
        }
        true
    }

    /// Like [`Budget::call`], for a call that ends a statement. Such a call must never fail for lack of a
    /// thread.
    pub fn end_call<T>(&self, call: impl FnOnce() -> T) -> T {
        self.turns.reserve.call(false, call)
    }

    /// Whether the statement was interrupted because too many long statements are running.
    pub fn was_refused(&self) -> bool {
        self.state.lock().refused
    }

    /// Sets whether the SQLite calls of the next statement are known to take long. If so, each call first
    /// moves the thread's other sessions to another thread. They would otherwise wait for the call, even if
    /// another thread is idle.
    pub fn set_takes_long(&self, takes_long: bool) {
        self.takes_long.store(takes_long, Ordering::Relaxed);
    }

    /// Sets whether the connection holds the write lane, in which case its statements never wait for a turn.
    pub fn set_urgent(&self, urgent: bool) {
        self.urgent.store(urgent, Ordering::Relaxed);
    }

    /// Whether the leadership in which the connection was opened has ended. The connection's statements are
    /// then interrupted.
    pub fn leadership_ended(&self) -> bool {
        self.leadership.current_period() != self.period
    }

    /// Returns whether the statement must be interrupted. SQLite's progress callback calls this between two
    /// bytecode instructions. If the budget is used up, this also hands the thread's other sessions over, and
    /// may block until the statement gets a turn.
    pub fn check(&self) -> bool {
        if self.is_over() {
            return true;
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        state.compilation = None;
        if now < state.next_hand_over {
            // The threads that take part in a write each need only microseconds. If this thread did not
            // yield, the kernel would let it finish its time slice of several milliseconds before it runs
            // them.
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
            state.place = self.turns.thread_permit();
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

    /// Whether the request must end, because its client has left or because this node can no longer answer
    /// it.
    ///
    /// This is the only check while SQLite compiles a statement; compilations do not take turns. A
    /// compilation allocates memory all the time, and SQLite counts allocations under a process-wide lock. If
    /// compilations take turns, other sessions can wait for that lock for seconds.
    pub fn must_end(&self) -> bool {
        self.is_over() || self.client_left()
    }

    /// Whether all statements of the connection must end, because the node stops or has lost the leadership.
    fn is_over(&self) -> bool {
        self.turns.are_stopped() || self.leadership_ended()
    }

    fn next_turn(&self, turn: Option<TimeSlice>) -> Result<Option<TimeSlice>, Stopped> {
        if self.urgent.load(Ordering::Relaxed) {
            return Ok(None);
        }
        self.turns.take(turn, || self.must_end())
    }

    /// Whether the client has disconnected or sent an INTERRUPT request. Checks at most once per
    /// [`LOOK_INTERVAL`], and returns false in between.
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

/// Ensures that another thread serves the sessions of this worker thread while this thread is busy.
///
/// `block_in_place` only offers the worker's role to a new thread. If the new thread does not take the role
/// in time, this thread gets it back at the end of the closure. So the function spawns a task and waits
/// inside `block_in_place` until the task has run. Then either the new thread has taken over, or another
/// worker has time for such tasks.
///
/// Returns false if neither happens and the system refuses to start a new thread. The statement must then be
/// interrupted, because it would block all other sessions.
fn hand_over_worker() -> bool {
    let Some(runtime) = blocking_runtime() else { return true };
    let (ran, seen) = mpsc::sync_channel::<()>(1);
    runtime.spawn(async move { drop(ran) });
    let seen = tokio::task::block_in_place(|| seen.recv_timeout(HAND_OVER_INTERVAL));
    // The channel is disconnected once the task has run. A timeout is no proof of a problem, because the
    // machine may only be busy.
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
