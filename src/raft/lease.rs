//! Lets the leader answer linearizable reads without writing a log entry, and usually without any message.
//!
//! # The problem
//!
//! A leader may have been replaced without knowing it, for example during a network partition. If that leader
//! answered reads from its own databases, clients would see stale data. So each read needs a proof that no
//! later leader had been elected when the read arrived. This module has two such proofs: a round of
//! heartbeats, which always works (section 6.4 of the Raft dissertation), and a lease, which saves the round
//! trip (section 6.4.1).
//!
//! Both proofs must know which message an acknowledgement refers to. The leader therefore puts a sequence
//! number, the [`Stamp`], into each AppendEntries, and the follower repeats the stamp in its reply.
//!
//! # Reads without a lease
//!
//! A read records the commit index and waits for a *round*: heartbeats that are sent after the read arrived,
//! and that a quorum acknowledges. The read is answered when the round is complete and the recorded index is
//! applied. One round confirms all reads that arrived before the round started.
//!
//! This is safe because any later leader needs the vote of a member of that quorum. A member that had already
//! voted in a later term would have rejected the heartbeat. So the member can have voted only after its
//! acknowledgement, and no later leader had been elected when the read arrived.
//!
//! # Reads with a lease
//!
//! With each acknowledgement, a follower promises not to vote for a short time. While the promises of a
//! quorum last, no other leader can be elected. This period is the leader's *lease*, and during the lease the
//! leader answers reads at once. There are three rules:
//!
//! * **The promise.** Each acknowledgement states the length p of the follower's promise, because servers may
//!   have different settings ([`RaftOptions::lease_ms`](super::RaftOptions::lease_ms)). No version of this
//!   library promises more than [`LEASE_MS_MAX`], which is 150 ms.
//! * **The voting rule.** After a server has processed a message from a leader, the server grants no vote,
//!   not even to itself, for a time called the [*vote window*](vote_window_ms). The window lasts p + p/8 + 2
//!   ms, which is longer than the promise in order to allow for clock drift and rounding. A restart erases
//!   the memory of earlier promises, so **every start begins with the longest possible vote window**, as if
//!   the server had just promised `LEASE_MS_MAX`. The rule binds every server, including servers that are not
//!   voters yet. The only exception is an election that a leader has requested with the message TimeoutNow,
//!   in order to transfer its leadership.
//! * **The lease.** The leader counts each promise from the time s at which it *sent* the acknowledged
//!   message, and looks up s by the stamp. So a follower supports the lease until s + p, however late its
//!   reply arrives. The lease lasts for as long as a quorum of the voters supports it. The leader counts
//!   itself in that quorum, because it grants no vote while it leads.
//!
//! # Example
//!
//! S1 leads S2 and S3 with the default settings, so a promise lasts 150 ms and a vote window lasts 170 ms. At
//! time 1000, S1 sends a heartbeat with stamp 7. S2 processes the heartbeat at 1002, so S2 will not vote
//! before 1172. When the reply with stamp 7 arrives, S1 and S2 are a quorum, so the lease lasts until 1150,
//! which is 150 ms after the heartbeat was sent.
//!
//! At 1010 the network cuts S1 off. A read at 1100 is still answered at once, and correctly so: S3 needs the
//! vote of S2, and cannot get that vote before 1172. A read at 1160 finds no lease and waits for a round. The
//! round never completes, and the read fails when S1 steps down.
//!
//! # Proof
//!
//! Let the server X be the leader of term T. We show that while X has a lease, no leader of a later term has
//! been elected. Let U be the first server to win an election for a term after T. It is enough to show that
//! the lease has ended when U is elected.
//!
//! 1. When U is elected, the configurations (sets of voters) of X and U differ by at most one membership
//!    change. X starts a change only after the previous change is committed, so all changes of X except the
//!    latest are committed. U has every committed entry, so U can lack only that latest change. And U has no
//!    newer change than X, because there was no leader between X and U who could have made one.
//! 2. Configurations that differ by at most one change have overlapping quorums. So some voter V is both in
//!    the quorum that supports the lease of X and in the quorum that votes for U. Say that X sent a message
//!    at time s, and that V acknowledged the message with promise p. The support of V then ends at s + p.
//! 3. V processed that message before it voted for U. Otherwise V would have been in a later term, and would
//!    have rejected the message. So the voting rule applied to the vote.
//!
//! The voting rule allows the vote of V in only three cases:
//!
//! * **V waited for the end of its vote window.** That window started no earlier than s. So the window ended
//!   after s + p, even if the two clocks drift apart by an eighth and both are rounded to milliseconds. So
//!   the lease had ended.
//! * **V restarted between the message and the vote.** V then waited for the longest possible window after
//!   its start, so the lease had ended as in the first case.
//! * **V did not wait, because a leader requested the election with TimeoutNow.** There are three
//!   possibilities:
//!   * X requested the election. X gives up its lease before it sends TimeoutNow, and **takes no further
//!     lease in that term**, because the message may arrive arbitrarily late.
//!   * A leader of a term R before T requested the election. Its TimeoutNow suspends the voting rule only for
//!     the election of term R + 1. That term is at most T, so that election did not elect U.
//!   * A leader of a term after T requested the election. That leader was elected before U, which is
//!     impossible because U is the first leader after T.
//!
//! The proof assumes that all voters observe the voting rule. Servers that run [C dqlite], Canonical's
//! original C implementation, do not. So a leader with such a voter takes no lease, and confirms every read
//! by a round.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::configuration::Configuration;
use super::leader::LeaderState;
use super::options::vote_window_ms;
use super::output::{Output, Outputs, RaftRefusal};
use super::planted::RaftDefect;
use super::progress::FollowerProgress;
use super::types::{Index, ServerId, Stamp, Time, Token};
use super::{Raft, StateData};
use crate::config::LEASE_MS_MAX;
use std::collections::VecDeque;

