//! Transactions that read before they write, while other clients commit.

use crate::support::*;
use dqlite::internals::wire::tuple::{WireParams, WireValue};
use rusqlite::types::Value;

const SCHEMA: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v INTEGER); \
    INSERT INTO t VALUES (1, 0), (2, 0), (3, 0); CREATE TABLE log (n)";
const LOG: &str = "INSERT INTO log VALUES (0)";
const UNRELATED: &str = "UPDATE t SET k = k";
const WRITE: &str = "UPDATE t SET v = v + 1 WHERE k = 2";
const READ: &str = "SELECT v FROM t WHERE k = 1";

fn outdated() -> Failure {
    Failure::new(result_code::BUSY_SNAPSHOT, "database is locked")
}

/// Runs `reads` in a transaction, lets another client commit `meanwhile`, and returns whether the transaction
/// can then write. If it cannot, checks that it has kept its snapshot and that others can write.
fn may_write(reads: impl FnOnce(&mut RawClient), meanwhile: &str) -> bool {
    let node = lone_node();
    let [mut one, mut other] = [(); 2].map(|()| node.open("test.db"));
    one.exec(SCHEMA).unwrap();
    reads(&mut one);
    other.exec(&format!("{meanwhile}; {LOG}")).unwrap();
    let Err(refusal) = one.exec(WRITE) else {
        assert_eq!(one.integer("SELECT count(*) FROM log"), 1, "it has begun after the other commit");
        one.exec("COMMIT").unwrap();
        assert_eq!(other.integer("SELECT v FROM t WHERE k = 2"), 1);
        return true;
    };
    assert_eq!(refusal, outdated());
    other.exec(LOG).unwrap();
    assert_eq!(one.integer("SELECT count(*) FROM log"), 0, "it keeps its snapshot");
    assert_eq!(one.exec(WRITE), Err(outdated()));
    one.exec("COMMIT").unwrap();
    assert_eq!(one.integer("SELECT count(*) FROM log"), 2);
    false
}

/// Returns a function that sends BEGIN, a read of a table, and these texts, which may fail.
fn sending(texts: &[&str]) -> impl FnOnce(&mut RawClient) {
    move |client| {
        client.exec("BEGIN").unwrap();
        for sql in [READ].iter().chain(texts) {
            let _ = client.query(sql);
        }
    }
}

#[test]
fn a_transaction_goes_on_exactly_if_its_replies_stay_the_same() {
    let overflow = "SELECT abs(-9223372036854775807 - 1 + v) FROM t WHERE k = 3";
    for (read, meanwhile, expected) in [
        (READ, "UPDATE t SET v = 5 WHERE k = 3", true),
        (READ, "UPDATE t SET v = 5 WHERE k = 1; UPDATE t SET v = 0", true),
        (READ, "CREATE TABLE more (n)", true),
        (READ, "UPDATE t SET v = 5 WHERE k = 1", false),
        ("SELECT k FROM t WHERE k > 3", "INSERT INTO t VALUES (4, 0)", false),
        ("SELECT k FROM t ORDER BY v DESC, k", "UPDATE t SET v = 5 WHERE k = 3", false),
        ("SELECT * FROM t WHERE k = 9", "ALTER TABLE t ADD more", false),
        ("SELECT * FROM t", "ALTER TABLE t RENAME k TO K", false),
        ("SELECT random()", UNRELATED, false),
        (overflow, UNRELATED, true),
        (overflow, "UPDATE t SET v = 5 WHERE k = 3", false),
        ("SELECT * FROM more", UNRELATED, true),
        ("SELECT * FROM more", "CREATE TABLE more (n)", false),
    ] {
        assert_eq!(may_write(sending(&[read]), meanwhile), expected, "{read}; {meanwhile}");
    }
}

#[test]
fn a_transaction_that_has_done_more_than_small_reads_is_refused() {
    let count = |limit| format!("SELECT max(i) FROM ({ENDLESS_ROWS} LIMIT {limit})");
    assert!(may_write(sending(&[&count(100), "SELECT zeroblob(1000)"]), UNRELATED));
    for texts in [
        &["SAVEPOINT s"][..],
        &["PRAGMA user_version"],
        &["PRAGMA defer_foreign_keys = 1"],
        &["CREATE TEMP TABLE own (n)"],
        &["CREATE TABLE IF NOT EXISTS t (k)"],
        &["SELECT zeroblob(100000)"],
        &[&count(100_000)],
        &[READ; 100],
    ] {
        assert!(!may_write(sending(texts), UNRELATED), "{texts:?}");
    }
    for begin in ["SAVEPOINT s", "PRAGMA defer_foreign_keys = 1; BEGIN"] {
        let reads = |client: &mut RawClient| {
            client.exec(begin).unwrap();
            client.query(READ).unwrap();
        };
        assert!(!may_write(reads, UNRELATED), "{begin}");
    }
    let interrupted = |client: &mut RawClient| {
        sending(&[])(client);
        client.send(query_sql(ENDLESS_ROWS)).unwrap();
        client.send(Request::Interrupt { db: 0 }).unwrap();
        while let Response::Rows(_) = client.receive().unwrap() {}
    };
    assert!(!may_write(interrupted, UNRELATED));
}

