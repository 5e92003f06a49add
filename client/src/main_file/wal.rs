//! Emulates the write-ahead log (WAL) of one SQLite connection in memory, and detects when SQLite commits.
//!
//! When an application's own SQLite works on a replicated database, SQLite still commits by appending pages
//! to what it believes is its WAL file. There is no call that says "commit now". So [`ConnectionWal`]
//! collects the written frames and recognises the write that completes a transaction. The caller then sends
//! the pages to the cluster before it lets that write return. This module does no I/O. The format is
//! described at sqlite.org/fileformat.html:
//!
//! ```text
//! file     header (32 bytes) | committed frames | open frames
//! header   magic (4), version (4), page size (4), counter (4), salts (8), checksum (8)
//! frame    page number (4), database size in a commit frame, else 0 (4), salts (8), checksum (8), page
//! ```
//!
//! # The moment of the commit
//!
//! The last frame of a transaction is its *commit frame*, which SQLite marks with a nonzero database size.
//! The transaction is sent to the cluster during the write that completes this frame. If the cluster refuses
//! the commit, that write returns an error, and the error makes SQLite roll the transaction back.
//!
//! # Memory
//!
//! A WAL can grow large, so only the frames of the open transaction and of the last committed transaction
//! stay in memory. Older frames are not needed. SQLite only ever reads the newest frame of a page, and a
//! committed newest frame has the same content as that page in the cluster. So for each older frame,
//! `ConnectionWal` remembers just the page number, and a read of the frame is served from the database.

use std::ops::Range;

use dqlite_protocol::system_memory;

use super::codes::{FULL, IOERR_READ, IOERR_WRITE};
use super::first_page::wrong_page_size;
use super::{Error, PAGE_SIZE, PageImage, error};
use crate::config::TRANSACTION_PAGES_MAX;

/// Size of the header of the WAL file.
pub const HEADER_BYTES: usize = 32;
/// Size of the header of a frame.
pub const FRAME_HEADER_BYTES: usize = 24;
/// Size of a frame, including its header.
pub const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_SIZE;
/// A very large transaction checks the free memory after every this many frames (4 MiB).
const MEMORY_LOOK_FRAMES: usize = 1024;

/// Magic number of a WAL whose checksums use little-endian words. `MAGIC + 1` stands for big-endian words.
pub const MAGIC: u32 = 0x377f_0682;
const HEADER_SALTS: Range<usize> = 16..24;
const HEADER_CHECKSUM: Range<usize> = 24..32;
const FRAME_SALTS: Range<usize> = 8..16;
const FRAME_CHECKSUM: Range<usize> = 16..24;

struct BufferedFrame {
    bytes: Box<[u8; FRAME_BYTES]>,
    /// End offset of the part of the frame that SQLite writes last: the page up to SQLite 3.53, and the frame
    /// header in later releases. The first write to the frame reveals the order. The content of the frame
    /// cannot reveal whether the frame is complete, because it may be left over from a savepoint that was
    /// rolled back.
    last_part_end: usize,
}

impl BufferedFrame {
    fn number(&self) -> u32 {
        word(&*self.bytes, 0)
    }

    fn size(&self) -> u32 {
        word(&*self.bytes, 4)
    }

    fn page(&self) -> &PageImage {
        self.bytes.last_chunk().expect("a frame ends with its page")
    }
}

/// Transaction whose commit frame SQLite has completely written.
#[derive(Debug, PartialEq, Eq)]
pub struct WalCommit {
    /// Size of the database in pages after the transaction.
    pub size: u32,
    /// Whether SQLite has yet to add the checksums to the frames.
    pub lacks_checksums: bool,
    frames: usize,
}

/// In-memory WAL file of one SQLite connection.
#[derive(Default)]
pub struct ConnectionWal {
    header: [u8; HEADER_BYTES],
    /// Page number of each committed frame.
    committed: Vec<u32>,
    /// Header of the last committed frame. The checksums of the next transaction continue from its checksum.
    last_header: [u8; FRAME_HEADER_BYTES],
    /// Content of the frames at the end of `committed`, kept until their read transaction ends. SQLite cannot
    /// always read these pages from the cluster instead: after a retried commit, the client may not know
    /// which version the commit has produced.
    last: Vec<BufferedFrame>,
    open: Vec<BufferedFrame>,
    /// Whether the write transaction has committed, but SQLite has not released its write lock yet.
    has_committed: bool,
    /// Whether this WAL was taken over from another process, which received the file header and the earlier
    /// checksums.
    is_resumed: bool,
}

