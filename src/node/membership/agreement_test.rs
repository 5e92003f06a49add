//! Tests of the agreement on the id, in a cluster of three voters at "s1:1", "s2:1" and "s3:1" in term 5.

use super::*;
use crate::raft::{RaftRole, ServerId, Term};

const FRESH: u128 = 99;

fn id(number: u128) -> ClusterId {
    ClusterId::new(number).unwrap()
}

fn proposed(number: u128, term: u64) -> IdRecord {
    IdRecord::proposed(id(number), term)
}

fn settled(number: u128, term: u64, unheard: &[u64]) -> IdRecord {
    let unheard = unheard.iter().map(|server| (*server, format!("s{server}:1"))).collect();
    IdRecord { is_settled: true, unconfirmed_servers: unheard, ..proposed(number, term) }
}

/// Returns a node. Server 1 leads.
fn node(server: u64, record: Option<IdRecord>) -> NodeIdentity {
    let voter =
        |id| ConfiguredServer { id: ServerId(id), address: format!("s{id}:1"), role: RaftRole::Voter };
    let own = PeerIdentity { id: ServerId(server), address: voter(server).address };
    let cluster = Configuration { servers: (1..=3).map(voter).collect() };
    NodeIdentity { term: Term(5), leads: server == 1, ..NodeIdentity::at_rest(own, cluster, record) }
}

fn decide_in(origin: ClusterOrigin, own: &NodeIdentity, others: &[NodeIdentity]) -> IdStep {
    let answer = |other: &NodeIdentity| (other.own.address.clone(), ProbeResult::Node(other.clone()));
    let leader = node(1, None).own;
    let agreement = Agreement { node: own, leader: Some(&leader), decisions: &Decisions::default(), origin };
    agreement.decide(&others.iter().map(answer).collect(), id(FRESH))
}

fn decide(own: &NodeIdentity, others: &[NodeIdentity]) -> IdStep {
    decide_in(ClusterOrigin::Existing, own, others)
}

#[test]
fn a_leader_draws_only_if_a_majority_knows_of_no_id() {
    let emptied = NodeIdentity { cluster: Configuration::default(), ..node(2, None) };
    for (others, expected) in [
        (vec![node(2, None)], proposed(FRESH, 5)),
        (vec![node(2, Some(proposed(7, 3))), node(3, Some(proposed(8, 2)))], proposed(7, 5)),
        (vec![node(2, Some(proposed(7, 3))), node(3, Some(settled(8, 2, &[])))], settled(8, 2, &[])),
        (vec![], proposed(FRESH, 0)),
        (vec![emptied], proposed(FRESH, 0)),
    ] {
        assert_eq!(decide(&node(1, None), &others), IdStep::Store(expected), "{others:?}");
    }
}

#[test]
fn servers_that_run_c_dqlite_count_towards_no_majority() {
    let own = node(1, None);
    let agreement = Agreement {
        node: &own,
        leader: Some(&own.own),
        decisions: &Decisions::default(),
        origin: ClusterOrigin::Existing,
    };
    let answers =
        ["s2:1", "s3:1"].map(|address| (address.into(), ProbeResult::Anonymous(own.cluster.clone())));
    assert_eq!(agreement.decide(&answers.into(), id(FRESH)), IdStep::Store(proposed(FRESH, 0)));
}

#[test]
fn an_id_is_settled_when_a_majority_has_the_proposal_of_this_term() {
    let leader = node(1, Some(proposed(7, 5)));
    assert_eq!(decide(&leader, &[node(2, Some(proposed(7, 4))), node(3, None)]), IdStep::Keep);
    let others = [node(2, Some(proposed(7, 5)))];
    assert_eq!(decide(&leader, &others), IdStep::Settle(settled(7, 5, &[3])));
    assert_eq!(decide_in(ClusterOrigin::Bootstrapped, &leader, &others), IdStep::Settle(settled(7, 5, &[])));
}

#[test]
fn a_bootstrap_node_that_has_written_nothing_settles_nothing() {
    let mut bootstrap_node = node(1, None);
    bootstrap_node.cluster.servers.truncate(1);
    assert_eq!(decide_in(ClusterOrigin::Blank, &bootstrap_node, &[]), IdStep::Store(proposed(FRESH, 0)));
    bootstrap_node.record = Some(proposed(7, 0));
    assert_eq!(decide_in(ClusterOrigin::Blank, &bootstrap_node, &[]), IdStep::Keep);
    assert_eq!(decide(&bootstrap_node, &[]), IdStep::Store(proposed(7, 5)));
}

#[test]
fn a_follower_copies_only_from_its_leader_and_keeps_a_later_proposal() {
    let leader = node(1, Some(proposed(7, 4)));
    assert_eq!(decide(&node(2, None), std::slice::from_ref(&leader)), IdStep::Store(proposed(7, 4)));
    assert_eq!(decide(&node(2, Some(proposed(8, 5))), &[leader]), IdStep::Keep);
    assert_eq!(decide(&node(2, None), &[node(3, Some(settled(7, 4, &[])))]), IdStep::Keep);
}

#[test]
fn an_older_id_yields_only_to_one_that_awaits_its_server() {
    for (own, other) in [(1, 2), (2, 1)] {
        let straggler = node(own, Some(settled(7, 2, &[])));
        assert_eq!(decide(&straggler, &[node(other, Some(settled(8, 4, &[3])))]), IdStep::Keep);
        let mut expected = settled(8, 4, &[3]);
        expected.lineage.former.push(id(7));
        assert_eq!(
            decide(&straggler, &[node(other, Some(settled(8, 4, &[own, 3])))]),
            IdStep::Store(expected)
        );
    }
}

#[test]
fn a_server_is_unheard_until_it_has_the_id_or_is_removed() {
    let leader = node(1, Some(settled(7, 4, &[2, 3, 4])));
    let others = [node(2, Some(settled(7, 4, &[2, 3, 4]))), node(3, None)];
    assert_eq!(decide(&leader, &others), IdStep::Store(settled(7, 4, &[3])));
    let follower = node(2, Some(settled(7, 4, &[3])));
    assert_eq!(decide(&follower, &[node(1, Some(settled(7, 4, &[])))]), IdStep::Store(settled(7, 4, &[])));
}

#[test]
fn a_leader_does_not_take_the_id_of_a_recovery_that_has_left_it_out() {
    let mut survivor = node(3, Some(settled(8, 1_000_005, &[])));
    survivor.cluster.servers.remove(0);
    assert_eq!(decide(&node(1, None), &[node(2, None), survivor]), IdStep::Store(proposed(FRESH, 5)));
}
