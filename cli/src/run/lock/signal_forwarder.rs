//! Forwards signals from `dqlite run --lock` to its application, without delivering any signal twice.
//!
//! `dqlite run --lock` starts an application, and stays alive to renew a lock for it. So `dqlite run`
//! receives signals that are meant for the application. `kill PID` reaches only `dqlite run`, so that signal
//! must be forwarded. Ctrl-C reaches every process of the process group, including the application, so that
//! signal must not be forwarded. The same holds when systemd signals every process of a control group. But a
//! process cannot tell whether a signal was sent to it alone or to its group.
//!
//! We therefore keep a helper process, which `ps` shows as `lock-witness`, in the application's process group
//! and control group. This module is the main loop of the helper. The helper blocks all signals, so that they
//! stay pending and can be examined. Users and service managers do not address the helper by its process ID.
//! So a signal that reaches the helper was sent to the whole group, and has reached the application too.
//!
//! For example, `dqlite run` receives SIGTERM from process 500, and reports that to the helper. The helper
//! waits until 50 ms after the signal arrived, because a sender may signal the processes one by one. Then the
//! helper looks at its own pending signals. If they include SIGTERM from process 500, the helper does
//! nothing. Otherwise it sends SIGTERM to the application.

use std::collections::HashMap;
use std::time::Duration;
use std::{io, thread};

use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Pid, getpgid};
use serde::{Deserialize, Serialize};

use super::clock::now;
use super::rules::Time;
use crate::run::inherited;

/// Time that a sender such as systemd is given to signal all processes, one after the other.
const SPREAD: Duration = Duration::from_millis(50);

/// A signal that `dqlite run` has received.
#[derive(Serialize, Deserialize)]
pub struct ReceivedSignal {
    pub signal: i32,
    /// ID of the process that has sent the signal.
    pub sender: u32,
    /// Time at which `dqlite run` read the signal.
    pub at: Time,
}

/// Runs the helper for the application with the process ID `program`, until `receive` fails. `receive` waits
/// for the next signal that `dqlite run` reports. All signals must be blocked, so that they stay pending
/// until the helper reads them.
pub fn run(program: Pid, receive: impl Fn() -> io::Result<ReceivedSignal>) -> io::Result<()> {
    rustix::thread::set_name(c"lock-witness")?;
    let queue = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK)?;
    let mut seen = HashMap::new();
    loop {
        let ReceivedSignal { signal, sender, at } = receive()?;
        thread::sleep((at + SPREAD).saturating_sub(now()));
        while let Some(own) = queue.read_signal()? {
            seen.insert(own.ssi_signo.cast_signed(), (own.ssi_pid, now()));
        }
        let is_shared = seen.get(&signal).is_some_and(|&(from, seen_at)| from == sender && seen_at >= at);
        // An application that has made a process group of its own has missed a signal to our group. Without
        // `--lock`, the application would have been the leader of our group and would have received the
        // signal, so forward it.
        if !is_shared || getpgid(Some(program)) != getpgid(None) {
            inherited::send_signal(program, signal);
        }
    }
}
