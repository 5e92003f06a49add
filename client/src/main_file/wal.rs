//! Emulates the write-ahead log (WAL) of one SQLite connection, and detects when SQLite commits.
//!
//! When an application's own SQLite works on a replicated database, SQLite still commits by appending pages
//! to what it believes is its WAL file. There is no call that says "commit now". So [`ConnectionWal`]
//! collects the written frames and recognises the write that completes a transaction. The caller then sends
//! the pages to the cluster before it lets that write return. The format is described at
//! sqlite.org/fileformat.html:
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
//! are kept. Older frames are not needed. SQLite only ever reads the newest frame of a page, and a
//! committed newest frame has the same content as that page in the cluster. So for each older frame,
//! `ConnectionWal` remembers just the page number, and a read of the frame is served from the database.
//!
//! One transaction can be larger than memory too. So only its first 8 MiB are in memory, and its later frames
//! *spill* to a temporary file ([`super::spill`]). For example, if a transaction begins at frame 10 and has
//! 5000 frames, the frames 10 to 2057 are in memory, and 2058 to 5009 are on disk.
//!
//! The temporary directory may be missing or small. If no file can be created, the frames stay in memory. If
//! a write to the file fails, or the directory is nearly full, all frames return to memory and the file is
//! freed. Either way, spilling is tried again 4 MiB later. So a transaction fails only if it fits neither
//! into the directory nor into four fifths of the free memory.

use std::ops::Range;

use dqlite_protocol::system_memory;

use super::codes::{FULL, IOERR_READ, IOERR_WRITE, NOMEM};
use super::first_page::wrong_page_size;
pub use super::spill::FRAME_HEADER_BYTES;
use super::spill::SpilledFrames;
use super::{CommitPages, Error, PAGE_SIZE, PageImage, error};
use crate::config::TRANSACTION_PAGES_MAX;

/// Size of the header of the WAL file.
pub const HEADER_BYTES: usize = 32;
/// Size of a frame, including its header.
pub const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_SIZE;
/// Number of frames that a transaction keeps in memory before it spills to disk (8 MiB).
pub const MEMORY_FRAMES: usize = 2048;
/// A large transaction in memory checks the free memory, and tries again to spill, after every this many
/// frames (4 MiB).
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
    /// Creates a frame of zeros. Returns `None` if there is no memory, where `Box::new` would abort.
    fn try_new(last_part_end: usize) -> Option<BufferedFrame> {
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(FRAME_BYTES).ok()?;
        bytes.extend_from_slice(&[0; FRAME_BYTES]);
        Some(BufferedFrame { bytes: bytes.try_into().ok()?, last_part_end })
    }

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
    /// Page number of each frame.
    numbers: Vec<u32>,
    /// Header of the commit frame.
    header: [u8; FRAME_HEADER_BYTES],
}

