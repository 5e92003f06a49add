//! Clients that close a part of their connection, or all of it, while their requests are under way.

use crate::support::*;
use std::net::Shutdown;

/// Sends requests and closes the sending side.
fn send_all(client: &mut RawClient, requests: impl IntoIterator<Item = Request>) {
    requests.into_iter().for_each(|request| client.send(request).unwrap());
    client.stream.shutdown(Shutdown::Write).unwrap();
}

#[test]
fn a_client_that_closes_its_sending_side_gets_all_its_answers() {
    let node = lone_node();
    node.open("test.db").exec("CREATE TABLE t (n INTEGER)").unwrap();
    let mut client = node.connect();
    let transaction = ["BEGIN", "INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)", "COMMIT"];
    let query = query_sql("SELECT n FROM t ORDER BY n");
    let requests = [Request::Leader, open_request("test.db")]
        .into_iter()
        .chain(transaction.map(exec_sql))
        .chain([query]);
    send_all(&mut client, requests);
    assert!(matches!(client.receive(), Ok(Response::Server { .. })));
    assert!(matches!(client.receive(), Ok(Response::Db { .. })));
    for _ in transaction {
        assert!(matches!(client.receive(), Ok(Response::Result(_))));
    }
    assert_eq!(client.receive_rows().unwrap().len(), 2);
    assert!(client.receive().is_err(), "the connection ends after the last answer");
}

#[test]
fn a_write_of_a_half_closed_client_waits_for_its_turn_as_any_other() {
    let node = lone_node();
    node.raw().set_busy_timeout(30_000).unwrap();
    let mut holder = node.open("test.db");
    holder.exec("CREATE TABLE t (n INTEGER); BEGIN IMMEDIATE; INSERT INTO t VALUES (1)").unwrap();
    let mut client = node.open("test.db");
    send_all(&mut client, [exec_sql("INSERT INTO t VALUES (2)")]);
    holder.wait_for_waiters(1);
    holder.exec("COMMIT").unwrap();
    assert!(matches!(client.receive(), Ok(Response::Result(_))));
    assert_eq!(holder.integer("SELECT count(*) FROM t"), 2);
}

#[test]
fn requests_sent_right_before_the_client_closes_are_executed() {
    let node = lone_node();
    node.raw().set_busy_timeout(30_000).unwrap();
    let mut other = node.open("test.db");
    other.exec("CREATE TABLE t (n INTEGER)").unwrap();
    for _ in 0..20 {
        let mut client = node.open("test.db");
        client.exec("BEGIN; INSERT INTO t VALUES (1)").unwrap();
        client.send(exec_sql("COMMIT")).unwrap();
    }
    other.wait_for("SELECT count(*) FROM t", 20);
}

#[test]
fn a_client_that_closes_in_its_transaction_leaves_no_lock() {
    let node = lone_node();
    node.raw().set_busy_timeout(30_000).unwrap();
    let mut other = node.open("test.db");
    other.exec("CREATE TABLE t (n INTEGER)").unwrap();
    let mut client = node.open("test.db");
    client.exec("BEGIN IMMEDIATE; INSERT INTO t VALUES (1)").unwrap();
    // Its rows are under way when it closes: the kernel refuses them.
    client.send(query_sql(&ENDLESS.replace("count(*)", "i, randomblob(1000)"))).unwrap();
    assert!(matches!(client.receive(), Ok(Response::Rows(_))));
    drop(client);
    other.exec("INSERT INTO t VALUES (2)").unwrap();
    assert_eq!(other.integer("SELECT sum(n) FROM t"), 2);
}

/// A node on which readers may keep two hundred old pages, and a database of a hundred.
fn node_with_pages() -> (TestNode, RawClient) {
    let node = lone_node_with(|raw| raw.set_pinned_pages_max(200));
    let mut writer = node.open("test.db");
    writer.exec("CREATE TABLE t (n INTEGER, pad BLOB)").unwrap();
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100)";
    writer.exec(&format!("INSERT INTO t {rows} SELECT 0, zeroblob(3500) FROM n")).unwrap();
    (node, writer)
}

/// Rewrites the table 50 times beside two further readers, which leave no room for an older one.
fn crowd_out(node: &TestNode, writer: &mut RawClient) {
    let mut readers = [node.open("test.db"), node.open("test.db")];
    for round in 0..50 {
        writer.exec("UPDATE t SET n = n + 1").unwrap();
        if let Some(reader) = readers.get_mut(round) {
            reader.exec("BEGIN").unwrap();
            reader.integer("SELECT n FROM t LIMIT 1");
        }
    }
    assert_eq!(readers.map(|mut reader| reader.integer("SELECT sum(n) FROM t")), [100, 200]);
}

