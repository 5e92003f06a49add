//! Writes and reads snapshot files, which hold the state of all databases at one index of the Raft log.
//!
//! A snapshot consists of two files: the *content*, which is opaque to this module and may be compressed with
//! LZ4, and a small `.meta` file with the cluster configuration. The format is that of [C dqlite]
//! (Canonical's original C implementation).
//!
//! A snapshot can be gigabytes large, so the content is streamed in both directions. Writing syncs every few
//! megabytes, because one large sync would delay the writes of the Raft log to the same disk. Both files are
//! written under temporary names, and the content is renamed last, so a crash never leaves a partial snapshot
//! that looks complete. Reading fails if the content does not match a size or checksum that was stored with
//! it. [`super::snapshot_writer`] decides which snapshots are kept.
//!
//! # Format
//!
//! The files are named `snapshot-T-I-S` and `snapshot-T-I-S.meta`. T and I are the term and the index of the
//! last log entry that the snapshot covers, and are stored only in the names. S is a timestamp.
//!
//! The `.meta` file has these fields, with little-endian numbers:
//!
//! ```text
//! offset   size   field
//! 0        8      format version, always 1
//! 8        4      CRC of the bytes from offset 16 to the end of the configuration
//! 12       4      zeros
//! 16       8      log index of the configuration
//! 24       8      C, the size of the configuration in bytes (at most 1 MiB)
//! 32       C      the configuration
//! 32 + C   8      "xxh3sum\0"                    (only if the content is uncompressed)
//! 40 + C   8      XXH3 checksum of the content   (only if the content is uncompressed)
//! ```
//!
//! The content file is either uncompressed or one LZ4 frame. A reader recognises a frame by its magic number.
//! A snapshot from the leader has [larger blocks](super::block_frame). Other frames are written as follows:
//!
//! ```text
//! magic number       the bytes 0x04 0x22 0x4d 0x18
//! FLG byte           0x4c: blocks are linked, and the frame has a content size and a content checksum
//! BD byte            0x40: a block holds up to 64 KiB
//! remaining fields   u64 content size, header checksum, blocks, end mark, content checksum
//! ```
//!
//! The content size of an LZ4 frame is optional, but we always write it, because C dqlite treats a frame
//! without that size as empty.
//!
//! The XXH3 checksum is our extension. C dqlite ignores all bytes after the configuration, and so can still
//! read our files. The checksum is optional, and a snapshot that C dqlite has written never has one.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::block_frame::BlockFrameWriter;
use super::crc::crc;
use super::error::{Error, is_shortage};
use super::file_names::SnapshotName;
use super::fs::{Fs, IfFileExists, ReadAt, WritableFile, temporary_path};
use super::read_ahead::read_ahead;
use crate::codec::{Reader, Truncated};
use crate::config::{
    CONFIGURATION_SIZE_MAX, SNAPSHOT_RESERVE_FROM, SNAPSHOT_SPACE_LEFT, SNAPSHOT_SYNC_BYTES,
};
use crate::raft::{Configuration, Index, SnapshotPoint, SnapshotSource};
use bytes::{BufMut, Bytes};
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use parking_lot::Mutex;
use std::hash::Hasher;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use twox_hash::XxHash3_64;

const META_FORMAT: u64 = 1;
/// Size in bytes of the part of a `.meta` file that precedes the configuration.
const META_HEADER_SIZE: usize = 32;
const CHECKSUM_MARK: &[u8; 8] = b"xxh3sum\0";
pub(super) const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// The highest compression ratio that LZ4 can achieve. A frame that announces more content is damaged.
const LZ4_RATIO_MAX: u64 = 255;
/// Size in bytes of the start of an LZ4 frame, up to and including the content size.
const LZ4_HEAD_SIZE: u64 = 14;
/// Size of one read from a snapshot file, in bytes.
const READ_SIZE: usize = 64 << 10;
/// Content of at least this many bytes is read on a second thread.
const READ_AHEAD_FROM: u64 = 4 << 20;
/// Size of one write to a snapshot file, in bytes. This is kept small because a write of the log may have to
/// wait for one such write.
const WRITE_SIZE: usize = 128 << 10;

