//! The log in memory, and the position of the snapshot before it. Owned by the core. `persistence` keeps
//! track of what is durable.
//!
//! ```text
//!            first_index     snapshot_index           last_index
//!                 |                |                       |
//!   (dropped)     [   trailing     ][   not in a snapshot  ]
//!                 [  headers  ][         entries           ]
//! ```
//!
//! Trailing entries are also in the snapshot. They are kept so that a slow follower does not need the whole
//! snapshot. Without a snapshot its index and term are 0.
//!
//! Old entries are evicted: their payloads are dropped from memory and remain on disk. Usually only a slow
//! follower may need them; see [`super::read_back`]. Evicted configurations are still available, decoded, in
//! [`super::history`]. After a start, and on a follower that cannot apply entries at the moment, entries that
//! are not applied yet may also be on the disk only.

use super::stored_log::StoredLog;
use super::types::{Entry, EntryKind, Index, Term};
use crate::config::IDLE_PROPOSALS_CAPACITY;
use std::collections::VecDeque;

/// Highest index of a log. It is far above that of real logs and keeps arithmetic on indexes from
/// overflowing.
pub const INDEX_MAX: Index = Index(u64::MAX / 2);

/// Size of an entry without its payload, in bytes, in a message and on the disk.
pub const ENTRY_HEADER_SIZE: usize = 16;

/// Number of terms whose beginning is remembered after their entries were dropped.
const TERM_STARTS_MAX: usize = 32;

/// Part of an evicted entry that stays in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryHeader {
    /// Term of the leader that has created the entry.
    pub term: Term,
    /// Size of the payload in bytes. No format allows more than 32 bits.
    pub size: u32,
    /// Kind of the entry.
    pub kind: EntryKind,
    /// See [`Entry::is_staged_commit`].
    pub is_staged_commit: bool,
}

impl EntryHeader {
    /// Returns the header of an entry.
    pub fn of(entry: &Entry) -> EntryHeader {
        let size = u32::try_from(entry.payload.len()).expect("neither disk nor network holds a larger entry");
        EntryHeader { term: entry.term, size, kind: entry.kind, is_staged_commit: entry.is_staged_commit() }
    }
}

/// Contiguous log entries.
#[derive(Debug, Clone)]
pub struct Log {
    snapshot_index: Index,
    snapshot_term: Term,
    /// Term of the entry before `first_index`, if known. With it, a follower whose log ends there gets the
    /// rest.
    term_before: Option<Term>,
    /// First known entry of each of the newest terms before `first_index`, oldest first.
    dropped_term_starts: Vec<(Index, Term)>,
    first_index: Index,
    /// Headers of the evicted entries, which begin at `first_index`.
    headers: VecDeque<EntryHeader>,
    /// Entries after the evicted ones.
    entries: VecDeque<Entry>,
    /// Memory used by `entries`, in bytes.
    entries_size: usize,
    /// Index of the newest staged commit, also if it was dropped; 0 if there is none.
    last_staged_commit: Index,
}

impl Default for Log {
    fn default() -> Log {
        Log::new(Index(0), Term(0), StoredLog::new(Index(1), Vec::new()))
    }
}

impl Log {
    /// Creates a log from its stored entries, with a snapshot at `snapshot_index`.
    pub fn new(snapshot_index: Index, snapshot_term: Term, stored: StoredLog) -> Log {
        let StoredLog { first_index, evicted: headers, entries, .. } = stored;
        let entries_size = entries.iter().map(Entry::size_in_memory).sum();
        let entries = VecDeque::from(entries);
        let term_before = (first_index == snapshot_index.next()).then_some(snapshot_term);
        let mut log = Log {
            snapshot_index,
            snapshot_term,
            term_before,
            dropped_term_starts: Vec::new(),
            first_index,
            headers,
            entries,
            entries_size,
            last_staged_commit: Index(0),
        };
        assert!(first_index >= Index(1), "the log begins at index 1 at the earliest");
        assert!(first_index <= snapshot_index.next(), "gap from {snapshot_index} to {first_index}");
        assert!(log.last_index() >= snapshot_index, "log ends at {}", log.last_index());
        log.last_staged_commit = log.find_staged_commit();
        log
    }

