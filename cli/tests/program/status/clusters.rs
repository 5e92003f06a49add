//! Commands for running clusters: two clusters, large ids, odd names, and short time limits.

use crate::cluster::{Cluster, SPARE, STANDBY, VOTER};
use crate::support::TestNode;
use crate::{code, json, run, text};
use std::net::TcpListener;
use std::time::{Duration, Instant};
use tempfile::TempDir;

#[test]
fn two_clusters_are_named_in_the_first_line_and_the_one_with_most_servers_is_used() {
    let large = Cluster::with_latency(2, 300);
    let lone = Cluster::with_latency(1, 300);
    let [first, second, other] =
        [&large.members[0], &large.members[1], &lone.members[0]].map(|member| member.address.to_string());
    let most = format!("{other},{first},{second}");
    let tie = format!("{other},{first}");
    for servers in [&most, &tie] {
        let output = run(&["status", "-s", servers]);
        let shown = text(&output);
        assert!(code(&output) == 1 && shown.lines().next().unwrap().contains("two clusters"), "{shown}");
        assert!(!shown.contains("was removed"), "both founders have the id 1: {shown}");
        let (_, found) = json(&["status", "-s", servers]);
        assert_eq!((&found["result"], &found["two_clusters"]), (&"problems".into(), &true.into()), "{found}");
        assert_eq!(found["clusters"][1]["leader"], other, "{found}");
    }
    assert_eq!(json(&["status", "-s", &first]).1["two_clusters"], false);

    for refused in [&["-s", &tie, "test.db", "CREATE TABLE t (n)"][..], &["transfer", "-s", &tie]] {
        let output = run(refused);
        assert!(code(&output) == 1 && text(&output).contains("two clusters"), "{}", text(&output));
    }
    assert_eq!(code(&run(&["-s", &most, "test.db", "CREATE TABLE t (n)"])), 0);
    let tables = "SELECT count(*) FROM sqlite_schema";
    assert_eq!((large.integer(tables), lone.integer(tables)), (1, 0));
}

#[test]
fn an_id_with_all_64_bits_is_the_same_number_everywhere() {
    let id = u64::MAX - 4;
    let mut cluster = Cluster::with_latency(1, 300);
    cluster.join_as(id, VOTER);
    let address = cluster.members[0].address.to_string();
    let digits = id.to_string();
    assert_eq!(code(&run(&["transfer", "-s", &address, &digits])), 0);
    for sql in [
        "SELECT id FROM dqlite_status".into(),
        "SELECT leader_id FROM dqlite_status".into(),
        format!("SELECT id FROM dqlite_servers WHERE id = {id}"),
        format!("SELECT id_text FROM dqlite_servers WHERE id = '{id}'"),
    ] {
        assert_eq!(text(&run(&["-s", &address, "test.db", &sql])).trim(), digits, "{sql}");
    }
    let status = json(&["status", "-s", &address]).1;
    let table = json(&["status", "-s", &address, "--table", "servers"]).1;
    let described = json(&["describe", "-s", &address, &digits]).1;
    let changed = json(&["weight", "-s", &address, &digits, "1"]).1;
    for server in [&status["servers"][1], &table[0]["rows"][1], &described, &changed["servers"][1]] {
        assert_eq!((&server["id"], &server["id_text"]), (&id.into(), &digits.clone().into()), "{server}");
    }
    assert!(text(&run(&["status", "-s", &address, "--table", "servers"])).contains(&digits));
}

#[test]
fn names_and_addresses_that_clients_chose_stay_text() {
    use dqlite::internals::wire::request::{Request, Server};
    let directory = TempDir::new().unwrap();
    let node = TestNode::start(directory.path());
    let address = node.address.to_string();
    let odd = "x\x1b[2J\u{9b}\nforged";
    let mut client = node.open(odd);
    client.exec("CREATE TABLE t (n)").unwrap();
    // Nothing listens at this abstract socket.
    client.call(Request::Add(Server { id: 2, address: format!("@{odd}").into() })).unwrap();
    let tables = ["databases", "connections", "digests", "servers", "events"];
    let tables = tables.map(|table| vec!["status", "--table", table]);
    for command in tables.into_iter().chain([vec!["status"], vec!["describe", "1"], vec!["remove", "2"]]) {
        let shown = text(&run(&[&command[..], &["-s", &address]].concat()));
        assert!(shown.contains(r"x\u{1b}[2J\u{9b}\nforged"), "{command:?}: {shown:?}");
        assert!(!shown.contains(['\x1b', '\u{9b}']), "{command:?}: {shown:?}");
    }
}

#[test]
fn commands_keep_a_short_time_limit_without_a_leader() {
    // The only voter accepts connections and says nothing, as a paused process does.
    let mut cluster = Cluster::with_roles(&[VOTER, STANDBY, SPARE], |_, _| {});
    cluster.exec("CREATE TABLE t (n)");
    cluster.members[0].stop();
    let _silent = TcpListener::bind(cluster.members[0].address).unwrap();
    let servers = format!("{},{}", cluster.members[0].address, cluster.members[1].address);
    let commands: [&[&str]; 5] = [
        &["status"],
        &["status", "--table", "events"],
        &["transfer", "--json"],
        &["remove", "3", "--json"],
        &["test.db", "SELECT 1"],
    ];
    std::thread::scope(|scope| {
        for command in commands {
            let servers = &servers;
            scope.spawn(move || {
                // A busy machine only adds time, so the fastest of some runs counts.
                let is_in_time = |_| {
                    let begun = Instant::now();
                    let output = run(&[command, &["-s", servers, "--timeout", "1"]].concat());
                    assert_eq!(code(&output), 1, "{command:?}: {}", text(&output));
                    begun.elapsed() < Duration::from_millis(1900)
                };
                assert!((0..10).any(is_in_time), "{command:?}");
            });
        }
    });
}
