//! Keeps a spare worker thread, so that clients are still served when all other workers are stuck inside
//! SQLite.
//!
//! SQL statements run directly on the worker threads of a tokio runtime, so a long statement would delay the
//! other tasks of its worker. Normally SQLite's progress callback
//! ([`Budget::check`](super::budget::Budget::check)) notices a long statement, and moves those tasks to
//! another thread. But SQLite does not call that callback while it compiles a statement or executes a single
//! bytecode instruction, and either can take minutes. Examples are compiling a long chain of views that each
//! use the previous view twice, running `instr` on megabytes of text, and dropping a large table. A few such
//! statements would block all workers, and with them all clients.
//!
//! So the runtime has one worker more than it needs, the *reserve*. The task [`Reserve::watch`] deliberately
//! blocks that worker, so that tokio cannot schedule a statement on it. Every few milliseconds, the task
//! checks whether any other worker has started a new SQLite call. If none has, the workers are either idle or
//! stuck, and the task spawns a trivial probe task to find out. If no worker runs the probe within 40 ms, all
//! are stuck. `watch` then stops blocking its worker, which starts to serve clients. The reserve is then *in
//! use*.
//!
//! The reserve must not get stuck as well. So until the other workers respond again, [`Reserve::call`] wraps
//! every call to SQLite in tokio's `block_in_place`. A new thread then takes over the worker and its tasks,
//! and a stuck call blocks only the old thread. That costs a thread switch for each call, which is why it is
//! not done in normal operation.
//!
//! Each stuck call keeps its old thread busy, so many such calls could occupy all processors. [`Confinement`]
//! therefore removes the first processor from the CPU affinity masks of those threads, which leaves that
//! processor free for short statements.

use super::confinement::Confinement;
use super::turns::blocking_runtime;
use crate::config::CONFINED_AFTER_MS;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// The interval between two checks whether all other workers are stuck in SQLite, in milliseconds.
const RESERVE_LOOK_MS: u64 = 5;
/// The time in which another worker must run a task to prove that it is not stuck, in milliseconds. It is
/// this long because the kernel may suspend a thread for more than 10 ms when other processes are busy.
/// Together with [`RESERVE_LOOK_MS`], a client waits about 50 ms until the spare worker serves it.
const RESERVE_ANSWER_MS: u64 = 40;
/// The shorter limit that replaces [`RESERVE_ANSWER_MS`] while the reserve is in use, in milliseconds.
const RESERVE_ANSWER_IN_USE_MS: u64 = 10;
/// The number of consecutive checks without any activity after which the checks pause. That is a fifth of a
/// second. The next statement resumes the checks, which costs it a few microseconds.
const IDLE_CHECKS_BEFORE_SLEEP: u32 = 40;
/// How long the spare worker serves clients before it checks whether the other workers are available again,
/// in milliseconds. If they are not, the check has delayed clients by [`RESERVE_ANSWER_IN_USE_MS`].
const RESERVE_USE_MS: u64 = 500;

/// A counter that all threads increment at each call to SQLite. It is sharded, and each shard has its own
/// cache line. With a single atomic, the processors would contend for its cache line at each call.
#[derive(Debug, Default)]
struct CallCounter([CallCounterPart; 8]);

#[derive(Debug, Default)]
#[repr(align(128))]
struct CallCounterPart(AtomicU64);

thread_local! {
    /// The number of this thread, which selects its shard of a [`CallCounter`].
    static THREAD_NUMBER: usize = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        THREADS.fetch_add(1, Ordering::Relaxed)
    };
}

impl CallCounter {
    fn increase(&self) {
        let part = THREAD_NUMBER.with(|number| number % self.0.len());
        self.0[part].0.fetch_add(1, Ordering::SeqCst);
    }

    fn get(&self) -> u64 {
        self.0.iter().map(|part| part.0.load(Ordering::SeqCst)).sum()
    }
}

/// The state that the task [`Reserve::watch`] shares with the sessions of a node.
#[derive(Debug, Default)]
pub struct Reserve {
    /// The number of calls to SQLite that have started.
    begun: CallCounter,
    /// The number of times that long statements have reported progress.
    running: AtomicU64,
    /// Whether no worker is being held in reserve, because the spare worker serves sessions.
    in_use: AtomicBool,
    /// Whether the watching task has paused its checks until there is activity.
    asleep: AtomicBool,
    is_over: AtomicBool,
    /// The thread that the watching task blocks.
    watcher: Mutex<Option<Thread>>,
    confinement: Confinement,
}

/// A reading of the activity counters [`Reserve::begun`] and [`Reserve::running`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ActivityCounters {
    begun: u64,
    running: u64,
}

/// The reason why the watching task frees its thread: the other workers are `Stuck`, or the node stops and
/// the task is `Over`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReleaseReason {
    Stuck,
    Over,
}

