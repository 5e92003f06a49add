//! Cleans up, or tells the user what is left, when a subcommand of `dqlite` is interrupted between two steps.
//!
//! Many subcommands take several steps. For example, `dqlite add` first adds a server to a cluster and then
//! assigns its role. If Ctrl-C or an error stops such a subcommand halfway, the user must learn what state
//! remains and how to continue. Incomplete files should not remain at all.
//!
//! So before each step, a subcommand registers what must be printed or deleted if that step is interrupted:
//!
//! * A [`Leftover`] holds a message such as "10.0.0.4:9001 may be in the cluster. To remove it: ...". The
//!   message stays registered until the `Leftover` is dropped. If the step fails with an error, the
//!   subcommand appends the same message to that error.
//! * [`remove_on_signal`] registers an incomplete file.
//!
//! A background thread waits for SIGINT, SIGTERM and SIGHUP. When one of them arrives, the thread deletes the
//! registered files, prints the registered messages, and terminates the process.
//!
//! The subcommand keeps running while the thread does this. If the subcommand went on to its next step, the
//! printed message would be wrong. So the thread locks the mutex [`PENDING_CLEANUP`], and holds it until the
//! process has ended. To go on to its next step, the subcommand must drop or create a `Leftover`, and both
//! operations block on that mutex.

use std::ffi::c_int;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use procfs_core::FromRead;
use procfs_core::process::Status;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use tokio::sync::oneshot;

use crate::error::{followed_by, render};
use crate::files::remove;
use crate::output::{printable, program_name};

/// Maximum time after a signal for undoing a step in the cluster. The same limit applies again to writing the
/// message to standard error.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Everything that is currently registered. The signal thread holds this mutex while it terminates the
/// process.
static PENDING_CLEANUP: Mutex<PendingCleanup> =
    Mutex::new(PendingCleanup { files: Vec::new(), texts: Vec::new(), undoing: None });
/// Whether [`survive_ctrl_c`] has been called.
static SURVIVES_CTRL_C: AtomicBool = AtomicBool::new(false);

/// The files and messages that an interruption at this moment would have to deal with.
struct PendingCleanup {
    /// Files and directories to delete.
    files: Vec<PathBuf>,
    /// Messages of the [`Leftover`] values. Those of dropped values can no longer be upgraded.
    texts: Vec<Weak<String>>,
    /// Channels to the latest call of [`Leftover::undone_after`]. The sender makes that call start its undo
    /// at once. The receiver is disconnected when the undo has finished.
    undoing: Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>,
}

/// A message that says what a subcommand leaves behind if it stops now, and how to continue or go back
/// safely. As long as this value exists, a signal prints the message before it terminates the process.
pub struct Leftover(Arc<String>);

impl Leftover {
    /// Registers a message, which must not end with a full stop. The message must be true both before and
    /// after the next step takes effect, because a signal can arrive while that step is in progress.
    pub fn new(text: String) -> Leftover {
        // If the signal thread cannot be started, a signal terminates the process without the message.
        let _ = catch_signals();
        let text = Arc::new(text);
        let mut left = PENDING_CLEANUP.lock();
        left.texts.retain(|text| text.strong_count() > 0);
        left.texts.push(Arc::downgrade(&text));
        Leftover(text)
    }

    /// Returns an error whose message is that of `problem`, followed by the message of this leftover.
    pub fn after(&self, problem: impl Into<anyhow::Error>) -> anyhow::Error {
        followed_by(problem, &self.0)
    }

