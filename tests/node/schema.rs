//! Large schemas, and schemas that clients write themselves with `writable_schema`.

use crate::support::*;
use rusqlite::ffi::SQLITE_CONSTRAINT_NOTNULL;

fn joined(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect::<Vec<_>>().join(separator)
}

fn assert_too_deep(client: &mut RawClient, sql: &str) {
    let failure = client.exec(sql).unwrap_err();
    assert!(
        failure.code == result_code::ERROR && failure.message.contains("nested too deeply"),
        "{failure:?}"
    );
}

/// Operators that make a link of a chain as deep as SQLite allows.
fn sum() -> String {
    "+1".repeat(900)
}

#[test]
fn wide_statements_and_schemas_have_no_limit() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let columns = joined(60, ", ", |n| format!("coalesce(a, {n}) AS column_{n}"));
    let views = joined(300, ";", |n| format!("CREATE VIEW report{n} AS SELECT {columns} FROM t"));
    client.exec(&format!("BEGIN; CREATE TABLE t(a); INSERT INTO t VALUES (7); {views}; COMMIT")).unwrap();
    client.exec("ALTER TABLE t ADD b; DROP VIEW report1; CREATE VIEW report1 AS SELECT 1; VACUUM").unwrap();
    assert_eq!(client.integer("SELECT column_60 FROM report300"), 7);

    let tables = joined(200, ", ", |n| format!("c{n} AS (SELECT a + 1 AS a FROM c{})", n - 1));
    let ids = joined(50_000, ",", |n| n.to_string());
    let query = format!("WITH c0 AS (SELECT 0 AS a), {tables} SELECT a FROM c200 WHERE a IN ({ids})");
    assert_eq!(client.integer(&query), 200);

    let generated = joined(100, ", ", |n| format!("g{n} AS (g{} + 1)", n - 1));
    let plain = joined(900, ", ", |n| format!("measurement_{n} REAL NOT NULL DEFAULT 0"));
    client.exec(&format!("CREATE TABLE w(g0, {generated}, {plain}); INSERT INTO w(g0) VALUES (0)")).unwrap();
    client.exec("ALTER TABLE w ADD COLUMN more AS (g100 + 1)").unwrap();
    assert_eq!(client.integer("SELECT more FROM w"), 101);
}

#[test]
fn the_statement_that_makes_a_chain_too_deep_is_undone_and_the_longest_chain_can_be_used() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let sum = sum();
    client.exec("CREATE TABLE v0(x); CREATE TABLE t(c0); BEGIN; INSERT INTO v0 VALUES (0)").unwrap();
    let view = |n: usize| format!("CREATE VIEW v{n} AS SELECT x{sum} AS x FROM v{}", n - 1);
    let column = |n: usize| format!("ALTER TABLE t ADD COLUMN c{n} AS (c{}{sum})", n - 1);
    let views = (1..200).find(|n| client.exec(&view(*n)).is_err()).unwrap();
    let columns = (1..200).find(|n| client.exec(&column(*n)).is_err()).unwrap();
    assert_too_deep(&mut client, &view(views));
    client.exec("INSERT INTO t VALUES (0); COMMIT").unwrap();
    assert_too_deep(&mut client, &column(columns));
    let mut other = node.open("test.db");
    assert_eq!(other.integer(&format!("SELECT x FROM v{}", views - 1)), 900 * (views as i64 - 1));
    assert_eq!(other.integer(&format!("SELECT c{} FROM t", columns - 1)), 900 * (columns as i64 - 1));
    assert_eq!(other.integer("SELECT count(*) FROM sqlite_master WHERE type = 'view'"), views as i64 - 1);
    // Two chains that are short enough must not be joined either.
    client.exec(&format!("DROP VIEW v2; {}; {}", view(views), view(views + 1))).unwrap();
    assert_too_deep(&mut client, &view(2));
}

#[test]
fn a_column_is_changed_as_the_manual_of_alter_table_describes_it() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut other = node.open("test.db");
    client.exec("CREATE TABLE t(a NOT NULL)").unwrap();
    assert_eq!(other.exec("INSERT INTO t VALUES (NULL)").unwrap_err().code, SQLITE_CONSTRAINT_NOTNULL as u64);
    let script = "BEGIN; PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE t(a)';
                  PRAGMA schema_version = 77; PRAGMA writable_schema = OFF; COMMIT";
    client.exec(script).unwrap();
    assert_eq!(other.integer("PRAGMA schema_version"), 77);
    other.exec("INSERT INTO t VALUES (NULL)").unwrap();
    client.exec("INSERT INTO t VALUES (NULL)").unwrap();
    let rename = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE t(b)'";
    client.exec(&format!("{rename}; PRAGMA writable_schema = RESET")).unwrap();
    assert_eq!(client.integer("SELECT count(*) FROM t WHERE b IS NULL"), 2);
}

