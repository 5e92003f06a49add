//! Elections (dissertation 3.4), with pre-vote (9.6) and protection of an active leader (4.2.3). Part of the
//! core.
//!
//! Differences from C and the dissertation:
//!
//! * A server grants votes even if it is no voter in its own configuration (dissertation 4.2.2); C refuses.
//!   The candidate decides whose votes count. With C's rule, a leader that restarts after storing a promotion
//!   that nobody else received could not be elected: the promoted server would refuse for ever.
//! * A voter that is being demoted or removed may campaign until that change is committed (dissertation
//!   4.2.2). C allows this only to a leader. But this server may be the only one with that change in its log,
//!   and would refuse its vote to all others.
//! * A candidate without a majority goes back to pre-vote; C keeps increasing the term. So only the first
//!   election after TimeoutNow disrupts a leader, and leases rely on that.
//! * When two candidates ask each other for a pre-vote, one of them gives up its own. A server that grants a
//!   pre-vote after losing the connection to its leader delays its own campaign. Both avoid split votes,
//!   which short timeouts would make frequent.
//! * TimeoutNow is remembered until the log is durable; C ignores it since 1.16 if the log is not.
//! * The refusal of a pre-vote reports a higher term. In C, two servers can refuse each other for ever, one
//!   because of its log and the other because of its term.
//! * A server grants one vote in a term. C makes an exception for the target of a transfer.

use super::Raft;
use super::StateData;
use super::configuration::Server;
use super::input::Peer;
use super::leader::Leader;
use super::message::{Message, RequestVote, RequestVoteResult, TimeoutNow};
use super::output::{Output, Outputs, Refusal, ServerState};
use super::planted::RaftDefect;
use super::suspicion::LeaderSilence;
use super::types::{Seq, ServerId, Term, Time};
use std::collections::BTreeSet;

/// Number of consecutive campaigns with a short timeout after the connection to the leader has ended.
const FAST_CAMPAIGNS_MAX: u8 = 4;

/// Highest term of a server. It is far above that of real clusters and keeps arithmetic on terms from
/// overflowing.
pub const TERM_MAX: Term = Term(u64::MAX / 2);

/// Timer of followers and candidates. A server campaigns when it fires.
#[derive(Debug, Clone, Default)]
pub struct ElectionTimer {
    timeout_ms: u64,
    pub fires_at: Time,
}

/// State of a follower.
#[derive(Debug, Clone, Default)]
pub struct Follower {
    /// Leader of the current term, if known.
    pub leader: Option<Peer>,
    /// Whether the connection from the leader has ended, or its silence has raised an alarm, and no message
    /// has arrived since.
    pub connection_lost: bool,
    /// Wait for the next message, if the leader has promised to send one soon.
    pub silence: Option<LeaderSilence>,
    /// Request of the leader to take over, which waits until the log is durable.
    handover: Option<TimeoutNow>,
    /// Heartbeats that this server refused since the leader sent anything else.
    pub refusals: Refusals,
}

/// Refusals of heartbeats, since the leader sent entries or a heartbeat that matched.
#[derive(Debug, Clone, Default)]
pub struct Refusals {
    pub count: u32,
    /// Whether the leader has answered a question as a C server does.
    pub by_c_leader: bool,
}

impl Follower {
    /// Whether this server campaigns as soon as its log is durable.
    pub fn is_handed_over_to(&self) -> bool {
        self.handover.is_some()
    }
}

/// State of a candidate.
#[derive(Debug, Clone)]
pub struct Candidate {
    phase: Phase,
    /// Servers that granted their vote in this phase.
    votes: BTreeSet<ServerId>,
    /// Disk request for the candidate's own vote, which counts once it is durable.
    own_vote: Option<Seq>,
    /// Number of further campaigns with a short timeout, after the connection to the leader has ended.
    fast_campaigns_left: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Asks whether it would win an election (dissertation 9.6).
    PreVote,
    /// Requests votes.
    Vote,
}

impl Raft {
    // ---- timers ----

    /// Returns the time at which this server campaigns; `None` if it must not, because it is no voter
    /// (dissertation 4.2.1) or its disk has failed.
    pub(super) fn election_deadline(&self) -> Option<Time> {
        let free = if self.keeps_promises() { self.vote_window_end() } else { self.abstains_until() };
        let earliest = self.timer.fires_at.max(free);
        (self.may_lead() && !self.persistence.has_failed()).then_some(earliest)
    }

