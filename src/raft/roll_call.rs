//! Lets a cluster elect a leader again after so many voters have lost data that the intact voters cannot form
//! a quorum.
//!
//! # The problem
//!
//! A server that may have forgotten votes or acknowledged entries has [*amnesia*](super::amnesia), and must
//! not vote. [Amnesia] normally ends when the other voters commit a new entry without that server's help, and
//! the server receives the log up to that entry. The server then has every committed entry again.
//!
//! Amnesia can never end in this way if the voters without amnesia are too few for a quorum. For example, two
//! of three voters may have lost the end of their logs. The cluster would then be without a leader for ever.
//! The cluster should instead continue with the most complete log that has survived, unless that log is known
//! to lack a commit.
//!
//! # The solution
//!
//! A voter that cannot be elected because of amnesia holds a *[roll call]*: it polls the other servers to
//! find the most complete log. We call that voter the *caller*. A caller polls only the servers that its own
//! log names, and a caller whose configuration is outdated decides nothing.
//!
//! 1. A voter with amnesia becomes a caller when it hears no leader. A voter without amnesia becomes a caller
//!    when a server with amnesia refuses to vote for it, and sends an *invitation* with the refusal. A
//!    leader becomes a caller when too many of its followers report amnesia.
//! 2. In each *round*, the caller sends a *question* to every member of the cluster. A *reply* states the
//!    sender's term, the end of its log, whether it has amnesia, the last commit that it knows to have lost,
//!    and the newest configuration that it has ever stored
//!    ([`newest_configuration`](super::newest_configuration)).
//! 3. The caller judges the replies by the rules of [`roll_call_rules`](super::roll_call_rules). The main
//!    rules are that all voters and stand-bys have replied, and that no reply shows anything that the most
//!    complete log of a voter lacks. Otherwise the cluster keeps waiting, and [`Raft::roll_call_obstacle`]
//!    tells the operator why.
//! 4. If the rules are met, the caller sends a *verdict* to each voter with amnesia. The verdict contains the
//!    highest term of the replies, and the end of that log, which is the *required position*.
//! 5. The receiver of a verdict enters that term. It may already have voted in that term and forgotten the
//!    vote. So it records a vote for itself, without campaigning, which prevents any further vote in that
//!    term. From now on it votes for candidates whose logs reach the required position, with one exception
//!    (see "Logs that the roll call has not seen").
//! 6. The amnesia of a voter ends when its durable log has reached the required position and an entry of the
//!    new leader's term. This applies to that leader too.
//!
//! # Example
//!
//! After a power failure, S1 is intact: it is in term 5, and its log ends with entry 100 of term 4. S2 and S3
//! are in term 4 and have amnesia, because their logs lost their ends and stop at 97 and 95.
//!
//! S1 asks for pre-votes, is refused and invited, and polls S2 and S3. S1 then sends both the verdict "term
//! 5, entry 100 of term 4". When S1 campaigns in term 6, S2 grants its vote, and S1 becomes leader. S2 would
//! refuse S3. The amnesia of S2 ends when S2 has stored entries 98 to 100 again.
//!
//! # Why this is safe
//!
//! Let W be a voter with amnesia that accepts a verdict.
//!
//! 1. All replies behind the verdict were sent after W lost its data. W draws a nonce when its amnesia
//!    begins, states the nonce in its replies, and accepts only a verdict that repeats the nonce. The caller
//!    repeats only a nonce that it knew before the round began, so a first round is always followed by a
//!    second one. Each round has a nonce too, so that late replies to an earlier round do not count.
//! 2. Suppose that W voted for a candidate in term t, and has forgotten that vote. A candidate stores its
//!    term before it requests votes, so the candidate's reply shows term t or a later one. W therefore never
//!    votes in term t again, and rejects the leaders of older terms.
//! 3. Suppose that W acknowledged an entry and then lost it. The leader may still be running, and may commit
//!    the entry on the strength of that acknowledgement. But the leader has replied too, and had the entry
//!    in its log. So a log that reaches the required position has the entry.
//! 4. Steps 2 and 3 assume that the caller has polled the real voters, and step 3 extends to every committed
//!    entry that any server still has. [`roll_call_rules`](super::roll_call_rules) explains both.
//!
//! So the only entries that can be lost are entries that **no** voter or stand-by has any more, or has
//! recorded as committed. A server records its commit index about once a second, so the very last commits can
//! be among them. Each receiver of a verdict warns the operator of that possibility
//! ([`Output::CommitsMayBeLost`]), with two exceptions: the caller has led the latest term and has lost
//! nothing, or no voter has found any sign of a loss, as after a move of all directories to new disks.
//!
//! A caller may be a host of the C API, or run release 0.4.0, and then ignores lost commits. So a receiver
//! also rejects a verdict whose position is before its own lost commit.
//!
//! # Logs that the roll call has not seen
//!
//! A demoted or removed voter need not reply, and may still believe that it votes. Its log can look newer
//! than the most complete log, and yet lack commits. For example, S3 was elected in term 5 and appended entry
//! 19, which nobody received. The leader of term 6 committed the entries 19 and 20 of term 4 with its entry
//! 21, and demoted S3. If all voters lose entry 21, the required position is entry 20 of term 4, and the log
//! of S3, which ends in term 5, compares as newer.
//!
//! So the receiver of a verdict also refuses a candidate whose log ends in a term between that of the
//! required position and that of the verdict. And it keeps its amnesia until an entry of the new leader's
//! term is on its disk, after which Raft's usual comparison of logs refuses S3.
//!
//! # Servers that do not reply
//!
//! A single voter or stand-by that does not reply blocks the roll call, and the cluster stays without a
//! leader until the server returns or an operator forces a new configuration. A running server does not reply
//! in two cases:
//!
//! * The server has an empty directory. Its disk may merely not be mounted, and may still hold the newest
//!   entries.
//! * The server runs C dqlite (Canonical's original C implementation). A question looks like a pre-vote with
//!   term 0, which has no effect on such a server.
//!
//! [Amnesia]: ../../docs/internals/glossary.md#amnesia
//! [roll call]: ../../docs/internals/glossary.md#roll-call

