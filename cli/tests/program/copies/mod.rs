//! Databases on their way into a cluster and out of it: `restore`, `load`, `backup` and `.dump`. Plain SQLite
//! says whether the content is the same. There are `COPIES_SEEDS` random databases, from `SEED` on.

mod databases;
mod pages;

use crate::support::*;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};

use crate::random_database::{self, differences};
use crate::sandbox::Sandbox;
use crate::{assert_ends, code, copy, shown, text};

impl Sandbox {
    /// Creates or changes a file.
    fn file(&self, name: &str, sql: &str) -> PathBuf {
        Connection::open(self.path(name)).unwrap().execute_batch(sql).unwrap();
        self.path(name)
    }

    /// Runs `restore` or `load`, which must end with this code. Returns what it has printed.
    #[track_caller]
    fn bring(&self, verb: &str, arguments: &[&str], expected: i32) -> String {
        let yes = (verb == "restore").then_some("--yes");
        assert_ends(
            &self.client(&[verb], &operands(verb, arguments)).args(yes).output().unwrap(),
            expected,
            "",
        )
    }

    fn sql(&self, database: &str, sql: &str) -> String {
        String::from_utf8(succeeded(self.client(&[], &[database, sql]).output().unwrap())).unwrap()
    }

    fn backup(&self, database: &str) -> PathBuf {
        let name = format!("{database}.copy");
        succeeded(self.client(&["backup"], &[database, &name]).output().unwrap());
        self.path(&name)
    }

    /// Lets this shell and sqlite3 read the output of a `.dump`. Returns the files with the results.
    fn read_back(&self, database: &str, dump: &str) -> [PathBuf; 2] {
        let name = format!("{database}-dumped");
        let script = self.sql(database, dump);
        succeeded(self.shell(&name, &script));
        succeeded(self.feed(Command::new("sqlite3").args(["-bail", "-init", "/dev/null", &name]), script));
        [self.backup(&name), self.path(&name)]
    }

    /// Does some work during a continuous backup. Returns the file with its last state.
    fn archived(&self, database: &str, work: impl FnOnce()) -> PathBuf {
        let place = format!("{database}.archive");
        let backup =
            self.start(&[], &self.server.address, &[database, "--continuous", &place]).after("copied");
        work();
        backup.stop();
        let state = format!("{database}.state");
        assert_eq!(self.run(&["restore", "--from-backup", &place, "--at", "now", "--to-file", &state]).0, 0);
        self.path(&state)
    }
}

/// Adapts the arguments `DATABASE FILE ...` of `load` to `restore`, which takes the first two as options.
fn operands<'a>(verb: &str, arguments: &[&'a str]) -> Vec<&'a str> {
    match (verb, arguments) {
        ("restore", [database, file, more @ ..]) if !database.starts_with('-') => {
            [&["--to-database", database, "--from-file", file], more].concat()
        }
        _ => arguments.into(),
    }
}

fn succeeded(output: Output) -> Vec<u8> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[track_caller]
fn assert_same(wanted: &Path, found: &Path) {
    assert_eq!(differences(wanted, found), [""; 0], "{} and {}", wanted.display(), found.display());
}

#[track_caller]
fn assert_says(output: &str, expected: &str) {
    assert!(output.contains(expected), "{expected:?} is not in: {output}");
}

#[test]
fn random_databases_are_the_same_after_each_kind_of_copy() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = setting("SEED", 0);
    for seed in first..first + setting("COPIES_SEEDS", 3) {
        let sandbox = Sandbox::serving(&[]);
        let name = format!("seed-{seed}");
        let file = sandbox.path(&name);
        random_database::create(&file, seed);
        // The restore replaces another random database. SQL keeps that in UTF-8, which can store any text.
        random_database::create(&sandbox.path("before"), seed + 1);
        sandbox.bring("restore", &["restored", "before", "--sql"], 0);
        assert_same(
            &file,
            &sandbox.archived("restored", || drop(sandbox.bring("restore", &["restored", &name], 0))),
        );
        assert_same(&file, &sandbox.backup("restored"));
        sandbox.bring("restore", &["rebuilt", "before", "--sql"], 0);
        for (verb, database, way) in [
            ("restore", "rebuilt", "--sql"),
            ("load", "loaded", "--sql"),
            ("load", "pieces", "--piece-pages=7"),
        ] {
            sandbox.bring(verb, &[database, &name, way], 0);
            assert_same(&file, &sandbox.backup(database));
        }
        sandbox.read_back("loaded", ".dump").iter().for_each(|copy| assert_same(&file, copy));
    }
}

