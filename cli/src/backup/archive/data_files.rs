//! Reads and writes the two kinds of data file of a continuous backup.
//!
//! A *base backup* is a compressed copy of a whole database. A *change file* has the pages that a series of
//! later transactions wrote. A restore decompresses a base backup, and writes the pages of the change files
//! over it. Both kinds of file are standard LZ4 frames with checksums, so the readers here detect a file that
//! is corrupt or truncated.
//!
//! ```text
//! base backup   LZ4 frame of an SQLite file
//! change file   LZ4 frame of (change, ..., change, u64 zero), trailer
//! change        u64 index, u64 time, u64 n, n x u64 page number, n x page
//! trailer       u32 0x184d2a50, u32 8, u64 digest
//! ```
//!
//! All numbers are little-endian. A change is one transaction, with its Raft log index and its commit time in
//! milliseconds since 1970. The [digest] is a checksum of the whole database after the last change, with
//! which a restore checks its result. The trailer has the form of an LZ4 skippable frame, so other LZ4 tools
//! ignore it.
//!
//! [digest]: ../../../../docs/internals/glossary.md#digest

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::PathBuf;

use dqlite::Change;
use dqlite::tooling::compression::lz4_decoder;
use lz4_flex::frame::{BlockMode, FrameDecoder, FrameEncoder, FrameInfo};

use super::contents::{ChangeFileRange, Point};
use super::digest::{DatabasePage, DigestChange, PAGE_SIZE, RunningDigest};
use crate::backup::encryption::{BackupId, EncryptingSink, EncryptionKey, Plaintext};
use crate::files::{create, remove};
use crate::output::progress::ProgressLine;

/// Upper limit for the number of pages in one change, used to detect a corrupt file. No response of a server
/// has that many pages.
const PAGES_MAX: u64 = 1 << 23;
/// Number of bytes of a base backup that are read together.
const CHUNK_SIZE: usize = 64 * PAGE_SIZE;
/// Offset of the number of pages in the header of an SQLite file.
const PAGE_COUNT_OFFSET: usize = 28;
/// The bytes of the trailer before the digest: the magic number and the size of a skippable frame.
const TRAILER: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 8, 0, 0, 0];
/// Offset of the flags byte in an LZ4 frame, and the flag for independent blocks.
const FLAGS_OFFSET: usize = 4;
const INDEPENDENT_BLOCKS: u8 = 0x20;

/// Returns a writer for an LZ4 frame that has checksums of each block and of the whole content.
pub fn encoder<W: Write>(out: W, mode: BlockMode) -> FrameEncoder<BufWriter<W>> {
    let info = FrameInfo::new().content_checksum(true).block_checksums(true).block_mode(mode);
    FrameEncoder::with_frame_info(info, BufWriter::new(out))
}

type Decoder = BufReader<FrameDecoder<EofIsError>>;

fn decoder(file: Plaintext) -> Decoder {
    BufReader::with_capacity(16 * PAGE_SIZE, FrameDecoder::new(EofIsError { file, start: Vec::new() }))
}

/// A reader that treats the end of its file as an error.
///
/// The LZ4 decoder would accept an empty file, and not say that a frame is cut off. In an intact file, it
/// finds the frame's end marker and never reads up to the end of the file.
struct EofIsError {
    file: Plaintext,
    /// The first bytes of the file, up to and including the LZ4 flags.
    start: Vec<u8>,
}

impl Read for EofIsError {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.file.read(out)? {
            0 if !out.is_empty() => Err(io::Error::other("it is cut off")),
            size => {
                self.start.extend(out[..size].iter().take(FLAGS_OFFSET + 1 - self.start.len()));
                Ok(size)
            }
        }
    }
}

/// Reads the pages of a base backup in order, computes their digest, and shows the progress.
pub struct BaseBackupReader {
    from: Box<dyn BufRead + Send>,
    /// The digest of the pages that were read so far.
    pub digest: RunningDigest,
    /// Size of the database in bytes, according to page 1.
    size: u64,
    has_ended: bool,
    progress: ProgressLine,
}

impl BaseBackupReader {
    /// Starts to read `file`, a base backup of `database` that is already decrypted.
    pub fn new(file: Plaintext, database: &str) -> BaseBackupReader {
        BaseBackupReader {
            from: lz4_decoder(Box::new(EofIsError { file, start: Vec::new() })),
            digest: RunningDigest::default(),
            size: 0,
            has_ended: false,
            progress: ProgressLine::if_slow(&format!("reading the backup of {database}")),
        }
    }

