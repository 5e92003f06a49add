//! The Rust fragments of docs/guide/clients.md and docs/reference/clients.md run as they stand there.

use crate::migrations::start;
use crate::support::*;
use dqlite::{Error, Watch, blocking, named_params, params};

fn migrations(db: &blocking::Database) -> Result<(), Error> {
    db.migrate(&[
        (1, "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT)"),
        (2, "ALTER TABLE people ADD age INTEGER; CREATE INDEX by_age ON people (age)"),
    ])?;
    Ok(())
}

fn rows(db: &blocking::Database) -> Result<(i64, Option<i64>), Error> {
    let count: i64 = db.query_one("SELECT count(*) FROM people", params![])?;
    let sql = "SELECT age FROM people WHERE name = :name";
    let age: Option<i64> = db.query_optional(sql, named_params! { ":name": "Ada" })?;
    Ok((count, age))
}

fn transfer(db: &blocking::Database) -> Result<(), Box<dyn std::error::Error>> {
    db.transaction(|tx| -> Result<(), Box<dyn std::error::Error>> {
        let balance: i64 = tx.query_one("SELECT balance FROM accounts WHERE id = ?", params![1])?;
        if balance < 5 {
            return Err("the balance is too low".into());
        }
        tx.execute("UPDATE accounts SET balance = balance - 5 WHERE id = ?", params![1])?;
        tx.execute("UPDATE accounts SET balance = balance + 5 WHERE id = ?", params![2])?;
        Ok(())
    })?;
    Ok(())
}

fn waiting(db: &blocking::Database) -> Result<(), Error> {
    let mut watch = Watch::new();
    loop {
        db.changed(&mut watch)?; // the first call returns at once
        let names: Vec<String> = db.query_as("SELECT name FROM people", params![])?;
        println!("{names:?}");
    }
}

#[test]
fn the_examples_for_migrations_rows_and_waiting_run() {
    let guide = include_str!("../../docs/guide/clients.md");
    let page = [guide, include_str!("../../docs/reference/clients.md")].concat();
    let source = include_str!("manual.rs");
    for heading in
        ["Rows and parameters in Rust", "Transactions in Rust", "Migrations", "Waiting for a commit"]
    {
        let (_, section) = page.split_once(&format!("\n## {heading}")).unwrap();
        let (_, rest) = section.split_once("```rust,ignore\n").unwrap();
        let lines = rest.lines().take_while(|line| *line != "```");
        assert!(source.contains(&lines.map(|line| format!("    {line}\n")).collect::<String>()), "{heading}");
    }
    let (_node, db) = start();
    migrations(&db).unwrap();
    db.execute("INSERT INTO people VALUES (1, 'Ada', 36)", params![]).unwrap();
    assert_eq!(rows(&db).unwrap(), (1, Some(36)));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| waiting(&db));
        db.execute("DROP TABLE people", params![]).unwrap();
        assert!(waiter.join().unwrap().unwrap_err().to_string().contains("no such table"));
    });
}

#[test]
fn a_function_is_one_transaction_and_runs_again_after_a_change_of_the_leader() {
    let mut cluster = Cluster::of(3);
    let db = blocking::Database::new(cluster.client().build().database("app")).unwrap();
    db.execute_batch("CREATE TABLE accounts (id, balance); INSERT INTO accounts VALUES (1, 7), (2, 0)")
        .unwrap();
    let balances = || db.query_as::<i64>("SELECT balance FROM accounts ORDER BY id", params![]).unwrap();
    transfer(&db).unwrap();
    assert_eq!(transfer(&db).unwrap_err().to_string(), "the balance is too low");
    assert_eq!(balances(), [2, 5]);
    let raise =
        |tx: &mut blocking::Transaction| tx.execute("UPDATE accounts SET balance = balance + 1", params![]);
    assert_error(db.transaction(|tx| raise(tx).and_then(|_| tx.execute("wrong", params![]))), "syntax error");
    assert_eq!(balances(), [2, 5]);
    let mut runs = 0;
    let retried = db.transaction(|tx| {
        runs += 1;
        raise(tx)?;
        if runs == 1 {
            cluster.stop_leader();
        }
        raise(tx)
    });
    assert_eq!(retried.unwrap().rows_affected, 2);
    assert!(runs > 1);
    assert_eq!(balances(), [4, 7]);
}