/// State of a [`ConnectionWal`] other than its frames and their page numbers. It is used to pass the WAL to
/// another process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalOutline {
    /// Number of committed frames.
    pub committed: usize,
    /// Number of frames of the open transaction, which follow the committed frames.
    pub open: usize,
    /// Whether SQLite writes the page of a frame before the frame's header.
    pub writes_page_first: bool,
    /// Whether the write transaction has committed.
    pub has_committed: bool,
}

impl ConnectionWal {
    /// Rebuilds a WAL that another process has served until now.
    ///
    /// `committed` has the page number of each committed frame, or 0 where the number is unknown. `frames`
    /// has the content of any number of the last committed frames, followed by all open frames.
    pub fn resume(
        outline: WalOutline,
        committed: Vec<u32>,
        frames: Vec<Box<[u8; FRAME_BYTES]>>,
    ) -> ConnectionWal {
        let last_part_end = if outline.writes_page_first { FRAME_HEADER_BYTES } else { FRAME_BYTES };
        let mut last: Vec<_> =
            frames.into_iter().map(|bytes| BufferedFrame { bytes, last_part_end }).collect();
        let open = last.split_off(last.len() - outline.open);
        ConnectionWal {
            committed,
            last,
            open,
            has_committed: outline.has_committed,
            is_resumed: true,
            ..ConnectionWal::default()
        }
    }

    /// Returns the state that [`ConnectionWal::resume`] needs in addition to the frames.
    pub fn outline(&self) -> WalOutline {
        WalOutline {
            committed: self.committed.len(),
            open: self.open.len(),
            writes_page_first: self.open.last().is_some_and(|frame| frame.last_part_end != FRAME_BYTES),
            has_committed: self.has_committed,
        }
    }

    /// Returns the page number of each committed frame.
    pub fn page_numbers(&self) -> &[u32] {
        &self.committed
    }

    /// Returns whether a file offset lies in a committed frame.
    pub fn is_committed(&self, offset: u64) -> bool {
        locate(offset, 0).is_some_and(|(frame, _)| frame < self.committed.len())
    }

    /// Returns the number of frames that were committed.
    pub fn committed_frames(&self) -> usize {
        self.committed.len()
    }

    /// Returns the number of frames, both committed and open.
    pub fn frames(&self) -> usize {
        self.committed.len() + self.open.len()
    }

    /// Returns the size of the file in bytes.
    pub fn bytes(&self) -> u64 {
        HEADER_BYTES as u64 + self.frames() as u64 * FRAME_BYTES as u64
    }

    /// Returns how much memory appending the next frame would allocate, in addition to the frame itself.
    pub fn growth_bytes(&self) -> usize {
        if self.open.len() == self.open.capacity() { 2 * size_of_val(&*self.open) } else { 0 }
    }

    /// Returns whether the cluster has committed the current write transaction.
    pub fn has_committed(&self) -> bool {
        self.has_committed
    }

    /// Returns whether SQLite has started to write a commit frame that has not been sent to the cluster,
    /// because it was not recognised as complete.
    pub fn has_unsent_commit(&self) -> bool {
        !self.has_committed && self.open.iter().any(|frame| frame.size() != 0)
    }

