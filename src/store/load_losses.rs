//! Detects at startup that a data directory has lost data, even though its remaining log and snapshot look
//! consistent.
//!
//! If the last file of a Raft log is deleted, the rest is still a valid log, only shorter. A server that
//! started with that log as if nothing had happened could help to elect a leader that lacks committed
//! entries. Likewise, a server that has lost the record of its vote could vote twice in one term. So at
//! startup, this module compares the snapshot and the log with the other files in the directory. There are
//! three kinds of loss:
//!
//! * **A snapshot is lost.** A snapshot consists of a data file and a `.meta` file. It counts as lost if the
//!   data file is empty or the `.meta` file is missing. If the log ends before the index of the lost
//!   snapshot, the start is refused, because the databases would revert to an earlier state.
//! * **The end of the log is lost.** A running node records a recent commit index in the file `committed`.
//!   Entries are missing if the log ends before that index. The setting [`AutoRecovery`] decides whether the
//!   server starts without the missing entries. The file may be up to a second out of date, so the loss of
//!   the very last commits can go unnoticed.
//! * **The term and the vote are lost.** The files `metadata1` and `metadata2` hold the two latest versions
//!   of these values. The values count as lost if the stored term is lower than a term in the log, if one of
//!   the files is missing or cut short, or if the files contradict each other (for example, with two
//!   different votes in the same term).
//!
//! C dqlite neither reads nor updates `committed` and `term-starts`. After a time on C dqlite, these files
//! may therefore describe a log that an operator has since shortened or replaced. They are then removed.
//!
//! A server that starts despite a loss gets [`amnesia`](crate::raft::amnesia): it does not vote until a
//! leader has brought it up to date. For example, `committed` on the voter S1 names entry 250, but the last
//! log file, with the entries 201 to 300, is gone. S1 starts with the entries up to 200, and votes again only
//! after it has caught up.
//!
//! No leader can bring a cluster's only voter up to date, so its lost entries are lost for good. It refuses
//! to start until an operator has accepted that with `dqlite repair`, unless its host uses the C API. A torn
//! write at the end of the log is no loss, unless `committed` names one of its entries.

use super::crc::crc;
use super::error::Error;
use super::file_names::{ClosedName, DataDirectoryListing};
use super::fs::Fs;
use super::load::{AutoRecovery, LoadAttempt, REJOIN, StartupRepair};
use super::metadata::RaftMetadata;
use super::position_files::{COMMITTED, CommitPosition, ForcedConfiguration, TERM_STARTS, has_started_after};
use crate::config::FORCED_TERM_STEP;
use crate::raft::{EntryHeader, EntryKind, Index, ServerId, Term};
use std::path::Path;

/// The losses that were found in a directory, and the actions that the loader must take because of them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Losses {
    /// Whether the log has lost its end.
    pub(super) has_lost_entries: bool,
    /// Whether the remaining log names no other voter than this server, although the lost part of the log
    /// did.
    pub(super) has_lost_voters: bool,
    /// Whether the term and the vote were lost.
    pub(super) has_lost_vote: bool,
    /// The term and the vote that the loader must write, if the stored values are missing, outdated or in
    /// doubt.
    pub(super) new_metadata: Option<(Term, Option<ServerId>)>,
    /// The last entry, if that entry is a configuration that a recovery has forced onto the log.
    pub(super) forced: Option<ForcedConfiguration>,
    /// Whether the log was copied here from a recovered server, and this server has never started with it.
    pub(super) is_recovered_copy: bool,
}

/// The evidence, besides the log and the snapshot, about what a directory has contained in the past.
pub(super) struct LossDetector<'a> {
    pub(super) fs: &'a dyn Fs,
    pub(super) path: &'a Path,
    pub(super) listing: &'a DataDirectoryListing,
    pub(super) metadata: RaftMetadata,
    pub(super) recovery: AutoRecovery,
}

