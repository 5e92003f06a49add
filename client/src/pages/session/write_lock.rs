//! Tracks whether one SQLite connection holds the write lock of a replicated database.
//!
//! The application runs SQLite in its own process, and this client fetches and commits the database's pages
//! over the network. Before SQLite writes, the client takes the database's write lock on the cluster's
//! leader.
//!
//! With a local file, holding the write lock and being in a write transaction are the same thing. In a
//! cluster they are not. The leader grants the lock to a network connection, so a failover can take the lock
//! away while SQLite's transaction is still open. Conversely, an application that sets
//! `PRAGMA locking_mode=EXCLUSIVE` holds the lock even while it has no transaction. [`WriteLock`] therefore
//! tracks three facts separately:
//!
//! * Whether the leader has granted the lock, and on which network connection ([`HeldWriteLock`]). The grant
//!   ends when the client releases the lock or that network connection closes.
//! * Whether SQLite has an open write transaction. The transaction stays open after a lost lock, and can
//!   still commit if no other client writes first.
//! * Whether SQLite is in exclusive locking mode ([`Keeping`]). If so, the client does not release the lock
//!   at the end of a transaction.

use std::sync::Arc;
use std::time::Duration;

use crate::pages::channel::PageChannel;
use crate::pages::core::CacheSnapshot;
use crate::pages::open_writer::{MachineMark, OpenWriter};
use crate::pages::turn::{RefusalSeries, WriteTurn};
use crate::wire::pages::Version;

/// Time for which the state from a wait for the write lock may be used to begin a transaction. SQLite begins
/// the transaction immediately after the wait.
const GRANT_FRESHNESS: Duration = Duration::from_millis(50);
/// Time for which an unsuccessful wait also answers the next attempt to take the lock, which SQLite makes
/// immediately.
const REFUSAL_FRESHNESS: Duration = Duration::from_millis(1);

/// Write lock that the leader has granted on a channel. The lock may have been lost since, which can only
/// make the commit fail.
pub(super) struct HeldWriteLock {
    pub(super) channel: PageChannel,
    pub(super) version: Version,
    /// Whether the process's read lease is on this channel, so that COMMIT and UNLOCK also return that lease.
    pub(super) has_lease: bool,
}

/// Says whether the session keeps the lock between transactions. Each variant implies the ones before it,
/// apart from `Never`.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Keeping {
    #[default]
    Never,
    /// The session kept the lock earlier, so the leader might still not release it at a commit.
    Formerly,
    Kept,
    /// The session keeps the lock, and the servers also reserve it for the session if it is lost.
    Reserved,
}

/// A session's write lock and write transaction.
///
/// A process can also keep the lock between transactions purely as an optimisation (the *idle lock*). That
/// lock belongs to the process and is not tracked here. `src/db/pages/mod.rs` has the rules by which the
/// leader grants the lock.
#[derive(Default)]
pub(super) struct WriteLock {
    pub(super) held: Option<HeldWriteLock>,
    /// The open write transaction, which other sessions of the process can see.
    pub(super) writer: Option<Arc<OpenWriter>>,
    pub(super) turn: Option<Arc<WriteTurn>>,
    pub(super) refusals: RefusalSeries,
    /// Whether this session's transactions set a [`MachineMark`], and yield to the marks of other
    /// transactions.
    pub(super) uses_marks: bool,
    pub(super) mark: Option<MachineMark>,
    /// Whether the leader said, when it granted this lock, that another open transaction may have lost the
    /// lock in a failover.
    pub(super) is_after_failover: bool,
    /// Time at which the lock was last taken or renewed.
    pub(super) renewed_at: Duration,
    keeping: Keeping,
    /// State that the last wait for the lock returned, and the time at which it returned.
    granted: Option<(CacheSnapshot, Duration)>,
    /// Time at which the last wait ended without the lock.
    refused_at: Option<Duration>,
}

impl WriteLock {
    pub(super) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    pub(super) fn was_ever_kept(&self) -> bool {
        self.keeping >= Keeping::Formerly
    }

    pub(super) fn is_kept(&self) -> bool {
        self.keeping >= Keeping::Kept
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.keeping == Keeping::Reserved
    }

    pub(super) fn set_kept(&mut self, is_kept: bool) {
        let keeping = self.keeping;
        self.keeping = if is_kept { keeping.max(Keeping::Kept) } else { keeping.min(Keeping::Formerly) };
    }

    /// Asks for or withdraws the reservation of the lock. Has no effect unless the lock is kept between
    /// transactions.
    pub(super) fn set_reserved(&mut self, is_claimed: bool) {
        if self.is_kept() {
            self.keeping = if is_claimed { Keeping::Reserved } else { Keeping::Kept };
        }
    }

    /// Records a channel that may still hold the lock. Only the next LOCK reveals whether it does.
    pub(super) fn may_be_on(&mut self, channel: Option<PageChannel>) {
        self.held =
            channel.map(|channel| HeldWriteLock { channel, version: Version::NONE, has_lease: false });
    }

    /// Records the result of a wait for the lock.
    pub(super) fn note_wait(&mut self, snapshot: Option<CacheSnapshot>, is_refused: bool, now: Duration) {
        self.granted = snapshot.map(|snapshot| (snapshot, now));
        self.refused_at = is_refused.then_some(now);
    }

    /// Returns the state from a wait for the lock that has just ended. Later calls return `None`.
    #[inline]
    pub(super) fn take_granted(&mut self, now: Duration) -> Option<CacheSnapshot> {
        let (snapshot, at) = self.granted.take()?;
        (now < at + GRANT_FRESHNESS).then_some(snapshot)
    }

    /// Returns whether a wait for the lock has just ended without success. Later calls return `false`.
    pub(super) fn take_refusal(&mut self, now: Duration) -> bool {
        self.refused_at.take().is_some_and(|at| now < at + REFUSAL_FRESHNESS)
    }

    pub(super) fn forget_wait(&mut self) {
        self.granted = None;
        self.refused_at = None;
    }

    /// Ends the write transaction. This does not release the lock on the leader.
    pub(super) fn end_transaction(&mut self) {
        self.writer = None;
        self.turn = None;
        self.mark = None;
        self.is_after_failover = false;
        self.forget_wait();
    }
}