use super::input::PeerIdentity;
use super::message::{Message, Nonce, RequestVote, RollCall, RollCallReply};
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::roll_call_rules::{PolledServer, RollCallObstacle, RollCallOutcome};
use super::types::{Index, ServerId, Term, Time};
use super::{Raft, StateData};
use std::collections::BTreeMap;

/// State of a server in its role as a caller.
#[derive(Debug, Clone, Default)]
pub struct RollCallState {
    /// Time at which the current round ends, and before which no further round starts.
    due: Time,
    /// Whether a round is wanted, for example in order to confirm the previous round.
    is_requested: bool,
    /// Nonce of the latest round. `None` before the first round.
    nonce: Option<Nonce>,
    /// Replies to the current round. `None` between rounds.
    replies: Option<BTreeMap<ServerId, PolledServer>>,
    /// Nonces that the servers with amnesia have stated in the previous round.
    amnesia_nonces: BTreeMap<ServerId, Nonce>,
    obstacle: Option<RollCallObstacle>,
    /// Latest term in which this process was the leader.
    pub led_term: Option<Term>,
}

impl RollCallState {
    /// Lets no round start before `due`.
    pub fn postpone(&mut self, due: Time) {
        self.due = due;
        self.replies = None;
        self.is_requested = false;
        self.obstacle = None;
    }
}

impl Raft {
    /// Returns why the latest round of this server's roll call has failed, if the cluster cannot elect a
    /// leader without a roll call.
    pub fn roll_call_obstacle(&self) -> Option<RollCallObstacle> {
        self.roll_call.obstacle
    }

    /// Whether a log that ends at `end` (term and index) reaches the position that a roll call requires, so
    /// that no server has a more complete log. Always false before a verdict.
    pub(super) fn reaches_required_position(&self, end: (Term, Index)) -> bool {
        let required = self.amnesia.as_ref().and_then(|amnesia| amnesia.required_position);
        required.is_some_and(|required| end >= required || self.has(RaftDefect::VerdictAllowsAnyCandidate))
    }