    /// Returns the bytes of the next pages. Returns no bytes at the end of the file, once the checksum of the
    /// content has been verified.
    pub fn next_pages(&mut self) -> io::Result<Vec<u8>> {
        let mut chunk = Vec::with_capacity(CHUNK_SIZE);
        while chunk.len() < CHUNK_SIZE && !self.has_ended {
            let decoded = self.from.fill_buf()?;
            let size = decoded.len().min(CHUNK_SIZE - chunk.len());
            chunk.extend_from_slice(&decoded[..size]);
            self.from.consume(size);
            self.has_ended = size == 0;
        }
        let (pages, []) = chunk.as_chunks::<PAGE_SIZE>() else {
            return Err(io::Error::other("it ends inside a page"));
        };
        if self.digest.size() == 0 {
            let count = pages.first().and_then(|page| page[PAGE_COUNT_OFFSET..].first_chunk());
            let count = count.ok_or_else(|| io::Error::other("it is empty"))?;
            self.size = u64::from(u32::from_be_bytes(*count)) * PAGE_SIZE as u64;
        }
        for page in pages {
            self.digest.push(page);
        }
        self.progress.update(self.digest.size(), self.size);
        Ok(chunk)
    }

    /// Reads the whole file to verify its checksums, and returns the digest of the database.
    pub fn check(mut self) -> io::Result<RunningDigest> {
        while !self.next_pages()?.is_empty() {}
        Ok(self.digest)
    }
}

/// The header of one transaction in a change file.
pub struct ChangeHeader {
    pub index: u64,
    /// Time by which the transaction was committed, in milliseconds since 1970.
    pub time_ms: u64,
    /// Page numbers of the pages that follow the header, in order.
    pub numbers: Vec<u32>,
}

/// Reads the transactions of a change file in order.
pub struct ChangeFileReader {
    from: Decoder,
    /// Index of the last transaction read, and the index at which the file ends according to its name.
    last: u64,
    end: u64,
}

impl ChangeFileReader {
    /// Starts to read `file`, which is already decrypted and must cover the range `change_file`.
    pub fn new(file: Plaintext, change_file: ChangeFileRange) -> ChangeFileReader {
        ChangeFileReader { from: decoder(file), last: change_file.after, end: change_file.end.index() }
    }

    fn word(&mut self) -> io::Result<u64> {
        let mut word = [0; 8];
        self.from.read_exact(&mut word)?;
        Ok(u64::from_le_bytes(word))
    }

    /// Reads the header of the next transaction, or returns `None` after the last transaction. The caller
    /// must read all pages of a transaction with [`ChangeFileReader::page`] before it calls this method
    /// again.
    pub fn change(&mut self) -> io::Result<Option<ChangeHeader>> {
        let index = self.word()?;
        if index == 0 {
            return Ok(None);
        }
        let time_ms = self.word()?;
        let count = self.word()?;
        if index <= self.last || index > self.end || count > PAGES_MAX {
            return Err(io::Error::other(format!(
                "it has an invalid record for index {index} after index {}",
                self.last
            )));
        }
        self.last = index;
        let number = |_| {
            let number = u32::try_from(self.word()?).ok().filter(|number| *number > 0);
            number.ok_or_else(|| io::Error::other("it has an impossible page number"))
        };
        Ok(Some(ChangeHeader { index, time_ms, numbers: (0..count).map(number).collect::<io::Result<_>>()? }))
    }

    /// Reads the next page of the current transaction.
    pub fn page(&mut self, page: &mut DatabasePage) -> io::Result<()> {
        self.from.read_exact(page)
    }

    /// Checks the rest of the file after the last transaction. Returns the digest from the trailer, or `None`
    /// for a file of format version 1.
    ///
    /// Change files of format version 1 have no trailer, but a newer file without a trailer has been
    /// truncated and must be refused. A flag in the LZ4 header tells the two cases apart. Version 1
    /// compresses each LZ4 block independently, whereas later versions use linked blocks. So a change file
    /// with linked blocks must have a trailer.
    pub fn finish(mut self) -> io::Result<Option<u64>> {
        // The decoder verifies the checksum of the content only when asked for more than the last byte.
        let is_whole = self.from.fill_buf()?.is_empty();
        let EofIsError { file, start } = self.from.into_inner().into_inner();
        let may_lack_trailer = start.get(FLAGS_OFFSET).is_some_and(|flags| flags & INDEPENDENT_BLOCKS != 0);
        let mut rest = Vec::new();
        file.take(17).read_to_end(&mut rest)?;
        match rest.strip_prefix(&TRAILER).map(<[u8; 8]>::try_from) {
            None if is_whole && rest.is_empty() && may_lack_trailer => Ok(None),
            Some(Ok(digest)) if is_whole => Ok(Some(u64::from_le_bytes(digest))),
            _ => Err(io::Error::other("it does not end with a valid trailer")),
        }
    }

