//! Keeps the write-ahead log (WAL) of one database in memory, and presents it to SQLite as if it were a file.
//!
//! SQLite writes a transaction as byte ranges of a WAL file, but replication and readers need whole pages. So
//! [`MemoryWal`] decodes SQLite's writes into a list of frames, each with a page number and a
//! reference-counted page that can be shared without a copy. An index finds the newest frame of a page up to
//! any given frame, which lets each reader see the database as of its own transaction.
//!
//! The frames are ordered as follows: first those that Raft has committed, then those of transactions that
//! are still being replicated, and last those of the open write transaction. SQLite may change only the last
//! group. Any access that does not fit the patterns in which SQLite uses a WAL is an error.
//!
//! The byte layout is that of section 4.1 of the SQLite file format:
//!
//! ```text
//! file: 32-byte header, then frames of 24 + 4096 bytes, frame n (from 1) at 32 + (n - 1) * 4120
//! frame header: page number u32, size after commit u32, salts 2 x u32, checksums 2 x u32, all big-endian
//! ```
//!
//! This WAL never reaches a disk, because the Raft log provides the durability. So the salts and the
//! checksums are stored only for SQLite's sake, and nothing else uses them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use crate::config::PAGE_SIZE;

use super::pages::{PageNumber, PageRef, declared_size};
use super::scratch::{FilePage, PageStorage, VfsPage};

const FILE_HEADER_SIZE: usize = 32;
const FRAME_HEADER_SIZE: usize = 24;
const FRAME_SIZE: usize = FRAME_HEADER_SIZE + PAGE_SIZE;
/// If a transaction adds at least this many frames, and at least as many as the index already has, the index
/// is rebuilt in bulk. That is faster than inserting the frames one by one.
const REBUILT_FRAMES_MIN: usize = 4096;

/// One frame of the WAL. SQLite writes the header before the page, and the page is zeros until then.
#[derive(Debug, Clone)]
struct WalFrame {
    header: [u8; FRAME_HEADER_SIZE],
    page: VfsPage,
}

/// A read or a write of the WAL in a pattern that SQLite never uses.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected access to the WAL: {len} bytes at {offset}, {frames} frames")]
pub(super) struct BadAccess {
    len: usize,
    offset: u64,
    frames: usize,
}

/// The reason why [`MemoryWal::read`] has not filled the buffer.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The frame does not exist yet.
    PastEnd,
    /// The page is in the scratch file. The caller must read the page after it has released the lock of the
    /// database. The number says how many bytes of the frame header are already in the buffer; the page
    /// belongs after them.
    InFile(Arc<FilePage>, usize),
    /// SQLite never reads in this pattern.
    Bad(BadAccess),
}

/// The part of the WAL file that a byte offset falls into, and the offset within that part. `slot` counts
/// frames from 0.
enum WalPosition {
    FileHeader(usize),
    Frame { slot: usize, offset: usize },
}

/// The WAL of one database: the committed frames, followed by the speculative frames, followed by the frames
/// of the open write transaction. Frames are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct MemoryWal {
    header: [u8; FILE_HEADER_SIZE],
    frames: Vec<WalFrame>,
    /// The number of frames that checkpoints have removed from the start of the WAL.
    removed: u64,
    /// The page number and the serial number of each frame, except for the frames of the open write
    /// transaction. The serial number is the frame number plus `removed`, so a checkpoint does not change it.
    index: BTreeSet<(PageNumber, u64)>,
}

/// Translates an `offset` in a connection's private WAL into an offset in the database's WAL. The
/// connection's frame `own + 1` is the database's frame `shared + 1`. Returns `None` for an offset in the
/// connection's earlier frames.
pub(super) fn shared_offset(offset: u64, own: u32, shared: u32) -> Option<u64> {
    let start_after = |frame: u32| FILE_HEADER_SIZE as u64 + u64::from(frame) * FRAME_SIZE as u64;
    match offset < FILE_HEADER_SIZE as u64 {
        true => Some(offset),
        false => offset.checked_sub(start_after(own))?.checked_add(start_after(shared)),
    }
}

