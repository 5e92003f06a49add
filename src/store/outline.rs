//! Remembers the headers of all log entries on disk, so that a start after a clean stop need not read the
//! segments.
//!
//! A starting Raft core needs the term, kind and size of every entry, and the payload of every configuration.
//! These are scattered over gigabytes of segments. A node in disk mode therefore collects them in a
//! [`LogOutline`] as it appends entries, and saves the outline in its [page index](super::page_cache). The
//! core's own copy would not do, because the disk keeps older entries than the core does.
//!
//! The names of the segment files, not the outline, decide which entries exist. So it is harmless if the
//! outline lists entries that are gone from the disk. If the outline lacks an entry of a segment, the start
//! reads that segment.
//!
//! ```text
//! u64 first index | u64 count | for each entry: u64 term, u32 size, u8 kind, u8 is a staged commit,
//!                                               and the payload if the entry is a configuration
//! ```

use super::Store;
use super::file_names::ClosedName;
use crate::codec::Reader;
use crate::raft::{Entry, EntryHeader, EntryKind, Index, StoredLog, Term};
use bytes::{BufMut, Bytes};
use std::collections::{BTreeMap, VecDeque};

/// The headers of a contiguous range of log entries, with the payloads of its configurations.
#[derive(Debug, Default, PartialEq)]
pub struct LogOutline {
    first: Index,
    headers: VecDeque<EntryHeader>,
    changes: BTreeMap<Index, Bytes>,
}

impl LogOutline {
    fn of(log: &StoredLog) -> LogOutline {
        LogOutline {
            first: log.first_index,
            headers: log.headers().map(|(_, header)| header).collect(),
            changes: log.changes().map(|(index, payload)| (index, Bytes::copy_from_slice(payload))).collect(),
        }
    }

    fn next(&self) -> Index {
        Index(self.first.0 + self.headers.len() as u64)
    }

    /// Records `entries`, which replace any entries from `first` on.
    pub(super) fn append(&mut self, first: Index, entries: &[Entry]) {
        self.truncate_from(first);
        if first != self.next() {
            *self = LogOutline { first, ..LogOutline::default() };
        }
        for entry in entries {
            if entry.kind == EntryKind::Change {
                // A slice would keep the whole message in memory with which the entry has arrived.
                self.changes.insert(self.next(), Bytes::copy_from_slice(&entry.payload));
            }
            self.headers.push_back(EntryHeader::of(entry));
        }
    }

    fn truncate_from(&mut self, index: Index) {
        if index < self.next() {
            self.headers.truncate(index.0.saturating_sub(self.first.0) as usize);
            self.changes.split_off(&index);
        }
    }

    pub(super) fn forget_before(&mut self, index: Index) {
        let first = index.min(self.next());
        if first > self.first {
            self.headers.drain(..(first.0 - self.first.0) as usize);
            self.changes = self.changes.split_off(&first);
            self.first = first;
        }
    }

    pub(super) fn covers(&self, segment: ClosedName) -> bool {
        self.first <= segment.first && segment.last < self.next()
    }

    /// Appends the entries of `segment`, which the outline must cover, to `log` as evicted entries.
    pub(super) fn copy_to(&self, segment: ClosedName, log: &mut StoredLog) {
        log.evict(0);
        for index in segment.first.0..=segment.last.0 {
            let header = self.headers[(index - self.first.0) as usize];
            log.push_evicted(header, self.changes.get(&Index(index)).cloned());
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.first.0);
        out.put_u64_le(self.headers.len() as u64);
        for (index, header) in (self.first.0..).zip(&self.headers) {
            out.put_u64_le(header.term.0);
            out.put_u32_le(header.size);
            out.put_u8(header.kind as u8);
            out.put_u8(header.is_staged_commit.into());
            if let Some(payload) = self.changes.get(&Index(index)) {
                out.put_slice(payload);
            }
        }
    }

    pub(super) fn decode(encoded: &mut Reader) -> Option<LogOutline> {
        let mut outline = LogOutline { first: Index(encoded.u64().ok()?), ..LogOutline::default() };
        let end = outline.first.0.checked_add(encoded.u64().ok()?)?;
        for index in outline.first.0..end {
            let term = Term(encoded.u64().ok()?);
            let size = encoded.u32().ok()?;
            let code = encoded.u8().ok()?;
            let kinds = [EntryKind::Command, EntryKind::Barrier, EntryKind::Change];
            let kind = kinds.into_iter().find(|kind| *kind as u8 == code)?;
            let is_staged_commit = encoded.u8().ok()? != 0;
            if kind == EntryKind::Change {
                let payload = encoded.take(size as usize).ok()?;
                outline.changes.insert(Index(index), Bytes::copy_from_slice(&payload));
            }
            outline.headers.push_back(EntryHeader { term, size, kind, is_staged_commit });
        }
        Some(outline)
    }
}

impl Store {
    /// Starts to collect the headers of the log. `log` is the loaded log, and nothing may have been appended.
    pub fn begin_outline(&mut self, log: &StoredLog) {
        self.outline = Some(LogOutline::of(log).into());
    }

    /// Returns the headers up to `last`. That entry must be durable and committed, because the disk may have
    /// dropped the requests for later entries.
    pub fn take_outline(&mut self, last: Index) -> LogOutline {
        let mut outline = self.outline.take().unwrap_or_default().into_inner();
        outline.forget_before(self.first_index());
        outline.truncate_from(last.next());
        outline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use EntryKind::{Barrier, Change, Command};

    fn entry(term: u8, kind: EntryKind) -> Entry {
        Entry { term: Term(term.into()), kind, payload: vec![term; 8].into() }
    }

    fn outline_of(first: u64, entries: &[Entry]) -> LogOutline {
        LogOutline::of(&StoredLog::new(Index(first), entries.to_vec()))
    }

    #[test]
    fn an_outline_follows_truncations_compactions_and_replacements_of_the_log() {
        let mut outline = outline_of(1, &[entry(1, Change), entry(1, Command), entry(2, Change)]);
        outline.append(Index(3), &[entry(3, Barrier), entry(3, Change)]);
        outline.forget_before(Index(2));
        assert_eq!(outline, outline_of(2, &[entry(1, Command), entry(3, Barrier), entry(3, Change)]));
        for first in [90, 1] {
            outline.append(Index(first), &[entry(4, Command)]);
            assert_eq!(outline, outline_of(first, &[entry(4, Command)]));
        }
    }

    #[test]
    fn a_decoded_outline_gives_the_same_log_as_the_segment() {
        let outline = outline_of(5, &[entry(1, Command), entry(2, Change), entry(3, Barrier)]);
        let mut bytes = Vec::new();
        outline.encode(&mut bytes);
        let decode = |size: usize| LogOutline::decode(&mut Reader::new(bytes[..size].to_vec().into()));
        assert!((0..bytes.len()).all(|size| decode(size).is_none()));
        let decoded = decode(bytes.len()).unwrap();
        let segments =
            [(5, 7), (4, 7), (5, 8)].map(|(first, last)| ClosedName::new(Index(first), Index(last)));
        assert_eq!(segments.map(|segment| decoded.covers(segment)), [true, false, false]);
        let mut log = StoredLog::new(Index(5), Vec::new());
        decoded.copy_to(segments[0], &mut log);
        assert_eq!(LogOutline::of(&log), outline);
    }
}