/// The content of a new snapshot, which is generated while it is written.
pub trait SnapshotContent: Send {
    /// Returns the exact number of bytes that [`write_to`](SnapshotContent::write_to) will write.
    fn size(&self) -> u64;
    /// Writes the whole content to `out`, uncompressed.
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()>;
}

/// A function that reads the content of a snapshot to its end, and fails if a start could not restore the
/// databases from that content.
pub type CheckContent = fn(&mut dyn Read) -> Result<(), String>;

/// A [`CheckContent`] that accepts any content that can be read to its end.
pub fn any_content(content: &mut dyn Read) -> Result<(), String> {
    io::copy(content, &mut io::sink()).map(drop).map_err(|e| e.to_string())
}

/// The encoding in which the content of a snapshot is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// A single LZ4 frame, which is the default of C dqlite since 1.18.3.
    Lz4,
    /// The raw content, without compression.
    Off,
}

impl Compression {
    /// Converts the boolean compression setting of the C API.
    pub fn when(is_set: bool) -> Compression {
        if is_set { Compression::Lz4 } else { Compression::Off }
    }
}

fn encode_meta(point: &SnapshotPoint) -> Vec<u8> {
    let configuration = point.configuration.encode();
    let mut out = Vec::with_capacity(META_HEADER_SIZE + configuration.len());
    out.put_u64_le(META_FORMAT);
    out.put_u64_le(0);
    out.put_u64_le(point.configuration_index.0);
    out.put_u64_le(configuration.len() as u64);
    out.put_slice(&configuration);
    let checksum = crc(&out[16..]);
    out[8..12].copy_from_slice(&checksum.to_le_bytes());
    out
}

/// Decodes a `.meta` file. Bytes after the configuration are ignored here; `read_meta` looks for the checksum
/// in them.
fn decode_meta(name: SnapshotName, bytes: Bytes) -> Result<SnapshotPoint, String> {
    let have = bytes.len();
    let short = |need: usize| move |_: Truncated| format!("short read: {have} bytes instead of {need}");
    let mut reader = Reader::new(bytes.clone());
    let mut word = || reader.u64().map_err(short(META_HEADER_SIZE));
    let format = word()?;
    let checksum = word()?;
    let configuration_index = word()?;
    let size = word()?;
    if format != META_FORMAT {
        return Err(format!("unexpected format version {format}"));
    }
    if size == 0 || size > CONFIGURATION_SIZE_MAX {
        return Err(format!("configuration of {size} bytes"));
    }
    let end = META_HEADER_SIZE + size as usize;
    let configuration = reader.take(size as usize).map_err(short(end))?;
    if u64::from(crc(&bytes[16..end])) != checksum {
        return Err("checksum mismatch".into());
    }
    let configuration = Configuration::decode(configuration).map_err(|e| e.to_string())?;
    let configuration_index = Index(configuration_index);
    Ok(SnapshotPoint { index: name.index, term: name.term, configuration, configuration_index })
}

/// A snapshot on disk that has been opened for reading.
#[derive(Clone)]
pub struct StoredSnapshot {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// The content, which stays readable even after the snapshot's files are removed.
    pub content: StoredContent,
}

/// Reads the `.meta` file of a snapshot. Also returns the checksum of the raw content, if the file has one.
pub(super) fn read_meta(
    fs: &dyn Fs,
    dir: &Path,
    name: SnapshotName,
) -> io::Result<(SnapshotPoint, Option<u64>)> {
    let meta = name.meta();
    let bytes = Bytes::from(fs.read(&dir.join(&meta)).map_err(|e| with_name(&meta, &e))?);
    let checksum = bytes.split_last_chunk().filter(|(before, _)| before.ends_with(CHECKSUM_MARK));
    let checksum = checksum.map(|(_, checksum)| u64::from_le_bytes(*checksum));
    let damaged = |reason| io::Error::new(io::ErrorKind::InvalidData, format!("read {meta}: {reason}"));
    Ok((decode_meta(name, bytes).map_err(damaged)?, checksum))
}

