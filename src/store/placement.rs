//! Finds out where in the Raft log an open segment belongs, and recognises segments that are left over from
//! an older copy of the data directory.
//!
//! The name `open-N` gives no indexes, so a start assumes that an open segment continues the previous file.
//! The assumption is wrong if the previous file is missing, and also if the directory was copied
//! over an older copy, as `cp -r` and `rsync` without `--delete` do. For example, the older copy has the
//! entries 15 to 17 in `open-1`. The node then closes that segment as 15-17, and the directory is copied
//! again. The copy now has both files. A start that loaded `open-1` as the entries 18 to 20 would apply old
//! database pages a second time, and would serve wrong rows.
//!
//! [`SegmentLocator`] uses three kinds of evidence, in this order:
//!
//! 1. The [places](super::segment) in the batches, which our writer derives from the index. Two batches that
//!    agree are proof.
//! 2. The place of a single batch. C dqlite may leave garbage in those bytes, which would yield a random
//!    index. So the index counts only if other files make it plausible: a file of the directory begins or
//!    ends there, or the index lies shortly after the end of the log.
//! 3. The extended attribute of the file. The attribute comes last, because a copy that overwrites a file
//!    replaces its content but keeps its old attribute.
//!
//! A segment without any of this evidence was not written by this library, and so presumably by C dqlite.

use super::file_names::{ClosedName, DataDirectoryListing, OpenName};
use super::fs::Fs;
use super::position_files::CommitPosition;
use super::segment::{HEADER_SIZE, Segment};
use crate::raft::{EntryKind, Index, Term};
use std::path::Path;

/// The largest number of entries that may be missing before a single batch, if nothing else shows a loss. A
/// full segment has about this many small transactions. Garbage yields an index in such a range in one of
/// 8192 cases, and then causes a refused start.
const MISSING_ENTRIES_MAX: u64 = 2048;
/// The largest number of entries that a node appends between two writes of the file `committed`. If that file
/// shows a loss, a single batch may lie this far after the recorded commit.
const UNRECORDED_ENTRIES_MAX: u64 = 1 << 17;

/// The evidence in a data directory about the indexes at which an open segment may begin.
pub(super) struct SegmentLocator<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    /// The first index of each closed segment, and the index after each closed segment and each snapshot.
    boundaries: Vec<Index>,
    committed: Option<CommitPosition>,
}

impl<'a> SegmentLocator<'a> {
    pub(super) fn new(fs: &'a dyn Fs, dir: &'a Path, listing: &DataDirectoryListing) -> SegmentLocator<'a> {
        let after = |index: Index| Index(index.0.saturating_add(1));
        let segments = listing.closed.iter().flat_map(|name| [name.first, after(name.last)]);
        let snapshots = listing.snapshots.iter().map(|name| after(name.index));
        let boundaries = segments.chain(snapshots).collect();
        SegmentLocator { fs, dir, boundaries, committed: CommitPosition::read(fs, dir) }
    }

    /// Returns the index of the first entry of the open segment `name`, or `None` if there is no evidence.
    /// `next` is the index after the log that precedes the segment.
    pub(super) fn first_index(&self, name: OpenName, segment: &Segment, next: Index) -> Option<Index> {
        let latest = match self.committed {
            Some(committed) if committed.index >= next => {
                committed.index.0.saturating_add(UNRECORDED_ENTRIES_MAX)
            }
            _ => next.0.saturating_add(MISSING_ENTRIES_MAX),
        };
        let is_plausible =
            |first: Index| self.boundaries.contains(&first) || (next.0..=latest).contains(&first.0);
        match segment.recorded_start(next) {
            Some((first, batches)) if batches > 1 || is_plausible(first) => Some(first),
            _ => self.fs.first_index(&self.dir.join(name.to_string())),
        }
    }

    /// Returns the closed segments that are an outdated beginning of a longer segment.
    ///
    /// If two segments have the same first index, the shorter one is normally valid, because C dqlite leaves
    /// such a pair when it crashes during a truncation. But an older copy may have had the segment 15-17,
    /// which the node has since replaced by 15-25. Committed entries are never truncated. So the longer
    /// segment is the valid one if it contains the entry that the file `committed` names, and no closed
    /// segment continues the shorter one.
    pub(super) fn outgrown(&self, closed: &[ClosedName]) -> Vec<ClosedName> {
        let is_continued = |name: &ClosedName| closed.iter().any(|later| later.first.0 - 1 == name.last.0);
        let mut outgrown = Vec::new();
        for pair in closed.windows(2).filter(|pair| pair[0].first == pair[1].first) {
            let shorter = pair[0];
            let longer = pair[1];
            if !is_continued(&shorter) && self.has_commit_after(longer, shorter.last) {
                outgrown.push(shorter);
            }
        }
        outgrown
    }

    /// Returns whether the segment `name` contains the recorded commit, and that commit is after `index`.
    fn has_commit_after(&self, name: ClosedName, index: Index) -> bool {
        let Some(committed) = self.committed.filter(|it| it.index > index && it.index <= name.last) else {
            return false;
        };
        let bytes = self.fs.read(&self.dir.join(name.to_string())).unwrap_or_default();
        if bytes.len() < HEADER_SIZE {
            return false;
        }
        let position = (committed.index.0 - name.first.0) as usize;
        let entry = Segment::parse(bytes.into()).into_entries().nth(position);
        entry.is_some_and(|entry| entry.term == committed.term)
    }
}

/// Returns whether `segment` begins with an older term than `last_term`, the term of the entry before it.
/// Terms never decrease along a log, except at a configuration that C dqlite has forced. So this reveals some
/// leftover segments even if they do not record their first index.
pub(super) fn is_of_older_term(segment: &Segment, last_term: Option<Term>) -> bool {
    segment.first_entry().is_some_and(|(term, kind)| Some(term) < last_term && kind != EntryKind::Change)
}

#[cfg(test)]
#[path = "placement_test.rs"]
mod tests;
