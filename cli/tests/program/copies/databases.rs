//! `dqlite database`, and `restore` from a continuous backup into a cluster.

use std::os::unix::process::ExitStatusExt;

use serde_json::json;

use super::pages::ROWS;
use super::*;
use crate::run_on_a_terminal;

const VALUES: &str = "SELECT group_concat(v) FROM t";

impl Sandbox {
    /// Runs a verb of `database`, which must end with this code. Returns what it has printed.
    #[track_caller]
    fn manage(&self, verb: &str, arguments: &[&str], expected: i32) -> String {
        assert_ends(&self.client(&["database", verb], arguments).output().unwrap(), expected, "")
    }

    /// Runs `restore` on the backup `place`, which must end with this code. Returns what it has printed.
    #[track_caller]
    fn recover(&self, arguments: &[&str], expected: i32) -> String {
        assert_ends(
            &self.client(&["restore", "--from-backup=place"], arguments).output().unwrap(),
            expected,
            "",
        )
    }

    fn names(&self) -> Vec<String> {
        let (code, list) = self.json(&["database", "list", "-s", &self.server.address]);
        assert_eq!(code, 0, "{list}");
        let databases = list["databases"].as_array().unwrap();
        databases.iter().map(|database| database["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the index of the newest commit to `app`.
    fn index(&self) -> String {
        self.sql("app", "SELECT max(first_index) FROM dqlite_digests WHERE database = 'app'").trim().into()
    }

    #[track_caller]
    fn assert_no_temporary_file(&self) {
        let names = fs::read_dir(self.path("")).unwrap().map(|entry| entry.unwrap().file_name());
        let left: Vec<_> = names.filter(|name| name.to_string_lossy().starts_with("dqlite-")).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

/// Returns a sandbox whose database `app` has the table `t` with the value `a`.
fn with_app() -> Sandbox {
    let sandbox = Sandbox::serving(&[]);
    sandbox.sql("app", "CREATE TABLE t (v); INSERT INTO t VALUES ('a')");
    sandbox
}

#[test]
fn the_list_has_each_database_once_with_its_size_also_right_after_a_start() {
    let mut sandbox = Sandbox::serving(&[]);
    assert_eq!(sandbox.manage("list", &[], 0), "NAME  SIZE\n");
    sandbox.sql("small", "CREATE TABLE t (v)");
    sandbox.sql("large", "CREATE TABLE t AS SELECT zeroblob(2000000)");
    let _only_open = sandbox.server.open("unwritten");
    let size = fs::metadata(sandbox.backup("large")).unwrap().len();
    let expected = json!({"databases": [{"name": "large", "size": size}, {"name": "small", "size": 8192}]});
    assert_eq!(sandbox.manage("list", &[], 0), "NAME   SIZE\nlarge  2.0 MB\nsmall  8 kB\n");
    sandbox.server.spawn();
    assert_eq!(sandbox.json(&["database", "list", "-s", &sandbox.server.address]), (0, expected));
}

#[test]
fn any_name_is_listed_copied_emptied_and_deleted() {
    let sandbox = with_app();
    for name in ["-x", "a b", "../a/b", "'; DROP", "file:a?mode=ro", "日本", "a\n\u{1b}[2J", "list", "APP"]
    {
        let mut output = sandbox.manage("copy", &["--", "app", name], 0);
        output += &sandbox.manage("list", &[], 0);
        assert_eq!(output.lines().count(), 4, "{output}");
        assert!(sandbox.names().contains(&name.to_owned()), "{name:?}");
        output += &sandbox.manage("copy", &["--", name, "back"], 0);
        assert_eq!(sandbox.sql("back", VALUES), "a\n");
        output += &sandbox.manage("reset", &["--yes", "--", name], 0);
        output += &sandbox.manage("drop", &["--yes", "--", name], 0);
        assert!(!output.contains('\u{1b}'), "{output:?}");
        sandbox.manage("drop", &["--yes", "back"], 0);
        assert_eq!(sandbox.names(), ["app"]);
    }
    assert_says(&sandbox.manage("copy", &["app", "app-wal"], 1), "is reserved");
    sandbox.assert_no_temporary_file();
}

#[test]
fn a_client_without_the_right_admin_works_through_sql() {
    let [certificate, key] = ["cluster.crt", "cluster.key"].map(|name| shown(tls_file(name)));
    let mut sandbox = Sandbox::serving(&["-c", &certificate, "-k", &key, "--allow", "client=read-write"]);
    copy(tls_file("client-chain.crt"), sandbox.path("crt"));
    copy(tls_file("client.key"), sandbox.path("key"));
    sandbox.options = vec!["-c", "crt", "-k", "key"];
    sandbox.sql("app", ROWS);
    sandbox.manage("copy", &["app", "copy"], 0);
    assert_same(&sandbox.backup("app"), &sandbox.backup("copy"));
    sandbox.manage("reset", &["copy", "--yes"], 0);
    assert_eq!(
        sandbox.sql("copy", "SELECT count(*), (SELECT * FROM pragma_user_version) FROM sqlite_master"),
        "0|0\n"
    );
    sandbox.manage("drop", &["copy", "--yes"], 0);
    assert!(!sandbox.manage("list", &[], 0).contains("copy"));
}

#[test]
fn nothing_is_destroyed_without_consent() {
    let sandbox = with_app();
    sandbox.sql("other", "CREATE TABLE u (v)");
    let address = sandbox.server.address.as_str();
    for words in [&["copy", "other", "app"][..], &["reset", "app"], &["drop", "app"]] {
        let command = [&["database"], words, &["-s", address]].concat();
        let (code, text) = sandbox.run(&command);
        assert!(code == 1 && text.contains("app has 1 table") && text.contains("with --yes"), "{text}");
        let (code, answer) = sandbox.json(&command);
        assert_eq!((code, &answer["result"]), (1, &json!("failed")));
        assert_ends(&run_on_a_terminal(&command, "y\n"), 1, "Nothing was changed");
        assert_eq!(sandbox.sql("app", VALUES), "a\n");
    }
    for words in [&["copy", "apq", "app"][..], &["reset", "apq"], &["drop", "apq"]] {
        let refusal = sandbox.manage(words[0], &[&words[1..], &["--yes"]].concat(), 1);
        assert_says(&refusal, "there is no database apq. To list all: dqlite database list -s");
    }
    assert_says(&sandbox.manage("copy", &["app", "app", "--yes"], 1), "onto itself");
    assert_ends(&run_on_a_terminal(&["database", "drop", "-s", address, "other"], "yes\n"), 0, "was deleted");
    assert_eq!(sandbox.names(), ["app"]);
    sandbox.assert_no_temporary_file();
}

#[test]
fn a_copy_is_exact_and_its_retry_needs_no_consent() {
    let sandbox = Sandbox::serving(&[]);
    let file = sandbox.file("file", &format!("PRAGMA encoding = 'UTF-16le'; {ROWS}"));
    sandbox.bring("restore", &["source", "file"], 0);
    let (mut child, lock) = sandbox.stop_halfway(&["database", "copy"], &["source", "app"]);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    drop(lock);
    sandbox.assert_no_temporary_file();
    assert_eq!(sandbox.sql("app", "SELECT count(*) FROM sqlite_master"), "0\n");
    // The pieces that have arrived are no longer those of the source.
    sandbox.sql("source", "UPDATE t SET b = randomblob(1200)");
    assert_says(&sandbox.manage("copy", &["source", "app", "--piece-pages=5"], 0), "app is a copy of source");
    sandbox.assert_exact(&sandbox.backup("source"), "app");
    let commits = sandbox.page_commits();
    let (code, answer) = sandbox.json(&["database", "copy", "-s", &sandbox.server.address, "source", "app"]);
    assert_eq!((code, &answer["result"], &answer["tables"]), (0, &json!("done"), &json!(1)));
    assert_eq!(sandbox.page_commits(), commits);
    sandbox.bring("restore", &["source", "file"], 0);
    assert_says(&sandbox.manage("copy", &["source", "app"], 1), "--yes");
    sandbox.manage("copy", &["source", "app", "--yes"], 0);
    sandbox.assert_exact(&file, "app");
}

#[test]
fn a_copy_has_the_state_after_one_transaction_while_others_write() {
    let sandbox = Sandbox::serving(&[]);
    sandbox.sql("app", &format!("{ROWS}; CREATE TABLE count AS SELECT count(*) AS n FROM t"));
    let mut writer = sandbox.server.open("app");
    let before = writer.integer("SELECT n FROM count");
    let mut command = sandbox.client(&["database", "copy"], &["app", "copy"]);
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let status = wait_until("the end of the copy", || {
        writer.exec("BEGIN; INSERT INTO t VALUES (0, 0); UPDATE count SET n = n + 1; COMMIT").unwrap();
        child.try_wait().unwrap().ok_or_else(String::new)
    });
    assert!(status.success());
    let is_whole = format!("SELECT n = (SELECT count(*) FROM t) AND n >= {before} FROM count");
    assert_eq!(sandbox.sql("copy", &is_whole), "1\n");
}

#[test]
fn reset_and_drop_need_no_schema_and_an_open_connection_follows_them() {
    let sandbox = Sandbox::serving(&[]);
    let unknown = "CREATE VIEW v AS SELECT 1; PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = 'CREATE VIEW v AS SELECT 1 OF A LATER SQLITE' WHERE name = 'v'";
    let files = [("narrow", "UTF-8", ""), ("wide", "UTF-16be", ""), ("newer", "UTF-8", unknown)];
    for (name, encoding, more) in files {
        sandbox.file(name, &format!("PRAGMA encoding = '{encoding}'; {ROWS}; {more}"));
        sandbox.bring("restore", &[name, name], 0);
        let mut open = sandbox.server.open(name);
        assert_eq!(open.query("SELECT * FROM t").is_ok(), more.is_empty());
        assert_says(
            &sandbox.manage("reset", &[name, "--yes", "--json"], 0),
            r#"{"result":"done","database":"#,
        );
        assert_eq!(open.query("SELECT * FROM t").unwrap_err().message, "no such table: t");
        assert_eq!([open.integer("PRAGMA page_count"), open.integer("PRAGMA user_version")], [1, 0]);
        assert_eq!(sandbox.names(), [name]);
        assert_says(&sandbox.manage("copy", &[name, "copy"], 1), "has no tables");
        sandbox.manage("reset", &[name, "--yes"], 0);
        open.exec("CREATE TABLE u AS SELECT 'é' AS v").unwrap();
        assert_eq!(
            sandbox.sql(name, "SELECT v, encoding FROM u, pragma_encoding"),
            format!("é|{encoding}\n")
        );
        sandbox.bring("restore", &[name, name], 0);
        let mut reader = sandbox.server.open(name);
        reader.exec("BEGIN").unwrap();
        assert_eq!(reader.integer("PRAGMA user_version"), 4);
        sandbox.manage("drop", &[name, "--yes"], 0);
        assert_eq!(reader.integer("PRAGMA user_version"), 4);
        reader.exec("COMMIT").unwrap();
        assert_eq!(open.query("SELECT * FROM t").unwrap_err().message, "no such table: t");
        assert!(sandbox.names().is_empty());
        open.exec("CREATE TABLE u AS SELECT 'é' AS v").unwrap();
        assert_eq!(sandbox.sql(name, "SELECT v FROM u"), "é\n");
        sandbox.manage("drop", &[name, "--yes"], 0);
    }
}

#[test]
fn a_transaction_that_writes_is_waited_for_until_the_time_limit() {
    let sandbox = with_app();
    sandbox.sql("other", "CREATE TABLE u (v)");
    let mut writer = sandbox.server.open("app");
    writer.exec("BEGIN; INSERT INTO t VALUES ('b')").unwrap();
    for words in [&["copy", "other", "app"][..], &["reset", "app"], &["drop", "app"]] {
        sandbox.manage(words[0], &[&words[1..], &["--yes", "--timeout=1"]].concat(), 1);
    }
    writer.exec("COMMIT").unwrap();
    assert_eq!(sandbox.sql("app", VALUES), "a,b\n");
    writer.exec("BEGIN IMMEDIATE").unwrap();
    let mut drop =
        sandbox.client(&["database", "drop"], &["app", "--yes"]).stdout(Stdio::null()).spawn().unwrap();
    sandbox.server.open("app").wait_for_waiters(1);
    writer.exec("INSERT INTO t VALUES ('c'); COMMIT").unwrap();
    assert!(drop.wait().unwrap().success());
    assert_eq!(sandbox.names(), ["other"]);
}

#[test]
fn a_state_goes_into_a_new_database_and_over_the_old_one_only_with_consent() {
    let sandbox = with_app();
    let address = sandbox.server.address.as_str();
    let backup = sandbox.start(&[], address, &["app", "--continuous", "place"]).after("copied");
    sandbox.sql("app", "INSERT INTO t VALUES ('b')");
    let good = sandbox.index();
    sandbox.sql("app", "DELETE FROM t; INSERT INTO t VALUES ('c')");
    let late = sandbox.index();
    backup.stop();
    // The second run is a retry.
    for _ in 0..2 {
        assert_says(
            &sandbox.recover(&["--index", &good, "--to-database=new"], 0),
            "The database new has the state of app at",
        );
    }
    assert_eq!(sandbox.sql("new", VALUES), "a,b\n");
    assert!(!sandbox.path("new").exists());
    assert_says(&sandbox.recover(&["--index", &good, "--to-database=app"], 1), "with --yes");
    let mut open = sandbox.server.open("app");
    assert_eq!(open.text(VALUES), "c");
    let mut reader = sandbox.server.open("app");
    reader.exec("BEGIN").unwrap();
    assert_eq!(reader.text(VALUES), "c");
    let backup = sandbox.start(&[], address, &["app", "--continuous", "place"]).after("continued");
    let answer = sandbox.recover(&["--index", &good, "--to-database=app", "--yes", "--json"], 0);
    assert_says(&answer, &format!(r#"{{"result":"done","database":"app","index":{good},"#));
    assert_eq!([open.text(VALUES), reader.text(VALUES)], ["a,b", "c"]);
    open.exec("INSERT INTO t VALUES ('d')").unwrap();
    backup.stop();
    // The backup has followed, and has kept what the restore has replaced.
    assert_eq!(sandbox.newest("place"), "a,b,d");
    sandbox.recover(&["--index", &late, "--to-database=new", "--yes"], 0);
    assert_eq!(sandbox.sql("new", VALUES), "c\n");
    sandbox.assert_no_temporary_file();
}

#[test]
fn options_name_source_and_destination_and_nothing_is_guessed() {
    let mut sandbox = with_app();
    sandbox.start(&[], &sandbox.server.address, &["app", "--continuous", "place"]).after("copied").stop();
    sandbox.sql("app", "INSERT INTO t VALUES ('b')");
    assert_eq!(sandbox.run(&["restore", "--from-backup=place", "--at=now", "--to-database=new"]).0, 2);
    sandbox.variables.push(("DQLITE_SERVERS", sandbox.server.address.clone()));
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
        ("new file", 2, "unexpected argument"),
    ] {
        let arguments: Vec<&str> = ["restore"].into_iter().chain(line.split(' ')).collect();
        let answer = sandbox.run(&arguments);
        assert!(answer.0 == code && answer.1.contains(words), "{line}: {answer:?}");
    }
    assert_eq!(["app", "new", "./path"].map(|name| sandbox.sql(name, VALUES)), ["a\n"; 3]);
}

#[test]
fn a_backup_brings_back_a_database_that_was_emptied_or_deleted() {
    for verb in ["reset", "drop"] {
        let sandbox = with_app();
        let backup =
            sandbox.start(&[], &sandbox.server.address, &["app", "--continuous", "place"]).after("copied");
        let good = sandbox.index();
        sandbox.manage(verb, &["app", "--yes"], 0);
        backup.stop();
        assert_says(&sandbox.recover(&["--at", "now", "--to-database=app"], 1), "has no tables");
        sandbox.recover(&["--index", &good, "--to-database=app"], 0);
        assert_eq!(sandbox.sql("app", VALUES), "a\n");
    }
}

#[test]
fn only_a_typed_option_confirms_the_loss_of_a_database() {
    let mut sandbox = with_app();
    sandbox.variables.extend([("DQLITE_YES", "1".into()), ("DQLITE_FORCE", "1".into())]);
    for verb in ["reset", "drop"] {
        assert_says(&sandbox.manage(verb, &["app"], 1), "run the same command with --yes");
    }
    assert_eq!(sandbox.sql("app", VALUES), "a\n");
}
