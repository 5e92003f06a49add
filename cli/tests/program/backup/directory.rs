//! Continuous backups in directories, and the files that `backup` and `restore --at` write.

use crate::support::*;
use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use dqlite::internals::node::TrailingStrategy;
use dqlite::tooling::backups::BACKUPS_DATABASE;
use rustix::process::Signal;
use serde_json::json;

use crate::copy;
use crate::sandbox::{Backup, Sandbox, exec, with_value};

/// Returns the names of the files in a directory that begin with this text, in order.
pub fn files(directory: &Path, beginning: &str) -> Vec<String> {
    let names =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> =
        names.filter(|name| name.starts_with(beginning) && name.ends_with(".lz4")).collect();
    names.sort();
    names
}

/// Stops a new backup once the leader has committed its age, so that the next commit is one of the test.
fn stop_after_the_saved_age(backup: Backup, node: &TestNode) {
    wait_until("the saved age", || node.open(BACKUPS_DATABASE).query("SELECT * FROM backups").is_ok());
    backup.stop();
}

/// Returns a sandbox with the backup `old`, which the program of commit c65c5cb has written.
fn with_version_1() -> Sandbox {
    let sandbox = Sandbox::new();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-version-1");
    copy(fixture, sandbox.path("old"));
    sandbox
}

#[test]
fn a_backup_of_version_1_restores_the_states_that_its_release_restored() {
    let sandbox = with_version_1();
    let states = [
        ("5", 4, "2026-12-26 16:20:54.512", "d579828e820d89ca", "1,2"),
        ("6", 6, "2026-12-26 16:20:56.057", "bf947f84a08640cf", "1,2,3"),
        ("7", 7, "2026-12-26 16:21:08.088", "c7a180f87b0b16b2", "1,2"),
        ("8", 8, "2026-12-26 16:21:08.089", "96c4e30ca789ef1e", "1,2"),
    ];
    for (wanted, index, time, digest, rows) in states {
        for target in [["--index", wanted], ["--at", &format!("{time} UTC")]] {
            let (code, state) = sandbox.json(
                &[&["restore", "--from-backup=old", "--to-file=state.db", "--yes"], &target[..]].concat(),
            );
            let found = (code, &state["index"], &state["time"], &state["digest"]);
            assert_eq!(found, (0, &json!(index), &json!(time), &json!(digest)), "{target:?}");
            assert_eq!(sandbox.query("state.db", "SELECT group_concat(n) FROM t"), rows);
        }
    }
    let (code, found) = sandbox.json(&["backup", "verify", "old"]);
    assert_eq!((code, &found["result"], &found["databases"][0]["format"]), (0, &json!("sound"), &json!(1)));
}

#[test]
fn list_verify_and_restore_tell_of_a_missing_piece_and_verify_of_a_damaged_one() {
    let sandbox = with_version_1();
    let (code, listed) = sandbox.json(&["backup", "list", "old"]);
    let expected = json!([{
        "first": {"index": 3, "time": "2026-12-26 16:20:51.525"},
        "last": {"index": 8, "time": "2026-12-26 16:21:28.176"},
        "size": 1016,
    }]);
    assert_eq!((code, &listed["databases"][0]["ranges"]), (0, &expected));
    let pieces = files(&sandbox.path("old"), "changes-");
    fs::write(sandbox.path("old").join(&pieces[1]), "damaged").unwrap();
    let (code, text) = sandbox.run(&["backup", "verify", "old"]);
    assert!(code == 1 && text.contains(&format!("{} is damaged", pieces[1])), "{text}");
    fs::remove_file(sandbox.path("old").join(&pieces[1])).unwrap();
    let restore = ["restore", "--from-backup", "old", "--at", "now", "--to-file", "state.db"];
    for (arguments, expected) in
        [(&["backup", "list", "old"][..], 0), (&["backup", "verify", "old"], 1), (&restore, 1)]
    {
        let (code, text) = sandbox.run(arguments);
        assert!(code == expected && text.contains("a gap after index 6 "), "{arguments:?}: {text}");
    }
    assert!(!sandbox.path("state.db").exists());
}

