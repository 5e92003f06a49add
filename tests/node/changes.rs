//! The stream of committed changes, as the Rust client receives it from real nodes.

use crate::support::*;
use dqlite::internals::node::TrailingStrategy;
use dqlite::internals::wire::changes::ChangesFlags;
use dqlite::{Change, Changes, Database, DumpPiece, Error, Position, Value, params};
use std::collections::BTreeMap;
use std::time::SystemTime;

const PAGE_SIZE: usize = 4096;

/// A copy of a database, to which changes are applied.
#[derive(Clone, PartialEq)]
struct Copy {
    position: Position,
    pages: Vec<Vec<u8>>,
}

impl Copy {
    async fn take(db: &Database) -> Copy {
        let mut dump = db.dump().await.unwrap();
        let position = dump.position().unwrap();
        let mut content = Vec::new();
        while let Some(piece) = dump.next().await.unwrap() {
            if let DumpPiece::Database(bytes) = piece {
                content.extend_from_slice(&bytes);
            }
        }
        Copy { position, pages: content.chunks(PAGE_SIZE).map(<[u8]>::to_vec).collect() }
    }

    fn apply(&mut self, change: &Change) {
        assert!(change.position.index > self.position.index, "a change came twice");
        for (number, content) in &change.pages {
            let place = *number as usize - 1;
            self.pages.resize(self.pages.len().max(place + 1), Vec::new());
            self.pages[place] = content.to_vec();
        }
        if let Some(size) = change.database_size() {
            self.pages.truncate(size as usize);
        }
        self.position = change.position;
    }
}

/// Returns the changes up to the newest one.
async fn all(changes: &mut Changes) -> Vec<Change> {
    let mut found = Vec::new();
    while let Some(change) = changes.next().await.unwrap() {
        found.push(change);
    }
    found
}

/// Waits for this number of changes. A slow node answers without any while it passes over pieces.
async fn first(count: usize, mut changes: Changes) -> Vec<Change> {
    let begin = Instant::now();
    let mut found = Vec::new();
    while found.len() < count && begin.elapsed() < max_wait() {
        found.extend(changes.next().await.unwrap());
    }
    found
}

#[tokio::test]
async fn a_staged_transaction_is_one_change_also_from_a_position_among_its_pieces_and_after_a_restart() {
    let mut node = lone_node_with(|raw| raw.set_staging(true));
    let db = node.database("app");
    db.execute_batch("CREATE TABLE t (b)").await.unwrap();
    let mut copy = Copy::take(&db).await;
    let sql = "INSERT INTO t VALUES (1); INSERT INTO t VALUES (randomblob(9e6)); INSERT INTO t VALUES (2)";
    node.open("app").exec(sql).unwrap();
    let changes = first(3, db.changes(copy.position)).await;
    let [before, staged, _] = &changes[..] else { panic!("{} changes", changes.len()) };
    changes.iter().for_each(|change| copy.apply(change));
    assert!(copy == Copy::take(&db).await);
    node.stop();
    node.start_with(|raw| raw.set_staging(true));
    let among = Position { index: before.position.index + 4, ..before.position };
    assert!(first(1, db.changes(among)).await[0].pages == staged.pages);
}

#[tokio::test]
async fn pieces_do_not_displace_the_transactions_that_the_trailing_log_should_have() {
    let node =
        lone_node_with(|raw| raw.set_staging(true).and(raw.set_snapshot_params(6, 6, Default::default())));
    let db = node.database("app");
    db.execute_batch("CREATE TABLE t (b)").await.unwrap();
    let copy = Copy::take(&db).await;
    let mut client = node.open("app");
    client.exec("INSERT INTO t VALUES (1); INSERT INTO t VALUES (zeroblob(9e6))").unwrap();
    client.wait_for("SELECT snapshot_index > 10 FROM dqlite_status", 1);
    assert_eq!(first(2, db.changes(copy.position)).await.len(), 2);
}

