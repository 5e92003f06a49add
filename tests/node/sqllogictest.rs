//! Runs the same SQL on our nodes and on plain SQLite. Each statement must have the same result on both:
//! rows with their types and column names, the last insert id and the number of changed rows, or the code and
//! text of the error.
//!
//! The statements come from files in the format of SQLite's sqllogictest collection. `random_sql.rs` writes
//! some. `SQLLOGICTEST_DIR=` plays all `*.test` files below a directory instead, and `SQLLOGICTEST_NODES=`
//! sets the number of nodes. The results in the files are not used, because they are
//! rounded and sorted.
//!
//! The crate `sqllogictest` cannot read the collection. It refuses a comment after a condition, and it gives
//! the condition of a `halt` to the next statement.

use crate::random_sql;
use crate::support::*;
use bytes::BytesMut;
use dqlite::internals::wire::request::PreparedStatementBody;
use dqlite::internals::wire::rows::{RowsEnd, RowsStep};
use dqlite::internals::wire::tuple::{Schema, WireParams, WireValue};
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::types::ValueRef;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Network latency that the nodes assume. Elections begin after 15 times as long, so a busy machine causes
/// none.
const LATENCY_MS: u64 = 200;
/// Statements that are sent at once. The requests of so many fit into the buffers of the sockets, so sending
/// never waits for a node that waits for its results to be read.
const PIPELINE: usize = 50;
/// Differences that are printed; the others are only counted.
const PRINTED_MAX: usize = 100;
/// Files that are generated unless `SQLLOGICTEST_SEEDS=` says otherwise, and the statements of each.
const SEEDS: u64 = 6;
const STATEMENTS: usize = 500;

/// Statement of a file.
#[derive(Debug, PartialEq)]
struct Record<'a> {
    line: usize,
    sql: &'a str,
    is_query: bool,
}

impl Record<'_> {
    /// Whether the statement is prepared first: every second one, if its text has no other statement.
    fn is_prepared(&self) -> bool {
        !self.sql.trim_end_matches(';').contains(';') && self.sql.len().is_multiple_of(2)
    }

    /// Returns the requests that run the statement. A prepared statement gets the lowest free id, which is 0.
    fn requests(&self) -> Vec<Request> {
        let db = 0;
        let statement = 0;
        let schema = Schema::V1;
        if !self.is_prepared() {
            return vec![if self.is_query { query_sql(self.sql) } else { exec_sql(self.sql) }];
        }
        let bound = PreparedStatementBody { db, statement, schema, params: WireParams::none() };
        vec![
            Request::Prepare { db: db.into(), sql: self.sql.to_owned().into(), schema },
            if self.is_query { Request::Query(bound) } else { Request::Exec(bound) },
            Request::Finalize { db, statement },
        ]
    }
}

/// Reads the statements of a file that are meant for SQLite. Records have empty lines between them, and
/// consist of conditions (`onlyif mysql`), a command (`statement ok`, `query II rowsort`, `halt`), the SQL
/// text, and for queries a line `----` and the results.
fn records(text: &str) -> Vec<Record<'_>> {
    let mut records = Vec::new();
    let mut line = 1;
    for block in text.split("\n\n") {
        let mut rest = block;
        let mut number = line;
        let mut is_skipped = false;
        line += block.matches('\n').count() + 2;
        while !rest.is_empty() {
            let (command, after) = rest.split_once('\n').unwrap_or((rest, ""));
            rest = after;
            number += 1;
            let mut words = command.split_whitespace();
            match words.next() {
                Some("onlyif") => is_skipped |= words.next() != Some("sqlite"),
                Some("skipif") => is_skipped |= words.next() == Some("sqlite"),
                Some("halt") if !is_skipped => return records,
                Some(kind @ ("statement" | "query")) => {
                    let end = rest.find("\n----").unwrap_or(rest.len());
                    let sql = rest[..end].trim_end();
                    if !is_skipped {
                        records.push(Record { line: number, sql, is_query: kind == "query" });
                    }
                    break;
                }
                _ => {}
            }
        }
    }
    records
}

