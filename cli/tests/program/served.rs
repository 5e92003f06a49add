//! Processes of `dqlite serve`, which are killed when they are dropped.

use crate::process::{read_whole_lines, suspend};
use crate::support::*;
use crate::{assert_ends, run, shown};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::NamedTempFile;

/// Node with its command line, which stays the same at each start, as in a service.
pub struct Served {
    pub directory: PathBuf,
    pub address: String,
    pub options: Vec<String>,
    /// Commands of a shell that run before the program.
    pub prelude: &'static str,
    process: Option<Child>,
    log: NamedTempFile,
}

/// Executes SQL in the database `app`, and returns the output.
pub fn sql(address: &str, sql: &str) -> String {
    assert_ends(&run(&["-s", address, "app", sql]), 0, "").trim().to_owned()
}

impl Served {
    /// Prepares a node with a free address.
    pub fn new(directory: impl AsRef<Path>, options: &[&str]) -> Served {
        Served {
            directory: directory.as_ref().to_owned(),
            address: free_address().to_string(),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            prelude: ":",
            process: None,
            log: NamedTempFile::new().unwrap(),
        }
    }

    /// Starts the process, and waits for nothing.
    pub fn spawn(&mut self) {
        self.kill();
        let log = File::create(self.log.path()).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{}; exec \"$0\" \"$@\"", self.prelude), env!("CARGO_BIN_EXE_dqlite")]);
        command.args(["serve", "--dir", &shown(&self.directory), "--address", &self.address]);
        command.args(&self.options).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(command.stdin(Stdio::null()).spawn().unwrap());
    }

    /// Starts the node. Returns its output when it is ready, or as an error when it has ended.
    pub fn start(&mut self) -> Result<String, String> {
        self.spawn();
        wait_until("a start", || !self.is_running() || self.output().contains("is ready at"));
        if self.output().contains("is ready at") { Ok(self.output()) } else { Err(self.output()) }
    }

    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.try_wait().unwrap().is_none())
    }

    fn output(&self) -> String {
        read_whole_lines(&self.log)
    }

    pub fn open(&self, database: &str) -> RawClient {
        RawClient::open_at(self.address.parse().unwrap(), database).unwrap()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: rustix::process::Signal) {
        let process = rustix::process::Pid::from_child(self.process.as_ref().unwrap());
        rustix::process::kill_process(process, signal).unwrap();
    }

    /// Stops the process with SIGSTOP, and waits until it has stopped.
    pub fn suspend(&self) {
        suspend(self.process.as_ref().unwrap());
    }

    /// Kills the process if it runs.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have ended by itself.
            let _ = process.kill();
            process.wait().unwrap();
        }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("log of {}:\n{}", self.address, fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}
