//! Committed entries that are not in memory, for example after a start with a long log. The replica reads
//! them back from the disk, a segment at a time, and applies them. While it applies a segment, the next one
//! is read.

use super::{Fault, Ports, Replica, ReplicaDefect, StateMachine};
use crate::config::{APPLY_READ_ATTEMPTS_MAX, APPLY_READ_RETRY_MS};
use crate::raft::{Entry, Index, Time};
use std::collections::VecDeque;

/// Entries that were read back, and the request for the next ones.
#[derive(Clone, Default)]
pub(super) struct ReadBack {
    /// First index of the entries that are being read.
    requested: Option<Index>,
    /// Entries that were read and not applied, with their indexes.
    entries: VecDeque<(Index, Entry)>,
    /// Number of reads that have failed since the last success.
    failures: u32,
    /// Time before which nothing is read, after a failure.
    next_attempt: Time,
}

impl ReadBack {
    /// Returns the entry at `index` if it was read.
    pub(super) fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.front().filter(|(oldest, _)| *oldest == index).map(|(_, entry)| entry)
    }

    /// Frees the entries up to `index`, which are applied.
    pub(super) fn forget_through(&mut self, index: Index) {
        while self.entries.front().is_some_and(|(oldest, _)| *oldest <= index) {
            self.entries.pop_front();
        }
    }

    /// Forgets failed reads, because a snapshot has replaced their entries.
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
    /// Requests the next committed entries if they are not in memory, unless entries that were read still
    /// wait to be applied.
    pub(super) fn read_if_missing(&mut self, ports: &mut impl Ports<M>, now: Time) {
        if self.read_back.entries.is_empty() {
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
    ) -> Result<(), Fault> {
        let requested = self.read_back.requested.take();
        let Some(first) = requested.filter(|first| *first == self.next_to_read()) else {
            // A snapshot of the leader has replaced these entries.
            return self.settle(ports, now);
        };
        let as_expected =
            self.core.has_entries(first, &entries) || self.has(ReplicaDefect::ReadBackUnchecked);
        if entries.is_empty() || !as_expected {
            self.read_back.failures += 1;
            self.read_back.next_attempt = Time(now.0 + APPLY_READ_RETRY_MS);
            if self.read_back.failures > APPLY_READ_ATTEMPTS_MAX {
                return Err(Fault(format!("committed entry {first} cannot be read from the disk")));
            }
            return self.settle(ports, now);
        }
        self.read_back.failures = 0;
        let is_next = self.read_back.entries.is_empty();
        self.read_back.entries.extend((first.0..).map(Index).zip(entries));
        if is_next {
            self.read_next(ports, now);
        }
        self.settle(ports, now)
    }
}
