//! Encodes and parses *segments*, the files in which the Raft log is stored.
//!
//! The format is that of [C dqlite] (Canonical's original C implementation). A segment is a sequence of
//! *batches*, each of which holds the entries of one write, protected by two checksums. An *open* segment is
//! still being appended to and ends in zeros; a *closed* segment ends with its last batch. Parsing stops at
//! the first invalid batch. The result also describes the remaining bytes ([`Tail`]), so that the caller can
//! distinguish an interrupted write from real damage.
//!
//! ```text
//! segment   u64 format = 1 | batch | batch | ... | zeros (open segments only)
//!
//! batch   0      4      8            16                16 + 16 n          16 + 16 n + sum of sizes
//!        +------+------+------------+-----------------+------------------+
//!        | CRC  | CRC  | n >= 1     | n entry headers | n payloads       |
//!        | head | data |            |                 |                  |
//!        +------+------+------------+-----------------+------------------+
//!        CRC head covers bytes 8 .. 16 + 16 n, CRC data all payloads as one run.
//!
//! entry header   u64 term | u8 type: 1 command, 2 barrier, 3 change | 3 unused bytes | u32 payload size
//! ```
//!
//! Numbers are little-endian. A "command" changes a database, a "barrier" is a no-op, and a "change" is a new
//! Raft configuration. C dqlite writes the format number together with the first batch; until then, that
//! field is 0.
//!
//! # How an open segment records its first index
//!
//! The format stores no indexes. The file name of a closed segment gives them, but an open segment is simply
//! assumed to continue the previous file. If that previous file were deleted, the entries would silently get
//! wrong indexes.
//!
//! We therefore use the three unused bytes, which the checksum covers and C dqlite ignores. In the first
//! entry header of each batch that is appended to the log, they hold a 24-bit hash of that entry's index and
//! the batch's data checksum. We call this hash the batch's *place*, because it tells where in the log the
//! batch belongs: `(index * 0x9e3779 + CRC data) mod 2^24`. In all other headers we write zeros. Because the
//! places are part of the content, they survive when the file is copied.
//!
//! The multiplier is odd, so a place can be converted back into the low 24 bits of the index. At startup, the
//! node computes from each batch's place the index at which the segment begins. For example, an open segment
//! has two batches that start at the indexes 201 and 205. The previous file is gone, and the remaining log
//! ends at 100. Both places say that the segment begins at 201, and so not at 101.
//!
//! A segment that another implementation has written may have garbage in these bytes. Garbage practically
//! never gives the same index twice, because each place also depends on its batch's CRC. The
//! [`placement`](super::placement) module decides when the place of a single batch can be believed.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::crc::crc;
use crate::codec::{Reader, Truncated};
use crate::config::BATCH_ENTRIES_MAX;
use crate::raft::{Entry, EntryKind, Index, Term};
use bytes::{Buf, BufMut, Bytes};
use std::ops::Range;

/// The format number, which is the first u64 of a segment.
pub(super) const FORMAT: u64 = 1;
/// Size of the format number in bytes.
pub(super) const HEADER_SIZE: usize = 8;
/// Size in bytes of the start of a batch: the two checksums and the number of entries.
pub(super) const BATCH_HEADER_SIZE: usize = 16;
/// Size of an entry header in bytes.
pub(super) const ENTRY_HEADER_SIZE: usize = 16;
/// The bytes of a batch that hold its place: the three unused bytes of the first entry header.
const PLACE: Range<usize> = 25..28;
const PLACE_MASK: u32 = (1 << 24) - 1;
const PLACE_MULTIPLIER: u32 = 0x9e_3779;
/// The number that undoes a multiplication by `PLACE_MULTIPLIER`, modulo 2^24.
const PLACE_INVERSE: u32 = 0xb3_82c9;
const _: () = assert!(PLACE_MULTIPLIER.wrapping_mul(PLACE_INVERSE) & PLACE_MASK == 1);

/// Returns the place of a batch whose first entry has the index `first`. The module's header explains places.
fn place(first: Index, data_crc: u32) -> u32 {
    (first.0 as u32).wrapping_mul(PLACE_MULTIPLIER).wrapping_add(data_crc) & PLACE_MASK
}

