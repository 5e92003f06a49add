//! SQL that is harmless on a SQLite file, and must lose no data on a node: a transaction in one text that
//! fails, a table rebuild without a pragma, and values that C dqlite's protocol changes.
//!
//! A `lone_node` has the defaults of the C API, and an `own_node` those of the Rust API and `dqlite serve`.

use crate::support::*;
use bytes::{Bytes, BytesMut};
use dqlite::Node;
use dqlite::internals::wire::tuple::WireValue;
use std::io::Write;

const TABLES: &str = "CREATE TABLE t (n UNIQUE); INSERT INTO t VALUES (0); \
    CREATE TABLE late (n REFERENCES t (n) DEFERRABLE INITIALLY DEFERRED)";
const ROWS: &str = "SELECT group_concat(n) FROM (SELECT n FROM t ORDER BY n)";
const TRIGGER: &str = "CREATE TRIGGER r AFTER DELETE ON t BEGIN SELECT CASE 1 WHEN 1 THEN 1 END; END";

/// The texts that fail, each with whether its transaction must be rolled back. `GOOD` stands for an INSERT
/// that succeeds, and `BAD` for one that violates a constraint.
const FAILING_TEXTS: [(&str, bool); 22] = [
    ("BEGIN; GOOD; BAD; COMMIT", true),
    ("begin immediate; GOOD; BAD;; /* ; */ end transaction;", true),
    ("BEGIN; GOOD; BAD; ROLLBACK", true),
    ("BEGIN; GOOD; nonsense; COMMIT", true),
    ("BEGIN; GOOD; INSERT INTO missing VALUES (1); COMMIT; BEGIN", true),
    ("BEGIN; GOOD; COMMIT nonsense", true),
    ("BEGIN; GOOD; INSERT INTO late VALUES (9); COMMIT", true),
    ("BEGIN; GOOD; BAD; TRIGGER; END", true),
    ("BEGIN; GOOD; CREATE TRIGGER malformed; COMMIT", true),
    ("BEGIN; GOOD; COMMIT; BEGIN; DELETE FROM t WHERE n = 1; BAD; COMMIT", true),
    ("SAVEPOINT a; GOOD; BAD; RELEASE SAVEPOINT \"A\"", true),
    ("SAVEPOINT a; GOOD; INSERT INTO late VALUES (9); RELEASE a", true),
    ("SAVEPOINT a; GOOD; BAD; COMMIT", true),
    ("SAVEPOINT a; SAVEPOINT b; SAVEPOINT a; GOOD; BAD; ROLLBACK TO b; RELEASE a", true),
    ("BEGIN; GOOD; BAD", false),
    ("BEGIN; COMMIT; BEGIN; GOOD; BAD", false),
    ("BEGIN; GOOD; BAD; TRIGGER; EXPLAIN COMMIT; SELECT ';COMMIT' -- ; COMMIT", false),
    ("BEGIN; SAVEPOINT a; GOOD; BAD; RELEASE a", false),
    ("SAVEPOINT a; GOOD; BAD; ROLLBACK TRANSACTION TO a", false),
    ("SAVEPOINT a; SAVEPOINT b; GOOD; BAD; RELEASE b", false),
    ("SAVEPOINT a; SAVEPOINT a; GOOD; BAD; RELEASE a", false),
    ("GOOD; BAD; BEGIN; COMMIT", false),
];

fn own_node() -> (TestNode, Node) {
    let host = TestNode::new(1);
    let node = host.builder().start_blocking().unwrap();
    (host, node)
}

fn expand(text: &str) -> String {
    let text = text.replace("GOOD", "INSERT INTO t VALUES (1)").replace("BAD", "INSERT INTO t VALUES (0)");
    text.replace("TRIGGER;", &format!("{TRIGGER};"))
}

fn plain_sqlite(schema: &str) -> rusqlite::Connection {
    let plain = rusqlite::Connection::open_in_memory().unwrap();
    plain.execute_batch(&format!("PRAGMA foreign_keys = ON; {schema}")).unwrap();
    plain
}