    /// Reads the whole file and discards the content, to verify its structure and checksums. Returns the
    /// result of [`ChangeFileReader::finish`].
    pub fn check(mut self) -> io::Result<Option<u64>> {
        let mut page = [0; PAGE_SIZE];
        while let Some(head) = self.change()? {
            for _ in &head.numbers {
                self.page(&mut page)?;
            }
        }
        self.finish()
    }
}

/// Writes a change file under a temporary name. Dropping the writer removes the file, unless the file has
/// been moved to its final name.
pub struct ChangeFileWriter {
    pub path: PathBuf,
    after: u64,
    /// Index of the last transaction written, or `after` if there is none.
    pub(super) last: u64,
    size: usize,
    out: FrameEncoder<BufWriter<EncryptingSink>>,
}

impl ChangeFileWriter {
    /// Creates a file at `path` for the transactions after the index `after`. With a `key`, the file is
    /// encrypted.
    pub fn create(
        path: PathBuf,
        after: u64,
        key: Option<&'static EncryptionKey>,
    ) -> io::Result<ChangeFileWriter> {
        remove(&path);
        let sink = EncryptingSink::new(create(&path)?, key).inspect_err(|_| remove(&path))?;
        Ok(ChangeFileWriter { out: encoder(sink, BlockMode::Linked), path, after, last: after, size: 0 })
    }

    /// Returns the number of bytes written so far, before compression.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Appends a transaction that had been committed by `time_ms`, and returns its effect on the digest.
    ///
    /// The client keeps the pages of a very large transaction in a temporary file, and leaves them empty in
    /// `change`. `next_spooled` must read the next such page. After an error, the change file must be
    /// discarded.
    pub fn add(
        &mut self,
        change: &Change,
        time_ms: u64,
        mut next_spooled: impl FnMut(&mut DatabasePage) -> io::Result<()>,
    ) -> io::Result<DigestChange> {
        let numbers = change.pages.iter().map(|(number, _)| *number).collect();
        self.write_header(&ChangeHeader { index: change.position.index, time_ms, numbers })?;
        let mut step = DigestChange::new(change.position.index);
        let mut spooled = [0; PAGE_SIZE];
        for (number, content) in &change.pages {
            if content.is_empty() {
                next_spooled(&mut spooled)?;
            }
            let page = content.first_chunk().unwrap_or(&spooled);
            step.write(*number, page);
            self.write(page)?;
        }
        Ok(step)
    }

    /// Starts a transaction. The caller must then pass each of its pages to [`ChangeFileWriter::write`].
    pub(super) fn write_header(&mut self, head: &ChangeHeader) -> io::Result<()> {
        self.last = head.index;
        let numbers = head.numbers.iter().copied().map(u64::from);
        for word in [head.index, head.time_ms, head.numbers.len() as u64].into_iter().chain(numbers) {
            self.write(&word.to_le_bytes())?;
        }
        Ok(())
    }

    /// Appends bytes to the current transaction.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.size = self.size.saturating_add(bytes.len());
        self.out.write_all(bytes)
    }

    /// Returns the range that the file covers if it ends at `end`.
    pub fn until(&self, end: Point) -> ChangeFileRange {
        ChangeFileRange { after: self.after, end }
    }

    /// Completes the file. `digest` is the digest of the database after the last transaction. An encrypted
    /// file is also bound to `label` and to the backup id `backup_id`.
    pub fn finish(&mut self, digest: u64, label: &str, backup_id: Option<BackupId>) -> io::Result<()> {
        self.out.write_all(&[0; 8])?;
        self.out.try_finish()?;
        let file = self.out.get_mut();
        file.write_all(&[TRAILER, digest.to_le_bytes()].concat())?;
        file.flush()?;
        file.get_mut().finish(label, backup_id)
    }
}

impl Drop for ChangeFileWriter {
    fn drop(&mut self) {
        remove(&self.path);
    }
}
