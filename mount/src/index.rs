//! Stores the WAL-index (the `-shm` file) of one SQLite connection on the [mount], and edits it to control
//! when SQLite drops its cache and which locks SQLite takes.
//!
//! The application's SQLite maps the WAL-index into memory, so the current content is in the kernel's page
//! cache. This module holds the backing copy, to which the kernel writes dirty pages back, and from which the
//! kernel reads after an eviction.
//!
//! The mount changes only the first 136 bytes of the file, which hold the WAL-index header, SQLite's read
//! marks and its checkpoint counters. It makes each change both in the backing copy and in the page cache.
//! For example, when another client has committed, the mount writes a new header, which makes SQLite drop its
//! cached pages.
//!
//! # Late write-backs
//!
//! When the mount stores a new header, the kernel may already have started to write the old header back from
//! its page cache. That write-back must not undo the change. So the mount puts a new sequence number, the
//! *stamp*, into each header that it writes, in words that SQLite preserves but does not use. It ignores the
//! header in a write-back unless that header has the current stamp.
//!
//! # Rotating the read locks
//!
//! A WAL-index has five read locks, and SQLite takes one of them for each transaction. The mount edits the
//! WAL-index so that SQLite never chooses the same lock twice in a row.
//!
//! To see why, suppose that `dqlite mount` is killed during a transaction. SQLite's unlock then fails, and
//! SQLite believes that it still holds the lock. SQLite does not ask the kernel for a lock that it already
//! holds. So if its next transaction used the same lock, SQLite would never notice that the mount is gone,
//! and would read its outdated cache forever. For a different lock, SQLite must ask the kernel, and that call
//! fails. [`WalIndexEdit`] shows how the mount controls SQLite's choice.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::ops::Range;

use dqlite_protocol::wal_index::{
    REGION_BYTES, STAMP_OFFSETS, START_BYTES, start_for_empty_wal, start_in_unknown_format,
};

use crate::records::RecordStream;

/// Maximum number of frames in a WAL. Only a huge transaction, or a query that stays open across many
/// commits, comes near this limit.
pub const FRAMES_MAX: usize = 4 << 20;
/// Maximum size of the WAL-index. SQLite needs 8 bytes for each frame, and grows the file by whole regions or
/// memory pages.
const BYTES_MAX: usize = 8 * FRAMES_MAX + 32 * REGION_BYTES;

/// Offset of the byte that marks the header as valid (SQLite's `isInit`).
const VALID_OFFSET: usize = 12;
/// Offsets of the number of checkpointed frames (`nBackfill`), of the read marks (`aReadMark`), and of the
/// number of frames that a checkpoint has attempted (`nBackfillAttempted`).
const CHECKPOINTED_OFFSET: usize = 96;
const MARKS_OFFSET: usize = 100;
const TRIED_OFFSET: usize = 128;
/// A frame count that no WAL reaches. As a read mark, it means "unused".
///
/// As the number of checkpointed frames, it keeps SQLite from choosing read lock 0 and from copying frames.
/// It hides no frame either: SQLite adds 1 to get the first frame to consider, and the sum wraps to 0.
const NO_FRAMES: u32 = u32::MAX;

/// A change that the mount makes to the WAL-index while SQLite is waiting for a lock call to return.
///
/// # Rotating the read locks
///
/// SQLite chooses among its read locks 0 to 4 by the *read marks* in the WAL-index, which hold a frame count
/// for each lock. It takes lock 0 if all frames are checkpointed. Otherwise, or if lock 0 is refused, it
/// takes the last of the locks 1 to 4 that has the highest usable mark.
///
/// The mount grants only the locks 1 to 3. Before it grants a lock, it copies that lock's mark to the
/// following lock, which SQLite will therefore choose next time. When lock 3 is released, the rotation starts
/// again at 1. For example, with 5 frames in the WAL and `-` for an unused mark:
///
/// | marks 1 to 4 | SQLite asks for | the mount first sets the marks to |
/// |---|---|---|
/// | `5 - - -` | lock 1 | `5 5 - -` |
/// | `5 5 - -` | lock 2 | `5 5 5 -` |
/// | `5 5 5 -` | lock 3 | `5 5 5 5`, and to `5 - - -` at the unlock |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalIndexEdit {
    /// Writes the header of an empty WAL, for a database of `pages` pages at the Raft log index `log_index`.
    Restart { pages: u32, log_index: u64 },
    /// Sets the read marks so that SQLite chooses read lock 1, for a WAL of `frames` frames.
    FirstMark { frames: u32 },
    /// Sets the mark of the read lock `slot` to `frames`.
    Mark { slot: usize, frames: u32 },
    /// Sets the number of checkpointed frames.
    Checkpointed { frames: u32 },
    /// Makes the header invalid. SQLite then asks for the write lock in order to recover the WAL-index, and
    /// reports `SQLITE_BUSY` if that lock is refused.
    Invalidate,
    /// Makes all later transactions fail; see [`failing_header`].
    FailPermanently,
}