#[test]
fn the_oracle_sees_a_dropped_trigger_and_one_bit_of_a_value() {
    let sandbox = Sandbox::serving(&[]);
    let schema =
        "CREATE TABLE t (a); INSERT INTO t VALUES (0.1); CREATE TRIGGER r DELETE ON T BEGIN SELECT 1; END;";
    let file = sandbox.file("file", schema);
    for (number, change) in
        ["DROP TRIGGER r", "UPDATE t SET a = a + 1e-17", "UPDATE t SET rowid = 2"].iter().enumerate()
    {
        let other = sandbox.file(&number.to_string(), &format!("{schema} {change}"));
        assert_eq!(differences(&file, &other).len(), 1, "{change}");
    }
}

#[test]
fn a_copy_that_differs_from_the_file_is_an_error() {
    let sandbox = Sandbox::serving(&[]);
    // The value in `u` lacks the affinity of its column, so INSERT converts it.
    sandbox.file(
        "file",
        "CREATE TABLE t (a); INSERT INTO t VALUES (1); CREATE TABLE u (a BLOB); INSERT INTO u VALUES (1.0);
         PRAGMA writable_schema = ON;
         UPDATE sqlite_master SET sql = 'create table u (a INT)' WHERE name = 'u'",
    );
    sandbox.sql("app", "CREATE TABLE old (a)");
    let refusal = sandbox.bring("restore", &["app", "file", "--sql"], 1);
    assert_says(&refusal, "app keeps its old content: the copy differs from the file: u has other values");
    assert_eq!(sandbox.sql("app", "SELECT name FROM sqlite_master"), "old\n");
    sandbox.sql(
        "app",
        "CREATE TABLE t (a); CREATE TRIGGER r BEFORE INSERT ON t BEGIN SELECT raise(IGNORE); END",
    );
    assert_says(&sandbox.bring("load", &["app", "file"], 1), "t lacks 1 row; u has other values");
}

#[test]
fn what_is_not_carried_over_is_said() {
    let sandbox = Sandbox::serving(&[]);
    let settings = "PRAGMA page_size = 1024; PRAGMA encoding = 'UTF-16be'; PRAGMA auto_vacuum = FULL";
    sandbox.file("file", &format!("{settings}; CREATE TABLE t (a); CREATE INDEX i ON t (a)"));
    sandbox.sql("load", "CREATE TABLE t (a)");
    for verb in ["restore", "load"] {
        let said = sandbox.bring(verb, &[verb, "file", "--sql"], 0);
        ["encoding is UTF-16be", "page_size is 1024", "auto_vacuum is 1"]
            .iter()
            .for_each(|part| assert_says(&said, part));
        assert_eq!(said.contains("index i is missing"), verb == "load", "{said}");
    }
    sandbox.file("plain", "CREATE TABLE t (a)");
    assert_says(&sandbox.bring("restore", &["restore", "plain", "--json"], 0), r#""notes":[]"#);
}

#[test]
fn a_restore_through_sql_replaces_what_sqlite_cannot_drop_and_refuses_an_unknown_module() {
    let sandbox = Sandbox::serving(&[]);
    let damaged = "CREATE VIRTUAL TABLE f USING fts5 (a); DROP TABLE f_config;
                   CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT)";
    sandbox.sql("app", damaged);
    let file = sandbox.file("file", "CREATE VIEW v AS SELECT 1");
    sandbox.bring("restore", &["app", "file", "--sql"], 0);
    assert_same(&file, &sandbox.backup("app"));
    let module = "UPDATE sqlite_master SET type = 'table', sql = 'CREATE VIRTUAL TABLE v USING own (a)'";
    sandbox.file("file", &format!("PRAGMA writable_schema = ON; {module}"));
    assert_says(&sandbox.bring("restore", &["app", "file", "--sql"], 1), "table v: no such module: own");
}