    /// Stores a write of SQLite. If the write completes a commit frame, returns the transaction, which the
    /// caller must send to the cluster.
    ///
    /// At that moment, the salts and checksums of all frames of the transaction are normally valid (see
    /// [`ConnectionWal::verify`]). The exception is a commit frame without salts. SQLite writes such a frame
    /// if it has overwritten an earlier frame of the same transaction, and adds the checksums afterwards.
    /// Before 3.50.2, SQLite may forget to add them after `ROLLBACK TO`, and still report a successful
    /// commit. Waiting for the checksums could therefore lose a commit, so the transaction is returned
    /// without them.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<Option<WalCommit>, Error> {
        if offset == 0 {
            return self.restart(bytes).map(|()| None);
        }
        let (frame, part) = locate(offset, bytes.len()).ok_or_else(|| unexpected(offset, bytes.len()))?;
        let Some(position) = frame.checked_sub(self.committed.len()) else {
            let is_allowed = self.correct_checksum(frame, part, bytes);
            return if is_allowed { Ok(None) } else { Err(unexpected(offset, bytes.len())) };
        };
        if position == self.open.len() {
            self.append(&part)?;
        }
        let frame = self.open.get_mut(position).ok_or_else(|| unexpected(offset, bytes.len()))?;
        let is_complete = part.end == frame.last_part_end;
        frame.bytes[part].copy_from_slice(bytes);
        if !is_complete || frame.size() == 0 {
            return Ok(None);
        }
        let lacks_checksums = frame.bytes[FRAME_SALTS.start..FRAME_CHECKSUM.end] == [0; 16];
        let commit = WalCommit { size: frame.size(), lacks_checksums, frames: position + 1 };
        if self.has_committed {
            let is_padding = self.take_padding();
            return if is_padding { Ok(None) } else { Err(unexpected(offset, bytes.len())) };
        }
        Ok(Some(commit))
    }

    /// Handles a write of the file header, with which SQLite starts a new, empty WAL.
    fn restart(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let header: [u8; HEADER_BYTES] = bytes.try_into().map_err(|_| unexpected(0, bytes.len()))?;
        if self.has_committed || word(&header, 0) & !1 != MAGIC {
            return Err(error(IOERR_WRITE, "this is no WAL of SQLite, or it is encrypted"));
        }
        if word(&header, 8) as usize != PAGE_SIZE {
            return Err(wrong_page_size(word(&header, 8)));
        }
        *self = ConnectionWal { header, ..ConnectionWal::default() };
        Ok(())
    }

    fn append(&mut self, part: &Range<usize>) -> Result<(), Error> {
        let frames = self.open.len();
        let must_look = frames > TRANSACTION_PAGES_MAX as usize && frames % MEMORY_LOOK_FRAMES == 0;
        if must_look && !system_memory::lets_grow(frames as u64 * FRAME_BYTES as u64, false) {
            let text = "a transaction can take at most four fifths of the free memory of this machine: split \
                it, or run it with a SQL client";
            return Err(error(FULL, text));
        }
        let last_part_end = if part.start == 0 { FRAME_BYTES } else { FRAME_HEADER_BYTES };
        self.open.push(BufferedFrame { bytes: Box::new([0; FRAME_BYTES]), last_part_end });
        Ok(())
    }

    /// Handles a write to a committed frame. Such a write is allowed only right after a commit and only to
    /// frame headers, where SQLite fills in the checksums. Returns whether the write is allowed.
    fn correct_checksum(&mut self, frame: usize, part: Range<usize>, bytes: &[u8]) -> bool {
        if !self.has_committed || part.end > FRAME_HEADER_BYTES {
            return false;
        }
        if frame + 1 == self.committed.len() {
            self.last_header[part].copy_from_slice(bytes);
        }
        true
    }

    /// Handles a commit frame that follows a finished commit. With `psow=0`, SQLite pads the rest of a disk
    /// sector with copies of the commit frame. Returns whether the frame is such a copy.
    fn take_padding(&mut self) -> bool {
        let Some(copy) = self.open.pop() else { return false };
        let is_original =
            |frame: &BufferedFrame| frame.bytes[..8] == copy.bytes[..8] && frame.page() == copy.page();
        if !self.open.is_empty() || !self.last.last().map_or(self.is_resumed, is_original) {
            return false;
        }
        self.last.push(copy);
        self.note_committed(self.last.len() - 1);
        true
    }

    /// Checks the salts and the checksums of a transaction, as SQLite's WAL recovery would.
    ///
    /// `dqlite mount` needs this check, because any process can write to its files. The SQLite extension does
    /// not: it has tested the application's SQLite at startup, and it confirms each commit.
    pub fn verify(&self, commit: &WalCommit) -> Result<(), Error> {
        if commit.lacks_checksums || self.is_resumed || self.checksums_hold(&self.open[..commit.frames]) {
            return Ok(());
        }
        Err(error(IOERR_WRITE, "the checksums of the frames that SQLite has written are wrong"))
    }

    fn checksums_hold(&self, frames: &[BufferedFrame]) -> bool {
        let is_big_endian = word(&self.header, 0) != MAGIC;
        let mut before = match self.committed.is_empty() {
            true => &self.header[HEADER_CHECKSUM],
            false => &self.last_header[FRAME_CHECKSUM],
        };
        frames.iter().all(|frame| {
            let sum = checksum([word(before, 0), word(before, 4)], &frame.bytes[..8], is_big_endian);
            let sum = checksum(sum, frame.page(), is_big_endian);
            before = &frame.bytes[FRAME_CHECKSUM];
            frame.bytes[FRAME_SALTS] == self.header[HEADER_SALTS] && sum == [word(before, 0), word(before, 4)]
        })
    }

    /// Returns the pages of a transaction with their page numbers, in the order of their frames.
    pub fn pages(&self, commit: &WalCommit) -> Vec<(u32, &PageImage)> {
        self.open[..commit.frames].iter().map(|frame| (frame.number(), frame.page())).collect()
    }

    /// Records that the cluster has committed the transaction, and frees the pages of the previous
    /// transaction.
    pub fn mark_sent(&mut self, commit: &WalCommit) {
        self.last = std::mem::take(&mut self.open);
        self.last.truncate(commit.frames);
        self.note_committed(0);
        self.has_committed = true;
    }

    /// Marks the frames in `last` as committed, from the position `first` on.
    fn note_committed(&mut self, first: usize) {
        self.committed.extend(self.last[first..].iter().map(BufferedFrame::number));
        if let Some(frame) = self.last.last() {
            self.last_header.copy_from_slice(&frame.bytes[..FRAME_HEADER_BYTES]);
        }
    }

    /// Ends the write transaction, and drops any frames that were not committed.
    pub fn end_write(&mut self) {
        self.open = Vec::new();
        self.has_committed = false;
    }

    /// Ends the read transaction, and frees the pages of the last commit.
    pub fn end_read(&mut self) {
        self.last = Vec::new();
    }

    /// Serves a read of SQLite by filling `buffer`. If SQLite reads the page of a frame that is no longer in
    /// memory, returns the page number instead, and the caller must read that page from the database.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<Option<u32>, Error> {
        let length = buffer.len();
        let in_header =
            usize::try_from(offset).ok().and_then(|start| self.header.get(start..)?.get(..length));
        if let Some(bytes) = in_header {
            buffer.copy_from_slice(bytes);
            return Ok(None);
        }
        let (frame, part) = locate(offset, length).ok_or_else(|| unexpected(offset, length))?;
        let position = frame.checked_sub(self.committed.len() - self.last.len());
        let in_memory = position.and_then(|position| self.last.iter().chain(&self.open).nth(position));
        if part.end <= FRAME_HEADER_BYTES && frame + 1 == self.committed.len() {
            buffer.copy_from_slice(&self.last_header[part]);
        } else if let Some(frame) = in_memory {
            buffer.copy_from_slice(&frame.bytes[part]);
        } else if part == (FRAME_HEADER_BYTES..FRAME_BYTES) {
            let number = self.committed.get(frame).copied().filter(|number| *number != 0);
            let problem = "SQLite reads a frame that its WAL does not have: open the database again";
            return number.map(Some).ok_or_else(|| error(IOERR_READ, problem));
        } else if part.end > FRAME_HEADER_BYTES && !self.has_committed {
            return Err(unexpected(offset, length));
        } else {
            // After a commit, SQLite reads frames to correct their checksums. Nothing uses those checksums,
            // so zeros will do.
            buffer.fill(0);
        }
        Ok(None)
    }
}

