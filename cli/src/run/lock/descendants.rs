//! Finds and kills all descendants of this process, and lists their open files.
//!
//! `dqlite run --lock` runs an application on only one machine at a time, namely the machine that holds a
//! lock in the cluster. When this machine loses the lock, another machine will start the application. Before
//! that happens, the local application must be killed, together with all processes that it has started.
//! Killing a process group is not enough, because daemons leave their group.
//!
//! This module therefore makes the current process a subreaper (`PR_SET_CHILD_SUBREAPER`). A descendant whose
//! parent exits then becomes a child of this process, instead of a child of init. So every descendant stays
//! reachable through the parent IDs in `/proc`. [`Descendants::end`] kills all descendants that it finds, and
//! repeats that until none is left. The repetition catches processes that were forked during an earlier pass.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

/// Pause after killing processes, before they are reaped and listed again.
const REAPING_PAUSE: Duration = Duration::from_millis(10);
/// Time that a process which this user may not kill is given to exit by itself.
const SURVIVOR_WAIT: Duration = Duration::from_millis(500);

/// Error for a descendant that cannot be killed, because sending SIGKILL fails with `EPERM`.
#[derive(Debug, thiserror::Error)]
#[error("the process {0} belongs to another user, as after sudo, and cannot be killed")]
pub struct Survivor(Pid);

/// The descendants of this process, except for the children that existed at [`Descendants::adopt`] and their
/// descendants.
#[derive(Clone)]
pub struct Descendants {
    /// Children that do not belong to the application. For example, a shell script starts `dqlite mount` in
    /// the background, and then replaces itself with `dqlite run`.
    spared: Vec<Pid>,
}

impl Descendants {
    /// Makes this process a subreaper, and records its current children as processes to spare. Fails if
    /// `/proc` does not belong to the PID namespace of this process.
    pub fn adopt() -> io::Result<Descendants> {
        if !fs::read_link("/proc/self").is_ok_and(|own| own == getpid().to_string()) {
            return Err(io::Error::other("/proc is not mounted for this namespace of processes"));
        }
        set_child_subreaper(Some(getpid()))?;
        Ok(Descendants { spared: children_by_parent().remove(&getpid()).unwrap_or_default() })
    }

    /// Returns the descendants that `/proc` shows. Direct children are always included.
    ///
    /// If `/proc` is mounted with `hidepid`, it hides a process whose executable has a file capability. The
    /// children of a hidden process are found only after that process has died, when they become children of
    /// this process.
    pub fn list(&self) -> Vec<Pid> {
        let mut children = children_by_parent();
        let mut pending = children.remove(&getpid()).unwrap_or_default();
        pending.retain(|child| !self.spared.contains(child));
        let mut all = Vec::new();
        while let Some(process) = pending.pop() {
            pending.extend(children.remove(&process).unwrap_or_default());
            all.push(process);
        }
        all
    }

    /// Returns a path `/proc/PID/fd/NUMBER` for each descriptor of the descendants, as far as this user may
    /// list them. Does not touch the files themselves, because their file system may hang.
    pub fn open_descriptors(&self) -> Vec<PathBuf> {
        let listings = self.list().into_iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
        listings.flatten().flatten().map(|entry| entry.path()).collect()
    }

    /// Kills all descendants with SIGKILL, and returns when none is left. Fails if a descendant that this
    /// user may not kill still exists after [`SURVIVOR_WAIT`].
    ///
    /// Each pass kills the whole tree. Killing one level at a time would be too slow, because a parent that
    /// is blocked in a file system may take long to die.
    pub fn end(&self) -> Result<(), Survivor> {
        let start = Instant::now();
        loop {
            let mut left = self.list();
            if left.is_empty() {
                return Ok(());
            }
            left.retain(|&process| kill_process(process, Signal::KILL) == Err(Errno::PERM));
            if let Some(&process) = left.first().filter(|_| start.elapsed() >= SURVIVOR_WAIT) {
                return Err(Survivor(process));
            }
            thread::sleep(REAPING_PAUSE);
            reap(None);
        }
    }
}

/// Reaps all children that have exited, without blocking. Returns the raw wait status of `wanted` if that
/// child is among them.
pub fn reap(wanted: Option<Pid>) -> Option<i32> {
    let mut found = None;
    while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
        if Some(child) == wanted {
            found = Some(status.as_raw());
        }
    }
    found
}

/// Returns the children of each process that `/proc` shows. The children of this process are also read from
/// `/proc/self/task/*/children`, which includes hidden ones. So they may be listed twice.
fn children_by_parent() -> HashMap<Pid, Vec<Pid>> {
    let mut children = HashMap::<_, Vec<_>>::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(process) = entry.file_name().to_str().and_then(pid_in) else { continue };
        let Ok(stat) = Stat::from_file(entry.path().join("stat")) else { continue };
        if let Some(parent) = Pid::from_raw(stat.ppid) {
            children.entry(parent).or_default().push(process);
        }
    }
    let own = children.entry(getpid()).or_default();
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let listed = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        own.extend(listed.split_whitespace().filter_map(pid_in));
    }
    children
}

fn pid_in(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::io::Read;
    use std::os::unix::ffi::OsStrExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_name_of_a_process_does_not_hide_its_parent() {
        // The inner shell renames itself and prints its id. `exit` keeps the outer shell its parent.
        let inner = r#"printf %s "$0" > /proc/self/comm; printf %10d $$; read line"#;
        let mut outer = Command::new("sh")
            .args(["-c", r#"sh -c "$0" "$1"; exit"#, inner])
            .arg(OsStr::from_bytes(b"a) S 9\n(\xff) R 1"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut id = [0; 10];
        outer.stdout.take().unwrap().read_exact(&mut id).unwrap();
        let renamed = pid_in(str::from_utf8(&id).unwrap().trim()).unwrap();
        assert_eq!(fs::read(format!("/proc/{renamed}/comm")).unwrap(), b"a) S 9\n(\xff) R 1\n");
        assert_eq!(children_by_parent().remove(&Pid::from_child(&outer)), Some(vec![renamed]));
        outer.wait().unwrap();
    }
}
