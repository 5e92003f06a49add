//! The SQL shell with a node: scripts, commands and formats. sqlite3 says what is right.

use std::fs;
use std::process::{Command, Output};

use crate::sandbox::Sandbox;
use crate::{assert_ends, code, run_on_a_terminal, text};

impl Sandbox {
    /// Runs a program with a script as its standard input.
    pub fn feed(&self, command: &mut Command, script: impl AsRef<[u8]>) -> Output {
        self.write("input", script);
        let input = fs::File::open(self.path("input")).unwrap();
        command.current_dir(self.path("")).stdin(input).output().unwrap()
    }

    pub fn shell(&self, database: &str, script: impl AsRef<[u8]>) -> Output {
        self.feed(&mut self.client(&[], &[database]), script)
    }

    /// Runs the shell with a shell command in front of it, which ends with a pipe or with `exec`.
    pub fn shell_after(&self, before: &str, database: &str, argument: Option<&str>) -> Output {
        let mut command = self.command(&["sh", "-c", &format!("{before} \"$@\""), "sh"]);
        command.args(["-s", &self.server.address, database]).args(argument).output().unwrap()
    }

    pub fn sqlite3(&self, database: &str, script: impl AsRef<[u8]>) -> Output {
        let arguments = ["-bail", "-init", "/dev/null", "-cmd", "PRAGMA foreign_keys=ON", database];
        self.feed(Command::new("sqlite3").args(arguments), script)
    }

    /// Returns the output of a script that must succeed without a message.
    #[track_caller]
    pub fn rows(&self, database: &str, script: impl AsRef<[u8]>) -> String {
        let output = self.shell(database, script);
        assert!(output.status.success() && output.stderr.is_empty(), "{}", text(&output));
        text(&output)
    }

    /// Checks that a script has the exit code and the output that it has in sqlite3.
    #[track_caller]
    pub fn assert_as_in_sqlite3(&self, database: &str, script: &str) {
        let ours = self.shell(database, script);
        let theirs = self.sqlite3(database, script);
        let result = |output: &Output| (code(output), String::from_utf8_lossy(&output.stdout).into_owned());
        assert_eq!(result(&ours), result(&theirs), "{script}\n{}", text(&ours));
    }
}

pub fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
}

#[test]
fn scripts_do_what_they_do_in_sqlite3() {
    let sandbox = Sandbox::serving(&[]);
    let schema =
        "CREATE TABLE shelf (id INTEGER PRIMARY KEY, name); INSERT INTO shelf VALUES (1, 'a'), (2, 'A');
        CREATE TABLE book (shelf REFERENCES shelf ON DELETE CASCADE); INSERT INTO book VALUES (1), (2);";
    let scripts = [
        "PRAGMA main.foreign_keys = OFF;\nDELETE FROM shelf;",
        "PRAGMA case_sensitive_like = ON;\nDELETE FROM shelf WHERE name LIKE 'a';",
        "PRAGMA query_only = ON;\nDELETE FROM book;",
        "INSERT INTO shelf(name) VALUES ('b');\nINSERT INTO book VALUES (last_insert_rowid());
         SELECT changes();",
        "CREATE TEMP TABLE book AS SELECT * FROM main.book;\nDELETE FROM book;\nSELECT count(*) FROM book;",
        "SAVEPOINT a;\nDELETE FROM book WHERE shelf = 1;\nSAVEPOINT b;\nDELETE FROM book;
         ROLLBACK TO b;\nRELEASE a;",
        "BEGIN\nDELETE FROM book;\nCOMMIT;",
        "BEGIN;\nDELETE FROM book;\nCOMMIT\nSELECT 1;",
        "BEGIN;\nSAVEPOINT a;\nROLLBACK a;\nDELETE FROM book;",
        "BEGIN;\nDELETE FROM book;\nINSERT OR ROLLBACK INTO shelf VALUES (1, 'c');\nDELETE FROM shelf;",
        "# a remark\nCREATE TRIGGER t AFTER DELETE ON book BEGIN\nSELECT CASE 1 WHEN 1 THEN ';' END;\n\
         UPDATE shelf SET name = 'x\n.quit\n'; END; DELETE FROM book -- all",
    ];
    for (number, script) in scripts.iter().enumerate() {
        for step in [schema, script, "SELECT * FROM shelf; SELECT * FROM book;"] {
            sandbox.assert_as_in_sqlite3(&format!("db{number}"), step);
        }
    }
}

