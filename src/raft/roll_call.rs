//! Roll call: the end of [`amnesia`](super::amnesia) when too few voters are left without it. Part of the
//! core.
//!
//! Amnesia ends with an entry that is committed without the server. That never happens if the other voters
//! are no quorum: all nodes were put back to a backup, or two of three have lost the end of their logs. Then
//! the most complete log that still exists is the best that anybody can serve.
//!
//! **Steps.** Once in an election timeout, a voter with amnesia asks all other voters for their term, the end
//! of their log, their configuration, and whether they have amnesia. A round counts if **all** of them answer
//! with its configuration, at least two voters have amnesia, and the rest is no quorum. The server then
//! enters the highest term that it has heard, and gives up its vote in it. The highest end of a log is its
//! *floor*. It votes for candidates that have reached the floor, and campaigns if it has reached it itself.
//! Its amnesia ends when it is elected, or follows a leader and has reached the floor.
//!
//! **The configuration may be lost with the log.** A server that knows its last commit before the loss also
//! asks whoever wants its vote. It *borrows* the configuration of a log that reaches that commit. A shorter
//! log may name voters that were replaced long ago, so it lends its configuration only if it is the most
//! complete one of **all** voters that the server knows. A server without amnesia borrows nothing, so its
//! answer also counts with the configuration of a shorter log. Only a voter of a configuration lends it,
//! because the floor must cover the lender's log.
//!
//! **A demotion or removal may have been overwritten** since the log with it was copied, and then that voter
//! may have the last commits. So a server borrows it only if it is committed or the voter has answered, and
//! no answer counts whose configuration has a further voter. If no configuration that is left has the voter,
//! it is missed.
//!
//! **Why this is safe.** While a quorum is without amnesia, no round counts, so one server that was put back
//! never votes. Otherwise, the answers return the nonce of the round, so they were sent after the server's
//! start. A candidate that has a forgotten vote had stored its term before, so the server never votes in that
//! term again, and refuses older leaders. A log that has reached the floor is as up-to-date as that of every
//! voter, so it has every committed entry that any of them still has. A leader that still counts a forgotten
//! acknowledgement is among these voters. So only entries that **no** voter has any more are lost. The owner
//! of the core warns of that, unless a leader was there.
//!
//! **Who does not answer**, so that the round does not count:
//!
//! * A server with an empty directory, whose disk may just not be mounted.
//! * A server whose leader is no voter in its configuration. The caller may have lost later configurations,
//!   and would miss the real voters. This goes unnoticed only if each voter of an old configuration has lost
//!   the later ones or never had them, and hears nothing from their leader.
//! * C and releases without roll calls. The question has term 0, which they refuse without any effect.

use super::input::Peer;
use super::message::{Message, Nonce, RequestVote, RollCall};
use super::output::Outputs;
use super::types::{Index, ServerId, Term, Time};
use super::{Configuration, Raft};
use std::collections::BTreeMap;

/// State of the roll calls of a server with amnesia.
#[derive(Debug, Clone)]
pub struct Roll {
    /// Time of the next round.
    due: Time,
    /// Nonce of the current round, and its answers.
    nonce: Nonce,
    answers: BTreeMap<ServerId, Answer>,
    /// Term and index of the end of the most complete log, once a round has counted.
    floor: Option<(Term, Index)>,
    /// Last leader that was heard.
    pub leader: Option<ServerId>,
    /// Term and index of the last commit that was noted before the log lost it.
    pub lost_commit: Option<(Term, Index)>,
    /// Last server that took this one for a voter.
    asker: Option<Peer>,
    /// Configuration of another log, with the end of that log.
    borrowed: Option<((Term, Index), Configuration)>,
}

impl Roll {
    pub fn new(due: Time, nonce: Nonce) -> Roll {
        let answers = BTreeMap::new();
        Roll {
            due,
            nonce,
            answers,
            floor: None,
            leader: None,
            lost_commit: None,
            asker: None,
            borrowed: None,
        }
    }

