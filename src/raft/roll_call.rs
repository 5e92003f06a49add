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
//! of three voters may have lost the end of their logs, or all nodes may have been restored from backups. The
//! cluster would then be without a leader for ever. Waiting brings no data back, so the cluster should
//! instead continue with the most complete log that has survived.
//!
//! # The solution
//!
//! A voter with amnesia holds a *[roll call]*: it polls all voters to find the most complete log, and then
//! helps to elect only a candidate with such a log.
//!
//! 1. Once in each election timeout, the server starts a round. It asks every other voter for the voter's
//!    term, the term and index of its last entry, its configuration, and whether the voter has amnesia.
//! 2. The round succeeds if **all** voters reply, and their replies meet three conditions:
//!    * They report the same configuration (list of voters).
//!    * The voters without amnesia are too few for a quorum.
//!    * At least two voters have amnesia. (In a cluster of two voters, the previous condition would already
//!      hold with one.)
//! 3. The server enters the highest term that it has heard of. It may already have voted in that term and
//!    forgotten the vote. So it records a vote for itself, without campaigning, which prevents any further
//!    vote in that term.
//! 4. The end of the most complete log (compared by term, then by index) becomes the *required position*.
//!    From now on the server votes for candidates whose logs reach that position, and campaigns if its own
//!    log does.
//! 5. The amnesia ends when the server is elected, or when it follows a leader and its durable log has
//!    reached the required position.
//!
//! # Example
//!
//! After a power failure, S1 is intact: it is in term 5, and its log ends with entry 100 of term 4. S2 and S3
//! are in term 4 and have amnesia, because their logs lost their ends and stop at 97 and 95. S1 cannot be
//! elected, because neither S2 nor S3 may vote.
//!
//! S2 polls S1 and S3, and both reply. Two voters have amnesia and S1 alone is no quorum, so the round
//! succeeds. S2 enters term 5, gives up its vote in term 5, and sets the required position to entry 100 of
//! term 4. When S1 campaigns in term 6, S2 grants its vote, and S1 becomes leader. S2 would refuse S3. The
//! amnesia of S2 ends when S2 has stored entries 98 to 100 again.
//!
//! # Why this is safe
//!
//! 1. No round succeeds while a quorum of voters is free of amnesia, or while only one voter has amnesia. So
//!    a single server that was restored from a backup never gets to vote through a roll call.
//! 2. Each reply repeats a nonce that identifies the round. So all replies were sent after the polling server
//!    started, and thus after it lost its data.
//! 3. Suppose that the polling server voted for a candidate in term t, and has forgotten that vote. A
//!    candidate stores its term before it requests votes, so the candidate's reply shows term t or a later
//!    one. The polling server therefore never votes in term t again, and rejects the leaders of older terms.
//! 4. A log that reaches the required position is at least as up-to-date as the log of every voter. So that
//!    log has every committed entry that any voter still has.
//! 5. Suppose that the polling server acknowledged an entry and then lost it. The leader may still be
//!    running, and may commit the entry on the strength of that acknowledgement. But the leader is one of the
//!    polled voters, and has the entry in its log. So a log that reaches the required position has the entry
//!    too.
//!
//! So the only entries that can be lost are entries that **no** voter has any more. The node warns the
//! operator of that possibility (see [`Raft::may_have_lost_commits`]).
//!
//! The price of this safety is that a single voter that does not reply blocks the roll call, and the cluster
//! stays without a leader.
//!
//! [Amnesia]: ../../docs/glossary.md#amnesia
//! [roll call]: ../../docs/glossary.md#roll-call

use super::input::PeerIdentity;
use super::message::{Message, Nonce, RequestVote, RollCall};
use super::output::Outputs;
use super::types::{Index, ServerId, Term, Time};
use super::{Configuration, Raft};
use std::collections::BTreeMap;

