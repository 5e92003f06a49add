//! Commits that the leader refuses because of their pages.

use super::*;
use dqlite::internals::wire::pages::LOCK_BYTE_PAGE;
use std::io::Write;

fn with_header(commit: &PageCommit, offset: usize, bytes: &[u8]) -> PageCommit {
    let mut images = commit.images.to_vec();
    images[offset..offset + bytes.len()].copy_from_slice(bytes);
    PageCommit { images: images.into(), ..commit.clone() }
}

fn with_size(commit: &PageCommit, size: u32) -> PageCommit {
    PageCommit { size, ..with_header(commit, 28, &size.to_be_bytes()) }
}

fn with_numbers(commit: &PageCommit, numbers: &[u32]) -> PageCommit {
    PageCommit {
        numbers: numbers.to_vec(),
        images: commit.images.slice(..numbers.len() * PAGE_SIZE),
        ..commit.clone()
    }
}

#[test]
fn each_malformed_commit_is_refused_with_its_reason_and_changes_nothing() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let good = client.transaction("CREATE TABLE t (x); CREATE TABLE u (x)");
    assert_eq!((&good.numbers[..], good.size), (&[1, 2, 3][..], 3));
    let cases = [
        (PageCommit { id: 0, ..good.clone() }, "id is 0"),
        (with_numbers(&good, &[]), "no pages"),
        (with_numbers(&good, &[0, 1, 2]), "ascend"),
        (with_numbers(&good, &[1, 3, 2]), "ascend"),
        (with_numbers(&good, &[1, 2, 2]), "ascend"),
        (with_numbers(&good, &[1, 2, u32::MAX]), "behind the end"),
        (with_size(&good, 0), "behind the end"),
        (with_numbers(&good, &[1, 3]), "missing"),
        (with_size(&good, 4), "missing"),
        (with_size(&good, u32::MAX), "missing"),
        (with_numbers(&good, &[2, 3]), "without page 1"),
        (with_size(&good, LOCK_BYTE_PAGE), "lock-byte"),
        (with_numbers(&with_size(&good, LOCK_BYTE_PAGE + 1), &[1, LOCK_BYTE_PAGE]), "lock-byte"),
        (with_header(&good, 0, b"s"), "unencrypted"),
        (with_header(&good, 16, &[32, 0]), "4096"),
        (with_header(&good, 18, &[1, 1]), "WAL"),
        (with_header(&good, 21, &[0]), "SQLite database"),
        (with_header(&good, 47, &[5]), "SQLite database"),
        (with_header(&good, 92, &[9]), "change counters"),
        (with_header(&good, 28, &[0; 4]), "another size"),
    ];
    for (commit, reason) in &cases {
        client.lock(good.base, 0).unwrap();
        let refused = client.commit(commit).unwrap_err();
        assert!(
            refused.code == result_code::CORRUPT && refused.message.contains(reason),
            "{reason}: {refused:?}"
        );
        node.connect().lock(good.base, LONG_WAIT_US).unwrap();
        sql.wait_for("SELECT count(*) FROM dqlite_connections WHERE page_client", 1);
    }
    assert_eq!(sql.integer("SELECT page_commits_malformed FROM dqlite_status"), cases.len() as i64);
    assert_eq!(
        client.pages(Operation::Read { version: good.base, first: 0, count: 1 }).unwrap_err().code,
        result_code::ERROR
    );
    client.commit(&good).unwrap();
    assert_eq!(sql.text("PRAGMA integrity_check"), "ok");
}

#[test]
fn a_schema_that_would_exhaust_the_stack_of_the_node_is_refused() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    // CREATE VIEW would take longer with each view.
    let chain = |length: u32| {
        format!(
            "CREATE VIEW v0 AS SELECT 1 AS x; PRAGMA writable_schema = ON; \
             WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {length}) \
             INSERT INTO sqlite_schema SELECT 'view', 'v' || n, 'v' || n, 0, \
             printf('CREATE VIEW v%d AS SELECT x FROM v%d', n, n - 1) FROM c"
        )
    };
    let refused = client.write(&chain(20_000)).unwrap_err();
    assert!(
        refused.code == result_code::CORRUPT && refused.message.contains("nested too deeply"),
        "{refused:?}"
    );
    client.write(&chain(50)).unwrap();
    assert_eq!(sql.integer("SELECT x FROM v50"), 1);
}

#[test]
fn a_commit_with_stray_bytes_is_refused_and_its_connection_ends() {
    let node = lone_node();
    let commit = node.connect().transaction("CREATE TABLE t AS SELECT 7 AS x");
    let mut frame = bytes::BytesMut::new();
    let mut checksum = commit.encode_head(NAME.as_bytes(), None, &mut frame).unwrap();
    commit.pages().for_each(|(_, image)| checksum.add(image.try_into().unwrap()));
    let frame = [&frame[..], &commit.images, &checksum.finish()].concat();
    // In the name, in the id, and in the free space of the last page.
    for position in [17, 42, frame.len() - 2000] {
        let mut client = node.connect();
        client.lock(commit.base, LONG_WAIT_US).unwrap();
        client.stream.write_all(&[&frame[..position], b"a line.\n", &frame[position..]].concat()).unwrap();
        assert_eq!(client.receive().map(drop), refusal(failure::COMMIT_DAMAGED));
        assert_eq!(client.pages(Operation::Unlock).map(drop), Err(disconnected()));
    }
    assert_eq!(node.open(NAME).integer("SELECT count(*) FROM dqlite_databases"), 0);
    let mut client = node.connect();
    client.stream.write_all(&frame).unwrap();
    assert!(matches!(client.receive(), Ok(Response::Committed(_))));
    assert_eq!(node.open(NAME).integer("SELECT x FROM t"), 7);
}