/// If `offset` is the start of a frame's page, returns the number of that frame.
pub(super) fn frame_of_page(offset: u64) -> Option<u32> {
    let WalPosition::Frame { slot, offset: FRAME_HEADER_SIZE } = place(offset)? else { return None };
    u32::try_from(slot + 1).ok()
}

/// Returns the minimum size in pages that the database has after SQLite's write of `bytes` to the WAL. Only a
/// frame header implies a size; the result is 0 for other writes.
pub(super) fn implied_size(bytes: &[u8]) -> u32 {
    let Ok(header) = <&[u8; FRAME_HEADER_SIZE]>::try_from(bytes) else { return 0 };
    page_number(header).max(size_after_commit(header))
}

/// Returns the "size after commit" field of a frame header: the size of the database in pages for the last
/// frame of a transaction, and 0 for other frames.
fn size_after_commit(header: &[u8; FRAME_HEADER_SIZE]) -> u32 {
    u32::from_be_bytes([header[4], header[5], header[6], header[7]])
}

fn place(offset: u64) -> Option<WalPosition> {
    let offset = usize::try_from(offset).ok()?;
    match offset.checked_sub(FILE_HEADER_SIZE) {
        None => Some(WalPosition::FileHeader(offset)),
        Some(rest) => Some(WalPosition::Frame { slot: rest / FRAME_SIZE, offset: rest % FRAME_SIZE }),
    }
}

impl MemoryWal {
    /// Returns the number of frames, which is also the number of the last frame.
    pub(super) fn frame_count(&self) -> u32 {
        u32::try_from(self.frames.len()).expect("frame numbers are u32 and `write` refuses more")
    }

    /// Returns the number of frames that the WAL has had since the database was created, not counting frames
    /// that were rolled back or aborted.
    pub(super) fn frames_ever(&self) -> u64 {
        self.removed + self.frames.len() as u64
    }

    /// Returns the number of the newest frame up to `last` that contains `page`, or `None` if there is no
    /// such frame.
    pub(super) fn find(&self, page: PageNumber, last: u32) -> Option<u32> {
        let newest = self.index.range(..=(page, self.removed + u64::from(last))).next_back();
        newest.filter(|(found, _)| *found == page).map(|(_, serial)| (serial - self.removed) as u32)
    }

    /// Adds all frames that are not indexed yet to the index that [`MemoryWal::find`] uses. Must be called
    /// when a transaction is complete.
    pub(super) fn index_new_frames(&mut self) {
        let indexed = self.index.len();
        let frames = (self.removed + indexed as u64 + 1..).zip(&self.frames[indexed..]);
        let keys = frames.map(|(serial, frame)| (page_number(&frame.header), serial));
        if self.frames.len() - indexed >= indexed.max(REBUILT_FRAMES_MIN) {
            self.index.append(&mut keys.collect());
        } else {
            self.index.extend(keys);
        }
    }

    /// Removes the frames at `positions` (counted from 0) from the index. Frames that are not indexed are
    /// skipped.
    fn unindex(&mut self, positions: Range<usize>) {
        let indexed = self.index.len();
        if positions.start == 0 && positions.end >= indexed {
            return self.index.clear();
        }
        for position in positions.start..positions.end.min(indexed) {
            let serial = self.removed + position as u64 + 1;
            self.index.remove(&(page_number(&self.frames[position].header), serial));
        }
    }

    /// Empties the index. Used only to implement a planted defect.
    pub(super) fn forget_index(&mut self) {
        self.index.clear();
    }

    /// Returns the page number and the page of the frame `number`. The first frame has the number 1.
    pub(super) fn frame(&self, number: u32) -> (PageNumber, &VfsPage) {
        let frame = &self.frames[number as usize - 1];
        (page_number(&frame.header), &frame.page)
    }

    /// Returns the page numbers and the pages of the frames from `first` to `last`, inclusive.
    pub(super) fn range(&self, first: u32, last: u32) -> impl Iterator<Item = (PageNumber, &VfsPage)> {
        self.frames[first as usize - 1..last as usize].iter().map(|f| (page_number(&f.header), &f.page))
    }