/// State of the roll calls that a server with amnesia holds.
#[derive(Debug, Clone)]
pub struct RollCallState {
    /// Time at which the next round starts.
    due: Time,
    /// Nonce of the current round. `answers` holds the replies that repeated this nonce.
    nonce: Nonce,
    answers: BTreeMap<ServerId, RollCallReply>,
    /// Required position: the term and index at which the most complete log ends. `None` until a round has
    /// succeeded.
    required_position: Option<(Term, Index)>,
    /// Leader from which this server has last heard during its amnesia.
    pub leader: Option<ServerId>,
    /// Term and index of the last commit that this server had recorded on disk, if the log has lost that
    /// entry.
    pub lost_commit: Option<(Term, Index)>,
    /// Server that last treated this server as a voter, by requesting a vote or a roll call reply. That
    /// server is polled in the next round, because it may have the configuration that this server has lost.
    asker: Option<PeerIdentity>,
    /// Configuration that was borrowed from another server's log, with the term and index at which that log
    /// ends.
    borrowed: Option<((Term, Index), Configuration)>,
}

impl RollCallState {
    /// Creates the state of a server whose first round starts at `due`.
    pub fn new(due: Time, nonce: Nonce) -> RollCallState {
        let answers = BTreeMap::new();
        RollCallState {
            due,
            nonce,
            answers,
            required_position: None,
            leader: None,
            lost_commit: None,
            asker: None,
            borrowed: None,
        }
    }

    /// Borrows the configuration of a reply, if the sender is a voter in that configuration and has a more
    /// complete log than any earlier lender.
    fn borrow_from(&mut self, answer: &RollCallReply) {
        let is_best = self.borrowed.as_ref().is_none_or(|(best, _)| answer.end > *best);
        if is_best && answer.configuration.is_voter(answer.id) {
            self.borrowed = Some((answer.end, answer.configuration.clone()));
        }
    }
}

/// Reply of one server to a roll call.
#[derive(Debug, Clone)]
struct RollCallReply {
    id: ServerId,
    term: Term,
    /// Term and index of the last entry in the sender's log.
    end: (Term, Index),
    has_amnesia: bool,
    configuration: Configuration,
    is_committed: bool,
}

impl RollCallReply {
    /// Extracts the reply from a roll call message. Returns `None` if the message is not a reply.
    fn of(message: RequestVote) -> Option<RollCallReply> {
        let RollCall::Answer { has_amnesia, configuration, is_committed } = message.roll_call? else {
            return None;
        };
        let RequestVote { candidate: id, term, .. } = message;
        let end = (message.last_term, message.last_index);
        Some(RollCallReply { id, term, end, has_amnesia, configuration, is_committed })
    }
}

/// Whether each voter of `earlier` is also a voter of `later`.
fn keeps_voters(earlier: &Configuration, later: &Configuration) -> bool {
    earlier.voters().all(|voter| later.is_voter(voter.id))
}

impl Raft {
    /// Whether a roll call succeeded during the latest amnesia while no leader had been heard. Committed
    /// entries may have been lost in that case, so the caller warns the operator when the amnesia ends.
    pub fn may_have_lost_commits(&self) -> bool {
        self.may_have_lost_commits
    }

    /// Whether a log that ends at `end` (term and index) reaches the position that a roll call requires, so
    /// that no voter has a more complete log. Always false before a round has succeeded.
    pub(super) fn reaches_required_position(&self, end: (Term, Index)) -> bool {
        let floor = self.amnesia.as_ref().and_then(|amnesia| amnesia.roll.required_position);
        floor.is_some_and(|floor| end >= floor)
    }

    /// Whether this server has amnesia, and its durable log reaches the position that a roll call requires.
    pub(super) fn has_required_position(&self) -> bool {
        let index = self.persistence.persisted_index();
        self.amnesia.is_some()
            && self.log.term_at(index).is_some_and(|term| self.reaches_required_position((term, index)))
    }

    /// Returns the configuration whose voters a roll call polls: the borrowed configuration as long as the
    /// lender's log is more complete than the own log, and otherwise the own configuration.
    fn polled_configuration(&self) -> &Configuration {
        match self.amnesia.as_ref().and_then(|amnesia| amnesia.roll.borrowed.as_ref()) {
            Some((end, borrowed)) if *end > (self.log.last_term(), self.log.last_index()) => borrowed,
            _ => self.configurations.current(),
        }
    }

    /// Whether this server knows a configuration with several voters, and has no sign that the configuration
    /// is outdated. A leader that is not one of these voters would be such a sign.
    fn knows_voters(&self) -> bool {
        let roster = self.polled_configuration();
        let (_, current_leader) = self.role();
        let leader = self.amnesia.as_ref().map_or(current_leader, |amnesia| amnesia.roll.leader);
        roster.voters().count() > 1 && leader.is_none_or(|leader| roster.is_voter(leader))
    }

