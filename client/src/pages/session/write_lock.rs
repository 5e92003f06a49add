//! Write lock of a session. `src/db/pages/mod.rs` has the rules by which the leader grants it.
//!
//! | part | states | ends with |
//! |---|---|---|
//! | lock in the cluster | *free*, or *held* on a channel. An *idle* one is the process's | its channel |
//! | write transaction | none, or open; also after the lock was lost | [`WriteLock::end_transaction`] |
//! | wish for exclusive mode | [`Keeping`] | the session |

use std::sync::Arc;
use std::time::Duration;

use crate::pages::channel::Channel;
use crate::pages::core::Snapshot;
use crate::pages::turn::{Refusals, Turn};
use crate::pages::writer::{MachineMark, Writer};
use crate::wire::pages::Version;

/// Time for which the answer to a wait for the write lock counts as fresh. SQLite begins again at once.
const GRANT_FRESHNESS: Duration = Duration::from_millis(50);
/// Time for which a wait in vain also answers the next attempt, which SQLite makes at once.
const REFUSAL_FRESHNESS: Duration = Duration::from_millis(1);

/// Lock that the leader has granted. It may have ended since, which only makes the commit fail.
pub(super) struct Held {
    pub(super) channel: Channel,
    pub(super) version: Version,
    /// Whether the lease of the process rests on the channel, so that COMMIT and UNLOCK return it.
    pub(super) has_lease: bool,
}

/// Whether the lock stays between transactions. Each state includes the ones before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Keeping {
    #[default]
    Never,
    /// The lock was kept earlier, so the leader may not release it at a commit.
    Formerly,
    Kept,
    /// The servers also reserve it for the session when it is lost.
    Claimed,
}

/// State of the lock.
#[derive(Default)]
pub(super) struct WriteLock {
    pub(super) held: Option<Held>,
    /// Open write transaction.
    pub(super) writer: Option<Arc<Writer>>,
    pub(super) turn: Option<Arc<Turn>>,
    pub(super) refusals: Refusals,
    /// Whether the transactions of this session leave marks, and give way to those of others.
    pub(super) uses_marks: bool,
    pub(super) mark: Option<MachineMark>,
    /// Whether the leader has said of this lock that another transaction may have lost it.
    pub(super) is_after_failover: bool,
    /// Time of the last renewal.
    pub(super) renewed_at: Duration,
    keeping: Keeping,
    /// State that the last wait for the lock has returned, and the time of that.
    granted: Option<(Snapshot, Duration)>,
    /// Time at which that wait has ended without the lock.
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

    pub(super) fn is_claimed(&self) -> bool {
        self.keeping == Keeping::Claimed
    }

    pub(super) fn set_kept(&mut self, is_kept: bool) {
        let keeping = self.keeping;
        self.keeping = if is_kept { keeping.max(Keeping::Kept) } else { keeping.min(Keeping::Formerly) };
    }

    /// Claims a lock that is kept, or withdraws the claim.
    pub(super) fn set_claimed(&mut self, is_claimed: bool) {
        if self.is_kept() {
            self.keeping = if is_claimed { Keeping::Claimed } else { Keeping::Kept };
        }
    }

    /// Notes a channel that may still have the lock. Only the next LOCK tells.
    pub(super) fn may_be_on(&mut self, channel: Option<Channel>) {
        self.held = channel.map(|channel| Held { channel, version: Version::NONE, has_lease: false });
    }

    /// Notes the answer to a wait for the lock.
    pub(super) fn note_wait(&mut self, snapshot: Option<Snapshot>, is_refused: bool, now: Duration) {
        self.granted = snapshot.map(|snapshot| (snapshot, now));
        self.refused_at = is_refused.then_some(now);
    }

    /// Returns, once, the state that a wait has just brought.
    #[inline]
    pub(super) fn take_granted(&mut self, now: Duration) -> Option<Snapshot> {
        let (snapshot, at) = self.granted.take()?;
        (now < at + GRANT_FRESHNESS).then_some(snapshot)
    }

    /// Returns, once, whether a wait has just ended without the lock.
    pub(super) fn take_refusal(&mut self, now: Duration) -> bool {
        self.refused_at.take().is_some_and(|at| now < at + REFUSAL_FRESHNESS)
    }

    pub(super) fn forget_wait(&mut self) {
        self.granted = None;
        self.refused_at = None;
    }

    /// Ends the write transaction. The lock in the cluster stays as it is.
    pub(super) fn end_transaction(&mut self) {
        self.writer = None;
        self.turn = None;
        self.mark = None;
        self.is_after_failover = false;
        self.forget_wait();
    }
}
