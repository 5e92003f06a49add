//! Elects a leader: runs the election timer, requests and grants votes, and switches a server between
//! follower, candidate and leader.
//!
//! The algorithm is that of the Raft dissertation (section 3.4), with two of its extensions. Both keep a
//! server that was disconnected from deposing a healthy leader when it returns. With *pre-vote* (9.6), a
//! server first asks whether it would win, and raises its term only if a quorum says yes. With *leader
//! stickiness* (4.2.3), a server refuses votes while it hears from a leader.
//!
//! For example, S1 leads S2 and S3 in term 4, and S3 is cut off for a minute. The election timer of S3 fires
//! again and again, but S3 gets no pre-votes and so stays in term 4. When the network returns, S3 asks once
//! more. S1 refuses because it leads, and S2 refuses because it hears from S1. So S3 simply follows S1 again.
//! Without these extensions, S3 would return with a higher term and force S1 to step down.
//!
//! # Elections after a closed connection
//!
//! If the connection from the leader closes, the leader has probably failed, so a follower does not wait for
//! the election timeout of several seconds. But the follower cannot vote at once either. With each
//! acknowledgement it has promised not to vote for about 170 ms, and the leader relies on that promise to
//! answer reads without contacting other servers (see [`lease`](super::lease)). So the follower grants votes
//! as soon as that promise has expired. It campaigns about 170 ms after the connection has closed, which
//! gives a healthy leader time to reconnect. If the campaign fails, the follower repeats it a few times with
//! similarly short timeouts.
//!
//! This is safe even if the leader is still alive. No promise is broken, and the followers that still hear
//! from the leader refuse their votes.
//!
//! # Elections on slow disks
//!
//! A vote is sent only once it is durable, which can take longer than those short timeouts. A candidate that
//! gave up meanwhile would start term after term, each with more disk writes. But the servers that have
//! replied to its pre-vote are known to be alive. So the candidate stays in its term, and only repeats its
//! request, until all of them have replied again or an election timeout has passed. That includes a server
//! that has refused the pre-vote: it may only have been busy storing its vote for the previous term.
//!
//! For example, S3 grants its pre-vote to S2 at 0 ms, and each disk needs 200 ms for a write. S2 stores its
//! own vote for term 5, and asks S3 at 200 ms. The timer of S2 fires at 300 ms, so S2 asks again. The vote of
//! S3 arrives at 400 ms, and S2 leads in term 5.
//!
//! # Compatibility
//!
//! A cluster may include servers that run [C dqlite], Canonical's original C implementation. Their election
//! rules differ in details, and each difference is described at the function that implements our rule.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::Raft;
use super::StateData;
use super::configuration::ConfiguredServer;
use super::input::PeerIdentity;
use super::leader::LeaderState;
use super::message::{Message, RequestVote, RequestVoteResult, TimeoutNow};
use super::output::{Output, Outputs, RaftRefusal, ServerState};
use super::planted::RaftDefect;
use super::quick_failover::LeaderSilence;
use super::types::{Seq, ServerId, Term, Time};
use std::collections::BTreeSet;

/// Number of consecutive campaigns that use a short timeout after the connection from the leader has closed.
const FAST_CAMPAIGNS_MAX: u8 = 4;

/// Highest term that a server can reach. The value is far above the terms of real clusters, and keeps
/// arithmetic on terms from overflowing.
pub const TERM_MAX: Term = Term(u64::MAX / 2);

/// Election timer of a follower or candidate. The server campaigns when the timer fires.
#[derive(Debug, Clone, Default)]
pub struct ElectionTimer {
    timeout_ms: u64,
    pub fires_at: Time,
}

/// State that a server has only while it is a follower.
#[derive(Debug, Clone, Default)]
pub struct FollowerState {
    /// Leader of the current term, if known.
    pub leader: Option<PeerIdentity>,
    /// Whether the leader is suspected to have failed: its connection has closed or its silence deadline has
    /// expired, and no message from the leader has arrived since.
    pub connection_lost: bool,
    /// Deadline for the leader's next message, if the leader has promised to send one soon; see
    /// [`quick_failover`](super::quick_failover).
    pub silence: Option<LeaderSilence>,
    /// The leader's request to take over the leadership, which waits until this server's log is durable.
    handover: Option<TimeoutNow>,
    /// Heartbeats that this server has rejected in a row.
    pub refusals: RejectedHeartbeats,
}

