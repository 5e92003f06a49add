//! Stops the threads of a running node in order, without letting the caller hang.
//!
//! A stop closes the connections of the clients, then lets the Raft thread close the log, and finally shuts
//! down the tokio runtime that served the clients. Three kinds of operation cannot be interrupted and could
//! delay these steps indefinitely: a connect function supplied by the program that embeds the node, a single
//! instruction of SQLite's virtual machine, and a system call on a disk that does not respond. Also, tokio
//! does not allow a caller inside another async runtime to block on ours.
//!
//! So the steps run on a thread of their own, `dqlite/stop`, and the caller waits for that thread with a
//! timeout (10 s by default). After the timeout, the caller gets an error that says what is still running.
//!
//! After such a timeout, `dqlite/stop` keeps running in the background. That is safe, because the thread owns
//! everything that the unfinished operations need, and frees it when they finish.
//!
//! The data directory is unlocked as soon as the log is closed, even if an SQL statement is still running.
//! Such a statement cannot write to the directory, because only the Raft thread appends transactions to the
//! log, and that thread has stopped.

use super::fault::FailStop;
use super::threads::{self, ThreadOutcome};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

/// Handles of the task that accepts connections and owns the client sessions.
pub struct Accepting {
    /// Tells the task to stop accepting and to close all sessions.
    pub stop: oneshot::Sender<()>,
    /// Channel that disconnects when the task finishes. Unlike `task`, it can be waited for with a timeout
    /// outside a runtime.
    pub ended: Receiver<()>,
    /// Join handle of the task, which shows whether the task has panicked.
    pub task: tokio::task::JoinHandle<()>,
}

/// Tasks and threads of a running node, in the order in which they are stopped.
pub struct Shutdown {
    /// Task that owns the sessions.
    pub accepting: Accepting,
    /// Tells the Raft thread to close the log and exit.
    pub stop_raft: oneshot::Sender<()>,
    /// Join handle of the Raft thread.
    pub raft: JoinHandle<()>,
    /// Dropping this sender releases the blocking thread that `clients` keeps besides its workers.
    pub spare_thread: oneshot::Sender<()>,
    /// Runtime that serves the sessions and opens connections to other servers.
    pub clients: Runtime,
    /// Holds the reason why the node has halted, if it has.
    pub fence: Arc<FailStop>,
}

/// Owns the client runtime while a node starts.
///
/// If the start fails, dropping this value shuts the runtime down with a timeout. A plain drop could
/// deadlock, because the host application's connect function may block until the start has returned.
pub struct Starting {
    clients: Option<Runtime>,
    timeout: Duration,
}

impl Starting {
    /// Takes ownership of the runtime. `timeout` limits the shutdown after a failed start.
    pub fn new(clients: Runtime, timeout: Duration) -> Starting {
        Starting { clients: Some(clients), timeout }
    }

    /// Releases the runtime after a successful start.
    pub fn into_runtime(mut self) -> Runtime {
        self.clients.take().expect("only the end of the value takes it")
    }
}

impl std::ops::Deref for Starting {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.clients.as_ref().expect("only the end of the value takes it")
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        if let Some(clients) = self.clients.take() {
            clients.shutdown_timeout(self.timeout);
        }
    }
}

/// Progress of a shutdown, from which the caller learns what is stuck when the timeout expires.
#[derive(Default)]
struct ShutdownProgress {
    sessions_remain: AtomicBool,
    log_is_closed: AtomicBool,
}

impl ShutdownProgress {
    /// Describes the operation for which the shutdown is waiting.
    fn pending_operation(&self) -> &'static str {
        if !self.log_is_closed.load(Ordering::Relaxed) {
            "the disk does not respond, and the directory stays locked until the log is closed"
        } else if self.sessions_remain.load(Ordering::Relaxed) {
            "a statement of a client cannot be interrupted"
        } else {
            "the connect function has not returned"
        }
    }
}

impl Shutdown {
    /// Stops the node, beginning with the sessions, and waits for at most `timeout`. An error says what is
    /// still running, or why the node had already halted by itself.
    pub fn execute(self, timeout: Duration) -> Result<(), String> {
        let progress = Arc::new(ShutdownProgress::default());
        let fence = self.fence.clone();
        let shown = progress.clone();
        let body = move || self.run(timeout / 3, &shown);
        match threads::run_with_timeout("dqlite/stop", timeout, body) {
            ThreadOutcome::Finished => {}
            ThreadOutcome::Panicked => fence.raise("internal error while stopping".into()),
            ThreadOutcome::Running => {
                let pending = progress.pending_operation();
                return Err(format!("the node takes no part any more, but is not gone: {pending}"));
            }
        }
        match fence.reason() {
            Some(reason) => Err(format!("the node had stopped by itself: {reason}")),
            None => Ok(()),
        }
    }

