use super::*;
use crate::raft::message::{AppendEntries, AppendEntriesResult, Features, InstallSnapshot};
use crate::raft::tests::{
    answer, change, command, force_leader, options, receive, start_of, started, step, voters,
};
use crate::raft::types::Stamp;
use crate::raft::{Input, Message, Seq, SnapshotData, SnapshotPoint, Start, StoredLog};
use bytes::Bytes;

/// Size of a command of these tests with its header, in bytes.
const COMMAND_SIZE: u64 = 8 + 16;

/// Creates the start in term 1 of a server whose log has a configuration of these voters and a command.
fn start_among(ids: &[u64]) -> Start {
    start_of(1, vec![change(1, &voters(ids)), command(1, 7)])
}

#[test]
fn a_server_reports_the_options_with_which_it_was_started() {
    let raft = started(start_among(&[1, 2]));
    assert_eq!(raft.address(), options().address);
    assert_eq!(raft.election_timeout_ms(), options().election_timeout_ms);
}

#[test]
fn a_leader_reports_how_much_each_server_lacks_and_whether_it_is_a_c_server() {
    let mut raft = started(start_among(&[1, 2, 3, 4]));
    assert_eq!(raft.replication(), []);
    force_leader(&mut raft);
    step(&mut raft, Input::Tick);
    step(&mut raft, answer(2, 0, 1));
    let of_c = AppendEntriesResult {
        term: Term(1),
        rejected: Index(0),
        last_index: Index(2),
        features: Features(0),
    };
    step(&mut raft, receive(3, Message::AppendEntriesResult(of_c)));
    let server = |id, matched, lag_size, is_c| Replication {
        id: ServerId(id),
        match_index: Index(matched),
        lag_size: Some(lag_size),
        is_c,
        transfer: None,
    };
    let whole = voters(&[1, 2, 3, 4]).encoded_len() as u64 + 16 + COMMAND_SIZE;
    let expected =
        [server(2, 1, COMMAND_SIZE, Some(false)), server(3, 2, 0, Some(true)), server(4, 0, whole, None)];
    assert_eq!(raft.replication(), expected);
}

#[test]
fn the_lag_is_added_up_only_for_a_limited_number_of_entries() {
    let mut start = start_among(&[1, 2, 3]);
    start.log.entries.resize(2 + LAG_ENTRIES_MAX as usize, command(1, 7));
    let mut raft = started(start);
    force_leader(&mut raft);
    step(&mut raft, answer(2, 0, 2));
    step(&mut raft, answer(3, 0, 1));
    let lags: Vec<_> = raft.replication().iter().map(|server| server.lag_size).collect();
    assert_eq!(lags, [Some(LAG_ENTRIES_MAX * COMMAND_SIZE), None]);
}

#[test]
fn a_leader_reports_how_servers_catch_up_and_no_lag_that_reaches_before_its_log() {
    let configuration = voters(&[1, 2, 3, 4]);
    let snapshot =
        SnapshotPoint { index: Index(4), term: Term(1), configuration, configuration_index: Index(1) };
    let log = StoredLog::new(Index(5), vec![command(1, 7)]);
    let mut raft = started(Start { snapshot: Some(snapshot), log, ..start_of(1, Vec::new()) });
    force_leader(&mut raft);
    raft.commit_index = Index(5);
    step(&mut raft, Input::Applied { index: Index(5) });
    step(&mut raft, Input::Tick);
    step(&mut raft, answer(2, 5, 4));
    step(&mut raft, answer(3, 5, 1));
    let servers: Vec<_> =
        raft.replication().iter().map(|server| (server.transfer, server.lag_size)).collect();
    assert_eq!(servers, [(Some(CatchUp::ReadBack), None), (Some(CatchUp::Snapshot), None), (None, None)]);
}

/// Creates a request of server 2 in term 3, with the log of [`start_among`].
fn request() -> RequestVote {
    RequestVote {
        term: Term(3),
        candidate: ServerId(2),
        last_index: Index(2),
        last_term: Term(1),
        disrupt_leader: false,
        pre_vote: false,
        supports_lease: true,
        is_forced: false,
        asks_log_end: None,
        roll_call: None,
    }
}

#[test]
fn a_server_tells_why_it_refuses_its_vote() {
    let mut raft = started(Start { term: Term(2), voted_for: Some(ServerId(3)), ..start_among(&[1, 2, 3]) });
    assert_eq!(raft.vote_obstacle(&request()), Some(VoteObstacle::MayHaveLeader));
    assert_eq!(raft.vote_obstacle(&RequestVote { disrupt_leader: true, ..request() }), None);
    raft.now.0 += options().election_timeout_ms;
    let cases = [
        (request(), None),
        (RequestVote { term: Term(1), ..request() }, Some(VoteObstacle::NewerTerm(Term(2)))),
        (RequestVote { last_index: Index(1), ..request() }, Some(VoteObstacle::NewerLog)),
        (RequestVote { term: Term(2), ..request() }, Some(VoteObstacle::HasVoted(ServerId(3)))),
        (RequestVote { term: Term(2), candidate: ServerId(3), ..request() }, None),
        (RequestVote { term: Term(2), pre_vote: true, ..request() }, None),
    ];
    for (request, obstacle) in cases {
        assert_eq!(raft.vote_obstacle(&request), obstacle, "{request:?}");
    }
    force_leader(&mut raft);
    assert_eq!(raft.vote_obstacle(&request()), Some(VoteObstacle::HasLeader));
}

#[test]
fn amnesia_and_an_installation_are_reported_as_obstacles_to_votes_and_campaigns() {
    let request = RequestVote { disrupt_leader: true, ..request() };
    let raft = started(Start { has_amnesia: true, ..start_among(&[1, 2]) });
    assert_eq!(raft.vote_obstacle(&request), Some(VoteObstacle::Amnesia));
    assert_eq!(raft.campaign_obstacle(), Some(CampaignObstacle::Amnesia));

    let mut raft = started(start_among(&[1, 2]));
    let snapshot = InstallSnapshot {
        term: Term(1),
        last_index: Index(9),
        last_term: Term(1),
        configuration_index: Index(1),
        configuration: voters(&[1, 2]),
        data: SnapshotData::new(Bytes::new()),
    };
    step(&mut raft, receive(2, Message::InstallSnapshot(snapshot)));
    assert_eq!(raft.vote_obstacle(&request), Some(VoteObstacle::Installing));
    assert_eq!(raft.campaign_obstacle(), Some(CampaignObstacle::Installing));
}

#[test]
fn a_server_tells_why_it_does_not_campaign() {
    assert_eq!(started(start_among(&[2, 3])).campaign_obstacle(), Some(CampaignObstacle::NoVoter));
    let mut raft = started(start_among(&[1, 2]));
    assert_eq!(raft.campaign_obstacle(), None);
    let append = AppendEntries {
        term: Term(1),
        prev_index: Index(2),
        prev_term: Term(1),
        leader_commit: Index(1),
        entries: vec![command(1, 8)],
        stamp: Stamp(1),
    };
    step(&mut raft, receive(2, Message::AppendEntries(append)));
    assert_eq!(raft.campaign_obstacle(), Some(CampaignObstacle::Writing));
    step(&mut raft, Input::DiskFailed { seq: Seq(1) });
    assert_eq!(raft.campaign_obstacle(), Some(CampaignObstacle::DiskFailed));
}