impl LossDetector<'_> {
    /// Records the losses in `attempt.losses`, and plans the repairs for them. Fails if a loss forbids the
    /// start.
    ///
    /// A crash while a snapshot is being written never looks like a lost snapshot, because the content file
    /// gets its final name only when both that file and the `.meta` file are complete.
    ///
    /// A crash during the removal of an old snapshot does leave a content file without its `.meta` file.
    /// That does not forbid the start, because a newer snapshot exists in that case.
    pub(super) fn find_losses(&self, attempt: &mut LoadAttempt) -> Result<(), Error> {
        let next = attempt.log.next_index();
        if let Some(name) = self.listing.broken_snapshots.iter().find(|name| name.index >= next) {
            let cause = format!(
                "snapshot {name} is empty or lacks its .meta file, and the log ends before index {next}"
            );
            return Err(Error::Damaged { cause, advice: format!(": restore the file. Otherwise: {REJOIN}") });
        }
        let committed = CommitPosition::read(self.fs, self.path);
        attempt.losses.forced = forced_end(attempt, self.listing.closed.last());
        attempt.losses.is_recovered_copy = attempt.losses.forced.is_some_and(|forced| {
            let has_committed_it =
                committed.is_some_and(|known| (known.index, known.term) == forced.position);
            self.metadata.is_absent() && !has_committed_it && !has_started_after(self.fs, self.path, forced)
        });
        if let Some(committed) = committed.filter(|committed| committed.index >= next) {
            self.find_lost_end(attempt, committed)?;
            attempt.repairs.push(StartupRepair::Remove(COMMITTED.into()));
        }
        attempt.sole_voter_refusal = self.sole_voter_refusal(attempt, committed);
        // If the log has another history than `committed`, then `term-starts` describes that history too. As
        // a leader, this server would send those positions, and its followers would report lost commits.
        let is_outdated = committed.is_some_and(|committed| match attempt.log.header(committed.index) {
            Some(entry) => entry.term != committed.term,
            None => {
                committed.index >= next && (!attempt.losses.has_lost_entries || attempt.unplaced.is_some())
            }
        });
        if is_outdated && self.fs.size(&self.path.join(TERM_STARTS)).is_ok() {
            attempt.repairs.insert(0, StartupRepair::Remove(TERM_STARTS.into()));
        }
        if attempt.has_several_voters() || self.recovery == AutoRecovery::Off {
            self.metadata.check_size()?;
        }
        self.find_lost_vote(attempt);
        Ok(())
    }

    /// Returns the error for a log that has lost its end, if no other voter has those entries. A sole voter
    /// commits whatever it has stored, so a damaged segment counts even if `committed` does not name it.
    fn sole_voter_refusal(&self, attempt: &LoadAttempt, committed: Option<CommitPosition>) -> Option<Error> {
        let next = attempt.log.next_index();
        let has_committed_alone = committed.is_some_and(|known| known.is_sole_voter && known.index >= next);
        let is_sole_voter =
            (has_committed_alone || attempt.voters().len() == 1) && !attempt.losses.has_lost_voters;
        (attempt.losses.has_lost_entries && is_sole_voter).then(|| Error::Damaged {
            cause: format!(
                "the only voter has lost committed entries: {}",
                attempt.damage.join("; ").replace("set aside as corrupt", "corrupt")
            ),
            advice: format!(
                ". Nothing was changed. Restore the file or a backup. To continue without those writes, run \
                 'dqlite repair {}'",
                self.path.display()
            ),
        })
    }

    /// Handles a `committed` file that names an entry after the end of the log.
    ///
    /// This is not a loss if the file is a leftover of another log: the directory was emptied, the log has
    /// moved on to a later term, or the log was replaced by a recovered log.
    ///
    /// Otherwise the missing entries are treated like a corrupt last segment, unless the log ends with an
    /// intact open segment of C dqlite. Our start closes all open segments, so C dqlite has then run after
    /// `committed` was written. For example, `committed` names entry 52, the closed segments end at entry 12,
    /// and the open segment has five entries. Either an operator removed the entries 13 to 52 before C dqlite
    /// ran, and the open segment has the entries 13 to 17. Or that file went missing afterwards, and the open
    /// segment has the entries 53 to 57, which a start would number wrongly:
    ///
    /// * If the open segment has an older term than entry 52, the segment cannot follow that entry. So the
    ///   first explanation holds.
    /// * Otherwise both explanations are possible. A sole voter has no other source of its data, and starts
    ///   as C dqlite would. Any other server refuses, and heals itself beside a leader.
    fn find_lost_end(&self, attempt: &mut LoadAttempt, committed: CommitPosition) -> Result<(), Error> {
        let is_emptied = self.metadata.is_absent() && !self.listing.has_history();
        let is_other_history = committed.term < attempt.last_term() || attempt.losses.is_recovered_copy;
        if is_emptied || is_other_history {
            return Ok(());
        }
        let open_of_c = attempt.unplaced.filter(|_| !attempt.losses.has_lost_entries);
        let is_alone = committed.is_sole_voter && attempt.voters().len() <= 1;
        if let (Some(open), true) = (open_of_c, is_alone) {
            attempt.notes.push(format!(
                "removed the file {COMMITTED}, which names entry {} although the log ends before {}: C \
                 dqlite has written {open} since. If a segment was deleted after that run, restore a backup",
                committed.index,
                attempt.log.next_index()
            ));
            return Ok(());
        }
        if !committed.is_sole_voter && attempt.voters().len() <= 1 && !attempt.losses.has_lost_voters {
            attempt.losses.has_lost_voters = true;
            attempt.notes.push("there were other voters: this node waits for their leader".into());
        }
        if attempt.losses.has_lost_entries {
            return Ok(());
        }
        let loss = format!(
            "the log ends before index {}, but it had committed entries up to {}: a file is missing or \
             damaged",
            attempt.log.next_index(),
            committed.index
        );
        let advice = format!(". Restore it. Otherwise: {REJOIN}");
        let may_follow_gap = attempt.torn.is_none() && committed.term == attempt.last_term();
        if let (Some(open), true) = (open_of_c, may_follow_gap) {
            return Err(Error::Damaged { cause: format!("{loss}, perhaps before {open}"), advice });
        }
        if self.recovery == AutoRecovery::Off && (open_of_c.is_none() || attempt.torn.is_some()) {
            return Err(Error::Damaged { cause: loss, advice });
        }
        attempt.note_damage(loss);
        attempt.losses.has_lost_entries = true;
        if let Some(torn) = attempt.torn {
            attempt.repairs.insert(0, StartupRepair::SetAsideCopy(torn.to_string()));
        }
        Ok(())
    }

    /// Checks whether the term and the vote on disk are the latest that the server has written.
    ///
    /// # Directories that legitimately have no term file
    ///
    /// Two kinds of directory lack `metadata1` and `metadata2` without having lost a vote:
    ///
    /// * The log has only one entry, a configuration of term 1. An interrupted bootstrap leaves this state,
    ///   and so does the recovery of an empty directory.
    /// * The log ends with a configuration that an operator forced onto it after a loss of the quorum, and
    ///   the server has never started with that configuration. The recovery procedure of go-dqlite (the Go
    ///   bindings) copies such a log to the other surviving servers without the term files. No vote that was
    ///   cast before the recovery can count in the recovered cluster. The first start creates the file
    ///   `recovery-started`, so that missing term files count as a loss from then on.
    fn find_lost_vote(&self, attempt: &mut LoadAttempt) {
        let RaftMetadata { term, voted_for, .. } = self.metadata;
        let highest = attempt.highest_term();
        let reason = if highest <= term {
            let Some(doubt) = self.metadata.evidence_of_loss(self.fs, self.path) else { return };
            attempt.losses.new_metadata = Some((term, voted_for));
            doubt
        } else {
            attempt.losses.new_metadata = Some((highest, None));
            if !self.metadata.is_absent() {
                format!("the log is at term {highest}, but metadata1 and metadata2 at {term}")
            } else if is_only_a_configuration(attempt) || attempt.losses.is_recovered_copy {
                return;
            } else {
                format!("the log is at term {highest}, but metadata1 and metadata2 are missing")
            }
        };
        attempt.losses.has_lost_vote = true;
        attempt.note_damage(format!("term and vote were lost: {reason}"));
    }
}