/// Adds the file `name` to the message of `error`. A shortage of space, memory or file descriptors gets the
/// kind `OutOfMemory`, by which [`is_shortage`] still recognises it.
fn with_name(name: &str, error: &io::Error) -> io::Error {
    let kind = if is_shortage(error) { io::ErrorKind::OutOfMemory } else { error.kind() };
    io::Error::new(kind, format!("read {name}: {error}"))
}

/// Opens a snapshot, without reading its content to the end. Error messages name the file.
pub(super) fn open(fs: &dyn Fs, dir: &Path, name: SnapshotName) -> io::Result<StoredSnapshot> {
    let (point, checksum) = read_meta(fs, dir, name)?;
    let content = StoredContent::open(fs, &dir.join(name.to_string()))?;
    let checksum = checksum.filter(|_| !content.is_compressed);
    Ok(StoredSnapshot { point, content: StoredContent { checksum, ..content } })
}

/// Opens a snapshot and passes its uncompressed content to `read`. Error messages name the file.
pub(super) fn read<T>(
    fs: &dyn Fs,
    dir: &Path,
    name: SnapshotName,
    read: impl FnOnce(&mut dyn Read) -> Result<T, String>,
) -> Result<(StoredSnapshot, T), String> {
    let snapshot = open(fs, dir, name).map_err(|e| e.to_string())?;
    let mut content = snapshot.content.open().map_err(|e| e.to_string())?;
    let named = |reason: String| match reason.contains(&snapshot.content.name) {
        true => reason,
        false => format!("read {name}: {reason}"),
    };
    let is_large = snapshot.content.size >= READ_AHEAD_FROM;
    let result = if is_large { read_ahead(&mut content, read) } else { read(&mut content) };
    let result = result.map_err(named)?;
    Ok((snapshot, result))
}

/// Reads a file to its end without interpreting it, to find out whether the disk can read the file. Returns
/// its size.
pub(super) fn read_through(fs: &dyn Fs, path: &Path) -> io::Result<u64> {
    let file = FileReader { file: fs.open_read(path)?, offset: 0 };
    io::copy(&mut BufReader::with_capacity(READ_SIZE, file), &mut io::sink())
}

/// The open content file of a snapshot. Any number of independent readers can be created from it.
#[derive(Clone)]
pub struct StoredContent {
    /// Name of the file, for error messages.
    name: String,
    file: Arc<dyn ReadAt>,
    is_compressed: bool,
    size: u64,
    /// The XXH3 checksum of raw content, if the `.meta` file has one.
    checksum: Option<u64>,
    /// Size of the file on disk in bytes. `size` is the size after decompression.
    pub(super) stored_size: u64,
}

