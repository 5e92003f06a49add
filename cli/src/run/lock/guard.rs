//! Implements the *guard*, a helper process that kills the application of `dqlite run --lock` when the lock
//! expires.
//!
//! `dqlite run --lock` lets an application run only while it holds a lock in the cluster. Each renewal of the
//! lock yields a deadline. After the deadline, another machine may start the same application, so the local
//! one must be dead by then. `dqlite run` cannot guarantee that alone: it may be killed, stopped with
//! SIGSTOP, or blocked while writing to its standard error.
//!
//! So `dqlite run` starts the guard as its child, and sends it each new deadline over a socket. The guard
//! starts the application when the first deadline arrives. From then on, the guard waits only for that
//! socket, for its children, and for a timer. It kills all processes of the application as soon as one of
//! these things happens:
//!
//! * The deadline passes.
//! * The socket is closed, which means that `dqlite run` has died.
//! * The main process of the application exits.
//!
//! The command of `--before-start` runs first, under the same deadlines. The guard starts the application
//! only if that command has succeeded, and no signal has asked for an end meanwhile.
//!
//! The guard should not be killed or stopped together with `dqlite run`. It therefore has a different process
//! name, `lock-guard`, so that `pkill dqlite` misses it. It also calls `setsid`, so that signals to the
//! process group miss it, once it has started the application. If the guard dies anyway, `dqlite run` kills
//! the application.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{self, Command, ExitCode};

use dqlite::tooling::token::FencingToken;
use dqlite::tooling::token_search::TOKEN_VARIABLE;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::process::{Pid, setsid};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use super::application::SHELL;
use super::clock::{alarm_at, now};
use super::descendants::{Descendants, reap};
use super::rules::Time;
use super::signal_forwarder::{self, ReceivedSignal};
use crate::output::print_warning;
use crate::run::inherited::{self, Supervisor};
use crate::run::preload::preloading;

/// Name of the guard process. The guard is the `dqlite` executable, whose `main` recognises this name in
/// `argv[0]`.
pub const NAME: &str = "lock-guard";
/// The signals that ask an application to end.
pub const STOP_SIGNALS: [i32; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGQUIT];
/// Size of every message on the guard's sockets, in bytes. Shorter messages are padded with zeros.
const MESSAGE_SIZE: usize = 32;

/// Message from `dqlite run` to the guard.
#[derive(Serialize, Deserialize)]
pub enum GuardCommand {
    /// Sets the deadline at which the application is killed. The first such message starts the application.
    RunUntil(Time),
    /// Asks for a signal that `dqlite run` has received to be forwarded to the application.
    Signal(ReceivedSignal),
}

/// Message from the guard to `dqlite run`.
#[derive(Serialize, Deserialize)]
enum GuardEvent {
    /// The application has started with this process ID.
    Started(i32),
    Finished(GuardReport),
}

/// The guard's last message to `dqlite run`. The guard sends it when no process of the application is left.
#[derive(Serialize, Deserialize)]
pub enum GuardReport {
    /// The application has exited by itself. `status` is its raw wait status, and `leftovers` is the number
    /// of its processes that remained and were killed.
    Ended { status: i32, leftovers: usize },
    /// The command of `--before-start` has failed with this raw wait status.
    NotPrepared(i32),
    /// The deadline has passed. The application was killed, or was never started.
    Expired,
    /// The application could not be started. Contains the `errno`.
    NotStarted(i32),
}

