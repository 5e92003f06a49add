//! Follower reads: linearizable, with a maximum staleness, and of any age.

use crate::support::*;
use dqlite::internals::wire::failure;
use dqlite::internals::wire::pages::{Operation, Version};
use dqlite::internals::wire::reads::{ANY_AGE, Freshness, ReadRequest};
use dqlite::internals::wire::tuple::WireValue;
use dqlite::{Access, Dialer, Error, ReadMode, Watch, blocking, params};
use rusqlite::ffi::{SQLITE_AUTH, SQLITE_READONLY};

const NAME: &str = "test.db";
const HOUR: ReadMode = ReadMode::MaxAge(Duration::from_secs(3600));
const MODES: [ReadMode; 3] = [ReadMode::Linearizable, HOUR, ReadMode::AnyAge];

/// Starts a cluster with a table `t` that has one row.
fn cluster_of(roles: &[u64]) -> Cluster {
    let cluster = Cluster::with_roles(roles);
    cluster.exec("BEGIN; CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES (0); COMMIT");
    cluster
}

fn integer(db: &blocking::Database, sql: &str) -> i64 {
    db.query_as(sql, params![]).unwrap()[0]
}

fn rows(db: &blocking::Database) -> i64 {
    integer(db, "SELECT count(*) FROM t")
}

/// Returns the place of the member that executes the statements of a handle.
fn executor(db: &blocking::Database) -> usize {
    integer(db, "SELECT id FROM dqlite_status") as usize - 1
}

fn is(error: &Failure, known: failure::Failure) -> bool {
    (error.code, &*error.message) == (known.code, known.text)
}

/// Sends LOCAL to a member.
fn local(node: &TestNode, max_age_ms: u64, seen: u64) -> Result<RawClient, Failure> {
    let mut client = node.connect();
    let freshness = Freshness { max_age_ms, seen };
    client.call(Request::Reads(ReadRequest::Local { freshness, name: NAME.into() }))?;
    Ok(client)
}

/// Opens the database on exactly this member, as soon as it can read.
fn reader(node: &TestNode, max_age_ms: u64) -> RawClient {
    let mut client = wait_until("the member reads", || local(node, max_age_ms, 0).ok());
    client.open(NAME).unwrap();
    client
}

fn refuses(node: &TestNode, max_age_ms: u64, seen: u64, why: failure::Failure) {
    wait_until(why.text, || local(node, max_age_ms, seen).err().filter(|error| is(error, why)));
}

/// Counts the rows of `t`. Retries the query while the node has no leader, as after an election.
fn count(reader: &mut RawClient) -> i64 {
    wait_until("a read succeeds", || match reader.query("SELECT count(*) FROM t") {
        Err(error) if error.code == failure::CODE_NOT_LEADER => None,
        result => match result.unwrap()[0][0] {
            WireValue::Integer(count) => Some(count),
            ref other => panic!("{other:?}"),
        },
    })
}

#[test]
fn every_node_reads_each_acknowledged_write_also_across_a_transfer_and_in_disk_mode() {
    let cluster = Cluster::usual()
        .with(|raw| if raw.id() % 2 == 0 { raw.enable_disk_mode() } else { Ok(()) })
        .start(&[VOTER, VOTER, VOTER, STANDBY]);
    cluster.allow_elections();
    cluster.exec("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY, filler)");
    let mut readers: Vec<_> = (0..4).map(|member| reader(&cluster[member], 0)).collect();
    for n in 1..=40 {
        cluster.exec(&format!("REPLACE INTO t VALUES ({n}, randomblob(200000))"));
        for reader in &mut readers {
            assert_eq!(count(reader), n);
        }
        if n == 20 {
            cluster.on_leader(|leader| leader.call(Request::Transfer { id: 0 }));
        }
    }
}