#[test]
fn a_transaction_that_ends_with_its_script_is_reported() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.rows("app", "CREATE TABLE t (a UNIQUE)");
    for (end, expected) in [
        ("", 0),
        (".quit", 0),
        (".open other", 0),
        ("SELEC;", 1),
        ("INSERT OR ROLLBACK INTO t VALUES (1);", 1),
    ] {
        for begin in ["BEGIN", "SAVEPOINT a"] {
            let output = sandbox.shell("app", format!("{begin};\nINSERT INTO t VALUES (1);\n{end}"));
            assert_eq!((code(&output), text(&output).matches("rolled back").count()), (expected, 1), "{end}");
            assert_eq!(sandbox.rows("app", "SELECT count(*) FROM t"), "0\n");
        }
    }
}

#[test]
fn changes_in_a_transaction_keep_their_rows_and_counters_and_need_their_parameters() {
    let sandbox = Sandbox::serving(&[]);
    let script = "CREATE TABLE t (a);\nBEGIN;\nINSERT INTO t VALUES ('?'), (':b');\n\
                  SELECT changes(), last_insert_rowid();\nDELETE FROM t WHERE a = '?' RETURNING a;\nCOMMIT;";
    assert_eq!(sandbox.rows("app", script), "2|2\n?\n");
    let output = sandbox.shell("app", "BEGIN;\nINSERT INTO t VALUES (:b);\nCOMMIT;");
    assert_eq!(code(&output), 1);
    assert!(text(&output).contains("has 1 parameters, 0 given"), "{}", text(&output));
}

#[test]
fn a_script_has_the_same_result_however_it_was_saved() {
    let sandbox = Sandbox::serving(&[]);
    let script = ".mode tabs\n-- a remark\nCREATE TABLE t (\na);\nINSERT INTO t VALUES ('é\nz');\n\
                  SELECT hex(a), hex(sql) FROM t, sqlite_master;\n";
    let expected = sandbox.rows("clean", script);
    let windows = script.replace('\n', "\r\n");
    let forms = [
        format!("\u{feff}{windows}").into_bytes(),
        script.replace('\n', "\r").into_bytes(),
        utf16(&windows, u16::to_le_bytes),
        utf16(script, u16::to_be_bytes),
    ];
    for (number, form) in forms.iter().enumerate() {
        sandbox.write("saved.sql", form);
        assert_eq!(sandbox.rows(&format!("input{number}"), form), expected, "{number}");
        assert_eq!(sandbox.rows(&format!("file{number}"), ".read saved.sql"), expected, "{number}");
    }
    sandbox.write("saved.sql", encoding_rs::WINDOWS_1252.encode(&windows).0);
    let refusal = text(&sandbox.shell("latin", ".read saved.sql"));
    assert!(refusal.contains("saved.sql:5:") && refusal.contains("--encoding windows-1252"), "{refusal}");
    assert_eq!(
        sandbox.rows("latin", ".read --encoding windows-1252 saved.sql"),
        expected,
        "nothing ran twice"
    );
}

#[test]
fn a_dump_of_sqlite3_loads() {
    let sandbox = Sandbox::serving(&[]);
    let content = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a); CREATE INDEX i ON t(a);
        INSERT INTO t(a) VALUES (CAST(x'61ff27' AS TEXT)), ('a' || char(13, 10)), (x'00'),
            (1e999), (''), (NULL);
        CREATE VIRTUAL TABLE words USING fts5(body); INSERT INTO words VALUES ('red fox'), ('blue whale');
        CREATE VIRTUAL TABLE boxes USING rtree(id, low, high); INSERT INTO boxes VALUES (1, 2, 3);
        CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO words VALUES (new.a); END; ANALYZE;\n.dump";
    let questions = "SELECT id, typeof(a), hex(a) FROM t; SELECT id FROM boxes WHERE low < 3;
        INSERT INTO t(a) VALUES ('grey fox'); SELECT body FROM words('fox'); SELECT * FROM sqlite_sequence;";
    let dump = sandbox.sqlite3("app", content).stdout;
    let loaded = sandbox.shell("app", [&dump, questions.as_bytes()].concat());
    assert_eq!(code(&loaded), 0, "{}", text(&loaded));
    assert_eq!(String::from_utf8_lossy(&loaded.stdout), text(&sandbox.sqlite3("app", questions)));
    sandbox.assert_as_in_sqlite3("app", questions);
}

