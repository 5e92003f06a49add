//! Snapshot files: their format, writing and reading. [`super::snapshot_writer`] decides which snapshots are
//! kept.
//!
//! ```text
//! snapshot-T-I-S.meta   term T and index I exist only in the name
//!  0          8              16                24            32
//! +----------+--------------+-----------------+-------------+---------------------------+
//! | format=1 | u32 CRC, 0,0 | configuration   | u64 size c, | c bytes: configuration    |
//! |          | of 16 .. end | index           | <= 1 MiB    |                           |
//! +----------+--------------+-----------------+-------------+---------------------------+
//! for raw content also  "xxh3sum\0" | u64 XXH3 of the content
//!
//! snapshot-T-I-S        the content, raw or as one LZ4 frame (told apart by the frame's magic number)
//! LZ4 frame             04 22 4d 18 | 4c: linked blocks, content size, content checksum | 40: 64 KiB blocks
//!                       | u64 content size | header checksum | blocks | end mark | content checksum
//! ```
//!
//! A C server treats a frame without a content size as empty, so the size is always written. C ignores the
//! bytes after the configuration. Raw content of C and of releases up to 0.1.2 has no checksum.

use super::crc::crc;
use super::error::{Error, is_shortage};
use super::fs::{Existing, File, Fs, ReadAt, temporary_path};
use super::list::SnapshotName;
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
/// Size of a `.meta` file before the configuration, in bytes.
const META_HEADER_SIZE: usize = 32;
const CHECKSUM_MARK: &[u8; 8] = b"xxh3sum\0";
const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// Largest compression ratio of an LZ4 block.
const LZ4_RATIO_MAX: u64 = 255;
/// Size of the beginning of an LZ4 frame up to its content size, in bytes.
const LZ4_HEAD_SIZE: u64 = 14;
/// Size of a read from a snapshot file in bytes.
const READ_SIZE: usize = 64 << 10;
/// Size of a write to a snapshot file in bytes. A write of the log may have to wait for one of them.
const WRITE_SIZE: usize = 128 << 10;

/// Source of a snapshot's content, which is generated while it is written.
pub trait SnapshotContent: Send {
    /// Returns the exact size of the content in bytes.
    fn size(&self) -> u64;
    /// Writes the whole content.
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()>;
}

/// Function that reads the content of a snapshot to its end, and fails if a start could not restore it.
pub type CheckContent = fn(&mut dyn Read) -> Result<(), String>;

/// Accepts every content that can be read.
pub fn any_content(content: &mut dyn Read) -> Result<(), String> {
    io::copy(content, &mut io::sink()).map(drop).map_err(|e| e.to_string())
}

/// Compression of a snapshot's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// A single LZ4 frame, the default of C releases since 1.18.3.
    Lz4,
    /// No compression.
    Off,
}

impl Compression {
    /// Returns the compression for the setting of the C API.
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

/// Decodes a `.meta` file. Bytes after the configuration are ignored here.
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

/// Snapshot on disk.
#[derive(Clone)]
pub struct StoredSnapshot {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Content. It stays readable after the snapshot is removed.
    pub content: StoredContent,
}

/// Reads the `.meta` file of a snapshot, with the checksum of the content if it has one.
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

/// Adds the name of the file to an error, which stays recognisable as a shortage.
fn with_name(name: &str, error: &io::Error) -> io::Error {
    let kind = if is_shortage(error) { io::ErrorKind::OutOfMemory } else { error.kind() };
    io::Error::new(kind, format!("read {name}: {error}"))
}

/// Opens a snapshot without reading its content. The error text names the file.
pub(super) fn open(fs: &dyn Fs, dir: &Path, name: SnapshotName) -> io::Result<StoredSnapshot> {
    let (point, checksum) = read_meta(fs, dir, name)?;
    let content = StoredContent::open(fs, &dir.join(name.to_string()))?;
    let checksum = checksum.filter(|_| !content.is_compressed);
    Ok(StoredSnapshot { point, content: StoredContent { checksum, ..content } })
}

/// Opens a snapshot and passes its content to `read`. The error text names the file.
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
    let result = read(&mut content).map_err(named)?;
    Ok((snapshot, result))
}

/// Reads a file to its end, whatever its content is.
pub(super) fn read_through(fs: &dyn Fs, path: &Path) -> io::Result<u64> {
    let file = FileReader { file: fs.open_read(path)?, offset: 0 };
    io::copy(&mut BufReader::with_capacity(READ_SIZE, file), &mut io::sink())
}

/// Content of a snapshot in a file.
#[derive(Clone)]
pub struct StoredContent {
    /// Name of the file, for error texts.
    name: String,
    file: Arc<dyn ReadAt>,
    is_compressed: bool,
    size: u64,
    /// Checksum of raw content, if it is known.
    checksum: Option<u64>,
    /// Size of the file in bytes.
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
            let announced = announced_size(&head).ok_or("its header is cut off".to_owned());
            let announced = match announced {
                Ok(Some(size)) if size > most => Err(format!("{size} bytes are more than it can hold")),
                announced => announced,
            };
            content.size = match announced.map_err(|reason| content.damaged(&reason))? {
                Some(size) => size,
                None => content.count(most)?,
            };
        }
        Ok(content)
    }

    /// Determines the size of the content by decompressing all of it.
    fn count(&self, most: u64) -> io::Result<u64> {
        let size = io::copy(&mut self.decompress().take(most.saturating_add(1)), &mut io::sink())?;
        if size > most { Err(self.damaged(&"it holds more than is possible")) } else { Ok(size) }
    }

    /// Returns a decoder that does not check the size of the content.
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

/// Reader of a file from `offset` on.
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

