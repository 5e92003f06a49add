//! Keeps the library from disturbing the file descriptors, signals and thread stacks of the [host
//! application], the program that embeds it.
//!
//! * If the host application has closed its standard output, the library's next file or socket could get
//!   descriptor 1, and whatever the application prints would corrupt that file.
//!   [`occupy_standard_descriptors`] prevents this.
//! * The kernel delivers a process's signal to any thread that does not block it, which could be a thread of
//!   the library. [`without_signals`] starts threads with signals blocked.
//! * A thread of the host application may have a very small stack. [`run_on_own_thread`] moves work to a
//!   thread with a normal stack.
//!
//! [host application]: ../../docs/internals/glossary.md#host-application

use std::os::fd::{AsRawFd, IntoRawFd};
use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::{io, thread};

use rustix::fs::{Mode, OFlags, open};

/// Descriptor of standard error, the highest of the three standard descriptors.
pub const LAST_STANDARD_DESCRIPTOR: i32 = 2;

type SignalBlocker = fn(&mut dyn FnMut());

static SIGNAL_BLOCKER: OnceLock<SignalBlocker> = OnceLock::new();

/// Opens `/dev/null` on each standard descriptor that the host application has closed, as SQLite does.
/// Otherwise the next file or socket would get that number, and whatever the process prints would be written
/// there.
///
/// The host application may close these descriptors at any time, so call this before each call that creates a
/// descriptor.
pub fn occupy_standard_descriptors() {
    let null = || open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    // After `chroot` there may be no `/dev/null`. An `O_PATH` descriptor of `/` needs no permissions, and can
    // be neither read nor written.
    #[cfg(target_os = "linux")]
    let null = || null().or_else(|_| open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
    // The kernel always assigns the lowest free number.
    while let Some(low) = null().ok().filter(|null| null.as_raw_fd() <= LAST_STANDARD_DESCRIPTOR) {
        let _ = low.into_raw_fd();
    }
}

/// Installs the function that [`without_signals`] uses. `blocker` must call its argument once, with signals
/// blocked. The C API and the SQLite extension install such a function. Only the first call has an effect.
pub fn set_signal_blocker(blocker: fn(&mut dyn FnMut())) {
    SIGNAL_BLOCKER.get_or_init(|| blocker);
}

/// Calls `start`, which should spawn a thread, with signals blocked. The new thread and all threads that it
/// spawns inherit the signal mask, and so receive none of the host application's signals. Blocks nothing
/// unless [`set_signal_blocker`] was called.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    let Some(blocker) = SIGNAL_BLOCKER.get() else { return start() };
    let mut start = Some(start);
    let mut started = None;
    blocker(&mut || started = start.take().map(|start| start()));
    started.expect("the blocker calls its argument once")
}

/// Runs `body` on a new thread that blocks signals, and waits for the result. The calling thread needs little
/// stack, and can still receive signals meanwhile.
///
/// # Errors
/// Fails without calling `body` if the system cannot create the thread.
pub fn run_on_own_thread<T: Send>(name: &str, body: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = without_signals(|| thread::Builder::new().name(name.into()).spawn_scoped(scope, body))?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}
