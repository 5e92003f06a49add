//! Files with positions in the log. They may be old, damaged or missing.
//!
//! ```text
//! committed          u64 index, u64 term, u32 checksum of both, u32 1 if the server was the only voter
//! term-starts        the same for each position, with 0 at the end
//! recovery-started   the same for a forced configuration with which the server has started
//! past-unknown       the same for the last commit, if the log has lost it; otherwise empty
//! ```
//!
//! The log does not say which of its entries are committed. After a start without a leader, `committed` tells
//! how much of it readers may see. It names only durable entries, so a start also notices a log that has lost
//! its end. Releases up to 0.1.2 ignore it if it is that of the only voter, who needs it for nothing else.
//! `committed` and `term-starts` are never synced, and serve to notice
//! [lost commits](crate::raft::lost_commits).

use super::Store;
use super::crc::crc;
use super::directory::AMNESIA_MARK;
use super::fs::{Existing, Fs, write_file};
use super::read_back::ReadBack;
use crate::raft::{Index, Recollection, Term};
use parking_lot::Mutex;
use std::io;
use std::path::Path;

pub(super) const COMMITTED: &str = "committed";
pub(super) const TERM_STARTS: &str = "term-starts";
const RECOVERY_STARTED: &str = "recovery-started";
const SIZE: usize = 24;
const SOLE_VOTER_OFFSET: usize = 20;
/// Size above which a file is not read, in bytes.
const FILE_SIZE_MAX: u64 = 4096;

/// Position of the newest entry that is known to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// Whether the server was the only voter.
    pub is_sole_voter: bool,
}

impl Committed {
    /// Reads the file.
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Option<Committed> {
        let mut bytes = read_small(fs, dir, COMMITTED)?;
        let mark = bytes.get_mut(SOLE_VOTER_OFFSET).filter(|mark| **mark == 1);
        let is_sole_voter = mark.map(std::mem::take).is_some();
        decode(&bytes).map(|(index, term)| Committed { index, term, is_sole_voter })
    }

    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let mut bytes = encode(self.index, self.term);
        bytes[SOLE_VOTER_OFFSET] = self.is_sole_voter.into();
        let path = dir.join(COMMITTED);
        let file = fs.open(&path).or_else(|_| fs.create(&path, Existing::Refuse));
        if let Err(error) = file.and_then(|file| file.write_at(&bytes, 0)) {
            tracing::debug!(%error, "the position of the last commit was not stored");
        }
    }
}

/// Position that waits to be written. A newer one replaces it, so nothing piles up behind a slow disk.
#[derive(Default)]
pub(super) struct Unwritten(Mutex<Option<Committed>>);

impl Unwritten {
    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let Some(position) = self.0.lock().take() else { return };
        position.write(fs, dir);
    }
}

/// Removes the file `committed`, which an earlier history has left.
pub(super) fn forget(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    let path = dir.join(COMMITTED);
    if fs.size(&path).is_ok() { fs.remove(&path) } else { Ok(()) }
}

/// Copies the position of the last commit into the mark of amnesia, if the log ends before it. The position
/// of an earlier loss stays.
pub(super) fn note_lost_commit(fs: &dyn Fs, dir: &Path, next_index: Index) {
    let lost = Committed::read(fs, dir).filter(|committed| committed.index >= next_index);
    let Some(lost) = lost.filter(|_| lost_commit(fs, dir).is_none()) else { return };
    let file = fs.open(&dir.join(AMNESIA_MARK));
    if let Err(error) = file.and_then(|file| file.write_durably(&encode(lost.index, lost.term), 0)) {
        tracing::debug!(%error, "the position of the lost commit was not stored");
    }
}

fn lost_commit(fs: &dyn Fs, dir: &Path) -> Option<(Index, Term)> {
    decode(&read_small(fs, dir, AMNESIA_MARK)?)
}

/// Whether the server has started with the forced configuration at this position, and may have voted since.
pub(super) fn has_started_after(fs: &dyn Fs, dir: &Path, forced: (Index, Term)) -> bool {
    read_small(fs, dir, RECOVERY_STARTED).and_then(|bytes| decode(&bytes)) == Some(forced)
}

/// Makes [`has_started_after`] true, durably.
pub(super) fn note_start_after(fs: &dyn Fs, dir: &Path, forced: (Index, Term)) -> io::Result<()> {
    if has_started_after(fs, dir, forced) {
        return Ok(());
    }
    write_file(fs, dir, RECOVERY_STARTED, &encode(forced.0, forced.1))
}

/// Replaces the file `term-starts`.
pub(super) fn write_term_starts(fs: &dyn Fs, dir: &Path, starts: &[(Index, Term)]) {
    let bytes: Vec<u8> = starts.iter().flat_map(|(index, term)| encode(*index, *term)).collect();
    let file = fs.create(&dir.join(TERM_STARTS), Existing::Replace);
    if let Err(error) = file.and_then(|file| file.write_at(&bytes, 0)) {
        tracing::debug!(%error, "the beginnings of the terms were not stored");
    }
}

fn read_small(fs: &dyn Fs, dir: &Path, name: &str) -> Option<Vec<u8>> {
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
    /// Reads the position that [`Store::note_committed`] has stored. It counts only if the log has it.
    pub fn read_committed(&self) -> Option<(Index, Term)> {
        let committed = Committed::read(&*self.directory.fs, &self.directory.path)?;
        Some((committed.index, committed.term))
    }

    /// Reads `committed`, `past-unknown` and `term-starts`.
    pub fn recollection(&self) -> Recollection {
        let starts = read_small(&*self.directory.fs, &self.directory.path, TERM_STARTS).unwrap_or_default();
        let term_starts = starts.chunks(SIZE).filter_map(decode).collect();
        let lost_commit = lost_commit(&*self.directory.fs, &self.directory.path);
        Recollection { committed: self.read_committed(), lost_commit, term_starts }
    }

    /// Requests that the beginnings of terms are stored, if there are any. Does not wait.
    pub fn note_term_starts(&self, starts: Vec<(Index, Term)>) {
        if !starts.is_empty() {
            self.read(ReadBack::TermStarts(starts));
        }
    }

    /// Requests that the position of a committed entry is stored, which must be durable. Does not wait.
    pub fn note_committed(&self, position: Committed) {
        if self.committed.0.lock().replace(position).is_none() {
            self.read(ReadBack::Committed(self.committed.clone()));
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
