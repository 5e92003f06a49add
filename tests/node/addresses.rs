//! Servers that come back at another address than the configuration says: their hosts got new ones.

use crate::support::*;

/// Starts a stopped server at another address. Returns a node that keeps the old address from everybody, and
/// refuses connections to it.
fn move_away(node: &mut TestNode) -> (RawNode, TestNode) {
    let placeholder = TestNode::new(99).at(node.address);
    let bound = placeholder.create();
    node.address = free_address();
    node.start();
    (bound, placeholder)
}

/// Returns the addresses that a server tells of the cluster.
fn told(node: &TestNode) -> Vec<bytes::Bytes> {
    node.connect().servers().unwrap().into_iter().map(|server| server.address).collect()
}

/// Waits until all servers name the same leader, where it runs now. On a busy machine, any voter may lead.
fn all_name_the_leader(cluster: &Cluster) {
    let is_named = |leader: &TestNode| {
        cluster.iter().all(|node| node.connect().leader() == Ok((leader.id, leader.address.to_string())))
    };
    wait_until("the current address of the leader", || cluster.iter().any(is_named));
}

#[test]
fn the_only_server_is_found_at_its_new_address_and_others_join_it_there() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    cluster[0].stop();
    let _old = move_away(&mut cluster[0]);
    all_name_the_leader(&cluster);
    assert_eq!(told(&cluster[0]), cluster.addresses());
    cluster.join(2, VOTER);
    is_whole(&cluster);
    all_name_the_leader(&cluster);
    assert_eq!(told(&cluster[1]), cluster.addresses());
}

#[test]
fn the_address_of_the_configuration_stays_taken() {
    let mut cluster = Cluster::of(1);
    let old = cluster[0].address;
    cluster[0].stop();
    let _old = move_away(&mut cluster[0]);
    let refused = cluster[0].connect().add(2, old).unwrap_err();
    assert_eq!(refused.message, "server address already in use");
}

/// Waits until all running members have the current addresses, and a new row.
fn is_whole(cluster: &Cluster) {
    let configured = |member: &TestNode| {
        let servers = member.raw().observe().unwrap().status().servers;
        servers.into_iter().map(|server| server.address).collect::<Vec<_>>()
    };
    wait_until("the addresses", || cluster.running().all(|member| configured(member) == cluster.addresses()));
    cluster.exec_repeatable("INSERT INTO t VALUES (1)");
    cluster.converge();
}

fn with_table(roles: &[u64]) -> Cluster {
    let cluster = Cluster::usual().quick_elections().start(roles);
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER)");
    cluster.converge();
    cluster
}

/// Starts a copy of a server, and waits until it stops as one.
fn is_refused_as_copy(mut copy: TestNode) {
    copy.start_with(|raw| raw.set_network_latency_ms(200));
    let mut observer = copy.raw().observe().unwrap();
    wait_until("the refusal", || observer.status().fault.is_some());
    assert_error(copy.raw().stop(), "a copy: ");
}

#[test]
fn each_server_moves_in_turn_whatever_its_role() {
    for roles in [&[VOTER, VOTER, VOTER, STANDBY][..], &[VOTER, VOTER], &[VOTER, STANDBY]] {
        let mut cluster = with_table(roles);
        for moving in 0..roles.len() {
            cluster[moving].stop();
            let _old = move_away(&mut cluster[moving]);
            is_whole(&cluster);
        }
    }
}

#[test]
fn a_majority_that_moves_meets_at_the_server_that_stayed() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster[..2].iter_mut().for_each(TestNode::stop);
    let _old: Vec<_> = cluster[..2].iter_mut().map(move_away).collect();
    is_whole(&cluster);
}

#[test]
fn a_server_that_has_missed_a_move_follows_the_one_that_moved() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster.iter_mut().for_each(TestNode::stop);
    let _old = move_away(&mut cluster[0]);
    cluster[1].start();
    is_whole(&cluster);
    cluster[1].stop();
    cluster[2].start();
    is_whole(&cluster);
}

#[test]
fn a_copy_of_any_server_stops_and_changes_nothing() {
    for roles in [&[VOTER; 3][..], &[VOTER, STANDBY]] {
        let cluster = with_table(roles);
        cluster.iter().for_each(|node| is_refused_as_copy(node.copy()));
        is_whole(&cluster);
    }
}

#[test]
fn an_original_that_returns_after_a_copy_has_replaced_it_stops() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster[2].stop();
    let original = cluster[2].copy().at(cluster[2].address);
    cluster[2].address = free_address();
    cluster[2].start();
    is_whole(&cluster);
    is_refused_as_copy(original);
    is_whole(&cluster);
}

#[test]
fn a_server_of_another_cluster_with_the_same_id_at_the_old_address_does_not_prevent_a_move() {
    let mut cluster = with_table(&[VOTER; 3]);
    let mut other = with_table(&[VOTER; 3]);
    other.exec_repeatable("CREATE TABLE IF NOT EXISTS theirs AS SELECT 7 AS n");
    cluster[0].stop();
    other[0].stop();
    other[0].address = cluster[0].address;
    other[0].start();
    is_whole(&other);
    cluster[0].address = free_address();
    cluster[0].start();
    is_whole(&cluster);
    is_whole(&other);
    assert_eq!(other.integer("SELECT n FROM theirs"), 7);
    assert_eq!(cluster.integer("SELECT count(*) FROM sqlite_schema"), 1);
}

#[test]
fn servers_that_all_moved_name_both_addresses_and_go_on_after_a_recovery() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE IF NOT EXISTS t AS SELECT 7 AS n");
    cluster.converge();
    let old = cluster.addresses();
    cluster.iter_mut().for_each(TestNode::stop);
    let _old: Vec<_> = cluster.iter_mut().map(move_away).collect();
    let voters: Vec<_> = cluster.iter().map(|node| (node.id, node.address)).collect();
    for (member, old) in cluster.iter_mut().zip(old) {
        let new = member.address.to_string();
        let warnings = format!("{:?}", member.raw().warnings());
        assert!(warnings.contains(&old) && warnings.contains(&new), "{warnings}");
        member.stop();
        member.recover(&voters);
    }
    cluster.iter_mut().for_each(TestNode::start);
    assert_eq!(cluster.integer("SELECT n FROM t"), 7);
    cluster.converge();
}
