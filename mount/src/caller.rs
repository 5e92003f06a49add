//! Uses `/proc` to learn about the thread that has made a FUSE request.
//!
//! The kernel identifies the caller of a request by its thread id. The [mount] needs more than that: for
//! example the caller's process, its name for diagnostics, and whether a signal is killing it. If the caller
//! is in a PID namespace that the mount cannot see, as when the mount runs in a sidecar container, the thread
//! id is 0. All such callers then look alike, and `/proc` has nothing about them.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::{fs, io};

use dqlite_client::pages::Program;
use dqlite_protocol::token_search::{self, TokenSearch};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use super::fuse::abi::InHeader;

/// Maximum number of ancestors that [`CallingThread::is_below`] examines.
const ANCESTORS_MAX: usize = 64;

/// Thread id of a caller, or 0 if the mount cannot see the thread.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallingThread(u32);

impl CallingThread {
    pub const MIN: CallingThread = CallingThread(0);
    pub const MAX: CallingThread = CallingThread(u32::MAX);

    /// Returns the caller of a request.
    pub fn of(header: &InHeader) -> CallingThread {
        CallingThread(header.thread)
    }

    /// Returns whether the caller is in a PID namespace that the mount can see, so that its id is unique.
    pub fn is_seen(self) -> bool {
        self.0 != 0
    }

    /// Returns the main thread of the caller's process. Its id stays valid when other threads exit.
    pub fn process(self) -> CallingThread {
        CallingThread(self.status("Tgid:").and_then(|pid| pid.parse().ok()).unwrap_or_default())
    }

    /// Returns whether this process is `ancestor` or a descendant of `ancestor`. Two processes that the mount
    /// cannot see both have the id 0, and so count as related.
    pub fn is_below(self, ancestor: CallingThread) -> bool {
        let parent = |child: &CallingThread| {
            child.status("PPid:")?.parse().ok().filter(|pid| *pid > 0).map(CallingThread)
        };
        std::iter::successors(Some(self), parent).take(ANCESTORS_MAX).any(|process| process == ancestor)
    }

    /// Returns the id and name of this process. A node reports them if the process blocks other writers. The
    /// name is the one that `ps` shows, because `/proc` hides the executable of another user's process.
    pub fn program(self) -> Option<Program> {
        let name = fs::read(format!("/proc/{}/comm", self.0)).ok()?;
        Some(Program::new(self.0, name.trim_ascii_end()))
    }

    /// Returns the fencing token of this process, if it runs under `dqlite run --lock`. Fails if `/proc` does
    /// not tell.
    pub fn token(self) -> TokenSearch {
        token_search::of_process(self.0)
    }

    /// Kills this process if it still has the FUSE file with the number `inode` open. That check keeps a
    /// reused process id from hitting another process. Fails if the mount cannot see or signal the process.
    pub fn kill_if_it_has_open(self, inode: u64) -> io::Result<()> {
        let pid = Pid::from_raw(self.0.cast_signed()).ok_or(io::ErrorKind::NotFound)?;
        // `STATX_DONT_SYNC` avoids a request to this very mount.
        let is_the_file = |entry: fs::DirEntry| {
            let found = statx(CWD, entry.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
            // FUSE, like other file systems without a disk, has the major device number 0.
            found.is_ok_and(|found| found.stx_ino == inode && found.stx_dev_major == 0)
        };
        if !fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().any(is_the_file) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(kill_process(pid, Signal::KILL)?)
    }

    /// Returns whether the mount may read this file of the thread in `/proc`.
    pub fn shows(self, file: &str) -> bool {
        fs::File::open(format!("/proc/{}/{file}", self.0)).is_ok()
    }

    /// Returns whether a signal is terminating the thread, or `None` if `/proc` does not show the thread. The
    /// kernel turns every fatal signal into a pending SIGKILL.
    pub fn is_dying(self) -> Option<bool> {
        let pending = u128::from_str_radix(&self.status("SigPnd:")?, 16).ok()?;
        Some(pending & 1 << (libc::SIGKILL - 1) != 0)
    }

    /// Returns one field of the thread's `status` file. The parser of `procfs-core` would fail if the
    /// thread's name is not UTF-8, or if the kernel leaves out an unrelated field.
    fn status(self, label: &str) -> Option<String> {
        let status = fs::read(format!("/proc/{}/status", self.0)).ok()?;
        String::from_utf8_lossy(&status)
            .lines()
            .find_map(|line| Some(line.strip_prefix(label)?.trim().into()))
    }
}
