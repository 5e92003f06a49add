//! Clock of a lock, which goes on while the machine is suspended.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};

/// Returns the time since the machine has started.
pub fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("this clock is never negative")
}

/// Returns a descriptor that is readable from this time on, also at the moment of waking up after it.
pub fn alarm_at(time: Duration) -> io::Result<OwnedFd> {
    let alarm = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    let it_value = time.try_into().map_err(io::Error::other)?;
    let setting = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(&alarm, TimerfdTimerFlags::ABSTIME, &setting)?;
    Ok(alarm)
}