/// Read that waits until the leadership is confirmed and its index is applied.
#[derive(Debug, Clone)]
struct PendingRead {
    token: Token,
    /// Index that must be applied before the read completes.
    index: Index,
    /// First stamp that was issued after the read arrived. The read is confirmed when a quorum has returned
    /// this stamp or a later one.
    stamp: Stamp,
    /// Last index of the log when the read arrived. The commit of a later entry confirms the read, too.
    last_index: Index,
    /// Whether the caller has also asked for a read lease ([`Input::ReadLease`](super::Input::ReadLease)).
    wants_lease: bool,
}

/// A leader's state for linearizable reads: the stamps that it has issued, and the reads that are waiting.
#[derive(Debug, Clone)]
pub struct LeaderLease {
    lease_ms: u64,
    /// Newest stamp that the leader has issued.
    current: Stamp,
    /// Recent stamps, each with the time at which it was issued. Holds at most one stamp for each millisecond
    /// (the first), and reaches back only as far as a lease can last.
    given: VecDeque<(Stamp, Time)>,
    /// Whether the lease has ended for the rest of this term, because a leadership transfer lets the voters
    /// elect another leader at once.
    ended: bool,
    /// Stamp with which the newest round of heartbeats for reads started.
    round: Stamp,
    /// Waiting reads, in order of arrival.
    reads: VecDeque<PendingRead>,
}

impl LeaderLease {
    /// Creates the state of a new leader, whose lease lasts at most `lease_ms`.
    pub fn new(lease_ms: u64) -> LeaderLease {
        LeaderLease {
            lease_ms,
            current: Stamp(0),
            given: VecDeque::new(),
            ended: false,
            round: Stamp(0),
            reads: VecDeque::new(),
        }
    }

    /// Whether any read is waiting to be completed.
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Returns the stamp for a message that is sent at `now`. A new stamp is issued once in each millisecond.
    pub fn stamp(&mut self, now: Time) -> Stamp {
        if self.given.back().is_none_or(|(_, given)| *given < now) {
            self.next_stamp(now);
        }
        self.current
    }

    /// Issues a new stamp, which no earlier message carries, even within the same millisecond.
    pub fn next_stamp(&mut self, now: Time) {
        self.current = self.current.next();
        while self.given.front().is_some_and(|(_, given)| given.0 + self.lease_ms < now.0) {
            self.given.pop_front();
        }
        if self.given.back().is_none_or(|(_, given)| *given < now) {
            self.given.push_back((self.current, now));
        }
    }

    /// Validates a stamp that a follower has returned: returns the stamp, or 0 if this leader never issued
    /// it.
    pub fn known(&self, stamp: Stamp) -> Stamp {
        if stamp <= self.current { stamp } else { Stamp(0) }
    }

    /// Returns the earliest time at which a message with this stamp, or with a later stamp, can have been
    /// sent. Returns `None` if that time is too long ago to support a lease.
    fn given_at(&self, stamp: Stamp) -> Option<Time> {
        let count = self.given.partition_point(|(given, _)| *given <= stamp);
        self.given.get(count.checked_sub(1)?).map(|(_, time)| *time)
    }

    /// Returns the newest stamp that the leader has issued.
    pub fn newest(&self) -> Stamp {
        self.current
    }

    /// Returns the stamp with which the newest round for reads started; 0 before the first round.
    pub fn round(&self) -> Stamp {
        self.round
    }