#[test]
fn a_full_text_table_is_loaded_as_in_a_dump_of_sqlite3() {
    let node = lone_node();
    let mut source = node.open("source.db");
    source.exec("CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('one two'), ('three')").unwrap();
    let mut dump =
        "BEGIN; PRAGMA writable_schema=ON; INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)
                    VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts5(a)');"
            .to_owned();
    for (table, columns) in [
        ("data", "id block"),
        ("idx", "segid term pgno"),
        ("content", "id c0"),
        ("docsize", "id sz"),
        ("config", "k v"),
    ] {
        dump += &source.text(&format!("SELECT sql || ';' FROM sqlite_master WHERE name = 'f_{table}'"));
        let values = columns.split(' ').map(|name| format!("quote({name})")).collect::<Vec<_>>();
        let insert = format!("'INSERT INTO f_{table} VALUES(' || {} || ');'", values.join(" || ',' || "));
        dump += &source.text(&format!("SELECT group_concat({insert}, '') FROM f_{table}"));
    }
    dump += "CREATE TABLE t(a); CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO f VALUES (new.a); END;";
    node.open("test.db").exec(&format!("{dump} PRAGMA writable_schema=OFF; COMMIT")).unwrap();
    let mut client = node.open("test.db");
    client.exec("INSERT INTO t VALUES ('two more'); INSERT INTO f(f) VALUES ('integrity-check')").unwrap();
    assert_eq!(client.integer("SELECT count(*) FROM f('two')"), 2);
}

#[test]
fn deep_definitions_cannot_be_written_into_the_schema_table() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let sum = sum();
    client.exec("CREATE TABLE t(x); CREATE TABLE v0(x); PRAGMA writable_schema = ON").unwrap();
    let chain = |kind: &str, sql: &str| {
        format!(
            "SELECT '{kind}', 'v' || i, 'v' || i, 0, {sql} FROM (WITH RECURSIVE n(i) AS
             (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) SELECT i FROM n)"
        )
    };
    let view = format!("printf('CREATE VIEW v%d AS SELECT x{sum} AS x FROM \"V%d\"', i, i - 1)");
    let views = chain("view", &view);
    let columns = joined(100, ", ", |n| format!("c{n} AS (c{}{sum})", n - 1));
    let collations = "replace(hex(zeroblob(200000)), '00', ' COLLATE binary')";
    let mut statements = vec![
        format!("INSERT INTO sqlite_master {views}"),
        format!("REPLACE INTO temp.sqlite_master {views}"),
        format!("INSERT INTO sqlite_schema {}", chain("index", &format!("CAST({view} AS BLOB)"))),
        format!("UPDATE sqlite_master SET sql = 'CREATE TABLE t(c0, {columns})' WHERE name = 't'"),
        format!("UPDATE sqlite_master SET sql = 'CREATE TABLE t(x CHECK (x' || {collations} || '))'"),
    ];
    if client.query("DELETE FROM t RETURNING x").is_ok() {
        statements.push(format!("INSERT INTO sqlite_master {views} RETURNING 1"));
    }
    for (begin, end) in [("", ""), ("BEGIN; INSERT INTO t VALUES (1)", "COMMIT")] {
        client.exec(begin).unwrap();
        for sql in &statements {
            assert!(client.exec(sql).is_err());
            let failure = client.query(sql).unwrap_err();
            assert!(failure.message.contains("nested too deeply"), "{}: {failure:?}", &sql[..40]);
        }
        client.exec(end).unwrap();
    }
    let trigger = format!("CREATE TRIGGER g AFTER INSERT ON v0 BEGIN INSERT INTO sqlite_master {views}; END");
    assert_eq!(
        client.exec(&format!("{trigger}; INSERT INTO v0 VALUES (1)")).unwrap_err().code,
        result_code::AUTH
    );
    let mut other = node.open("test.db");
    assert_eq!(other.integer("SELECT count(*) FROM sqlite_master WHERE length(sql) < 100"), 2);
    assert_eq!(other.integer("SELECT count(*) FROM sqlite_master"), 3);
    assert_eq!(other.integer("SELECT count(*) FROM t"), 1);
}

#[test]
fn views_whose_rows_were_deleted_do_not_continue_a_chain_in_the_cache_of_a_connection() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let sum = sum();
    client.exec("BEGIN; CREATE TABLE v0(x); PRAGMA writable_schema = ON").unwrap();
    for n in 1..=30 {
        client.exec(&format!("CREATE VIEW v{n} AS SELECT x{sum} AS x FROM v{}", n - 1)).unwrap();
        client.exec("DELETE FROM sqlite_master WHERE type = 'view'").unwrap();
    }
    let failure = client.query("SELECT x FROM v30").unwrap_err();
    assert!(failure.message.starts_with("no such table"), "{failure:?}");
}

#[test]
fn a_malformed_schema_can_be_repaired_on_a_new_connection() {
    let node = lone_node();
    let write = |sql: &str| format!("PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = '{sql}'");
    let script = format!("CREATE TABLE t(a); INSERT INTO t VALUES (7); {}", write("CREATE TABLE t(a"));
    node.open("test.db").exec(&script).unwrap();
    let mut client = node.open("test.db");
    let failure = client.query("SELECT a FROM t").unwrap_err();
    assert!(
        failure.code == result_code::CORRUPT && failure.message.starts_with("malformed database schema"),
        "{failure:?}"
    );
    client.exec(&write("CREATE TABLE t(a)")).unwrap();
    assert_eq!(node.open("test.db").integer("SELECT a FROM t"), 7);
}

#[test]
fn asking_for_the_journal_mode_wal_succeeds_and_waits_for_no_writer() {
    let node = lone_node();
    let mut client = node.open("test.db");
    let mut writer = node.open("test.db");
    client.exec("PRAGMA journal_mode=WAL; CREATE TABLE t(a)").unwrap();
    writer.exec("BEGIN IMMEDIATE").unwrap();
    for sql in ["PRAGMA journal_mode=WAL", "pragma main.Journal_Mode('wal')"] {
        client.exec(sql).unwrap();
        assert_eq!(client.text(sql), "wal");
        assert_eq!(writer.text(sql), "wal");
    }
    assert_eq!(client.exec("PRAGMA journal_mode=DELETE").unwrap_err().code, result_code::AUTH);
}