/// Returns the number of bytes that `entry` occupies in a batch, including its header.
pub(super) fn entry_size(entry: &Entry) -> usize {
    ENTRY_HEADER_SIZE + entry.payload.len()
}

/// Returns the size of a batch with these entries, in bytes.
pub(super) fn batch_size(entries: &[Entry]) -> usize {
    BATCH_HEADER_SIZE + entries.iter().map(entry_size).sum::<usize>()
}

/// Encodes `entries` as one batch without a place, and appends the batch to `out`.
///
/// # Panics
/// Panics if there are no entries or more than [`BATCH_ENTRIES_MAX`], or if a payload is larger than 4 GiB.
pub(super) fn encode_batch(out: &mut Vec<u8>, entries: &[Entry]) {
    let start = out.len();
    out.resize(start + batch_size(entries), 0);
    fill_batch(&mut out[start..], entries, None);
}

/// Like [`encode_batch`], but writes into `batch`, which must have exactly [`batch_size`] bytes. If the index
/// `first` of the first entry is given, the batch records its place.
pub(super) fn fill_batch(batch: &mut [u8], entries: &[Entry], first: Option<Index>) {
    let (head, data) = batch.split_at_mut(BATCH_HEADER_SIZE + entries.len() * ENTRY_HEADER_SIZE);
    let mut payloads = &mut *data;
    for entry in entries {
        payloads.put_slice(&entry.payload);
    }
    fill_head(head, entries, crc(data), first);
}

/// Encodes the beginning of a batch with a single large entry into `start`, which must have room for at least
/// the headers. Returns the rest of the payload, which did not fit and which the caller must write after
/// `start`.
pub(super) fn fill_start_of_batch<'a>(start: &mut [u8], entry: &'a Entry, index: Index) -> &'a [u8] {
    let (head, data) = start.split_at_mut(BATCH_HEADER_SIZE + ENTRY_HEADER_SIZE);
    fill_head(head, std::slice::from_ref(entry), crc(&entry.payload), Some(index));
    let (first, rest) = entry.payload.split_at(data.len());
    data.copy_from_slice(first);
    rest
}

/// Writes the part of a batch that precedes the payloads: checksums, count and entry headers.
fn fill_head(head: &mut [u8], entries: &[Entry], data_crc: u32, first: Option<Index>) {
    let count = entries.len() as u64;
    assert!((1..=BATCH_ENTRIES_MAX).contains(&count), "a batch of {count} entries");
    let mut out = &mut head[8..];
    out.put_u64_le(count);
    for entry in entries {
        let size = u32::try_from(entry.payload.len()).expect("callers bound payloads far below 4 GiB");
        out.put_u64_le(entry.term.0);
        out.put_u8(entry.kind as u8);
        out.put_bytes(0, 3);
        out.put_u32_le(size);
    }
    if let Some(first) = first {
        head[PLACE].copy_from_slice(&place(first, data_crc).to_le_bytes()[..PLACE.len()]);
    }
    let (mut checksums, head) = head.split_at_mut(8);
    checksums.put_u32_le(crc(head));
    checksums.put_u32_le(data_crc);
}

/// Encodes a complete closed segment with `entries`, in as few batches as possible.
pub(super) fn encode_closed(entries: &[Entry]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u64_le(FORMAT);
    for batch in entries.chunks(BATCH_ENTRIES_MAX as usize) {
        encode_batch(&mut out, batch);
    }
    out
}

/// The reason why a batch is invalid. In error messages, these texts follow the prefix "entries batch N
/// starting at byte B: ".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum BatchFault {
    #[error("number of entries is zero")]
    NoEntries,
    #[error("number of entries is {0}, more than a batch can hold")]
    TooManyEntries(u64),
    #[error("header checksum mismatch")]
    HeaderChecksum,
    #[error("data checksum mismatch")]
    DataChecksum {
        /// The offset at which the next batch starts. The headers are intact, so this offset is reliable.
        end: usize,
    },
    #[error("short read: {have} bytes instead of {need}")]
    Short { have: usize, need: usize },
    #[error("entry {number} has the unknown type {kind}")]
    UnknownKind { number: usize, kind: u8 },
}

impl BatchFault {
    /// Returns whether this is a wrong checksum or a wrong number of entries. For these faults, C dqlite
    /// renames the segment to `corrupt-*` and continues.
    pub(super) fn is_checksum_or_count(&self) -> bool {
        !matches!(self, BatchFault::Short { .. } | BatchFault::UnknownKind { .. })
    }

