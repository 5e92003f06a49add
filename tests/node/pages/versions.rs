//! VERSION and READ, and the history that answers them.

use super::*;
use dqlite::internals::wire::pages::{Changed, READ_PAGES_MAX};

/// Writes in turns as a SQL client and as a page client. Every earlier version must keep its pages, and a
/// cache that drops only the listed pages must be right.
fn check_history(node: &TestNode) {
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let absent = client.version(Version::NONE).version;
    let mut states = vec![(absent, client.file(absent).unwrap())];
    let few = insert_pages(30);
    let many = insert_pages(1100);
    let round =
        [&*few, "UPDATE t SET x = 1 WHERE rowid % 7 = 0", "DELETE FROM t WHERE rowid > 9", "VACUUM", &few];
    let statements =
        ["CREATE TABLE t (x)"].iter().chain(&round).chain(&round).copied().chain([&*many, "VACUUM"]);
    for (number, statement) in statements.enumerate() {
        let expected = match number % 2 {
            0 => sql.exec(statement).map(|_| None).unwrap(),
            _ => Some(client.write(statement).unwrap().1.version().unwrap()),
        };
        let current = client.version(Version::NONE);
        let file = sql.dump(NAME).unwrap().to_vec();
        assert!(expected.is_none_or(|expected| expected == current.version), "{statement}");
        assert_eq!((current.size as usize * PAGE_SIZE, current.exists), (file.len(), true));
        assert_eq!(sql.text("PRAGMA integrity_check"), "ok");
        states.push((current.version, file));
    }
    let newest = states[states.len() - 1].1.clone();
    for (version, file) in &states {
        assert!(client.file(*version).unwrap() == *file, "{version:?}");
        let Changed::Pages(changed) = client.version(*version).changed else { panic!("{version:?}") };
        for (number, (old, new)) in (1..).zip(file.chunks(PAGE_SIZE).zip(newest.chunks(PAGE_SIZE))) {
            assert!(old == new || changed.contains(&number), "page {number} since {version:?}");
        }
    }
}

#[test]
fn every_version_in_the_history_keeps_its_pages_and_knows_what_has_changed() {
    check_history(&lone_node());
}

#[test]
fn the_history_works_in_disk_mode() {
    let node = lone_node_with(|raw| raw.enable_disk_mode());
    // Pages leave memory only beyond 16 MiB.
    node.open("large").exec(&format!("CREATE TABLE t (x); {}", insert_pages(4500))).unwrap();
    check_history(&node);
    let mut client = node.connect();
    let mut ask = |operation| client.call(page_request("large", operation)).unwrap();
    let Response::Version(current) = ask(Operation::Version { held: Version::NONE, max_age_ms: 0 }) else {
        panic!()
    };
    let read = ask(Operation::Read { version: current.version, first: 1, count: u32::MAX });
    let file = node.connect().dump("large").unwrap();
    assert!(matches!(read, Response::Pages(pages) if pages == file[..READ_PAGES_MAX as usize * PAGE_SIZE]));
}

#[test]
fn nothing_is_recorded_without_a_page_client_and_a_version_outside_the_history_is_lost() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    sql.exec(&format!("CREATE TABLE t (x); {}", insert_pages(1000))).unwrap();
    assert_eq!(sql.integer("SELECT history_size + commit_ids FROM dqlite_status"), 0);
    let old = client.version(Version::NONE);
    assert_eq!(old.changed, Changed::All);
    let mut recent = old.version;
    let mut neighbour = node.connect();
    let mut ask = |operation| neighbour.call(page_request("quiet", operation));
    node.open("quiet").exec("CREATE TABLE t (x)").unwrap();
    let Ok(Response::Version(quiet)) = ask(Operation::Version { held: Version::NONE, max_age_ms: 0 }) else {
        panic!()
    };
    node.open("quiet").exec("INSERT INTO t VALUES (1)").unwrap();
    for round in 0..17 {
        recent = client.version(recent).version;
        sql.exec(&format!("UPDATE t SET x = printf('%4000d', {round} - rowid)")).unwrap();
    }
    assert!((1..=64 << 20).contains(&sql.integer("SELECT history_size FROM dqlite_status")));
    assert_eq!(sql.integer("SELECT max(page_clients) FROM dqlite_databases"), 1);
    ask(Operation::Read { version: quiet.version, first: 2, count: 1 }).expect("it has kept its history");
    assert_eq!(client.version(old.version).changed, Changed::All);
    wait_until("the end of a version that nobody keeps", || {
        sql.integer("SELECT old_pages_size FROM dqlite_status") == 0
    });
    assert_eq!(client.file(old.version), refusal(failure::VERSION_LOST));
    assert!(client.file(recent).is_ok());
    assert_eq!(client.file(Version { digest: 1, ..recent }), refusal(failure::VERSION_LOST));
}

#[test]
fn a_database_that_is_new_or_deleted_is_one_empty_page_and_is_not_created_by_reading() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let new = client.version(Version::NONE);
    assert_eq!((new.size, new.exists, new.may_write), (1, false, true));
    assert_eq!(sql.integer("SELECT count(*) FROM dqlite_databases"), 0);
    let created = client.write("CREATE TABLE t (x); INSERT INTO t VALUES (1)").unwrap().1.version().unwrap();
    assert_eq!(sql.integer("SELECT x FROM t"), 1);
    let mut idle = node.open(NAME);
    assert_eq!(idle.integer("SELECT x FROM t"), 1);
    sql.delete_database();
    let deleted = client.version(created);
    assert_eq!(
        (deleted.version.digest, deleted.changed, deleted.exists),
        (new.version.digest, Changed::All, false)
    );
    assert_eq!(client.file(created), refusal(failure::VERSION_LOST));
    // The schema cookie is the one for which the idle connection knows another table.
    client.write("CREATE TABLE t (y, x); INSERT INTO t VALUES (1, 2)").unwrap();
    assert_eq!(idle.integer("SELECT x FROM t"), 2);
    // It is the one for which that connection knows the empty schema of the deleted database.
    sql.delete_database();
    assert_eq!(idle.integer("SELECT count(*) FROM sqlite_master"), 0);
    client.write("CREATE TABLE t (x); CREATE TABLE u AS SELECT 3 AS x").unwrap();
    assert_eq!(idle.integer("SELECT x FROM u"), 3);
}

#[test]
fn followers_and_reserved_names_are_refused() {
    let cluster = Cluster::of(2);
    let ask = |client: &mut RawClient, name: &'static str| {
        let operation = Operation::Version { held: Version::NONE, max_age_ms: 0 };
        client.call(page_request(name, operation)).map(drop)
    };
    let code = cluster.on_leader(|leader| match ask(leader, "app-wal") {
        Err(refused) if refused.code != failure::CODE_NOT_LEADER => Ok(refused.code),
        other => other.map(|()| 0),
    });
    assert_eq!(code, result_code::CANTOPEN);
    let answers = cluster.iter().map(|member| ask(&mut member.connect(), NAME));
    assert!(answers.into_iter().any(|answer| answer == refusal(failure::NOT_LEADER)));
}
