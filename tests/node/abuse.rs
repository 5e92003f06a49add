//! Protection of clients from each other: they get answers whatever the statement of another client does.

use crate::support::{Client, Failure, TestNode, text};
use crate::uninterruptible::Uninterruptible;
use dqlite::internals::wire::request::Request;
use dqlite::internals::wire::response::Response;
use std::time::Duration;

fn node() -> (tempfile::TempDir, TestNode) {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start(directory.path());
    (directory, node)
}

fn open(node: &TestNode) -> Client {
    node.open("test.db")
}

fn exec(sql: &str) -> Request {
    Request::ExecSql(text(sql, &[]))
}

/// Whether it was done; "database is locked" is an answer, too.
fn writes(client: &mut Client) -> bool {
    match client.exec("INSERT INTO other VALUES (1)") {
        Ok(_) => true,
        Err(Failure { code: 5, message }) if message.starts_with("database is locked") => false,
        Err(failure) => panic!("{failure:?}"),
    }
}

#[test]
fn rows_that_nobody_reads_leave_an_open_transaction_as_it_was() {
    let (_directory, node) = node();
    let mut lazy = open(&node);
    lazy.exec("CREATE TABLE t (n INTEGER, x)").unwrap();
    let rows = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 40) \
                INSERT INTO t SELECT i, randomblob(1000000) FROM s";
    lazy.exec(rows).unwrap();
    lazy.exec("BEGIN").unwrap();
    lazy.send(Request::QuerySql(text("UPDATE t SET n = 0 RETURNING x", &[]))).unwrap();
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(lazy.receive_rows().unwrap().len(), 40);
    lazy.exec("COMMIT").unwrap();
    assert_eq!(lazy.integer("SELECT count(*) FROM t WHERE n = 0"), 40);
}

#[test]
fn a_write_waits_for_a_long_statement_and_reads_do_not() {
    for begin in ["", "BEGIN IMMEDIATE"] {
        let work = Uninterruptible::new();
        let (_directory, node) = node();
        let mut slow = open(&node);
        let mut writer = open(&node);
        let mut reader = open(&node);
        slow.exec(&format!("CREATE TABLE other (n); {begin}")).unwrap();
        let end = if begin.is_empty() { "" } else { "COMMIT" };
        slow.send(exec(&format!("INSERT INTO other SELECT {}; {end}", work.expression()))).unwrap();
        work.wait_until_begun(1);
        writer.send(exec("INSERT INTO other VALUES (1)")).unwrap();
        std::thread::sleep(Duration::from_millis(700));
        assert_eq!(reader.integer("SELECT count(*) FROM other"), 0);
        work.end();
        assert!(matches!(writer.receive(), Ok(Response::Result(_))), "{begin}");
        assert_eq!(reader.integer("SELECT count(*) FROM other"), 2);
    }
}

#[test]
fn statements_that_cannot_be_interrupted_leave_others_their_answers() {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(directory.path(), |node| node.set_pool_thread_count(2).unwrap());
    let mut other = open(&node);
    other.exec("CREATE TABLE other (n)").unwrap();
    for in_compiler in [false, true] {
        let work = Uninterruptible::new();
        let sql = if in_compiler { work.compilation() } else { format!("SELECT {}", work.expression()) };
        let mut stuck: Vec<_> = (0..5).map(|_| open(&node)).collect();
        stuck.iter_mut().for_each(|client| client.send(Request::QuerySql(text(&sql, &[]))).unwrap());
        work.wait_until_begun(5);
        for _ in 0..5 {
            assert_eq!(other.integer("SELECT 7"), 7);
            while !writes(&mut other) {}
        }
        work.end();
        assert!(stuck.iter_mut().all(|client| client.receive_rows().is_err() == in_compiler));
    }
}

#[test]
fn a_request_of_very_many_statements_lets_others_read_and_write_in_between() {
    let (_directory, node) = node();
    let mut busy = open(&node);
    let mut other = open(&node);
    other.exec("CREATE TABLE t (n INTEGER PRIMARY KEY); CREATE TABLE other (n)").unwrap();
    busy.send(exec(&"REPLACE INTO t VALUES (1);".repeat(10_000))).unwrap();
    while other.integer("SELECT count(*) FROM t") == 0 {}
    for written in 1..=20 {
        while !writes(&mut other) {}
        assert_eq!(other.integer("SELECT count(*) FROM other"), written);
    }
    assert!(matches!(busy.receive(), Ok(Response::Result(_))));
    // An open transaction stays whole.
    let sql = format!("BEGIN; {} COMMIT", "INSERT INTO other VALUES (2);".repeat(2000));
    busy.send(exec(&sql)).unwrap();
    while !matches!(other.integer("SELECT count(*) FROM other WHERE n = 2"), 2000) {
        assert_eq!(other.integer("SELECT count(*) % 2000 FROM other WHERE n = 2"), 0);
    }
    assert!(matches!(busy.receive(), Ok(Response::Result(_))));
}

#[test]
fn an_interrupt_ends_a_request_of_very_many_statements() {
    let (_directory, node) = node();
    let mut busy = open(&node);
    let mut other = open(&node);
    other.exec("CREATE TABLE t (n INTEGER)").unwrap();
    busy.send(exec(&"INSERT INTO t VALUES (1);".repeat(400_000))).unwrap();
    while other.integer("SELECT count(*) FROM t") == 0 {}
    busy.send(Request::Interrupt { db: 0 }).unwrap();
    assert_eq!(busy.receive().unwrap_err().code, 9);
    assert!(matches!(busy.receive(), Ok(Response::Empty)));
    assert!(other.integer("SELECT count(*) FROM t") < 400_000);
}