#[test]
fn a_file_is_replaced_only_with_consent_and_a_link_stays_a_link() {
    let sandbox = with_version_1();
    let restore = |file, more: &[&str]| {
        sandbox.run(&[&["restore", "--from-backup", "old", "--at", "now", "--to-file", file], more].concat())
    };
    fs::write(sandbox.path("kept"), "precious").unwrap();
    symlink("kept", sandbox.path("link")).unwrap();
    for file in ["kept", "link"] {
        let (code, text) = restore(file, &[]);
        assert!(code == 1 && text.contains("--yes"), "{text}");
    }
    let [old, kept] = ["old", "kept"].map(|name| crate::shown(sandbox.path(name)));
    let asked = crate::run_on_a_terminal(
        &["restore", "--from-backup", &old, "--at", "now", "--to-file", &kept],
        "no\n",
    );
    assert!(crate::text(&asked).contains("will be replaced"), "{}", crate::text(&asked));
    symlink("kept", sandbox.path("new.partial")).unwrap();
    assert_eq!(restore("new", &[]).0, 1);
    assert_eq!(fs::read_to_string(sandbox.path("kept")).unwrap(), "precious");
    assert_eq!(restore("link", &["--yes"]).0, 0);
    assert!(sandbox.path("link").is_symlink());
    assert_eq!(sandbox.query("kept", "SELECT name FROM t"), "Köln");
}

#[test]
fn pipes_are_refused_and_databases_may_be_called_list_or_verify() {
    let sandbox = with_version_1();
    let node = with_value("a");
    let address = node.address.to_string();
    assert!(Command::new("mkfifo").arg(sandbox.path("pipe")).status().unwrap().success());
    symlink("pipe", sandbox.path("link")).unwrap();
    for file in ["-", "pipe", "link"] {
        for command in [
            &["backup", "-s", &address, "app"][..],
            &["restore", "--from-backup=old", "--at=now", "--yes", "--to-file"],
        ] {
            let (code, text) = sandbox.run(&[command, &[file]].concat());
            assert!(code == 1 && text.contains("name a regular file"), "{command:?} {file}: {text}");
        }
    }
    assert!(fs::metadata(sandbox.path("link")).unwrap().file_type().is_fifo() && !sandbox.path("-").exists());
    for name in ["list", "verify"] {
        exec(&node, name, &format!("CREATE TABLE t AS SELECT '{name}' AS v"));
        assert_eq!(sandbox.run(&["backup", name, "copy.db", "-s", &address]).0, 0);
        assert_eq!(sandbox.query("copy.db", "SELECT v FROM t"), name);
        let output =
            sandbox.command(&[]).env("DQLITE_SERVERS", &address).args(["backup", name, "typo"]).output();
        assert!(crate::code(&output.unwrap()) == 1 && !sandbox.path("typo").exists());
    }
    assert_eq!(sandbox.run(&["backup", "app", "copy.db"]).0, 2, "the servers are missing");
}

#[test]
fn sigterm_stores_what_was_committed_and_sighup_under_nohup_does_nothing() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    let arguments = ["app", "--continuous", "backup", "--store-every", "1h"];
    let backup = sandbox.start(&["nohup"], &node.address.to_string(), &arguments).after("copied");
    backup.signal(Signal::HUP);
    // A stop takes a second at most, because that is how long the backup waits for changes.
    std::thread::sleep(Duration::from_millis(1500));
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    assert!(backup.stop().contains("\"stopped\""));
    assert_eq!(sandbox.newest("backup"), "a,b");
    exec(&node, "app", "INSERT INTO t VALUES ('c')");
    let backup = sandbox.start(&[], &node.address.to_string(), &arguments).after("continued");
    sandbox.follow(&node, "backup", &[]).fails("another backup is writing");
    exec(&node, "app", "INSERT INTO t VALUES ('d')");
    backup.stop();
    assert_eq!(sandbox.newest("backup"), "a,b,c,d");
    assert_eq!(files(&sandbox.path("backup"), "copy-").len(), 1);
}