/// Reader that fails unless the content has exactly the announced size and its checksum.
struct Exact {
    inner: Box<dyn Read + Send>,
    content: StoredContent,
    done: u64,
    hasher: XxHash3_64,
}

impl Read for Exact {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let StoredContent { name, is_compressed, size, checksum, .. } = &self.content;
        let read = self.inner.read(out).map_err(|e| match is_compressed {
            true => self.content.damaged(&format_args!("{e}, after {} bytes", self.done)),
            false => with_name(name, &e),
        })?;
        self.done += read as u64;
        let is_short = read == 0 && !out.is_empty() && self.done < *size;
        if is_short || self.done > *size {
            let text = format!("read {name}: {} bytes of content instead of {size}", self.done);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if let Some(checksum) = checksum {
            self.hasher.write(&out[..read]);
            // The last bytes are held back, because a sender does not read beyond them.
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

/// Reader that fails at the end of the file. The decoder would otherwise accept a frame that ends between two
/// blocks, without its checksum.
struct Complete<R>(R);

impl<R: Read> Read for Complete<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.0.read(out)? {
            0 if !out.is_empty() => Err(io::Error::new(io::ErrorKind::InvalidData, "it is cut off")),
            size => Ok(size),
        }
    }
}

/// Returns the content size from the header of an LZ4 frame, or `Some(None)` if it has none. Returns `None`
/// if the header is incomplete. The decoder would take such a frame for an empty one, and it checks the size
/// only at the end.
fn announced_size(frame: &[u8]) -> Option<Option<u64>> {
    const CONTENT_SIZE: u8 = 0x08;
    let flags = *frame.get(4)?;
    if flags & CONTENT_SIZE == 0 {
        return Some(None);
    }
    let size = frame.get(6..14)?;
    Some(Some(u64::from_le_bytes(size.try_into().ok()?)))
}

/// Destination of a new snapshot.
pub(super) struct Target<'a> {
    pub(super) fs: &'a Arc<dyn Fs>,
    pub(super) dir: &'a Path,
    pub(super) name: SnapshotName,
    /// Lock for renaming and removing files of the log and the snapshots.
    pub(super) names: &'a Mutex<()>,
    /// Set to abort writing.
    pub(super) cancelled: &'a Arc<AtomicBool>,
}

impl Target<'_> {
    /// Writes both files. The snapshot is complete when the content has its final name, which happens last.
    /// After an error both files are removed.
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

    /// Stores a snapshot whose content is in a file already, durable and in its final encoding.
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
            // Content without its `.meta` file would look like damage, so its removal must be durable first.
            let is_gone = match self.fs.remove(&path) {
                Ok(()) => self.fs.sync_dir(self.dir).is_ok(),
                Err(e) => e.kind() == io::ErrorKind::NotFound,
            };
            let temporary = [&meta, &data].map(|name| temporary_path(self.dir, name));
            for name in is_gone.then(|| self.dir.join(&meta)).into_iter().chain(temporary) {
                // Files that cannot be removed are left to the next start.
                let _ = self.fs.remove(&name);
            }
            Error::disk("write", &path, &e)
        })
    }

    fn sink(&self, name: &str) -> io::Result<Sink> {
        let sink = Sink::create(self.fs, &temporary_path(self.dir, name), self.cancelled)?;
        Ok(Sink { stays_cached: false, ..sink })
    }

    /// Gives a durable file its final name.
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

/// Writer of a content whose size is known in advance.
pub(super) struct ContentWriter {
    out: Encoder,
    size: u64,
    written: u64,
}

enum Encoder {
    Off(Sink, Box<XxHash3_64>),
    Lz4(Box<FrameEncoder<Sink>>),
}

impl ContentWriter {
    pub(super) fn new(sink: Sink, compression: Compression, size: u64) -> ContentWriter {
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

    /// Completes the file and makes it durable. Returns the checksum of raw content.
    pub(super) fn finish(self) -> io::Result<Option<u64>> {
        let ContentWriter { out, size, written } = self;
        if written != size {
            return Err(io::Error::other(format!("{written} bytes of content instead of {size}")));
        }
        match out {
            Encoder::Off(sink, hasher) => sink.finish().map(|()| Some(hasher.finish())),
            Encoder::Lz4(encoder) => encoder.finish()?.finish().map(|()| None),
        }
    }
}

impl Write for ContentWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &mut self.out {
            Encoder::Off(sink, hasher) => sink.write(bytes).inspect(|size| hasher.write(&bytes[..*size])),
            Encoder::Lz4(encoder) => encoder.write(bytes),
        }?;
        self.written += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writer that syncs a file piece by piece. A single sync of everything at the end would delay the syncs of
/// the log.
pub(super) struct Sink {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    file: Box<dyn File>,
    buffer: Vec<u8>,
    offset: u64,
    unsynced: usize,
    /// Whether the file is read soon. Otherwise it would only displace other files from the page cache.
    stays_cached: bool,
    /// Whether the file must leave room for the log.
    keeps_reserve: bool,
    cancelled: Arc<AtomicBool>,
}

impl Sink {
    pub(super) fn create(fs: &Arc<dyn Fs>, path: &Path, cancelled: &Arc<AtomicBool>) -> io::Result<Sink> {
        let file = fs.create(path, Existing::Replace)?;
        let fs = Arc::clone(fs);
        let cancelled = Arc::clone(cancelled);
        let dir = path.parent().unwrap_or(path).to_owned();
        let keeps_reserve = fs.free_space(&dir).is_some_and(|free| free >= SNAPSHOT_RESERVE_FROM);
        let buffer = Vec::new();
        Ok(Sink {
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

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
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