    /// Stops the parts one after the other. Waits at most `sessions_timeout` for the sessions, and then
    /// closes the log anyway. That is safe, because their statements cannot reach the log once the Raft
    /// thread has stopped.
    fn run(self, sessions_timeout: Duration, progress: &ShutdownProgress) {
        // After a fault, the receivers of both signals may not exist any more.
        let _ = self.accepting.stop.send(());
        let mut remain = true;
        // The log must be closed even if this panics, as it does when the clock fails.
        self.fence.guard("dqlite/stop", || {
            remain = self.accepting.ended.recv_timeout(sessions_timeout) == Err(RecvTimeoutError::Timeout);
        });
        progress.sessions_remain.store(remain, Ordering::Relaxed);
        let _ = self.stop_raft.send(());
        let mut failed = self.raft.join().is_err();
        progress.log_is_closed.store(true, Ordering::Relaxed);
        failed |= !remain && self.clients.block_on(self.accepting.task).is_err();
        drop(self.spare_thread);
        drop(self.clients);
        if failed {
            self.fence.raise("internal error while stopping".into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Sender, channel};

    /// Timeout that only a failed test reaches.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns a node whose sessions and Raft thread call these functions when they are told to stop.
    fn shutdown(
        end_sessions: impl FnOnce() + Send + 'static,
        close_log: impl FnOnce() + Send + 'static,
    ) -> Shutdown {
        let clients = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (stop, stopped) = oneshot::channel();
        let (ends, ended) = channel::<()>();
        let task = clients.spawn(async move {
            let _ = stopped.await;
            end_sessions();
            drop(ends);
        });
        let (stop_raft, raft_stopped) = oneshot::channel();
        let raft = std::thread::spawn(move || {
            let _ = raft_stopped.blocking_recv();
            close_log();
        });
        let accepting = Accepting { stop, ended, task };
        Shutdown {
            accepting,
            stop_raft,
            raft,
            spare_thread: oneshot::channel().0,
            clients,
            fence: Arc::default(),
        }
    }

    /// Returns a function that does not return until the sender is dropped.
    fn endless() -> (Sender<()>, impl FnOnce() + Send + 'static) {
        let (release, released) = channel::<()>();
        (release, move || assert!(released.recv().is_err()))
    }

    #[test]
    fn sessions_end_before_the_log_is_closed() {
        let (steps, order) = channel();
        let report = |step| {
            let steps = steps.clone();
            move || steps.send(step).unwrap()
        };
        assert_eq!(shutdown(report("sessions"), report("log")).execute(TIMEOUT), Ok(()));
        drop(steps);
        assert_eq!(order.iter().collect::<Vec<_>>(), ["sessions", "log"]);
    }

    #[test]
    fn a_log_that_cannot_be_closed_is_named_after_the_timeout() {
        let (_release, close_log) = endless();
        let error = shutdown(|| {}, close_log).execute(Duration::from_millis(1)).unwrap_err();
        assert!(error.contains("the disk does not respond"), "{error}");
    }

    #[test]
    fn a_statement_that_does_not_end_is_named_and_does_not_keep_the_log_open() {
        let (release, end_sessions) = endless();
        let (closed, is_closed) = channel();
        let stopping = shutdown(end_sessions, move || closed.send(()).unwrap());
        let progress = Arc::new(ShutdownProgress::default());
        let shown = progress.clone();
        let thread = std::thread::spawn(move || stopping.run(Duration::from_millis(1), &shown));
        is_closed.recv_timeout(TIMEOUT).expect("the log is closed");
        while !progress.log_is_closed.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
        assert_eq!(progress.pending_operation(), "a statement of a client cannot be interrupted");
        drop(release);
        thread.join().unwrap();
    }

    #[test]
    fn the_stop_of_a_fenced_node_returns_the_reason() {
        let stopping = shutdown(|| {}, || {});
        stopping.fence.raise("broken".into());
        assert_eq!(stopping.execute(TIMEOUT), Err("the node had stopped by itself: broken".into()));
    }
}
