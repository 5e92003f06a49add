//! Keeps old versions of a database in memory while clients are still reading them.
//!
//! A *[page client]* runs its own SQLite and fetches pages from the cluster on demand. Each of its
//! transactions reads one fixed *[version]*, which is named by a Raft log index and a checksum of the
//! content. The node serves old pages from a history of recent transactions (see `history`), but that history
//! has a size limit. Without this module, a long read would fail as soon as other clients had written enough.
//! So when a version drops out of the history, its pages are kept if a client may still be reading them.
//!
//! The difficulty is that the node does not know which transactions are open. The node tells a client which
//! version is current, and the client can then start and end transactions on that version without sending a
//! message. If a transaction is slow, the client sends the request KEEP within half a second. KEEP *claims*
//! the version: it asks the node to keep that version's pages. The node must allow time for that request to
//! arrive. So after the node has told any client that a version is current, it keeps that version for
//! [`ANNOUNCEMENT_WAIT`] (3 s) even without a claim.
//!
//! For example, a client learns the version at index 40 at time 0 and starts to read. At 0.2 s, heavy writes
//! push that version out of the history, and it is kept without a claim. If the client's KEEP arrives by 3 s,
//! the version stays until the client releases it, or until the memory limit for old pages is exceeded.
//! Otherwise the version is dropped.
//!
//! [page client]: ../../docs/internals/glossary.md#page-client
//! [version]: ../../docs/internals/glossary.md#version

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::old_states::{OldPages, OldStates};
use super::pages::PageNumber;
use super::scratch::VfsPage;

/// How long after a version was reported to a client a KEEP request for that version may still arrive.
/// Clients send the request within half a second.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(3);
/// How long a claim outlives the connection of its client, so that the client can reconnect and claim the
/// version again.
const RECONNECTION_WAIT: Duration = Duration::from_secs(10);
/// The maximum number of distinct versions of one database that clients may claim.
const CLAIMS_MAX: usize = 4096;

/// A former state of a database, which a later transaction has superseded.
#[derive(Debug, Clone)]
pub(super) struct PastVersion {
    /// The indexes of the log entries after which the database was in this state. `indexes.end` is the index
    /// of the transaction that superseded the state.
    pub(super) indexes: Range<u64>,
    pub(super) digest: u64,
    /// The size of the database in pages.
    pub(super) size: u32,
    /// The last time at which this version was reported to a client as the current version.
    pub(super) shown_at: Option<Instant>,
}

/// The claims of all clients on one version.
#[derive(Debug, Default)]
struct VersionClaimState {
    clients: usize,
    /// The last time at which a client lost its connection while it held this claim.
    lost_at: Option<Instant>,
}

impl VersionClaimState {
    fn lasts(&self, now: Instant) -> bool {
        self.clients > 0 || self.lost_at.is_some_and(|at| now < at + RECONNECTION_WAIT)
    }
}

/// The versions of one database that are older than its history and may still have readers.
///
/// Methods put the pages that are no longer needed into `unused`, which the caller must drop only after it
/// has released all locks.
#[derive(Debug)]
pub(super) struct KeptVersions {
    /// The pages of the kept versions, each keyed by the index of the entry that superseded the version.
    pub(super) states: OldStates<PastVersion>,
    /// The claims, keyed by digest and index.
    claims: BTreeMap<(u64, u64), VersionClaimState>,
    /// All states with a key below this value were claimed when they were last checked. This saves each
    /// commit from walking over those states again.
    claimed_before: u64,
}

impl KeptVersions {
    pub(super) fn new(total: Arc<OldPages>) -> KeptVersions {
        KeptVersions { states: OldStates::new(total), claims: BTreeMap::new(), claimed_before: 0 }
    }

    /// Adds one client's claim on a version. Returns false, and adds nothing, if too many versions are
    /// claimed.
    pub(super) fn claim(&mut self, (index, digest): (u64, u64)) -> bool {
        let fits = self.claims.len() < CLAIMS_MAX || self.claims.contains_key(&(digest, index));
        if fits {
            self.claims.entry((digest, index)).or_default().clients += 1;
        }
        fits
    }

    /// Removes one client's claim. If `lost_at` is set, the client lost its connection at that time and may
    /// come back, so the version stays claimed for `RECONNECTION_WAIT`.
    pub(super) fn release(&mut self, (index, digest): (u64, u64), lost_at: Option<Instant>) {
        let Some(claim) = self.claims.get_mut(&(digest, index)) else { return };
        claim.clients -= 1;
        claim.lost_at = claim.lost_at.max(lost_at);
        if claim.clients == 0 && claim.lost_at.is_none() {
            self.claims.remove(&(digest, index));
        }
    }

    /// Returns whether any version is claimed or kept.
    pub(super) fn are_in_use(&self) -> bool {
        !self.claims.is_empty() || !self.states.is_empty()
    }

    fn is_claimed(&self, version: &PastVersion) -> bool {
        let next = self.claims.range((version.digest, version.indexes.start)..).next();
        next.is_some_and(|((digest, index), _)| *digest == version.digest && *index < version.indexes.end)
    }

    /// Takes over the `version` that is dropping out of the history, together with the pages that the
    /// following transaction has `replaced`.
    ///
    /// The version is kept if it is claimed or may still be claimed. Otherwise its pages are kept only as far
    /// as older kept versions need them. Unclaimed versions are dropped once the old pages exceed
    /// `unclaimed_limit` bytes.
    pub(super) fn take(
        &mut self,
        version: PastVersion,
        replaced: impl Iterator<Item = (PageNumber, VfsPage)>,
        unclaimed_limit: u64,
        unused: &mut Vec<VfsPage>,
    ) {
        let now = Instant::now();
        if self.is_claimed(&version) || may_be_announced(version.shown_at, now) {
            self.states.push(version.indexes.end, version.size, version);
        }
        self.states.note_replaced(replaced, unused);
        self.remove_unclaimed(now, unclaimed_limit, unused);
        while self.states.evict(unused).is_some() {}
    }

    /// Drops the claims that have expired, and then the versions that no client can be reading any more.
    pub(super) fn expire(&mut self, now: Instant, unused: &mut Vec<VfsPage>) {
        self.claims.retain(|_, claim| claim.lasts(now));
        self.claimed_before = 0;
        self.remove_unclaimed(now, u64::MAX, unused);
    }

    /// Drops unclaimed versions, oldest first. Stops at the first version that may still be claimed, unless
    /// the old pages exceed `limit` bytes.
    fn remove_unclaimed(&mut self, now: Instant, limit: u64, unused: &mut Vec<VfsPage>) {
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

/// Returns whether a client may be reading a version without having claimed it yet, given that the version
/// was last reported to a client at `shown_at`.
pub(super) fn may_be_announced(shown_at: Option<Instant>, now: Instant) -> bool {
    shown_at.is_some_and(|at| now < at + ANNOUNCEMENT_WAIT)
}
