//! State of a connection, batches and exact values, through the client of this crate.

use crate::migrations::{LIBRARY, count};
use crate::support::*;
use dqlite::blocking::{Connection, Database};
use dqlite::internals::wire::options::{ConnectionState, ProtocolOptions};
use dqlite::internals::wire::response::ExecResult;
use dqlite::{Error, Value, params};
use rusqlite::ffi::SQLITE_READONLY;

const REBUILD: &str =
    "CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT id, '' FROM author;
    DROP TABLE author; ALTER TABLE new RENAME TO author";

/// Starts a cluster of one or two voters with the tables of [`LIBRARY`].
fn library(voters: usize) -> (Cluster, Database) {
    let cluster = Cluster::builder().start(&vec![VOTER; voters]);
    let db = Database::new(cluster.client().build().database("app")).unwrap();
    db.execute_batch(LIBRARY).unwrap();
    (cluster, db)
}

fn change_leader(cluster: &Cluster) {
    let leader = cluster.leader_index();
    cluster.transfer(leader, 1 - leader);
}

fn number(connection: &mut Connection, sql: &str) -> Result<i64, Error> {
    connection.query_as(sql, params![]).map(|numbers| numbers[0])
}

#[test]
fn a_table_is_rebuilt_in_a_batch_without_losing_its_children() {
    let (_cluster, db) = library(1);
    for batch in [
        format!("PRAGMA foreign_keys = OFF; {REBUILD}"),
        format!("PRAGMA journal_mode; DELETE FROM book WHERE 0; PRAGMA foreign_keys(0); {REBUILD}; VACUUM"),
        format!(
            "PRAGMA foreign_keys=0; BEGIN; {REBUILD}; PRAGMA foreign_key_check; COMMIT; PRAGMA foreign_keys=1"
        ),
    ] {
        db.execute_batch(&batch).unwrap();
        assert_eq!(count(&db, "book"), 3, "{batch}");
        assert_eq!(db.query_as::<i64>("PRAGMA foreign_keys", params![]).unwrap(), [1], "{batch}");
    }
}

#[test]
fn a_batch_that_fails_says_whether_a_part_is_committed() {
    let (_cluster, db) = library(1);
    let error = db.execute_batch("PRAGMA foreign_keys = 0; DELETE FROM book; SELECT missing").unwrap_err();
    assert_eq!(error.sql().unwrap().message, "no such column: missing");
    assert_error(db.execute_batch("BEGIN; DELETE FROM book"), "left a transaction open");
    assert_eq!(count(&db, "book"), 3);
    let script = "INSERT INTO book VALUES (1); BEGIN; DELETE FROM book; SELECT missing; COMMIT";
    assert_error(db.execute_batch(script), "earlier statements of the batch are committed");
    assert_eq!(count(&db, "book"), 4);

    let writer = db.begin().unwrap();
    db.execute_batch("SELECT 1; SELECT * FROM book").expect("reads need no lock");
    writer.rollback();
}

#[test]
fn the_pool_refuses_what_it_would_forget_and_accepts_what_changes_nothing() {
    let (cluster, db) = library(1);
    for sql in [
        "PRAGMA foreign_keys = OFF",
        "pragma main.query_only(1);",
        "PRAGMA case_sensitive_like = true",
        "PRAGMA defer_foreign_keys = ON",
        "PRAGMA auto_vacuum = FULL",
        "CREATE TEMP TABLE t (a)",
        "CREATE VIEW temp.v AS SELECT 1",
        "ATTACH '' AS other",
    ] {
        for result in [db.execute(sql, []).map(drop), db.query(sql, []).map(drop), db.execute_batch(sql)] {
            assert!(matches!(result, Err(Error::Misuse(_))), "{sql}: {result:?}");
            assert_error(result, "use `connection()`, or `setup`");
        }
    }
    for sql in
        ["PRAGMA foreign_keys = ON", "PRAGMA user_version = 3", "PRAGMA table_info(book)", "PRAGMA optimize"]
    {
        db.execute(sql, []).unwrap();
        db.query(sql, []).unwrap();
        db.execute_batch(&format!("{sql}; PRAGMA query_only = 0")).unwrap();
    }
    let client = cluster.client().setup("PRAGMA secure_delete = 1; PRAGMA foreign_keys = 0");
    let db = Database::new(client.build().database("app")).unwrap();
    db.execute("PRAGMA foreign_keys = OFF", []).unwrap();
    assert_eq!(number(&mut db.connection(), "PRAGMA foreign_keys").unwrap(), 0);
}