    /// Gives up the lease for the rest of this term. Reads then need a round of heartbeats.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// Fails all waiting reads with [`RaftRefusal::LeadershipLost`].
    pub fn fail_reads(self, out: &mut Outputs) {
        for PendingRead { token, .. } in self.reads {
            out.push(Output::Complete { token, result: Err(RaftRefusal::LeadershipLost) });
        }
    }
}

impl Raft {
    /// Whether this server may execute transactions: it is the leader, is not transferring its leadership,
    /// and has applied all entries that earlier leaders committed (dissertation 6.4, step 1).
    pub fn is_ready_to_execute(&self) -> bool {
        self.accepting_leader().is_some_and(|leader| self.applied_index >= leader.term_start)
    }

    /// Returns the time at which the leader's lease ends, or `None` if this server has no lease. Until that
    /// time the server may answer reads without contacting other servers, provided that it has applied all
    /// committed entries.
    ///
    /// The caller may let other threads read until that time, measured by the same clock that it passes to
    /// `step`.
    ///
    /// A follower supports the lease for as long as it has promised, but at most for the leader's own
    /// `RaftOptions::lease_ms`. The promise arrives in the [`Features`](super::message::Features) of each
    /// acknowledgement.
    ///
    /// # A sole voter
    ///
    /// A leader that is the only voter always has the lease, because every other server would need its vote.
    /// If the stored configurations show that the cluster never had another server, the sole voter also skips
    /// the vote window after a restart, because it cannot have promised anything. Otherwise the voting rule
    /// applies to the sole voter as well; see `start_election_timer`.
    ///
    /// # Servers that run C dqlite
    ///
    /// C dqlite breaks the voting rule in two ways. Its servers vote immediately after a restart. And a
    /// server that has received TimeoutNow marks all its elections as requested by the leader, until it wins
    /// one. So the acknowledgements of such servers support no lease.
    ///
    /// Moreover, a C dqlite voter could itself become the next leader through such an election. So the leader
    /// has no lease at all unless every voter of its configuration is known to observe the rule. Until that
    /// configuration is committed, the same must hold for every voter of the previous configuration, because
    /// those voters can still be elected. Servers announce that they observe the rule in
    /// [`RequestVote::supports_lease`](super::message::RequestVote::supports_lease) and in `Features`.
    ///
    /// Rounds do not depend on the voting rule, so C dqlite servers do count in rounds; see
    /// [`round_marker`](super::round_marker).
    pub fn lease_until(&self) -> Option<Time> {
        let leader = self.accepting_leader()?;
        if self.commit_index < leader.term_start && !self.has(RaftDefect::ReadBeforeTermCommit) {
            // The leader does not know yet which entries of earlier terms are committed (dissertation 6.4).
            return None;
        }
        let configuration = self.configurations.current();
        if configuration.is_sole_voter(self.options.id) {
            return Some(Time(u64::MAX));
        }
        let observes_rule = |id| id == self.options.id || self.lease_supporters.contains(&id);
        let observes_rule = |id| observes_rule(id) || self.has(RaftDefect::LeaseCountsCServers);
        // The previous configuration matters too: a voter whose removal is not committed can still be elected
        // by the other voters of that configuration.
        let is_committed = self.configurations.current_index() <= self.commit_index;
        let all_observe =
            |configuration: &Configuration| configuration.voters().all(|voter| observes_rule(voter.id));
        let is_observed =
            all_observe(configuration) && (is_committed || all_observe(self.configurations.previous()));
        if leader.leases.ended || !is_observed {
            return None;
        }
        let own_ms = self.options.lease_ms();
        let end = |stamp, lease_ms| leader.leases.given_at(stamp).map(|sent| Time(sent.0 + lease_ms));
        let promised_end = |voter: &FollowerProgress| {
            let promise_ms = if self.ignores_promises() { own_ms } else { voter.promise_ms.min(own_ms) };
            end(voter.answered_stamp, promise_ms)
        };
        self.reached_by_quorum(leader, end(leader.leases.current, own_ms), promised_end)
    }

    /// Returns the newest stamp that a quorum has returned. All reads up to that stamp are confirmed.
    fn quorum_stamp(&self, leader: &LeaderState) -> Stamp {
        self.reached_by_quorum(leader, leader.leases.current, FollowerProgress::confirmed_stamp)
    }