impl Reserve {
    /// Runs `call`, which calls SQLite or does other blocking work. If the call is known to take long, or the
    /// reserve is in use, first moves the other sessions of this thread to another thread.
    ///
    /// The calling thread keeps its scheduling priority. With a lower priority it would hold the memory
    /// allocator's locks for longer, and on a busy machine the short statements of other clients would wait
    /// seconds for those locks. Instead, [`Confinement`] keeps stuck threads off one processor.
    pub fn call<T>(&self, takes_long: bool, call: impl FnOnce() -> T) -> T {
        self.begun.increase();
        self.wake();
        if (takes_long || self.is_in_use()) && blocking_runtime().is_some() {
            tokio::task::block_in_place(|| {
                // A call that is known to take long is not confined. A long compilation often holds the lock
                // of SQLite's allocator, so slowing it down would delay all other statements.
                let _watched = (!takes_long).then(|| self.confinement.watch_call());
                call()
            })
        } else {
            call()
        }
    }

    /// Reports that a long statement is making progress, and ends the confinement of its thread. Must be
    /// called periodically by a statement that has handed its thread's other sessions over.
    pub fn note_running(&self) {
        self.confinement.release();
        self.running.fetch_add(1, Ordering::SeqCst);
        self.wake();
    }

    /// Whether the reserve is in use, so that every call to SQLite occupies a thread of its own.
    pub fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::SeqCst)
    }

    /// Whether [`Reserve::end`] was called.
    pub fn has_ended(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Ends the watching task. Must be called when the node stops, because the runtime cannot shut down while
    /// the task blocks a worker.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.asleep.store(false, Ordering::SeqCst);
        self.unpark();
    }

    /// Returns the task that blocks one worker of the client runtime, and frees it whenever all other workers
    /// are stuck. The task runs until [`Reserve::end`] is called.
    pub fn watch(self: Arc<Reserve>) -> impl Future<Output = ()> {
        // No worker is in reserve until the task has started. Count the reserve as in use until then.
        // Otherwise statements could block all workers first, and the task would never start.
        self.in_use.store(true, Ordering::SeqCst);
        async move {
            take_worker().await;
            self.in_use.store(false, Ordering::SeqCst);
            // This blocks intentionally: see the module documentation.
            while self.occupy_worker() == ReleaseReason::Stuck {
                if !self.in_use.swap(true, Ordering::SeqCst) {
                    tracing::debug!("all client threads are in statements that cannot be interrupted");
                }
                for _ in 0..RESERVE_USE_MS / CONFINED_AFTER_MS {
                    tokio::time::sleep(Duration::from_millis(CONFINED_AFTER_MS)).await;
                    self.confinement.confine_stuck(Instant::now());
                }
                take_worker().await;
            }
        }
    }

    /// Blocks this worker until all other workers are stuck, or the node stops.
    fn occupy_worker(&self) -> ReleaseReason {
        *self.watcher.lock() = Some(thread::current());
        let mut seen = self.progress();
        let mut answered = None;
        let mut idle_checks = 0;
        while !self.is_over.load(Ordering::SeqCst) {
            let now = self.progress();
            // A worker that has started a call since the last check was not stuck, so no probe is needed.
            // After a successful probe, the next one is needed only when the counters have changed.
            if now.begun == seen.begun && answered != Some(now) {
                if !self.others_respond(now) {
                    return ReleaseReason::Stuck;
                }
                self.in_use.store(false, Ordering::SeqCst);
                answered = Some(now);
            }
            idle_checks = if now == seen { idle_checks + 1 } else { 0 };
            seen = now;
            if idle_checks > IDLE_CHECKS_BEFORE_SLEEP {
                self.sleep(now);
            } else {
                thread::park_timeout(Duration::from_millis(RESERVE_LOOK_MS));
            }
        }
        ReleaseReason::Over
    }

    /// Whether another worker runs a probe task, or starts a call to SQLite, within a few milliseconds. While
    /// the reserve is in use, clients wait during this check, so its timeout is shorter. A false alarm then
    /// only keeps the reserve in use for longer.
    fn others_respond(&self, before: ActivityCounters) -> bool {
        let (ran, seen) = mpsc::sync_channel::<()>(1);
        tokio::spawn(async move { drop(ran) });
        // tokio keeps the task that a worker has spawned last in a slot from which other workers cannot
        // steal. This second task pushes the probe out of that slot.
        tokio::spawn(async {});
        let timeout_ms = if self.is_in_use() { RESERVE_ANSWER_IN_USE_MS } else { RESERVE_ANSWER_MS };
        let answer = seen.recv_timeout(Duration::from_millis(timeout_ms));
        answer == Err(RecvTimeoutError::Disconnected) || self.progress().begun != before.begun
    }

    /// Sleeps until the activity counters differ from `last`, or the node stops.
    fn sleep(&self, last: ActivityCounters) {
        self.asleep.store(true, Ordering::SeqCst);
        let is_quiet = || self.progress() == last && !self.is_over.load(Ordering::SeqCst);
        while self.asleep.load(Ordering::SeqCst) && is_quiet() {
            thread::park();
        }
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Returns the number of calls to SQLite that have started since the node started.
    pub fn calls(&self) -> u64 {
        self.begun.get()
    }

    fn progress(&self) -> ActivityCounters {
        let running = self.running.load(Ordering::SeqCst);
        ActivityCounters { begun: self.begun.get(), running }
    }

    fn wake(&self) {
        if self.asleep.load(Ordering::SeqCst) && self.asleep.swap(false, Ordering::SeqCst) {
            self.unpark();
        }
    }

    #[cold]
    fn unpark(&self) {
        if let Some(watcher) = &*self.watcher.lock() {
            watcher.unpark();
        }
    }
}

