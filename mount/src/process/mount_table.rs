//! Mounts and unmounts the FUSE file system of `dqlite mount`, and looks up existing mounts in
//! `/proc/self/mountinfo`.
//!
//! An ordinary user must be able to start the [mount]. But the `mount` and `umount` system calls need
//! privileges. This module tries them first, and falls back to libfuse's setuid helper `fusermount3`.
//!
//! An access to a FUSE mount can block or fail if the [mount]'s process is suspended or dead. So lookups read
//! only the kernel's mount table.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use procfs_core::process::MountInfo;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{getegid, geteuid};

use super::channel::ControlChannel;

pub const DEVICE: &str = "/dev/fuse";
/// Source and subtype that the mount table shows for our mounts.
pub const SOURCE: &str = "dqlite";
const TABLE: &str = "/proc/self/mountinfo";

/// The mount table's entry for a FUSE mount.
pub struct FuseMount {
    /// Device number as `major:minor`. No other file system gets this number while this file system exists.
    pub number: String,
    pub source: String,
    pub allows_other: bool,
    /// Ids of the user and group that have mounted the file system.
    pub owner: Option<(u32, u32)>,
}

/// Returns the topmost mount on `path`, if that is a FUSE mount.
pub fn find(path: &Path) -> Result<Option<FuseMount>, String> {
    let table = fs::read(TABLE).map_err(|error| format!("{TABLE}: {error}"))?;
    find_in(&table, path)
}

fn find_in(table: &[u8], path: &Path) -> Result<Option<FuseMount>, String> {
    let is_on_path = |line: &&[u8]| mount_point_in(line).is_some_and(|place| place == path);
    let Some(line) = table.split(|&byte| byte == b'\n').rfind(is_on_path) else { return Ok(None) };
    let mount =
        MountInfo::from_line(&String::from_utf8_lossy(line)).map_err(|error| format!("{TABLE}: {error}"))?;
    if mount.fs_type != "fuse" && !mount.fs_type.starts_with("fuse.") {
        return Ok(None);
    }
    let id = |name| mount.super_options.get(name)?.as_ref()?.parse().ok();
    Ok(Some(FuseMount {
        number: mount.majmin,
        source: mount.mount_source.unwrap_or_else(|| "none".into()),
        allows_other: mount.super_options.contains_key("allow_other"),
        owner: id("user_id").zip(id("group_id")),
    }))
}

/// Returns the mount point in a line of the table. [`MountInfo`] cannot supply it, because that type needs
/// UTF-8, and does not decode the kernel's escapes, such as `\040` for a blank.
fn mount_point_in(line: &[u8]) -> Option<OsString> {
    let mut parts = line.split(|&byte| byte == b' ').nth(4)?.split(|&byte| byte == b'\\');
    let mut path = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        path.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        path.extend(rest);
    }
    Some(OsString::from_vec(path))
}

/// Returns the device number of the FUSE mount on `path`, which tells a restarted mount from its predecessor.
pub fn mount_device(path: &Path) -> Option<String> {
    Some(find(path).ok()??.number)
}

/// Returns the mount points of all file systems of `dqlite mount`, including dead ones.
pub fn mount_points() -> Vec<PathBuf> {
    let table = fs::read(TABLE).unwrap_or_default();
    let kind = format!(" - fuse.{SOURCE} ");
    let is_ours = |line: &&[u8]| memchr::memmem::find(line, kind.as_bytes()).is_some();
    table.split(|&byte| byte == b'\n').filter(is_ours).filter_map(mount_point_in).map(PathBuf::from).collect()
}

