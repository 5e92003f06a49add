//! Memory into which closed segments are read. The kernel takes five times as long to map new pages as to
//! copy a cached file into them. So a large segment is read into huge pages, and these are used again for
//! the next segment when nothing refers to the previous one any more.

use super::blocks::Blocks;
use super::fs::Fs;
use crate::config::{HUGE_PAGE_SIZE, SEGMENT_SIZE};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

/// Unused buffer, which has at most [`SEGMENT_SIZE`] bytes.
type Spare = Mutex<Option<Blocks>>;

/// Reader of one segment after the other. Dropping it frees the memory that no entry refers to.
#[derive(Default)]
pub(super) struct SegmentBuffers {
    spare: Arc<Spare>,
}

/// Buffer with the content of a file. It becomes the spare one when it is dropped.
struct Filled {
    blocks: Blocks,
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
            // The Raft thread takes this lock, so the other buffer is unmapped without it.
            let other = spare.lock().replace(std::mem::take(&mut self.blocks));
            drop(other);
        }
    }
}

impl SegmentBuffers {
    /// Reads a whole file that does not grow. The result keeps at most twice its size in memory.
    pub(super) fn read(&self, fs: &dyn Fs, path: &Path) -> io::Result<Bytes> {
        let size = fs.size(path).ok().and_then(|size| usize::try_from(size).ok());
        let Some(size) = size.filter(|size| *size >= HUGE_PAGE_SIZE) else {
            return fs.read(path).map(Bytes::from);
        };
        let file = fs.open_read(path)?;
        let spare = self.spare.lock().take();
        let fits = |blocks: &Blocks| (size..=size.saturating_mul(2)).contains(&blocks.capacity());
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
        // Beyond the end of a file that has shrunk, the buffer has valid batches of another segment.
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
        let spare_size = || buffers.spare.lock().as_ref().map(Blocks::capacity);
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
