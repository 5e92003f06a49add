//! Record of elections from outside of the Raft core: whom this server has asked for votes, who answered, and
//! whom it has refused. It serves to explain why there is no leader.

use crate::config::PROBLEM_SIZE_MAX;
use crate::raft::message::{Message, RequestVote, RequestVoteResult};
use crate::raft::{Output, Raft, ServerId, Term, Time, VoteObstacle};
use std::collections::BTreeMap;

/// Latest election events of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elections {
    /// Latest requests of this server for votes.
    pub campaign: Option<Campaign>,
    /// Latest vote that this server has refused.
    pub refused: Option<Refused>,
    /// Reasons why messages of servers could not be used, until they send others.
    pub problems: BTreeMap<ServerId, String>,
    /// Latest request of another server for the vote of this one.
    request: Option<RequestVote>,
}

/// Requests for votes in one election or pre-vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Campaign {
    /// Time of the requests.
    pub at: Time,
    /// Term of the election.
    pub term: Term,
    is_pre_vote: bool,
    /// Servers that were asked, with their answers.
    pub asked: BTreeMap<ServerId, Option<Answer>>,
}

/// Answer to a request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// Whether the vote was granted.
    pub is_granted: bool,
    /// Term of the other server.
    pub term: Term,
}

/// Vote that this server has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused {
    /// Time of the refusal.
    pub at: Time,
    /// Server that asked.
    pub candidate: ServerId,
    /// Reason; `None` if it has passed meanwhile.
    pub why: Option<VoteObstacle>,
}

impl Elections {
    /// Notes a message before the core handles it.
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
            *answer = Some(Answer { is_granted: result.granted, term: result.term });
        }
    }

    /// Notes an output of the core.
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
        self.refused = Some(Refused { at: now, candidate, why });
    }

    /// Notes why a message of a server could not be used.
    pub fn note_problem(&mut self, id: ServerId, mut problem: String) {
        let end = (0..=PROBLEM_SIZE_MAX).rfind(|end| problem.is_char_boundary(*end));
        problem.truncate(end.unwrap_or(0));
        self.problems.insert(id, problem);
    }

    /// Forgets servers that are not in the cluster any more.
    pub fn retain(&mut self, is_member: impl Fn(ServerId) -> bool) {
        self.problems.retain(|id, _| is_member(*id));
    }
}