/// A follower's count of consecutive rejected heartbeats, from which it detects a C dqlite leader that
/// ignores the rejections. The count restarts when an AppendEntries matches the log.
#[derive(Debug, Clone, Default)]
pub struct RejectedHeartbeats {
    pub count: u32,
    /// Whether a reply of the leader has shown that the leader runs C dqlite.
    pub by_c_leader: bool,
}

impl FollowerState {
    /// Whether the leader has asked this server to take over, so that it campaigns as soon as its log is
    /// durable.
    pub fn is_handed_over_to(&self) -> bool {
        self.handover.is_some()
    }
}

/// State that a server has only while it is a candidate.
#[derive(Debug, Clone)]
pub struct CandidateState {
    phase: CampaignPhase,
    /// Servers that have granted their vote or pre-vote in the current phase.
    votes: BTreeSet<ServerId>,
    /// Disk request that stores the candidate's vote for itself. That vote counts only once it is durable.
    own_vote: Option<Seq>,
    /// Servers that have granted or refused their pre-vote, and have not replied to the request for their
    /// vote yet.
    awaited: BTreeSet<ServerId>,
    /// Time at which the current phase began.
    since: Time,
    /// Number of further campaigns that use a short timeout, because the connection from the leader has
    /// closed.
    fast_campaigns_left: u8,
}

/// Phase of a campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CampaignPhase {
    /// The candidate asks whether it would win an election, without raising its term (dissertation 9.6).
    PreVote,
    /// The candidate has raised its term and requests real votes.
    Vote,
}

impl Raft {
    // ---- timers ----

    /// Returns the time at which this server campaigns. Returns `None` if the server must not campaign,
    /// because it is not a voter (dissertation 4.2.1), has amnesia, or its disk has failed.
    pub(super) fn election_deadline(&self) -> Option<Time> {
        let free = if self.keeps_promises() { self.vote_window_end() } else { self.abstains_until() };
        let earliest = self.timer.fires_at.max(free);
        (self.may_lead() && !self.persistence.has_failed()).then_some(earliest)
    }

    /// Whether this server may become leader. A server with amnesia may not, unless a roll call has shown
    /// that no server has a more complete log.
    fn may_lead(&self) -> bool {
        let is_trusted = self.amnesia.is_none() || self.has_required_position();
        (is_trusted || self.has(RaftDefect::AmnesiacCampaigns)) && self.is_electable()
    }

    /// Whether the configuration allows this server to lead: it is a voter, or was a voter before a
    /// configuration change that is not committed yet. In the second case it may be the only server with that
    /// change in its log, so that it could not vote for any other candidate (dissertation 4.2.2).
    ///
    /// C dqlite lets only a leader campaign during its own demotion or removal, so its clusters can be left
    /// without any electable server.
    pub(super) fn is_electable(&self) -> bool {
        let committed = self.configurations.current_index() <= self.commit_index;
        let id = self.options.id;
        let demoted = !committed && self.configurations.previous().is_voter(id);
        self.configurations.current().is_voter(id) || (demoted && !self.has(RaftDefect::DemotedVoterGivesUp))
    }

    /// Restarts the election timer with a new random timeout, so that candidates seldom compete (dissertation
    /// 3.4).
    fn draw_timer(&mut self) {
        let base = self.options.election_timeout_ms;
        self.timer.timeout_ms = base + self.rng.below(base);
        self.restart_timer();
    }

    /// Makes the election timer fire once after a short random timeout, for use after the connection from the
    /// leader has closed. The ordinary timeout applies again when this server votes or hears from a leader.
    fn draw_fast_timer(&mut self) {
        let base = self.options.vote_window_ms();
        self.timer.fires_at = Time(self.now.0 + base + self.rng.below(base));
    }

    fn restart_timer(&mut self) {
        self.timer.fires_at = Time(self.now.0 + self.timer.timeout_ms);
    }

    /// Makes the election timer fire as soon as this server may vote. Used when no other server can be
    /// elected.
    pub(super) fn campaign_as_soon_as_allowed(&mut self) {
        self.timer.fires_at = self.vote_window_end().max(self.now);
    }

    /// Returns the time before which this server grants no vote, because of its promise to a leader (see
    /// `lease`) or because clients hold its read leases (see `read_leases`).
    pub(super) fn vote_window_end(&self) -> Time {
        self.promised_until.max(self.abstains_until())
    }

