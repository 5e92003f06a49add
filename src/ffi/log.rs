//! Function of the host program that gets the log lines. The thread `dqlite/log` calls it, because the
//! function may block and the Raft thread must not.

use std::cell::Cell;
use std::ffi::{CString, c_char, c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tracing::Level;

use super::{Failure, OK, guarded};
use crate::trace::{self, LogLine};

/// Largest number of log lines that wait for the log function of the application. Further ones are dropped.
const LOG_LINES_QUEUED_MAX: usize = 4096;

/// A function of the host program that gets a log line.
///
/// `arg` is the pointer that was given together with the function. `level` is one of DQLITE_LOG_DEBUG to
/// DQLITE_LOG_ERROR. `target` names the part of the library, as in "dqlite::store::writer". `message` says
/// what has happened. `fields` has the details: a name, its value, the next name, and so on, and then NULL.
/// All texts are UTF-8 without control characters, and are valid during the call.
pub type LogFunction = Option<
    unsafe extern "C" fn(
        arg: *mut c_void,
        level: c_int,
        target: *const c_char,
        message: *const c_char,
        fields: *const *const c_char,
    ),
>;

/// Levels with their numbers in the header.
const LEVELS: [(c_int, Level); 4] =
    [(1, Level::DEBUG), (2, Level::INFO), (3, Level::WARN), (4, Level::ERROR)];

/// Thread that calls the current function, and the id of its process: a forked child has no such thread.
static THREAD: Mutex<Option<(JoinHandle<()>, u32)>> = Mutex::new(None);

thread_local! {
    /// Whether this is the thread that calls the function.
    static IS_LOG_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Log function of the application with its argument.
struct LogCallback {
    function: LogFunction,
    arg: *mut c_void,
}

// SAFETY: the header says that another thread calls the function with this argument.
unsafe impl Send for LogCallback {}

/// Passes the log lines of all nodes of this process to `f`, if their level is `level` or higher. NULL for
/// `f` ends this. The lines on standard error (LIBDQLITE_TRACE) do not depend on this setting.
///
/// A thread of the library calls `f` for one line after the other. `f` may block: nodes never wait for it.
/// While 4096 lines wait, further ones are dropped, and a warning then says how many.
///
/// Allowed at any time and from every thread, except in `f` itself. Waits until the previous function has got
/// all its lines; that function is not called afterwards. So pass NULL before the program ends. Returns
/// DQLITE_OK, DQLITE_MISUSE for an unknown level or a call in `f`, or DQLITE_ERROR if no thread can be
/// started.
///
/// Not in C.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_set_log_func(level: c_int, f: LogFunction, arg: *mut c_void) -> c_int {
    guarded(|| {
        let level = LEVELS.into_iter().find(|(number, _)| *number == level).map(|(_, level)| level);
        if IS_LOG_THREAD.get() || (level.is_none() && f.is_some()) {
            return Err(Failure::misuse("unknown level, or a call in the log function"));
        }
        let mut thread = THREAD.lock();
        if let Some((previous, process)) = thread.take() {
            trace::set_receiver(None);
            if process == std::process::id() { drop(previous.join()) } else { std::mem::forget(previous) }
        }
        if let (Some(level), Some(_)) = (level, f) {
            *thread = Some((LogCallback { function: f, arg }.start(level)?, std::process::id()));
        }
        Ok(OK)
    })
}

impl LogCallback {
    /// Starts the thread, which ends when its receiver is replaced.
    fn start(self, level: Level) -> Result<JoinHandle<()>, Failure> {
        let (queue, lines) = sync_channel(LOG_LINES_QUEUED_MAX);
        let lost = Arc::<AtomicU64>::default();
        let counted = lost.clone();
        let thread = std::thread::Builder::new().name("dqlite/log".into());
        super::process::prepare();
        let thread = crate::host::without_signals(|| thread.spawn(move || self.run(&lines, &counted)));
        let thread = thread.map_err(|error| Failure::error(error.to_string()))?;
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
        // SAFETY: the host keeps function and argument valid until it replaces them.
        // The texts outlive the call.
        unsafe { function(self.arg, level, target.as_ptr(), message.as_ptr(), fields.as_ptr()) };
    }
}