#[test]
fn the_pool_never_returns_the_row_id_of_an_older_insert() {
    let (_cluster, db) = library(1);
    let row_id = || db.query_as::<i64>("SELECT last_insert_rowid()", []);
    db.execute("INSERT INTO author VALUES (5)", []).unwrap();
    assert_eq!(row_id().unwrap(), [5]);
    let reader = db.begin_read().unwrap();
    db.execute("INSERT INTO author VALUES (6)", []).unwrap();
    reader.commit().unwrap();
    assert_error(row_id(), "those of another connection");
}

#[test]
fn the_journal_mode_of_most_programs_is_accepted_everywhere() {
    let (_cluster, db) = library(1);
    let sql = "PRAGMA journal_mode=WAL";
    db.execute(sql, []).unwrap();
    db.execute_batch(&format!("{sql}; PRAGMA foreign_keys = ON; DELETE FROM book")).unwrap();
    assert_eq!(db.query_as::<String>(sql, []).unwrap(), ["wal"]);
    assert_eq!(db.connection().query_as::<String>(sql, []).unwrap(), ["wal"]);
}

#[test]
fn settings_and_the_row_id_outlive_a_leader_and_other_losses_are_reported() {
    let (cluster, db) = library(2);
    let mut connection = db.connection();
    connection.execute_batch("PRAGMA foreign_keys = OFF; INSERT INTO author VALUES (7), (8)").unwrap();
    connection.execute_batch("BEGIN; PRAGMA foreign_keys = ON; DELETE FROM book WHERE author = 2").unwrap();
    change_leader(&cluster);
    for sql in ["DELETE FROM book", "SELECT 1", "COMMIT"] {
        assert!(matches!(connection.execute(sql, []), Err(Error::NotCommitted(_))), "{sql}");
    }
    assert!(!connection.is_in_transaction());
    assert_eq!(number(&mut connection, "SELECT last_insert_rowid()").unwrap(), 8);
    assert_error(number(&mut connection, "SELECT changes()"), "changes() was lost");
    connection.execute_batch(REBUILD).unwrap();
    assert_eq!(count(&db, "book"), 3);

    connection.execute_batch("ATTACH '' AS other; CREATE TEMP TABLE book (a)").unwrap();
    change_leader(&cluster);
    assert_error(number(&mut connection, "SELECT 1"), "were lost with the connection");
    assert_error(connection.execute("DELETE FROM \"Book\"", []), "write main.book");
    assert_eq!(number(&mut connection, "SELECT count(*) FROM main.book").unwrap(), 3);
    connection.execute_batch("CREATE TEMP TABLE book (a); DELETE FROM book; DROP TABLE book").unwrap();
    connection.execute("PRAGMA query_only = 1", []).unwrap();
    change_leader(&cluster);
    assert_eq!(connection.execute("DELETE FROM book", []).unwrap_err().sql().unwrap().code, SQLITE_READONLY);
    assert_eq!(count(&db, "book"), 3);
}

#[test]
fn a_lost_temporary_table_never_lets_a_statement_reach_the_table_that_it_hid() {
    let (cluster, db) = library(2);
    let create = "CREATE TEMP TABLE book (a)";
    let renamed = "CREATE TEMP TABLE other (a); ALTER TABLE other RENAME TO book";
    for (before, after) in [
        (renamed, &[][..]),
        (create, &["BEGIN", create, "ROLLBACK"]),
        (create, &["BEGIN", "DROP TABLE book", "ROLLBACK"]),
        (create, &["BEGIN", "SAVEPOINT s", create, "ROLLBACK TO s", "COMMIT"]),
        (create, &["BEGIN", create, "another leader", "ROLLBACK"]),
    ] {
        let mut connection = db.connection();
        for sql in before.split(';') {
            connection.execute(sql, []).unwrap();
        }
        change_leader(&cluster);
        assert_error(number(&mut connection, "SELECT 1"), "were lost with the connection");
        for sql in after {
            match *sql {
                "another leader" => change_leader(&cluster),
                sql => drop(connection.execute(sql, []).unwrap()),
            }
        }
        assert_error(connection.execute("DELETE FROM book", []), "write main.book");
        connection.execute_batch("CREATE TEMP TABLE book (a); DELETE FROM book; DROP TABLE book").unwrap();
        assert_eq!(number(&mut connection, "SELECT count(*) FROM book").unwrap(), 3, "{after:?}");
    }
}

