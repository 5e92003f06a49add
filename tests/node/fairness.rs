//! Fairness between clients: each one gets its answers, whatever the statement of another client does. See
//! `src/db/fairness/`.

use crate::support::*;
use crate::uninterruptible::Uninterruptible;

/// Whether it was done; "database is locked" is an answer, too.
fn writes(client: &mut RawClient) -> bool {
    match client.exec("INSERT INTO other VALUES (1)") {
        Ok(_) => true,
        Err(Failure { code: result_code::BUSY, message }) if message.starts_with("database is locked") => {
            false
        }
        Err(failure) => panic!("{failure:?}"),
    }
}

#[test]
fn rows_that_nobody_reads_leave_an_open_transaction_as_it_was() {
    let node = lone_node();
    let mut lazy = node.open("test.db");
    lazy.exec("CREATE TABLE t (n INTEGER, x)").unwrap();
    let rows = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 40) \
                INSERT INTO t SELECT i, randomblob(1000000) FROM s";
    lazy.exec(rows).unwrap();
    lazy.exec("BEGIN").unwrap();
    lazy.send(query_sql("UPDATE t SET n = 0 RETURNING x")).unwrap();
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(lazy.receive_rows().unwrap().len(), 40);
    lazy.exec("COMMIT").unwrap();
    assert_eq!(lazy.integer("SELECT count(*) FROM t WHERE n = 0"), 40);
}

#[test]
fn a_write_waits_for_a_long_statement_and_reads_do_not() {
    for begin in ["", "BEGIN IMMEDIATE"] {
        let work = Uninterruptible::new();
        let node = lone_node();
        let mut slow = node.open("test.db");
        let mut writer = node.open("test.db");
        let mut reader = node.open("test.db");
        slow.exec(&format!("CREATE TABLE other (n); {begin}")).unwrap();
        let end = if begin.is_empty() { "" } else { "COMMIT" };
        slow.send(exec_sql(&format!("INSERT INTO other SELECT {}; {end}", work.expression()))).unwrap();
        work.wait_until_begun(1);
        writer.send(exec_sql("INSERT INTO other VALUES (1)")).unwrap();
        std::thread::sleep(Duration::from_millis(700));
        assert_eq!(reader.integer("SELECT count(*) FROM other"), 0);
        work.end();
        assert!(matches!(writer.receive(), Ok(Response::Result(_))), "{begin}");
        assert_eq!(reader.integer("SELECT count(*) FROM other"), 2);
    }
}

#[test]
fn statements_that_cannot_be_interrupted_leave_others_their_answers() {
    let node = lone_node_with(|raw| raw.set_pool_thread_count(2));
    let mut other = node.open("test.db");
    other.exec("CREATE TABLE other (n)").unwrap();
    for in_compiler in [false, true] {
        let work = Uninterruptible::new();
        let sql = if in_compiler { work.compilation() } else { format!("SELECT {}", work.expression()) };
        let mut stuck: Vec<_> = (0..5).map(|_| node.open("test.db")).collect();
        stuck.iter_mut().for_each(|client| client.send(query_sql(&sql)).unwrap());
        work.wait_until_begun(5);
        for _ in 0..5 {
            assert_eq!(other.integer("SELECT 7"), 7);
            wait_until("a write", || writes(&mut other));
        }
        work.end();
        assert!(stuck.iter_mut().all(|client| client.receive_rows().is_err() == in_compiler));
    }
}

#[test]
fn a_request_of_very_many_statements_lets_others_read_and_write_in_between() {
    let node = lone_node();
    let mut busy = node.open("test.db");
    let mut other = node.open("test.db");
    other.exec("CREATE TABLE t (n INTEGER PRIMARY KEY); CREATE TABLE other (n)").unwrap();
    busy.send(exec_sql(&"REPLACE INTO t VALUES (1);".repeat(10_000))).unwrap();
    other.wait_for("SELECT count(*) > 0 FROM t", 1);
    for written in 1..=20 {
        wait_until("a write", || writes(&mut other));
        assert_eq!(other.integer("SELECT count(*) FROM other"), written);
    }
    assert!(matches!(busy.receive(), Ok(Response::Result(_))));
    // An open transaction stays whole.
    let sql = format!("BEGIN; {} COMMIT", "INSERT INTO other VALUES (2);".repeat(2000));
    busy.send(exec_sql(&sql)).unwrap();
    wait_until("the commit", || {
        let count = other.integer("SELECT count(*) FROM other WHERE n = 2");
        assert_eq!(count % 2000, 0);
        count == 2000
    });
    assert!(matches!(busy.receive(), Ok(Response::Result(_))));
}

#[test]
fn an_interrupt_ends_a_request_of_very_many_statements() {
    let node = lone_node();
    let mut busy = node.open("test.db");
    let mut other = node.open("test.db");
    other.exec("CREATE TABLE t (n INTEGER)").unwrap();
    busy.send(exec_sql(&"INSERT INTO t VALUES (1);".repeat(400_000))).unwrap();
    other.wait_for("SELECT count(*) > 0 FROM t", 1);
    busy.send(Request::Interrupt { db: 0 }).unwrap();
    assert_eq!(busy.receive().unwrap_err().code, result_code::INTERRUPT);
    assert!(matches!(busy.receive(), Ok(Response::Empty)));
    assert!(other.integer("SELECT count(*) FROM t") < 400_000);
}
