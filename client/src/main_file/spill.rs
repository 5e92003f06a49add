//! Keeps the WAL frames of a large transaction in a temporary file, so that a transaction can be larger than
//! memory.
//!
//! The emulated WAL of a connection ([`super::wal`]) holds the first frames of a transaction in memory, and
//! *spills* all later frames to a [`SpillStorage`]. The SQLite extension uses a file of its own for each such
//! transaction. `dqlite mount` supplies storage that outlives its worker process.
//!
//! A commit needs the page numbers of all frames before it can send the first page. In SQLite's own layout,
//! collecting those numbers would read the whole file. So the frame headers are stored apart from the pages,
//! which also aligns each page with a block of the file system:
//!
//! ```text
//! storage   group | group | ...
//! group     170 frame headers, padded to 4096 bytes | the 170 pages of these frames
//! ```
//!
//! A *slot* is the position of a frame in the storage. A mount's worker passes its storage on to workers of
//! later releases, so a change of this layout needs a new version of the mount's records.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::BorrowedFd;

use super::codes::{FULL, IOERR_READ, IOERR_WRITE};
use super::{Error, PAGE_SIZE, PageImage, error};
use crate::pages::SpilledPages;
use crate::pages::temporary_file::{self, GuardedFile};

/// Size of the header of a frame.
pub const FRAME_HEADER_BYTES: usize = 24;
const GROUP_FRAMES: usize = PAGE_SIZE / FRAME_HEADER_BYTES;
const GROUP_BYTES: u64 = ((1 + GROUP_FRAMES) * PAGE_SIZE) as u64;
/// Space that a transaction tries to leave in the temporary directory. SQLite sorts and keeps statement
/// journals there, and unlike our frames, these files cannot move to memory when the directory is full.
const SPACE_LEFT: u64 = 64 << 20;
const READ_AHEAD_BYTES_MAX: usize = 256 << 10;

/// Byte array on disk for one transaction at a time. No read or write crosses a multiple of 4096 bytes.
pub trait SpillStorage: Send {
    /// Prepares the storage for the frames from position `first_frame` of the WAL on. Returns `false` if
    /// there is no temporary file, in which case the frames stay in memory.
    fn begin(&mut self, first_frame: usize) -> bool;
    /// Writes all `bytes` at `offset`.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Fills `buffer` with the bytes at `offset`.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Returns whether the storage takes memory after all, as a file on tmpfs does.
    fn is_in_memory(&self) -> bool;
    /// Returns the number of bytes by which the storage can still grow, if that is known.
    fn free_bytes(&self) -> Option<u64>;
    /// Returns how many copies of each frame are in memory if a transaction of this size does without the
    /// storage, or `None` if it cannot do without.
    fn copies_in_memory(&self, transaction_bytes: u64) -> Option<u64>;
    /// Reports that the WAL has dropped the stored frames.
    fn end(&mut self);
}

/// Storage in a file that only this process holds.
///
/// SQLite writes each frame in two parts, and each access to a [`GuardedFile`] takes three or four system
/// calls, because the application may have closed the descriptor. Unbuffered, a page would cost 14 system
/// calls from its write to its commit. So this type has two buffers, which together take about 1 MB:
///
/// * The newest group of frames is in memory, and goes to the file with one write when the next group begins.
///   If that write fails, the group stays readable, so that the transaction can continue in memory.
/// * A commit mostly reads the pages in the order in which they were written. While reads follow each other,
///   each access to the file reads twice as far ahead as the previous one.
#[derive(Default)]
struct PrivateSpillFile {
    file: Option<GuardedFile>,
    /// Length of the file, which is also the offset of `newest_group`.
    file_bytes: u64,
    newest_group: Vec<u8>,
    read_ahead: RefCell<SpillReadAhead>,
}

/// A copy of the part of the file that was read last.
#[derive(Default)]
struct SpillReadAhead {
    offset: u64,
    bytes: Vec<u8>,
}

