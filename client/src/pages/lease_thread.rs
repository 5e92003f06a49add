//! Runs the background thread that returns and renews the [read leases] of a process.
//!
//! A read lease is the leader's promise that a database will not change for a short time. It lets the
//! application's SQLite read cached pages without asking the leader. When another client wants to commit, the
//! leader asks for the lease back, and that commit waits until the lease is returned or expires. The
//! application's own threads may be busy or asleep at that moment. So one thread for each process polls the
//! connections on which leases are held, and responds at once.
//!
//! The thread never opens a connection and never blocks on one server, because that would delay the responses
//! for other databases. Instead, when an application thread has completed a request, it can hand its
//! connection over to this thread. It may take the connection back at any time for another request.
//!
//! The thread has one more job. After the application has closed a database, the connections to the servers
//! stay open for a while, in case the database is opened again. The thread closes them when that time is
//! over. It exits when no database is open and no connection is left.
//!
//! [read leases]: ../../../docs/internals/glossary.md#read-lease

use std::io::{Read, Write};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use super::now;
use super::socket::{GuardedSocket, wait_for_any};

/// Maximum time for which the thread sleeps.
const TICK: Duration = Duration::from_millis(500);
const STACK_SIZE: usize = 512 << 10;

/// Function that the thread calls after each wake-up, to handle the messages that have arrived. Its argument
/// says whether the thread's own sockets still work. It returns the sockets to poll next, or `None` to make
/// the thread exit.
type LeaseThreadStep = fn(bool) -> Option<Vec<Arc<GuardedSocket>>>;

/// Handle of the lease thread.
pub(super) struct LeaseThread {
    /// One end of a socket pair whose other end the thread polls. A write wakes the thread, and a shutdown
    /// makes it exit.
    waker: GuardedSocket,
    thread: JoinHandle<()>,
}

impl LeaseThread {
    /// Starts the thread. Returns `None` if that fails, in which case the process works without leases.
    pub(super) fn start(step: LeaseThreadStep) -> Option<LeaseThread> {
        let [bell, ear] = GuardedSocket::pair().ok()?;
        let builder = std::thread::Builder::new().name("dqlite/leases".into()).stack_size(STACK_SIZE);
        let thread = crate::host::without_signals(|| builder.spawn(move || run(&ear, step))).ok()?;
        Some(LeaseThread { waker: bell, thread })
    }

    /// Whether the thread can still be woken. The application may have closed the descriptor of `bell`.
    pub(super) fn is_intact(&self) -> bool {
        self.waker.is_ours()
    }

    /// Wakes the thread, so that it looks at the channels of all databases.
    pub(super) fn wake(&self) {
        // Ignore errors: if the socket buffer is full, the thread will wake up anyway.
        if self.is_intact() {
            let _ = (&self.waker).write(&[0]);
        }
    }

    /// Stops the thread, and waits until it has exited and closed its sockets. This is quick, because the
    /// thread never waits for a server.
    pub(super) fn end(self) {
        self.waker.shut_down();
        let _ = self.thread.join();
    }

    /// Drops the handle in a child of `fork`, where the thread does not exist.
    pub(super) fn forget(self) {
        std::mem::forget(self.thread);
    }

    /// Whether the calling thread is this lease thread.
    pub(super) fn is_current(&self) -> bool {
        self.thread.thread().id() == std::thread::current().id()
    }
}

fn run(mut ear: &GuardedSocket, step: LeaseThreadStep) {
    let mut is_intact = true;
    while let Some(sockets) = step(is_intact) {
        let all = [ear].into_iter().chain(sockets.iter().map(|socket| &**socket));
        let mut polled: Vec<_> = all.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let is_ready = wait_for_any(&mut polled, now() + TICK);
        let has_rung = !polled[0].revents().is_empty();
        // The application may have closed these descriptors.
        is_intact =
            ear.is_ours() && is_ready.is_ok() && (!has_rung || matches!(ear.read(&mut [0; 64]), Ok(1..)));
    }
}
