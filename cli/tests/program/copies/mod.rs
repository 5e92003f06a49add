//! Databases on their way into a cluster and out of it: `restore`, `load`, `backup` and `.dump`. Plain SQLite
//! says whether the content is the same. `COPIES_SEEDS` sets the number of random databases.

mod pages;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::random_database::{self, differences};
use crate::served::Served;
use crate::{code, shown, text};

/// Node with a directory for files.
struct Site {
    node: Served,
    directory: TempDir,
    /// Options of all clients.
    options: Vec<&'static str>,
}

impl Site {
    fn new() -> Site {
        Site::with(&[])
    }

    fn with(node_options: &[&str]) -> Site {
        let directory = tempfile::tempdir().unwrap();
        let mut node = Served::new(directory.path().join("node"), node_options);
        node.start().unwrap();
        Site { node, directory, options: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Creates or changes a file.
    fn file(&self, name: &str, sql: &str) -> PathBuf {
        Connection::open(self.path(name)).unwrap().execute_batch(sql).unwrap();
        self.path(name)
    }

    /// Returns the program with a verb, or with none for the shell.
    fn command(&self, verb: &[&str], arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
        command
            .current_dir(&self.directory)
            .args(verb)
            .args(["-s", &self.node.address])
            .args(&self.options)
            .args(arguments);
        command
    }

    /// Runs `restore` or `load`, which must end with this code. Returns what it has printed.
    fn bring(&self, verb: &str, arguments: &[&str], expected: i32) -> String {
        let yes = (verb == "restore").then_some("--yes");
        let output = self.command(&[verb], arguments).args(yes).output().unwrap();
        assert_eq!(code(&output), expected, "{verb} {arguments:?}: {}", text(&output));
        text(&output)
    }

    fn shell(&self, database: &str, sql: &str) -> String {
        String::from_utf8(succeeded(self.command(&[], &[database, sql]).output().unwrap())).unwrap()
    }

    fn backup(&self, database: &str) -> PathBuf {
        let name = format!("{database}.copy");
        succeeded(self.command(&["backup"], &[database, &name]).output().unwrap());
        self.path(&name)
    }

    /// Lets this shell and sqlite3 read the output of a `.dump`. Returns the files with the results.
    fn read_back(&self, database: &str, dump: &str) -> [PathBuf; 2] {
        let name = format!("{database}-dumped");
        let script = self.path("dump.sql");
        fs::write(&script, self.shell(database, dump)).unwrap();
        let plain = self.path(&name);
        let mut sqlite3 = Command::new("sqlite3");
        sqlite3.args(["-bail", "-init", "/dev/null", &shown(&plain)]);
        for mut command in [self.command(&[], &[&name]), sqlite3] {
            succeeded(command.stdin(fs::File::open(&script).unwrap()).output().unwrap());
        }
        [self.backup(&name), plain]
    }

    /// Does some work during a continuous backup. Returns the file with its last state.
    fn follow(&self, database: &str, work: impl FnOnce()) -> PathBuf {
        let place = shown(self.path(&format!("{database}.archive")));
        let mut command = self.command(&["backup"], &[database, "--continuous", &place, "--json"]);
        let mut backup = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut events = BufReader::new(backup.stdout.take().unwrap()).lines();
        assert!(events.any(|event| event.unwrap().contains("\"copied\"")));
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        kill_process(Pid::from_child(&backup), Signal::TERM).unwrap();
        backup.wait().unwrap();
        worked.unwrap();
        let state = self.path(&format!("{database}.state"));
        succeeded(crate::run(&["restore", &place, "--at", "now", &shown(&state)]));
        state
    }
}

fn succeeded(output: Output) -> Vec<u8> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[track_caller]
fn assert_same(wanted: &Path, found: &Path) {
    let differences = differences(wanted, found);
    assert!(
        differences.is_empty(),
        "{} differs from {}: {differences:#?}",
        found.display(),
        wanted.display()
    );
}

#[track_caller]
fn assert_says(output: &str, expected: &str) {
    assert!(output.contains(expected), "{expected:?} is not in: {output}");
}

#[test]
fn random_databases_are_the_same_after_each_kind_of_copy() {
    let seeds = std::env::var("COPIES_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let site = Site::new();
        let name = format!("seed-{seed}");
        let file = site.path(&name);
        random_database::create(&file, seed);
        // The restore replaces another random database. SQL keeps that in UTF-8, which can store any text.
        random_database::create(&site.path("before"), seed + 1);
        site.bring("restore", &["restored", "before", "--sql"], 0);
        assert_same(&file, &site.follow("restored", || drop(site.bring("restore", &["restored", &name], 0))));
        assert_same(&file, &site.backup("restored"));
        site.bring("restore", &["rebuilt", "before", "--sql"], 0);
        for (verb, database, way) in [
            ("restore", "rebuilt", "--sql"),
            ("load", "loaded", "--sql"),
            ("load", "pieces", "--piece-pages=7"),
        ] {
            site.bring(verb, &[database, &name, way], 0);
            assert_same(&file, &site.backup(database));
        }
        site.read_back("loaded", ".dump").iter().for_each(|copy| assert_same(&file, copy));
    }
}

#[test]
fn the_oracle_sees_a_dropped_trigger_and_one_bit_of_a_value() {
    let site = Site::new();
    let schema =
        "CREATE TABLE t (a); INSERT INTO t VALUES (0.1); CREATE TRIGGER r DELETE ON T BEGIN SELECT 1; END;";
    let file = site.file("file", schema);
    for (number, change) in
        ["DROP TRIGGER r", "UPDATE t SET a = a + 1e-17", "UPDATE t SET rowid = 2"].iter().enumerate()
    {
        let other = site.file(&number.to_string(), &format!("{schema} {change}"));
        assert_eq!(differences(&file, &other).len(), 1, "{change}");
    }
}

#[test]
fn a_copy_that_differs_from_the_file_is_an_error() {
    let site = Site::new();
    // The value in `u` lacks the affinity of its column, so INSERT converts it.
    site.file(
        "file",
        "CREATE TABLE t (a); INSERT INTO t VALUES (1); CREATE TABLE u (a BLOB); INSERT INTO u VALUES (1.0);
         PRAGMA writable_schema = ON;
         UPDATE sqlite_master SET sql = 'create table u (a INT)' WHERE name = 'u'",
    );
    site.shell("app", "CREATE TABLE old (a)");
    let refusal = site.bring("restore", &["app", "file", "--sql"], 1);
    assert_says(&refusal, "app keeps its old content: the copy differs from the file: u has other values");
    assert_eq!(site.shell("app", "SELECT name FROM sqlite_master"), "old\n");
    site.shell(
        "app",
        "CREATE TABLE t (a); CREATE TRIGGER r BEFORE INSERT ON t BEGIN SELECT raise(IGNORE); END",
    );
    assert_says(&site.bring("load", &["app", "file"], 1), "t lacks 1 row; u has other values");
}

#[test]
fn what_is_not_carried_over_is_said() {
    let site = Site::new();
    let settings = "PRAGMA page_size = 1024; PRAGMA encoding = 'UTF-16be'; PRAGMA auto_vacuum = FULL";
    site.file("file", &format!("{settings}; CREATE TABLE t (a); CREATE INDEX i ON t (a)"));
    site.shell("load", "CREATE TABLE t (a)");
    for verb in ["restore", "load"] {
        let said = site.bring(verb, &[verb, "file", "--sql"], 0);
        ["encoding is UTF-16be", "page_size is 1024", "auto_vacuum is 1"]
            .iter()
            .for_each(|part| assert_says(&said, part));
        assert_eq!(said.contains("index i is missing"), verb == "load", "{said}");
    }
    site.file("plain", "CREATE TABLE t (a)");
    assert_says(&site.bring("restore", &["restore", "plain", "--json"], 0), r#""notes":[]"#);
}

#[test]
fn a_restore_through_sql_replaces_what_sqlite_cannot_drop_and_refuses_an_unknown_module() {
    let site = Site::new();
    let damaged = "CREATE VIRTUAL TABLE f USING fts5 (a); DROP TABLE f_config;
                   CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT)";
    site.shell("app", damaged);
    let file = site.file("file", "CREATE VIEW v AS SELECT 1");
    site.bring("restore", &["app", "file", "--sql"], 0);
    assert_same(&file, &site.backup("app"));
    let module = "UPDATE sqlite_master SET type = 'table', sql = 'CREATE VIRTUAL TABLE v USING own (a)'";
    site.file("file", &format!("PRAGMA writable_schema = ON; {module}"));
    assert_says(&site.bring("restore", &["app", "file", "--sql"], 1), "table v: no such module: own");
}

#[test]
fn a_repeated_load_adds_no_row_twice() {
    let site = Site::new();
    let rows = || site.shell("app", "SELECT group_concat(quote(a)) FROM (SELECT a FROM t ORDER BY 1)");
    site.shell("app", "CREATE TABLE T (a TEXT); INSERT INTO t VALUES (0)");
    site.file("file", "CREATE TABLE t (a); INSERT INTO t VALUES (1), (1), (2)");
    site.bring("load", &["app", "file"], 0);
    assert_says(&site.bring("load", &["app", "file", "--json"], 0), r#""rows":3,"skipped":3"#);
    site.file("file", "INSERT INTO t VALUES (1), (3)");
    assert_says(&site.bring("load", &["app", "file"], 1), "t has 3 of the file's 5 rows");
    assert_eq!(rows(), "'0','1','1','2'\n");
    site.bring("load", &["app", "file", "--conflicts", "skip"], 0);
    assert_eq!(rows(), "'0','1','1','1','2','3'\n");
    site.bring("load", &["app", "file", "--duplicates"], 0);
    assert_eq!(site.shell("app", "SELECT count(*) FROM t"), "11\n");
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
    let site = Site::new();
    let live = Connection::open(site.path("file")).unwrap();
    live.execute_batch(&format!("PRAGMA journal_mode = WAL; {LONG_TABLE}")).unwrap();
    site.shell("app", STOP);
    assert_says(&site.bring("load", &["app", "file"], 1), "Earlier rows were loaded");
    site.shell("app", "DROP TRIGGER stop");
    live.execute_batch("DELETE FROM t WHERE a = 1").unwrap();
    assert_says(&site.bring("load", &["app", "file"], 1), "this file has changed");
    live.execute_batch("INSERT INTO t (rowid, a, b) VALUES (1, 1, zeroblob(1000))").unwrap();
    drop(live);
    site.bring("load", &["app", "file"], 0);
    assert_same(&site.path("file"), &site.backup("app"));
}

#[test]
fn a_load_that_the_first_release_began_continues() {
    let site = Site::new();
    let file = site.file("file", LONG_TABLE);
    let checksum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, &fs::read(&file).unwrap());
    site.shell(
        "app",
        &format!(
            "CREATE TABLE t (a, b); CREATE TABLE later (a); INSERT INTO t VALUES (1, zeroblob(1000));
             CREATE TABLE dqlite_load (file TEXT, name TEXT PRIMARY KEY, is_new INTEGER, rows INTEGER);
             INSERT INTO dqlite_load SELECT '{checksum:016x}', column1, 1, column2
             FROM (VALUES ('', 0), ('t', 1), ('later', 0))"
        ),
    );
    site.bring("load", &["app", "file"], 0);
    assert_same(&file, &site.backup("app"));
}

#[test]
fn a_sound_file_that_cannot_be_read_is_not_called_damaged() {
    let site = Site::new();
    let writer = Connection::open(site.file("busy", LONG_TABLE)).unwrap();
    writer.execute_batch("PRAGMA cache_size = 5; BEGIN; UPDATE t SET b = randomblob(2000)").unwrap();
    // A copy by this process would end its locks.
    for (from, to) in [("busy", "hot"), ("busy-journal", "hot-journal")] {
        succeeded(Command::new("cp").args([site.path(from), site.path(to)]).output().unwrap());
    }
    succeeded(Command::new("mkfifo").arg(site.path("pipe")).output().unwrap());
    for (name, cause) in
        [("busy", "has locked"), ("hot", "roll back"), ("pipe", "a pipe"), ("-", "standard input")]
    {
        let refusal = site.bring("restore", &["app", name], 1);
        assert!(refusal.contains(cause) && !refusal.contains("damaged"), "{refusal}");
    }
    succeeded(Command::new("sqlite3").arg(site.path("hot")).arg("PRAGMA quick_check").output().unwrap());
    std::os::unix::fs::symlink("hot", site.path("file:link")).unwrap();
    site.bring("restore", &["app", "file:link"], 0);
    assert_same(&site.file("before", LONG_TABLE), &site.backup("app"));
}

#[test]
fn a_dump_of_chosen_tables_has_their_storage_counters_and_triggers() {
    let site = Site::new();
    let chosen = "CREATE TABLE a_1 (id INTEGER PRIMARY KEY AUTOINCREMENT);
                  INSERT INTO a_1 VALUES (9); DELETE FROM a_1;
                  CREATE TRIGGER r DELETE ON A_1 BEGIN SELECT 1; END;";
    let index = "CREATE VIRTUAL TABLE f USING fts3 (a); INSERT INTO f VALUES ('red fox');";
    let others = "CREATE TABLE ab1 (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO ab1 VALUES (5);
                  CREATE TABLE f_docsize (a); PRAGMA user_version = 3;";
    site.file("all", &format!("{chosen} {others} {index}"));
    for (name, wanted) in [("A_1", chosen), ("f", index)] {
        site.bring("restore", &[name, "all"], 0);
        let wanted = site.file(&format!("{name}.wanted"), wanted);
        site.read_back(name, &format!(".dump {name}")).iter().for_each(|copy| assert_same(&wanted, copy));
    }
}

#[test]
fn a_database_in_utf_16_is_dumped_exactly() {
    let site = Site::new();
    let sql = "BEGIN; PRAGMA encoding = 'UTF-16be'; CREATE TABLE t (a);
               INSERT INTO t VALUES ('é😀'), ('é' || char(0, 13, 10)), (x'010203'), (x''), (''); COMMIT;";
    succeeded(crate::fed(site.command(&[], &["wide"]), sql));
    assert_eq!(site.shell("wide", "PRAGMA encoding"), "UTF-16be\n");
    let file = site.backup("wide");
    site.read_back("wide", ".dump").iter().for_each(|copy| assert_same(&file, copy));
}

#[test]
fn a_client_that_may_not_write_the_schema_gets_virtual_tables_from_their_rows() {
    let tls = |name: &str| format!("{}/../tests/node/tls/{name}", env!("CARGO_MANIFEST_DIR"));
    let mut site =
        Site::with(&["-c", &tls("cluster.crt"), "-k", &tls("cluster.key"), "--allow", "client=read-write"]);
    let read = |name| fs::read_to_string(tls(name)).unwrap();
    fs::write(site.path("crt"), read("client.crt") + &read("cluster.crt")).unwrap();
    fs::write(site.path("key"), read("client.key")).unwrap();
    site.options = vec!["-c", "crt", "-k", "key"];
    site.file(
        "file",
        "CREATE VIRTUAL TABLE f USING fts5 (a); INSERT INTO f (f, rank) VALUES ('pgsz', 64);
         INSERT INTO f (rowid, a) VALUES (7, 'fox'); CREATE VIRTUAL TABLE words USING fts5vocab (f, row);
         CREATE VIRTUAL TABLE l USING fts4 (a, languageid=lang); INSERT INTO l (a, lang) VALUES ('fox', 3);
         CREATE VIRTUAL TABLE r USING rtree (id, low, high); INSERT INTO r VALUES (5, 0.1, 0.2)",
    );
    let sql =
        "SELECT f.rowid, v, term, l.a, id FROM f('fox'), f_config, words, l, r WHERE k = 'pgsz' AND lang = 3";
    for verb in ["restore", "load"] {
        assert_says(&site.bring(verb, &[verb, "file"], 0), "built again from their rows");
        assert_eq!(site.shell(verb, sql), "7|64|fox|fox|5\n");
    }
    site.file("file", "CREATE VIRTUAL TABLE bare USING fts5 (a, content = '')");
    assert_says(&site.bring("restore", &["restore", "file"], 1), "bare can only be copied as it is");
}

#[test]
fn a_load_into_an_existing_schema_keeps_row_ids() {
    let site = Site::new();
    let schema =
        "CREATE TABLE t (a); CREATE VIRTUAL TABLE f USING fts5 (a); CREATE VIRTUAL TABLE g USING fts4 (a);";
    let each = |sql: &str| ["t", "f", "g"].map(|name| sql.replace('#', name)).concat();
    site.file("file", &(schema.to_owned() + &each("INSERT INTO # (rowid, a) VALUES (2, 'x'), (3, 'y');")));
    let rows = |database| site.shell(database, &each("SELECT group_concat(rowid || a) FROM #;"));
    site.shell("empty", schema);
    for _ in 0..2 {
        site.bring("load", &["empty", "file"], 0);
        assert_eq!(rows("empty"), "2x,3y\n".repeat(3));
    }
    site.shell("used", &(schema.to_owned() + &each("INSERT INTO # (rowid, a) VALUES (3, 'old');")));
    assert_says(&site.bring("load", &["used", "file"], 1), "--conflicts skip or replace");
    site.bring("load", &["used", "file", "--conflicts", "skip"], 0);
    assert_eq!(rows("used"), "3old,4x,5y\n2x,3old\n2x,3old\n");
    site.bring("load", &["used", "file", "--conflicts", "replace"], 0);
    assert_eq!(rows("used"), "3old,4x,5y\n2x,3y\n2x,3y\n");
    site.shell(
        "fed",
        &format!("{schema} CREATE TRIGGER r AFTER INSERT ON t BEGIN INSERT INTO f VALUES (new.a); END"),
    );
    site.bring("load", &["fed", "file"], 0);
    assert_eq!(rows("fed"), "2x,3y\n1x,2y\n2x,3y\n");
}

#[test]
fn an_index_of_another_table_finds_the_right_rows_after_a_load() {
    let site = Site::new();
    let table = "CREATE TABLE docs (x);";
    let other = "INSERT INTO docs VALUES ('pear');";
    let trigger = "CREATE TRIGGER r AFTER INSERT ON docs
                   BEGIN INSERT INTO f (rowid, x) VALUES (new.rowid, new.x); END;";
    for module in ["fts4", "fts5"] {
        let index = format!("CREATE VIRTUAL TABLE f USING {module} (x, content=docs);");
        site.file(module, &format!("{table} {index} {trigger} INSERT INTO docs VALUES ('apple')"));
        let schemas = [
            format!("{table} {index}"),
            format!("{table} {other}"),
            format!("{table} {index} {trigger} {other}"),
        ];
        for (number, schema) in schemas.iter().enumerate() {
            let name = format!("{module}-{number}");
            site.shell(&name, schema);
            site.bring("load", &[&name, module], 0);
            let sql = "INSERT INTO f (f) VALUES ('integrity-check'); SELECT x FROM f WHERE f MATCH 'apple'";
            assert_eq!(site.shell(&name, sql), "apple\n", "{name}");
        }
    }
}

#[test]
fn null_that_the_table_would_replace_is_refused_before_anything_changes() {
    let site = Site::new();
    site.file("file", "CREATE TABLE t (a, b); INSERT INTO t VALUES (1, NULL), (2, 2)");
    for (name, column) in [("default", "NOT NULL DEFAULT 4"), ("id", "INTEGER PRIMARY KEY")] {
        site.shell(name, &format!("CREATE TABLE t (a, b {column})"));
        assert_says(&site.bring("load", &[name, "file", "--conflicts", "replace"], 1), "NULL in t.b");
        assert_eq!(site.shell(name, "SELECT * FROM t; SELECT name FROM sqlite_master"), "t\n");
    }
    site.bring("load", &["default", "file", "--conflicts", "skip"], 0);
    assert_eq!(site.shell("default", "SELECT * FROM t"), "2|2\n");
}

#[test]
fn a_row_that_violates_a_check_is_copied_but_not_added_to_an_existing_table() {
    let site = Site::new();
    let table = "CREATE TABLE t (a CHECK (a > 0));";
    let first = "CREATE TABLE first (a CHECK (a)); INSERT INTO first VALUES (1);";
    site.file(
        "file",
        &format!("{first} {table} PRAGMA ignore_check_constraints = 1; INSERT INTO t VALUES (-1), (1)"),
    );
    for verb in ["restore", "load"] {
        site.bring(verb, &[verb, "file", "--sql"], 0);
        let copy = Connection::open(site.backup(verb)).unwrap();
        assert_eq!(copy.query_row("SELECT min(a) FROM t", [], |row| row.get(0)), Ok(-1));
    }
    site.shell("app", table);
    let refusal = site.bring("load", &["app", "file"], 1);
    assert!(refusal.contains("--conflicts skip") && !refusal.contains("replace"), "{refusal}");
    site.bring("load", &["app", "file", "--conflicts", "skip"], 0);
    assert_eq!(site.shell("app", "SELECT a FROM t"), "1\n");
}

#[test]
fn an_interrupted_load_creates_a_dropped_table_again() {
    let site = Site::new();
    let file = site.file("file", &format!("{LONG_TABLE}; CREATE INDEX i ON t (a)"));
    site.shell("app", STOP);
    assert_says(&site.bring("load", &["app", "file"], 1), "Remove the cause");
    site.shell("app", "DROP TABLE t");
    site.bring("load", &["app", "file"], 0);
    assert_same(&file, &site.backup("app"));
}

#[test]
fn restore_asks_before_it_replaces_views() {
    let site = Site::new();
    site.file("file", "CREATE TABLE t (a)");
    site.shell("app", "CREATE VIEW v AS SELECT 7");
    let output = site.command(&["restore"], &["app", "file"]).output().unwrap();
    assert_eq!(code(&output), 1, "{}", text(&output));
    assert_eq!(site.shell("app", "SELECT * FROM v"), "7\n");
}

#[test]
fn a_violated_foreign_key_is_said_and_is_an_error_unless_the_database_is_a_copy() {
    let site = Site::new();
    site.file(
        "file",
        "PRAGMA foreign_keys = OFF; CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p);
         INSERT INTO c VALUES (1)",
    );
    site.shell("used", "CREATE TABLE other (a)");
    for (name, expected) in [("copy", 0), ("copy", 0), ("used", 1), ("used", 1)] {
        assert_says(&site.bring("load", &[name, "file"], expected), "refer to missing rows of p");
    }
}
