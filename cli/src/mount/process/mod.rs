//! Processes of a mount. The command is the *keeper*: it mounts, and holds the descriptors. Its child, the
//! *worker*, has them too and answers the kernel. Connections live while either process does.
//!
//! | event | keeper | worker |
//! |---|---|---|
//! | the worker dies | starts another one | |
//! | SIGHUP | prepares a worker from the installed program, then lets it serve | drains, and exits |
//! | SIGTERM, SIGINT, `umount` | exits | unmounts, and lingers if files are open |
//! | SIGUSR2, the keeper dies | exits | lingers, still mounted |
//! | a command starts at the path | gets the descriptors, and mounts again if needed | drains, and exits |
//! | no worker or no command within the timeout | ends the mount | ends the mount |
//!
//! A worker that *lingers* begins no transactions, and waits for the next command. A worker that *drains*
//! waits for a moment without transactions. It saves nothing when it exits: to its successor, an orderly
//! change is a crash at a good moment.

mod channel;
mod holdings;
pub mod keeper;
pub mod mount_point;
mod mount_table;
pub mod worker;

use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::iterator::Signals;

/// Time in which open transactions may end before another worker takes over.
const HANDOVER_GRACE: Duration = Duration::from_secs(5);

/// Turns the signals of the table into events.
fn watch_signals<E: Send + 'static>(sender: Sender<E>, event: fn(i32) -> E) -> Result<(), String> {
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2]);
    let mut signals = signals.map_err(|error| format!("cannot wait for signals: {error}"))?;
    spawn("dqlite/signals", move || signals.forever().for_each(|signal| drop(sender.send(event(signal)))))
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let spawned = thread::Builder::new().name(name.into()).spawn(body);
    spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}
