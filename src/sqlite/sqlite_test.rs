use std::ffi::CString;

use super::*;

/// A connection to an ordinary database file, through SQLite's own VFS.
pub(super) fn connection() -> (tempfile::TempDir, SqliteConnection) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("test.db");
    std::fs::write(&path, b"").unwrap();
    let file = CString::new(path.to_str().unwrap()).unwrap();
    let connection = SqliteConnection::open(&file, c"unix", None).unwrap();
    (directory, connection)
}

fn prepare(connection: &SqliteConnection, sql: &str) -> SqliteStatement {
    connection.prepare(sql.as_bytes()).unwrap().statement.unwrap()
}

fn first(connection: &SqliteConnection, sql: &str) -> i64 {
    let mut statement = prepare(connection, sql);
    assert_eq!(statement.step().unwrap(), SqliteStep::Row);
    match statement.value(0).unwrap() {
        SqliteValue::Integer(value) => value,
        other => panic!("{other:?}"),
    }
}

#[test]
fn this_process_has_a_sqlite_that_is_new_enough_and_has_mutexes() {
    initialize().unwrap();
    assert_eq!(threading(), Threading::PerConnection);
    assert!(version_number() >= VERSION_NUMBER_MIN as u32);
}

#[test]
fn a_file_that_does_not_exist_gives_sqlites_own_error() {
    let error = SqliteConnection::open(c"/nonexistent/x.db", c"unix", None).unwrap_err();
    assert_eq!(error.primary_code(), ffi::SQLITE_CANTOPEN);
    assert_eq!(error.message, "unable to open database file");
    let error = SqliteConnection::open(c"x.db", c"no such vfs", None).unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (ffi::SQLITE_ERROR, "no such vfs: no such vfs"));
}

#[test]
fn the_tail_starts_right_after_the_first_statement() {
    let (_directory, connection) = connection();
    let sql = b"SELECT 1; SELECT 2";
    assert_eq!(connection.prepare(sql).unwrap().tail_offset, 9);
    assert_eq!(connection.prepare(&sql[9..]).unwrap().tail_offset, 9);
    let nothing = connection.prepare(b" -- only a comment").unwrap();
    assert!(nothing.statement.is_none());
    assert_eq!(nothing.tail_offset, 18);
    assert!(connection.prepare(b"").unwrap().statement.is_none());
    let with_nul = connection.prepare(b"SELECT 1\0 garbage").unwrap();
    assert!(with_nul.statement.is_some());
    assert_eq!(with_nul.tail_offset, 8);
}

#[test]
fn every_kind_of_value_goes_in_and_comes_out() {
    let (_directory, connection) = connection();
    let mut statement = prepare(&connection, "SELECT ?, ?, ?, ?, ?, ?, ?");
    let values = [
        SqliteValue::Null,
        SqliteValue::Integer(i64::MIN),
        SqliteValue::Real(-0.5),
        SqliteValue::Text(b"t\xffx"),
        SqliteValue::Blob(b"\0b"),
        SqliteValue::Text(b""),
        SqliteValue::Blob(b""),
    ];
    assert_eq!(statement.parameter_count(), values.len());
    for _ in 0..2 {
        for (i, value) in values.iter().enumerate() {
            statement.bind(i + 1, *value).unwrap();
        }
        assert_eq!(statement.step().unwrap(), SqliteStep::Row);
        assert_eq!(statement.column_count(), values.len());
        for (i, value) in values.iter().enumerate() {
            assert_eq!(statement.value(i).unwrap(), *value);
        }
        assert_eq!(statement.value(99).unwrap(), SqliteValue::Null);
        assert_eq!(statement.step().unwrap(), SqliteStep::Done);
        statement.reset();
    }
    assert_eq!(statement.bind(8, SqliteValue::Null).unwrap_err().code, ffi::SQLITE_RANGE);
    assert_eq!(statement.bind(0, SqliteValue::Null).unwrap_err().code, ffi::SQLITE_RANGE);
    statement.clear_bindings();
    statement.step().unwrap();
    assert_eq!(statement.value(1).unwrap(), SqliteValue::Null);
}