#[tokio::test]
async fn a_copy_with_the_changes_after_it_is_the_database_at_each_position() {
    let node = lone_node();
    let client = node.client().build();
    let db = client.database("app");
    let other = client.database("other");
    db.execute_batch("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)").await.unwrap();
    other.execute_batch("CREATE TABLE t (n)").await.unwrap();
    let mut copy = Copy::take(&db).await;
    let mut changes = db.changes(copy.position);
    let begin = SystemTime::now();
    let mut copies = BTreeMap::new();
    for round in 0..20i64 {
        for size in [9000, 100] {
            let values: [Value; 1] = [Value::Integer(size)];
            db.execute("INSERT INTO t (b) VALUES (randomblob(?))", values).await.unwrap();
        }
        other.execute("INSERT INTO t VALUES (?)", params![round]).await.unwrap();
        if round % 7 == 6 {
            db.execute("DELETE FROM t WHERE n % 3 > 0", params![]).await.unwrap();
            db.execute("VACUUM", params![]).await.unwrap();
        }
        let now = Copy::take(&db).await;
        copies.insert(now.position.index, now);
    }
    let found = all(&mut changes).await;
    assert_eq!(found.len(), 20 * 2 + 2 * 2);
    let end = SystemTime::now();
    let mut compared = 0;
    for (number, change) in found.iter().enumerate() {
        // The copy was taken after transactions of the other database.
        let next = found.get(number + 1).map_or(u64::MAX, |next| next.position.index);
        copy.apply(change);
        for (_, expected) in copies.range(change.position.index..next) {
            assert!(copy.pages == expected.pages, "different pages at {:?}", change.position);
            compared += 1;
        }
        assert!(begin - Duration::from_millis(5) <= change.time && change.time <= end);
    }
    assert_eq!(compared, copies.len());

    // Another stream continues in the middle, and receives changes that come later.
    let mut rest = db.changes(found[9].position);
    let again = all(&mut rest).await;
    let is_same = |(a, b): (&Change, &Change)| a.position == b.position && a.pages == b.pages;
    assert!(again.len() == found.len() - 10 && again.iter().zip(&found[10..]).all(is_same));
    assert!(rest.position().index >= copies.keys().next_back().copied().unwrap());
    let (next, written) = tokio::join!(rest.next(), db.execute("INSERT INTO t (b) VALUES (1)", params![]));
    written.unwrap();
    // The stream stops waiting after a second, and the disk may be slower.
    assert!(next.unwrap().is_some() || rest.next().await.unwrap().is_some());
}

#[tokio::test]
async fn a_position_of_another_history_or_before_the_log_is_refused() {
    let node = lone_node_with(|raw| raw.set_snapshot_params(8, 8, TrailingStrategy::Static));
    let db = node.database("app");
    db.execute_batch("CREATE TABLE t (n)").await.unwrap();
    let Position { index, term } = Copy::take(&db).await.position;
    let is_unknown = async |index, term| match db.changes(Position { index, term }).next().await {
        Ok(_) => false,
        Err(error) => {
            assert!(error.is_position_unknown(), "{error}");
            assert!(matches!(error, Error::Sql(_)));
            true
        }
    };
    assert!(!is_unknown(index, term).await);
    assert!(is_unknown(index, term + 1).await);
    assert!(is_unknown(index + 1000, term).await, "the leader would have this entry");
    for n in 0..3000i64 {
        db.execute("INSERT INTO t VALUES (?)", params![n]).await.unwrap();
        if n % 100 == 99 && is_unknown(index, term).await {
            return;
        }
    }
    panic!("the log still has its first entries");
}

#[tokio::test]
async fn changes_that_are_not_in_memory_any_more_are_read_from_the_disk() {
    let node = lone_node();
    let db = node.database("app");
    db.execute_batch("CREATE TABLE t (b)").await.unwrap();
    let mut copy = Copy::take(&db).await;
    let mut changes = db.changes(copy.position);
    for _ in 0..40 {
        db.execute("INSERT INTO t VALUES (randomblob(1000000))", params![]).await.unwrap();
    }
    let found = all(&mut changes).await;
    assert_eq!(found.len(), 40);
    found.iter().for_each(|change| copy.apply(change));
    assert!(copy.pages == Copy::take(&db).await.pages);
}