/// Starts the guard for the application `command`, and returns the socket to the guard. The process must have
/// no other thread.
///
/// The application later inherits its environment and descriptors from the guard, so they must be set up
/// before this call. `libraries` is the directory of the library to preload, or empty if nothing is
/// preloaded. `preparation` is the command of `--before-start`.
pub fn start(
    token: &FencingToken,
    libraries: &Path,
    preparation: Option<&OsStr>,
    command: &[OsString],
) -> io::Result<UnixStream> {
    let (own, other) = UnixStream::pair()?;
    fcntl_setfd(&other, FdFlags::empty())?;
    // `/proc/self/exe` still works after an upgrade has replaced the executable file.
    let mut guard = Command::new("/proc/self/exe");
    // The first argument is for the application's processes, which can read it in `/proc` as any user.
    guard.arg0(NAME).arg(format!("{TOKEN_VARIABLE}={token}"));
    guard
        .arg(other.as_raw_fd().to_string())
        .arg(libraries)
        .arg(preparation.unwrap_or_default())
        .args(command);
    inherited::spawn(&mut guard)?;
    Ok(own)
}

/// Sends one message, padded to [`MESSAGE_SIZE`].
pub fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut bytes = [0; MESSAGE_SIZE];
    postcard::to_slice(message, &mut bytes).expect("every message fits");
    socket.write_all(&bytes)
}

/// Waits for the report of the guard. Returns `None` if the guard has exited without sending one.
/// Meanwhile, passes the ID of the application's main process to `started`.
pub async fn report(mut socket: tokio::net::UnixStream, started: impl Fn(Pid)) -> Option<GuardReport> {
    let mut bytes = [0; MESSAGE_SIZE];
    loop {
        socket.read_exact(&mut bytes).await.ok()?;
        match postcard::from_bytes(&bytes).ok()? {
            GuardEvent::Started(pid) => started(Pid::from_raw(pid)?),
            GuardEvent::Finished(report) => return Some(report),
        }
    }
}