#[test]
fn columns_have_names_and_declared_types() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t(a DATETIME, b)").unwrap();
    let statement = prepare(&connection, "SELECT a, b AS other, 1 FROM t");
    let names: Vec<_> = (0..3).map(|i| statement.column_name(i).unwrap()).collect();
    assert_eq!(names, [&b"a"[..], b"other", b"1"]);
    let types: Vec<_> = (0..3).map(|i| statement.column_decltype(i).unwrap()).collect();
    assert_eq!(types, [Some(b"DATETIME".to_vec()), None, None]);
}

#[test]
fn errors_carry_the_extended_code_and_the_text() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t(a UNIQUE, b REFERENCES t(a)); INSERT INTO t VALUES(1, 1)").unwrap();
    let error = connection.execute(b"INSERT INTO t VALUES(1, 1)").unwrap_err();
    assert_eq!(error.code, ffi::SQLITE_CONSTRAINT_UNIQUE);
    assert_eq!(error.message, "UNIQUE constraint failed: t.a");
    assert_eq!(connection.last_error(), error);
    let error = connection.execute(b"INSERT INTO t VALUES(2, 7)").unwrap_err();
    assert_eq!(error.code, ffi::SQLITE_CONSTRAINT_FOREIGNKEY, "foreign keys must be on");
    let error = connection.prepare(b"SELEC").unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (ffi::SQLITE_ERROR, "near \"SELEC\": syntax error"));
}

#[test]
fn transactions_changes_and_row_ids_are_reported() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t(a INTEGER PRIMARY KEY)").unwrap();
    assert!(connection.autocommit());
    assert_eq!(connection.transaction_state(), SqliteTransactionState::None);
    connection.execute(b"BEGIN; SELECT * FROM t").unwrap();
    assert!(!connection.autocommit());
    assert_eq!(connection.transaction_state(), SqliteTransactionState::Read);
    connection.execute(b"INSERT INTO t VALUES(5), (9)").unwrap();
    assert_eq!(connection.transaction_state(), SqliteTransactionState::Write);
    assert_eq!((connection.changes(), connection.last_insert_rowid()), (2, 9));
    connection.execute(b"COMMIT").unwrap();
    assert_eq!(connection.transaction_state(), SqliteTransactionState::None);
}

#[test]
fn statements_that_may_write_are_told_from_those_that_only_read() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t(a)").unwrap();
    for sql in ["SELECT * FROM t", "BEGIN", "COMMIT", "PRAGMA user_version", "PRAGMA table_info(t)"] {
        assert!(!prepare(&connection, sql).writes(), "{sql}");
    }
    for sql in [
        "INSERT INTO t VALUES(1)",
        "BEGIN IMMEDIATE",
        "VACUUM",
        "PRAGMA optimize",
        "pragma OPTIMIZE(2)",
        "SELECT * FROM pragma_optimize",
        "SELECT (SELECT count(*) FROM Pragma_Optimize(2)) FROM t",
    ] {
        assert!(prepare(&connection, sql).writes(), "{sql}");
    }
}

