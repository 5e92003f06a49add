//! `dqlite_server`: servers that bootstrap, join, leave and find their cluster again by themselves.

use crate::support::*;
use dqlite::internals::config::{HEARTBEAT_TIMEOUT_MS, PEER_RECONNECT_MAX_MS};
use dqlite::internals::member::server::{ManagedServer, ManagedServerError};
use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const BOOTSTRAP_ID: u64 = 3_297_041_220_608_546_238;

/// A `dqlite_server` with its address and directory.
struct TestServer {
    server: ManagedServer,
    home: TestNode,
}

impl std::ops::Deref for TestServer {
    type Target = TestNode;

    fn deref(&self) -> &TestNode {
        &self.home
    }
}

impl TestServer {
    fn new() -> TestServer {
        let home = TestNode::new(1);
        let server = home.c_server();
        server.set_refresh_period(Duration::from_millis(20));
        TestServer { server, home }
    }

    /// Starts a server that bootstraps a cluster of its own.
    fn bootstrap_node() -> TestServer {
        let first = TestServer::new();
        first.server.set_auto_bootstrap(true);
        first.server.start().unwrap();
        first
    }

    /// Starts a server that joins the cluster of the others.
    fn joiner(others: &[&TestServer]) -> TestServer {
        let joiner = TestServer::new();
        joiner.server.add_auto_join(others.iter().map(|other| other.address.to_string()).collect());
        joiner.server.start().unwrap();
        joiner
    }

    fn node_store(&self) -> String {
        self.file("node-store")
    }

    /// Its lines in a node-store.
    fn entry(&self, role: &str) -> String {
        format!("{}\n{}\n{role}\n", self.address, self.server.id())
    }
}

/// Three servers, of which the first is the only voter.
fn three() -> [TestServer; 3] {
    let first = TestServer::bootstrap_node();
    let second = TestServer::joiner(&[&first]);
    let third = TestServer::joiner(&[&first, &second]);
    [first, second, third]
}

#[test]
fn a_bootstrap_node_is_the_only_voter_and_writes_down_who_it_is() {
    let first = TestServer::bootstrap_node();
    assert_eq!(first.server.id(), BOOTSTRAP_ID);
    assert_eq!(first.file("server-info"), format!("v1\n{}\n{BOOTSTRAP_ID}\n", first.address));
    assert_eq!(first.node_store(), format!("v1\n{}", first.entry("voter")));
    first.open("test.db").exec("CREATE TABLE t (n INTEGER)").unwrap();
}

#[test]
fn servers_join_as_spares_and_each_node_store_lists_all_servers() {
    let [first, second, third] = three();
    let all = format!("v1\n{}{}{}", first.entry("voter"), second.entry("spare"), third.entry("spare"));
    assert_eq!(third.node_store(), all);
    wait_until("refreshed", || [&first, &second].iter().all(|server| server.node_store() == all));
    // What became of the file does not matter.
    fs::remove_file(first.path("node-store")).unwrap();
    fs::write(second.path("node-store"), "damaged").unwrap();

    wait_until("written again", || first.node_store() == all && second.node_store() == all);
}

#[test]
fn a_follower_comes_back_with_its_id_and_goes_on_refreshing() {
    let [first, second, third] = three();
    let id = second.server.id();
    second.server.stop().unwrap();
    second.server.start().unwrap();
    assert_eq!(second.server.id(), id);
    // A spare cannot tell who leads; the next one is asked.
    let fourth = TestServer::joiner(&[&third, &first]);
    let seen = format!("v1\n{}{}", first.entry("voter"), second.entry("spare"));
    wait_until("refreshed after a restart", || second.node_store().contains(&fourth.entry("spare")));
    assert!(second.node_store().starts_with(&seen));
}

#[test]
fn a_leader_comes_back_and_serves_what_it_had() {
    let [first, second, third] = three();
    first.open("test.db").exec("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (7)").unwrap();
    first.server.stop().unwrap();
    first.server.start().unwrap();
    assert_eq!(first.open("test.db").integer("SELECT n FROM t"), 7);
    for server in [third, second, first] {
        server.server.stop().unwrap();
    }
}

