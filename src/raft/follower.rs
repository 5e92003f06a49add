//! Implements the follower's side of Raft replication: handles the leader's AppendEntries and InstallSnapshot
//! messages (sections 3.5, 3.6 and 5 of the Raft dissertation).
//!
//! For an AppendEntries, the follower checks that its log matches the leader's at the preceding index,
//! removes conflicting entries, appends the new entries and advances its commit index. The acknowledgement
//! leaves only when the new entries are durable, because the leader counts it towards a commit. A heartbeat
//! is answered at once with the index that is already durable, so that a slow disk does not make the follower
//! look dead. If the follower's log extends beyond the last entry of the message, the follower does not
//! acknowledge those further entries, because they may be left over from an earlier leader.
//!
//! For an InstallSnapshot, the follower asks its caller to write the snapshot and restore the databases, and
//! replaces its log only after that has succeeded. Until then it accepts no entries, but still answers
//! heartbeats. A snapshot that contains nothing new is acknowledged without being installed.
//!
//! Messages that no correct leader would send, such as entries from a later term than the message's own, are
//! ignored, so that a faulty peer cannot crash the server or corrupt its log.

use super::Raft;
use super::configuration::Configuration;
use super::configuration_history::ConfigurationHistory;
use super::follower_lag::is_partial;
use super::input::{PeerIdentity, SnapshotPoint};
use super::log::{INDEX_MAX, RaftLog};
use super::message::{AppendEntries, AppendEntriesResult, Features, InstallSnapshot, Message};
use super::output::{Output, Outputs};
use super::past_members::PastMembers;
use super::planted::RaftDefect;
use super::stored_log::StoredLog;
use super::types::{Entry, EntryKind, Index, Seq, Stamp};
use super::{StateData, StepError};
use crate::config::{PEER_INDEX_MAX, PEER_STEP_MAX};

/// Snapshot from a leader that the caller is currently installing. The log and the databases stay unchanged
/// until the snapshot is durable.
#[derive(Debug, Clone)]
pub struct Installation {
    point: SnapshotPoint,
    leader: PeerIdentity,
    term: super::Term,
    pub(super) size_bytes: u64,
}

/// Result of comparing the entries of an AppendEntries with the follower's log.
enum TailComparison {
    /// The log already contains all entries of the message.
    Present,
    /// The log ends before the entry at this position in the message.
    Missing(usize),
    /// The log has a conflicting entry at this index. The second field is the position of that entry in the
    /// message.
    Differs(Index, usize),
}

impl Raft {
    pub(super) fn receive_append_entries(
        &mut self,
        from: PeerIdentity,
        message: AppendEntries,
        out: &mut Outputs,
    ) {
        let AppendEntries { prev_index, stamp, .. } = message;
        // Any leader, even one in a lower term, may have changed the logs that `forced_entry` has compared.
        self.counted_voters.clear();
        if message.term < self.term {
            // The sender may have become the leader of the current term meanwhile, and must not take this
            // reply for the reply to one of its new messages. So the stamp is not returned, because the
            // sender may have issued the same stamp again. And if `prev_index` is 0, the hint must be 0 too,
            // because a rejection at index 0 reads as a success up to the hint.
            let hint = if prev_index > Index(0) { self.log.last_index() } else { Index(0) };
            self.answer(&from, self.result(prev_index, hint, Stamp(0)), None, out);
            return;
        }
        let Some(changes) = decode_changes(&message) else { return };
        if self.leads_in(message.term) || !self.may_follow(&from, out) {
            return;
        }
        self.follow(message.term, from.clone(), out);
        self.watch_leader(Some(stamp.is_quick()));
        self.completeness.note(false, self.now);
        let end = Index(prev_index.0 + message.entries.len() as u64);
        self.ask_for_log_end(&from, Some(end.max(message.leader_commit)), out);
        // This leader's snapshot may wait for minutes until this server has written its own snapshot. If
        // the messages that follow it were rejected meanwhile, the leader would send all data again.
        let is_waiting = prev_index > self.log.last_index()
            && self.next_installation.as_ref().is_some_and(|(_, next)| next.term == self.term);
        if (self.installation.is_some() || is_waiting) && !self.has(RaftDefect::AppendDuringInstallation) {
            // The log cannot be compared while a snapshot is replacing it. A heartbeat is answered with a
            // success at index 0, where all logs match.
            if message.entries.is_empty() {
                self.answer(&from, self.result(Index(0), Index(0), stamp), None, out);
            }
            return;
        }
        if !self.is_of_our_history(&from, &message, out) || !self.check_commits(&from, &message, out) {
            return;
        }
        if !self.matches_at(&message) {
            self.answer_mismatch(&from, &message, out);
            self.make_c_leader_resend(&from, &message, out);
            return;
        }
        self.accept_entries(&from, message, changes, out);
    }

