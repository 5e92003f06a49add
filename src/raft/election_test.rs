//! Tests of how long a candidate waits for votes. Traces of whole elections are in `tests/raft/`.

use super::*;
use crate::raft::Input;
use crate::raft::tests::{change, receive, start_of, started, step, voters};

/// Creates the reply of a server to a request for a vote or pre-vote in term 2.
fn reply(id: u64, phase: CampaignPhase, granted: bool) -> Input {
    let result = RequestVoteResult {
        term: Term(2),
        granted,
        pre_vote: Some(phase == CampaignPhase::PreVote),
        supports_lease: true,
        log_lost: false,
        log_end: None,
    };
    receive(id, Message::RequestVoteResult(result))
}

fn pass(raft: &mut Raft, duration_ms: u64) {
    for now in raft.now.0..raft.now.0 + duration_ms {
        raft.step(Time(now + 1), Input::Tick, &mut Outputs::new()).unwrap();
    }
}

#[test]
fn a_candidate_waits_for_the_slow_vote_of_a_server_that_has_refused_its_pre_vote() {
    use CampaignPhase::{PreVote, Vote};
    // The refusal of S4 arrives before or after the quorum of pre-votes. S3 has failed.
    for order in [[4, 2, 5], [2, 5, 4]] {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2, 3, 4, 5]))]));
        raft.campaign_soon();
        while raft.status().state != ServerState::Candidate {
            pass(&mut raft, 1);
        }
        for id in order {
            step(&mut raft, reply(id, PreVote, id != 4));
        }
        for input in [Input::Persisted { seq: Seq(1) }, reply(2, Vote, false), reply(5, Vote, true)] {
            step(&mut raft, input);
        }
        pass(&mut raft, 1000);
        step(&mut raft, reply(4, Vote, true));
        assert_eq!((raft.status().state, raft.status().term), (ServerState::Leader, Term(2)), "{order:?}");
    }
}
