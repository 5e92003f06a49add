//! Collects the Raft log while a server loads it from disk, without keeping every payload in memory.
//!
//! The log on disk can be larger than the available memory. At startup, the storage layer therefore adds the
//! entries to a [`StoredLog`] one file at a time, and *evicts* the oldest entries as it goes. An evicted
//! entry keeps only a small header with its term, kind and size, and its payload is read from disk again if
//! it is needed. Configuration entries also keep their payloads, because the server must know its cluster's
//! members from the start.
//!
//! The finished `StoredLog` is passed to the Raft state machine in `Input::Start`.

use super::log::EntryHeader;
use super::types::{Entry, EntryKind, Index};
use bytes::Bytes;
use std::collections::VecDeque;

/// Log that was loaded from disk: the headers of the oldest entries, followed by the newest entries in full.
#[derive(Debug, Clone)]
pub struct StoredLog {
    /// Index of the first entry. In an empty log, the index that the next entry will get.
    pub first_index: Index,
    /// Headers of the evicted entries, which begin at `first_index`.
    pub(super) evicted: VecDeque<EntryHeader>,
    /// Indexes and payloads of the configuration entries among the evicted entries.
    evicted_changes: Vec<(Index, Bytes)>,
    /// Complete entries, which follow the evicted entries. If the log fits into memory, these are all
    /// entries.
    pub entries: Vec<Entry>,
}

impl StoredLog {
    /// Creates a log that holds `entries` in full, starting at `first_index`.
    pub fn new(first_index: Index, entries: Vec<Entry>) -> StoredLog {
        StoredLog { first_index, evicted: VecDeque::new(), evicted_changes: Vec::new(), entries }
    }

    /// Returns the index that the next appended entry will get.
    pub fn next_index(&self) -> Index {
        Index(self.first_index.0 + (self.evicted.len() + self.entries.len()) as u64)
    }

    /// Whether the log has no entries.
    pub fn is_empty(&self) -> bool {
        self.evicted.is_empty() && self.entries.is_empty()
    }

    /// Returns the header of the entry at `index`, whether that entry is evicted or not.
    pub fn header(&self, index: Index) -> Option<EntryHeader> {
        let position = usize::try_from(index.0.checked_sub(self.first_index.0)?).ok()?;
        let whole = || self.entries.get(position - self.evicted.len()).map(EntryHeader::of);
        self.evicted.get(position).copied().or_else(whole)
    }

    /// Returns the header of the last entry; `None` if the log is empty.
    pub fn last(&self) -> Option<EntryHeader> {
        self.header(Index(self.next_index().0.checked_sub(1)?))
    }

    /// Returns the headers of all entries with their indexes.
    pub fn headers(&self) -> impl Iterator<Item = (Index, EntryHeader)> {
        let whole = self.entries.iter().map(EntryHeader::of);
        (self.first_index.0..).map(Index).zip(self.evicted.iter().copied().chain(whole))
    }

    /// Returns the index and the payload of every configuration entry, oldest first.
    pub fn changes(&self) -> impl Iterator<Item = (Index, &Bytes)> {
        let first = self.first_index.0 + self.evicted.len() as u64;
        let whole = (first..).map(Index).zip(&self.entries);
        let whole = whole.filter(|(_, entry)| entry.kind == EntryKind::Change);
        let evicted = self.evicted_changes.iter().map(|(index, payload)| (*index, payload));
        evicted.chain(whole.map(|(index, entry)| (index, &entry.payload)))
    }

    /// Appends an entry whose payload stays on disk. All earlier entries must be evicted. `change` is the
    /// payload of a configuration entry.
    pub fn push_evicted(&mut self, header: EntryHeader, change: Option<Bytes>) {
        assert!(self.entries.is_empty(), "evicted entries precede all complete entries");
        if let Some(payload) = change {
            self.evicted_changes.push((self.next_index(), payload));
        }
        self.evicted.push_back(header);
    }

    /// Appends `later`, which must start where this log ends. All entries of this log must be evicted
    /// already.
    pub fn append(&mut self, later: StoredLog) {
        assert!(self.entries.is_empty() && later.first_index == self.next_index(), "the logs do not fit");
        self.evicted.extend(later.evicted);
        self.evicted_changes.extend(later.evicted_changes);
        self.entries = later.entries;
    }

    /// Evicts the oldest entries until the remaining entries use at most `size_max` bytes. All entries must
    /// be durable.
    ///
    /// A log with only its bootstrap entry must stay in memory, because [`amnesia`](super::amnesia) may
    /// compare that payload with the leader's.
    pub fn evict(&mut self, size_max: usize) {
        let mut size: usize = self.entries.iter().map(Entry::size_in_memory).sum();
        let mut count = 0;
        while size > size_max {
            size -= self.entries[count].size_in_memory();
            count += 1;
        }
        for entry in self.entries.drain(..count) {
            if entry.kind == EntryKind::Change {
                // Copy the payload, because it is a slice of a whole segment file and would keep that buffer
                // alive.
                let index = Index(self.first_index.0 + self.evicted.len() as u64);
                self.evicted_changes.push((index, Bytes::copy_from_slice(&entry.payload)));
            }
            self.evicted.push_back(EntryHeader::of(&entry));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Term;

    fn entry(term: u64, kind: EntryKind) -> Entry {
        Entry { term: Term(term), kind, payload: Bytes::from(vec![term as u8; 8]) }
    }

    #[test]
    fn eviction_leaves_the_headers_of_all_entries_the_configurations_and_the_newest_entries() {
        use EntryKind::{Change, Command};
        let entries: Vec<Entry> = [(1, Change), (1, Command), (2, Change), (3, Command), (4, Change)]
            .map(|(t, k)| entry(t, k))
            .into();
        let size = entries[0].size_in_memory();
        for kept in 0..=5 {
            let mut log = StoredLog::new(Index(7), entries.clone());
            log.evict(kept * size);
            assert_eq!(log.entries, entries[5 - kept..], "{kept} entries fit");
            let headers: Vec<_> = log.headers().collect();
            let expected: Vec<_> = (7..).map(Index).zip(entries.iter().map(EntryHeader::of)).collect();
            assert_eq!(headers, expected);
            assert_eq!((log.next_index(), log.last()), (Index(12), Some(EntryHeader::of(&entries[4]))));
            assert!(expected.iter().all(|(index, header)| log.header(*index) == Some(*header)));
            let changes: Vec<_> = log.changes().map(|(index, payload)| (index.0, payload[0])).collect();
            assert_eq!(changes, [(7, 1), (9, 2), (11, 4)]);
        }
    }
}