    /// Returns the index of the newest staged commit, also if it was dropped; 0 if there is none.
    pub fn last_staged_commit(&self) -> Index {
        self.last_staged_commit
    }

    fn find_staged_commit(&self) -> Index {
        let is_staged = |index: &Index| self.header(*index).is_some_and(|header| header.is_staged_commit);
        (self.first_index.0..=self.last_index().0).map(Index).rfind(is_staged).unwrap_or(Index(0))
    }

    /// Returns the index of the oldest entry, or of the next one if the log is empty.
    pub fn first_index(&self) -> Index {
        self.first_index
    }

    /// Returns the index of the oldest entry that is not evicted, or of the next one if there is none.
    pub fn first_in_memory(&self) -> Index {
        Index(self.first_index.0 + self.headers.len() as u64)
    }

    /// Whether the entry at `index` is evicted.
    pub fn is_evicted(&self, index: Index) -> bool {
        self.first_index <= index && index < self.first_in_memory()
    }

    /// Returns the index of the newest entry in the log or the snapshot; 0 if there is none.
    pub fn last_index(&self) -> Index {
        Index(self.first_in_memory().0 - 1 + self.entries.len() as u64)
    }

    /// Returns the term of the newest entry; 0 if there is none.
    pub fn last_term(&self) -> Term {
        self.term_at(self.last_index()).expect("the last entry is in memory or is the snapshot's")
    }

