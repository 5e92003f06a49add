//! The `dqlite` program: exit codes, texts and JSON of its commands, over recorded data directories of C
//! releases, sound and damaged (see tests/store/fixtures.rs).

#![allow(clippy::unwrap_used)]

// Nodes inside this process, as the tests of the library run them. These tests need only a part of it.
#[allow(dead_code, unused_imports)]
#[path = "../../../tests/node/support/mod.rs"]
mod support;

mod backup;
mod copies;
mod csv_import;
mod environment;
mod lost_disks;
mod max_age;
mod process;
mod random_database;
mod readiness;
mod recovery;
mod sandbox;
mod served;
mod serving;
mod shell;
mod status;

use dqlite::internals::config::FORCED_TERM_STEP;
use dqlite::internals::raft::{Configuration, ConfiguredServer, Entry, EntryKind, RaftRole, Seq, ServerId};
use dqlite::internals::store::{AutoRecovery, DataDirectory, Store, StoreOptions};
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use support::*;

/// Returns the program, which does not see the `client.env` of whoever runs the tests.
fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dqlite"));
    command.env("XDG_CONFIG_HOME", "/nonexistent");
    command
}

/// Returns the variable that replaces the program's default timeout, which a busy machine can exceed.
fn patient_timeout() -> (&'static str, String) {
    ("DQLITE_TIMEOUT", format!("{}s", max_wait().as_secs()))
}

/// Copies a file or a directory. A copy by this process would end its locks on the files.
fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    assert!(Command::new("cp").arg("-a").args([from.as_ref(), to.as_ref()]).status().unwrap().success());
}

/// Checks the exit code and a part of the output, and returns all output.
#[track_caller]
fn assert_ends(output: &Output, expected: i32, words: &str) -> String {
    assert!(code(output) == expected && text(output).contains(words), "{}: {}", code(output), text(output));
    text(output)
}

fn run(arguments: &[&str]) -> Output {
    program().envs([patient_timeout()]).args(arguments).output().expect("the program runs")
}

fn fed(command: &mut Command, typed: &str) -> Output {
    let piped = || Stdio::piped();
    let mut child = command.stdin(piped()).stdout(piped()).stderr(piped()).spawn().expect("it runs");
    // It may end without reading.
    let _ = child.stdin.take().unwrap().write_all(typed.as_bytes());
    child.wait_with_output().unwrap()
}

/// The program on a terminal of its own, on which this is typed, and then the end of the input.
fn run_on_a_terminal(arguments: &[&str], typed: &str) -> Output {
    let words = [&[env!("CARGO_BIN_EXE_dqlite")], arguments].concat();
    let quoted: Vec<_> = words.iter().map(|word| format!("'{word}'")).collect();
    fed(Command::new("script").args(["-qec", &quoted.join(" "), "/dev/null"]), typed)
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat()
}

/// With --json; whatever the outcome, standard output is one JSON value.
fn json(arguments: &[&str]) -> (i32, Value) {
    let output = run(&[arguments, &["--json"]].concat());
    let value = serde_json::from_slice(&output.stdout);
    (code(&output), value.unwrap_or_else(|e| panic!("{arguments:?}: {e}: {}", text(&output))))
}

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/conformance/datadir");

fn fixtures() -> Vec<String> {
    let entries = fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap());
    let folders = entries.filter(|entry| entry.path().is_dir());
    let mut names: Vec<_> = folders.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn unpack(name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();

    let mut tar = Command::new("tar");
    tar.arg("--zstd").arg("-xf").arg(format!("{FIXTURES}/{name}/data.tar.zst")).arg("-C").arg(dir.path());
    assert!(tar.status().expect("tar and zstd are installed by `make deps`").success());
    dir
}

fn shown(path: impl AsRef<Path>) -> String {
    path.as_ref().to_str().unwrap().to_owned()
}

/// Names and contents of all files, also of those in folders.
fn image(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(image(&path));
        } else {
            files.push((path.clone(), fs::read(path).unwrap()));
        }
    }
    files.sort();
    files
}

