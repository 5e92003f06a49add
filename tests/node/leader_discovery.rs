//! Clients and nodes find the leader through a server of any role, also after the cluster has grown, and
//! after one of two servers has restarted.

use crate::clock::{expire, has_run};
use crate::metrics::ask;
use crate::support::*;
use dqlite::internals::wire::options::{OPTIONS_FORMAT, ProtocolOptions};
use dqlite::{Cause, Dialer, Error, Node, Role, params};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn servers(count: u64) -> Cluster {
    Cluster::builder().stopped(count)
}

/// Starts a node that joins these others, or bootstraps a cluster without any.
fn start(server: &TestNode, others: &[TestNode]) -> Node {
    let builder = server.builder().roles(3, 1).metrics_on(free_address());
    builder.join(others.iter().map(|other| other.address)).start_blocking().unwrap()
}

fn is_ready(node: &Node) -> bool {
    ask(node.metrics_address().unwrap(), "GET /readyz").0 == 200
}

fn count(node: &Node, role: Role) -> usize {
    node.servers().iter().filter(|server| server.role == role).count()
}

#[test]
fn servers_of_every_role_lead_to_the_leader_and_are_ready_only_with_a_majority() {
    let all = servers(6);
    let mut nodes = vec![start(&all[0], &[])];
    nodes.extend(all[1..4].iter().map(|one| start(one, &all[..1])));
    let has_roles = || (count(&nodes[0], Role::Voter), count(&nodes[0], Role::Standby)) == (3, 1);
    wait_until("three voters and a stand-by", has_roles);
    let standby = nodes[0].servers().iter().position(|server| server.role == Role::Standby).unwrap();
    // Neither of these spares ever gets a message of a leader.
    nodes.push(start(&all[4], &all[standby..=standby]));
    nodes.push(start(&all[5], &all[4..=4]));
    all[0].blocking("app").execute("CREATE TABLE t (n)", params![]).unwrap();
    for (one, node) in all.iter().zip(&nodes) {
        one.blocking("app").execute("INSERT INTO t VALUES (1)", params![]).unwrap();
        wait_until("ready", || is_ready(node));
    }
    // Without a handover, like a crash. The spares and one voter are left.
    let lost = (0..3).filter(|position| *position != standby).take(2).chain([standby]);
    let mut nodes: Vec<_> = nodes.into_iter().map(Some).collect();
    let lost: Vec<_> = lost.map(|position| nodes[position].take()).collect();
    drop(lost);
    nodes.iter().flatten().for_each(|node| wait_until("not ready", || !is_ready(node)));
}

#[test]
fn a_client_that_keeps_its_connection_learns_the_servers_that_join() {
    let all = servers(3);
    let first = start(&all[0], &[]);
    let db = all[0].blocking("app");
    db.execute("CREATE TABLE t (n)", params![]).unwrap();
    let _others = [start(&all[1], &all[..1]), start(&all[2], &all[..1])];
    wait_until("three voters", || count(&first, Role::Voter) == 3);
    // This is longer than a client uses its list without asking.
    std::thread::sleep(Duration::from_millis(2100));
    db.query("SELECT * FROM t", params![]).unwrap();
    first.stop_blocking().unwrap();
    db.execute("INSERT INTO t VALUES (1)", params![]).unwrap();
}

#[test]
fn either_of_two_voters_keeps_its_vote_when_it_stops_and_writes_resume_when_it_is_back() {
    let all = servers(2);
    let mut nodes = [start(&all[0], &[]), start(&all[1], &all[..1])];
    all[0].blocking("app").execute("CREATE TABLE t (n)", params![]).unwrap();
    for stops_leader in [true, false] {
        let is_settled = |node: &Node| count(node, Role::Voter) == 2 && node.leader().is_some();
        wait_until("two voters", || nodes.iter().all(is_settled));
        // The new configuration is committed before this write.
        all[0].blocking("app").execute("INSERT INTO t VALUES (1)", params![]).unwrap();
        let stopped = nodes.iter().position(|node| node.is_leader() == stops_leader).unwrap();
        nodes[stopped].stop_blocking().unwrap();
        assert_eq!(count(&nodes[1 - stopped], Role::Voter), 2);
        wait_until("no leader", || !nodes[1 - stopped].is_leader());
        nodes[stopped] = start(&all[stopped], &[]);
        all[1 - stopped].blocking("app").execute("INSERT INTO t VALUES (1)", params![]).unwrap();
    }
    let rows = all[0].blocking("app").query_as::<i64>("SELECT count(*) FROM t", params![]);
    assert_eq!(rows.unwrap(), [4]);
}

/// Connects without the options that limit waits and track commits. A write then outlasts its call, as it
/// does if its wait for the lock begins late.
async fn dial_without_wait_limits(address: String) -> std::io::Result<tokio::io::DuplexStream> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut from_node, mut to_node) = stream.into_split();
    let (own, other) = tokio::io::duplex(4096);
    let (mut from_client, mut to_client) = tokio::io::split(other);
    tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
    tokio::spawn(async move {
        let mut is_flags = false;
        while let Ok(word) = from_client.read_u64_le().await {
            let without = ProtocolOptions {
                limits_waits: false,
                tracks_commits: false,
                ..ProtocolOptions::from_bits(word)
            }
            .bits();
            to_node.write_u64_le(if is_flags { without } else { word }).await?;
            is_flags = word == OPTIONS_FORMAT;
        }
        std::io::Result::Ok(())
    });
    Ok(own)
}

#[tokio::test]
async fn a_call_whose_time_ends_waiting_for_a_transaction_says_so() {
    const LIMIT: Duration = Duration::from_millis(100);
    let node = lone_node_with(|raw| raw.set_busy_timeout(u32::MAX >> 1));
    let mut holder = node.open("app");
    holder.exec("CREATE TABLE t (n); BEGIN IMMEDIATE").unwrap();
    let client = node.client().dialer(Dialer::new(dial_without_wait_limits)).timeout(LIMIT);
    let db = client.build().database("app");
    let write = db.execute("INSERT INTO t VALUES (1)", params![]);
    let error = expire(LIMIT, write, has_run(&node, "INSERT", LIMIT)).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(Cause::Locked)), "{error}");
    let error = expire(LIMIT, db.begin(), has_run(&node, "BEGIN", LIMIT)).await.err().unwrap();
    assert!(matches!(error, Error::NotCommitted(Cause::Locked)), "{error}");
    let error = expire(LIMIT, db.query(ENDLESS, params![]), has_run(&node, "WITH", LIMIT)).await.unwrap_err();
    assert!(matches!(error, Error::NotCommitted(Cause::Timeout)), "{error}");
}

#[test]
fn names_that_are_not_utf_8_have_series_of_their_own() {
    let metrics = free_address();
    let node = lone_node_with(|raw| raw.set_metrics_address(&metrics.to_string()));
    let names: [&[u8]; 4] = [b"a\xfe", b"a\xff", "a\u{fffd}".as_bytes(), b"a\x1b[2J\r"];
    for name in names {
        let mut client = node.connect();
        client.call(Request::Open { name: name.into(), flags: 0, vfs: "".into() }).unwrap();
        client.exec("CREATE TABLE t (n)").unwrap();
    }
    let (_, text) = ask(metrics, "GET /metrics");
    let sizes = text.lines().filter(|line| line.starts_with("dqlite_database_size_bytes{"));
    assert_eq!(sizes.collect::<std::collections::BTreeSet<_>>().len(), names.len(), "{text}");
    assert!(!text.contains(['\x1b', '\r']), "{text:?}");
}