    /// Whether `knows_voters` holds and this server is itself one of the voters.
    fn is_polled_voter(&self) -> bool {
        self.knows_voters() && self.polled_configuration().is_voter(self.options.id)
    }

    /// Records a server that treats this server as a voter, because that server may have the configuration
    /// that this server has lost. Only a server that knows the position of its lost commit does this.
    pub(super) fn note_asker(&mut self, asker: &PeerIdentity) {
        if let Some(amnesia) = self.amnesia.as_mut().filter(|it| it.roll.lost_commit.is_some()) {
            amnesia.roll.asker = Some(asker.clone());
        }
    }

    /// Returns the time of the next round, or `None` if this server needs no roll call or has nobody to poll.
    pub(super) fn roll_call_deadline(&self) -> Option<Time> {
        let roll = &self.amnesia.as_ref()?.roll;
        let can_ask = self.is_polled_voter() || roll.asker.is_some();
        (can_ask && !self.has_required_position() && !self.persistence.has_failed()).then_some(roll.due)
    }

    /// Starts a round of the roll call if one is due. Replies to earlier rounds no longer count.
    pub(super) fn roll_call_tick(&mut self, out: &mut Outputs) {
        let is_due = self.roll_call_deadline().is_some_and(|due| due <= self.now);
        if !is_due {
            return;
        }
        let Some(amnesia) = &mut self.amnesia else { return };
        let roll = &mut amnesia.roll;
        roll.due = Time(self.now.0 + self.options.election_timeout_ms);
        roll.nonce = Nonce((roll.nonce.0 + 1) % Nonce::COUNT as u16);
        roll.answers.clear();
        let nonce = roll.nonce;
        let asker = roll.asker.take();
        let question = RequestVote { term: Term(0), ..self.roll_call_message(RollCall::Question, nonce) };
        let voters = self.polled_configuration().voters().map(|voter| (voter.id, &voter.address));
        let mut asked: BTreeMap<_, _> = voters.collect();
        if let Some(asker) = &asker {
            asked.insert(asker.id, &asker.address);
        }
        asked.remove(&self.options.id);
        for (id, address) in asked {
            self.send(id, address, Message::RequestVote(question.clone()), None, out);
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
            asks_log_end: Some(nonce),
            roll_call: Some(part),
        }
    }

    fn roll_call_answer(&self, nonce: Nonce) -> RequestVote {
        let configuration = self.polled_configuration().clone();
        let is_own = configuration == *self.configurations.current();
        let is_committed = is_own && self.configurations.current_index() <= self.known_commit();
        let answer = RollCall::Answer { has_amnesia: self.has_amnesia(), configuration, is_committed };
        self.roll_call_message(answer, nonce)
    }

