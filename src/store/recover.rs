//! Forces a new cluster configuration onto the log of a stopped server, after the cluster has permanently
//! lost its quorum.
//!
//! Raft can change the membership only by committing an entry, which needs a quorum. If two of three voters
//! are gone for good, the survivor can never remove them. The operator then picks the survivor with the most
//! complete log (see [`DataDirectory::last_entry`]) and runs `dqlite recover` or the equivalent function of
//! the C API. This module does the work, on the caller's thread.
//!
//! The new configuration (the list of servers and their roles) is appended directly to the log on disk. In
//! Raft, a server always uses the last configuration in its log, even before that entry is committed. So at
//! its next start the survivor needs only a majority of the *new* voters, both to be elected and to commit
//! the entry.
//!
//! The recovery also replaces the [cluster id], a random number that servers compare when they connect. A
//! server that was left out still has the old id, so it is refused if it returns with its old directory,
//! until the recovered cluster adds that server again (see `src/node/membership/rejoin.rs`).
//!
//! # The term of the forced entry
//!
//! The entry's term is [`FORCED_TERM_STEP`] (one million) above the highest term in the log, and the server's
//! current term is raised to that term before the entry is written. For example, if the log of S1 ends with
//! entry 500 of term 7, the configuration becomes entry 501 of term 1,000,007. There are three reasons for
//! this choice:
//!
//! * **No other entry has that term.** Raft assumes that two entries with the same index and term are equal.
//!   A server S2 that is believed lost may have written its own entry 501 in term 7 or 8. If the forced entry
//!   had that term too, and the two logs were ever compared, S2 would keep its own entry and never get the
//!   configuration. Ordinary elections do not raise the term by a million.
//! * **Only a server with the forced entry can get the vote of S1.** A voter refuses a candidate whose last
//!   entry has a lower term than its own last entry. So S1 does not help to elect a leader that would undo
//!   the recovery.
//! * **The order of the surviving logs is preserved.** An operator may force the same configuration onto a
//!   second survivor, whose log ends with entry 480 of term 6. That server gets entry 481 of term 1,000,006.
//!   Because the step is a constant, the log of S1 is still the more up-to-date one, and S1 wins the election
//!   between the two. `src/raft/forced_entry.rs` protects the logs that another library has recovered.
//!
//! # Repeated recoveries
//!
//! An operator repeats a recovery, for example after a typing error in an address. A second forced entry
//! would give the second survivor above the term 2,000,006, and its outdated log would win the election. So a
//! recovery *replaces* the forced entries at the end of the log. The position of the new entry then depends
//! only on the log that the cluster itself has written, however often the step is repeated.
//!
//! Two servers can thus have different forced entries at the same index and term, for example if the operator
//! has repeated the recovery on only one of them. The first leader therefore appends its own configuration
//! once more (`Raft::repeat_forced_configuration`), which reaches all servers like any other entry.
//!
//! A sole voter commits its forced entry without any other server, and may then have sent that entry to its
//! stand-bys. Such an entry is not replaced.
//!
//! [cluster id]: ../../docs/internals/glossary.md#cluster-id

use super::copy_detection::FILE_IDENTITY;
use super::directory::{
    CLONE_MARK, DataDirectory, LockedDirectory, OTHER_CLUSTER_MARK, set_amnesia_mark, write_closed,
};
use super::error::{Error, describe};
use super::file_names::{ClosedName, DataDirectoryListing};
use super::file_table::LEFT_OUT_MARK;
use super::fs::{Fs, remove_if_present};
use super::inspect;
use super::load::{self, AutoRecovery};
use super::metadata::RaftMetadata;
use super::position_files::{self, CommitPosition};
use super::snapshot::any_content;
use crate::cluster_id::record::KeptLog;
use crate::config::FORCED_TERM_STEP;
use crate::raft::{Configuration, Entry, EntryKind, Index, SnapshotPoint, StoredLog, Term};
use std::io;
use std::path::Path;

/// Term that C dqlite gives to a forced entry.
const FORCED_BY_C: Term = Term(1);

/// The position of the configuration entry that a recovery has appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForcedEntry {
    /// Index of the entry, which is the last entry of the log.
    pub index: Index,
    /// Term of the entry. This is also the server's current term, unless the current term was already higher.
    pub term: Term,
}

