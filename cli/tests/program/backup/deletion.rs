//! Continuous backups of databases that are deleted, and created again.

use crate::support::*;

use serde_json::{Value, json};

use super::directory::{files, node_with_short_log, write_past_a_snapshot};
use crate::sandbox::{Sandbox, exec, with_value};

const DELETE: &str = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";

/// Returns the findings about the first database of a place, which must be sound.
fn verified(sandbox: &Sandbox, place: &str) -> Value {
    let (code, found) = sandbox.json(&["backup", "verify", place]);
    assert_eq!(code, 0, "{found}");
    found["databases"][0].clone()
}

fn values_at(sandbox: &Sandbox, place: &str, time: &str) -> String {
    let (code, text) =
        sandbox.run(&["restore", "--from-backup", place, "--at", time, "--to-file", "then.db", "--yes"]);
    assert_eq!(code, 0, "{text}");
    sandbox.query("then.db", "SELECT group_concat(v) FROM t")
}

#[test]
fn a_database_that_comes_back_after_the_log_has_moved_on_is_backed_up_again_without_a_gap() {
    for (arguments, place) in [(["app", "--continuous", "b"], "b"), (["--all", "--continuous", "b"], "b/app")]
    {
        let sandbox = Sandbox::new();
        let node = node_with_short_log();
        let mut backup = sandbox.start(&[], &node.address.to_string(), &arguments).after("copied");
        let before = jiff::Timestamp::now().to_string();
        // Times are exact to about two seconds.
        std::thread::sleep(Duration::from_millis(2500));
        exec(&node, "app", DELETE);
        backup.says("The database is deleted", 1);
        assert!(verified(&sandbox, place)["deleted"].is_object());
        let (code, text) =
            sandbox.run(&["restore", "--from-backup", place, "--at", "now", "--to-file", "empty.db"]);
        assert!(code == 0 && text.contains("has deleted the database. --index"), "{text}");
        exec(&node, "other", "CREATE TABLE t (v)");
        write_past_a_snapshot(&node, "other");
        exec(&node, "app", "CREATE TABLE t AS SELECT 'again' AS v");
        wait_until("a new copy", || files(&sandbox.path(place), "copy-").len() == 2);
        exec(&node, "app", "INSERT INTO t VALUES ('more')");
        let output = backup.stop();
        let mut of_app = output.lines().filter(|line| line.contains("\"app\""));
        assert!(!of_app.any(|line| line.contains("failed") || line.contains("gap")), "{output}");
        assert_eq!(sandbox.newest(place), "again,more");
        assert_eq!(values_at(&sandbox, place, &before), "0");
        assert_eq!(verified(&sandbox, place)["deleted"], Value::Null);
    }
}

#[test]
fn the_states_of_a_deleted_database_are_removed_when_they_are_too_old_and_not_before() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    sandbox.follow(&node, "backup", &[]).after("copied").stop();
    exec(&node, "app", DELETE);
    sandbox.follow(&node, "backup", &[]).after("deleted").stop();
    // A database that has come and gone meanwhile is in the log.
    exec(&node, "app", "CREATE TABLE t AS SELECT 'brief' AS v");
    exec(&node, "app", DELETE);
    let deleted = || {
        sandbox.follow(&node, "backup", &["--keep", "1h"]).after("deleted").stop();
        verified(&sandbox, "backup")["deleted"].take()
    };
    let deletion = deleted();
    assert_eq!(deleted(), deletion, "a restart does not prolong the time to keep it");
    let last = (deletion["index"].as_u64().unwrap() - 1).to_string();
    assert_eq!(
        sandbox.run(&["restore", "--from-backup", "backup", "--index", &last, "--to-file", "last.db"]).0,
        0
    );
    assert_eq!(sandbox.query("last.db", "SELECT v FROM t"), "brief");
    sandbox.follow(&with_value("other"), "backup", &["--keep", "1s"]).fails("another history");
    assert_eq!(files(&sandbox.path("backup"), "copy-").len(), 1);
    let backup = sandbox.follow(&node, "backup", &["--keep", "3s"]).after("pruned");
    assert_eq!(files(&sandbox.path("backup"), ""), [""; 0]);
    backup.stop();
    let backup = sandbox.follow(&node, "backup", &[]).after("deleted");
    exec(&node, "app", "CREATE TABLE t AS SELECT 'b' AS v");
    backup.after("copied").stop();
    assert_eq!(sandbox.newest("backup"), "b");
}

#[test]
fn a_backup_of_all_removes_the_folder_of_a_database_whose_deletion_the_log_has_forgotten() {
    let sandbox = Sandbox::new();
    let node = node_with_short_log();
    exec(&node, "other", "CREATE TABLE t (v)");
    let start = |keep| {
        sandbox.start(&[], &node.address.to_string(), &["--all", "--continuous", "all", "--keep", keep])
    };
    let mut backup = start("1h");
    backup.says("\"copied\"", 2);
    backup.stop();
    exec(&node, "app", DELETE);
    write_past_a_snapshot(&node, "other");
    start("1h").after("deleted").stop();
    assert_eq!(sandbox.newest("all/app"), "0");
    let backup = start("2s");
    wait_until("the removal", || sandbox.read("all/databases") == "[\"other\"]\n");
    assert!(!sandbox.path("all/app").exists() && !backup.stop().contains("failed"));
    assert_eq!(sandbox.json(&["backup", "list", "all"]).1["databases"][0]["database"], json!("other"));
}

#[test]
fn a_backup_of_all_removes_the_folder_of_a_deleted_database_without_reading_the_log_again() {
    let sandbox = Sandbox::new();
    let node = with_value("a");
    let arguments = ["--all", "--continuous", "all", "--keep", "3s"];
    let backup = sandbox.start(&[], &node.address.to_string(), &arguments).after("copied");
    exec(&node, "app", DELETE);
    wait_until("the removal", || !sandbox.path("all/app").exists());
    let output = backup.stop();
    assert!(!output.contains("\"continued\"") && !output.contains("failed"), "{output}");
}