/// Emulated WAL file of one SQLite connection.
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
    /// The frames that `last` or `open` leaves out because they are on disk. They belong to one transaction,
    /// whose first frames are in memory.
    spilled: SpilledFrames,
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
    /// Creates an empty WAL whose large transactions go to the storage of `spilled`, which has no frames.
    pub fn new(spilled: SpilledFrames) -> ConnectionWal {
        ConnectionWal { spilled, ..ConnectionWal::default() }
    }

    /// Empties the WAL.
    pub fn clear(&mut self) {
        self.end_write();
        self.free_last_commit();
        self.header = [0; HEADER_BYTES];
        self.committed = Vec::new();
        self.last_header = [0; FRAME_HEADER_BYTES];
        self.is_resumed = false;
    }

    /// Rebuilds a WAL that another process has served until now.
    ///
    /// `committed` has the page number of each committed frame, or 0 where the number is unknown. `frames`
    /// has the content of any number of the last committed frames, followed by all open frames, but without
    /// the frames in `spilled`.
    pub fn resume(
        outline: WalOutline,
        committed: Vec<u32>,
        frames: Vec<Box<[u8; FRAME_BYTES]>>,
        spilled: SpilledFrames,
    ) -> ConnectionWal {
        let last_part_end = if outline.writes_page_first { FRAME_HEADER_BYTES } else { FRAME_BYTES };
        let mut wal = ConnectionWal {
            committed,
            last: frames.into_iter().map(|bytes| BufferedFrame { bytes, last_part_end }).collect(),
            has_committed: outline.has_committed,
            is_resumed: true,
            ..ConnectionWal::new(spilled)
        };
        let open_in_memory = outline.open - wal.open_on_disk();
        wal.open = wal.last.split_off(wal.last.len() - open_in_memory);
        wal
    }

    /// Returns the positions of the frames that are on disk.
    pub fn spilled_frames(&self) -> Range<usize> {
        self.spilled.frames.clone()
    }

    /// Returns whether frames of a committed transaction are on disk.
    pub fn has_spilled_commit(&self) -> bool {
        !self.spilled.frames.is_empty() && self.spilled.frames.start < self.committed.len()
    }

    /// Returns the content of the frame at this position of the WAL, if it is in memory.
    pub fn frame_in_memory(&self, frame: usize) -> Option<&[u8; FRAME_BYTES]> {
        self.in_memory(frame).map(|frame| &*frame.bytes)
    }

    fn open_on_disk(&self) -> usize {
        if self.has_spilled_commit() { 0 } else { self.spilled.frames.len() }
    }

    fn open_frames(&self) -> usize {
        self.open.len() + self.open_on_disk()
    }

    /// Returns the state that [`ConnectionWal::resume`] needs in addition to the frames.
    pub fn outline(&self) -> WalOutline {
        WalOutline {
            committed: self.committed.len(),
            open: self.open_frames(),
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
        self.committed.len() + self.open_frames()
    }

    /// Returns the size of the file in bytes.
    pub fn bytes(&self) -> u64 {
        HEADER_BYTES as u64 + self.frames() as u64 * FRAME_BYTES as u64
    }

    /// Returns how much memory appending the next frame would allocate, in addition to the frame itself.
    pub fn growth_bytes(&self) -> usize {
        let must_grow = self.open.len() == self.open.capacity() && self.open_on_disk() == 0;
        if must_grow { 2 * size_of_val(&*self.open) } else { 0 }
    }

    /// Returns whether the cluster has committed the current write transaction.
    pub fn has_committed(&self) -> bool {
        self.has_committed
    }

    /// Returns whether SQLite has started to write a commit frame that has not been sent to the cluster,
    /// because it was not recognised as complete.
    pub fn has_unsent_commit(&self) -> bool {
        if self.has_committed {
            return false;
        }
        let mut is_found = self.open.iter().any(|frame| frame.size() != 0);
        let read = self.spilled.visit_headers(self.open_on_disk(), |header| is_found |= word(header, 4) != 0);
        is_found || read.is_err()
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
        if position > self.open_frames() {
            return Err(unexpected(offset, bytes.len()));
        }
        if position == self.open_frames() {
            self.append(&part)?;
        }
        let Some(header) = self.write_open_frame(position, part, bytes)? else { return Ok(None) };
        let size = word(&header, 4);
        if size == 0 {
            return Ok(None);
        }
        if self.has_committed {
            let is_padding = self.take_padding();
            return if is_padding { Ok(None) } else { Err(unexpected(offset, bytes.len())) };
        }
        let lacks_checksums = header[FRAME_SALTS.start..FRAME_CHECKSUM.end] == [0; 16];
        Ok(Some(WalCommit { size, lacks_checksums, numbers: self.open_numbers(position + 1)?, header }))
    }

    /// Writes to the open frame at `position`. Returns the frame's header if the write completes the frame.
    fn write_open_frame(
        &mut self,
        position: usize,
        part: Range<usize>,
        bytes: &[u8],
    ) -> Result<Option<[u8; FRAME_HEADER_BYTES]>, Error> {
        if let Some(frame) = self.open.get_mut(position) {
            let is_complete = part.end == frame.last_part_end;
            frame.bytes[part].copy_from_slice(bytes);
            return Ok(frame.bytes.first_chunk().copied().filter(|_| is_complete));
        }
        let frame = self.committed.len() + position;
        if let Err(failure) = self.spilled.write(frame, part.start, bytes) {
            self.move_to_memory().ok_or(failure)?;
            return self.write_open_frame(position, part, bytes);
        }
        // SQLite writes the parts of all frames in the same order.
        if self.open.last().is_none_or(|earlier| part.end != earlier.last_part_end) {
            return Ok(None);
        }
        let mut header = [0; FRAME_HEADER_BYTES];
        self.spilled.read(frame, 0, &mut header)?;
        Ok(Some(header))
    }

    /// Returns the page numbers of the first `count` open frames.
    fn open_numbers(&self, count: usize) -> Result<Vec<u32>, Error> {
        let mut numbers = Vec::new();
        if numbers.try_reserve_exact(count).is_err() {
            return Err(error(NOMEM, "there is no memory to list the pages of the transaction: split it"));
        }
        numbers.extend(self.open.iter().take(count).map(BufferedFrame::number));
        self.spilled.visit_headers(count - numbers.len(), |header| numbers.push(word(header, 0)))?;
        Ok(numbers)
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
        self.clear();
        self.header = header;
        Ok(())
    }

    fn append(&mut self, part: &Range<usize>) -> Result<(), Error> {
        // Only one transaction can be on disk. No transaction gets the write lock while the cluster cannot
        // supply the pages of the previous one, so those pages are not needed.
        if self.has_spilled_commit() && !self.has_committed {
            self.free_last_commit();
        }
        let frames = self.open_frames();
        let is_spilling = self.open_on_disk() > 0;
        let must_look = frames >= MEMORY_FRAMES && frames.is_multiple_of(MEMORY_LOOK_FRAMES);
        if must_look
            && frames > TRANSACTION_PAGES_MAX as usize
            && (!is_spilling || self.spilled.storage.is_in_memory())
            && !system_memory::lets_grow(frames as u64 * FRAME_BYTES as u64, false)
        {
            let text = "a transaction can take at most four fifths of the free memory of this machine: split \
                it, or run it with a SQL client. With SQLITE_TMPDIR set to a directory on a disk, it takes \
                little memory";
            return Err(error(FULL, text));
        }
        if (is_spilling || must_look) && !self.has_committed {
            match self.spilled.append(self.frames()) {
                Ok(true) => {
                    if must_look && self.spilled.is_short_of_space() {
                        // Without memory, the frames stay where they are and use up the remaining space.
                        let _ = self.move_to_memory();
                    }
                    return Ok(());
                }
                Err(failure) if is_spilling => self.move_to_memory().ok_or(failure)?,
                Ok(false) | Err(_) => {}
            }
        }
        let last_part_end = if part.start == 0 { FRAME_BYTES } else { FRAME_HEADER_BYTES };
        self.open.push(BufferedFrame { bytes: Box::new([0; FRAME_BYTES]), last_part_end });
        Ok(())
    }

    /// Moves all open frames that are on disk to memory, and frees the temporary file. Returns `None`, and
    /// changes nothing, if the frames cannot be read or if there is too little memory.
    fn move_to_memory(&mut self) -> Option<()> {
        let frames = self.spilled.frames.clone();
        let transaction_bytes = self.open_frames() as u64 * FRAME_BYTES as u64;
        let copies = self.spilled.storage.copies_in_memory(transaction_bytes)?;
        let moved_bytes = copies * frames.len() as u64 * FRAME_BYTES as u64;
        // A quarter of the transaction's size must stay free, as for any transaction in memory.
        if !system_memory::has_room(moved_bytes + transaction_bytes / 4) {
            return None;
        }
        let last_part_end = self.open.last()?.last_part_end;
        let mut moved = Vec::new();
        moved.try_reserve_exact(frames.len()).ok()?;
        self.open.try_reserve(frames.len()).ok()?;
        for position in frames {
            let mut frame = BufferedFrame::try_new(last_part_end)?;
            self.spilled.read_back(position, &mut *frame.bytes).ok()?;
            moved.push(frame);
        }
        self.open.append(&mut moved);
        self.spilled.truncate(0);
        Some(())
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
        let is_copy = match self.committed.len().checked_sub(1).and_then(|last| self.in_memory(last)) {
            Some(original) => original.bytes[..8] == copy.bytes[..8] && original.page() == copy.page(),
            None => self.is_resumed || self.last_header[..8] == copy.bytes[..8],
        };
        if !self.open.is_empty() || !is_copy {
            return false;
        }
        self.committed.push(copy.number());
        self.last_header.copy_from_slice(&copy.bytes[..FRAME_HEADER_BYTES]);
        self.last.push(copy);
        true
    }

    /// Returns the frame at this position of the WAL, if it is in memory.
    fn in_memory(&self, frame: usize) -> Option<&BufferedFrame> {
        if let Some(position) = frame.checked_sub(self.committed.len()) {
            return self.open.get(position);
        }
        let mut from_end = self.committed.len() - frame;
        if self.has_spilled_commit() && frame < self.spilled.frames.end {
            if frame >= self.spilled.frames.start {
                return None;
            }
            from_end -= self.spilled.frames.len();
        }
        self.last.get(self.last.len().checked_sub(from_end)?)
    }

    /// Checks the salts and the checksums of a transaction, as SQLite's WAL recovery would.
    ///
    /// `dqlite mount` needs this check, because any process can write to its files. The SQLite extension does
    /// not: it has tested the application's SQLite at startup, and it confirms each commit.
    pub fn verify(&self, commit: &WalCommit) -> Result<(), Error> {
        if commit.lacks_checksums || self.is_resumed || self.checksums_hold(commit.numbers.len())? {
            return Ok(());
        }
        Err(error(IOERR_WRITE, "the checksums of the frames that SQLite has written are wrong"))
    }

    fn checksums_hold(&self, count: usize) -> Result<bool, Error> {
        let is_big_endian = word(&self.header, 0) != MAGIC;
        let decode = |sum: &[u8]| [word(sum, 0), word(sum, 4)];
        let mut sum = match self.committed.is_empty() {
            true => decode(&self.header[HEADER_CHECKSUM]),
            false => decode(&self.last_header[FRAME_CHECKSUM]),
        };
        let mut room = Vec::new();
        for position in 0..count {
            let frame = match self.open.get(position) {
                Some(frame) => &frame.bytes[..],
                None => {
                    room.resize(FRAME_BYTES, 0);
                    self.spilled.read(self.committed.len() + position, 0, &mut room)?;
                    &room
                }
            };
            sum = checksum(sum, &frame[..8], is_big_endian);
            sum = checksum(sum, &frame[FRAME_HEADER_BYTES..], is_big_endian);
            if frame[FRAME_SALTS] != self.header[HEADER_SALTS] || sum != decode(&frame[FRAME_CHECKSUM]) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the pages of a transaction.
    pub fn pages<'a>(&'a self, commit: &'a WalCommit) -> CommitPages<'a> {
        let in_memory = self.open.iter().take(commit.numbers.len()).map(BufferedFrame::page).collect();
        CommitPages::new(commit.size, &commit.numbers, in_memory, Some(&self.spilled))
    }

    /// Records that the cluster has committed the transaction, and frees the pages of the previous
    /// transaction.
    pub fn mark_sent(&mut self, commit: &WalCommit) {
        self.last = std::mem::take(&mut self.open);
        self.last.truncate(commit.numbers.len());
        self.committed.extend(&commit.numbers);
        self.spilled.truncate(self.committed.len());
        self.last_header = commit.header;
        self.has_committed = true;
    }

    /// Ends the write transaction, and drops any frames that were not committed.
    pub fn end_write(&mut self) {
        self.open = Vec::new();
        self.spilled.truncate(self.committed.len());
        self.has_committed = false;
    }

    /// Frees the pages of the last commit. Call this when the read transaction ends, or earlier if the main
    /// file has those pages.
    pub fn free_last_commit(&mut self) {
        self.last = Vec::new();
        if self.has_spilled_commit() {
            self.spilled.truncate(0);
        }
    }

    /// Serves a read of SQLite by filling `buffer`. If SQLite reads the page of a frame that has been
    /// freed, returns the page number instead, and the caller must read that page from the database.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<Option<u32>, Error> {
        let length = buffer.len();
        let in_header =
            usize::try_from(offset).ok().and_then(|start| self.header.get(start..)?.get(..length));
        if let Some(bytes) = in_header {
            buffer.copy_from_slice(bytes);
            return Ok(None);
        }
        let (frame, part) = locate(offset, length).ok_or_else(|| unexpected(offset, length))?;
        let is_page = part == (FRAME_HEADER_BYTES..FRAME_BYTES);
        if part.end <= FRAME_HEADER_BYTES && frame + 1 == self.committed.len() {
            buffer.copy_from_slice(&self.last_header[part]);
        } else if let Some(frame) = self.in_memory(frame) {
            buffer.copy_from_slice(&frame.bytes[part]);
        } else if self.spilled.frames.contains(&frame) && (is_page || !self.has_committed) {
            self.spilled.read(frame, part.start, buffer)?;
        } else if is_page {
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
    for &[a, b, c, d, e, f, g, h] in bytes.as_chunks().0 {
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
