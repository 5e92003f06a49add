//! Stores Raft's current term and vote in the files `metadata1` and `metadata2`, which together are called
//! the *metadata*.
//!
//! A server that forgets its vote could vote twice in one term, so a crash during a write must never destroy
//! the previous value. Two files are therefore used in turn. Each write increases a version number; odd
//! versions go to `metadata1` and even versions to `metadata2`. The file with the higher version is current,
//! and is never the file that is being replaced. For example, if `metadata1` has version 7 and `metadata2`
//! has version 6, the next vote is written to `metadata2` as version 8.
//!
//! The format is that of [C dqlite] (Canonical's original C implementation):
//!
//! ```text
//!  0          8           16         24            32
//! +----------+-----------+----------+-------------+
//! | format=1 | version   | term     | voted for   |     u64 each; voted for 0 = no vote
//! +----------+-----------+----------+-------------+
//! ```
//!
//! Two files alone are not enough: the format has no checksum, so a partly written file could be mistaken for
//! the current version. We therefore write each version under a temporary name, and rename the file once it
//! is durable. That costs two syncs instead of one during an election, which we accept because safety ranks
//! above latency.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::error::{Error, is_no_space, is_shortage};
use super::fs::{Fs, overwrite_file, write_file};
use crate::codec::Reader;
use crate::raft::{ServerId, TERM_MAX, Term};
use bytes::{BufMut, Bytes};
use std::io;
use std::path::Path;

const FORMAT: u64 = 1;
const SIZE: usize = 32;
pub(super) const NAMES: [&str; 2] = ["metadata1", "metadata2"];
/// The highest version that is accepted. To reach it, a server would have to vote a thousand times a second
/// for 30 million years.
const VERSION_MAX: u64 = 1_000_000_000_000_000_000;
const TOO_HIGH: &str = "is too high to count on";

