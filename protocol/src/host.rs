//! Consideration for the process in which the library runs: its standard descriptors, its signals and the
//! stacks of its threads.

use std::os::fd::{AsRawFd, IntoRawFd};
use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::{io, thread};

use rustix::fs::{Mode, OFlags, open};

/// Descriptor of standard error, the last of the three that belong to the host.
pub const LAST_STANDARD_DESCRIPTOR: i32 = 2;

type SignalBlocker = fn(&mut dyn FnMut());

static SIGNAL_BLOCKER: OnceLock<SignalBlocker> = OnceLock::new();

/// Opens `/dev/null` for each standard descriptor that the host has closed, as SQLite does. Otherwise the
/// next file or socket would get its number, and whatever the process prints would be written there. A host
/// may close them at any time, so this precedes each call that creates a descriptor.
pub fn occupy_standard_descriptors() {
    let null = || open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    // After `chroot` there may be no devices. This needs no rights, and can neither be read nor written.
    #[cfg(target_os = "linux")]
    let null = || null().or_else(|_| open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
    // The system always assigns the lowest free number.
    while let Some(low) = null().ok().filter(|null| null.as_raw_fd() <= LAST_STANDARD_DESCRIPTOR) {
        let _ = low.into_raw_fd();
    }
}

/// Sets the function that calls its argument while signals are blocked. The C API and the extension have one.
pub fn set_signal_blocker(blocker: fn(&mut dyn FnMut())) {
    SIGNAL_BLOCKER.get_or_init(|| blocker);
}

/// Calls a function that starts a thread. That thread, and all that it starts, take no signals of the host.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    let Some(blocker) = SIGNAL_BLOCKER.get() else { return start() };
    let mut start = Some(start);
    let mut started = None;
    blocker(&mut || started = start.take().map(|start| start()));
    started.expect("the blocker calls its argument once")
}

/// Runs `body` on a new thread without signals, and waits for it. The caller needs little stack, and takes
/// signals meanwhile.
///
/// # Errors
/// Fails without calling `body` if the system refuses the thread.
pub fn run_on_own_thread<T: Send>(name: &str, body: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = without_signals(|| thread::Builder::new().name(name.into()).spawn_scoped(scope, body))?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}
