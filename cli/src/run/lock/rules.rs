//! Decides when `dqlite run --lock` takes, renews or gives up its lock, and how long its application may run.
//!
//! `dqlite run --lock` is started on several machines, and must run an application on only one of them at a
//! time. One of these processes, the *holder*, has the lock and runs the application. The other processes are
//! *waiters*. If the holder stops responding, a waiter must take over. But the holder may merely be cut off
//! from the cluster, so its application must be dead before the waiter starts another instance.
//!
//! The lock is therefore a lease. The holder keeps extending a *deadline*, at which it kills its application,
//! and a waiter takes over only after that deadline. Each process measures durations on its own clock, so the
//! clocks need not be synchronised. This module does no I/O and reads no clock, so that a simulator can test
//! it.
//!
//! # The rules
//!
//! The lock is one row in a replicated database. Reads of the row are linearizable, and each change is one
//! conditional SQL statement. The row contains:
//!
//! * the identity of the holder, and the holder's timeout T (`--lock-timeout`);
//! * a *version*, which every change replaces with a new random number;
//! * a *warning flag*, by which a waiter announces that it is about to take over.
//!
//! The holder follows these rules. A new deadline counts only if it is later than the current one.
//!
//! * It *renews* the row every T/10, which changes the version and clears the warning flag. If a renewal that
//!   was sent at time s succeeds, the deadline becomes s + T.
//! * It also reads the row. If a read that was sent at time s shows the holder's row without the warning
//!   flag, the deadline becomes s + T/2. This keeps the application running while the cluster refuses all
//!   writes, for example because its disks are full.
//! * If a read shows that the row is gone or has another holder, it kills its application.
//! * It deletes the row after its application has ended.
//!
//! A waiter follows these rules. M is a margin of one second, which gives killed processes time to die.
//!
//! * If there is no row, it inserts its own.
//! * If it has seen the same version without the warning flag for T/2, it sets the flag.
//! * If it has seen the same version with the warning flag for T/2 + M, it replaces the row with its own.
//!
//! Setting the flag and replacing the row succeed only if the row still has the version that the waiter has
//! seen.
//!
//! # Example
//!
//! T is 10 s, A is the holder, and B is a waiter. The table shows both processes on one time axis.
//!
//! | time in s | event |
//! |---|---|
//! | 100.0 | A sends a renewal, which succeeds and gives the row version 71. A's deadline becomes 110.0. |
//! | 100.1 | B reads version 71 for the first time. A loses its network connection. |
//! | 105.1 | B has seen version 71 for 5 s, and sets the warning flag. The row gets version 38. |
//! | 105.2 | B reads version 38 for the first time. |
//! | 110.0 | A's deadline passes, and A's application is killed. |
//! | 111.2 | B has seen version 38 for 6 s, and replaces the row with its own. |
//! | 111.3 | B reads its own row. That gives B the deadline 116.3, and B starts its application. |
//!
//! Suppose instead that A reconnects at 107.0. A's read shows the warning flag, so the read does not extend
//! the deadline. But A's renewal succeeds, extends the deadline to 117.0, and changes the version. B can no
//! longer replace version 38, and starts counting again.
//!
//! # Why this is safe
//!
//! We show that when a waiter replaces the row, the old holder's deadline has passed at least M earlier.
//!
//! 1. A process whose row was replaced or deleted never holds the lock again. So every renewal and every read
//!    that extended the deadline took effect before the takeover. Each of them also took effect after it was
//!    sent. The deadline is counted from the sending, so a late reply does no harm.
//! 2. Versions never repeat, and both writes of a waiter are conditional on the version. So the last two
//!    changes before the takeover were a write by the holder that produced some version v, and the warning
//!    against v. The holder's write was a renewal, or the write that took the lock. No renewal took effect
//!    after v.
//! 3. Hence every successful renewal was sent before v was committed, and so before any waiter saw v. The
//!    warning came at least T/2 after a waiter saw v, and the takeover at least T/2 + M after the warning. So
//!    a renewal sent at s is followed by the takeover no earlier than s + T + M.
//! 4. A read that showed no warning flag took effect before that warning, and the takeover came at least
//!    T/2 + M after the warning. So a read sent at s is followed by the takeover no earlier than s + T/2 + M.
//!
//! Clocks may run at slightly different rates, so the holder really counts 1% less than T and T/2. In the
//! example, A's application is killed at 109.9.
//!
//! # Limits
//!
//! A deadline cannot stop a write that is already in the network, and a frozen machine kills its application
//! only when it wakes up. So the leader also refuses the writes of former holders, by means of fencing
//! tokens. The argument for that is in `src/db/fencing.rs`. It requires that a new holder reads its own row
//! before it starts its application. This is why taking the lock sets no deadline: the first deadline always
//! comes from a read.