fn receive<T: DeserializeOwned>(mut socket: &UnixStream) -> io::Result<T> {
    let mut bytes = [0; MESSAGE_SIZE];
    socket.read_exact(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}

/// Main function of the guard process. `arguments` are those that [`start`] passes: the fencing token, the
/// socket's descriptor, the directory of the libraries, the command of `--before-start` or an empty text, and
/// the application's command line.
///
/// After an error the guard exits without a report, which `dqlite run` treats as a failure.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let [_token, descriptor, libraries, preparation, program, arguments @ ..] = arguments else {
        return ExitCode::FAILURE;
    };
    let socket = descriptor.to_str().and_then(|number| inherited::socket(number.parse().ok()?));
    let variables = if libraries.is_empty() { Ok(Vec::new()) } else { preloading(Path::new(libraries)) };
    let (Some(mut socket), Ok(variables), Ok(descendants)) = (socket, variables, Descendants::adopt()) else {
        return ExitCode::FAILURE;
    };
    // The kernel takes the process name from the path `/proc/self/exe`, so the name would be "exe".
    let _ = rustix::thread::set_name(c"lock-guard");
    inherited::set_variables(&variables);
    let report = guard(&mut socket, preparation, Command::new(program).args(arguments), &descendants);
    if let Err(survivor) = descendants.end() {
        print_warning(&format!("{survivor}. Waiting for that process to exit"));
        while descendants.end().is_err() {}
    }
    match report.and_then(|report| send(&socket, &GuardEvent::Finished(report))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Waits for the first deadline, starts the application, and watches it until it exits or the deadline
/// passes. Fails if the socket is closed. In every case, the caller must kill the remaining processes.
fn guard(
    socket: &mut UnixStream,
    preparation: &OsStr,
    command: &mut Command,
    descendants: &Descendants,
) -> io::Result<GuardReport> {
    let supervisor = Supervisor::take_over()?;
    let children = SignalFd::with_flags(&SigSet::from(Signal::SIGCHLD), SfdFlags::SFD_CLOEXEC)?;
    let mut deadline = match receive(socket)? {
        GuardCommand::RunUntil(deadline) if now() < deadline => deadline,
        _ => return Ok(GuardReport::Expired),
    };
    let start = |command: &mut Command| match supervisor.spawn(command) {
        Ok(child) => Ok(Pid::from_child(&child)),
        Err(error) => Err(GuardReport::NotStarted(error.raw_os_error().unwrap_or(libc::EINVAL))),
    };
    if !preparation.is_empty() {
        let shell = match start(Command::new(SHELL).arg("-c").arg(preparation)) {
            Ok(shell) => shell,
            Err(report) => return Ok(report),
        };
        let mut stop_signal = None;
        // Other signals, such as one for a reload, are meant for the application, and would end the shell.
        let forward = |received: ReceivedSignal| {
            if STOP_SIGNALS.contains(&received.signal) {
                stop_signal = Some(received.signal);
                inherited::send_signal(shell, received.signal);
            }
        };
        match (await_exit(socket, &children, shell, &mut deadline, forward)?, stop_signal) {
            (None, _) => return Ok(GuardReport::Expired),
            (Some(_), Some(signal)) => return Ok(GuardReport::Ended { status: signal, leftovers: 0 }),
            (Some(0), None) => {}
            (Some(status), None) => return Ok(GuardReport::NotPrepared(status)),
        }
    }
    let program = match start(command) {
        Ok(program) => program,
        Err(report) => return Ok(report),
    };
    // This first message cannot block, because the socket's buffer is empty.
    send(socket, &GuardEvent::Started(program.as_raw_pid()))?;
    let (signals, forwarder) = start_signal_forwarder(socket, program)?;
    // Only now does the guard leave the session. The application was started before, so it stays in the
    // process group of `dqlite run` and keeps the controlling terminal.
    setsid()?;
    let forward = |received: ReceivedSignal| {
        if send(&signals, &received).is_err() {
            inherited::send_signal(program, received.signal);
        }
    };
    let Some(status) = await_exit(socket, &children, program, &mut deadline, forward)? else {
        return Ok(GuardReport::Expired);
    };
    let leftovers = descendants.list().iter().filter(|left| **left != forwarder).count();
    Ok(GuardReport::Ended { status, leftovers })
}

/// Waits until `child` exits, and returns its raw wait status. Returns `None` if the deadline passes first.
/// Meanwhile, updates `deadline` from the socket, and passes signals to `forward`.
fn await_exit(
    socket: &UnixStream,
    children: &SignalFd,
    child: Pid,
    deadline: &mut Time,
    mut forward: impl FnMut(ReceivedSignal),
) -> io::Result<Option<i32>> {
    loop {
        let alarm = alarm_at(*deadline)?;
        let mut events = [socket.as_fd(), children.as_fd(), alarm.as_fd()]
            .map(|descriptor| PollFd::from_borrowed_fd(descriptor, PollFlags::IN));
        retry_on_intr(|| poll(&mut events, None))?;
        // Read the socket before looking at the timer, because a later deadline may be waiting in the socket.
        match events.map(|event| !event.revents().is_empty()) {
            [true, _, _] => match receive(socket)? {
                GuardCommand::RunUntil(later) => *deadline = later,
                GuardCommand::Signal(received) => forward(received),
            },
            [_, _, true] => return Ok(None),
            _ => {
                children.read_signal()?;
                if let Some(status) = reap(Some(child)) {
                    return Ok(Some(status));
                }
            }
        }
    }
}

/// Forks the helper process that forwards signals to the application (see [`signal_forwarder`]). Returns the
/// socket to that process, and its ID.
fn start_signal_forwarder(socket: &mut UnixStream, program: Pid) -> io::Result<(UnixStream, Pid)> {
    let (own, other) = UnixStream::pair()?;
    own.set_nonblocking(true)?;
    if let Some(forwarder) = inherited::fork()? {
        return Ok((own, forwarder));
    }
    // The child closes its copies of the guard's two sockets. Otherwise neither the child nor `dqlite run`
    // would see the end of the stream when the guard dies.
    drop(own);
    *socket = other;
    let _ = signal_forwarder::run(program, || receive(socket));
    process::exit(0)
}
