//! The Rust API of a node: a program adds it to itself, and a cluster comes out.

use crate::support::*;
use dqlite::internals::config::TLS_FILES_CHECK_MS;
use dqlite::internals::store::DirectoryInspection;
use dqlite::{
    Access, Client, Dialer, Event, Events, Node, NodeBuilder, NodeError, Role, Server, blocking, params,
};
use rusqlite::ffi::{SQLITE_AUTH, SQLITE_READONLY};
use std::convert::identity;
use std::fs;
use std::future::Future;
use std::net::SocketAddr;
use tokio::time::timeout;

async fn soon<T>(what: &str, happens: impl Future<Output = T>) -> T {
    timeout(max_wait(), happens).await.unwrap_or_else(|_| panic!("{what}"))
}

fn servers(count: u64) -> Cluster {
    Cluster::builder().stopped(count)
}

fn server() -> TestNode {
    servers(1).remove(0)
}

/// Gives a directory these certificates of tests/node/tls, and the key of the first one.
fn write_certificates(node: &TestNode, names: &[&str]) {
    let read = |name: &str, suffix| fs::read(tls_file(&format!("{name}.{suffix}"))).unwrap();
    let certificates: Vec<u8> = names.iter().flat_map(|name| read(name, "crt")).collect();
    fs::write(node.path("cluster.crt"), certificates).unwrap();
    fs::write(node.path("cluster.key"), read(names[0], "key")).unwrap();
}

/// Starts an encrypted node. Returns it with a client that has these rights.
async fn with_client(server: &TestNode, access: Access) -> (Node, Client) {
    write_certificates(server, &["cluster"]);
    let node = server.builder().tls().allow("client", access).start().await.unwrap();
    let dialer = Dialer::tls_files(tls_file("client-chain.crt"), tls_file("client.key")).unwrap();
    (node, server.client().dialer(dialer).build())
}

async fn next_such(events: &mut Events, what: &str, is_such: impl Fn(&Event) -> bool) -> Event {
    let mut last = None;
    let search = async { while !is_such(last.insert(events.next().await.unwrap())) {} };
    soon(what, search).await;
    last.unwrap()
}

fn voters(servers: &[Server]) -> usize {
    servers.iter().filter(|server| server.role == Role::Voter).count()
}

async fn wait_for_voters(node: &Node, count: usize) {
    let is_such = |event: &Event| matches!(event, Event::ServersChanged(all) if voters(all) == count);
    next_such(&mut node.events(), "the voters", is_such).await;
}

/// Starts three nodes, and waits until all of them are voters.
async fn three(all: &Cluster, set: fn(NodeBuilder) -> NodeBuilder) -> [Node; 3] {
    let first = set(all[0].builder()).start().await.unwrap();
    let second = set(all[1].builder()).join([all[0].address]).start().await.unwrap();
    let third = set(all[2].builder()).join([all[0].address, all[1].address]).start().await.unwrap();
    wait_for_voters(&first, 3).await;
    [first, second, third]
}

async fn sum(node: &Node) -> i64 {
    database_of(node, "app").query_as("SELECT sum(n) FROM t", params![]).await.unwrap()[0]
}

