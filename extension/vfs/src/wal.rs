//! The WAL of one connection. Only the frames of the open and of the last transaction are in memory.
//!
//! ```text
//!   header (32 bytes) | frames of ended transactions | sent frames | open frames
//!   frame: page number (4 bytes), size of the database if it commits or 0 (4), salts and checksums (16),
//!   page
//! ```
//!
//! SQLite reads no frame of an ended read transaction, because those are marked as checkpointed. It does read
//! sent ones while a cursor keeps its read transaction open across commits. But it reads only the newest
//! frame of a page, which equals the page of the database, so their page numbers are enough. The exception is
//! the last transaction: after a retried commit, the client may not know the state that it has led to.

use dqlite_client::main_file::codes::{FULL, IOERR_WRITE};
use dqlite_client::main_file::{Error, PAGE_SIZE, Page, error};
use dqlite_protocol::config::TRANSACTION_PAGES_MAX;

use super::memory;

const HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: usize = 24;
const FRAME_BYTES: u64 = (FRAME_HEADER_BYTES + PAGE_SIZE) as u64;
/// Most frames of a transaction. A page has one frame, apart from the last, which SQLite may write twice.
const OPEN_FRAMES_MAX: usize = TRANSACTION_PAGES_MAX as usize + 1;

/// Part of a frame. SQLite writes each with one call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Header,
    Page,
}

struct Frame {
    header: [u8; FRAME_HEADER_BYTES],
    page: Box<Page>,
}

impl Frame {
    fn word(&self, offset: usize) -> u32 {
        u32::from_be_bytes([0, 1, 2, 3].map(|position| self.header[offset + position]))
    }
}

/// Transaction whose last frame is complete.
#[derive(Debug, PartialEq, Eq)]
pub struct Commit {
    /// Size of the database in pages.
    pub size: u32,
    frames: usize,
}

/// Frames of a connection.
#[derive(Default)]
pub struct Wal {
    /// Number of the frames of ended read transactions.
    ended: usize,
    /// Page numbers of the frames that were committed in this read transaction.
    sent: Vec<u32>,
    /// The frames at the end of `sent` that belong to the last commit.
    last: Vec<Frame>,
    open: Vec<Frame>,
    /// The part that this SQLite writes first: up to 3.53 the header, later the page. The first write of a
    /// transaction tells, because it appends. Later ones may overwrite pages, or frames that were rolled
    /// back.
    first_part: Option<Part>,
    /// Position among the open frames of the header that the last write has stored.
    last_header: Option<usize>,
}

impl Wal {
    /// Returns the number of frames that were committed.
    pub fn committed_frames(&self) -> usize {
        self.ended + self.sent.len()
    }

    /// Returns the number of all frames.
    pub fn frames(&self) -> usize {
        self.committed_frames() + self.open.len()
    }

    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        HEADER_BYTES + self.frames() as u64 * FRAME_BYTES
    }

    /// Stores what SQLite writes. Returns the transaction if the write completes it.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<Option<Commit>, Error> {
        if offset == 0 && bytes.len() as u64 == HEADER_BYTES {
            *self = Wal::default();
            return Ok(None);
        }
        let (frame, part) = match (locate(offset), bytes.len()) {
            (Some((frame, 0)), FRAME_HEADER_BYTES) => (frame, Part::Header),
            (Some((frame, FRAME_HEADER_BYTES)), PAGE_SIZE) => (frame, Part::Page),
            _ => return Err(unexpected(offset, bytes.len())),
        };
        let Some(position) = frame.checked_sub(self.committed_frames()) else {
            // After a commit SQLite may correct checksums, which nobody verifies.
            return if part == Part::Header { Ok(None) } else { Err(unexpected(offset, bytes.len())) };
        };
        if position == self.open.len() {
            self.append()?;
        }
        let frame = self.open.get_mut(position).ok_or_else(|| unexpected(offset, bytes.len()))?;
        match part {
            Part::Header => frame.header.copy_from_slice(bytes),
            Part::Page => frame.page.copy_from_slice(bytes),
        }
        let header_before =
            std::mem::replace(&mut self.last_header, (part == Part::Header).then_some(position));
        let is_complete = match *self.first_part.get_or_insert(part) {
            Part::Header => part == Part::Page && header_before == Some(position),
            Part::Page => part == Part::Header,
        };
        let size = frame.word(4);
        Ok((is_complete && size != 0).then_some(Commit { size, frames: position + 1 }))
    }

    fn append(&mut self) -> Result<(), Error> {
        if self.open.len() == OPEN_FRAMES_MAX {
            let text = format!("a transaction can change at most {TRANSACTION_PAGES_MAX} pages: split it");
            return Err(error(FULL, text));
        }
        let is_full = self.open.len() == self.open.capacity();
        memory::check(if is_full { 2 * size_of_val(&*self.open) } else { 0 })?;
        self.open.push(Frame { header: [0; FRAME_HEADER_BYTES], page: Box::new([0; PAGE_SIZE]) });
        Ok(())
    }

    /// Returns the pages of a transaction with their numbers, in the order of the frames.
    pub fn pages(&self, commit: &Commit) -> Vec<(u32, &Page)> {
        self.open[..commit.frames].iter().map(|frame| (frame.word(0), &*frame.page)).collect()
    }

    /// Records that the cluster has the transaction, and frees the pages of the one before.
    pub fn mark_sent(&mut self, commit: &Commit) {
        self.last = std::mem::take(&mut self.open);
        self.last.truncate(commit.frames);
        self.sent.extend(self.last.iter().map(|frame| frame.word(0)));
        self.end_write();
    }

    /// Drops the frames that were not sent.
    pub fn end_write(&mut self) {
        self.open = Vec::new();
        self.first_part = None;
        self.last_header = None;
    }

    /// Forgets the frames that were sent.
    pub fn end_read(&mut self) {
        self.ended += std::mem::take(&mut self.sent).len();
        self.last = Vec::new();
    }

    /// Copies a part of a frame. For a page that is not in memory it returns the page's number instead.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<Option<u32>, Error> {
        let length = buffer.len();
        let inside = |&(_, start): &(usize, usize)| (start + length) as u64 <= FRAME_BYTES;
        let Some((frame, start)) = locate(offset).filter(inside) else {
            // The checksum in the header of the WAL, from which SQLite computes those of the frames.
            buffer.fill(0);
            return if offset + length as u64 <= HEADER_BYTES {
                Ok(None)
            } else {
                Err(unexpected(offset, length))
            };
        };
        let is_page = (start, length) == (FRAME_HEADER_BYTES, PAGE_SIZE);
        let position = frame.checked_sub(self.committed_frames() - self.last.len());
        if let Some(frame) = position.and_then(|position| self.last.iter().chain(&self.open).nth(position)) {
            if is_page {
                buffer.copy_from_slice(&*frame.page);
            } else {
                buffer.copy_from_slice(&[&frame.header[..], &frame.page[..]].concat()[start..start + length]);
            }
            return Ok(None);
        }
        if is_page {
            let number = frame.checked_sub(self.ended).and_then(|position| self.sent.get(position));
            return number.map(|number| Some(*number)).ok_or_else(|| unexpected(offset, length));
        }
        // SQLite corrects checksums after the commit, so an error would deny a transaction that the cluster
        // has. It may begin at a frame that was rolled back. Zeros are no commit when they come back.
        buffer.fill(0);
        Ok(None)
    }
}