#[test]
fn a_restore_through_sql_keeps_a_table_that_is_created_while_it_waits() {
    let sandbox = Sandbox::serving(&["--busy-timeout", "10m"]);
    sandbox.file("file", "CREATE TABLE t (a)");
    let mut other = sandbox.server.open("app");
    other.exec("BEGIN IMMEDIATE; CREATE TABLE new AS SELECT 42 AS a").unwrap();
    // The database still looks empty, so the restore does not ask for consent.
    let mut restore = sandbox.client(&["restore"], &["--to-database=app", "--from-file=file", "--sql"]);
    let restore = restore.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    other.wait_for_waiters(1);
    other.exec("COMMIT").unwrap();
    assert_ends(&restore.wait_with_output().unwrap(), 1, "another client has created tables in it meanwhile");
    assert_eq!(sandbox.sql("app", "SELECT a FROM new"), "42\n");
}

#[test]
fn a_deeply_nested_schema_that_a_node_accepts_can_be_restored_and_copied() {
    let sandbox = Sandbox::serving(&[]);
    // SQLite resolves this chain of generated columns recursively, with several MiB of stack.
    let columns: String = (1..=300).map(|n| format!(", c{n} AS (c{}{})", n - 1, "+1".repeat(25))).collect();
    let schema =
        format!("CREATE TABLE t (c0{columns}); CREATE INDEX i ON t (c300); INSERT INTO t VALUES (1)");
    succeeded(sandbox.shell("app", &schema));
    succeeded(sandbox.client(&["backup"], &["--all", "all"]).output().unwrap());

    let target = Sandbox::serving(&[]);
    let backup = sandbox.path("all");
    target.bring("restore", &["--all", "--from-backup", backup.to_str().unwrap(), "--at", "now"], 0);
    assert_eq!(target.sql("app", "SELECT c300 FROM t"), "7501\n");

    // The other commands must not depend on the size of the main thread's stack either.
    let file = sandbox.backup("app");
    let file = file.to_str().unwrap();
    for words in [
        &["restore", "--to-database", "one", "--from-file", file][..],
        &["load", "two", file],
        &["database", "copy", "app", "three"],
    ] {
        let mut command = sandbox.command(&["sh", "-c", "ulimit -s 1024 && exec \"$@\"", "sh"]);
        succeeded(command.args(words).args(["-s", &sandbox.server.address]).output().unwrap());
        let database = words.iter().find(|word| ["one", "two", "three"].contains(word)).unwrap();
        assert_eq!(sandbox.sql(database, "SELECT c300 FROM t"), "7501\n");
    }
}