/// Continues a WAL checksum over `bytes`, whose length must be a multiple of 8.
pub fn checksum([mut first, mut second]: [u32; 2], bytes: &[u8], is_big_endian: bool) -> [u32; 2] {
    let decode = if is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
    for &[a, b, c, d, e, f, g, h] in bytes.chunks_exact(8).filter_map(<[u8]>::first_chunk::<8>) {
        first = first.wrapping_add(decode([a, b, c, d])).wrapping_add(second);
        second = second.wrapping_add(decode([e, f, g, h])).wrapping_add(first);
    }
    [first, second]
}

fn word(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes([0, 1, 2, 3].map(|position| bytes[offset + position]))
}

/// Returns the frame (counted from 0) that contains these bytes of the file, and their range within that
/// frame. Returns `None` unless all bytes lie in one frame.
fn locate(offset: u64, length: usize) -> Option<(usize, Range<usize>)> {
    let offset = offset.checked_sub(HEADER_BYTES as u64)?;
    let start = (offset % FRAME_BYTES as u64) as usize;
    let frame = (offset / FRAME_BYTES as u64).try_into().ok()?;
    (length <= FRAME_BYTES - start).then(|| (frame, start..start + length))
}

fn unexpected(offset: u64, length: usize) -> Error {
    error(IOERR_WRITE, format!("this SQLite uses its WAL in an unknown way: {length} bytes at {offset}"))
}

#[cfg(test)]
#[path = "wal_test.rs"]
mod tests;