#[test]
fn a_dropped_stream_keeps_the_transaction_and_a_dropped_call_frees_its_lock() {
    let (cluster, db) = library(1);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let db = cluster.client().build().database("app");
        let mut connection = db.connection();
        connection.execute_batch("PRAGMA foreign_keys = OFF; BEGIN; DELETE FROM author").await.unwrap();
        let mut rows = connection.stream(ENDLESS_ROWS, []).await.unwrap();
        assert_eq!(rows.columns().collect::<Vec<_>>(), ["i"]);
        rows.next().await.unwrap().unwrap();
        assert_eq!(connection.query_as::<i64>("SELECT count(*) FROM author", []).await.unwrap(), [0]);

        let call = connection.execute(ENDLESS_ROWS, []);
        assert!(tokio::time::timeout(Duration::from_millis(50), call).await.is_err());
        assert!(connection.is_transaction_lost());
        db.execute("INSERT INTO author VALUES (3)", []).await.unwrap();
        connection.execute("ROLLBACK", []).await.unwrap();
        assert_eq!(connection.execute("DELETE FROM author", []).await.unwrap().rows_affected, 3);

        connection.set_timeout(Duration::from_millis(50));
        assert!(matches!(connection.execute(ENDLESS_ROWS, []).await, Err(Error::NotCommitted(_))));
    });
    assert_eq!(count(&db, "book"), 3);
}

#[test]
fn values_are_exact_for_this_client_and_those_of_c_for_others() {
    let (cluster, db) = library(1);
    db.execute("CREATE TABLE t (done BOOLEAN, due DATETIME, at DATE, note TEXT)", []).unwrap();
    let values = params![None::<bool>, "", None::<i64>, "a\0b"];
    db.execute("INSERT INTO t VALUES (?, ?, ?, ?)", &values).unwrap();
    let row = &db.query("SELECT * FROM t", []).unwrap()[0];
    assert_eq!(row.to::<Vec<Value>>().unwrap(), values);
    assert_eq!(row.get::<Option<bool>>(0).unwrap(), None);
    assert_eq!((row.get::<bool>(0).unwrap(), row.get::<i64>(0).unwrap()), (false, 0));
    assert!(row.is_boolean(0) && row.is_date(2));
    assert_eq!((row.text_bytes(2), row.text_bytes(3).unwrap()), (None, "a\0b".into()));

    let mut other = cluster[0].open("app");
    let empty = || Cell::Iso8601("".into());
    assert_eq!(
        other.query("SELECT * FROM t").unwrap(),
        [[Cell::Boolean(0), empty(), empty(), Cell::Text("a".into())]]
    );
    let refused = other.exec_with("INSERT INTO t (note) VALUES (?)", &[Cell::SizedText("a\0b".into())]);
    assert_eq!(refused.unwrap_err().message, "bind parameters");
}

#[test]
fn the_state_is_reported_before_the_response_and_only_when_it_has_changed() {
    let (cluster, db) = library(1);
    let mut client = cluster[0].open("app");
    let options = ProtocolOptions { reports_state: true, ..ProtocolOptions::default() };
    let granted = client.call(Request::Options { options, last_insert_id: -4, token: None }).unwrap();
    assert!(matches!(granted, Response::Options(granted) if granted == options));
    assert_eq!(client.integer("SELECT last_insert_rowid()"), -4);
    let sql = "BEGIN; INSERT INTO author VALUES (9); SELECT missing";
    let counters = ExecResult { last_insert_id: 9, rows_affected: 1 };
    let state = client.call(exec_sql(sql)).unwrap();
    let expected = ConnectionState { counters, is_in_transaction: true };
    assert!(matches!(state, Response::State(state) if state == expected));
    assert_eq!(client.receive().unwrap_err().code, result_code::ERROR);

    // The state precedes more rows than fit into one write.
    client.stream.shutdown(std::net::Shutdown::Both).unwrap();
    let mut connection = db.connection();
    let sql = format!("INSERT INTO author SELECT i + 10 FROM ({ENDLESS_ROWS} LIMIT 9000) RETURNING id");
    assert_eq!(connection.query(&sql, []).unwrap().len(), 9000);
    assert_eq!((connection.last_insert_id(), connection.changes()), (9010, 9000));
}