impl StoredContent {
    pub(super) fn open(fs: &dyn Fs, path: &Path) -> io::Result<StoredContent> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let context = |e: io::Error| with_name(&name, &e);
        let file = fs.open_read(path).map_err(context)?;
        let stored_size = fs.size(path).map_err(context)?;
        StoredContent::of(name, file, stored_size)
    }

    fn of(name: String, file: Arc<dyn ReadAt>, stored_size: u64) -> io::Result<StoredContent> {
        let mut head = Vec::new();
        let beginning = FileReader { file: Arc::clone(&file), offset: 0 };
        beginning.take(LZ4_HEAD_SIZE).read_to_end(&mut head)?;
        let is_compressed = head.starts_with(&LZ4_MAGIC);
        let mut content =
            StoredContent { name, file, is_compressed, size: stored_size, checksum: None, stored_size };
        if is_compressed {
            let most = stored_size.saturating_mul(LZ4_RATIO_MAX);
            content.size = match announced_size(&head) {
                AnnouncedSize::CutOff => return Err(content.damaged(&"its header is cut off")),
                AnnouncedSize::Stated(size) if size > most => {
                    return Err(content.damaged(&format!("{size} bytes are more than it can hold")));
                }
                AnnouncedSize::Stated(size) => size,
                AnnouncedSize::Omitted => content.count(most)?,
            };
        }
        Ok(content)
    }

    /// Whether reading the content verifies a checksum. That is not so for raw content from C dqlite, nor for
    /// an LZ4 frame whose header is so damaged that the frame looks like raw or empty content.
    pub fn has_checksum(&self) -> bool {
        self.size > 0 && (self.is_compressed || self.checksum.is_some())
    }

    /// Determines the size of the content by decompressing all of it. Fails if the size exceeds `most`.
    fn count(&self, most: u64) -> io::Result<u64> {
        let size = io::copy(&mut self.decompress().take(most.saturating_add(1)), &mut io::sink())?;
        if size > most { Err(self.damaged(&"it holds more than is possible")) } else { Ok(size) }
    }

    /// Returns an LZ4 decoder for the file. The caller must check the size of the decoded content.
    fn decompress(&self) -> FrameDecoder<Complete<BufReader<FileReader>>> {
        FrameDecoder::new(Complete(self.stored()))
    }

    fn stored(&self) -> BufReader<FileReader> {
        BufReader::with_capacity(READ_SIZE, FileReader { file: Arc::clone(&self.file), offset: 0 })
    }

    fn damaged(&self, reason: &dyn std::fmt::Display) -> io::Error {
        let text = format!("read {}: LZ4 frame: {reason}", self.name);
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

impl SnapshotSource for StoredContent {
    fn size(&self) -> u64 {
        self.size
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        let inner: Box<dyn Read + Send> = match self.is_compressed {
            true => Box::new(self.decompress()),
            false => Box::new(self.stored()),
        };
        Ok(Box::new(Exact { inner, content: self.clone(), done: 0, hasher: XxHash3_64::new() }))
    }
}

/// Reads a shared file sequentially, with its own position `offset`.
struct FileReader {
    file: Arc<dyn ReadAt>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let size = self.file.read_at(out, self.offset)?;
        self.offset += size as u64;
        Ok(size)
    }
}

/// A reader that fails unless the content has exactly the expected size and, if known, the expected checksum.
struct Exact {
    inner: Box<dyn Read + Send>,
    content: StoredContent,
    done: u64,
    hasher: XxHash3_64,
}

impl Read for Exact {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let StoredContent { name, is_compressed, size, checksum, .. } = &self.content;
        let read = self.inner.read(out).map_err(|e| {
            if *is_compressed && !is_shortage(&e) {
                self.content.damaged(&format_args!("{e}, after {} bytes", self.done))
            } else {
                with_name(name, &e)
            }
        })?;
        self.done += read as u64;
        let is_short = read == 0 && !out.is_empty() && self.done < *size;
        if is_short || self.done > *size {
            let text = format!("read {name}: {} bytes of content instead of {size}", self.done);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if let Some(checksum) = checksum {
            self.hasher.write(&out[..read]);
            // Verify the checksum before the last bytes are returned, not at the end of the file. A caller
            // that sends the snapshot to a follower stops reading once it has all bytes.
            if self.done == *size && self.hasher.finish() != *checksum {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("read {name}: checksum mismatch"),
                ));
            }
        }
        Ok(read)
    }
}

/// A reader that treats the end of the file as an error. It feeds the LZ4 decoder, which would otherwise
/// accept an empty file, and not say that a frame is cut off.
struct Complete<R>(R);

