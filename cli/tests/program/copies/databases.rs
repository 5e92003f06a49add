//! `dqlite database`, and `restore` from a continuous backup into a cluster.

use serde_json::json;

use super::pages::ROWS;
use super::*;
use crate::run_on_a_terminal;

const VALUES: &str = "SELECT group_concat(v) FROM t";

impl Scene {
    /// Runs a verb of `database`, which must end with this code. Returns what it has printed.
    #[track_caller]
    fn manage(&self, verb: &str, arguments: &[&str], expected: i32) -> String {
        assert_ends(&self.client(&["database", verb], arguments).output().unwrap(), expected, "")
    }

    /// Runs `restore` on the backup `place`, which must end with this code. Returns what it has printed.
    #[track_caller]
    fn recover(&self, arguments: &[&str], expected: i32) -> String {
        assert_ends(&self.client(&["restore", "place"], arguments).output().unwrap(), expected, "")
    }

    fn names(&self) -> Vec<String> {
        let (code, list) = self.json(&["database", "list", "-s", &self.server.address]);
        assert_eq!(code, 0, "{list}");
        let databases = list["databases"].as_array().unwrap();
        databases.iter().map(|database| database["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the index of the newest commit to `app`.
    fn index(&self) -> String {
        self.json(&["backup", "-s", &self.server.address, "app", "index.db"]).1["index"].to_string()
    }

    #[track_caller]
    fn assert_no_temporary_file(&self) {
        let names = fs::read_dir(self.path("")).unwrap().map(|entry| entry.unwrap().file_name());
        let left: Vec<_> = names.filter(|name| name.to_string_lossy().starts_with("dqlite-")).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

/// Returns a scene whose database `app` has the table `t` with the value `a`.
fn with_app() -> Scene {
    let scene = Scene::serving(&[]);
    scene.sql("app", "CREATE TABLE t (v); INSERT INTO t VALUES ('a')");
    scene
}

#[test]
fn the_list_has_each_database_once_with_its_size_also_right_after_a_start() {
    let mut scene = Scene::serving(&[]);
    assert_eq!(scene.manage("list", &[], 0), "NAME  SIZE\n");
    scene.sql("small", "CREATE TABLE t (v)");
    scene.sql("large", "CREATE TABLE t AS SELECT zeroblob(2000000)");
    let _only_open = scene.server.open("unwritten");
    let size = fs::metadata(scene.backup("large")).unwrap().len();
    let expected = json!({"databases": [{"name": "large", "size": size}, {"name": "small", "size": 8192}]});
    assert_eq!(scene.manage("list", &[], 0), "NAME   SIZE\nlarge  2.0 MB\nsmall  8 kB\n");
    scene.server.spawn();
    assert_eq!(scene.json(&["database", "list", "-s", &scene.server.address]), (0, expected));
}

#[test]
fn any_name_is_listed_copied_emptied_and_deleted() {
    let scene = with_app();
    for name in ["-x", "a b", "../a/b", "'; DROP", "file:a?mode=ro", "日本", "a\n\u{1b}[2J", "list", "APP"]
    {
        let mut output = scene.manage("copy", &["--", "app", name], 0);
        output += &scene.manage("list", &[], 0);
        assert_eq!(output.lines().count(), 4, "{output}");
        assert!(scene.names().contains(&name.to_owned()), "{name:?}");
        output += &scene.manage("copy", &["--", name, "back"], 0);
        assert_eq!(scene.sql("back", VALUES), "a\n");
        output += &scene.manage("reset", &["--yes", "--", name], 0);
        output += &scene.manage("drop", &["--yes", "--", name], 0);
        assert!(!output.contains('\u{1b}'), "{output:?}");
        scene.manage("drop", &["--yes", "back"], 0);
        assert_eq!(scene.names(), ["app"]);
    }
    assert_says(&scene.manage("copy", &["app", "app-wal"], 1), "is reserved");
    scene.assert_no_temporary_file();
}

#[test]
fn a_client_without_the_right_admin_works_through_sql() {
    let [certificate, key] = ["cluster.crt", "cluster.key"].map(|name| shown(tls_file(name)));
    let mut scene = Scene::serving(&["-c", &certificate, "-k", &key, "--allow", "client=read-write"]);
    copy(tls_file("client-chain.crt"), scene.path("crt"));
    copy(tls_file("client.key"), scene.path("key"));
    scene.options = vec!["-c", "crt", "-k", "key"];
    scene.sql("app", ROWS);
    scene.manage("copy", &["app", "copy"], 0);
    assert_same(&scene.backup("app"), &scene.backup("copy"));
    scene.manage("reset", &["copy", "--yes"], 0);
    assert_eq!(
        scene.sql("copy", "SELECT count(*), (SELECT * FROM pragma_user_version) FROM sqlite_master"),
        "0|0\n"
    );
    scene.manage("drop", &["copy", "--yes"], 0);
    assert!(!scene.manage("list", &[], 0).contains("copy"));
}

#[test]
fn nothing_is_destroyed_without_consent() {
    let scene = with_app();
    scene.sql("other", "CREATE TABLE u (v)");
    let address = scene.server.address.as_str();
    for words in [&["copy", "other", "app"][..], &["reset", "app"], &["drop", "app"]] {
        let command = [&["database"], words, &["-s", address]].concat();
        let (code, text) = scene.run(&command);
        assert!(code == 1 && text.contains("app has 1 table") && text.contains("with --yes"), "{text}");
        let (code, answer) = scene.json(&command);
        assert_eq!((code, &answer["result"]), (1, &json!("failed")));
        assert_ends(&run_on_a_terminal(&command, "y\n"), 1, "Nothing was changed");
        assert_eq!(scene.sql("app", VALUES), "a\n");
    }
    for words in [&["copy", "apq", "app"][..], &["reset", "apq"], &["drop", "apq"]] {
        let refusal = scene.manage(words[0], &[&words[1..], &["--yes"]].concat(), 1);
        assert_says(&refusal, "there is no database apq. To list all: dqlite database list -s");
    }
    assert_says(&scene.manage("copy", &["app", "app", "--yes"], 1), "onto itself");
    assert_ends(&run_on_a_terminal(&["database", "drop", "-s", address, "other"], "yes\n"), 0, "was deleted");
    assert_eq!(scene.names(), ["app"]);
    scene.assert_no_temporary_file();
}

#[test]
fn a_copy_is_exact_and_its_retry_needs_no_consent() {
    let scene = Scene::serving(&[]);
    let file = scene.file("file", &format!("PRAGMA encoding = 'UTF-16le'; {ROWS}"));
    scene.bring("restore", &["source", "file"], 0);
    let (mut child, lock) = scene.stop_halfway(&["database", "copy"], &["source", "app"]);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(143));
    drop(lock);
    scene.assert_no_temporary_file();
    assert_eq!(scene.sql("app", "SELECT count(*) FROM sqlite_master"), "0\n");
    // The pieces that have arrived are no longer those of the source.
    scene.sql("source", "UPDATE t SET b = randomblob(1200)");
    assert_says(&scene.manage("copy", &["source", "app", "--piece-pages=5"], 0), "app is a copy of source");
    scene.assert_exact(&scene.backup("source"), "app");
    let commits = scene.page_commits();
    let (code, answer) = scene.json(&["database", "copy", "-s", &scene.server.address, "source", "app"]);
    assert_eq!((code, &answer["result"], &answer["tables"]), (0, &json!("done"), &json!(1)));
    assert_eq!(scene.page_commits(), commits);
    scene.bring("restore", &["source", "file"], 0);
    assert_says(&scene.manage("copy", &["source", "app"], 1), "--yes");
    scene.manage("copy", &["source", "app", "--yes"], 0);
    scene.assert_exact(&file, "app");
}

#[test]
fn a_copy_has_the_state_after_one_transaction_while_others_write() {
    let scene = Scene::serving(&[]);
    scene.sql("app", &format!("{ROWS}; CREATE TABLE count AS SELECT count(*) AS n FROM t"));
    let mut writer = scene.server.open("app");
    let before = writer.integer("SELECT n FROM count");
    let mut command = scene.client(&["database", "copy"], &["app", "copy"]);
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let status = wait_until("the end of the copy", || {
        writer.exec("BEGIN; INSERT INTO t VALUES (0, 0); UPDATE count SET n = n + 1; COMMIT").unwrap();
        child.try_wait().unwrap().ok_or_else(String::new)
    });
    assert!(status.success());
    let is_whole = format!("SELECT n = (SELECT count(*) FROM t) AND n >= {before} FROM count");
    assert_eq!(scene.sql("copy", &is_whole), "1\n");
}

#[test]
fn reset_and_drop_need_no_schema_and_an_open_connection_follows_them() {
    let scene = Scene::serving(&[]);
    let unknown = "CREATE VIEW v AS SELECT 1; PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = 'CREATE VIEW v AS SELECT 1 OF A LATER SQLITE' WHERE name = 'v'";
    let files = [("narrow", "UTF-8", ""), ("wide", "UTF-16be", ""), ("newer", "UTF-8", unknown)];
    for (name, encoding, more) in files {
        scene.file(name, &format!("PRAGMA encoding = '{encoding}'; {ROWS}; {more}"));
        scene.bring("restore", &[name, name], 0);
        let mut open = scene.server.open(name);
        assert_eq!(open.query("SELECT * FROM t").is_ok(), more.is_empty());
        assert_says(&scene.manage("reset", &[name, "--yes", "--json"], 0), r#"{"result":"done","database":"#);
        assert_eq!(open.query("SELECT * FROM t").unwrap_err().message, "no such table: t");
        assert_eq!([open.integer("PRAGMA page_count"), open.integer("PRAGMA user_version")], [1, 0]);
        assert_eq!(scene.names(), [name]);
        assert_says(&scene.manage("copy", &[name, "copy"], 1), "has no tables");
        scene.manage("reset", &[name, "--yes"], 0);
        open.exec("CREATE TABLE u AS SELECT 'é' AS v").unwrap();
        assert_eq!(scene.sql(name, "SELECT v, encoding FROM u, pragma_encoding"), format!("é|{encoding}\n"));
        scene.bring("restore", &[name, name], 0);
        let mut reader = scene.server.open(name);
        reader.exec("BEGIN").unwrap();
        assert_eq!(reader.integer("PRAGMA user_version"), 4);
        scene.manage("drop", &[name, "--yes"], 0);
        assert_eq!(reader.integer("PRAGMA user_version"), 4);
        reader.exec("COMMIT").unwrap();
        assert_eq!(open.query("SELECT * FROM t").unwrap_err().message, "no such table: t");
        assert!(scene.names().is_empty());
        open.exec("CREATE TABLE u AS SELECT 'é' AS v").unwrap();
        assert_eq!(scene.sql(name, "SELECT v FROM u"), "é\n");
        scene.manage("drop", &[name, "--yes"], 0);
    }
}

#[test]
fn a_transaction_that_writes_is_waited_for_until_the_time_limit() {
    let scene = with_app();
    scene.sql("other", "CREATE TABLE u (v)");
    let mut writer = scene.server.open("app");
    writer.exec("BEGIN; INSERT INTO t VALUES ('b')").unwrap();
    for words in [&["copy", "other", "app"][..], &["reset", "app"], &["drop", "app"]] {
        scene.manage(words[0], &[&words[1..], &["--yes", "--timeout=1"]].concat(), 1);
    }
    writer.exec("COMMIT").unwrap();
    assert_eq!(scene.sql("app", VALUES), "a,b\n");
    writer.exec("BEGIN IMMEDIATE").unwrap();
    let mut drop =
        scene.client(&["database", "drop"], &["app", "--yes"]).stdout(Stdio::null()).spawn().unwrap();
    scene.server.open("app").wait_for_waiters(1);
    writer.exec("INSERT INTO t VALUES ('c'); COMMIT").unwrap();
    assert!(drop.wait().unwrap().success());
    assert_eq!(scene.names(), ["other"]);
}

#[test]
fn a_state_goes_into_a_new_database_and_over_the_old_one_only_with_replace() {
    let scene = with_app();
    let address = scene.server.address.as_str();
    let backup = scene.start(&[], address, &["app", "--continuous", "place"]).after("copied");
    scene.sql("app", "INSERT INTO t VALUES ('b')");
    let good = scene.index();
    scene.sql("app", "DELETE FROM t; INSERT INTO t VALUES ('c')");
    let late = scene.index();
    backup.stop();
    // The second run is a retry.
    for _ in 0..2 {
        assert_says(
            &scene.recover(&["--index", &good, "new"], 0),
            "The database new has the state of app at",
        );
    }
    assert_eq!(scene.sql("new", VALUES), "a,b\n");
    assert!(!scene.path("new").exists());
    // In a script for 0.1.0, this replaced a file.
    assert_says(&scene.recover(&["--index", &good, "app", "--yes"], 1), "--to-database NAME");
    assert_says(&scene.recover(&["--index", &good, "app", "--replace"], 1), "with --yes");
    let mut open = scene.server.open("app");
    assert_eq!(open.text(VALUES), "c");
    let mut reader = scene.server.open("app");
    reader.exec("BEGIN").unwrap();
    assert_eq!(reader.text(VALUES), "c");
    let backup = scene.start(&[], address, &["app", "--continuous", "place"]).after("continued");
    let answer = scene.recover(&["--index", &good, "app", "--replace", "--yes", "--json"], 0);
    assert_says(&answer, &format!(r#"{{"result":"done","database":"app","index":{good},"#));
    assert_eq!([open.text(VALUES), reader.text(VALUES)], ["a,b", "c"]);
    open.exec("INSERT INTO t VALUES ('d')").unwrap();
    backup.stop();
    // The backup has followed, and has kept what the restore has replaced.
    assert_eq!(scene.newest("place"), "a,b,d");
    scene.recover(&["--index", &late, "new", "--replace", "--yes"], 0);
    assert_eq!(scene.sql("new", VALUES), "c\n");
    scene.assert_no_temporary_file();
}

#[test]
fn options_name_source_and_destination_and_nothing_is_guessed() {
    let mut scene = with_app();
    scene.start(&[], &scene.server.address, &["app", "--continuous", "place"]).after("copied").stop();
    scene.sql("app", "INSERT INTO t VALUES ('b')");
    assert_eq!(scene.run(&["restore", "--from-backup=place", "--at=now", "--to-database=new"]).0, 2);
    scene.variables.push(("DQLITE_SERVERS", scene.server.address.clone()));
    for (line, code, words) in [
        ("--from-backup place --at now --to-file file", 0, "file has the state"),
        ("--from-backup place --at now --to-file file", 1, "--yes"),
        ("--from-backup place --at now --to-database ./path", 0, "The database ./path"),
        ("--from-backup place --at now --to-database app", 1, "--yes"),
        ("--from-file file --to-database app", 1, "--yes"),
        ("--from-file file --to-database new", 0, "new has the content of file"),
        ("--from-backup place --at now --to-database app --yes", 0, "The database app"),
        ("--from-backup file --at now --to-database new", 1, "--from-file"),
        ("--from-backup place --to-database new", 2, "--at"),
        ("--from-backup place --at now", 2, "--to-database"),
        ("--from-file file --at now --to-database new", 2, "cannot be used"),
        ("--from-file file --to-file other", 2, "cannot be used"),
        ("--from-file file new", 2, "cannot be used"),
        ("new", 2, "--from-file"),
    ] {
        let arguments: Vec<&str> = ["restore"].into_iter().chain(line.split(' ')).collect();
        let answer = scene.run(&arguments);
        assert!(answer.0 == code && answer.1.contains(words), "{line}: {answer:?}");
    }
    assert_eq!(["app", "new", "./path"].map(|name| scene.sql(name, VALUES)), ["a\n"; 3]);
}

#[test]
fn a_backup_brings_back_a_database_that_was_emptied_or_deleted() {
    for verb in ["reset", "drop"] {
        let scene = with_app();
        let backup =
            scene.start(&[], &scene.server.address, &["app", "--continuous", "place"]).after("copied");
        let good = scene.index();
        scene.manage(verb, &["app", "--yes"], 0);
        backup.stop();
        assert_says(&scene.recover(&["--at", "now", "app"], 1), "has no tables");
        scene.recover(&["--index", &good, "app"], 0);
        assert_eq!(scene.sql("app", VALUES), "a\n");
    }
}

#[test]
fn scripts_that_restore_into_a_file_still_do_and_hear_of_unused_options() {
    let mut scene = with_app();
    scene.start(&[], &scene.server.address, &["app", "--continuous", "place"]).after("copied").stop();
    scene.sql("app", "DELETE FROM t");
    assert_says(&scene.recover(&["--at", "now", "./path.db"], 0), "--servers has no effect");
    scene.variables.push(("DQLITE_SERVERS", scene.server.address.clone()));
    let (code, text) = scene.run(&["restore", "place", "--at", "now", "app", "--yes"]);
    assert!(code == 0 && text.contains("app means a file") && !text.contains("no effect"), "{text}");
    assert_eq!(["path.db", "app"].map(|file| scene.query(file, VALUES)), ["a", "a"]);
    assert_eq!(
        (scene.names(), scene.sql("app", "SELECT count(*) FROM t")),
        (vec!["app".into()], "0\n".into())
    );
    assert_eq!(scene.run(&["restore", "place", "--at", "now", "app", "--replace", "--yes"]).0, 0);
    assert_eq!(scene.sql("app", VALUES), "a\n");
    scene.variables.clear();
    assert_eq!(scene.run(&["restore", "place", "--at", "now", "app", "--replace", "--yes"]).0, 2);
}

#[test]
fn a_database_may_be_named_database_and_a_missing_one_near_a_command_gets_a_hint() {
    let mut scene = Scene::serving(&[]);
    let address = scene.server.address.clone();
    let seven = (0, "7\n".to_owned());
    scene.sql("database", "CREATE TABLE t AS SELECT 7 AS v");
    assert_eq!(scene.run(&["database", "-s", &address, VALUES]), seven);
    assert_eq!(scene.run(&["database", VALUES, "-s", &address]), seven);
    assert_says(&scene.run(&["database", "-s", &address, "list"]).1, "database  8 kB");
    assert_says(&scene.run(&["-s", &address, "database", "list"]).1, "is: dqlite database -s");
    let (code, text) = scene.run(&["-s", &address, "database", "drop", "database"]);
    assert!(code == 2 && text.contains("A command stands first"), "{text}");
    assert_says(&scene.run(&["drop", "app"]).1, "Try: dqlite database drop");
    scene.variables.push(("DQLITE_SERVERS", address));
    assert_eq!(scene.run(&["database", VALUES]), seven);
    assert_eq!(scene.run(&["database1", "SELECT 7"]), seven);
    for (arguments, meant) in [
        (&["databases"][..], "database"),
        (&["databse", "list"], "database"),
        (&["list"], "database list"),
        (&["--timeout=1m", "stauts"], "status"),
    ] {
        assert_says(&scene.run(arguments).1, &format!("For the command, write: dqlite {meant}\n"));
    }
    scene.sql("databases", "CREATE TABLE t (v)");
    assert_eq!(scene.run(&["databases"]), (0, String::new()));
}
