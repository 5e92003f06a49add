//! Options from the environment, units, and mistyped commands.

use crate::support::*;
use std::collections::BTreeSet;
use std::process::Stdio;

use crate::{code, text};

/// Returns the exit code and all output.
fn run(variables: &[(&str, &str)], arguments: &[&str]) -> (i32, String) {
    let output = crate::program()
        .envs(variables.iter().copied())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    (code(&output), text(&output))
}

#[test]
fn options_come_from_the_environment_and_the_command_line_wins() {
    let node = lone_node();
    let address = node.address.to_string();
    let servers = ("DQLITE_SERVERS", address.as_str());
    let all = [servers, ("DQLITE_FORMAT", "csv"), ("DQLITE_TIMEOUT", "1.5m"), ("DQLITE_CERT", "")];
    assert!(run(&all, &["app", "SELECT 1, 2"]).1.contains("1,2"));
    assert_eq!(run(&all, &["-f", "tabular", "app", "SELECT 1, 2"]), (0, "1|2\n".into()));
    assert_eq!(
        run(&[("DQLITE_SERVERS", "no port")], &["-s", &address, "app", "SELECT 1"]),
        (0, "1\n".into())
    );
    for (value, is_json) in [("1", true), ("yes", true), ("0", false), ("", false)] {
        let (_, output) = run(&[servers, ("DQLITE_JSON", value), ("DQLITE_FORMAT", "none")], &["status"]);
        assert_eq!(output.starts_with('{'), is_json, "{value:?}: {output}");
        assert!(output.contains(&address), "{value:?}: {output}");
    }
    let (code, output) = run(&[servers, ("DQLITE_TIMEOUT", "soon")], &["status"]);
    assert!(code == 2 && output.contains("DQLITE_TIMEOUT") && output.contains("as in 500ms"), "{output}");
}

#[test]
fn a_service_does_not_run_without_an_option_whose_variable_is_misspelt() {
    let address = free_address().to_string();
    let serve = ["serve", "--dir=/dev/null/node", "--address", &address];
    let backup = ["backup", "-s", &address, "app", "/dev/null/copy"];
    let mount = ["mount", "-s", &address, "/dev/null/mount"];
    for (command, variable, meant) in [
        (&serve[..], "DQLITE_CRET", Some("DQLITE_CERT")),
        (&serve, "DQLITE_MEMORY_BUGDET", Some("DQLITE_MEMORY_BUDGET")),
        (&backup, "DQLITE_ENCRYPTION_KY", Some("DQLITE_ENCRYPTION_KEY")),
        (&backup, "DQLITE_ENCRYPTION_KEY_FILE", Some("DQLITE_ENCRYPTION_KEY")),
        (&mount, "DQLITE_OWNRE", Some("DQLITE_OWNER")),
        // An option that is given, one of another command, a removed one, and variables of other software.
        (&serve, "DQLITE_ADRESS", None),
        (&serve, "DQLITE_ENCRYPTION_KY", None),
        (&serve, "DQLITE_HIDE_SQL", None),
        (&serve, "DQLITE_PORT", None),
        (&mount, "DQLITE_HOME", None),
    ] {
        let (code, output) = run(&[(variable, "1")], command);
        let advice = output.split_once("Rename it to ").and_then(|(_, rest)| rest.split(',').next());
        assert!(code != 0 && advice == meant, "{variable}: {output}");
    }
    let (code, output) = run(&[("DQLITE_CRET", "a.crt"), ("DQLITE_KEY", "a.key")], &serve);
    assert!(code == 2 && output.contains("DQLITE_CRET is unknown"), "{output}");
}

#[test]
fn serve_calls_every_setting_of_the_builder() {
    // `tls` is `tls_files` with fixed names, and `grant` includes `allow`. `dqlite init` takes the place of
    // `auto_bootstrap`. The others need code in the process of the node.
    const WITHOUT_OPTION: [&str; 6] =
        ["tls", "allow", "auto_bootstrap", "connect_with", "setup", "start_blocking"];
    let builder = include_str!("../../../src/member/app/builder.rs");
    let serve = include_str!("../../src/serve/arguments.rs");
    let methods =
        builder.lines().filter_map(|line| line.strip_prefix("    pub fn ")?.split(['(', '<']).next());
    let (called, missing): (Vec<_>, Vec<_>) = methods.partition(|name| serve.contains(&format!(".{name}(")));
    assert!(called.contains(&"network_latency"));
    assert_eq!(missing.into_iter().collect::<BTreeSet<_>>(), WITHOUT_OPTION.into());
}

#[test]
fn every_option_of_serve_has_a_variable_and_is_in_the_manual() {
    let (_, help) = run(&[], &["serve", "--help"]);
    let options = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let options = options.filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--")));
    let options: Vec<_> =
        options.filter(|option| !["--help", "--version", "--json"].contains(option)).collect();
    assert!(options.contains(&"--network-latency") && options.contains(&"--cert"), "{help}");
    for option in options {
        let variable = format!("DQLITE_{}", option[2..].to_uppercase().replace('-', "_"));
        // One option is never enough, so no node starts.
        let (code, output) = run(&[(&variable, "1")], &["serve"]);
        assert!(code == 2 && output.ends_with(&format!("count as options: {variable}\n")), "{output}");
        assert!(
            include_str!("../../../docs/reference/settings.md").contains(&format!("`{option}`")),
            "{option}"
        );
    }
}

