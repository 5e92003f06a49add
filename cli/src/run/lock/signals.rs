//! Receives the signals that are sent to `dqlite run --lock`, and either forwards them or cancels the wait
//! for the lock.
//!
//! `dqlite run --lock` waits for a lock in the cluster, starts an application, and then stays alive to renew
//! the lock. A service manager or a user knows only the process ID of `dqlite run`, so signals that are meant
//! for the application arrive here. A thread reads them from a signalfd, and handles them according to the
//! phase:
//!
//! * While `dqlite run` waits for the lock, SIGTERM, SIGINT and SIGQUIT cancel the wait. SIGHUP cancels the
//!   wait only if standard error is a terminal, because the signal then means that the terminal was closed.
//!   All other signals are discarded, because there is no application to receive them yet.
//! * Once the application runs, the thread reports each signal over a socket to the [`guard`], the helper
//!   process that has started the application. From there, the signal is forwarded to the application. A
//!   signal that has already reached the application directly, such as the SIGINT of Ctrl-C, is not
//!   forwarded.

use std::io::{self, IsTerminal};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{process, thread};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::clock::now;
use super::descendants::reap;
use super::guard::{self, GuardCommand};
use super::rules::Time;
use super::signal_forwarder::ReceivedSignal;

/// Time after which a request to stop is forgotten. Some applications survive SIGINT or SIGQUIT on purpose.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(120);

/// Time of the last signal that has asked the application to end.
static STOP_REQUESTED_AT: Mutex<Option<Time>> = Mutex::new(None);

/// Returns whether a signal has recently asked the application to end, so that its end is no failure.
pub fn is_stopping() -> bool {
    STOP_REQUESTED_AT.lock().is_some_and(|time| now() < time + STOPPING_TIME_MAX)
}

/// Blocks the signals, and starts the thread that handles them. The process must have no other thread, so
/// that all later threads inherit the signal mask.
///
/// `guard` is the socket to the guard process. The application counts as started once `deadlines` contains a
/// deadline. If a signal cancels the wait before that, the returned channel receives the signal's number.
pub fn relay(
    guard: UnixStream,
    deadlines: watch::Receiver<Option<Time>>,
) -> io::Result<oneshot::Receiver<i32>> {
    let mut signals = SigSet::all();
    // These signals keep their normal effect. SIGPIPE, SIGSEGV and SIGBUS concern this process itself.
    // SIGTSTP and SIGCONT stop and continue this process together with the application.
    for own in [Signal::SIGPIPE, Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGTSTP, Signal::SIGCONT] {
        signals.remove(own);
    }
    signals.thread_block()?;
    let queue = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC)?;
    // With a terminal, SIGHUP means that the terminal was closed. Without one, SIGHUP asks the application to
    // reload, which must not cancel the wait for the lock.
    let has_terminal = io::stderr().is_terminal();
    let ends_waiter = move |signal| match signal {
        libc::SIGHUP => has_terminal,
        _ => guard::STOP_SIGNALS.contains(&signal),
    };
    let (cancel, cancellation) = oneshot::channel();
    thread::Builder::new().name("dqlite/signals".into()).spawn(move || {
        let signal = loop {
            let Ok(Some(received)) = queue.read_signal() else { continue };
            let is_running = deadlines.borrow().is_some();
            match received.ssi_signo.cast_signed() {
                // If this process is PID 1 of a container, it inherits orphans and must reap them.
                libc::SIGCHLD => {
                    reap(None);
                }
                signal if !is_running && ends_waiter(signal) => break signal,
                signal if is_running && received.ssi_pid != process::id() => {
                    if ends_waiter(signal) {
                        *STOP_REQUESTED_AT.lock() = Some(now());
                    }
                    let received = ReceivedSignal { signal, sender: received.ssi_pid, at: now() };
                    let _ = guard::send(&guard, &GuardCommand::Signal(received));
                }
                _ => {}
            }
        };
        // The receiver is gone if the process is already exiting for another reason.
        let _ = cancel.send(signal);
    })?;
    Ok(cancellation)
}