#[test]
fn another_history_with_the_same_index_and_term_is_refused_also_if_it_has_rewritten_every_page() {
    let sandbox = Sandbox::new();
    let mut node = with_value("right");
    // Only a copy of the directory has the same id.
    node.open("app").wait_for("SELECT count(cluster_id) FROM dqlite_status", 1);
    node.stop();
    let mut other = node.copy().at(node.address);
    node.start();
    let backup = sandbox.follow(&node, "backup", &["--store-every", "100ms"]).after("copied");
    exec(&node, "app", "UPDATE t SET v = 'RIGHT'");
    wait_until("the change", || sandbox.newest("backup") == "RIGHT");
    backup.suspend();
    node.stop();
    other.start();
    for value in ["OTHER", "later", "LATER"] {
        exec(&other, "app", &format!("UPDATE t SET v = '{value}'"));
    }
    backup.signal(Signal::CONT);
    backup.fails("another content at index");
    sandbox.follow(&other, "backup", &[]).fails("another content at index");
    assert_eq!(sandbox.newest("backup"), "RIGHT");
    other.stop();
    node.start();
    exec(&node, "app", "UPDATE t SET v = 'again'");
    sandbox.follow(&node, "backup", &[]).after("continued").stop();
    assert_eq!(sandbox.newest("backup"), "again");
    let (code, found) = sandbox.json(&["backup", "verify", "backup"]);
    assert_eq!((code, &found["databases"][0]["diverged"]), (0, &json!(false)), "{found}");
}

#[test]
fn a_backup_that_is_stopped_while_it_reads_its_files_records_that_it_has_continued() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    // Reading this takes longer than receiving the change.
    exec(&node, "app", "CREATE TABLE ballast AS SELECT zeroblob(20000000)");
    node.open("app").wait_for("SELECT count(cluster_id) FROM dqlite_status", 1);
    sandbox.follow(&node, "backup", &[]).after("copied").stop();
    fs::remove_file(sandbox.path("backup/cluster")).unwrap();
    exec(&node, "app", "UPDATE t SET v = 'b'");
    let output = sandbox.follow(&node, "backup", &[]).after("started").stop();
    assert!(output.contains("\"continued\""), "{output}");
    assert!(sandbox.path("backup/cluster").exists());
    assert_eq!(sandbox.newest("backup"), "b");
}

/// Returns a node that keeps only the last few entries of its log.
pub fn node_with_short_log() -> TestNode {
    let node = lone_node_with(|raw| raw.set_snapshot_params(8, 8, TrailingStrategy::Static));
    exec(&node, "app", "CREATE TABLE t (v); INSERT INTO t VALUES (0)");
    node
}

/// Counts up by 100, and waits for a snapshot after the first half of that.
pub fn write_past_a_snapshot(node: &TestNode, database: &str) {
    exec(node, database, "INSERT INTO t SELECT 0 WHERE NOT EXISTS (SELECT * FROM t)");
    (0..100).for_each(|_| exec(node, database, "UPDATE t SET v = v + 1"));
    let sql = "SELECT last_index - snapshot_index FROM dqlite_status";
    wait_until("a snapshot", || {
        exec(node, "other", "CREATE TABLE IF NOT EXISTS t (v); INSERT INTO t VALUES (1)");
        node.open(database).integer(sql) < 30
    });
}

#[test]
fn a_gap_is_bridged_by_a_copy_and_listed_but_never_hides_another_history() {
    let sandbox = Sandbox::new();
    let node = node_with_short_log();
    sandbox.follow(&node, "backup", &[]).after("copied").stop();
    write_past_a_snapshot(&node, "app");
    sandbox.follow(&node, "backup", &[]).after("gap").after("copied").stop();
    assert_eq!(sandbox.newest("backup"), "100");
    let (code, found) = sandbox.json(&["backup", "verify", "backup"]);
    let found = &found["databases"][0];
    assert_eq!((code, found["ranges"].as_array().unwrap().len(), &found["problems"]), (1, 2, &json!([])));
    let inside = (found["gaps"][0]["after"]["index"].as_u64().unwrap() + 1).to_string();
    assert!(
        sandbox
            .run(&["restore", "--from-backup", "backup", "--index", &inside, "--to-file", "state.db"])
            .1
            .contains("a gap between")
    );
    let mut other = node_with_short_log();
    exec(&other, "app", "UPDATE t SET v = 1000");
    sandbox.follow(&other, "backup", &[]).fails("belongs to another cluster");
    // A stored backup can lack the id of its cluster.
    for name in ["cluster", "diverged"] {
        fs::remove_file(sandbox.path("backup").join(name)).unwrap();
    }
    sandbox.follow(&other, "backup", &[]).fails("its log ends before index");
    (0..3).for_each(|_| write_past_a_snapshot(&other, "app"));
    sandbox.follow(&other, "backup", &[]).fails("another content at index");
    // After a restart it knows neither that entry nor that digest.
    other.restart();
    sandbox.follow(&other, "backup", &[]).fails("an earlier run has found that");
    assert_eq!(sandbox.newest("backup"), "100");
}

