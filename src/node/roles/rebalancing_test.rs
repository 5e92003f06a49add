use super::*;
use RaftRole::{Spare, Standby, Voter};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

/// A server that has been ready for long, and to which no hold applies.
const FIT: Fitness = Fitness {
    is_ready: true,
    is_withdrawn: false,
    is_leaving: false,
    is_loading: false,
    has_full_disk: false,
    may_stand_by: true,
    may_vote_for_spread: true,
    may_vote_for_weight: true,
    may_lead: true,
    may_lead_as_second_choice: true,
    is_chosen_leader: false,
    is_beside_applications: false,
};
const LOADING: Fitness = Fitness { is_ready: false, is_loading: true, ..FIT };
const FULL: Fitness = Fitness { is_ready: false, has_full_disk: true, ..FIT };
const THREE: Targets = Targets { voters: 3, standbys: 3 };

/// Returns online servers with the ids 0, 1, ..., from their roles, failure domains and weights.
fn cluster(servers: &[(RaftRole, u64, u64)]) -> Vec<CheckedServer> {
    let server = |(id, &(role, failure_domain, weight))| CheckedServer {
        id: ServerId(id),
        role,
        online: Some(RoleMetadata { failure_domain, weight }),
    };
    (0..).zip(servers).map(server).collect()
}

/// Returns the first step of server 0. The server at `position` has `fitness`, and the others are [`FIT`].
fn first_step(members: &[CheckedServer], position: usize, fitness: Fitness) -> Option<RoleStep> {
    let mut all = vec![FIT; members.len()];
    all[position] = fitness;
    next_step(members, &all, THREE, ServerId(0))
}

fn change(id: u64, role: RaftRole) -> RoleChange {
    RoleChange { id: ServerId(id), role }
}

/// Returns the numbers of `servers` in each failure domain, largest first, and the sum of their weights.
/// A lower result is a better placement.
fn cost<'a>(servers: impl Iterator<Item = &'a CheckedServer>) -> ([usize; 4], u64) {
    let mut counts = [0; 4];
    let mut weight = 0;
    for metadata in servers.filter_map(|server| server.online) {
        counts[metadata.failure_domain as usize] += 1;
        weight += metadata.weight;
    }
    counts.sort_unstable_by(|a, b| b.cmp(a));
    (counts, weight)
}

fn with_role(members: &[CheckedServer], role: RaftRole) -> impl Iterator<Item = &CheckedServer> {
    members.iter().filter(move |member| member.role == role)
}

/// Returns the lowest [`cost`] of any `count` of the `servers`, by trying all subsets.
fn lowest_cost(servers: &[CheckedServer], count: usize) -> ([usize; 4], u64) {
    let subsets = (0u32..1 << servers.len()).filter(|set| set.count_ones() as usize == count);
    subsets
        .map(|set| cost((0..servers.len()).filter(|i| set >> i & 1 == 1).map(|i| &servers[i])))
        .min()
        .unwrap()
}

/// Makes steps until none is left, and returns the leader. Checks that no exchange of voters is for the
/// worse.
fn settle(members: &mut [CheckedServer], targets: Targets) -> usize {
    let fitness = vec![FIT; members.len()];
    let mut leader = ServerId(0);
    let mut settled_cost = None;
    for _ in 0..5 * members.len() {
        if count_voters(members) == targets.voters {
            let now = cost(with_role(members, Voter));
            assert!(settled_cost.replace(now).is_none_or(|before| now <= before), "{members:?}");
        }
        assert!(settled_cost.is_none() || count_voters(members) >= targets.voters, "{members:?}");
        match next_step(members, &fitness, targets, leader) {
            None => return leader.0 as usize,
            Some(RoleStep::Required(change) | RoleStep::Rebalance(change)) => {
                assert_ne!(change.id, leader);
                members[change.id.0 as usize].role = change.role;
            }
            Some(RoleStep::Transfer(id)) => {
                assert_eq!(members[id.0 as usize].role, Voter);
                leader = id;
            }
            Some(RoleStep::ReplaceLeader(id)) => {
                members[id.0 as usize].role = Voter;
                leader = id;
            }
        }
    }
    panic!("no end: {members:?}");
}

