//! WAL-index of one connection (the file `-shm`), without input and output.
//!
//! SQLite maps this file, so its true content is in the kernel's cache. This is the copy to which the kernel
//! writes back, and from which it reads after an eviction. The mount changes only the header, in both places.
//!
//! A write-back of the old header can arrive after that. So each header of the mount has a new stamp, in
//! words that SQLite does not use but preserves, and a header with another stamp is not taken.

use dqlite::tooling::main_file::{REGION_BYTES, STAMP_OFFSETS, START_BYTES, start_for_empty_wal};

/// Most frames of a WAL. Only a query that stays open across many commits comes near it.
pub const FRAMES_MAX: usize = 4 << 20;
/// Largest file. SQLite needs 8 bytes for each frame, and grows the file by regions or by pages of memory.
const BYTES_MAX: usize = 8 * FRAMES_MAX + 32 * REGION_BYTES;

/// Bytes of the file.
pub struct Index {
    bytes: Vec<u8>,
    stamp: u32,
}

impl Index {
    /// Returns the index of an empty WAL. Its header is valid, so that SQLite never runs recovery.
    pub fn new() -> Index {
        let mut index = Index { bytes: vec![0; REGION_BYTES], stamp: 0 };
        index.restart(0);
        index
    }

    /// Writes the header of an empty WAL for a database of so many pages, and returns it for the kernel.
    pub fn restart(&mut self, pages: u32) -> [u8; START_BYTES] {
        self.stamp = self.stamp.wrapping_add(1);
        let start = start_for_empty_wal(pages, self.stamp);
        self.bytes[..START_BYTES].copy_from_slice(&start);
        start
    }

    /// Returns the size of the file.
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Returns at most `length` bytes.
    pub fn read(&self, offset: u64, length: usize) -> &[u8] {
        let rest = usize::try_from(offset).ok().and_then(|start| self.bytes.get(start..)).unwrap_or_default();
        &rest[..length.min(rest.len())]
    }

    /// Stores bytes, apart from an outdated header. Returns false if the file would get too large.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        if offset.saturating_add(bytes.len() as u64) > BYTES_MAX as u64 {
            return false;
        }
        let start = offset as usize;
        let end = start + bytes.len();
        if end > self.bytes.len() {
            self.bytes.resize(end, 0);
        }
        let stamp = self.stamp.to_ne_bytes();
        let is_current = start == 0 && STAMP_OFFSETS.iter().all(|&at| bytes.get(at..at + 4) == Some(&stamp));
        let first = if is_current { start } else { START_BYTES.clamp(start, end) };
        self.bytes[first..end].copy_from_slice(&bytes[first - start..]);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first page after SQLite has committed a frame.
    fn after_commit(index: &Index) -> Vec<u8> {
        let mut page = index.read(0, 4096).to_vec();
        page[16] = 1;
        page[START_BYTES] = 7;
        page
    }

    #[test]
    fn a_write_back_of_the_current_header_is_taken() {
        let mut index = Index::new();
        let page = after_commit(&index);
        assert!(index.write(0, &page));
        assert_eq!(index.read(0, 4096), page);
    }

    #[test]
    fn a_late_or_torn_write_back_does_not_undo_a_new_header() {
        for new_bytes in [0, 48, 96, START_BYTES - 4] {
            let mut index = Index::new();
            let mut page = after_commit(&index);
            let header = index.restart(5);
            page[..new_bytes].copy_from_slice(&header[..new_bytes]);
            page[96] = 1;
            assert!(index.write(0, &page));
            assert_eq!(index.read(0, START_BYTES), header);
            assert_eq!(index.read(START_BYTES as u64, 1), [7]);
        }
    }

    #[test]
    fn the_file_grows_up_to_its_limit() {
        let mut index = Index::new();
        assert!(index.write(2 * REGION_BYTES as u64 - 1, &[0]));
        assert!(!index.write(BYTES_MAX as u64, &[0]) && !index.write(u64::MAX, &[0]));
        assert_eq!(index.size(), 2 * REGION_BYTES as u64);
        assert!(index.read(u64::MAX, 1).is_empty());
    }
}
