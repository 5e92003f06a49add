//! Buffers for direct I/O, which requires that the size, the position in the file and the address in memory
//! are multiples of [`BLOCK_SIZE`].

use rustix::io::Errno;
use std::io;

/// Unit of direct I/O in bytes. Disks have blocks of 512 or 4096 bytes.
pub(super) const BLOCK_SIZE: usize = 4096;

/// Buffer whose content begins at a multiple of [`BLOCK_SIZE`] in memory.
#[derive(Default)]
pub(super) struct Blocks {
    /// Content, preceded by `start` unused bytes for the alignment.
    bytes: Vec<u8>,
    start: usize,
}

impl Blocks {
    /// Creates a buffer of zeros, with a size of at least `size` bytes, rounded up to whole blocks.
    pub(super) fn zeros(size: usize) -> Blocks {
        let mut blocks = Blocks::default();
        blocks.reserve(size).resize(size, 0);
        blocks.pad();
        blocks
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn clear(&mut self) {
        self.bytes.truncate(self.start);
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub(super) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }

    /// Allocates the memory that [`Blocks::reserve`] needs for `additional` bytes. Fails if there is none.
    pub(super) fn try_reserve(&mut self, additional: usize) -> io::Result<()> {
        let size = (self.len() + additional).next_multiple_of(BLOCK_SIZE);
        if self.bytes.capacity() - self.start < size {
            let mut bytes = Vec::new();
            bytes.try_reserve_exact(size + BLOCK_SIZE).map_err(|_| Errno::NOMEM)?;
            self.move_to(bytes);
        }
        Ok(())
    }

    /// Makes room for `additional` bytes, which the caller may append to the returned vector.
    pub(super) fn reserve(&mut self, additional: usize) -> &mut Vec<u8> {
        let size = (self.len() + additional).next_multiple_of(BLOCK_SIZE);
        if self.bytes.capacity() - self.start < size {
            self.move_to(Vec::with_capacity(size + BLOCK_SIZE));
        }
        &mut self.bytes
    }

    /// Appends zeros up to the end of the last block.
    pub(super) fn pad(&mut self) {
        let size = self.len().next_multiple_of(BLOCK_SIZE);
        self.reserve(size - self.len());
        self.bytes.resize(self.start + size, 0);
        if self.bytes.as_ptr().align_offset(BLOCK_SIZE) != self.start % BLOCK_SIZE {
            // The caller has appended more than was reserved, and the vector was reallocated.
            self.move_to(Vec::with_capacity(size + BLOCK_SIZE));
        }
    }

    /// Keeps only the bytes of this range and moves them to the beginning.
    pub(super) fn keep(&mut self, range: std::ops::Range<usize>) {
        self.bytes.copy_within(self.start + range.start..self.start + range.end, self.start);
        self.bytes.truncate(self.start + range.len());
    }

    /// Frees the memory that the content does not need.
    pub(super) fn shrink(&mut self) {
        self.move_to(Vec::with_capacity(self.len() + BLOCK_SIZE));
    }

    fn move_to(&mut self, mut bytes: Vec<u8>) {
        let start = bytes.as_ptr().align_offset(BLOCK_SIZE);
        bytes.resize(start, 0);
        bytes.extend_from_slice(self.as_slice());
        (self.bytes, self.start) = (bytes, start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_aligned(blocks: &Blocks) -> bool {
        blocks.as_slice().as_ptr().align_offset(BLOCK_SIZE) == 0
    }

    #[test]
    fn blocks_stay_aligned_however_they_grow() {
        let mut blocks = Blocks::default();
        let mut expected = Vec::new();
        for size in [1, 4095, 4096, 4097, 100_000, 0] {
            let bytes = vec![size as u8; size];
            blocks.reserve(size).extend_from_slice(&bytes);
            expected.extend_from_slice(&bytes);
            assert!(is_aligned(&blocks));
            assert_eq!(blocks.as_slice(), expected);
        }
        blocks.pad();
        expected.resize(expected.len().next_multiple_of(BLOCK_SIZE), 0);
        assert_eq!(blocks.as_slice(), expected);
        blocks.keep(4096..5000);
        assert_eq!(blocks.as_slice(), &expected[4096..5000]);
        assert!(is_aligned(&blocks));
    }

    #[test]
    fn blocks_are_aligned_even_if_more_was_appended_than_reserved() {
        for size in [1, BLOCK_SIZE, 3 * BLOCK_SIZE, 1 << 20] {
            let mut blocks = Blocks::default();
            blocks.reserve(0).resize(size, 7);
            blocks.pad();
            assert!(is_aligned(&blocks) && blocks.len().is_multiple_of(BLOCK_SIZE));
            assert!(blocks.as_slice()[..size].iter().all(|byte| *byte == 7), "{size}");
        }
    }
}
