//! Holds a server's Raft log in memory, within a fixed budget for the payloads of entries.
//!
//! The budget is 16 MiB, and the log can be far larger. Old entries cannot simply be forgotten, because Raft
//! constantly needs their terms for its consistency checks. So old entries are *evicted*: the payload is
//! dropped from memory and stays on disk, and only a small header with the term, kind and size remains.
//!
//! ```text
//!            first_index     snapshot_index           last_index
//!                 |                |                       |
//!   (dropped)     [   trailing     ][   not in a snapshot  ]
//!                 [  headers  ][         entries           ]
//! ```
//!
//! The upper row shows how the log relates to the newest snapshot. *Trailing* entries are already contained
//! in the snapshot. They are kept so that a slightly slow follower does not need the whole snapshot. The
//! lower row shows what is in memory: headers for the older entries, and complete entries for the newer ones.
//! Eviction is independent of snapshots, so the headers can end before or after `snapshot_index`.
//!
//! An evicted payload is read from disk ([`super::read_back`]) when a slow follower needs it. A payload is
//! also read from disk if its entry was evicted before it was applied, as happens when a server starts with a
//! long log.

use super::stored_log::StoredLog;
use super::types::{Entry, EntryKind, Index, Term};
use crate::config::IDLE_PROPOSALS_CAPACITY;
use std::collections::VecDeque;

/// Highest index that a log can reach. The value is far above the indexes of real logs, and keeps arithmetic
/// on indexes from overflowing.
pub const INDEX_MAX: Index = Index(u64::MAX / 2);

/// Size in bytes that an entry takes in addition to its payload, both in a message and on disk.
pub const ENTRY_HEADER_SIZE: usize = 16;

/// Number of terms whose first index is remembered after their entries have been dropped; see
/// [`lost_commits`](super::lost_commits).
const TERM_STARTS_MAX: usize = 32;

/// The part of an entry that stays in memory after its payload has been evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryHeader {
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Size of the payload in bytes. Neither the disk format nor the wire format allows more than 32 bits.
    pub size: u32,
    /// Whether the entry is a command, a barrier or a configuration.
    pub kind: EntryKind,
    /// Whether the entry completes a staged transaction; see [`Entry::is_staged_commit`].
    pub is_staged_commit: bool,
}

impl EntryHeader {
    /// Returns the header of an entry.
    pub fn of(entry: &Entry) -> EntryHeader {
        let size = u32::try_from(entry.payload.len()).expect("neither disk nor network holds a larger entry");
        EntryHeader { term: entry.term, size, kind: entry.kind, is_staged_commit: entry.is_staged_commit() }
    }
}

/// Contiguous range of log entries, together with the position of the snapshot that precedes or overlaps
/// them. Without a snapshot, the snapshot's index and term are 0.
///
/// Configurations stay available in decoded form in [`super::configuration_history`], even if their entries
/// are evicted. The log does not know which entries are durable; `persistence` tracks that.
#[derive(Debug, Clone)]
pub struct RaftLog {
    snapshot_index: Index,
    snapshot_term: Term,
    /// Term of the entry just before `first_index`, if known. A follower whose log ends at that entry can
    /// then be sent the rest of the log instead of a snapshot.
    term_before: Option<Term>,
    /// First known index of each of the newest terms among the dropped entries, oldest first.
    dropped_term_starts: Vec<(Index, Term)>,
    first_index: Index,
    /// Headers of the evicted entries, which begin at `first_index`.
    headers: VecDeque<EntryHeader>,
    /// Complete entries, which follow the evicted entries.
    entries: VecDeque<Entry>,
    /// Memory used by `entries`, in bytes.
    entries_size: usize,
    /// Index of the newest staged commit, even if that entry has been dropped since; 0 if there is none.
    last_staged_commit: Index,
}

impl Default for RaftLog {
    fn default() -> RaftLog {
        RaftLog::new(Index(0), Term(0), StoredLog::new(Index(1), Vec::new()))
    }
}

impl RaftLog {
    /// Creates a log from the entries that were loaded from disk, and from the position of the newest
    /// snapshot.
    pub fn new(snapshot_index: Index, snapshot_term: Term, stored: StoredLog) -> RaftLog {
        let StoredLog { first_index, evicted: headers, entries, .. } = stored;
        let entries_size = entries.iter().map(Entry::size_in_memory).sum();
        let entries = VecDeque::from(entries);
        let term_before = (first_index == snapshot_index.next()).then_some(snapshot_term);
        let mut log = RaftLog {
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

    /// Returns the index of the newest staged commit, even if that entry has been dropped since; 0 if there
    /// is none.
    pub fn last_staged_commit(&self) -> Index {
        self.last_staged_commit
    }

    fn find_staged_commit(&self) -> Index {
        let is_staged = |index: &Index| self.header(*index).is_some_and(|header| header.is_staged_commit);
        (self.first_index.0..=self.last_index().0).map(Index).rfind(is_staged).unwrap_or(Index(0))
    }

    /// Returns the index of the oldest entry. For an empty log, returns the index that the next entry will
    /// get.
    pub fn first_index(&self) -> Index {
        self.first_index
    }

    /// Returns the index of the oldest entry whose payload is in memory. If there is none, returns the index
    /// that the next entry will get.
    pub fn first_in_memory(&self) -> Index {
        Index(self.first_index.0 + self.headers.len() as u64)
    }

    /// Whether the entry at `index` is in the log, but its payload is only on disk.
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

    /// Returns the index of the last entry in the snapshot; 0 without a snapshot.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot_index
    }

    /// Returns the term of the entry at `index`, or `None` if that entry was dropped or does not exist yet.
    /// Index 0 has term 0, so that the position before the first entry always passes the consistency check
    /// (dissertation figure 3.1, prevLogTerm).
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

    /// Returns the entry at `index`, if the log has that entry and its payload is in memory.
    pub fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.get(self.offset(index)?)
    }

