//! Lists deliberate bugs that tests can switch on in the Raft state machine, in order to check that the
//! simulator finds them.
//!
//! The simulator runs whole clusters under random failures and checks Raft's guarantees. A run without
//! findings means little unless the simulator would have noticed a real bug. So each variant of
//! [`RaftDefect`] breaks one rule of the algorithm, and a test requires the simulator to report a violation.
//! Many variants reproduce real bugs of other implementations. Their descriptions then name the source in
//! parentheses: the crate async-raft, or [C dqlite], Canonical's original C implementation.
//!
//! The code tests for a bug with `Raft::has`. Without the cargo feature `planted-bugs`, that function is the
//! constant `false`, so the compiler removes the bugs from normal builds.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::configuration::{Configuration, ConfiguredServer};
use super::message::{AppendEntries, Features, Message, RequestVote};
use super::output::{Output, Outputs};
use super::types::{Entry, EntryKind, Index, RaftRole, ServerId, Stamp, Term};
use super::{Raft, StateData};

defects! {
    RaftDefect:

    /// The server ignores the voting rule for leases, as C dqlite does: it votes as soon as it has lost its
    /// leader, and marks all elections after a transfer as requested by the leader.
    NoLeaseSupport,
    /// A reply is sent before the vote or the term that it reports is durable.
    AnswerBeforeVoteIsDurable,
    /// A higher term seen in a message is not persisted.
    TermNotPersisted,
    /// A server grants a second vote in the same term.
    VoteTwice,
    /// A vote is granted whatever the candidate's log contains.
    VoteIgnoresLog,
    /// Only the last indexes of two logs are compared, not their last terms.
    VoteIgnoresLastTerm,
    /// Last term and last index are compared separately, not as a pair (async-raft).
    VoteComparesSeparately,
    /// A server that is not a voter in its own configuration refuses votes (C dqlite).
    NonVoterRefusesVote,
    /// A voter that is being demoted stops campaigning before the demotion is committed (C dqlite).
    DemotedVoterGivesUp,
    /// A sole voter starts as the leader of its old term, even if it was not always alone (C dqlite).
    SoleVoterKeepsTerm,
    /// A candidate keeps overriding the protection of leaders after a transfer (C dqlite) or after a failed
    /// election. Leases stay valid: to win against a leader, the candidate needs that leader's first entry,
    /// and receiving that entry makes the candidate a follower. But a candidate that receives no messages
    /// deposes every leader.
    DisruptForever,
    /// A follower acknowledges entries before they are durable.
    AcknowledgeBeforePersist,
    /// A leader counts its own entries before they are durable.
    LeaderCountsUnpersisted,
    /// Entries of earlier terms are committed by counting their copies (C dqlite, up to release 0.17 of its
    /// Raft library).
    CommitOlderTerm,
    /// Stand-bys count towards the quorum (async-raft).
    StandbysCount,
    /// Exactly half of the voters count as a quorum.
    HalfIsQuorum,
    /// A leader that is not a voter counts itself towards the quorum.
    RemovedLeaderCountsItself,
    /// A leader does not step down when its removal or demotion is committed.
    RemovedLeaderStays,
    /// A follower commits up to its own last entry, even if the leader may not have it (async-raft).
    CommitUnmatched,
    /// A follower deletes its entries after the end of a message, even if nothing conflicts (async-raft).
    TruncateMatchingTail,
    /// A follower keeps entries that conflict with the leader's entries.
    KeepConflictingTail,
    /// AppendEntries is accepted without the consistency check.
    NoConsistencyCheck,
    /// A successful reply reports the follower's last stored index, instead of the last index that is known
    /// to match (C dqlite).
    SuccessReportsLastStored,
    /// A leader counts replies to messages of an earlier term.
    StaleResultCounts,
    /// A leader keeps pipelining entries after the follower has rejected a message.
    PipelineIgnoresRefusal,
    /// A configuration takes effect only when it is committed.
    ConfigurationAtCommit,
    /// A truncation skips the entries whose payloads are not in memory.
    EvictedNotTruncated,
    /// A truncated configuration stays in effect.
    ConfigurationNotRolledBack,
    /// A configuration change may start while the previous change is uncommitted.
    TwoChangesAtOnce,
    /// A configuration change may start before the leader has committed an entry of its term (an erratum of
    /// the dissertation).
    ChangeBeforeTermCommit,
    /// A snapshot records the configuration in effect, instead of the committed configuration (C dqlite).
    SnapshotOfUncommittedConfiguration,
    /// A snapshot may be ahead of the log on disk.
    SnapshotAheadOfDisk,
    /// A snapshot is requested only after later entries were committed in the same step, so that the
    /// databases are ahead of the snapshot's index.
    SnapshotAfterCommit,
    /// A follower installs a snapshot although its log already contains all entries of that snapshot.
    InstallOlderSnapshot,
    /// A follower appends entries while it is installing a snapshot.
    AppendDuringInstallation,
    /// A snapshot is taken as soon as `snapshot_threshold` is reached, even if the log since the last
    /// snapshot is small.
    SnapshotUnpaid,
    /// A large log causes a snapshot before `snapshot_threshold` is reached.
    SnapshotBeforeThreshold,
    /// A small snapshot is taken before the log has reached the lower bound of `snapshot_log_bytes`.
    SnapshotBelowFloor,
    /// The log before a snapshot also counts towards the next snapshot.
    LogPaysTwice,
    /// The size of a new snapshot is not recorded, so the snapshot schedule does not adapt to a growing
    /// database.
    SnapshotSizeIgnored,
    /// Even on a full disk, a snapshot waits until enough entries have arrived since the last snapshot.
    UrgentSnapshotWaits,
    /// The payload of an entry is dropped from memory before the entry is durable.
    EvictBeforeDurable,
    /// Entries that were read from disk for a follower are sent even if the server is no longer the leader.
    ReadBackOutlivesLeadership,
    /// Entries that were read from disk for a follower are not compared with the log in memory.
    ReadBackNotCompared,
    /// A leader answers reads without checking that it is still the leader (C dqlite).
    ReadWithoutRound,
    /// A read is confirmed by one server fewer than a quorum (async-raft).
    ReadQuorumTooSmall,
    /// A new leader answers reads before it knows which entries are committed.
    ReadBeforeTermCommit,
    /// Reads wait for stamps although the quorum needs C dqlite servers, which return no stamps.
    ReadWaitsForStamps,

    /// A leader ignores that a follower has lost acknowledged entries.
    LossIgnored,
    /// Replies that a follower sent before it lost its log still count after the loss.
    AnswerBeforeLossCounts,
    /// A server with amnesia votes (C dqlite, once it has a configuration).
    AmnesiacVotes,
    /// A server with amnesia campaigns.
    AmnesiacCampaigns,
    /// Acknowledgements of a server with amnesia count towards commits (C dqlite).
    AmnesiacCounts,
    /// A restart ends amnesia.
    AmnesiaEndedByRestart,
    /// A server with amnesia leads if it is the only voter in the configuration that it still has.
    SoleVoterHasNoAmnesia,
    /// Any committed entry ends amnesia, however old.
    AmnesiaEndedByAnyEntry,
    /// Any committed configuration in which the server is not a voter ends amnesia, however old that
    /// configuration is.
    AmnesiaEndedByAnyConfiguration,
    /// Amnesia ends although the disk has neither a vote nor an entry of the current term.
    AmnesiaEndsWithoutVote,

    /// A roll call succeeds although a stand-by has not replied.
    RollCallSkipsStandbys,
    /// A roll call does not wait for the servers that an uncommitted change has demoted or removed.
    RollCallSkipsFormerVoters,
    /// A roll call succeeds although another server has a more complete log.
    RollCallIgnoresLongerLog,
    /// A roll call succeeds although a server knows of a configuration that the caller's log lacks.
    RollCallIgnoresLaterConfiguration,
    /// A roll call trusts the log with the highest last term, although a later leader may have committed the
    /// entries of another log.
    RollCallIgnoresForks,
    /// A roll call succeeds although the most complete log lacks a commit that a server has recorded.
    RollCallIgnoresLostCommits,
    /// A roll call takes any log that is long enough for one that contains a lost commit.
    RollCallIgnoresTermOfLostCommit,
    /// The amnesia of a leader ends with its election, before its first entry is durable.
    ElectionEndsAmnesia,
    /// After the verdict of a roll call, a server with amnesia supports any log.
    VerdictAllowsAnyCandidate,
    /// The receiver of a verdict may still vote in terms in which it may have voted before.
    VerdictKeepsTerm,
    /// The receiver of a verdict does not warn that commits may be lost.
    VerdictWithoutAlarm,

    /// The lease is measured from the arrival of a reply, instead of from the sending of the message.
    LeaseFromArrival,
    /// Voters refuse votes no longer than the lease lasts, without a margin for the drift of clocks.
    LeaseWithoutMargin,
    /// A voter may vote immediately after a restart.
    LeaseForgottenByRestart,
    /// The lease lasts as long as the leader's own setting allows, regardless of what its voters have
    /// promised.
    LeaseByOwnSetting,
    /// After a restart, a voter refuses votes only as long as its new setting requires, regardless of what it
    /// promised before.
    RestartShortensPromise,
    /// The lease continues during a transfer of leadership.
    LeaseAfterTransfer,
    /// The lease continues after a transfer that failed.
    LeaseBackAfterTransfer,
    /// Bytes that a follower accepts count as an acknowledgement of the newest message.
    ContactRenewsLease,
    /// Replies of C dqlite servers count towards the lease.
    LeaseCountsCServers,
    /// A closed connection counts as proof that the leader has failed.
    ConnectionLostIsDeath,

    /// A read lease has the full length, however little is left of the leader's lease.
    ReadLeaseOutlastsLease,
    /// A leadership transfer does not wait for read leases to end.
    TransferIgnoresReadLeases,
    /// A configuration change does not wait for read leases to end.
    ChangeIgnoresReadLeases,
    /// New read leases are granted while a transfer or a configuration change is waiting for the read leases
    /// to end.
    ReadLeasesStarveOrders,
    /// A leader that has stepped down votes and campaigns before its read leases have ended.
    VoteIgnoresReadLeases,
    /// A server forgets its read leases when it restarts.
    StartIgnoresReadLeases,
}

