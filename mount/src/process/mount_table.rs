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

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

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
    let escape = |&byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![byte],
    };
    let place: Vec<u8> = path.as_os_str().as_bytes().iter().flat_map(escape).collect();
    let mounts = table.split(|&byte| byte == b'\n');
    let mut mounts = mounts.map(|line| line.split(|&byte| byte == b' ').collect::<Vec<_>>());
    Ok(match mounts.rfind(|fields| fields.get(4) == Some(&&place[..])).as_deref() {
        Some([_, _, number, .., kind, source, options]) if *kind == b"fuse" || kind.starts_with(b"fuse.") => {
            let options = String::from_utf8_lossy(options);
            let id = |name| options.split(',').find_map(|option| option.strip_prefix(name)?.parse().ok());
            Some(FuseMount {
                number: String::from_utf8_lossy(number).into(),
                source: String::from_utf8_lossy(source).into(),
                allows_other: options.split(',').any(|option| option == "allow_other"),
                owner: id("user_id=").zip(id("group_id=")),
            })
        }
        _ => None,
    })
}

/// Returns the device number of the FUSE mount on `path`, which tells a restarted mount from its predecessor.
pub fn mount_device(path: &Path) -> Option<String> {
    Some(find(path).ok()??.number)
}

/// Returns the mount points of all file systems of `dqlite mount`, including dead ones.
pub fn mount_points() -> Vec<PathBuf> {
    let table = fs::read(TABLE).unwrap_or_default();
    let kind = format!(" - fuse.{SOURCE} ");
    let ours = String::from_utf8_lossy(&table);
    let places = ours.lines().filter(|line| line.contains(&kind)).filter_map(|line| line.split(' ').nth(4));
    let unescape =
        |place: String, byte: u8| place.replace(&format!("\\{byte:03o}"), &char::from(byte).to_string());
    places.map(|place| b" \t\n\\".iter().copied().fold(place.into(), unescape).into()).collect()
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