#[tokio::test]
async fn a_position_whose_segment_is_gone_is_refused_so_that_the_client_takes_a_copy() {
    let node = lone_node_with(|raw| raw.set_snapshot_params(8, 8192, TrailingStrategy::Static));
    let db = node.database("app");
    db.execute_batch("CREATE TABLE t (b); INSERT INTO t VALUES (0)").await.unwrap();
    let position = Copy::take(&db).await.position;
    let mut writer = node.open("app");
    writer.write_until_snapshot("UPDATE t SET b = randomblob(1000000)", 0);
    // The store does this when its disk is full.
    node.files("0000000000000002-").iter().for_each(|path| std::fs::remove_file(path).unwrap());
    let error = db.changes(position).next().await.unwrap_err();
    assert!(error.is_position_unknown(), "{error}");
}

#[tokio::test]
async fn a_stream_continues_with_the_next_leader_without_a_gap() {
    let mut cluster = Cluster::builder().start(&[VOTER; 3]);
    let db = cluster.client().build().database("app");
    db.execute_batch("CREATE TABLE t (n)").await.unwrap();
    let mut copy = Copy::take(&db).await;
    let mut changes = db.changes(copy.position);
    for n in 0..30i64 {
        db.execute("INSERT INTO t VALUES (?)", params![n]).await.unwrap();
        if n == 10 {
            cluster[0].stop();
        }
        if n % 4 == 3
            && let Some(change) = changes.next().await.unwrap()
        {
            copy.apply(&change);
        }
    }
    all(&mut changes).await.iter().for_each(|change| copy.apply(change));
    assert!(copy.pages == Copy::take(&db).await.pages);
}

#[tokio::test]
async fn a_server_knows_the_digest_after_each_recent_transaction() {
    let node = lone_node();
    let address = node.address.to_string();
    let client = node.client().build();
    let db = client.database("app");
    let other = client.database("other");
    let mut copies = Vec::new();
    for table in 0..5 {
        for db in [&db, &other] {
            db.execute_batch(&format!("CREATE TABLE t{table} (n)")).await.unwrap();
        }
        copies.push(Copy::take(&db).await);
    }
    let newest = copies.pop().unwrap().position.index;
    for Copy { position, pages } in copies {
        let part = |(number, page): (u32, &Vec<u8>)| {
            dqlite::tooling::digests::digest_part(number, page[..].try_into().unwrap())
        };
        let digest = (1..).zip(&pages).map(part).fold(0, u64::wrapping_add);
        assert_eq!(client.past_digest(&address, "app", position.index).await.unwrap(), Some(digest));
    }
    for (name, index) in [("app", newest), ("app", u64::MAX), ("app", 0), ("none", newest - 1)] {
        assert_eq!(client.past_digest(&address, name, index).await.unwrap(), None, "{name} {index}");
    }
}

#[test]
fn an_answer_without_changes_tells_whether_older_ones_may_follow() {
    let node = lone_node();
    let mut client = node.open("other");
    client.exec("CREATE TABLE t (v)").unwrap();
    let number = |column| client.integer(&format!("SELECT {column} FROM dqlite_status")) as u64;
    let [index, term] = ["applied_index", "term"].map(number);
    client.exec(&"INSERT INTO t VALUES (zeroblob(1000000));".repeat(6)).unwrap();
    let extras = ChangesFlags { backlog: true, ..ChangesFlags::default() };
    let mut after = Position { index, term };
    let mut answers = 0;
    while after.index < index + 6 {
        let request = Request::Changes { after, wait_ms: 0, name: "app".into(), extras };
        let Ok(Response::Changes(answer)) = client.call(request) else { panic!("another response") };
        assert!(answer.position.index > after.index);
        after = answer.position;
        assert_eq!(answer.has_backlog, after.index < index + 6);
        answers += 1;
    }
    assert!(answers > 1);
}
