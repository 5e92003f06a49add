//! Keeps one processor free of threads that are stuck inside SQLite.
//!
//! Long SQL statements normally [take turns](super::turns) on the processors, so that one processor stays
//! free for short requests. A statement waits for its turn inside SQLite's progress callback. But SQLite does
//! not call that callback during a single bytecode instruction, and one instruction can take minutes, for
//! example `instr` on megabytes of text. We call a thread in such an instruction *stuck*.
//!
//! SQL normally runs on a fixed number of tokio worker threads, which limits the number of stuck threads. But
//! when all these workers are stuck, [`super::spare_worker`] keeps the node responsive by giving every new
//! call into SQLite a thread of its own. Dozens of these extra threads can get stuck too. They would occupy
//! every processor, and slow down all short requests.
//!
//! So this module watches the calls on the extra threads. If such a call does not reach the progress callback
//! within [`CONFINED_AFTER_MS`] (25 ms), its thread is *confined*: the first processor is removed from the
//! thread's CPU affinity mask. The mask is restored when the call reaches the callback or ends. We use
//! affinity because, unlike a lower priority, it can be undone without privileges.
//!
//! Nothing is confined if the process runs under a seccomp filter. The filter might kill the process for
//! calling `sched_setaffinity`, as systemd's `SystemCallFilter=~@resources` does.

use crate::config::CONFINED_AFTER_MS;
use parking_lot::Mutex;
use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The threads that are currently inside a watched call to SQLite.
#[derive(Debug, Default)]
pub struct Confinement(Mutex<HashMap<Pid, CallState>>);

#[derive(Debug)]
enum CallState {
    Free {
        since: Instant,
    },
    /// The thread is confined. Contains its original affinity mask.
    Confined(CpuSet),
}

/// Guard for a watched call of the current thread. Dropping it calls [`Confinement::release`].
pub struct WatchedCall<'a>(&'a Confinement);

impl Drop for WatchedCall<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl Confinement {
    /// Starts to watch the call to SQLite that the current thread is about to make.
    ///
    /// A call is watched only if it starts while the spare worker is in use, and only until it first reaches
    /// the progress callback and takes a turn. The other calls need no watching. Each of them occupies a
    /// regular worker or a turn, so there are at most as many of them as there are workers and turns.
    pub fn watch_call(&self) -> WatchedCall<'_> {
        let thread = gettid();
        self.0.lock().entry(thread).or_insert(CallState::Free { since: Instant::now() });
        WatchedCall(self)
    }

    /// Stops watching the current thread, and restores its affinity mask if it was confined.
    pub fn release(&self) {
        let thread = gettid();
        let state = self.0.lock().remove(&thread);
        if let Some(CallState::Confined(processors)) = state {
            let _ = sched_setaffinity(None, &processors);
        }
    }

    /// Confines each watched thread whose call has lasted for at least [`CONFINED_AFTER_MS`] at `now`.
    pub fn confine_stuck(&self, now: Instant) {
        if self.0.lock().is_empty() || may_have_filter() {
            return;
        }
        // While this lock is held, no thread can leave its call and exit, so the thread ids stay valid.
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

/// Removes the first processor from a thread's affinity mask, and returns the original mask. Returns `None`
/// if the thread has only one processor or a system call fails.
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