    /// Returns whether the batch has correct checksums but contains an entry of a type that this release does
    /// not know.
    pub(super) fn is_unknown_kind(&self) -> bool {
        matches!(self, BatchFault::UnknownKind { .. })
    }
}

/// Describes an invalid batch in the words of C dqlite. `batch` counts from 1, and `offset` is relative to
/// the start of the file.
pub(super) fn fault_text(batch: usize, offset: usize, fault: &BatchFault) -> String {
    format!("entries batch {batch} starting at byte {offset}: {fault}")
}

/// The header of a parsed entry, with the byte range of its payload in the segment.
#[derive(Debug, Clone)]
struct EntryRecord {
    term: Term,
    kind: EntryKind,
    payload: Range<usize>,
}

/// The parsed headers of a batch whose payloads have not been checked yet.
struct BatchHead {
    records: Vec<EntryRecord>,
    /// The fault for the first entry of an unknown type, if there is such an entry.
    unknown: Option<BatchFault>,
    /// The byte range of all payloads in the segment.
    data: Range<usize>,
    data_crc: u32,
}

/// Verifies the batch at `offset` and appends its entries to `records`. Returns the offset at which the batch
/// ends.
fn read_batch(bytes: &Bytes, offset: usize, records: &mut Vec<EntryRecord>) -> Result<usize, BatchFault> {
    let BatchHead { records: mut found, unknown, data, data_crc } = read_head(bytes, offset)?;
    let end = data.end;
    let Some(data) = bytes.get(data) else {
        return Err(BatchFault::Short { have: bytes.len() - offset, need: end - offset });
    };
    if crc(data) != data_crc {
        return Err(BatchFault::DataChecksum { end });
    }
    if let Some(fault) = unknown {
        return Err(fault);
    }
    records.append(&mut found);
    Ok(end)
}

/// Parses and verifies the headers of the batch at `offset`. Succeeds even if the payloads are damaged or
/// missing.
fn read_head(bytes: &Bytes, offset: usize) -> Result<BatchHead, BatchFault> {
    let batch = bytes.slice(offset.min(bytes.len())..);
    let available = batch.len();
    let short = |need: usize| move |_: Truncated| BatchFault::Short { have: available, need };
    let mut reader = Reader::new(batch.clone());
    let header = short(BATCH_HEADER_SIZE);
    let head_crc = reader.u32().map_err(header)?;
    let data_crc = reader.u32().map_err(header)?;
    let count = reader.u64().map_err(header)?;
    if count == 0 {
        return Err(BatchFault::NoEntries);
    }
    if count > BATCH_ENTRIES_MAX {
        return Err(BatchFault::TooManyEntries(count));
    }
    let headers_size = count as usize * ENTRY_HEADER_SIZE;
    let headers = reader.take(headers_size).map_err(short(BATCH_HEADER_SIZE + headers_size))?;
    let data_start = reader.offset();
    if crc(&batch[8..data_start]) != head_crc {
        return Err(BatchFault::HeaderChecksum);
    }
    // The checksum is correct, so the sizes are those that were written. Their sum can overflow only on a
    // 32-bit machine. It then saturates, and the batch counts as cut short, because no file is that long.
    let mut headers = Reader::new(headers);
    let mut records = Vec::with_capacity(count as usize);
    let mut end = offset + data_start;
    let mut unknown = None;
    for number in 1..=count as usize {
        let (term, kind, size) = read_entry_header(&mut headers).map_err(header)?;
        let payload = end..end.saturating_add(size);
        end = payload.end;
        match kind {
            Ok(kind) => records.push(EntryRecord { term, kind, payload }),
            Err(kind) => unknown = unknown.or(Some(BatchFault::UnknownKind { number, kind })),
        }
    }
    Ok(BatchHead { records, unknown, data: offset + data_start..end, data_crc })
}

/// Reads one entry header. Returns the term, the type (or the raw number of an unknown type), and the size of
/// the payload in bytes.
fn read_entry_header(reader: &mut Reader) -> Result<(Term, Result<EntryKind, u8>, usize), Truncated> {
    let term = Term(reader.u64()?);
    let kind = match reader.u8()? {
        1 => Ok(EntryKind::Command),
        2 => Ok(EntryKind::Barrier),
        3 => Ok(EntryKind::Change),
        other => Err(other),
    };
    reader.take(3)?;
    Ok((term, kind, reader.u32()? as usize))
}