/// The term and the vote on disk, together with any signs of damage that reading them revealed. The default
/// value describes a new directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RaftMetadata {
    version: u64,
    /// Whether the current version was found in the wrong file: an odd version in `metadata2`, or an even
    /// version in `metadata1`.
    is_misplaced: bool,
    /// The name and the size of a file that is too short and may have held a later version.
    cut: Option<(&'static str, usize)>,
    /// Whether the other file has a later term, a conflicting vote or an impossibly high number. One of the
    /// two files is then damaged.
    is_contradicted: bool,
    /// The current term, or 0 if no term was ever written.
    pub term: Term,
    /// The server for which this server has voted in `term`.
    pub voted_for: Option<ServerId>,
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

fn wrong_size(name: &str, size: usize) -> String {
    format!("{name} has size {size} instead of {SIZE}")
}

impl RaftMetadata {
    /// Returns version 1, which belongs in `metadata1`, with the given term and no vote.
    pub(super) fn first(term: Term) -> RaftMetadata {
        RaftMetadata { version: 1, term, ..RaftMetadata::default() }
    }

    /// Returns whether no term and vote were found in the directory.
    pub fn is_absent(&self) -> bool {
        self.version == 0
    }

    /// Returns a description of the evidence that a later term or vote may have been lost, or `None` if the
    /// files show no such evidence.
    pub(super) fn evidence_of_loss(&self, fs: &dyn Fs, dir: &Path) -> Option<String> {
        if let Some((name, size)) = self.cut {
            return Some(wrong_size(name, size));
        }
        if self.is_contradicted {
            return Some("metadata1 and metadata2 contradict each other".into());
        }
        // Both files exist from the second write on, so with a version above 1 a missing file has been lost.
        let is_missing = |name: &&'static str| fs.size(&dir.join(name)).is_err_and(|e| is_missing(&e));
        let missing = NAMES.into_iter().find(is_missing).filter(|_| self.version > 1);
        missing.map(|name| format!("{name} is missing"))
    }

    /// Fails if one of the files is too short and may have held a later version.
    pub(super) fn check_size(&self) -> Result<(), Error> {
        match self.cut {
            Some((name, size)) => Err(Error::Metadata(wrong_size(name, size))),
            None => Ok(()),
        }
    }

    /// Rereads the files of a running node and compares them with `self`, which must be the value that was
    /// last written. Returns a description of any difference. Returns `None` if the files are intact, or if a
    /// shortage of memory or file descriptors prevents the check.
    pub(super) fn find_damage(&self, fs: &dyn Fs, dir: &Path) -> Option<String> {
        let cannot_tell = |name: &&str| fs.read(&dir.join(name)).is_err_and(|e| is_shortage(&e));
        let damage = match RaftMetadata::read(fs, dir) {
            Err(Error::Metadata(reason)) => Some(reason),
            Ok(found) if found == *self => found.evidence_of_loss(fs, dir),
            Ok(found) => {
                found.evidence_of_loss(fs, dir).or(Some(format!("{} has changed", self.file_name())))
            }
            Err(_) => None,
        };
        damage.filter(|_| !self.is_absent() && !NAMES.iter().any(cannot_tell))
    }

    /// Returns the name of the file in which this version belongs.
    fn file_name(&self) -> &'static str {
        if self.version % 2 == 1 { "metadata1" } else { "metadata2" }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SIZE);
        out.put_u64_le(FORMAT);
        out.put_u64_le(self.version);
        out.put_u64_le(self.term.0);
        out.put_u64_le(self.voted_for.map_or(0, |id| id.0));
        out
    }

    /// Decodes the `content` of the metadata file `name`. Returns `None` if the content is too short. The
    /// error messages match those of C dqlite.
    pub(super) fn decode(name: &str, content: Vec<u8>) -> Result<Option<RaftMetadata>, Error> {
        let size = content.len();
        if size > SIZE {
            return Err(Error::Metadata(wrong_size(name, size)));
        }
        let mut reader = Reader::new(Bytes::from(content));
        let mut word = || reader.u64();
        let (Ok(format), Ok(version), Ok(term), Ok(voted_for)) = (word(), word(), word(), word()) else {
            return Ok(None);
        };
        let refuse = |reason: String| Error::Metadata(format!("decode content of {name}: {reason}"));
        if format != FORMAT {
            return Err(refuse(format!("bad format version {format}")));
        }
        if version == 0 {
            return Err(refuse("version is set to zero".into()));
        }
        if version > VERSION_MAX {
            return Err(refuse(format!("version {version} {TOO_HIGH}")));
        }
        if Term(term) > TERM_MAX {
            return Err(refuse(format!("term {term} {TOO_HIGH}")));
        }
        let voted_for = (voted_for != 0).then_some(ServerId(voted_for));
        Ok(Some(RaftMetadata { version, term: Term(term), voted_for, ..RaftMetadata::default() }))
    }

    /// Reads both files, and returns the current term and vote.
    ///
    /// A starting node uses the values that it reads after it has locked its data directory. Opening the
    /// directory may read the files earlier, but only to check them.
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Result<RaftMetadata, Error> {
        RaftMetadata::read_both(fs, dir)
            .or_else(|error| RaftMetadata::read_beside_overflow(fs, dir).ok_or(error))
    }

    /// Returns the content of the intact file if the other file is rejected only because its version or term
    /// is too high. C dqlite starts with such a directory, so this is not a fatal error. The result is marked
    /// with `is_contradicted`, so the vote counts as lost.
    fn read_beside_overflow(fs: &dyn Fs, dir: &Path) -> Option<RaftMetadata> {
        let [first, second] =
            NAMES.map(|name| Some((name, RaftMetadata::decode(name, fs.read(&dir.join(name)).ok()?))));
        match (first?, second?) {
            ((name, Ok(Some(intact))), (_, Err(error))) | ((_, Err(error)), (name, Ok(Some(intact)))) => {
                let found = RaftMetadata {
                    is_misplaced: intact.file_name() != name,
                    is_contradicted: true,
                    ..intact
                };
                error.to_string().ends_with(TOO_HIGH).then_some(found)
            }
            _ => None,
        }
    }

    /// Reads both files, and returns the one with the higher version.
    ///
    /// C dqlite writes the files in place, so a crash during the very first write of a file can leave that
    /// file too short. Such a file is ignored. But the other file's version may show that the short file had
    /// been written completely before. The short file is then damaged and may have held the current vote, so
    /// the vote counts as lost.
    fn read_both(fs: &dyn Fs, dir: &Path) -> Result<RaftMetadata, Error> {
        let read = |name: &'static str| match fs.read(&dir.join(name)) {
            Ok(content) => Ok((content.len(), RaftMetadata::decode(name, content)?)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok((0, Some(RaftMetadata::default()))),
            Err(e) => Err(Error::Metadata(format!("read {name}: {e}"))),
        };
        let (first_size, first) = read("metadata1")?;
        let (second_size, second) = read("metadata2")?;
        // A crash can leave a file too short only during the file's first write, which has version 1 or 2. If
        // the other file shows that this write was completed, the short file is damaged.
        let cut = match (first, second) {
            (None, Some(second)) if !second.is_absent() => Some(("metadata1", first_size)),
            (Some(first), None) if first.version > 1 => Some(("metadata2", second_size)),
            _ => None,
        };
        let first = first.unwrap_or_default();
        let second = second.unwrap_or_default();
        if first.version == second.version && !first.is_absent() {
            let version = first.version;
            return Err(Error::Metadata(format!("metadata1 and metadata2 are both at version {version}")));
        }
        let (name, current, older) = match first.version > second.version {
            true => ("metadata1", first, second),
            false => ("metadata2", second, first),
        };
        let has_other_vote = older.voted_for.is_some() && older.voted_for != current.voted_for;
        let is_contradicted = older.term > current.term || older.term == current.term && has_other_vote;
        Ok(RaftMetadata { is_misplaced: current.file_name() != name, cut, is_contradicted, ..current })
    }

    /// Writes the metadata a second time if only version 1 exists, so that both files exist. On a full disk,
    /// `write` can then reuse the blocks of the older file.
    pub(super) fn complete(&mut self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        if self.version == 1 { self.write(fs, dir, self.term, self.voted_for) } else { Ok(()) }
    }

    /// Durably writes `term` and `voted_for` as the next version, and updates `self` on success. While the
    /// node runs, only the thread that writes the log calls this method.
    ///
    /// If the disk has no room for a temporary file, the older of the two files is overwritten in place.
    ///
    /// If damage has left the current version in the wrong file, such as version 8 in `metadata1`, the write
    /// skips a version, so that it still goes to the other file.
    pub(super) fn write(
        &mut self,
        fs: &dyn Fs,
        dir: &Path,
        term: Term,
        voted_for: Option<ServerId>,
    ) -> Result<(), Error> {
        let version = self.version + if self.is_misplaced { 2 } else { 1 };
        let next = RaftMetadata { version, term, voted_for, ..RaftMetadata::default() };
        let name = next.file_name();
        let bytes = next.encode();
        // Validate the new content first, so that a valid file is never replaced by one that the next start
        // would reject.
        RaftMetadata::decode(name, bytes.clone())?;
        let written = write_file(fs, dir, name, &bytes).or_else(|e| match is_no_space(&e) {
            // The disk has no room for a temporary file. Reuse the blocks of the older file, whose content is
            // not needed any more.
            true => overwrite_file(fs, dir, name, &bytes)
                .map_err(|again| if is_missing(&again) { e } else { again }),
            false => Err(e),
        });
        written.map_err(|e| Error::disk("write", &dir.join(name), &e))?;
        *self = next;
        Ok(())
    }
}

#[cfg(test)]
#[path = "metadata_test.rs"]
mod tests;
