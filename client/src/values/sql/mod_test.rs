//! Tests of the outline of SQL text.

use super::*;

#[test]
fn semicolons_in_texts_comments_and_triggers_end_no_statement() {
    for (sql, count) in [
        ("", 0),
        (" ; -- nothing; here\n /* ; */", 0),
        ("SELECT ';' AS \"a;b\", [c;d], `e;f` -- g;h", 1),
        ("SELECT 'it''s; one';", 1),
        ("SELECT 1; SELECT 2", 2),
        ("SELECT 1; -- the end", 1),
        ("CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; SELECT 1; END;", 1),
        ("CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END; SELECT 1", 2),
        ("EXPLAIN CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END; SELECT 1", 2),
        ("EXPLAIN QUERY PLAN CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END", 1),
        ("CREATE TABLE trigger (a); SELECT 1", 2),
        ("SELECT $a::b(;'), :c, @d(\"); SELECT 1", 2),
    ] {
        assert_eq!(outline(sql).statements, count, "{sql}");
    }
}

#[test]
fn typed_text_is_split_where_statements_end() {
    assert_eq!(split_first("SELECT ';'; SELECT 2"), Some(("SELECT ';';", " SELECT 2")));
    assert_eq!(split_first(" ; /* a; */ SELECT 1;"), Some((" ; /* a; */ SELECT 1;", "")));
    let trigger = "CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM b; END;";
    assert_eq!(split_first(trigger), Some((trigger, "")));
    for part in ["", "SELECT 1", "SELECT 1 -- ;", "SELECT ';", "; /* ; */", &trigger[..trigger.len() - 5]] {
        assert_eq!(split_first(part), None, "{part}");
    }
    assert_eq!(first_words("/* a */ begin immediate;"), ["BEGIN", "IMMEDIATE"]);
    assert_eq!(first_words("VALUES ('a')"), ["VALUES", ""]);
}

#[test]
fn only_statements_that_cannot_write_count_as_reads() {
    for sql in [
        "select 1",
        "SELECT replace(a, 'b', 'c') FROM d",
        "WITH a AS (SELECT 1) SELECT * FROM a",
        "WITH a (b) AS (SELECT (1)), replace AS (VALUES (2)) SELECT replace(b, 1, 2) FROM a",
        "EXPLAIN DELETE FROM a",
    ] {
        assert!(outline(sql).only_reads && outline(sql).yields_rows, "{sql}");
    }
    for sql in [
        "INSERT INTO a VALUES (1) RETURNING b",
        "WITH a AS (SELECT 1) DELETE FROM b WHERE c IN a",
        "WITH a (b) AS NOT MATERIALIZED (SELECT (1)) REPLACE INTO c SELECT b FROM a",
        "SELECT 1; DROP TABLE a",
        "PRAGMA user_version = 1",
    ] {
        assert!(!outline(sql).only_reads, "{sql}");
    }
    assert!(outline("INSERT INTO a VALUES (1) RETURNING b").returning);
    assert!(outline("PRAGMA user_version").yields_rows);
    assert!(!outline("PRAGMA main.user_version = 3").yields_rows);
    assert!(!outline("INSERT INTO a VALUES ('RETURNING')").returning);
}

#[test]
fn statements_that_begin_or_end_a_transaction_are_found_anywhere() {
    for sql in ["BEGIN", " /* a */ begin immediate", "INSERT INTO a VALUES (1); commit", "END", "ROLLBACK"] {
        assert_eq!(outline(sql).control, Control::Boundary, "{sql}");
    }
    for sql in ["SAVEPOINT a", "RELEASE a", "ROLLBACK TO a", "ROLLBACK TRANSACTION b TO a"] {
        assert_eq!(outline(sql).control, Control::Savepoint, "{sql}");
    }
    for sql in ["SELECT 'x; COMMIT'", "EXPLAIN COMMIT"] {
        assert_eq!(outline(sql).control, Control::None, "{sql}");
    }
}

#[test]
fn nothing_that_sqlite_skips_or_takes_for_a_name_hides_a_statement() {
    for sql in [
        "\u{feff}COMMIT",
        "; \u{feff}/* a */\u{feff} COMMIT",
        " \u{b}COMMIT",
        "CREATE TABLE trigger (a); COMMIT",
        "CREATE TABLE temp.trigger (a); COMMIT",
        "SELECT $a('); COMMIT; SELECT $a(')",
    ] {
        assert_eq!(outline(sql).control, Control::Boundary, "{sql:?}");
    }
    assert!(is_plain_begin("\u{feff}BEGIN"));
    assert_eq!(first_words("\u{feff}DROP \u{b}TABLE a"), ["DROP", "TABLE"]);
}

