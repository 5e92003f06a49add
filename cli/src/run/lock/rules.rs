//! Decides when `dqlite run --lock` takes, renews or gives up its lock, and how long its application may run.
//!
//! `dqlite run --lock` is started on several machines, and must run an application on only one of them at a
//! time. One of these processes, the *holder*, has the lock and runs the application. The other processes are
//! *waiters*. If the holder stops responding, a waiter must take over. But the holder may merely be cut off
//! from the cluster, so its application must be dead before the waiter starts another instance.
//!
//! The lock is therefore a lease. The holder has a *deadline*, which it extends as long as it can reach the
//! cluster. If the deadline passes, the holder kills its application. A waiter takes over only after that
//! deadline. Each process measures durations on its own clock, so the clocks need not be synchronised. This
//! module does no I/O and reads no clock, so that a simulator can test it.
//!
//! # The rules
//!
//! The lock is one row in a replicated database. Reads of the row are linearizable, and each change is one
//! conditional SQL statement. The row contains:
//!
//! * the identity of the holder, and the holder's timeout T (`--lock-timeout`);
//! * a *[version]*, which every change replaces with a new random number;
//! * a *warning flag*, by which a waiter announces that it is about to take over.
//!
//! The holder follows these rules. A new deadline counts only if it is later than the current one.
//!
//! * It *renews* the row every T/10, which changes the version and clears the warning flag. If a renewal that
//!   was sent at time s succeeds, the deadline becomes s + T.
//! * Renewals fail while the cluster refuses all writes, for example because its disks are full. To keep the
//!   application running in that case, the holder also reads the row between renewals. If a read that was
//!   sent at time s shows the holder's identity and no warning flag, the deadline becomes s + T/2.
//! * If a read shows that the row is gone or has another holder, the holder kills its application, and never
//!   tries to take the lock again.
//! * It deletes the row after its application has ended.
//!
//! A waiter reads the row repeatedly, and follows these rules. M is a margin of one second, which gives
//! killed processes time to die.
//!
//! * If there is no row, it inserts its own.
//! * If it has seen the same version without the warning flag for T/2, it sets the flag.
//! * If it has seen the same version with the warning flag for T/2 + M, it replaces the row with its own.
//!
//! Setting the flag and replacing the row succeed only if the row still has the version that the waiter has
//! seen. Writing its own row does not yet give a process a deadline. The process must first read the row
//! back, and starts its application only after that read (see "Limits" for the reason).
//!
//! A takeover has these two steps because a waiter cannot see the holder's reads. The waiter first sets the
//! warning flag, which stops reads from extending the deadline. It then waits until the deadline from any
//! earlier read has passed.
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
//! We show that a *takeover*, the write with which a waiter replaces the row, comes at least M after the old
//! holder's deadline. That deadline is either s + T for a renewal sent at s, or s + T/2 for a read sent at s.
//!
//! 1. A process whose row was replaced or deleted never holds the lock again. So every renewal and every read
//!    that extended the deadline was executed by the cluster before the takeover. Each was also executed
//!    after its time s. A late reply does no harm, because the deadline is counted from s.
//! 2. At the takeover, the warning flag is set. Call the write that set the flag the *warning*. Just before
//!    the warning, the flag was clear and the row had some version v. The holder wrote v, because only taking
//!    or renewing the lock leaves the flag clear. The warning and the takeover each require an unchanged
//!    version, and versions never repeat. So the last three writes were the holder's write of v, the warning,
//!    and the takeover, with no renewal between them.
//! 3. Consider a successful renewal sent at s. By step 2, it was the write of v or an earlier write, so no
//!    waiter saw v before s. The warning came at least T/2 after a waiter saw v, and the takeover at least
//!    T/2 + M after the warning. So the takeover came no earlier than s + T + M.
//! 4. Consider a read sent at s that showed no warning flag. The flag stayed set from the warning to the
//!    takeover, so the read was executed before the warning. The takeover came at least T/2 + M after the
//!    warning, and so no earlier than s + T/2 + M.
//!
//! Clocks may run at slightly different rates, so the holder shortens both T and T/2 by 1% when it computes a
//! deadline. The example leaves this out: A's deadline would really be 109.9.
//!
//! # Limits
//!
//! A deadline cannot stop a write that is already in the network, and a frozen machine kills its application
//! only when it wakes up. So the application's writes also carry a fencing token that identifies the holder,
//! and the cluster's leader refuses writes with the token of a former holder (see `src/db/fencing.rs`).
//!
//! The leader may have accepted the token of a write just before the takeover, and may still be replicating
//! that write. The new application must not start until all such writes have committed or failed. So when the
//! new holder reads its row back, the leader delays the reply until then. In the example, this is B's read at
//! 111.3.
//!
//! [version]: ../../../../docs/internals/glossary.md#version

