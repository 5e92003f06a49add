//! Reads and verifies the closed segments, which are the completed files of the Raft log, when a node starts.
//!
//! The log on disk can be far larger than the part that a node keeps in memory. Every segment must be
//! checksummed, so that damage is found before the node runs. But the payloads of old entries are dropped
//! right after the check, and only the newest entries stay in memory, up to the same limit as in a running
//! node (see [`StoredLog`]). So loading a long log needs about as much memory for payloads as loading a short
//! log.
//!
//! To speed up the start, a long log is split in two: the temporary thread `dqlite/load` reads the older half
//! while the calling thread reads the newer half. A [`LoadShortcut`] can spare the node further reading.

use super::file_names::ClosedName;
use super::fs::{Fs, write_file};
use super::outline::LogOutline;
use super::segment::{FORMAT, HEADER_SIZE, Segment, Tail, fault_text};
use super::segment_buffers::SegmentBuffers;
use crate::codec::Reader;
use crate::raft::{Entry, Index, StoredLog};
use bytes::Bytes;
use std::fmt::Display;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::thread;

/// A second thread is used if the segments whose entries are only checked, and not kept in memory, have at
/// least this many bytes.
const TWO_THREADS_BYTES_MIN: u64 = 4 << 20;

/// The reason why the closed segments cannot be loaded.
pub(super) struct Unloadable {
    pub(super) text: String,
    /// The damaged segment, if its damage is of a kind for which C dqlite would rename the segment to
    /// `corrupt-*` and continue.
    pub(super) corrupt: Option<ClosedName>,
}

/// A way to start with less reading than one pass to verify the log and another pass to apply it.
pub enum LoadShortcut<'a> {
    /// The segments that this outline covers are not read.
    Outline(&'a LogOutline),
    /// If the log after the snapshot is too long to stay in memory, this function gets its entries in order,
    /// up to the index in the file `committed` at most, or until the function returns false. The entries have
    /// passed their checksums, but the load may still drop them.
    Replay(ReplayEntry<'a>),
}

type ReplayEntry<'a> = &'a mut dyn FnMut(Index, &Entry) -> bool;

/// The function of a [`LoadShortcut::Replay`], with the indexes of the entries that it may get.
pub(super) struct LogReplay<'a> {
    pub(super) apply: ReplayEntry<'a>,
    pub(super) indexes: RangeInclusive<Index>,
}

/// The intact beginning of a damaged closed segment, as a segment of its own that has no file yet.
#[derive(Debug)]
pub(super) struct ShortenedSegment {
    pub(super) name: ClosedName,
    content: Bytes,
}

impl ShortenedSegment {
    /// Returns the batches before the damage in `bytes`, the content of `damaged`. Returns `None` if there
    /// are none, or more than the name allows.
    pub(super) fn of(damaged: ClosedName, bytes: Bytes) -> Option<ShortenedSegment> {
        if bytes.get(..HEADER_SIZE)? != FORMAT.to_le_bytes() {
            return None;
        }
        let segment = Segment::parse(bytes);
        let last = Index(damaged.first.0 + segment.count().checked_sub(1)?);
        let name = ClosedName::new(damaged.first, last);
        (last <= damaged.last).then(|| ShortenedSegment { name, content: segment.content() })
    }

    /// Writes this segment into `dir` in place of `damaged`. A crash may leave both, which a start takes for
    /// an interrupted truncation.
    pub(super) fn replace(&self, fs: &dyn Fs, dir: &Path, damaged: ClosedName) -> io::Result<()> {
        write_file(fs, dir, &self.name.to_string(), &self.content)?;
        if self.name == damaged { Ok(()) } else { fs.remove(&dir.join(damaged.to_string())) }
    }
}

/// Loads the closed segments of the directory `dir`.
pub(super) struct ClosedSegments<'a> {
    pub(super) fs: &'a dyn Fs,
    pub(super) dir: &'a Path,
    /// Limit for the entries that are kept in memory, in bytes.
    pub(super) memory_bytes: usize,
    /// The headers of segments that need not be read.
    pub(super) outline: Option<&'a LogOutline>,
    /// A segment whose content is not read from its file.
    pub(super) shortened: Option<&'a ShortenedSegment>,
}