impl LockedDirectory {
    /// Forces `configuration` onto the end of the log. The directory is loaded first, with all the repairs of
    /// a normal start. Entries that earlier recoveries have left at the end of the log are replaced.
    ///
    /// The entry is written to a closed segment of its own. Its term is `FORCED_TERM_STEP` above the highest
    /// term in the log, whereas C dqlite (Canonical's original C implementation) uses the term 1. An empty
    /// directory is the exception: it gets the term 1 and no cluster id, like the first server of a new
    /// cluster.
    ///
    /// The recovery instructions of go-dqlite (the Go bindings) then copy the snapshots and the closed
    /// segments to the other survivors, but not the files with the term and the vote. A server that lacks
    /// those files normally must not vote, because it may have forgotten a vote. `load_losses` makes an
    /// exception for the first start with such a copy, because no vote from before the recovery can count in
    /// the recovered cluster.
    pub fn recover(
        &mut self,
        configuration: &Configuration,
        recovery: AutoRecovery,
    ) -> Result<ForcedEntry, Error> {
        self.force(configuration, recovery, false)
    }

    /// Like [`recover`](LockedDirectory::recover), for a copy of a directory that is to become an independent
    /// cluster. The new cluster id does not list the old id as a former id, so no client mistakes the copy
    /// for the original cluster.
    pub fn recover_copy(
        &mut self,
        configuration: &Configuration,
        recovery: AutoRecovery,
    ) -> Result<ForcedEntry, Error> {
        self.force(configuration, recovery, true)
    }

    /// Appends `configuration` and writes a new cluster id. Unless `is_copy` is set, the old id is recorded
    /// as a former id.
    fn force(
        &mut self,
        configuration: &Configuration,
        recovery: AutoRecovery,
        is_copy: bool,
    ) -> Result<ForcedEntry, Error> {
        let loaded = self.load_with(recovery, any_content).map_err(|error| match error {
            Error::Load(reason) => Error::Recover(format!("io: {reason}")),
            Error::Damaged { cause, advice } => Error::Recover(format!("io: {cause}{advice}")),
            other => other,
        })?;
        let former = if is_copy { Ok(None) } else { self.id_file().read() };
        let former = former.map_err(|e| Error::Recover(format!("io: {e}")))?;
        let snapshot = loaded.snapshot.as_ref().map(|snapshot| &snapshot.point);
        let kept = kept_log(&*self.fs, &self.path, self.metadata, &loaded.log, snapshot)
            .map_err(|e| Error::Recover(describe("io: list", &self.path, &e)))?;
        let index = Index(kept.last_index).next();
        // Term 0 does not show that the log is empty, because cowsql can force an entry of that term.
        let term = if index == Index(1) { Term(1) } else { forced_term(Term(kept.term))? };
        self.prepare_replacement(index, loaded.log.next_index())
            .map_err(|e| Error::Recover(describe("io: remove an earlier recovery from", &self.path, &e)))?;
        if self.metadata.term < term {
            let written = self.metadata.write(&*self.fs, &self.path, term, None);
            written.map_err(|e| Error::Recover(format!("io: {e}")))?;
        }
        let entry = Entry { term, kind: EntryKind::Change, payload: configuration.encode() };
        write_closed(&*self.fs, &self.path, index, &[entry])
            .map_err(|e| Error::Recover(describe("io: write a segment in", &self.path, &e)))?;
        // End any amnesia: the server has neither voted nor acknowledged anything in the new term, so it
        // cannot have forgotten anything that matters.
        set_amnesia_mark(&*self.fs, &self.path, false).map_err(|e| Error::Recover(format!("io: {e}")))?;
        // Remove the files that block a start. The operator has decided which cluster this directory belongs
        // to. The other voters start from copies of this directory, which must not give them amnesia.
        for name in [OTHER_CLUSTER_MARK, CLONE_MARK, LEFT_OUT_MARK, FILE_IDENTITY] {
            let mark = self.path.join(name);
            if self.fs.size(&mark).is_ok() {
                let removed = self.fs.remove(&mark).and_then(|()| self.fs.sync_dir(&self.path));
                removed.map_err(|e| Error::Recover(describe("io: remove", &mark, &e)))?;
            }
        }
        if former.is_some() || index > Index(1) {
            self.id_file().renew(former.as_ref(), term, kept, configuration)?;
        }
        Ok(ForcedEntry { index, term })
    }