/// Returns the frame at an offset, counted from 0, and the offset in it.
fn locate(offset: u64) -> Option<(usize, usize)> {
    let offset = offset.checked_sub(HEADER_BYTES)?;
    Some(((offset / FRAME_BYTES).try_into().ok()?, (offset % FRAME_BYTES) as usize))
}

fn unexpected(offset: u64, length: usize) -> Error {
    error(IOERR_WRITE, format!("this SQLite uses its WAL in an unknown way: {length} bytes at {offset}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(wal: &mut Wal, frame: u64, number: u32, size: u32) -> Option<Commit> {
        let bytes = [&number.to_be_bytes()[..], &size.to_be_bytes(), &[0; 16]].concat();
        wal.write(HEADER_BYTES + frame * FRAME_BYTES, &bytes).unwrap()
    }

    fn page(wal: &mut Wal, frame: u64, content: u8) -> Option<Commit> {
        wal.write(HEADER_BYTES + frame * FRAME_BYTES + 24, &[content; PAGE_SIZE]).unwrap()
    }

    fn contents(wal: &Wal, commit: &Commit) -> Vec<(u32, u8)> {
        wal.pages(commit).iter().map(|(number, page)| (*number, page[0])).collect()
    }

    #[test]
    fn a_commit_over_a_frame_that_was_rolled_back_waits_for_its_page() {
        let wal = &mut Wal::default();
        assert_eq!(
            [header(wal, 0, 7, 0), page(wal, 0, 1), header(wal, 1, 8, 0), page(wal, 1, 2)],
            [const { None }; 4]
        );
        assert_eq!([page(wal, 0, 3), header(wal, 0, 9, 9)], [None, None]);
        let commit = page(wal, 0, 4).unwrap();
        assert_eq!((commit.size, contents(wal, &commit)), (9, vec![(9, 4)]));
    }

    #[test]
    fn a_commit_waits_for_its_header_if_pages_come_first() {
        let wal = &mut Wal::default();
        assert_eq!(
            [page(wal, 0, 1), header(wal, 0, 7, 0), page(wal, 0, 2), page(wal, 1, 3)],
            [const { None }; 4]
        );
        let commit = header(wal, 1, 8, 9).unwrap();
        assert_eq!(contents(wal, &commit), [(7, 2), (8, 3)]);
        wal.mark_sent(&commit);
        assert_eq!(header(wal, 1, 8, 9), None, "a corrected checksum is no second commit");
        let commit = page(wal, 2, 4).or_else(|| header(wal, 2, 7, 9)).unwrap();
        wal.mark_sent(&commit);
        assert_eq!(wal.read(HEADER_BYTES + FRAME_BYTES + 24, &mut [0; PAGE_SIZE]).unwrap(), Some(8));
    }

    #[test]
    fn writes_of_an_unknown_shape_are_refused() {
        let wal = &mut Wal::default();
        assert!(wal.write(HEADER_BYTES, &[0; FRAME_BYTES as usize]).is_err());
        assert!(wal.write(HEADER_BYTES + FRAME_BYTES, &[0; 24]).is_err(), "a gap");
    }
}
