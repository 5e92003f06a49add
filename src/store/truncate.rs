//! Removes the end of the Raft log from the disk, when a follower's entries conflict with those of its
//! leader.
//!
//! The log is split into files called *segments*. A truncation may have to delete several segments and
//! shorten another, and a crash at any point must leave a valid log. So the segments are processed from the
//! last to the first, which means that the log only ever gets shorter at its end. Each step is durable before
//! the next.
//!
//! # Shortening a segment
//!
//! A finished segment is called *closed*, and its file name gives its first and last index. Shortening it
//! must change both the content and the name, which cannot be done in one atomic step. A crash in between
//! would leave a name that contradicts the content.
//!
//! The segment therefore temporarily becomes an *open* segment, whose name `open-N` gives no indexes. A
//! restart accepts an open segment of any length, and assumes that it continues the previous segment. For
//! example, to remove the entries from 7 on from a segment with the entries 4 to 9:
//!
//! 1. The entries 4 to 6 are written to a temporary file.
//! 2. The segment is renamed to `open-2`.
//! 3. The temporary file replaces `open-2`.
//! 4. `open-2` is renamed to its final name.
//!
//! ```text
//! before          0000000000000004-0000000000000009    entries 4 to 9
//! after step 2    open-2                               entries 4 to 9
//! after step 3    open-2                               entries 4 to 6
//! after step 4    0000000000000004-0000000000000006    entries 4 to 6
//! ```

use super::error::{Error, describe, synced};
use super::file_names::{ClosedName, DataDirectoryListing};
use super::fs::{Fs, WritableFile, temporary_path};
use super::segment::{Segment, Tail, encode_closed};
use super::segment_pool::{SegmentPool, SpareSegment};
use crate::raft::{Entry, Index};
use std::io;
use std::path::Path;

/// Removes the entry `from` and all later entries from the closed segments. No open segment may contain
/// entries, so the thread that writes the log closes all such segments before it calls this function.
///
/// The temporary file for a shortened segment is a *spare* segment, an empty file whose disk space was
/// reserved earlier. So a truncation needs no further space on a full disk. If no spare segment is available,
/// the segment to be shortened stays as it is, and the caller tries again later.
pub(super) fn truncate(fs: &dyn Fs, dir: &Path, from: Index, segments: &SegmentPool) -> Result<(), Error> {
    let failed = |e: io::Error| Error::disk("truncate the log in", dir, &e);
    let listing = DataDirectoryListing::scan(fs, dir).map_err(failed)?;
    for (position, name) in listing.closed.iter().enumerate().rev() {
        let path = dir.join(name.to_string());
        if name.last < from {
            break;
        }
        if name.first >= from {
            fs.remove(&path).and_then(|()| synced(fs.sync_dir(dir))).map_err(failed)?;
            continue;
        }
        let entries = read(fs, &path, (from.0 - name.first.0) as usize)?;
        let SpareSegment { name: open, file, .. } = segments.take()?;
        let temporary = temporary_path(dir, &open.to_string());
        let open = dir.join(open.to_string());
        fs.rename(&open, &temporary).and_then(|()| synced(fs.sync_dir(dir))).map_err(failed)?;
        write(&*file, &encode_closed(&entries)).map_err(|e| {
            let _ = fs.remove(&temporary);
            failed(e)
        })?;
        let shorter = dir.join(ClosedName::new(name.first, Index(from.0 - 1)).to_string());
        let steps: &[(&Path, &Path)] = match known_by_its_place(&listing, position) {
            true => &[(&path, &open), (&temporary, &open), (&open, &shorter)],
            false => &[(&temporary, &shorter)],
        };
        let replaced = steps.iter().try_for_each(|(old, new)| {
            fs.rename(old, new)?;
            fs.sync_dir(dir)
        });
        let removed = replaced.and_then(|()| match steps {
            [_] => fs.remove(&path).and_then(|()| fs.sync_dir(dir)),
            _ => Ok(()),
        });
        // Once some of the renames are done, the truncation cannot be retried. So report every error as
        // fatal, even a lack of space.
        removed.map_err(|e| Error::Disk(describe("truncate the log in", dir, &e)))?;
    }
    Ok(())
}

/// Writes `content` as the whole content of a spare segment, and syncs it. The disk space is already
/// reserved, unless the spare segment is a small one and `content` is larger.
fn write(file: &dyn WritableFile, content: &[u8]) -> io::Result<()> {
    file.write_at(content, 0)?;
    file.set_len(content.len() as u64)?;
    synced(file.sync())
}

/// Returns whether a restart could derive the first index of the segment at `position` if that segment were
/// renamed to `open-N`.
///
/// A restart derives the first index of an open segment from the closed segment before it, or else from the
/// snapshot. Neither works for the oldest segment if that segment starts before the end of the snapshot. Such
/// a segment is shortened without the detour through `open-N`: the shorter segment gets its final name while
/// the longer segment still exists, and the longer segment is removed afterwards.
///
/// If a crash leaves both, [`super::load`] knows that the shorter segment is the valid one. C dqlite
/// (Canonical's original C implementation) may pick either segment, and the other segment may then cause an
/// error later.
fn known_by_its_place(listing: &DataDirectoryListing, position: usize) -> bool {
    let first = listing.closed[position].first;
    match (position.checked_sub(1), listing.snapshots.last()) {
        (Some(before), _) => listing.closed[before].last.next() == first,
        (None, Some(snapshot)) => snapshot.index.next() == first,
        (None, None) => first == Index(1),
    }
}

/// Reads the first `count` entries of a closed segment. Fails if the segment is damaged.
fn read(fs: &dyn Fs, path: &Path, count: usize) -> Result<Vec<Entry>, Error> {
    let bytes = fs.read(path).map_err(|e| Error::disk("read", path, &e))?;
    let segment = Segment::parse(bytes.into());
    if segment.tail != Tail::EndOfFile || segment.count() < count as u64 {
        let used = segment.used;
        return Err(Error::Disk(format!("read {}: damaged at byte {used}", path.display())));
    }
    Ok(segment.into_entries().take(count).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{EntryKind, Term};
    use crate::store::fs::Disk;

    #[test]
    fn a_segment_is_not_truncated_if_it_is_damaged_or_lacks_entries_that_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let entries = vec![Entry { term: Term(1), kind: EntryKind::Command, payload: vec![7; 8].into() }; 2];
        for (tail, count, is_sound) in [("", 2, true), ("", 3, false), ("garbage!", 1, false)] {
            std::fs::write(&path, [&encode_closed(&entries)[..], tail.as_bytes()].concat()).unwrap();
            assert_eq!(read(&Disk, &path, count).ok(), is_sound.then(|| entries.clone()), "{tail:?} {count}");
        }
    }
}