#[test]
fn a_failed_text_is_rolled_back_if_it_would_have_ended_its_own_transaction_and_is_as_in_sqlite_otherwise() {
    let node = lone_node();
    for (number, (text, is_rolled_back)) in FAILING_TEXTS.into_iter().enumerate() {
        let text = expand(text);
        let plain = plain_sqlite(TABLES);
        plain.execute_batch(&text).unwrap_err();
        if is_rolled_back {
            plain.execute_batch("ROLLBACK").unwrap();
        }
        let commits = plain.execute_batch("COMMIT").is_ok();
        let rows: String = plain.query_row(ROWS, [], |row| row.get(0)).unwrap();

        let mut driver = node.open(&format!("driver{number}"));
        driver.exec(TABLES).unwrap();
        driver.exec(&text).unwrap_err();
        assert_eq!((driver.exec("COMMIT").is_ok(), driver.text(ROWS)), (commits, rows.clone()), "{text}");

        // Our own client sends the statements of such a text one by one.
        let mut own = node.blocking(&format!("own{number}")).connection();
        own.execute_batch(TABLES).unwrap();
        own.execute_batch(&text).unwrap_err();
        assert_eq!(own.execute_batch("COMMIT").is_ok(), commits, "{text}");
        assert_eq!(own.query_as::<String>(ROWS, []).unwrap(), [rows], "{text}");
    }
}

#[test]
fn a_failed_text_frees_the_write_lock_and_later_writes_are_committed() {
    let node = lone_node();
    let mut pooled = node.open("app");
    pooled.exec(TABLES).unwrap();
    pooled.exec(&expand("BEGIN IMMEDIATE; GOOD; BAD; COMMIT")).unwrap_err();
    node.open("app").exec("INSERT INTO t VALUES (2)").unwrap();
    pooled.exec("INSERT INTO t VALUES (3)").unwrap();
    assert_eq!(node.open("app").text(ROWS), "0,2,3");
    assert!(pooled.exec("ROLLBACK").is_err(), "only the statement after the failure may be a ROLLBACK");
}

#[test]
fn a_failed_text_leaves_the_transaction_of_an_earlier_request_open() {
    let node = lone_node();
    let mut driver = node.open("app");
    driver.exec(&format!("{TABLES}; BEGIN")).unwrap();
    driver.exec(&expand("SAVEPOINT a; GOOD; BAD; RELEASE a; COMMIT")).unwrap_err();
    driver.exec("COMMIT").unwrap();
    assert_eq!(driver.text(ROWS), "0,1");
}

#[test]
fn one_rollback_succeeds_after_a_failed_text_in_every_kind_of_request() {
    let node = lone_node();
    let mut driver = node.open("app");
    driver.exec(TABLES).unwrap();
    let text = expand("BEGIN; GOOD; BAD; COMMIT");
    for way in 0..3 {
        driver.exec(&text).unwrap_err();
        let mut roll_back = || match way {
            0 => driver.exec("rollback transaction").is_ok(),
            1 => driver.query("ROLLBACK").is_ok(),
            _ => {
                let statement = driver.prepare("ROLLBACK");
                driver.call(Request::Exec(prepared(statement))).is_ok()
            }
        };
        assert_eq!([roll_back(), roll_back()], [true, false], "{way}");
    }
    let mut own = node.blocking("app").connection();
    own.execute_batch(&text).unwrap_err();
    assert_eq!([(); 2].map(|()| own.execute("ROLLBACK", []).is_ok()), [true, false]);
}

/// Returns a schema in which one row of the table `child` refers to the table `parent`.
fn family(reference: &str, value: &str) -> String {
    format!(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE); \
         INSERT INTO parent VALUES (1, 'a'), (2, '7'); \
         CREATE TABLE child (n REFERENCES {reference}); INSERT INTO child VALUES ({value})"
    )
}

