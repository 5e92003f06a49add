//! Holds the state that a server has only while it is the Raft leader, and appends proposed commands to the
//! leader's log (section 3.5 of the Raft dissertation).
//!
//! A client's write arrives as a proposal: one or more commands, and a token that identifies the request. The
//! leader appends the commands to its log in memory, requests the disk write, and sends the entries to the
//! followers without waiting for its own disk. The token then waits in a queue, in log order, and is
//! completed when the last entry of the proposal is committed.
//!
//! [`LeaderState`] also holds the replication progress of each follower and the reads that are waiting. All
//! of this state is dropped when the server steps down. Every waiting request then fails with "leadership
//! lost", so that no client waits for ever; the next leader may or may not commit its entries.

use super::configuration::Configuration;
use super::error::StepError;
use super::lease::LeaderLease;
use super::output::{Output, Outputs, RaftRefusal};
use super::planted::RaftDefect;
use super::progress::FollowerProgress;
use super::promotion::Promotion;
use super::quick_failover::FastHeartbeats;
use super::types::{Entry, EntryKind, Index, Seq, ServerId, Time, Token};
use super::{Raft, StateData};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Proposal or configuration change that completes when the entry at `index` is committed.
#[derive(Debug, Clone)]
struct PendingCommit {
    token: Token,
    index: Index,
}

/// State that a server has only while it is the leader.
#[derive(Debug, Clone)]
pub struct LeaderState {
    /// Requests that wait for a commit, in log order.
    pending: VecDeque<PendingCommit>,
    /// Replication state of every other server in the configuration.
    pub progress: BTreeMap<ServerId, FollowerProgress>,
    /// The leader's lease, and the reads that are waiting.
    pub leases: LeaderLease,
    /// State of the fast heartbeats for quick failover; see [`quick_failover`](super::quick_failover).
    pub fast_heartbeats: FastHeartbeats,
    /// Servers that are catching up in order to become voters.
    pub promotions: BTreeMap<ServerId, Promotion>,
    /// Time at which the leader last checked that a quorum is still replying.
    pub quorum_checked: Time,
    /// Whether the next quorum check has already been postponed once, because the process was paused.
    pub is_check_postponed: bool,
    /// Index that must be committed before this leader knows which entries of earlier terms are committed
    /// (dissertation 6.4). This is the first entry of the leader's term or, for a sole voter, the last entry
    /// before its term.
    pub term_start: Index,
    /// First entry that must not be committed yet, because a client still holds a [read
    /// lease](super::read_leases).
    pub held_from: Option<Index>,
}

impl LeaderState {
    /// Creates the state of a server that has just been elected.
    pub fn new(now: Time, lease_ms: u64, term_start: Index) -> LeaderState {
        LeaderState {
            pending: VecDeque::new(),
            progress: BTreeMap::new(),
            leases: LeaderLease::new(lease_ms),
            fast_heartbeats: FastHeartbeats::default(),
            promotions: BTreeMap::new(),
            quorum_checked: now,
            is_check_postponed: false,
            term_start,
            held_from: None,
        }
    }

    /// Updates `progress` after a configuration change, so that it has one record for each other server.
    /// `last_index` is the end of the leader's log.
    pub fn follow_configuration(
        &mut self,
        configuration: &Configuration,
        own_id: ServerId,
        last_index: Index,
    ) {
        self.progress.retain(|id, _| configuration.contains(*id));
        for server in configuration.servers.iter().filter(|server| server.id != own_id) {
            self.progress.entry(server.id).or_insert_with(|| FollowerProgress::new(last_index));
        }
    }

    /// Registers a request that completes when `index` is committed. Requests must be registered in log
    /// order.
    pub fn wait(&mut self, token: Token, index: Index) {
        if let Some(last) = self.pending.back() {
            assert!(last.index <= index, "waiting for {index} after waiting for {}", last.index);
        }
        self.pending.push_back(PendingCommit { token, index });
    }

    /// Completes, with success, the requests that wait for an index up to `commit_index`.
    pub fn complete_through(&mut self, commit_index: Index, out: &mut Outputs) {
        while self.pending.front().is_some_and(|pending| pending.index <= commit_index) {
            let PendingCommit { token, index } =
                self.pending.pop_front().expect("front() has just returned it");
            out.push(Output::Complete { token, result: Ok(index) });
        }
    }

