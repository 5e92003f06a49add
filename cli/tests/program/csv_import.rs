//! `.import` with a node: files as people save them, and rows that the table refuses.

use crate::sandbox::Sandbox;
use crate::shell::utf16;
use crate::{assert_ends, code, text};

const TABLE: &str = ".headers on\nSELECT * FROM t";

#[test]
fn a_file_has_the_same_rows_however_it_was_saved() {
    let sandbox = Sandbox::serving(&[]);
    let expected = "name|price\nZoë|2,5\na;b|\n";
    let mut forms = Vec::new();
    for (separator, end) in [(",", "\n"), (";", "\r\n"), ("\t", "\r"), ("|", "\n")] {
        let file = "name_price\nZoë_\"2,5\"\n\n\"a;b\"_\n".replace('_', separator).replace('\n', end);
        forms.extend([utf16(&file, u16::to_le_bytes), utf16(&file, u16::to_be_bytes)]);
        forms.push(format!("\u{feff}sep={separator}{end}{file}").into_bytes());
        forms.push(
            file.replace(end, &format!("{separator}{end}")).replace(&format!("{end}{separator}"), "").into(),
        );
        forms.push(file.trim_end_matches(end).into());
    }
    for (number, form) in forms.iter().enumerate() {
        sandbox.write("saved.csv", form);
        let script =
            format!(".import saved.csv t\n{TABLE}; DELETE FROM t;\n.import --skip 1 saved.csv t\n{TABLE}");
        assert_eq!(sandbox.rows(&format!("db{number}"), script), expected.repeat(2), "{number}");
    }
}

#[test]
fn an_ambiguous_file_imports_nothing_until_the_option_of_the_message_settles_it() {
    let sandbox = Sandbox::serving(&[]);
    // More rows than one transaction has.
    let rows = "1,a\n".repeat(6000);
    for (number, (above, last, line, option, expected)) in [
        ("", &b"2,K\xf6ln"[..], 6002, "--encoding windows-1252", "Köln"),
        ("", b"2,\"open", 6002, "--quotes none", "\"open"),
        ("", b"2,\"a \\\"b\\\"\"", 6002, "--quotes backslash", "a \"b\""),
        ("Report\n\n", b"2,b", 1, "--skip 2", "b"),
    ]
    .into_iter()
    .enumerate()
    {
        let database = format!("db{number}");
        sandbox.write("a.csv", [format!("{above}id,note\n{rows}").as_bytes(), last].concat());
        let output = sandbox.shell(&database, ".import a.csv t");
        let has_cause = text(&output).contains(&format!("a.csv:{line}: ")) && text(&output).contains(option);
        assert!(code(&output) == 1 && has_cause, "{}", text(&output));
        let script = format!(".import {option} a.csv t\nSELECT count(*), max(id), note FROM t");
        assert_eq!(sandbox.rows(&database, script), format!("6001|2|{expected}\n"));
    }
}

#[test]
fn a_pipe_is_imported_up_to_its_first_problem() {
    let sandbox = Sandbox::serving(&[]);
    let output = sandbox.shell_after(r"printf 'a\n1\n2\n\377\n3\n' |", "app", Some(".import /dev/stdin t"));
    assert_ends(&output, 1, "/dev/stdin:4: ");
    assert_eq!(sandbox.rows("app", TABLE), "a\n1\n2\n");
}

#[test]
fn a_row_with_surplus_values_is_rejected_unless_they_are_empty() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.write("a.csv", "id,note\n1,a\n2,b,c\n3,d,,\n4,e\n5,f\n");
    let output = sandbox.shell("app", ".import a.csv t");
    assert_ends(&output, 1, "a.csv:3: not imported: 3 values for 2 columns");
    assert_ends(&output, 1, "1 row of a.csv was not imported");
    assert_eq!(sandbox.rows("app", "SELECT group_concat(id) FROM t"), "1,3,4,5\n");
}

#[test]
fn empty_lines_count_as_in_sqlite3() {
    let sandbox = Sandbox::serving(&[]);
    for (number, (file, before)) in [
        ("note\na\n\nb\n\n", ".import --csv"),
        ("Report\n\n\"the\nnote\",id\n1,a\n", ".import --csv --skip 2"),
        ("Report\n\n\"the\nnote\",id\n1,a\n", "CREATE TABLE t (a, b);\n.import --csv --skip 3"),
        ("a,b;c\n1,2;3\n", ".separator ;\n.import"),
    ]
    .into_iter()
    .enumerate()
    {
        sandbox.write("a.csv", file);
        sandbox
            .assert_as_in_sqlite3(&format!("db{number}"), &format!("{before} a.csv t\n.mode quote\n{TABLE}"));
    }
}