#[test]
fn pragmas_and_attach_cannot_change_what_replication_depends_on() {
    let (directory, connection) = connection();
    let outside = directory.path().join("outside.db");
    let denied = [
        format!("ATTACH '{}' AS x", outside.display()),
        "ATTACH ':memory:' AS x".into(),
        "ATTACH 'a' || 'b' AS x".into(),
        "ATTACH ? AS x".into(),
        format!("VACUUM INTO '{}'", outside.display()),
        "PRAGMA journal_mode = DELETE".into(),
        "PRAGMA main.Journal_Mode(OFF)".into(),
        "PRAGMA page_size = 8192".into(),
        "PRAGMA wal_autocheckpoint = 10".into(),
        "PRAGMA synchronous = FULL".into(),
        "PRAGMA wal_checkpoint".into(),
        "PRAGMA wal_checkpoint(TRUNCATE)".into(),
        "PRAGMA busy_timeout".into(),
        "PRAGMA read_uncommitted".into(),
        "PRAGMA locking_mode".into(),
        "PRAGMA locking_mode = EXCLUSIVE".into(),
        "PRAGMA hard_heap_limit = 100000".into(),
        "PRAGMA main.Soft_Heap_Limit(1)".into(),
        "PRAGMA temp_store_directory = '/'".into(),
        "PRAGMA data_store_directory = '/'".into(),
    ];
    for sql in &denied {
        assert_eq!(connection.execute(sql.as_bytes()).unwrap_err().code, ffi::SQLITE_AUTH, "{sql}");
    }
    assert!(!outside.exists());
    for sql in ["PRAGMA journal_mode", "PRAGMA page_size", "PRAGMA synchronous", "PRAGMA wal_autocheckpoint"]
    {
        connection.execute(sql.as_bytes()).unwrap();
    }
    connection.execute(b"PRAGMA threads = 2; PRAGMA temp_store_directory").unwrap();
    assert_eq!(first(&connection, "PRAGMA threads"), 2);
    connection.execute(b"ATTACH '' AS x; CREATE TABLE x.t(a); DETACH x; VACUUM").unwrap();
    assert_eq!(first(&connection, "PRAGMA synchronous"), 0);
}

#[test]
fn the_progress_hook_interrupts_and_its_panic_reaches_the_caller() {
    let (_directory, connection) = connection();
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    connection.set_progress_hook(100, |_| true);
    assert_eq!(prepare(&connection, endless).step().unwrap_err().code, ffi::SQLITE_INTERRUPT);
    connection.set_progress_hook(100, |_| panic!("from the hook"));
    let mut statement = prepare(&connection, endless);
    let payload = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| statement.step())).unwrap_err();
    assert_eq!(*payload.downcast_ref::<&str>().unwrap(), "from the hook");
    connection.clear_progress_hook();
    statement.reset();
    assert_eq!(first(&connection, "SELECT 7"), 7);
}

/// Moves the first call of the hook through each statement, up to the call after the statement's end.
#[test]
fn an_interrupted_statement_has_never_taken_effect() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t (a UNIQUE)").unwrap();
    for (before, sql, after) in [
        ("", "INSERT INTO t VALUES (1)", "COMMIT"),
        ("", "INSERT OR FAIL INTO t VALUES (1), (1)", "COMMIT"),
        ("BEGIN", "INSERT INTO t VALUES (1)", "COMMIT"),
        ("BEGIN; INSERT INTO t VALUES (1)", "COMMIT", "ROLLBACK"),
        ("SAVEPOINT s; INSERT INTO t VALUES (1)", "RELEASE s", "ROLLBACK"),
    ] {
        let (mut runs_with_call, mut interruptions) = (0, 0);
        for opcodes in 1..60 {
            connection.execute(format!("DELETE FROM t; {before}").as_bytes()).unwrap();
            let mut statement = prepare(&connection, sql);
            let (report_call, calls) = std::sync::mpsc::channel();
            connection.set_progress_hook(opcodes, move |_| report_call.send(()).is_ok());
            let was_interrupted = statement.step().is_err_and(|error| error.code == ffi::SQLITE_INTERRUPT);
            connection.clear_progress_hook();
            if !connection.autocommit() {
                connection.execute(after.as_bytes()).unwrap();
            }
            let has_row = first(&connection, "SELECT count(*) FROM t") == 1;
            assert_ne!(was_interrupted, has_row, "{before}; {sql}: hook after {opcodes} opcodes");
            interruptions += usize::from(was_interrupted);
            runs_with_call += usize::from(calls.try_recv().is_ok());
        }
        assert!((1..59).contains(&runs_with_call), "{sql}: the hook was called in {runs_with_call} runs");
        // Old releases of SQLite, such as 3.34 and 3.36, call the hook only after the end of a COMMIT or
        // RELEASE, so these statements cannot be interrupted there.
        if sql.starts_with("INSERT") || version_number() >= 3_040_000 {
            assert!(interruptions > 0, "{sql} was never interrupted");
        }
    }
}