    /// Takes the configuration of an answer, if its sender votes there and has the most complete log so far.
    fn borrow_from(&mut self, answer: &Answer) {
        let is_best = self.borrowed.as_ref().is_none_or(|(best, _)| answer.end > *best);
        if is_best && answer.configuration.is_voter(answer.id) {
            self.borrowed = Some((answer.end, answer.configuration.clone()));
        }
    }
}

/// Answer of a server to a roll call.
#[derive(Debug, Clone)]
struct Answer {
    id: ServerId,
    term: Term,
    /// Term and index of the end of its log.
    end: (Term, Index),
    has_amnesia: bool,
    configuration: Configuration,
    is_committed: bool,
}

impl Answer {
    /// Returns `None` for a question.
    fn of(message: RequestVote) -> Option<Answer> {
        let RollCall::Answer { has_amnesia, configuration, is_committed } = message.roll_call? else {
            return None;
        };
        let RequestVote { candidate: id, term, .. } = message;
        let end = (message.last_term, message.last_index);
        Some(Answer { id, term, end, has_amnesia, configuration, is_committed })
    }
}

/// Whether each voter of `earlier` is also one of `later`.
fn keeps_voters(earlier: &Configuration, later: &Configuration) -> bool {
    earlier.voters().all(|voter| later.is_voter(voter.id))
}

impl Raft {
    /// Whether the last amnesia has ended by a roll call without a leader, so that commits may be lost.
    pub fn was_put_back(&self) -> bool {
        self.was_put_back
    }

    /// Whether a roll call has shown that no voter has a more complete log than one with this end.
    pub(super) fn reaches_floor(&self, end: (Term, Index)) -> bool {
        let floor = self.amnesia.as_ref().and_then(|amnesia| amnesia.roll.floor);
        floor.is_some_and(|floor| end >= floor)
    }

    /// Whether that is true of the durable log of this server.
    pub(super) fn has_reached_floor(&self) -> bool {
        let index = self.persistence.persisted_index();
        self.amnesia.is_some()
            && self.log.term_at(index).is_some_and(|term| self.reaches_floor((term, index)))
    }

    /// Returns the borrowed configuration until the own log is as complete, and otherwise the own one.
    fn roster(&self) -> &Configuration {
        match self.amnesia.as_ref().and_then(|amnesia| amnesia.roll.borrowed.as_ref()) {
            Some((end, borrowed)) if *end > (self.log.last_term(), self.log.last_index()) => borrowed,
            _ => self.configurations.current(),
        }
    }

    /// Whether this server knows several voters, and nothing says that these are outdated.
    fn knows_voters(&self) -> bool {
        let roster = self.roster();
        let (_, current_leader) = self.role();
        let leader = self.amnesia.as_ref().map_or(current_leader, |amnesia| amnesia.roll.leader);
        roster.voters().count() > 1 && leader.is_none_or(|leader| roster.is_voter(leader))
    }

    /// Whether it is also one of them.
    fn is_on_roll(&self) -> bool {
        self.knows_voters() && self.roster().is_voter(self.options.id)
    }

    /// Notes a server that asks this one as a voter, because it may have the configuration that was lost.
    pub(super) fn note_asker(&mut self, asker: &Peer) {
        if let Some(amnesia) = self.amnesia.as_mut().filter(|it| it.roll.lost_commit.is_some()) {
            amnesia.roll.asker = Some(asker.clone());
        }
    }

    pub(super) fn roll_call_deadline(&self) -> Option<Time> {
        let roll = &self.amnesia.as_ref()?.roll;
        let can_ask = self.is_on_roll() || roll.asker.is_some();
        (can_ask && !self.has_reached_floor() && !self.persistence.has_failed()).then_some(roll.due)
    }

