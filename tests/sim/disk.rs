//! Model of a disk that loses unsynced data in a power failure. It has the same guarantees and events as the
//! store. `S` is the content of a snapshot.

use crate::random::Random;
use dqlite::internals::raft::{
    Entry, EntryKind, Index, Raft, RecordedCommits, Seq, ServerId, SnapshotPoint, Start, StoredLog, Term,
};
use dqlite::internals::store::{self, StoreEvent};
use std::collections::VecDeque;

/// Disk request.
#[derive(Debug, Clone)]
pub enum DiskRequest<S> {
    Vote { term: Term, voted_for: Option<ServerId>, seq: Seq },
    Amnesia { has_amnesia: bool, seq: Seq },
    Append { first: Index, entries: Vec<Entry>, seq: Seq },
    Truncate { from: Index, seq: Seq },
    Install { point: SnapshotPoint, content: S },
}

impl<S> DiskRequest<S> {
    /// Returns the number of the request. An installation has none, because the core waits for another event.
    pub fn seq(&self) -> Option<Seq> {
        match self {
            DiskRequest::Vote { seq, .. }
            | DiskRequest::Amnesia { seq, .. }
            | DiskRequest::Append { seq, .. }
            | DiskRequest::Truncate { seq, .. } => Some(*seq),
            DiskRequest::Install { .. } => None,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Disk<S = Vec<u64>> {
    pub term: Term,
    pub voted_for: Option<ServerId>,
    pub has_amnesia: bool,
    /// Whether a process has been asked for read leases. A node syncs this mark before it asks its core.
    pub has_lease_mark: bool,
    /// Positions that the processes have noted.
    pub recorded_commits: RecordedCommits,
    pub snapshot: Option<(SnapshotPoint, S)>,
    /// Size of the last snapshot that this server has taken, in bytes.
    pub snapshot_bytes: u64,
    /// Index of `entries[0]`.
    pub first: u64,
    pub entries: Vec<Entry>,
    pub queue: VecDeque<DiskRequest<S>>,
    /// Number of queued requests in the current sync; 0 if there is none.
    pub syncing: usize,
    /// Whether the disk was full, so that appends are dropped until the server has handled this.
    pub drops_appends: bool,
    /// Whether the log takes so much space that the store reports it.
    pub space_is_low: bool,
    /// Newest request when the Raft thread got to know this. The store has prepared space for all up to it.
    pub fits_through: Option<Seq>,
}

impl<S: Clone + Default> Disk<S> {
    /// Creates a disk whose log has these entries, from index 1 on.
    pub fn new(entries: Vec<Entry>) -> Disk<S> {
        let term = entries.last().map_or(Term(0), |entry| entry.term);
        Disk { first: 1, term, entries, ..Disk::default() }
    }

    pub fn last(&self) -> u64 {
        self.first - 1 + self.entries.len() as u64
    }

    /// Returns the term of the last entry, in the log or in the snapshot.
    pub fn last_term(&self) -> Term {
        let of_snapshot = self.snapshot.as_ref().map_or(Term(0), |(point, _)| point.term);
        self.entries.last().map_or(of_snapshot, |entry| entry.term)
    }

    /// Whether the entry is durable, in the log or as part of the snapshot.
    pub fn holds(&self, index: u64, term: Term) -> bool {
        if self.snapshot.as_ref().is_some_and(|(point, _)| index <= point.index.0) {
            return true;
        }
        self.entry(index).is_some_and(|entry| entry.term == term)
    }

    /// Returns the durable entry at `index`, if the log contains it.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.first).map(|offset| offset as usize);
        offset.and_then(|offset| self.entries.get(offset))
    }

    /// Returns the entry at `index` from the memory of the server with this disk, or from the disk.
    pub fn entry_of<'a>(&'a self, raft: &'a Raft, index: Index) -> Option<&'a Entry> {
        raft.entry(index).or_else(|| self.entry(index.0))
    }

    /// Adds a request to the queue.
    pub fn push(&mut self, request: DiskRequest<S>) {
        if !self.drops_appends || !matches!(request, DiskRequest::Append { .. }) {
            self.queue.push_back(request);
        }
    }

    /// Ends the current sync and returns its events. If the disk is full, appends are dropped, and
    /// installations fail without an effect. If it is only full of its own log, no commands fit, but
    /// everything else does. Terms and votes always fit.
    pub fn finish_sync(&mut self, full: bool, full_of_log: bool, random: &mut Random) -> Vec<StoreEvent> {
        let fits_through = if full_of_log { self.fits_through } else { None };
        let mut events = Vec::new();
        for _ in 0..std::mem::take(&mut self.syncing) {
            let event = match self.queue.pop_front().expect("the sync covers what is in the queue") {
                DiskRequest::Append { first, entries, seq }
                    if full || has_commands(&entries) && fits_through.is_some_and(|last| seq > last) =>
                {
                    events.push(self.drop_appends(first, entries, seq, random));
                    break;
                }
                DiskRequest::Install { point, .. } if full => {
                    StoreEvent::SnapshotInstallFailed { index: point.index, error: no_space() }
                }
                request => self.write(request),
            };
            // One report covers all requests before it.
            if matches!(
                (events.last(), &event),
                (Some(StoreEvent::Persisted { .. }), StoreEvent::Persisted { .. })
            ) {
                events.pop();
            }
            events.push(event);
        }
        events
    }

    /// Drops an append and all appends after it for lack of space. Some entries of the first one may be
    /// stored.
    fn drop_appends(
        &mut self,
        first: Index,
        mut entries: Vec<Entry>,
        seq: Seq,
        random: &mut Random,
    ) -> StoreEvent {
        entries.truncate(random.between(0, entries.len() as u64 - 1) as usize);
        self.write(DiskRequest::Append { first, entries, seq });
        self.queue.retain(|request| !matches!(request, DiskRequest::Append { .. }));
        self.drops_appends = true;
        StoreEvent::Full { seq, stored: Index(self.last()), error: no_space() }
    }

    fn write(&mut self, request: DiskRequest<S>) -> StoreEvent {
        match request {
            DiskRequest::Vote { term, voted_for, seq } => {
                assert!(
                    term > self.term
                        || (term == self.term && (self.voted_for.is_none() || self.voted_for == voted_for)),
                    "term or vote went back on disk"
                );
                self.term = term;
                self.voted_for = voted_for;
                StoreEvent::Persisted { seq }
            }
            DiskRequest::Amnesia { has_amnesia, seq } => {
                assert!(
                    has_amnesia || self.voted_for.is_some() || self.last_term() == self.term,
                    "amnesia ended on a disk with which the server could vote again in its term"
                );
                self.has_amnesia = has_amnesia;
                StoreEvent::Persisted { seq }
            }
            DiskRequest::Append { first, entries, seq } => {
                assert_eq!(first.0, self.last() + 1, "append leaves a gap or overlaps");
                self.entries.extend(entries);
                StoreEvent::Persisted { seq }
            }
            DiskRequest::Truncate { from, seq } => {
                let keep = from.0.checked_sub(self.first).expect("truncation below the first entry");
                self.entries.truncate(keep as usize);
                StoreEvent::Persisted { seq }
            }
            DiskRequest::Install { point, content } => {
                let index = point.index;
                self.first = index.0 + 1;
                self.entries.clear();
                self.snapshot = Some((point, content));
                StoreEvent::SnapshotInstalled { index }
            }
        }
    }

    /// Stores a snapshot of the own log. The last `trailing` entries before its end stay in the log, and all
    /// after the index that a follower needs.
    pub fn store_snapshot(
        &mut self,
        point: SnapshotPoint,
        content: S,
        trailing: u64,
        needed_behind: Option<Index>,
    ) {
        assert!(point.index.0 <= self.last(), "the snapshot is ahead of the log on disk");
        let end = point.index.0.saturating_sub(trailing);
        let first = (needed_behind.map_or(end, |needed| end.min(needed.0)) + 1).max(self.first);
        self.entries.drain(..(first - self.first) as usize);
        self.first = first;
        self.snapshot = Some((point, content));
    }

    /// Stores a snapshot of the own log that contains entries which did not fit, and removes the whole log.
    pub fn store_snapshot_in_place_of_log(&mut self, point: SnapshotPoint, content: S) {
        assert!(self.queue.iter().all(|it| !matches!(it, DiskRequest::Append { .. })), "an append is queued");
        self.write(DiskRequest::Install { point, content });
        // The store would have carried out these truncations first.
        for request in &mut self.queue {
            if let DiskRequest::Truncate { from, .. } = request {
                *from = Index(self.first);
            }
        }
    }

    /// Removes the part of the log that the snapshot contains.
    pub fn free_space(&mut self) {
        let end = self.snapshot.as_ref().map_or(0, |(point, _)| point.index.0);
        let removed = (end + 1).saturating_sub(self.first).min(self.entries.len() as u64);
        self.entries.drain(..removed as usize);
        self.first += removed;
    }

    /// Simulates a power failure: any number of queued requests may have been carried out, in their order,
    /// and a part of the next append. Returns whether an append was stored in part.
    pub fn crash(&mut self, random: &mut Random) -> bool {
        let durable = random.between(0, self.queue.len() as u64);
        for _ in 0..durable {
            let request = self.queue.pop_front().expect("not more than there are");
            self.write(request);
        }
        let mut torn = false;
        if let Some(DiskRequest::Append { first, mut entries, seq }) = self.queue.pop_front() {
            entries.truncate(random.between(0, entries.len() as u64 - 1) as usize);
            torn = !entries.is_empty();
            self.write(DiskRequest::Append { first, entries, seq });
        }
        self.queue.clear();
        self.syncing = 0;
        self.drops_appends = false;
        self.space_is_low = false;
        self.fits_through = None;
        torn
    }

    /// Returns the data with which a server starts. At most `log_memory` bytes of the log are in memory,
    /// unless the log has only its bootstrap entry.
    pub fn start(&self, log_memory: u64) -> Start {
        let mut log = StoredLog::new(Index(self.first), self.entries.clone());
        if log.next_index() > Index(2) {
            log.evict(log_memory as usize);
        }
        Start {
            term: self.term,
            voted_for: self.voted_for,
            snapshot: self.snapshot.as_ref().map(|(point, _)| point.clone()),
            snapshot_bytes: self.snapshot_bytes,
            log,
            has_amnesia: self.has_amnesia,
            has_losses: false,
            has_lease_mark: self.has_lease_mark,
            recorded_commits: self.recorded_commits.clone(),
        }
    }
}

pub fn no_space() -> store::Error {
    store::Error::NoSpace(String::new())
}

/// Whether entries come from clients, and are therefore large.
fn has_commands(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.kind == EntryKind::Command)
}