    /// Whether this server observes the voting rule of `lease`. Always true unless a planted defect is
    /// switched on.
    fn keeps_promises(&self) -> bool {
        let lost = matches!(&self.state, StateData::Follower(FollowerState { connection_lost: true, .. }));
        !(self.has(RaftDefect::NoLeaseSupport) || lost && self.has(RaftDefect::ConnectionLostIsDeath))
    }

    /// Handles the closing of the connection from the leader `id`. The leader may reconnect, for example if a
    /// proxy has closed the connection, so the campaign waits for the length of a vote window.
    pub(super) fn connection_lost(&mut self, id: ServerId) {
        self.suspect_leader(id, Time(self.now.0 + self.options.vote_window_ms()));
    }

    /// Suspects that the leader `id` has failed, and campaigns soon after `earliest`. The leader may still be
    /// alive and hold a lease, so the campaign never begins before the end of the vote window.
    ///
    /// The proof in [`lease`](super::lease) relies only on the vote window, so this is safe whatever has
    /// caused the suspicion.
    pub(super) fn suspect_leader(&mut self, id: ServerId, earliest: Time) {
        let StateData::Follower(follower) = &mut self.state else { return };
        if follower.leader.as_ref().is_none_or(|leader| leader.id != id) {
            return;
        }
        follower.connection_lost = true;
        follower.silence = None;
        self.bring_campaign_forward(earliest);
        if self.has(RaftDefect::ConnectionLostIsDeath) {
            self.timer.fires_at = self.now;
        }
    }

    /// Returns how many consecutive campaigns use a short timeout. After an expired silence deadline, the
    /// short campaigns go on for a whole election timeout. The network may be down for that long, and its
    /// return should not be followed by the wait for another election timeout.
    fn fast_campaigns(&self) -> u8 {
        if !self.has_silence_expired() {
            return FAST_CAMPAIGNS_MAX;
        }
        let count = self.options.election_timeout_ms / self.options.vote_window_ms();
        u8::try_from(count).unwrap_or(u8::MAX).max(FAST_CAMPAIGNS_MAX)
    }

    /// Campaigns as early as after the loss of the leader's connection, if this server knows no leader. Used
    /// after a start, when the servers have found each other after an address change, or when this server may
    /// be the only one that can be elected.
    pub(super) fn campaign_soon(&mut self) {
        let fast_campaigns = self.fast_campaigns();
        match &mut self.state {
            StateData::Follower(FollowerState { leader: None, connection_lost, .. }) => {
                *connection_lost = true
            }
            // The candidate's earlier requests may have gone to outdated addresses, so it asks again soon.
            StateData::Candidate(candidate) if candidate.phase == CampaignPhase::PreVote => {
                candidate.fast_campaigns_left = fast_campaigns;
            }
            _ => return,
        }
        self.bring_campaign_forward(self.now);
    }

    fn bring_campaign_forward(&mut self, earliest: Time) {
        // The random delay avoids split votes between servers that lost their leader at the same moment.
        let window_end = self.vote_window_end().max(earliest);
        let delay_ms = self.rng.below(self.options.lease_ms() / 2 + 1);
        self.timer.fires_at = self.timer.fires_at.min(Time(window_end.0 + delay_ms));
    }