#[test]
fn files_of_the_collection_are_read_with_their_conditions() {
    let text = "# comment\nhash-threshold 8\n\nonlyif mysql # why\nhalt\n\n\
        statement ok\nCREATE TABLE t(a)\n\n\
        skipif sqlite\nstatement ok\nnothing\n\nonlyif sqlite\nquery I rowsort\nSELECT a\nFROM t\n----\n1\n\n\
        halt\n\nstatement ok\nnothing\n";
    let create = Record { line: 8, sql: "CREATE TABLE t(a)", is_query: false };
    assert_eq!(records(text), [create, Record { line: 16, sql: "SELECT a\nFROM t", is_query: true }]);
}

/// Result of a statement.
#[derive(Debug, PartialEq)]
enum Outcome {
    Done { last_insert_id: i64, rows_affected: u64 },
    Rows { columns: Vec<String>, rows: Vec<Vec<Cell>> },
    Refused { code: u64, message: String },
}

fn string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Connection to the leader.
struct Replicated(RawClient);

impl Replicated {
    /// Sends several statements at once: on a busy machine, every answer that is waited for takes long.
    fn send(&mut self, records: &[Record<'_>]) {
        let mut out = BytesMut::new();
        for record in records {
            record.requests().iter().for_each(|request| request.encode(&mut out).unwrap());
        }
        self.0.stream.write_all(&out).unwrap();
    }

    /// Receives the result of the next statement.
    fn receive(&mut self, record: &Record<'_>) -> Outcome {
        let outcome = if record.is_prepared() {
            let prepared = self.0.receive();
            let outcome = self.receive_result();
            let finalized = self.0.receive();
            prepared.and(outcome).and_then(|outcome| finalized.map(|_| outcome))
        } else {
            self.receive_result()
        };
        outcome.unwrap_or_else(|Failure { code, message }| Outcome::Refused { code, message })
    }

    fn receive_result(&mut self) -> Result<Outcome, Failure> {
        let mut columns = Vec::new();
        let mut all = Vec::new();
        loop {
            let mut rows = match self.0.receive()? {
                Response::Rows(rows) => rows,
                Response::Result(done) => {
                    let last_insert_id = done.last_insert_id;
                    let rows_affected = done.rows_affected;
                    return Ok(Outcome::Done { last_insert_id, rows_affected });
                }
                other => panic!("{other:?}"),
            };
            columns.clear();
            columns.extend(rows.columns.iter().map(|name| string(name)));
            loop {
                let mut row = Vec::new();
                match rows.step(&mut row).unwrap() {
                    RowsStep::Row => all.push(row),
                    RowsStep::End(RowsEnd::Part) => break,
                    RowsStep::End(RowsEnd::Done) => return Ok(Outcome::Rows { columns, rows: all }),
                }
            }
        }
    }
}

/// Runs a query, or one or more other statements, on plain SQLite.
fn run_plain(plain: &rusqlite::Connection, sql: &str, is_query: bool) -> Outcome {
    let run = || {
        let mut columns = Vec::new();
        let mut rows = Vec::new();
        let mut batch = rusqlite::Batch::new(plain, sql);
        while let Some(mut statement) = batch.next()? {
            columns = statement.column_names().into_iter().map(str::to_owned).collect();
            let mut found = statement.query([])?;
            while let Some(row) = found.next()? {
                rows.push((0..columns.len()).map(|i| row.get_ref(i).map(cell)).collect::<Result<_, _>>()?);
            }
        }
        Ok(Outcome::Rows { columns, rows })
    };
    match run() {
        Ok(outcome) if is_query => outcome,
        Ok(_) => Outcome::Done { last_insert_id: plain.last_insert_rowid(), rows_affected: plain.changes() },
        Err(error) => refused(error),
    }
}

fn refused(error: rusqlite::Error) -> Outcome {
    let (code, message) = match error {
        rusqlite::Error::SqliteFailure(error, message) => (error.extended_code, message),
        other => panic!("{other}"),
    };
    Outcome::Refused { code: code as u64, message: message.unwrap_or_default() }
}

fn cell(value: ValueRef<'_>) -> Cell {
    match value {
        ValueRef::Null => WireValue::Null,
        ValueRef::Integer(n) => WireValue::Integer(n),
        ValueRef::Real(x) => WireValue::Float(x),
        ValueRef::Text(text) => WireValue::Text(text.to_vec().into()),
        ValueRef::Blob(blob) => WireValue::Blob(blob.to_vec().into()),
    }
}

#[derive(Debug, Default)]
struct Totals {
    statements: usize,
    queries: usize,
    rows: usize,
    refused: usize,
    differences: usize,
}

impl Totals {
    /// Plays a file on an empty database of its own.
    fn play(&mut self, file: &Path, leader: &TestNode) {
        let bytes = std::fs::read(file).unwrap();
        let text = string(&bytes).replace("\r\n", "\n");
        let mut replicated = Replicated(leader.open(&file.to_string_lossy()));
        let plain = rusqlite::Connection::open_in_memory().unwrap();
        for records in records(&text).chunks(PIPELINE) {
            replicated.send(records);
            for record in records {
                let ours = replicated.receive(record);
                let plain = run_plain(&plain, record.sql, record.is_query);
                self.compare(&format!("{}:{}: {}", file.display(), record.line, record.sql), ours, plain);
            }
        }
    }