#[test]
fn only_the_first_word_names_a_command() {
    let node = lone_node();
    let address = node.address.to_string();
    let servers = [("DQLITE_SERVERS", address.as_str())];
    for name in ["status", "probe", "certificate", "database", "undo"] {
        let seven = (0, "7\n".to_owned());
        assert_eq!(run(&[], &["-s", &address, name, "CREATE TABLE t AS SELECT 7"]), (0, String::new()));
        assert_eq!(run(&servers, &["--", name, "SELECT * FROM t"]), seven);
        let (code, output) = run(&[], &[name, "-s", &address, "SELECT * FROM t"]);
        assert!(code == 2 && output.contains(&format!("Usage: dqlite {name} ")), "{output}");
    }
}

#[test]
fn an_option_without_effect_is_an_error_but_its_variable_is_not() {
    // Each command would fail by itself, without touching a file or a cluster.
    const SERVE: &str = "serve --dir /dev/null/d --address 127.0.0.1:0";
    const CLUSTER: &str = "-s 127.0.0.1:1 -c /dev/null/c -k /dev/null/k";
    for (line, options) in [
        (format!("{CLUSTER} app VACUUM"), "encoding=bytes"),
        (format!("status {CLUSTER}"), "backup-of=a"),
        (
            format!("status {CLUSTER} --table servers"),
            "require-holder=a require-standby=a max-backup-age=5m require-members=a:1 leaving=a:1",
        ),
        (format!("mount {CLUSTER} /dev/null/d"), "alive"),
        (format!("{SERVE} --no-role-management"), "voters=1 standbys=1"),
        (format!("backup {CLUSTER} app file"), "keep=1 copy-every=1 store-every=1 part-size=5MiB"),
        (format!("backup {CLUSTER} app --continuous /dev/null/d"), "part-size=5MiB"),
        (format!("backup {CLUSTER} --all /dev/null/d"), "part-size=5MiB"),
        ("backup verify /dev/null/d".into(), "timeout=1 max-age=1"),
        ("backup list /dev/null/d".into(), "quick extension=/dev/null/e"),
        ("backup list /".into(), "servers=127.0.0.1:1"),
        (
            "restore --from-backup /dev/null/d --at now --to-file /dev/null/f".into(),
            "servers=127.0.0.1:1 timeout=1 sql piece-pages=2 quick",
        ),
        (format!("load {CLUSTER} app /dev/null/f --sql"), "piece-pages=2"),
        (
            "mount --check /dev/null/d".into(),
            "servers=127.0.0.1:1 parameter=lease=0 owner=0 mode=600 allow-other allow-remove=a link=/f=a \
             commit-timeout=1",
        ),
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        let (plain_code, _) = run(&[], &words);
        for option in options.split(' ') {
            let (code, output) = run(&[], &[&words[..], &[&format!("--{option}")]].concat());
            let (name, value) = option.split_once('=').unwrap_or((option, "1"));
            assert!(code == 2 && output.contains(&format!("--{name} has no effect")), "{line}: {output}");
            let variable = format!("DQLITE_{}", name.to_uppercase().replace('-', "_"));
            let (code, output) = run(&[(&variable, value)], &words);
            assert!(code == plain_code && !output.contains("no effect"), "{variable} {line}: {output}");
        }
    }
}

#[test]
fn a_switch_may_be_given_twice() {
    let directory = crate::directory(1);
    let path = crate::shown(&directory);
    assert_eq!(run(&[], &["check", "--json", &path, "--json"]), run(&[], &["check", "--json", &path]));
    assert_eq!(run(&[], &["repair", "--yes", "--yes", &path]).0, 0);
}

#[test]
fn a_mistyped_command_gets_a_suggestion_and_a_database_may_still_have_its_name() {
    let node = lone_node();
    let address = node.address.to_string();
    let servers = [("DQLITE_SERVERS", address.as_str())];
    for (variables, arguments, meant) in [
        (&servers[..], &["statsu"][..], "status"),
        (&servers, &["help"], "--help"),
        (&servers, &["--timeout=1m", "status"], "status"),
        (&[], &["Status"], "status"),
        (&[], &["bakup", "-s", &address, "app", "copy.db"], "backup"),
        (&[], &["serv", "--dir", "d"], "serve"),
        (&[], &["-s", &address, "database", "drop", "app"], "database"),
    ] {
        let (code, output) = run(variables, arguments);
        assert!(code == 2 && output.contains(&format!(": dqlite {meant}\n")), "{arguments:?}: {output}");
    }
    assert_eq!(run(&servers, &["backups", "CREATE TABLE t (a)"]), (0, String::new()));
    assert_eq!(run(&servers, &["backups"]), (0, String::new()));
    assert_eq!(run(&servers, &["backups", "SELECT b FROM t"]), (1, "Error: no such column: b\n".into()));
}