    /// Starts a campaign if the election timer of this follower or candidate has fired.
    ///
    /// A candidate that has won no majority goes back to pre-vote, whereas C dqlite keeps raising the term.
    /// As a result, only the first election after a TimeoutNow message (the leader's request to take over)
    /// overrides leader stickiness. The proof in [`lease`](super::lease) relies on that.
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
        // A candidate advertises only durable entries, so it postpones the campaign until its whole log is
        // durable. It does not give up an election before its own vote is durable, because no request has
        // left yet. It also waits while a snapshot is being installed, because the log is about to be
        // replaced.
        let own_vote =
            if let StateData::Candidate(candidate) = &self.state { candidate.own_vote } else { None };
        let is_storing_own_vote = own_vote.is_some_and(|seq| !self.persistence.is_durable(seq));
        let writing = self.persistence.persisted_index() < self.log.last_index() || is_storing_own_vote;
        if writing || self.installation.is_some() || self.term >= TERM_MAX {
            if fast_campaigns_left > 0 || self.awaits_votes() {
                self.draw_fast_timer()
            } else {
                self.draw_timer()
            }
            return;
        }
        if self.awaits_votes() {
            self.draw_fast_timer();
            self.request_votes(CampaignPhase::Vote, false, out);
            return;
        }
        let has_vote_timed_out =
            matches!(&self.state, StateData::Candidate(candidate) if candidate.phase == CampaignPhase::Vote);
        if has_vote_timed_out && self.wrongly_disrupts_forever() {
            self.campaign(CampaignPhase::Vote, true, 0, out);
            return;
        }
        if self.is_lone_bootstrap_node() {
            // No other server can lead this server's own cluster, so no new term is needed. A new term would
            // even do harm: if this bootstrap node was emptied, the term would depose the leader of the
            // cluster that it belonged to.
            self.become_leader(out);
            return;
        }
        // A sole voter needs no pre-vote.
        let sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let phase = if sole_voter { CampaignPhase::Vote } else { CampaignPhase::PreVote };
        self.campaign(phase, false, fast_campaigns_left, out);
    }

    /// Whether this server is a candidate whose votes may still be on their way to the disks of its voters.
    fn awaits_votes(&self) -> bool {
        let StateData::Candidate(candidate) = &self.state else { return false };
        candidate.phase == CampaignPhase::Vote
            && !candidate.awaited.is_empty()
            && self.now.0 < candidate.since.0 + self.options.election_timeout_ms
    }

    // ---- states ----

    /// Starts the election timer when the server starts, or makes the server leader at once.
    ///
    /// A server that was always alone leads at once, in its current term and without writing anything,
    /// because no other server can have led. C dqlite does the same. A sole voter that was not always alone
    /// must be elected in a new term: another server may have led in the current term, with different entries
    /// at the same indexes. If clients may still hold read leases of the previous process, the server leads
    /// only after those have ended.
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

    fn campaign(
        &mut self,
        phase: CampaignPhase,
        disrupt_leader: bool,
        fast_campaigns_left: u8,
        out: &mut Outputs,
    ) {
        if fast_campaigns_left > 0 {
            self.draw_fast_timer()
        } else {
            self.draw_timer()
        }
        let mut own_vote = None;
        let mut votes = BTreeSet::new();
        let mut awaited = BTreeSet::new();
        match phase {
            CampaignPhase::PreVote => {
                votes.insert(self.options.id);
            }
            CampaignPhase::Vote => {
                if let StateData::Candidate(before) = &mut self.state {
                    awaited = std::mem::take(&mut before.awaited);
                }
                own_vote = Some(self.set_term_and_vote(self.term.next(), Some(self.options.id), out));
            }
        }
        let since = self.now;
        let candidate = CandidateState { phase, votes, own_vote, awaited, since, fast_campaigns_left };
        self.state = StateData::Candidate(candidate);
        // A vote can get lost, for example when the voter's disk is full, so the request is repeated soon.
        if fast_campaigns_left == 0 && self.awaits_votes() {
            self.draw_fast_timer();
        }
        self.report_role(out);
        self.request_votes(phase, disrupt_leader, out);
    }

    /// Asks all other voters for their vote or pre-vote. The requests wait until this server's own vote is
    /// durable.
    fn request_votes(&self, phase: CampaignPhase, disrupt_leader: bool, out: &mut Outputs) {
        let last_index = self.persistence.persisted_index();
        let request = RequestVote {
            term: if phase == CampaignPhase::PreVote { self.term.next() } else { self.term },
            candidate: self.options.id,
            last_index,
            last_term: self.log.term_at(last_index).expect("the durable end of the log is in memory"),
            disrupt_leader,
            pre_vote: phase == CampaignPhase::PreVote,
            supports_lease: true,
            is_forced: self.ends_with_forced_entry(),
            asks_log_end: None,
            roll_call: None,
        };
        let own_vote = self.persistence.metadata_in_flight();
        let others = self.configurations.current().voters().filter(|voter| voter.id != self.options.id);
        for ConfiguredServer { id, address, .. } in others {
            self.send(*id, address, Message::RequestVote(request.clone()), own_vote, out);
        }
    }

    /// Checks whether the candidate has a quorum. A quorum of pre-votes starts the real election, and a
    /// quorum of votes makes the candidate the leader.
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
            CampaignPhase::PreVote => {
                let fast_campaigns_left = candidate.fast_campaigns_left;
                self.campaign(CampaignPhase::Vote, false, fast_campaigns_left, out);
            }
            CampaignPhase::Vote => self.become_leader(out),
        }
    }

    fn become_leader(&mut self, out: &mut Outputs) {
        assert!(!matches!(self.state, StateData::Leader(_)), "became leader twice in term {}", self.term);
        assert!(!self.persistence.has_failed(), "became leader without a disk");
        self.roll_call.led_term = Some(self.term);
        self.roll_call.postpone(self.now);
        // If this server becomes leader again, a transfer that it started in an earlier term has failed.
        self.abort_transfer(out);
        let sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let term_start = if sole_voter { self.log.last_index() } else { self.log.last_index().next() };
        let mut leader = LeaderState::new(self.now, self.options.lease_ms(), term_start);
        leader.follow_configuration(self.configurations.current(), self.options.id, self.log.last_index());
        self.state = StateData::Leader(Box::new(leader));
        self.report_role(out);
        let persisted = self.persistence.persisted_index();
        if sole_voter {
            // Entries of earlier terms are normally not committed by counting copies, because another leader
            // could still replace them (dissertation 3.6.2). But with a sole voter no other server can become
            // leader, so all durable entries are committed.
            if persisted > self.commit_index {
                self.advance_commit(persisted, out);
            }
            // A leader's amnesia ends only with an entry of its own term.
            if !self.repeat_forced_configuration(out) && self.has_required_position() {
                self.append_barrier(out);
            }
            self.replicate(out);
        } else if !self.repeat_forced_configuration(out) {
            // A leader learns which earlier entries are committed by committing an entry of its own term
            // (dissertation 6.4).
            self.append_barrier(out);
        }
        self.end_amnesia_as_leader(out);
    }

    /// Enters the follower state. If the server was the leader, the requests that wait for a commit fail,
    /// because their outcome is unknown (dissertation 6.3). `RoleChanged` is emitted before these failures,
    /// so that the caller first undoes the uncommitted transactions.
    pub(super) fn become_follower(&mut self, leader: Option<PeerIdentity>, out: &mut Outputs) {
        let was_follower = matches!(self.state, StateData::Follower(_));
        let follower = StateData::Follower(FollowerState { leader, ..FollowerState::default() });
        let before = std::mem::replace(&mut self.state, follower);
        if !was_follower {
            self.draw_timer();
        }
        self.report_role(out);
        if let StateData::Leader(leader) = before {
            leader.fail_pending(out);
            self.completeness.note(true, self.now);
            self.read_leases.refuse_deferred_requests(out);
        }
    }

    /// Gives up the leadership and becomes a follower without a known leader. Does nothing on a server that
    /// is not the leader.
    pub(super) fn step_down(&mut self, out: &mut Outputs) {
        if matches!(self.state, StateData::Leader(_)) {
            self.become_follower(None, out);
        }
    }

    /// Emits `Output::RoleChanged` if the state, the term or the leader has changed since the last such
    /// output.
    pub(super) fn report_role(&mut self, out: &mut Outputs) {
        let state = self.role().0;
        let leader = self.leader();
        let role = (state, self.term, leader.clone());
        if self.reported_role.as_ref() != Some(&role) {
            self.reported_role = Some(role);
            out.push(Output::RoleChanged { state, term: self.term, leader });
        }
    }

    /// Sets the term and the vote, and returns the disk request that makes both durable. The term must not
    /// decrease, and a vote must not change within a term (dissertation figure 3.1).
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

    /// Becomes a follower of `leader`, after a message from that leader in the current or a later term
    /// (dissertation 3.4).
    pub(super) fn follow(&mut self, term: Term, leader: PeerIdentity, out: &mut Outputs) {
        if term > self.term {
            self.adopt_term(term, out);
        }
        let id = leader.id;
        match &mut self.state {
            StateData::Follower(follower) if follower.leader.as_ref() == Some(&leader) => {
                follower.connection_lost = false;
            }
            _ => {
                self.become_follower(Some(leader), out);
                self.roll_call.postpone(Time(self.now.0 + self.options.election_timeout_ms));
            }
        }
        self.heard_from_leader();
        self.complete_transfer(id, out);
    }

    /// Records a sign of life from the leader: restarts the election timer, and renews the promise not to
    /// vote for another server.
    pub(super) fn heard_from_leader(&mut self) {
        self.last_contact = Some(self.now);
        self.promise(self.options.lease_ms());
        self.restart_timer();
        self.watch_leader(None);
    }

    // ---- messages ----

    /// Handles a RequestVote message: a request for a vote or pre-vote, or one of the requests of a server
    /// with amnesia that use the same message type.
    ///
    /// Apart from the comparison of recovered logs, two rules differ from C dqlite:
    ///
    /// * **A server grants votes even if it is not a voter in its own configuration** (dissertation 4.2.2),
    ///   and the candidate decides whose votes count. C dqlite refuses such votes, which can block a cluster.
    ///   Suppose that the leader S1 stores the promotion of S2 to voter, and restarts before any other server
    ///   has received that entry. S1 may now need the vote of S2, but S2 does not know that it is a voter and
    ///   would refuse for ever.
    /// * **A server never grants two votes in one term.** C dqlite makes an exception for the target of a
    ///   leadership transfer.
    pub(super) fn receive_request_vote(
        &mut self,
        from: PeerIdentity,
        request: RequestVote,
        out: &mut Outputs,
    ) {
        let RequestVote { term, candidate, pre_vote, disrupt_leader, .. } = request;
        if candidate != from.id {
            // No correct server sends this. The vote would be recorded for one id and sent to another.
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
        self.invite_to_roll_call(&from, &request, out);
        self.compare_with_recovered_log(&request);
        if !disrupt_leader && self.protects_leader() {
            // The higher term is not adopted either, because a server that was disconnected must not depose a
            // working leader (dissertation 4.2.3).
            self.answer_vote(from, &request, false, out);
            return;
        }
        let has_voted = term == self.term && self.voted_for.is_some_and(|voted_for| voted_for != candidate);
        // While this server's vote is being written, that election is still open. A pre-vote would only help
        // a rival to split the votes, or to depose the winner.
        let is_voting = self.voted_for.is_some() && self.persistence.metadata_in_flight().is_some();
        let has_vote = if pre_vote { !is_voting } else { !has_voted || self.has(RaftDefect::VoteTwice) };
        // While a snapshot is being installed, the log does not show which entries this server has.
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

    /// Delays this server's own campaign after it has granted a pre-vote, so that the votes are not split. If
    /// two candidates ask each other, the candidate with the less complete log, or else with the higher id,
    /// withdraws its pre-vote for itself.
    ///
    /// These rules are neither in the dissertation nor in C dqlite. We need them because the short timeouts
    /// after a closed connection would make split votes frequent.
    fn yield_to_candidate(&mut self, request: &RequestVote) {
        let behind = (request.last_term, request.last_index) > (self.log.last_term(), self.log.last_index());
        let own_id = self.options.id;
        match &mut self.state {
            StateData::Follower(follower) if follower.connection_lost => {}
            StateData::Candidate(candidate) if candidate.phase == CampaignPhase::PreVote => {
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

    /// Sends the reply to a request for a vote or pre-vote.
    ///
    /// If this server's term is higher than the term of a pre-vote request, the refusal reports the higher
    /// term, so that the candidate adopts it. C dqlite does not report that term, and two of its servers can
    /// refuse each other for ever: one because it has the more complete log, and the other because it has the
    /// higher term.
    fn answer_vote(&self, to: PeerIdentity, request: &RequestVote, granted: bool, out: &mut Outputs) {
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

    /// Whether this server must refuse votes, because a vote could depose a working leader or violate a lease
    /// (dissertation 4.2.3 and 6.4.1).
    pub(super) fn protects_leader(&self) -> bool {
        self.keeps_promises() && self.now < self.vote_window_end() || self.hears_leader()
    }

    /// Whether this server is the leader, or has heard from its leader within an election timeout.
    pub(super) fn hears_leader(&self) -> bool {
        match &self.state {
            StateData::Leader(_) => true,
            StateData::Candidate(_) => false,
            StateData::Follower(follower) => {
                let heard = |contact: Time| self.now.0 < contact.0 + self.options.election_timeout_ms;
                follower.leader.is_some() && !follower.connection_lost && self.last_contact.is_some_and(heard)
            }
        }
    }

    pub(super) fn receive_vote_result(
        &mut self,
        from: PeerIdentity,
        result: &RequestVoteResult,
        out: &mut Outputs,
    ) {
        self.note_lease_support(from.id, result.supports_lease);
        if self.receive_log_notice(&from, result, out) {
            return;
        }
        if !self.configurations.current().is_voter(from.id) {
            return;
        }
        let StateData::Candidate(candidate) = &self.state else { return };
        let asks_pre_vote = candidate.phase == CampaignPhase::PreVote;
        let is_granted = result.granted && (!asks_pre_vote || self.counts_pre_vote(from.id, result));
        let StateData::Candidate(candidate) = &mut self.state else { return };
        // A granted pre-vote repeats the term of the request, which is one higher than this server's term.
        let asked = if asks_pre_vote { self.term.next() } else { self.term };
        if result.term > asked {
            self.adopt_term(result.term, out);
            return;
        }
        let answers_this = result.pre_vote.is_none_or(|pre_vote| pre_vote == asks_pre_vote);
        if result.pre_vote.unwrap_or(asks_pre_vote) {
            // The server is alive, and its vote may be needed even if its pre-vote was refused or came late.
            if result.term == asked {
                candidate.awaited.insert(from.id);
            }
        } else if !asks_pre_vote {
            let was_last = candidate.awaited.remove(&from.id) && candidate.awaited.is_empty();
            if was_last && candidate.fast_campaigns_left == 0 {
                // No request needs repeating any more, so the ordinary timeout applies.
                self.timer.fires_at = Time(candidate.since.0 + self.timer.timeout_ms);
            }
        }
        if is_granted && result.term == asked && answers_this {
            candidate.votes.insert(from.id);
            self.count_votes(out);
        }
    }

    /// Handles TimeoutNow, the leader's request that this server take over the leadership (dissertation
    /// 3.10).
    pub(super) fn receive_timeout_now(
        &mut self,
        from: &PeerIdentity,
        message: TimeoutNow,
        out: &mut Outputs,
    ) {
        // The leader may not know that this server is loading, for example because it runs C dqlite.
        if self.is_loading() {
            return;
        }
        let StateData::Follower(follower) = &mut self.state else { return };
        let from_leader = follower.leader.as_ref().is_some_and(|leader| leader.id == from.id);
        // `follower.leader` is always the leader of the current term.
        if from_leader && message.term == self.term {
            follower.handover = Some(message);
            self.campaign_on_handover(out);
        }
    }

    /// Campaigns if the leader has sent TimeoutNow and this server has the same log as the leader. If that
    /// log is not durable yet, the request is kept for later. C dqlite up to 1.11 sends TimeoutNow that
    /// early, and then accepts no writes until the election or a timeout, so the request must not be dropped.
    ///
    /// Since release 1.16, a C dqlite follower ignores TimeoutNow if its log is not durable yet.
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
            self.campaign(CampaignPhase::Vote, true, 0, out);
        }
    }

    // ---- end of a transfer ----

    /// Completes a leadership transfer once the new leader is known. The transfer has succeeded if the new
    /// leader is its target.
    fn complete_transfer(&mut self, leader: ServerId, out: &mut Outputs) {
        if let Some(transfer) = self.transfer.take() {
            let result =
                if transfer.to == leader { Ok(self.commit_index) } else { Err(RaftRefusal::NotTransferred) };
            out.push(Output::Complete { token: transfer.token, result });
        }
    }

    /// Returns whether this server is a follower, a candidate or the leader, and the id of the leader if
    /// known.
    pub(super) fn role(&self) -> (ServerState, Option<ServerId>) {
        match &self.state {
            StateData::Follower(follower) => {
                (ServerState::Follower, follower.leader.as_ref().map(|leader| leader.id))
            }
            StateData::Candidate(_) => (ServerState::Candidate, None),
            StateData::Leader(_) => (ServerState::Leader, Some(self.options.id)),
        }
    }

    /// Returns the id and the address of the leader, if known.
    fn leader(&self) -> Option<PeerIdentity> {
        match &self.state {
            StateData::Follower(follower) => follower.leader.clone(),
            StateData::Candidate(_) => None,
            StateData::Leader(_) => {
                Some(PeerIdentity { id: self.options.id, address: self.options.address.clone() })
            }
        }
    }

    /// Whether the candidate's log is at least as up-to-date as this server's log, which ensures that a
    /// leader has all committed entries (dissertation 3.6.1). The last terms are compared first, then the
    /// last indexes. After a recovery, [`forced_entry`](super::forced_entry) adds a second comparison.
    pub(super) fn log_is_up_to_date(&self, request: &RequestVote) -> bool {
        let up_to_date =
            (request.last_term, request.last_index) >= (self.log.last_term(), self.log.last_index());
        self.wrongly_compared_logs(request).unwrap_or(up_to_date && !self.is_newer_than_recovered(request))
    }
}

#[cfg(test)]
#[path = "election_test.rs"]
mod tests;