#[test]
fn every_cluster_converges_to_the_best_spread_then_the_lowest_weights_under_its_lightest_voter() {
    let rng = &mut TestRng::from_seed(RngAlgorithm::ChaCha, &[1; 32]);
    let mut below = |bound: u64| rng.next_u64() % bound;
    for _ in 0..4000 {
        let domains = 1 + below(4);
        let weights = 1 + below(4);
        let size = 1 + below(9);
        let server = |_| ([Voter, Standby, Spare][below(3) as usize], below(domains), below(weights));
        let mut members = cluster(&(0..size).map(server).collect::<Vec<_>>());
        members[0].role = Voter;
        let targets = Targets { voters: [1, 2, 3, 3, 5, 7][below(6) as usize], standbys: below(4) as usize };
        let leader = settle(&mut members, targets);

        let voters = targets.voters.min(members.len());
        assert_eq!(cost(with_role(&members, Voter)), lowest_cost(&members, voters), "{members:?}");
        let others: Vec<_> = members.iter().filter(|member| member.role != Voter).cloned().collect();
        let standbys = lowest_cost(&others, targets.standbys.min(others.len()));
        assert_eq!(cost(with_role(&members, Standby)).0, standbys.0, "{members:?}");
        let weight = |member: &CheckedServer| member.online.unwrap().weight;
        assert_eq!(Some(weight(&members[leader])), with_role(&members, Voter).map(weight).min());
        assert!(weights > 1 || leader == 0, "the leadership has moved between equal weights");
    }
}

#[test]
fn nothing_moves_between_equally_good_servers() {
    for domains in [[0; 5], [1, 2, 3, 1, 2], [1, 1, 2, 2, 2]] {
        let servers = [Voter, Voter, Voter, Standby, Standby].into_iter().zip(domains);
        let members = cluster(&servers.map(|(role, domain)| (role, domain, 7)).collect::<Vec<_>>());
        assert_eq!(first_step(&members, 0, FIT), None);
    }
}

#[test]
fn nothing_moves_to_a_server_that_is_unready_withdrawn_or_in_its_backoff() {
    let spread = cluster(&[(Voter, 1, 0), (Voter, 1, 0), (Voter, 2, 0), (Standby, 3, 9)]);
    let lighter = cluster(&[(Voter, 0, 0), (Voter, 0, 0), (Voter, 0, 9), (Standby, 0, 0)]);
    let leader = cluster(&[(Voter, 0, 9), (Voter, 0, 9), (Standby, 0, 9), (Voter, 0, 0)]);
    let replaced = cluster(&[(Voter, 1, 9), (Voter, 2, 9), (Voter, 3, 9), (Standby, 1, 0)]);
    let vote = RoleStep::Rebalance(change(3, Voter));
    for (members, step, waiting) in [
        (&spread, vote, Fitness { may_vote_for_spread: false, ..FIT }),
        (&lighter, vote, Fitness { may_vote_for_weight: false, ..FIT }),
        (&leader, RoleStep::Transfer(ServerId(3)), Fitness { may_lead: false, ..FIT }),
        (&replaced, RoleStep::ReplaceLeader(ServerId(3)), Fitness { may_lead: false, ..FIT }),
    ] {
        assert_eq!(first_step(members, 3, FIT), Some(step));
        for unfit in [waiting, Fitness { is_ready: false, ..FIT }, Fitness { is_withdrawn: true, ..FIT }] {
            assert_eq!(first_step(members, 3, unfit), None, "{step:?} despite {unfit:?}");
        }
    }
    for members in [&spread, &lighter, &replaced] {
        assert_eq!(first_step(members, 1, Fitness::default()), None, "a voter is behind");
    }
    for members in [&leader, &replaced] {
        assert_eq!(first_step(members, 0, Fitness { is_chosen_leader: true, ..FIT }), None);
    }
}

#[test]
fn the_leadership_goes_to_the_voter_beside_the_applications_unless_the_operator_prefers_another() {
    let beside = Fitness { is_beside_applications: true, ..FIT };
    let voters = |weights: [u64; 3]| cluster(&weights.map(|weight| (Voter, 0, weight)));
    let transfer = |id| Some(RoleStep::Transfer(ServerId(id)));
    for (weights, step) in
        [([0, 0, 0], transfer(2)), ([5, 1, 1], transfer(2)), ([1, 0, 1], transfer(1)), ([0, 1, 1], None)]
    {
        assert_eq!(first_step(&voters(weights), 2, beside), step, "{weights:?}");
    }
    let chosen = Fitness { is_chosen_leader: true, ..FIT };
    assert_eq!(next_step(&voters([0; 3]), &[chosen, FIT, beside], THREE, ServerId(0)), None);
    let with_standby = cluster(&[(Voter, 0, 0), (Voter, 0, 0), (Voter, 0, 0), (Standby, 0, 0)]);
    assert_eq!(first_step(&with_standby, 3, beside), None);
}

