//! The conditional commit, and its retry.

use super::*;
use dqlite::internals::wire::commit_parts::CommitPart;
use dqlite::internals::wire::pages::Changed;

const COUNTER: &str = "CREATE TABLE t (x); INSERT INTO t VALUES (0)";
const INCREMENT: &str = "UPDATE t SET x = x + 1";

/// Sends a commit to leaders until one of them gives a final answer.
fn outcome(cluster: &Cluster, commit: &PageCommit) -> Result<CommittedResponse, Failure> {
    cluster.on_leader(|leader| match leader.commit(commit) {
        Err(final_one) if [result_code::BUSY_SNAPSHOT, failure::CODE_FORGOTTEN].contains(&final_one.code) => {
            Ok(Err(final_one))
        }
        other => other.map(Ok),
    })
}

#[test]
fn a_commit_on_an_old_version_is_refused_even_if_the_pages_are_the_same_again() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    client.write(COUNTER).unwrap();
    let late = client.transaction("UPDATE t SET x = 1");
    sql.exec("UPDATE t SET x = 1; UPDATE t SET x = 0").unwrap();
    let again = client.version(late.base);
    assert_eq!((again.version.digest, again.changed), (late.base.digest, Changed::Pages(vec![])));
    assert_eq!(client.commit(&late), refusal(failure::VERSION_OLD));
    let future = Version { index: again.version.index + 100, ..again.version };
    for base in [future, Version { digest: 1, ..again.version }] {
        assert_eq!(client.commit(&PageCommit { base, ..late.clone() }), refusal(failure::VERSION_OLD));
    }
    // The lock compares only the content, and returns a version on which the commit succeeds.
    let base = client.lock(late.base, 0).unwrap().version;
    client.commit(&PageCommit { base, ..late }).unwrap();
    assert_eq!(sql.integer("SELECT x FROM t"), 1);
    assert_eq!(sql.integer("SELECT page_commits * 10 + page_commits_conflicting FROM dqlite_status"), 23);
}

#[test]
fn a_retried_commit_is_not_executed_again_whatever_has_happened_since() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let mut done = vec![client.write(COUNTER).unwrap(), client.write(INCREMENT).unwrap()];
    sql.exec("UPDATE t SET x = 0").unwrap();
    let unchanged = client.transaction("");
    let images = Bytes::from(client.file(unchanged.base).unwrap()).slice(PAGE_SIZE..);
    let unchanged = PageCommit { numbers: vec![2], images, ..unchanged };
    done.push((unchanged.clone(), client.commit(&unchanged).unwrap()));
    // The transaction of another client does not delay the answer.
    sql.exec("BEGIN IMMEDIATE").unwrap();
    for (commit, committed) in &done {
        assert_eq!(node.connect().commit(commit), Ok(*committed));
    }
    sql.exec("ROLLBACK").unwrap();
    assert_eq!(sql.integer("SELECT x FROM t"), 0);
    sql.delete_database();
    drop((sql, client));
    for (commit, committed) in &done {
        assert_eq!(node.connect().commit(commit).map(|again| again.index), Ok(committed.index));
    }
    assert!(!node.connect().version(Version::NONE).exists);
    let counts = "SELECT page_commits * 100 + page_commits_repeated * 10 + commit_ids FROM dqlite_status";
    assert_eq!(node.open("other").integer(counts), 363);
}

#[test]
fn a_restart_keeps_the_ids_of_the_log_and_forgets_those_before_a_snapshot() {
    let mut cluster = Cluster::of(1);

    let (created, _) = cluster.on_leader(|leader| leader.write(COUNTER));
    let (first, committed) = cluster.on_leader(|leader| leader.write(INCREMENT));
    cluster[0].restart();
    assert_eq!(outcome(&cluster, &first), Ok(committed));
    cluster.exec("UPDATE t SET x = 0");
    let mut other = cluster[0].open("other");
    other.exec(&format!("CREATE TABLE t (x); {}", insert_pages(50))).unwrap();
    other.write_until_snapshot("UPDATE t SET x = randomblob(4000)", 0);
    assert_eq!(outcome(&cluster, &first), Ok(committed), "taking a snapshot forgets nothing");
    cluster[0].restart();
    for commit in [&created, &first] {
        assert_eq!(outcome(&cluster, commit), refusal(failure::FORGOTTEN));
    }
    assert_eq!(cluster.integer("SELECT x FROM t"), 0);
    cluster.on_leader(|leader| leader.write(INCREMENT));
    assert_eq!(cluster.integer("SELECT x FROM t"), 1);
}

