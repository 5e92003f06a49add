//! Waiting for the next commit: `PRAGMA dqlite_wait`, and `Database::changed`.

use crate::support::*;
use dqlite::internals::wire::request::PreparedStatementBody;
use dqlite::internals::wire::tuple::{Schema, WireParams};
use dqlite::{ReadMode, Watch, params};
use tokio::time::timeout;

const NOW: &str = "PRAGMA dqlite_wait";
const DELETE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

fn start() -> (TestNode, RawClient) {
    let node = lone_node();
    let mut writer = node.open("app");
    writer.exec("CREATE TABLE t (n); INSERT INTO t VALUES (0)").unwrap();
    (node, writer)
}

/// Sends a wait for the next commit, and checks that no answer comes at first. Returns the index seen.
fn begin_wait(client: &mut RawClient) -> i64 {
    let seen = client.integer(NOW);
    client.send(query_sql(&format!("{NOW}={seen}"))).unwrap();
    client.stream.set_read_timeout(Some(Duration::from_millis(30))).unwrap();
    assert!(client.stream.peek(&mut [0]).is_err(), "it waits");
    client.stream.set_read_timeout(Some(max_wait())).unwrap();
    seen
}

fn index(client: &mut RawClient) -> i64 {
    let Cell::Integer(index) = client.receive_rows().unwrap()[0][0] else { panic!("no integer") };
    index
}

#[test]
fn a_waiter_wakes_for_commits_of_its_database_and_for_nothing_else() {
    let (node, mut writer) = start();
    let mut waiter = node.open("app");
    let seen = waiter.integer(NOW);
    node.open("other").exec("CREATE TABLE t (n)").unwrap();
    writer.exec("BEGIN; UPDATE t SET n = 5; ROLLBACK; BEGIN; UPDATE t SET n = 1").unwrap();
    let begin = Instant::now();
    assert_eq!(waiter.integer(&format!("{NOW}='{seen},40'")), seen);
    assert!(begin.elapsed() >= Duration::from_millis(40));
    // Neither an old content nor an empty database brings an old index back.
    for commit in ["COMMIT", "UPDATE t SET n = 0", DELETE, "CREATE TABLE t (n)", DELETE] {
        let seen = begin_wait(&mut waiter);
        writer.exec(commit).unwrap();
        assert!(index(&mut waiter) > seen, "{commit}");
        writer = node.open("app");
    }
    let seen = waiter.integer(NOW);
    drop(waiter);
    writer.exec(&format!("CREATE TABLE t (n); {DELETE}")).unwrap();
    drop(writer);
    assert!(node.open("app").integer(&format!("{NOW}={seen}")) > seen);
}

#[test]
fn the_pragma_can_be_prepared_and_executed_without_rows() {
    let (node, mut writer) = start();
    let mut waiter = node.open("app");
    let seen = waiter.integer(NOW);
    let first = format!("pragma Main.DQLITE_WAIT ( '{seen}, 1' );");
    let sql = format!("{first} SELECT 1").into();
    let Ok(Response::Stmt(stmt)) = waiter.call(Request::Prepare { db: 0, sql, schema: Schema::V1 }) else {
        panic!("not prepared")
    };
    assert_eq!((stmt.params, stmt.tail_offset), (0, first.len() as u64));
    let run = || PreparedStatementBody {
        db: 0,
        statement: stmt.id,
        schema: Schema::V1,
        params: WireParams::none(),
    };
    waiter.send(Request::Query(run())).unwrap();
    assert_eq!(index(&mut waiter), seen);
    writer.exec("DELETE FROM t").unwrap();
    let Ok(Response::Result(result)) = waiter.call(Request::Exec(run())) else { panic!("no result") };
    assert!(result.last_insert_id > seen);
    assert_eq!(waiter.exec(&first).unwrap(), result);
    waiter.call(Request::Finalize { db: 0, statement: stmt.id }).unwrap();
    assert_eq!(waiter.call(Request::Query(run())).unwrap_err().message, "no statement with the given id");
}

#[test]
fn a_wait_that_cannot_work_is_refused() {
    let (node, mut client) = start();
    assert_eq!(node.connect().query(NOW).unwrap_err().message, "no database opened");
    for (sql, words) in [
        ("PRAGMA dqlite_wait='soon'", "two whole numbers"),
        ("PRAGMA dqlite_wait=?", "no parameters"),
        ("PRAGMA dqlite_wait=1; DELETE FROM t", "only statement"),
        ("DELETE FROM t WHERE 0; PRAGMA dqlite_wait=1", "only statement"),
    ] {
        assert!(client.exec(sql).unwrap_err().message.contains(words), "{sql}");
    }
    client.exec("BEGIN").unwrap();
    assert!(client.query(NOW).unwrap_err().message.contains("sees no later commits"));
    assert_eq!(client.integer("SELECT count(*) FROM t"), 1);
}