    /// Whether a log that ends in `last_term` is from before the roll call, and yet ends in another term than
    /// the most complete log. The module documentation explains why such a log may lack commits.
    pub(super) fn is_unpolled_fork(&self, last_term: Term) -> bool {
        let Some(amnesia) = &self.amnesia else { return false };
        last_term <= amnesia.verdict_term
            && !amnesia.polled_terms.contains(&last_term)
            && !self.has(RaftDefect::VerdictAllowsAnyCandidate)
    }

    /// Whether this server has amnesia, and its durable log reaches the position that a roll call requires.
    pub(super) fn has_required_position(&self) -> bool {
        let index = self.persistence.persisted_index();
        self.amnesia.is_some()
            && self.log.term_at(index).is_some_and(|term| self.reaches_required_position((term, index)))
    }

    // ---- calling ----

    /// Returns the time at which a round ends or starts, or `None` if this server holds no roll call.
    pub(super) fn roll_call_deadline(&self) -> Option<Time> {
        (self.roll_call.replies.is_some() || self.wants_round()).then_some(self.roll_call.due)
    }

    fn wants_round(&self) -> bool {
        let is_blocked = self.amnesia.is_some() && !self.has_required_position();
        (is_blocked || self.roll_call.is_requested)
            && self.is_electable()
            && !self.polled_servers().is_empty()
            && !self.persistence.has_failed()
    }

    /// Makes a leader hold a roll call if the voters without amnesia are too few to commit anything.
    pub(super) fn call_roll_if_stuck(&mut self) {
        let StateData::Leader(leader) = &self.state else { return };
        let configuration = self.configurations.current();
        let has_amnesia =
            |id: &ServerId| leader.progress.get(id).is_some_and(|progress| progress.has_amnesia);
        let intact = configuration.voters().filter(|voter| !has_amnesia(&voter.id)).count();
        if intact < configuration.quorum() && configuration.voters().count() - intact >= 2 {
            self.request_round();
        }
    }

    fn request_round(&mut self) {
        if self.roll_call_deadline().is_none() {
            self.roll_call.due = self.roll_call.due.max(self.now);
        }
        self.roll_call.is_requested = true;
    }

    /// Whether this server has led `term` and has lost nothing since. If no later term has begun, this server
    /// has every committed entry.
    pub(super) fn has_led_without_loss(&self, term: Term) -> bool {
        self.amnesia.is_none() && self.roll_call.led_term == Some(term)
    }

    /// Ends the current round if its time is up, and starts the next round if one is wanted.
    pub(super) fn roll_call_tick(&mut self, out: &mut Outputs) {
        if self.roll_call_deadline().is_none_or(|due| self.now < due) {
            return;
        }
        let next_due = Time(self.now.0 + self.options.election_timeout_ms);
        // While there is a leader, that leader holds the roll call if one is needed.
        if self.hears_leader() && !matches!(self.state, StateData::Leader(_)) {
            return self.roll_call.postpone(next_due);
        }
        self.end_round(out);
        if !self.wants_round() {
            return;
        }
        let nonce = match self.roll_call.nonce {
            Some(Nonce(previous)) => Nonce((previous + 1) % Nonce::COUNT as u16),
            None => Nonce(self.rng.below(Nonce::COUNT) as u16),
        };
        self.roll_call.due = next_due;
        self.roll_call.is_requested = false;
        self.roll_call.nonce = Some(nonce);
        self.roll_call.replies = Some(BTreeMap::new());
        self.send_questions(nonce, &[], out);
    }

    /// Sends the question of a round to all polled servers that are not among those already `asked`.
    fn send_questions(&self, nonce: Nonce, asked: &[ServerId], out: &mut Outputs) {
        let question = RequestVote { term: Term(0), ..self.roll_call_message(RollCall::Question, nonce) };
        for (id, address) in self.polled_servers().into_iter().filter(|(id, _)| !asked.contains(id)) {
            self.send(id, address, Message::RequestVote(question.clone()), None, out);
        }
    }