impl Raft {
    /// Switches on a deliberate bug, replacing any bug that was switched on before.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: RaftDefect) {
        self.defect = Some(defect);
    }

    /// Whether this deliberate bug is switched on. Always `false` without the feature `planted-bugs`.
    #[inline(always)]
    pub(super) fn has(&self, defect: RaftDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }
}

/// Effects of the bugs that need more code than one condition. Unless its bug is switched on, each method
/// does nothing, or returns the value that leaves the correct behaviour unchanged.
impl Raft {
    /// Whether a server is counted towards a commit although it is not a voter.
    pub(super) fn wrongly_counts(&self, server: &ConfiguredServer) -> bool {
        (server.role == RaftRole::Standby && self.has(RaftDefect::StandbysCount))
            || (server.id == self.options.id && self.has(RaftDefect::RemovedLeaderCountsItself))
    }

    /// Returns the number of servers by which the quorum is made too small.
    pub(super) fn servers_missing_from_quorum(&self) -> usize {
        let voters = self.configurations.current().voters().count();
        usize::from(self.has(RaftDefect::HalfIsQuorum) && voters > 0 && voters.is_multiple_of(2))
    }

    /// Puts configurations into effect only now that they are committed. `before` is the previous commit
    /// index.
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

    /// Truncates the log after `last_new`, the last entry of a message, although nothing conflicts.
    pub(super) fn wrongly_truncate_tail(&mut self, has_entries: bool, last_new: Index, out: &mut Outputs) {
        let end = last_new.max(self.commit_index);
        if self.has(RaftDefect::TruncateMatchingTail) && has_entries && self.log.last_index() > end {
            let from = end.next();
            let seq = self.persistence.truncate(from);
            out.push(Output::Truncate { from, seq });
            self.truncate_from(from, out);
        }
    }