/// Returns the first bytes of a WAL-index in a format that no SQLite knows. With these bytes, every
/// transaction fails with `SQLITE_CANTOPEN` before it takes a lock.
pub fn failing_header() -> [u8; START_BYTES] {
    start_in_unknown_format(0)
}

/// The mount's copy of one WAL-index. The copy is in shared memory ([`crate::records`]), so that it survives
/// a crash of the worker, the process that answers the kernel's requests.
pub struct Index {
    /// The headers and read marks. `stream` may have older marks, which only make SQLite choose another read
    /// lock.
    start: [u8; START_BYTES],
    stream: RecordStream,
    size: u64,
}

impl Index {
    /// Returns the WAL-index whose content is in `stream`. If the stream is empty, initializes it for an
    /// empty WAL. That header is valid, so SQLite never runs WAL recovery.
    pub fn new(stream: RecordStream, size: u64) -> Index {
        let mut start = [0; START_BYTES];
        stream.read(0, &mut start);
        let mut index = Index { start, stream, size: size.clamp(REGION_BYTES as u64, BYTES_MAX as u64) };
        if start == [0; START_BYTES] {
            index.apply(WalIndexEdit::Restart { pages: 0, log_index: 0 });
        }
        index
    }

    fn stamp(&self) -> [u8; 4] {
        std::array::from_fn(|position| self.start[STAMP_OFFSETS[0] + position])
    }

    /// Applies a change to this copy. Returns the offset and the new bytes, which the caller must store in
    /// the kernel's page cache.
    pub fn apply(&mut self, change: WalIndexEdit) -> (u64, Vec<u8>) {
        let changed = match change {
            WalIndexEdit::Restart { pages, log_index } => self.restart(pages, log_index),
            WalIndexEdit::FirstMark { frames } => self.set_first_mark(frames),
            WalIndexEdit::Mark { slot, frames } => self.set_words(MARKS_OFFSET + 4 * slot, &[frames]),
            WalIndexEdit::Checkpointed { frames } => self.set_words(CHECKPOINTED_OFFSET, &[frames]),
            WalIndexEdit::Invalidate => {
                self.restart(0, 0);
                self.start[VALID_OFFSET] = 0;
                0..START_BYTES
            }
            WalIndexEdit::FailPermanently => {
                self.start = start_in_unknown_format(u32::from_ne_bytes(self.stamp()).wrapping_add(1));
                0..START_BYTES
            }
        };
        if !matches!(change, WalIndexEdit::FirstMark { .. } | WalIndexEdit::Mark { .. }) {
            self.stream.write(0, &self.start);
        }
        (changed.start as u64, self.start[changed].to_vec())
    }

    fn restart(&mut self, pages: u32, log_index: u64) -> Range<usize> {
        self.start = start_for_empty_wal(pages, log_index, u32::from_ne_bytes(self.stamp()).wrapping_add(1));
        self.set_first_mark(0);
        // The main file shows the newest state, so `sqlite3_snapshot_open` must refuse every earlier
        // snapshot.
        self.set_words(TRIED_OFFSET, &[NO_FRAMES]);
        0..START_BYTES
    }

    fn set_first_mark(&mut self, frames: u32) -> Range<usize> {
        self.set_words(CHECKPOINTED_OFFSET, &[NO_FRAMES, 0, frames, NO_FRAMES, NO_FRAMES, NO_FRAMES])
    }

    fn set_words(&mut self, offset: usize, words: &[u32]) -> Range<usize> {
        for (place, word) in self.start[offset..].chunks_mut(4).zip(words) {
            place.copy_from_slice(&word.to_ne_bytes());
        }
        offset..offset + size_of_val(words)
    }