fn lost_view() -> Failure {
    let cause = "too much was written since this read began: end the transaction, repeat it";
    Failure { code: result_code::BUSY_SNAPSHOT, message: format!("database is locked: {cause}") }
}

#[test]
fn a_silent_read_transaction_is_told_that_its_view_is_gone_and_can_begin_anew() {
    let (node, mut writer) = node_with_pages();
    let mut reader = node.open("test.db");
    reader.exec("BEGIN; PRAGMA cache_size = 1").unwrap();
    assert_eq!(reader.integer("SELECT sum(n) FROM t"), 0);
    crowd_out(&node, &mut writer);
    assert_eq!(reader.query("SELECT sum(n) FROM t"), Err(lost_view()));
    assert_eq!(reader.query("SELECT sum(n) FROM t"), Err(lost_view()));
    reader.exec("ROLLBACK").unwrap();
    assert_eq!(reader.integer("SELECT sum(n) FROM t"), 5000);
}

#[test]
fn a_transaction_that_could_have_written_is_told_that_its_view_is_gone_like_a_reader() {
    let (node, mut writer) = node_with_pages();
    let mut reader = node.open("test.db");
    reader.exec("PRAGMA cache_size = 1; BEGIN; CREATE TABLE IF NOT EXISTS t (n INTEGER)").unwrap();
    assert_eq!(reader.integer("SELECT sum(n) FROM t"), 0);
    crowd_out(&node, &mut writer);
    assert_eq!(reader.query("SELECT sum(n) FROM t"), Err(lost_view()));
    reader.exec("ROLLBACK; BEGIN; DROP TABLE IF EXISTS u; INSERT INTO t VALUES (1, 0); COMMIT").unwrap();
    assert_eq!(reader.integer("SELECT sum(n) FROM t"), 5001);
}

#[test]
fn a_query_whose_rows_were_not_taken_ends_with_an_error_instead_of_other_rows() {
    let (node, mut writer) = node_with_pages();
    let mut reader = node.open("test.db");
    // More rows than buffers of sockets hold.
    let query = "SELECT a.n, b.n, zeroblob(1000) FROM t a, t b, t c LIMIT 100000";
    reader.exec("PRAGMA cache_size = 1").unwrap();
    reader.send(query_sql(query)).unwrap();
    assert!(matches!(reader.receive(), Ok(Response::Rows(_))));
    crowd_out(&node, &mut writer);
    assert_eq!(reader.receive_rows(), Err(lost_view()));
    assert_eq!(reader.integer("SELECT sum(n) FROM t"), 5000);
}

#[test]
fn a_transaction_whose_client_is_silent_for_too_long_is_rolled_back_and_its_client_told() {
    let timeout = Duration::from_secs(1);
    let node = lone_node_with(|raw| raw.set_transaction_timeout(timeout.as_millis() as _));
    node.raw().set_busy_timeout(30_000).unwrap();
    let mut silent = node.open("test.db");
    silent.exec("CREATE TABLE t (n INTEGER)").unwrap();
    let mut idle = node.open("test.db");
    silent.exec("BEGIN; INSERT INTO t VALUES (1)").unwrap();
    node.open("test.db").exec("INSERT INTO t VALUES (2)").unwrap();
    // What it goes on to send is refused, and nothing of it happens outside of the transaction.
    silent.send(exec_sql("INSERT INTO t VALUES (3)")).unwrap();
    silent.send(exec_sql("COMMIT")).unwrap();
    let message = "the transaction was rolled back: its client was silent for too long".into();
    let rolled_back = Failure { code: result_code::ABORT_ROLLBACK, message };
    assert_eq!(silent.receive().unwrap_err(), rolled_back);
    assert!(silent.receive().is_err(), "the connection goes on");
    assert_eq!(idle.integer("SELECT sum(n) FROM t"), 2);
    // A client that sends something in time keeps its transaction, and it may last.
    wait_until("a transaction of twice the timeout", || {
        let mut last_sent = Instant::now();
        idle.exec("BEGIN IMMEDIATE").unwrap();
        let end = Instant::now() + 2 * timeout;
        while last_sent < end {
            std::thread::sleep(Duration::from_millis(10));
            let sent = Instant::now();
            if let Err(failure) = idle.exec(if sent < end { "INSERT INTO t VALUES (0)" } else { "COMMIT" }) {
                // A stalled machine makes this client silent too.
                assert!(last_sent.elapsed() >= timeout, "the client was in time: {failure:?}");
                assert_eq!(failure, rolled_back);
                idle = node.open("test.db");
                return false;
            }
            last_sent = sent;
        }
        true
    });
}
