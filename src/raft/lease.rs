//! Linearizable reads without a log entry (dissertation 6.4); with a lease (6.4.1), most of them need no
//! message either. Part of the core.
//!
//! **Without a lease**, a read notes the commit index and waits for a *round*: heartbeats that are sent after
//! the read arrived and acknowledged by a quorum. One round confirms all reads that arrived before it. Any
//! later leader needs the vote of one of these voters, which can only grant it after its acknowledgement. So
//! no later leader had been elected when the read arrived. The commit of an entry that was appended after the
//! read proves the same.
//!
//! **With a lease**, a read is confirmed at once. Servers may have different settings, so the lease rests on
//! promises. Let M be [`LEASE_MS_MAX`], which is the same in all releases, and W(p) the
//! [window](vote_window_ms) for a lease p, which is a little longer than p.
//!
//! * *A promise* p <= M is part of each acknowledgement ([`Features`](super::message::Features)). It is the
//!   [`Options::lease_ms`](super::Options::lease_ms) of the server that acknowledges.
//! * *The rule for voters*, observed by servers of every role: a server grants no vote, not even to itself,
//!   until W(p) has passed since it processed a message from a leader, **and W(M) since its own start**,
//!   because it may have promised that much before, with another setting. Elections requested by a leader are
//!   the only exception.
//! * *The lease* lasts until the latest time e such that each voter of a quorum has acknowledged a message
//!   sent at some s with a promise p, and s + p >= e. An acknowledgement returns the [`Stamp`] of the
//!   message, from which the leader knows s. The time at which the answer arrives does not matter. The
//!   leader's own setting only shortens the lease. It counts itself, since it gives no vote while it leads.
//!
//! *Claim*: while a leader X of term T has a lease, no leader of a later term has been elected.
//!
//! *Proof*: let U be the first leader of a later term. Two quorums of one configuration intersect, and so do
//! quorums of successive configurations. The configurations of X and of U's voters are the same or
//! successive, because a further change would need a leader between T and U. So there is a voter that
//! acknowledged X's message with a promise p, having processed it at time c >= s, and that voted for U at
//! time u. It did not vote first: it would have been in a later term and refused X's message. So u > c, and
//! there are three cases. Either u >= c + W(p), which is later than s + p even if the two clocks drift apart
//! by an eighth and both are rounded. Or the voter restarted in between, so that u >= c + W(M) >= c + W(p).
//! Or a leader requested the election.
//!
//! *Elections requested by a leader*, with TimeoutNow, are not delayed. If X requested the election, X has no
//! lease: it ends before the message is sent and **does not return in that term**, since the message may
//! arrive arbitrarily late. If a leader of an earlier term requested it, the candidate campaigned in the term
//! after that one, which is at most T, because our candidates mark only their first election as requested. If
//! a leader of a later term requested it, that leader was elected before U, which contradicts the choice of
//! U.
//!
//! *C servers* do not observe the rule: they vote immediately after a restart, and the target of a transfer
//! marks all its elections as requested until it wins one. So their acknowledgements do not count, and X has
//! no lease unless all voters of its configuration are known to observe the rule, and until that
//! configuration is committed also all voters of the previous one, any of which could be U. Servers tell this
//! in their messages ([`RequestVote::supports_lease`](super::message::RequestVote::supports_lease),
//! [`Features`](super::message::Features)). Rounds do not depend on the rule, so C servers count in them
//! ([`round_marker`](super::round_marker)).
//!
//! *Servers of 0.1.0* observe the rule with the window of their own setting, which they do not tell. So their
//! promise is 0, and a leader that needs them for its quorum confirms reads by rounds. As leaders they read
//! no promise and take up to M. Their stamps lack the [mark](Stamp::marked), and a voter keeps W(M) after a
//! message with such a stamp.
//!
//! **Fast failover.** The end of the connection from the leader is a hint that the leader failed
//! ([`Input::ConnectionLost`](super::Input)). The follower then campaigns at the end of its window, instead
//! of an election timeout, and grants votes by the same rule. This is safe because of the rule for voters
//! alone, whatever the reason for the end of the connection. Followers that still receive messages from the
//! leader refuse their votes. A silence is [another such hint](super::suspicion).
//!
//! *A sole voter* always has the lease, because every other server would need its vote. It need not wait
//! after a restart either, unless other servers may have led before; then the rule applies to it as well.

