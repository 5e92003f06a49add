//! Backups of all databases, of which there are more than threads.

use std::fs;

use dqlite::internals::node::TrailingStrategy;
use rustix::process::Signal;

use super::bucket::machine;
use super::directory::{files, write_past_a_snapshot};
use super::mock::{Mock, Request};
use crate::sandbox::{Sandbox, exec, with_value};
use crate::support::*;

const ALL: [&str; 5] = ["--all", "--continuous", "all", "--store-every", "100ms"];

fn last_index(node: &TestNode) -> i64 {
    node.open("app").integer("SELECT last_index FROM dqlite_status")
}

fn await_index(sandbox: &Sandbox, place: &str, index: i64) {
    wait_until("the progress", || {
        let found = sandbox.json(&["backup", "list", place]).1;
        found["databases"][0]["ranges"][0]["last"]["index"].as_i64() >= Some(index)
    });
}

#[test]
fn idle_databases_need_no_descriptors_and_no_files_and_have_no_gap_after_a_crash() {
    const COUNT: usize = 140;
    let sandbox = Sandbox::new();
    let mut node = lone_node_with(|raw| raw.set_snapshot_params(64, 64, TrailingStrategy::Static));
    exec(&node, "app", "CREATE TABLE t (v)");
    (1..COUNT).for_each(|number| exec(&node, &format!("app{number}"), "CREATE TABLE t (v)"));
    let address = node.address.to_string();
    let limited = ["sh", "-c", "ulimit -n 160; exec \"$0\" \"$@\""];
    let mut backup = sandbox.start(&limited, &address, &ALL);
    (1..=COUNT / 20).for_each(|step| backup.says("\"copied\"", 20 * step));
    (0..2).for_each(|_| write_past_a_snapshot(&node, "app"));
    await_index(&sandbox, "all/app7", last_index(&node));
    assert_eq!(files(&sandbox.path("all/app7"), "changes-"), [""; 0]);
    sandbox.follow(&node, "all/app", &[]).fails("another backup is writing");
    drop(backup);
    // The node forgets since when each database is unchanged.
    node.restart();
    exec(&node, "app7", "INSERT INTO t VALUES ('late')");
    let output = sandbox.start(&limited, &address, &ALL).after("continued").stop();
    assert!(!output.contains("failed") && !output.contains("app7: copy"), "{output}");
    assert_eq!(sandbox.newest("all/app7"), "late");
    assert_eq!(sandbox.run(&["backup", "verify", "all/app7"]).0, 0);
}

#[test]
fn a_database_that_fails_stops_no_other() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    let backup = sandbox.start(&[], &node.address.to_string(), &ALL).after("copied");
    fs::write(sandbox.path("all/blocked"), "").unwrap();
    exec(&node, "blocked", "CREATE TABLE t (v)");
    let _backup = backup.after("failed");
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    wait_until("the change", || sandbox.newest("all/app") == "a,b");
}

#[test]
fn a_single_run_brings_all_up_to_date_or_fails() {
    let mock = Mock::start(None);
    for place in ["all", "s3://b/all"] {
        let sandbox = machine(&mock);
        let mut node = with_value("a");
        let address = node.address.to_string();
        let run = |timeout, expected| {
            let (code, text) = sandbox.run(&["backup", "-s", &address, "--timeout", timeout, "--all", place]);
            assert_eq!(code, expected, "{text}");
        };
        run("60", 0);
        exec(&node, "app", "INSERT INTO t VALUES ('b')");
        exec(&node, "new", "CREATE TABLE t AS SELECT 'c' AS v");
        run("60", 0);
        assert_eq!(["app", "new"].map(|name| sandbox.newest(&format!("{place}/{name}"))), ["a,b", "c"]);
        assert_eq!(sandbox.run(&["backup", "verify", place]).0, 0);
        node.stop();
        run("200ms", 1);
    }
}