#[test]
fn the_leadership_waits_a_while_for_the_lightest_voter() {
    let members = cluster(&[(Voter, 0, 9), (Voter, 0, 5), (Voter, 0, 0)]);
    let lightest = Fitness { may_lead: false, ..FIT };
    let step = |middle| next_step(&members, &[FIT, middle, lightest], THREE, ServerId(0));
    assert_eq!(step(Fitness { may_lead_as_second_choice: false, ..FIT }), None);
    assert_eq!(step(FIT), Some(RoleStep::Transfer(ServerId(1))));
}

#[test]
fn a_drained_server_does_not_become_the_second_voter() {
    let drained = Fitness { is_withdrawn: true, ..FIT };
    let promotes = |id| Some(RoleStep::Required(change(id, Voter)));
    let two = cluster(&[(Voter, 1, 0), (Standby, 1, 0)]);
    assert_eq!((first_step(&two, 1, drained), first_step(&two, 1, FIT)), (None, promotes(1)));
    let three = cluster(&[(Voter, 1, 0), (Voter, 1, 0), (Standby, 1, 0)]);
    assert_eq!(first_step(&three, 2, drained), promotes(2));
}

#[test]
fn a_voter_that_is_leaving_is_the_surplus_voter_even_if_it_is_alone_in_its_domain() {
    let members = cluster(&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0), (Voter, 1, 0)]);
    let drained = Fitness { is_withdrawn: true, ..FIT };
    let demotes = |id| Some(RoleStep::Required(change(id, Standby)));
    assert_eq!(first_step(&members, 2, Fitness { is_leaving: true, ..drained }), demotes(2));
    assert_eq!(first_step(&members, 2, drained), demotes(3), "the operator has given the vote back");
}

#[test]
fn a_server_that_is_loading_does_not_delay_the_replacement_of_a_failed_voter() {
    let mut members =
        cluster(&[(Voter, 0, 0), (Voter, 0, 0), (Voter, 0, 0), (Standby, 0, 0), (Standby, 0, 0)]);
    members[2].online = None;
    let loading = Fitness { is_loading: true, ..Fitness::default() };
    assert_eq!(first_step(&members, 3, loading), Some(RoleStep::Required(change(4, Voter))));
    let growing = cluster(&[(Voter, 0, 0), (Spare, 0, 0), (Spare, 0, 0)]);
    assert_eq!(first_step(&growing, 1, loading), Some(RoleStep::Required(change(2, Voter))));
}

#[test]
fn a_drained_server_replaces_a_failed_voter_only_if_no_other_server_can() {
    let mut members = cluster(&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0), (Standby, 3, 0), (Spare, 1, 9)]);
    members[2].online = None;
    let drained = Fitness { is_withdrawn: true, ..FIT };
    assert_eq!(first_step(&members, 3, drained), Some(RoleStep::Required(change(4, Voter))));
    assert_eq!(first_step(&members[..4], 3, drained), Some(RoleStep::Required(change(3, Voter))));
}

#[test]
fn a_surplus_stand_by_stays_until_its_replacement_has_caught_up() {
    let standbys = [(Standby, 1, 0), (Standby, 1, 0), (Standby, 1, 0), (Standby, 2, 0)];
    let members = cluster(&[&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0)][..], &standbys].concat());
    assert_eq!(first_step(&members, 6, Fitness::default()), None);
    assert_eq!(first_step(&members, 6, FIT), Some(RoleStep::Required(change(5, Spare))));
}

#[test]
fn a_replaced_voter_is_demoted_before_a_second_voter_is_replaced() {
    let mut members = cluster(&[[(Voter, 0, 0); 6].as_slice(), &[(Spare, 0, 0)]].concat());
    members[1].online = None;
    members[2].online = None;
    let targets = Targets { voters: 5, standbys: 0 };
    assert_eq!(next_change(&members, &[FIT; 7], targets, ServerId(0)), Some(change(1, Spare)));
}

#[test]
fn the_next_leader_is_the_lightest_voter_that_is_ready() {
    let members = cluster(&[(Voter, 0, 0), (Voter, 0, 9), (Voter, 0, 5), (Standby, 0, 0)]);
    let order = |third| -> Vec<u64> {
        next_leaders(&members, &[FIT, FIT, third, FIT], ServerId(0)).iter().map(|(id, _)| id.0).collect()
    };
    assert_eq!(order(FIT), [2, 1]);
    for unfit in [Fitness::default(), LOADING, FULL, Fitness { is_withdrawn: true, ..FIT }] {
        assert_eq!(order(unfit), [1, 2], "{unfit:?}");
    }
}