#[test]
fn a_second_load_adds_no_row_twice() {
    let sandbox = Sandbox::serving(&[]);
    let rows = || sandbox.sql("app", "SELECT group_concat(quote(a)) FROM (SELECT a FROM t ORDER BY 1)");
    sandbox.sql("app", "CREATE TABLE T (a TEXT); INSERT INTO t VALUES (0)");
    sandbox.file("file", "CREATE TABLE t (a); INSERT INTO t VALUES (1), (1), (2)");
    sandbox.bring("load", &["app", "file"], 0);
    assert_says(&sandbox.bring("load", &["app", "file", "--json"], 0), r#""rows":3,"skipped":3"#);
    sandbox.file("file", "INSERT INTO t VALUES (1), (3)");
    assert_says(&sandbox.bring("load", &["app", "file"], 1), "t has 3 of the file's 5 rows");
    assert_eq!(rows(), "'0','1','1','2'\n");
    sandbox.bring("load", &["app", "file", "--conflicts", "skip"], 0);
    assert_eq!(rows(), "'0','1','1','1','2','3'\n");
    sandbox.bring("load", &["app", "file", "--duplicates"], 0);
    assert_eq!(sandbox.sql("app", "SELECT count(*) FROM t"), "11\n");
}

/// Table whose load stops in the middle, at the row that [`STOP`] refuses.
const LONG_TABLE: &str = "CREATE TABLE t (a, b); CREATE TABLE later (a); INSERT INTO later VALUES (1);
    CREATE TRIGGER r DELETE ON later BEGIN SELECT 1; END;
    WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
    INSERT INTO t SELECT i, zeroblob(1000) FROM n";
const STOP: &str = "CREATE TABLE t (a, b);
    CREATE TRIGGER stop BEFORE INSERT ON t WHEN new.a = 200 BEGIN SELECT raise(ABORT, 'stop'); END";

#[test]
fn a_load_continues_only_with_the_same_content_wherever_the_file_keeps_it() {
    let sandbox = Sandbox::serving(&[]);
    let live = Connection::open(sandbox.path("file")).unwrap();
    live.execute_batch(&format!("PRAGMA journal_mode = WAL; {LONG_TABLE}")).unwrap();
    sandbox.sql("app", STOP);
    assert_says(&sandbox.bring("load", &["app", "file"], 1), "Earlier rows were loaded");
    sandbox.sql("app", "DROP TRIGGER stop");
    live.execute_batch("DELETE FROM t WHERE a = 1").unwrap();
    assert_says(&sandbox.bring("load", &["app", "file"], 1), "this file has changed");
    live.execute_batch("INSERT INTO t (rowid, a, b) VALUES (1, 1, zeroblob(1000))").unwrap();
    drop(live);
    sandbox.bring("load", &["app", "file"], 0);
    assert_same(&sandbox.path("file"), &sandbox.backup("app"));
}

#[test]
fn a_sound_file_that_cannot_be_read_is_not_called_damaged() {
    let sandbox = Sandbox::serving(&[]);
    let writer = Connection::open(sandbox.file("busy", LONG_TABLE)).unwrap();
    writer.execute_batch("PRAGMA cache_size = 5; BEGIN; UPDATE t SET b = randomblob(2000)").unwrap();
    copy(sandbox.path("busy"), sandbox.path("hot"));
    copy(sandbox.path("busy-journal"), sandbox.path("hot-journal"));
    succeeded(Command::new("mkfifo").arg(sandbox.path("pipe")).output().unwrap());
    for (name, cause) in
        [("busy", "has locked"), ("hot", "roll back"), ("pipe", "a pipe"), ("-", "standard input")]
    {
        let refusal = sandbox.bring("restore", &["app", name], 1);
        assert!(refusal.contains(cause) && !refusal.contains("damaged"), "{refusal}");
    }
    succeeded(Command::new("sqlite3").arg(sandbox.path("hot")).arg("PRAGMA quick_check").output().unwrap());
    std::os::unix::fs::symlink("hot", sandbox.path("file:link")).unwrap();
    sandbox.bring("restore", &["app", "file:link"], 0);
    assert_same(&sandbox.file("before", LONG_TABLE), &sandbox.backup("app"));
}

#[test]
fn a_dump_of_chosen_tables_has_their_storage_counters_and_triggers() {
    let sandbox = Sandbox::serving(&[]);
    let chosen = "CREATE TABLE a_1 (id INTEGER PRIMARY KEY AUTOINCREMENT);
                  INSERT INTO a_1 VALUES (9); DELETE FROM a_1;
                  CREATE TRIGGER r DELETE ON A_1 BEGIN SELECT 1; END;";
    let index = "CREATE VIRTUAL TABLE f USING fts3 (a); INSERT INTO f VALUES ('red fox');";
    let others = "CREATE TABLE ab1 (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO ab1 VALUES (5);
                  CREATE TABLE f_docsize (a); PRAGMA user_version = 3;";
    sandbox.file("all", &format!("{chosen} {others} {index}"));
    for (name, wanted) in [("A_1", chosen), ("f", index)] {
        sandbox.bring("restore", &[name, "all"], 0);
        let wanted = sandbox.file(&format!("{name}.wanted"), wanted);
        sandbox.read_back(name, &format!(".dump {name}")).iter().for_each(|copy| assert_same(&wanted, copy));
    }
}

#[test]
fn a_database_in_utf_16_is_dumped_exactly() {
    let sandbox = Sandbox::serving(&[]);
    let sql = "BEGIN; PRAGMA encoding = 'UTF-16be'; CREATE TABLE t (a);
               INSERT INTO t VALUES ('é😀'), ('é' || char(0, 13, 10)), (x'010203'), (x''), (''); COMMIT;";
    succeeded(sandbox.shell("wide", sql));
    assert_eq!(sandbox.sql("wide", "PRAGMA encoding"), "UTF-16be\n");
    let file = sandbox.backup("wide");
    sandbox.read_back("wide", ".dump").iter().for_each(|copy| assert_same(&file, copy));
}

#[test]
fn texts_with_control_characters_arrive_in_a_database_of_another_encoding() {
    let sandbox = Sandbox::serving(&[]);
    let table = "CREATE TABLE t (a);";
    let content = format!(
        "{table} INSERT INTO t VALUES ('é' || char(13, 10)), ('a' || char(0, 27) || '😀'),
            (char(1, 2, 3, 4, 5, 6, 7, 8, 13, 10, 127, 159));"
    );
    let wanted = sandbox.file("narrow", &content);
    sandbox.bring("restore", &["narrow", "narrow"], 0);
    let dump = sandbox.sql("narrow", ".dump");
    let inserts = table.to_owned()
        + &String::from_utf8(succeeded(sandbox.shell("narrow", ".mode insert t\nSELECT * FROM t"))).unwrap();
    let wide = "BEGIN; PRAGMA encoding = 'UTF-16le'; CREATE TABLE gone (a); DROP TABLE gone; COMMIT;";
    for (name, script) in [("dumped", dump), ("inserted", inserts)] {
        let file = sandbox.file(name, wide);
        succeeded(sandbox.feed(Command::new("sqlite3").args(["-bail", "-init", "/dev/null", name]), &script));
        assert_same(&wanted, &file);
        succeeded(sandbox.shell(name, wide));
        succeeded(sandbox.shell(name, &script));
        assert_eq!(sandbox.sql(name, "PRAGMA encoding"), "UTF-16le\n");
        assert_same(&wanted, &sandbox.backup(name));
    }
    succeeded(sandbox.shell("loaded", wide));
    sandbox.bring("load", &["loaded", "narrow", "--sql"], 0);
    assert_eq!(sandbox.sql("loaded", "PRAGMA encoding"), "UTF-16le\n");
    assert_same(&wanted, &sandbox.backup("loaded"));
    sandbox.write("rows.csv", "a,b\n1,é\0x\n");
    let imported =
        sandbox.shell("loaded", ".import --encoding bytes rows.csv rows\nSELECT hex(b) FROM rows;");
    assert_says(&text(&imported), "E90000007800\n");
}

#[test]
fn a_client_that_may_not_write_the_schema_gets_virtual_tables_from_their_rows() {
    let [certificate, key] = ["cluster.crt", "cluster.key"].map(|name| shown(tls_file(name)));
    let mut sandbox = Sandbox::serving(&["-c", &certificate, "-k", &key, "--allow", "client=read-write"]);
    copy(tls_file("client-chain.crt"), sandbox.path("crt"));
    copy(tls_file("client.key"), sandbox.path("key"));
    sandbox.options = vec!["-c", "crt", "-k", "key"];
    sandbox.file(
        "file",
        "CREATE VIRTUAL TABLE f USING fts5 (a); INSERT INTO f (f, rank) VALUES ('pgsz', 64);
         INSERT INTO f (rowid, a) VALUES (7, 'fox'); CREATE VIRTUAL TABLE words USING fts5vocab (f, row);
         CREATE VIRTUAL TABLE l USING fts4 (a, languageid=lang); INSERT INTO l (a, lang) VALUES ('fox', 3);
         CREATE VIRTUAL TABLE r USING rtree (id, low, high); INSERT INTO r VALUES (5, 0.1, 0.2)",
    );
    let sql =
        "SELECT f.rowid, v, term, l.a, id FROM f('fox'), f_config, words, l, r WHERE k = 'pgsz' AND lang = 3";
    for verb in ["restore", "load"] {
        assert_says(&sandbox.bring(verb, &[verb, "file"], 0), "built again from their rows");
        assert_eq!(sandbox.sql(verb, sql), "7|64|fox|fox|5\n");
    }
    sandbox.file("file", "CREATE VIRTUAL TABLE bare USING fts5 (a, content = '')");
    assert_says(&sandbox.bring("restore", &["restore", "file"], 1), "bare can only be copied as it is");
}

#[test]
fn a_load_that_skips_a_parent_names_the_tables_whose_rows_may_now_have_another() {
    let sandbox = Sandbox::serving(&[]);
    let schema =
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, who); CREATE TABLE items (id REFERENCES ORDERS);";
    sandbox.file(
        "file",
        &format!("{schema} INSERT INTO orders VALUES (1, 'ada'); INSERT INTO items VALUES (1)"),
    );
    for (who, warns) in [("ada", false), ("bob", true)] {
        sandbox.sql(who, &format!("{schema} INSERT INTO orders VALUES (1, '{who}')"));
        let text = sandbox.bring("load", &[who, "file", "--conflicts", "skip"], 0);
        assert_eq!(text.contains("loaded rows of items now refer to that row"), warns, "{text}");
    }
}

