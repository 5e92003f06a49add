use super::*;

const LEADER: ServerId = ServerId(1);
const ROLES: [RaftRole; 3] = [RaftRole::Voter, RaftRole::Standby, RaftRole::Spare];
const SIZE_MAX: usize = 7;

/// Returns an online member in failure domain 0.
fn member(id: u64, role: RaftRole) -> CheckedServer {
    CheckedServer { id: ServerId(id), role, online: Some(RoleMetadata::default()) }
}

fn offline(id: u64, role: RaftRole) -> CheckedServer {
    CheckedServer { online: None, ..member(id, role) }
}

fn placed(id: u64, role: RaftRole, failure_domain: u64, weight: u64) -> CheckedServer {
    CheckedServer { online: Some(RoleMetadata { failure_domain, weight }), ..member(id, role) }
}

fn targets(voters: usize, standbys: usize) -> Targets {
    Targets { voters, standbys }
}

/// Returns the fitness of `members` if all are ready.
fn ready(members: &[CheckedServer]) -> Vec<Fitness> {
    vec![Fitness { is_ready: true, ..Fitness::default() }; members.len()]
}

/// Returns the next change if all `members` are ready.
fn next_change(members: &[CheckedServer], targets: Targets, leader: ServerId) -> Option<RoleChange> {
    super::next_change(members, &ready(members), targets, leader)
}

/// Makes changes until none is left, and returns them.
fn changes(members: &[CheckedServer], targets: Targets) -> Vec<(u64, RaftRole)> {
    let mut members = members.to_vec();
    let mut changes = Vec::new();
    while let Some(RoleChange { id, role }) = next_change(&members, targets, LEADER) {
        let changed = members.iter_mut().find(|member| member.id == id).unwrap();
        assert_ne!(changed.role, role, "a change that changes nothing");
        changed.role = role;
        changes.push((id.0, role));
        assert!(changes.len() <= 2 * members.len(), "no end: {changes:?}");
    }
    changes
}

fn online_voters(members: &[CheckedServer]) -> usize {
    members.iter().filter(|m| m.role == RaftRole::Voter && m.online.is_some()).count()
}

fn has_quorum(members: &[CheckedServer]) -> bool {
    online_voters(members) > members.iter().filter(|m| m.role == RaftRole::Voter).count() / 2
}

/// Returns all clusters of this size, except those that differ only in the order of their servers. The leader
/// is an online voter and comes first. The others have any role, and are online or offline.
fn clusters(size: usize) -> Vec<Vec<CheckedServer>> {
    let mut all = vec![vec![(0, 0)]];
    for _ in 1..size {
        all = all
            .into_iter()
            .flat_map(|cluster: Vec<(usize, usize)>| {
                let last = if cluster.len() > 1 { cluster[cluster.len() - 1] } else { (0, 0) };
                let states = (0..ROLES.len()).flat_map(|role| [(role, 0), (role, 1)]);
                states
                    .filter(move |state| *state >= last)
                    .map(move |state| [&cluster[..], &[state]].concat())
                    .collect::<Vec<_>>()
            })
            .collect();
    }
    let build = |cluster: Vec<(usize, usize)>| {
        let states = (1..).zip(cluster);
        let states = states.map(|(id, (role, is_offline))| match is_offline {
            0 => member(id, ROLES[role]),
            _ => offline(id, ROLES[role]),
        });
        states.collect()
    };
    all.into_iter().map(build).collect()
}

/// Calls `check` for every cluster, with several distributions over failure domains and weights.
fn for_every_cluster(check: impl Fn(&[CheckedServer], Targets)) {
    let mut count = 0;
    for size in 1..=SIZE_MAX {
        for mut members in clusters(size) {
            for (domains, weights) in [(1, 1), (2, 3), (3, 2), (7, 1)] {
                for (member, position) in members.iter_mut().zip(0u64..) {
                    let place =
                        RoleMetadata { failure_domain: position % domains, weight: position % weights };
                    member.online = member.online.map(|_| place);
                }
                for (voters, standbys) in [(0, 0), (1, 2), (2, 0), (3, 0), (3, 3), (4, 1), (5, 2), (9, 9)] {
                    check(&members, targets(voters, standbys));
                    count += 1;
                }
            }
        }
    }
    assert!(count > 20_000, "only {count} clusters");
}

