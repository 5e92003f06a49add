//! Delivers the library's log lines to a callback that the application registers with `dqlite_set_log_func`.
//!
//! The callback may block, for example on a slow disk or pipe. If the thread that runs Raft called it
//! directly, heartbeats would be delayed and the node could lose its leadership. So the threads that log only
//! put their lines into a bounded queue, and a dedicated thread, `dqlite/log`, calls the callback. When the
//! queue is full, new lines are dropped, and the callback later gets a warning with their number.

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tracing::Level;

use super::{CApiError, OK, guarded};
use crate::trace::{self, LogLine};

/// Capacity of the queue of lines for the application's log function. Further lines are dropped.
const LOG_LINES_QUEUED_MAX: usize = 4096;

/// A callback that receives one log line. See dqlite_set_log_func.
///
/// - `arg` is the pointer that was registered together with the callback.
/// - `level` is DQLITE_LOG_DEBUG, DQLITE_LOG_INFO, DQLITE_LOG_WARNING or DQLITE_LOG_ERROR.
/// - `target` names the part of the library that wrote the line, for example "dqlite::store::writer".
/// - `message` says what happened.
/// - `fields` is a NULL-terminated array of details, in which names and values alternate.
///
/// All strings are UTF-8 without control characters, and are valid only during the call.
pub type LogFunction = Option<
    unsafe extern "C" fn(
        arg: *mut c_void,
        level: c_int,
        target: *const c_char,
        message: *const c_char,
        fields: *const *const c_char,
    ),
>;

/// The values of the `DQLITE_LOG_*` constants in `dqlite.h`, with the corresponding `tracing` levels.
const LEVELS: [(c_int, Level); 4] =
    [(1, Level::DEBUG), (2, Level::INFO), (3, Level::WARN), (4, Level::ERROR)];

/// The thread that calls the current log function, and the id of the process that started the thread. In a
/// forked child the thread does not exist, and must not be joined.
static THREAD: Mutex<Option<(JoinHandle<()>, u32)>> = Mutex::new(None);

thread_local! {
    /// Whether this is the thread that calls the log function. That thread must not replace the function,
    /// because it would wait for itself.
    static IS_LOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The application's log function, with the argument to pass to it.
struct LogCallback {
    function: LogFunction,
    arg: *mut c_void,
}

// SAFETY: `dqlite.h` tells the application that another thread calls the function with `arg`.
unsafe impl Send for LogCallback {}

/// Registers `f` to receive the log lines of all nodes in this process whose level is `level` or higher.
/// `arg` is passed to `f`. Pass NULL for `f` to unregister the callback. This setting is independent of the
/// log lines that LIBDQLITE_TRACE sends to standard error.
///
/// One thread of the library calls `f`, for one line at a time. `f` may block, because nodes never wait for
/// it. Up to 4096 lines are queued. Further lines are dropped, and a later warning says how many.
///
/// This function may be called at any time and from any thread, but not from `f` itself. It waits until the
/// previous callback has received all its queued lines, and that callback is never called afterwards. So
/// unregister the callback before the application exits.
///
/// Returns DQLITE_OK; DQLITE_MISUSE if `level` is unknown or the call comes from `f`; or DQLITE_ERROR if the
/// thread cannot be started.
///
/// Not in C dqlite.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_set_log_func(level: c_int, f: LogFunction, arg: *mut c_void) -> c_int {
    guarded(|| {
        let level = LEVELS.into_iter().find(|(number, _)| *number == level).map(|(_, level)| level);
        if IS_LOG_THREAD.get() || (level.is_none() && f.is_some()) {
            return Err(CApiError::misuse("unknown level, or a call in the log function"));
        }
        let mut thread = THREAD.lock();
        if let Some((previous, process)) = thread.take() {
            trace::set_receiver(None);
            if process == std::process::id() {
                let _ = previous.join();
            } else {
                std::mem::forget(previous);
            }
        }
        if let (Some(level), Some(_)) = (level, f) {
            *thread = Some((LogCallback { function: f, arg }.start(level)?, std::process::id()));
        }
        Ok(OK)
    })
}

impl LogCallback {
    /// Starts the log thread and routes log lines to it. The thread ends after the next
    /// `trace::set_receiver`, which drops the sending end of the queue.
    fn start(self, level: Level) -> Result<JoinHandle<()>, CApiError> {
        let (queue, lines) = sync_channel(LOG_LINES_QUEUED_MAX);
        let lost = Arc::<AtomicU64>::default();
        let counted = lost.clone();
        let thread = std::thread::Builder::new().name("dqlite/log".into());
        super::process::prepare();
        let thread = crate::host::without_signals(|| thread.spawn(move || self.run(&lines, &counted)));
        let thread = thread.map_err(|error| CApiError::error(error.to_string()))?;
        let receive = move |line| {
            if queue.try_send(line).is_err() {
                lost.fetch_add(1, Ordering::Relaxed);
            }
        };
        trace::set_receiver(Some((level.into(), Box::new(receive))));
        Ok(thread)
    }

    fn run(&self, lines: &Receiver<LogLine>, lost: &AtomicU64) {
        IS_LOG_THREAD.set(true);
        for line in lines {
            self.call(&line);
            if let count @ 1.. = lost.swap(0, Ordering::Relaxed) {
                let message = "log lines were dropped, because the log function is too slow".into();
                let fields = vec![("count", count.to_string())];
                self.call(&LogLine { level: Level::WARN, target: module_path!(), message, fields });
            }
        }
    }

    fn call(&self, line: &LogLine) {
        let level = LEVELS.into_iter().find(|(_, level)| *level == line.level);
        let Some((function, (level, _))) = self.function.zip(level) else { return };
        let text = |text: &str| CString::new(text).unwrap_or_default();
        let target = text(line.target);
        let message = text(&line.message);
        let texts: Vec<_> = line.fields.iter().flat_map(|(name, value)| [text(name), text(value)]).collect();
        let fields: Vec<_> = texts.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect();
        // SAFETY: the application keeps the function and its argument valid until it replaces them. The
        // strings outlive the call.
        unsafe { function(self.arg, level, target.as_ptr(), message.as_ptr(), fields.as_ptr()) };
    }
}