use std::time::Duration;

/// Minimum time between the deadline of a holder and the takeover by a waiter. This is M in the module
/// documentation.
pub const MARGIN: Duration = Duration::from_secs(1);
const RENEWALS_PER_TIMEOUT: u32 = 10;

/// A reading of the local clock. Readings of different machines are never compared.
pub type Time = Duration;

/// The row of a lock that is held, as one process has read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// Random number that identifies the holder's process.
    pub token: i64,
    /// Random number that every change of the row replaces.
    pub version: i64,
    /// The warning flag: whether a waiter has announced a takeover since the last renewal.
    pub is_warned: bool,
    /// Whether the holder has recorded on this machine that its application has ended. Such a holder could
    /// not reach the cluster to delete its row, so a waiter deletes the row without waiting. This field is
    /// not part of the row; see [`notes`](super::notes).
    pub has_ended: bool,
    /// The holder's timeout T. Waiters use this value, because their own `--lock-timeout` may differ.
    pub timeout: Duration,
}

/// A conditional change of the lock's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Makes this process the holder, if the row still has this version. With `None`, there must be no row.
    Take(Option<i64>),
    /// Sets the warning flag, if the row still has this version.
    Warn(i64),
    /// Changes the version and clears the warning flag, if this process is still the holder.
    Renew,
    /// Deletes the row, if its holder has this token. The application of that holder must have ended.
    Release(i64),
}

/// The action that a process must take before it reads the row again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Wait until the lock database changes, but at most for this long.
    Wait(Duration),
    /// Execute this change. If it meets its condition, call [`Contender::after_change`].
    Write(Change),
    /// Kill the application and stop, because this process has lost the lock.
    GiveUp,
}

/// The state of one process that competes for the lock. The process starts as a waiter, and becomes the
/// holder at most once.
pub struct Contender {
    token: i64,
    timeout: Duration,
    /// The latest version of another holder's row, and the time at which this process first saw that version.
    seen: Option<(i64, Time)>,
    /// Time at which the next renewal is due.
    renew_at: Time,
    deadline: Option<Time>,
}

impl Contender {
    /// Creates a waiter. `token` identifies this process in the row, and `timeout` is the T that applies once
    /// it holds the lock.
    pub fn new(token: i64, timeout: Duration) -> Contender {
        Contender { token, timeout, seen: None, renew_at: Time::ZERO, deadline: None }
    }

    /// Returns the time until which the application may run, or `None` if this process has not held the lock
    /// yet.
    pub fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Processes the result of a read of the row, and returns the next step. `holder` is `None` if there was
    /// no row. The read was sent at `sent`, and its reply arrived by `now`.
    pub fn after_read(&mut self, holder: Option<Holder>, sent: Time, now: Time) -> Step {
        match holder {
            Some(own) if own.token == self.token => {
                if !own.is_warned {
                    self.extend(sent, self.timeout / 2);
                }
                if now < self.renew_at {
                    return Step::Wait(self.renew_at - now);
                }
                self.renew_at = now + self.timeout / RENEWALS_PER_TIMEOUT;
                Step::Write(Change::Renew)
            }
            _ if self.deadline.is_some() => Step::GiveUp,
            None => Step::Write(Change::Take(None)),
            Some(other) if other.has_ended => Step::Write(Change::Release(other.token)),
            Some(other) => self.watch(other, now),
        }
    }

    /// Records that `change`, which was sent at `sent`, has met its condition and is committed. Only a
    /// renewal extends the deadline.
    pub fn after_change(&mut self, change: Change, sent: Time) {
        if change == Change::Renew {
            self.extend(sent, self.timeout);
        }
    }

    /// Applies a waiter's rules to the row of another holder: wait, set the warning flag, or take over.
    fn watch(&mut self, other: Holder, now: Time) -> Step {
        let version = other.version;
        let since = match self.seen {
            Some((seen_version, since)) if seen_version == version => since,
            _ => now,
        };
        self.seen = Some((version, since));
        let (due, change) = match other.is_warned {
            false => (since + other.timeout / 2, Change::Warn(version)),
            true => (since + other.timeout / 2 + MARGIN, Change::Take(Some(version))),
        };
        if now < due { Step::Wait(due - now) } else { Step::Write(change) }
    }

    /// Extends the deadline to `length` after `sent`, less 1% for clock drift. Never shortens the deadline.
    fn extend(&mut self, sent: Time, length: Duration) {
        self.deadline = self.deadline.max(Some(sent + length - length / 100));
    }
}