    fn compare(&mut self, statement: &str, ours: Outcome, plain: Outcome) {
        match &plain {
            Outcome::Done { .. } => self.statements += 1,
            Outcome::Rows { rows, .. } => {
                self.queries += 1;
                self.rows += rows.len();
            }
            Outcome::Refused { .. } => self.refused += 1,
        }
        if ours != plain {
            self.differences += 1;
            if self.differences <= PRINTED_MAX {
                println!("{statement}\n    plain {plain:?}\n    ours  {ours:?}");
            }
        }
    }
}

/// Adds the `*.test` files below a directory, in the order of their names.
fn find(directory: &Path, files: &mut Vec<PathBuf>) {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            find(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "test") {
            files.push(path);
        }
    }
}

/// Returns a setting from the environment. An empty one counts as none.
fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Plays the files below a directory, and demands that no result differs.
fn play_all(directory: &Path) -> Totals {
    let size = setting("SQLLOGICTEST_NODES").map_or(1, |size| size.parse().unwrap());
    let mut files = Vec::new();
    find(directory, &mut files);

    let mut nodes = Cluster::builder().latency_ms(LATENCY_MS).start(&vec![VOTER; size]);
    let begin = Instant::now();
    let mut totals = Totals::default();
    for file in &files {
        totals.play(file, &nodes[0]);
        println!("{} s, {}: {totals:?}", begin.elapsed().as_secs(), file.display());
    }
    nodes.iter_mut().for_each(TestNode::stop);
    println!("sqllogictest: {} files on {size} nodes: {totals:?}", files.len());
    assert!(totals.queries > 0 && totals.statements > 0, "{} has no statements", directory.display());
    assert_eq!(totals.differences, 0, "statements with other results than those of plain SQLite");
    totals
}

#[test]
fn every_statement_has_the_result_of_plain_sqlite() {
    if let Some(directory) = setting("SQLLOGICTEST_DIR") {
        play_all(Path::new(&directory));
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let number = |name, default| setting(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = number("SEED", 1);
    for seed in first..first + number("SQLLOGICTEST_SEEDS", SEEDS) {
        let file = directory.path().join(format!("seed-{seed}.test"));
        std::fs::write(file, random_sql::file(seed, STATEMENTS)).unwrap();
    }
    let totals = play_all(directory.path());
    // Empty results and syntax errors would be equal on both sides, and prove nothing.
    assert!(totals.rows > 5 * totals.queries, "{totals:?}");
    assert!((1..(totals.queries + totals.statements) / 8).contains(&totals.refused), "{totals:?}");
}
