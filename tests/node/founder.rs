//! A founder of the C API that has lost its directory, and so founds its cluster a second time.

use crate::support::{Client, PATIENCE, TestNode, free_address};
use dqlite::internals::node::RawNode;
use dqlite::internals::raft::{Configuration, Role, Server, ServerId};
use dqlite::internals::wire::request::{self, Request};
use dqlite::internals::wire::response::Response;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const WRITE: &str = "CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES ('new')";

fn start(id: u64, address: SocketAddr, directory: &Path) -> TestNode {
    TestNode::start_member(id, address, directory, |node| node.set_network_latency_ms(50).unwrap())
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn leader_of(node: &TestNode) -> u64 {
    match node.connect().call(Request::Leader).unwrap() {
        Response::Server { id, .. } => id,
        other => panic!("{other:?}"),
    }
}

fn is_written(node: &TestNode) -> bool {
    let mut client = node.connect();
    client.open("app").and_then(|()| client.exec(WRITE)).is_ok()
}

/// Three voters, of which the founder has lost its directory and is down.
struct Loss {
    address: SocketAddr,
    directory: TempDir,
    others: Vec<(TestNode, TempDir)>,
}

impl Loss {
    /// `role` is the number of the role that the founder has in the end.
    fn new(role: u64) -> Loss {
        let address = free_address();
        let lost = TempDir::new().unwrap();
        let founder = start(1, address, lost.path());
        let mut client = founder.open("app");
        client.exec("CREATE TABLE t (v); INSERT INTO t VALUES ('old')").unwrap();
        let others = [2, 3].map(|id| {
            let directory = TempDir::new().unwrap();
            let node = start(id, free_address(), directory.path());
            client
                .call(Request::Add(request::Server { id, address: node.address.to_string().into() }))
                .unwrap();
            client.call(Request::Assign { id, role: Some(0) }).unwrap();
            (node, directory)
        });
        client.call(Request::Transfer { id: 2 }).unwrap();
        if role != 0 {
            let demote = Request::Assign { id: 1, role: Some(role) };
            until("demoted", || others.iter().any(|(node, _)| node.connect().call(demote.clone()).is_ok()));
        }
        founder.node.stop().unwrap();
        Loss { address, directory: TempDir::new().unwrap(), others: others.into() }
    }

    fn start_founder(&self) -> TestNode {
        start(1, self.address, self.directory.path())
    }

    fn stop_others(&self) {
        self.others.iter().for_each(|(other, _)| other.node.stop().unwrap());
    }

    fn start_other(&mut self, position: usize) {
        let (other, directory) = &mut self.others[position];
        *other = start(position as u64 + 2, other.address, directory.path());
    }

    /// Waits until the founder follows the leader of the others and votes again.
    fn await_rejoining(&self, founder: &TestNode) {
        let has_amnesia = || self.directory.path().join("past-unknown").exists();
        until("the founder has rejoined", || leader_of(founder) > 1 && !has_amnesia());
    }
}

#[test]
fn with_the_others_up_it_acknowledges_nothing_and_rejoins() {
    let loss = Loss::new(0);
    // Other connections would by then be tried only once a second.
    std::thread::sleep(Duration::from_millis(1400));
    let founder = loss.start_founder();
    assert!(!is_written(&founder));
    loss.await_rejoining(&founder);
}

#[test]
fn it_acknowledges_nothing_as_a_spare_to_which_no_leader_sends() {
    let loss = Loss::new(2);
    let founder = loss.start_founder();
    assert!(!is_written(&founder));
    assert_eq!(leader_of(&founder), 0);
}

#[test]
fn one_other_voter_without_a_leader_is_enough_to_keep_it_from_serving() {
    let mut loss = Loss::new(0);
    loss.stop_others();
    loss.start_other(0);
    let founder = loss.start_founder();
    let add = Request::Add(request::Server { id: 9, address: free_address().to_string().into() });
    assert!(founder.connect().call(add).is_err() && !is_written(&founder));
    loss.start_other(1);
    loss.await_rejoining(&founder);
}

#[test]
fn after_writes_it_stops_for_good_keeps_them_and_its_advice_works() {
    let mut loss = Loss::new(0);
    loss.stop_others();
    let founder = loss.start_founder();
    let mut client = founder.open("app");
    client.exec(WRITE).unwrap();
    loss.start_other(0);
    until("the founder has stopped serving", || leader_of(&founder) == 0);
    assert!(client.exec(WRITE).is_err() && !is_written(&founder));
    let text = founder.node.stop().unwrap_err().message;
    let list =
        format!("--cluster {},{},{}", loss.address, loss.others[0].0.address, loss.others[1].0.address);
    assert!(text.contains("two clusters") && text.contains(&list), "{text}");

    // It remembers this, although no other server runs.
    loss.others[0].0.node.stop().unwrap();
    let again = RawNode::create(1, &loss.address.to_string(), loss.directory.path()).unwrap();
    again.set_bind_address(&loss.address.to_string()).unwrap();
    assert!(text.contains(&again.start().unwrap_err().message));

    let elsewhere = free_address();
    let own = Server { id: ServerId(1), address: elsewhere.to_string(), role: Role::Voter };
    again.recover(&Configuration { servers: vec![own] }).unwrap();
    drop(again);
    let kept = std::mem::replace(&mut loss.directory, TempDir::new().unwrap());
    assert_eq!(start(1, elsewhere, kept.path()).open("app").text("SELECT group_concat(v) FROM t"), "new");
    loss.start_other(0);
    loss.start_other(1);
    loss.await_rejoining(&loss.start_founder());
}

#[test]
fn it_also_stops_if_another_server_has_joined_it_meanwhile() {
    let mut loss = Loss::new(0);
    loss.stop_others();
    let founder = loss.start_founder();
    let directory = TempDir::new().unwrap();
    let joiner = start(7, free_address(), directory.path());
    let mut client = founder.open("app");
    client.call(Request::Add(request::Server { id: 7, address: joiner.address.to_string().into() })).unwrap();
    client.call(Request::Assign { id: 7, role: Some(1) }).unwrap();
    client.exec(WRITE).unwrap();
    loss.start_other(0);
    loss.start_other(1);
    until("it has stopped serving", || loss.directory.path().join("other-cluster").exists());
    assert!(!is_written(&founder));
    let text = founder.node.stop().unwrap_err().message;
    assert!(text.contains(&format!("The server at {} has joined this one", joiner.address)), "{text}");
    let elsewhere = free_address();
    let own = Server { id: ServerId(1), address: elsewhere.to_string(), role: Role::Voter };
    founder.node.recover(&Configuration { servers: vec![own] }).unwrap();
    let moved = start(1, elsewhere, loss.directory.path());
    until("it leads", || leader_of(&moved) == 1);
    assert_eq!(moved.open("app").text("SELECT group_concat(v) FROM t"), "new");
}

#[test]
fn another_server_that_is_started_as_a_founder_stops_and_is_told_its_id() {
    let loss = Loss::new(0);
    let (third, _) = &loss.others[1];
    let founder = loss.start_founder();
    loss.await_rejoining(&founder);
    until("server 2 leads", || {
        let _ = third.connect().call(Request::Transfer { id: 2 });
        leader_of(&founder) == 2
    });
    third.node.stop().unwrap();
    let directory = TempDir::new().unwrap();
    let mistaken = start(1, third.address, directory.path());
    until("it has stopped serving", || directory.path().join("other-cluster").exists());
    let text = mistaken.node.stop().unwrap_err().message;
    assert!(text.contains("with a new one and the id 3"), "{text}");
}

#[test]
fn a_server_that_was_added_with_a_wrong_id_stops_no_founder() {
    let directories = [(); 2].map(|()| TempDir::new().unwrap());
    let founder = TestNode::start(directories[0].path());
    let other = start(4, free_address(), directories[1].path());
    let mut client = founder.connect();
    client.call(Request::Add(request::Server { id: 5, address: other.address.to_string().into() })).unwrap();
    // The other server has the configuration of the founder, as after entries from it.
    other.node.stop().unwrap();
    let servers = [(1, founder.address), (5, other.address)];
    let server =
        |(id, at): (u64, SocketAddr)| Server { id: ServerId(id), address: at.to_string(), role: Role::Voter };
    other.node.recover(&Configuration { servers: servers.map(server).into() }).unwrap();
    let other = start(4, other.address, directories[1].path());
    let mut stranger = founder.connect();
    stranger
        .send(Request::Connect(request::Server { id: 4, address: other.address.to_string().into() }))
        .unwrap();
    std::thread::sleep(Duration::from_millis(300));
    assert!(is_written(&founder) && !directories[0].path().join("other-cluster").exists());
}

#[test]
fn a_connection_stops_no_founder_unless_its_server_has_a_cluster_with_the_founder() {
    let directories = [(); 2].map(|()| TempDir::new().unwrap());
    let [single, other] = [0, 1].map(|n| TestNode::start(directories[n].path()));
    for address in [free_address(), other.address, single.address] {
        let mut stranger = Client::connect(single.address).unwrap();
        stranger
            .send(Request::Connect(request::Server { id: 7, address: address.to_string().into() }))
            .unwrap();
    }
    // The first write waits for the answers.
    assert!(is_written(&single) && is_written(&single));
    single.node.stop().unwrap();
}