#[test]
fn the_next_leader_knows_the_outcome_and_accepts_a_commit_that_was_prepared_before() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE IF NOT EXISTS t AS SELECT 0 AS x");
    let prepare = |sql| {
        cluster.on_leader(|leader| {
            let base = leader.lock(Version::NONE, LONG_WAIT_US)?.version;
            leader.transaction_on(base, sql)
        })
    };
    let winner = prepare(INCREMENT);
    let loser = prepare("UPDATE t SET x = 7");
    let committed = outcome(&cluster, &winner).unwrap();
    let next = prepare(INCREMENT);
    let leader = cluster.stop_leader();
    assert_eq!(outcome(&cluster, &winner), Ok(committed));
    assert_eq!(outcome(&cluster, &loser), refusal(failure::VERSION_OLD));
    outcome(&cluster, &next).unwrap();
    assert_eq!(cluster.integer("SELECT x FROM t"), 2);
    cluster[leader].start();
    cluster.converge();
}

#[test]
fn page_writers_and_sql_writers_lose_no_increment() {
    const ROUNDS: i64 = 25;
    let node = lone_node_with(|raw| raw.set_busy_timeout(60_000));
    node.open(NAME).exec(COUNTER).unwrap();
    let optimistic = |client: &mut RawClient| {
        wait_until("a commit without a conflict", || {
            let commit = client.transaction(INCREMENT);
            // Two copies at the same time.
            let mut other = node.connect();
            other.send(request(Operation::Commit(commit.clone()))).unwrap();
            let one = client.commit(&commit);
            let two = other.receive();
            assert_eq!(one.is_ok(), two.is_ok(), "{one:?} {two:?}");
            one.map(drop).inspect_err(|refused| assert_eq!(refused.code, result_code::BUSY_SNAPSHOT))
        })
    };
    let locking = |client: &mut RawClient| drop(client.write(INCREMENT).unwrap());
    let by_sql = |client: &mut RawClient| assert_eq!(client.exec(INCREMENT).unwrap().rows_affected, 1);
    let writers: [&(dyn Fn(&mut RawClient) + Sync); 5] = [&optimistic, &locking, &locking, &by_sql, &by_sql];
    std::thread::scope(|scope| {
        for write in writers {
            let mut client = node.open(NAME);
            scope.spawn(move || (0..ROUNDS).for_each(|_| write(&mut client)));
        }
    });
    assert_eq!(node.open(NAME).integer("SELECT x FROM t"), 5 * ROUNDS);
}

#[test]
fn parts_commit_only_together_in_their_order_and_under_one_lock() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    sql.exec("CREATE TABLE t (x)").unwrap();
    let whole = client.transaction(&insert_pages(5));
    let total = whole.numbers.len();
    let part = |first: usize, end: usize| {
        let images = whole.images.slice(first * PAGE_SIZE..end * PAGE_SIZE);
        let commit = PageCommit { numbers: whole.numbers[first..end].to_vec(), images, ..whole };
        Operation::Part(CommitPart { offset: first as u32, total: total as u32, commit })
    };
    client.pages(part(0, 2)).unwrap();
    assert_eq!(client.pages(part(3, total)).unwrap_err().code, result_code::CORRUPT, "a gap");
    client.pages(part(0, 2)).unwrap();
    client.pages(Operation::Unlock).unwrap();
    assert_eq!(client.pages(part(2, total)).map(drop), refusal(failure::DATABASE_LOCKED));
    client.pages(part(0, 2)).unwrap();
    assert_eq!(sql.integer("SELECT count(*) FROM t"), 0);
    assert!(matches!(client.pages(part(2, total)), Ok(Response::Committed(_))));
    assert_eq!(sql.integer("SELECT count(*) FROM t"), 5);
}