#[test]
fn another_object_on_the_same_directory_is_the_same_server() {
    let [first, second, _third] = three();
    let id = second.server.id();
    let elsewhere = free_address();
    second.server.stop().unwrap();
    // Neither asked to join again, nor at the address of its first start.
    let again = second.c_server();
    again.set_address(&elsewhere.to_string());
    again.start().unwrap();
    assert_eq!(again.id(), id);
    assert!(RawClient::connect(elsewhere).is_err());
    assert_eq!(first.connect().servers().unwrap().len(), 3);
    // The same holds for the bootstrap node, although it is asked to bootstrap again.
    first.server.stop().unwrap();
    let again = first.c_server();
    again.set_auto_bootstrap(true);
    again.start().unwrap();
    assert_eq!(again.id(), BOOTSTRAP_ID);
}

#[test]
fn servers_that_lost_their_list_find_each_other_by_what_they_were_told() {
    let first = TestServer::bootstrap_node();
    let second = TestServer::joiner(&[&first]);
    for server in [&first, &second] {
        server.server.stop().unwrap();
        fs::remove_file(server.path("node-store")).unwrap();
        server.server.start().unwrap();
        assert_eq!(server.node_store().lines().count(), 7);
    }
}

#[test]
fn a_cluster_of_voters_starts_again_when_its_servers_start_at_the_same_time() {
    let servers = three();
    let mut leader = servers[0].connect();
    for server in &servers[1..] {
        leader.assign(server.server.id(), VOTER).unwrap();
    }
    wait_until("voters", || servers.iter().all(|server| server.node_store().matches("voter").count() == 3));
    for server in &servers {
        server.server.stop().unwrap();
    }
    let begun = std::time::Instant::now();
    // Each alone would find no leader.
    std::thread::scope(|scope| {
        for server in &servers {
            scope.spawn(|| server.server.start().unwrap());
        }
    });
    let first_heartbeat = Duration::from_millis(PEER_RECONNECT_MAX_MS + HEARTBEAT_TIMEOUT_MS);
    assert!(begun.elapsed() > first_heartbeat, "so early an election would depose a running leader");
}

#[test]
fn three_servers_with_role_management_become_three_voters() {
    let servers: Vec<_> = (0..3).map(|_| TestServer::new()).collect();
    servers[0].server.set_auto_bootstrap(true);
    for server in &servers {
        server.server.enable_role_management();
        if server.address != servers[0].address {
            server.server.add_auto_join(vec![servers[0].address.to_string()]);
        }
        server.server.start().unwrap();
    }
    wait_until("three voters", || servers[0].node_store().matches("voter").count() == 3);
    // The loss of any of them, the first one too, leaves a cluster that goes on.
    servers[0].server.stop().unwrap();
    wait_until("another leader", || ![0, BOOTSTRAP_ID].contains(&servers[1].leader_id()));
}

#[test]
fn a_directory_with_the_data_of_another_node_is_refused() {
    let first = TestServer::bootstrap_node();
    let mut server = TestServer::new();
    let address = std::mem::replace(&mut server.home.address, free_address());
    server.home.start();
    server.home.stop();
    let former = std::mem::replace(&mut server.home.address, address);
    server.server.set_auto_bootstrap(true);
    let text = refused(&server);
    assert!(text.contains("no server-info") && text.contains(&format!("1 at \"{}\"", former)), "{text}");
    server.server.set_auto_bootstrap(false);
    server.server.add_auto_join(vec![first.address.to_string()]);
    refused(&server);
    assert!(!server.has("server-info"));
    // The node is as it was.
    server.home.start();
}

/// The text of a start that must fail, and that must leave nothing running.
fn refused(server: &TestServer) -> String {
    let error = server.server.start().unwrap_err();
    assert!(RawClient::connect(server.address).is_err(), "{error}");
    assert!(matches!(server.server.stop(), Err(ManagedServerError::NotRunning)));
    error.to_string()
}

