//! Program that opens a database of the mount. Nodes name it, and not the mount, if it blocks other writers.

use std::fs;

use dqlite::tooling::main_file::Program;

/// Thread that opens a file, as the kernel names it.
#[derive(Clone, Copy)]
pub struct Opener {
    /// Ids of its user and group.
    pub owner: (u32, u32),
    /// Id of the thread; 0 if it is in a namespace that the mount cannot see.
    pub thread: u32,
}

impl Opener {
    /// Returns the process of the thread, unless /proc hides it. Its name is the one that `ps` shows, because
    /// the executable file of another user's process is secret.
    pub fn program(self) -> Option<Program> {
        let status = fs::read(format!("/proc/{}/status", self.thread)).ok()?;
        let status = String::from_utf8_lossy(&status);
        let pid = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?.trim().parse().ok()?;
        let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
        Some(Program::new(pid, name.trim_ascii_end()))
    }
}
