//! Digests of databases, by which servers are compared, and the pages that broken memory has changed.

use crate::support::{Bench, DELETE};

/// Checks that two servers have the same digests wherever both know one. Returns the indices of which the
/// first ones are known.
#[track_caller]
fn assert_digests_agree(one: &Bench, other: &Bench, applied: u64) -> Vec<(u64, u64)> {
    let one = one.database.digests(applied);
    let other = other.database.digests(applied);
    let mut common = 0;
    for a in &one {
        for b in &other {
            if a.first_index.max(b.first_index) <= a.last_index.min(b.last_index) {
                assert_eq!(a.digest, b.digest, "{a:?} {b:?}");
                common += 1;
            }
        }
    }
    assert!(common > 0 || one.is_empty() || other.is_empty(), "{one:?} {other:?}");
    one.iter().map(|period| (period.first_index, period.last_index)).collect()
}

#[test]
fn servers_agree_on_digests_whether_they_got_transactions_or_a_snapshot() {
    let [leader, follower, late] = [3, 10, 100].map(Bench::with_threshold);
    let writer = leader.connect();
    let steps = [
        (2, "CREATE TABLE t(a)"),
        (3, "INSERT INTO t VALUES(zeroblob(100000))"),
        (4096, "INSERT INTO t VALUES(1)"),
        (9000, "DELETE FROM t WHERE a <> 1"),
        (9001, "VACUUM"),
        (9002, "INSERT INTO t VALUES(2)"),
        (20_000, DELETE),
        (20_001, "CREATE TABLE again(a)"),
    ];
    for (index, sql) in steps {
        leader.write(&writer, sql).unwrap();
        let pages = leader.last_taken().pages;
        for bench in [&leader, &follower, &late] {
            bench.vfs.set_index(index);
        }
        leader.publish_all();
        follower.database.append(&pages).unwrap();
        match index {
            ..9001 => {}
            9001 => late.database.restore(leader.database.capture()).unwrap(),
            _ => late.database.append(&pages).unwrap(),
        }
        assert_digests_agree(&leader, &follower, index + 5);
        assert_digests_agree(&late, &follower, index + 5);
        let knows_current = leader.database.digests(index).iter().any(|known| known.last_index >= index);
        assert_eq!(knows_current, sql != DELETE, "a deleted database has no digest");
    }
    // Each range begins with the last change before a multiple of 4096, and ends before the next change.
    let known = assert_digests_agree(&leader, &follower, 30_000);
    assert_eq!(known, [(3, 4095), (4096, 8999), (9002, 19_999), (20_001, 30_000)]);
    follower.database.append(&[(2, leader.database.capture().pages[0].load())]).unwrap();
    assert_ne!(leader.database.digest(), follower.database.digest());
}

#[test]
fn a_page_that_broken_memory_has_changed_is_found_when_an_image_is_written() {
    let bench = Bench::new();
    let writer = bench.connect();
    bench.commit(&writer, "CREATE TABLE t(a); INSERT INTO t VALUES(1)");
    let write = || bench.database.capture().write_to(&mut Vec::new()).map_err(|error| error.to_string());
    for checkpoints in [false, true] {
        assert_eq!((write(), bench.database.damaged_page()), (Ok(()), None));
        assert!(!checkpoints || bench.database.checkpoint());
        bench.database.damage(2);
        let error = write().unwrap_err();
        assert_eq!(
            (&*error, bench.database.damaged_page()),
            ("page 2 has changed in memory without a transaction", Some(2))
        );
        // A transaction that writes the whole page makes it good again.
        bench.commit(&writer, "DELETE FROM t; INSERT INTO t VALUES(1)");
    }
    assert_eq!((write(), bench.database.damaged_page()), (Ok(()), None));
}
