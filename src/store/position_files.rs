//! Reads and writes four small files that record positions (index and term) in the Raft log.
//!
//! The log itself does not say which of its entries are committed, and a log that has lost its last file
//! looks like a log that was always shorter. These files give a restarting node that knowledge. The node must
//! cope with a position that is out of date or missing, and it ignores a record with a wrong checksum.
//!
//! * `committed` names a recent entry that is both committed and durable. If a node restarts and finds no
//!   leader, it can apply its log up to that entry and show the result to readers that accept old data. The
//!   position also reveals lost entries: if the file names entry 120 and the log ends at entry 100, the end
//!   of the log is missing.
//! * `term-starts` names the first entry of each recent term, even if a snapshot has replaced that entry. A
//!   leader sends these positions to a follower before it sends a snapshot. The follower compares them with
//!   its own committed entries, and so notices if the leader [lacks committed
//!   entries](crate::raft::lost_commits), as can happen after a restore from a backup.
//! * `past-unknown` exists while the server has *[amnesia]*: it may have forgotten votes or acknowledged
//!   entries, and so must not vote. If the log has lost the entry that `committed` names, `past-unknown`
//!   records the position of that entry. The server can then tell whether a leader brings the lost entry
//!   back.
//! * `recovery-started` records that the server has already started once after `dqlite recover`, as the next
//!   section explains.
//!
//! `committed` and `term-starts` are never synced.
//!
//! # Starting after a recovery
//!
//! A server that has a log, but no files with its term and vote, may have forgotten a vote. There is one
//! harmless case:
//!
//! 1. A cluster loses its quorum. The operator runs `dqlite recover` on S1, which appends a new configuration
//!    to the log as entry 200.
//! 2. The operator copies that log to S2, without the files with the term and vote.
//! 3. S2 starts, and finds no `recovery-started` that names entry 200. So this is its first start since the
//!    recovery, and S2 cannot have voted in the recovered cluster. S2 writes the position of entry 200 to
//!    `recovery-started`.
//!
//! If the term and vote are missing at a later start, `recovery-started` shows S2 that it has run since the
//! recovery, and so may have voted.
//!
//! # Format
//!
//! All numbers are little-endian.
//!
//! ```text
//! record             u64 index | u64 term | u32 checksum of index and term | u32 flag
//!
//! committed          one record; the flag is 1 if the server was the only voter, and otherwise 0
//! term-starts        one record for each term, with the flag 0
//! recovery-started   one record, with the flag 0 | u32 checksum of the configuration, which may be missing
//! past-unknown       one record with the flag 0, or empty
//! ```
//!
//! [amnesia]: ../../docs/internals/glossary.md#amnesia

use super::Store;
use super::configuration_file;
use super::crc::crc;
use super::directory::AMNESIA_MARK;
use super::fs::{Fs, IfFileExists, write_file};
use super::read_back::ReadThreadRequest;
use crate::raft::{Index, RecordedCommits, Term};
use parking_lot::Mutex;
use std::io;
use std::path::Path;

pub(super) const COMMITTED: &str = "committed";
pub(super) const TERM_STARTS: &str = "term-starts";
pub(super) const RECOVERY_STARTED: &str = "recovery-started";
const SIZE: usize = 24;
const SOLE_VOTER_OFFSET: usize = 20;
/// A file that is larger than this many bytes is ignored without being read.
const FILE_SIZE_MAX: u64 = 4096;

/// The content of the file `committed`: the position of the newest entry that is known to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitPosition {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// Whether this server was the only voter when the position was recorded.
    pub is_sole_voter: bool,
}

impl CommitPosition {
    /// Reads the file `committed`. Returns `None` if the file is missing, unreadable or damaged.
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Option<CommitPosition> {
        let mut bytes = read_small(fs, dir, COMMITTED)?;
        let is_sole_voter = bytes.get(SOLE_VOTER_OFFSET) == Some(&1);
        if is_sole_voter {
            // `decode` accepts only records whose flag is 0.
            bytes[SOLE_VOTER_OFFSET] = 0;
        }
        decode(&bytes).map(|(index, term)| CommitPosition { index, term, is_sole_voter })
    }

    /// Overwrites the file `committed` in place, without a sync. A failure is only logged.
    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let mut bytes = encode(self.index, self.term);
        bytes[SOLE_VOTER_OFFSET] = self.is_sole_voter.into();
        let path = dir.join(COMMITTED);
        let file = fs.open(&path).or_else(|_| fs.create(&path, IfFileExists::Refuse));
        if let Err(error) = file.and_then(|file| file.write_at(&bytes, 0)) {
            tracing::debug!(%error, "the position of the last commit was not stored");
        }
    }
}

/// The commit position that the read thread has yet to write. A newer position replaces the waiting position,
/// so that requests do not pile up behind a slow disk.
#[derive(Default)]
pub(super) struct PendingCommitPosition(Mutex<Option<CommitPosition>>);

impl PendingCommitPosition {
    /// Takes the waiting position, if there is one, and writes it to the file `committed`.
    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let Some(position) = self.0.lock().take() else { return };
        position.write(fs, dir);
    }
}

/// Removes the files `committed` and `newest-configuration` if they exist. The caller is about to replace the
/// log that these files describe.
pub(super) fn forget(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    for name in [COMMITTED, configuration_file::NEWEST_CONFIGURATION] {
        let path = dir.join(name);
        if fs.size(&path).is_ok() {
            fs.remove(&path)?;
        }
    }
    Ok(())
}

