//! The id of a cluster: where it shows, whom it keeps out, and what a recovery does with it.

use crate::addresses::{copy_of, until};
use crate::support::{TestNode, free_address};
use dqlite::internals::cluster_id::Lineage;
use dqlite::internals::node::RawNode;
use dqlite::internals::raft::{self, Configuration, Role, ServerId};
use dqlite::internals::wire::request::{Request, Server};
use dqlite::internals::wire::response::Response;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use tempfile::TempDir;

fn start(id: u64, address: SocketAddr, directory: &Path) -> TestNode {
    TestNode::start_member(id, address, directory, |node| node.set_network_latency_ms(50).unwrap())
}

fn lineage(node: &TestNode) -> Option<Lineage> {
    match node.connect().call(Request::Members).unwrap() {
        Response::Members(_, lineage) => lineage,
        _ => None,
    }
}

fn record(directory: &TempDir) -> String {
    fs::read_to_string(directory.path().join("cluster-id")).unwrap_or_default()
}

fn leader_of(node: &TestNode) -> u64 {
    match node.connect().call(Request::Leader).unwrap() {
        Response::Server { id, .. } => id,
        other => panic!("{other:?}"),
    }
}

fn await_event(node: &TestNode, text: &str) {
    until(text, || {
        format!("{:?}", crate::tables::table(&mut node.connect(), "dqlite_events")).contains(text)
    });
}

/// Servers 1, 2 and 3 at given addresses.
struct Trio {
    nodes: Vec<TestNode>,
    directories: Vec<TempDir>,
}

impl Trio {
    /// Founds a cluster whose table has one row.
    fn found(addresses: [SocketAddr; 3], row: &str) -> Trio {
        let directories: Vec<TempDir> = (0..3).map(|_| TempDir::new().unwrap()).collect();
        let nodes: Vec<_> =
            (0..3).map(|n| start(n as u64 + 1, addresses[n], directories[n].path())).collect();
        let mut client = nodes[0].open("app");
        client.exec(&format!("CREATE TABLE t (v); INSERT INTO t VALUES ('{row}')")).unwrap();
        for (id, address) in (2..).zip(&addresses[1..]) {
            client.call(Request::Add(Server { id, address: address.to_string().into() })).unwrap();
            client.call(Request::Assign { id, role: Some(0) }).unwrap();
        }
        let trio = Trio { nodes, directories };
        trio.await_one_id(&[0, 1, 2]);
        trio
    }

    /// Waits until these servers have the same settled id, and know that of each other.
    fn await_one_id(&self, servers: &[usize]) -> Lineage {
        until("one id", || {
            let first = lineage(&self.nodes[servers[0]]);
            let has_it = |n: &usize| {
                lineage(&self.nodes[*n]) == first && !record(&self.directories[*n]).contains("unheard")
            };
            first.is_some() && servers.iter().all(has_it)
        });
        lineage(&self.nodes[servers[0]]).unwrap()
    }

    fn stop(&self) {
        self.nodes.iter().for_each(|node| node.node.stop().unwrap());
    }

    fn restart(&mut self, n: usize) {
        self.nodes[n] = start(n as u64 + 1, self.nodes[n].address, self.directories[n].path());
    }

    /// Waits until a server says that it refuses the others.
    fn await_refusal(&self, n: usize) {
        await_event(&self.nodes[n], "is refused: it belongs to the cluster");
        assert_eq!(leader_of(&self.nodes[n]), 0);
    }
}

#[test]
fn a_server_that_is_alone_keeps_its_id_and_does_not_start_without_it() {
    let directory = TempDir::new().unwrap();
    let address = free_address();
    let node = start(1, address, directory.path());
    until("a proposal", || record(&directory).contains("proposed"));
    assert_eq!(lineage(&node), None);
    let mut client = node.open("app");
    let shown = client.text("SELECT cluster_id FROM dqlite_status");
    client.exec("CREATE TABLE t (v)").unwrap();
    until("the id", || lineage(&node).is_some());
    node.node.stop().unwrap();
    let node = start(1, address, directory.path());
    assert_eq!(lineage(&node).unwrap().id.to_string(), shown);
    node.node.stop().unwrap();
    fs::write(directory.path().join("cluster-id"), "id 12").unwrap();
    let again = RawNode::create(1, &address.to_string(), directory.path()).unwrap();
    again.set_bind_address(&address.to_string()).unwrap();
    assert!(again.start().unwrap_err().message.contains("cluster-id is damaged"));
}