impl PrivateSpillFile {
    fn descriptor(&self) -> io::Result<BorrowedFd<'_>> {
        self.file.as_ref().ok_or(ErrorKind::NotFound)?.descriptor()
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let ahead = &mut *self.read_ahead.borrow_mut();
        let end = ahead.offset + ahead.bytes.len() as u64;
        if offset < ahead.offset || offset + buffer.len() as u64 > end {
            // Consecutive pages are one block apart where a group begins with its headers.
            let is_sequential = (end..=end + PAGE_SIZE as u64).contains(&offset);
            let wanted = if is_sequential { (2 * ahead.bytes.len()).min(READ_AHEAD_BYTES_MAX) } else { 0 };
            let length = (wanted as u64).min(self.file_bytes - offset) as usize;
            let descriptor = self.descriptor()?;
            ahead.offset = offset;
            ahead.bytes.resize(length.max(buffer.len()), 0);
            if let Err(error) = temporary_file::read_at(descriptor, offset, &mut ahead.bytes) {
                ahead.bytes.clear();
                return Err(error);
            }
        }
        buffer.copy_from_slice(&ahead.bytes[(offset - ahead.offset) as usize..][..buffer.len()]);
        Ok(())
    }
}

impl SpillStorage for PrivateSpillFile {
    fn begin(&mut self, _: usize) -> bool {
        *self = PrivateSpillFile { file: GuardedFile::create(), ..PrivateSpillFile::default() };
        self.file.is_some()
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset < self.file_bytes {
            self.read_ahead.get_mut().bytes.clear();
            return temporary_file::write_at(self.descriptor()?, offset, bytes);
        }
        if self.newest_group.is_empty() {
            self.newest_group = vec![0; GROUP_BYTES as usize];
        }
        while offset >= self.file_bytes + GROUP_BYTES {
            temporary_file::write_at(self.descriptor()?, self.file_bytes, &self.newest_group)?;
            self.file_bytes += GROUP_BYTES;
        }
        self.newest_group[(offset - self.file_bytes) as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let Some(start) = offset.checked_sub(self.file_bytes) else { return self.read_file(offset, buffer) };
        let bytes = self.newest_group.get(start as usize..start as usize + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn is_in_memory(&self) -> bool {
        self.descriptor().is_ok_and(temporary_file::is_in_memory)
    }

    fn free_bytes(&self) -> Option<u64> {
        temporary_file::free_bytes(self.descriptor().ok()?)
    }

    fn copies_in_memory(&self, _: u64) -> Option<u64> {
        Some(1)
    }

    fn end(&mut self) {
        if let Some(file) = self.file.take() {
            file.close();
            *self = PrivateSpillFile::default();
        }
    }
}

/// The frames of a WAL that are on disk. The default has no frames, and uses a file of its own.
pub struct SpilledFrames {
    /// The storage, whose first slot holds the first of `frames`.
    pub storage: Box<dyn SpillStorage>,
    /// Positions of the frames in the WAL.
    pub frames: Range<usize>,
}

impl Default for SpilledFrames {
    fn default() -> SpilledFrames {
        SpilledFrames { storage: Box::new(PrivateSpillFile::default()), frames: 0..0 }
    }
}

impl SpilledFrames {
    /// Adds the frame at position `frame` of the WAL, with a header of zeros. Returns `false` if there is no
    /// temporary file.
    pub(super) fn append(&mut self, frame: usize) -> Result<bool, Error> {
        if self.frames.is_empty() {
            if !self.storage.begin(frame) {
                return Ok(false);
            }
            self.frames = frame..frame;
        }
        let slot = self.frames.len();
        if slot.is_multiple_of(GROUP_FRAMES)
            && let Err(cause) = self.storage.write(offset_of(slot, 0), &[0; PAGE_SIZE])
        {
            self.truncate(frame);
            return Err(write_error(cause));
        }
        self.frames.end += 1;
        Ok(true)
    }

    /// Returns whether the frames should leave the storage before it is full.
    pub(super) fn is_short_of_space(&self) -> bool {
        // Moving frames out of a tmpfs needs memory for a second copy of them, which may be lacking later.
        let own_bytes = if self.storage.is_in_memory() { offset_of(self.frames.len(), 0) } else { 0 };
        self.storage.free_bytes().is_some_and(|free| free < SPACE_LEFT.max(own_bytes))
    }

    /// Reads a whole frame into `buffer`. SQLite may not have written all of the last frame yet, and the
    /// missing part of `buffer` then keeps its content.
    pub(super) fn read_back(&self, frame: usize, buffer: &mut [u8]) -> io::Result<()> {
        for (offset, part) in pieces(frame - self.frames.start, 0, buffer.len()) {
            match self.storage.read(offset, &mut buffer[part]) {
                Err(cause) if cause.kind() == ErrorKind::UnexpectedEof && frame + 1 == self.frames.end => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Drops the frames from position `end` of the WAL on.
    pub(super) fn truncate(&mut self, end: usize) {
        self.frames.end = self.frames.end.min(end);
        if self.frames.is_empty() {
            self.frames = 0..0;
            self.storage.end();
        }
    }

    /// Writes to a frame, from its byte `start` on.
    pub(super) fn write(&mut self, frame: usize, start: usize, bytes: &[u8]) -> Result<(), Error> {
        for (offset, part) in pieces(frame - self.frames.start, start, bytes.len()) {
            self.storage.write(offset, &bytes[part]).map_err(write_error)?;
        }
        Ok(())
    }

    /// Reads from a frame, from its byte `start` on.
    pub(super) fn read(&self, frame: usize, start: usize, buffer: &mut [u8]) -> Result<(), Error> {
        for (offset, part) in pieces(frame - self.frames.start, start, buffer.len()) {
            self.storage.read(offset, &mut buffer[part]).map_err(read_error)?;
        }
        Ok(())
    }

    /// Calls `visit` with the header of each of the first `count` frames.
    pub(super) fn visit_headers(&self, count: usize, mut visit: impl FnMut(&[u8])) -> Result<(), Error> {
        for slot in (0..count).step_by(GROUP_FRAMES) {
            let mut headers = vec![0; GROUP_FRAMES.min(count - slot) * FRAME_HEADER_BYTES];
            self.storage.read(offset_of(slot, 0), &mut headers).map_err(read_error)?;
            for header in headers.chunks(FRAME_HEADER_BYTES) {
                visit(header);
            }
        }
        Ok(())
    }
}

impl SpilledPages for SpilledFrames {
    fn read_page(&self, slot: usize, page: &mut PageImage) -> Result<(), Error> {
        self.read(self.frames.start + slot, FRAME_HEADER_BYTES, page)
    }
}

/// Returns where the storage has this byte of the frame in `slot`.
fn offset_of(slot: usize, byte: usize) -> u64 {
    let position = slot % GROUP_FRAMES;
    let in_group = match byte.checked_sub(FRAME_HEADER_BYTES) {
        None => position * FRAME_HEADER_BYTES + byte,
        Some(in_page) => (1 + position) * PAGE_SIZE + in_page,
    };
    (slot / GROUP_FRAMES) as u64 * GROUP_BYTES + in_group as u64
}

/// Splits `length` bytes of a frame, from its byte `start` on, between header and page. Yields for each piece
/// its offset in the storage, and its range within the `length` bytes.
fn pieces(slot: usize, start: usize, length: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let in_header = FRAME_HEADER_BYTES.saturating_sub(start).min(length);
    let parts = [0..in_header, in_header..length].into_iter().filter(|part| !part.is_empty());
    parts.map(move |part| (offset_of(slot, start + part.start), part))
}

fn write_error(cause: io::Error) -> Error {
    let problem = format!("cannot write the temporary file of a large transaction: {cause}");
    match cause.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            let advice = "Make room, or set SQLITE_TMPDIR to a directory on a larger disk";
            error(FULL, format!("{problem}. The transaction does not fit into memory either. {advice}"))
        }
        _ => error(IOERR_WRITE, problem),
    }
}

fn read_error(cause: io::Error) -> Error {
    error(IOERR_READ, format!("cannot read the temporary file of a large transaction: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_in_any_order_see_the_latest_writes() {
        const BLOCKS: usize = 3 * GROUP_BYTES as usize / PAGE_SIZE + 9;
        let mut storage = PrivateSpillFile::default();
        // The second round uses the same storage for another transaction.
        for round in 0..2 {
            assert!(storage.begin(0));
            let mut blocks: Vec<u8> = (0..BLOCKS).map(|block| (block % 251) as u8 + round).collect();
            for (block, byte) in blocks.iter().enumerate() {
                storage.write((block * PAGE_SIZE) as u64, &[*byte; PAGE_SIZE]).unwrap();
            }
            let mut page = [0; PAGE_SIZE];
            for block in (0..BLOCKS).chain((0..BLOCKS).rev()).chain((0..BLOCKS).step_by(2)) {
                storage.read((block * PAGE_SIZE) as u64, &mut page).unwrap();
                assert!(page == [blocks[block]; PAGE_SIZE], "block {block}");
                // The next block has probably been read ahead.
                if block % 100 == 0 {
                    blocks[block + 1] ^= 0xff;
                    storage.write(((block + 1) * PAGE_SIZE) as u64, &[blocks[block + 1]; PAGE_SIZE]).unwrap();
                }
            }
            storage.end();
        }
    }
}
