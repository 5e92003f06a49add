//! A directory in which the program runs, in the foreground or as a continuous backup.

use crate::process::{read_whole_lines, suspend};
use crate::served::Served;
use crate::support::*;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Working directory and environment of the program. Two of them are like two machines.
pub struct Sandbox {
    /// Server of the commands that name none, if [`Sandbox::serving`] has started it.
    pub server: Served,
    directory: TempDir,
    pub variables: Vec<(&'static str, String)>,
    /// Options of all clients of the server.
    pub options: Vec<&'static str>,
}

pub fn exec(node: &TestNode, database: &str, sql: &str) {
    node.open(database).exec(sql).unwrap();
}

/// Starts a node whose database `app` has the table `t` with one value.
pub fn with_value(value: &str) -> TestNode {
    let node = lone_node();
    exec(&node, "app", &format!("CREATE TABLE t (v); INSERT INTO t VALUES ('{value}')"));
    node
}

impl Sandbox {
    pub fn new() -> Sandbox {
        let directory = tempfile::tempdir().unwrap();
        let server = Served::new(directory.path().join("server"), &[]);
        Sandbox { server, directory, variables: Vec::new(), options: Vec::new() }
    }

    /// Returns a sandbox whose server runs with these options.
    pub fn serving(options: &[&str]) -> Sandbox {
        let mut sandbox = Sandbox::new();
        sandbox.server = Served::new(sandbox.path("server"), options);
        sandbox.server.start().unwrap();
        sandbox
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Returns the program as a client of the server: with a verb, or with none for the shell.
    pub fn client(&self, verb: &[&str], arguments: &[&str]) -> Command {
        let mut command = self.command(&[]);
        command.args(verb).args(["-s", &self.server.address]).args(&self.options).args(arguments);
        command
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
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
        command.envs([crate::patient_timeout()]).envs(self.variables.clone());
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
        let (code, text) =
            self.run(&["restore", "--from-backup", place, "--at", "now", "--to-file", "newest.db", "--yes"]);
        assert_eq!(code, 0, "{text}");
        self.query("newest.db", "SELECT coalesce(group_concat(v), '') FROM t")
    }

    /// Starts a continuous backup of the database `app`.
    pub fn follow(&self, node: &TestNode, place: &str, more: &[&str]) -> Backup {
        self.start(&[], &node.address.to_string(), &[&["app", "--continuous", place], more].concat())
    }

    pub fn start(&self, before: &[&str], address: &str, arguments: &[&str]) -> Backup {
        let (log, path): (File, _) =
            tempfile::NamedTempFile::new_in(&self.directory).unwrap().keep().unwrap();
        let mut command = self.command(before);
        command.args(["backup", "--json", "-s", address]).args(arguments);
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
        read_whole_lines(&self.log)
    }

    /// Waits until the output has a text this many times.
    pub fn says(&mut self, text: &str, times: usize) {
        let said = wait_until(text, || {
            let has_ended = self.child.try_wait().unwrap().is_some();
            let output = self.output();
            if has_ended || output.matches(text).count() >= times { Ok(output) } else { Err(output) }
        });
        assert!(said.matches(text).count() >= times, "it has ended without {text:?} in: {said}");
    }

    /// Waits for an event, and returns the backup.
    pub fn after(mut self, event: &str) -> Backup {
        self.says(&format!("\"event\":\"{event}\""), 1);
        self
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Stops the process with SIGSTOP, and waits until it has stopped.
    pub fn suspend(&self) {
        suspend(&self.child);
    }

    fn wait(&mut self) -> ExitStatus {
        wait_until("the end of the backup", || self.child.try_wait().unwrap().ok_or_else(|| self.output()))
    }

    /// Stops it with SIGTERM, and returns its output.
    pub fn stop(self) -> String {
        self.signal(Signal::TERM);
        self.await_stop()
    }

    /// Waits until SIGTERM has ended it, and returns its output.
    pub fn await_stop(mut self) -> String {
        use std::os::unix::process::ExitStatusExt;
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