#[test]
fn a_handle_reads_on_its_first_address_and_never_misses_a_write_of_its_client() {
    let cluster = cluster_of(&[VOTER, STANDBY]);
    let db = cluster[1].blocking(NAME);
    let handles = MODES.map(|mode| db.with_read_mode(mode));
    for n in 1..=30 {
        db.execute("INSERT INTO t VALUES (?)", params![n]).unwrap();
        assert_eq!(rows(&handles[n as usize % 3]), n + 1);
    }
    // What the leader has shown counts like a write.
    cluster.exec("REPLACE INTO t VALUES (-1)");
    assert_eq!([rows(&db), rows(&handles[2])], [32, 32]);
    for handle in &handles {
        wait_until("the stand-by answers", || executor(handle) == 1);
        assert_eq!(executor(&handle.with_read_mode(ReadMode::Leader)), 0);
    }
}

#[test]
fn a_read_after_a_wait_sees_the_commit_that_has_ended_the_wait() {
    let cluster = cluster_of(&[VOTER, STANDBY]);
    let db = cluster[1].blocking(NAME).with_read_mode(ReadMode::AnyAge);
    let mut watch = Watch::new();
    for n in 1..=10 {
        cluster.exec(&format!("REPLACE INTO t VALUES ({n})"));
        db.changed(&mut watch).unwrap();
        assert_eq!(rows(&db), n + 1);
    }
    let refused = reader(&cluster[1], ANY_AGE).query("PRAGMA dqlite_wait").unwrap_err();
    assert!(is(&refused, failure::WAIT_ON_COPY), "{refused:?}");
}

#[tokio::test]
async fn an_embedded_node_reads_its_own_copy_and_certificates_keep_their_rights() {
    let all = Cluster::builder().stopped(3);
    let start = |number: usize| {
        let builder = all[number].listing(&all).allow("client", Access::Dump);
        builder.tls_files(tls_file("cluster.crt"), tls_file("cluster.key")).start()
    };
    let nodes = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    let nodes = [nodes.0, nodes.1, nodes.2];
    database_of(&nodes[0], NAME).execute("CREATE TABLE t (n)", params![]).await.unwrap();
    for node in &nodes {
        let db =
            blocking::Database::new(database_of(node, NAME).with_read_mode(ReadMode::Linearizable)).unwrap();
        let executor =
            move || db.query_one::<String>("SELECT address FROM dqlite_status", params![]).unwrap();
        let address = node.address().to_owned();
        tokio::task::spawn_blocking(move || wait_for_text(&[&address], executor)).await.unwrap();
    }
    let dialer = Dialer::tls_files(tls_file("client-chain.crt"), tls_file("client.key")).unwrap();
    let db = all[1].client().dialer(dialer).build().database(NAME).with_read_mode(HOUR);
    assert_eq!(
        db.query("SELECT 1", params![]).await.unwrap_err().sql().map(|error| error.code),
        Some(SQLITE_AUTH)
    );
    assert!(db.dump().await.unwrap().next().await.unwrap().is_some());
    for node in nodes {
        node.stop().await.unwrap();
    }
}

#[test]
fn a_handle_with_a_read_mode_writes_nothing_and_creates_no_database_even_on_the_leader() {
    let cluster = cluster_of(&[VOTER, STANDBY]);
    for (member, mode) in [0, 1].into_iter().flat_map(|member| MODES.map(|mode| (member, mode))) {
        let db = cluster[member].blocking(NAME).with_read_mode(mode);
        let mut tx = db.begin().unwrap();
        for refused in [
            tx.execute("INSERT INTO t VALUES (1)", params![]).map(drop),
            db.execute("INSERT INTO t VALUES (1)", params![]).map(drop),
            db.query("DELETE FROM t RETURNING n", params![]).map(drop),
            db.execute_batch("CREATE TABLE u (n); DROP TABLE t"),
            db.connection().execute("PRAGMA user_version = 3", params![]).map(drop),
        ] {
            let Err(Error::Sql(error)) = refused else { panic!("{refused:?}") };
            assert_eq!((error.code, &*error.message), (SQLITE_READONLY, failure::COPY_IS_READ_ONLY.text));
        }
        let missing = cluster[member].blocking("missing").with_read_mode(mode);
        let error = missing.query("SELECT 1", params![]).unwrap_err();
        assert_eq!(error.sql().map(|error| error.code), Some(CODE_NOT_FOUND as i32), "{error}");
        assert_eq!(integer(&db, "SELECT count(*) FROM dqlite_databases"), 1);
    }
    assert_eq!(cluster.integer("SELECT count(*) FROM t"), 1);
}