#[test]
fn formats_and_their_settings_are_those_of_sqlite3() {
    let sandbox = Sandbox::serving(&[]);
    let query =
        "SELECT 1 AS id, 'é' AS name, NULL AS none, '' AS empty UNION ALL SELECT 22222, 'longer', 2.5, 'x';";
    for settings in [
        ".mode box",
        ".mode column",
        ".mode markdown",
        ".mode tabs",
        ".mode quote\n.headers on",
        ".mode box\n.nullvalue NULL",
        ".headers off\n.mode column",
        ".header ON\n.mode tabs\n.nullvalue '(none)'",
        ".mode list\n.nullvalue -\n.separator ;\n.headers on",
        ".nullvalue ''\n.separator \"\\t\" \"|\\n\"\n.print a  'b  c'",
        ".separator ;\n.mode tabs",
    ] {
        sandbox.assert_as_in_sqlite3("app", &format!("{settings}\n{query}"));
    }
    for mode in ["box", "column"] {
        sandbox.assert_as_in_sqlite3("app", &format!(".mode {mode}\nVALUES ('a\nb', 1), ('c', 2);"));
    }
}

#[test]
fn null_and_empty_texts_stay_apart_in_columns_of_every_type() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.rows(
        "app",
        "CREATE TABLE t (a BOOLEAN, b DATETIME, c); INSERT INTO t VALUES (NULL, '', 'x' || char(0))",
    );
    for (mode, expected) in [
        ("tabular", "<nil>||x\0\n"),
        ("csv", ",\"\",x\0\n"),
        ("json", "[{\"a\":null,\"b\":\"\",\"c\":\"x\\u0000\"}]\n"),
        ("insert t", "INSERT INTO \"t\" VALUES(NULL,'',replace('x\u{e000}',char(57344),char(0)));\n"),
    ] {
        assert_eq!(sandbox.rows("app", format!(".mode {mode}\nSELECT * FROM t")), expected);
    }
}

#[test]
fn commands_show_the_content_and_redirect_results() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.rows("first", "CREATE TABLE a_b (x); CREATE TABLE axb (x); CREATE INDEX i ON axb(x) -- last");
    for (script, expected) in [
        ("CREATE TEMP TABLE t (x);\n.tables\n.schema t", "a_b\naxb\ntemp.t\nCREATE TEMP TABLE t (x);\n"),
        (".tables a_b\n.tables %xb;", "a_b\naxb\n"),
        (".indexes\n.indexes AXB\n.indexes a_b", "i\ni\n"),
        (".schema axb", "CREATE TABLE axb (x);\nCREATE INDEX i ON axb(x) -- last\n;\n"),
        (".open 'the second'\nCREATE TABLE c (x);\n.tables\n.databases", "c\nfirst\nthe second\n"),
        (".output all\nSELECT 1;\nSELECT 2;\n.output\nSELECT 3;\n.once one\nSELECT 4;\nSELECT 5;", "3\n5\n"),
    ] {
        assert_eq!(sandbox.rows("first", script), expected, "{script}");
    }
    assert_eq!([sandbox.read("all"), sandbox.read("one")], ["1\n2\n", "4\n"]);
    assert_eq!(code(&sandbox.shell("first", ".output /dev/full\nSELECT 1;")), 1);
}

