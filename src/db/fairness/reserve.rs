//! Keeps one client thread in reserve, for the case that all others are blocked in SQLite.
//!
//! SQLite does not call [`Budget::check`](super::budget::Budget::check) while it compiles a statement or
//! executes a single instruction, and either can take minutes: views that refer to each other twice, `instr`
//! on megabytes of text, the removal of a large table. The thread then cannot hand over its other sessions,
//! and a few such statements would block all clients.
//!
//! So the client runtime has one thread more than it needs. The task [`Reserve::watch`] occupies it, and
//! checks every few milliseconds whether the other threads begin statements or, if not, run a task. If they
//! do neither, it releases its thread, which then serves sessions. Until the others respond again, every call
//! of SQLite hands over the other sessions of its thread first ([`Reserve::call`]), so that no further thread
//! is blocked. This costs a switch of threads for each call, which is too much for normal operation.
//!
//! The threads in such calls keep their priority. With a lower one, they would hold the locks of the memory
//! allocator for longer, and on a busy machine short statements of others would wait for them for seconds.
//! They leave one processor to the others instead: see [`Confinement`].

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

/// Interval at which it is checked whether all client workers are stuck in SQLite, in milliseconds.
const RESERVE_LOOK_MS: u64 = 5;
/// Time in which one of them must start a task to prove that it is not stuck, in milliseconds. The kernel may
/// stop a thread for longer than 10 ms when other processes are busy. Together with [`RESERVE_LOOK_MS`], a
/// client waits about 50 ms until the worker in reserve serves it.
const RESERVE_ANSWER_MS: u64 = 40;
/// Value of [`RESERVE_ANSWER_MS`] while the worker in reserve serves clients, in milliseconds.
const RESERVE_ANSWER_IN_USE_MS: u64 = 10;
/// Number of checks without any activity, a fifth of a second, after which the checks pause. The next
/// statement resumes them, which costs it some microseconds.
const RESERVE_LOOKS_AWAKE: u32 = 40;
/// Time for which the worker in reserve serves clients before it checks whether the others are available
/// again, in milliseconds. If they are not, the check has cost [`RESERVE_ANSWER_IN_USE_MS`].
const RESERVE_USE_MS: u64 = 500;

/// Counter that all threads increase at each call of SQLite. Each thread has one of its parts, in a cache
/// line of its own. With a single number, the processors would wait for its cache line at each call.
#[derive(Debug, Default)]
struct CallCounter([CallCounterPart; 8]);

#[derive(Debug, Default)]
#[repr(align(128))]
struct CallCounterPart(AtomicU64);

thread_local! {
    /// Number of this thread, which selects its part.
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

/// State that the watching task shares with the sessions of a node.
#[derive(Debug, Default)]
pub struct Reserve {
    /// Number of calls of SQLite that have begun.
    begun: CallCounter,
    /// Number of times that long statements have reported progress.
    running: AtomicU64,
    /// Whether the thread in reserve serves sessions.
    in_use: AtomicBool,
    /// Whether the watching task sleeps until there is progress.
    asleep: AtomicBool,
    is_over: AtomicBool,
    /// Thread that the watching task occupies.
    watcher: Mutex<Option<Thread>>,
    confinement: Confinement,
}

/// Values of the progress counters, which are the first two fields of [`Reserve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    begun: u64,
    running: u64,
}

/// Reason why the watching task releases its thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Stuck,
    Over,
}

impl Reserve {
    /// Calls SQLite. If the call is known to take long, or the reserve is in use, hands over the other
    /// sessions of this thread first.
    pub fn call<T>(&self, takes_long: bool, call: impl FnOnce() -> T) -> T {
        self.begun.increase();
        self.wake();
        if (takes_long || self.is_in_use()) && blocking_runtime().is_some() {
            tokio::task::block_in_place(|| {
                // A long compilation often holds the lock of SQLite's allocator, so it must not be slowed.
                let _watched = (!takes_long).then(|| self.confinement.watch_call());
                call()
            })
        } else {
            call()
        }
    }

    /// Must be called periodically by a long statement that has handed over its sessions.
    pub fn note_running(&self) {
        self.confinement.release();
        self.running.fetch_add(1, Ordering::SeqCst);
        self.wake();
    }

