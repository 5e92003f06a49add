//! Thread that renews the read leases of a process, and returns them when the leader recalls them. It also
//! closes the channels that have lingered, and ends with the last of them.
//!
//! The thread never connects and never waits for one server, which would delay the recalls of other
//! databases. Sessions hand it channels that have just worked, and may take them back at any time.

use std::io::{Read, Write};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use super::now;
use super::socket::{Socket, wait_for_any};

/// Longest sleep of the thread.
const TICK: Duration = Duration::from_millis(500);
const STACK_SIZE: usize = 512 << 10;

/// Function that handles what has arrived, and is told whether the sockets of the thread still work. Returns
/// the sockets to watch, or `None` to end the thread.
type Step = fn(bool) -> Option<Vec<Arc<Socket>>>;

/// Handle of the thread.
pub(super) struct LeaseThread {
    /// Socket that wakes the thread, and whose end ends it.
    bell: Socket,
    thread: JoinHandle<()>,
}

impl LeaseThread {
    /// Starts the thread. Without one there are no leases.
    pub(super) fn start(step: Step) -> Option<LeaseThread> {
        let [bell, ear] = Socket::pair().ok()?;
        let builder = std::thread::Builder::new().name("dqlite/leases".into()).stack_size(STACK_SIZE);
        let thread = crate::host::without_signals(|| builder.spawn(move || run(&ear, step))).ok()?;
        Some(LeaseThread { bell, thread })
    }

    /// Whether the thread can be woken. The program may have closed the descriptor for that.
    pub(super) fn is_intact(&self) -> bool {
        self.bell.is_ours()
    }

    /// Makes the thread look at the channels of all databases.
    pub(super) fn wake(&self) {
        // If the socket is full, the thread has enough reasons to wake up.
        if self.is_intact() {
            let _ = (&self.bell).write(&[0]);
        }
    }

    /// Ends the thread, and waits until its sockets are closed. It never waits for a server.
    pub(super) fn end(self) {
        self.bell.shut_down();
        let _ = self.thread.join();
    }

    /// Drops the handle in a child of `fork`, which does not have the thread.
    pub(super) fn forget(self) {
        std::mem::forget(self.thread);
    }

    /// Whether the caller is this thread.
    pub(super) fn is_current(&self) -> bool {
        self.thread.thread().id() == std::thread::current().id()
    }
}

fn run(mut ear: &Socket, step: Step) {
    let mut is_intact = true;
    while let Some(sockets) = step(is_intact) {
        let all = [ear].into_iter().chain(sockets.iter().map(|socket| &**socket));
        let mut polled: Vec<_> = all.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let is_ready = wait_for_any(&mut polled, now() + TICK);
        let has_rung = !polled[0].revents().is_empty();
        // The program may have closed these descriptors.
        is_intact =
            ear.is_ours() && is_ready.is_ok() && (!has_rung || matches!(ear.read(&mut [0; 64]), Ok(1..)));
    }
}