#[tokio::test]
async fn three_nodes_go_on_without_the_leader_which_comes_back_by_itself() {
    let all = servers(3);
    let [first, second, third] = three(&all, identity).await;
    assert!(first.is_leader());
    // Any node will do: its database follows the leader.
    let db = database_of(&third, "app");
    db.execute("CREATE TABLE t (n INTEGER)", params![]).await.unwrap();
    db.execute("INSERT INTO t VALUES (?)", params![1]).await.unwrap();
    let mut events = second.events();
    let address = first.address().to_owned();
    // Without a handover, like a crash.
    drop(first);
    let is_other = |event: &Event| matches!(event, Event::LeaderChanged(Some(to)) if *to != address);
    next_such(&mut events, "another leader", is_other).await;
    db.execute("INSERT INTO t VALUES (?)", params![2]).await.unwrap();
    wait_until("the directory is free", || DirectoryInspection::of(all[0].directory.path()));
    wait_until("the address is free", || std::net::TcpListener::bind(all[0].address));
    // Neither the others nor any setting are named again.
    let first = Node::builder(all[0].directory.path(), all[0].address).start().await.unwrap();
    assert_eq!((sum(&first).await, sum(&second).await), (3, 3));
    for node in [first, second, third] {
        node.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_node_that_stops_hands_its_leadership_over() {
    let all = servers(3);
    let [first, second, third] = three(&all, identity).await;
    let mut events = second.events();
    let address = first.address().to_owned();
    first.stop().await.unwrap();
    first.stop().await.unwrap();
    let is_other = |event: &Event| matches!(event, Event::LeaderChanged(to) if *to != Some(address.clone()));
    let event = next_such(&mut events, "another leader", is_other).await;
    assert!(matches!(event, Event::LeaderChanged(Some(_))), "there was an election timeout");
    assert_eq!(all[0].file("cluster.yaml").matches("Role: 0").count(), 3);
    drop((second, third));
}

#[tokio::test]
async fn the_last_server_of_a_cluster_stops_without_waiting_for_the_others() {
    // The last leader still believes in its leadership when it stops. An election timeout is at least 30 s.
    let all = Cluster::builder().latency_ms(2000).stopped(3);
    let [first, second, third] = three(&all, identity).await;
    let begin = Instant::now();
    for node in [second, third, first] {
        node.stop().await.unwrap();
    }
    assert!(begin.elapsed() < Duration::from_secs(20), "a server waited for an election timeout");
}

#[tokio::test]
async fn hosts_may_have_names() {
    let all = servers(2);
    let reserved = [(); 2].map(|()| reserve_port());
    let [first, second] = reserved.each_ref().map(|(port, _)| format!("localhost:{port}"));
    let bootstrap_node = Node::builder(all[0].directory.path(), &first).start().await.unwrap();
    let joiner = Node::builder(all[1].directory.path(), &second).join([&first]).start().await.unwrap();
    database_of(&joiner, "app").execute("CREATE TABLE t (n INTEGER)", params![]).await.unwrap();
    // The leader has reached the other one at its name.
    wait_for_voters(&joiner, 2).await;
    drop((bootstrap_node, joiner));
}

/// Whether the kernel checks that the other hosts of all connections to this address are there.
fn is_watched(address: SocketAddr) -> bool {
    let SocketAddr::V4(address) = address else { panic!("{address}") };
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let local = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());
    let mut timers = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // State 01 is an open connection. Timer 01 waits for an acknowledgement, and 02 for the next check.
    let mut open = timers.by_ref().filter(|fields| fields[1] == local && fields[3] == "01").peekable();
    open.peek().is_some() && open.all(|fields| !fields[5].starts_with("00"))
}

#[tokio::test]
async fn encrypted_nodes_form_a_cluster_that_refuses_everybody_else() {
    let all = servers(2);
    all.iter().for_each(|one| write_certificates(one, &["cluster"]));
    let first = all[0].builder().tls().start().await.unwrap();
    let second = all[1].builder().tls().join([all[0].address]).start().await.unwrap();
    database_of(&second, "app").execute("CREATE TABLE t (n INTEGER)", params![]).await.unwrap();
    let plain = all[0].client().timeout(Duration::from_secs(3)).build();
    assert_error(plain.leader().await, "the node encrypts its connections");
    // Otherwise a host that vanishes would keep its locks. A connection has no timer until it is accepted.
    wait_until("keepalive on all connections", || is_watched(all[0].address));
    let dialer = Dialer::tls(all[1].directory.path()).unwrap();
    let encrypted = all[0].client().dialer(dialer).build();
    let count = encrypted.database("app").query_as::<i64>("SELECT count(*) FROM t", params![]).await.unwrap();
    assert_eq!(count, [0]);
    let outsider = server();
    let join = outsider.builder().join([all[0].address]).join_timeout(Duration::from_secs(3));
    let error = join.start().await.err().unwrap();
    assert!(matches!(&error, NodeError::Join(text) if text.contains("certificate")), "{error}");
    second.stop().await.unwrap();
    first.stop().await.unwrap();
    all[0].builder().tls().start().await.unwrap();
    let error = outsider.builder().tls().start().await.err().unwrap();
    assert!(matches!(&error, NodeError::Directory(text) if text.contains("cluster.crt")), "{error}");
}

#[tokio::test]
async fn a_cluster_under_load_gets_another_certificate_and_no_request_fails() {
    let all = servers(3);
    all.iter().for_each(|one| write_certificates(one, &["cluster"]));
    let [first, second, third] = three(&all, NodeBuilder::tls).await;
    database_of(&first, "app").execute("CREATE TABLE t (n INTEGER)", params![]).await.unwrap();
    let dialer = Dialer::tls(all[0].directory.path()).unwrap();
    // Each client has connections of its own.
    let client = || all.client().dialer(dialer.clone());
    let steps = async {
        for names in [&["cluster", "next"][..], &["next", "cluster"], &["next"]] {
            all.iter().for_each(|one| write_certificates(one, names));
            tokio::time::sleep(2 * Duration::from_millis(TLS_FILES_CHECK_MS)).await;
        }
    };
    let mut count = 0;
    tokio::pin!(steps);
    loop {
        let insert = "INSERT INTO t VALUES (1)";
        let client = client().build().database("app");
        tokio::select! {
            () = &mut steps => break,
            done = client.execute(insert, params![]) => count += done.unwrap().rows_affected,
        }
    }
    assert!(count > 0);
    let old = server();
    write_certificates(&old, &["cluster", "next"]);
    let old = Dialer::tls(old.directory.path()).unwrap();
    let old = all[0].client().dialer(old).timeout(Duration::from_secs(1));
    assert!(old.build().leader().await.is_err());
    // Servers that return use the new certificate among themselves.
    second.stop().await.unwrap();
    third.stop().await.unwrap();
    let second = all[1].builder().tls().start().await.unwrap();
    let total = sum(&second).await as u64;
    assert!((count..=count + 1).contains(&total), "{count} requests succeeded, and {total} rows exist");
    drop(first);
}

#[tokio::test]
async fn a_client_with_a_certificate_of_its_own_has_the_rights_of_its_name() {
    let host = server();
    let (node, client) = with_client(&host, Access::ReadOnly).await;
    database_of(&node, "app").execute_batch("CREATE TABLE t (n); INSERT INTO t VALUES (1)").await.unwrap();
    let db = client.database("app");
    assert_eq!(db.query_as::<i64>("SELECT n FROM t", params![]).await.unwrap(), [1]);
    let refused = |error: dqlite::Error| match error {
        dqlite::Error::Sql(error) => matches!(error.code, SQLITE_READONLY | SQLITE_AUTH),
        _ => false,
    };
    assert!(refused(db.execute("DELETE FROM t", params![]).await.unwrap_err()));
    assert!(refused(db.query("DELETE FROM t RETURNING n", params![]).await.unwrap_err()));
    assert!(refused(client.remove(node.id()).await.unwrap_err()));
    node.stop().await.unwrap();
}

#[tokio::test]
async fn the_right_dump_copies_and_follows_and_only_admin_writes_the_schema_table() {
    for access in [Access::Dump, Access::ReadWrite] {
        let host = server();
        let (node, client) = with_client(&host, access).await;
        database_of(&node, "app").execute_batch("CREATE VIRTUAL TABLE f USING fts5(a)").await.unwrap();
        let db = client.database("app");
        let mut copy = db.dump().await.unwrap();
        let mut changes = db.changes(copy.position().unwrap());
        let Some(dqlite::DumpPiece::Database(first)) = copy.next().await.unwrap() else { panic!() };
        assert!(first.starts_with(b"SQLite format 3"));
        for sql in ["PRAGMA schema_version = 70", "INSERT INTO f_config VALUES ('pgsz', 4000)"] {
            assert!(matches!(db.execute(sql, params![]).await, Err(dqlite::Error::Sql(_))), "{sql}");
            database_of(&node, "app").execute(sql, params![]).await.unwrap();
            assert!(changes.next().await.unwrap().is_some());
        }
        let missing = client.database("missing").dump().await;
        assert!(matches!(missing, Err(dqlite::Error::Sql(error)) if error.code == CODE_NOT_FOUND as i32));
        node.stop().await.unwrap();
    }
}

#[tokio::test]
async fn with_port_0_the_kernel_chooses_a_port_that_later_starts_use_again() {
    let [host, other] = [server(), server()];
    let ip = host.address.ip();
    let any_port = |one: &TestNode| Node::builder(one.directory.path(), format!("{ip}:0"));
    let first = any_port(&host).metrics_on(format!("{ip}:0")).start().await.unwrap();
    let address = first.address().to_owned();
    let joining = || any_port(&other).listen_on(format!("{ip}:0")).join([&address]);
    let second = joining().start().await.unwrap();
    database_of(&second, "app").execute("CREATE TABLE t (n)", params![]).await.unwrap();
    let listed = client_for([second.address()]).build().servers().await.unwrap();
    let addresses: Vec<String> = listed.into_iter().map(|server| server.address).collect();
    assert_eq!(addresses, [first.address(), second.address()]);
    assert_eq!(crate::metrics::ask(first.metrics_address().unwrap(), "GET /healthz").0, 200);
    second.stop().await.unwrap();
    let second = joining().start().await.unwrap();
    assert_eq!(second.address(), addresses[1]);
    // If the second server was a voter, the first has stepped down, and either may win the election.
    let client = client_for([second.address()]).build();
    assert!(addresses.contains(&client.leader().await.unwrap().address));
    assert!(client.servers().await.unwrap().iter().map(|server| &server.address).eq(&addresses));
}

#[test]
fn a_program_without_a_runtime_has_blocking_functions_for_the_same() {
    let host = server();
    let node = host.builder().start_blocking().unwrap();
    let db = blocking::Database::new(database_of(&node, "app")).unwrap();
    db.execute_batch("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (0)").unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut transaction = db.begin().unwrap();
                let n = transaction.query_as::<i64>("SELECT n FROM t", params![]).unwrap()[0];
                transaction.execute("UPDATE t SET n = ?", params![n + 1]).unwrap();
                transaction.commit().unwrap();
            });
        }
    });
    db.begin().unwrap().execute("DELETE FROM t", params![]).unwrap();
    assert_eq!(db.query_as::<i64>("SELECT n FROM t", params![]).unwrap(), [4]);
    node.stop_blocking().unwrap();
}

