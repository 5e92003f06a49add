//! Keeps snapshots and C dqlite servers safe when one large transaction is replicated as several log entries.
//!
//! A single huge log entry would delay the commits of all other databases. *[Staging]* avoids that: the
//! leader replicates the pages of a large transaction as many small entries, the *pieces*, and then appends a
//! final entry, the *staged commit*, which applies all pieces at once. `db/replication/staging.rs` implements
//! staging and explains why it is safe. This module adds the three rules that staging needs from Raft.
//!
//! 1. **A snapshot never ends between a piece and its staged commit.** A snapshot does not store pending
//!    pieces, so a server that started from such a snapshot could not apply the staged commit. Snapshots
//!    therefore end at the *settled index*: the highest applied index at which no staged transaction was
//!    unfinished.
//! 2. **A staged commit is sent only to servers that understand it.** [C dqlite] (Canonical's original C
//!    implementation) does not know this kind of entry, and would be stuck at it for ever. So the leader
//!    sends that entry only to a server that has announced support on its current connection. A server that
//!    replies without that announcement gets a snapshot that already contains the transaction.
//! 3. **A server can ask leaders to avoid staging**, because its operator wants to be able to switch back to
//!    C dqlite, which could not apply a log with a staged commit. Such a server still applies the staged
//!    transactions that it receives.
//!
//! # Example
//!
//! ```text
//! index   100     101     102     103        104     105
//! entry   write   piece   piece   other db   piece   staged commit
//! ```
//!
//! While the leader S1 applies entries 101 to 104, its settled index stays at 100, so a snapshot taken at
//! that time ends at 100. When entry 105 is applied, the settled index jumps to 105.
//!
//! Later, S3 connects. S3 runs C dqlite, and its log ends at 90. Its first reply does not announce support
//! for staging, so S1 must not send entry 105. S1 takes a snapshot that includes 105, unless it has one
//! already, sends that snapshot to S3, and continues with the entries after the snapshot.
//!
//! [Staging]: ../../docs/internals/glossary.md#staging
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::output::Outputs;
use super::types::{Entry, EntryKind, Index, RaftRole, ServerId};
use super::{Raft, SnapshotPoint, StateData};

/// First eight bytes of the payload of a staged commit. C dqlite reads these bytes as a command of an unknown
/// type.
pub const STAGED_COMMIT_HEAD: [u8; 8] = *b"\x01Staged\0";

impl Entry {
    /// Whether this entry is a staged commit: the final entry of a staged transaction, which applies its
    /// pieces.
    pub fn is_staged_commit(&self) -> bool {
        self.kind == EntryKind::Command && self.payload.starts_with(&STAGED_COMMIT_HEAD)
    }
}

impl Raft {
    /// Sets whether this server avoids staging. If so, it neither stages a transaction that would fit into a
    /// single entry, nor wants another leader to stage such a transaction.
    pub fn with_staging_avoided(mut self, is_avoided: bool) -> Raft {
        self.avoids_staging = is_avoided;
        self
    }

    /// Whether this server avoids staging; see [`Raft::with_staging_avoided`].
    pub fn avoids_staging(&self) -> bool {
        self.avoids_staging
    }

    /// Returns the settled index: the highest applied index at which no staged transaction was unfinished.
    /// Snapshots and differences end at this index.
    pub fn settled_index(&self) -> Index {
        self.settled_index.max(self.log.snapshot_index())
    }

    /// Returns the index, term and configuration that a snapshot at the settled index would have.
    pub fn settled_point(&self) -> Option<SnapshotPoint> {
        let index = self.settled_index();
        let term = self.log.term_at(index)?;
        let (configuration_index, configuration) = self.configurations.at(index)?;
        Some(SnapshotPoint { index, term, configuration: configuration.clone(), configuration_index })
    }

    /// Returns the index before the first piece of an unfinished staged transaction, as last reported by
    /// [`Input::Staging`](super::Input::Staging).
    pub fn staging_after(&self) -> Option<Index> {
        self.staging_after
    }

    /// Returns the index of the newest staged commit that the log on disk may still contain; 0 if there is
    /// none.
    pub fn last_staged_commit(&self) -> Index {
        self.log.last_staged_commit()
    }

    /// Returns whether this leader may stage transactions. Only servers that receive the log are considered.
    ///
    /// * `Some(false)`: a follower has replied without support for staging.
    /// * `None`: staging is possible but better avoided. This server or a follower avoids staging, or a
    ///   follower has not replied and may run C dqlite. Also returned if this server is not the leader.
    /// * `Some(true)`: nothing speaks against staging. A follower that has not replied is no obstacle if it
    ///   is known to run this library, which can apply staged transactions.
    pub fn may_stage(&self) -> Option<bool> {
        let StateData::Leader(leader) = &self.state else { return None };
        let mut verdict = (!self.avoids_staging).then_some(true);
        let doubtful =
            leader.progress.iter().filter(|(_, one)| one.has_staging != Some(true) || one.avoids_staging);
        for (id, progress) in doubtful {
            let is_promoted = leader.promotions.contains_key(id);
            let is_spare =
                self.configurations.current().get(*id).is_none_or(|one| one.role == RaftRole::Spare);
            if is_spare && !is_promoted {
                continue;
            }
            if progress.has_staging == Some(false) {
                return Some(false);
            }
            if progress.avoids_staging || !self.lease_supporters.contains(id) {
                verdict = None;
            }
        }
        verdict
    }

    /// Records whether the follower `id` supports staging. If the follower does not, and lacks a staged
    /// commit that no snapshot contains yet, requests a new snapshot. Must be called before anything is
    /// committed in the same step, because otherwise the databases would be ahead of the requested snapshot.
    pub(super) fn note_staging_support(&mut self, id: ServerId, has_staging: bool, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        progress.has_staging = Some(has_staging);
        let staged = self.log.last_staged_commit();
        if progress.must_skip(staged) && self.log.snapshot_index() < staged && staged <= self.settled_index()
        {
            self.retry_snapshot(out);
        }
    }
}