impl<R: Read> Read for Complete<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.0.read(out)? {
            0 if !out.is_empty() => Err(io::Error::new(io::ErrorKind::InvalidData, "it is cut off")),
            size => Ok(size),
        }
    }
}

/// A reader that also writes everything that it reads to `copy`.
struct CopyingReader<'a, R> {
    source: R,
    copy: &'a mut SyncingWriter,
}

impl<R: Read> Read for CopyingReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let size = self.source.read(out)?;
        self.copy.write_all(&out[..size])?;
        Ok(size)
    }
}

/// The content size according to the header of an LZ4 frame.
enum AnnouncedSize {
    /// The header states this size in bytes.
    Stated(u64),
    /// The header has no size field.
    Omitted,
    /// The header is incomplete.
    CutOff,
}

/// Reads the content size from the header of an LZ4 frame.
///
/// The decoder cannot be relied on for this: it takes a frame with an incomplete header for an empty frame,
/// and it checks the size only at the end.
fn announced_size(frame: &[u8]) -> AnnouncedSize {
    const CONTENT_SIZE: u8 = 0x08;
    let Some(flags) = frame.get(4) else { return AnnouncedSize::CutOff };
    if flags & CONTENT_SIZE == 0 {
        return AnnouncedSize::Omitted;
    }
    match frame.get(6..).and_then(<[u8]>::first_chunk) {
        Some(size) => AnnouncedSize::Stated(u64::from_le_bytes(*size)),
        None => AnnouncedSize::CutOff,
    }
}

/// The directory and the name under which a new snapshot is stored.
pub(super) struct SnapshotTarget<'a> {
    pub(super) fs: &'a Arc<dyn Fs>,
    pub(super) dir: &'a Path,
    pub(super) name: SnapshotName,
    /// The lock that a thread must hold while it renames or removes segments or snapshots.
    pub(super) names: &'a Mutex<()>,
    /// When this is set, writing fails at the next opportunity.
    pub(super) cancelled: &'a Arc<AtomicBool>,
}