#[test]
fn a_load_into_an_existing_schema_keeps_row_ids() {
    let sandbox = Sandbox::serving(&[]);
    let schema =
        "CREATE TABLE t (a); CREATE VIRTUAL TABLE f USING fts5 (a); CREATE VIRTUAL TABLE g USING fts4 (a);";
    let each = |sql: &str| ["t", "f", "g"].map(|name| sql.replace('#', name)).concat();
    sandbox.file("file", &(schema.to_owned() + &each("INSERT INTO # (rowid, a) VALUES (2, 'x'), (3, 'y');")));
    let rows = |database| sandbox.sql(database, &each("SELECT group_concat(rowid || a) FROM #;"));
    sandbox.sql("empty", schema);
    for _ in 0..2 {
        sandbox.bring("load", &["empty", "file"], 0);
        assert_eq!(rows("empty"), "2x,3y\n".repeat(3));
    }
    sandbox.sql("used", &(schema.to_owned() + &each("INSERT INTO # (rowid, a) VALUES (3, 'old');")));
    assert_says(&sandbox.bring("load", &["used", "file"], 1), "--conflicts skip or replace");
    sandbox.bring("load", &["used", "file", "--conflicts", "skip"], 0);
    assert_eq!(rows("used"), "3old,4x,5y\n2x,3old\n2x,3old\n");
    sandbox.bring("load", &["used", "file", "--conflicts", "replace"], 0);
    assert_eq!(rows("used"), "3old,4x,5y\n2x,3y\n2x,3y\n");
    sandbox.sql(
        "fed",
        &format!("{schema} CREATE TRIGGER r AFTER INSERT ON t BEGIN INSERT INTO f VALUES (new.a); END"),
    );
    sandbox.bring("load", &["fed", "file"], 0);
    assert_eq!(rows("fed"), "2x,3y\n1x,2y\n2x,3y\n");
}

