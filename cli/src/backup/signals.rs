//! Signals that end the commands of this folder: SIGTERM and SIGINT, and SIGHUP unless the backup is
//! continuous.
//!
//! A signal that was ignored when the program began stays ignored, as `nohup` and the `&` of scripts expect.

use std::ffi::c_int;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use crate::files::remove;

/// Signal that has asked for an orderly stop, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// Calls a function in another thread for each signal.
fn watch(mut on_signal: impl FnMut(c_int) + Send + 'static) -> Result<(), String> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    // Without that knowledge, SIGHUP keeps whatever effect it has.
    let is_watched = |signal: &c_int| ignored.map_or(*signal != SIGHUP, |mask| mask >> (signal - 1) & 1 == 0);
    let signals = Signals::new([SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_watched));
    let thread = signals.and_then(|mut signals| {
        std::thread::Builder::new().spawn(move || signals.forever().for_each(&mut on_signal))
    });
    thread.map(drop).map_err(|error| format!("cannot wait for signals: {error}"))
}

/// Makes a signal remove an incomplete file before it ends the program.
pub fn remove_at_the_end(path: PathBuf) -> Result<(), String> {
    static INCOMPLETE: Mutex<Option<PathBuf>> = Mutex::new(None);
    if INCOMPLETE.lock().replace(path).is_some() {
        // The thread is there already.
        return Ok(());
    }
    watch(|signal| {
        INCOMPLETE.lock().iter().for_each(|path| remove(path));
        // Shells expect this code of a program that a signal has ended.
        std::process::exit(128 + signal);
    })
}

/// Makes the first SIGTERM or SIGINT ask for an orderly stop, see [`is_stopping`]. A second one ends the
/// program at once. SIGHUP does nothing: systemd would call that end clean, and not restart the backup.
pub fn stop_in_order() -> Result<(), String> {
    // `watch` leaves this signal alone where /proc is hidden.
    let caught = signal_hook::flag::register(SIGHUP, Arc::default());
    caught.map_err(|error| format!("cannot catch SIGHUP: {error}"))?;
    watch(|signal| {
        if signal == SIGHUP {
            return;
        }
        let is_first = RECEIVED.compare_exchange(0, signal, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if !is_first {
            end_by(signal);
        }
    })
}

/// Whether a signal has asked for an orderly stop.
pub fn is_stopping() -> bool {
    RECEIVED.load(Ordering::Relaxed) != 0
}

/// Ends the program after an orderly stop.
pub fn end() -> ! {
    end_by(RECEIVED.load(Ordering::Relaxed))
}

/// Ends the program as the signal itself would. A shell reports 128 and its number, and systemd a clean stop.
fn end_by(signal: c_int) -> ! {
    // The first process of a container cannot be ended by a signal of its own.
    if std::process::id() != 1 {
        let _ = emulate_default_handler(signal);
    }
    std::process::exit(128 + signal)
}