#[test]
fn a_backup_that_finds_itself_damaged_says_so_and_begins_with_a_copy() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    stop_after_the_saved_age(sandbox.follow(&node, "backup", &[]).after("copied"), &node);
    fs::write(sandbox.path("backup").join(&files(&sandbox.path("backup"), "copy-")[0]), "damaged").unwrap();
    let mut backup =
        sandbox.follow(&node, "backup", &["--copy-every", "200ms"]).after("damaged").after("copied");
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    backup.says("\"copied\"", 2);
    backup.stop();
    assert_eq!(sandbox.newest("backup"), "a,b");
    let (_, found) = sandbox.json(&["backup", "verify", "backup"]);
    let found = &found["databases"][0];
    assert_eq!((found["problems"].as_array().unwrap().len(), &found["gaps"]), (1, &json!([])), "{found}");
}

#[test]
fn a_database_that_shrinks_or_is_deleted_and_created_again_keeps_its_history() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    sandbox.follow(&node, "backup", &[]).after("copied").stop();
    let steps = [
        "INSERT INTO t VALUES (zeroblob(50000)); DELETE FROM t; VACUUM",
        "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT",
        "CREATE TABLE t AS SELECT 'b' AS v",
    ];
    for sql in steps {
        exec(&node, "app", sql);
        sandbox.follow(&node, "backup", &[]).after("continued").stop();
    }
    assert_eq!((sandbox.newest("backup"), sandbox.run(&["backup", "verify", "backup"]).0), ("b".into(), 0));
}

#[test]
fn a_time_among_transactions_that_a_restarted_node_has_applied_again_is_refused() {
    let sandbox = Sandbox::new();
    let now = || jiff::Timestamp::now().to_string();
    let mut node = with_value("a");
    stop_after_the_saved_age(sandbox.follow(&node, "backup", &[]).after("copied"), &node);
    exec(&node, "app", "INSERT INTO t VALUES ('b')");
    std::thread::sleep(Duration::from_millis(2500));
    let between = now();
    exec(&node, "app", "DELETE FROM t");
    // The node that has committed the transactions knows their times.
    copy(sandbox.path("backup"), sandbox.path("timed"));
    sandbox.follow(&node, "timed", &[]).after("continued").stop();
    assert_eq!(
        sandbox.run(&["restore", "--from-backup", "timed", "--at", &between, "--to-file", "timed.db"]).0,
        0
    );
    assert_eq!(sandbox.query("timed.db", "SELECT group_concat(v) FROM t"), "a,b");
    node.restart();
    exec(&node, "app", "INSERT INTO t VALUES ('c')");
    sandbox.follow(&node, "backup", &[]).after("continued").stop();
    let (code, text) =
        sandbox.run(&["restore", "--from-backup", "backup", "--at", &between, "--to-file", "state.db"]);
    assert!(code == 1 && !sandbox.path("state.db").exists(), "{text}");
    let (code, found) = sandbox.json(&["backup", "verify", "backup"]);
    let span = &found["databases"][0]["untimed"][0];
    assert_eq!(code, 0, "{found}");
    assert!(sandbox.run(&["backup", "list", "backup"]).1.contains(span["text"].as_str().unwrap()));
    let first = span["after"]["index"].as_u64().unwrap();
    assert!(
        text.contains(&format!("--index {first} "))
            && text.contains(&format!("--index {} ", span["last"]["index"])),
        "{text}"
    );
    assert_eq!(
        sandbox
            .run(&[
                "restore",
                "--from-backup",
                "backup",
                "--index",
                &(first + 1).to_string(),
                "--to-file",
                "state.db"
            ])
            .0,
        0
    );
    assert_eq!(sandbox.query("state.db", "SELECT group_concat(v) FROM t"), "a,b");
    assert_eq!(sandbox.newest("backup"), "c");
}

#[test]
fn a_backup_that_connects_just_after_a_deletion_keeps_its_history() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    let mut backup = sandbox.follow(&node, "backup", &[]).after("copied");
    for _ in 0..3 {
        backup.stop();
        // The status of a node is older than its databases for a moment.
        exec(&node, "app", "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT");
        backup = sandbox.follow(&node, "backup", &[]).after("continued");
        exec(&node, "app", "CREATE TABLE t AS SELECT 'b' AS v");
    }
    backup.stop();
    assert_eq!(sandbox.newest("backup"), "b");
}

