//! Hostile SQL, such as deep nesting or huge values, may fail but must not end the process. See
//! `src/sqlite/guard/`.

use crate::support::*;
use dqlite::internals::wire::tuple::WireValue;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;

/// Keeps the other tests of this file waiting until the result is dropped. They compute for long or fill the
/// memory, and must not slow each other down. This is a file lock, because they may run in other processes.
fn wait_for_turn() -> File {
    let program = File::open(std::env::current_exe().unwrap()).unwrap();
    flock(&program, FlockOperation::LockExclusive).unwrap();
    program
}

/// Returns a client that waits for statements which take a minute on a slow machine.
fn open_for_long(node: &TestNode, database: &str) -> RawClient {
    let client = node.open(database);
    client.stream.set_read_timeout(Some(15 * max_wait())).unwrap();
    client
}

/// Runs `sql` and makes sure that the node still serves others.
fn survives(node: &TestNode, what: &str, run: impl FnOnce(&mut RawClient)) {
    run(&mut open_for_long(node, "hostile"));
    assert_eq!(node.open("other").integer("SELECT 7"), 7, "{what}");
}

fn text(value: String) -> WireValue<bytes::Bytes> {
    WireValue::Text(value.into())
}

#[test]
fn statements_that_recurse_end_with_an_error_or_a_result() {
    let _turn = wait_for_turn();
    let node = lone_node();
    let steps = |step: &str| format!("replace(hex(zeroblob(400000)), '00', '{step}')");
    for (what, sql) in [
        ("a JSON path of objects", format!("SELECT json_set('{{}}', '$' || {}, 1)", steps(".a"))),
        ("a JSON path of arrays", format!("SELECT json_insert('[]', '$' || {}, 1)", steps("[0]"))),
        (
            "nested subqueries",
            format!("SELECT 1 FROM {}x{}", "(SELECT*FROM ".repeat(40_000), ")".repeat(40_000)),
        ),
        ("nested EXISTS", format!("SELECT {}1{}", "EXISTS(SELECT ".repeat(40_000), ")".repeat(40_000))),
        ("an expression", format!("SELECT 1{}", "+1".repeat(100_000))),
        ("collations", format!("SELECT 1{}", " COLLATE a".repeat(4_000_000))),
        ("a compound", format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(50_000))),
        ("common table expressions", chain(20_000)),
        ("fewer of them", chain(2000)),
    ] {
        survives(&node, what, |client| drop(client.query(&sql)));
    }
    for (what, pattern) in [("LIKE", "%a"), ("GLOB", "*a")] {
        survives(&node, what, |client| {
            let params = [text("a".repeat(25_000)), text(pattern.repeat(24_999))];
            client.exec("CREATE TABLE IF NOT EXISTS p(a)").unwrap();
            client.exec_with(&format!("INSERT INTO p SELECT ? {what} ?"), &params).unwrap();
        });
    }
    survives(&node, "a tokenizer at an address", |client| {
        let params = [text("evil".into()), WireValue::Blob(vec![0x41; 8].into())];
        client.exec_with("INSERT INTO p SELECT fts3_tokenizer(?, ?)", &params).unwrap_err();
    });
}

fn chain(count: usize) -> String {
    let parts = (1..count).map(|i| format!(", a{i} AS (SELECT x FROM a{})", i - 1));
    format!("WITH a0(x) AS (SELECT 1){} SELECT x FROM a{}", parts.collect::<String>(), count - 1)
}

#[test]
fn definitions_that_refer_to_each_other_end_with_an_error_or_a_result() {
    let _turn = wait_for_turn();
    let node = lone_node();
    survives(&node, "views", |client| {
        let views = (1..1000).map(|i| format!("CREATE VIEW v{i} AS SELECT (SELECT x FROM v{}) AS x;", i - 1));
        let first = "BEGIN; CREATE VIEW v0 AS SELECT 1 AS x;";
        client.exec(&format!("{first}{}COMMIT", views.collect::<String>())).unwrap();
        drop(client.query("SELECT x FROM v999"));
    });
    survives(&node, "generated columns", |client| {
        let column = |i: usize| format!(", c{i} AS (c{}{})", i - 1, "+1".repeat(900));
        let columns = (1..1000).map(column).collect::<String>();
        client.exec(&format!("CREATE TABLE g(c0{columns})")).unwrap_err();
    });
    survives(&node, "triggers", |client| {
        let link = |i: usize| {
            let next = i + 1;
            let body = format!("INSERT INTO t{next} VALUES(1)");
            format!("CREATE TABLE t{next}(a); CREATE TRIGGER g{i} AFTER INSERT ON t{i} BEGIN {body}; END;")
        };
        let chain = (0..1500).map(link).collect::<String>();
        client.exec(&format!("BEGIN; CREATE TABLE t0(a);{chain}COMMIT")).unwrap();
        client.exec("INSERT INTO t0 VALUES(1)").unwrap_err();
    });
}

/// Set for the process that has little memory.
const LIMITED: &str = "DQLITE_TEST_LITTLE_MEMORY";

/// Runs a test of this name in a process of its own with 2.2 GB of address space. True within it.
fn has_little_memory(test: &str) -> bool {
    if std::env::var_os(LIMITED).is_some() {
        return true;
    }
    let _turn = wait_for_turn();
    let this = std::env::current_exe().unwrap();
    let limited = "ulimit -v 2200000 && exec \"$0\" --exact \"$1\" --nocapture";
    let mut process = std::process::Command::new("sh");
    let name = format!("sql_guard::{test}");
    let output = process.args(["-c", limited]).arg(this).arg(name).env(LIMITED, "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "no test has the name {test}");
    false
}

#[test]
fn without_memory_for_a_row_the_statement_fails_and_others_are_served() {
    if !has_little_memory("without_memory_for_a_row_the_statement_fails_and_others_are_served") {
        return;
    }
    let node = lone_node();
    for sql in ["SELECT zeroblob(900000000)", "SELECT zeroblob(900000000), zeroblob(900000000)"] {
        survives(&node, sql, |client| {
            let code = client.query(sql).unwrap_err().code;
            assert!(matches!(code, result_code::NOMEM | result_code::TOOBIG), "{sql}: {code}");
        });
    }
}

#[test]
fn without_memory_for_a_transaction_it_fails_and_all_others_stand() {
    if !has_little_memory("without_memory_for_a_transaction_it_fails_and_all_others_stand") {
        return;
    }
    let node = lone_node();
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
                  INSERT INTO t SELECT zeroblob(4000) FROM n LIMIT 60000";
    let mut tables = Vec::new();
    let failure = loop {
        let mut client = open_for_long(&node, &format!("{}.db", tables.len()));
        // The last INSERT may have left too little memory even for a small transaction.
        if let Err(failure) = client.exec("CREATE TABLE t (x)") {
            assert_eq!(client.integer("SELECT count(*) FROM sqlite_master"), 0);
            break failure;
        }
        let inserted = client.exec(insert);
        tables.push((client, if inserted.is_ok() { 60_000 } else { 0 }));
        if let Err(failure) = inserted {
            break failure;
        }
    };
    assert!(matches!(failure.code, result_code::NOMEM | result_code::FULL), "{failure:?}");
    for (client, rows) in &mut tables {
        assert_eq!(client.integer("SELECT count(*) FROM t"), *rows);
    }
    let (client, _) = &mut tables[0];
    client.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT").unwrap();
}
