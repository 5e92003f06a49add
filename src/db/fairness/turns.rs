//! Makes long SQL statements take turns, so that one processor stays free for other work.
//!
//! The threads of a node wait for each other: a write wakes the thread that runs Raft, which wakes the thread
//! that writes the log, and so on. If a long statement were running on every processor, each of these
//! wake-ups would wait some milliseconds for the kernel's scheduler, and a write involves about a dozen of
//! them.
//!
//! So a statement that has run for more than a millisecond needs a *turn*, which is a semaphore permit, to
//! continue. With N processors there are N - 1 turns, and always at least one. A statement keeps its turn for
//! [`LONG_TURN_MS`], and then queues for the next turn. For example, with two processors and three long
//! queries, one query runs at a time, and each runs for 20 ms out of every 60 ms.
//!
//! A statement that holds a database's write lock does not wait for a turn, because other writers are waiting
//! for that statement.
//!
//! The module has two more semaphores. The first limits the number of long statements, because each occupies
//! a thread even while it waits for its turn. The second limits how many statements that are slow to compile
//! are compiled at once, because SQLite cannot pause a compilation to pass a turn on.

use super::spare_worker::Reserve;
use crate::config::{CLIENT_CHECK_INTERVAL_MS, LONG_STATEMENTS_MAX};
use crate::sqlite;
use parking_lot::Mutex;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread, available_parallelism};
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of waiting long statements that can each check their client every [`CLIENT_CHECK_INTERVAL_MS`].
/// If more statements wait, each checks less often, which limits the total to about a thousand checks a
/// second.
const TURN_LOOKS_TOGETHER: usize = 64;
/// How long a long statement runs before it passes its turn on, in milliseconds.
const LONG_TURN_MS: u64 = 20;
/// The time after the start of the last slow compilation at which the next one may start even without a
/// permit, in milliseconds. This limits how long one client can delay the compilations of other clients.
const LONG_COMPILATION_MS: u64 = 1000;

/// The permits that long statements and slow compilations need. All databases of a node share them.
#[derive(Debug, Clone)]
pub struct Turns {
    /// The free turns. Waiting statements get them in FIFO order.
    free: Arc<Semaphore>,
    /// The number of statements that are blocking their thread while they wait for a turn.
    waiting: Arc<AtomicUsize>,
    /// Limits the number of long statements, running or waiting, because each occupies a thread.
    places: Arc<Semaphore>,
    /// The permits for slow compilations; there are as many as turns. A compilation cannot be paused, and the
    /// more threads compile, the longer other statements wait for the locks of SQLite's memory allocator.
    compilations: Arc<Semaphore>,
    /// When the last slow compilation started.
    compilation_began: Arc<Mutex<Option<tokio::time::Instant>>>,
    /// The spare worker thread, which serves clients when all other workers are stuck.
    pub reserve: Arc<Reserve>,
}

/// One turn of a long statement. Dropping it passes the turn on.
#[derive(Debug)]
pub struct TimeSlice {
    _permit: OwnedSemaphorePermit,
    ends: Instant,
}

/// A permit for a long statement to occupy a thread. There are [`LONG_STATEMENTS_MAX`] permits.
pub type ThreadPermit = OwnedSemaphorePermit;

impl Default for Turns {
    fn default() -> Turns {
        let processors = available_parallelism().map_or(1, usize::from);
        Turns::of((processors - 1).max(1), LONG_STATEMENTS_MAX)
    }
}

impl Turns {
    /// Creates `count` turns and as many compilation permits, for at most `places` long statements at a time.
    pub fn of(count: usize, places: usize) -> Turns {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Turns {
            free: semaphore(count),
            waiting: Arc::default(),
            places: semaphore(places),
            compilations: semaphore(count),
            compilation_began: Arc::default(),
            reserve: Arc::default(),
        }
    }

    /// Makes all statements fail at their next check, because the node stops. Also ends the task that holds
    /// the spare worker.
    pub fn stop(&self) {
        self.reserve.end();
    }

    /// Whether all statements must end, because the node stops.
    pub fn are_stopped(&self) -> bool {
        self.reserve.has_ended()
    }

    /// Returns a permit for a long statement to occupy a thread, or `None` if all permits are taken.
    pub fn thread_permit(&self) -> Option<ThreadPermit> {
        self.places.clone().try_acquire_owned().ok()
    }

