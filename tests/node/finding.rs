//! Clients and nodes find their cluster and stay with it: through every role, after it has grown, and while
//! one of two servers is stopped.

use crate::metrics::ask;
use crate::support::{PATIENCE, TestNode, free_address};
use dqlite::internals::wire::options::{OPTIONS_FORMAT, Options};
use dqlite::{Cause, Client, Dialer, Error, Node, NodeBuilder, Role, blocking, params};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

struct Place {
    directory: TempDir,
    address: SocketAddr,
    metrics: SocketAddr,
}

impl Place {
    fn new() -> Place {
        Place { directory: TempDir::new().unwrap(), address: free_address(), metrics: free_address() }
    }

    fn builder(&self) -> NodeBuilder {
        let builder = Node::builder(self.directory.path(), self.address).metrics_on(self.metrics);
        builder.network_latency(Duration::from_millis(50)).roles(3, 1)
    }

    fn join(&self, other: &Place) -> Node {
        self.builder().join([other.address]).start_blocking().unwrap()
    }

    fn database(&self) -> blocking::Database {
        let client = Client::builder([self.address.to_string()]).timeout(PATIENCE).build();
        blocking::Database::new(client.database("app")).unwrap()
    }

    fn is_ready(&self) -> bool {
        ask(self.metrics, "GET /readyz").0 == 200
    }
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn count(node: &Node, role: Role) -> usize {
    node.servers().iter().filter(|server| server.role == role).count()
}

#[test]
fn servers_of_every_role_lead_to_the_leader_and_are_ready_only_with_a_majority() {
    let places: [Place; 6] = std::array::from_fn(|_| Place::new());
    let mut nodes = vec![places[0].builder().start_blocking().unwrap()];
    nodes.extend(places[1..4].iter().map(|place| place.join(&places[0])));
    let has_roles = || (count(&nodes[0], Role::Voter), count(&nodes[0], Role::Standby)) == (3, 1);
    wait_until("three voters and a stand-by", has_roles);
    let standby = nodes[0].servers().iter().position(|server| server.role == Role::Standby).unwrap();
    // Neither of these spares ever gets a message of a leader.
    nodes.push(places[4].join(&places[standby]));
    nodes.push(places[5].join(&places[4]));
    places[0].database().execute("CREATE TABLE t (n)", params![]).unwrap();
    for place in &places {
        place.database().execute("INSERT INTO t VALUES (1)", params![]).unwrap();
        wait_until("ready", || place.is_ready());
    }
    // Without a handover, like a crash. The spares and one voter are left.
    let lost = (0..3).filter(|position| *position != standby).take(2).chain([standby]);
    let mut nodes: Vec<_> = nodes.into_iter().map(Some).collect();
    let lost: Vec<_> = lost.map(|position| nodes[position].take()).collect();
    drop(lost);
    for (place, _) in places.iter().zip(&nodes).filter(|(_, node)| node.is_some()) {
        wait_until("not ready", || !place.is_ready());
    }
}

#[test]
fn a_client_that_keeps_its_connection_learns_the_servers_that_join() {
    let places = [Place::new(), Place::new(), Place::new()];
    let first = places[0].builder().start_blocking().unwrap();
    let db = places[0].database();
    db.execute("CREATE TABLE t (n)", params![]).unwrap();
    let _others = [places[1].join(&places[0]), places[2].join(&places[0])];
    wait_until("three voters", || count(&first, Role::Voter) == 3);
    // This is longer than a client uses its list without asking.
    std::thread::sleep(Duration::from_millis(2100));
    db.query("SELECT * FROM t", params![]).unwrap();
    first.stop_blocking().unwrap();
    db.execute("INSERT INTO t VALUES (1)", params![]).unwrap();
}

#[test]
fn either_of_two_voters_stops_while_the_other_writes_and_gets_its_vote_back() {
    let places = [Place::new(), Place::new()];
    let mut nodes = [places[0].builder().start_blocking().unwrap(), places[1].join(&places[0])];
    places[0].database().execute("CREATE TABLE t (n)", params![]).unwrap();
    for stops_leader in [true, false] {
        let is_settled = |node: &Node| count(node, Role::Voter) == 2 && node.leader().is_some();
        wait_until("two voters", || nodes.iter().all(is_settled));
        // The new configuration is committed before this write.
        places[0].database().execute("INSERT INTO t VALUES (1)", params![]).unwrap();
        let stopped = nodes.iter().position(|node| node.is_leader() == stops_leader).unwrap();
        nodes[stopped].stop_blocking().unwrap();
        assert_eq!(count(&nodes[1 - stopped], Role::Voter), 1);
        places[1 - stopped].database().execute("INSERT INTO t VALUES (1)", params![]).unwrap();
        nodes[stopped] = places[stopped].builder().start_blocking().unwrap();
    }
    let rows = places[0].database().query_as::<i64>("SELECT count(*) FROM t", params![]);
    assert_eq!(rows.unwrap(), [4]);
}

/// Connects like a client whose node is of early 0.1.0, and does not limit waits for it.
async fn dial_without_patience(address: String) -> std::io::Result<tokio::io::DuplexStream> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut from_node, mut to_node) = stream.into_split();
    let (own, other) = tokio::io::duplex(4096);
    let (mut from_client, mut to_client) = tokio::io::split(other);
    tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
    tokio::spawn(async move {
        let mut is_flags = false;
        while let Ok(word) = from_client.read_u64_le().await {
            let without =
                Options { limits_waits: false, tracks_commits: false, ..Options::from_bits(word) }.bits();
            to_node.write_u64_le(if is_flags { without } else { word }).await?;
            is_flags = word == OPTIONS_FORMAT;
        }
        std::io::Result::Ok(())
    });
    Ok(own)
}