/// Describes the bytes that follow the last valid batch of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tail {
    /// The file ends with the last valid batch.
    EndOfFile,
    /// Only zeros follow, which is normal in an open segment.
    Zeros,
    /// An invalid batch follows.
    Fault {
        /// Number of the invalid batch, counted from 1.
        batch: usize,
        fault: BatchFault,
    },
}

/// A parsed segment: its valid batches, and a description of what follows them. Parsed entries are slices of
/// the segment's buffer, not copies.
#[derive(Debug)]
pub(super) struct Segment {
    bytes: Bytes,
    records: Vec<EntryRecord>,
    /// The offset at which the last valid batch ends.
    pub(super) used: usize,
    pub(super) tail: Tail,
}

impl Segment {
    /// Returns the first index of this segment according to the places of its batches, and the number of
    /// those batches. Returns `None` if the batches have no places, or if their places disagree.
    ///
    /// A place holds only 24 bits, so the result is the matching index that is nearest to `near`.
    pub(super) fn recorded_start(&self, near: Index) -> Option<(Index, usize)> {
        let mut shifts = Vec::new();
        let mut has_places = false;
        let mut index = near;
        let mut offset = HEADER_SIZE;
        while offset < self.used {
            let head = read_head(&self.bytes, offset).ok()?;
            let found = (&self.bytes[offset + PLACE.start..]).get_uint_le(PLACE.len()) as u32;
            has_places |= found != 0;
            shifts.push(found.wrapping_sub(place(index, head.data_crc)) & PLACE_MASK);
            index = Index(index.0 + head.records.len() as u64);
            offset = head.data.end;
        }
        let shift = *shifts.first()?;
        if shifts.iter().any(|other| *other != shift) || !has_places && shift != 0 {
            return None;
        }
        let ahead = u64::from(shift.wrapping_mul(PLACE_INVERSE) & PLACE_MASK);
        let behind = u64::from(PLACE_MASK) + 1 - ahead;
        let first =
            if behind < ahead && behind < near.0 { near.0 - behind } else { near.0.checked_add(ahead)? };
        Some((Index(first), shifts.len()))
    }

    /// Returns the term and the kind of the first entry.
    pub(super) fn first_entry(&self) -> Option<(Term, EntryKind)> {
        self.records.first().map(|record| (record.term, record.kind))
    }

    /// Parses the batches up to the first invalid batch. The caller must have checked the format number.
    pub(super) fn parse(bytes: Bytes) -> Segment {
        let mut records = Vec::new();
        let mut used = HEADER_SIZE;
        let mut batch = 1;
        let tail = loop {
            if used == bytes.len() {
                break Tail::EndOfFile;
            }
            match read_batch(&bytes, used, &mut records) {
                Ok(end) => used = end,
                Err(_) if is_zeroed(&bytes.slice(used..)) => break Tail::Zeros,
                Err(fault) => break Tail::Fault { batch, fault },
            }
            batch += 1;
        };
        Segment { bytes, records, used, tail }
    }

    /// Returns the bytes of the file up to the end of the last valid batch.
    pub(super) fn content(&self) -> Bytes {
        self.bytes.slice(..self.used)
    }