#[test]
fn an_index_of_another_table_finds_the_right_rows_after_a_load() {
    let sandbox = Sandbox::serving(&[]);
    let table = "CREATE TABLE docs (x);";
    let other = "INSERT INTO docs VALUES ('pear');";
    let trigger = "CREATE TRIGGER r AFTER INSERT ON docs
                   BEGIN INSERT INTO f (rowid, x) VALUES (new.rowid, new.x); END;";
    for module in ["fts4", "fts5"] {
        let index = format!("CREATE VIRTUAL TABLE f USING {module} (x, content=docs);");
        sandbox.file(module, &format!("{table} {index} {trigger} INSERT INTO docs VALUES ('apple')"));
        let schemas = [
            format!("{table} {index}"),
            format!("{table} {other}"),
            format!("{table} {index} {trigger} {other}"),
        ];
        for (number, schema) in schemas.iter().enumerate() {
            let name = format!("{module}-{number}");
            sandbox.sql(&name, schema);
            sandbox.bring("load", &[&name, module], 0);
            let sql = "INSERT INTO f (f) VALUES ('integrity-check'); SELECT x FROM f WHERE f MATCH 'apple'";
            assert_eq!(sandbox.sql(&name, sql), "apple\n", "{name}");
        }
    }
}

#[test]
fn a_table_that_replaces_on_conflict_keeps_its_rows_unless_the_load_may_replace_them() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.file("file", "CREATE TABLE t (a, b); INSERT INTO t VALUES (1, 'file')");
    for (name, columns) in [
        ("key", "a INTEGER PRIMARY KEY ON CONFLICT REPLACE, b"),
        ("unique", "a, b, UNIQUE (a) on /* its */ conflict replace"),
    ] {
        sandbox.sql(name, &format!("CREATE TABLE T ({columns}); INSERT INTO t VALUES (1, 'own')"));
        assert_says(&sandbox.bring("load", &[name, "file"], 1), "--conflicts skip or replace");
        assert_eq!(sandbox.sql(name, "SELECT * FROM t"), "1|own\n");
        sandbox.bring("load", &[name, "file", "--conflicts", "replace"], 0);
        assert_eq!(sandbox.sql(name, "SELECT * FROM t"), "1|file\n");
    }
}