#[test]
fn a_ready_stand_by_gets_a_vote_before_a_better_placed_server_which_gets_it_once_it_is_ready() {
    for (role, unfit) in
        [(Standby, LOADING), (Standby, FULL), (Standby, Fitness::default()), (Spare, LOADING)]
    {
        let mut members =
            cluster(&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0), (role, 3, 0), (Standby, 1, 9)]);
        let fitness = [FIT, FIT, FIT, unfit, FIT];
        assert_eq!(successors(&members, &fitness, ServerId(2), Voter), [ServerId(4), ServerId(3)]);
        members[2].online = None;
        let mut steps = Vec::new();
        for fitness in [fitness, [FIT; 5]] {
            while let Some(step) = next_step(&members, &fitness, THREE, ServerId(0)) {
                let (RoleStep::Required(change) | RoleStep::Rebalance(change)) = step else {
                    panic!("{step:?}")
                };
                let before = std::mem::replace(&mut members[change.id.0 as usize].role, change.role);
                if before == Voter || change.role == Voter {
                    steps.push((change.id.0, change.role));
                }
                assert!(steps.len() <= 4, "{steps:?}");
            }
        }
        assert_eq!(steps, [(4, Voter), (2, Spare), (3, Voter), (4, Standby)], "{role:?} {unfit:?}");
    }
}

#[test]
fn a_voter_with_a_full_disk_is_replaced_even_if_it_is_alone_in_its_domain() {
    let mut members = cluster(&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0), (Standby, 1, 9)]);
    for unfit in [FULL, LOADING, Fitness { may_vote_for_spread: false, ..FIT }] {
        assert_eq!(next_step(&members, &[FIT, FIT, FULL, unfit], THREE, ServerId(0)), None);
    }
    assert_eq!(first_step(&members, 2, FULL), Some(RoleStep::Rebalance(change(3, Voter))));
    members[3].role = Voter;
    assert_eq!(first_step(&members, 2, FULL), Some(RoleStep::Required(change(2, Standby))));
    members[2].role = Standby;
    assert_eq!(first_step(&members, 2, FULL), None);
}

#[test]
fn a_failed_voter_keeps_its_vote_if_only_a_full_server_could_take_it() {
    let mut members = cluster(&[(Voter, 1, 0), (Voter, 2, 0), (Voter, 3, 0), (Standby, 3, 0)]);
    members[2].online = None;
    assert_eq!(first_step(&members, 3, FULL), None);
    assert_eq!(first_step(&members, 3, FIT), Some(RoleStep::Required(change(3, Voter))));
}

#[test]
fn a_leader_with_a_full_disk_gives_way_to_a_heavier_voter_that_is_ready() {
    let members = cluster(&[(Voter, 0, 0), (Voter, 0, 5), (Voter, 0, 9)]);
    let chosen = Fitness { is_chosen_leader: true, ..FULL };
    let step = |second, third| next_step(&members, &[chosen, second, third], THREE, ServerId(0));
    assert_eq!(step(FIT, FIT), Some(RoleStep::Transfer(ServerId(1))));
    assert_eq!(step(FULL, FIT), Some(RoleStep::Transfer(ServerId(2))));
    assert_eq!(step(FULL, LOADING), None);
    let in_backoff = Fitness { may_lead: false, may_lead_as_second_choice: false, ..FIT };
    assert_eq!(step(in_backoff, FULL), Some(RoleStep::Transfer(ServerId(1))));
    assert_eq!(step(in_backoff, FIT), Some(RoleStep::Transfer(ServerId(2))));
    assert_eq!(next_step(&members, &[FULL, FIT, FIT], THREE, ServerId(1)), None, "the leadership returns");
}

#[test]
fn a_leader_with_a_full_disk_gives_way_before_it_replaces_a_failed_voter() {
    let mut members = cluster(&[(Voter, 0, 0), (Voter, 0, 0), (Voter, 0, 0), (Standby, 0, 0)]);
    members[2].online = None;
    let step = |leader, voter| next_step(&members, &[leader, voter, FIT, LOADING], THREE, ServerId(0));
    assert_eq!(step(FULL, FIT), Some(RoleStep::Transfer(ServerId(1))));
    assert_eq!(step(FIT, FIT), Some(RoleStep::Required(change(3, Voter))));
    assert_eq!(step(FULL, FULL), Some(RoleStep::Required(change(3, Voter))), "no voter has space");
}
