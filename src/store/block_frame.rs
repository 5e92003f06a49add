//! Writes an LZ4 frame in which some blocks arrive already compressed.
//!
//! A new server receives all pages from its leader as LZ4 blocks, and must store them as a compressed
//! snapshot. Compressing the pages a second time would be the largest part of that server's work, but the
//! frame encoder of `lz4_flex` accepts only uncompressed data. So [`BlockFrameWriter`] writes the few fields
//! of the frame itself. It stores the leader's blocks as they are, and lets `lz4_flex` compress the rest.
//!
//! The result is a standard LZ4 frame, which liblz4 and thus C dqlite can read. Numbers are little-endian:
//!
//! ```text
//! magic number      the bytes 0x04 0x22 0x4d 0x18
//! FLG byte          0x6c: blocks are independent, and the frame has a content size and a content checksum
//! BD byte           0x60: a block holds up to 1 MiB
//! u64               size of the content
//! header checksum   the second byte of the XXH32 hash of the three fields before
//! blocks            for each: u32 size, whose highest bit means "not compressed", and then the bytes
//! u32               0, the end mark
//! u32               XXH32 hash of the content
//! ```

use super::snapshot::LZ4_MAGIC;
use std::hash::Hasher;
use std::io::{self, Write};
use twox_hash::XxHash32;

const FLG_AND_BD: [u8; 2] = [0x6c, 0x60];
/// The largest content of a block in bytes, as the BD byte announces.
const BLOCK_BYTES_MAX: usize = 1 << 20;
const NOT_COMPRESSED: u32 = 1 << 31;

/// Writes one LZ4 frame to `out`.
pub(super) struct BlockFrameWriter<W> {
    out: W,
    /// The content that waits for its block to fill.
    pending: Vec<u8>,
    /// A buffer for the compressed form of `pending`.
    compressed: Vec<u8>,
    checksum: XxHash32,
}

impl<W: Write> BlockFrameWriter<W> {
    /// Starts a frame for `content_bytes` of content. The caller must write exactly that much.
    pub(super) fn new(mut out: W, content_bytes: u64) -> io::Result<BlockFrameWriter<W>> {
        let descriptor = [&FLG_AND_BD[..], &content_bytes.to_le_bytes()].concat();
        out.write_all(&LZ4_MAGIC)?;
        out.write_all(&descriptor)?;
        out.write_all(&[XxHash32::oneshot(0, &descriptor).to_le_bytes()[1]])?;
        Ok(BlockFrameWriter {
            out,
            pending: Vec::new(),
            compressed: Vec::new(),
            checksum: XxHash32::with_seed(0),
        })
    }

    /// Appends `content`, given an LZ4 `block` that decompresses to `content` without a dictionary.
    pub(super) fn write_compressed(&mut self, content: &[u8], block: &[u8]) -> io::Result<()> {
        if !(1..=BLOCK_BYTES_MAX).contains(&content.len()) {
            return self.write_all(content);
        }
        self.flush()?;
        self.checksum.write(content);
        write_block(&mut self.out, content, block)
    }

    /// Completes the frame, and returns the destination.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        self.out.write_all(&[0; 4])?;
        self.out.write_all(&self.checksum.finish_32().to_le_bytes())?;
        Ok(self.out)
    }
}

impl<W: Write> Write for BlockFrameWriter<W> {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        let size = content.len().min(BLOCK_BYTES_MAX - self.pending.len());
        self.pending.extend_from_slice(&content[..size]);
        if self.pending.len() == BLOCK_BYTES_MAX {
            self.flush()?;
        }
        Ok(size)
    }

    /// Ends the current block.
    fn flush(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        self.compressed.resize(lz4_flex::block::get_maximum_output_size(self.pending.len()), 0);
        let size =
            lz4_flex::block::compress_into(&self.pending, &mut self.compressed).map_err(io::Error::other)?;
        self.checksum.write(&self.pending);
        write_block(&mut self.out, &self.pending, &self.compressed[..size])?;
        self.pending.clear();
        Ok(())
    }
}

/// Writes one block, as `compressed` or as `content`, whichever is shorter.
fn write_block(out: &mut impl Write, content: &[u8], compressed: &[u8]) -> io::Result<()> {
    let (bytes, flag) =
        if compressed.len() < content.len() { (compressed, 0) } else { (content, NOT_COMPRESSED) };
    out.write_all(&(bytes.len() as u32 | flag).to_le_bytes())?;
    out.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_decoder_reads_any_mixture_of_plain_and_compressed_parts() {
        let mut noise = vec![0; BLOCK_BYTES_MAX];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let parts =
            [vec![1; 40], vec![2; BLOCK_BYTES_MAX], vec![], noise, vec![3; BLOCK_BYTES_MAX + 1], vec![4]];
        let content = parts.concat();
        for parity in 0..2 {
            let mut writer = BlockFrameWriter::new(Vec::new(), content.len() as u64).unwrap();
            for (number, part) in parts.iter().enumerate() {
                match number % 2 == parity {
                    true => writer.write_compressed(part, &lz4_flex::block::compress(part)).unwrap(),
                    false => writer.write_all(part).unwrap(),
                }
            }
            let frame = writer.finish().unwrap();
            let mut decoded = Vec::new();
            lz4_flex::frame::FrameDecoder::new(&frame[..]).read_to_end(&mut decoded).unwrap();
            assert!(decoded == content && frame.len() < content.len() / 2);
        }
    }
}
