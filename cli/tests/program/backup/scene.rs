//! A directory in which the program runs, in the foreground or as a continuous backup.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::TestNode;

/// Time limit for anything that a test waits for. A lease alone takes 12 seconds to expire.
const PATIENCE: Duration = Duration::from_secs(90);

/// Working directory and environment of the program. Two of them are like two machines.
pub struct Scene {
    directory: TempDir,
    pub variables: Vec<(&'static str, String)>,
}

pub fn wait_until(what: impl Fn() -> String, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_done() {
        assert!(Instant::now() < deadline, "waited in vain for {}", what());
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn exec(node: &TestNode, database: &str, sql: &str) {
    node.open(database).exec(sql).unwrap();
}

impl Scene {
    pub fn new() -> Scene {
        Scene { directory: tempfile::tempdir().unwrap(), variables: Vec::new() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a cluster of one node in a directory with this name.
    pub fn node(&self, name: &str, address: SocketAddr) -> TestNode {
        fs::create_dir_all(self.path(name)).unwrap();
        TestNode::start_member(1, address, &self.path(name), |_| {})
    }

    /// Returns a command that runs these words, the last of which is the program.
    pub fn command(&self, before: &[&str]) -> Command {
        let words = [before, &[env!("CARGO_BIN_EXE_dqlite")]].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).env_clear().current_dir(&self.directory).stdin(Stdio::null());
        command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "LD_LIBRARY_PATH"));
        command
            .env("HOME", self.path(""))
            .env("TMPDIR", self.path(""))
            .env("AWS_EC2_METADATA_DISABLED", "true");
        command.envs(self.variables.clone());
        command
    }

    /// Returns the exit code, and all that was printed.
    pub fn run(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.command(&[]).args(arguments).output().unwrap();
        (crate::code(&output), crate::text(&output))
    }

    pub fn json(&self, arguments: &[&str]) -> (i32, Value) {
        let output = self.command(&[]).args(arguments).arg("--json").output().unwrap();
        let value = serde_json::from_slice(&output.stdout);
        (crate::code(&output), value.unwrap_or_else(|_| panic!("{arguments:?}: {}", crate::text(&output))))
    }

    /// Returns the text that a query finds in a file.
    pub fn query(&self, file: &str, sql: &str) -> String {
        rusqlite::Connection::open(self.path(file)).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// Returns the values of the table `t` in the newest state of a backup.
    pub fn newest(&self, place: &str) -> String {
        let (code, text) = self.run(&["restore", place, "--at", "now", "newest.db", "--yes"]);
        assert_eq!(code, 0, "{text}");
        self.query("newest.db", "SELECT coalesce(group_concat(v), '') FROM t")
    }

    /// Starts a continuous backup of the database `app`.
    pub fn follow(&self, node: &TestNode, place: &str, more: &[&str]) -> Backup {
        self.start(&[], node.address, &[&["app", "--continuous", place], more].concat())
    }

    pub fn start(&self, before: &[&str], address: SocketAddr, arguments: &[&str]) -> Backup {
        let (log, path): (File, _) =
            tempfile::NamedTempFile::new_in(&self.directory).unwrap().keep().unwrap();
        let mut command = self.command(before);
        command.args(["backup", "--json", "-s", &address.to_string()]).args(arguments);
        Backup { child: command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap(), log: path }
    }
}

/// Continuous backup, which is killed when it is dropped.
pub struct Backup {
    child: Child,
    log: PathBuf,
}

impl Backup {
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until the output has a text this many times.
    pub fn says(&mut self, text: &str, times: usize) {
        let log = self.log.clone();
        let what = || format!("{text:?} in: {}", fs::read_to_string(&log).unwrap());
        wait_until(what, || {
            let has_ended = self.child.try_wait().unwrap().is_some();
            let is_said = self.output().matches(text).count() >= times;
            assert!(is_said || !has_ended, "it has ended without {}", what());
            is_said
        });
    }

    /// Waits for an event, and returns the backup.
    pub fn after(mut self, event: &str) -> Backup {
        self.says(&format!("\"event\":\"{event}\""), 1);
        self
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn wait(&mut self) -> ExitStatus {
        let log = self.log.clone();
        let what = || format!("the end of: {}", fs::read_to_string(&log).unwrap());
        wait_until(what, || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap()
    }

    /// Stops it with SIGTERM, and returns its output.
    pub fn stop(mut self) -> String {
        use std::os::unix::process::ExitStatusExt;
        self.signal(Signal::TERM);
        assert_eq!(self.wait().signal(), Some(Signal::TERM.as_raw()), "{}", self.output());
        self.output()
    }

    /// Waits until it fails with this text.
    pub fn fails(mut self, text: &str) {
        let code = self.wait().code();
        let output = self.output();
        assert!(code == Some(1) && output.contains(text), "{code:?}: {output}");
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