fn configuration(ids: &[u64]) -> Configuration {
    let server = |id: &u64| ConfiguredServer {
        id: ServerId(*id),
        address: format!("10.0.0.{id}:1"),
        role: RaftRole::Voter,
    };
    Configuration { servers: ids.iter().map(server).collect() }
}

/// A directory with this many entries; the servers are those of the last.
fn directory(entries: u64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut locked = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    locked.bootstrap(&configuration(&[1])).unwrap();
    if entries > 1 {
        locked.recover(&configuration(&[1, 2, 3]), AutoRecovery::On).unwrap();
    }
    if entries > 2 {
        let loaded = locked.load(AutoRecovery::On).unwrap();
        let barrier = Entry { term: loaded.term, kind: EntryKind::Barrier, payload: vec![0; 8].into() };
        let store = Store::start(locked, &loaded, StoreOptions::default(), Box::new(drop)).unwrap();
        store.append(loaded.log.next_index(), vec![barrier; entries as usize - 2], Seq(1));
        store.stop().unwrap();
    }
    dir
}

#[test]
fn version_and_help_go_to_standard_output() {
    let version = run(&["--version"]);
    assert!(version.status.success());
    let expected = format!(
        "dqlite {} (compatible with dqlite 1.18.7), build {}\n",
        env!("CARGO_PKG_VERSION"),
        dqlite::tooling::BUILD_ID
    );
    assert_eq!(String::from_utf8_lossy(&version.stdout), expected);

    let help = run(&["--help"]);
    assert!(help.status.success());
    assert!(text(&help).contains("  dqlite check "), "{}", text(&help));
    // Also after a command, whatever else is missing.
    for command in ["check", "repair", "recover"] {
        let told = run(&[command, "--version"]);
        assert_eq!((told.status.success(), text(&told)), (true, expected.clone()), "{command}");
        let told = run(&[command, "--help"]);
        assert!(told.status.success() && told.stderr.is_empty(), "{command}");
        assert!(text(&told).contains(&format!("Usage: dqlite {command} ")), "{}", text(&told));
    }
}

#[test]
fn the_manual_page_has_every_command_with_its_options() {
    let manual = text(&run(&["completions", "--manual"])).replace("\\-", "-");
    let help = text(&run(&["--help"]));
    let commands = help.lines().filter_map(|line| line.strip_prefix("  dqlite ")?.split(' ').next());
    let commands: Vec<&str> = commands.filter(|name| !name.starts_with('-')).collect();
    assert!(commands.len() >= 13, "{commands:?}");
    for command in [&commands[..], &["--help"]].concat() {
        let is_described = manual.contains(&format!(".SH \"DQLITE {}\"", command.to_uppercase()));
        assert!(is_described || command == "--help", "{command}");
        for word in text(&run(&[command, "--help"])).split(|c: char| !c.is_alphanumeric() && c != '-') {
            if let Some(option) = word.strip_prefix("--").filter(|option| !option.is_empty()) {
                assert!(manual.contains(&format!("--{option}")), "{command} --{option}");
            }
        }
    }
}

#[test]
fn advice_names_the_program_as_it_was_called() {
    let folder = TempDir::new().unwrap();
    let renamed = folder.path().join("dqlite-dir");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_dqlite"), &renamed).unwrap();
    let help = text(&Command::new(&renamed).arg("--help").output().unwrap());
    assert!(help.contains("\n  dqlite-dir check "), "{help}");
    assert!(!help.contains("dqlite check"), "{help}");
    let refusal = text(&Command::new(&renamed).arg("nonsense").output().unwrap());
    assert!(refusal.ends_with("Try: dqlite-dir --help\n"), "{refusal}");
}

