//! Orderly stop of a continuous backup at SIGTERM or SIGINT.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use anyhow::{Context, Result};
use signal_hook::consts::SIGHUP;

pub use crate::halfway::remove_at_the_end;
use crate::halfway::{end_by, watch};

/// Signal that has asked for an orderly stop, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// Makes the first SIGTERM or SIGINT ask for an orderly stop, see [`is_stopping`]. A second one ends the
/// program at once. SIGHUP does nothing: systemd would call that end clean, and not restart the backup.
pub fn stop_in_order() -> Result<()> {
    // `watch` leaves this signal alone where /proc is hidden.
    let caught = signal_hook::flag::register(SIGHUP, Arc::default());
    caught.context("cannot catch SIGHUP")?;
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