    /// Returns the last index of the snapshot; 0 without one.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot_index
    }

    /// Returns the term of the entry at `index`; `None` if it was dropped or does not exist yet. Index 0 has
    /// term 0, so that the position before the first entry always matches (dissertation figure 3.1,
    /// prevLogTerm).
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == Index(0) {
            Some(Term(0))
        } else if index == self.snapshot_index {
            Some(self.snapshot_term)
        } else if index.0.checked_add(1) == Some(self.first_index.0) {
            self.term_before
        } else {
            self.header(index).map(|header| header.term)
        }
    }

    fn header(&self, index: Index) -> Option<EntryHeader> {
        let offset = usize::try_from(index.0.checked_sub(self.first_index.0)?).ok()?;
        self.headers.get(offset).copied().or_else(|| self.get(index).map(EntryHeader::of))
    }

    /// Returns the entry at `index`, unless it is evicted.
    pub fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.get(self.offset(index)?)
    }

    /// Returns the entries from `index` on, oldest first, without evicted ones.
    pub fn entries_from(&self, index: Index) -> impl DoubleEndedIterator<Item = &Entry> {
        let start = self.offset(index.max(self.first_in_memory())).unwrap_or(0).min(self.entries.len());
        self.entries.range(start..)
    }

    /// Returns the sizes of all payloads in bytes, newest first, including evicted ones.
    pub fn payload_sizes(&self) -> impl Iterator<Item = u64> {
        let whole = self.entries.iter().rev().map(|entry| entry.payload.len() as u64);
        whole.chain(self.headers.iter().rev().map(|header| u64::from(header.size)))
    }

    /// Returns the size of the entries after `from` up to `to` in bytes, as in a message.
    pub fn size_between(&self, from: Index, to: Index) -> u64 {
        let headers = (from.0 + 1..=to.0).filter_map(|index| self.header(Index(index)));
        headers.map(|header| u64::from(header.size) + ENTRY_HEADER_SIZE as u64).sum()
    }

    /// Whether the log contains `entries` from `first` on. Terms, kinds and sizes are compared.
    pub fn has(&self, first: Index, entries: &[Entry]) -> bool {
        let indexes = (first.0..).map(Index);
        indexes.zip(entries).all(|(index, entry)| self.header(index) == Some(EntryHeader::of(entry)))
    }

    /// Evicts the oldest entries, none after `through`, until the others use at most `size_max` bytes.
    pub fn evict(&mut self, through: Index, size_max: usize) {
        while self.entries_size > size_max && self.first_in_memory() <= through {
            let Some(entry) = self.entries.pop_front() else { break };
            self.entries_size -= entry.size_in_memory();
            self.headers.push_back(EntryHeader::of(&entry));
        }
        // A burst of writes leaves much unused room.
        let needed = self.entries.len().max(IDLE_PROPOSALS_CAPACITY);
        if self.entries.capacity() > 8 * needed {
            self.entries.shrink_to(needed);
        }
    }

    /// Appends entries. Returns the index of the first one.
    pub fn append(&mut self, entries: impl IntoIterator<Item = Entry>) -> Index {
        let first = self.last_index().next();
        for entry in entries {
            if entry.is_staged_commit() {
                self.last_staged_commit = self.last_index().next();
            }
            self.entries_size += entry.size_in_memory();
            self.entries.push_back(entry);
        }
        assert!(self.last_index() <= INDEX_MAX, "log grew beyond {INDEX_MAX}");
        first
    }

    /// Removes all entries from `index` on.
    pub fn truncate_from(&mut self, index: Index) {
        assert!(
            index > self.snapshot_index,
            "truncation at {index} reaches into the snapshot at {}",
            self.snapshot_index
        );
        let keep = self.offset(index).unwrap_or(0);
        let removed = self.entries.range(keep.min(self.entries.len())..);
        self.entries_size -= removed.map(Entry::size_in_memory).sum::<usize>();
        self.entries.truncate(keep);
        self.headers.truncate(saturated(index.0 - self.first_index.0));
        if self.last_staged_commit >= index {
            self.last_staged_commit = self.find_staged_commit();
        }
        assert!(self.last_index() >= self.snapshot_index, "log ends at {}", self.last_index());
    }

    /// Notes a new snapshot that ends at `index`, an entry whose term is still known.
    pub fn set_snapshot(&mut self, index: Index, term: Term) {
        assert!(index >= self.snapshot_index, "snapshot moved back from {} to {index}", self.snapshot_index);
        assert_eq!(self.term_at(index), Some(term), "term of the entry at {index}, the snapshot's last");
        self.snapshot_index = index;
        self.snapshot_term = term;
    }

    /// Drops all entries up to `index`. The snapshot must contain them.
    pub fn drop_through(&mut self, index: Index) {
        assert!(
            index <= self.snapshot_index,
            "dropping up to {index}, beyond the snapshot at {}",
            self.snapshot_index
        );
        if index < self.first_index {
            return;
        }
        self.term_before = self.term_at(index);
        self.dropped_term_starts = self.term_starts(index);
        let count = saturated(index.next().0 - self.first_index.0);
        let evicted = count.min(self.headers.len());
        self.headers.drain(..evicted);
        // Beside much data, the log has millions of entries.
        self.headers.shrink_to(4 * self.headers.len());
        let dropped = self.entries.drain(..count - evicted);
        self.entries_size -= dropped.map(|entry| entry.size_in_memory()).sum::<usize>();
        self.first_index = index.next();
    }

    /// Returns the first known entry of each of the newest terms up to the index `last`, oldest first.
    pub fn term_starts(&self, last: Index) -> Vec<(Index, Term)> {
        let mut starts = self.dropped_term_starts.clone();
        let evicted = self.headers.iter().map(|header| header.term);
        let terms = evicted.chain(self.entries.iter().map(|entry| entry.term));
        for (index, term) in (self.first_index.0..last.0 + 1).zip(terms) {
            note_term_start(&mut starts, Index(index), term);
        }
        starts
    }

    /// Takes over an earlier result of [`Log::term_starts`], as far as it is about dropped entries.
    pub fn recall_term_starts(&mut self, starts: Vec<(Index, Term)>) {
        for (index, term) in starts {
            if index < self.first_index && term <= self.snapshot_term {
                note_term_start(&mut self.dropped_term_starts, index, term);
            }
        }
    }

    /// Returns the position of `index` in `entries`.
    fn offset(&self, index: Index) -> Option<usize> {
        Some(saturated(index.0.checked_sub(self.first_in_memory().0)?))
    }
}

/// Adds the position of an entry if it begins a term. Every log begins with term 1.
fn note_term_start(starts: &mut Vec<(Index, Term)>, index: Index, term: Term) {
    if term > starts.last().map_or(Term(1), |(_, last)| *last) {
        if starts.len() == TERM_STARTS_MAX {
            starts.remove(0);
        }
        starts.push((index, term));
    }
}

/// Returns a position that is after all entries if `offset` has more bits than addresses.
fn saturated(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[path = "log_test.rs"]
mod tests;