    /// Returns the ids and addresses of the other servers that a round polls: all members of the current
    /// configuration, and also of the previous configuration unless the current one is committed.
    ///
    /// A removed server is polled too once a reply names it as the leader. That server may merely have led
    /// until its removal was committed, but without its reply it counts as evidence of a lost configuration.
    fn polled_servers(&self) -> BTreeMap<ServerId, &str> {
        let configurations = self.possible_configurations(self.is_configuration_committed());
        let members = configurations.into_iter().flat_map(|configuration| &configuration.servers);
        let replies = self.roll_call.replies.iter().flat_map(BTreeMap::values);
        let leaders = replies.filter_map(|server| self.configurations.previous().get(server.reply.leader?));
        let mut polled = BTreeMap::new();
        for server in members.chain(leaders).filter(|server| server.id != self.options.id) {
            polled.entry(server.id).or_insert(server.address.as_str());
        }
        polled
    }

    /// Records a reply. The round ends as soon as all polled servers have replied. A silent spare does not
    /// make the round fail, but delays its end until its time is up.
    fn receive_reply(&mut self, id: ServerId, nonce: Nonce, server: PolledServer, out: &mut Outputs) {
        let polled: Vec<ServerId> = self.polled_servers().into_keys().collect();
        let is_current = self.roll_call.nonce == Some(nonce);
        let Some(replies) = self.roll_call.replies.as_mut().filter(|_| is_current && polled.contains(&id))
        else {
            return;
        };
        replies.insert(id, server);
        let replied: Vec<ServerId> = replies.keys().copied().collect();
        self.send_questions(nonce, &polled, out);
        if self.polled_servers().keys().all(|id| replied.contains(id)) {
            self.end_round(out);
        }
    }

    /// Judges the replies of the current round, if there is one, and sends the verdict if they allow that.
    fn end_round(&mut self, out: &mut Outputs) {
        let Some(mut replies) = self.roll_call.replies.take() else { return };
        if self.installation.is_some() {
            return;
        }
        let mut nonces = BTreeMap::new();
        for (id, server) in &replies {
            nonces.extend(server.reply.amnesia.map(|nonce| (*id, nonce)));
        }
        let earlier_nonces = std::mem::replace(&mut self.roll_call.amnesia_nonces, nonces);
        let end = (self.log.last_term(), self.log.last_index());
        replies.insert(self.options.id, PolledServer { term: self.term, end, reply: self.roll_call_reply() });

        self.roll_call.obstacle = None;
        let (term, end, receivers, has_losses) = match self.judge_round(&replies) {
            RollCallOutcome::NothingToDo => return,
            RollCallOutcome::Blocked(obstacle) => return self.roll_call.obstacle = Some(obstacle),
            RollCallOutcome::Proven { term, end, voters_with_amnesia, has_losses } => {
                (term, end, voters_with_amnesia, has_losses)
            }
        };
        let is_new =
            |(id, nonce): &(ServerId, Nonce)| *id != self.options.id && earlier_nonces.get(id) != Some(nonce);
        if receivers.iter().any(is_new) {
            self.roll_call.is_requested = true;
            self.roll_call.due = self.now;
            return;
        }
        let may_have_lost_commits = has_losses && !self.has_led_without_loss(term);
        for (id, nonce) in receivers {
            if let Some(address) = self.polled_servers().get(&id) {
                let verdict = self.roll_call_message(RollCall::Verdict { may_have_lost_commits }, nonce);
                let verdict = RequestVote { term, last_term: end.0, last_index: end.1, ..verdict };
                self.send(id, address, Message::RequestVote(verdict), None, out);
            }
        }
        if self.amnesia.is_some() {
            self.accept_verdict(term, end, may_have_lost_commits, out);
        }
        self.roll_call.is_requested = false;
        self.campaign_soon();
    }

    // ---- replying ----

    /// Invites a candidate to hold a roll call, if amnesia keeps this server from voting for that candidate.
    pub(super) fn invite_to_roll_call(&self, to: &PeerIdentity, request: &RequestVote, out: &mut Outputs) {
        let is_refused = self.amnesia.is_some() && !self.may_vote(request);
        if is_refused && request.supports_lease && self.can_reply() {
            let invitation = self.roll_call_message(RollCall::Invitation, Nonce(0));
            let invitation = RequestVote { term: Term(0), ..invitation };
            self.send(to.id, &to.address, Message::RequestVote(invitation), None, out);
        }
    }