#[test]
fn a_drop_is_refused_exactly_if_foreign_keys_would_make_sqlite_change_another_table() {
    let cascade = family("parent ON DELETE CASCADE", "1");
    let tree = "CREATE TABLE child (n); CREATE TABLE parent (id PRIMARY KEY, up REFERENCES parent ON DELETE \
                CASCADE); INSERT INTO parent VALUES (1, NULL), (2, 1)";
    let odd = "CREATE TABLE [o\"d'd] (a, b, PRIMARY KEY (b, a)) WITHOUT ROWID; CREATE TABLE child (n, m, \
               FOREIGN KEY (n, m) REFERENCES [O\"D'D] ON DELETE CASCADE); \
               INSERT INTO [o\"d'd] VALUES (1, 2); INSERT INTO child VALUES (2, 1)";
    let audit = "CREATE TRIGGER r AFTER DELETE ON PARENT BEGIN INSERT INTO child VALUES (old.id); END";
    let cases = [
        (cascade.clone(), "parent", true),
        (cascade.clone(), "IF EXISTS Main . 'PARENT';", true),
        (family("parent (name) ON DELETE SET NULL", "'A'"), "parent", true),
        (family("PARENT ON DELETE SET DEFAULT", "'2'"), "parent", true),
        (odd.into(), "\"o\"\"d'd\"", true),
        (cascade.replace("CREATE", "CREATE TEMP"), "parent", true),
        (format!("{tree}; {audit}"), "parent", true),
        (tree.into(), "parent", false),
        (format!("{cascade}; CREATE TEMP TABLE parent (n)"), "parent", false),
        (cascade.clone(), "IF EXISTS missing", false),
        (format!("{cascade}; DELETE FROM child"), "parent", false),
        (family("parent ON DELETE CASCADE", "NULL"), "parent", false),
        (family("parent ON UPDATE CASCADE", "1"), "parent", false),
    ];
    let (host, _node) = own_node();
    let children = "SELECT count(*) || '/' || count(n) FROM child";
    for (number, (schema, table, changes)) in cases.into_iter().enumerate() {
        let drop = format!("DROP TABLE {table}");
        let plain = plain_sqlite(&schema);
        let read = || plain.query_row(children, [], |row| row.get::<_, String>(0)).unwrap();
        let before = read();
        let succeeds = plain.execute_batch(&drop).is_ok();
        assert_eq!(read() != before, changes, "{schema}; {drop}");

        let mut driver = host.open(&format!("db{number}"));
        driver.exec(&schema).unwrap();
        let result = driver.exec(&drop);
        let is_refused = result.as_ref().is_err_and(|error| error.message.contains("foreign_keys=OFF"));
        assert_eq!((is_refused, result.is_ok()), (changes, succeeds && !changes), "{schema}: {result:?}");
        assert_eq!(driver.text(children), before, "{schema}; {drop}");
    }
}

#[test]
fn only_a_pragma_that_takes_effect_or_the_c_api_allows_a_cascading_drop() {
    let schema = family("parent ON DELETE CASCADE", "1");
    let (host, _node) = own_node();
    let c_node = lone_node();
    for (number, (node, before, is_dropped, children)) in [
        (&host, "PRAGMA foreign_keys = OFF", true, 1),
        (&host, "PRAGMA foreign_keys = ON", true, 0),
        (&host, "BEGIN; PRAGMA foreign_keys = OFF", false, 1),
        (&host, "BEGIN; PRAGMA foreign_keys = ON", false, 1),
        (&host, "BEGIN IMMEDIATE; PRAGMA defer_foreign_keys = ON", false, 1),
        (&c_node, "", true, 0),
    ]
    .into_iter()
    .enumerate()
    {
        let mut driver = node.open(&format!("db{number}"));
        driver.prepare("PRAGMA foreign_keys = ON");
        driver.exec(&format!("{schema}; {before}")).unwrap();
        assert_eq!(driver.exec("DROP TABLE parent").is_ok(), is_dropped, "{before}");
        assert_eq!(driver.integer("SELECT count(*) FROM child"), children, "{before}");
    }
}

