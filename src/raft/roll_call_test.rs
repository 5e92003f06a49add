//! Roll calls of whole clusters whose logs end around a change of the configuration. Traces of single servers
//! are in `tests/raft/roll_call.txt`.

use crate::raft::roll_call_rules::{PolledServer, RollCallOutcome};
use crate::raft::tests::{change, command, options, receive, start_of, voters};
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
/// but `whole` have amnesia, and give up their lost commits.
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
    let start = |(id, length): (u64, &usize)| {
        let mut start = start_of(1, log[..*length].to_vec());
        adjust(id, &mut start);
        start
    };
    run_with((1..).zip(lengths).map(start).collect(), true).ok()
}

/// Runs servers 1, 2 and so on for a minute. Returns the first leader, or else the obstacles that the servers
/// name.
fn run(starts: Vec<Start>) -> Result<u64, Vec<RollCallObstacle>> {
    run_with(starts, false).map_err(|mut obstacles| {
        obstacles.dedup();
        obstacles
    })
}

/// Does the same with the given defaults, and returns one obstacle for each server that names any.
fn run_with(starts: Vec<Start>, gives_up_commits: bool) -> Result<u64, Vec<RollCallObstacle>> {
    let mut servers = BTreeMap::new();
    let mut inputs = VecDeque::new();
    for (id, start) in (1..).zip(starts) {
        let options =
            RaftOptions { id: ServerId(id), address: format!("s{id}"), gives_up_commits, ..options() };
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
                    Output::RoleChanged { state: ServerState::Leader, .. } => return Ok(id),
                    Output::Send { to, message, .. } => inputs.push_back((to.0, receive(id, message))),
                    Output::PersistVote { seq, .. } => inputs.push_back((id, Input::Persisted { seq })),
                    _ => {}
                }
            }
        }
    }
    Err(servers.values().filter_map(Raft::roll_call_obstacle).collect())
}

/// Returns the start of a server that has lost the entries after `log`.
fn damaged(term: u64, log: &[Entry]) -> Start {
    Start { has_amnesia: true, ..start_of(term, log.to_vec()) }
}

/// Checks that a leader is elected, and that none of its voters has a longer log.
fn assert_longest_log_leads(change: &Change, lengths: &[usize], whole: &[u64]) {
    let case = format!("lengths {lengths:?}, whole {whole:?}, {change:?}");
    let leader = first_leader(change, lengths, whole).unwrap_or_else(|| panic!("no leader: {case}"));
    let length_of = |id: u64| lengths[id as usize - 1];
    let configuration = &change[usize::from(length_of(leader) >= WITH)];
    let longest = configuration.voters().map(|voter| length_of(voter.id.0)).max();
    assert!(Some(length_of(leader)) >= longest, "{case}");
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
                // Only a voter can be elected, and a server that is leaving counts as a voter.
                let is_fourth_ahead = lengths[..3].iter().all(|length| *length < lengths[3]);
                let is_fourth_polled = change[0] != absent || lengths[..3] != [BEFORE; 3];
                if is_fourth_ahead && is_fourth_polled && !change.contains(&voter) {
                    assert_eq!(first_leader(&change, &lengths, whole), None, "{lengths:?}, {change:?}");
                } else {
                    assert_longest_log_leads(&change, &lengths, whole);
                }
            }
        }
    }
}

#[test]
fn the_voters_wait_for_a_stand_by_and_never_discard_its_entries() {
    let mut configuration = voters(&[1, 2, 3, 4]);
    configuration.servers[3].role = RaftRole::Standby;
    let log = [change(1, &configuration), command(1, 1), command(1, 2)];
    let voters = vec![damaged(1, &log[..2]); 3];
    let with_stand_by = |length| [voters.clone(), vec![start_of(1, log[..length].to_vec())]].concat();
    assert_eq!(run(voters.clone()), Err(vec![RollCallObstacle::Silent(ServerId(4))]));
    assert_eq!(run(with_stand_by(3)), Err(vec![RollCallObstacle::NonVoterAhead(ServerId(4))]));
    assert!(run(with_stand_by(2)).is_ok());
}