#[test]
fn wrong_usage_ends_with_2_and_says_why() {
    let cases: [(&[&str], &str); 22] = [
        (&[], "Data directories"),
        (&["shell"], "The first word is not a command"),
        (&["server"], "Try: dqlite serve\n"),
        (&["-s", "127.0.0.1:1", "SELECT 1"], "the name of the database is missing"),
        (&["status", "-s", "127.0.0.1"], "expected HOST:PORT, as in 10.0.0.1:9001"),
        (&["serve", "--dir", "a", "--address", "127.0.0.1"], "expected HOST:PORT"),
        (&["add", "-s", "a:1", "a:2"], "expected the number with which the node was created, and then its"),
        (&["check"], "<DIR>"),
        (&["check", "a", "b"], "unexpected argument 'b'"),
        (&["check", "a", "--yes"], "unexpected argument '--yes'"),
        (&["check", "/nonexistent/x"], "does not exist"),
        (&["repair", "/nonexistent/x"], "does not exist"),
        (&["recover", "a"], "unexpected argument 'a'"),
        (&["recover", "--server", "1@a:1"], "--from <DIR>"),
        (&["recover", "--from", "a"], "--server <ID@ADDRESS[:ROLE]>"),
        (&["recover", "--from", "a", "--server", "1"], "it does not have the form ID@ADDRESS"),
        (&["recover", "--from", "a", "--server", "0@a:1"], "it does not have the form"),
        (&["recover", "--from", "a", "--server", "1@"], "it does not have the form"),
        (&["recover", "--from", "a", "--server", "1@a:1:Standby"], "Standby is not voter, stand-by or spare"),
        (&["recover", "--from", "a", "--server", "1@a:1", "--server", "1@b:1"], "two nodes have the id 1"),
        (&["recover", "--from", "a", "--server", "1@a:1", "--server", "2@a:1"], "have the address a:1"),
        (&["recover", "--from", "a", "--server", "1@a:1:spare"], "must be a voter"),
    ];
    for (arguments, expected) in cases {
        let output = program().args(arguments).output().unwrap();
        assert_eq!(code(&output), 2, "{arguments:?}: {}", text(&output));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments:?}");
        assert!(text(&output).contains(expected), "{arguments:?}: {}", text(&output));
    }
}

#[test]
fn a_command_whose_output_is_lost_ends_with_1_and_without_a_panic() {
    let dir = directory(1);
    let path = shown(&dir);
    let told = |output: Stdio| {
        let done = program().args(["check", &path]).stdout(output).output().unwrap();
        (code(&done), text(&done))
    };
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(told(writer.into()), (1, String::new()), "as before `head`");
    let full = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let expected = "dqlite: cannot write the result: No space left on device (os error 28)\n";
    assert_eq!(told(full.into()), (1, expected.into()));
}

#[test]
fn nobody_can_change_a_file_while_it_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file.db");
    let other = rusqlite::Connection::open(&file).unwrap();
    other.busy_timeout(Duration::ZERO).unwrap();
    other.execute_batch("CREATE TABLE t (a)").unwrap();
    let cluster = TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.set_nonblocking(true).unwrap();
    let address = cluster.local_addr().unwrap().to_string();
    let mut load = program().args(["load", "-s", &address, "app", &shown(&file)]).spawn().unwrap();
    // It has read the file when it connects.
    wait_until("its connection", || {
        assert_eq!(load.try_wait().unwrap(), None, "it still runs");
        cluster.accept().map(drop)
    });
    let written = other.execute_batch("INSERT INTO t VALUES (1)");
    load.kill().unwrap();
    load.wait().unwrap();
    assert_eq!(written.unwrap_err().sqlite_error_code(), Some(rusqlite::ErrorCode::DatabaseBusy));
}

