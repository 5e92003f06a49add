//! Side effects of requests: a refused or failed request has none, and an acknowledged request has all of its
//! effects.

use crate::support::*;

fn exec_prepared(client: &mut RawClient, statement: u32) -> Result<(), Failure> {
    client.call(Request::Exec(prepared(statement))).map(drop)
}

fn integers(client: &mut RawClient, sql: &str) -> Vec<i64> {
    let integer = |row: &Vec<Cell>| match row[0] {
        Cell::Integer(n) => n,
        ref other => panic!("{sql}: {other:?}"),
    };
    client.query(sql).unwrap().iter().map(integer).collect()
}

#[test]
fn a_prepared_statement_that_had_nothing_to_do_writes_when_it_has() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut other = node.open("test.db");
    let drop = client.prepare("DROP TABLE IF EXISTS t");
    other.exec("CREATE TABLE t(a)").unwrap();
    let create = client.prepare("CREATE TABLE IF NOT EXISTS t(a)");
    let reindex = client.prepare("REINDEX");
    other.exec("CREATE INDEX i ON t(a); INSERT INTO t VALUES (1)").unwrap();
    for statement in [reindex, drop, create] {
        exec_prepared(&mut client, statement).unwrap();
    }
    assert_eq!(other.integer("SELECT count(*) FROM t"), 0);
}

#[test]
fn pragmas_act_when_they_are_executed_and_never_in_a_statement_that_is_refused() {
    let node = lone_node();
    let mut client = node.open("test.db");
    for (pragma, value) in
        [("foreign_keys", 0), ("recursive_triggers", 1), ("cache_size", 7), ("temp_store", 2)]
    {
        let get = format!("PRAGMA {pragma}");
        let set = format!("PRAGMA {pragma} = {value}");
        let before = client.integer(&get);
        assert_ne!(before, value);
        for refused in [format!("SELECT 1; {set}"), format!("{set}; SELECT 1"), format!(" ;{set};{set}")] {
            assert_eq!(client.query(&refused).unwrap_err().message, "nonempty statement tail", "{refused}");
        }
        drop(client.query(&format!("EXPLAIN {set}")));
        drop(client.query(&format!("EXPLAIN QUERY PLAN {set}")));
        drop(client.exec(&format!("EXPLAIN {set}")));
        let statement = client.prepare(&set);
        assert_eq!(client.integer(&get), before, "{pragma}");
        for _ in 0..2 {
            exec_prepared(&mut client, statement).unwrap();
            assert_eq!(client.integer(&get), value);
            client.exec(&format!("PRAGMA {pragma} = {before}")).unwrap();
            assert_eq!(client.integer(&get), before);
        }
        client.query(&format!("{set}; -- nothing follows")).unwrap();
        assert_eq!(client.integer(&get), value);
    }
}

/// A client with a database of its own, of which a table with one row is known.
fn with_row(node: &TestNode, name: &str) -> RawClient {
    let mut client = node.open(name);
    client.exec("CREATE TABLE t(a); INSERT INTO t VALUES(1)").unwrap();
    client
}

#[test]
fn a_database_is_deleted_by_nothing_but_the_commit_of_a_transaction_that_only_deletes_it() {
    let node = lone_node();
    let begin = "BEGIN IMMEDIATE; PRAGMA delete_database";
    for (name, sql, tables) in [
        ("more", format!("{begin}; CREATE TABLE u(a); COMMIT"), 2),
        ("row", format!("{begin}; INSERT INTO t VALUES(2); COMMIT"), 1),
        ("rolled back", format!("{begin}; ROLLBACK; CREATE TABLE u(a)"), 2),
        ("twice", format!("{begin}; ROLLBACK; {begin}; COMMIT"), 0),
        ("something undone", format!("{begin}; SAVEPOINT s; CREATE TABLE u(a); ROLLBACK TO s; COMMIT"), 1),
        ("alone", format!("{begin}; COMMIT"), 0),
    ] {
        let mut client = with_row(&node, name);
        client.exec(&sql).unwrap();
        let count = "SELECT count(*) FROM sqlite_schema";
        assert_eq!(client.integer(count), tables, "{name}");
        assert_eq!(node.open(name).integer(count), tables, "{name}");
    }
    for (name, before) in [
        ("explained", "BEGIN IMMEDIATE; SELECT 1 WHERE 0"),
        ("savepoint", "BEGIN IMMEDIATE; SAVEPOINT s"),
        ("released", "BEGIN IMMEDIATE; SAVEPOINT s; RELEASE s"),
    ] {
        let mut client = with_row(&node, name);
        client.exec(before).unwrap();
        drop(client.query("EXPLAIN PRAGMA delete_database"));
        client.prepare("PRAGMA delete_database");
        client.query("SELECT 1; PRAGMA delete_database").unwrap_err();
        if name != "explained" {
            let alone = "PRAGMA delete_database must be the only statement run in the transaction.";
            assert_eq!(client.exec("PRAGMA delete_database").unwrap_err().message, alone);
        }
        client.exec("COMMIT").unwrap();
        assert_eq!(integers(&mut client, "SELECT a FROM t"), [1], "{name}");
        client.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT").unwrap();
        client.query("SELECT a FROM t").unwrap_err();
    }
}

