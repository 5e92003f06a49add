//! Versions that page clients still read when they leave the history of their database.
//!
//! A transaction may begin and end without a message. Its client names its version with KEEP only when it has
//! lasted for a moment. Until then every version may be in use that a client was shown, so that is kept for
//! [`ANNOUNCEMENT_WAIT`] as well.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::old_states::{OldPages, OldStates};
use super::pages::PageNumber;
use super::scratch::Page;

/// Time after a client was shown a version in which its KEEP may arrive. It is sent within half a second.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(3);
/// Time for which a client whose connection has ended can name its versions again.
const RECONNECTION_WAIT: Duration = Duration::from_secs(10);
/// Largest number of versions of one database that clients may claim.
const CLAIMS_MAX: usize = 4096;

/// State of a database that a transaction has ended.
#[derive(Debug, Clone)]
pub(super) struct PastVersion {
    /// Indexes of the log entries after which the database had it. The end is that of the transaction.
    pub(super) indexes: Range<u64>,
    pub(super) digest: u64,
    /// Size of the database in pages.
    pub(super) size: u32,
    /// Last time at which a client was told that it is the current one.
    pub(super) shown_at: Option<Instant>,
}

/// Demand for one version.
#[derive(Debug, Default)]
struct Claim {
    clients: usize,
    /// Last time at which the connection of a client has ended.
    lost_at: Option<Instant>,
}

impl Claim {
    fn lasts(&self, now: Instant) -> bool {
        self.clients > 0 || self.lost_at.is_some_and(|at| now < at + RECONNECTION_WAIT)
    }
}

/// Versions of one database that are older than its history. The methods add pages to `unused`, which the
/// caller must drop after it has released all locks.
#[derive(Debug)]
pub(super) struct KeptVersions {
    /// States by the index of the entry that has ended them.
    pub(super) states: OldStates<PastVersion>,
    /// Claims by digest and index.
    claims: BTreeMap<(u64, u64), Claim>,
    /// Key before which all states were claimed at the last look. It spares each commit a walk over them.
    claimed_before: u64,
}

impl KeptVersions {
    pub(super) fn new(total: Arc<OldPages>) -> KeptVersions {
        KeptVersions { states: OldStates::new(total), claims: BTreeMap::new(), claimed_before: 0 }
    }

    /// Adds a client to the claim on a version. Returns false if there are too many claims.
    pub(super) fn claim(&mut self, (index, digest): (u64, u64)) -> bool {
        let fits = self.claims.len() < CLAIMS_MAX || self.claims.contains_key(&(digest, index));
        if fits {
            self.claims.entry((digest, index)).or_default().clients += 1;
        }
        fits
    }

    /// Removes such a client. If its connection was `lost_at` some time, it may come back.
    pub(super) fn release(&mut self, (index, digest): (u64, u64), lost_at: Option<Instant>) {
        let Some(claim) = self.claims.get_mut(&(digest, index)) else { return };
        claim.clients -= 1;
        claim.lost_at = claim.lost_at.max(lost_at);
        if claim.clients == 0 && claim.lost_at.is_none() {
            self.claims.remove(&(digest, index));
        }
    }

    /// Whether any version is claimed or kept.
    pub(super) fn are_in_use(&self) -> bool {
        !self.claims.is_empty() || !self.states.is_empty()
    }

    fn is_claimed(&self, version: &PastVersion) -> bool {
        let next = self.claims.range((version.digest, version.indexes.start)..).next();
        next.is_some_and(|((digest, index), _)| *digest == version.digest && *index < version.indexes.end)
    }

    /// Takes the oldest version of the history, with the pages that the transaction after it has replaced.
    pub(super) fn take(
        &mut self,
        version: PastVersion,
        replaced: impl Iterator<Item = (PageNumber, Page)>,
        unclaimed_limit: u64,
        unused: &mut Vec<Page>,
    ) {
        let now = Instant::now();
        if self.is_claimed(&version) || may_be_announced(version.shown_at, now) {
            self.states.push(version.indexes.end, version.size, version);
        }
        self.states.note_replaced(replaced, unused);
        self.remove_unclaimed(now, unclaimed_limit, unused);
        while self.states.evict(unused).is_some() {}
    }

    /// Removes the versions that nobody reads any more.
    pub(super) fn expire(&mut self, now: Instant, unused: &mut Vec<Page>) {
        self.claims.retain(|_, claim| claim.lasts(now));
        self.claimed_before = 0;
        self.remove_unclaimed(now, u64::MAX, unused);
    }

    /// Removes the oldest versions without a claim, while none can come or the states exceed `limit`.
    fn remove_unclaimed(&mut self, now: Instant, limit: u64, unused: &mut Vec<Page>) {
        loop {
            let Some((key, version)) = self.states.since(self.claimed_before).next() else { return };
            if self.is_claimed(version) {
                self.claimed_before = key + 1;
            } else if may_be_announced(version.shown_at, now) && !self.states.exceed(limit) {
                return;
            } else {
                self.states.remove(key, unused);
            }
        }
    }
}

/// Whether a transaction that its client has not named yet may read a version that was shown at this time.
pub(super) fn may_be_announced(shown_at: Option<Instant>, now: Instant) -> bool {
    shown_at.is_some_and(|at| now < at + ANNOUNCEMENT_WAIT)
}