/// Damaged directories, each with the result of `check` and the last index that `repair` keeps, if it keeps
/// any. For the other damaged directories the result is "sound", because a start loses nothing.
const DAMAGED: &[(&str, &str, Option<u64>)] = &[
    ("closed-empty", "lossy", None),
    ("closed-first-corrupt", "lossy", None),
    ("metadata-bad-format", "refused", Some(42)),
    ("metadata-long", "refused", Some(42)),
    ("metadata-missing", "lossy", Some(42)),
    ("metadata-same-version", "refused", Some(42)),
    ("metadata-short", "lossy", Some(42)),
    ("metadata-version-zero", "refused", Some(42)),
    ("open-bad-format", "refused", Some(42)),
    ("open-batch-unknown-entry-type", "refused", Some(41)),
    ("open-file-truncated-in-batch", "lossy", Some(41)),
    ("open-first-batch-corrupt", "refused", Some(1)),
    ("open-format-zero-nonzero-body", "refused", Some(42)),
    ("open-last-batch-bad-data-crc", "lossy", Some(41)),
    ("open-last-batch-torn", "lossy", Some(41)),
    ("open-middle-batch-corrupt", "refused", Some(21)),
    ("snap-data-bad-content-checksum", "refused", Some(451)),
    ("snap-data-corrupt", "refused", Some(451)),
    ("snap-first-closed-corrupt", "refused", Some(451)),
    ("snap-gap-after-snapshot", "refused", Some(384)),
    ("snap-last-closed-corrupt", "refused", Some(448)),
    ("snap-last-closed-trailing-zeros", "refused", Some(451)),
    ("snap-meta-bad-crc", "refused", Some(451)),
    ("snap-meta-truncated", "refused", Some(451)),
];

fn expectation(name: &str) -> Option<&'static (&'static str, &'static str, Option<u64>)> {
    let variant = name.strip_prefix("variant-")?;
    DAMAGED.iter().find(|(listed, ..)| *listed == variant)
}