    /// Returns the message.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Runs `work` and then `undo`, which removes the state that this leftover describes. Returns the results
    /// of both. If `undo` fails, the message of this leftover is appended to its error.
    ///
    /// If a signal arrives during `work`, then `work` is abandoned and `undo` runs at once. The signal thread
    /// waits up to [`WAIT_MAX`] for `undo`, and this function never returns.
    pub async fn undone_after<T>(
        self,
        work: impl Future<Output = T>,
        undo: impl Future<Output = Result<()>>,
    ) -> (T, Result<()>) {
        let (interrupt, interrupted) = oneshot::channel();
        let (undoing, undone) = mpsc::channel();
        PENDING_CLEANUP.lock().undoing = Some((interrupt, undone));
        // Pin `work` outside `select!`, so that a signal does not drop it. The leftovers that `work` has
        // registered then remain, and are printed.
        let mut work = pin!(work);
        let done = tokio::select! {
            done = &mut work => Some(done),
            _ = interrupted => None,
        };
        let undone = undo.await.map_err(|problem| self.after(problem));
        // After a successful undo, `self` is dropped here, so that the signal thread does not print the
        // message.
        let _remaining = undone.is_err().then_some(self);
        drop(undoing);
        match done {
            Some(done) => (done, undone),
            // The signal thread is about to terminate the process.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Leftover {
    /// Blocks if the signal thread is terminating the process, so that the subcommand cannot go on to its
    /// next step.
    fn drop(&mut self) {
        drop(PENDING_CLEANUP.lock());
    }
}

/// Registers an incomplete file or a temporary directory, which a signal will delete before it terminates the
/// process. Fails if the signal thread cannot be started.
pub fn remove_on_signal(path: PathBuf) -> Result<()> {
    let mut left = PENDING_CLEANUP.lock();
    left.files.retain(|path| path.exists());
    left.files.push(path);
    catch_signals()
}

/// Runs `steps`, and delays the handling of signals until they are done. This is for short operations on the
/// local disk that must not be separated. `steps` runs with [`PENDING_CLEANUP`] locked, so it must not
/// register anything.
pub fn uninterrupted<T>(steps: impl FnOnce() -> T) -> T {
    // If the signal thread cannot be started, a signal is not delayed.
    let _ = catch_signals();
    let _left = PENDING_CLEANUP.lock();
    steps()
}

/// Makes the signal thread ignore SIGINT. The interactive shell calls this, because there Ctrl-C cancels only
/// the current statement.
pub fn survive_ctrl_c() {
    SURVIVES_CTRL_C.store(true, Ordering::Relaxed);
}

/// Starts the signal thread on the first call. Later calls return the same result.
fn catch_signals() -> Result<()> {
    static CAUGHT: OnceLock<Result<()>> = OnceLock::new();
    CAUGHT.get_or_init(|| watch(handle_signal)).as_ref().copied().map_err(|error| anyhow!(render(error)))
}

/// Handles a signal: lets a pending undo run, deletes the registered files, prints the registered messages,
/// and terminates the process.
fn handle_signal(signal: c_int) {
    if signal == SIGINT && SURVIVES_CTRL_C.load(Ordering::Relaxed) {
        return;
    }
    let undoing = PENDING_CLEANUP.lock().undoing.take();
    if let Some((interrupt, undone)) = undoing {
        let _ = interrupt.send(());
        let _ = undone.recv_timeout(WAIT_MAX);
    }
    let left = PENDING_CLEANUP.lock();
    for path in &left.files {
        if path.is_dir() {
            let _ = std::fs::remove_dir_all(path);
        } else {
            remove(path);
        }
    }
    let texts: Vec<_> = left.texts.iter().filter_map(Weak::upgrade).map(|text| printable(&text)).collect();
    if !texts.is_empty() {
        // Print in another thread, with a timeout. Otherwise a full pipe that nobody reads would keep the
        // process alive.
        let (printing, printed) = mpsc::channel::<()>();
        let _ = std::thread::Builder::new().spawn(move || {
            eprintln!("{}: interrupted. {}", program_name(), texts.join(". "));
            drop(printing);
        });
        let _ = printed.recv_timeout(WAIT_MAX);
    }
    end_by(signal)
}

/// Starts a thread that calls `on_signal` for each SIGHUP, SIGINT and SIGTERM.
///
/// A signal that the process inherited as ignored stays ignored. `nohup` and background jobs (`&`) of shell
/// scripts rely on that.
pub fn watch(mut on_signal: impl FnMut(c_int) + Send + 'static) -> Result<()> {
    let ignored = Status::from_file("/proc/self/status").ok().map(|status| status.sigign);
    // If `/proc` does not say which signals are ignored, leave SIGHUP alone, and handle the other two.
    let is_watched = |signal: &c_int| ignored.map_or(*signal != SIGHUP, |mask| mask >> (signal - 1) & 1 == 0);
    let watched = [SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_watched);
    let mut signals = Signals::new(watched).context("cannot wait for signals")?;
    let handle_signals = move || {
        for signal in signals.forever() {
            on_signal(signal);
        }
    };
    std::thread::Builder::new().spawn(handle_signals).context("cannot wait for signals")?;
    Ok(())
}

/// Terminates the process through the default action of `signal`. A shell then reports the code 128 + signal,
/// and systemd counts that as a clean stop.
pub fn end_by(signal: c_int) -> ! {
    // PID 1 of a container is not killed by signals that it sends to itself.
    if std::process::id() != 1 {
        let _ = emulate_default_handler(signal);
    }
    std::process::exit(128 + signal)
}
