//! Transactions in one request, with a leader that takes them and with one that gets each statement alone.

use crate::proxy::{Cut, Relay, executes};
use crate::random_sql;
use crate::support::*;
use dqlite::internals::wire::batch::{BatchRequest as WireBatch, BatchStatement};
use dqlite::internals::wire::tuple::WireParams;
use dqlite::{Batch, BatchError, Error, ReadMode, Value, blocking, named_params, params};
use rusqlite::ffi::{
    SQLITE_CONSTRAINT_FOREIGNKEY, SQLITE_CONSTRAINT_PRIMARYKEY, SQLITE_ERROR, SQLITE_READONLY, SQLITE_TOOBIG,
};
use rusqlite::types::Value as Plain;

const DEBIT: &str = "UPDATE accounts SET balance = balance - ?1 WHERE id = ?2 AND balance >= ?1";
const CREDIT: &str = "UPDATE accounts SET balance = balance + ? WHERE id = ?";
const BANK: &str = "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance);
    CREATE TABLE history (account REFERENCES accounts DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO accounts VALUES (1, 10), (2, 0)";

/// Node behind a proxy, and a client with one connection.
struct Fixture {
    node: TestNode,
    relay: Relay,
    db: blocking::Database,
}

impl Fixture {
    fn new(is_old: bool, schema: &str) -> Fixture {
        let node = lone_node();
        let relay = Relay::default();
        relay.state().hides_batches = is_old;
        let client = node.client().dialer(relay.dialer()).pool_size(1).build();
        let db = blocking::Database::new(client.database("test.db")).unwrap();
        db.execute_batch(schema).unwrap();
        Fixture { node, relay, db }
    }

    fn balances(&self) -> Vec<i64> {
        self.db.query_as("SELECT balance FROM accounts", params![]).unwrap()
    }
}

fn transfer(amount: i64) -> Batch {
    let mut batch = Batch::new();
    batch.statement_changing(1, CREDIT, params![amount, 2]).statement_changing(1, DEBIT, params![amount, 1]);
    batch
}

fn refusal(error: BatchError) -> (Option<usize>, i32) {
    (error.statement, error.error.sql().unwrap_or_else(|| panic!("{error}")).code)
}

#[test]
fn each_statement_has_its_rows_changes_and_row_id() {
    for is_old in [false, true] {
        let fixture = Fixture::new(is_old, BANK);
        let mut batch = transfer(4);
        batch.statement("SELECT balance FROM accounts WHERE id >= :id", named_params! { ":id": 1 });
        batch.statement_changing(2, "INSERT INTO history VALUES (1), (2) RETURNING account", params![]);
        batch.statement("CREATE TABLE new (text)", params![]);
        batch.statement("INSERT INTO new (rowid, text) VALUES (77, ?) RETURNING text", params!["a\0b"]);
        let results = fixture.db.commit(&batch).unwrap().unwrap();
        let changes: Vec<_> = results.iter().map(|result| result.rows_affected).collect();
        assert_eq!(changes, [1, 1, 0, 2, 0, 1]);
        let balances: Vec<i64> = results[2].rows.iter().map(|row| row.get("balance").unwrap()).collect();
        assert_eq!(balances, [6, 4]);
        assert_eq!([results[3].last_insert_id, results[5].last_insert_id], [2, 77]);
        assert_eq!(results[5].rows[0].get::<String>(0).unwrap(), "a\0b");
        assert!(fixture.db.commit(&Batch::new()).unwrap().unwrap().is_empty());
    }
}

#[test]
fn a_transaction_is_one_request_and_one_entry() {
    let fixture = Fixture::new(false, BANK);
    let mut observer = fixture.node.open("observer");
    let mut counts = || {
        let commits = "SELECT sum(calls) FROM dqlite_totals WHERE database = 'test.db' AND sql = 'COMMIT'";
        (observer.integer(commits), observer.integer("SELECT applied_index FROM dqlite_status"))
    };
    let before = counts();
    let is_single = |request: &Request| executes(request) && !matches!(request, Request::Batch(_));
    fixture.relay.trap(is_single, Cut::BeforeRequest, || {});
    fixture.db.commit(&transfer(1)).unwrap();
    fixture.db.execute_batch("INSERT INTO history VALUES (1); UPDATE accounts SET balance = '?'").unwrap();
    assert!(!fixture.relay.disarm(), "a statement was sent alone");
    assert_eq!(counts(), (before.0 + 2, before.1 + 2));
    fixture.db.execute_batch("DELETE FROM history; UPDATE accounts SET balance = :unbound").unwrap();
}

#[test]
fn a_failure_names_its_statement_and_leaves_neither_changes_nor_a_lock() {
    for is_old in [false, true] {
        let fixture = Fixture::new(is_old, BANK);
        let error = fixture.db.commit(&transfer(11)).unwrap_err();
        let text = "statement 1 of the batch: unexpected number of changed rows: 0 instead of 1 (code 19)";
        assert_eq!(error.to_string(), text);
        assert_eq!(Error::from(error).to_string(), text);
        for (sql, expected) in [
            ("SELEC", (Some(2), SQLITE_ERROR)),
            ("INSERT INTO accounts VALUES (1, 0)", (Some(2), SQLITE_CONSTRAINT_PRIMARYKEY)),
            (
                "INSERT OR FAIL INTO accounts VALUES (3, 0), (1, 0) RETURNING id",
                (Some(2), SQLITE_CONSTRAINT_PRIMARYKEY),
            ),
            ("INSERT OR ROLLBACK INTO accounts VALUES (1, 0)", (Some(2), SQLITE_CONSTRAINT_PRIMARYKEY)),
            ("SELECT abs(-9223372036854775807 - id) FROM accounts", (Some(2), SQLITE_ERROR)),
            ("INSERT INTO history VALUES (99)", (None, SQLITE_CONSTRAINT_FOREIGNKEY)),
        ] {
            let mut batch = transfer(1);
            batch.statement(sql, params![]).statement(CREDIT, params![1, 1]);
            assert_eq!(refusal(fixture.db.commit(&batch).unwrap_err()), expected, "{sql}, {is_old}");
            assert_eq!(fixture.balances(), [10, 0], "{sql}");
            fixture.node.open("test.db").exec("BEGIN IMMEDIATE; COMMIT").unwrap();
        }
        let too_few = fixture.db.commit(transfer(1).statement(CREDIT, params![1])).unwrap_err();
        assert_eq!((too_few.statement, fixture.balances()), (Some(2), vec![10, 0]));
    }
}

#[test]
fn what_would_break_the_transaction_or_stay_on_the_connection_is_not_sent() {
    let fixture = Fixture::new(false, BANK);
    let temporary = "CREATE TEMP TABLE t (a)";
    for sql in
        ["COMMIT", "SAVEPOINT s", "VACUUM", "PRAGMA foreign_keys=0", temporary, "SELECT 1; SELECT 2", ""]
    {
        let error = fixture.db.commit(transfer(1).statement(sql, params![])).unwrap_err();
        assert!(
            matches!(error, BatchError { statement: Some(2), error: Error::Misuse(_), .. }),
            "{sql}: {error}"
        );
    }
    assert_error(
        fixture.db.commit(Batch::new().statement_changing(1, "SELECT 1", params![])),
        "only an INSERT",
    );
    assert_eq!(fixture.balances(), [10, 0]);
}

#[test]
fn results_that_are_too_large_roll_the_transaction_back() {
    let fixture = Fixture::new(false, BANK);
    let rows = "SELECT zeroblob(3000000) FROM accounts, accounts AS b";
    let results = fixture.db.commit(transfer(1).statement(rows, params![])).unwrap().unwrap();
    assert_eq!(results[2].rows.len(), 4);
    let error =
        fixture.db.commit(transfer(1).statement(rows, params![]).statement(rows, params![])).unwrap_err();
    assert_eq!((refusal(error), fixture.balances()), ((Some(3), SQLITE_TOOBIG), vec![9, 1]));
}

#[test]
fn a_kept_statement_follows_changes_of_the_schema() {
    let fixture = Fixture::new(false, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    let columns = |batch: &mut Batch| {
        let results = fixture.db.commit(batch.statement("SELECT * FROM t", params![])).unwrap().unwrap();
        results.last().unwrap().rows[0].len()
    };
    assert_eq!(columns(&mut Batch::new()), 1);
    assert_eq!(columns(Batch::new().statement("ALTER TABLE t ADD b", params![])), 2);
    let mut undone = Batch::new();
    undone.statement("ALTER TABLE t ADD c", params![]).statement("SELECT * FROM t", params![]);
    fixture.db.commit(undone.statement("SELEC", params![])).unwrap_err();
    assert_eq!(columns(&mut Batch::new()), 2);
    fixture.node.open("test.db").exec("ALTER TABLE t ADD d").unwrap();
    assert_eq!(columns(&mut Batch::new()), 3);
}

#[test]
fn a_lost_answer_is_a_commit_without_results_and_a_lost_request_is_sent_again() {
    let fixture = Fixture::new(false, BANK);
    for (number, (cut, has_results)) in
        (1..).zip([(Cut::BeforeAnswer, false), (Cut::InAnswer, false), (Cut::Delay, true)])
    {
        fixture.relay.trap(executes, cut, || {});
        assert_eq!(fixture.db.commit(&transfer(1)).unwrap().is_some(), has_results, "{cut:?}");
        assert!(fixture.relay.disarm());
        fixture.relay.deliver_late();
        assert_eq!(fixture.balances(), [10 - number, number]);
    }
    fixture.relay.trap(executes, Cut::BeforeAnswer, || {});
    let read = fixture.db.commit(Batch::new().statement("SELECT 1 FROM accounts", params![])).unwrap();
    assert_eq!(read.expect("a read is retried")[0].rows.len(), 2);
}

#[test]
fn a_follower_takes_a_batch_that_only_reads() {
    let fixture = Fixture::new(false, BANK);
    let reader = fixture.db.with_read_mode(ReadMode::Linearizable);
    let read = reader.commit(Batch::new().statement("SELECT * FROM accounts", params![])).unwrap();
    assert_eq!(read.unwrap()[0].rows.len(), 2);
    assert_eq!(refusal(reader.commit(&transfer(1)).unwrap_err()).1, SQLITE_READONLY);
}

#[test]
fn a_demand_that_could_not_be_rolled_back_is_refused_before_its_statement() {
    let fixture = Fixture::new(false, BANK);
    let sql = "DELETE FROM accounts".into();
    let statement = BatchStatement { sql, params: WireParams::none(), expected_changes: Some(1) };
    let mut client = fixture.node.open("test.db");
    assert!(matches!(client.call(Request::Batch(WireBatch::of(&[statement]))), Ok(Response::FailedAt(0))));
    assert!(client.receive().unwrap_err().message.starts_with("only a statement in a transaction"));
    assert_eq!(fixture.balances(), [10, 0]);
}

/// Rows and changes of each statement, or the position and the code of the failure.
type Played = Result<Vec<(Vec<Vec<Plain>>, u64)>, (Option<usize>, i32)>;

fn play_on_sqlite(plain: &mut rusqlite::Connection, statements: &[&str]) -> Played {
    let transaction = plain.transaction().unwrap();
    let mut results = Vec::new();
    for (position, sql) in statements.iter().enumerate() {
        let rows = transaction.prepare(sql).and_then(|mut statement| {
            let count = statement.column_count();
            statement.query_map([], |row| (0..count).map(|column| row.get(column)).collect())?.collect()
        });
        let code =
            |error: rusqlite::Error| error.sqlite_error().map_or(SQLITE_ERROR, |error| error.extended_code);
        let changes_rows = ["INSERT", "UPDATE", "DELETE"].iter().any(|word| sql.starts_with(word));
        let rows = rows.map_err(|error| (Some(position), code(error)))?;
        results.push((rows, if changes_rows { transaction.changes() } else { 0 }));
    }
    transaction.commit().unwrap();
    Ok(results)
}

fn play_on_node(db: &blocking::Database, statements: &[&str]) -> Played {
    let mut batch = Batch::new();
    for sql in statements {
        batch.statement(sql, params![]);
    }
    let plain = |value| match value {
        Value::Null => Plain::Null,
        Value::Integer(number) => Plain::Integer(number),
        Value::Float(number) => Plain::Real(number),
        Value::Text(text) => Plain::Text(text),
        Value::Blob(blob) => Plain::Blob(blob.into()),
    };
    let cells = |row: &dqlite::Row| (0..row.len()).map(|column| plain(row.get(column).unwrap())).collect();
    let results = db.commit(&batch).map_err(refusal)?.unwrap();
    Ok(results.iter().map(|result| (result.rows.iter().map(cells).collect(), result.rows_affected)).collect())
}

#[test]
fn random_batches_have_the_results_of_plain_sqlite() {
    for seed in 1..=4 {
        // rusqlite refuses a text that is no UTF-8.
        let file = random_sql::file(seed, 200).replace("x'41ff'", "x'4142'");
        let statements: Vec<&str> = file
            .split_terminator("\n\n")
            .map(|record| record.split_once('\n').unwrap().1)
            .filter(|sql| !["BEGIN", "COMMIT", "ROLLBACK"].iter().any(|word| sql.starts_with(word)))
            .flat_map(|sql| sql.splitn(if sql.starts_with("DROP") { 2 } else { 1 }, "; "))
            .collect();
        let (schema, mut rest) = statements.split_at(11);
        let fixture = Fixture::new(seed == 4, &schema.join(";"));
        let mut plain = rusqlite::Connection::open_in_memory().unwrap();
        plain.execute_batch(&schema.join(";")).unwrap();
        let mut random = Random::new(seed);
        let mut failures = 0;
        while let Some(batch) = rest.split_off(..rest.len().min(random.between(1, 6) as usize)) {
            if batch.is_empty() {
                break;
            }
            let expected = play_on_sqlite(&mut plain, batch);
            assert_eq!(play_on_node(&fixture.db, batch), expected, "seed {seed}: {batch:#?}");
            failures += usize::from(expected.is_err());
        }
        assert!((1..40).contains(&failures), "seed {seed}: {failures} batches have failed");
    }
}
