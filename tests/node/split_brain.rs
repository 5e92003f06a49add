//! The bootstrap node of the C API loses its data directory, and so bootstraps a second cluster when it
//! starts again. `src/node/membership/split_brain.rs` must keep clients from writing to both clusters.

use crate::support::*;

const WRITE: &str = "CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES ('new')";

fn is_written(node: &TestNode) -> bool {
    RawClient::open_at(node.address, "test.db").and_then(|mut client| client.exec(WRITE)).is_ok()
}

/// Returns three servers, of which the bootstrap node has this role, has lost its directory and is down.
fn with_emptied_bootstrap_node(role: u64) -> Cluster {
    let mut cluster = Cluster::builder().start(&[VOTER]);
    cluster.exec("CREATE TABLE t (v); INSERT INTO t VALUES ('old')");
    (2..=3).for_each(|id| cluster.join(id, VOTER));
    cluster.transfer(0, 1);
    if role != VOTER {
        cluster.on_leader(|leader| leader.assign(1, role));
    }
    cluster[0].stop();
    cluster[0].lose_disk();
    cluster
}

/// Returns the same three voters, which are all down.
fn all_down() -> Cluster {
    let mut cluster = with_emptied_bootstrap_node(VOTER);
    cluster[1..].iter_mut().for_each(TestNode::stop);
    cluster
}

/// Waits until the bootstrap node follows the leader of the others and votes again.
fn wait_for_rejoining(bootstrap_node: &TestNode) {
    wait_until("the bootstrap node has rejoined", || {
        bootstrap_node.leader_id() > 1 && !bootstrap_node.has("past-unknown")
    });
}

#[test]
fn an_emptied_bootstrap_node_acknowledges_nothing_and_rejoins_if_the_others_are_up() {
    let mut cluster = with_emptied_bootstrap_node(VOTER);
    // Other connections would by then be tried only once a second.
    std::thread::sleep(Duration::from_millis(1400));
    cluster[0].start();
    assert!(!is_written(&cluster[0]));
    wait_for_rejoining(&cluster[0]);
}

/// The other voters must reconnect within the grace period also after an encrypted connection has closed.
#[test]
fn an_emptied_bootstrap_node_with_tls_lets_no_write_get_lost() {
    let start = |node: &mut TestNode| node.start_with(|raw| encrypt(raw, dqlite::Access::ReadWrite));
    let open = |node: &TestNode| {
        let dialer = dqlite::Dialer::tls_files(tls_file("cluster.crt"), tls_file("cluster.key")).unwrap();
        dqlite::blocking::Database::new(node.client().dialer(dialer).build().database("test.db")).unwrap()
    };
    let mut cluster = Cluster::builder().quick_elections().start(&[VOTER, VOTER, VOTER]);
    cluster.iter_mut().for_each(TestNode::stop);
    cluster.iter_mut().for_each(start);
    open(&cluster[1]).execute("CREATE TABLE IF NOT EXISTS old (v)", dqlite::params![]).unwrap();
    // A connection that has not lasted for a second is retried with a backoff.
    std::thread::sleep(Duration::from_millis(1400));
    cluster[0].stop();
    cluster[0].lose_disk();
    start(&mut cluster[0]);
    open(&cluster[0]).execute("CREATE TABLE IF NOT EXISTS new (v)", dqlite::params![]).unwrap();
    let tables = open(&cluster[1]).query_as::<String>("SELECT name FROM sqlite_master", dqlite::params![]);
    assert_eq!(tables.unwrap(), ["old", "new"]);
}

#[test]
fn an_emptied_bootstrap_node_acknowledges_nothing_as_a_spare_to_which_no_leader_sends() {
    let mut cluster = with_emptied_bootstrap_node(SPARE);
    cluster[0].start();
    assert!(!is_written(&cluster[0]));
    assert_eq!(cluster[0].leader_id(), 0);
}

#[test]
fn one_other_voter_without_a_leader_keeps_an_emptied_bootstrap_node_from_serving() {
    let mut cluster = all_down();
    cluster[1].start();
    cluster[0].start();
    assert!(cluster[0].connect().add(9, free_address()).is_err() && !is_written(&cluster[0]));
    cluster[2].start();
    wait_for_rejoining(&cluster[0]);
}

