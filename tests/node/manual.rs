//! The parts of programs in Rust that docs/clients.md shows run as they stand there.

use crate::migrations::start;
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
    let page = include_str!("../../docs/clients.md");
    let source = include_str!("manual.rs");
    for heading in ["\n## Rows and parameters in Rust", "\n## Migrations", "\n## Waiting for a commit"] {
        let (_, rest) = page.split_once(heading).unwrap().1.split_once("```rust,ignore\n").unwrap();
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
