//! Provides the thread and signal helpers for the two processes of `dqlite mount`.
//!
//! A *worker* process answers the kernel's requests to the [mount], and a *supervisor* process replaces the
//! worker if the worker dies.
//!
//! Each process runs an event loop on its main thread, and the loop reads from one channel. Background
//! threads wait for signals and messages, and send them to that channel. This module starts such threads.
//!
//! If a panic ended only one thread of the worker, that thread's FUSE request would never get a reply, and
//! the supervisor would not notice. So [`abort_at_panic`] makes a panic on any thread abort the whole
//! process.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::sync::mpsc::Sender;
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::iterator::Signals;

/// Starts a thread that sends `event(signal)` to `sender` for each signal that stops or reloads a mount.
pub fn watch_signals<E: Send + 'static>(sender: Sender<E>, event: fn(i32) -> E) -> Result<(), String> {
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2]);
    let mut signals = signals.map_err(|error| format!("cannot wait for signals: {error}"))?;
    spawn("dqlite/signals", move || {
        for signal in signals.forever() {
            let _ = sender.send(event(signal));
        }
    })
}

/// Starts a detached thread with the given name.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let spawned = thread::Builder::new().name(name.into()).spawn(body);
    spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}

/// Makes a panic abort the process, so that another process takes over. If only the panicking thread ended,
/// its FUSE request would never get a reply.
pub fn abort_at_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
