//! Revisions as connections see them: pages that are read in place, page caches, and the WAL that each
//! connection has for itself.

use std::sync::Arc;

use dqlite::internals::sqlite::{SqliteStep, SqliteValue};
use dqlite::internals::vfs::View;

use crate::support::{Bench, assert_intact, create_big, int};

/// Has many tables, because a few pages are copied for the sake of their address.
#[test]
fn a_query_borrows_its_pages_and_returns_them() {
    let bench = Bench::new();
    let writer = bench.connect();
    let reader = bench.connect();
    let mut borrowed = 0;
    for table in 0..40 {
        bench.commit(&writer, &format!("CREATE TABLE t{table}(a); INSERT INTO t{table} VALUES(1), (2)"));
        let root = int(&reader, &format!("SELECT rootpage FROM sqlite_schema WHERE name = 't{table}'"));
        let page = bench.database.capture().pages[root as usize - 1].in_memory().unwrap().clone();
        let owners = Arc::strong_count(&page);
        let mut query =
            reader.prepare(format!("SELECT a FROM t{table}").as_bytes()).unwrap().statement.unwrap();
        assert_eq!(query.step(), Ok(SqliteStep::Row));
        borrowed += Arc::strong_count(&page) - owners;
        query.reset();
        assert_eq!(Arc::strong_count(&page), owners);
    }
    assert!(borrowed > 0);
}

#[test]
fn a_page_cache_is_dropped_for_a_commit_of_another_connection_and_for_nothing_else() {
    let bench = Bench::new();
    let one = bench.connect();
    let other = bench.connect();
    bench.commit(&one, "CREATE TABLE t(a)");
    let version = int(&one, "PRAGMA data_version");
    bench.commit(&one, "INSERT INTO t VALUES(1)");
    assert!(bench.database.checkpoint());
    bench.write(&other, "INSERT INTO t VALUES(2)").unwrap();
    assert_eq!(int(&one, "PRAGMA data_version"), version);
    bench.publish_all();
    assert_ne!(int(&one, "PRAGMA data_version"), version);
}

#[test]
fn a_query_that_stays_open_sees_the_commits_of_its_connection() {
    let bench = Bench::with_threshold(1);
    let connection = bench.connect();
    bench.commit(&connection, "CREATE TABLE t(a); INSERT INTO t VALUES(1), (2), (3)");
    connection.set_view(View::Speculative).unwrap();
    let mut query = connection.prepare(b"SELECT a FROM t").unwrap().statement.unwrap();
    for expected in [1, 12, 23] {
        assert_eq!(query.step(), Ok(SqliteStep::Row));
        assert_eq!(query.value(0), Ok(SqliteValue::Integer(expected)));
        connection.execute(b"UPDATE t SET a = a + 10").unwrap();
        bench.take();
        bench.publish_all();
    }
    drop(query);
    assert_eq!(int(&bench.connect(), "SELECT sum(a) FROM t"), 96);
}

/// Each writer begins its WAL again several times, also in transactions that spill and are rolled back.
#[test]
fn writers_that_take_turns_have_the_results_of_plain_sqlite() {
    let bench = Bench::with_threshold(1);
    let writers = [bench.connect(), bench.connect()];
    let plain = rusqlite::Connection::open_in_memory().unwrap();
    writers.iter().for_each(|writer| writer.execute(b"PRAGMA cache_size = 1").unwrap());
    let execute = |writer: usize, sql: &str| {
        bench.commit(&writers[writer % 2], sql);
        plain.execute_batch(sql).unwrap();
    };
    execute(0, &format!("{}; ALTER TABLE t ADD COLUMN n DEFAULT 0", create_big("t", 60)));
    for round in 0..90 {
        let update = format!("UPDATE t SET n = n + {round} WHERE rowid % 7 <> {round} % 7");
        let sql = match round % 5 {
            0 => format!("BEGIN; {update}; ROLLBACK"),
            1 => format!("BEGIN; SAVEPOINT s; {update}; ROLLBACK TO s; {update}; COMMIT"),
            2 => format!("BEGIN; {update}; {update}; COMMIT"),
            _ => update,
        };
        execute(round / 3, &sql);
        let sum = "SELECT sum(n * rowid) FROM t";
        let expected: i64 = plain.query_row(sum, [], |row| row.get(0)).unwrap();
        assert_eq!(int(&writers[round % 2], sum), expected, "round {round}");
    }
    assert_intact(&bench.connect());
}