    /// Whether the reserve is in use, so that every call of SQLite occupies a thread.
    pub fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::SeqCst)
    }

    /// Whether [`Reserve::end`] was called.
    pub fn has_ended(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Ends the watching task. Otherwise the runtime could not end.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.asleep.store(false, Ordering::SeqCst);
        self.unpark();
    }

    /// Occupies one thread of the client runtime until [`Reserve::end`] is called.
    pub fn watch(self: Arc<Reserve>) -> impl Future<Output = ()> {
        // No thread is in reserve until the task has one. Statements could otherwise block all threads first.
        self.in_use.store(true, Ordering::SeqCst);
        async move {
            take_worker().await;
            self.in_use.store(false, Ordering::SeqCst);
            // This blocks intentionally: see the module documentation.
            while self.occupy_worker() == Finding::Stuck {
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

    /// Blocks until the other threads serve no sessions, or the node stops.
    fn occupy_worker(&self) -> Finding {
        *self.watcher.lock() = Some(thread::current());
        let mut seen = self.progress();
        let mut answered = None;
        let mut idle_checks = 0;
        while !self.is_over.load(Ordering::SeqCst) {
            let now = self.progress();
            // A thread that has begun a call since the last check was not blocked. After one successful
            // check, the next one is necessary only when there was progress.
            if now.begun == seen.begun && answered != Some(now) {
                if !self.others_respond(now) {
                    return Finding::Stuck;
                }
                self.in_use.store(false, Ordering::SeqCst);
                answered = Some(now);
            }
            idle_checks = if now == seen { idle_checks + 1 } else { 0 };
            seen = now;
            if idle_checks > RESERVE_LOOKS_AWAKE {
                self.sleep(now);
            } else {
                thread::park_timeout(Duration::from_millis(RESERVE_LOOK_MS));
            }
        }
        Finding::Over
    }

    /// Whether another thread runs a task, or begins a call of SQLite, within a few milliseconds. While the
    /// reserve is in use, clients wait during this check, so it is shorter: if it fails wrongly, the reserve
    /// only stays in use for longer.
    fn others_respond(&self, before: Progress) -> bool {
        let (ran, seen) = mpsc::sync_channel::<()>(1);
        tokio::spawn(async move { drop(ran) });
        // A thread keeps the task that it has spawned last. This second task makes the first one available to
        // other threads.
        tokio::spawn(async {});
        let timeout_ms = if self.is_in_use() { RESERVE_ANSWER_IN_USE_MS } else { RESERVE_ANSWER_MS };
        let answer = seen.recv_timeout(Duration::from_millis(timeout_ms));
        answer == Err(RecvTimeoutError::Disconnected) || self.progress().begun != before.begun
    }

    /// Sleeps until the progress counters differ from `last`.
    fn sleep(&self, last: Progress) {
        self.asleep.store(true, Ordering::SeqCst);
        let is_quiet = || self.progress() == last && !self.is_over.load(Ordering::SeqCst);
        while self.asleep.load(Ordering::SeqCst) && is_quiet() {
            thread::park();
        }
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Returns the number of calls of SQLite that have begun.
    pub fn calls(&self) -> u64 {
        self.begun.get()
    }

    fn progress(&self) -> Progress {
        let running = self.running.load(Ordering::SeqCst);
        Progress { begun: self.begun.get(), running }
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

/// Waits until this task runs on a thread of the runtime for which no other task waits.
async fn take_worker() {
    while !release_waiting_tasks() {
        tokio::task::yield_now().await;
    }
}

/// Makes the tasks that have yielded on this thread available to the other threads. The runtime keeps them in
/// a list of the thread until it has nothing else to do, so they would wait as long as the thread is
/// occupied. Returns whether this thread still runs tasks for the runtime.
///
/// `block_in_place` wakes these tasks, and offers the role of this thread to a new one. If that has taken it,
/// the runtime wakes a task that yields at once.
fn release_waiting_tasks() -> bool {
    tokio::task::block_in_place(|| ());
    let woken = Arc::new(Woken::default());
    let yielding = pin!(tokio::task::yield_now());
    let _ = yielding.poll(&mut Context::from_waker(&Waker::from(woken.clone())));
    !woken.0.load(Ordering::SeqCst)
}

/// Waker that only notes its use.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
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
