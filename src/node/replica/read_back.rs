//! Reads committed log entries from the disk when they must be applied but are not in memory.
//!
//! Raft keeps only the newest 16 MiB of its log in memory. After a start with a long log, most entries that
//! must be applied to the databases are therefore only on disk. The Raft thread must not block on the disk,
//! so it requests these entries asynchronously, one log segment file at a time. While it applies one segment,
//! the next segment is already being read.
//!
//! Raft still knows the term, kind and size of each entry that is only on disk. An entry that comes back from
//! the disk is applied only if it matches these values. A failed read is retried every 50 ms. After about a
//! minute of failures the node halts, because it must not skip a committed entry.

use super::{Ports, Replica, ReplicaDefect, ReplicaFault, StateMachine};
use crate::config::{APPLY_READ_ATTEMPTS_MAX, APPLY_READ_RETRY_MS};
use crate::raft::{Entry, Index, Time};
use std::collections::VecDeque;

/// Entries that were read from the disk, and the state of the request for the next entries.
#[derive(Clone, Default)]
pub(super) struct ApplyReadBack {
    /// First index of the read that is in progress, if there is one.
    requested: Option<Index>,
    /// Entries that were read but not applied yet, with their indexes.
    entries: VecDeque<(Index, Entry)>,
    /// Number of reads that have failed since the last success.
    failures: u32,
    /// Earliest time for the next read after a failure.
    next_attempt: Time,
}

impl ApplyReadBack {
    /// Returns the entry at `index`, if it is the oldest entry that was read and not applied yet.
    pub(super) fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.front().filter(|(oldest, _)| *oldest == index).map(|(_, entry)| entry)
    }

    /// Frees the entries up to and including `index`, which have been applied.
    pub(super) fn forget_through(&mut self, index: Index) {
        while self.entries.front().is_some_and(|(oldest, _)| *oldest <= index) {
            self.entries.pop_front();
        }
    }

    /// Resets the count of failed reads, because a snapshot has made the unreadable entries unnecessary.
    pub(super) fn forget_failures(&mut self) {
        self.failures = 0;
        self.next_attempt = Time(0);
    }

    /// Whether a read has failed and must be retried.
    pub(super) fn must_retry(&self) -> bool {
        self.failures > 0 && self.requested.is_none()
    }
}

impl<M: StateMachine> Replica<M> {
    /// Requests the next committed entries from the disk if they are not in memory. Does nothing while
    /// entries from an earlier read remain to be applied.
    pub(super) fn read_if_missing(&mut self, ports: &mut impl Ports<M>, now: Time) {
        if self.read_back.entries.is_empty() && self.preload.is_none() {
            self.read_next(ports, now);
        }
    }

    fn read_next(&mut self, ports: &mut impl Ports<M>, now: Time) {
        let first = self.next_to_read();
        let is_missing = first <= self.committed && self.core.entry(first).is_none();
        let may_read = self.read_back.requested.is_none() && now >= self.read_back.next_attempt;
        if is_missing && may_read && self.installing.is_none() {
            self.read_back.requested = Some(first);
            ports.read_to_apply(self.core.id(), first, self.committed);
        }
    }

    /// Returns the first index whose entry is neither applied nor read.
    fn next_to_read(&self) -> Index {
        self.read_back.entries.back().map_or(self.applied, |(last, _)| *last).next()
    }

    /// Handles entries that were read from the disk. An empty list means that the read has failed.
    pub(super) fn on_own_entries_read(
        &mut self,
        ports: &mut impl Ports<M>,
        now: Time,
        entries: Vec<Entry>,
    ) -> Result<(), ReplicaFault> {
        let requested = self.read_back.requested.take();
        let Some(first) = requested.filter(|first| *first == self.next_to_read()) else {
            // A snapshot from the leader has made these entries unnecessary.
            return self.finish_event(ports, now);
        };
        let as_expected =
            self.core.has_entries(first, &entries) || self.has(ReplicaDefect::ReadBackUnchecked);
        if entries.is_empty() || !as_expected {
            self.read_back.failures += 1;
            self.read_back.next_attempt = Time(now.0 + APPLY_READ_RETRY_MS);
            if self.read_back.failures > APPLY_READ_ATTEMPTS_MAX {
                return Err(ReplicaFault(format!("committed entry {first} cannot be read from the disk")));
            }
            return self.finish_event(ports, now);
        }
        self.read_back.failures = 0;
        let is_next = self.read_back.entries.is_empty();
        self.read_back.entries.extend((first.0..).map(Index).zip(entries));
        if is_next {
            self.read_next(ports, now);
        }
        self.finish_event(ports, now)
    }
}
