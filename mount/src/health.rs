//! Implements the liveness and readiness probes of a [mount], and their client `dqlite mount --check`.
//!
//! Service managers and container platforms need to know whether the mount works, but an application's
//! container may lack the `dqlite` command. So the probes are two files in the root of the mount. `.health`
//! checks that `dqlite mount` is running. `.ready` also checks that the cluster replies. If the option
//! `--link PATH=NAME` was given, `.ready` also checks that `PATH` is still a symbolic link to the database
//! `NAME` in the mount.
//!
//! If the check passes, the file contains the line "ok". Otherwise opening the file fails, so a plain `cat`
//! is a complete probe. An error number cannot give the reason, however. `dqlite mount --check` therefore
//! opens the file with `O_DSYNC`, a flag that no ordinary reader uses. That open always succeeds, and a read
//! then returns "ok" or a description of the problem.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use dqlite_protocol::terminal::printable;
use rustix::io::Errno;

use super::databases::MountedDatabases;
use super::file_name::{ALIVE_NAME, READY_NAME};
use super::log;
use super::watched_link::WatchedLink;

/// Content of a probe file whose check passes.
pub const HEALTHY: &str = "ok\n";
/// Flag of `open` that skips the check, so that a read can return the description of the problem.
pub const WANTS_PROBLEM: i32 = libc::O_DSYNC;
/// Time within which the cluster must reply to a readiness check.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that the probes check, apart from the cluster.
pub struct Health {
    mount_point: PathBuf,
    links: Vec<WatchedLink>,
    /// Whether `dqlite mount` has stopped, so that the worker is only waiting for a successor.
    pub is_stopped: AtomicBool,
}

impl Health {
    pub fn new(mount_point: &Path, links: &[WatchedLink]) -> Health {
        Health { mount_point: mount_point.into(), links: links.into(), is_stopped: AtomicBool::new(false) }
    }

    /// Logs each symbolic link of `--link` that does not lead to its database.
    pub fn watch_links(&self) {
        for problem in self.links.iter().filter_map(|link| link.check(&self.mount_point).err()) {
            log::say_once(&format!("error: {problem}"));
        }
    }

    /// Returns whether a symbolic link of `--link` for `database` was replaced by something else. A missing
    /// link does not count.
    pub fn is_link_replaced(&self, database: &str) -> bool {
        let mut links = self.links.iter().filter(|link| link.database == database);
        links.any(|link| link.check(&self.mount_point).is_err() && link.path.symlink_metadata().is_ok())
    }

    /// Handles the open of a probe file, and fails if the check fails. `cluster` is given for the readiness
    /// file only.
    pub fn open(&self, cluster: Option<&MountedDatabases>, flags: i32) -> Result<(), Errno> {
        if flags & WANTS_PROBLEM != 0 {
            return Ok(());
        }
        self.check(cluster).map_err(|problem| {
            log::say_once(&format!("a health check has failed: {problem}"));
            Errno::NOLINK
        })
    }

    /// Handles a read of a probe file. `cluster` is given for the readiness file only. The description of a
    /// problem is returned by a single read at offset 0, so reads at later offsets need no second check.
    pub fn read(
        &self,
        cluster: Option<&MountedDatabases>,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, Errno> {
        let rest = HEALTHY.get(usize::try_from(offset).unwrap_or(usize::MAX)..).ok_or(Errno::NOLINK)?;
        let checked = if offset == 0 { self.check(cluster) } else { Ok(()) };
        let mut text = match checked {
            Ok(()) => Vec::from(rest),
            Err(_) if length <= HEALTHY.len() => return Err(Errno::NOLINK),
            Err(problem) => format!("{}\n", printable(&problem)).into(),
        };
        text.truncate(length);
        Ok(text)
    }

    fn check(&self, cluster: Option<&MountedDatabases>) -> Result<(), String> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(
                "`dqlite mount` has ended, and programs wait for the mount to return: start `dqlite mount` \
                 again"
                    .into(),
            );
        }
        // The liveness probe fails only for problems that a restart of the mount would fix.
        let Some(cluster) = cluster else { return Ok(()) };
        self.links.iter().try_for_each(|link| link.check(&self.mount_point))?;
        cluster.connect(CLUSTER_TIMEOUT)
    }
}

/// Checks that the mount at `directory` is ready, or with `only_alive` just that it is running. Returns a
/// description of the problem otherwise, also if the mount does not reply within `timeout`.
pub fn probe(directory: &Path, only_alive: bool, timeout: Duration) -> Result<(), String> {
    let path = directory.join(if only_alive { ALIVE_NAME } else { READY_NAME });
    let (sender, receiver) = mpsc::channel();
    let asking = thread::Builder::new().spawn(move || sender.send(read_once(&path)));
    Err(match asking.ok().and_then(|_| receiver.recv_timeout(timeout).ok()) {
        Some(Ok(text)) if text == HEALTHY => return Ok(()),
        Some(Ok(problem)) => problem.trim().into(),
        Some(Err(error)) => match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => "this is not the DIR of a running mount".into(),
            ErrorKind::NotConnected => "its processes have ended: start `dqlite mount` again, and restart \
                the programs that use the mount"
                .into(),
            _ => error.to_string(),
        },
        None => format!("no answer within {timeout:?}"),
    })
}

fn read_once(path: &Path) -> io::Result<String> {
    let mut bytes = [0; 8192];
    let length = File::options().read(true).custom_flags(WANTS_PROBLEM).open(path)?.read(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes[..length]).into())
}