#[test]
fn the_first_copies_of_many_databases_do_not_wait_for_each_other() {
    const COUNT: usize = 40;
    let sandbox = Sandbox::new();
    let node = lone_node();
    (0..COUNT).for_each(|number| exec(&node, &format!("app{number}"), "CREATE TABLE t (v)"));
    let mut backup = sandbox.start(&[], &node.address.to_string(), &["--all", "--continuous", "all"]);
    let mut copied_at = |count| {
        backup.says("\"copied\"", count);
        Instant::now()
    };
    let times: Vec<_> = (1..=COUNT).map(&mut copied_at).collect();
    // One wait for changes takes a second. A busy machine makes some pauses longer, but not all.
    assert!(times.windows(2).any(|pair| pair[1] - pair[0] < Duration::from_millis(500)), "{times:?}");
    backup.stop();
    assert_eq!(sandbox.run(&["backup", "verify", "all"]).0, 0);
}

#[test]
fn mistyped_places_are_explained_and_only_a_leftover_is_overwritten() {
    let sandbox = with_version_1();
    let node = with_value("a");
    let address = node.address.to_string();
    sandbox.follow(&node, "s3:/bucket/x", &[]).fails("s3://BUCKET/PREFIX");
    assert!(!sandbox.path("s3:").exists());
    let partial = sandbox.path("z.db.partial");
    let database = "SQLite format 3\0 and more";
    let files = [("a text that is precious", 0o600, true), (database, 0o644, true), (database, 0o600, false)];
    for (content, mode, is_kept) in files {
        fs::write(&partial, content).unwrap();
        fs::set_permissions(&partial, fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(sandbox.run(&["backup", "-s", &address, "app", "z.db"]).0, 0);
        assert_eq!(fs::read_to_string(&partial).ok().as_deref(), is_kept.then_some(content));
        assert_eq!(sandbox.query("z.db", "SELECT v FROM t"), "a");
    }
}

#[test]
fn a_link_file_is_neither_replaced_by_a_copy_nor_taken_for_a_database() {
    let sandbox = with_version_1();
    let node = with_value("a");
    let address = node.address.to_string();
    let link = format!("file:app?vfs=dqlite&servers={address}\n");
    fs::write(sandbox.path("link.db"), &link).unwrap();
    for command in [
        &["backup", "-s", &address, "app", "link.db"][..],
        &["restore", "--from-backup=old", "--at=now", "--yes", "--to-file=link.db"],
        &["restore", "-s", &address, "--to-database=other", "--from-file=link.db"],
        &["load", "-s", &address, "other", "link.db"],
    ] {
        let (code, text) = sandbox.run(command);
        assert!(code == 1 && text.contains("link.db is a link to a database"), "{command:?}: {text}");
    }
    assert_eq!(fs::read_to_string(sandbox.path("link.db")).unwrap(), link);
}

#[test]
fn one_command_follows_all_databases_also_those_that_come_later() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    exec(&node, "without tables", "CREATE TABLE t (v); DROP TABLE t");
    let mut backup =
        sandbox.start(&[], &node.address.to_string(), &["--all", "--continuous", "all"]).after("copied");
    exec(&node, "format", "CREATE TABLE t AS SELECT 'b' AS v");
    backup.says("\"copied\"", 2);
    exec(&node, "app", "INSERT INTO t VALUES ('c')");
    exec(&node, "last one", "CREATE TABLE t AS SELECT 'd' AS v");
    backup.stop();
    let (code, found) = sandbox.json(&["backup", "verify", "all"]);
    assert_eq!(code, 0, "{found}");
    let newest = |found: &serde_json::Value| {
        format!(
            "{}: {}",
            found["database"].as_str().unwrap(),
            sandbox.newest(found["location"].as_str().unwrap())
        )
    };
    let states: Vec<_> = found["databases"].as_array().unwrap().iter().map(newest).collect();
    assert_eq!(states, ["app: a,c", "format: b", "last one: d"]);
    assert!(
        sandbox
            .run(&["restore", "--from-backup", "all", "--at", "now", "--to-file", "state.db"])
            .1
            .contains("Name the folder of one")
    );
    sandbox.follow(&node, "all", &[]).fails("--all");
}