#[test]
fn dump_replaces_no_file_of_the_user() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.write("notes", "mine");
    sandbox.rows(
        "notes",
        "CREATE TABLE a (x); CREATE TABLE notes (x); CREATE TABLE \"b:1\" (x); CREATE TABLE c (x)",
    );
    assert_eq!(sandbox.rows("notes", ".dump a notes").matches("CREATE TABLE").count(), 2);
    assert_eq!(sandbox.rows("notes", ".dump 'b:1' notes").matches("CREATE TABLE").count(), 2);
    let refusal = sandbox.shell("notes", format!(".dump {} notes", sandbox.server.address));
    assert_ends(&refusal, 1, "was not replaced");
    assert_eq!(sandbox.read("notes"), "mine");
}

#[test]
fn names_and_values_stay_text_in_a_terminal() {
    let sandbox = Sandbox::serving(&[]);
    let name = "x\x1b[2J\nforged";
    let address = sandbox.server.address.clone();
    sandbox.rows(name, "CREATE TABLE t (a)");
    let schema = format!(
        "CREATE TABLE \"{name}\" (\"{name}\"); INSERT INTO \"{name}\" VALUES ('\x1b[2J\u{9b}');
         CREATE VIEW v AS SELECT * FROM \"{name}\";
         CREATE TRIGGER no INSTEAD OF DELETE ON v BEGIN SELECT raise(ABORT, '{name}'); END"
    );
    sandbox.rows("app", schema);
    let modes = ["table", "box", "column", "markdown", "line", "csv", "tabs", "tabular", "json", "insert"];
    let queries = modes.map(|mode| format!(".headers on\n.mode {mode}\nSELECT * FROM v"));
    let lists = [".tables", ".databases", "DELETE FROM v"];
    for command in queries.iter().map(String::as_str).chain(lists).chain([".schema", ".dump"]) {
        let shown = text(&run_on_a_terminal(&["-s", &address, "app", command], ""));
        assert!(
            shown.contains("[2J") && !shown.contains("\x1b[2J") && !shown.contains('\u{9b}'),
            "{shown:?}"
        );
        assert!(!lists.contains(&command) || !shown.contains("\nforged"), "{shown:?}");
    }
    assert_eq!(sandbox.rows("app", "SELECT * FROM v"), "\x1b[2J\u{9b}\n", "a pipe gets the bytes");
}

#[test]
fn endless_input_is_refused_within_a_gigabyte() {
    let sandbox = Sandbox::serving(&[]);
    for (input, argument, cause) in [
        ("cat /dev/zero", None, "NUL"),
        ("(echo \"SELECT '\"; yes $(printf %09999d))", None, "line 1: the statement is too long"),
        ("cat /dev/zero", Some(".import /dev/stdin t"), "NUL"),
        ("cat /dev/zero", Some(".import --encoding bytes /dev/stdin t"), "the row is too long"),
    ] {
        let output = sandbox.shell_after(&format!("ulimit -v 1000000; {input} |"), "app", argument);
        assert_ends(&output, 1, cause);
    }
}

#[test]
fn watch_prints_a_result_whenever_a_commit_changes_it() {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    let sandbox = Sandbox::serving(&[]);
    sandbox.rows("app", "CREATE TABLE t (n); CREATE TABLE other (n);");
    let mut shell = sandbox.client(&[], &["app", ".watch SELECT 'it''s', count(*) FROM t;"]);
    let mut shell = shell.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    for count in 0..3 {
        assert_eq!(lines.next().unwrap(), format!("it's|{count}"));
        let last = if count < 2 { "INSERT INTO t VALUES (1);" } else { "DROP TABLE t;" };
        sandbox.rows("app", format!("INSERT INTO other VALUES (1); {last}"));
    }
    assert_eq!(lines.next(), None);
    let output = shell.wait_with_output().unwrap();
    assert_ends(&output, 1, "no such table: t");
    for (script, words) in [
        (".watch", "one statement that only reads"),
        (".watch DELETE FROM other", "one statement that only reads"),
        ("BEGIN;\n.watch SELECT 1", "sees no later commits"),
    ] {
        assert!(text(&sandbox.shell("app", script)).contains(words), "{script}");
    }
}
