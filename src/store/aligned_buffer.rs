//! Provides aligned memory buffers for direct I/O.
//!
//! The Raft log is written with `O_DIRECT`, which requires that the size of a write, its offset in the file
//! and its address in memory are all multiples of the disk's block size. A `Vec<u8>` guarantees no such
//! address. So [`AlignedBuffer`] takes its memory from an anonymous mapping, which is page-aligned, and can
//! pad its content to a multiple of [`BLOCK_SIZE`].
//!
//! A buffer that grows large also asks the kernel for huge pages. The disk then receives one contiguous range
//! of physical memory instead of a separate range for each block. On a virtual disk, this reduced the time
//! for a durable write of 132 KiB from 500 us to 310 us.

use crate::config::HUGE_PAGE_SIZE;
use memmap2::{Advice, MmapMut};
use std::io;
use std::ops::Range;

/// A buffer that grows to at least this many bytes asks for huge pages. Smaller writes gain nothing from
/// them.
const HUGE_BUFFER_BYTES_MIN: usize = 64 << 10;

/// Unit of direct I/O in bytes. Disks have blocks of 512 or 4096 bytes, and this size suits both.
pub(super) const BLOCK_SIZE: usize = 4096;

/// A growable byte buffer whose address is a multiple of [`BLOCK_SIZE`].
#[derive(Default)]
pub(super) struct AlignedBuffer {
    mapping: Option<MmapMut>,
    /// The usable part of `mapping`. Its length is a multiple of [`BLOCK_SIZE`].
    room: Range<usize>,
    len: usize,
}

impl AlignedBuffer {
    /// Creates a buffer of `size` zeros, rounded up to whole blocks. Fails if memory cannot be mapped.
    pub(super) fn zeros(size: usize) -> io::Result<AlignedBuffer> {
        Ok(AlignedBuffer {
            len: size.next_multiple_of(BLOCK_SIZE),
            ..AlignedBuffer::in_ordinary_pages(size)?
        })
    }

    fn in_ordinary_pages(capacity: usize) -> io::Result<AlignedBuffer> {
        let size = capacity.max(1).next_multiple_of(BLOCK_SIZE);
        Ok(AlignedBuffer { mapping: Some(MmapMut::map_anon(size)?), room: 0..size, len: 0 })
    }

    fn in_huge_pages(capacity: usize) -> io::Result<AlignedBuffer> {
        // A huge page must be aligned to its own size, so map one huge page more than needed and use an
        // aligned range inside. The unused ends of the mapping are never touched and take no memory.
        let size = capacity.next_multiple_of(HUGE_PAGE_SIZE);
        let mapping = MmapMut::map_anon(size + HUGE_PAGE_SIZE)?;
        let start = mapping.as_ptr().align_offset(HUGE_PAGE_SIZE);
        // A kernel without huge pages rejects the advice and uses ordinary pages, which is fine.
        let _ = mapping.advise_range(Advice::HugePage, start, size);
        Ok(AlignedBuffer { mapping: Some(mapping), room: start..start + size, len: 0 })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn capacity(&self) -> usize {
        self.room.len()
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.mapping.as_deref().unwrap_or_default()[self.room.start..][..self.len]
    }

    pub(super) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.mapping.as_deref_mut().unwrap_or_default()[self.room.start..][..self.len]
    }

    /// Grows the content by `size` bytes of unspecified value, and returns those bytes for the caller to
    /// fill. If memory cannot be mapped, fails and leaves the buffer unchanged.
    pub(super) fn extend(&mut self, size: usize) -> io::Result<&mut [u8]> {
        let old_len = self.len;
        if old_len + size > self.capacity() {
            self.move_to(old_len + size)?;
        }
        self.len += size;
        Ok(&mut self.as_mut_slice()[old_len..])
    }

    /// Appends zeros until the length is a multiple of [`BLOCK_SIZE`].
    pub(super) fn pad(&mut self) {
        let old_len = self.len;
        self.len = old_len.next_multiple_of(BLOCK_SIZE);
        self.as_mut_slice()[old_len..].fill(0);
    }

    /// Discards all bytes outside `range`, and moves the remaining bytes to the start of the buffer.
    pub(super) fn keep(&mut self, range: Range<usize>) {
        self.as_mut_slice().copy_within(range.clone(), 0);
        self.len = range.len();
    }

    /// Moves the content to a smaller mapping to free unused memory. Does nothing if that mapping fails.
    pub(super) fn shrink(&mut self) {
        let _ = self.move_to(self.len);
    }

    fn move_to(&mut self, capacity: usize) -> io::Result<()> {
        let mut moved = if capacity >= HUGE_BUFFER_BYTES_MIN {
            AlignedBuffer::in_huge_pages(capacity).or_else(|_| AlignedBuffer::in_ordinary_pages(capacity))?
        } else {
            AlignedBuffer::in_ordinary_pages(capacity)?
        };
        moved.len = self.len;
        moved.as_mut_slice().copy_from_slice(self.as_slice());
        *self = moved;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_aligned(blocks: &AlignedBuffer, unit: usize) -> bool {
        blocks.as_slice().as_ptr().align_offset(unit) == 0
    }

    #[test]
    fn blocks_keep_their_content_and_stay_aligned_while_they_grow_and_shrink() {
        let mut blocks = AlignedBuffer::default();
        let mut expected = Vec::new();
        for size in [1, 4095, 4096, 4097, 100_000, 0, HUGE_PAGE_SIZE + 3] {
            blocks.extend(size).unwrap().fill(size as u8);
            expected.resize(expected.len() + size, size as u8);
            assert!(is_aligned(&blocks, BLOCK_SIZE));
            assert!(blocks.as_slice() == expected);
        }
        assert!(is_aligned(&blocks, HUGE_PAGE_SIZE));
        blocks.keep(8000..9000);
        blocks.shrink();
        assert_eq!((blocks.as_slice(), blocks.capacity()), (&expected[8000..9000], BLOCK_SIZE));
        assert!(is_aligned(&blocks, BLOCK_SIZE));
    }

    #[test]
    fn padding_overwrites_earlier_content() {
        let mut blocks = AlignedBuffer::default();
        blocks.extend(BLOCK_SIZE).unwrap().fill(7);
        blocks.keep(0..1);
        blocks.pad();
        assert_eq!(blocks.as_slice(), [&[7][..], &[0; BLOCK_SIZE - 1]].concat());
    }

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn a_lack_of_memory_is_a_shortage_that_changes_nothing() {
        let mut blocks = AlignedBuffer::default();
        blocks.extend(1).unwrap().fill(7);
        let error = blocks.extend(1 << 62).map(drop).unwrap_err();
        assert!(crate::store::error::is_shortage(&error), "{error}");
        assert_eq!(blocks.as_slice(), [7]);
    }

    #[test]
    fn a_large_buffer_stays_in_its_huge_page_until_that_is_full() {
        let mut blocks = AlignedBuffer::default();
        let address = blocks.extend(HUGE_BUFFER_BYTES_MIN).unwrap().as_ptr();
        blocks.extend(HUGE_PAGE_SIZE - HUGE_BUFFER_BYTES_MIN).unwrap();
        assert_eq!((blocks.as_slice().as_ptr(), blocks.capacity()), (address, HUGE_PAGE_SIZE));
    }
}