#[test]
fn an_idle_database_costs_a_run_one_listing_unless_it_lacks_a_file_or_needs_a_copy() {
    let mock = Mock::start(None);
    let sandbox = machine(&mock);
    let node = with_value("a");
    ["calm", "lacking"].iter().for_each(|name| exec(&node, name, "CREATE TABLE t AS SELECT 'c' AS v"));
    let address = node.address.to_string();
    let run = |copy_every| {
        mock.state.lock().seen.clear();
        let (code, text) = sandbox.run(&["backup", "-s", &address, "--all", "s3://b/all", copy_every]);
        assert_eq!(code, 0, "{text}");
        text
    };
    run("--copy-every=1d");
    mock.state.lock().objects.retain(|key, _| !key.starts_with("all/lacking/copy-"));
    for value in ["b", "c"] {
        exec(&node, "app", &format!("INSERT INTO t VALUES ('{value}')"));
        let text = run("--copy-every=1d");
        assert_eq!(text.contains("lacking: copy of"), value == "b", "{text}");
        assert_eq!(mock.count(|request| request.path.contains("/calm/")), 0);
        let is_calm = |request: &Request| request.query.get("prefix").is_some_and(|at| at == "all/calm/");
        assert_eq!(
            mock.count(|request| is_calm(request) && !request.query.contains_key("continuation-token")),
            1
        );
    }
    exec(&node, "calm", "INSERT INTO t VALUES ('d')");
    assert!(!run("--copy-every=1d").contains("copy of"));
    assert_eq!(["app", "calm"].map(|name| sandbox.newest(&format!("s3://b/all/{name}"))), ["a,b,c", "c,d"]);
    assert!(run("--copy-every=1ms").contains("calm: copy of"));
    assert!(!run("--copy-every=1ms").contains("copy of"));
}

#[test]
fn a_stop_stores_the_commits_that_were_acknowledged_just_before_it() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    let backups = [sandbox.follow(&node, "one", &[]), sandbox.start(&[], &node.address.to_string(), &ALL)];
    let backups = backups.map(|backup| backup.after("copied"));
    let mut client = node.open("app");
    for (backup, place) in backups.into_iter().zip(["one", "all/app"]) {
        backup.suspend();
        client.exec(&"INSERT INTO t VALUES ('b');".repeat(10)).unwrap();
        backup.signal(Signal::TERM);
        backup.signal(Signal::CONT);
        backup.await_stop();
        assert_eq!(sandbox.newest(place), client.text("SELECT group_concat(v) FROM t"), "{place}");
    }
}

#[test]
fn a_staged_transaction_is_followed_and_restored_whole_or_not_at_all() {
    let sandbox = Sandbox::new();
    let mut node = with_value("a");
    node.stop();
    node.start_with(|raw| raw.set_staging(true));
    let backups = [sandbox.follow(&node, "one", &[]), sandbox.start(&[], &node.address.to_string(), &ALL)];
    let backups = backups.map(|backup| backup.after("copied"));
    let before = last_index(&node);
    exec(&node, "app", "INSERT INTO t VALUES (zeroblob(9000000))");
    // The last entry may instead be the one with which the leader saves the ages of the backups.
    let commit =
        node.open("app").integer("SELECT max(first_index) FROM dqlite_digests WHERE database = 'app'");
    assert!(commit > before + 2, "it was not staged");
    for (backup, place) in backups.into_iter().zip(["one", "all/app"]) {
        assert_eq!(backup.stop().matches("\"copied\"").count(), 1);
        for (index, size) in [(commit - 1, "1"), (commit, "9000001")] {
            let index = format!("--index={index}");
            let (code, text) =
                sandbox.run(&["restore", "--from-backup", place, &index, "--to-file=db", "--yes"]);
            assert_eq!(code, 0, "{text}");
            assert_eq!(sandbox.query("db", "SELECT sum(length(v)) || '' FROM t"), size, "{place} {index}");
        }
    }
}
