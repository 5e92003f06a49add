//! Decides on which thread a request runs that may wait for the cluster.
//!
//! Several *readers* take requests from the kernel. Most of these requests do not wait in the end, so a
//! reader runs one itself, which saves two switches of threads. But the last free reader hands it to a
//! *worker*. So page faults and write-backs are always answered, which the storing of a header may wait for.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::log;

const READERS_MIN: usize = 4;
const READERS_MAX: usize = 16;
/// Most workers. Further requests wait in the queue, which has at most one for each thread of the programs.
const WORKERS_MAX: usize = 256;
/// Time without work after which a worker ends.
const WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_POLL_PERIOD: Duration = Duration::from_millis(1);

type Job = Box<dyn FnOnce() + Send>;

/// Readers and workers of the mount.
pub struct Threads {
    readers: usize,
    busy_readers: AtomicUsize,
    pool: Mutex<Pool>,
    has_work: Condvar,
}

#[derive(Default)]
struct Pool {
    queue: VecDeque<Job>,
    workers: usize,
    idle_workers: usize,
}

impl Threads {
    pub fn new() -> Arc<Threads> {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Threads {
            readers: processors.clamp(READERS_MIN, READERS_MAX),
            busy_readers: AtomicUsize::new(0),
            pool: Mutex::default(),
            has_work: Condvar::new(),
        })
    }

    /// Returns the number of readers that must run.
    pub fn readers(&self) -> usize {
        self.readers
    }

    /// Runs a job that may wait. The caller is a reader.
    pub fn run(self: &Arc<Self>, job: impl FnOnce() + Send + 'static) {
        if self.busy_readers.fetch_add(1, Ordering::SeqCst) + 1 < self.readers {
            job();
        } else {
            self.hand_over(Box::new(job));
        }
        self.busy_readers.fetch_sub(1, Ordering::SeqCst);
    }

    fn hand_over(self: &Arc<Self>, job: Job) {
        let mut pool = self.pool.lock();
        pool.queue.push_back(job);
        self.has_work.notify_one();
        if pool.queue.len() <= pool.idle_workers || pool.workers == WORKERS_MAX {
            return;
        }
        let threads = self.clone();
        match thread::Builder::new().name("dqlite/mount".into()).spawn(move || threads.work()) {
            Ok(_) => pool.workers += 1,
            Err(error) => {
                log::say_once(&format!("cannot start a thread, so requests wait for each other: {error}"));
                let job = if pool.workers == 0 { pool.queue.pop_back() } else { None };
                drop(pool);
                if let Some(job) = job {
                    job();
                }
            }
        }
    }

    fn work(&self) {
        let mut pool = self.pool.lock();
        loop {
            while let Some(job) = pool.queue.pop_front() {
                MutexGuard::unlocked(&mut pool, job);
            }
            pool.idle_workers += 1;
            let waited = self.has_work.wait_for(&mut pool, WORKER_IDLE_TIMEOUT);
            pool.idle_workers -= 1;
            if waited.timed_out() && pool.queue.is_empty() {
                pool.workers -= 1;
                return;
            }
        }
    }

    /// Waits for a moment in which no job runs. Returns false if none has come within the time limit.
    pub fn drain(&self, timeout: Duration) -> bool {
        let start = Instant::now();
        while !self.is_idle() {
            if start.elapsed() >= timeout {
                return false;
            }
            thread::sleep(DRAIN_POLL_PERIOD);
        }
        true
    }

    fn is_idle(&self) -> bool {
        let pool = self.pool.lock();
        pool.queue.is_empty()
            && pool.idle_workers == pool.workers
            && self.busy_readers.load(Ordering::SeqCst) == 0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use parking_lot::RwLock;

    use super::*;

    #[test]
    fn one_reader_stays_free_however_many_jobs_wait() {
        let threads = Threads::new();
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
        let (started, starts) = mpsc::channel();
        let job = || {
            let gate = gate.clone();
            let started = started.clone();
            move || {
                started.send(thread::current().id()).unwrap();
                drop(gate.read());
            }
        };
        thread::scope(|scope| {
            for _ in 1..threads.readers() {
                let reader = scope.spawn(|| threads.run(job()));
                assert_eq!(starts.recv().unwrap(), reader.thread().id());
            }
            for _ in 0..WORKERS_MAX + 50 {
                threads.run(job());
            }
            assert_eq!(starts.iter().take(WORKERS_MAX).count(), WORKERS_MAX);
            assert_eq!(threads.pool.lock().workers, WORKERS_MAX);
            assert!(!threads.drain(Duration::ZERO));
            drop(closed);
        });
        assert!(threads.drain(Duration::from_secs(600)));
        assert_eq!(starts.try_iter().count(), 50);
    }
}