#[test]
fn no_change_takes_the_quorum_away_or_demotes_the_leader() {
    for_every_cluster(|members, targets| {
        let mut members = members.to_vec();
        while let Some(RoleChange { id, role }) = next_change(&members, targets, LEADER) {
            assert!(has_quorum(&members), "changed without a majority: {members:?}");
            assert_ne!(id, LEADER, "{members:?}");
            let before = members.clone();
            members.iter_mut().find(|member| member.id == id).unwrap().role = role;
            assert!(has_quorum(&members), "{before:?} to {members:?}");
        }
    });
}

#[test]
fn each_server_changes_at_most_once_until_nothing_is_left_to_do() {
    for_every_cluster(|members, targets| {
        let changes = changes(members, targets);
        let mut ids: Vec<u64> = changes.iter().map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), changes.len(), "{changes:?} of {members:?}");
    });
}

#[test]
fn targets_are_met_as_far_as_servers_answer_and_the_others_become_spares() {
    for_every_cluster(|members, targets| {
        let mut end = members.to_vec();
        for (id, role) in changes(members, targets) {
            end.iter_mut().find(|member| member.id.0 == id).unwrap().role = role;
        }
        if !has_quorum(members) {
            assert_eq!(end, members, "without a majority nothing changes");
            return;
        }
        let online = members.iter().filter(|member| member.online.is_some()).count();
        let voters = targets.voters.clamp(1, online);
        assert_eq!(online_voters(&end), voters, "{end:?}");
        let standbys = end.iter().filter(|member| member.role == RaftRole::Standby).count();
        assert_eq!(standbys, targets.standbys.min(online - voters), "{end:?}");
        let offline = end.iter().filter(|member| member.online.is_none());
        let kept = offline.filter(|member| member.role != RaftRole::Spare).count();
        let was_voter = |member: &CheckedServer| member.online.is_none() && member.role == RaftRole::Voter;
        let may_stay = voters < targets.voters && voters % 2 == 0 && members.iter().any(was_voter);
        assert_eq!(kept, usize::from(may_stay), "{end:?} of {members:?}");
    });
}

#[test]
fn a_voter_without_a_successor_keeps_its_role_unless_the_others_are_safer_without_it() {
    let [one, two, three] = [1, 2, 3].map(|id| member(id, RaftRole::Voter));
    let [four, five] = [4, 5].map(|id| offline(id, RaftRole::Voter));
    // Two servers alone would both be needed. With the third voter, any two of them are enough.
    assert_eq!(changes(&[one.clone(), two.clone(), four.clone()], targets(3, 0)), []);
    // Of five voters all three that are left would be needed, and of three voters only two.
    let changes = changes(&[one, two, three, four, five], targets(5, 0));
    assert_eq!(changes, [(4, RaftRole::Spare), (5, RaftRole::Spare)]);
}

#[test]
fn voters_are_spread_over_as_many_failure_domains_as_there_are() {
    // All other servers have joined as spares, with different orders of domains.
    for domains in 1..=4u64 {
        for shift in 0..domains {
            let mut members: Vec<CheckedServer> =
                (1..=7).map(|id| placed(id, RaftRole::Spare, (id / 2 + shift) % domains, 0)).collect();
            members[0].role = RaftRole::Voter;
            for (id, role) in changes(&members, targets(3, 0)) {
                members.iter_mut().find(|member| member.id.0 == id).unwrap().role = role;
            }
            let voters = members.iter().filter(|member| member.role == RaftRole::Voter);
            let used: std::collections::BTreeSet<u64> =
                voters.map(|voter| voter.online.unwrap().failure_domain).collect();
            assert_eq!(used.len() as u64, domains.min(3), "{members:?}");
        }
    }
}

#[test]
fn a_new_voter_comes_from_another_failure_domain_then_weighs_less_then_has_the_log_then_was_first() {
    use RaftRole::{Spare, Standby, Voter};
    let leader = placed(1, Voter, 5, 0);
    let chosen = |others: [CheckedServer; 2]| {
        changes(&[&[leader.clone()][..], &others].concat(), targets(2, 9)).first().copied()
    };
    let to_voter = |id| Some((id, Voter));
    assert_eq!(chosen([placed(2, Standby, 5, 0), placed(3, Spare, 6, 9)]), to_voter(3));
    assert_eq!(chosen([placed(2, Standby, 6, 8), placed(3, Spare, 6, 7)]), to_voter(3));
    // The difference of these weights has no bit among its lower 32.
    assert_eq!(chosen([placed(2, Standby, 6, 1 << 32), placed(3, Spare, 6, 0)]), to_voter(3));
    assert_eq!(chosen([placed(2, Spare, 6, 7), placed(3, Standby, 6, 7)]), to_voter(3));
    assert_eq!(chosen([placed(2, Spare, 6, 7), placed(3, Spare, 6, 7)]), to_voter(2));
    assert_eq!(chosen([offline(2, Spare), offline(3, Spare)]), None);
}

