//! Transactions of SQL clients that keep other writers out, and their end at the request of an operator.

use crate::support::*;
use dqlite::internals::wire::failure::{self, ENDED_BY_OPERATOR, NO_SUCH_BLOCKER};
use dqlite::{Error, params};
use rusqlite::ffi::SQLITE_ABORT_ROLLBACK;

const ENDLESS: &str = "WITH RECURSIVE c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c)";

fn refusal<T>(expected: failure::Failure) -> Result<T, Failure> {
    Err(Failure::new(expected.code, expected.text))
}

/// Lets one writer fail, and returns the row of the blocker and its id as soon as there is one.
pub fn find_blocker(node: &TestNode) -> (Vec<String>, u64) {
    let mut writer = node.open("test.db");
    writer.send(Request::Patience { wait_ms: 1 }).unwrap();
    wait_until("a refusal", || writer.exec("BEGIN IMMEDIATE; ROLLBACK").is_err());
    let row = wait_until("a blocker", || writer.table("dqlite_blockers").pop());
    let id = u64::from_str_radix(&row[0], 16).unwrap();
    (row, id)
}

pub fn end_transaction(node: &TestNode, id: u64) -> Result<(), Failure> {
    node.connect().call(Request::EndTransaction { id }).map(drop)
}

fn node_with_table() -> TestNode {
    let node = lone_node();
    node.open("test.db").exec("CREATE TABLE t (n)").unwrap();
    node
}

/// Checks that others can write at once, and that the table has no row.
fn assert_nothing_is_left(node: &TestNode) {
    let mut other = node.open("test.db");
    other.exec("BEGIN IMMEDIATE").unwrap();
    assert_eq!(other.integer("SELECT count(*) FROM t"), 0);
    assert_eq!(other.integer("SELECT count(*) FROM dqlite_blockers"), 0);
}

#[test]
fn the_statements_that_follow_in_an_ended_transaction_do_not_commit() {
    let node = node_with_table();
    let mut idle = node.open("test.db");
    idle.exec("BEGIN; INSERT INTO t VALUES (1)").unwrap();
    let (row, id) = find_blocker(&node);
    let address = idle.stream.local_addr().unwrap().to_string();
    assert_eq!([&row[1], &row[4], &row[6], &row[7], &row[8]], ["test.db", "1", &address, "Null", "Null"]);
    let [age_ms, blocking_ms] = [&row[2], &row[3]].map(|ms| ms.parse::<u64>().unwrap());
    assert!(age_ms >= blocking_ms && blocking_ms >= 3000, "{row:?}");
    assert_eq!(end_transaction(&node, id ^ 1), refusal(NO_SUCH_BLOCKER));
    end_transaction(&node, id).unwrap();
    node.wait_for_event(&format!("has ended the transaction {id:016x} of the client at {address}"));

    for sql in ["INSERT INTO t VALUES (2)", "INSERT INTO t VALUES (3)"] {
        idle.send(exec_sql(sql)).unwrap();
    }
    assert_eq!(idle.receive().map(drop), refusal(ENDED_BY_OPERATOR));
    assert_eq!(idle.receive().unwrap_err(), disconnected());
    assert_nothing_is_left(&node);
}

#[test]
fn an_id_does_not_end_the_next_transaction_even_if_one_request_begins_it() {
    let node = node_with_table();
    let mut client = node.open("test.db");
    client.exec("BEGIN IMMEDIATE").unwrap();
    let (_, id) = find_blocker(&node);
    client.exec("ROLLBACK; BEGIN; INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(end_transaction(&node, id), refusal(NO_SUCH_BLOCKER));
    client.exec("COMMIT").unwrap();
    assert_eq!(client.integer("SELECT count(*) FROM t"), 1);
}

#[test]
fn a_running_statement_is_ended_and_our_client_does_not_retry_it() {
    let node = node_with_table();
    let db = node.blocking("test.db");
    let sql = format!("{ENDLESS} INSERT INTO t SELECT n FROM c WHERE n = 1");
    std::thread::scope(|scope| {
        let running = scope.spawn(|| db.execute(&sql, params![]));
        node.open("test.db").wait_for("SELECT count(*) FROM dqlite_statements WHERE sql LIKE 'WITH%'", 1);
        let (row, id) = find_blocker(&node);
        let program = std::env::current_exe().unwrap();
        assert_eq!(row[4], "0");
        assert_eq!(program.file_name().unwrap().to_str(), Some(&*row[8]));
        assert_eq!(row[9], std::process::id().to_string());
        end_transaction(&node, id).unwrap();
        let ended = running.join().unwrap();
        assert!(matches!(&ended, Err(Error::Sql(error)) if error.code == SQLITE_ABORT_ROLLBACK), "{ended:?}");
    });
    assert_nothing_is_left(&node);
    db.execute("INSERT INTO t VALUES (1)", params![]).unwrap();
}

#[test]
fn a_write_whose_rows_are_not_read_is_ended() {
    let node = node_with_table();
    let mut lazy = node.open("test.db");
    let sql = format!("{ENDLESS} INSERT INTO t SELECT n FROM c LIMIT 40 RETURNING zeroblob(1000000)");
    lazy.send(query_sql(&sql)).unwrap();
    node.open("test.db").wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'client'", 1);
    end_transaction(&node, find_blocker(&node).1).unwrap();
    assert_nothing_is_left(&node);
    assert_eq!(lazy.receive_rows().map(drop), refusal(ENDED_BY_OPERATOR));
}

#[test]
fn our_client_refuses_the_rest_of_an_ended_transaction_until_its_end() {
    let node = node_with_table();
    let mut connection = node.blocking("test.db").connection();
    connection.execute_batch("BEGIN; INSERT INTO t VALUES (1)").unwrap();
    end_transaction(&node, find_blocker(&node).1).unwrap();
    assert_error(connection.execute("INSERT INTO t VALUES (2)", params![]), "an operator has ended it");
    for sql in ["INSERT INTO t VALUES (3)", "INSERT INTO t VALUES (4)", "COMMIT"] {
        assert_error(connection.execute(sql, params![]), "the transaction is lost");
    }
    assert_nothing_is_left(&node);
    connection.execute("INSERT INTO t VALUES (5)", params![]).unwrap();
}