    /// Returns whether the frames from `base + 1` to `last` commit a size above `size_before` that their page
    /// 1 does not declare.
    ///
    /// With `auto_vacuum`, a corrupt pointer can make SQLite write a page anywhere beyond the end of the
    /// database. Followers take the size from page 1, so after such a transaction they would differ from
    /// their leader.
    pub(super) fn has_undeclared_growth(&self, base: u32, last: u32, size_before: u32) -> bool {
        let frames = &self.frames[base as usize..last as usize];
        let size = frames.last().map_or(0, |frame| size_after_commit(&frame.header));
        if size <= size_before {
            return false;
        }
        let page1 = frames.iter().rfind(|frame| page_number(&frame.header) == 1);
        page1.and_then(|frame| frame.page.in_memory()).is_none_or(|page| declared_size(page) != size)
    }

    /// Returns the page of the frame `number` so that it can be replaced, or `None` if there is no such
    /// frame.
    pub(super) fn page_mut(&mut self, number: u32) -> Option<&mut VfsPage> {
        self.frames.get_mut(number as usize - 1).map(|frame| &mut frame.page)
    }

    /// Appends a frame that did not come from SQLite. The frame has no salts and no checksums, because SQLite
    /// checks those only during WAL recovery, which never happens here.
    pub(super) fn push(&mut self, page_number: PageNumber, page: PageRef) {
        self.push_hashed(page_number, VfsPage::new(page));
    }

    /// Like [`push`](MemoryWal::push), for a `VfsPage`, whose hash is already computed.
    pub(super) fn push_hashed(&mut self, page_number: PageNumber, page: VfsPage) {
        let mut header = [0; FRAME_HEADER_SIZE];
        header[..4].copy_from_slice(&page_number.to_be_bytes());
        self.frames.push(WalFrame { header, page });
    }

    /// Removes all frames after `last`. Returns their pages, which the caller must drop only after it has
    /// released all locks.
    #[must_use]
    pub(super) fn truncate(&mut self, last: u32) -> Vec<VfsPage> {
        let keep = (last as usize).min(self.frames.len());
        self.unindex(keep..self.frames.len());
        self.frames.drain(keep..).map(|f| f.page).collect()
    }

    /// Removes and returns the first `count` frames, for a checkpoint. The remaining frames are renumbered
    /// from 1.
    pub(super) fn take_first(&mut self, count: u32) -> impl Iterator<Item = (PageNumber, VfsPage)> {
        self.unindex(0..count as usize);
        self.removed += u64::from(count);
        self.frames.drain(..count as usize).map(|f| (page_number(&f.header), f.page))
    }

    /// Frees the unused capacity of the list of frames.
    pub(super) fn shrink_to_fit(&mut self) {
        self.frames.shrink_to_fit();
    }

