//! Known defects of Raft implementations that tests can switch on, to prove that the simulator finds them.
//! Without the feature `planted-bugs` every switch is the constant `false`.

use super::configuration::{Configuration, Server};
use super::message::{AppendEntries, Features, Message, RequestVote};
use super::output::{Output, Outputs};
use super::types::{Entry, EntryKind, Index, Role, ServerId, Stamp, Term};
use super::{Raft, StateData};

defects! {
    RaftDefect:

    /// Servers ignore the rules for leases, like C: a server votes as soon as it has lost its leader, and
    /// marks all elections after a transfer as requested by the leader.
    NoLeaseSupport,
    /// An answer is sent before the vote or term in it is durable.
    AnswerBeforeVoteIsDurable,
    /// A higher term seen in a message is not persisted.
    TermNotPersisted,
    /// A server votes again in a term.
    VoteTwice,
    /// A vote is granted whatever the candidate's log contains.
    VoteIgnoresLog,
    /// Only the last indexes of two logs are compared, not their last terms.
    VoteIgnoresLastTerm,
    /// Last term and last index are compared separately, not as a pair (async-raft).
    VoteComparesSeparately,
    /// A server that is no voter in its own configuration refuses votes (C).
    NonVoterRefusesVote,
    /// A voter that is being demoted does not campaign before that is committed (C).
    DemotedVoterGivesUp,
    /// A sole voter starts as leader of its old term even if it was not always alone (C).
    SoleVoterKeepsTerm,
    /// A candidate goes on disrupting leaders after a transfer (C) or a failed election. Leases stay valid:
    /// to win against a leader the candidate needs that leader's first entry, and receiving it makes the
    /// candidate a follower. But a candidate that receives nothing ends every leadership.
    DisruptForever,
    /// A follower acknowledges entries before they are durable.
    AcknowledgeBeforePersist,
    /// A leader counts its own entries before they are durable.
    LeaderCountsUnpersisted,
    /// Entries of older terms commit by counting (C up to raft 0.17).
    CommitOlderTerm,
    /// Stand-bys count towards the quorum (async-raft).
    StandbysCount,
    /// Half of the voters count as a quorum.
    HalfIsQuorum,
    /// A leader that is no voter counts itself.
    RemovedLeaderCountsItself,
    /// A leader does not step down when its removal or demotion is committed.
    RemovedLeaderStays,
    /// A follower commits up to its own last entry, even if the leader may not have it (async-raft).
    CommitUnmatched,
    /// Entries after those of a message are deleted even if nothing conflicts (async-raft).
    TruncateMatchingTail,
    /// Conflicting entries are kept.
    KeepConflictingTail,
    /// AppendEntries is accepted without the consistency check.
    NoConsistencyCheck,
    /// A success reports the last stored index, not the last one that is known to match (C, defect D12).
    SuccessReportsLastStored,
    /// Answers to messages of an earlier term count.
    StaleResultCounts,
    /// A refusal does not end the pipeline.
    PipelineIgnoresRefusal,
    /// A configuration takes effect only when it is committed.
    ConfigurationAtCommit,
    /// Entries that are not in memory are not truncated.
    EvictedNotTruncated,
    /// A truncated configuration stays in effect.
    ConfigurationNotRolledBack,
    /// A change of the configuration may follow an uncommitted one.
    TwoChangesAtOnce,
    /// A change of the configuration may precede the first commit of its term (erratum of the dissertation).
    ChangeBeforeTermCommit,
    /// A snapshot contains the configuration in effect instead of the committed one (C, defect D13).
    SnapshotOfUncommittedConfiguration,
    /// A snapshot may be ahead of the log on disk.
    SnapshotAheadOfDisk,
    /// A snapshot is requested when entries after its index are committed already.
    SnapshotAfterCommit,
    /// A snapshot is installed although the log contains more.
    InstallOlderSnapshot,
    /// Entries are appended while a snapshot is installed.
    AppendDuringInstallation,
    /// Snapshots are taken at the threshold, even if the log since the last one is small.
    SnapshotUnpaid,
    /// A large log causes a snapshot before the threshold of entries is reached.
    SnapshotBeforeThreshold,
    /// Small snapshots are taken before the log has its smallest size.
    SnapshotBelowFloor,
    /// The log before a snapshot counts for the next one, too.
    LogPaysTwice,
    /// The size of a new snapshot is not noted, so the schedule does not follow a growing database.
    SnapshotSizeIgnored,
    /// On a full disk, too, a snapshot waits until enough entries have arrived since the last one.
    UrgentSnapshotWaits,
    /// An entry is evicted before it is durable.
    EvictBeforeDurable,
    /// Entries that were read back are sent even if the server does not lead any more.
    ReadBackOutlivesLeadership,
    /// Entries that were read back are not compared with the log.
    ReadBackNotCompared,
    /// A leader answers reads without checking that it still leads (C).
    ReadWithoutRound,
    /// A read is confirmed by one server less than a quorum (async-raft).
    ReadQuorumTooSmall,
    /// A new leader answers reads before it knows which entries are committed.
    ReadBeforeTermCommit,
    /// Reads wait for stamps although a quorum needs C servers, which return none.
    ReadWaitsForStamps,

    /// A leader ignores that a follower has lost acknowledged entries.
    LossIgnored,
    /// Answers sent before a follower lost its log count afterwards.
    AnswerBeforeLossCounts,
    /// A server with amnesia votes (C, once it has a configuration).
    AmnesiacVotes,
    /// A server with amnesia campaigns.
    AmnesiacCampaigns,
    /// Acknowledgements of a server with amnesia count towards commits (C).
    AmnesiacCounts,
    /// A restart ends amnesia.
    AmnesiaEndedByRestart,
    /// A server with amnesia leads if it is the only voter in the configuration that it still has.
    SoleVoterHasNoAmnesia,
    /// Any committed entry ends amnesia, however old.
    AmnesiaEndedByAnyEntry,
    /// Any committed configuration in which the server is no voter ends amnesia, however old.
    AmnesiaEndedByAnyConfiguration,
    /// Amnesia ends although the disk has neither a vote nor an entry of the current term.
    AmnesiaEndsWithoutVote,

    /// The lease is counted from the arrival of an answer instead of the sending of the message.
    LeaseFromArrival,
    /// Voters refuse votes no longer than the lease lasts, without a margin for the drift of clocks.
    LeaseWithoutMargin,
    /// A voter may vote immediately after a restart.
    LeaseForgottenByRestart,
    /// The lease is as long as the leader's own setting allows, whatever its voters have promised.
    LeaseByOwnSetting,
    /// After a restart, a voter waits as long as its new setting demands, whatever it has promised before.
    RestartShortensPromise,
    /// A voter keeps only its own promise to a leader of 0.1.0, which does not read it.
    EarlierReleaseUnprotected,
    /// The lease continues during a transfer of leadership.
    LeaseAfterTransfer,
    /// The lease continues after a transfer that failed.
    LeaseBackAfterTransfer,
    /// Bytes that a follower accepts count as an acknowledgement of the newest message.
    ContactRenewsLease,
    /// Answers of C servers count towards the lease.
    LeaseCountsCServers,
    /// The end of a connection counts as proof that the leader failed.
    ConnectionLostIsDeath,

    /// A read lease has the full length, however little is left of the leader's lease.
    ReadLeaseOutlastsLease,
    /// A transfer does not wait for read leases.
    TransferIgnoresReadLeases,
    /// A change of the configuration does not wait for read leases.
    ChangeIgnoresReadLeases,
    /// Read leases are granted while a transfer or a change waits for their end.
    ReadLeasesStarveOrders,
    /// A leader that has stepped down votes and campaigns before its read leases have ended.
    VoteIgnoresReadLeases,
    /// A server forgets its read leases when it starts again.
    StartIgnoresReadLeases,
}