#[test]
fn a_prepared_read_is_repeated_with_its_parameters() {
    let reads = |client: &mut RawClient| {
        client.exec("BEGIN").unwrap();
        let id = client.prepare("SELECT v FROM t WHERE k = ?");
        let mut body = prepared(id);
        let key = [Cell::Integer(3)].into_iter();
        body.params = WireParams::from_values(key);
        client.call(Request::Query(body)).unwrap();
        client.call(Request::Finalize { db: 0, statement: id }).unwrap();
    };
    assert!(may_write(reads, "UPDATE t SET v = 5 WHERE k = 1"));
    assert!(!may_write(reads, "UPDATE t SET v = 5 WHERE k = 3"));
}

#[test]
fn a_temporary_write_succeeds_although_the_reads_have_changed() {
    let node = lone_node();
    let [mut one, mut other] = [(); 2].map(|()| node.open("test.db"));
    one.exec(&format!("{SCHEMA}; CREATE TEMP TABLE own (n)")).unwrap();
    sending(&[])(&mut one);
    other.exec("UPDATE t SET v = 5").unwrap();
    one.exec("INSERT INTO own SELECT v FROM t").unwrap();
    one.exec("COMMIT").unwrap();
    assert_eq!(one.integer("SELECT sum(n) FROM own"), 0);
}

/// The rows of a statement, or the code of its error.
type Reply = Result<Vec<Vec<Value>>, u64>;

fn reply_of_node(client: &mut RawClient, sql: &str) -> Reply {
    let value = |cell: &Cell| match cell {
        WireValue::Integer(n) => Value::Integer(*n),
        WireValue::Null => Value::Null,
        other => panic!("{other:?}"),
    };
    let rows = client.query(sql).map_err(|failure| failure.code)?;
    Ok(rows.iter().map(|row| row.iter().map(value).collect()).collect())
}

fn reply_of_sqlite(sqlite: &rusqlite::Connection, sql: &str) -> Reply {
    let mut statement = sqlite.prepare(sql).unwrap();
    let columns = statement.column_count();
    let rows = statement.query_map([], |row| (0..columns).map(|column| row.get(column)).collect());
    let rows: Result<_, _> = rows.and_then(Iterator::collect);
    rows.map_err(|error| error.sqlite_error().unwrap().extended_code as u64)
}

fn random_statement(random: &mut Random, writes: bool) -> String {
    let [key, other, value] = [6, 6, 3].map(|max| random.between(1, max));
    match (writes, random.between(0, 4)) {
        (false, 0) => format!("SELECT count(*) FROM t WHERE v > {value}"),
        (false, 1) => format!("SELECT k FROM t WHERE k IN ({key}, {other}) ORDER BY v, k"),
        (false, 2) => format!("SELECT abs(-9223372036854775807 - 1 + v) FROM t WHERE k = {key}"),
        (false, _) => format!("SELECT v FROM t WHERE k = {key}"),
        (true, 0) => format!("INSERT INTO t VALUES ({key}, {value})"),
        (true, 1) => format!("DELETE FROM t WHERE k = {key} RETURNING v"),
        (true, 2) => format!("INSERT INTO log SELECT v FROM t WHERE k = {key} RETURNING rowid, n"),
        (true, _) => format!("UPDATE t SET v = (v + {value}) % 5 WHERE k = {key} RETURNING v"),
    }
}

/// A transaction that has not written.
#[derive(Default)]
struct Open {
    replies: Vec<(String, Reply)>,
    /// The number of transactions that were committed before its first read.
    snapshot: usize,
}

/// Plain SQLite runs the transactions one after another, in the order of their commits. A refused transaction
/// runs where its snapshot is, with the reads that follow its refusal.
#[test]
fn every_reply_is_that_of_plain_sqlite_in_the_order_of_the_commits() {
    let node = lone_node();
    let mut random = Random::new(1);
    let mut clients = [(); 4].map(|()| (node.open("test.db"), Open::default()));
    clients[0].0.exec(SCHEMA).unwrap();
    // Each transaction with its place: twice the number of commits before it, plus one if it has written.
    let mut transactions = Vec::new();
    let (mut commits, mut overtaken, mut refused) = (0, 0, 0);
    for _ in 0..1500 {
        let (client, open) = &mut clients[random.between(0, 3) as usize];
        if open.replies.is_empty() {
            client.exec("BEGIN").unwrap();
            open.snapshot = commits;
        }
        let mut send =
            |open: &mut Open, sql: String| open.replies.push((sql.clone(), reply_of_node(client, &sql)));
        if open.replies.is_empty() || random.permille(300) {
            send(open, random_statement(&mut random, false));
            continue;
        }
        send(open, random_statement(&mut random, true));
        let is_refused =
            open.replies.pop_if(|(_, reply)| *reply == Err(result_code::BUSY_SNAPSHOT)).is_some();
        let writes = !is_refused && random.permille(500);
        send(open, random_statement(&mut random, writes));
        send(open, "SELECT k, v FROM t UNION ALL SELECT count(*), sum(n) FROM log".into());
        client.exec("COMMIT").unwrap();
        refused += usize::from(is_refused);
        overtaken += usize::from(!is_refused && open.snapshot < commits);
        let place = if is_refused { 2 * open.snapshot } else { 2 * commits + 1 };
        transactions.push((place, std::mem::take(open).replies));
        commits += usize::from(!is_refused);
    }
    assert!(refused > 50 && overtaken > 50, "{refused} were refused, and {overtaken} went on");
    let sqlite = rusqlite::Connection::open_in_memory().unwrap();
    sqlite.execute_batch(SCHEMA).unwrap();
    transactions.sort_by_key(|(place, _)| *place);
    for (place, replies) in transactions {
        for (sql, reply) in replies {
            assert_eq!(reply, reply_of_sqlite(&sqlite, &sql), "at {place}: {sql}");
        }
    }
}
