//! Records the latest vote requests and replies of a server, so that the server can explain to an operator
//! why there is no leader.
//!
//! The Raft state machine keeps only what it needs for correctness. It does not remember which server refused
//! a vote, or why it refused a vote itself. [`Elections`] watches the messages that enter and leave the state
//! machine, and keeps these details: whom this server last asked for votes, what each of them replied, and
//! which request this server last refused. [`explanation`](super::explanation) turns the record into
//! sentences. The record has no influence on Raft.

use crate::config::PROBLEM_SIZE_MAX;
use crate::raft::message::{Message, RequestVote, RequestVoteResult};
use crate::raft::{Output, Raft, ServerId, Term, Time, VoteObstacle};
use std::collections::BTreeMap;

/// The latest election activity of one server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elections {
    /// This server's latest election or pre-vote.
    pub campaign: Option<Campaign>,
    /// The latest vote request that this server has refused.
    pub refused: Option<RefusedVote>,
    /// For each server, why its last message could not be used. A usable message from that server clears the
    /// entry.
    pub problems: BTreeMap<ServerId, String>,
    /// The latest vote request that this server has received, kept in order to find the reason if it is
    /// refused.
    request: Option<RequestVote>,
}

/// The vote requests that this server has sent in one election or pre-vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Campaign {
    /// Time at which the requests were sent.
    pub at: Time,
    /// Term of the election.
    pub term: Term,
    is_pre_vote: bool,
    /// The servers that were asked, each with its reply if one has arrived.
    pub asked: BTreeMap<ServerId, Option<VoteReply>>,
}

/// Another server's reply to a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteReply {
    /// Whether the vote was granted.
    pub is_granted: bool,
    /// Term of the replying server.
    pub term: Term,
}

/// A vote request that this server has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusedVote {
    /// Time of the refusal.
    pub at: Time,
    /// Server that asked for the vote.
    pub candidate: ServerId,
    /// Reason for the refusal, or `None` if the reason did not apply any more when it was looked up.
    pub why: Option<VoteObstacle>,
}

impl Elections {
    /// Records an incoming message. Must be called before the Raft core handles the message.
    pub fn received(&mut self, from: ServerId, message: &Message) {
        self.problems.remove(&from);
        match message {
            Message::RequestVote(request) => self.request = Some(request.clone()),
            Message::RequestVoteResult(result) => self.note_answer(from, result),
            _ => {}
        }
    }

    fn note_answer(&mut self, from: ServerId, result: &RequestVoteResult) {
        let Some(campaign) = &mut self.campaign else { return };
        let answers_this = result.pre_vote.is_none_or(|is_pre_vote| is_pre_vote == campaign.is_pre_vote);
        if result.log_lost || result.log_end.is_some() || !answers_this {
            return;
        }
        if let Some(answer) = campaign.asked.get_mut(&from) {
            *answer = Some(VoteReply { is_granted: result.granted, term: result.term });
        }
    }

    /// Records an output of the Raft core, if the output sends a vote request or refuses a vote.
    #[inline]
    pub fn sent(&mut self, core: &Raft, output: &Output, now: Time) {
        match output {
            Output::Send { to, message: Message::RequestVote(request), .. } => {
                self.note_request(*to, request, now);
            }
            Output::Send { to, message: Message::RequestVoteResult(result), .. }
                if !result.granted && result.log_end.is_none() && !result.log_lost =>
            {
                self.note_refusal(core, *to, now);
            }
            _ => {}
        }
    }

    fn note_request(&mut self, to: ServerId, request: &RequestVote, now: Time) {
        if request.asks_log_end.is_some() {
            return;
        }
        let is_same = |campaign: &&mut Campaign| {
            (campaign.at, campaign.term, campaign.is_pre_vote) == (now, request.term, request.pre_vote)
        };
        if let Some(campaign) = self.campaign.as_mut().filter(is_same) {
            campaign.asked.insert(to, None);
            return;
        }
        let asked = BTreeMap::from([(to, None)]);
        self.campaign = Some(Campaign { at: now, term: request.term, is_pre_vote: request.pre_vote, asked });
    }

    fn note_refusal(&mut self, core: &Raft, candidate: ServerId, now: Time) {
        let request = self.request.take_if(|request| request.candidate == candidate);
        let why = request.and_then(|request| core.vote_obstacle(&request));
        self.refused = Some(RefusedVote { at: now, candidate, why });
    }

    /// Records why a message from the server `id` could not be used. The text is cut to [`PROBLEM_SIZE_MAX`]
    /// bytes.
    pub fn note_problem(&mut self, id: ServerId, mut problem: String) {
        let end = (0..=PROBLEM_SIZE_MAX).rfind(|end| problem.is_char_boundary(*end));
        problem.truncate(end.unwrap_or(0));
        self.problems.insert(id, problem);
    }

    /// Forgets the problems of the servers that have left the cluster.
    pub fn retain(&mut self, is_member: impl Fn(ServerId) -> bool) {
        self.problems.retain(|id, _| is_member(*id));
    }
}