    /// Whether this server may become leader: it is a voter, or was one until a change that is not committed.
    /// It may be the only server with that change in its log, so it could not vote for any other
    /// (dissertation 4.2.2).
    fn may_lead(&self) -> bool {
        if self.amnesia.is_some() && !self.has_reached_floor() && !self.has(RaftDefect::AmnesiacCampaigns) {
            return false;
        }
        let committed = self.configurations.current_index() <= self.commit_index;
        let id = self.options.id;
        let demoted = !committed && self.configurations.previous().is_voter(id);
        self.configurations.current().is_voter(id) || (demoted && !self.has(RaftDefect::DemotedVoterGivesUp))
    }

    /// Restarts the timer with a random timeout, so that candidates seldom compete (dissertation 3.4).
    fn draw_timer(&mut self) {
        let base = self.options.election_timeout_ms;
        self.timer.timeout_ms = base + self.rng.below(base);
        self.restart_timer();
    }

    /// Restarts the timer with a short random timeout, after the connection to the leader has ended.
    fn draw_fast_timer(&mut self) {
        let base = self.options.vote_window_ms();
        self.timer.timeout_ms = base + self.rng.below(base);
        self.restart_timer();
    }

    fn restart_timer(&mut self) {
        self.timer.fires_at = Time(self.now.0 + self.timer.timeout_ms);
    }

    /// Lets the timer fire as soon as this server may vote. Used when no other server can be elected.
    pub(super) fn campaign_as_soon_as_allowed(&mut self) {
        self.timer.fires_at = self.vote_window_end().max(self.now);
    }

    /// Returns the end of the time in which this server grants no vote; see the modules `lease` and
    /// `read_leases`.
    pub(super) fn vote_window_end(&self) -> Time {
        self.promised_until.max(self.abstains_until())
    }

    /// Whether this server observes the rule for voters, as it does without a planted defect.
    fn keeps_promises(&self) -> bool {
        let lost = matches!(&self.state, StateData::Follower(Follower { connection_lost: true, .. }));
        !(self.has(RaftDefect::NoLeaseSupport) || lost && self.has(RaftDefect::ConnectionLostIsDeath))
    }

    /// Handles the end of the connection from the leader. The leader may be alive and hold a lease, so this
    /// only brings the campaign forward, at most to the end of the vote window.
    pub(super) fn connection_lost(&mut self, id: ServerId) {
        let StateData::Follower(follower) = &mut self.state else { return };
        if follower.leader.as_ref().is_none_or(|leader| leader.id != id) {
            return;
        }
        follower.connection_lost = true;
        follower.silence = None;
        self.bring_campaign_forward();
        if self.has(RaftDefect::ConnectionLostIsDeath) {
            self.timer.fires_at = self.now;
        }
    }

    /// Returns the number of consecutive campaigns with a short timeout. Those after an alarm last for an
    /// election timeout, because the network may be down for as long, which must cost no further one.
    fn fast_campaigns(&self) -> u8 {
        if !self.is_alarmed() {
            return FAST_CAMPAIGNS_MAX;
        }
        let count = self.options.election_timeout_ms / self.options.vote_window_ms();
        u8::try_from(count).unwrap_or(u8::MAX).max(FAST_CAMPAIGNS_MAX)
    }

    /// Campaigns as after the loss of the leader's connection, if there is no leader to wait for: servers
    /// have just founded their cluster, or found each other after a move, or this one is needed as a leader.
    pub(super) fn campaign_soon(&mut self) {
        let fast_campaigns = self.fast_campaigns();
        match &mut self.state {
            StateData::Follower(Follower { leader: None, connection_lost, .. }) => *connection_lost = true,
            // Its requests have gone to the old addresses.
            StateData::Candidate(candidate) if candidate.phase == Phase::PreVote => {
                candidate.fast_campaigns_left = fast_campaigns;
            }
            _ => return,
        }
        self.bring_campaign_forward();
    }

    fn bring_campaign_forward(&mut self) {
        // The random delay avoids split votes between servers that lost the leader at the same time.
        let window_end = self.vote_window_end().max(self.now);
        let delay_ms = self.rng.below(self.options.lease_ms() / 2 + 1);
        self.timer.fires_at = self.timer.fires_at.min(Time(window_end.0 + delay_ms));
    }