impl SnapshotTarget<'_> {
    /// Writes both files of the snapshot. The content gets its final name last, and only then does the
    /// snapshot exist for a restart. After an error, both files are removed.
    pub(super) fn write(
        &self,
        point: &SnapshotPoint,
        content: &dyn SnapshotContent,
        compression: Compression,
    ) -> Result<(), Error> {
        let data = self.name.to_string();
        let written = || {
            let mut writer = ContentWriter::new(self.sink(&data)?, compression, content.size());
            content.write_to(&mut writer)?;
            self.write_meta(point, writer.finish()?)?;
            self.rename(&temporary_path(self.dir, &data), &data)
        };
        self.or_remove(written())
    }

    /// Like [`SnapshotTarget::write`], but copies the compressed file of `original`, which is much faster
    /// than compressing the content again. Fails unless that file is an intact LZ4 frame.
    pub(super) fn copy_compressed(&self, original: &StoredSnapshot) -> Result<(), Error> {
        let data = self.name.to_string();
        let copied = || {
            let mut sink = self.sink(&data)?;
            let file = CopyingReader { source: original.content.stored(), copy: &mut sink };
            let size = io::copy(&mut FrameDecoder::new(Complete(file)), &mut io::sink())?;
            if size != original.content.size {
                return Err(original.content.damaged(&"it is cut off"));
            }
            sink.finish()?;
            self.write_meta(&original.point, None)?;
            self.rename(&temporary_path(self.dir, &data), &data)
        };
        self.or_remove(copied())
    }

    /// Turns the existing file `content` into this snapshot, by writing the `.meta` file and renaming
    /// `content`. That file must be durable and in its final encoding.
    pub(super) fn adopt(
        &self,
        point: &SnapshotPoint,
        content: &Path,
        checksum: Option<u64>,
    ) -> Result<(), Error> {
        let adopted =
            self.write_meta(point, checksum).and_then(|()| self.rename(content, &self.name.to_string()));
        self.or_remove(adopted)
    }

    fn write_meta(&self, point: &SnapshotPoint, checksum: Option<u64>) -> io::Result<()> {
        let meta = self.name.meta();
        let mut sink = self.sink(&meta)?;
        sink.write_all(&encode_meta(point))?;
        if let Some(checksum) = checksum {
            sink.write_all(&[*CHECKSUM_MARK, checksum.to_le_bytes()].concat())?;
        }
        sink.finish()?;
        self.rename(&temporary_path(self.dir, &meta), &meta)
    }

    fn or_remove(&self, done: io::Result<()>) -> Result<(), Error> {
        let data = self.name.to_string();
        let meta = self.name.meta();
        let path = self.dir.join(&data);
        done.map_err(|e| {
            // A content file without its `.meta` file would look like damage to a restart. So remove the
            // content durably before the `.meta` file.
            let is_gone = match self.fs.remove(&path) {
                Ok(()) => self.fs.sync_dir(self.dir).is_ok(),
                Err(e) => e.kind() == io::ErrorKind::NotFound,
            };
            let temporary = [&meta, &data].map(|name| temporary_path(self.dir, name));
            for name in is_gone.then(|| self.dir.join(&meta)).into_iter().chain(temporary) {
                // A file that cannot be removed here is removed by the next start.
                let _ = self.fs.remove(&name);
            }
            Error::disk("write", &path, &e)
        })
    }

    fn sink(&self, name: &str) -> io::Result<SyncingWriter> {
        let sink = SyncingWriter::create(self.fs, &temporary_path(self.dir, name), self.cancelled)?;
        Ok(SyncingWriter { stays_cached: false, ..sink })
    }

    /// Durably renames the file `from`, whose content must be durable, to `name`.
    fn rename(&self, from: &Path, name: &str) -> io::Result<()> {
        let _names = self.names.lock();
        check_cancelled(self.cancelled)?;
        self.fs.rename(from, &self.dir.join(name))?;
        self.fs.sync_dir(self.dir)
    }
}

fn check_cancelled(cancelled: &AtomicBool) -> io::Result<()> {
    match cancelled.load(Ordering::Relaxed) {
        true => Err(io::Error::other("the node stops")),
        false => Ok(()),
    }
}

/// Compresses or checksums the content of a snapshot while it is written. The size of the content must be
/// known in advance.
pub(super) struct ContentWriter {
    out: Encoder,
    size: u64,
    written: u64,
}

enum Encoder {
    Off(SyncingWriter, Box<XxHash3_64>),
    Lz4(Box<FrameEncoder<SyncingWriter>>),
    Lz4Blocks(Box<BlockFrameWriter<SyncingWriter>>),
}

impl ContentWriter {
    pub(super) fn new(sink: SyncingWriter, compression: Compression, size: u64) -> ContentWriter {
        let frame = FrameInfo::new()
            .block_mode(BlockMode::Linked)
            .block_size(BlockSize::Max64KB)
            .content_size(Some(size))
            .content_checksum(true);
        let out = match compression {
            Compression::Off => Encoder::Off(sink, Box::default()),
            Compression::Lz4 => Encoder::Lz4(Box::new(FrameEncoder::with_frame_info(frame, sink))),
        };
        ContentWriter { out, size, written: 0 }
    }

    /// Like [`ContentWriter::new`], for content that may arrive in compressed parts.
    pub(super) fn for_received(
        sink: SyncingWriter,
        compression: Compression,
        size: u64,
    ) -> io::Result<ContentWriter> {
        if compression == Compression::Off {
            return Ok(ContentWriter::new(sink, compression, size));
        }
        let out = Encoder::Lz4Blocks(Box::new(BlockFrameWriter::new(sink, size)?));
        Ok(ContentWriter { out, size, written: 0 })
    }