#[tokio::test]
async fn a_bootstrap_node_reports_its_leadership_and_its_stop() {
    let host = server();
    let node = host.builder().start().await.unwrap();
    let mut events = node.events();
    next_such(&mut events, "servers", |event| matches!(event, Event::ServersChanged(all) if all.len() == 1))
        .await;
    next_such(&mut events, "leadership", |event| *event == Event::LeadershipGained).await;
    assert_eq!((node.leader(), node.is_leader()), (Some(host.address.to_string()), true));
    node.stop().await.unwrap();
    soon("the end of the events", async { while events.next().await.is_some() {} }).await;
}

#[tokio::test]
async fn a_server_without_a_cluster_to_join_says_so_and_keeps_its_id() {
    let bootstrap_node = server();
    let joiner = server();
    let join = || joiner.builder().join([bootstrap_node.address]);
    let error = join().join_timeout(Duration::from_secs(3)).start().await.err().unwrap();
    assert!(
        matches!(&error, NodeError::Join(text) if text.contains(&bootstrap_node.address.to_string())),
        "{error}"
    );
    let info = joiner.file("info.yaml");
    let first = bootstrap_node.builder().start().await.unwrap();
    // Neither does it need to be told again.
    let second = joiner.builder().start().await.unwrap();
    assert_eq!((joiner.file("info.yaml"), second.servers().len()), (info, 2));
    assert!(!joiner.has("join"));
    drop((first, second));
}

