//! Each cause of a missing leader, as the explanation must name it.

use super::*;
use crate::node::report::elections::{Elections, RefusedVote};
use crate::node::testing::{configuration, core_options};
use crate::raft::message::{Message, RequestVote, RequestVoteResult};
use crate::raft::{Index, Output, Raft, Term};
use std::sync::Arc;

const NOW: Time = Time(100_000);

/// Returns the view of server 1 in a cluster with these roles, which has had no leader for 20 seconds.
fn leaderless(roles: &[RaftRole]) -> RaftView {
    RaftView {
        own: ServerId(1),
        term: Term(4),
        configuration: Arc::new(configuration(roles)),
        leaderless_since: Time(80_000),
        next_campaign: Some(Time(101_500)),
        ..RaftView::default()
    }
}

/// Returns a core that is only good for being asked.
fn core() -> Raft {
    Raft::new(core_options(), 1)
}

/// Returns the record of a server that has asked servers 2 and 3 for their votes.
fn asked() -> Elections {
    let mut elections = Elections::default();
    for id in [2, 3] {
        let request = RequestVote {
            term: Term(5),
            candidate: ServerId(1),
            last_index: Index(9),
            last_term: Term(4),
            disrupt_leader: false,
            pre_vote: true,
            supports_lease: true,
            is_forced: false,
            asks_log_end: None,
            roll_call: None,
        };
        let message = Message::RequestVote(request);
        let output = Output::Send { to: ServerId(id), address: String::new(), message, after: None };
        elections.sent(&core(), &output, Time(99_500));
    }
    elections
}

fn answer(elections: &mut Elections, from: u64, granted: bool, term: u64) {
    let result = RequestVoteResult {
        term: Term(term),
        granted,
        pre_vote: Some(true),
        supports_lease: true,
        log_lost: false,
        log_end: None,
    };
    elections.received(ServerId(from), &Message::RequestVoteResult(result));
}

#[track_caller]
fn assert_says(view: &RaftView, fault: Option<&str>, expected: &[&str]) {
    let text = Facts { view, fault: fault.map(str::to_owned), now: NOW }.explain().text();
    for part in expected {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

#[test]
fn dead_servers_and_wrong_addresses_are_named_with_the_error_of_the_connection() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.elections = asked();
    view.unreachable.insert(ServerId(2), "no connection to b:1: Connection refused".into());
    view.unreachable.insert(ServerId(3), "no connection to c:1: unknown host".into());
    view.heard.insert(ServerId(2), Time(79_000));
    assert_says(
        &view,
        None,
        &[
            "There has been no leader for 20.0 s, in term 4.",
            "It asked for votes 0.5 s ago: node 2",
            "Node 2 did not answer: no connection to b:1: Connection refused.",
            "Node 3 did not answer: no connection to c:1: unknown host.",
            "Last messages: node 2 21.0 s ago, node 3 never.",
            "It needs 2 of 3 votes, has 1 with its own, and asks again in 1.5 s.",
        ],
    );
}

#[test]
fn a_network_that_is_cut_in_one_direction_is_recognised_by_the_messages_that_arrive() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.elections = asked();
    view.heard.insert(ServerId(2), Time(99_900));
    assert_says(
        &view,
        None,
        &["Node 2 did not answer, although its messages arrive", "Node 3 did not answer: its"],
    );
}

#[test]
fn refusals_have_their_reason_as_far_as_it_is_known() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.elections = asked();
    answer(&mut view.elections, 2, false, 9);
    answer(&mut view.elections, 3, true, 5);
    assert_says(
        &view,
        None,
        &["Node 2 refused: it knows of the newer term 9.", "Node 3 agreed.", "has 2 with"],
    );
    answer(&mut view.elections, 2, false, 5);
    assert_says(&view, None, &["Node 2 refused:", "may have removed this one"]);
    for (why, expected) in [
        (VoteObstacle::HasVoted(ServerId(1)), "it has voted for node 1 in that term"),
        (VoteObstacle::NewerLog, "its own log is newer"),
        (VoteObstacle::HasLeader, "it still had a leader"),
        (VoteObstacle::Amnesia, "its directory is new, damaged or replaced"),
    ] {
        let at = Time(99_000);
        let candidate = ServerId(3);
        view.elections.refused = Some(RefusedVote { at, candidate, why: Some(why) });
        assert_says(&view, None, &["It refused its own vote to node 3 1.0 s ago", expected]);
    }
}

#[test]
fn messages_of_a_former_leader_do_not_hide_why_a_roll_call_fails() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.leader = Some(ServerId(2));
    view.heard.insert(ServerId(2), NOW);
    assert_says(&view, None, &["leads in term 4."]);
    view.roll_call_obstacle = Some(RollCallObstacle::CommitMissing(ServerId(2), Index(10)));
    assert_says(&view, None, &["led in term 4.", "which no log has any more", "run `dqlite recover`"]);
}

#[test]
fn a_vote_that_does_not_count_after_a_recovery_has_its_remedy() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.uncounted_voter = Some(ServerId(2));
    assert_says(&view, None, &["It does not count the vote of node 2", "run `dqlite recover`"]);
}

#[test]
fn messages_of_another_release_that_cannot_be_read_are_a_reason() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.elections = asked();
    view.elections.note_problem(ServerId(2), "unknown type 99 of a message".into());
    assert_says(&view, None, &["Node 2 did not answer: unknown type 99 of a message."]);
}

#[test]
fn a_server_that_may_not_lead_says_why() {
    let mut view = leaderless(&[RaftRole::Standby, RaftRole::Voter]);
    view.campaign_obstacle = Some(CampaignObstacle::NoVoter);
    assert_says(&view, None, &["because it is no voter. Voters: node 2", "It waits for a leader."]);
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.campaign_obstacle = Some(CampaignObstacle::Amnesia);
    assert_says(&view, None, &["its directory is new, damaged or replaced"]);
    view.own = ServerId(7);
    assert_says(&view, None, &["does not have it", "It was removed", "It waits for a leader that adds it."]);
    assert_says(&leaderless(&[]), None, &["This node is in no cluster"]);
}

#[test]
fn problems_of_the_own_machine_are_told_first() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    assert_says(
        &view,
        Some("sync log: I/O error"),
        &["has stopped working: sync log: I/O error.", "a restart"],
    );
    view.paused = Some((Time(98_000), 31_000));
    assert_says(&view, None, &["This process did not run for 31 s until 2.0 s ago"]);
    view.is_disk_full = true;
    assert_says(&view, None, &["It waits for space on its disk."]);
}

#[test]
fn a_server_with_an_active_leader_says_only_that() {
    let mut view = leaderless(&[RaftRole::Voter; 3]);
    view.leader = Some(ServerId(2));
    view.heard.insert(ServerId(2), Time(99_000));
    let explain = |view: &RaftView| Facts { view, fault: None, now: NOW }.explain();
    assert!(explain(&view).text().starts_with("Node 2 at "), "{:?}", explain(&view));
    view.heard.insert(ServerId(2), Time(90_000));
    assert_says(&view, None, &["led in term 4, but has sent nothing for 10.0 s."]);
    view.state = ServerState::Leader;
    view.is_transferring = true;
    assert_eq!(explain(&view).text(), "This node leads in term 4 and hands the leadership over.");
    let spare = explain(&leaderless(&[RaftRole::Spare, RaftRole::Voter]));
    assert_eq!(spare.text(), "This node is a spare, which leaders do not contact.");
}