    /// Appends `content`, of which `block` is the compressed form as an LZ4 block.
    pub(super) fn write_compressed(&mut self, content: &[u8], block: &[u8]) -> io::Result<()> {
        let Encoder::Lz4Blocks(encoder) = &mut self.out else { return self.write_all(content) };
        self.written += content.len() as u64;
        encoder.write_compressed(content, block)
    }

    /// Completes the file and makes it durable. Returns the checksum of raw content, or `None` for compressed
    /// content. Fails if the announced number of bytes was not written.
    pub(super) fn finish(self) -> io::Result<Option<u64>> {
        let ContentWriter { out, size, written } = self;
        if written != size {
            return Err(io::Error::other(format!("{written} bytes of content instead of {size}")));
        }
        match out {
            Encoder::Off(sink, hasher) => sink.finish().map(|()| Some(hasher.finish())),
            Encoder::Lz4(encoder) => encoder.finish()?.finish().map(|()| None),
            Encoder::Lz4Blocks(encoder) => encoder.finish()?.finish().map(|()| None),
        }
    }
}

impl Write for ContentWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &mut self.out {
            Encoder::Off(sink, hasher) => sink.write(bytes).inspect(|size| hasher.write(&bytes[..*size])),
            Encoder::Lz4(encoder) => encoder.write(bytes),
            Encoder::Lz4Blocks(encoder) => encoder.write(bytes),
        }?;
        self.written += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A buffered file writer that syncs after every `SNAPSHOT_SYNC_BYTES`. A single sync of the whole file at
/// the end would delay the syncs of the log.
pub(super) struct SyncingWriter {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    file: Box<dyn WritableFile>,
    buffer: Vec<u8>,
    offset: u64,
    unsynced: usize,
    /// Whether the file will be read soon, and so should stay in the page cache. Any other file would only
    /// displace more useful data.
    stays_cached: bool,
    /// Whether writing fails once less than `SNAPSHOT_SPACE_LEFT` is free, in order to leave room for the
    /// log. This is false if the disk was already nearly full, because then only a snapshot can free space.
    keeps_reserve: bool,
    cancelled: Arc<AtomicBool>,
}

impl SyncingWriter {
    pub(super) fn create(
        fs: &Arc<dyn Fs>,
        path: &Path,
        cancelled: &Arc<AtomicBool>,
    ) -> io::Result<SyncingWriter> {
        let file = fs.create(path, IfFileExists::Replace)?;
        let fs = Arc::clone(fs);
        let cancelled = Arc::clone(cancelled);
        let dir = path.parent().unwrap_or(path).to_owned();
        let keeps_reserve = fs.free_space(&dir).is_some_and(|free| free >= SNAPSHOT_RESERVE_FROM);
        let buffer = Vec::new();
        Ok(SyncingWriter {
            fs,
            dir,
            file,
            buffer,
            offset: 0,
            unsynced: 0,
            stays_cached: true,
            keeps_reserve,
            cancelled,
        })
    }

    fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync().inspect(|()| self.evict_synced())
    }

    fn evict_synced(&self) {
        if !self.stays_cached {
            self.file.evict(0, self.offset);
        }
    }
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // One buffer can hold 25 MB of compressed zeros, so a stop must not wait for the next flush.
        check_cancelled(&self.cancelled)?;
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= WRITE_SIZE {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        check_cancelled(&self.cancelled)?;
        self.file.write_at(&self.buffer, self.offset)?;
        self.file.evict(self.offset, self.buffer.len() as u64);
        self.offset += self.buffer.len() as u64;
        self.unsynced += self.buffer.len();
        self.buffer.clear();
        if self.unsynced >= SNAPSHOT_SYNC_BYTES {
            self.file.sync_data()?;
            self.evict_synced();
            self.unsynced = 0;
            if self.keeps_reserve
                && self.fs.free_space(&self.dir).is_some_and(|free| free < SNAPSHOT_SPACE_LEFT)
            {
                return Err(rustix::io::Errno::NOSPC.into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