#[test]
fn the_voter_to_give_up_shares_its_domain_then_weighs_more_then_was_last() {
    use RaftRole::Voter;
    let given_up = |others: [CheckedServer; 3]| {
        let leader = placed(1, Voter, 1, 99);
        changes(&[&[leader][..], &others].concat(), targets(3, 0))
    };
    let to_spare = |id| vec![(id, RaftRole::Spare)];
    assert_eq!(
        given_up([placed(2, Voter, 1, 0), placed(3, Voter, 2, 9), placed(4, Voter, 3, 9)]),
        to_spare(2)
    );
    assert_eq!(
        given_up([placed(2, Voter, 2, 5), placed(3, Voter, 3, 6), placed(4, Voter, 4, 5)]),
        to_spare(3)
    );
    assert_eq!(
        given_up([placed(2, Voter, 2, 5), placed(3, Voter, 3, 5), placed(4, Voter, 4, 5)]),
        to_spare(4)
    );
}

#[test]
fn a_surplus_voter_becomes_a_missing_stand_by_in_one_step() {
    let members = [member(1, RaftRole::Voter), member(2, RaftRole::Voter), member(3, RaftRole::Spare)];
    assert_eq!(changes(&members, targets(1, 1)), [(2, RaftRole::Standby)]);
}

#[test]
fn an_unreachable_voter_goes_when_its_successor_has_come() {
    let members = [
        member(1, RaftRole::Voter),
        member(2, RaftRole::Spare),
        member(3, RaftRole::Standby),
        offline(4, RaftRole::Standby),
        offline(5, RaftRole::Voter),
        member(6, RaftRole::Voter),
    ];
    let expected = [(3, RaftRole::Voter), (5, RaftRole::Spare), (4, RaftRole::Spare), (2, RaftRole::Standby)];
    assert_eq!(changes(&members, targets(3, 1)), expected);
}

#[test]
fn a_leader_that_a_majority_does_not_answer_changes_nothing() {
    let two = [member(1, RaftRole::Voter), offline(2, RaftRole::Voter), member(3, RaftRole::Spare)];
    assert_eq!(changes(&two, targets(3, 0)), []);
    let four = [
        member(1, RaftRole::Voter),
        member(2, RaftRole::Voter),
        offline(3, RaftRole::Voter),
        offline(4, RaftRole::Voter),
    ];
    assert_eq!(changes(&four, targets(3, 0)), []);
}

#[test]
fn a_leader_that_is_no_voter_any_more_changes_nothing() {
    let members = [member(1, RaftRole::Spare), member(2, RaftRole::Voter), member(3, RaftRole::Spare)];
    assert_eq!(next_change(&members, targets(3, 0), LEADER), None);
    assert_eq!(next_change(&members[1..], targets(3, 0), LEADER), None);
    assert_eq!(next_change(&[], targets(3, 0), LEADER), None);
}

#[test]
fn successors_are_online_have_less_than_the_role_and_come_best_first() {
    use RaftRole::{Spare, Standby, Voter};
    let members = [
        placed(1, Voter, 1, 0),
        placed(2, Voter, 2, 0),
        placed(3, Spare, 2, 0),
        placed(4, Standby, 3, 1),
        placed(5, Spare, 1, 0),
        offline(6, Standby),
    ];
    let of = |leaving, role| -> Vec<u64> {
        successors(&members, &ready(&members), ServerId(leaving), role).into_iter().map(|id| id.0).collect()
    };
    // A stand-by comes before the spares. The domain of the server that leaves counts as free.
    assert_eq!(of(1, Voter), [4, 5, 3]);
    assert_eq!(of(2, Voter), [4, 3, 5]);
    assert_eq!(of(4, Standby), [3, 5]);
    assert_eq!(of(3, Spare).len(), 0);
    assert_eq!(successors(&members[..1], &ready(&members), LEADER, Voter), []);
}