#[test]
fn the_progress_hook_also_interrupts_the_compilation_of_a_statement() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t (x); CREATE VIEW v0 AS SELECT 1 AS x").unwrap();
    for n in 1..=8 {
        let inner = format!("v{}", n - 1);
        let view = format!("CREATE VIEW v{n} AS SELECT x FROM {inner} WHERE x IN (SELECT x FROM {inner})");
        connection.execute(view.as_bytes()).unwrap();
    }
    let long = b"SELECT x FROM v8";
    connection.set_progress_hook(i32::MAX, |_| true);
    assert_eq!(connection.prepare(long).unwrap_err().code, ffi::SQLITE_INTERRUPT);
    // SQLite reports the refusal of a function with another code than that of a table.
    let functions = format!("SELECT {}1", "abs(1) + ".repeat(100));
    assert_eq!(connection.prepare(functions.as_bytes()).unwrap_err().code, ffi::SQLITE_INTERRUPT);
    assert_eq!(connection.prepare(b"SELECT").unwrap_err().code, ffi::SQLITE_ERROR);
    connection.set_progress_hook(i32::MAX, |_| panic!("from the hook"));
    let compiled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| connection.prepare(long)));
    assert_eq!(*compiled.unwrap_err().downcast_ref::<&str>().unwrap(), "from the hook");
    connection.clear_progress_hook();

    // SQLite compiles a statement again when the schema has changed.
    let mut statement = prepare(&connection, "SELECT x FROM t");
    connection.execute(b"DROP TABLE t; CREATE VIEW t AS SELECT x FROM v8").unwrap();
    connection.set_progress_hook(i32::MAX, |_| true);
    assert_eq!(statement.step().unwrap_err().code, ffi::SQLITE_INTERRUPT);
}

#[test]
fn a_statement_keeps_its_connection_open_and_moves_between_threads() {
    let (_directory, connection) = connection();
    connection.execute(b"CREATE TABLE t(a); INSERT INTO t VALUES(1), (2)").unwrap();
    let mut statement = prepare(&connection, "SELECT a FROM t");
    assert_eq!(statement.step().unwrap(), SqliteStep::Row);
    drop(connection);
    let second = std::thread::spawn(move || {
        assert_eq!(statement.step().unwrap(), SqliteStep::Row);
        matches!(statement.value(0).unwrap(), SqliteValue::Integer(2))
    });
    assert!(second.join().unwrap());
}

#[test]
fn tokenizers_have_no_address_and_the_schema_table_is_written_only_with_a_permission() {
    let (_directory, connection) = connection();
    for sql in ["SELECT fts3_tokenizer('simple')", "SELECT fts3_tokenizer(?)", "SELECT fts3_tokenizer(?, ?)"]
    {
        let error = connection.prepare(sql.as_bytes()).unwrap_err();
        assert_eq!(error.message, "no such function: fts3_tokenizer", "{sql}");
    }
    connection
        .execute(b"CREATE VIRTUAL TABLE f USING fts4(x, tokenize=porter); INSERT INTO f VALUES('a')")
        .unwrap();
    for sql in ["PRAGMA writable_schema = ON", "PRAGMA main.Writable_Schema(2)", "PRAGMA schema_version = 7"]
    {
        let error = connection.execute(sql.as_bytes()).unwrap_err();
        assert!(error.code == ffi::SQLITE_AUTH && error.message.contains("admin"), "{sql}: {error}");
    }
    connection.execute(b"PRAGMA writable_schema = OFF; PRAGMA schema_version").unwrap();
    for sql in ["DELETE FROM sqlite_schema", "DELETE FROM f_content", "SELECT load_extension('x')"] {
        assert!(connection.execute(sql.as_bytes()).is_err(), "{sql}");
    }
    assert_eq!(first(&connection, "SELECT count(*) FROM f WHERE f MATCH 'a'"), 1);
    connection.set_may_write_schema(true).unwrap();
    connection
        .execute(b"DELETE FROM f_content; PRAGMA writable_schema = ON; DELETE FROM sqlite_schema")
        .unwrap();
    assert!(connection.execute(b"SELECT fts3_tokenizer('simple')").is_err());
}

