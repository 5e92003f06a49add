//! Writes frames as SQLite does, for the tests of the WAL and of the mount.

use super::{FRAME_BYTES, FRAME_HEADER_BYTES, HEADER_BYTES, MAGIC, PAGE_SIZE, checksum};

const SALTS: [u8; 8] = [1, 2, 3, 4, 5, 6, 7, 8];

/// Offset and bytes of a write.
pub type Write = (u64, Vec<u8>);

/// Order in which SQLite writes the parts of a frame.
#[derive(Debug, Clone, Copy)]
pub enum Order {
    HeaderFirst,
    PageFirst,
}

pub const ORDERS: [Order; 2] = [Order::HeaderFirst, Order::PageFirst];

/// Position of SQLite in its WAL. A copy is a savepoint.
#[derive(Clone, Copy)]
pub struct Writer {
    pub order: Order,
    pub is_big_endian: bool,
    pub frames: usize,
    pub sum: [u32; 2],
    /// Whether a page was overwritten, after which frames get no salts and checksums.
    pub has_overwritten: bool,
}

pub fn frame_offset(frame: usize) -> u64 {
    (HEADER_BYTES + frame * FRAME_BYTES) as u64
}

pub fn page_of_frame(frame: usize) -> u64 {
    frame_offset(frame) + FRAME_HEADER_BYTES as u64
}

pub fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

impl Writer {
    pub fn new(order: Order) -> Writer {
        Writer { order, is_big_endian: false, frames: 0, sum: [0; 2], has_overwritten: false }
    }

    /// Returns the writes of a frame whose page is filled with one byte. The first one begins the file.
    pub fn frame(&mut self, number: u32, content: u8, size: u32) -> Vec<Write> {
        let mut writes = Vec::new();
        if self.frames == 0 {
            let magic = MAGIC + u32::from(self.is_big_endian);
            let start = [&words(&[magic, 3_007_000, PAGE_SIZE as u32, 0])[..], &SALTS].concat();
            self.sum = checksum([0; 2], &start, self.is_big_endian);
            writes.push((0, [start, words(&self.sum)].concat()));
        }
        let page = vec![content; PAGE_SIZE];
        let mut header = words(&[number, size]);
        self.sum = checksum(checksum(self.sum, &header, self.is_big_endian), &page, self.is_big_endian);
        header.extend(if self.has_overwritten {
            vec![0; 16]
        } else {
            [&SALTS[..], &words(&self.sum)].concat()
        });
        let mut parts = [(frame_offset(self.frames), header), (page_of_frame(self.frames), page)];
        if let Order::PageFirst = self.order {
            parts.reverse();
        }
        self.frames += 1;
        writes.extend(parts);
        writes
    }
}