    /// Handles an AppendEntries that has passed the consistency check: truncates conflicting entries, appends
    /// the new entries, acknowledges them, and advances the commit index.
    fn accept_entries(
        &mut self,
        from: &PeerIdentity,
        message: AppendEntries,
        changes: Vec<(Index, Configuration)>,
        out: &mut Outputs,
    ) {
        if let StateData::Follower(follower) = &mut self.state {
            follower.refusals.count = 0;
        }
        let AppendEntries { prev_index, leader_commit, stamp, .. } = message;
        let end = Index(prev_index.0 + message.entries.len() as u64);
        let mut last_new = end;
        let first_missing = match self.compare_tail(&message) {
            TailComparison::Missing(first) | TailComparison::Differs(_, first)
                if self.pauses_appends(leader_commit) =>
            {
                // During the pause, only the entries that the log already has are accepted.
                last_new = Index(prev_index.0 + first as u64);
                None
            }
            TailComparison::Present => {
                self.wrongly_truncate_tail(last_new > prev_index, last_new, out);
                None
            }
            TailComparison::Missing(first) => Some(first),
            TailComparison::Differs(index, first) => {
                let seq = self.persistence.truncate(index);
                out.push(Output::Truncate { from: index, seq });
                self.truncate_from(index, out);
                Some(first)
            }
        };
        self.agree_up_to(last_new);
        self.completeness.note(last_new == end && !is_partial(&message), self.now);
        if let Some(first) = first_missing {
            self.append_as_follower(message.entries, first, changes, out);
        }
        if self.has_amnesia() {
            // A server with amnesia acknowledges only committed entries, so it advances its commit index
            // before it replies.
            self.commit_as_follower(leader_commit, last_new, out);
            self.end_amnesia_if_safe(last_new, out);
        }
        self.acknowledge(from, last_new, first_missing.is_some(), stamp, out);
        self.commit_as_follower(leader_commit, last_new, out);
    }

    /// Advances a follower's commit index to `leader_commit`, but at most to `last_new`, the last index that
    /// is known to match the leader's log. Later entries may not be in the leader's log (dissertation figure
    /// 3.1, "index of last new entry").
    ///
    /// While the disk is short of space or an urgent snapshot is waiting, the commit index also does not pass
    /// the end of the log on disk. A snapshot waits until the applied entries are written. If the commit
    /// index kept running ahead, the snapshot that frees space could begin only when the disk is completely
    /// full.
    pub(super) fn commit_as_follower(&mut self, leader_commit: Index, last_new: Index, out: &mut Outputs) {
        let matched = if self.has(RaftDefect::CommitUnmatched) { self.log.last_index() } else { last_new };
        let mut commit = leader_commit.max(self.announced_commit()).min(matched);
        if self.snapshots.needs_space() || self.is_urgent_snapshot_waiting() {
            commit = commit.min(self.persistence.persisted_index());
        }
        if commit > self.commit_index {
            self.advance_commit(commit, out);
        }
    }

    /// Rejects the AppendEntries with this `prev_index`. `hint` is an index at which the two logs may match.
    pub(super) fn refuse_append(
        &self,
        to: &PeerIdentity,
        prev_index: Index,
        hint: Index,
        stamp: Stamp,
        out: &mut Outputs,
    ) {
        self.answer(to, self.result(prev_index, hint, stamp), None, out);
    }

    /// Acknowledges the entries up to `last_new`, and no later entries, because those may not be in the
    /// leader's log. If the message has `appended` entries, the reply is sent when they are durable.
    /// Otherwise the reply is sent at once, and covers only entries that are durable already.
    fn acknowledge(
        &self,
        to: &PeerIdentity,
        last_new: Index,
        appended: bool,
        stamp: Stamp,
        out: &mut Outputs,
    ) {
        let last_new = self.acknowledgeable(last_new);
        let in_flight = self.persistence.append_in_flight(last_new);
        let in_flight = if self.has(RaftDefect::AcknowledgeBeforePersist) { None } else { in_flight };
        let persisted = self.persistence.persisted_index();
        let last_new =
            if self.has(RaftDefect::SuccessReportsLastStored) { last_new.max(persisted) } else { last_new };
        if appended {
            self.answer(to, self.result(Index(0), last_new, stamp), in_flight, out);
        } else {
            self.answer(to, self.result(Index(0), last_new.min(persisted), stamp), None, out);
        }
    }

