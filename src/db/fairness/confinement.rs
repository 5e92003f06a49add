//! Keeps one processor free of threads that are stuck in a single instruction of SQLite.
//!
//! Such threads cannot take [turns](super::turns). If dozens of them run on every processor, each step of a
//! short request waits for the scheduler of the kernel. So a thread whose call shows no progress for
//! [`CONFINED_AFTER_MS`] loses the first of its processors, until the call progresses or ends. Unlike a lower
//! priority, this can be undone without privileges. Only calls that begin while the
//! [reserve](super::reserve) is in use are watched, and only until they take a turn. Other calls are no more
//! than the workers and turns together.
//!
//! Nothing is confined under a seccomp filter, because the filter may end the process for this system call,
//! as systemd's `SystemCallFilter=~@resources` does.

use crate::config::CONFINED_AFTER_MS;
use parking_lot::Mutex;
use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Threads that are in a watched call of SQLite.
#[derive(Debug, Default)]
pub struct Confinement(Mutex<HashMap<Pid, CallState>>);

#[derive(Debug)]
enum CallState {
    Free {
        since: Instant,
    },
    /// Contains the processors that the thread had before.
    Confined(CpuSet),
}

/// Watched call of the current thread. Ends when dropped.
pub struct WatchedCall<'a>(&'a Confinement);

impl Drop for WatchedCall<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl Confinement {
    /// Watches the call that the current thread begins.
    pub fn watch_call(&self) -> WatchedCall<'_> {
        let thread = gettid();
        self.0.lock().entry(thread).or_insert(CallState::Free { since: Instant::now() });
        WatchedCall(self)
    }

    /// Stops watching the current thread, and gives its processors back.
    pub fn release(&self) {
        let thread = gettid();
        let state = self.0.lock().remove(&thread);
        if let Some(CallState::Confined(processors)) = state {
            let _ = sched_setaffinity(None, &processors);
        }
    }

    /// Confines the threads whose calls have lasted too long at `now`.
    pub fn confine_stuck(&self, now: Instant) {
        if self.0.lock().is_empty() || may_have_filter() {
            return;
        }
        // The lock keeps each thread in its call, so that its id stays valid.
        for (thread, state) in self.0.lock().iter_mut() {
            let CallState::Free { since } = *state else { continue };
            if now.saturating_duration_since(since) < Duration::from_millis(CONFINED_AFTER_MS) {
                continue;
            }
            if let Some(processors) = take_first_processor(*thread) {
                *state = CallState::Confined(processors);
            }
        }
    }
}

/// Whether a seccomp filter may apply to the threads of the node.
fn may_have_filter() -> bool {
    let status = std::fs::read_to_string("/proc/thread-self/status");
    status.map_or(true, |status| status.contains("\nSeccomp:\t2"))
}

/// Takes the first processor from a thread that has several. Returns the processors that it had.
fn take_first_processor(thread: Pid) -> Option<CpuSet> {
    let all = sched_getaffinity(Some(thread)).ok().filter(|all| all.count() > 1)?;
    let mut others = all;
    others.unset((0..CpuSet::MAX_CPU).find(|processor| all.is_set(*processor))?);
    sched_setaffinity(Some(thread), &others).ok().map(|()| all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_thread_loses_one_processor_until_its_call_ends() {
        let processors = || sched_getaffinity(None).unwrap().count();
        let confinement = Confinement::default();
        let all = processors();
        let begin = Instant::now();
        let call = confinement.watch_call();
        confinement.confine_stuck(begin);
        assert_eq!(processors(), all);
        let later = Instant::now() + Duration::from_millis(CONFINED_AFTER_MS);
        for _ in 0..2 {
            confinement.confine_stuck(later);
            assert_eq!(processors(), if may_have_filter() { all } else { (all - 1).max(1) });
        }
        drop(call);
        confinement.confine_stuck(later);
        assert_eq!(processors(), all);
    }
}
