//! Numbered migrations of the Rust client.

use crate::support::*;
use dqlite::blocking::Database;
use dqlite::{Error, MigrationError, params};
use rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY;

pub const LIBRARY: &str = "CREATE TABLE author (id INTEGER PRIMARY KEY);
    CREATE TABLE book (author REFERENCES author ON DELETE CASCADE);
    INSERT INTO author VALUES (1), (2); INSERT INTO book VALUES (1), (2), (2)";
const REBUILD: &str =
    "CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT id, '' FROM author;
    ; /* old */ drop table author; ALTER TABLE new RENAME TO author";

pub fn start() -> (TestNode, Database) {
    let node = lone_node();
    let db = node.blocking("app");
    (node, db)
}

pub fn count(db: &Database, table: &str) -> i64 {
    db.query_one(&format!("SELECT count(*) FROM {table}"), params![]).unwrap()
}

#[tokio::test]
async fn programs_that_start_at_once_apply_each_migration_once_while_the_leader_changes() {
    let cluster = Cluster::of(3);
    cluster.allow_elections();
    let client = || cluster.client().build();
    let mut all = vec![(1, "CREATE TABLE t (n)".to_owned())];
    all.extend((2..=20).map(|n| (n * 10, format!("INSERT INTO t VALUES ({n}); CREATE TABLE t{n} (n)"))));
    let mut programs = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let db = client().database("app");
        let all = all.clone();
        programs.spawn(async move { db.migrate(&all).await.unwrap() });
    }
    let db = client().database("app");
    let mut watch = dqlite::Watch::new();
    while db.query("SELECT * FROM t3", params![]).await.is_err() {
        assert!(db.changed_within(&mut watch, max_wait()).await.unwrap(), "no migration is applied");
    }
    // An election may disturb the transfer, and changes the leader as well.
    let _ = client().transfer(None).await;
    assert_eq!(programs.join_all().await.iter().sum::<usize>(), 20);
    assert_eq!(db.query_as::<i64>("SELECT n FROM t", params![]).await.unwrap(), Vec::from_iter(2..=20));
}

#[test]
fn a_migration_that_fails_has_no_effect_and_those_before_it_stay() {
    let (_node, db) = start();
    let second = "BEGIN; DELETE FROM book; COMMIT; INSERT INTO author VALUES (1)";
    let error = db.migrate(&[(1, LIBRARY), (2, second)]).unwrap_err();
    assert!(error.to_string().starts_with("migration 2: UNIQUE"), "{error}");
    assert_eq!((count(&db, "book"), count(&db, "_dqlite_migrations")), (3, 1));
    for wrong in [(2, "DELETE FROM book; VACUUM"), (2, "DELETE FROM book; ROLLBACK"), (1, ""), (2, "\0")] {
        assert!(matches!(db.migrate(&[(1, LIBRARY), wrong]), Err(Error::Misuse(_))), "{wrong:?}");
    }
    let trigger =
        "CREATE TRIGGER a AFTER DELETE ON book BEGIN SELECT 1; END; DELETE FROM author WHERE id = 2";
    assert_eq!(db.migrate(&[(1, LIBRARY), (2, trigger), (3, "-- nothing")]).unwrap(), 2);
    assert_eq!(count(&db, "book"), 1, "foreign keys act in an ordinary migration");
}

#[test]
fn a_history_that_differs_from_the_list_is_noticed_before_anything_is_applied() {
    let (_node, db) = start();
    let first = (1, LIBRARY);
    let third = (3, "SELECT 1");
    let last = (9, "DELETE FROM book");
    assert_eq!(db.migrate(&[first, third]).unwrap(), 2);
    assert_eq!(db.migrate(&[(1, &*LIBRARY.replace('\n', "\r\n")), third]).unwrap(), 0);
    for (list, expected) in [
        (&[first, (3, "SELECT 2"), last][..], MigrationError::Changed(3)),
        (&[first], MigrationError::Newer(3)),
        (&[first, last], MigrationError::Unknown(3)),
        (&[first, (2, "DELETE FROM book"), third, last], MigrationError::Skipped(2)),
    ] {
        assert!(matches!(db.migrate(list), Err(Error::Migration(error)) if error == expected), "{expected}");
    }
    assert_eq!(count(&db, "book"), 3);
}

#[test]
fn a_table_is_rebuilt_without_losing_the_rows_that_refer_to_it() {
    let (_node, db) = start();
    let recipe = format!(
        "PRAGMA foreign_keys=OFF; BEGIN; {REBUILD}; PRAGMA foreign_key_check; COMMIT; PRAGMA foreign_keys=ON"
    );
    let mut all = vec![(1, LIBRARY), (2, REBUILD), (3, &recipe)];
    assert_eq!((db.migrate(&all).unwrap(), count(&db, "book")), (3, 3));
    all.push((4, "PRAGMA foreign_keys = 0; DELETE FROM author WHERE id = 2"));
    let error = db.migrate(&all).unwrap_err();
    assert!(
        error.sql().unwrap().code == SQLITE_CONSTRAINT_FOREIGNKEY
            && error.to_string().contains("rows of book"),
        "{error}"
    );
    assert_eq!(count(&db, "author"), 2);
}

#[test]
fn a_migration_gets_the_foreign_keys_that_it_asks_for() {
    let (node, _) = start();
    let client = node.client().setup("PRAGMA foreign_keys = OFF").build();
    let db = Database::new(client.database("app")).unwrap();
    db.migrate(&[(1, LIBRARY), (2, "PRAGMA foreign_keys = ON; DELETE FROM author WHERE id = 2")]).unwrap();
    assert_eq!(count(&db, "book"), 1);
}