#[test]
fn without_a_majority_only_a_copy_that_is_young_enough_and_not_behind_the_client_is_read() {
    let mut cluster = cluster_of(&[VOTER, VOTER, VOTER]);
    let survivor = (cluster.leader_index() + 1) % 3;
    let mut stale = reader(&cluster[survivor], 3_600_000);
    let mut newest = reader(&cluster[survivor], 0);
    assert_eq!([count(&mut stale), count(&mut newest)], [1, 1]);
    cluster.stop_all_but(survivor);
    assert!(is(&newest.query("SELECT 1 FROM t").unwrap_err(), failure::COPY_UNCONFIRMED));
    assert_eq!(count(&mut stale), 1);
    refuses(&cluster[survivor], 100, 0, failure::COPY_UNCONFIRMED);
    refuses(&cluster[survivor], ANY_AGE, 1000, failure::COPY_OLDER_THAN_SEEN);
    assert_eq!(rows(&cluster[survivor].blocking(NAME).with_read_mode(ReadMode::AnyAge)), 1);
    assert_eq!(local(&cluster[survivor], ANY_AGE, 0).unwrap().dump(NAME).unwrap().len(), 3 * 4096);
}

#[test]
fn a_page_client_with_a_maximum_staleness_gets_the_current_pages_of_a_node_without_a_leader() {
    let mut cluster = cluster_of(&[VOTER, STANDBY]);
    let mut client = cluster[1].connect();
    let mut call = |name: &'static str, operation| client.call(page_request(name, operation));
    let version = |held, max_age_ms| Operation::Version { held, max_age_ms };
    let mut current =
        |name, held, max_age_ms| match wait_until("a version", || call(name, version(held, max_age_ms)).ok())
        {
            Response::Version(current) => current,
            other => panic!("{other:?}"),
        };
    assert!(!current("missing", Version::NONE, ANY_AGE).exists);
    let old = current(NAME, Version::NONE, 1000).version;
    cluster.exec("INSERT INTO t VALUES (1)");
    let new = wait_until("the change arrives", || {
        Some(current(NAME, old, 1).version).filter(|new| new.digest != old.digest)
    });
    cluster[0].stop();
    assert_eq!(current(NAME, new, ANY_AGE).version.digest, new.digest);
    let read = |version| Operation::Read { version, first: 1, count: 9 };
    assert!(matches!(call(NAME, read(new)), Ok(Response::Pages(pages)) if pages.len() == 3 * 4096));
    assert!(call(NAME, read(old)).is_ok());
    assert_eq!(call(NAME, read(Version { digest: 1, ..old })).unwrap_err().code, result_code::BUSY_SNAPSHOT);
    let later = Version { index: new.index + 100, digest: 1 };
    for (name, operation) in [
        (NAME, read(later)),
        (NAME, version(later, ANY_AGE)),
        (NAME, version(new, 0)),
        (NAME, version(new, 1)),
        ("missing", version(Version::NONE, ANY_AGE)),
    ] {
        assert_eq!(call(name, operation).unwrap_err().code, failure::CODE_NOT_LEADER);
    }
}

#[test]
fn a_node_that_restarts_alone_shows_what_it_had_applied_and_nothing_that_is_uncommitted() {
    let mut cluster = cluster_of(&[VOTER, VOTER, VOTER]);
    let survivor = cluster.leader_index();
    let mut writer = cluster[survivor].connect();
    assert_eq!(count(&mut reader(&cluster[survivor], 0)), 1);
    let is_open = writer.open(NAME).and_then(|()| writer.exec("BEGIN IMMEDIATE")).is_ok();
    cluster.stop_all_but(survivor);
    if is_open {
        // It reaches the log of the leader, and no other.
        writer.exec("INSERT INTO t VALUES (1); COMMIT").unwrap_err();
    }
    for _ in 0..2 {
        cluster[survivor].restart();
        assert_eq!(count(&mut reader(&cluster[survivor], ANY_AGE)), 1);
        refuses(&cluster[survivor], 3_600_000, 0, failure::COPY_UNCONFIRMED);
    }
    // Without this file and without a snapshot, nothing is known to be committed.
    cluster[survivor].stop();
    std::fs::remove_file(cluster[survivor].path("committed")).unwrap();
    cluster[survivor].start();
    refuses(&cluster[survivor], ANY_AGE, 0, failure::DATABASE_NOT_HERE);
}