    /// Returns the result of a faulty comparison with a candidate's log, or `None` to use the correct
    /// comparison.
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

    /// Returns a stamp that the reply does not really confirm, or `None` to use the correct stamp.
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

    /// Whether the leader takes a lease as long as its own setting allows, regardless of what its voters have
    /// promised.
    pub(super) fn ignores_promises(&self) -> bool {
        self.has(RaftDefect::LeaseByOwnSetting) || self.has(RaftDefect::LeaseCountsCServers)
    }

    /// Whether a candidate also marks its later elections as requested by a leader.
    pub(super) fn wrongly_disrupts_forever(&self) -> bool {
        self.has(RaftDefect::DisruptForever) || self.has(RaftDefect::NoLeaseSupport)
    }

    /// Whether this server refuses votes because it is not a voter in its own configuration.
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

    /// Returns the first index that a truncation from `index` on really removes.
    pub(super) fn wrong_truncation_start(&self, index: Index) -> Index {
        if self.has(RaftDefect::EvictedNotTruncated) { index.max(self.log.first_in_memory()) } else { index }
    }

    /// Returns an index up to which entries are evicted although they may not be durable, or `None` to use
    /// the correct limit.
    pub(super) fn wrong_eviction_end(&self) -> Option<Index> {
        self.has(RaftDefect::EvictBeforeDurable).then_some(self.applied_index)
    }

    /// Sends entries that were read from disk, even if this server is no longer the leader.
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