    pub(super) fn election_tick(&mut self, out: &mut Outputs) {
        if self.election_deadline().is_none_or(|deadline| self.now < deadline) {
            return;
        }
        let fast_campaigns_left = match &self.state {
            StateData::Leader(_) => return,
            StateData::Follower(follower) if follower.connection_lost => self.fast_campaigns(),
            StateData::Follower(_) => 0,
            StateData::Candidate(candidate) => candidate.fast_campaigns_left.saturating_sub(1),
        };
        // A candidate claims only durable entries, so it waits until all entries are durable. During an
        // installation the log is about to be replaced.
        let writing = self.persistence.persisted_index() < self.log.last_index();
        if writing || self.installation.is_some() || self.term >= TERM_MAX {
            if fast_campaigns_left > 0 {
                self.draw_fast_timer()
            } else {
                self.draw_timer()
            }
            return;
        }
        let was_elected_in_vain =
            matches!(&self.state, StateData::Candidate(candidate) if candidate.phase == Phase::Vote);
        if was_elected_in_vain && self.wrongly_disrupts_forever() {
            self.campaign(Phase::Vote, true, 0, out);
            return;
        }
        if self.is_lone_founder() {
            // Only this server can lead its own cluster, so it needs no new term. One would depose the leader
            // of the cluster that an emptied founder belonged to.
            self.become_leader(out);
            return;
        }
        // A sole voter needs no pre-vote.
        let sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let phase = if sole_voter { Phase::Vote } else { Phase::PreVote };
        self.campaign(phase, false, fast_campaigns_left, out);
    }

    // ---- states ----

    /// Starts the election timer, or the leadership of a server that was always alone: no other server can
    /// have led, so it leads in its current term and persists nothing, as C does. A sole voter that was not
    /// always alone must be elected in a new term, because another server may have led in the current one,
    /// with other entries at the same indexes. One that must wait for read leases leads only after them.
    pub(super) fn start_election_timer(&mut self, was_always_alone: bool, out: &mut Outputs) {
        let sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let keeps_term = was_always_alone || self.has(RaftDefect::SoleVoterKeepsTerm);
        if sole_voter && keeps_term && self.amnesia.is_none() && self.now >= self.abstains_until() {
            self.become_leader(out);
            return;
        }
        self.draw_timer();
        if sole_voter {
            self.campaign_as_soon_as_allowed();
        }
    }

    fn campaign(&mut self, phase: Phase, disrupt_leader: bool, hasty: u8, out: &mut Outputs) {
        if hasty > 0 {
            self.draw_fast_timer()
        } else {
            self.draw_timer()
        }
        let mut own_vote = None;
        let mut votes = BTreeSet::new();
        match phase {
            Phase::PreVote => {
                votes.insert(self.options.id);
            }
            Phase::Vote => {
                own_vote = Some(self.set_term_and_vote(self.term.next(), Some(self.options.id), out));
            }
        }
        self.state = StateData::Candidate(Candidate { phase, votes, own_vote, fast_campaigns_left: hasty });
        self.report_role(out);
        let last_index = self.persistence.persisted_index();
        let request = RequestVote {
            term: if phase == Phase::PreVote { self.term.next() } else { self.term },
            candidate: self.options.id,
            last_index,
            last_term: self.log.term_at(last_index).expect("the durable end of the log is in memory"),
            disrupt_leader,
            pre_vote: phase == Phase::PreVote,
            supports_lease: true,
            asks_log_end: None,
            roll_call: None,
        };
        let others = self.configurations.current().voters().filter(|voter| voter.id != self.options.id);
        for Server { id, address, .. } in others {
            self.send(*id, address, Message::RequestVote(request.clone()), own_vote, out);
        }
    }

    /// Counts the votes. A quorum of them starts the election after a pre-vote, and the leadership after an
    /// election.
    pub(super) fn count_votes(&mut self, out: &mut Outputs) {
        let StateData::Candidate(candidate) = &mut self.state else { return };
        if candidate.own_vote.is_some_and(|seq| self.persistence.is_durable(seq)) {
            candidate.votes.insert(self.options.id);
        }
        let configuration = self.configurations.current();
        let votes = configuration.voters().filter(|voter| candidate.votes.contains(&voter.id)).count();
        if votes < configuration.quorum() {
            return;
        }
        match candidate.phase {
            Phase::PreVote => {
                let hasty = candidate.fast_campaigns_left;
                self.campaign(Phase::Vote, false, hasty, out);
            }
            Phase::Vote => self.become_leader(out),
        }
    }

