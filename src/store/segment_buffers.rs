//! Reads whole log files (segments) into memory through a reusable buffer.
//!
//! A node that starts, or that serves old entries, reads many segments of up to 8 MiB in a row. With a fresh
//! buffer for each file, page faults would dominate: the kernel takes five times as long to map new pages as
//! to copy a cached file into them. So a large segment is read into huge pages, and that buffer is reused for
//! the next segment.
//!
//! The parsed entries are slices of the buffer, so the buffer must not be overwritten while an entry is
//! alive. It becomes available for reuse only when the last `Bytes` that refers to it is dropped.

use super::aligned_buffer::AlignedBuffer;
use super::fs::Fs;
use crate::config::{HUGE_PAGE_SIZE, SEGMENT_SIZE};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

/// The slot for one unused buffer of at most [`SEGMENT_SIZE`] bytes.
type Spare = Mutex<Option<AlignedBuffer>>;

/// Reads one segment after another, reusing a buffer. Dropping this value frees the unused buffer; a buffer
/// that entries still refer to is freed with the last such entry.
#[derive(Default)]
pub(super) struct SegmentBuffers {
    spare: Arc<Spare>,
}

/// A buffer with the content of a file. When it is dropped, the buffer returns to the `spare` slot.
struct Filled {
    blocks: AlignedBuffer,
    spare: Weak<Spare>,
}

impl AsRef<[u8]> for Filled {
    fn as_ref(&self) -> &[u8] {
        self.blocks.as_slice()
    }
}

impl Drop for Filled {
    fn drop(&mut self) {
        let Some(spare) = self.spare.upgrade() else { return };
        if self.blocks.capacity() <= SEGMENT_SIZE {
            // The Raft thread may take this lock, so unmap the displaced buffer only after the lock is
            // released.
            let other = spare.lock().replace(std::mem::take(&mut self.blocks));
            drop(other);
        }
    }
}

impl SegmentBuffers {
    /// Reads the whole file `path`, which must not be growing. The buffer behind the result is at most twice
    /// as large as the file.
    pub(super) fn read(&self, fs: &dyn Fs, path: &Path) -> io::Result<Bytes> {
        let size = fs.size(path).ok().and_then(|size| usize::try_from(size).ok());
        let Some(size) = size.filter(|size| *size >= HUGE_PAGE_SIZE) else {
            return fs.read(path).map(Bytes::from);
        };
        let file = fs.open_read(path)?;
        let spare = self.spare.lock().take();
        let fits = |blocks: &AlignedBuffer| (size..=size.saturating_mul(2)).contains(&blocks.capacity());
        let mut blocks = spare.filter(fits).unwrap_or_default();
        blocks.keep(0..0);
        let content = blocks.extend(size)?;
        let mut filled = 0;
        while filled < size {
            match file.read_at(&mut content[filled..], filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // Return only the bytes that were read. If the file has shrunk, the rest of the buffer still holds
        // valid batches of another segment.
        Ok(Bytes::from_owner(Filled { blocks, spare: Arc::downgrade(&self.spare) }).slice(..filled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fs::Disk;

    fn read(buffers: &SegmentBuffers, size: usize, byte: u8) -> Bytes {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), vec![byte; size]).unwrap();
        let bytes = buffers.read(&Disk, file.path()).unwrap();
        assert!(bytes == vec![byte; size], "{size} bytes");
        bytes
    }

    #[test]
    fn a_buffer_is_used_again_when_no_part_of_it_is_needed() {
        let buffers = SegmentBuffers::default();
        let part = read(&buffers, HUGE_PAGE_SIZE + 9, 1).slice(..4);
        let second = read(&buffers, HUGE_PAGE_SIZE + 9, 2);
        assert_eq!(part, [1; 4][..]);
        assert!(buffers.spare.lock().is_none());
        let address = part.as_ptr();
        drop(part);
        assert!(buffers.spare.lock().is_some());
        assert_eq!(read(&buffers, HUGE_PAGE_SIZE + 1, 3).as_ptr(), address);
        drop(buffers);
        assert_eq!(second[HUGE_PAGE_SIZE], 2);
    }

    #[test]
    fn a_huge_buffer_is_not_kept_and_a_large_one_is_not_spent_on_a_small_file() {
        let buffers = SegmentBuffers::default();
        let spare_size = || buffers.spare.lock().as_ref().map(AlignedBuffer::capacity);
        for (size, spare) in [
            (0, None),
            (SEGMENT_SIZE + 1, None),
            (SEGMENT_SIZE, Some(SEGMENT_SIZE)),
            (HUGE_PAGE_SIZE, Some(HUGE_PAGE_SIZE)),
        ] {
            read(&buffers, size, 7);
            assert_eq!(spare_size(), spare, "after {size} bytes");
        }
    }
}