    /// Returns the highest value that a quorum of the voters reaches or exceeds. `own` is the value of this
    /// server, and `other` computes the value of each other voter.
    fn reached_by_quorum<T>(&self, leader: &LeaderState, own: T, other: impl Fn(&FollowerProgress) -> T) -> T
    where
        T: Ord + Copy + Default,
    {
        let configuration: &Configuration = self.configurations.current();
        let value = |id: ServerId| {
            if id == self.options.id { own } else { leader.progress.get(&id).map(&other).unwrap_or_default() }
        };
        let mut values: Vec<T> = configuration.voters().map(|voter| value(voter.id)).collect();
        values.sort_unstable_by(|a, b| b.cmp(a));
        let quorum = configuration.quorum();
        let quorum = if self.has(RaftDefect::ReadQuorumTooSmall) { (quorum - 1).max(1) } else { quorum };
        values.get(quorum - 1).copied().unwrap_or_default()
    }

    /// Refuses votes from now on for the vote window of a lease of `lease_ms`. Never shortens an earlier
    /// promise.
    pub(super) fn promise(&mut self, lease_ms: u64) {
        let has_margin = !self.has(RaftDefect::LeaseWithoutMargin);
        let window_ms = if has_margin { vote_window_ms(lease_ms) } else { lease_ms };
        self.promised_until = self.promised_until.max(Time(self.now.0 + window_ms));
    }

    /// Refuses votes after a start for the longest possible vote window, because the previous process of this
    /// server may have promised that much.
    pub(super) fn inherit_promises(&mut self) {
        if self.has(RaftDefect::RestartShortensPromise) {
            self.promise(self.options.lease_ms());
        } else if !self.has(RaftDefect::LeaseForgottenByRestart) {
            self.promise(LEASE_MS_MAX);
        }
    }

    /// Records whether the server `id` observes the voting rule. The answer can change, for example if that
    /// server is downgraded to C dqlite.
    pub(super) fn note_lease_support(&mut self, id: ServerId, keeps: bool) {
        if keeps == self.lease_supporters.contains(&id) {
            return;
        }
        if keeps {
            // Only members of the configuration are stored, which bounds the size of the set.
            if self.configurations.current().contains(id) {
                self.lease_supporters.insert(id);
            }
        } else {
            self.lease_supporters.remove(&id);
        }
    }

    /// Whether the server `id` is known to observe the voting rule. C dqlite servers never do.
    pub(super) fn supports_lease(&self, id: ServerId) -> bool {
        self.lease_supporters.contains(&id)
    }

    /// Handles `Input::Read` and, with `wants_lease`, `Input::ReadLease`. Queues the read, completes it at
    /// once if the lease allows that, and starts a round if the lease is missing or will end soon.
    pub(super) fn read(&mut self, token: Token, wants_lease: bool, out: &mut Outputs) {
        let last_index = self.log.last_index();
        let now = self.now;
        let Some(leader) = self.accepting_leader() else {
            out.push(Output::Complete { token, result: Err(RaftRefusal::NotLeader) });
            return;
        };
        let index = if self.has(RaftDefect::ReadBeforeTermCommit) {
            self.commit_index
        } else {
            self.commit_index.max(leader.term_start)
        };
        let until = self.lease_until();

        let unconfirmed = self.has(RaftDefect::ReadWithoutRound);
        let StateData::Leader(leader) = &mut self.state else { return };
        let stamp = if unconfirmed { Stamp(0) } else { leader.leases.current.next() };
        leader.leases.reads.push_back(PendingRead { token, index, stamp, last_index, wants_lease });
        self.confirm_reads(out);
        // A read in the second half of the lease already renews the lease, so that later reads need not wait.
        // A request for a read lease renews the lease earlier: the client gets only what is left of the
        // leader's lease, and asks again when half of that time has passed.
        let wanted_ms = self.options.lease_ms() * if wants_lease { 3 } else { 2 } / 4;
        if until.is_none_or(|until| until.0 < now.0.saturating_add(wanted_ms)) {
            self.ask_for_reads(out);
        }
    }

    /// Starts a round of heartbeats for the waiting reads. Does nothing while a round is in progress;
    /// `confirm_reads` starts the next round when that round has ended.
    fn ask_for_reads(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &self.state else { return };
        if self.quorum_stamp(leader) < leader.leases.round {
            return;
        }
        let StateData::Leader(leader) = &mut self.state else { return };
        leader.leases.next_stamp(self.now);
        leader.leases.round = leader.leases.current;
        for n in 0..self.configurations.current().servers.len() {
            let id = self.configurations.current().servers[n].id;
            self.replicate_to(id, !self.needs_round_markers(id), out);
        }
    }