    /// Returns `turn` if it has time left, and otherwise waits for a new turn. Returns `None` if this thread
    /// must not wait, in which case the statement runs without a turn.
    ///
    /// The wait blocks the thread, so another thread must serve the thread's other sessions. `stop` is called
    /// periodically, and the wait fails if it returns true.
    pub fn take(
        &self,
        turn: Option<TimeSlice>,
        stop: impl FnMut() -> bool,
    ) -> Result<Option<TimeSlice>, Stopped> {
        if turn.as_ref().is_some_and(TimeSlice::goes_on) {
            return Ok(turn);
        }
        drop(turn);
        if let Ok(permit) = self.free.clone().try_acquire_owned() {
            return Ok(Some(TimeSlice::begin(permit)));
        }
        // If SQLite is in single-thread mode, this thread holds the process-wide lock for all SQLite calls.
        // The statement that has the turn could not run, so waiting for it would deadlock.
        if blocking_runtime().is_none() || !can_wait() {
            return Ok(None);
        }
        tokio::task::block_in_place(|| self.wait(stop))
    }

    /// Blocks until a turn is free. Does not use the runtime's timers, because a blocked worker may be the
    /// thread that drives those timers.
    fn wait(&self, mut stop: impl FnMut() -> bool) -> Result<Option<TimeSlice>, Stopped> {
        let mut permit = pin!(tokio::task::unconstrained(self.free.clone().acquire_owned()));
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let waiting = self.waiting.fetch_add(1, Ordering::Relaxed);
        let mut next_look = Instant::now() + look_interval(waiting);
        let outcome = loop {
            if let Poll::Ready(permit) = permit.as_mut().poll(&mut Context::from_waker(&waker)) {
                break Ok(permit.ok().map(TimeSlice::begin));
            }
            let now = Instant::now();
            if now >= next_look {
                if stop() {
                    break Err(Stopped);
                }
                next_look = now + look_interval(self.waiting.load(Ordering::Relaxed));
            }
            thread::park_timeout(next_look.saturating_duration_since(Instant::now()));
        };
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        outcome
    }

    /// Waits until a slow compilation may start. `stop` is called periodically, and the wait fails if it
    /// returns true.
    pub async fn begin_compilation(&self, stop: impl Fn() -> bool) -> Result<CompilationPermit, Stopped> {
        if let Ok(place) = self.compilations.clone().try_acquire_owned() {
            *self.compilation_began.lock() = Some(tokio::time::Instant::now());
            return Ok(Some(place));
        }
        let mut place = pin!(self.compilations.clone().acquire_owned());
        loop {
            let place = tokio::time::timeout(look_interval(0), place.as_mut()).await;
            if stop() {
                return Err(Stopped);
            }
            let mut began = self.compilation_began.lock();
            let now = tokio::time::Instant::now();
            let is_late = |began| now - began >= Duration::from_millis(LONG_COMPILATION_MS);
            if place.is_ok() || began.is_none_or(is_late) {
                *began = Some(now);
                return Ok(place.ok().and_then(Result::ok));
            }
        }
    }

    /// Waits for a turn like [`Turns::take`], but without blocking the thread. Used between two statements of
    /// a long request.
    pub async fn take_async(&self, turn: Option<TimeSlice>) -> Option<TimeSlice> {
        match turn {
            Some(turn) if turn.goes_on() => {
                tokio::task::yield_now().await;
                Some(turn)
            }
            ended => {
                drop(ended);
                self.free.clone().acquire_owned().await.ok().map(TimeSlice::begin)
            }
        }
    }
}

/// The permit of a slow compilation. `None` if the compilation needs no permit, or starts without one because
/// the previous compilation takes too long.
pub type CompilationPermit = Option<OwnedSemaphorePermit>;

/// Returns how often a waiting statement checks whether its client has left. The interval grows with the
/// number of `waiting` statements, so that the checks do not take much processor time.
fn look_interval(waiting: usize) -> Duration {
    let times = 1 + waiting / TURN_LOOKS_TOGETHER;
    Duration::from_millis(CLIENT_CHECK_INTERVAL_MS * times as u64)
}

/// Waker that unparks a thread.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The error of a wait that was abandoned because the request must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped;

impl TimeSlice {
    fn begin(permit: OwnedSemaphorePermit) -> TimeSlice {
        TimeSlice { _permit: permit, ends: Instant::now() + Duration::from_millis(LONG_TURN_MS) }
    }

    fn goes_on(&self) -> bool {
        Instant::now() < self.ends
    }
}

