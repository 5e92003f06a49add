//! Servers that the cluster cannot count on: what `serve`, `status` and `drain` say, and the alarm about
//! commits that the cluster has lost.

use crate::served::{Served, sql};
use crate::support::*;
use crate::{code, run, shown, text};
use rustix::process::Signal;
use std::fs;
use std::path::Path;

/// Starts a cluster. Returns its nodes, the leader first, and the list of their addresses.
fn cluster(path: &Path, count: usize, latency_ms: u64, options: &[&str]) -> (Vec<Served>, String) {
    let mut nodes: Vec<_> = (0..count).map(|n| Served::new(path.join(n.to_string()), options)).collect();
    let list = nodes.iter().map(|node| &*node.address).collect::<Vec<_>>().join(",");
    std::thread::scope(|scope| {
        for node in &mut nodes {
            node.options.extend(["--cluster".into(), list.clone()]);
            node.options.push(format!("--network-latency={latency_ms}ms"));
            scope.spawn(|| node.start().unwrap());
        }
    });
    wait_until("a sound cluster", || status(&list).0 == 0);
    let leader = sql(&list, "SELECT address FROM dqlite_status");
    nodes.sort_by_key(|node| node.address != leader);
    (nodes, list)
}

fn status(list: &str) -> (i32, String) {
    let output = run(&["status", "-s", list]);
    (code(&output), text(&output))
}

fn drain(list: &str, address: &str) -> (i32, String) {
    let output = run(&["drain", "-s", list, address]);
    (code(&output), text(&output))
}

#[test]
fn a_node_is_ready_with_its_data_and_its_vote_and_the_first_one_does_not_wait_for_the_others() {
    let temporary = tempfile::tempdir().unwrap();
    let (mut nodes, list) = cluster(temporary.path(), 3, steady_latency_ms(), &[]);
    sql(&list, "CREATE TABLE t (x); INSERT INTO t VALUES (randomblob(3000000))");
    nodes[1].kill();
    let (result, said) = drain(&list, &nodes[1].address);
    assert!(result == 0 && said.contains("needs 2 of the 2 other voters"), "{said}");
    let (result, said) = drain(&list, &nodes[0].address);
    assert!(result == 1 && said.contains("do not stop") && !said.contains("leader now"), "{said}");

    fs::remove_dir_all(&nodes[1].directory).unwrap();
    assert!(!nodes[1].start().unwrap().contains("stop no other node"));
    // Without the leader, a write needs the vote and the log of this node.
    nodes[0].kill();
    assert_eq!(sql(&list, "INSERT INTO t VALUES (1); SELECT count(*) FROM t"), "2");

    nodes.iter_mut().for_each(Served::kill);
    assert!(nodes[0].start().unwrap().contains("no leader yet: stop no other node"));
}

#[test]
fn a_drained_server_loses_its_vote_although_the_leader_manages_roles() {
    let temporary = tempfile::tempdir().unwrap();
    let (_nodes, list) = cluster(temporary.path(), 4, steady_latency_ms(), &["--standbys", "0"]);
    for _ in 0..2 {
        let leader = sql(&list, "SELECT address FROM dqlite_status");
        let (result, said) = drain(&list, &leader);
        assert!(
            result == 0 && said.contains("has a vote now") && said.contains("no vote any more"),
            "{said}"
        );
    }
}

/// One server is rolled back to an older copy of its directory and another lags. These two elect a leader
/// while the only server that still has the last commit is suspended.
#[test]
fn commits_that_a_leader_lacks_are_kept_with_an_alarm_until_they_are_moved_away() {
    let temporary = tempfile::tempdir().unwrap();
    let (mut nodes, list) = cluster(temporary.path(), 3, 100, &[]);
    sql(&list, "CREATE TABLE t (x); INSERT INTO t VALUES ('kept')");
    let [up_to_date, rolled_back, lagging] = &mut nodes[..] else { unreachable!() };
    let copy = temporary.path().join("copy");
    wait_until("the row on all nodes", || sql(&list, "SELECT max(lag) FROM dqlite_servers") == "0");
    lagging.kill();
    rolled_back.kill();
    crate::copy(&rolled_back.directory, &copy);
    // Without this file, the copy is as hard to detect as a disk that was rolled back.
    fs::remove_file(copy.join("file-identity")).unwrap();
    rolled_back.start().unwrap();
    sql(&list, "INSERT INTO t VALUES ('lost')");
    let read = ["-s", &up_to_date.address, "--max-age", "any", "app", "SELECT count(*) FROM t"];
    wait_until("the row on the up-to-date server", || text(&run(&read)).trim() == "2");
    let stored = || fs::read(up_to_date.directory.join("committed")).unwrap_or_default().first().copied();
    let index = sql(&list, "SELECT last_index FROM dqlite_status").parse().ok();
    wait_until("the position on its disk", || stored() >= index);

    let term = |servers: &str| sql(servers, "SELECT term FROM dqlite_status").parse::<u64>().unwrap();
    let lost_term = term(&list);
    up_to_date.suspend();
    rolled_back.kill();
    fs::remove_dir_all(&rolled_back.directory).unwrap();
    fs::rename(&copy, &rolled_back.directory).unwrap();
    std::thread::scope(|scope| {
        [rolled_back, lagging].map(|node| drop(scope.spawn(|| node.start().unwrap())))
    });
    let others = format!("{},{}", nodes[1].address, nodes[2].address);
    // On a slow machine the up-to-date server was elected again, in a term that the others have just used
    // once more.
    let mut successors = nodes[1..].iter().cycle();
    wait_until("a term that the up-to-date server has not had", || {
        term(&others) > lost_term || {
            run(&["transfer", "-s", &others, &successors.next().unwrap().address]);
            false
        }
    });
    sql(&others, "INSERT INTO t VALUES ('new')");
    nodes[0].signal(Signal::CONT);
    let says = |words: &str| status(&list).1.contains(words);
    wait_until("the alarm", || {
        says("Acknowledged writes may be lost") && says("cannot follow it: restart it")
    });
    let (result, said) = drain(&list, &nodes[1].address);
    assert!(result == 1 && said.contains("is not ready"), "{said}");

    assert!(nodes[0].start().unwrap().contains("has committed entries that a leader lacked"));
    wait_until("only the alarm", || !says("is not ready") && says("Acknowledged writes may be lost"));
    let mut files = fs::read_dir(&nodes[0].directory).unwrap().map(|file| file.unwrap().path());
    let dropped = files.find(|path| shown(path).contains("/dropped-")).unwrap();
    let mut lost = Served::new(temporary.path().join("lost"), &[]);
    fs::rename(dropped, &lost.directory).unwrap();
    wait_until("the end of the alarm", || status(&list).0 == 0);
    let server = format!("1@{}", lost.address);
    assert_eq!(code(&run(&["recover", "--from", &shown(&lost.directory), "--server", &server, "--yes"])), 0);
    lost.start().unwrap();
    assert_eq!(sql(&lost.address, "SELECT group_concat(x) FROM t"), "kept,lost");
    assert_eq!(sql(&list, "SELECT group_concat(x) FROM t"), "kept,new");
}