/// The test also follows the advice in the error: it recovers the second cluster at another address to read
/// the writes, and lets an empty node rejoin the first cluster.
#[test]
fn an_emptied_bootstrap_node_that_has_taken_writes_stops_for_good_and_keeps_them() {
    let mut cluster = all_down();
    cluster[0].start();
    let mut client = cluster[0].open("test.db");
    client.exec(WRITE).unwrap();
    cluster[1].start();
    wait_until("the bootstrap node has stopped serving", || cluster[0].leader_id() == 0);
    assert!(client.exec(WRITE).is_err() && !is_written(&cluster[0]));
    let text = cluster[0].raw().stop().unwrap_err().message;
    let list = format!("--cluster {}", cluster.addresses().join(","));
    assert!(text.contains("two clusters") && text.contains(&list), "{text}");

    // It remembers this, although no other server runs.
    cluster[1].stop();
    assert!(text.contains(&cluster[0].create().start().unwrap_err().message));

    let address = cluster[0].address;
    let mut kept =
        std::mem::replace(&mut cluster[0], Cluster::builder().node(1).at(address)).at(free_address());
    kept.recover(&[(1, kept.address)]);
    kept.start();
    assert_eq!(kept.open("test.db").text("SELECT group_concat(v) FROM t"), "new");
    kept.stop();
    cluster.iter_mut().rev().for_each(TestNode::start);
    wait_for_rejoining(&cluster[0]);
}

#[test]
fn an_emptied_bootstrap_node_also_stops_if_another_server_has_joined_it() {
    let mut cluster = all_down();
    cluster[0].start();
    let joiner = Cluster::builder().node(7).started();
    let mut client = cluster[0].open("test.db");
    client.add(7, joiner.address).unwrap();
    client.assign(7, STANDBY).unwrap();
    client.exec(WRITE).unwrap();
    cluster[1..].iter_mut().for_each(TestNode::start);
    wait_until("it has stopped serving", || cluster[0].has("other-cluster"));
    assert!(!is_written(&cluster[0]));
    let text = cluster[0].raw().stop().unwrap_err().message;
    assert!(text.contains(&format!("The node at {} has joined this one", joiner.address)), "{text}");
    cluster[0].address = free_address();
    cluster[0].recover(&[(1, cluster[0].address)]);
    cluster[0].start();
    wait_until("it leads", || cluster[0].leader_id() == 1);
    assert_eq!(cluster[0].open("test.db").text("SELECT group_concat(v) FROM t"), "new");
}

#[test]
fn another_server_that_is_started_as_a_bootstrap_node_stops_and_is_told_its_id() {
    let mut cluster = with_emptied_bootstrap_node(VOTER);

    cluster[0].start();
    wait_for_rejoining(&cluster[0]);
    wait_until("node 2 leads", || {
        let _ = cluster[2].connect().call(Request::Transfer { id: 2 });
        cluster[0].leader_id() == 2
    });
    cluster[2].stop();
    let mistaken = Cluster::builder().node(1).at(cluster[2].address).started();
    wait_until("it has stopped serving", || mistaken.has("other-cluster"));
    assert_error(mistaken.raw().stop(), "with a new one and the id 3");
}

#[test]
fn a_server_that_was_added_with_a_wrong_id_stops_no_bootstrap_node() {
    let bootstrap_node = lone_node();
    let mut other = Cluster::builder().node(4).started();
    bootstrap_node.connect().add(5, other.address).unwrap();
    // The other server has the configuration of the bootstrap node, as after entries from it.
    other.stop();
    other.recover(&[(1, bootstrap_node.address), (5, other.address)]);
    other.start();
    let mut connection = bootstrap_node.connect();
    connection.send(Request::Connect(server_at(4, other.address))).unwrap();
    std::thread::sleep(Duration::from_millis(300));
    assert!(is_written(&bootstrap_node) && !bootstrap_node.has("other-cluster"));
}

#[test]
fn a_connection_stops_a_bootstrap_node_only_if_its_server_has_a_cluster_with_that_node() {
    let [single, other] = [lone_node(), lone_node()];
    for address in [free_address(), other.address, single.address] {
        single.connect().send(Request::Connect(server_at(7, address))).unwrap();
    }
    // The first write waits for the answers.
    assert!(is_written(&single) && is_written(&single));
    single.raw().stop().unwrap();
}

/// Voters call a connect function only about twice a second, so the grace period must be longer.
#[test]
fn an_emptied_bootstrap_node_with_a_connect_function_acknowledges_nothing_after_a_long_absence() {
    fn connect(address: &str) -> Option<std::os::fd::OwnedFd> {
        Some(std::net::TcpStream::connect(address).ok()?.into())
    }
    let builder = Cluster::builder().with(|raw| raw.set_connect_func(Some(Box::new(connect))));
    let mut cluster = builder.start(&[VOTER, VOTER]);
    cluster.transfer(0, 1);
    cluster.on_leader(|leader| leader.assign(1, SPARE));
    // The two absences differ by half of the time between two calls.
    for absence_ms in [2000, 2275] {
        cluster[0].stop();
        cluster[0].lose_disk();
        std::thread::sleep(Duration::from_millis(absence_ms));
        cluster[0].start();
        assert!(!is_written(&cluster[0]));
    }
}
