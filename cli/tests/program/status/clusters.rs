//! Commands for running clusters: two clusters, large ids, odd names, and short time limits.

use crate::support::*;
use crate::{assert_ends, code, json, program, run, text};
use std::fs;
use std::net::TcpListener;
use std::process::{Child, Stdio};

#[test]
fn two_clusters_are_named_in_the_first_line_and_the_one_with_most_servers_is_used() {
    let large = Cluster::of(2);
    let lone = Cluster::of(1);
    let [first, second, other] = [&large[0], &large[1], &lone[0]].map(|member| member.address.to_string());
    let most = format!("{other},{first},{second}");
    let tie = format!("{other},{first}");
    for servers in [&most, &tie] {
        let output = run(&["status", "-s", servers]);
        let shown = text(&output);
        assert!(code(&output) == 1 && shown.lines().next().unwrap().contains("two clusters"), "{shown}");
        assert!(!shown.contains("was removed"), "both bootstrap nodes have the id 1: {shown}");
        let (_, found) = json(&["status", "-s", servers]);
        assert_eq!((&found["result"], &found["two_clusters"]), (&"problems".into(), &true.into()), "{found}");
        assert_eq!(found["clusters"][1]["leader"], other, "{found}");
    }
    assert_eq!(json(&["status", "-s", &first]).1["two_clusters"], false);

    for refused in [&["-s", &tie, "test.db", "CREATE TABLE t (n)"][..], &["transfer", "-s", &tie]] {
        assert_ends(&run(refused), 1, "two clusters");
    }
    assert_eq!(code(&run(&["-s", &most, "test.db", "CREATE TABLE t (n)"])), 0);
    let tables = "SELECT count(*) FROM sqlite_schema";
    assert_eq!((large.integer(tables), lone.integer(tables)), (1, 0));
}

#[test]
fn an_id_with_all_64_bits_is_the_same_number_everywhere() {
    let id = u64::MAX - 4;
    let mut cluster = Cluster::of(1);
    cluster.join(id, VOTER);
    cluster.allow_elections();
    let address = cluster[0].address.to_string();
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
    let node = lone_node();
    let address = node.address.to_string();
    let odd = "x\x1b[2J\u{9b}\nforged";
    let mut client = node.open(odd);
    client.exec("CREATE TABLE t (n)").unwrap();
    // Nothing listens at this abstract socket.
    client.add(2, format!("@{odd}")).unwrap();
    let tables = ["databases", "connections", "digests", "servers", "events"];
    let tables = tables.map(|table| vec!["status", "--table", table]);
    for command in tables.into_iter().chain([vec!["status"], vec!["describe", "1"], vec!["remove", "2"]]) {
        let shown = text(&run(&[&command[..], &["-s", &address]].concat()));
        assert!(shown.contains(r"x\u{1b}[2J\u{9b}\nforged"), "{command:?}: {shown:?}");
        assert!(!shown.contains(['\x1b', '\u{9b}']), "{command:?}: {shown:?}");
    }
}

/// Waits for the end of a process. Returns its time by a clock that only runs while all its threads sleep. So
/// the time for which it has chosen to wait counts, and the time for which a busy machine delays it does not.
fn time_asleep(child: &mut Child) -> Duration {
    const TICK: Duration = Duration::from_millis(20);
    let mut asleep = Duration::ZERO;
    while child.try_wait().unwrap().is_none() && asleep < max_wait() {
        let threads = fs::read_dir(format!("/proc/{}/task", child.id())).unwrap().flatten();
        let mut states =
            threads.map(|thread| fs::read_to_string(thread.path().join("stat")).unwrap_or_default());
        if states.all(|state| state.contains(") S ")) {
            asleep += TICK;
        }
        std::thread::sleep(TICK);
    }
    asleep
}

#[test]
fn commands_keep_a_short_time_limit_without_a_leader() {
    // The only voter accepts connections and says nothing, as a paused process does.
    let mut cluster = Cluster::with_roles(&[VOTER, STANDBY, SPARE]);
    cluster.exec("CREATE TABLE t (n)");
    cluster[0].stop();
    let _silent = TcpListener::bind(cluster[0].address).unwrap();
    let servers = format!("{},{}", cluster[0].address, cluster[1].address);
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
                let mut started = program();
                started.args(command).args(["-s", servers, "--timeout", "1"]);
                let mut child = started.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
                let asleep = time_asleep(&mut child);
                let said = assert_ends(&child.wait_with_output().unwrap(), 1, "");
                assert!(
                    asleep < Duration::from_millis(1500),
                    "{command:?} has waited for {asleep:?}: {said}"
                );
            });
        }
    });
}
