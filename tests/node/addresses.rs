//! Servers that come back at another address than the configuration says: their hosts got new ones.

use crate::cluster::{Cluster, Member, STANDBY, VOTER};
use crate::support::{Client, PATIENCE, TestNode, free_address};
use dqlite::internals::node::RawNode;
use dqlite::internals::raft::{self, Configuration, Role, ServerId};
use dqlite::internals::wire::request::{Request, Server};
use dqlite::internals::wire::response::Response;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;
use tempfile::TempDir;

/// Keeps an address from everybody; who connects to it is refused.
struct Abandoned {
    _bound: RawNode,
    _directory: TempDir,
}

/// Starts a stopped member somewhere else.
fn move_away(member: &mut Member) -> Abandoned {
    let directory = TempDir::new().unwrap();
    let bound = RawNode::create(99, "nobody", directory.path()).unwrap();
    bound.set_bind_address(&member.address.to_string()).unwrap();
    member.address = free_address();
    member.start();
    Abandoned { _bound: bound, _directory: directory }
}

/// The leader that a member names.
fn leader(member: &Member) -> (u64, String) {
    match Client::connect(member.address).unwrap().call(Request::Leader).unwrap() {
        Response::Server { id, address } => (id, String::from_utf8(address.to_vec()).unwrap()),
        other => panic!("{other:?}"),
    }
}

/// The addresses that a member tells of the cluster.
fn told(member: &Member) -> Vec<String> {
    match Client::connect(member.address).unwrap().call(Request::Cluster { format: 1 }).unwrap() {
        Response::Servers(servers) => {
            servers.into_iter().map(|s| String::from_utf8(s.address.to_vec()).unwrap()).collect()
        }
        other => panic!("{other:?}"),
    }
}

/// Waits until all members name the same leader, where it runs now. On a busy machine, any voter may lead.
fn all_name_the_leader(cluster: &Cluster) {
    let is_named = |leading: &Member| {
        cluster.members.iter().all(|member| leader(member) == (leading.id, leading.address.to_string()))
    };
    until("the current address of the leader", || cluster.members.iter().any(is_named));
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.members.iter().map(|member| member.address.to_string()).collect()
}

#[test]
fn the_only_server_is_found_at_its_new_address_and_others_join_it_there() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    cluster.members[0].stop();
    let _old = move_away(&mut cluster.members[0]);
    all_name_the_leader(&cluster);
    assert_eq!(told(&cluster.members[0]), addresses(&cluster));
    cluster.join_as(2, VOTER);
    is_whole(&cluster);
    all_name_the_leader(&cluster);
    assert_eq!(told(&cluster.members[1]), addresses(&cluster));
}

#[test]
fn the_address_of_the_configuration_stays_taken() {
    let mut cluster = Cluster::of(1);
    let old = cluster.members[0].address.to_string();
    cluster.members[0].stop();
    let _old = move_away(&mut cluster.members[0]);
    let mut client = Client::connect(cluster.members[0].address).unwrap();
    let refused = client.call(Request::Add(Server { id: 2, address: old.into() })).unwrap_err();
    assert_eq!(refused.message, "server address already in use");
}

/// Waits until all running members have the current addresses, and a new row.
fn is_whole(cluster: &Cluster) {
    let running = || cluster.members.iter().filter(|member| member.node.is_some());
    let configured = |member: &Member| {
        let servers = member.node.as_ref().unwrap().node.observe().unwrap().status().servers;
        servers.into_iter().map(|server| server.address).collect::<Vec<_>>()
    };
    until("the addresses", || running().all(|member| configured(member) == addresses(cluster)));
    cluster.exec("INSERT INTO t VALUES (1)");
    cluster.converge();
}

pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

fn with_table(roles: &[u64]) -> Cluster {
    let cluster = Cluster::with_roles(roles, |_, _| {});
    cluster.exec("CREATE TABLE IF NOT EXISTS t (n INTEGER)");
    cluster.converge();
    cluster
}

