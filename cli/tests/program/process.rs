//! Suspends child processes and reads their logs, without racing with those processes.

use crate::support::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;
use std::process::Child;

/// Returns the state of each thread of a process, as the letter that `ps` shows.
fn thread_states(child: &Child) -> Vec<char> {
    let mut states = Vec::new();
    for thread in fs::read_dir(format!("/proc/{}/task", child.id())).unwrap().flatten() {
        // The thread may have ended meanwhile.
        let Ok(stat) = fs::read_to_string(thread.path().join("stat")) else { continue };
        // The state follows the name of the thread, which is in parentheses.
        if let Some((_, after_name)) = stat.rsplit_once(") ") {
            states.extend(after_name.chars().next());
        }
    }
    states
}

/// Sends SIGSTOP, and waits until all threads of the process have stopped or ended.
///
/// The kernel gives the signal to one thread, and stops the others only when that thread is scheduled. On a
/// busy machine, the other threads can do much work in between, such as committing a transaction.
#[track_caller]
pub fn suspend(child: &Child) {
    kill_process(Pid::from_child(child), Signal::STOP).unwrap();
    wait_until("all threads to stop", || {
        let states = thread_states(child);
        if states.iter().all(|state| matches!(state, 'T' | 'Z' | 'X')) { Ok(()) } else { Err(states) }
    });
}

/// Returns the text of a log without an unfinished last line, which its process may still be writing.
pub fn read_whole_lines(log: impl AsRef<Path>) -> String {
    let mut bytes = fs::read(log).unwrap();
    let length = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    bytes.truncate(length);
    String::from_utf8(bytes).unwrap()
}