#[test]
fn an_exec_whose_commit_fails_leaves_no_transaction_open() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut other = node.open("test.db");
    let child = "CREATE TABLE child(a REFERENCES parent(id) DEFERRABLE INITIALLY DEFERRED)";
    let trigger = "CREATE TRIGGER g BEFORE INSERT ON t BEGIN \
                   INSERT INTO child VALUES(new.a); SELECT raise(IGNORE); END";
    let tables = "CREATE TABLE parent(id INTEGER PRIMARY KEY); CREATE TABLE t(a); CREATE TABLE o(a)";
    client.exec(&format!("{tables}; {child}; {trigger}")).unwrap();
    for sql in ["INSERT INTO t VALUES(7)", "INSERT INTO t VALUES(7) RETURNING a"] {
        assert_eq!(client.exec(sql).unwrap_err().code, result_code::CONSTRAINT_FOREIGNKEY, "{sql}");
        let statement = client.prepare(sql);
        assert_eq!(
            exec_prepared(&mut client, statement).unwrap_err().code,
            result_code::CONSTRAINT_FOREIGNKEY,
            "{sql}"
        );
        assert_eq!(client.query(sql).unwrap_err().code, result_code::CONSTRAINT_FOREIGNKEY, "{sql}");
        other.exec("INSERT INTO o VALUES(1)").unwrap();
        client.exec("BEGIN; COMMIT").unwrap();
    }
    // In a transaction of the client's the statement stands, and the client decides.
    client.exec("BEGIN; INSERT INTO t VALUES(8) RETURNING a").unwrap();
    assert_eq!(client.exec("COMMIT").unwrap_err().code, result_code::CONSTRAINT_FOREIGNKEY);
    client.exec("INSERT INTO parent VALUES(8); COMMIT").unwrap();
    assert_eq!(integers(&mut other, "SELECT a FROM child"), [8]);
    assert_eq!(other.integer("SELECT count(*) FROM o"), 2);
}

#[test]
fn a_statement_that_rolls_its_transaction_back_leaves_none_open() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut other = node.open("test.db");
    let trigger =
        "CREATE TRIGGER g BEFORE INSERT ON t WHEN new.a = 9 BEGIN SELECT raise(ROLLBACK, 'no'); END";
    client.exec(&format!("CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES(1); {trigger}")).unwrap();
    for failing in [
        "INSERT INTO t VALUES(9)",
        "INSERT INTO t VALUES(9) RETURNING a",
        "INSERT OR ROLLBACK INTO t VALUES(1)",
        "INSERT OR ROLLBACK INTO t VALUES(1) RETURNING a",
    ] {
        for before in ["", "BEGIN; INSERT INTO t VALUES(2);", "BEGIN; SAVEPOINT s; INSERT INTO t VALUES(2);"]
        {
            client.exec(&format!("{before}{failing}")).unwrap_err();
            client.exec("COMMIT").unwrap_err();
            other.exec("BEGIN IMMEDIATE; COMMIT").unwrap();
            assert_eq!(integers(&mut other, "SELECT a FROM t"), [1], "{before}{failing}");
        }
    }
}

#[test]
fn optimize_has_its_effect_however_it_is_asked_for() {
    let node = lone_node();
    let rows = |count| {
        format!(
            "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
             SELECT i FROM n"
        )
    };
    for (name, sql) in [("pragma", "PRAGMA optimize"), ("table", "SELECT * FROM pragma_optimize")] {
        let mut client = node.open(name);
        let mut other = node.open(name);
        client.exec(&format!("CREATE TABLE t(a); CREATE INDEX i ON t(a); {}; ANALYZE", rows(30))).unwrap();
        client.exec(&rows(3000)).unwrap();
        let mut client = node.open(name);
        client.query("SELECT a FROM t WHERE a = 5").unwrap();
        client.query(sql).unwrap();
        assert_eq!(other.integer("SELECT stat + 0 FROM sqlite_stat1"), 3030, "{sql}");
    }
}

/// Juju begins with the BEGIN of Go's database/sql, which it cannot make immediate.
#[test]
fn a_database_is_deleted_in_the_way_of_juju() {
    let mut cluster = Cluster::of(2);
    let mut client = with_row(cluster.leader(), "model");
    for sql in ["BEGIN", "ROLLBACK; BEGIN IMMEDIATE", "PRAGMA delete_database;", "COMMIT"] {
        client.exec(sql).unwrap();
    }
    drop(client);
    wait_until("no node has it", || cluster.iter().all(|node| node.raw().vfs().database("model").is_none()));
    cluster.iter_mut().for_each(TestNode::stop);
    cluster[1].recover(&[(cluster[1].id, cluster[1].address)]);
    cluster[1].start();
    wait_until("it leads", || cluster[1].leader_id() == cluster[1].id);
    assert_eq!(cluster[1].open("model").integer("SELECT count(*) FROM sqlite_schema"), 0);
}