#[test]
fn json_functions_create_what_sqlite_creates_up_to_a_bound() {
    let (_directory, connection) = connection();
    connection
        .execute(b"CREATE TABLE t(a, b AS (json_set(a, '$.g', 1))); INSERT INTO t(a) VALUES('{}')")
        .unwrap();
    connection.execute(b"CREATE INDEX i ON t(json_insert(a, '$.x', 1))").unwrap();
    let texts = [
        ("json_set('{\"a\":1}', '$.a', 2, '$.b', json('[1, 2]'))", r#"{"a":2,"b":[1,2]}"#),
        ("json_set('{}', '$.a', '[1]')", r#"{"a":"[1]"}"#),
        ("json_insert('[1]', '$[1]', json_array(2, 'x'), '$[0]', 9)", r#"[1,[2,"x"]]"#),
        (
            "json_array(json_set('{}', '$.a', 1.5), json_insert('{}', '$.b', NULL))",
            r#"[{"a":1.5},{"b":null}]"#,
        ),
        ("json_set('{}')", "{}"),
        ("coalesce(json_set(NULL, '$.a', 1), 'NULL')", "NULL"),
        ("(SELECT b FROM t)", r#"{"g":1}"#),
    ];
    for (sql, expected) in texts {
        let mut statement = prepare(&connection, &format!("SELECT {sql}"));
        assert_eq!(statement.step().unwrap(), SqliteStep::Row, "{sql}");
        assert_eq!(statement.value(0).unwrap(), SqliteValue::Text(expected.as_bytes()), "{sql}");
    }
    let fails = |sql: &str| prepare(&connection, sql).step().unwrap_err().message;
    let path = |steps: usize, step: &str| format!("'$' || replace(hex(zeroblob({steps})), '00', '{step}')");
    for function in ["json_set", "json_insert"] {
        for step in [".a", "[0]"] {
            let sql = format!("SELECT {function}('{{}}', {}, 1)", path(400_000, step));
            assert_eq!(fails(&sql), "JSON path has too many steps", "{sql}");
        }
    }
    assert_eq!(fails("SELECT json_set('{}', '$.a')"), "json_set() needs an odd number of arguments");
    assert_eq!(fails("SELECT json_set('{', '$.a', 1)"), "malformed JSON");
    assert!(fails("SELECT json_set('{}', 'a', 1)").contains("JSON path"), "a path that is none");
}

#[test]
fn a_forgotten_schema_is_read_again_and_all_other_state_of_the_connection_stays() {
    for (setting, value) in [("writable_schema", 1), ("query_only", 1), ("foreign_keys", 0)] {
        let (_directory, connection) = connection();
        connection.set_may_write_schema(true).unwrap();
        let attach: String = (0..9).map(|number| format!("ATTACH '' AS a{number};")).collect();
        let script = format!(
            "CREATE TABLE t(old); CREATE TEMP TABLE kept AS SELECT 7; {attach} PRAGMA writable_schema = ON;
             UPDATE sqlite_master SET sql = 'CREATE TABLE t(new)'; PRAGMA {setting} = {value}; BEGIN"
        );
        connection.execute(script.as_bytes()).unwrap();
        // Old versions must keep the last place free.
        let _ = connection.execute(b"ATTACH '' AS last");
        let mut old = prepare(&connection, "SELECT old FROM t");
        connection.inner.forget_schema().unwrap();
        assert_eq!(old.step().unwrap_err().message, "no such column: old");
        assert_eq!(first(&connection, "SELECT count(new) FROM t"), 0);
        assert_eq!(first(&connection, "SELECT * FROM kept"), 7);
        assert_eq!(first(&connection, &format!("PRAGMA {setting}")), value);
        assert!(!connection.autocommit());
    }
}