#[test]
fn a_wait_ends_when_its_client_interrupts_it_or_goes() {
    let (node, mut other) = start();
    let mut waiter = node.open("app");
    // A wait that reaches its time limit instead has a row.
    let seen = begin_wait(&mut waiter);
    assert!(matches!(waiter.call(Request::Interrupt { db: 0 }), Ok(Response::Empty)));
    waiter.send(exec_sql(&format!("{NOW}={seen}"))).unwrap();
    assert_eq!(waiter.call(Request::Interrupt { db: 0 }).unwrap_err().code, result_code::INTERRUPT);
    assert!(matches!(waiter.receive(), Ok(Response::Empty)));
    begin_wait(&mut waiter);
    assert_eq!(other.integer("SELECT count(*) FROM dqlite_statements"), 1, "a waiter executes nothing");
    // Each of these would wait for ten seconds, which together is longer than the longest wait of the test.
    for _ in 0..20 {
        waiter.send(query_sql(&format!("{NOW}={seen}"))).unwrap();
    }
    waiter.stream.shutdown(std::net::Shutdown::Write).unwrap();
    (0..=20).for_each(|_| assert_eq!(index(&mut waiter), seen));
    other.wait_for("SELECT count(*) FROM dqlite_connections", 1);
}

#[test]
fn the_index_means_the_same_on_the_next_leader_and_after_a_snapshot() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE IF NOT EXISTS t (n)");
    let (seen, refusal) = cluster.on_leader(|waiter| {
        let seen = waiter.query(NOW)?.remove(0).remove(0);
        let Cell::Integer(seen) = seen else { panic!("no integer") };
        waiter.send(query_sql(&format!("{NOW}={seen}")))?;
        RawClient::connect(waiter.stream.peer_addr()?)?.call(Request::Transfer { id: 0 })?;
        Ok((seen, waiter.receive_rows()))
    });
    assert_eq!(refusal.unwrap_err().code, CODE_NOT_LEADER);
    assert_eq!(cluster.integer(NOW), seen);
    cluster.exec("INSERT INTO t VALUES (1)");
    let last = cluster.integer(NOW);
    wait_until("snapshots", || {
        let writes = format!("CREATE TABLE IF NOT EXISTS t (n);{}", "INSERT INTO t VALUES (1);".repeat(32));
        cluster.on_leader(|leader| RawClient::open_at(leader.stream.peer_addr()?, "other")?.exec(&writes));
        cluster.iter().all(|node| !node.snapshots().is_empty())
    });
    cluster.iter_mut().for_each(TestNode::stop);
    cluster.iter_mut().for_each(TestNode::start);
    // The snapshot has forgotten when the database was changed, so its own index stands for that.
    assert!(last > seen && cluster.integer(&format!("{NOW}={seen}")) > last);
}

#[tokio::test]
async fn waiters_take_nothing_from_the_pool_and_miss_no_commit_when_the_leader_changes() {
    let mut cluster = Cluster::of(3);
    cluster.allow_elections();

    let client = client_for(cluster.addresses().into_iter().rev()).pool_size(1).build();
    // Writes of the same client would keep its reads on a follower fresh, also without the wait.
    let writer = cluster.client().build().database("app");
    let db = client.database("app");
    writer.execute("PRAGMA user_version = 0", params![]).await.unwrap();
    let (reports, mut reported) = tokio::sync::mpsc::unbounded_channel();
    for mode in [ReadMode::Leader, ReadMode::Leader, ReadMode::AnyAge, ReadMode::AnyAge] {
        let db = db.with_read_mode(mode);
        let reports = reports.clone();
        let mut watch = Watch::new();
        let mut last = -1;
        tokio::spawn(async move {
            loop {
                db.changed(&mut watch).await.unwrap();
                let version: i64 = db.query_one("PRAGMA user_version", params![]).await.unwrap();
                if std::mem::replace(&mut last, version) != version {
                    reports.send(version).unwrap();
                }
            }
        });
    }
    for round in 0..6 {
        for _ in 0..4 {
            assert_eq!(timeout(max_wait(), reported.recv()).await.unwrap(), Some(round));
        }
        match round {
            // An election may disturb a transfer, and changes the leader as well.
            1 | 2 => drop(client.transfer(None).await),
            4 => _ = cluster.stop_leader(),
            _ => {}
        }
        writer.execute(&format!("PRAGMA user_version = {}", round + 1), params![]).await.unwrap();
    }
}

#[tokio::test]
async fn a_watch_outlives_a_dropped_wait_and_an_error_and_begins_anew_with_another_database() {
    let (mut node, mut writer) = start();
    let client = node.client().build();
    let db = client.database("app");
    let mut watch = Watch::new();
    let short = Duration::from_millis(30);
    db.changed(&mut watch).await.unwrap();
    assert!(timeout(short, db.changed(&mut watch)).await.is_err());
    assert!(!db.changed_within(&mut watch, short).await.unwrap());
    writer.exec("DELETE FROM t").unwrap();
    node.raw().stop().unwrap();
    let error = db.with_timeout(short).changed(&mut watch).await.unwrap_err();
    assert!(matches!(error, dqlite::Error::NotCommitted(_)), "{error}");
    node.start();
    assert!(db.changed_within(&mut watch, Duration::ZERO).await.unwrap());
    assert!(!db.changed_within(&mut watch, Duration::ZERO).await.unwrap());
    assert!(client.database("other").changed_within(&mut watch, Duration::ZERO).await.unwrap());
}