    /// Prepares the replacement of the forced entries from `first` up to the end of the log, which is before
    /// `next`. Removes the files that name their positions, and all of their segments but the first one,
    /// which the new segment replaces atomically.
    fn prepare_replacement(&self, first: Index, next: Index) -> io::Result<()> {
        if first == next {
            return Ok(());
        }
        if CommitPosition::read(&*self.fs, &self.path).is_some_and(|committed| committed.index >= first) {
            position_files::forget(&*self.fs, &self.path)?;
        }
        position_files::forget_start_after(&*self.fs, &self.path)?;
        self.fs.sync_dir(&self.path)?;
        for index in (first.0 + 1..next.0).rev().map(Index) {
            remove_if_present(&*self.fs, &self.path.join(ClosedName::new(index, index).to_string()))?;
            self.fs.sync_dir(&self.path)?;
        }
        Ok(())
    }
}

/// Returns the end of the part of `log` that a recovery of the directory `dir` keeps: all of the log but the
/// forced entries at its end that can be replaced.
///
/// A forced entry is a configuration in a closed segment of its own. Our own recovery gives the entry a term
/// that is `FORCED_TERM_STEP` above all earlier terms. C dqlite gives the entry the term 1. If the whole log
/// has the term 1, such an entry looks like an ordinary configuration, and counts as forced unless it is
/// known to be committed. Mistaking an ordinary configuration for a forced one loses no transaction, because
/// the recovery supersedes that configuration anyway.
pub(super) fn kept_log(
    fs: &dyn Fs,
    dir: &Path,
    metadata: RaftMetadata,
    log: &StoredLog,
    snapshot: Option<&SnapshotPoint>,
) -> io::Result<KeptLog> {
    let closed = DataDirectoryListing::scan(fs, dir)?.closed;
    let committed = CommitPosition::read(fs, dir).map_or(Index(0), |committed| committed.index);
    let snapshot = snapshot.map_or((Index(0), Term(0)), |point| (point.index, point.term));
    let mut last = Index(log.next_index().0 - 1);
    while last > snapshot.0.max(Index(1)) && closed.contains(&ClosedName::new(last, last)) {
        let Some((entry, (_, payload))) = log.header(last).zip(log.changes().find(|it| it.0 == last)) else {
            break;
        };
        let before = Index(last.0 - 1);
        let highest = Term(log_up_to(before, log, snapshot).term);
        let is_replaceable = if entry.term == FORCED_BY_C {
            highest > FORCED_BY_C || committed < last
        } else {
            let has_sole_leader = Configuration::decode(payload.clone())
                .is_ok_and(|forced| forced.voters().count() == 1 && forced.servers.len() > 1);
            let may_have_been_sent = has_sole_leader && metadata.term > entry.term;
            forced_term(highest) == Ok(entry.term) && !may_have_been_sent
        };
        if !is_replaceable {
            break;
        }
        last = before;
    }
    Ok(log_up_to(last, log, snapshot))
}

/// Describes the end of `log` without its entries after `last`. `snapshot` is the index and the term of the
/// snapshot.
fn log_up_to(last: Index, log: &StoredLog, snapshot: (Index, Term)) -> KeptLog {
    let entries = log.headers().take_while(|(index, _)| *index <= last);
    let positions = entries.map(|(index, entry)| (index, entry.term)).chain([snapshot]);
    let first_of_highest = positions.min_by_key(|(index, term)| (std::cmp::Reverse(*term), *index));
    let (term_start, term) = first_of_highest.unwrap_or(snapshot);
    KeptLog { term: term.0, last_index: last.0, term_start: term_start.0 }
}

/// Returns a term so far above `highest` that no server can have reached that term through elections.
pub(super) fn forced_term(highest: Term) -> Result<Term, Error> {
    let term = highest.0.checked_add(FORCED_TERM_STEP).filter(|term| *term <= u64::MAX / 2);
    term.map(Term).ok_or_else(|| Error::Recover(format!("io: there is no term far enough above {highest}")))
}

impl DataDirectory {
    /// Returns the index and the term of the last entry, or of the snapshot if the log is empty. Both are 0
    /// if there is neither. An operator compares these values to choose the directory for a recovery.
    ///
    /// The directory is not changed. Entries in damaged files count only if a start with this `recovery`
    /// setting would keep them.
    pub fn last_entry(&self, recovery: AutoRecovery) -> Result<(Index, Term), Error> {
        let _lock = inspect::lock_if_present(&self.path)?;
        let metadata = RaftMetadata::read(&*self.fs, &self.path)?;
        let found = load::preview(&*self.fs, &self.path, metadata, recovery, any_content)?;
        Ok((Index(found.log.next_index().0 - 1), found.last_term()))
    }
}

#[cfg(test)]
#[path = "recover_test.rs"]
mod tests;
