//! Starts and awaits threads without panicking or hanging when the system refuses a thread.
//!
//! Creating a thread can fail because of a limit on the user (`ulimit -u`), on the container or on memory. A
//! tokio runtime that gets no thread panics, or hangs when it is dropped. A node is a library inside another
//! program, so it must return an error instead. This module has the helpers that the node's start and stop
//! need for that:
//!
//! * [`check_available`] tests, before any runtime is created, that enough threads can be started.
//! * [`run_outside_runtime`] moves blocking work to a new thread if the caller is an async task.
//! * [`run_with_timeout`] runs work on a new thread and waits for a limited time, using [`ThreadEnd`]. If the
//!   thread is refused, the work runs on the caller's thread.
//!
//! The documentation of the [parent module](super) and of [`RawNode`](super::RawNode) lists all threads of a
//! node.

use parking_lot::{Condvar, Mutex};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// Largest number of checks whether the kernel has removed the exited test threads. The kernel needs only
/// microseconds.
const THREAD_EXIT_CHECKS: u32 = 100;
/// Interval between these checks, in milliseconds.
const THREAD_EXIT_CHECK_MS: u64 = 1;

/// Checks that `count` more threads can run at the same time, by starting that many and joining them. Must be
/// called before an async runtime is created, because a runtime that gets no thread panics, or hangs when it
/// is dropped.
pub fn check_available(count: usize) -> io::Result<()> {
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock();
    let mut threads = Vec::with_capacity(count);
    let spawned = (0..count).try_for_each(|_| {
        let gate = gate.clone();
        let probe = move || {
            drop(gate.lock());
            fs::read_link("/proc/thread-self").ok()
        };
        threads.push(thread::Builder::new().name("dqlite/probe".into()).spawn(probe)?);
        Ok(())
    });
    drop(closed);
    let entries: Vec<_> = threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect();
    // A joined thread counts against the limits until the kernel has removed it, a moment later.
    for _ in 0..THREAD_EXIT_CHECKS {
        if entries.iter().all(|entry| !Path::new("/proc").join(entry).exists()) {
            break;
        }
        thread::sleep(Duration::from_millis(THREAD_EXIT_CHECK_MS));
    }
    spawned
}

/// Runs the blocking function `body` and returns its result. If the caller is inside a tokio runtime, `body`
/// runs on a new thread named `name`, because tokio does not allow blocking on its channels or dropping
/// another runtime there.
pub fn run_outside_runtime<T: Send>(name: &str, body: impl FnOnce() -> T + Send) -> io::Result<T> {
    if tokio::runtime::Handle::try_current().is_err() {
        return Ok(body());
    }
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.into()).spawn_scoped(scope, body)?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Starts the background tasks of a node.
pub trait SpawnTask {
    /// Like [`Runtime::spawn`], but boxes the task. Otherwise tokio's code for running a task, which takes
    /// about 5 KB, would be compiled once more for each type of task.
    fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()>;
}

impl SpawnTask for Runtime {
    fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.spawn(Box::pin(task) as Pin<Box<dyn Future<Output = ()> + Send>>)
    }
}

/// Outcome of [`run_with_timeout`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadOutcome {
    /// The function has returned.
    Finished,
    /// The function has panicked.
    Panicked,
    /// The function is still running on its thread.
    Running,
}

/// Signal that a thread or task has finished, with an optional result, for which another thread can wait with
/// a timeout.
///
/// A channel of the standard library would also work, but it allocates memory for each thread that has ever
/// waited on it. Memory checkers report that memory as a leak if the waiting thread belongs to the host
/// application.
pub struct ThreadEnd<T = ()> {
    has_ended: Mutex<bool>,
    changed: Condvar,
    result: Mutex<Option<T>>,
}

/// Sending half of a [`ThreadEnd`], owned by the thread or task. Dropping the guard sends the signal, even
/// during a panic.
pub struct ThreadEndGuard<T = ()>(Arc<ThreadEnd<T>>);

impl<T> ThreadEndGuard<T> {
    /// Stores `result` and sends the signal.
    pub fn finish(self, result: T) {
        *self.0.result.lock() = Some(result);
    }
}

impl<T> Drop for ThreadEndGuard<T> {
    fn drop(&mut self) {
        *self.0.has_ended.lock() = true;
        self.0.changed.notify_all();
    }
}