    fn answer_mismatch(&self, to: &PeerIdentity, message: &AppendEntries, out: &mut Outputs) {
        let AppendEntries { prev_index, leader_commit, stamp, .. } = *message;
        if self.pauses_appends(leader_commit) {
            // This server would not store the missing entries anyway. So it replies with a success at index
            // 0, which keeps the leader from searching for the matching index.
            self.answer(to, self.result(Index(0), Index(0), stamp), None, out);
        } else if prev_index > self.commit_index {
            let hint = self.where_logs_may_meet(prev_index);
            self.answer(to, self.result(prev_index, hint, stamp), None, out);
        }
    }

    fn result(&self, rejected: Index, last_index: Index, stamp: Stamp) -> AppendEntriesResult {
        let features = Features::lease(stamp).with_promise(self.options.lease_ms()).with_staging();
        let features = if self.has_amnesia() { features.with_amnesia() } else { features };
        let is_quick = self.options.quick_timeout_ms.is_some();
        let features = if is_quick { features.with_quick_failover() } else { features };
        let takes_differences = self.difference_log_bytes_min.is_some();
        let features = if takes_differences { features.with_differences() } else { features };
        let features = if self.avoids_staging { features.with_staging_avoided() } else { features };
        let features = if self.snapshots.needs_space() { features.with_space_low() } else { features };
        let features = if self.is_loading() { features.with_loading() } else { features };
        AppendEntriesResult { term: self.term, rejected, last_index, features }
    }

    fn answer(&self, to: &PeerIdentity, result: AppendEntriesResult, after: Option<Seq>, out: &mut Outputs) {
        self.send(to.id, &to.address, Message::AppendEntriesResult(result), after, out);
    }

    /// Whether this server is the leader of `term`, which makes a message from another leader of that term
    /// invalid. The exception is a bootstrap node that is still alone: there, the sender is the leader of
    /// another cluster.
    fn leads_in(&self, term: super::Term) -> bool {
        term == self.term && matches!(self.state, StateData::Leader(_)) && !self.is_lone_bootstrap_node()
    }

    /// Performs the consistency check of AppendEntries (dissertation 3.5). An entry that is only in the
    /// snapshot passes the check even if its term is no longer known: the entry is committed, so every leader
    /// has it (dissertation 3.6.3).
    fn matches_at(&self, message: &AppendEntries) -> bool {
        let matches = match self.log.term_at(message.prev_index) {
            Some(term) => term == message.prev_term,
            None => message.prev_index < self.log.first_index(),
        };
        matches || self.has(RaftDefect::NoConsistencyCheck) && message.prev_index <= self.log.last_index()
    }

    /// Returns the hint for a rejection: the end of the log if the log is too short, and otherwise the last
    /// index before the conflicting term. The leader can then skip a whole term at once (dissertation 3.5,
    /// last paragraphs).
    fn where_logs_may_meet(&self, prev_index: Index) -> Index {
        let Some(conflicting) = self.log.term_at(prev_index) else { return self.log.last_index() };
        let mut index = prev_index;
        while index > self.known_commit() && self.log.term_at(index) == Some(conflicting) {
            index = Index(index.0 - 1);
        }
        index
    }

    fn compare_tail(&self, message: &AppendEntries) -> TailComparison {
        let positions = (message.prev_index.0 + 1..).map(Index);
        for (n, (index, entry)) in positions.zip(&message.entries).enumerate() {
            match self.log.term_at(index) {
                Some(term) if term == entry.term => {}
                Some(_) if self.has(RaftDefect::KeepConflictingTail) => {}
                Some(_) => return TailComparison::Differs(index, n),
                None if index < self.log.first_index() => {}
                None => return TailComparison::Missing(n),
            }
        }
        TailComparison::Present
    }

    /// Appends the entries of a message from position `first` on, requests their write, and puts the
    /// configurations among them into effect.
    fn append_as_follower(
        &mut self,
        mut entries: Vec<Entry>,
        first: usize,
        changes: Vec<(Index, Configuration)>,
        out: &mut Outputs,
    ) {
        entries.drain(..first);
        let first_index = self.log.append(entries.iter().cloned());
        let seq = self.persistence.append(first_index, self.log.last_index());
        out.push(Output::Append { first_index, entries, seq });
        for (index, configuration) in changes {
            if index >= first_index {
                self.adopt_configuration(index, configuration, out);
            }
        }
    }

    // ---- snapshots ----