    fn become_leader(&mut self, out: &mut Outputs) {
        assert!(!matches!(self.state, StateData::Leader(_)), "became leader twice in term {}", self.term);
        assert!(!self.persistence.has_failed(), "became leader without a disk");
        if self.has_reached_floor() {
            self.end_amnesia(out);
        }
        // A transfer of an earlier term has failed if this server leads again.
        self.abort_transfer(out);
        let sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let term_start = if sole_voter { self.log.last_index() } else { self.log.last_index().next() };
        let mut leader = Leader::new(self.now, self.options.lease_ms(), term_start);
        leader.follow_configuration(self.configurations.current(), self.options.id, self.log.last_index());
        self.state = StateData::Leader(Box::new(leader));
        self.report_role(out);
        let persisted = self.persistence.persisted_index();
        if sole_voter {
            // Entries of earlier terms are not committed by counting, because another leader could replace
            // them (dissertation 3.6.2). Here no other server can become leader, so all durable entries are
            // committed.
            if persisted > self.commit_index {
                self.advance_commit(persisted, out);
            }
            self.replicate(out);
        } else {
            // The commit of an entry of its own term tells a leader which earlier entries are committed
            // (dissertation 6.4).
            self.append_barrier(out);
        }
    }

    /// Enters the follower state. Requests that wait for a commit fail, because their outcome is unknown
    /// (dissertation 6.3). `RoleChanged` comes before their results, so that the driver first undoes
    /// uncommitted transactions.
    pub(super) fn become_follower(&mut self, leader: Option<Peer>, out: &mut Outputs) {
        let was_follower = matches!(self.state, StateData::Follower(_));
        let follower = StateData::Follower(Follower { leader, ..Follower::default() });
        let before = std::mem::replace(&mut self.state, follower);
        if !was_follower {
            self.draw_timer();
        }
        self.report_role(out);
        if let StateData::Leader(leader) = before {
            leader.fail_pending(out);
            self.completeness.note(true, self.now);
            self.read_leases.refuse_orders(out);
        }
    }

    /// Gives up the leadership. The next leader is unknown.
    pub(super) fn step_down(&mut self, out: &mut Outputs) {
        if matches!(self.state, StateData::Leader(_)) {
            self.become_follower(None, out);
        }
    }

    /// Reports state, term and leader if they have changed since the last report.
    pub(super) fn report_role(&mut self, out: &mut Outputs) {
        let state = self.role().0;
        let leader = self.leader();
        let role = (state, self.term, leader.clone());
        if self.reported_role.as_ref() != Some(&role) {
            self.reported_role = Some(role);
            out.push(Output::RoleChanged { state, term: self.term, leader });
        }
    }

    /// Changes the term and the vote, and requests that they are made durable. A term never decreases, and a
    /// vote within a term is never changed (dissertation figure 3.1).
    pub(super) fn set_term_and_vote(&mut self, term: Term, vote: Option<ServerId>, out: &mut Outputs) -> Seq {
        assert!(
            term > self.term || (term == self.term && (self.voted_for.is_none() || self.voted_for == vote)),
            "term {} with vote {:?} followed by term {term} with vote {vote:?}",
            self.term,
            self.voted_for
        );
        self.mark_amnesia(out);
        self.term = term;
        self.voted_for = vote;
        let seq = self.persistence.write_metadata();
        out.push(Output::PersistVote { term, voted_for: vote, seq });
        seq
    }

    /// Enters a higher term as a follower without a known leader (dissertation 3.3).
    pub(super) fn adopt_term(&mut self, term: Term, out: &mut Outputs) {
        if self.has(RaftDefect::TermNotPersisted) {
            self.term = term;
            self.voted_for = None;
            self.become_follower(None, out);
            return;
        }
        self.set_term_and_vote(term, None, out);
        self.become_follower(None, out);
    }