impl<T> ThreadEnd<T> {
    /// Creates a signal and the guard that sends it.
    pub fn with_guard() -> (Arc<ThreadEnd<T>>, ThreadEndGuard<T>) {
        let end = Arc::new(ThreadEnd {
            has_ended: Mutex::new(false),
            changed: Condvar::new(),
            result: Mutex::new(None),
        });
        (end.clone(), ThreadEndGuard(end))
    }

    /// Waits for the signal, at most for `timeout`. Returns whether it was sent.
    pub fn wait(&self, timeout: Duration) -> bool {
        let wait = || {
            let mut has_ended = self.has_ended.lock();
            self.changed.wait_while_for(&mut has_ended, |has_ended| !*has_ended, timeout);
            *has_ended
        };
        catch_unwind(AssertUnwindSafe(wait)).unwrap_or_else(|_| self.wait_without_clock(timeout))
    }

    /// Waits for the signal by counting sleeps of 1 ms. This is the fallback for a failing system clock,
    /// which makes timed waits of the standard library panic. The caller of a stop must not return early
    /// while the node still runs.
    fn wait_without_clock(&self, timeout: Duration) -> bool {
        (0..=timeout.as_millis()).any(|_| {
            thread::sleep(Duration::from_millis(1));
            *self.has_ended.lock()
        })
    }

    /// Takes the result. Returns `None` if the guard was dropped without a call of
    /// [`ThreadEndGuard::finish`].
    pub fn take_result(&self) -> Option<T> {
        self.result.lock().take()
    }
}

/// Runs `body` on a new thread and waits for it, at most for `timeout`. If the system refuses the thread,
/// runs `body` on the current thread, without a timeout.
pub fn run_with_timeout(
    name: &str,
    timeout: Duration,
    body: impl FnOnce() + Send + 'static,
) -> ThreadOutcome {
    let body = Arc::new(Mutex::new(Some(body)));
    let take = |body: &Mutex<Option<_>>| body.lock().take();
    let shared = body.clone();
    let (end, guard) = ThreadEnd::<()>::with_guard();
    let run = move || {
        let _guard = guard;
        if let Some(run) = take(&shared) {
            run();
        }
    };
    let spawned = crate::host::without_signals(|| thread::Builder::new().name(name.into()).spawn(run));
    let outcome = match spawned {
        Ok(thread) if end.wait(timeout) => thread.join(),
        Ok(_) => return ThreadOutcome::Running,
        Err(_) => catch_unwind(AssertUnwindSafe(|| {
            if let Some(run) = take(&body) {
                run();
            }
        })),
    };
    if outcome.is_ok() { ThreadOutcome::Finished } else { ThreadOutcome::Panicked }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Instant;

    /// Timeout that only a failed test reaches.
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn no_probe_thread_remains() {
        let probes = || {
            let tasks = fs::read_dir("/proc/self/task").unwrap();
            let name = |task: io::Result<fs::DirEntry>| fs::read_to_string(task.unwrap().path().join("comm"));
            tasks.filter_map(|task| name(task).ok()).filter(|n| n == "dqlite/probe\n").count()
        };
        check_available(20).unwrap();
        // Other tests start nodes, which have such threads for a moment, too.
        let begin = Instant::now();
        while probes() > 0 {
            assert!(begin.elapsed() < TIMEOUT);
        }
    }

    #[test]
    fn a_panic_is_reported() {
        assert_eq!(run_with_timeout("test", TIMEOUT, || {}), ThreadOutcome::Finished);
        assert_eq!(run_with_timeout("test", TIMEOUT, || panic!("test")), ThreadOutcome::Panicked);
    }

    #[test]
    fn a_function_that_takes_too_long_keeps_running() {
        let (end, ended) = channel::<()>();
        let (told, has_ended) = channel();
        let body = move || {
            let _ = ended.recv();
            told.send("the end").unwrap();
        };
        assert_eq!(run_with_timeout("test", Duration::ZERO, body), ThreadOutcome::Running);
        drop(end);
        assert_eq!(has_ended.recv_timeout(TIMEOUT), Ok("the end"));
    }

    #[test]
    fn an_end_has_a_result_only_if_its_guard_has_finished() {
        let (end, guard) = ThreadEnd::with_guard();
        assert!(!end.wait(Duration::ZERO));
        guard.finish(7);
        assert_eq!((end.wait(Duration::ZERO), end.take_result()), (true, Some(7)));
        let (end, guard) = ThreadEnd::<u8>::with_guard();
        drop(guard);
        assert_eq!((end.wait(Duration::ZERO), end.take_result()), (true, None));
    }
}