#[tokio::test]
async fn a_call_whose_time_ends_behind_a_transaction_says_so_with_an_earlier_release_too() {
    let place = Place::new();
    let node = place.builder().busy_timeout(PATIENCE).start().await.unwrap();
    let db = node.database("app");
    db.execute("CREATE TABLE t (n)", params![]).await.unwrap();
    let _open = db.begin().await.unwrap();
    let client = Client::builder([place.address.to_string()]).dialer(Dialer::new(dial_without_patience));
    let hasty = client.build().database("app").with_timeout(Duration::from_millis(500));
    let deadline = Instant::now() + PATIENCE;
    // On a busy machine, the node may not have the statement or the explanation in time.
    loop {
        let write = hasty.execute("INSERT INTO t VALUES (1)", params![]).await.unwrap_err();
        let begin = hasty.begin().await.err().unwrap();
        if matches!((&write, &begin), (Error::Unknown(Cause::Locked), Error::NotCommitted(Cause::Locked))) {
            break;
        }
        assert!(Instant::now() < deadline, "{write}; {begin}");
    }
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    let error = hasty.query(endless, params![]).await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::Timeout)), "{error}");
}

#[test]
fn names_that_are_not_utf_8_have_series_of_their_own() {
    use dqlite::internals::wire::request::Request;
    let place = Place::new();
    let set = |node: &dqlite::internals::node::RawNode| {
        node.set_metrics_address(&place.metrics.to_string()).unwrap();
    };
    let node = TestNode::start_with(place.directory.path(), set);
    let names: [&[u8]; 4] = [b"a\xfe", b"a\xff", "a\u{fffd}".as_bytes(), b"a\x1b[2J\r"];
    for name in names {
        let mut client = node.connect();
        client.call(Request::Open { name: name.into(), flags: 0, vfs: "".into() }).unwrap();
        client.exec("CREATE TABLE t (n)").unwrap();
    }
    let (_, text) = ask(place.metrics, "GET /metrics");
    let sizes = text.lines().filter(|line| line.starts_with("dqlite_database_size_bytes{"));
    assert_eq!(sizes.collect::<std::collections::BTreeSet<_>>().len(), names.len(), "{text}");
    assert!(!text.contains(['\x1b', '\r']), "{text:?}");
}
