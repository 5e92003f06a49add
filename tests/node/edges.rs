//! Requests at the edge of the protocol, which the recordings with C nodes do not reach: C crashes there,
//! never answers, or takes what cannot be meant.

use crate::cluster::{Cluster, SPARE, STANDBY, VOTER};
use crate::support::{Client, Failure, PATIENCE, TestNode};
use bytes::Bytes;
use dqlite::internals::wire::request::{Request, Server};
use dqlite::internals::wire::response::Response;
use std::io::Write;
use std::time::Instant;
use tempfile::TempDir;

fn node() -> (TempDir, TestNode) {
    let directory = TempDir::new().unwrap();
    let node = TestNode::start(directory.path());
    (directory, node)
}

fn failure(code: u64, message: &str) -> Failure {
    Failure { code, message: message.into() }
}

#[test]
fn an_empty_frame_is_answered_and_the_connection_goes_on() {
    let (_directory, node) = node();
    let mut client = node.open("test.db");
    for kind in [0, 8, 99] {
        client.stream.write_all(&[0, 0, 0, 0, kind, 0, 0, 0]).unwrap();
        assert_eq!(client.receive().unwrap_err(), failure(1005, "request body is empty"));
    }
    assert_eq!(client.integer("SELECT 1"), 1);
}

#[test]
fn a_bad_format_of_describe_is_answered_once() {
    let (_directory, node) = node();
    let mut client = node.connect();
    for format in [1, u64::MAX] {
        let refused = client.call(Request::Describe { format }).unwrap_err();
        assert_eq!(refused, failure(15, "bad format version"));
        assert!(matches!(client.call(Request::Client { id: 1 }), Ok(Response::Welcome { .. })));
    }
}

#[test]
fn an_unknown_role_is_refused() {
    let (_directory, node) = node();
    let mut client = node.connect();
    client.call(Request::Add(Server { id: 2, address: "127.0.0.1:1".into() })).unwrap();
    for role in [3, 9, u64::MAX] {
        let refused = client.call(Request::Assign { id: 2, role: Some(role) }).unwrap_err();
        assert_eq!(refused, failure(1, "server role is not valid"));
    }
    let Ok(Response::Servers(servers)) = client.call(Request::Cluster { format: 1 }) else { panic!() };
    assert_eq!(servers.iter().map(|server| server.role).collect::<Vec<_>>(), [VOTER, SPARE]);
}

#[test]
fn an_address_that_is_no_text_is_refused() {
    let (_directory, node) = node();
    let mut client = node.connect();
    let address = Bytes::from_static(b"127.0.0.1:\xff");
    let refused = client.call(Request::Add(Server { id: 2, address })).unwrap_err();
    assert_eq!(refused, failure(1, "Invalid parameter"));
}

#[test]
fn only_a_voter_tells_who_leads() {
    let cluster = Cluster::with_roles(&[VOTER, STANDBY, SPARE, VOTER], |_, _| {});
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let leader = cluster.members[cluster.leader_index()].id;
    for (member, expected) in cluster.members.iter().zip([leader, 0, 0, leader]) {
        let mut client = Client::connect(member.address).unwrap();
        let begin = Instant::now();
        loop {
            let Ok(Response::Server { id, address }) = client.call(Request::Leader) else { panic!() };
            assert_eq!(id == 0, address.is_empty());
            if id == expected {
                break;
            }
            // A voter hears of the leader with the next heartbeat.
            assert!(id == 0 && begin.elapsed() < PATIENCE, "server {} names {id}", member.id);
        }
    }
}

#[test]
fn virtual_tables_work_and_extensions_cannot_be_loaded() {
    let directory = TempDir::new().unwrap();
    let node = TestNode::start(directory.path());
    let mut client = node.open("test.db");
    client.exec("CREATE VIRTUAL TABLE texts USING fts5(body)").unwrap();
    client.exec("INSERT INTO texts VALUES ('one two'), ('two three')").unwrap();
    let refused = client.query("SELECT load_extension('nosuch')").unwrap_err();
    assert_eq!(refused, failure(1, "not authorized"));
    node.node.stop().unwrap();
    let node = TestNode::start(directory.path());
    assert_eq!(node.open("test.db").integer("SELECT count(*) FROM texts WHERE texts MATCH 'two'"), 2);
}

#[test]
fn clients_that_hold_all_descriptors_cost_nobody_else_anything() {
    const CHILD: &str = "DQLITE_DESCRIPTORS_TEST_CHILD";
    if std::env::var_os(CHILD).is_none() {
        // The limit is the whole process's.
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let test = "edges::clients_that_hold_all_descriptors_cost_nobody_else_anything";
        let output = child.args(["--exact", test]).env(CHILD, "1").output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        return;
    }
    let limit = rustix::process::Rlimit { current: Some(256), maximum: Some(256) };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let directory = TempDir::new().unwrap();
    let node = TestNode::start_with(directory.path(), |node| node.set_segment_size(64 << 10).unwrap());
    let mut writer = node.open("test.db");
    writer.exec("CREATE TABLE t (b BLOB)").unwrap();
    // Both ends of a connection are in this process.
    let mut crowd: Vec<_> = (0..116).map(|_| node.connect()).collect();
    let begin = Instant::now();
    while crowd.iter_mut().rev().take(20).any(|client| client.call(Request::Leader).is_ok()) {
        assert!(begin.elapsed() < PATIENCE, "the last of the crowd are still served");
    }
    for _ in 0..40 {
        writer.exec("INSERT INTO t VALUES (randomblob(100000))").unwrap();
    }
    // Whoever comes now may ask who leads, at most. A few may get descriptors that files had before.
    while let Ok(mut visitor) = Client::connect(node.address) {
        let Err(refused) = visitor.open("test.db") else {
            crowd.push(visitor);
            assert!(crowd.len() <= 120, "visitors take the descriptors of the node");
            continue;
        };
        let told = failure(14, "too many connections: the node needs its last descriptors for itself");
        assert!(refused == told || refused == crate::support::disconnected(), "{refused:?}");
        break;
    }
    drop(crowd);
    let begin = Instant::now();
    while !Client::connect(node.address).is_ok_and(|mut client| client.open("test.db").is_ok()) {
        assert!(begin.elapsed() < PATIENCE, "clients are turned away when the crowd has left");
    }
    assert_eq!(writer.integer("SELECT count(*) FROM t"), 40);
}