    pub(super) fn receive_install_snapshot(
        &mut self,
        from: PeerIdentity,
        message: InstallSnapshot,
        out: &mut Outputs,
    ) {
        let InstallSnapshot { last_index, last_term, .. } = message;
        if message.term < self.term {
            let result = self.result(last_index, self.log.last_index(), Stamp(0));
            self.answer(&from, result, None, out);
            return;
        }
        // Ignore a snapshot with an absurdly high index. With an index beyond the limit for logs, this server
        // could not start again.
        let most = self.log.last_index().0.max(PEER_INDEX_MAX).saturating_add(PEER_STEP_MAX);
        let is_credible = Index(0) < last_index && last_index <= Index(most.min(INDEX_MAX.0 / 2));
        if !is_credible || last_term > message.term || self.leads_in(message.term) {
            return;
        }
        if !self.may_follow(&from, out) {
            return;
        }
        self.follow(message.term, from.clone(), out);
        self.ask_for_log_end(&from, None, out);
        if self.installation.is_some() {
            // The log is about to be replaced by another snapshot, so it cannot be compared with this
            // snapshot yet.
            self.next_installation = Some((from, message));
            return;
        }
        if !self.may_take_snapshot(&from, last_index, out) {
            return;
        }
        if !self.check_snapshot(&from, (last_index, last_term), out) {
            return;
        }
        let present = last_index <= self.commit_index || self.log.term_at(last_index) == Some(last_term);
        if present && !self.has(RaftDefect::InstallOlderSnapshot) {
            // The snapshot contains nothing new (dissertation 5.3).
            let in_flight = self.persistence.append_in_flight(last_index);
            // After the disk was full, committed entries may be in memory only. Those must not be
            // acknowledged.
            let stored = last_index.min(self.persistence.last_index());
            self.answer(&from, self.result(Index(0), stored, Stamp(0)), in_flight, out);
            return;
        }
        if self.snapshots.is_in_progress() {
            self.next_installation = Some((from, message));
            return;
        }
        let point = SnapshotPoint {
            index: last_index,
            term: last_term,
            configuration: message.configuration,
            configuration_index: message.configuration_index,
        };
        let term = self.term;
        let size_bytes = message.data.size();
        self.installation = Some(Installation { point: point.clone(), leader: from, term, size_bytes });
        out.push(Output::InstallSnapshot { snapshot: point, data: message.data });
    }

    /// Handles `Input::SnapshotInstalled`: replaces the log if the installation succeeded, and replies to the
    /// leader.
    pub(super) fn snapshot_installed(
        &mut self,
        index: Index,
        ok: bool,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        let Some(Installation { point, leader, term, size_bytes }) =
            self.installation.take_if(|installation| installation.point.index == index)
        else {
            return Err(StepError::UnknownInstallation { index });
        };
        if ok {
            self.replace_log(point, size_bytes, out);
            self.history_replaced(if term == self.term { index } else { Index(0) }, out);
        }
        // Reply only within the same term. The leader of a later term is not waiting for this reply.
        if term == self.term {
            let rejected = if ok { Index(0) } else { index };
            let last_index = if ok { index } else { self.persistence.persisted_index() };
            self.answer(&leader, self.result(rejected, last_index, Stamp(0)), None, out);
        }
        self.receive_next_installation(out);
        Ok(())
    }

    /// Handles a snapshot that arrived while another snapshot was being installed or written. The snapshot is
    /// kept rather than dropped, because its leader would send it again only after a long timeout.
    pub(super) fn receive_next_installation(&mut self, out: &mut Outputs) {
        if let Some((from, message)) = self.next_installation.take() {
            self.receive_install_snapshot(from, message, out);
        }
    }

    /// Discards the whole log, and continues from an installed snapshot (dissertation 5.3).
    fn replace_log(&mut self, point: SnapshotPoint, size_bytes: u64, out: &mut Outputs) {
        let SnapshotPoint { index, term, configuration, configuration_index } = point;
        assert!(index > self.commit_index, "a snapshot at {index} replaces what is committed");
        self.log = RaftLog::new(index, term, StoredLog::new(index.next(), Vec::new()));
        self.persistence.replace_log(index);
        self.commit_index = index;
        self.applied_index = index;
        self.agree_up_to(index);
        self.snapshots.restart_at(index, size_bytes);
        self.configurations = ConfigurationHistory::default();
        self.past_members = PastMembers::default();
        self.adopt_configuration(configuration_index.min(index), configuration, out);
    }
}

/// Validates the entries of an AppendEntries, and returns the decoded configurations among them. Returns
/// `None` if no correct leader could have sent the message: an entry is malformed, has an impossible index,
/// or has a later term than the message itself.
fn decode_changes(message: &AppendEntries) -> Option<Vec<(Index, Configuration)>> {
    let AppendEntries { prev_index, entries, .. } = message;
    if prev_index.0.checked_add(entries.len() as u64).is_none_or(|last| last > INDEX_MAX.0 / 2) {
        return None;
    }
    let mut changes = Vec::new();
    for (index, entry) in (prev_index.0 + 1..).map(Index).zip(entries) {
        if entry.term > message.term || entry.payload.len() % 8 != 0 {
            return None;
        }
        if entry.kind == EntryKind::Change {
            changes.push((index, Configuration::decode(entry.payload.clone()).ok()?));
        }
    }
    Some(changes)
}
