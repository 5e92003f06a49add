//! The table `dqlite_totals`.

use crate::support::*;
use dqlite::{Batch, params};

const HOLD: Duration = Duration::from_millis(50);

#[test]
fn a_statement_has_one_row_whatever_its_values_and_its_kind_of_request() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (a, b)").unwrap();
    client.exec("INSERT INTO t VALUES (1, 'secret')").unwrap();
    node.open("test.db").exec("INSERT  INTO t VALUES (2, 'secret'), (3, x'00') -- secret").unwrap();
    let db = node.blocking("test.db");
    db.execute("INSERT INTO t VALUES (?, ?)", params![4, "secret"]).unwrap();
    db.commit(Batch::new().statement("INSERT INTO t VALUES (?, ?)", params![5, "secret"])).unwrap();
    client.query("SELECT a FROM t WHERE a > 1").unwrap();
    let sums = |shape| {
        format!(
            "SELECT count(*) || ' ' || sum(calls) || ' ' || sum(rows) || ' ' || (sum(pages) > 0) \
                 FROM dqlite_totals WHERE sql = '{shape}'"
        )
    };
    // Only the second client names its program.
    assert_eq!(client.text(&sums("INSERT INTO t VALUES (?, ...)")), "2 4 5 1");
    assert_eq!(client.text(&sums("SELECT a FROM t WHERE a > ?")), "1 1 4 0");
    assert!(!client.table("dqlite_totals").concat().concat().contains("secret"));
}

#[test]
fn the_write_lock_counts_for_the_statement_that_took_it_also_while_its_client_is_idle() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec("CREATE TABLE t (a)").unwrap();
    client.exec("BEGIN IMMEDIATE").unwrap();
    std::thread::sleep(HOLD);
    client.exec("COMMIT").unwrap();
    let held_ms = |sql| format!("SELECT write_lock_ms FROM dqlite_totals WHERE sql = '{sql}'");
    assert!(client.integer(&held_ms("BEGIN IMMEDIATE")) >= HOLD.as_millis() as i64);
    assert_eq!(client.integer(&held_ms("COMMIT")), 0);
}

#[test]
fn the_write_lock_also_counts_for_the_connection_that_held_it() {
    let node = lone_node();
    let mut holder = node.open("test.db");
    holder.exec("BEGIN IMMEDIATE").unwrap();
    std::thread::sleep(HOLD);
    holder.exec("ROLLBACK").unwrap();
    let mut reader = node.open("test.db");
    let held_ms = |sum| format!("SELECT {sum}(write_lock_ms) FROM dqlite_connections");
    assert!(reader.integer(&held_ms("max")) >= HOLD.as_millis() as i64);
    assert_eq!(reader.integer(&held_ms("min")), 0);
}