    /// Whether the server `id` is a voter that returns no stamps, and so needs [round
    /// markers](super::round_marker) to take part in rounds.
    pub(super) fn needs_round_markers(&self, id: ServerId) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        leader.progress.get(&id).is_some_and(|progress| progress.lacks_stamps)
            && self.configurations.current().is_voter(id)
            && !self.has(RaftDefect::ReadWaitsForStamps)
    }

    /// Completes the waiting reads that are confirmed and whose index is applied. Starts another round if the
    /// remaining reads need one.
    ///
    /// A read is confirmed by the lease, by a round, or by the commit of an entry that was appended after the
    /// read arrived. Such a commit proves the same as a round: a quorum has acknowledged a message that was
    /// sent after the read arrived.
    pub(super) fn confirm_reads(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &self.state else { return };
        if leader.leases.reads.is_empty() {
            return;
        }
        let leased = self.lease_until().is_some_and(|until| self.now < until);
        let stamp = self.quorum_stamp(leader);
        let committed = self.commit_index;
        let applied = self.applied_index;
        // Any message carries a stamp and so can confirm reads. But C dqlite servers return no stamps, so for
        // them only an explicit round counts.
        let has_c_voters = leader.progress.keys().any(|id| self.needs_round_markers(*id));
        let asked = if has_c_voters { leader.leases.round } else { leader.leases.current };
        let StateData::Leader(leader) = &mut self.state else { return };
        let confirmed = |read: &PendingRead| leased || read.stamp <= stamp || read.last_index < committed;
        let reads = &mut leader.leases.reads;
        let mut lease_requests = Vec::new();
        while reads.front().is_some_and(|read| confirmed(read) && read.index <= applied) {
            match reads.pop_front().expect("front() has just returned it") {
                PendingRead { token, wants_lease: true, .. } => lease_requests.push(token),
                PendingRead { token, .. } => out.push(Output::Complete { token, result: Ok(applied) }),
            }
        }
        // Whatever confirms a read also confirms all earlier reads, so it is enough to check whether the last
        // read needs another round.
        if reads.back().is_some_and(|read| !confirmed(read) && read.stamp > asked) {
            self.ask_for_reads(out);
        }
        for token in lease_requests {
            out.push(Output::ReadLease { token, duration_ms: self.grant_read_lease() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{
        ConfiguredServer, Entry, EntryKind, Input, RaftOptions, RaftRole, Start, StoredLog, Term,
        TrailingStrategy,
    };

    /// Starts the only server of a cluster. It leads, and has not applied its first entry.
    fn single_server() -> Raft {
        let server = ConfiguredServer { id: ServerId(1), address: "one".into(), role: RaftRole::Voter };
        let options = RaftOptions {
            id: server.id,
            address: server.address.clone(),
            election_timeout_ms: 3000,
            heartbeat_timeout_ms: 500,
            quick_timeout_ms: None,
            snapshot_threshold: 1024,
            snapshot_log_bytes: 0..=0,
            snapshot_trailing: 8192,
            trailing_strategy: TrailingStrategy::Static,
            log_memory_bytes: usize::MAX,
            gives_up_commits: false,
        };
        let payload = Configuration { servers: vec![server] }.encode();
        let start = Start {
            term: Term(1),
            voted_for: None,
            snapshot: None,
            snapshot_bytes: 0,
            log: StoredLog::new(Index(1), vec![Entry { term: Term(1), kind: EntryKind::Change, payload }]),
            has_amnesia: false,
            has_losses: false,
            has_lease_mark: false,
            recorded_commits: Default::default(),
        };
        let mut raft = Raft::new(options, 1);
        raft.step(Time(0), Input::Start(start), &mut Outputs::new()).unwrap();
        raft
    }

    #[test]
    fn a_leader_awaits_its_disk_while_a_read_waits() {
        let mut raft = single_server();
        let mut out = Outputs::new();
        raft.step(Time(1), Input::Read { token: Token(7) }, &mut out).unwrap();
        assert!(raft.awaits_disk());
        raft.step(Time(2), Input::Applied { index: Index(1) }, &mut out).unwrap();
        assert_eq!(out, [Output::Complete { token: Token(7), result: Ok(Index(1)) }]);
        assert!(!raft.awaits_disk());
    }

    #[test]
    fn a_leader_remembers_one_time_for_each_millisecond_of_a_lease_and_no_more() {
        let mut leases = LeaderLease::new(150);
        let first = leases.stamp(Time(1000));
        for now in (1000..1150).map(Time) {
            leases.next_stamp(now);
            leases.next_stamp(now);
        }
        assert_eq!(leases.given_at(first), Some(Time(1000)));
        assert_eq!(leases.given.len(), 150);

        let last = leases.stamp(Time(2000));
        assert_eq!(leases.given, [(last, Time(2000))]);
    }
}
