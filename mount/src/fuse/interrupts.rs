//! Lets a fatal signal terminate an application that is blocked in a file operation on the [mount].
//!
//! The mount may wait for an unreachable cluster indefinitely. Once the mount has read a FUSE request, not
//! even SIGKILL terminates the calling thread until the request has a reply. The kernel only sends the mount
//! one INTERRUPT message, at the first signal of any kind.
//!
//! Replying `EINTR` to every INTERRUPT would be wrong, because applications do not expect disk I/O to fail on
//! a signal that they handle. So the mount watches the calling thread in `/proc`, and *abandons* the request,
//! by replying `EINTR`, only when the thread is being killed. The handler of the request keeps running, and
//! its result is discarded.
//!
//! # Callers that the mount cannot see
//!
//! If the mount runs in another PID namespace, as in a sidecar container, it cannot find the caller in
//! `/proc`. It then cannot tell whether a signal is fatal, and decides by the kind of request:
//!
//! * A read, a write or an open is abandoned if it is still waiting one second after the signal. If the
//!   signal was harmless, SQLite retries the call after `EINTR`, so the application notices nothing.
//! * Any other request keeps waiting, because `EINTR` would make the application's operation fail. An
//!   application that is killed during such a request exits only when the cluster is reachable again.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::thread;
use std::time::{Duration, Instant};

use rustix::io::Errno;

use super::abi::{IS_FLOCK, InHeader, LockIn, opcode};
use super::request::{FuseRequest, ReplyClaim};
use crate::caller::CallingThread;

const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// Time after a signal at which a request is abandoned if `/proc` does not show its caller.
const UNSEEN_CALLER_WAIT: Duration = Duration::from_secs(1);

/// Watches the request that an INTERRUPT message names until that request has a reply, and abandons the
/// request when `is_due` says so. If no other thread is free to read requests, returns early and has the
/// kernel send the INTERRUPT again.
pub(super) fn follow(interrupt: &FuseRequest<'_>, claims: &[ReplyClaim]) {
    let Ok(id) = interrupt.arguments::<u64>() else { return };
    let device = interrupt.device;
    let start = Instant::now();
    let mut backoff = BACKOFF_MIN;
    while device.is_waiting(id) {
        thread::sleep(backoff);
        backoff = BACKOFF_MAX.min(2 * backoff);
        if let Some(slot) = claims.iter().position(|claim| claim.is_open_for(id))
            && let Ok(header) = device.peek::<InHeader>(slot, 0)
            && let Ok(lock) = device.peek(slot, size_of::<InHeader>())
            && is_due(&header, &lock, start.elapsed())
            && claims[slot].abandon(id)
        {
            device.answer(id, Err(Errno::INTR));
        } else if !interrupt.may_wait {
            return device.resend_interrupt(id);
        }
    }
}

/// Returns whether to abandon a request, given the time `waited` since the signal. `lock` is the request's
/// body, and is meaningful only for a lock request.
fn is_due(header: &InHeader, lock: &LockIn, waited: Duration) -> bool {
    let is_retried = match header.opcode {
        // Applications limit a blocking `flock` with `alarm`, and expect `EINTR`.
        opcode::SETLKW if lock.flags & IS_FLOCK != 0 && lock.lock.kind != libc::F_UNLCK => return true,
        opcode::READ | opcode::WRITE | opcode::OPEN | opcode::CREATE => true,
        _ => false,
    };
    CallingThread::of(header).is_dying().unwrap_or(is_retried && waited >= UNSEEN_CALLER_WAIT)
}