#[test]
fn a_cascading_drop_is_refused_in_every_kind_of_request() {
    let (host, _node) = own_node();
    let drop = "DROP TABLE IF EXISTS parent";
    let mut driver = host.open("app");
    let prepared_before_the_table = driver.prepare(drop);
    host.open("app").exec(&family("parent ON DELETE CASCADE", "1")).unwrap();
    let refusal = driver.call(Request::Exec(prepared(prepared_before_the_table))).unwrap_err();
    assert!(refusal.message.ends_with("ON DELETE in the table child"), "{refusal:?}");
    assert_eq!(driver.query(drop).unwrap_err(), refusal);
    assert_eq!(driver.exec(&format!("BEGIN; {drop}; COMMIT")).unwrap_err(), refusal);
    assert_error(host.blocking("app").commit(dqlite::Batch::new().statement(drop, [])), &refusal.message);
    driver.exec("INSERT INTO child VALUES (2)").unwrap();
    assert_eq!(host.open("app").integer("SELECT count(*) FROM child"), 2);
}

#[test]
fn null_and_the_empty_date_keep_their_types_except_under_the_c_api() {
    let (host, _node) = own_node();
    let rows = |node: &TestNode| {
        let mut driver = node.open("app");
        driver.exec("CREATE TABLE t (b BOOLEAN, d DATETIME)").unwrap();
        driver.exec("INSERT INTO t VALUES (NULL, ''), (0, NULL), (1, '2020-01-02')").unwrap();
        driver.query("SELECT * FROM t").unwrap().concat()
    };
    let date = |text: &'static str| WireValue::Iso8601(Bytes::from(text));
    let [no, yes] = [0, 1].map(WireValue::Boolean);
    let empty = WireValue::Text(Bytes::new());
    assert_eq!(rows(&host), [Cell::Null, empty, no.clone(), Cell::Null, yes.clone(), date("2020-01-02")]);
    assert_eq!(rows(&lone_node()), [no.clone(), date(""), no, date(""), yes, date("2020-01-02")]);
}

/// Executes `sql` with one text parameter as go-dqlite does, which does not look for a NUL in the text.
fn exec_like_go(driver: &mut RawClient, sql: &str, text: &str) -> Result<Response, Failure> {
    let mut frame = BytesMut::new();
    exec_sql(sql).encode(&mut frame).unwrap();
    frame.extend_from_slice(&[1, 3, 0, 0, 0, 0, 0, 0]);
    frame.extend_from_slice(text.as_bytes());
    frame.resize((frame.len() + 1).next_multiple_of(8), 0);
    let words = frame.len() as u32 / 8 - 1;
    frame[..4].copy_from_slice(&words.to_le_bytes());
    // Schema 0 has a count of one byte.
    frame[5] = 0;
    driver.stream.write_all(&frame)?;
    driver.receive()
}

#[test]
fn a_text_is_not_cut_and_a_parameter_is_not_invented_except_under_the_c_api() {
    let (host, _node) = own_node();
    for (node, rows) in [(&host, "whole"), (&lone_node(), "whole,a,1234567,a,-,-")] {
        let is_lenient = rows != "whole";
        let mut driver = node.open("app");
        driver.exec("CREATE TABLE t (v)").unwrap();
        let insert = "INSERT INTO t VALUES (?)";
        exec_like_go(&mut driver, insert, "whole").unwrap();
        let statement = driver.prepare(insert);
        let results = [
            exec_like_go(&mut driver, insert, "a\0b").is_ok(),
            exec_like_go(&mut driver, insert, "1234567\0b").is_ok(),
            driver.query("INSERT INTO t VALUES ('a') RETURNING v || char(0) || 'b'").is_ok(),
            driver.exec_with("INSERT INTO t VALUES (?2)", &[WireValue::Integer(1)]).is_ok(),
            driver.call(Request::Exec(prepared(statement))).is_ok(),
            driver.query("SELECT ?").is_ok(),
        ];
        assert_eq!(results, [is_lenient; 6]);
        assert_eq!(driver.text("SELECT group_concat(ifnull(v, '-')) FROM t"), rows);
        let whole = node.blocking("app").query_as::<String>("SELECT ? || 'b'", dqlite::params!["a\0"]);
        assert_eq!(whole.unwrap(), ["a\0b"], "our own client has exact values");
    }
}