#[test]
fn each_statement_has_a_kind() {
    for (sql, kind) in [
        ("; begin immediate transaction;", SqlKind::Begin),
        ("END", SqlKind::Commit),
        ("-- done\ncommit", SqlKind::Commit),
        ("ROLLBACK", SqlKind::Rollback),
        ("ROLLBACK TO a", SqlKind::Other),
        ("WITH a AS (SELECT 1) DELETE FROM b", SqlKind::Change),
        ("EXPLAIN CREATE TEMP TABLE a (b)", SqlKind::Read),
        ("CREATE VIEW v AS SELECT temp.a FROM b temp", SqlKind::Other),
        (
            "CREATE TRIGGER IF NOT EXISTS temp.t AFTER INSERT ON a BEGIN SELECT 1; END",
            SqlKind::CreateTemporary,
        ),
        ("pragma main . \"Foreign_Keys\" ( 0 )", SqlKind::Setting),
        ("PRAGMA foreign_keys", SqlKind::Read),
        ("PRAGMA table_info(user_version)", SqlKind::Read),
        ("PRAGMA user_version = -1", SqlKind::Other),
        ("PRAGMA optimize", SqlKind::Other),
    ] {
        assert_eq!(outline(sql).kind, kind, "{sql}");
    }
    for (sql, is_plain) in
        [("BEGIN;", true), ("begin transaction a", true), ("BEGIN DEFERRED", false), ("BEGIN a", false)]
    {
        assert_eq!(is_plain_begin(sql), is_plain, "{sql}");
    }
    assert!(outline("SELECT Changes ( )").reads_changes);
    assert!(!outline("INSERT INTO changes (a) VALUES (1)").reads_changes);
}

#[test]
fn only_statements_without_rows_and_state_are_sent_together() {
    let sql = "DELETE FROM a; ; CREATE TABLE b (c);SELECT 1;DELETE FROM a;SAVEPOINT s;\
        PRAGMA query_only=1;UPDATE a SET b=1 --";
    let texts: Vec<&str> = pieces(sql).into_iter().map(|(text, _)| text).collect();
    assert_eq!(texts.concat(), sql);
    assert_eq!((texts[0], texts.len()), ("DELETE FROM a; ; CREATE TABLE b (c);", 6));
}

#[test]
fn settings_and_temporary_tables_stay_with_a_connection() {
    for sql in [
        "PRAGMA foreign_keys = OFF",
        "EXPLAIN PRAGMA foreign_keys = OFF",
        "EXPLAIN QUERY PLAN PRAGMA foreign_keys = OFF",
        "ATTACH '' AS a",
        "CREATE TEMP TABLE a (b)",
        "CREATE TEMPORARY VIEW a AS SELECT 1",
        "CREATE TABLE temp.a (b)",
        "CREATE TABLE IF NOT EXISTS \"Temp\" . a (b)",
        "CREATE VIRTUAL TABLE [temp].a USING fts5(b)",
        "CREATE VIEW `temp`.a AS SELECT 1",
        "CREATE TABLE 'temp'.a (b)",
        "ANALYZE temp",
    ] {
        assert!(outline(sql).keeps_state, "{sql}");
    }
    for sql in ["CREATE TABLE a (temp)", "CREATE TABLE temp (a)", "CREATE TABLE main.temp (a)", "ANALYZE"] {
        assert!(!outline(sql).keeps_state, "{sql}");
    }
}

#[test]
fn a_wildcard_is_no_count_and_no_product() {
    for sql in ["select * from t", "SELECT a,* FROM t", "SELECT t.* FROM t", "DELETE FROM t RETURNING *"] {
        assert!(has_wildcard(sql), "{sql}");
    }
    assert!(!has_wildcard("SELECT count(*), a * b, '*' /* c */ FROM t"));
}

#[test]
fn a_batch_reads_the_counters_of_its_connection_until_it_has_changed_rows() {
    use crate::values::OutgoingStatement;
    for (sql, expected) in [
        ("SELECT 1; SELECT changes()", true),
        ("INSERT INTO t VALUES (changes())", true),
        ("DELETE FROM t; SELECT changes()", false),
    ] {
        let parts: Vec<_> = statements(sql).map(OutgoingStatement::piece).collect();
        assert_eq!(OutgoingStatement::whole(&parts).outline.reads_changes, expected, "{sql}");
    }
}
