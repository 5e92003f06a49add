//! Tests of promotions that take long, and of other changes during such a promotion.

use super::*;
use crate::raft::tests::{answer, change, options, propose, start_of, started, step, voters};
use crate::raft::{Input, MembershipChange, Message, Seq};

const FAILURE: Output = Output::Complete { token: Token(2), result: Err(RaftRefusal::NoConnection) };

fn promote(token: u64, id: u64) -> Input {
    let change = MembershipChange::Assign { id: ServerId(id), role: RaftRole::Voter };
    Input::Change { token: Token(token), change }
}

/// Returns a sole voter with the spares 2 and 3 and a log of three entries, which is promoting server 2.
fn promoting() -> Raft {
    let mut raft = started(start_of(1, vec![change(1, &voters(&[1]))]));
    for id in [2, 3] {
        let change = MembershipChange::Add { id: ServerId(id), address: format!("s{id}") };
        step(&mut raft, Input::Change { token: Token(1), change });
        step(&mut raft, Input::Persisted { seq: Seq(id - 1) });
    }
    step(&mut raft, promote(2, 2));
    raft
}

/// Passes `input`, lets 40 s pass, and returns whether the promotion has failed then.
fn fails_after(raft: &mut Raft, input: Input) -> bool {
    step(raft, input);
    raft.now.0 += 40_000;
    step(raft, Input::Tick).contains(&FAILURE)
}

fn follower(raft: &mut Raft) -> &mut FollowerProgress {
    let StateData::Leader(leader) = &mut raft.state else { panic!("no leader") };
    leader.progress.get_mut(&ServerId(2)).unwrap()
}

#[test]
fn a_promotion_lasts_while_data_flows_and_fails_if_the_server_only_replies() {
    let mut raft = promoting();
    let flow = || Input::Contact { id: ServerId(2) };
    for progress in [flow(), flow(), answer(2, 0, 1), flow(), answer(2, 0, 2)] {
        assert!(!fails_after(&mut raft, progress));
    }
    assert!(fails_after(&mut raft, answer(2, 0, 2)));
}

#[test]
fn a_promotion_waits_for_the_installation_of_a_snapshot_but_not_for_ever() {
    let mut raft = promoting();
    let now = raft.now;
    follower(&mut raft).snapshot_started(now, Index(2));
    step(&mut raft, Input::SnapshotSent { to: ServerId(2), ok: true });
    let waits = (0..1000).take_while(|_| !fails_after(&mut raft, answer(2, 0, 0))).count();
    assert_eq!(waits as u64, (INSTALLATION_MS_MAX + STALL_MS_MAX) / 40_000);
}

#[test]
fn snapshots_that_keep_failing_are_no_progress() {
    let mut raft = promoting();
    follower(&mut raft).failed_snapshots = SNAPSHOT_FAILURES_MAX;
    assert!(!fails_after(&mut raft, Input::Contact { id: ServerId(2) }));
    assert!(fails_after(&mut raft, Input::Contact { id: ServerId(2) }));
}

#[test]
fn two_servers_catch_up_together_but_become_voters_one_after_the_other() {
    let mut raft = promoting();
    let voters = |raft: &Raft| raft.status().configuration.voters().count();
    step(&mut raft, promote(3, 3));
    step(&mut raft, promote(4, 3));
    step(&mut raft, answer(3, 0, 3));
    step(&mut raft, Input::Persisted { seq: Seq(3) });
    step(&mut raft, answer(2, 0, 4));
    assert_eq!(voters(&raft), 2, "the promotion of node 3 is not committed yet");
    let outputs = step(&mut raft, answer(3, 0, 4));
    for token in [Token(3), Token(4)] {
        assert!(outputs.contains(&Output::Complete { token, result: Ok(Index(4)) }));
    }
    step(&mut raft, answer(2, 0, 4));
    assert_eq!(voters(&raft), 3);
}

#[test]
fn the_promotion_of_a_server_that_stays_behind_fails_in_the_last_round() {
    let mut raft = promoting();
    for round in 1..=CATCH_UP_ROUNDS_MAX {
        let end = raft.log.last_index();
        step(&mut raft, propose(3, &[1]));
        raft.now.0 += options().election_timeout_ms;
        let has_failed = step(&mut raft, Input::Tick).contains(&FAILURE);
        assert_eq!(has_failed, round == CATCH_UP_ROUNDS_MAX, "round {round}");
        step(&mut raft, answer(2, 0, end.0));
    }
}

#[test]
fn a_server_that_has_the_whole_log_becomes_a_voter_only_once_it_has_disk_space() {
    let mut raft = promoting();
    let Input::Receive { from, message: Message::AppendEntriesResult(mut result) } = answer(2, 0, 3) else {
        panic!("another kind of answer")
    };
    result.features = result.features.with_space_low();
    step(&mut raft, Input::Receive { from, message: Message::AppendEntriesResult(result) });
    assert!(!raft.status().configuration.is_voter(ServerId(2)));
    step(&mut raft, answer(2, 0, 3));
    assert!(raft.status().configuration.is_voter(ServerId(2)));
}