impl Raft {
    /// Switches on a defect.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: RaftDefect) {
        self.defect = Some(defect);
    }

    /// Whether a defect is switched on.
    #[inline(always)]
    pub(super) fn has(&self, defect: RaftDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }
}

/// Effects of defects that need more than a condition. Each method has no effect, or returns the value for
/// "no defect", unless its defect is switched on.
impl Raft {
    /// Whether a server counts towards a commit although it is no voter.
    pub(super) fn wrongly_counts(&self, server: &Server) -> bool {
        (server.role == Role::Standby && self.has(RaftDefect::StandbysCount))
            || (server.id == self.options.id && self.has(RaftDefect::RemovedLeaderCountsItself))
    }

    /// Returns by how many servers a quorum is too small.
    pub(super) fn servers_missing_from_quorum(&self) -> usize {
        let voters = self.configurations.current().voters().count();
        usize::from(self.has(RaftDefect::HalfIsQuorum) && voters > 0 && voters % 2 == 0)
    }

    /// Puts configurations into effect when they are committed: those after the index `before`.
    pub(super) fn wrongly_adopt_committed(&mut self, before: Index, out: &mut Outputs) {
        if !self.has(RaftDefect::ConfigurationAtCommit) {
            return;
        }
        for index in (before.0 + 1..=self.commit_index.0).map(Index) {
            let change = self.log.get(index).filter(|entry| entry.kind == EntryKind::Change);
            let configuration = change.map(|entry| Configuration::decode(entry.payload.clone()));
            if let Some(Ok(configuration)) = configuration {
                self.adopt_configuration(index, configuration, out);
            }
        }
    }