/// Copies the position in `committed` into the amnesia file `past-unknown`, if the log has lost that entry.
/// `next_index` is the index after the last entry of the log. If `past-unknown` already names a later
/// commit, that position is kept.
pub(super) fn note_lost_commit(fs: &dyn Fs, dir: &Path, next_index: Index) {
    let Some(lost) = CommitPosition::read(fs, dir) else { return };
    let is_known = lost_commit(fs, dir).is_some_and(|(index, term)| (term, index) >= (lost.term, lost.index));
    if lost.index < next_index || is_known {
        return;
    }
    let file = fs.open(&dir.join(AMNESIA_MARK));
    if let Err(error) = file.and_then(|file| file.write_durably(&encode(lost.index, lost.term), 0)) {
        tracing::debug!(%error, "the position of the lost commit was not stored");
    }
}

fn lost_commit(fs: &dyn Fs, dir: &Path) -> Option<(Index, Term)> {
    decode(&read_small(fs, dir, AMNESIA_MARK)?)
}

/// Identifies a configuration that a recovery has forced onto the log. The position is not enough, because a
/// repeated recovery puts another configuration at the same position.
#[derive(Debug, Clone, Copy)]
pub(super) struct ForcedConfiguration {
    pub(super) position: (Index, Term),
    pub(super) checksum: u32,
}

impl ForcedConfiguration {
    fn encode(&self) -> Vec<u8> {
        [&encode(self.position.0, self.position.1)[..], &self.checksum.to_le_bytes()].concat()
    }
}

/// Returns whether the server has already started with the configuration `forced`. If so, the server may have
/// voted since the recovery.
pub(super) fn has_started_after(fs: &dyn Fs, dir: &Path, forced: ForcedConfiguration) -> bool {
    let record = forced.encode();
    read_small(fs, dir, RECOVERY_STARTED).is_some_and(|bytes| bytes == record || bytes == record[..SIZE])
}

/// Durably records that the server starts with the configuration `forced`, so that
/// [`has_started_after`] returns true from now on.
pub(super) fn note_start_after(fs: &dyn Fs, dir: &Path, forced: ForcedConfiguration) -> io::Result<()> {
    if has_started_after(fs, dir, forced) {
        return Ok(());
    }
    write_file(fs, dir, RECOVERY_STARTED, &forced.encode())
}

/// Removes the file `recovery-started`, because a repeated recovery replaces the entry that the file names.
pub(super) fn forget_start_after(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    super::fs::remove_if_present(fs, &dir.join(RECOVERY_STARTED))
}

/// Overwrites the file `term-starts`, without a sync. A failure is only logged.
pub(super) fn write_term_starts(fs: &dyn Fs, dir: &Path, starts: &[(Index, Term)]) {
    let bytes: Vec<u8> = starts.iter().flat_map(|(index, term)| encode(*index, *term)).collect();
    let file = fs.create(&dir.join(TERM_STARTS), IfFileExists::Replace);
    if let Err(error) = file.and_then(|file| file.write_at(&bytes, 0)) {
        tracing::debug!(%error, "the beginnings of the terms were not stored");
    }
}

/// Returns the intact positions in the file `term-starts`.
pub(super) fn read_term_starts(fs: &dyn Fs, dir: &Path) -> Vec<(Index, Term)> {
    read_small(fs, dir, TERM_STARTS).unwrap_or_default().chunks(SIZE).filter_map(decode).collect()
}

pub(super) fn read_small(fs: &dyn Fs, dir: &Path, name: &str) -> Option<Vec<u8>> {
    let path = dir.join(name);
    fs.size(&path).ok().filter(|size| *size <= FILE_SIZE_MAX)?;
    fs.read(&path).ok()
}

fn encode(index: Index, term: Term) -> Vec<u8> {
    let mut bytes = [index.0.to_le_bytes(), term.0.to_le_bytes()].concat();
    bytes.extend(u64::from(crc(&bytes)).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<(Index, Term)> {
    let (index, rest) = bytes.split_first_chunk()?;
    let index = Index(u64::from_le_bytes(*index));
    let term = Term(u64::from_le_bytes(*rest.first_chunk()?));
    (encode(index, term) == bytes).then_some((index, term))
}

impl Store {
    /// Reads the position that [`Store::note_committed`] has stored. The caller may trust the position only
    /// if the log contains an entry with that index and term.
    pub fn read_committed(&self) -> Option<(Index, Term)> {
        self.directory.recorded_commit()
    }

    /// Reads the hints that the Raft core needs at startup from the files `committed`, `past-unknown`,
    /// `term-starts` and `newest-configuration`.
    pub fn recorded_commits(&self) -> RecordedCommits {
        let term_starts = read_term_starts(&*self.directory.fs, &self.directory.path);
        let lost_commit = lost_commit(&*self.directory.fs, &self.directory.path);
        let configuration =
            configuration_file::read(&*self.directory.fs, &self.directory.path).unwrap_or_default();
        RecordedCommits { committed: self.read_committed(), lost_commit, term_starts, configuration }
    }

    /// Queues a write of the positions at which recent terms started, unless `starts` is empty. Does not
    /// wait.
    pub fn note_term_starts(&self, starts: Vec<(Index, Term)>) {
        if !starts.is_empty() {
            self.read(ReadThreadRequest::TermStarts(starts));
        }
    }

    /// Queues a write of the file `committed`. The entry at `position` must be committed and durable on this
    /// server. Does not wait.
    pub fn note_committed(&self, position: CommitPosition) {
        if self.committed.0.lock().replace(position).is_none() {
            self.read(ReadThreadRequest::Committed(self.committed.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_has_no_position() {
        let bytes = encode(Index(7), Term(3));
        assert_eq!(decode(&bytes), Some((Index(7), Term(3))));
        for place in 0..SIZE {
            let mut damaged = bytes.clone();
            damaged[place] ^= 1;
            assert_eq!((decode(&damaged), decode(&bytes[..place])), (None, None));
        }
    }
}