/// Copies the files of a directory, whose node may run.
pub fn copy_of(directory: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        // The node may rename a temporary file meanwhile.
        let _ = fs::copy(entry.path(), copy.path().join(entry.file_name()));
    }
    copy
}

/// Starts a node with the directory of a member, and waits until it stops as a copy.
fn is_refused_as_copy(id: u64, address: SocketAddr, directory: &Path) {
    let copy =
        TestNode::start_member(id, address, directory, |node| node.set_network_latency_ms(200).unwrap());
    let mut observer = copy.node.observe().unwrap();
    until("the refusal", || observer.status().fault.is_some());
    assert!(copy.node.stop().unwrap_err().message.contains("a copy: "));
}

#[test]
fn each_server_moves_in_turn_whatever_its_role() {
    for roles in [&[VOTER, VOTER, VOTER, STANDBY][..], &[VOTER, VOTER], &[VOTER, STANDBY]] {
        let mut cluster = with_table(roles);
        for moving in 0..roles.len() {
            cluster.members[moving].stop();
            let _old = move_away(&mut cluster.members[moving]);
            is_whole(&cluster);
        }
    }
}

#[test]
fn a_majority_that_moves_meets_at_the_server_that_stayed() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster.members[..2].iter_mut().for_each(Member::stop);
    let _old: Vec<_> = cluster.members[..2].iter_mut().map(move_away).collect();
    is_whole(&cluster);
}

#[test]
fn a_server_that_has_missed_a_move_follows_the_one_that_moved() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster.members.iter_mut().for_each(Member::stop);
    let _old = move_away(&mut cluster.members[0]);
    cluster.members[1].start();
    is_whole(&cluster);
    cluster.members[1].stop();
    cluster.members[2].start();
    is_whole(&cluster);
}

#[test]
fn a_copy_of_any_server_stops_and_changes_nothing() {
    for roles in [&[VOTER; 3][..], &[VOTER, STANDBY]] {
        let cluster = with_table(roles);
        for member in &cluster.members {
            is_refused_as_copy(member.id, free_address(), copy_of(member.directory.path()).path());
        }
        is_whole(&cluster);
    }
}

#[test]
fn an_original_that_returns_after_a_copy_has_replaced_it_stops() {
    let mut cluster = with_table(&[VOTER; 3]);
    cluster.members[2].stop();
    let old = cluster.members[2].address;
    let original = copy_of(cluster.members[2].directory.path());
    cluster.members[2].address = free_address();
    cluster.members[2].start();
    is_whole(&cluster);
    is_refused_as_copy(3, old, original.path());
    is_whole(&cluster);
}

#[test]
fn a_server_of_another_cluster_with_the_same_id_at_the_old_address_does_not_prevent_a_move() {
    let mut cluster = with_table(&[VOTER; 3]);
    let mut other = with_table(&[VOTER; 3]);
    other.exec("CREATE TABLE IF NOT EXISTS theirs AS SELECT 7 AS n");
    cluster.members[0].stop();
    other.members[0].stop();
    other.members[0].address = cluster.members[0].address;
    other.members[0].start();
    is_whole(&other);
    cluster.members[0].address = free_address();
    cluster.members[0].start();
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
    let old = addresses(&cluster);
    cluster.members.iter_mut().for_each(Member::stop);
    let _old: Vec<_> = cluster.members.iter_mut().map(move_away).collect();
    let servers = (1..).map(ServerId).zip(addresses(&cluster));
    let servers = servers.map(|(id, address)| raft::Server { id, address, role: Role::Voter }).collect();
    let configuration = Configuration { servers };
    for (member, old) in cluster.members.iter_mut().zip(old) {
        let new = member.address.to_string();
        let warnings = format!("{:?}", member.node.as_ref().unwrap().node.warnings());
        assert!(warnings.contains(&old) && warnings.contains(&new), "{warnings}");
        member.stop();
        RawNode::create(member.id, &new, member.directory.path()).unwrap().recover(&configuration).unwrap();
    }
    cluster.members.iter_mut().for_each(Member::start);
    assert_eq!(cluster.integer("SELECT n FROM t"), 7);
    cluster.converge();
}