fn is_only_a_configuration(attempt: &LoadAttempt) -> bool {
    let is_bootstrap = |entry: EntryHeader| entry.term == Term(1) && entry.kind == EntryKind::Change;
    attempt.snapshot.is_none()
        && attempt.log.next_index() == Index(2)
        && attempt.log.header(Index(1)).is_some_and(is_bootstrap)
}

/// Identifies the last entry if a recovery has forced that entry onto the log. Such an entry is
/// a configuration in a closed segment of its own. Its term is either at least `FORCED_TERM_STEP` above the
/// term of the previous entry, or 1 if C dqlite wrote the entry.
fn forced_end(attempt: &LoadAttempt, last_closed: Option<&ClosedName>) -> Option<ForcedConfiguration> {
    let index = last_closed.filter(|name| name.first == name.last && name.first > Index(1))?.last;
    let entry = attempt.log.last().filter(|_| attempt.log.next_index() == index.next())?;
    let snapshot_term = attempt.snapshot.as_ref().map(|(name, _)| name.term);
    let before = attempt.log.header(Index(index.0 - 1)).map(|before| before.term).or(snapshot_term)?;
    let is_forced = entry.term == Term(1) || entry.term.0.saturating_sub(before.0) >= FORCED_TERM_STEP;
    let (_, payload) = attempt.log.changes().find(|(position, _)| is_forced && *position == index)?;
    Some(ForcedConfiguration { position: (index, entry.term), checksum: crc(payload) })
}

#[cfg(test)]
#[path = "load_losses_test.rs"]
mod tests;
