//! A text that the node has cached must behave like one that it compiles.

use crate::support::*;

const SCHEMA: &str = "CREATE TABLE t (a); INSERT INTO t VALUES ('x')";
/// The texts that repeat.
const TEXTS: [&str; 7] = [
    "SELECT * FROM t",
    "SELECT * FROM v",
    "SELECT count(*) FROM t WHERE a LIKE 'X'",
    "SELECT * FROM other.t",
    "UPDATE t SET a = 'x' RETURNING *",
    "DELETE FROM t WHERE a = 'y'",
    "INSERT INTO child VALUES (7)",
];
/// The statements that the same client sends between those texts.
const OWN_CHANGES: [&str; 22] = [
    "BEGIN",
    "BEGIN",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "RELEASE s",
    "CREATE TEMP TABLE t (a, temporary)",
    "DROP TABLE temp.t",
    "CREATE TEMP VIEW v AS SELECT 'temporary'",
    "DROP VIEW v",
    "CREATE VIEW v AS SELECT 'own'",
    "PRAGMA case_sensitive_like = 1",
    "PRAGMA case_sensitive_like = 0",
    "PRAGMA full_column_names = 1; PRAGMA short_column_names = 0",
    "PRAGMA short_column_names = 1",
    "PRAGMA foreign_keys = 0",
    "PRAGMA foreign_keys = 1",
    "PRAGMA count_changes = 1",
    "PRAGMA count_changes = 0",
    "ATTACH '' AS other; CREATE TABLE other.t (attached)",
    "DETACH other",
];
/// The statements that another client sends between those texts.
const OTHER_CHANGES: [&str; 8] = [
    "DROP TABLE t",
    SCHEMA,
    "ALTER TABLE t ADD flag BOOLEAN DEFAULT 1",
    "DROP VIEW v",
    "CREATE VIEW v AS SELECT 'other'",
    "CREATE VIEW v AS SELECT * FROM t",
    "CREATE TABLE parent (id INTEGER PRIMARY KEY); CREATE TABLE child (id REFERENCES parent)",
    "DROP TABLE child; DROP TABLE parent",
];

/// Sends a text in one of three ways, and returns all replies.
fn replies(client: &mut RawClient, way: u64, sql: &str) -> String {
    let request = [query_sql, exec_sql, prepare_request][way as usize](sql);
    let first = client.call(request);
    let Ok(Response::Stmt(stmt)) = first else { return format!("{first:?}") };
    let rows = client.call(Request::Query(prepared(stmt.id)));
    client.call(Request::Finalize { db: 0, statement: stmt.id }).unwrap();
    format!("{stmt:?} {rows:?}")
}

#[test]
fn a_cached_statement_answers_like_a_new_one_after_any_change() {
    let node = lone_node();
    for seed in 0..12 {
        let mut random = Random::new(seed);
        let open = |name: &str| [(); 2].map(|()| node.open(&format!("{name}{seed}")));
        let (mut cached, mut new) = (open("cached"), open("new"));
        let mut history = Vec::new();
        for step in 0..500 {
            let (client, way, sql) = match random.between(0, 19) {
                _ if step == 0 => (1, 1, SCHEMA),
                0..=2 => (0, 1, random.one_of(&OWN_CHANGES)),
                3 => (1, 1, random.one_of(&OTHER_CHANGES)),
                // A few texts at a time, so that each repeats between two changes.
                _ => (
                    0,
                    random.between(0, 2),
                    TEXTS[(step / 25 + random.between(0, 1) as usize) % TEXTS.len()],
                ),
            };
            history.push((client, way, sql));
            // The comment makes the text unique. The replies have the offset of its end.
            let [expected, found] = [(&mut new, step), (&mut cached, 0)].map(|(clients, number)| {
                replies(&mut clients[client], way, &format!("/*{number:04}*/{sql}"))
            });
            assert_eq!(found, expected, "seed {seed}: {history:?}");
        }
    }
}

#[test]
fn a_statement_for_a_table_that_is_gone_cannot_be_prepared() {
    let node = lone_node();
    let [mut one, mut other] = [(); 2].map(|()| node.open("test.db"));
    let repeat = |client: &mut RawClient| (0..3).for_each(|_| drop(client.query(TEXTS[0]).unwrap()));
    let missing = Some(Failure::new(result_code::ERROR, "no such table: t"));
    one.exec(&format!("BEGIN; SAVEPOINT s; {SCHEMA}")).unwrap();
    repeat(&mut one);
    one.exec("ROLLBACK TO s").unwrap();
    assert_eq!(one.call(prepare_request(TEXTS[0])).err(), missing);
    one.exec(&format!("{SCHEMA}; COMMIT")).unwrap();
    repeat(&mut one);
    other.exec("DROP TABLE t").unwrap();
    // This compiles with the old schema, and fails in its first step.
    assert_eq!(one.query(TEXTS[0]).err(), missing);
    assert_eq!(one.call(prepare_request(TEXTS[0])).err(), missing);
}

#[test]
fn a_savepoint_does_not_outlive_its_transaction_if_nothing_is_compiled_afterwards() {
    let node = lone_node();
    let mut client = node.open("test.db");
    client.exec(SCHEMA).unwrap();
    for _ in 0..4 {
        for sql in ["BEGIN IMMEDIATE", "SAVEPOINT s", "COMMIT"] {
            client.exec(sql).unwrap();
        }
    }
    client.exec("BEGIN IMMEDIATE").unwrap();
    client.exec("PRAGMA delete_database").unwrap();
}