#[tokio::test]
async fn a_server_that_has_bootstrapped_a_cluster_refuses_to_join_another() {
    let host = server();
    host.builder().start().await.unwrap().stop().await.unwrap();
    let error = host.builder().join(["127.0.0.1:1"]).start().await.err().unwrap();
    assert!(matches!(&error, NodeError::Setting(text) if text.contains("127.0.0.1:1")), "{error}");
    host.builder().join([host.address]).start().await.unwrap().stop().await.unwrap();
}

#[tokio::test]
async fn nodes_of_the_c_api_start_fail_and_stop_inside_a_runtime_of_the_host() {
    let mut node = lone_node();
    assert!(node.raw().handover().is_err());
    node.stop();
    // This start fails after it has created its own runtime.
    fs::write(node.path("0000000000000100-0000000000000200"), "damaged").unwrap();
    let damaged = node.create();
    damaged.set_auto_recovery(false).unwrap();
    assert!(damaged.start().is_err());
    let second = TestNode::new(1);
    let server = second.c_server();
    server.set_auto_bootstrap(true);
    server.start().unwrap();
    server.stop().unwrap();
}

#[tokio::test]
async fn a_stopped_node_gets_another_address_in_the_way_of_juju() {
    let mut server = server();
    let node = server.builder().start().await.unwrap();
    database_of(&node, "app").execute("CREATE TABLE t AS SELECT 7 AS n", params![]).await.unwrap();
    server.id = node.id();
    node.stop().await.unwrap();
    server.address = free_address();
    let TestNode { id, address, .. } = server;
    server.recover(&[(id, address)]);
    fs::write(server.path("cluster.yaml"), format!("- ID: {id}\n  Address: {address}\n  Role: 0\n")).unwrap();
    fs::write(server.path("info.yaml"), format!("ID: {id}\nAddress: {address}\nRole: 0\n")).unwrap();
    // go-dqlite reads these files itself, and starts a node of the C API.
    server.start();
    assert_eq!(server.raw().warnings(), []);
    assert_eq!(server.connect().leader().unwrap(), (id, address.to_string()));
    server.open("app").exec("INSERT INTO t VALUES (1)").unwrap();
    server.stop();
    let node = server.builder().start().await.unwrap();
    assert_eq!((node.id(), sum(&node).await), (id, 8));
}

#[tokio::test]
async fn a_running_node_writes_its_identity_and_its_list_again_and_says_so_only_then() {
    let server = server();
    let _node = server.builder().scrub_period(Duration::from_millis(100)).start().await.unwrap();
    wait_until("the list of the leader", || !server.file("cluster.yaml").contains("ID: 0"));
    let status = || {
        server
            .open("app")
            .text("SELECT unreplaced_files || ' ' || ifnull(last_damage, '') FROM dqlite_status")
    };
    assert_eq!(status(), "0 ");
    for (name, content) in [("info.yaml", "ID: 7\nAddress: a:1\nRole: 0\n"), ("cluster.yaml", "\0\0\0")] {
        let sound = server.file(name);
        let obstacle = server.path(&format!("{name}-tmp"));
        fs::create_dir(&obstacle).unwrap();
        fs::write(server.path(name), content).unwrap();
        wait_for_text(&[&format!("1 not replaced yet: {name}")], status);
        fs::remove_dir(obstacle).unwrap();
        wait_for_text(&[&format!("0 replaced: {name}")], status);
        assert_eq!(server.file(name), sound);
    }
}