#[test]
fn a_silent_spare_does_not_block_the_roll_call() {
    let log = [change(1, &with_spare(&[1, 2, 3], 4)), command(1, 1)];
    assert_eq!(run(vec![damaged(1, &log[..1]), damaged(1, &log), damaged(1, &log[..1])]), Ok(2));
}

#[test]
fn former_voters_elect_nobody_if_one_of_them_remembers_a_later_configuration() {
    let log = [change(1, &voters(&[1, 2, 3])), command(1, 1)];
    let mut starts = vec![damaged(1, &log); 3];
    assert!(run(starts.clone()).is_ok());
    starts[2].recorded_commits.configuration =
        LoggedConfiguration { index: Index(9), configuration: voters(&[1, 4, 5]), is_committed: true };
    assert_eq!(run(starts), Err(vec![RollCallObstacle::LaterConfiguration(ServerId(3))]));
}

/// Server 1 may have led term 4 and committed its entries of term 2, although the log of server 2 looks
/// newer.
#[test]
fn nobody_leads_if_the_logs_differ_and_a_later_term_has_left_no_entries() {
    let first = change(1, &voters(&[1, 2, 3]));
    let older = [first.clone(), command(2, 1), command(2, 2)];
    let newer = [first, command(3, 3)];
    let starts = |term| vec![damaged(term, &older), damaged(3, &newer), damaged(term, &older[..1])];
    assert_eq!(run(starts(3)), Ok(2));
    assert_eq!(run(starts(4)), Err(vec![RollCallObstacle::LogsDiffer(ServerId(1))]));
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
fn a_removed_voter_may_stay_silent_only_if_its_removal_is_committed() {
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

/// Returns the start of a server that has lost the entries after `log`, among them this commit.
fn lacking(term: u64, log: &[Entry], (index, commit_term): (u64, u64)) -> Start {
    let mut start = damaged(term, log);
    start.recorded_commits.lost_commit = Some((Index(index), Term(commit_term)));
    start
}

#[test]
fn the_voters_continue_only_with_a_log_that_has_every_recorded_commit() {
    let log = [change(1, &voters(&[1, 2, 3])), command(2, 1), command(3, 2)];
    let starts = |lost| vec![lacking(3, &log[..1], lost), damaged(3, &log[..2]), start_of(3, log.to_vec())];
    for present in [(2, 2), (3, 3)] {
        assert_eq!(run(starts(present)), Ok(3), "{present:?}");
    }
    for missing in [(4, 3), (3, 2)] {
        let obstacle = RollCallObstacle::CommitMissing(ServerId(1), Index(missing.0));
        assert_eq!(run_with(starts(missing), false), Err(vec![obstacle; 3]), "{missing:?}");
        assert_eq!(run_with(starts(missing), true), Ok(3), "{missing:?}");
    }
}

#[test]
fn a_commit_that_only_a_stand_by_has_recorded_stops_the_voters() {
    let mut configuration = voters(&[1, 2, 3, 4]);
    configuration.servers[3].role = RaftRole::Standby;
    let log = [change(1, &configuration), command(1, 1)];
    let starts = [vec![damaged(1, &log); 3], vec![lacking(1, &log, (3, 1))]].concat();
    assert_eq!(run(starts), Err(vec![RollCallObstacle::CommitMissing(ServerId(4), Index(3))]));
}

#[test]
fn one_of_two_voters_votes_again_only_if_its_amnesia_is_a_precaution() {
    let log = [change(1, &voters(&[1, 2])), command(1, 1), command(1, 2)];
    let starts = |first| vec![first, start_of(1, log.to_vec())];
    assert_eq!(run(starts(damaged(1, &log[..2]))), Ok(2));
    assert_eq!(run(starts(lacking(1, &log[..2], (3, 1)))), Err(Vec::new()));
    assert_eq!(run(starts(Start { has_losses: true, ..damaged(1, &log[..2]) })), Err(Vec::new()));
    assert_eq!(run_with(starts(damaged(1, &log[..2])), true), Err(Vec::new()));
}

/// Starts servers 1, 2 and so on, and returns what server 1 makes of the replies of all.
fn outcome_at_first(starts: Vec<Start>, adjust: impl FnOnce(&mut Raft)) -> RollCallOutcome {
    let start = |(id, start)| {
        let options = RaftOptions { id: ServerId(id), gives_up_commits: false, ..options() };
        let mut server = Raft::new(options, id);
        server.step(Time(0), Input::Start(start), &mut Outputs::new()).unwrap();
        server
    };
    let mut servers: Vec<_> = (1..).zip(starts).map(start).collect();
    adjust(&mut servers[0]);
    let reply = |server: &Raft| {
        let end = (server.log.last_term(), server.log.last_index());
        (server.options.id, PolledServer { term: server.term, end, reply: server.roll_call_reply() })
    };
    servers[0].judge_round(&servers.iter().map(reply).collect())
}

#[test]
fn a_caller_that_is_behind_decides_only_with_a_committed_configuration_and_no_obstacle() {
    let [old, new] = [with_spare(&[1, 2, 3], 4), voters(&[1, 2, 3])];
    let log = [change(1, &old), command(1, 1), change(1, &new), command(1, 2)];
    for (replies, committed, decides) in [(3, WITH, true), (3, BEFORE, false), (2, WITH, false)] {
        let mut starts = vec![damaged(1, &log[..WITH]), damaged(1, &log), damaged(1, &log)];
        starts.truncate(replies);
        starts[0].recorded_commits.committed = Some((Index(committed as u64), Term(1)));
        let outcome = outcome_at_first(starts, |_| ());
        assert_eq!(matches!(outcome, RollCallOutcome::Proven { .. }), decides, "{replies}, {committed}");
        assert!(!matches!(outcome, RollCallOutcome::Blocked(_)), "{replies}, {committed}");
    }
}

#[test]
fn a_caller_with_an_intact_quorum_names_a_later_configuration_that_has_none() {
    let log = [change(1, &voters(&[1, 2, 3, 4, 5])), command(1, 1)];
    let mut starts = vec![start_of(1, log.to_vec()); 5];
    starts[1..3].fill(damaged(1, &log));
    assert!(matches!(outcome_at_first(starts.clone(), |_| ()), RollCallOutcome::NothingToDo));
    starts[1].recorded_commits.configuration =
        LoggedConfiguration { index: Index(9), configuration: voters(&[1, 2, 3]), is_committed: true };
    let outcome = outcome_at_first(starts, |_| ());
    assert!(matches!(outcome, RollCallOutcome::Blocked(RollCallObstacle::LaterConfiguration(ServerId(2)))));
}

#[test]
fn only_a_caller_that_has_led_the_latest_term_needs_no_stand_by() {
    let mut configuration = voters(&[1, 2, 3, 4]);
    configuration.servers[3].role = RaftRole::Standby;
    let log = [change(1, &configuration), command(2, 1)];
    for (led_term, decides) in [(2, true), (1, false)] {
        let starts = vec![start_of(2, log.to_vec()), damaged(2, &log), damaged(2, &log)];
        let outcome = outcome_at_first(starts, |caller| caller.roll_call.led_term = Some(Term(led_term)));
        assert_eq!(matches!(outcome, RollCallOutcome::Proven { .. }), decides, "{led_term}");
    }
}

#[test]
fn one_of_two_voters_with_a_precaution_votes_again_also_during_the_promotion_of_a_third() {
    let log = [change(1, &with_spare(&[1, 2], 3)), command(1, 1), change(1, &voters(&[1, 2, 3]))];
    let starts = [vec![damaged(1, &log)], vec![start_of(1, log[..BEFORE].to_vec()); 2]].concat();
    assert!(matches!(outcome_at_first(starts, |_| ()), RollCallOutcome::Proven { .. }));
}