    /// Fails the requests that wait for an index after `last_index`, because the disk had no space for their
    /// entries.
    pub fn fail_pending_after(&mut self, last_index: Index, out: &mut Outputs) {
        let split = self.pending.partition_point(|pending| pending.index <= last_index);
        for PendingCommit { token, .. } in self.pending.drain(split..) {
            out.push(Output::Complete { token, result: Err(RaftRefusal::DiskFull) });
        }
    }

    /// Fails all waiting proposals, changes and reads with [`RaftRefusal::LeadershipLost`].
    pub fn fail_pending(self, out: &mut Outputs) {
        let promoted = self.promotions.into_values().flat_map(|promotion| promotion.tokens);
        for token in self.pending.iter().map(|pending| pending.token).chain(promoted) {
            out.push(Output::Complete { token, result: Err(RaftRefusal::LeadershipLost) });
        }
        self.leases.fail_reads(out);
    }

    /// Asserts that every waiting request refers to an entry that is in the log and is not committed yet.
    pub fn check_pending(&self, commit_index: Index, last_index: Index) {
        let lowest = self.pending.front().map_or(last_index, |pending| pending.index);
        let highest = self.pending.back().map_or(commit_index, |pending| pending.index);
        assert!(
            (self.pending.is_empty() || lowest > commit_index) && highest <= last_index,
            "waiting for {lowest} to {highest}, committed {commit_index}, last {last_index}"
        );
    }
}

impl Raft {
    /// Handles `Input::Propose`: appends the commands and replicates them, or refuses them if this server
    /// does not accept requests as a leader.
    pub(super) fn propose(
        &mut self,
        token: Token,
        commands: Vec<Bytes>,
        out: &mut Outputs,
    ) -> Result<(), StepError> {
        if commands.is_empty() {
            return Err(StepError::EmptyProposal);
        }
        if let Some(command) = commands.iter().find(|command| command.len() % 8 != 0) {
            return Err(StepError::UnalignedCommand { len: command.len() });
        }
        if self.accepting_leader().is_none() {
            out.push(Output::Complete { token, result: Err(RaftRefusal::NotLeader) });
            return Ok(());
        }
        self.note_backlog(commands.iter().map(|command| command.len() as u64).sum());
        let entry = |payload| Entry { term: self.term, kind: EntryKind::Command, payload };
        let entries: Vec<Entry> = commands.into_iter().map(entry).collect();
        if entries.iter().any(Entry::is_staged_commit) {
            // A staged commit is small, but applies a whole large transaction. So it suspends quick failover,
            // as a large entry does.
            self.note_backlog(u64::MAX);
        }
        let appended = self.append_as_leader(entries);
        out.push(Output::Accepted { token, first_index: appended.first_index, term: self.term });
        self.wait(token, self.log.last_index());
        out.push(appended.into_output());
        // The entries go to the followers while the leader's own disk is still writing them (dissertation
        // 10.2.1).
        self.replicate(out);
        Ok(())
    }

    /// Appends entries of the current term to the log in memory, and allocates the disk request for them. The
    /// caller must emit that request with [`Appended::into_output`].
    pub(super) fn append_as_leader(&mut self, entries: Vec<Entry>) -> Appended {
        assert!(matches!(self.state, StateData::Leader(_)), "only a leader appends on its own account");
        assert!(entries.iter().all(|entry| entry.term == self.term), "a leader appends entries of its term");
        let accepts = self.transfer.is_none() || self.has(RaftDefect::LeaseAfterTransfer);
        assert!(accepts, "a leader appends nothing during a transfer: the target must have its whole log");
        let first_index = self.log.append(entries.iter().cloned());
        let seq = self.persistence.append(first_index, self.log.last_index());
        Appended { first_index, entries, seq }
    }

    /// Registers a request that completes when `index` is committed.
    pub(super) fn wait(&mut self, token: Token, index: Index) {
        match &mut self.state {
            StateData::Leader(leader) => leader.wait(token, index),
            _ => unreachable!("only a leader has anything to wait for"),
        }
    }
}

/// Entries that the leader has appended in memory, and whose disk request has not been emitted yet.
#[must_use]
#[derive(Debug)]
pub struct Appended {
    /// Index of the first entry.
    pub first_index: Index,
    entries: Vec<Entry>,
    seq: Seq,
}

impl Appended {
    /// Converts the entries into the [`Output::Append`] that writes them to disk.
    pub fn into_output(self) -> Output {
        Output::Append { first_index: self.first_index, entries: self.entries, seq: self.seq }
    }
}