use super::configuration::Configuration;
use super::leader::Leader;
use super::options::vote_window_ms;
use super::output::{Output, Outputs, Refusal};
use super::planted::RaftDefect;
use super::progress::Progress;
use super::types::{Index, ServerId, Stamp, Time, Token};
use super::{Raft, StateData};
use crate::config::LEASE_MS_MAX;
use std::collections::VecDeque;

/// Read that waits for its confirmation or for the applied index.
#[derive(Debug, Clone)]
struct PendingRead {
    token: Token,
    /// Index that must be applied first.
    index: Index,
    /// Stamp that confirms the read when a quorum has returned it.
    stamp: Stamp,
    /// Last index of the log when the read arrived. The commit of a later entry confirms the read, too.
    last_index: Index,
    /// Whether a read lease is requested with it.
    wants_lease: bool,
}

/// State of the leader's lease, and the reads that wait.
#[derive(Debug, Clone)]
pub struct Leases {
    lease_ms: u64,
    /// Newest stamp given out.
    current: Stamp,
    /// Times at which stamps were first given out, at most one for each millisecond, as far back as a lease
    /// may depend on them.
    given: VecDeque<(Stamp, Time)>,
    /// Whether the lease has ended for this term, because a transfer lets voters elect another leader.
    ended: bool,
    /// Stamp of the newest round for waiting reads.
    round: Stamp,
    /// Waiting reads, in order of arrival.
    reads: VecDeque<PendingRead>,
}

impl Leases {
    /// Creates the state of a new leader.
    pub fn new(lease_ms: u64) -> Leases {
        Leases {
            lease_ms,
            current: Stamp(0),
            given: VecDeque::new(),
            ended: false,
            round: Stamp(0),
            reads: VecDeque::new(),
        }
    }

    /// Whether reads are waiting.
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Returns the stamp for a message that is sent now.
    pub fn stamp(&mut self, now: Time) -> Stamp {
        if self.given.back().is_none_or(|(_, given)| *given < now) {
            self.next_stamp(now);
        }
        self.current
    }

    /// Gives out a new stamp, which no message has yet.
    pub fn next_stamp(&mut self, now: Time) {
        self.current = self.current.next();
        while self.given.front().is_some_and(|(_, given)| given.0 + self.lease_ms < now.0) {
            self.given.pop_front();
        }
        if self.given.back().is_none_or(|(_, given)| *given < now) {
            self.given.push_back((self.current, now));
        }
    }

    /// Returns a stamp that a server sent back, or 0 if it was never given out.
    pub fn known(&self, stamp: Stamp) -> Stamp {
        if stamp <= self.current { stamp } else { Stamp(0) }
    }

    /// Returns the earliest time at which a message with this stamp or a later one can have been sent; `None`
    /// if that is too long ago for a lease.
    fn given_at(&self, stamp: Stamp) -> Option<Time> {
        let count = self.given.partition_point(|(given, _)| *given <= stamp);
        self.given.get(count.checked_sub(1)?).map(|(_, time)| *time)
    }

    /// Returns the newest stamp given out.
    pub fn newest(&self) -> Stamp {
        self.current
    }

    /// Returns the stamp of the newest round for reads; 0 before the first.
    pub fn round(&self) -> Stamp {
        self.round
    }

    /// Ends the lease for this term.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// Fails all waiting reads: the leadership is lost.
    pub fn fail_reads(self, out: &mut Outputs) {
        for PendingRead { token, .. } in self.reads {
            out.push(Output::Complete { token, result: Err(Refusal::LeadershipLost) });
        }
    }
}