/// Waits until this task runs on a worker that it can block without stranding other tasks.
async fn take_worker() {
    while !release_waiting_tasks() {
        tokio::task::yield_now().await;
    }
}

/// Makes the tasks that have yielded on this thread available to the other workers. Returns whether this
/// thread is still a worker of the runtime.
///
/// tokio keeps yielded tasks in a per-thread list until the worker has nothing else to do, so they would wait
/// for as long as the watching task blocks the thread. `block_in_place` wakes these tasks. But it also offers
/// the worker's role to a new thread, which may take it. To find out whether that has happened, this function
/// polls `yield_now` once: on a thread that is no longer a worker, tokio wakes a yielding task immediately.
fn release_waiting_tasks() -> bool {
    tokio::task::block_in_place(|| ());
    let woken = Arc::new(WakeFlag::default());
    let yielding = pin!(tokio::task::yield_now());
    let _ = yielding.poll(&mut Context::from_waker(&Waker::from(woken.clone())));
    !woken.0.load(Ordering::SeqCst)
}

/// A waker that only records that it was woken.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::wait_until;

    #[test]
    fn the_reserve_serves_while_all_others_are_stuck_and_no_call_gets_it_stuck() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let reserve = Arc::<Reserve>::default();
        runtime.spawn(reserve.clone().watch());
        wait_until("the reserve", || reserve.watcher.lock().is_some());
        let (go, gone) = mpsc::channel::<()>();
        let gone = Arc::new(Mutex::new(gone));
        let stuck: Vec<_> = (0..8)
            .map(|_| {
                let reserve = reserve.clone();
                let gone = gone.clone();
                runtime.spawn(async move { reserve.call(false, || gone.lock().recv().is_err()) })
            })
            .collect();
        wait_until("the reserve", || reserve.is_in_use());
        for _ in 0..100 {
            let reserve = reserve.clone();
            runtime.block_on(runtime.spawn(async move { reserve.call(false, || ()) })).unwrap();
        }
        assert!(stuck.iter().all(|task| !task.is_finished()));
        drop(go);
        stuck.into_iter().for_each(|task| assert!(runtime.block_on(task).unwrap()));
        wait_until("the reserve", || !reserve.is_in_use());
        reserve.end();
    }

    #[test]
    fn calls_that_begin_before_the_watch_has_a_thread_block_no_others() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let reserve = Arc::<Reserve>::default();
        let _not_started = reserve.clone().watch();
        let (began, has_begun) = mpsc::channel();
        let _ends: Vec<_> = (0..3)
            .map(|_| {
                let reserve = reserve.clone();
                let began = began.clone();
                let (end, ended) = mpsc::channel::<()>();
                runtime.spawn(async move { reserve.call(false, || (began.send(()), ended.recv())) });
                has_begun.recv_timeout(Duration::from_secs(60)).map(|()| end).expect("a thread is free")
            })
            .collect();
    }

    #[test]
    fn a_session_that_yields_to_the_watch_goes_on() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let reserve = Arc::<Reserve>::default();
        let watched = reserve.clone();
        let (done, is_done) = mpsc::channel();
        runtime.spawn(async move {
            // The thread runs a task that it has spawned next.
            tokio::spawn(watched.watch());
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        let outcome = is_done.recv_timeout(Duration::from_secs(60));
        reserve.end();
        assert_eq!(outcome, Ok(()));
    }

    #[test]
    fn a_watch_that_sleeps_wakes_up_for_the_next_call_and_for_the_end() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let reserve = Arc::<Reserve>::default();
        let watch = runtime.spawn(reserve.clone().watch());
        for _ in 0..2 {
            wait_until("the reserve", || reserve.asleep.load(Ordering::SeqCst));
            reserve.call(false, || ());
        }
        wait_until("the reserve", || reserve.asleep.load(Ordering::SeqCst));
        reserve.end();
        runtime.block_on(watch).unwrap();
    }
}