use std::time::Duration;

/// Minimum time between the deadline of a holder and the takeover by a waiter. This is M in the module
/// documentation.
pub const MARGIN: Duration = Duration::from_secs(1);
const RENEWALS_PER_TIMEOUT: u32 = 10;

/// A reading of the local clock. Readings of different machines are never compared.
pub type Time = Duration;

/// The row of a lock that is held, as one process has read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRow {
    /// Random number that identifies the holder's process.
    pub token: i64,
    /// Random number that every change of the row replaces.
    pub version: i64,
    /// The warning flag: whether a waiter has announced a takeover since the last renewal.
    pub is_warned: bool,
    /// Whether the holder has recorded on this machine that its application has ended. Such a holder could
    /// not reach the cluster to delete its row, so a waiter deletes the row without waiting. This field is
    /// not part of the row; see [`exit_notes`](super::exit_notes).
    pub has_ended: bool,
    /// The holder's timeout T. Waiters use this value, because their own `--lock-timeout` may differ.
    pub timeout: Duration,
}

/// A conditional change of the lock's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockChange {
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
pub enum LockStep {
    /// Wait until the lock database changes, but at most for this long.
    Wait(Duration),
    /// Execute this change. If it meets its condition, call [`Contender::after_change`].
    Write(LockChange),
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
    pub fn after_read(&mut self, holder: Option<LockRow>, sent: Time, now: Time) -> LockStep {
        match holder {
            Some(own) if own.token == self.token => {
                if !own.is_warned {
                    self.extend(sent, self.timeout / 2);
                }
                if now < self.renew_at {
                    return LockStep::Wait(self.renew_at - now);
                }
                self.renew_at = now + self.timeout / RENEWALS_PER_TIMEOUT;
                LockStep::Write(LockChange::Renew)
            }
            _ if self.deadline.is_some() => LockStep::GiveUp,
            None => LockStep::Write(LockChange::Take(None)),
            Some(other) if other.has_ended => LockStep::Write(LockChange::Release(other.token)),
            Some(other) => self.watch(other, now),
        }
    }

    /// Records that `change`, which was sent at `sent`, has met its condition and is committed. Only a
    /// renewal extends the deadline.
    pub fn after_change(&mut self, change: LockChange, sent: Time) {
        if change == LockChange::Renew {
            self.extend(sent, self.timeout);
        }
    }

    /// Applies a waiter's rules to the row of another holder: wait, set the warning flag, or take over.
    fn watch(&mut self, other: LockRow, now: Time) -> LockStep {
        let version = other.version;
        let since = match self.seen {
            Some((seen_version, since)) if seen_version == version => since,
            _ => now,
        };
        self.seen = Some((version, since));
        let (due, change) = match other.is_warned {
            false => (since + other.timeout / 2, LockChange::Warn(version)),
            true => (since + other.timeout / 2 + MARGIN, LockChange::Take(Some(version))),
        };
        if now < due { LockStep::Wait(due - now) } else { LockStep::Write(change) }
    }

    /// Extends the deadline to `length` after `sent`, less 1% for clock drift. Never shortens the deadline.
    fn extend(&mut self, sent: Time, length: Duration) {
        self.deadline = self.deadline.max(Some(sent + length - length / 100));
    }
}