    /// Returns the number of entries in the valid batches.
    pub(super) fn count(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns the entries of the valid batches. Their payloads share the segment's buffer and keep all of it
    /// in memory. So if more than a quarter of the buffer is unused, the used part is copied first.
    pub(super) fn into_entries(self) -> impl Iterator<Item = Entry> {
        let wasteful = self.bytes.len() - self.used > self.bytes.len() / 4;
        let bytes = if wasteful { Bytes::copy_from_slice(&self.bytes[..self.used]) } else { self.bytes };
        self.records.into_iter().map(move |record| Entry {
            term: record.term,
            kind: record.kind,
            payload: bytes.slice(record.payload),
        })
    }

    /// If the first invalid batch has intact headers and only damaged payloads, returns the number of its
    /// entries and the offset of its end.
    pub(super) fn damaged_batch(&self) -> Option<(u64, usize)> {
        let Tail::Fault { fault: BatchFault::DataChecksum { end }, .. } = self.tail else { return None };
        Some((read_head(&self.bytes, self.used).ok()?.records.len() as u64, end))
    }

    /// Searches for a valid batch after the invalid batch, and returns its offset.
    ///
    /// Our writer starts a batch only when the previous batch is durable. So a later valid batch proves that
    /// the invalid batch was once durable: it is real damage, and not a write that a crash interrupted.
    pub(super) fn batch_after_fault(&self) -> Option<usize> {
        self.search_after_fault(SEARCH_BYTES_MAX)
    }

    fn search_after_fault(&self, mut budget_bytes: usize) -> Option<usize> {
        let Tail::Fault { fault, .. } = &self.tail else { return None };
        let mut records = Vec::new();
        if let BatchFault::DataChecksum { end } = fault {
            // The headers are intact, so the next batch can only start right after the payloads. Do not
            // search inside the payloads, which are user data and may even contain the bytes of a valid
            // batch.
            return read_batch(&self.bytes, *end, &mut records).ok().map(|_| *end);
        }
        let mut offset = self.used + 8;
        while offset < self.bytes.len() && budget_bytes > 0 {
            // Check the entry types before the checksum. A page number in a payload looks like a number of
            // entries, and a checksum over that many headers would soon use up the budget. Invalid types show
            // much sooner that no batch starts here.
            let (announced, known) = self.known_types(offset);
            budget_bytes = budget_bytes.saturating_sub(known * ENTRY_HEADER_SIZE);
            if known as u64 == announced && read_batch(&self.bytes, offset, &mut records).is_ok() {
                return Some(offset);
            }
            offset += 8;
        }
        None
    }

    /// Interprets the bytes at `offset` as a batch without verifying a checksum. Returns the number of
    /// entries that the batch announces, and how many of its entry headers precede the first header of an
    /// unknown type.
    fn known_types(&self, offset: usize) -> (u64, usize) {
        let mut reader = Reader::new(self.bytes.slice(offset..));
        let count = reader.u64().and_then(|_| reader.u64()).unwrap_or(0);
        let is_known = |_: &u64| matches!(read_entry_header(&mut reader), Ok((_, Ok(_), _)));
        (count, if count > BATCH_ENTRIES_MAX { 0 } else { (0..count).take_while(is_known).count() })
    }
}

/// Returns whether all bytes are zero. The bytes are compared in blocks for speed, because an open segment
/// ends in megabytes of zeros.
pub(super) fn is_zeroed(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}

/// The result of [`latest_change`], which searches a damaged segment for its last configuration entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LatestChange {
    /// The segment contains no configuration entry.
    Absent,
    /// The payload of the last configuration entry.
    Found(Bytes),
    /// The last configuration cannot be determined, because a damaged part of the segment may contain it.
    Unknown,
}

/// Searches a damaged segment for its last configuration entry. `count` is the number of entries that the
/// segment should have, if that is known.
///
/// The headers of a batch have their own checksum. So the types of the entries can often be read even though
/// the payloads are damaged.
pub(super) fn latest_change(bytes: &Bytes, count: Option<u64>) -> LatestChange {
    let mut offset = HEADER_SIZE;
    let mut found = 0;
    let mut latest = LatestChange::Absent;
    while bytes.get(offset..).is_some_and(|rest| !is_zeroed(rest)) {
        let Ok(BatchHead { records, unknown: None, data, data_crc }) = read_head(bytes, offset) else {
            return LatestChange::Unknown;
        };
        found += records.len() as u64;
        offset = data.end;
        if let Some(change) = records.into_iter().rfind(|record| record.kind == EntryKind::Change) {
            let is_intact = bytes.get(data).is_some_and(|data| crc(data) == data_crc);
            latest = match is_intact {
                true => LatestChange::Found(bytes.slice(change.payload)),
                false => LatestChange::Unknown,
            };
        }
    }
    if count.is_some_and(|count| count != found) { LatestChange::Unknown } else { latest }
}

/// The maximum number of bytes of entry headers that [`Segment::batch_after_fault`] examines. Only a payload
/// that was crafted to slow down the search can reach this limit. The damage then counts as a torn write.
const SEARCH_BYTES_MAX: usize = 1 << 30;

#[cfg(test)]
#[path = "segment_test.rs"]
mod tests;
