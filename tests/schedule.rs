//! Promises of `tests/schedule.py`, which runs the steps of `make check`, about its last line and exit code.

// A broken schedule ends the test; that is what a panic is for here.
#![allow(clippy::unwrap_used)]

use rustix::process::{Pid, Signal, kill_process};
use std::fs::read_to_string;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a schedule in a directory, with steps `NAME KIND NEEDS SCRIPT`.
fn start(directory: &Path, settings: &[(&str, &str)], steps: &[[&str; 4]]) -> Child {
    let mut child = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/schedule.py"))
        .env_remove("CI")
        .env_remove("CHECK_MINUTES")
        .envs(settings.iter().copied())
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    for [name, kind, needs, script] in steps {
        writeln!(input, "{}\x1f", [name, "30", kind, needs, "sh", "-c", script].join("\x1f")).unwrap();
    }
    child
}

/// Runs a schedule to its end: its exit code, and what it printed.
fn run(directory: &Path, steps: &[[&str; 4]]) -> (i32, String) {
    run_with(directory, &[], steps)
}

/// Runs a schedule with these variables in its environment.
fn run_with(directory: &Path, settings: &[(&str, &str)], steps: &[[&str; 4]]) -> (i32, String) {
    let output = start(directory, settings, steps).wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// The part from the summary on.
fn summary(output: &str) -> Vec<&str> {
    output.split("\nSummary\n").nth(1).unwrap().lines().collect()
}

fn expect_result(output: &str, step: &str, result: &str) {
    let names = |line: &&&str| line.split([' ', ':']).any(|word| word == step) && line.starts_with(result);
    assert!(summary(output).iter().any(|line| names(&line)), "no {result} {step} in\n{output}");
}

#[test]
fn steps_that_are_too_late_are_skipped_and_the_others_end() {
    let steps = [["first", "works", "-", "sleep 1; echo > ended"], ["second", "works", "first", "false"]];
    let dir = TempDir::new().unwrap();
    let (code, output) = run_with(dir.path(), &[("CHECK_MINUTES", "0.01")], &steps);
    assert_eq!(code, 0, "{output}");
    assert!(dir.path().join("ended").exists());
    expect_result(&output, "second", "skipped");
    assert!(output.ends_with("1 passed, 0 failed, 1 skipped\n"), "{output}");
}

#[test]
fn in_continuous_integration_a_step_that_is_skipped_or_not_reached_fails_the_run() {
    let dir = TempDir::new().unwrap();
    let skips = [["first", "works", "-", "true"], ["second", "works", "-", "echo 'skipped: no Go'; exit 77"]];
    assert_eq!(run(dir.path(), &skips).0, 0);
    let late = [["first", "works", "-", "sleep 1"], ["second", "works", "first", "true"]];
    for (minutes, steps) in [("", skips), ("0.01", late)] {
        let (code, output) = run_with(dir.path(), &[("CI", "true"), ("CHECK_MINUTES", minutes)], &steps);
        assert_eq!(code, 1, "{output}");
        expect_result(&output, "second", "FAILED");
        assert!(output.ends_with("1 passed, 1 failed, 0 skipped\n"), "{output}");
    }
    assert_eq!(run(dir.path(), &[]).0, 1, "a run without steps has shown nothing");
}

#[test]
fn a_step_begins_when_what_it_needs_has_passed() {
    let dir = TempDir::new().unwrap();
    let (code, output) = run(
        dir.path(),
        &[
            ["first", "works", "-", "sleep 0.2; echo first >> order"],
            ["second", "waits", "first", "sleep 0.2; echo second >> order"],
            ["third", "builds", "first,second", "echo third >> order"],
        ],
    );
    assert_eq!(code, 0, "{output}");
    assert_eq!(read_to_string(dir.path().join("order")).unwrap(), "first\nsecond\nthird\n");
    assert_eq!(summary(&output).last().unwrap(), &"3 passed, 0 failed, 0 skipped");
}

#[test]
fn a_failure_takes_only_those_along_that_need_it() {
    let dir = TempDir::new().unwrap();
    let (code, output) = run(
        dir.path(),
        &[
            ["broken", "works", "-", "echo why it failed; exit 3"],
            ["needs-it", "waits", "broken", "touch needs-it"],
            ["other", "waits", "-", "touch other"],
            ["cannot", "works", "-", "echo 'cannot: skipped: no such thing here'; exit 77"],
            ["needs-that", "works", "cannot", "touch needs-that"],
        ],
    );
    assert_eq!(code, 1, "{output}");
    for (step, result) in
        [("broken", "FAILED"), ("needs-it", "FAILED"), ("other", "passed"), ("needs-that", "skipped")]
    {
        expect_result(&output, step, result);
        assert_eq!(dir.path().join(step).exists(), step == "other", "{step}");
    }
    assert!(
        output.contains("\nwhy it failed\n") && output.contains("cannot: no such thing here"),
        "{output}"
    );
    assert_eq!(summary(&output).last().unwrap(), &"1 passed, 2 failed, 2 skipped");
}

#[test]
fn the_summary_says_which_tests_failed_and_why_however_long_their_log_is() {
    let dir = TempDir::new().unwrap();
    let failure = "test a::b ... FAILED; thread 'a::b' (7) panicked at a.rs:1:2:; left is not right";
    let script = format!("echo \"{failure}\" | sed 's/; /\\n/g'; seq 1000; false");
    let (code, output) = run(dir.path(), &[["broken", "works", "-", &script]]);
    assert_eq!(code, 1, "{output}");
    let told: Vec<String> = failure.split("; ").map(|line| format!("broken: {line}")).collect();
    assert!(summary(&output).windows(3).any(|lines| lines == told), "{output}");
}

#[test]
fn what_is_alone_has_nothing_beside_it_and_two_builds_never_meet() {
    let dir = TempDir::new().unwrap();
    // Each step looks for those that it must not meet, and leaves a mark while it runs.
    let meets = |marks: &str| format!("for mark in {marks}; do [ ! -e $mark ] || exit 1; done");
    let step = |mark: &str, marks| format!("{}; touch {mark}; sleep 0.3; rm {mark}", meets(marks));
    let (lonely, builds) = (step("alone", "alone waits* builds"), step("builds", "alone builds"));
    let (one, two) = (step("waits1", "alone"), step("waits2", "alone"));
    let (code, output) = run(
        dir.path(),
        &[
            ["waits-1", "waits", "-", &one],
            ["alone-1", "alone", "-", &lonely],
            ["builds-1", "builds", "-", &builds],
            ["builds-2", "builds", "-", &builds],
            ["alone-2", "alone", "-", &lonely],
            ["waits-2", "waits", "alone-1", &two],
        ],
    );
    assert_eq!(code, 0, "{output}");
}

#[test]
fn nothing_that_it_started_outlives_a_schedule() {
    let dir = TempDir::new().unwrap();
    let mut child = start(
        dir.path(),
        &[],
        &[["long", "waits", "-", "timeout 300 sh -c 'echo $$ > part; mv part pid; sleep 300'; true"]],
    );
    let begin = Instant::now();
    while !dir.path().join("pid").exists() {
        assert!(begin.elapsed() < PATIENCE, "the step does not begin");
        std::thread::sleep(Duration::from_millis(10));
    }
    let step = read_to_string(dir.path().join("pid")).unwrap();
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(!child.wait().unwrap().success());
    while Path::new("/proc").join(step.trim()).exists() {
        assert!(begin.elapsed() < PATIENCE, "the step goes on");
        std::thread::sleep(Duration::from_millis(10));
    }
}
