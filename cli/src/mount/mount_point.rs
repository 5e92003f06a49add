//! Directory on which the command mounts: checks before the mount, and the guard beneath it.
//!
//! Many programs create the directory of their database, and root may do that anywhere. So a regular file
//! with the name of that directory stays beneath the mount. Without the mount, each path of a database fails.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use rustix::fs::{Mode, OFlags, open, statfs};
use rustix::io::Errno;

use super::log;

/// Name of the directory of databases, and of the guard.
pub const DIRECTORY_NAME: &str = "db";
/// Source that the table of mounts shows.
pub const SOURCE: &str = "dqlite";
const GUARD_TEXT: &str = "While `dqlite mount` runs, this is the directory of the databases. This file keeps \
    programs from creating local ones meanwhile.\n";
/// Time after which an earlier mount counts as stopped.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Directory that is ready for the mount.
pub struct MountPoint {
    /// Absolute path without links.
    pub path: PathBuf,
    /// Directory beneath the mount, whose lock keeps a second command out until this one has mounted.
    _locked: File,
}

impl MountPoint {
    /// Checks a directory, removes a dead mount from it, and puts the guard into it.
    pub fn prepare(given: &Path) -> Result<MountPoint, String> {
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::NotFound => format!("there is no directory {}: create it", given.display()),
            _ => format!("{}: {error}", given.display()),
        };
        let path = resolve(given).map_err(failed)?;
        clear(&path)?;
        let locked = File::open(&path).map_err(failed)?;
        let is_contested = matches!(locked.try_lock(), Err(fs::TryLockError::WouldBlock));
        if is_contested || fuse_source(&path)?.is_some() {
            return Err(in_use(&path));
        }
        place_guard(&path)?;
        Ok(MountPoint { path, _locked: locked })
    }
}

/// Returns the true path of a directory. It asks no file system that is mounted there, which may not answer.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let directory = open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).map_err(io::Error::other)
}

/// Returns the source of the uppermost mount on a path, if that is one of FUSE.
fn fuse_source(path: &Path) -> Result<Option<String>, String> {
    let table = fs::read("/proc/self/mounts").map_err(|error| format!("/proc/self/mounts: {error}"))?;
    let escape = |&byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![byte],
    };
    let place: Vec<u8> = path.as_os_str().as_bytes().iter().flat_map(escape).collect();
    let mounts = table.split(|&byte| byte == b'\n');
    let mut mounts = mounts.map(|line| line.split(|&byte| byte == b' ').collect::<Vec<_>>());
    Ok(match mounts.rfind(|fields| fields.get(1) == Some(&&place[..])).as_deref() {
        Some([source, _, kind, ..]) if *kind == b"fuse" || kind.starts_with(b"fuse.") => {
            Some(String::from_utf8_lossy(source).into())
        }
        _ => None,
    })
}

/// Removes the mount of a command that was killed. Fails for any other mount of FUSE.
fn clear(path: &Path) -> Result<(), String> {
    let Some(source) = fuse_source(path)? else { return Ok(()) };
    let shown = path.display();
    if source != SOURCE {
        return Err(format!("{shown} is in use by the mount of {source}: choose another directory"));
    }
    if !is_dead(path) {
        return Err(in_use(path));
    }
    detach(path).map_err(|error| {
        format!("{shown} has the dead mount of an earlier run, which cannot be removed ({error}): unmount it")
    })?;
    log::say(&format!("removed the dead mount of an earlier run at {shown}"));
    Ok(())
}

fn in_use(path: &Path) -> String {
    format!("{} is in use by another `dqlite mount`: end that, or choose another directory", path.display())
}

/// Whether the process of a mount has ended. One that is only stopped never answers.
fn is_dead(path: &Path) -> bool {
    let (sender, receiver) = mpsc::channel();
    let path = path.to_owned();
    let asking = thread::Builder::new().spawn(move || sender.send(statfs(&path).err()));
    let answer = asking.ok().and_then(|_| receiver.recv_timeout(ANSWER_TIMEOUT).ok());
    matches!(answer, Some(Some(Errno::NOTCONN | Errno::CONNABORTED)))
}

/// Unmounts, also if programs still have files open.
fn detach(path: &Path) -> io::Result<()> {
    match umount2(path, MntFlags::MNT_DETACH) {
        Err(nix::Error::EPERM) => {}
        detached => return Ok(detached?),
    }
    let output = Command::new("fusermount3").args(["-u", "-z", "--"]).arg(path).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(())
}

fn place_guard(directory: &Path) -> Result<(), String> {
    let shown = directory.display();
    let guard = directory.join(DIRECTORY_NAME);
    // This removes only an empty directory, as a program or a container leaves that was started too early.
    let _ = fs::remove_dir(&guard);
    // A crash may have left the guard empty.
    let is_guard = |path: &Path| {
        let is_small = |found: fs::Metadata| found.is_file() && found.len() <= GUARD_TEXT.len() as u64;
        path.symlink_metadata().is_ok_and(is_small)
            && fs::read(path).is_ok_and(|text| GUARD_TEXT.as_bytes().starts_with(&text))
    };
    let has_guard = is_guard(&guard);
    let entries = fs::read_dir(directory).map_err(|error| format!("{shown}: {error}"))?;
    if let Some(entry) = entries.flatten().find(|entry| !(has_guard && entry.path() == guard)) {
        return Err(format!(
            "{shown} is not empty, and the mount would hide {}: choose a new directory. `dqlite restore` \
             copies a local database into the cluster",
            entry.path().display()
        ));
    }
    if has_guard {
        return Ok(());
    }
    match fs::write(&guard, GUARD_TEXT) {
        // No program can create a database there either.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        written => written.map_err(|error| format!("cannot write into {shown}: {error}. Mount as its owner")),
    }
}