    /// Returns the size of the file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns at most `length` bytes from `offset`, and fewer at the end of the file.
    pub fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; self.size.saturating_sub(offset).min(length as u64) as usize];
        self.stream.read(offset, &mut bytes);
        let start = self.start.get(offset.min(self.size) as usize..).unwrap_or_default();
        for (place, byte) in bytes.iter_mut().zip(start) {
            *place = *byte;
        }
        bytes
    }

    /// Stores a write from the kernel. Ignores the read marks and checkpoint counters in it, and also the
    /// header unless that has the current stamp. Returns false if the file would become too large.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        if offset.saturating_add(bytes.len() as u64) > BYTES_MAX as u64 {
            return false;
        }
        let start = offset as usize;
        let end = start + bytes.len();
        self.size = self.size.max(end as u64);
        let stamp = self.stamp();
        let is_current = start == 0 && STAMP_OFFSETS.iter().all(|&at| bytes.get(at..at + 4) == Some(&stamp));
        let first = START_BYTES.clamp(start, end);
        self.stream.write(first as u64, &bytes[first - start..]);
        if is_current {
            self.start[..CHECKPOINTED_OFFSET].copy_from_slice(&bytes[..CHECKPOINTED_OFFSET]);
            self.stream.write(0, &self.start);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{Inherited, MountRecords, StreamName};

    fn index_in(file: &std::os::fd::OwnedFd, size: u64) -> Index {
        let stream =
            Inherited::take(&MountRecords::open(file).unwrap()).unwrap().stream(2, StreamName::Index);
        Index::new(stream, size)
    }

    fn new_index() -> Index {
        index_in(&tempfile::tempfile().unwrap().into(), 0)
    }

    /// Returns the first page after SQLite has committed a frame.
    fn after_commit(index: &Index) -> Vec<u8> {
        let mut page = index.read(0, 4096);
        page[16] = 1;
        page[START_BYTES] = 7;
        page
    }

    #[test]
    fn a_write_back_of_the_current_header_is_taken() {
        let mut index = new_index();
        let page = after_commit(&index);
        assert!(index.write(0, &page));
        assert_eq!(index.read(0, 4096), page);
    }

    #[test]
    fn a_late_or_torn_write_back_does_not_undo_a_new_header() {
        for new_bytes in [0, 48, 96, START_BYTES - 4] {
            let mut index = new_index();
            let mut page = after_commit(&index);
            let (_, header) = index.apply(WalIndexEdit::Restart { pages: 5, log_index: 0 });
            page[..new_bytes].copy_from_slice(&header[..new_bytes]);
            page[96] = 1;
            assert!(index.write(0, &page));
            assert_eq!(index.read(0, START_BYTES), header);
            assert_eq!(index.read(START_BYTES as u64, 1), [7]);
        }
    }

    #[test]
    fn a_late_write_back_does_not_undo_a_mark() {
        let mut index = new_index();
        let page = after_commit(&index);
        let (offset, mark) = index.apply(WalIndexEdit::Mark { slot: 2, frames: 1 });
        assert!(index.write(0, &page));
        assert_eq!(index.read(offset, 4), mark);
    }

    #[test]
    fn a_resumed_index_has_what_was_written_back() {
        let file = tempfile::tempfile().unwrap().into();
        let mut old = index_in(&file, 0);
        let page = after_commit(&old);
        assert!(old.write(0, &page));
        assert_eq!(index_in(&file, old.size()).read(0, 4096), page);
    }

    #[test]
    fn snapshots_compare_by_their_position_in_the_log() {
        let first_salt = |log_index| {
            let (_, header) = new_index().apply(WalIndexEdit::Restart { pages: 1, log_index });
            u32::from_ne_bytes(header[32..36].try_into().unwrap())
        };
        assert!(first_salt(255) < first_salt(256));
    }

    #[test]
    fn the_file_grows_up_to_its_limit() {
        let mut index = new_index();
        assert!(index.write(2 * REGION_BYTES as u64 - 1, &[0]));
        assert!(!index.write(BYTES_MAX as u64, &[0]) && !index.write(u64::MAX, &[0]));
        assert_eq!(index.size(), 2 * REGION_BYTES as u64);
        assert!(index.read(u64::MAX, 1).is_empty());
    }
}
