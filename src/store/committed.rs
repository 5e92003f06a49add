//! Files with positions of committed entries. They are never synced and may be old, damaged or missing.
//!
//! ```text
//! committed      u64 index, u64 term, u64 checksum of both
//! term-starts    the same for each position
//! ```
//!
//! The log does not say which of its entries are committed. After a start without a leader, `committed` tells
//! how much of it readers may see. Both files serve to notice [lost commits](crate::raft::lost_commits).

use super::Store;
use super::crc::crc;
use super::fs::{Existing, Fs};
use super::read_back::ReadBack;
use crate::raft::{Index, Recollection, Term};
use parking_lot::Mutex;
use std::path::Path;

const NAME: &str = "committed";
pub(super) const TERM_STARTS: &str = "term-starts";
const SIZE: usize = 24;
/// Size above which a file is not read, in bytes.
const FILE_SIZE_MAX: u64 = 4096;

/// Position that waits to be written. A newer one replaces it, so nothing piles up behind a slow disk.
#[derive(Default)]
pub(super) struct Unwritten(Mutex<Option<(Index, Term)>>);

impl Unwritten {
    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let Some((index, term)) = self.0.lock().take() else { return };
        let path = dir.join(NAME);
        let file = fs.open(&path).or_else(|_| fs.create(&path, Existing::Refuse));
        if let Err(error) = file.and_then(|file| file.write_at(&encode(index, term), 0)) {
            tracing::debug!(%error, "the position of the last commit was not stored");
        }
    }
}

/// Replaces the file `term-starts`.
pub(super) fn write_term_starts(fs: &dyn Fs, dir: &Path, starts: &[(Index, Term)]) {
    let bytes: Vec<u8> = starts.iter().flat_map(|(index, term)| encode(*index, *term)).collect();
    let file = fs.create(&dir.join(TERM_STARTS), Existing::Replace);
    if let Err(error) = file.and_then(|file| file.write_at(&bytes, 0)) {
        tracing::debug!(%error, "the beginnings of the terms were not stored");
    }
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
        decode(&self.read_small(NAME)?)
    }

    /// Reads both files.
    pub fn recollection(&self) -> Recollection {
        let starts = self.read_small(TERM_STARTS).unwrap_or_default();
        let term_starts = starts.chunks(SIZE).filter_map(decode).collect();
        Recollection { committed: self.read_committed(), term_starts }
    }

    fn read_small(&self, name: &str) -> Option<Vec<u8>> {
        let path = self.directory.path.join(name);
        self.directory.fs.size(&path).ok().filter(|size| *size <= FILE_SIZE_MAX)?;
        self.directory.fs.read(&path).ok()
    }

    /// Requests that the beginnings of terms are stored, if there are any. Does not wait.
    pub fn note_term_starts(&self, starts: Vec<(Index, Term)>) {
        if !starts.is_empty() {
            self.read(ReadBack::TermStarts(starts));
        }
    }

    /// Requests that the position of a committed entry is stored. Does not wait.
    pub fn note_committed(&self, index: Index, term: Term) {
        if self.committed.0.lock().replace((index, term)).is_none() {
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