    /// Begins a round, if one is due.
    pub(super) fn roll_call_tick(&mut self, out: &mut Outputs) {
        let is_due = self.roll_call_deadline().is_some_and(|due| due <= self.now);
        let Some(roll) = self.amnesia.as_mut().filter(|_| is_due).map(|it| &mut it.roll) else { return };
        roll.due = Time(self.now.0 + self.options.election_timeout_ms);
        roll.nonce = Nonce((roll.nonce.0 + 1) % Nonce::COUNT as u16);
        roll.answers.clear();
        let nonce = roll.nonce;
        let asker = roll.asker.take();
        let question = RequestVote { term: Term(0), ..self.roll_call_message(RollCall::Question, nonce) };
        let voters = self.roster().voters().map(|voter| (voter.id, &voter.address));
        let mut asked: BTreeMap<_, _> = voters.collect();
        asked.extend(asker.iter().map(|asker| (asker.id, &asker.address)));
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
        let configuration = self.roster().clone();
        let is_own = configuration == *self.configurations.current();
        let is_committed = is_own && self.configurations.current_index() <= self.known_commit();
        let answer = RollCall::Answer { has_amnesia: self.has_amnesia(), configuration, is_committed };
        self.roll_call_message(answer, nonce)
    }

    /// Handles a question or an answer.
    pub(super) fn receive_roll_call(&mut self, from: &Peer, message: RequestVote, out: &mut Outputs) {
        // During an installation the log does not tell which entries this server has.
        let Some(nonce) = message.asks_log_end.filter(|_| self.installation.is_none()) else { return };
        let Some(answer) = Answer::of(message) else {
            self.note_asker(from);
            if self.knows_voters() && self.roster().contains(from.id) {
                let answer = Message::RequestVote(self.roll_call_answer(nonce));
                self.send(from.id, &from.address, answer, None, out);
            }
            return;
        };
        let misses_nobody = answer.is_committed || keeps_voters(self.roster(), &answer.configuration);
        let Some(amnesia) = self.amnesia.as_mut().filter(|it| it.roll.nonce == nonce) else { return };
        if misses_nobody && amnesia.roll.lost_commit.is_some_and(|lost| answer.end >= lost) {
            amnesia.roll.borrow_from(&answer);
        }
        if self.knows_voters() && self.roster().is_voter(from.id) {
            self.count_answer(answer, out);
        }
    }

    /// Notes the answer of a voter. After the last one, it borrows a later configuration, or sets the floor
    /// if the round counts.
    fn count_answer(&mut self, answer: Answer, out: &mut Outputs) {
        let own = Answer::of(self.roll_call_answer(Nonce(0)));
        let roster = self.roster().clone();
        let Some(roll) = self.amnesia.as_mut().map(|amnesia| &mut amnesia.roll) else { return };
        roll.answers.extend(own.into_iter().chain([answer]).map(|answer| (answer.id, answer)));
        let answers = roster.voters().map(|voter| roll.answers.get(&voter.id).cloned());
        let Some(answers) = answers.collect::<Option<Vec<_>>>() else { return };
        let Some(best) = answers.iter().max_by_key(|answer| answer.end) else { return };
        if best.configuration != roster {
            for answer in answers.iter().filter(|answer| answer.configuration == best.configuration) {
                roll.borrow_from(answer);
            }
            return;
        }
        let lags = |it: &Answer| !it.has_amnesia && it.end < best.end;
        let agrees =
            |it: &Answer| it.configuration == roster || lags(it) && keeps_voters(&it.configuration, &roster);
        let amnesiacs = answers.iter().filter(|answer| answer.has_amnesia).count();
        let is_needed = amnesiacs >= 2 && answers.len() - amnesiacs < roster.quorum();
        if !is_needed || !answers.iter().all(agrees) || !roster.is_voter(self.options.id) {
            return;
        }
        let term = answers.iter().map(|answer| answer.term).fold(self.term, Term::max);
        // Each round that counts is sufficient. A crash may have taken the end of an earlier one away.
        roll.floor = roll.floor.into_iter().chain([best.end]).min();
        self.was_put_back |= roll.leader.is_none();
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