    /// Follows the leader of the current or a later term after a message from it (dissertation 3.4).
    pub(super) fn follow(&mut self, term: Term, leader: Peer, out: &mut Outputs) {
        if term > self.term {
            self.adopt_term(term, out);
        }
        let id = leader.id;
        match &mut self.state {
            StateData::Follower(follower) if follower.leader.as_ref() == Some(&leader) => {
                follower.connection_lost = false;
            }
            _ => self.become_follower(Some(leader), out),
        }
        self.heard_from_leader();
        self.complete_transfer(id, out);
    }

    /// Delays the own campaign, and protects the leader from others.
    pub(super) fn heard_from_leader(&mut self) {
        self.last_contact = Some(self.now);
        self.promise(self.options.lease_ms());
        self.restart_timer();
        self.watch_leader(None);
    }

    // ---- messages ----

    pub(super) fn receive_request_vote(&mut self, from: Peer, request: RequestVote, out: &mut Outputs) {
        let RequestVote { term, candidate, pre_vote, disrupt_leader, .. } = request;
        if candidate != from.id {
            // No Raft server sends this: the vote would be recorded for one id and sent to another.
            return;
        }
        self.note_lease_support(candidate, request.supports_lease);
        let asks_log_end = if self.has(RaftDefect::NoLeaseSupport) { None } else { request.asks_log_end };
        if let Some(nonce) = asks_log_end {
            match request.roll_call {
                Some(_) => self.receive_roll_call(&from, request, out),
                None => self.send_log_end(&from, &request, nonce, out),
            }
            return;
        }
        self.note_asker(&from);
        if !disrupt_leader && self.protects_leader() {
            // The term is not adopted either: a server that was disconnected must not end a working
            // leadership (dissertation 4.2.3).
            self.answer_vote(from, &request, false, out);
            return;
        }
        let has_voted = term == self.term && self.voted_for.is_some_and(|voted_for| voted_for != candidate);
        let has_vote = pre_vote || !has_voted || self.has(RaftDefect::VoteTwice);
        // During an installation the log does not tell which entries this server has.
        let may_vote =
            self.may_vote(&request) && self.installation.is_none() && !self.wrongly_refuses_votes();
        let granted = term >= self.term && self.log_is_up_to_date(&request) && has_vote && may_vote;
        if !pre_vote {
            let vote = granted.then_some(candidate);
            if term > self.term {
                self.set_term_and_vote(term, vote, out);
                self.become_follower(None, out);
            } else if granted && self.voted_for.is_none() {
                self.set_term_and_vote(term, vote, out);
            }
            if granted {
                self.restart_timer();
            }
        } else if granted {
            self.yield_to_candidate(&request);
        } else if self.is_better_candidate(&request) {
            self.campaign_soon();
        }
        self.answer_vote(from, &request, granted, out);
    }

    /// Delays the own campaign after granting a pre-vote, so that the votes are not split. When two
    /// candidates ask each other, only one of them keeps its own pre-vote.
    fn yield_to_candidate(&mut self, request: &RequestVote) {
        let behind = (request.last_term, request.last_index) > (self.log.last_term(), self.log.last_index());
        let own_id = self.options.id;
        match &mut self.state {
            StateData::Follower(follower) if follower.connection_lost => {}
            StateData::Candidate(candidate) if candidate.phase == Phase::PreVote => {
                if behind || request.candidate < own_id {
                    candidate.votes.remove(&own_id);
                }
                if candidate.fast_campaigns_left == 0 {
                    return;
                }
            }
            _ => return,
        }
        let delay_ms = self.options.vote_window_ms() + self.rng.below(self.options.lease_ms() / 2 + 1);
        self.timer.fires_at = self.timer.fires_at.max(Time(self.now.0 + delay_ms));
    }

    fn answer_vote(&self, to: Peer, request: &RequestVote, granted: bool, out: &mut Outputs) {
        let result = RequestVoteResult {
            term: if request.pre_vote { self.term.max(request.term) } else { self.term },
            granted,
            pre_vote: Some(request.pre_vote),
            supports_lease: true,
            log_lost: false,
            log_end: None,
        };
        self.send(to.id, &to.address, Message::RequestVoteResult(result), None, out);
    }

    /// Whether granting a vote could disrupt a leader or violate its lease (dissertation 4.2.3, 6.4.1).
    pub(super) fn protects_leader(&self) -> bool {
        if self.keeps_promises() && self.now < self.vote_window_end() {
            return true;
        }
        match &self.state {
            StateData::Leader(_) => true,
            StateData::Candidate(_) => false,
            StateData::Follower(follower) => {
                let heard = |contact: Time| self.now.0 < contact.0 + self.options.election_timeout_ms;
                follower.leader.is_some() && !follower.connection_lost && self.last_contact.is_some_and(heard)
            }
        }
    }