impl Raft {
    /// Whether this server may execute transactions: it leads, accepts requests, and has applied all entries
    /// that earlier leaders committed (dissertation 6.4, step 1).
    pub fn is_ready_to_execute(&self) -> bool {
        self.accepting_leader().is_some_and(|leader| self.applied_index >= leader.term_start)
    }

    /// Returns the end of the lease: until then, this server may answer reads without asking others, provided
    /// that all committed entries are applied. `None` means that there is no lease.
    ///
    /// The owner may let other threads read until then, by the clock that it passes to `step`.
    pub fn lease_until(&self) -> Option<Time> {
        let leader = self.accepting_leader()?;
        if self.commit_index < leader.term_start && !self.has(RaftDefect::ReadBeforeTermCommit) {
            // The leader does not yet know all committed entries of earlier terms (dissertation 6.4).
            return None;
        }
        let configuration = self.configurations.current();
        if configuration.is_sole_voter(self.options.id) {
            return Some(Time(u64::MAX));
        }
        let observes_rule = |id| id == self.options.id || self.lease_supporters.contains(&id);
        let observes_rule = |id| observes_rule(id) || self.has(RaftDefect::LeaseCountsCServers);
        // A voter whose removal is not committed can still be elected by the other voters of the previous
        // configuration.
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
        let promised_end = |voter: &Progress| {
            let promise_ms = if self.ignores_promises() { own_ms } else { voter.promise_ms.min(own_ms) };
            end(voter.answered_stamp, promise_ms)
        };
        self.reached_by_quorum(leader, end(leader.leases.current, own_ms), promised_end)
    }

    /// Returns the newest stamp up to which a quorum confirms reads.
    fn quorum_stamp(&self, leader: &Leader) -> Stamp {
        self.reached_by_quorum(leader, leader.leases.current, Progress::confirmed_stamp)
    }

    /// Returns the highest value that a quorum reaches, if this server has `own` and each other voter
    /// `other`.
    fn reached_by_quorum<T>(&self, leader: &Leader, own: T, other: impl Fn(&Progress) -> T) -> T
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

    /// Gives no vote for as long as a lease of this length that begins now needs it.
    pub(super) fn promise(&mut self, lease_ms: u64) {
        let has_margin = !self.has(RaftDefect::LeaseWithoutMargin);
        let window_ms = if has_margin { vote_window_ms(lease_ms) } else { lease_ms };
        self.promised_until = self.promised_until.max(Time(self.now.0 + window_ms));
    }

    /// Keeps whatever an earlier process of this server may have promised.
    pub(super) fn inherit_promises(&mut self) {
        if self.has(RaftDefect::RestartShortensPromise) {
            self.promise(self.options.lease_ms());
        } else if !self.has(RaftDefect::LeaseForgottenByRestart) {
            self.promise(LEASE_MS_MAX);
        }
    }

    /// Allows for the longest lease after a message with this stamp, if its leader reads no promises.
    pub(super) fn protect_earlier_release(&mut self, stamp: Stamp) {
        if !stamp.is_marked() && !self.has(RaftDefect::EarlierReleaseUnprotected) {
            self.promise(LEASE_MS_MAX);
        }
    }

    /// Notes whether a server observes the rule for voters. This may change when the server is replaced by C.
    pub(super) fn note_lease_support(&mut self, id: ServerId, keeps: bool) {
        if keeps == self.lease_supporters.contains(&id) {
            return;
        }
        if keeps {
            // Only members are stored, which bounds the size of the set.
            if self.configurations.current().contains(id) {
                self.lease_supporters.insert(id);
            }
        } else {
            self.lease_supporters.remove(&id);
        }
    }

    /// Whether a server is known to observe the rule for voters, which no C server does.
    pub(super) fn supports_lease(&self, id: ServerId) -> bool {
        self.lease_supporters.contains(&id)
    }

