//! Turns of long statements. However many statements run, one processor stays free for other work, unless the
//! machine has only one.
//!
//! The threads of a node wait for each other: a write wakes the Raft thread, which wakes the disk thread, and
//! so on. If a long statement ran on every processor, each of these steps would wait some milliseconds for
//! the kernel's scheduler, and a write has a dozen steps. So on N processors, at most N - 1 long statements
//! run at the same time, and always at least one. The others wait. A statement keeps its turn for
//! [`LONG_TURN_MS`], then it waits for the next one. A statement that holds the write lane does not wait for
//! a turn, because other sessions wait for it.

use super::reserve::Reserve;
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

/// Number of waiting long statements that each check their client every [`CLIENT_CHECK_INTERVAL_MS`]. With
/// more, each checks less often, which limits the total to about a thousand checks a second.
const TURN_LOOKS_TOGETHER: usize = 64;
/// Time that a long statement runs before another one gets its turn, in milliseconds.
const LONG_TURN_MS: u64 = 20;
/// Time after which another long compilation may begin although the last one has not ended, in milliseconds.
/// It limits how long one client can delay them.
const LONG_COMPILATION_MS: u64 = 1000;

/// Turns of the long statements in all databases of a node.
#[derive(Debug, Clone)]
pub struct Turns {
    /// Free turns. Waiting statements get them in order.
    free: Arc<Semaphore>,
    /// Number of statements that block their thread while they wait.
    waiting: Arc<AtomicUsize>,
    /// Places for long statements, each of which needs a thread.
    places: Arc<Semaphore>,
    /// Places for long compilations, as many as turns. SQLite cannot be interrupted while it compiles, and
    /// other statements wait for the locks of its memory allocator, the longer the more threads compile.
    compilations: Arc<Semaphore>,
    /// Time at which the last long compilation began.
    compilation_began: Arc<Mutex<Option<tokio::time::Instant>>>,
    /// Client thread in reserve.
    pub reserve: Arc<Reserve>,
}

/// Turn of a long statement. Ends when dropped.
#[derive(Debug)]
pub struct TimeSlice {
    _permit: OwnedSemaphorePermit,
    ends: Instant,
}

/// One of [`LONG_STATEMENTS_MAX`] places for long statements. Released when dropped.
pub type Place = OwnedSemaphorePermit;

impl Default for Turns {
    fn default() -> Turns {
        let processors = available_parallelism().map_or(1, usize::from);
        Turns::of((processors - 1).max(1), LONG_STATEMENTS_MAX)
    }
}

impl Turns {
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

    /// Interrupts all statements, because the node stops. Also ends the task of the reserve.
    pub fn stop(&self) {
        self.reserve.end();
    }

    /// Whether all statements must end, because the node stops.
    pub fn are_stopped(&self) -> bool {
        self.reserve.has_ended()
    }

    /// Returns a place for a long statement, or `None` if all are taken.
    pub fn place(&self) -> Option<Place> {
        self.places.clone().try_acquire_owned().ok()
    }

    /// Waits for a turn. If `turn` has time left, returns it immediately. Calls `stop` periodically and fails
    /// if it returns true. Blocks the thread, so another thread must serve its other sessions.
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
        // If SQLite is in single-thread mode, this thread holds the lock for all SQLite calls of the process.
        // The statement that has the turn could then not run.
        if blocking_runtime().is_none() || !can_wait() {
            return Ok(None);
        }
        tokio::task::block_in_place(|| self.wait(stop))
    }

    /// Waits without a timer of the runtime, because a client thread that is blocked may be the one that
    /// drives the timers.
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

    /// Waits until a long compilation may begin. Calls `stop` periodically and fails if it returns true.
    pub async fn begin_compilation(&self, stop: impl Fn() -> bool) -> Result<CompilationPlace, Stopped> {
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

    /// Waits for a turn like [`Turns::take`], but without blocking the thread. For sessions between two
    /// statements.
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

/// Place of a long compilation. `None` if it begins without one, because the last one takes too long.
pub type CompilationPlace = Option<OwnedSemaphorePermit>;

/// Returns the time between two checks of a waiting statement's client. It grows with the number of waiting
/// statements, so that the checks do not take much processor time.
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

/// The waiting statement must be interrupted.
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

/// Returns the runtime of this thread if its tasks may block.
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
        let first = turns.place();
        let second = turns.place();
        assert!(first.is_some() && second.is_some() && turns.place().is_none());
        drop(first);
        assert!(turns.place().is_some());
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