#[test]
fn check_tells_sound_directories_from_damaged_ones_and_changes_nothing() {
    let names = fixtures();
    assert!(names.len() > 50, "the fixtures are there");
    let mut wrong = Vec::new();
    for name in names {
        let dir = unpack(&name);
        let before = image(dir.path());
        let (code, found) = json(&["check", &shown(&dir)]);
        assert_eq!(image(dir.path()), before, "{name}");
        let keeps = found["repair_keeps_up_to"].as_u64();
        let result = found["result"].as_str().unwrap();
        let sound = if found["last_index"] == 0 { "new" } else { "sound" };
        let expected = expectation(&name).map_or((0, sound, None), |(_, result, keeps)| (1, *result, *keeps));
        if (code, result, keeps) != expected {
            wrong.push(format!("{name}: {code} {result} {keeps:?}, not {expected:?}: {found}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn check_does_not_take_the_parent_of_a_data_directory_for_an_empty_one() {
    let parent = tempfile::tempdir().unwrap();
    let dir = unpack("v1_18_6-two-dbs");
    std::os::unix::fs::symlink(shown(&dir), parent.path().join("global")).unwrap();
    assert_ends(&run(&["check", parent.path().to_str().unwrap()]), 2, "global instead");
}

#[test]
fn check_says_in_words_what_to_do() {
    for (name, code_expected, verdict, advice) in [
        ("v1_18_6-two-dbs", 0, "Sound. A start takes over everything", "nodes     as of index 1"),
        ("variant-open-last-batch-torn", 1, "DAMAGED. A start would go on without", "just start the node"),
        ("variant-open-middle-batch-corrupt", 1, "DAMAGED. A start would refuse", "3. dqlite repair"),
        ("variant-snap-last-closed-corrupt", 1, "the only voter has lost committed", "3. dqlite repair"),
        ("variant-closed-first-corrupt", 1, "DAMAGED. A start would go on", "3. No repair is possible"),
        ("cluster-v1_11_1-node5", 0, "Sound: nothing in it yet", "takes no lock: make sure"),
    ] {
        let dir = unpack(name);
        let output = run(&["check", &shown(&dir)]);
        assert_ends(&output, code_expected, verdict);
        assert!(text(&output).contains(advice), "{name}: {}", text(&output));
    }
}

#[test]
fn check_tells_term_log_servers_and_what_would_be_lost() {
    let dir = unpack("v1_11_1-recovered");
    let (code, found) = json(&["check", &shown(&dir)]);
    assert_eq!((code, &found["term"], &found["voted_for"]), (0, &2.into(), &2.into()));
    assert_eq!(
        (&found["first_index"], &found["last_index"], &found["last_term"]),
        (&1.into(), &37.into(), &1.into())
    );
    assert_eq!(
        found["servers"][1],
        serde_json::json!({"id": 77, "id_text": "77", "address": "127.0.0.1:29077", "role": "stand-by"})
    );
    assert_eq!(found["configuration_index"], 37);

    let dir = unpack("variant-snap-last-closed-corrupt");
    let (_, found) = json(&["check", &shown(&dir)]);
    let aside = serde_json::json!([{"file": "0000000000000449-0000000000000451", "entries": 3}]);
    assert_eq!((&found["set_aside"], &found["last_index"]), (&aside, &448.into()));
    assert_eq!(found["snapshot"]["index"], 448);
}

#[test]
fn a_directory_in_use_is_left_alone_by_every_command() {
    let dir = directory(1);
    let _lock = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    let path = &shown(&dir);
    let before = image(dir.path());
    for arguments in [
        &["check", path][..],
        &["repair", path, "--yes"],
        &["recover", "--from", path, "--server", "1@a:1", "--yes"],
    ] {
        let output = run(arguments);
        assert_ends(&output, 2, "a running node uses it");
        assert_eq!(json(arguments).0, 2);
    }
    assert_eq!(image(dir.path()), before);
}

#[test]
fn repair_keeps_what_is_sound_and_deletes_nothing() {
    for (variant, _, keeps) in DAMAGED {
        let dir = unpack(&format!("variant-{variant}"));
        let before = image(dir.path());
        let done = run(&["repair", &shown(&dir), "--yes"]);
        let Some(keeps) = keeps else {
            assert_ends(&done, 1, "nothing can be kept");
            assert_eq!(image(dir.path()), before, "{variant}: nothing was changed");
            continue;
        };
        assert_eq!(code(&done), 0, "{variant}: {}", text(&done));
        let (code, found) = json(&["check", &shown(&dir)]);
        assert_eq!((code, found["last_index"].as_u64()), (0, Some(*keeps)), "{variant}: {found}");
        let after = image(dir.path());
        let is_log = |path: &Path| path.file_name().unwrap() != "dqlite-lock";
        for (path, content) in before.iter().filter(|(path, _)| is_log(path)) {
            let name = path.file_name().unwrap();
            let kept =
                after.iter().any(|(path, bytes)| path.file_name().unwrap() == name && bytes == content);
            let is_unfinished = name.to_str().unwrap().starts_with("tmp-");
            assert!(kept || is_unfinished, "{variant}: {} is gone", path.display());
        }
        let loaded = DataDirectory::open(dir.path()).unwrap().lock().unwrap().load(AutoRecovery::Off);
        assert_eq!(loaded.unwrap().next_index().0, keeps + 1, "{variant}: a start without auto-recovery");
    }
}

#[test]
fn repair_changes_nothing_without_consent() {
    let dir = unpack("variant-open-middle-batch-corrupt");
    let before = image(dir.path());
    let output = run(&["repair", &shown(&dir)]);
    assert_ends(&output, 1, "cut open-1 before its damage: entries batch 21");
    let (code, planned) = json(&["repair", &shown(&dir)]);
    assert_eq!((code, &planned["result"], &planned["last_index"]), (1, &"planned".into(), &21.into()));
    assert_eq!(image(dir.path()), before);
}

#[test]
fn only_yes_typed_on_a_terminal_is_consent() {
    for command in ["repair", "recover"] {
        let dir = match command {
            "repair" => unpack("variant-open-middle-batch-corrupt"),
            _ => directory(2),
        };
        let path = shown(&dir);
        let arguments = match command {
            "repair" => vec!["repair", &path],
            _ => vec!["recover", "--from", &path, "--server", "1@a:1"],
        };
        let before = image(dir.path());
        for typed in ["", "\n", "n\n", "no\n", "y\n", "YES\n", "yes please\n", "\nyes\n"] {
            let output = run_on_a_terminal(&arguments, typed);
            assert_ends(&output, 1, "Type yes: ");
            assert!(text(&output).contains("Nothing was changed."), "{command}: {}", text(&output));
            assert_eq!(image(dir.path()), before, "{command}, {typed:?}");
        }
        // Nobody is there to read the question.
        for typed in ["", "yes\n"] {
            let output = fed(program().args(&arguments), typed);
            assert_ends(&output, 1, "the same command with --yes");
            assert_eq!(image(dir.path()), before, "{command}, {typed:?}");
        }
        let output = run_on_a_terminal(&arguments, "yes\n");
        assert_ends(&output, 0, "Done");
        assert_ne!(image(dir.path()), before, "{command}");
    }
}

#[test]
fn repair_of_lost_metadata_begins_a_term_in_which_nobody_voted() {
    let dir = unpack("variant-metadata-missing");
    let (code, done) = json(&["repair", &shown(&dir), "--yes"]);
    assert_eq!((code, &done["result"], &done["removed_to"]), (0, &"repaired".into(), &Value::Null));
    let metadata = DataDirectory::open(dir.path()).unwrap().lock().unwrap().metadata();
    assert_eq!((metadata.term.0, metadata.voted_for), (1 + FORCED_TERM_STEP, None));
}

#[test]
fn repair_leaves_a_sound_directory_alone() {
    let dir = directory(2);
    let before = image(dir.path());
    let (code, done) = json(&["repair", &shown(&dir), "--yes"]);
    assert_eq!((code, &done["result"]), (0, &"sound".into()));
    assert_eq!(image(dir.path()), before);
}

#[test]
fn recover_chooses_the_directory_that_knows_most_and_changes_no_other() {
    let stale = directory(2);
    let fresh = directory(4);
    let empty = tempfile::tempdir().unwrap();
    let before = [image(stale.path()), image(fresh.path())];
    let stale_path = shown(&stale);
    let fresh_path = shown(&fresh);
    let empty_path = shown(&empty);
    let arguments = [
        &["recover", "--from", &stale_path, "--from", &fresh_path, "--from", &empty_path][..],
        &["--server", "5@[::1]:9:voter", "--server", "6@host:9:stand-by", "--server", "7@host:10:spare"],
    ]
    .concat();
    let (code, planned) = json(&arguments);
    assert_eq!(
        (code, &planned["result"], &planned["keep"]),
        (1, &"planned".into(), &fresh_path.clone().into())
    );
    assert_eq!([image(stale.path()), image(fresh.path())], before, "nothing happens without consent");

    let (code, done) = json(&[&arguments[..], &["--yes"]].concat());
    assert_eq!((code, &done["result"], &done["index"]), (0, &"recovered".into(), &5.into()), "{done}");
    assert_eq!(image(stale.path()), before[0]);
    let (_, found) = json(&["check", &fresh_path]);
    let servers = serde_json::json!([
        {"id": 5, "id_text": "5", "address": "[::1]:9", "role": "voter"},
        {"id": 6, "id_text": "6", "address": "host:9", "role": "stand-by"},
        {"id": 7, "id_text": "7", "address": "host:10", "role": "spare"},
    ]);
    assert_eq!((&found["servers"], &found["configuration_index"]), (&servers, &5.into()));
}

#[test]
fn recover_works_as_the_manual_shows_it() {
    let page = fs::read_to_string("../docs/guide/recovery.md").unwrap();
    let arguments = page.lines().find_map(|line| line.strip_prefix("dqlite recover ")).unwrap();
    let folder = TempDir::new().unwrap();
    for (name, entries) in [("node2", 3), ("node3", 2)] {
        fs::rename(directory(entries).keep(), folder.path().join(name)).unwrap();
    }
    let done = program().current_dir(&folder).arg("recover").args(arguments.split(' ')).arg("--yes").output();
    assert_ends(&done.unwrap(), 0, "");
    let (_, found) = json(&["check", &shown(folder.path().join("node2"))]);
    assert_eq!(found["servers"].as_array().unwrap().len(), arguments.matches("--server").count());
}

#[test]
fn recover_refuses_to_lose_what_another_directory_has() {
    let stale = directory(2);
    let fresh = directory(3);
    let before = [image(stale.path()), image(fresh.path())];
    let stale_path = shown(&stale);
    let fresh_path = shown(&fresh);
    let damaged = unpack("variant-open-middle-batch-corrupt");
    let damaged_path = shown(&damaged);
    let nothing = tempfile::tempdir().unwrap();
    let nothing_path = shown(&nothing);
    let cases: [(&[&str], &str); 5] = [
        (&["--from", &stale_path, "--from", &fresh_path, "--keep", &stale_path], "is behind"),
        (&["--from", &fresh_path, "--keep", &stale_path], "is not one of those"),
        (&["--from", &fresh_path, "--from", &fresh_path], "is given twice"),
        (&["--from", &fresh_path, "--from", &damaged_path], "is damaged"),
        (&["--from", &nothing_path], "none of the directories"),
    ];
    for (arguments, expected) in cases {
        assert_ends(&run(&[&["recover", "--server", "1@a:1", "--yes"], arguments].concat()), 1, expected);
    }
    assert_eq!([image(stale.path()), image(fresh.path())], before);
}

#[test]
fn recover_says_whether_acknowledged_transactions_may_be_missing() {
    let one = directory(2);
    let two = directory(2);
    let one_path = shown(&one);
    let two_path = shown(&two);
    let arguments = ["recover", "--server", "1@a:1", "--from", &one_path];
    assert!(text(&run(&arguments)).contains("LOSS IS POSSIBLE: 1 of 3 voters are given, 2 are needed"));
    let both = [&arguments[..], &["--from", &two_path]].concat();
    assert!(text(&run(&both)).contains("With 2 of 3 voters no acknowledged transaction is lost"));

    // A server with this marker file may have lost entries that it had acknowledged.
    fs::write(two.path().join("past-unknown"), "").unwrap();
    let said = text(&run(&both));
    assert!(said.contains("LOSS IS POSSIBLE: 1 of 3 voters"), "{said}");
    assert!(said.contains(&format!("{two_path} does not count")), "{said}");
}

#[test]
fn a_log_that_the_c_library_forced_a_configuration_upon_is_not_taken_for_older() {
    // It ends with an entry of term 1; its copy from before ends with one of term 2.
    let before = unpack("v1_11_1-truncate-newleader");
    let after = unpack("v1_11_1-recovered");
    let before = shown(&before);
    let after = shown(&after);
    let (_, planned) = json(&["recover", "--from", &before, "--from", &after, "--server", "1@a:1"]);
    assert_eq!(planned["keep"], after);
}

/// MicroK8s documents this command for clusters that have lost their majority. No server answers then.
#[test]
fn the_shell_writes_a_cluster_yaml_into_the_directory_of_a_stopped_node() {
    let dir = directory(2);
    let folder = TempDir::new().unwrap();
    let list = folder.path().join("cluster.yaml");
    fs::write(&list, "- Address: 10.0.0.7:1\n  ID: 7\n  Role: 0\n").unwrap();
    let reconfigure = |directory: &TempDir| {
        let command = format!(".reconfigure {} {}", shown(directory), shown(&list));
        let done = run(&["-s", "127.0.0.1:1", "k8s", &command]);
        (code(&done), text(&done))
    };
    assert_eq!(reconfigure(&dir), (0, "OK\n".into()));
    let (_, found) = json(&["check", &shown(&dir)]);
    let servers = serde_json::json!([{"id": 7, "id_text": "7", "address": "10.0.0.7:1", "role": "voter"}]);
    assert_eq!(found["servers"], servers);

    let _lock = DataDirectory::open(dir.path()).unwrap().lock().unwrap();
    let damaged = unpack("variant-open-middle-batch-corrupt");
    for (refused, reason) in [
        (&dir, "a running node uses it"),
        (&damaged, "is damaged"),
        (&TempDir::new().unwrap(), "holds no data"),
    ] {
        let before = image(refused.path());
        let (code, text) = reconfigure(refused);
        assert!(code == 1 && text.contains(reason), "{code}: {text}");
        assert_eq!(image(refused.path()), before, "{reason}");
    }
}