    pub(super) fn read(&mut self, token: Token, wants_lease: bool, out: &mut Outputs) {
        let last_index = self.log.last_index();
        let now = self.now;
        let Some(leader) = self.accepting_leader() else {
            out.push(Output::Complete { token, result: Err(Refusal::NotLeader) });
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
        // In the second half of the lease, a read already renews it, so that later reads need not wait.
        // A read lease is what is left of the lease, and its holder returns when half of it has passed.
        let wanted_ms = self.options.lease_ms() * if wants_lease { 3 } else { 2 } / 4;
        if until.is_none_or(|until| until.0 < now.0.saturating_add(wanted_ms)) {
            self.ask_for_reads(out);
        }
    }

    /// Starts a round for the waiting reads. If one is in progress, the next starts when it ends.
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

    /// Whether a server is a voter that returns no stamps.
    pub(super) fn needs_round_markers(&self, id: ServerId) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        leader.progress.get(&id).is_some_and(|progress| progress.lacks_stamps)
            && self.configurations.current().is_voter(id)
            && !self.has(RaftDefect::ReadWaitsForStamps)
    }

    /// Completes the reads that are confirmed and whose index is applied.
    pub(super) fn confirm_reads(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &self.state else { return };
        if leader.leases.reads.is_empty() {
            return;
        }
        let leased = self.lease_until().is_some_and(|until| self.now < until);
        let stamp = self.quorum_stamp(leader);
        let committed = self.commit_index;
        let applied = self.applied_index;
        // Every message asks for its stamp, but C servers are asked only by rounds.
        let has_c_voters = leader.progress.keys().any(|id| self.needs_round_markers(*id));
        let asked = if has_c_voters { leader.leases.round } else { leader.leases.current };
        let StateData::Leader(leader) = &mut self.state else { return };
        let confirmed = |read: &PendingRead| leased || read.stamp <= stamp || read.last_index < committed;
        let reads = &mut leader.leases.reads;
        let mut lessees = Vec::new();
        while reads.front().is_some_and(|read| confirmed(read) && read.index <= applied) {
            match reads.pop_front().expect("front() has just returned it") {
                PendingRead { token, wants_lease: true, .. } => lessees.push(token),
                PendingRead { token, .. } => out.push(Output::Complete { token, result: Ok(applied) }),
            }
        }
        // The confirmation of a read confirms all earlier ones, so only the last read can need another round.
        if reads.back().is_some_and(|read| !confirmed(read) && read.stamp > asked) {
            self.ask_for_reads(out);
        }
        for token in lessees {
            out.push(Output::ReadLease { token, duration_ms: self.grant_read_lease() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{
        Entry, EntryKind, Input, Options, Role, Server, Start, StoredLog, Term, TrailingStrategy,
    };

    /// Starts the only server of a cluster. It leads, and has not applied its first entry.
    fn founder() -> Raft {
        let server = Server { id: ServerId(1), address: "one".into(), role: Role::Voter };
        let options = Options {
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
            recollection: Default::default(),
        };
        let mut raft = Raft::new(options, 1);
        raft.step(Time(0), Input::Start(start), &mut Outputs::new()).unwrap();
        raft
    }

    #[test]
    fn a_leader_awaits_its_disk_while_a_read_waits() {
        let mut raft = founder();
        let mut out = Outputs::new();
        raft.step(Time(1), Input::Read { token: Token(7) }, &mut out).unwrap();
        assert!(raft.awaits_disk());
        raft.step(Time(2), Input::Applied { index: Index(1) }, &mut out).unwrap();
        assert_eq!(out, [Output::Complete { token: Token(7), result: Ok(Index(1)) }]);
        assert!(!raft.awaits_disk());
    }

    #[test]
    fn a_leader_remembers_one_time_for_each_millisecond_of_a_lease_and_no_more() {
        let mut leases = Leases::new(150);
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