    /// Truncates the log after the entries of a message, which end at `last_new`, although nothing
    /// conflicts.
    pub(super) fn wrongly_truncate_tail(&mut self, has_entries: bool, last_new: Index, out: &mut Outputs) {
        let end = last_new.max(self.commit_index);
        if self.has(RaftDefect::TruncateMatchingTail) && has_entries && self.log.last_index() > end {
            let from = end.next();
            let seq = self.persistence.truncate(from);
            out.push(Output::Truncate { from, seq });
            self.truncate_from(from, out);
        }
    }

    /// Returns the result of a wrong comparison with a candidate's log.
    pub(super) fn wrongly_compared_logs(&self, request: &RequestVote) -> Option<bool> {
        let last_term = self.log.last_term();
        let last_index = self.log.last_index();
        match () {
            () if self.has(RaftDefect::VoteIgnoresLog) => Some(true),
            () if self.has(RaftDefect::VoteIgnoresLastTerm) => Some(request.last_index >= last_index),
            () if self.has(RaftDefect::VoteComparesSeparately) => {
                Some(request.last_term >= last_term && request.last_index >= last_index)
            }
            () => None,
        }
    }

    /// Returns a stamp that an answer must not count for.
    pub(super) fn wrongly_answered_stamp(&mut self, features: Features) -> Option<Stamp> {
        let counts_c_servers = self.has(RaftDefect::LeaseCountsCServers);
        let counts_from_arrival = self.has(RaftDefect::LeaseFromArrival);
        let StateData::Leader(leader) = &mut self.state else { return None };
        match features.stamp() {
            None if counts_c_servers => Some(leader.leases.newest()),
            Some(_) if counts_from_arrival => Some(leader.leases.stamp(self.now)),
            _ => None,
        }
    }

    /// Whether a leader takes the lease of its own setting, whatever its voters have promised.
    pub(super) fn ignores_promises(&self) -> bool {
        self.has(RaftDefect::LeaseByOwnSetting) || self.has(RaftDefect::LeaseCountsCServers)
    }

    /// Whether a candidate marks its further elections as requested by a leader.
    pub(super) fn wrongly_disrupts_forever(&self) -> bool {
        self.has(RaftDefect::DisruptForever) || self.has(RaftDefect::NoLeaseSupport)
    }

    /// Whether this server refuses votes because it is no voter.
    pub(super) fn wrongly_refuses_votes(&self) -> bool {
        self.has(RaftDefect::NonVoterRefusesVote) && !self.configurations.current().is_voter(self.options.id)
    }

    /// Whether amnesia ends although forgotten votes may still matter.
    pub(super) fn wrongly_ends_amnesia(&self) -> bool {
        let configuration_committed = self.configurations.current_index() <= self.commit_index;
        let is_voter = self.configurations.current().is_voter(self.options.id);
        self.commit_index > Index(0)
            && (self.has(RaftDefect::AmnesiaEndedByAnyEntry)
                || (self.has(RaftDefect::AmnesiaEndedByAnyConfiguration)
                    && configuration_committed
                    && !is_voter))
    }

    /// Returns the first entry that a truncation from `index` on removes.
    pub(super) fn wrong_truncation_start(&self, index: Index) -> Index {
        if self.has(RaftDefect::EvictedNotTruncated) { index.max(self.log.first_in_memory()) } else { index }
    }

    /// Returns an index up to which entries are evicted too early.
    pub(super) fn wrong_eviction_end(&self) -> Option<Index> {
        self.has(RaftDefect::EvictBeforeDurable).then_some(self.applied_index)
    }

    /// Sends entries that were read back, whether or not this server still leads.
    pub(super) fn wrongly_send_read_back(
        &mut self,
        to: ServerId,
        first: Index,
        entries: &[Entry],
        out: &mut Outputs,
    ) {
        let Some(server) = self.configurations.current().get(to) else { return };
        if !self.has(RaftDefect::ReadBackOutlivesLeadership) {
            return;
        }
        let prev_index = Index(first.0 - 1);
        let message = AppendEntries {
            term: self.term,
            prev_index,
            prev_term: self.log.term_at(prev_index).unwrap_or(Term(0)),
            leader_commit: self.commit_index,
            entries: entries.to_vec(),
            stamp: Stamp(0),
        };
        self.send(to, &server.address, Message::AppendEntries(message), None, out);
    }
}