    /// Returns the entries from `index` on, oldest first. Evicted entries are skipped.
    pub fn entries_from(&self, index: Index) -> impl DoubleEndedIterator<Item = &Entry> {
        let start = self.offset(index.max(self.first_in_memory())).unwrap_or(0).min(self.entries.len());
        self.entries.range(start..)
    }

    /// Returns the payload size of every entry in bytes, newest first, including evicted entries.
    pub fn payload_sizes(&self) -> impl Iterator<Item = u64> {
        let whole = self.entries.iter().rev().map(|entry| entry.payload.len() as u64);
        whole.chain(self.headers.iter().rev().map(|header| u64::from(header.size)))
    }

    /// Returns the size that the entries after `from`, up to and including `to`, would take in a message, in
    /// bytes.
    pub fn size_between(&self, from: Index, to: Index) -> u64 {
        let headers = (from.0 + 1..=to.0).filter_map(|index| self.header(Index(index)));
        headers.map(|header| u64::from(header.size) + ENTRY_HEADER_SIZE as u64).sum()
    }

    /// Whether the log contains `entries` starting at index `first`. Compares terms, kinds and sizes, but not
    /// payloads.
    pub fn has(&self, first: Index, entries: &[Entry]) -> bool {
        let indexes = (first.0..).map(Index);
        indexes.zip(entries).all(|(index, entry)| self.header(index) == Some(EntryHeader::of(entry)))
    }

    /// Evicts the oldest entries until the remaining entries use at most `size_max` bytes. Never evicts an
    /// entry after `through`.
    pub fn evict(&mut self, through: Index, size_max: usize) {
        while self.entries_size > size_max && self.first_in_memory() <= through {
            let Some(entry) = self.entries.pop_front() else { break };
            self.entries_size -= entry.size_in_memory();
            self.headers.push_back(EntryHeader::of(&entry));
        }
        // Release the spare capacity that a burst of writes has left in the queue.
        let needed = self.entries.len().max(IDLE_PROPOSALS_CAPACITY);
        if self.entries.capacity() > 8 * needed {
            self.entries.shrink_to(needed);
        }
    }

    /// Appends entries, and returns the index of the first new entry.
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

    /// Removes all entries from `index` on. Panics if the snapshot contains the entry at `index`.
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

    /// Records a new snapshot that ends at `index`. The log must still know the term of that entry. No
    /// entries are dropped yet.
    pub fn set_snapshot(&mut self, index: Index, term: Term) {
        assert!(index >= self.snapshot_index, "snapshot moved back from {} to {index}", self.snapshot_index);
        assert_eq!(self.term_at(index), Some(term), "term of the entry at {index}, the snapshot's last");
        self.snapshot_index = index;
        self.snapshot_term = term;
    }

    /// Drops all entries up to and including `index`, headers as well as payloads. The snapshot must contain
    /// these entries.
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
        // With large databases snapshots are rare, so the log can have had millions of headers. Release their
        // memory.
        self.headers.shrink_to(4 * self.headers.len());
        let dropped = self.entries.drain(..count - evicted);
        self.entries_size -= dropped.map(|entry| entry.size_in_memory()).sum::<usize>();
        self.first_index = index.next();
    }

    /// Returns the first known index of each of the newest terms that start at or before `last`, oldest
    /// first.
    pub fn term_starts(&self, last: Index) -> Vec<(Index, Term)> {
        let mut starts = self.dropped_term_starts.clone();
        let evicted = self.headers.iter().map(|header| header.term);
        let terms = evicted.chain(self.entries.iter().map(|entry| entry.term));
        for (index, term) in (self.first_index.0..last.0 + 1).zip(terms) {
            note_term_start(&mut starts, Index(index), term);
        }
        starts
    }

    /// Restores the result of [`RaftLog::term_starts`] that an earlier process has stored. Only the positions
    /// of dropped entries are used.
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

/// Adds the position of an entry to `starts` if the entry starts a new term. Term 1 is never recorded,
/// because every log starts with that term.
fn note_term_start(starts: &mut Vec<(Index, Term)>, index: Index, term: Term) {
    if term > starts.last().map_or(Term(1), |(_, last)| *last) {
        if starts.len() == TERM_STARTS_MAX {
            starts.remove(0);
        }
        starts.push((index, term));
    }
}

/// Converts an offset to `usize`. If the offset does not fit, as can happen on a 32-bit machine, returns a
/// position after all entries.
fn saturated(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[path = "log_test.rs"]
mod tests;