fn can_wait() -> bool {
    sqlite::threading() == sqlite::Threading::PerConnection
}

/// Returns the current tokio runtime if it is multi-threaded, so that `block_in_place` is allowed.
pub fn blocking_runtime() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    const INTERVAL: Duration = Duration::from_millis(1);

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
    }

    #[test]
    fn no_more_statements_compute_than_there_are_turns_and_each_gets_on() {
        let runtime = runtime();
        let turns = Turns::of(2, 8);
        let computing = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let statement = |_| {
            let turns = turns.clone();
            let computing = computing.clone();
            let most = most.clone();
            runtime.spawn(async move {
                for _ in 0..20 {
                    let turn = turns.take(None, || false).unwrap();
                    most.fetch_max(computing.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    thread::sleep(INTERVAL);
                    computing.fetch_sub(1, Ordering::SeqCst);
                    drop(turn);
                }
            })
        };
        let statements: Vec<_> = (0..8).map(statement).collect();
        statements.into_iter().for_each(|task| runtime.block_on(task).unwrap());
        assert!(most.load(Ordering::SeqCst) <= 2);
    }

    #[test]
    fn a_turn_lasts_until_its_end_and_then_the_next_in_line_has_it() {
        let runtime = runtime();
        let turns = Turns::of(1, 8);
        let first = turns.take(None, || false).unwrap();
        let waiting = {
            let turns = turns.clone();
            runtime.spawn(async move { turns.take(None, || false).unwrap().is_some() })
        };
        let mut held = turns.take(first, || false).unwrap();
        assert!(held.is_some() && !waiting.is_finished());
        // Before the other statement waits, `take` returns the same turn. The other one may also have ended
        // already.
        while !waiting.is_finished() {
            let Some(turn) = &mut held else { break };
            turn.ends = Instant::now();
            held = turns.take(held, || false).unwrap();
        }
        assert!(runtime.block_on(waiting).unwrap());
    }

    /// The only client thread drives the timers, and it is blocked.
    #[test]
    fn who_waits_for_a_turn_needs_no_worker_to_get_it_or_to_be_stopped() {
        let runtime = runtime();
        let turns = Turns::of(1, 8);
        let held = turns.take(None, || false).unwrap();
        let (go, gone) = std::sync::mpsc::channel::<()>();
        let (waits, ends) = std::sync::mpsc::channel();
        let statement = |stop: bool| {
            let turns = turns.clone();
            let waits = waits.clone();
            runtime.spawn_blocking(move || waits.send(turns.take(None, || stop).is_ok()).unwrap());
        };
        runtime.spawn(async move { gone.recv() });
        statement(true);
        assert!(!ends.recv_timeout(Duration::from_secs(60)).unwrap());
        statement(false);
        drop(held);
        assert!(ends.recv_timeout(Duration::from_secs(60)).unwrap());
        drop(go);
    }

    #[test]
    fn there_are_so_many_places_for_long_statements_and_they_are_given_back() {
        let turns = Turns::of(1, 2);
        let first = turns.thread_permit();
        let second = turns.thread_permit();
        assert!(first.is_some() && second.is_some() && turns.thread_permit().is_none());
        drop(first);
        assert!(turns.thread_permit().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_compilation_waits_for_the_last_one_but_not_for_ever() {
        let turns = Turns::of(1, 8);
        let begin = tokio::time::Instant::now();
        let first = turns.begin_compilation(|| false).await.unwrap();
        assert!(first.is_some());
        assert!(turns.begin_compilation(|| true).await.is_err(), "it must end");
        let second = turns.begin_compilation(|| false).await.unwrap();
        assert!(second.is_none() && begin.elapsed() >= Duration::from_millis(LONG_COMPILATION_MS));
        drop(first);
        let begin = tokio::time::Instant::now();
        let third = turns.begin_compilation(|| false).await.unwrap();
        assert!(third.is_some() && begin.elapsed() < Duration::from_millis(LONG_COMPILATION_MS));
    }

    #[test]
    fn a_statement_that_waits_can_be_stopped() {
        let runtime = runtime();
        let turns = Turns::of(1, 8);
        let _held = turns.take(None, || false).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let waiting = {
            let turns = turns.clone();
            let stop = stop.clone();
            runtime.spawn(async move { turns.take(None, || stop.load(Ordering::Relaxed)).err() })
        };
        stop.store(true, Ordering::Relaxed);
        assert_eq!(runtime.block_on(waiting).unwrap(), Some(Stopped));
    }
}
