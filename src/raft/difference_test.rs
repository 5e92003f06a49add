use super::*;
use crate::raft::message::Features;
use crate::raft::tests::{answer, change, command, force_leader, receive, start_of, started, step, voters};
use crate::raft::types::Stamp;
use crate::raft::{Entry, Input, Message, Output};

const AWAY: ServerId = ServerId(3);

/// Returns a log of 30 entries, in which a command counts with 24 bytes.
fn entries() -> Vec<Entry> {
    [change(1, &voters(&[1, 2, 3]))].into_iter().chain((2..=30).map(|n| command(1, n))).collect()
}

/// Returns a leader that has applied 30 entries, and has dropped the 10 of its snapshot.
fn leader() -> Raft {
    let mut raft = started(start_of(1, entries())).with_differences(100);
    force_leader(&mut raft);
    step(&mut raft, answer(2, 0, 30));
    raft.applied_index = Index(30);
    raft.settled_index = Index(30);
    raft.log.set_snapshot(Index(10), Term(1));
    raft.log.drop_through(Index(10));
    raft
}

/// Passes an answer of the server that was away.
fn reply(raft: &mut Raft, rejected: u64, last_index: u64) -> Outputs {
    let features = Features::lease(Stamp(0)).with_differences();
    let result = AppendEntriesResult {
        term: Term(1),
        rejected: Index(rejected),
        last_index: Index(last_index),
        features,
    };
    step(raft, receive(AWAY.0, Message::AppendEntriesResult(result)))
}

fn choose(raft: &mut Raft, by_difference: bool) -> Outputs {
    step(raft, Input::CloseGap { id: AWAY, by_difference })
}

/// Returns the index of the snapshot among the outputs, and whether it is a difference.
fn snapshot_in(outputs: Outputs) -> Option<(u64, bool)> {
    outputs.into_iter().find_map(|output| match output {
        Output::SendSnapshot { index, is_difference, .. } => Some((index.0, is_difference)),
        _ => None,
    })
}

#[test]
fn the_owner_chooses_between_a_long_log_and_a_difference() {
    for by_difference in [false, true] {
        let mut raft = leader();
        assert_eq!(reply(&mut raft, 30, 20), []);
        assert_eq!(raft.gap(AWAY), Some(LogGap::InLog { after: Index(20), log_bytes: 240 }));
        let outputs = choose(&mut raft, by_difference);
        assert_eq!(outputs.iter().any(|output| matches!(output, Output::ReadEntries { .. })), !by_difference);
        assert_eq!(snapshot_in(outputs), by_difference.then_some((30, true)));
    }
}

#[test]
fn a_follower_that_lacks_little_or_is_needed_for_the_quorum_gets_the_log() {
    let mut raft = leader();
    reply(&mut raft, 30, 26);
    assert_eq!(raft.gap(AWAY), None);
    let mut raft = leader();
    step(&mut raft, Input::PeerUnreachable { id: ServerId(2) });
    reply(&mut raft, 30, 20);
    assert_eq!(raft.gap(AWAY), None);
}

#[test]
fn what_was_written_during_a_difference_follows_as_log() {
    let mut raft = leader();
    raft.settled_index = Index(20);
    reply(&mut raft, 30, 5);
    assert_eq!(snapshot_in(choose(&mut raft, true)), Some((20, true)));
    raft.settled_index = Index(30);
    raft.now = Time(2000);
    step(&mut raft, Input::SnapshotSent { to: AWAY, ok: true });
    reply(&mut raft, 0, 20);
    assert_eq!(raft.gap(AWAY), None);
}

#[test]
fn the_file_is_sent_if_either_server_has_no_differences() {
    assert_eq!(snapshot_in(step(&mut leader(), answer(AWAY.0, 30, 5))), Some((10, false)));
    let mut raft = leader();
    raft.difference_log_bytes_min = None;
    assert_eq!(snapshot_in(reply(&mut raft, 30, 5)), Some((10, false)));
}

#[test]
fn the_file_is_sent_if_the_owner_declines_a_difference_and_the_log_is_gone() {
    let mut raft = leader();
    reply(&mut raft, 30, 5);
    assert_eq!(raft.gap(AWAY), Some(LogGap::BeyondLog));
    assert_eq!(snapshot_in(choose(&mut raft, false)), Some((10, false)));
}

#[test]
fn after_repeated_failures_the_file_or_the_log_is_sent() {
    for (stored, fallback) in [(5, Some((10, false))), (20, None)] {
        let mut raft = leader();
        for _ in 0..ATTEMPTS_MAX {
            reply(&mut raft, 30, stored);
            assert_eq!(snapshot_in(choose(&mut raft, true)), Some((30, true)));
            step(&mut raft, Input::SnapshotSent { to: AWAY, ok: false });
            raft.now = Time(raft.now.0 + 10_000);
        }
        assert_eq!(snapshot_in(reply(&mut raft, 30, stored)), fallback);
        assert_eq!(raft.gap(AWAY), None);
    }
}

#[test]
fn a_restarted_follower_commits_what_it_knew_if_the_difference_goes_beyond_that() {
    let mut start = start_of(1, entries());
    start.recorded_commits.committed = Some((Index(25), Term(1)));
    let raft = started(start);
    assert_eq!(raft.commit_before_difference(Index(99)), Some((Index(25), Term(1))));
    assert_eq!(raft.commit_before_difference(Index(25)), None);
}

/// Lets `duration_ms` pass in heartbeat intervals, and calls `each` before every tick. Returns the number of
/// messages that the ticks have sent to the server that was away.
fn pass(raft: &mut Raft, duration_ms: u64, each: impl Fn(&mut Raft)) -> usize {
    let end = Time(raft.now.0 + duration_ms);
    let mut sent = 0;
    while raft.now < end {
        raft.now = Time(raft.now.0 + raft.options.heartbeat_timeout_ms);
        each(raft);
        let outputs = step(raft, Input::Tick);
        sent += outputs.iter().filter(|output| matches!(output, Output::Send { to: AWAY, .. })).count();
    }
    sent
}

fn awaits_installation(raft: &Raft) -> bool {
    let StateData::Leader(leader) = &raft.state else { panic!("the leader has stepped down") };
    matches!(leader.progress[&AWAY].mode, ReplicationMode::Snapshot { .. })
}

#[test]
fn a_snapshot_for_a_voter_of_the_quorum_times_out_only_without_progress() {
    let timeout_ms = crate::config::INSTALL_SNAPSHOT_TIMEOUT_MS;
    let mut raft = leader();
    reply(&mut raft, 30, 5);
    choose(&mut raft, true);
    let queued = pass(&mut raft, 10 * timeout_ms, |raft| drop(step(raft, Input::Contact { id: AWAY })));
    assert!(awaits_installation(&raft), "the bytes flow");
    assert_eq!(queued, 0, "heartbeats pile up behind the snapshot");
    step(&mut raft, Input::SnapshotSent { to: AWAY, ok: true });
    pass(&mut raft, 10 * timeout_ms, |raft| drop(reply(raft, 0, 0)));
    assert!(awaits_installation(&raft), "the follower installs");
    pass(&mut raft, timeout_ms, |raft| drop(step(raft, answer(2, 0, 30))));
    assert!(!awaits_installation(&raft), "the follower is silent");
}
