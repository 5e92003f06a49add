//! Roll calls of whole clusters whose logs end around a change of the configuration. Traces of single servers
//! are in `tests/raft/roll_call.txt`.

use crate::raft::message::{Nonce, RequestVote, RollCall};
use crate::raft::tests::{change, command, options, receive, start_of, started, step, voters};
use crate::raft::*;
use std::collections::{BTreeMap, VecDeque};

/// Lengths of a log that ends before the change, with it, and after it.
const BEFORE: usize = 2;
const WITH: usize = 3;
const AFTER: usize = 4;

/// Configurations before and after a change.
type Change = [Configuration; 2];

fn with_spare(voter_ids: &[u64], spare_id: u64) -> Configuration {
    let mut configuration = voters(&[voter_ids, &[spare_id]].concat());
    configuration.servers[voter_ids.len()].role = RaftRole::Spare;
    configuration
}

/// Returns each combination of the lengths of so many logs.
fn all_lengths(servers: u32) -> impl Iterator<Item = Vec<usize>> {
    let length = |number: usize, server| BEFORE + number / 3usize.pow(server) % 3;
    (0..3usize.pow(servers)).map(move |number| (0..servers).map(|server| length(number, server)).collect())
}

/// Runs servers 1, 2 and so on with logs of these lengths for a minute, and returns the first leader. All
/// but `whole` have amnesia.
fn first_leader(change: &Change, lengths: &[usize], whole: &[u64]) -> Option<u64> {
    first_leader_with(change, lengths, |id, start| {
        start.has_amnesia = !whole.contains(&id);
        start.recorded_commits.lost_commit = start.has_amnesia.then_some((Index(9), Term(1)));
    })
}

/// Does the same with servers whose starts `adjust` has changed.
fn first_leader_with(
    [old, new]: &Change,
    lengths: &[usize],
    adjust: impl Fn(u64, &mut Start),
) -> Option<u64> {
    let log = [change(1, old), command(1, 1), change(1, new), command(1, 2)];
    let mut servers = BTreeMap::new();
    let mut inputs = VecDeque::new();
    for (id, length) in (1..).zip(lengths) {
        let mut start = start_of(1, log[..*length].to_vec());
        adjust(id, &mut start);
        let options = RaftOptions { id: ServerId(id), address: format!("s{id}"), ..options() };
        servers.insert(id, Raft::new(options, id));
        inputs.push_back((id, Input::Start(start)));
    }
    for now in (0..60_000).step_by(100).map(Time) {
        inputs.extend(servers.keys().map(|id| (*id, Input::Tick)));
        while let Some((id, input)) = inputs.pop_front() {
            let Some(server) = servers.get_mut(&id) else { continue };
            let mut out = Outputs::new();
            server.step(now, input, &mut out).unwrap();
            for output in out {
                match output {
                    Output::RoleChanged { state: ServerState::Leader, .. } => return Some(id),
                    Output::Send { to, message, .. } => inputs.push_back((to.0, receive(id, message))),
                    Output::PersistVote { seq, .. } => inputs.push_back((id, Input::Persisted { seq })),
                    _ => {}
                }
            }
        }
    }
    None
}

/// Checks that a leader is elected, and that none of its voters has a longer log.
fn assert_longest_log_leads(change: &Change, lengths: &[usize], whole: &[u64]) {
    let case = format!("lengths {lengths:?}, whole {whole:?}, {change:?}");
    let leader = first_leader(change, lengths, whole).unwrap_or_else(|| panic!("no leader: {case}"));
    let length_of = |id: u64| lengths[id as usize - 1];
    let configuration = &change[usize::from(length_of(leader) >= WITH)];
    let longest = configuration.voters().map(|voter| length_of(voter.id.0)).max();
    assert_eq!(Some(length_of(leader)), longest, "{case}");
}

#[test]
fn the_longest_log_leads_around_the_promotion_of_a_third_voter() {
    let promotion = [with_spare(&[1, 2], 3), voters(&[1, 2, 3])];
    assert_longest_log_leads(&promotion, &[BEFORE, WITH, AFTER], &[1]);
    for lengths in all_lengths(3) {
        assert_longest_log_leads(&promotion, &lengths, &[]);
    }
}

#[test]
fn the_longest_log_leads_around_each_change_of_a_fourth_server() {
    let absent = voters(&[1, 2, 3]);
    let spare = with_spare(&[1, 2, 3], 4);
    let voter = voters(&[1, 2, 3, 4]);
    let changes =
        [[&absent, &spare], [&spare, &voter], [&voter, &spare], [&voter, &absent], [&spare, &absent]];
    for change in changes.map(|change| change.map(Clone::clone)) {
        for lengths in all_lengths(4) {
            for whole in [&[][..], &[1], &[4]] {
                // A voter that leaves may have later commits, unless the others all know that it left.
                let is_unknown = lengths[..3] == [BEFORE; 3] || whole == [1] && lengths[0] == BEFORE;
                if change[0] == voter && lengths != [BEFORE; 4] && is_unknown {
                    assert_eq!(first_leader(&change, &lengths, whole), None);
                } else {
                    assert_longest_log_leads(&change, &lengths, whole);
                }
            }
        }
    }
}

#[test]
fn a_server_without_amnesia_does_not_answer_while_it_follows_a_later_voter() {
    for (leader_id, is_answered) in [(3, true), (4, false)] {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2, 3]))]));
        let leader = PeerIdentity { id: ServerId(leader_id), address: format!("s{leader_id}") };
        raft.become_follower(Some(leader), &mut Outputs::new());
        let question = raft.roll_call_message(RollCall::Question, Nonce(7));
        let question = RequestVote { term: Term(0), candidate: ServerId(2), ..question };
        let out = step(&mut raft, receive(2, Message::RequestVote(question)));
        assert_eq!(out.iter().any(|output| matches!(output, Output::Send { .. })), is_answered);
    }
}

#[test]
fn nobody_leads_while_a_voter_of_either_configuration_is_down() {
    let two = with_spare(&[1, 2], 3);
    let three = voters(&[1, 2, 3]);
    for change in [[two.clone(), three.clone()], [three, two]] {
        assert_eq!(first_leader(&change, &[AFTER, BEFORE], &[]), None);
    }
}

/// Servers 3 and 4 may have elected 5, which then overwrote the change and committed entries with 1 and 2.
#[test]
fn nobody_leads_by_a_change_that_the_missing_voter_may_have_overwritten() {
    for four in [with_spare(&[1, 2, 3, 4], 5), voters(&[1, 2, 3, 4])] {
        let change = [voters(&[1, 2, 3, 4, 5]), four];
        for whole in [&[][..], &[3], &[3, 4]] {
            assert_eq!(first_leader(&change, &[WITH, WITH, BEFORE, BEFORE], whole), None, "whole {whole:?}");
        }
    }
}

/// Server 2 has lost a commit from before the removal, and server 3 is down.
#[test]
fn the_removal_of_a_silent_voter_is_borrowed_only_if_it_is_committed() {
    let removal = [voters(&[1, 2, 3]), voters(&[1, 2])];
    let position = |length: usize| Some((Index(length as u64), Term(1)));
    for (committed, expected) in [(BEFORE, None), (WITH, Some(1))] {
        let leader = first_leader_with(&removal, &[WITH, BEFORE - 1], |id, start| {
            start.has_amnesia = true;
            match id {
                1 => start.recorded_commits.committed = position(committed),
                _ => start.recorded_commits.lost_commit = position(BEFORE),
            }
        });
        assert_eq!(leader, expected, "committed up to {committed}");
    }
}
