//! Decides which log entries leave memory, and handles the entries that are read back from disk for a slow
//! follower.
//!
//! A server cannot keep its whole Raft log in memory, yet a follower that has fallen behind may need old
//! entries. So when the log exceeds its memory limit, the oldest entries are *evicted*: their payloads are
//! dropped from memory and remain on disk (see [`super::log`]). If a follower needs an evicted entry, the
//! leader must read it back. The Raft state machine does no I/O itself, so it outputs a request to read a
//! batch of entries from disk. When the batch arrives as an input, the leader sends it to the follower.
//!
//! # Eviction
//!
//! An entry is evicted only when it is durable on this server, because otherwise no copy would be left.
//! Normally the entry must also be applied. There are two exceptions, in which unapplied entries would
//! otherwise fill the memory. Such entries are read back from disk when their turn comes to be applied.
//!
//! * After a start with a long log, a server needs time to apply the old entries from its disk. New entries
//!   from the leader must wait behind those.
//! * A follower may be unable to apply entries for a while, for example because it was the leader until
//!   recently, and a client's transaction from that time still holds a database lock. The current leader
//!   keeps sending entries meanwhile.
//!
//! # Reading back
//!
//! The leadership and the follower's position may change while the disk is reading. So the entries are sent
//! only if this server is the leader when they arrive, they still match the log, and they are still the
//! entries that the follower needs next. The entries are dropped again after sending. If a read fails, the
//! leader retries with a backoff. After repeated failures it sends its snapshot instead, provided that the
//! snapshot contains those entries.

use super::error::StepError;
use super::output::Outputs;
use super::planted::RaftDefect;
use super::types::{Entry, Index, ServerId};
use super::{Raft, StateData};
use crate::config::LOG_FOLLOWED_MS;

/// Divisor of the memory limit for entries that every follower already has: on a leader, these entries may
/// use 1/64 of the limit.
const UNNEEDED_LOG_PART: usize = 64;

impl Raft {
    /// Evicts entries to keep the log within its memory limit, as far as possible. On a leader, entries that
    /// every follower already has may use only a small part of the limit, unless a client is reading the log.
    ///
    /// The log can still exceed its limit by one buffer, because each payload is a slice of the buffer in
    /// which it arrived, and keeps that whole buffer alive.
    pub(super) fn evict(&mut self) {
        let persisted = self.persistence.persisted_index();
        let through = if self.is_catching_up() { persisted } else { persisted.min(self.applied_index) };
        let through = self.wrong_eviction_end().unwrap_or(through);
        self.log.evict(through, self.options.log_memory_bytes);
        let is_followed = self.is_log_followed();
        let StateData::Leader(leader) = &self.state else { return };
        if !is_followed {
            let everywhere = leader.progress.values().map(|other| other.match_index).min();
            let through = everywhere.map_or(through, |index| index.min(through));
            self.log.evict(through, self.options.log_memory_bytes / UNNEEDED_LOG_PART);
        }
    }

    /// Whether a client, such as a continuous backup, has recently asked for committed entries.
    pub(super) fn is_log_followed(&self) -> bool {
        self.followed_at.is_some_and(|at| self.now.0 < at.0 + LOG_FOLLOWED_MS)
    }

    /// Evicts, on a follower, committed entries that the caller has not been able to apply. Must be called
    /// before a message is handled. At that point the caller has had its chance to apply the entries that
    /// earlier messages committed.
    pub(super) fn evict_unapplied(&mut self) {
        if self.applied_index < self.commit_index && matches!(self.state, StateData::Follower(_)) {
            let through = self.commit_index.min(self.persistence.persisted_index());
            self.log.evict(through, self.options.log_memory_bytes);
        }
    }

    /// Whether the next entry to apply must first be read from the disk, as happens after a start with a long
    /// log.
    pub(super) fn is_catching_up(&self) -> bool {
        self.log.is_evicted(self.applied_index.next())
    }

    /// Returns the last index that may be read from the disk for a follower. All entries up to that index are
    /// durable on this server. They are either committed, or were evicted before their commit was known.
    pub(super) fn readable_index(&self) -> Index {
        let evicted = Index(self.log.first_in_memory().0 - 1);
        self.applied_index.min(self.persistence.persisted_index()).max(evicted)
    }

    /// Handles `Input::EntriesRead`: checks the entries against the log, and sends them to the follower `to`
    /// if that follower still needs them.
    pub(super) fn entries_read(
        &mut self,
        to: ServerId,
        entries: Vec<Entry>,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        let Some(first) = self.reading.remove(&to) else { return Err(StepError::UnknownRead { to }) };
        let as_expected = self.log.has(first, &entries) || self.has(RaftDefect::ReadBackNotCompared);
        self.wrongly_send_read_back(to, first, &entries, out);
        let StateData::Leader(leader) = &mut self.state else { return Ok(()) };
        let Some(progress) = leader.progress.get_mut(&to) else { return Ok(()) };
        if as_expected && !entries.is_empty() {
            progress.fetch(first, entries);
        } else if first >= self.log.first_index() {
            progress.fail_to_fetch(self.now, self.options.heartbeat_timeout_ms);
        }
        self.replicate_to(to, false, out);
        Ok(())
    }
}