    /// Handles a roll call message: replies to a request, or counts a reply.
    ///
    /// # Borrowing a configuration
    ///
    /// A server may have lost its configuration together with its log, and then does not know which voters to
    /// poll. If the server still knows the position of its last commit before the loss, it also polls any
    /// server that requests its vote. The server then *borrows* the configuration from a reply, under these
    /// rules:
    ///
    /// * A log that reaches the lost commit may lend its configuration.
    /// * A shorter log may name voters that were replaced long ago. So a shorter log lends its configuration
    ///   only if it is the most complete log of **all** voters that the server knows (`count_answer`).
    /// * Only a voter of a configuration may lend that configuration. The lender must be polled, because the
    ///   required position must cover the lender's log.
    /// * A server without amnesia borrows nothing, and so may reply with an older configuration. That reply
    ///   still counts if the log of that server is shorter than the most complete log.
    ///
    /// # Configurations that drop a voter
    ///
    /// A log that was restored from a backup may contain the demotion or removal of a voter that a later
    /// leader has overwritten. That voter then stayed a voter, and may have the last commits. So a server
    /// borrows a configuration that drops a voter only if the configuration is committed, or if the dropped
    /// voter has replied. For the same reason, a round fails if the configuration of any reply has an
    /// additional voter. The voter is missed only if no surviving configuration lists it.
    ///
    /// # Servers that do not reply
    ///
    /// A round cannot succeed while one of the voters is in any of these situations:
    ///
    /// * The voter has an empty directory. Its disk may merely not be mounted, and may still hold the newest
    ///   entries.
    /// * The voter follows a leader that is not a voter in the voter's own configuration. That configuration
    ///   is outdated, so the polling server may have lost later configurations and would miss the real
    ///   voters. An outdated configuration goes unnoticed only if each of its voters has lost the later
    ///   configurations or never had them, and also hears nothing from the real leader.
    /// * The voter runs C dqlite (Canonical's original C implementation), or a release without roll calls.
    ///   The request looks like a pre-vote with term 0, which these servers refuse without any effect.
    pub(super) fn receive_roll_call(&mut self, from: &PeerIdentity, message: RequestVote, out: &mut Outputs) {
        // While a snapshot is being installed, the log does not show which entries this server has.
        let Some(nonce) = message.asks_log_end.filter(|_| self.installation.is_none()) else { return };
        let Some(answer) = RollCallReply::of(message) else {
            self.note_asker(from);
            if self.knows_voters() && self.polled_configuration().contains(from.id) {
                let answer = Message::RequestVote(self.roll_call_answer(nonce));
                self.send(from.id, &from.address, answer, None, out);
            }
            return;
        };
        let misses_nobody =
            answer.is_committed || keeps_voters(self.polled_configuration(), &answer.configuration);
        let Some(amnesia) = self.amnesia.as_mut().filter(|it| it.roll.nonce == nonce) else { return };
        if misses_nobody && amnesia.roll.lost_commit.is_some_and(|lost| answer.end >= lost) {
            amnesia.roll.borrow_from(&answer);
        }
        if self.knows_voters() && self.polled_configuration().is_voter(from.id) {
            self.count_answer(answer, out);
        }
    }

    /// Records the reply of a voter. When all voters have replied, either borrows the configuration of the
    /// most complete log, if that configuration is a different one, or else sets the required position if the
    /// round succeeds.
    ///
    /// The voters must report the same configuration, with one exception. A voter without amnesia whose log
    /// is behind the most complete log may report another configuration, if all voters of that configuration
    /// are among the polled voters.
    fn count_answer(&mut self, answer: RollCallReply, out: &mut Outputs) {
        let own = RollCallReply::of(self.roll_call_answer(Nonce(0)));
        let roster = self.polled_configuration().clone();
        let Some(roll) = self.amnesia.as_mut().map(|amnesia| &mut amnesia.roll) else { return };
        if let Some(own) = own {
            roll.answers.insert(own.id, own);
        }
        roll.answers.insert(answer.id, answer);
        let answers = roster.voters().map(|voter| roll.answers.get(&voter.id).cloned());
        let Some(answers) = answers.collect::<Option<Vec<_>>>() else { return };
        let Some(best) = answers.iter().max_by_key(|answer| answer.end) else { return };
        if best.configuration != roster {
            for answer in answers.iter().filter(|answer| answer.configuration == best.configuration) {
                roll.borrow_from(answer);
            }
            return;
        }
        let lags = |it: &RollCallReply| !it.has_amnesia && it.end < best.end;
        let agrees = |it: &RollCallReply| {
            it.configuration == roster || lags(it) && keeps_voters(&it.configuration, &roster)
        };
        let amnesiacs = answers.iter().filter(|answer| answer.has_amnesia).count();
        let is_needed = amnesiacs >= 2 && answers.len() - amnesiacs < roster.quorum();
        if !is_needed || !answers.iter().all(agrees) || !roster.is_voter(self.options.id) {
            return;
        }
        let term = answers.iter().map(|answer| answer.term).fold(self.term, Term::max);
        // The position from any successful round is sufficient, so keep the lowest. A crash may have removed
        // the end of the log that an earlier round saw, and then no server could reach the earlier position.
        roll.required_position =
            Some(roll.required_position.map_or(best.end, |earlier| earlier.min(best.end)));
        self.may_have_lost_commits |= roll.leader.is_none();
        if term > self.term {
            self.set_term_and_vote(term, Some(self.options.id), out);
            self.become_follower(None, out);
        } else if self.voted_for.is_none() {
            self.set_term_and_vote(term, Some(self.options.id), out);
        }
    }
}

#[cfg(test)]
#[path = "roll_call_test.rs"]
mod tests;