    pub(super) fn receive_vote_result(&mut self, from: Peer, result: &RequestVoteResult, out: &mut Outputs) {
        self.note_lease_support(from.id, result.supports_lease);
        if self.receive_log_notice(&from, result, out) {
            return;
        }
        if !self.configurations.current().is_voter(from.id) {
            return;
        }
        let StateData::Candidate(candidate) = &mut self.state else { return };
        let asks_pre_vote = candidate.phase == Phase::PreVote;
        // The answer to a granted pre-vote has the term of the request, which is the one after ours.
        let asked = if asks_pre_vote { self.term.next() } else { self.term };
        if result.term > asked {
            self.adopt_term(result.term, out);
            return;
        }
        let answers_this = result.pre_vote.is_none_or(|pre_vote| pre_vote == asks_pre_vote);
        if result.granted && result.term == asked && answers_this {
            candidate.votes.insert(from.id);
            self.count_votes(out);
        }
    }

    /// Handles the leader's request to take over (dissertation 3.10).
    pub(super) fn receive_timeout_now(&mut self, from: &Peer, message: TimeoutNow, out: &mut Outputs) {
        let StateData::Follower(follower) = &mut self.state else { return };
        let from_leader = follower.leader.as_ref().is_some_and(|leader| leader.id == from.id);
        // The known leader is always that of the current term.
        if from_leader && message.term == self.term {
            follower.handover = Some(message);
            self.campaign_on_handover(out);
        }
    }

    /// Campaigns if the leader has asked for it and this server has the same log. C up to 1.11 asks before
    /// the log is durable here, and accepts no writes until the election or its timeout. So the request is
    /// kept until then.
    pub(super) fn campaign_on_handover(&mut self, out: &mut Outputs) {
        let last_index = self.log.last_index();
        let durable = self.persistence.persisted_index() == last_index;
        let StateData::Follower(follower) = &mut self.state else { return };
        let Some(TimeoutNow { last_index: index, last_term, .. }) = follower.handover else { return };
        let same_log = index == last_index && last_term == self.log.last_term();
        if same_log && !durable {
            return;
        }
        follower.handover = None;
        let voter = self.may_lead() && self.configurations.current().is_voter(self.options.id);
        if same_log && voter && self.installation.is_none() && self.term < TERM_MAX {
            self.campaign(Phase::Vote, true, 0, out);
        }
    }

    // ---- end of a transfer ----

    /// Completes a transfer of the leadership when a new leader is known, successfully if it is the target.
    fn complete_transfer(&mut self, leader: ServerId, out: &mut Outputs) {
        if let Some(transfer) = self.transfer.take() {
            let result =
                if transfer.to == leader { Ok(self.commit_index) } else { Err(Refusal::NotTransferred) };
            out.push(Output::Complete { token: transfer.token, result });
        }
    }

    /// Returns the state and the id of the leader, if known.
    pub(super) fn role(&self) -> (ServerState, Option<ServerId>) {
        match &self.state {
            StateData::Follower(follower) => {
                (ServerState::Follower, follower.leader.as_ref().map(|leader| leader.id))
            }
            StateData::Candidate(_) => (ServerState::Candidate, None),
            StateData::Leader(_) => (ServerState::Leader, Some(self.options.id)),
        }
    }

    /// Returns the leader with its address, if known.
    fn leader(&self) -> Option<Peer> {
        match &self.state {
            StateData::Follower(follower) => follower.leader.clone(),
            StateData::Candidate(_) => None,
            StateData::Leader(_) => Some(Peer { id: self.options.id, address: self.options.address.clone() }),
        }
    }

    /// Whether a candidate's log is at least as up-to-date as this one, so that it contains all committed
    /// entries (dissertation 3.6.1). The last terms are compared first, then the last indexes.
    pub(super) fn log_is_up_to_date(&self, request: &RequestVote) -> bool {
        let up_to_date =
            (request.last_term, request.last_index) >= (self.log.last_term(), self.log.last_index());
        self.wrongly_compared_logs(request).unwrap_or(up_to_date)
    }
}