    /// Whether this server can state which entries it has. A server with an empty directory cannot, and
    /// neither can a server whose log is being replaced by a snapshot.
    fn can_reply(&self) -> bool {
        let has_past = self.lost_commit().is_some() || self.newest_configuration().index > Index(0);
        has_past && self.installation.is_none()
    }

    fn roll_call_reply(&self) -> RollCallReply {
        let (_, current_leader) = self.role();
        RollCallReply {
            amnesia: self.amnesia.as_ref().map(|amnesia| amnesia.nonce),
            is_precaution: self.amnesia.as_ref().is_some_and(|amnesia| amnesia.is_precaution),
            lost_commit: self.lost_commit(),
            is_electable: self.is_electable(),
            leader: current_leader,
            configuration: self.newest_configuration().to_owned(),
        }
    }

    fn roll_call_message(&self, part: RollCall, nonce: Nonce) -> RequestVote {
        RequestVote {
            term: self.term,
            candidate: self.options.id,
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            disrupt_leader: false,
            pre_vote: true,
            supports_lease: true,
            is_forced: false,
            asks_log_end: Some(nonce),
            roll_call: Some(part),
        }
    }

    /// Handles any message of a roll call.
    pub(super) fn receive_roll_call(&mut self, from: &PeerIdentity, message: RequestVote, out: &mut Outputs) {
        let (Some(nonce), Some(part)) = (message.asks_log_end, message.roll_call) else { return };
        let term = message.term;
        let end = (message.last_term, message.last_index);
        match part {
            RollCall::Invitation => self.request_round(),
            RollCall::Question if self.can_reply() => {
                let reply = self.roll_call_message(RollCall::Reply(Box::new(self.roll_call_reply())), nonce);
                self.send(from.id, &from.address, Message::RequestVote(reply), None, out);
            }
            RollCall::Question => {}
            RollCall::Reply(reply) => {
                self.receive_reply(from.id, nonce, PolledServer { term, end, reply: *reply }, out);
            }
            RollCall::Verdict { may_have_lost_commits } => {
                let is_too_short = self.lost_commit().is_some_and(|(index, _)| index > end.1);
                let is_current = self.amnesia.as_ref().is_some_and(|amnesia| amnesia.nonce == nonce);
                if is_current && (!is_too_short || self.gives_up_commits()) {
                    self.accept_verdict(term, end, may_have_lost_commits, out);
                }
            }
        }
    }

    /// Gives up the vote in `term`, and from now on supports logs that reach `position`.
    fn accept_verdict(
        &mut self,
        term: Term,
        position: (Term, Index),
        may_have_lost: bool,
        out: &mut Outputs,
    ) {
        let Some(amnesia) = &mut self.amnesia else { return };
        // The position of any verdict is sufficient, so keep the lowest. A crash may have removed the end of
        // the log behind an earlier verdict, and then no server could reach the earlier position.
        let earlier = amnesia.required_position;
        amnesia.required_position = Some(earlier.map_or(position, |earlier| earlier.min(position)));
        if earlier.is_none() {
            amnesia.verdict_term = term;
        }
        if position.0 <= amnesia.verdict_term {
            amnesia.polled_terms.insert(position.0);
        }
        self.roll_call.obstacle = None;
        if may_have_lost && !self.has(RaftDefect::VerdictWithoutAlarm) {
            self.warn_of_lost_commits(out);
        }
        // The first verdict has dealt with all forgotten votes. Giving up a further vote could only make an
        // election fail.
        if earlier.is_some() || self.has(RaftDefect::VerdictKeepsTerm) {
            return;
        }
        if term > self.term {
            self.set_term_and_vote(term, Some(self.options.id), out);
            self.become_follower(None, out);
        } else if self.voted_for.is_none() {
            self.set_term_and_vote(self.term, Some(self.options.id), out);
        }
    }

    /// Emits [`Output::CommitsMayBeLost`], at most once during one amnesia.
    pub(super) fn warn_of_lost_commits(&mut self, out: &mut Outputs) {
        if let Some(amnesia) = self.amnesia.as_mut().filter(|amnesia| !amnesia.has_warned) {
            amnesia.has_warned = true;
            out.push(Output::CommitsMayBeLost);
        }
    }
}

#[cfg(test)]
#[path = "roll_call_test.rs"]
mod tests;
