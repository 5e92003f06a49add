//! Servers that come back at another address than the configuration says: their hosts got new ones.

use crate::cluster::{Cluster, Member};
use crate::support::{Client, PATIENCE, free_address};
use dqlite::internals::node::RawNode;
use dqlite::internals::raft::{self, Configuration, Role, ServerId};
use dqlite::internals::wire::request::{Request, Server};
use dqlite::internals::wire::response::Response;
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

/// Waits until these members name that one as the leader, where it runs now.
fn all_name(members: &[&Member], leading: &Member) {
    let expected = (leading.id, leading.address.to_string());
    let begin = Instant::now();
    while members.iter().any(|member| leader(member) != expected) {
        assert!(begin.elapsed() < PATIENCE, "{:?}", members.iter().map(|m| leader(m)).collect::<Vec<_>>());
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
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
    all_name(&[&cluster.members[0]], &cluster.members[0]);
    assert_eq!(told(&cluster.members[0]), addresses(&cluster));
    cluster.join_as(2, 0);
    cluster.exec("INSERT INTO t VALUES (1)");
    cluster.converge();
    all_name(&[&cluster.members[0], &cluster.members[1]], &cluster.members[0]);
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

#[test]
fn of_two_servers_the_one_that_moved_leads_and_both_name_it() {
    for moving in [0, 1] {
        let mut cluster = Cluster::of(2);
        cluster.exec("CREATE TABLE t (n INTEGER)");
        cluster.members[moving].stop();
        // The other one cannot reach it, so it cannot lead.
        let _old = move_away(&mut cluster.members[moving]);
        all_name(&cluster.members.iter().collect::<Vec<_>>(), &cluster.members[moving]);
        for member in &cluster.members {
            assert_eq!(told(member), addresses(&cluster));
        }
        cluster.exec("INSERT INTO t VALUES (1)");
        cluster.converge();
    }
}

#[test]
fn of_three_servers_all_name_a_leader_that_moved_where_it_runs() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    cluster.converge();
    // The first has all that any of them has when it leads and the others go before it.
    while cluster.leader_index() != 0 {
        cluster.on_leader(|leader| leader.call(Request::Transfer { id: 1 }));
    }
    for member in cluster.members.iter_mut().rev() {
        member.stop();
    }
    // With one other server only it can lead; the third follows when it comes.
    let _old = move_away(&mut cluster.members[0]);
    cluster.members[1].start();
    all_name(&[&cluster.members[0], &cluster.members[1]], &cluster.members[0]);
    cluster.members[2].start();
    all_name(&cluster.members.iter().collect::<Vec<_>>(), &cluster.members[0]);
    for member in &cluster.members {
        assert_eq!(told(member), addresses(&cluster));
    }
    cluster.exec("INSERT INTO t VALUES (1)");
    cluster.converge();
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