#[test]
fn a_client_leaves_a_node_that_fails_or_has_no_copy() {
    let mut cluster = cluster_of(&[VOTER, STANDBY, STANDBY, SPARE]);
    refuses(&cluster[3], ANY_AGE, 0, failure::NO_COPY);
    let handles = [1, 2].map(|member| cluster[member].blocking(NAME).with_read_mode(ReadMode::AnyAge));
    for (member, db) in (1..).zip(&handles) {
        wait_until("the first address answers", || executor(db) == member);
    }
    cluster[1].stop();
    assert_ne!(executor(&handles[0]), 1);
    cluster.on_leader(|leader| leader.assign(3, SPARE));
    refuses(&cluster[2], ANY_AGE, 0, failure::NO_COPY);
    assert_eq!(executor(&handles[1]), 0);
    cluster[1].start();
    wait_until("the client returns", || executor(&handles[0]) == 1);
}

#[test]
fn a_reader_follows_changes_of_the_schema_and_a_database_that_is_deleted_and_created_again() {
    let cluster = cluster_of(&[VOTER, STANDBY]);
    let mut reader = reader(&cluster[1], 0);
    assert_eq!(count(&mut reader), 1);
    cluster.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    // The leader forgets the database, so the next one begins with the same schema cookie.
    let mut leader = cluster[0].connect();
    wait_until("the leader forgets the database", || leader.dump(NAME).is_err());
    cluster.exec("BEGIN; CREATE TABLE t (a, b); INSERT INTO t VALUES (5, 6), (7, 8); COMMIT");
    let db = cluster[1].blocking(NAME).with_read_mode(ReadMode::Linearizable);
    assert_eq!([count(&mut reader), rows(&db)], [2, 2]);
    let columns = wait_until("a read succeeds", || reader.query("SELECT * FROM t").ok());
    assert_eq!(columns[1], [WireValue::Integer(7), WireValue::Integer(8)]);
    cluster.exec("ALTER TABLE t ADD COLUMN c DEFAULT 9");
    assert_eq!(integer(&db, "SELECT sum(c) FROM t"), 18);
    cluster.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
    let error = db.query("SELECT count(*) FROM sqlite_master", params![]).unwrap_err();
    assert_eq!(error.sql().map(|error| error.code), Some(CODE_NOT_FOUND as i32), "{error}");
}

#[test]
fn an_open_read_keeps_its_state_while_entries_are_applied_and_does_not_delay_a_snapshot() {
    let cluster = Cluster::usual().with(|raw| raw.set_segment_size(1 << 16)).start(&[VOTER, STANDBY]);
    cluster.exec("CREATE TABLE t (n PRIMARY KEY); CREATE TABLE other (n); INSERT INTO other VALUES (1)");
    let mut open = reader(&cluster[1], ANY_AGE);
    let mut newest = reader(&cluster[1], 0);
    open.exec("BEGIN").unwrap();
    assert_eq!(count(&mut open), 0);
    cluster.exec("INSERT INTO t VALUES (0)");
    assert_eq!([count(&mut newest), count(&mut open)], [1, 0]);
    cluster.on_leader(|leader| leader.assign(2, SPARE));

    let mut leader = cluster[0].open(NAME);
    let left_at = leader.integer("SELECT last_index FROM dqlite_status");
    leader.write_until_snapshot(&"INSERT INTO t SELECT count(*) FROM t;".repeat(20), left_at + 200);
    let written = leader.integer("SELECT count(*) FROM t");
    cluster.on_leader(|leader| leader.assign(2, STANDBY));
    assert_eq!(count(&mut newest), written);
    assert!(is(&open.query("SELECT n FROM other").unwrap_err(), failure::VIEW_LOST));
    open.exec("ROLLBACK").unwrap();
    assert_eq!(count(&mut open), written);
}
