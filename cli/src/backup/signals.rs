//! Turns SIGTERM and SIGINT into a graceful stop of a continuous backup.
//!
//! A continuous backup is a long-running command that fetches every transaction from the cluster. It collects
//! transactions for several seconds before it stores them, so if a signal killed the process at once, the
//! backup would lack the last commits. The first signal therefore only sets a flag. The backup polls that
//! flag with [`is_stopping`], and stores everything that the cluster has committed. It then calls [`end`],
//! which terminates the process as if the signal had killed it. A second signal terminates the process
//! immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use anyhow::{Context, Result};
use signal_hook::consts::SIGHUP;

pub use crate::interruption::remove_on_signal;
use crate::interruption::{end_by, watch};

/// The signal that has requested a graceful stop, or 0 if there was none.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// Installs the signal handling that the module header describes.
///
/// SIGHUP is ignored. If SIGHUP terminated the process, systemd would count that as a clean exit, and would
/// not restart the backup.
pub fn install_graceful_stop() -> Result<()> {
    // Catch SIGHUP here as well, because `watch` does not handle that signal if `/proc` is unavailable.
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

/// Returns whether a signal has requested a graceful stop.
pub fn is_stopping() -> bool {
    RECEIVED.load(Ordering::Relaxed) != 0
}

/// Terminates the process after a graceful stop, as if the received signal had killed it.
pub fn end() -> ! {
    end_by(RECEIVED.load(Ordering::Relaxed))
}
