//! Prepares the directory on which `dqlite mount` places the [mount].
//!
//! Before mounting, this module removes dead FUSE mounts that a killed process has left on the directory. It
//! refuses a directory that another mount is using, or that contains files which the mount would hide.
//!
//! This module also leaves a *guard file* in the directory. Applications open their databases as
//! `DIR/db/NAME`, where `DIR` is the mount point. If an application starts while nothing is mounted, it may
//! create the missing directory `db`, and then silently use an empty local database. Permissions cannot
//! prevent that if the application runs as root. So the guard is a regular file named `db`. While nothing is
//! mounted, every path `DIR/db/NAME` fails with `ENOTDIR`. While the file system is mounted, it hides the
//! guard.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, fstatfs, open, statx};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};

use super::mount_table::{self, FuseMount, SOURCE};
use crate::file_name::{DIRECTORY_NAME, is_super_journal};
use crate::log;

const GUARD_TEXT: &str = "While `dqlite mount` runs, this is the directory of the databases. This file keeps \
    programs from creating local ones meanwhile.\n";
/// Time after which an earlier mount that does not reply counts as suspended rather than dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A directory that is ready to be mounted on, with a lock that keeps a second `dqlite mount` out until the
/// first has mounted. The lock is on the guard file and not on the directory, which other users may be able
/// to open and lock.
pub struct PreparedMountPoint {
    pub directory: File,
    _lock: Option<File>,
}

/// Removes dead mounts from a directory, checks that it is empty and unused, and puts the guard file into it.
pub fn prepare(path: &Path) -> Result<PreparedMountPoint, String> {
    clear(path)?;
    let directory = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let guard = place_guard(path)?;
    let is_contested = matches!(guard.as_ref().map(File::try_lock), Some(Err(fs::TryLockError::WouldBlock)));
    if is_contested || mount_table::find(path)?.is_some() {
        return Err(in_use(path));
    }
    Ok(PreparedMountPoint { directory, _lock: guard })
}

/// Unmounts the FUSE mounts on `path` whose processes have exited. Fails if a live FUSE mount is there.
fn clear(path: &Path) -> Result<(), String> {
    let shown = path.display();
    while let Some(mount) = mount_table::find(path)? {
        if !is_dead(path, &mount) {
            return Err(match mount.source {
                source if source == SOURCE => in_use(path),
                source => format!("{shown} is in use by the mount of {source}: choose another directory"),
            });
        }
        mount_table::detach(path).map_err(|error| {
            format!(
                "{shown} has the dead mount of an earlier run, which cannot be removed ({error}): unmount it"
            )
        })?;
        log::say(&format!("removed the dead mount of an earlier run at {shown}"));
    }
    Ok(())
}

/// Returns the error message for a directory that another `dqlite mount` is serving.
pub fn in_use(path: &Path) -> String {
    format!(
        "{} is in use by another `dqlite mount`: stop that process, or choose another directory",
        path.display()
    )
}

/// Returns whether the processes of a FUSE mount have exited. A process that is only suspended never replies,
/// and counts as alive after `ANSWER_TIMEOUT`.
pub fn is_dead(path: &Path, mount: &FuseMount) -> bool {
    let Ok(root) = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) else { return false };
    let owner = mount.owner.filter(|(user, _)| !mount.allows_other && *user != geteuid().as_raw());
    let (sender, receiver) = mpsc::channel();
    let asking = thread::Builder::new().spawn(move || {
        // Without `allow_other`, the kernel reveals the state of a mount only to the user who has mounted it.
        // Root can switch to that user, on this thread alone.
        if let Some((user, group)) = owner.map(|(user, group)| (Uid::from_raw(user), Gid::from_raw(group))) {
            let _ =
                set_thread_res_gid(group, group, group).and_then(|()| set_thread_res_uid(user, user, user));
        }
        sender.send(fstatfs(root).err())
    });
    let answer = asking.ok().and_then(|_| receiver.recv_timeout(ANSWER_TIMEOUT).ok());
    matches!(answer, Some(Some(Errno::NOTCONN | Errno::CONNABORTED)))
}

/// Returns the id of a process whose working directory is in `mount`. After an unmount, that process would
/// stay in the old mount and never reach the next one.
///
/// If there is such a process, the supervisor therefore leaves the file system mounted on SIGTERM and SIGINT.
pub fn process_with_cwd_in(mount: &FuseMount) -> Option<u32> {
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let found =
            statx(CWD, entry.path().join("cwd"), AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        (format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) == mount.number).then_some(pid)
    })
}

/// Checks that the directory has no other content, and creates the guard file. Returns the open file, or
/// `None` if the directory is read-only.
fn place_guard(directory: &Path) -> Result<Option<File>, String> {
    let shown = directory.display();
    let guard = directory.join(DIRECTORY_NAME);
    // An application or container that was started too early may have left an empty directory `db`. This call
    // removes nothing else.
    let _ = fs::remove_dir(&guard);
    // A crash may have left the guard file empty or incomplete.
    let is_guard = |path: &Path| {
        let is_small = |found: fs::Metadata| found.is_file() && found.len() <= GUARD_TEXT.len() as u64;
        // Another user's guard file cannot be read, so it is recognized by having the length of the whole
        // text.
        let has_text = |found: fs::Metadata| match fs::read(path) {
            Ok(text) => GUARD_TEXT.as_bytes().starts_with(&text),
            Err(_) => found.len() == GUARD_TEXT.len() as u64,
        };
        path.symlink_metadata().is_ok_and(|found| is_small(found.clone()) && has_text(found))
    };
    let has_guard = is_guard(&guard);
    let entries = fs::read_dir(directory).map_err(|error| format!("{shown}: {error}"))?;
    let mut entries = entries.flatten().filter(|entry| !is_super_journal(&entry.file_name()));
    if let Some(entry) = entries.find(|entry| !(has_guard && entry.path() == guard)) {
        return Err(format!(
            "{shown} is not empty, and the mount would hide {}: choose a new directory. `dqlite restore` \
             copies a local database into the cluster",
            entry.path().display()
        ));
    }
    // If other users can read the guard file, one of them could have opened it and hold its lock. So such a
    // file is replaced.
    let is_private = |found: fs::Metadata| found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0;
    if has_guard && !guard.metadata().is_ok_and(is_private) && fs::remove_file(&guard).is_err() {
        return Ok(None);
    }
    let opened = File::options().write(true).create(true).truncate(false).mode(0o600).open(&guard);
    match opened.and_then(|file| file.write_all_at(GUARD_TEXT.as_bytes(), 0).map(|()| file)) {
        Ok(file) => Ok(Some(file)),
        // No application can create a database on a read-only file system either.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(None),
        Err(error) => Err(format!("cannot write into {shown}: {error}. Mount as its owner")),
    }
}