impl ClosedSegments<'_> {
    /// Returns the log that the segments `names` contain. The segments must start at `first_index` and be
    /// contiguous. If several segments are faulty, the error describes the earliest one.
    pub(super) fn load(
        &self,
        first_index: Index,
        names: &[ClosedName],
        replay: Option<LogReplay<'_>>,
    ) -> Result<StoredLog, Unloadable> {
        let (old, old_bytes) = self.find_old(names);
        let before =
            |replay: &LogReplay<'_>| names.partition_point(|name| name.last < *replay.indexes.start());
        let replay = replay.filter(|replay| before(replay) < old);
        // Entries are replayed in order, so the second thread can take only the segments before them.
        let half = replay.as_ref().map_or(old.min(names.len().div_ceil(2)), before);
        if old_bytes < TWO_THREADS_BYTES_MIN || half == 0 {
            return self.load_part(first_index, names, old, replay);
        }
        let (earlier, later) = names.split_at(half);
        let load_earlier = || self.load_part(first_index, earlier, half, None);
        thread::scope(|scope| {
            let second = thread::Builder::new().name("dqlite/load".into()).spawn_scoped(scope, load_earlier);
            let middle = Index(earlier[half - 1].last.0.saturating_add(1));
            let later = self.load_part(middle, later, old - half, replay);
            let mut log = match second {
                Ok(second) => second.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => load_earlier(),
            }?;
            log.append(later?);
            Ok(log)
        })
    }

    /// Returns the number and the total size in bytes of the *old* segments. A segment is old if the segments
    /// after it already fill `memory_bytes`. A file whose size cannot be determined counts as empty here; the
    /// error surfaces when the file is read.
    fn find_old(&self, names: &[ClosedName]) -> (usize, u64) {
        let mut old = 0;
        let mut old_bytes = 0_u64;
        let mut new_bytes = 0_u64;
        for name in names.iter().rev() {
            let size = self.fs.size(&self.dir.join(name.to_string())).unwrap_or(0);
            if new_bytes >= self.memory_bytes as u64 {
                old += 1;
                old_bytes = old_bytes.saturating_add(size);
            } else {
                new_bytes = new_bytes.saturating_add(size);
            }
        }
        (old, old_bytes)
    }

    /// Loads the segments `names` in order. The entries of the first `old` segments are evicted from memory
    /// at once, so that a single buffer can be reused for all those segments and stays in the processor's
    /// cache.
    fn load_part(
        &self,
        first: Index,
        names: &[ClosedName],
        old: usize,
        mut replay: Option<LogReplay<'_>>,
    ) -> Result<StoredLog, Unloadable> {
        let mut log = StoredLog::new(first, Vec::new());
        let buffers = SegmentBuffers::default();
        for (position, name) in names.iter().enumerate() {
            let next = log.next_index();
            if name.first != next {
                let text = format!("unexpected closed segment {name}: first index should have been {next}");
                return Err(Unloadable { text, corrupt: None });
            }
            if let Some(outline) = self.outline.filter(|outline| outline.covers(*name)) {
                outline.copy_to(*name, &mut log);
                continue;
            }
            for entry in self.read(*name, &buffers)?.into_entries() {
                let index = log.next_index();
                if let Some(LogReplay { apply, indexes }) = &mut replay
                    && indexes.contains(&index)
                    && !apply(index, &entry)
                {
                    replay = None;
                }
                log.entries.push(entry);
            }
            log.evict(if position < old { 0 } else { self.memory_bytes });
        }
        Ok(log)
    }

    fn read(&self, name: ClosedName, buffers: &SegmentBuffers) -> Result<Segment, Unloadable> {
        if let Some(shortened) = self.shortened.filter(|shortened| shortened.name == name) {
            return parse_closed(name, shortened.content.clone());
        }
        let bytes = buffers.read(self.fs, &self.dir.join(name.to_string()));
        parse_closed(name, bytes.map_err(|e| Unloadable::fatal(name, &e))?)
    }
}

impl Unloadable {
    fn fatal(name: ClosedName, reason: &dyn Display) -> Unloadable {
        Unloadable { text: format!("load closed segment {name}: {reason}"), corrupt: None }
    }
}

/// Parses a closed segment and verifies it completely: the format number, all checksums, the absence of
/// trailing bytes, and the number of entries that `name` implies.
pub(super) fn parse_closed(name: ClosedName, bytes: Bytes) -> Result<Segment, Unloadable> {
    let fatal = |reason: &dyn Display| Unloadable::fatal(name, reason);
    let corrupt = |reason: &dyn Display| Unloadable { corrupt: Some(name), ..fatal(reason) };
    if bytes.is_empty() {
        return Err(corrupt(&"file is empty"));
    }
    let format = Reader::new(bytes.clone())
        .u64()
        .map_err(|_| fatal(&format_args!("file has only {} bytes", bytes.len())))?;
    if format != FORMAT {
        return Err(corrupt(&format_args!("unexpected format version {format}")));
    }
    let segment = Segment::parse(bytes);
    match &segment.tail {
        Tail::EndOfFile => {}
        Tail::Zeros => {
            let used = segment.used;
            return Err(corrupt(&format_args!("zeros behind the last batch, from byte {used} on")));
        }
        Tail::Fault { batch, fault } => {
            let text = fault_text(*batch, segment.used, fault);
            return Err(if fault.is_checksum_or_count() { corrupt(&text) } else { fatal(&text) });
        }
    }
    let expected = name.last.0 - name.first.0 + 1;
    if segment.count() != expected {
        let count = segment.count();
        return Err(corrupt(&format_args!("found {count} entries, not the {expected} of its name")));
    }
    Ok(segment)
}
