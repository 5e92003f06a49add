//! Memory budget of a node. The test has a process of its own, because the budget limits the heap of SQLite
//! in the whole process.

#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

use dqlite::tooling::page_copy::{CommitError, PAGE_SIZE, PageCopy};
use dqlite::{Database, Error, Node, params};
use std::fmt::Debug;
use std::time::Duration;

const MIB: i64 = 1 << 20;
const NOMEM: i32 = 7;
const INSERT: &str = "INSERT INTO t SELECT zeroblob(1 << 20) FROM many LIMIT ?";

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, Error>, text: &str) {
    match result {
        Err(Error::Sql(error)) => {
            assert!(error.code == NOMEM && error.to_string().contains(text), "{error:?}")
        }
        other => panic!("{other:?}"),
    }
}

async fn send(db: &Database, mib: i64) -> Result<(), Error> {
    db.query("SELECT length(?)", params![vec![0_u8; (mib * MIB) as usize]]).await.map(drop)
}

async fn receive(db: &Database, mib: i64) -> Result<(), Error> {
    db.query("SELECT zeroblob(?)", params![mib * MIB]).await.map(drop)
}

/// Commits this number of pages as a page client.
async fn commit_pages(db: &Database, count: u32) -> Result<(), Error> {
    let mut client = PageCopy::new(db);
    let (current, mut first) = client.lock().await?.unwrap();
    first[28..32].copy_from_slice(&count.to_be_bytes());
    let read = |number, page: &mut [u8; PAGE_SIZE]| {
        *page = if number == 1 { first } else { [0; PAGE_SIZE] };
        Ok(())
    };
    match client.commit(current.version, count, (1..=count).collect(), read).await {
        Err(CommitError::Client(error)) => Err(error),
        committed => committed.map(drop).map_err(|error| panic!("{error:?}")),
    }
}

#[tokio::test]
async fn whatever_exceeds_the_budget_is_refused_without_an_effect_and_its_memory_is_free_again() {
    let directory = tempfile::tempdir().unwrap();
    let address = std::net::TcpListener::bind("127.0.0.2:0").unwrap().local_addr().unwrap();
    let node = Node::builder(directory.path(), address).memory_budget(64 << 20).start().await.unwrap();
    let [db, other] = ["app", "other"].map(|name| node.database(name).with_timeout(Duration::from_secs(120)));
    let schema = "CREATE TABLE t (b); CREATE VIEW many AS WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n \
                  WHERE i < 100) SELECT i FROM n";
    for db in [&db, &other] {
        db.execute_batch(schema).await.unwrap();
    }

    // Each half of the budget has 32 MiB.
    assert_refused(send(&db, 33).await, "memory budget");
    assert_refused(receive(&db, 33).await, "out of memory");
    assert_refused(db.execute(INSERT, params![20]).await, "raise the budget");
    // Without a check before each value, the node would allocate 1 GiB and then find the row too large.
    let wide = format!("SELECT {}", ["?1"; 2000].join(", "));
    assert_refused(db.query(&wide, params![vec![0_u8; 600_000]]).await.map(drop), "memory budget");
    let temporary = "PRAGMA temp_store = MEMORY; CREATE TEMP TABLE x AS SELECT zeroblob(1 << 20) FROM many";
    assert_refused(db.execute_batch(temporary).await, "out of memory");

    // Both are refused at their first part.
    let pages = node.database("pages").with_timeout(Duration::from_secs(120));
    assert_refused(commit_pages(&pages, 4200).await, "memory budget");
    assert_refused(commit_pages(&pages, 8500).await, "memory budget");
    commit_pages(&pages, 200).await.unwrap();

    // An open transaction takes most of one half. A client that would hold even more is refused.
    let mut transaction = other.begin().await.unwrap();
    transaction.execute(INSERT, params![9]).await.unwrap();
    assert_refused(send(&db, 25).await, "memory budget");
    assert_refused(receive(&db, 22).await, "memory budget");
    db.execute("INSERT INTO t VALUES (2)", params![]).await.unwrap();
    transaction.commit().await.unwrap();
    let returning = format!("INSERT INTO t VALUES (1) RETURNING {}", ["zeroblob(1 << 20)"; 40].join(", "));
    assert_refused(db.query(&returning, params![]).await.map(drop), "memory");
    assert_eq!(db.query_as::<i64>("SELECT b FROM t", params![]).await.unwrap(), [2]);

    for _ in 0..4 {
        send(&db, 10).await.unwrap();
        receive(&db, 10).await.unwrap();
    }
    db.execute(INSERT, params![14]).await.unwrap();
    node.stop().await.unwrap();
}