#[test]
fn each_row_that_the_table_accepts_is_imported_once() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.write(
        "a.csv",
        (1..=40).map(|id| format!("{id},{}\r\n", if id % 16 == 7 { 0 } else { id })).collect::<String>(),
    );
    let trigger = |time: &str, action: &str| {
        format!(
            "CREATE TABLE t (id, n); CREATE TRIGGER no {time} INSERT ON t WHEN new.n = '0' \
             BEGIN SELECT raise({action}, 'zero'); END;"
        )
    };
    let unique = |action| {
        format!("CREATE TABLE t (id, n UNIQUE ON CONFLICT {action}); INSERT INTO t(n) VALUES ('0');")
    };
    for (number, (schema, count, state)) in [
        (trigger("BEFORE", "FAIL"), 37, "not imported"),
        (trigger("AFTER", "FAIL"), 40, "imported, but a trigger failed"),
        (trigger("AFTER", "ABORT"), 37, "not imported"),
        (trigger("AFTER", "ROLLBACK"), 37, "not imported"),
        (unique("FAIL"), 37, "not imported"),
        (unique("ROLLBACK"), 37, "not imported"),
    ]
    .into_iter()
    .enumerate()
    {
        let database = format!("db{number}");
        let output = sandbox.shell(&database, format!("{schema}\n.import a.csv t"));
        let is_reported =
            [7, 23, 39].iter().all(|line| text(&output).contains(&format!("a.csv:{line}: {state}: ")));
        assert!(code(&output) == 1 && is_reported && text(&output).lines().count() == 5, "{}", text(&output));
        let counts = sandbox.rows(&database, "SELECT count(id), count(DISTINCT id) FROM t");
        assert_eq!(counts, format!("{count}|{count}\n"), "{schema}");
    }
}

#[test]
fn a_deferred_foreign_key_may_refer_to_a_much_later_row() {
    let sandbox = Sandbox::serving(&[]);
    // Without the index, SQLite scans the table for each new row while a reference is unresolved.
    let schema =
        "CREATE TABLE t (id INTEGER PRIMARY KEY, boss INT REFERENCES t DEFERRABLE INITIALLY DEFERRED);
         CREATE INDEX bosses ON t (boss)";
    sandbox.rows("app", schema);
    let file = |boss: u32| (1..=6000).map(|id| format!("{id},{boss}\n")).collect::<String>();
    sandbox.write("a.csv", file(6001));
    let refusal = text(&sandbox.shell("app", ".import a.csv t"));
    assert!(refusal.contains("FOREIGN KEY") && refusal.contains("from line 1 on are missing"), "{refusal}");
    sandbox.write("a.csv", file(6000));
    assert_eq!(sandbox.rows("app", ".import a.csv t\nSELECT count(*) FROM t"), "6000\n");
}

#[test]
fn rows_go_into_the_transaction_and_the_temporary_tables_of_the_user() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.write("a.csv", "1,a\n2,b\n");
    let script = "CREATE TEMP TABLE t (a, b);\n.import a.csv t\nBEGIN;\n.import a.csv t\n\
                  SELECT count(*) FROM t;\nROLLBACK;\n.import --schema temp a.csv u\n\
                  SELECT count(*) FROM t, temp.u;";
    assert_eq!(sandbox.rows("app", script), "4\n2\n");
    assert_eq!(sandbox.rows("app", ".tables"), "");
}

#[test]
fn a_space_before_a_quote_is_named_as_the_cause() {
    let sandbox = Sandbox::serving(&[]);
    for file in ["a, b\n1, \"x, y\"\n", "a; b\n1; \"x \"\"z\"\"; y\"\n"] {
        sandbox.write("a.csv", file);
        assert_ends(&sandbox.shell("app", ".import a.csv t"), 1, "a.csv:2: a space stands before a quote");
    }
    sandbox.write("a.csv", "a,b,c\n1, \"x\",\"y, z\"\n");
    assert_eq!(sandbox.rows("app", ".import a.csv t\nSELECT * FROM t"), "1| \"x\"|y, z\n");
}