#[test]
fn damaged_files_are_refused_and_left_alone() {
    let server = TestServer::new();
    server.server.set_auto_bootstrap(true);
    let info = server.path("server-info");
    let store = server.path("node-store");
    let content = format!("v1\n{}\n{BOOTSTRAP_ID}\n", server.address);
    fs::write(&info, "blah").unwrap();
    assert!(refused(&server).starts_with(&format!("{}:1: ", info.display())));
    assert_eq!(server.file("server-info"), "blah");
    fs::write(&info, &content).unwrap();
    fs::write(&store, "blah").unwrap();
    assert!(refused(&server).starts_with(&format!("{}:1: ", store.display())));
    fs::write(&info, "").unwrap();
    fs::write(&store, format!("v1\n{}\n{BOOTSTRAP_ID}\nvoter\n", server.address)).unwrap();
    assert!(refused(&server).starts_with("there is a node-store but no server-info"));
    assert_eq!(server.server.id(), 0);
    // Repaired, it starts.
    fs::write(&info, &content).unwrap();
    server.server.start().unwrap();
}

#[test]
fn settings_that_do_not_say_what_to_do_are_refused_before_anything_is_written() {
    let server = TestServer::new();
    assert!(refused(&server).starts_with("the first start needs a cluster"));
    server.server.set_auto_bootstrap(true);
    server.server.add_auto_join(vec!["127.0.0.1:1".into()]);
    assert!(refused(&server).starts_with("auto-bootstrap and auto-join"));
    let nowhere = ManagedServer::new(server.directory.path());
    nowhere.set_auto_bootstrap(true);
    for _ in 0..2 {
        assert!(nowhere.start().unwrap_err().to_string().starts_with("no address set"));
        // It would not fit into the file.
        nowhere.set_address("127.0.0.1:1\n2");
    }
    assert_eq!(fs::read_dir(server.directory.path()).unwrap().count(), 0);
}

#[test]
fn without_anybody_to_join_the_start_fails_and_the_next_one_keeps_the_id() {
    let absent = TestServer::new();
    let server = TestServer::new();
    server.server.add_auto_join(vec![absent.address.to_string()]);
    let begin = Instant::now();
    let text = refused(&server);
    assert!(begin.elapsed() >= Duration::from_secs(4), "it did not wait for somebody to come up");
    assert!(text.contains(&absent.address.to_string()), "{text}");
    assert!(text.contains(&format!("{} knows no leader", server.address)), "{text}");
    let id = server.server.id();
    assert_ne!(id, 0);
    // It comes up while the next start is under way.
    std::thread::scope(|scope| {
        scope.spawn(|| server.server.start().unwrap());
        absent.server.set_auto_bootstrap(true);
        absent.server.start().unwrap();
    });
    assert_eq!(server.server.id(), id);
    assert!(server.node_store().ends_with(&server.entry("spare")));
}

#[test]
fn a_cluster_that_refuses_ends_the_start_at_once() {
    let first = TestServer::bootstrap_node();
    let second = TestServer::joiner(&[&first]);
    second.server.stop().unwrap();
    // A server that lost its directory takes the same address with a new id.
    let empty = TestNode::new(1).at(second.address);
    let server = empty.c_server();
    server.add_auto_join(vec![first.address.to_string()]);
    assert_error(server.start(), "server address already in use");
}

#[test]
fn start_and_stop_in_the_wrong_order_are_refused() {
    let server = TestServer::new();
    assert!(matches!(server.server.stop(), Err(ManagedServerError::NotRunning)));
    assert!(matches!(server.server.handover(), Err(ManagedServerError::NotRunning)));
    server.server.set_auto_bootstrap(true);
    server.server.start().unwrap();
    assert!(matches!(server.server.start(), Err(ManagedServerError::Running)));
    server.server.stop().unwrap();
    assert!(matches!(server.server.stop(), Err(ManagedServerError::NotRunning)));
    assert!(matches!(server.server.handover(), Err(ManagedServerError::NotRunning)));
}

