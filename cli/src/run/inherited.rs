//! Lets `dqlite run` start an application with the signal settings and file descriptors that `dqlite run`
//! itself inherited.
//!
//! `dqlite run APPLICATION` is a wrapper like `env`, so the application should behave as if it had been
//! started directly. But Rust's runtime changes the process before `main`: it ignores SIGPIPE, and it opens
//! `/dev/null` on each of the descriptors 0 to 2 that is closed. After that, the original state is lost. This
//! module therefore records that state in an ELF constructor, which runs before the runtime. [`exec`] and
//! [`spawn`] restore the state just before the application starts.
//!
//! This is the only file of `dqlite run` that may use `unsafe`. So it also wraps the other unsafe
//! calls that `dqlite run` needs: forking, changing the environment, and signal functions that `rustix`
//! lacks.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{self, Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, io, mem, ptr};

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    DumpableBehavior, Pid, Signal, set_dumpable_behavior, set_parent_process_death_signal,
};

/// Environment variables in which systemd names the process ID of a service. A process uses systemd's sockets
/// and watchdog only if it finds its own ID in them.
const PID_VARIABLES: [&CStr; 3] = [c"LISTEN_PID", c"WATCHDOG_PID", c"SYSTEMD_EXEC_PID"];

/// Whether SIGPIPE was already ignored when the process started.
static IGNORED_SIGPIPE: AtomicBool = AtomicBool::new(false);
/// Whether each of the descriptors 0 to 2 was closed when the process started.
static WAS_CLOSED: [AtomicBool; 3] = [const { AtomicBool::new(false) }; 3];

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = record;

/// Records the state that Rust's runtime is about to change. Runs before `main`.
extern "C" fn record() {
    // SAFETY: all fields of `sigaction` may be zero.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    // SAFETY: the new action is null, so the call only writes the current action into `action`.
    unsafe { libc::sigaction(libc::SIGPIPE, ptr::null(), &raw mut action) };
    IGNORED_SIGPIPE.store(action.sa_sigaction == libc::SIG_IGN, Ordering::Relaxed);
    for (descriptor, was_closed) in (0..).zip(&WAS_CLOSED) {
        // SAFETY: `F_GETFD` takes no argument and changes nothing.
        was_closed.store(unsafe { libc::fcntl(descriptor, libc::F_GETFD) } == -1, Ordering::Relaxed);
    }
}

/// Sets variables in the environment of this process, for a child to inherit. The process must have no other
/// thread.
///
/// `Command::env` is not used, because it would sort the child's environment, and drop entries that it
/// considers malformed or duplicate.
pub fn set_variables(variables: &[(&str, impl AsRef<OsStr>)]) {
    for (name, value) in variables {
        // SAFETY: no other thread reads the environment.
        unsafe { env::set_var(name, value) };
    }
}

/// Removes a variable from the environment. The process must have no other thread.
pub fn remove_variable(name: &str) {
    // SAFETY: no other thread reads the environment.
    unsafe { env::remove_var(name) };
}

/// Replaces this process with `command`, after restoring the inherited state. Returns only if that fails. The
/// process must have no other thread.
pub fn exec(command: &mut Command) -> io::Error {
    restoring(command).exec()
}

/// Starts `command` as a child with the inherited state restored. The process must have no other thread.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    restoring(command).spawn()
}

/// The signal settings that a process had before it became the supervisor of an application.
#[derive(Clone, Copy)]
pub struct Supervisor {
    mask: SigSet,
    on_child: libc::sighandler_t,
}

impl Supervisor {
    /// Prepares this process to start children and to wait for them. The process must have no other thread.
    ///
    /// All signals are blocked, and SIGCHLD gets its default action, because children cannot be waited for
    /// while SIGCHLD is ignored.
    pub fn take_over() -> io::Result<Supervisor> {
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        // SAFETY: this installs no handler.
        let on_child = unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
        // Newer releases of systemd also identify the process by this variable, which would be wrong for the
        // child. The variable is optional, so it can be removed.
        remove_variable("LISTEN_PIDFDID");
        Ok(Supervisor { mask, on_child })
    }

