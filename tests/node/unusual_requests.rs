//! Unusual requests that the recordings with C dqlite do not cover, because C dqlite crashes on them, never
//! answers, or accepts what the client cannot have meant.

use crate::support::*;
use bytes::Bytes;
use dqlite::internals::wire::request::ServerIdAndAddress;
use std::io::Write;

#[test]
fn an_empty_frame_is_answered_and_the_connection_goes_on() {
    let node = lone_node();
    let mut client = node.open("test.db");
    for kind in [0, 8, 99] {
        client.stream.write_all(&[0, 0, 0, 0, kind, 0, 0, 0]).unwrap();
        assert_eq!(client.receive().unwrap_err(), Failure::new(CODE_PARSE, "request body is empty"));
    }
    assert_eq!(client.integer("SELECT 1"), 1);
}

#[test]
fn a_bad_format_of_describe_is_answered_once() {
    let node = lone_node();
    let mut client = node.connect();
    for format in [1, u64::MAX] {
        let refused = client.call(Request::Describe { format }).unwrap_err();
        assert_eq!(refused, Failure::new(result_code::PROTOCOL, "bad format version"));
        assert!(matches!(client.call(Request::Client { id: 1 }), Ok(Response::Welcome { .. })));
    }
}

#[test]
fn an_unknown_role_is_refused() {
    let node = lone_node();
    let mut client = node.connect();
    client.add(2, "127.0.0.1:1").unwrap();
    for role in [3, 9, u64::MAX] {
        let refused = client.assign(2, role).unwrap_err();
        assert_eq!(refused, Failure::new(result_code::ERROR, "server role is not valid"));
    }
    assert_eq!(client.roles().unwrap(), [VOTER, SPARE]);
}

#[test]
fn an_address_that_is_no_text_is_refused() {
    let node = lone_node();
    let mut client = node.connect();
    let address = Bytes::from_static(b"127.0.0.1:\xff");
    let refused = client.call(Request::Add(ServerIdAndAddress { id: 2, address })).unwrap_err();
    assert_eq!(refused, Failure::new(result_code::ERROR, "Invalid parameter"));
}

#[test]
fn only_a_voter_tells_who_leads() {
    let cluster = Cluster::with_roles(&[VOTER, STANDBY, SPARE, VOTER]);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let leader = cluster.leader().id;
    for (member, expected) in cluster.iter().zip([leader, 0, 0, leader]) {
        // A voter hears of the leader with the next heartbeat.
        wait_until("the leader is named", || {
            let (id, address) = member.connect().leader().unwrap();
            assert_eq!(id == 0, address.is_empty());
            assert!(id == 0 || id == expected, "node {} names {id}", member.id);
            id == expected
        });
    }
}

#[test]
fn virtual_tables_work_and_extensions_cannot_be_loaded() {
    let mut node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE VIRTUAL TABLE texts USING fts5(body)").unwrap();
    client.exec("INSERT INTO texts VALUES ('one two'), ('two three')").unwrap();
    let refused = client.query("SELECT load_extension('nosuch')").unwrap_err();
    assert_eq!(refused, Failure::new(result_code::ERROR, "not authorized"));
    node.restart();
    assert_eq!(node.open("test.db").integer("SELECT count(*) FROM texts WHERE texts MATCH 'two'"), 2);
}

#[test]
fn clients_that_hold_all_descriptors_cost_nobody_else_anything() {
    const CHILD: &str = "DQLITE_DESCRIPTORS_TEST_CHILD";
    if std::env::var_os(CHILD).is_none() {
        // The limit is the whole process's.
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let test = "unusual_requests::clients_that_hold_all_descriptors_cost_nobody_else_anything";
        let output = child.args(["--exact", test]).env(CHILD, "1").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
        return;
    }
    let limit = rustix::process::Rlimit { current: Some(256), maximum: Some(256) };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let node = lone_node_with(|raw| raw.set_segment_size(64 << 10));
    let mut writer = node.open("test.db");
    writer.exec("CREATE TABLE t (b BLOB)").unwrap();
    // Both ends of a connection are in this process.
    let mut crowd: Vec<_> = (0..116).map(|_| node.connect()).collect();
    // One that arrives when the node has just closed a file gets that descriptor, and stays.
    wait_until("most of the last of the crowd are not served", || {
        crowd.iter_mut().rev().take(20).filter_map(|client| client.leader().err()).count() >= 16
    });
    for _ in 0..40 {
        writer.exec("INSERT INTO t VALUES (randomblob(100000))").unwrap();
    }
    // Whoever comes now may ask who leads, at most. A few may get descriptors that files had before.
    while let Ok(mut visitor) = RawClient::connect(node.address) {
        let Err(refused) = visitor.open("test.db") else {
            crowd.push(visitor);
            assert!(crowd.len() <= 120, "visitors take the descriptors of the node");
            continue;
        };
        let told = Failure::new(
            result_code::CANTOPEN,
            "too many connections: the node needs its last descriptors for itself",
        );
        assert!(refused == told || refused == disconnected(), "{refused:?}");
        break;
    }
    drop(crowd);
    wait_until("clients are served again", || RawClient::open_at(node.address, "test.db"));
    assert_eq!(writer.integer("SELECT count(*) FROM t"), 40);
}