#[test]
fn one_of_many_threads_starts_it_and_one_stops_it() {
    let server = TestServer::new();
    server.server.set_auto_bootstrap(true);
    for _ in 0..3 {
        for act in [ManagedServer::start, ManagedServer::stop] {
            let done = AtomicUsize::new(0);
            std::thread::scope(|scope| {
                for _ in 0..8 {
                    scope.spawn(|| done.fetch_add(act(&server.server).is_ok().into(), Ordering::Relaxed));
                }
            });
            assert_eq!(done.load(Ordering::Relaxed), 1);
        }
    }
}

#[test]
fn a_handover_makes_a_spare_the_leader() {
    let first = TestServer::bootstrap_node();
    let second = TestServer::joiner(&[&first]);
    first.server.handover().unwrap();
    let expected = format!("v1\n{}{}", first.entry("spare"), second.entry("voter"));
    wait_until("roles noted", || first.node_store() == expected && second.node_store() == expected);
    first.server.stop().unwrap();
    first.server.start().unwrap();
    assert_eq!(first.node_store(), expected);
    assert!(second.server.handover().is_ok());
}

#[test]
fn servers_listen_elsewhere_and_are_reached_through_the_function_of_the_host() {
    let first = TestServer::new();
    let elsewhere = free_address();
    let calls = Arc::new(AtomicUsize::new(0));
    let connect = || {
        let calls = calls.clone();
        let name = first.address.to_string();
        Some(Box::new(move |address: &str| {
            calls.fetch_add(1, Ordering::Relaxed);
            let target = if address == name { elsewhere } else { address.parse().ok()? };
            std::net::TcpStream::connect(target).ok().map(OwnedFd::from)
        }) as dqlite::internals::node::ConnectFunc)
    };
    first.server.set_bind_address(&elsewhere.to_string());
    first.server.set_auto_bootstrap(true);
    first.server.set_connect_func(connect());
    first.server.start().unwrap();
    assert!(calls.load(Ordering::Relaxed) > 0);
    let joiner = TestServer::new();
    joiner.server.add_auto_join(vec![first.address.to_string()]);
    joiner.server.set_connect_func(connect());
    joiner.server.start().unwrap();
    assert!(joiner.node_store().contains(&first.address.to_string()));
}

#[test]
fn a_server_that_is_dropped_while_it_runs_stops() {
    let TestServer { server, home } = TestServer::bootstrap_node();
    drop(server);
    assert!(RawClient::connect(home.address).is_err());
    home.c_server().start().unwrap();
}

#[test]
fn addresses_may_be_ipv6() {
    // All tests share the address ::1, so the socket keeps the port reserved.
    let reserved = bound_socket("::1".parse().unwrap());
    let address: SocketAddr = reserved.local_addr().unwrap();
    let home = TestNode::new(1).at(address);
    let server = home.c_server();
    server.set_auto_bootstrap(true);
    server.start().unwrap();
}

#[tokio::test]
async fn servers_with_host_names_encrypt_and_have_metrics() {
    let homes = Cluster::builder().stopped(2);
    let [certificate, key] = ["cluster.crt", "cluster.key"].map(tls_file);
    let [first, second] = [0, 1].map(|n| homes[n].c_server());
    for server in [&first, &second] {
        server.set_address("localhost:0");
        server.set_tls(&certificate, &key);
    }
    let metrics = free_address();
    first.set_metrics_address(&metrics.to_string());
    first.set_auto_bootstrap(true);
    first.start().unwrap();
    let info = homes[0].file("server-info");
    let address = info.lines().nth(1).unwrap();
    second.add_auto_join(vec![address.to_owned()]);
    second.start().unwrap();
    let dialer = dqlite::Dialer::tls_files(&certificate, &key).unwrap();
    let client = client_for([address]).dialer(dialer).build();
    assert!(client.servers().await.unwrap().iter().all(|server| server.address.starts_with("localhost:")));
    // A voter must have caught up, so the leader has reached it by its name.
    client.assign(second.id(), dqlite::Role::Voter).await.unwrap();
    assert!(dqlite::Client::new([address]).with_timeout(Duration::from_millis(300)).leader().await.is_err());
    assert_eq!(crate::metrics::ask(metrics, "GET /healthz").0, 200);
}
