//! Tokens of the holders of a lock of `dqlite run`.

use super::*;
use dqlite::internals::wire::keep::Keep;
use dqlite::internals::wire::pages::{PageRequest, Wants};
use dqlite::tooling::lock_database::{SCHEMA, lock_database_of};
use dqlite::tooling::token::FencingToken;

/// The lock has another name than the database, because a token counts for all of them.
fn token(holder: i64) -> Option<FencingToken> {
    Some(FencingToken { holder, database: "app".into(), outer: None })
}

fn send(client: &mut RawClient, holder: i64, operation: Operation) -> Result<Response, Failure> {
    let wants = Wants { kept_lock: true, is_renewal: holder == 1, ..Wants::default() };
    client.call(Request::Pages(PageRequest { name: NAME.into(), operation, wants, token: token(holder) }))
}

fn lock_at_once(node: &TestNode, holder: i64) -> Result<RawClient, Failure> {
    let mut client = node.connect();
    let held = client.version(Version::NONE).version;
    send(&mut client, holder, Operation::Lock { held, wait_us: 0 }).map(|_| client)
}

/// Takes the lock and reads it, as a contender does before it starts its program.
fn take(node: &TestNode, holder: i64) {
    let mut lock = node.open(&lock_database_of("app"));
    SCHEMA.iter().for_each(|sql| _ = lock.exec(sql).unwrap());
    lock.exec(&format!("REPLACE INTO holder (one, token) VALUES (1, {holder})")).unwrap();
    lock.query("SELECT token FROM holder").unwrap();
}

#[test]
fn a_former_holder_loses_its_write_lock_and_learns_which_commit_was_in_time() {
    let node = lone_node();
    node.open(NAME).exec("CREATE TABLE t (n)").unwrap();
    take(&node, 1);
    let mut old = lock_at_once(&node, 1).unwrap();
    let early = old.transaction("INSERT INTO t VALUES (1)");
    send(&mut old, 1, Operation::Commit(early.clone())).unwrap();
    let late = old.transaction("INSERT INTO t VALUES (2)");
    assert_eq!(lock_at_once(&node, 7).err().unwrap().code, result_code::BUSY);

    take(&node, 2);
    lock_at_once(&node, 2).unwrap().pages(Operation::Unlock).unwrap();
    assert_eq!(lock_at_once(&node, 1).map(drop), refusal(failure::FENCED));
    let mut again = node.connect();
    for operation in [Operation::Commit(late.clone()), Operation::Part(late.clone().into())] {
        assert_eq!(send(&mut again, 1, operation).map(drop), refusal(failure::FENCED));
    }
    assert!(matches!(send(&mut again, 1, Operation::Commit(early)), Ok(Response::Committed(_))));
    // A holder in another cluster, and a client without a lock on the same connection.
    lock_at_once(&node, 7).unwrap().pages(Operation::Unlock).unwrap();
    again.commit(&late).unwrap();
}

#[test]
fn a_new_leader_refuses_a_former_holder_and_ignores_its_reservation() {
    let cluster = Cluster::of(2);
    cluster.exec("CREATE TABLE t (n)");
    take(&cluster[0], 1);
    cluster.converge();
    let mut reservation = cluster[1].connect();
    let keep = Keep { name: NAME.into(), versions: Vec::new(), reserves_lock: true, token: token(1) };
    reservation.call(Request::Keep(keep)).unwrap();
    take(&cluster[0], 2);
    cluster.transfer(0, 1);
    let mut reader = cluster[1].connect();
    wait_until("the new leader", || {
        reader.current(Operation::Version { held: Version::NONE, max_age_ms: 0 })
    });
    assert_eq!(lock_at_once(&cluster[1], 1).map(drop), refusal(failure::FENCED));
    lock_at_once(&cluster[1], 2).unwrap();
}

#[test]
fn a_lock_with_other_tables_is_not_read() {
    let node = lone_node();
    take(&node, 1);
    let endless =
        "WITH RECURSIVE c(token) AS (SELECT 1 UNION ALL SELECT 1 FROM c) SELECT max(token) AS token FROM c";
    let sql = format!("DROP TABLE holder; CREATE VIEW holder AS {endless}");
    node.open(&lock_database_of("app")).exec(&sql).unwrap();
    lock_at_once(&node, 1).unwrap();
}