#[test]
fn null_that_the_table_would_replace_is_refused_before_anything_changes() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.file("file", "CREATE TABLE t (a, b); INSERT INTO t VALUES (1, NULL), (2, 2)");
    for (name, column) in [("default", "NOT NULL DEFAULT 4"), ("id", "INTEGER PRIMARY KEY")] {
        sandbox.sql(name, &format!("CREATE TABLE t (a, b {column})"));
        assert_says(&sandbox.bring("load", &[name, "file", "--conflicts", "replace"], 1), "NULL in t.b");
        assert_eq!(sandbox.sql(name, "SELECT * FROM t; SELECT name FROM sqlite_master"), "t\n");
    }
    sandbox.bring("load", &["default", "file", "--conflicts", "skip"], 0);
    assert_eq!(sandbox.sql("default", "SELECT * FROM t"), "2|2\n");
}

#[test]
fn a_row_that_violates_a_check_is_copied_but_not_added_to_an_existing_table() {
    let sandbox = Sandbox::serving(&[]);
    let table = "CREATE TABLE t (a CHECK (a > 0));";
    let first = "CREATE TABLE first (a CHECK (a)); INSERT INTO first VALUES (1);";
    sandbox.file(
        "file",
        &format!("{first} {table} PRAGMA ignore_check_constraints = 1; INSERT INTO t VALUES (-1), (1)"),
    );
    for verb in ["restore", "load"] {
        sandbox.bring(verb, &[verb, "file", "--sql"], 0);
        let copy = Connection::open(sandbox.backup(verb)).unwrap();
        assert_eq!(copy.query_row("SELECT min(a) FROM t", [], |row| row.get(0)), Ok(-1));
    }
    sandbox.sql("app", table);
    let refusal = sandbox.bring("load", &["app", "file"], 1);
    assert!(refusal.contains("--conflicts skip") && !refusal.contains("replace"), "{refusal}");
    sandbox.bring("load", &["app", "file", "--conflicts", "skip"], 0);
    assert_eq!(sandbox.sql("app", "SELECT a FROM t"), "1\n");
}

#[test]
fn an_interrupted_load_creates_a_dropped_table_again() {
    let sandbox = Sandbox::serving(&[]);
    let file = sandbox.file("file", &format!("{LONG_TABLE}; CREATE INDEX i ON t (a)"));
    sandbox.sql("app", STOP);
    assert_says(&sandbox.bring("load", &["app", "file"], 1), "Remove the cause");
    sandbox.sql("app", "DROP TABLE t");
    sandbox.bring("load", &["app", "file"], 0);
    assert_same(&file, &sandbox.backup("app"));
}

#[test]
fn restore_asks_before_it_replaces_views() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.file("file", "CREATE TABLE t (a)");
    sandbox.sql("app", "CREATE VIEW v AS SELECT 7");
    let output = sandbox.client(&["restore"], &["--to-database=app", "--from-file=file"]).output().unwrap();
    assert_eq!(code(&output), 1, "{}", text(&output));
    assert_eq!(sandbox.sql("app", "SELECT * FROM v"), "7\n");
}

#[test]
fn a_violated_foreign_key_is_said_and_is_an_error_unless_the_database_is_a_copy() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.file(
        "file",
        "PRAGMA foreign_keys = OFF; CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p);
         INSERT INTO c VALUES (1)",
    );
    sandbox.sql("used", "CREATE TABLE other (a)");
    for (name, expected) in [("copy", 0), ("copy", 0), ("used", 1), ("used", 1)] {
        assert_says(&sandbox.bring("load", &[name, "file"], expected), "refer to missing rows of p");
    }
}
