//! `dqlite status` with nodes of this process, whose memory a test can damage.

mod clusters;

use crate::support::*;
use crate::{assert_ends, json, run};
use dqlite::internals::config::PAGE_SIZE;
use dqlite::internals::vfs::PageRef;
use std::collections::BTreeSet;

#[test]
fn the_program_prints_the_tables_of_servers_without_a_leader() {
    let mut cluster = Cluster::of(2);
    cluster[0].stop();
    let address = cluster[1].address.to_string();
    for (table, expected) in [("status", "last_index"), ("servers", "HEARD_MS"), ("events", "leads in term")]
    {
        let arguments = ["status", "-s", &address, "--timeout", "2", "--table", table];
        let text = assert_ends(&run(&arguments), 1, "does not answer");
        assert!(text.contains(expected), "{text}");
        let (_, json) = json(&arguments);
        let rows = json.as_array().unwrap().iter().filter(|server| server["rows"].is_array()).count();
        assert_eq!(rows, 1, "{json}");
    }
}

/// Returns the standard output of `dqlite status`.
fn status(node: &TestNode) -> String {
    String::from_utf8(run(&["status", "-s", &node.address.to_string(), "--timeout", "5"]).stdout).unwrap()
}

#[test]
fn a_server_with_other_data_than_the_others_is_named_with_the_database_and_the_entry() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)");
    cluster.converge();
    let text = wait_for_text(&["same"], || status(&cluster[0]));
    assert!(!text.contains("Problems") && text.matches("  same  ").count() == 3, "{text}");
    let follower = &cluster[(cluster.leader_index() + 1) % 3];
    let address = follower.address;
    // Changes a page on one server only, as a defect would.
    let database = follower.raw().vfs().database("test.db").unwrap();
    let mut page = database.capture().pages[1].load();
    PageRef::make_mut(&mut page)[PAGE_SIZE - 1] ^= 1;
    database.append(&[(2, page)]).unwrap();
    let found = format!("{address} has other data in test.db than 2 other nodes, at log entry ");
    let text = wait_for_text(&[&found], || status(follower));
    assert_eq!((text.matches("  same  ").count(), text.matches("  differs  ").count()), (2, 1), "{text}");
}

#[test]
fn servers_that_restart_or_join_with_a_snapshot_have_the_data_of_the_others() {
    let mut cluster = Cluster::of(2);
    cluster.exec("CREATE TABLE t (n, pad); INSERT INTO t (n) VALUES (1), (2), (3)");
    // With the second snapshot, the log has certainly lost its beginning.
    let mut snapshots = BTreeSet::from([0]);
    wait_until("two snapshots", || {
        cluster.exec("UPDATE t SET pad = randomblob(100000)");
        snapshots.insert(cluster.integer("SELECT snapshot_index FROM dqlite_status"));
        snapshots.len() == 3
    });
    cluster[0].restart();
    cluster.join(3, VOTER);
    cluster[2].wait_for_event("installs the leader's snapshot");
    cluster.exec("DELETE FROM t WHERE n > 1");
    cluster.exec("VACUUM");
    cluster.converge();
    wait_until("the same data on all nodes", || {
        let text = status(&cluster[0]);
        assert!(!text.contains("differs"), "{text}");
        text.matches("  same  ").count() == 3
    });
}

#[test]
fn memory_that_was_changed_is_found_by_the_next_snapshot_and_a_restart_repairs_the_database() {
    let mut node =
        Cluster::builder().with(|raw| raw.set_snapshot_params(8, 16, Default::default())).node(1).started();
    node.open("test.db").exec("CREATE TABLE t (n); INSERT INTO t VALUES (7)").unwrap();
    node.raw().vfs().database("test.db").unwrap().damage(2);
    let mut client = node.open("other.db");
    client.exec("CREATE TABLE t (n)").unwrap();
    let sql = "SELECT coalesce(max(damaged_page), 0) FROM dqlite_databases WHERE name = 'test.db'";
    wait_until("the damage is found", || {
        client.exec("INSERT INTO t VALUES (randomblob(10000))").unwrap();
        client.integer(sql) == 2
    });
    let event = "SELECT count(*) > 0 FROM dqlite_events WHERE text LIKE 'snapshot of entry % failed: \
                 %\"test.db\", page 2 has changed in memory without a transaction. Restart this node%'";
    client.wait_for(event, 1);
    wait_for_text(&["is damaged: page 2 of test.db has changed without a transaction"], || status(&node));
    node.restart();
    let mut client = node.open("test.db");
    assert_eq!(client.integer("SELECT n FROM t"), 7);
    assert_eq!(client.text("PRAGMA integrity_check"), "ok");
}

#[test]
fn the_last_of_three_servers_says_whom_it_misses() {
    let mut cluster = Cluster::of(3);
    cluster.stop_all_but(2);
    let silent =
        ["no leader for", "Node 1 did not answer: no connection to", "Node 2 did not answer", "2 of 3"];
    cluster[2].wait_for_explanation(&silent);
    let text = crate::text(&run(&["status", "-s", &cluster[2].address.to_string(), "--timeout", "2"]));
    assert!(text.contains("What the nodes say:") && text.contains("did not answer: no connection"), "{text}");
}