#[test]
fn a_directory_of_a_former_cluster_with_the_same_servers_is_refused() {
    let addresses = [(); 3].map(|()| free_address());
    let former = Trio::found(addresses, "former");
    former.stop();
    let mut trio = Trio::found(addresses, "new");
    trio.nodes[2].node.stop().unwrap();
    trio.directories[2] = copy_of(former.directories[2].path());
    trio.restart(2);
    trio.await_refusal(2);
    assert_eq!(record(&trio.directories[2]), record(&former.directories[2]));
}

#[test]
fn survivors_of_a_recovery_share_a_new_id_and_the_server_that_was_left_out_is_refused() {
    // The second survivor is recovered by itself, or keeps its directory as it is.
    for recovered in [&[0, 1][..], &[0]] {
        let mut trio = Trio::found([(); 3].map(|()| free_address()), "kept");
        let old = trio.await_one_id(&[0, 1, 2]);
        trio.stop();
        let voter = |n: usize| raft::Server {
            id: ServerId(n as u64 + 1),
            address: trio.nodes[n].address.to_string(),
            role: Role::Voter,
        };
        let survivors = Configuration { servers: vec![voter(0), voter(1)] };
        recovered.iter().for_each(|n| trio.nodes[*n].node.recover(&survivors).unwrap());
        (0..2).for_each(|n| trio.restart(n));
        let new = trio.await_one_id(&[0, 1]);
        assert!(new.id != old.id && new.former.contains(&old.id), "{new:?} after {old:?}");
        until("a leader", || leader_of(&trio.nodes[1]) != 0);
        trio.restart(2);
        let mut leader = trio.nodes[leader_of(&trio.nodes[1]) as usize - 1].connect();
        leader
            .call(Request::Add(Server { id: 3, address: trio.nodes[2].address.to_string().into() }))
            .unwrap();
        leader.call(Request::Assign { id: 3, role: Some(1) }).unwrap();
        trio.await_refusal(2);
        assert_eq!(lineage(&trio.nodes[2]), Some(old));
    }
}

#[test]
fn a_server_that_is_alone_goes_on_at_the_address_of_a_server_of_another_cluster() {
    let trio = Trio::found([(); 3].map(|()| free_address()), "theirs");
    let directory = TempDir::new().unwrap();
    let lone = start(1, free_address(), directory.path());
    lone.open("app").exec("CREATE TABLE t (v); INSERT INTO t VALUES ('own')").unwrap();
    until("its id", || lineage(&lone).is_some());
    lone.node.stop().unwrap();
    // The other cluster has another id at the first address, and the same one at the second.
    for n in [2, 0] {
        trio.nodes[n].node.stop().unwrap();
        let lone = start(1, trio.nodes[n].address, directory.path());
        await_event(&lone, "is refused: it belongs to the cluster");
        assert_eq!(lone.open("app").text("SELECT v FROM t"), "own");
        lone.node.stop().unwrap();
    }
}

#[test]
fn servers_without_an_id_that_a_recovery_has_left_out_do_not_replace_its_writes() {
    let mut trio = Trio::found([(); 3].map(|()| free_address()), "old");
    trio.stop();
    trio.directories.iter().for_each(|dir| fs::remove_file(dir.path().join("cluster-id")).unwrap());
    let own = raft::Server { id: ServerId(1), address: trio.nodes[0].address.to_string(), role: Role::Voter };
    trio.nodes[0].node.recover(&Configuration { servers: vec![own] }).unwrap();
    trio.restart(0);
    until("it leads", || leader_of(&trio.nodes[0]) == 1);
    trio.nodes[0].open("app").exec("UPDATE t SET v = 'new'").unwrap();
    trio.restart(1);
    await_event(&trio.nodes[0], "is ignored");
    trio.restart(2);
    until("their own id", || lineage(&trio.nodes[1]).is_some());
    assert_ne!(lineage(&trio.nodes[1]), lineage(&trio.nodes[0]));
    assert_eq!(trio.nodes[0].open("app").text("SELECT v FROM t"), "new");
}
