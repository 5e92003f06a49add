//! `dqlite status` with nodes of this process, whose memory a test can damage.

mod clusters;

use crate::cluster::{Cluster, Member, VOTER};
use crate::support::{Client, PATIENCE, TestNode};
use crate::tables::{shown, table, wait_for, wait_for_explanation};
use dqlite::internals::config::PAGE_SIZE;
use dqlite::internals::node::RawNode;
use dqlite::internals::vfs::PageRef;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

#[test]
fn the_program_prints_the_tables_of_servers_without_a_leader() {
    let mut cluster = Cluster::of(2);
    cluster.members[0].stop();
    let address = cluster.members[1].address.to_string();
    for (table, expected) in [("status", "last_index"), ("servers", "HEARD_MS"), ("events", "leads in term")]
    {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
        command.args(["status", "-s", &address, "--timeout", "2", "--table", table]);
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(1), "a server does not answer: {text}");
        assert!(text.contains(expected) && text.contains("does not answer"), "{text}");
        let output = command.arg("--json").output().unwrap();
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let rows = json.as_array().unwrap().iter().filter(|server| server["rows"].is_array()).count();
        assert_eq!(rows, 1, "{json}");
    }
}

/// Runs `dqlite status` until its output contains this text.
fn wait_for_status(address: SocketAddr, expected: &str) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
        let output = command.args(["status", "-s", &address.to_string(), "--timeout", "5"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if text.contains(expected) {
            return text;
        }
        assert!(Instant::now() < deadline, "{expected:?} is not in: {text}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_server_with_other_data_than_the_others_is_named_with_the_database_and_the_entry() {
    let cluster = Cluster::with_latency(3, 300);
    cluster.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)");
    cluster.converge();
    let text = wait_for_status(cluster.members[0].address, "same");
    assert!(!text.contains("Problems") && text.matches("  same  ").count() == 3, "{text}");
    let follower = (cluster.leader_index() + 1) % 3;
    let Member { address, node, .. } = &cluster.members[follower];
    // Changes a page on one server only, as a defect would.
    let database = node.as_ref().unwrap().node.vfs().database("test.db").unwrap();
    let mut page = database.capture().pages[1].load();
    PageRef::make_mut(&mut page)[PAGE_SIZE - 1] ^= 1;
    database.append(&[(2, page)]).unwrap();
    let found = format!("{address} has other data in test.db than 2 other servers, at log entry ");
    let text = wait_for_status(*address, &found);
    assert_eq!((text.matches("  same  ").count(), text.matches("  differs  ").count()), (2, 1), "{text}");
}

#[test]
fn servers_that_restart_or_join_with_a_snapshot_have_the_data_of_the_others() {
    let mut cluster = Cluster::of(2);
    cluster.exec("CREATE TABLE t (n, pad); INSERT INTO t (n) VALUES (1), (2), (3)");
    // With the second snapshot, the log has certainly lost its beginning.
    let mut snapshots = BTreeSet::from([0]);
    while snapshots.len() < 3 {
        cluster.exec("UPDATE t SET pad = randomblob(100000)");
        snapshots.insert(cluster.integer("SELECT snapshot_index FROM dqlite_status"));
    }
    cluster.members[0].stop();
    cluster.members[0].start();
    cluster.join_as(3, VOTER);
    let events = table(&mut Client::connect(cluster.members[2].address).unwrap(), "dqlite_events");
    let texts: Vec<_> = events.iter().map(|event| shown(&event[3])).collect();
    assert!(texts.iter().any(|text| text.contains("installs the leader's snapshot")), "{texts:?}");
    cluster.exec("DELETE FROM t WHERE n > 1");
    cluster.exec("VACUUM");
    cluster.converge();
    let deadline = Instant::now() + PATIENCE;
    loop {
        let text = wait_for_status(cluster.members[0].address, "  same  ");
        assert!(!text.contains("differs"), "{text}");
        if text.matches("  same  ").count() == 3 {
            break;
        }
        assert!(Instant::now() < deadline, "{text}");
    }
}

#[test]
fn memory_that_was_changed_is_found_by_the_next_snapshot_and_a_restart_repairs_the_database() {
    let directory = TempDir::new().unwrap();
    let set = |node: &RawNode| node.set_snapshot_params(8, 16, Default::default()).unwrap();
    let node = TestNode::start_with(directory.path(), set);
    node.open("test.db").exec("CREATE TABLE t (n); INSERT INTO t VALUES (7)").unwrap();
    node.node.vfs().database("test.db").unwrap().damage(2);
    let mut client = node.open("other.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    let sql = "SELECT coalesce(max(damaged_page), 0) FROM dqlite_databases WHERE name = 'test.db'";
    let deadline = Instant::now() + PATIENCE;
    while client.integer(sql) != 2 {
        assert!(Instant::now() < deadline, "the damage is not found");
        client.exec("INSERT INTO t VALUES (randomblob(10000))").unwrap();
    }
    let event = "SELECT count(*) > 0 FROM dqlite_events WHERE text LIKE 'snapshot of entry % failed: \
                 %\"test.db\", page 2 has changed in memory without a transaction. Restart this node%'";
    wait_for(&mut client, event, "1");
    wait_for_status(node.address, "is damaged: page 2 of test.db has changed without a transaction");
    node.node.stop().unwrap();
    drop(node);
    let node = TestNode::start_with(directory.path(), set);
    let mut client = node.open("test.db");
    assert_eq!(client.integer("SELECT n FROM t"), 7);
    assert_eq!(client.text("PRAGMA integrity_check"), "ok");
}

#[test]
fn the_last_of_three_servers_says_whom_it_misses() {
    let mut cluster = Cluster::of(3);
    cluster.members[0].stop();
    cluster.members[1].stop();
    let address = cluster.members[2].address;
    let silent =
        ["no leader for", "Server 1 did not answer: no connection to", "Server 2 did not answer", "2 of 3"];
    wait_for_explanation(address, &silent);
    let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
    let output = command.args(["status", "-s", &address.to_string(), "--timeout", "2"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.contains("What the servers say:") && text.contains("did not answer: no connection"),
        "{text}"
    );
}
