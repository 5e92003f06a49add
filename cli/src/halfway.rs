//! Commands that stop halfway. A failure, SIGINT, SIGTERM and SIGHUP remove what is incomplete, or say what
//! stays and how to go on.
//!
//! A thread waits for the signals, and ends the program under the lock of [`LEFT`]. So a command cannot get
//! beyond the step that its last [`Leftover`] describes. A signal that was ignored when the program began
//! stays ignored, as `nohup` and the `&` of scripts expect.

use std::ffi::c_int;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use tokio::sync::oneshot;

use crate::error::{followed_by, render};
use crate::files::remove;
use crate::output::{printable, program_name};

/// Longest wait after a signal for the cluster to undo a step, and again for the reader of standard error.
const WAIT_MAX: Duration = Duration::from_secs(5);

static LEFT: Mutex<Left> = Mutex::new(Left { files: Vec::new(), texts: Vec::new(), undoing: None });
static SURVIVES_CTRL_C: AtomicBool = AtomicBool::new(false);

/// All that a signal would leave at this moment.
struct Left {
    files: Vec<PathBuf>,
    texts: Vec<Weak<String>>,
    /// Channels that make [`Leftover::undone_after`] undo at once, and that it closes afterwards.
    undoing: Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>,
}

/// Sentences that say what a command leaves if it stops now, and a safe way to go on or back. A signal prints
/// them as long as this value exists.
pub struct Leftover(Arc<String>);

impl Leftover {
    /// Takes sentences without the last full stop. They must also hold if the next step is on its way.
    pub fn new(text: String) -> Leftover {
        // Without the thread, a signal ends the program in silence.
        let _ = catch_signals();
        let text = Arc::new(text);
        let mut left = LEFT.lock();
        left.texts.retain(|text| text.strong_count() > 0);
        left.texts.push(Arc::downgrade(&text));
        Leftover(text)
    }

    /// Returns an error with the message of a failure, followed by these sentences.
    pub fn after(&self, problem: impl Into<anyhow::Error>) -> anyhow::Error {
        followed_by(problem, &self.0)
    }

    /// Returns the sentences.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Does some work, and then removes this leftover with `undo`, also if a signal cuts the work short.
    /// Returns the results of both. An error of `undo` has the sentences.
    pub async fn undone_after<T>(
        self,
        work: impl Future<Output = T>,
        undo: impl Future<Output = Result<()>>,
    ) -> (T, Result<()>) {
        let (interrupt, interrupted) = oneshot::channel();
        let (undoing, undone) = mpsc::channel();
        LEFT.lock().undoing = Some((interrupt, undone));
        // The work outlives a signal, and so do its own leftovers.
        let mut work = pin!(work);
        let done = tokio::select! {
            done = &mut work => Some(done),
            _ = interrupted => None,
        };
        let undone = undo.await.map_err(|problem| self.after(problem));
        let _remaining = undone.is_err().then_some(self);
        drop(undoing);
        match done {
            Some(done) => (done, undone),
            // The thread for signals ends the program.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Leftover {
    /// Waits if a signal is ending the program.
    fn drop(&mut self) {
        drop(LEFT.lock());
    }
}

/// Makes a signal remove an incomplete file, or a temporary directory, before it ends the program.
pub fn remove_at_the_end(path: PathBuf) -> Result<()> {
    let mut left = LEFT.lock();
    left.files.retain(|path| path.exists());
    left.files.push(path);
    catch_signals()
}

/// Does steps on the local disk that belong together. A signal waits for their end.
pub fn uninterrupted<T>(steps: impl FnOnce() -> T) -> T {
    // Without the thread, a signal does not wait.
    let _ = catch_signals();
    let _left = LEFT.lock();
    steps()
}

/// Leaves SIGINT to the caller, for whom it ends only a statement.
pub fn survive_ctrl_c() {
    SURVIVES_CTRL_C.store(true, Ordering::Relaxed);
}

fn catch_signals() -> Result<()> {
    static CAUGHT: OnceLock<Result<()>> = OnceLock::new();
    CAUGHT.get_or_init(|| watch(end_halfway)).as_ref().copied().map_err(|error| anyhow!(render(error)))
}

fn end_halfway(signal: c_int) {
    if signal == SIGINT && SURVIVES_CTRL_C.load(Ordering::Relaxed) {
        return;
    }
    let undoing = LEFT.lock().undoing.take();
    if let Some((interrupt, undone)) = undoing {
        let _ = interrupt.send(());
        let _ = undone.recv_timeout(WAIT_MAX);
    }
    let left = LEFT.lock();
    for path in &left.files {
        if path.is_dir() { drop(std::fs::remove_dir_all(path)) } else { remove(path) }
    }
    let texts: Vec<_> = left.texts.iter().filter_map(Weak::upgrade).map(|text| printable(&text)).collect();
    if !texts.is_empty() {
        // A pipe that nobody reads must not keep the program alive.
        let (printing, printed) = mpsc::channel::<()>();
        let _ = std::thread::Builder::new().spawn(move || {
            eprintln!("{}: interrupted. {}", program_name(), texts.join(". "));
            drop(printing);
        });
        let _ = printed.recv_timeout(WAIT_MAX);
    }
    // Commands with incomplete files exit with this code since 0.1.0. A shell shows the same for the others.
    if left.files.is_empty() { end_by(signal) } else { std::process::exit(128 + signal) }
}

/// Calls a function in another thread for each signal.
pub fn watch(mut on_signal: impl FnMut(c_int) + Send + 'static) -> Result<()> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    // Without that knowledge, SIGHUP keeps whatever effect it has.
    let is_watched = |signal: &c_int| ignored.map_or(*signal != SIGHUP, |mask| mask >> (signal - 1) & 1 == 0);
    let signals = Signals::new([SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_watched));
    let thread = signals.and_then(|mut signals| {
        std::thread::Builder::new().spawn(move || signals.forever().for_each(&mut on_signal))
    });
    thread.map(drop).context("cannot wait for signals")
}

/// Ends the program as the signal itself would. A shell reports 128 and its number, and systemd a clean stop.
pub fn end_by(signal: c_int) -> ! {
    // The first process of a container cannot be ended by a signal of its own.
    if std::process::id() != 1 {
        let _ = emulate_default_handler(signal);
    }
    std::process::exit(128 + signal)
}