/// Mounts a FUSE file system on `path`, and returns its open `/dev/fuse`. Calls of applications block until a
/// process reads from that descriptor.
pub fn attach(path: &Path, allows_other: bool) -> Result<OwnedFd, String> {
    let options = if allows_other { "default_permissions,allow_other" } else { "default_permissions" };
    let attached = match attach_directly(path, options) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => attach_as_user(path, options),
        attached => attached,
    };
    attached.map_err(|error| {
        let cause = error.to_string();
        let remedy = match error.kind() {
            _ if cause.contains("user_allow_other") => "Add that line, or mount as root",
            ErrorKind::NotFound => "A user other than root needs fusermount3, from the package fuse3",
            _ => {
                "Mounting needs the right to open /dev/fuse, and either fusermount3 or the capability \
                 SYS_ADMIN. `dqlite run` needs neither"
            }
        };
        format!("cannot mount on {}: {cause}. {remedy}", path.display())
    })
}

fn attach_directly(path: &Path, options: &str) -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open(DEVICE)?;
    let owner = format!("user_id={},group_id={}", geteuid().as_raw(), getegid().as_raw());
    let options = CString::new(format!("fd={},rootmode=40000,{owner},{options}", device.as_raw_fd()))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::NOATIME;
    rustix::mount::mount(SOURCE, path, format!("fuse.{SOURCE}"), flags, &*options)?;
    Ok(device.into())
}

fn attach_as_user(path: &Path, options: &str) -> io::Result<OwnedFd> {
    let (channel, theirs) = ControlChannel::pair()?;
    let options = format!("fsname={SOURCE},subtype={SOURCE},noexec,noatime,{options}");
    fusermount(&["-o", &options], path, Some(theirs))?;
    let device = channel.receive_bytes().and_then(|(_, mut descriptors)| descriptors.pop());
    device.ok_or_else(|| io::Error::other("fusermount3 has passed no descriptor"))
}

/// Unmounts lazily. Files that are already open keep working as long as a process serves the FUSE connection.
pub fn detach(path: &Path) -> io::Result<()> {
    match rustix::mount::unmount(path, UnmountFlags::DETACH) {
        Err(Errno::PERM) => fusermount(&["-u", "-z"], path, None),
        detached => Ok(detached?),
    }
}

/// Runs libfuse's helper for ordinary users: `fusermount3`, or `fusermount` from libfuse 2. After mounting,
/// the helper sends the descriptor of `/dev/fuse` to `socket`.
fn fusermount(options: &[&str], path: &Path, socket: Option<OwnedFd>) -> io::Result<()> {
    let run = |program: &std::ffi::OsStr| {
        let input = socket.as_ref().map(OwnedFd::try_clone).transpose()?.map_or(Stdio::null(), Stdio::from);
        Command::new(program).args(options).arg("--").arg(path).env("_FUSE_COMMFD", "0").stdin(input).output()
    };
    let chosen = std::env::var_os("FUSERMOUNT_PATH").unwrap_or_else(|| "fusermount3".into());
    let output = run(&chosen).or_else(|error| run("fusermount".as_ref()).map_err(|_| error))?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_is_found_whatever_bytes_its_path_has() {
        let table = b"\
            30 1 0:50 / /a\\040(b)\\012\\134040\xff rw shared:7 - fuse.dqlite dqlite \
                rw,user_id=5,group_id=6,allow_other\n\
            31 1 0:51 / /a\\040(b)\\012\\134040\xfe rw - fuse none rw\n\
            32 1 0:52 / /covered rw - fuse.dqlite dqlite rw\n\
            33 32 0:53 / /covered rw - tmpfs  rw\n";
        let found = |path: &[u8]| {
            let mount = find_in(table, OsString::from_vec(path.into()).as_ref()).unwrap()?;
            Some((mount.number, mount.source, mount.allows_other, mount.owner))
        };
        assert_eq!(found(b"/a (b)\n\\040\xff"), Some(("0:50".into(), "dqlite".into(), true, Some((5, 6)))));
        assert_eq!(found(b"/a (b)\n\\040\xfe"), Some(("0:51".into(), "none".into(), false, None)));
        assert_eq!((found(b"/covered"), found(b"/a")), (None, None));
    }
}