    /// Works like [`spawn`], and sets the child up so that it:
    ///
    /// * starts with the signal mask and the SIGCHLD action that this process had originally;
    /// * finds its own process ID in each of the [`PID_VARIABLES`] that named the parent of this process, so
    ///   that the child can use the sockets and the watchdog that systemd gave to `dqlite run`;
    /// * gets SIGKILL when this process dies.
    pub fn spawn(self, command: &mut Command) -> io::Result<Child> {
        let mut renewed = PID_VARIABLES.to_vec();
        renewed.retain(|name| env::var(&*name.to_string_lossy()) == Ok(parent_id().to_string()));
        let undo = move || {
            let own = CString::new(process::id().to_string())?;
            for name in &renewed {
                // SAFETY: both arguments are C strings, and the process has one thread. `env::set_var` cannot
                // be used here, because it would wait for a lock that `spawn` holds.
                unsafe { libc::setenv(name.as_ptr(), own.as_ptr(), 1) };
            }
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // SAFETY: a process has no signal handlers after `exec`, so `on_child` is `SIG_DFL` or `SIG_IGN`.
            unsafe { libc::signal(libc::SIGCHLD, self.on_child) };
            Ok(self.mask.thread_set_mask()?)
        };
        // SAFETY: the process has no other thread that could hold a lock at the fork, so `undo` may call any
        // function.
        spawn(unsafe { command.pre_exec(undo) })
    }
}

/// Makes `command` start with no signal blocked. The process may have other threads.
pub fn with_signals_unblocked(command: &mut Command) -> &mut Command {
    // SAFETY: setting the signal mask is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) }
}

/// Forks this process. Returns the child's ID in the parent, and `None` in the child. The process must have
/// no other thread.
pub fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: the process has no other thread that could hold a lock, so the child may call any function.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        child => Ok(Pid::from_raw(child)),
    }
}

/// Takes ownership of a socket that the parent process has left open for this process, and sets close-on-exec
/// so that children do not inherit it. Returns `None` if `descriptor` is not open, or is one of 0 to 2.
pub fn socket(descriptor: RawFd) -> Option<UnixStream> {
    // SAFETY: `F_SETFD` takes an integer, and fails if the descriptor is not open.
    let is_open = descriptor > 2 && unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) } == 0;
    // SAFETY: the descriptor is open, and nothing else in this process owns it.
    is_open.then(|| unsafe { UnixStream::from_raw_fd(descriptor) })
}

/// Sends a signal by its number, so that real-time signals can be sent too. Errors are ignored.
pub fn send_signal(process: Pid, signal: i32) {
    // SAFETY: the call takes only numbers.
    unsafe { libc::kill(process.as_raw_pid(), signal) };
}

/// Terminates this process by `signal`, without a core dump. This passes the exit status of an application
/// that was killed by that signal on to the parent of `dqlite run`.
pub fn die_of(signal: i32) -> ! {
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    // SAFETY: this installs no handler.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
    // `raise` sends the signal to this thread. A signal to the whole process could be consumed by another
    // thread that waits for signals.
    //
    // SAFETY: the call takes only a number.
    unsafe { libc::raise(signal) };
    let _ = SigSet::all().thread_unblock();
    // PID 1 of a container is not killed by signals that it sends to itself. Use the exit code that shells
    // report for a signal.
    process::exit(128 + signal)
}

/// Makes `command` call [`restore`] just before `exec`. At that point `Command` has already reset SIGPIPE to
/// its default action.
fn restoring(command: &mut Command) -> &mut Command {
    // SAFETY: the process has no other thread that could hold a lock at a fork, so `restore` may call any
    // function.
    unsafe { command.pre_exec(restore) }
}

/// Ignores SIGPIPE if it was ignored originally, and lets `exec` close the standard descriptors that were
/// closed originally.
fn restore() -> io::Result<()> {
    if IGNORED_SIGPIPE.load(Ordering::Relaxed) {
        // SAFETY: this installs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    }
    let streams: [&dyn AsFd; 3] = [&io::stdin(), &io::stdout(), &io::stderr()];
    for (stream, was_closed) in streams.into_iter().zip(&WAS_CLOSED) {
        if was_closed.load(Ordering::Relaxed) {
            fcntl_setfd(stream, FdFlags::CLOEXEC)?;
        }
    }
    Ok(())
}