    /// Fills `out` with the bytes at `offset`, which must lie within the file header or within a single
    /// frame.
    pub(super) fn read(&self, out: &mut [u8], offset: u64) -> Result<(), ReadError> {
        let bad = || ReadError::Bad(self.bad_access(out.len(), offset));
        match place(offset).ok_or_else(bad)? {
            WalPosition::FileHeader(start) => {
                let bytes = self.header.get(start..start + out.len()).ok_or_else(bad)?;
                out.copy_from_slice(bytes);
            }
            WalPosition::Frame { slot, offset: start } => {
                let frame = self.frames.get(slot).ok_or(ReadError::PastEnd)?;
                if start + out.len() > FRAME_SIZE {
                    return Err(bad());
                }
                let in_header = FRAME_HEADER_SIZE.saturating_sub(start).min(out.len());
                let (head, body) = out.split_at_mut(in_header);
                if in_header > 0 {
                    head.copy_from_slice(&frame.header[start..start + in_header]);
                }
                if !body.is_empty() {
                    let from = (start + in_header) - FRAME_HEADER_SIZE;
                    match &frame.page.content {
                        PageStorage::Memory(page) => body.copy_from_slice(&page[from..from + body.len()]),
                        PageStorage::File(page) if from == 0 => {
                            return Err(ReadError::InFile(Arc::clone(page), in_header));
                        }
                        PageStorage::File(_) => {
                            return Err(ReadError::Bad(self.bad_access(body.len(), offset)));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether a write at `offset` would add a frame.
    pub(super) fn extends(&self, offset: u64) -> bool {
        matches!(place(offset), Some(WalPosition::Frame { slot, .. }) if slot >= self.frames.len())
    }

    /// Performs one of SQLite's writes: the whole file header, the header of a frame, or the page of a frame.
    /// Writing a frame header may add one frame at the end.
    ///
    /// Refuses to change the frames up to `base`, which do not belong to the open transaction.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64, base: u32) -> Result<(), BadAccess> {
        match place(offset) {
            Some(WalPosition::FileHeader(0)) if bytes.len() == FILE_HEADER_SIZE => {
                self.header.copy_from_slice(bytes);
                Ok(())
            }
            Some(WalPosition::Frame { slot, offset: 0 })
                if bytes.len() == FRAME_HEADER_SIZE && (base as usize..u32::MAX as usize).contains(&slot) =>
            {
                let mut header = [0; FRAME_HEADER_SIZE];
                header.copy_from_slice(bytes);
                let count = self.frames.len();
                match self.frames.get_mut(slot) {
                    Some(frame) => frame.header = header,
                    None if slot == count => {
                        self.frames.push(WalFrame { header, page: super::pages::zeros() });
                    }
                    None => return Err(self.bad_access(bytes.len(), offset)),
                }
                Ok(())
            }
            Some(WalPosition::Frame { slot, offset: FRAME_HEADER_SIZE }) if slot >= base as usize => {
                match (self.frames.get_mut(slot), bytes.len()) {
                    (Some(frame), PAGE_SIZE) => {
                        frame.page = VfsPage::copy_of(bytes);
                        Ok(())
                    }
                    _ => Err(self.bad_access(bytes.len(), offset)),
                }
            }
            _ => Err(self.bad_access(bytes.len(), offset)),
        }
    }

    fn bad_access(&self, len: usize, offset: u64) -> BadAccess {
        BadAccess { len, offset, frames: self.frames.len() }
    }
}

fn page_number(header: &[u8; FRAME_HEADER_SIZE]) -> PageNumber {
    u32::from_be_bytes([header[0], header[1], header[2], header[3]])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame_offset(number: u32) -> u64 {
        32 + u64::from(number - 1) * 4120
    }

    fn append(
        wal: &mut MemoryWal,
        number: u32,
        page: PageNumber,
        fill: u8,
        base: u32,
    ) -> Result<(), BadAccess> {
        let mut header = [fill; 24];
        header[..4].copy_from_slice(&page.to_be_bytes());
        wal.write(&header, frame_offset(number), base)?;
        wal.write(&[fill; PAGE_SIZE], frame_offset(number) + 24, base)
    }

    #[test]
    fn what_sqlite_writes_it_reads_back_in_every_shape_it_uses() {
        let mut wal = MemoryWal::default();
        wal.write(&[5; 32], 0, 0).unwrap();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        append(&mut wal, 2, 9, 2, 0).unwrap();
        let mut checksum = [0; 8];
        wal.read(&mut checksum, 24).unwrap();
        assert_eq!(checksum, [5; 8]);
        wal.read(&mut checksum, frame_offset(2) + 16).unwrap();
        assert_eq!(checksum, [2; 8]);
        let mut frame = vec![0; 4120];
        wal.read(&mut frame, frame_offset(1)).unwrap();
        assert_eq!(frame[..8], [0, 0, 0, 7, 1, 1, 1, 1]);
        assert_eq!(frame[24..], [1; PAGE_SIZE]);
        let mut page = [0; PAGE_SIZE];
        wal.read(&mut page, frame_offset(2) + 24).unwrap();
        assert_eq!(page, [2; PAGE_SIZE]);
        assert!(matches!(wal.read(&mut page, frame_offset(3) + 24), Err(ReadError::PastEnd)));
    }

    #[test]
    fn frames_below_the_open_transaction_cannot_be_written() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        assert!(append(&mut wal, 1, 7, 2, 1).is_err());
        assert!(wal.write(&[2; PAGE_SIZE], frame_offset(1) + 24, 1).is_err());
        append(&mut wal, 2, 7, 3, 1).unwrap();
        append(&mut wal, 2, 8, 4, 1).unwrap();
        assert_eq!(wal.frame(2).0, 8);
        assert_eq!(wal.frame(1).1.load()[0], 1);
    }

    #[test]
    fn a_rewritten_page_leaves_earlier_holders_their_image() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        let held = wal.frame(1).1.clone();
        append(&mut wal, 1, 7, 2, 0).unwrap();
        assert_eq!((held.load()[0], wal.frame(1).1.load()[0]), (1, 2));
    }

    #[test]
    fn accesses_that_no_sqlite_does_are_refused() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        assert!(append(&mut wal, 3, 7, 1, 0).is_err(), "a hole");
        assert!(wal.write(&[0; 31], 0, 0).is_err());
        assert!(wal.write(&[0; 8], 8, 0).is_err());
        assert!(wal.write(&[0; PAGE_SIZE - 1], frame_offset(1) + 24, 0).is_err());
        let mut out = vec![0; 4121];
        assert!(matches!(wal.read(&mut out, frame_offset(1)), Err(ReadError::Bad(_))));
        assert!(matches!(wal.read(&mut out[..33], 0), Err(ReadError::Bad(_))));
    }

    #[test]
    fn taking_the_first_frames_renumbers_the_rest() {
        let mut wal = MemoryWal::default();
        for number in 1..=5 {
            append(&mut wal, number, number + 10, number as u8, 0).unwrap();
        }
        let taken: Vec<_> = wal.take_first(3).map(|(number, page)| (number, page.load()[0])).collect();
        assert_eq!(taken, [(11, 1), (12, 2), (13, 3)]);
        assert_eq!(wal.range(1, 2).map(|(n, _)| n).collect::<Vec<_>>(), [14, 15]);
        assert_eq!(wal.truncate(1).len(), 1);
        assert_eq!(wal.frame_count(), 1);
    }

    #[test]
    fn the_newest_frame_of_a_page_is_found_after_checkpoints_and_aborts() {
        let mut wal = MemoryWal::default();
        for page in [7, 8, 7, 9, 7] {
            wal.push(page, Arc::new([0; PAGE_SIZE]));
        }
        assert_eq!(wal.find(7, 5), None, "the transaction is open");
        wal.index_new_frames();
        assert_eq!([0, 1, 2, 4, 5].map(|last| wal.find(7, last)), [None, Some(1), Some(1), Some(3), Some(5)]);
        assert_eq!([6, 9, 10].map(|page| wal.find(page, 3)), [None; 3]);
        assert_eq!(wal.take_first(2).count(), 2);
        assert_eq!([7, 8, 9].map(|page| wal.find(page, 3)), [Some(3), None, Some(2)]);
        drop(wal.truncate(1));
        wal.push(8, Arc::new([0; PAGE_SIZE]));
        wal.index_new_frames();
        assert_eq!([7, 8, 9].map(|page| wal.find(page, 2)), [Some(1), Some(2), None]);
    }

    #[test]
    fn a_refused_frame_header_changes_nothing() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        assert!(wal.write(&[9; 24], frame_offset(1), 1).is_err(), "another transaction");
        assert!(wal.write(&[9; 23], frame_offset(2), 1).is_err(), "too short");
        assert!(wal.write(&[9; 24], frame_offset(3), 1).is_err(), "a hole");
        assert_eq!((wal.frame_count(), wal.frame(1).0), (1, 7));
    }

    #[test]
    fn a_part_of_a_page_can_be_read() {
        let mut wal = MemoryWal::default();
        wal.push(7, Arc::new(std::array::from_fn(|i| i as u8)));
        let mut part = [0; 3];
        wal.read(&mut part, frame_offset(1) + 24 + 100).unwrap();
        assert_eq!(part, [100, 101, 102]);
    }

    #[test]
    fn only_a_write_after_the_last_frame_extends_the_wal() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        let offsets = [0, frame_offset(1), frame_offset(1) + 24, frame_offset(2)];
        assert_eq!(offsets.map(|offset| wal.extends(offset)), [false, false, false, true]);
    }

    #[test]
    fn an_empty_wal_that_was_shrunk_keeps_no_room_for_frames() {
        let mut wal = MemoryWal::default();
        append(&mut wal, 1, 7, 1, 0).unwrap();
        drop(wal.truncate(0));
        wal.shrink_to_fit();
        assert_eq!(wal.frames.capacity(), 0);
    }
}
