//! Provides the clock and the timer for the deadlines of `dqlite run --lock`.
//!
//! `dqlite run --lock` lets an application run only while it holds a lock in the cluster. If the lock is not
//! renewed before a deadline, the application must be killed, because another machine will take over.
//! `std::time::Instant` is unsuitable for this deadline, because it stops while the machine is suspended.
//! After a resume, the application would keep running although its lock had long expired. This module
//! therefore uses `CLOCK_BOOTTIME`, which keeps counting during a suspend.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};

/// Returns the time since the machine booted, including time spent suspended.
pub fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("this clock is never negative")
}

/// Returns a timer descriptor that becomes readable when [`now`] reaches `time`. If the machine is suspended
/// at that time, the descriptor becomes readable as soon as the machine resumes.
pub fn alarm_at(time: Duration) -> io::Result<OwnedFd> {
    let alarm = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    let it_value = time.try_into().map_err(io::Error::other)?;
    let setting = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(&alarm, TimerfdTimerFlags::ABSTIME, &setting)?;
    Ok(alarm)
}
