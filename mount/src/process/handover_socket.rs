//! Provides the Unix socket through which a restarted `dqlite mount` takes over the open files of its
//! predecessor.
//!
//! If the [mount]'s `/dev/fuse` descriptor is closed, all files that applications have open on the mount fail
//! permanently. So when `dqlite mount` stops while files are open, its child process, the *worker*, keeps the
//! mount's descriptors open and listens on this socket. The next `dqlite mount` for the same mount point
//! connects and receives the descriptors.
//!
//! The descriptors give full control over the mount, and over the local directory that the mount hides. So no
//! other user may get them:
//!
//! * The socket is a file in a new directory that only this user can enter.
//! * The name of that directory is a prefix derived from the mount point, plus a random suffix. The suffix
//!   keeps another user from creating the directory in advance. The next `dqlite mount` searches for
//!   directories with the prefix, and checks their owner and mode.
//! * Each side checks that its peer has the same user id. Root in a container has the same user id as root
//!   outside, so each side also compares the peer's mount namespace with its own. That comparison is skipped
//!   if `/proc` does not show the peer's namespace.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::digest::{SHA256, digest};
use rustix::net::sockopt::socket_peercred;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::geteuid;
use tempfile::TempDir;

use super::channel::ControlChannel;

const SOCKET_NAME: &str = "socket";
const PRIVATE_MODE: u32 = 0o700;
/// Age at which a socket directory without a listener counts as left over from a killed worker, and is
/// removed.
const LEFT_OVER_AGE: Duration = Duration::from_secs(60);

/// The listening socket of a worker that waits for the next supervisor. Dropping it removes its directory.
pub struct HandoverListener {
    socket: OwnedFd,
    _directory: TempDir,
}

impl HandoverListener {
    /// Creates the socket on which the next supervisor for `mount_point` can connect.
    pub fn bind(mount_point: &Path) -> io::Result<HandoverListener> {
        let prefix = prefix(mount_point)?;
        let mut builder = tempfile::Builder::new();
        builder.prefix(&prefix).permissions(Permissions::from_mode(PRIVATE_MODE));
        let directory = places().iter().find_map(|place| builder.tempdir_in(place).ok());
        let directory =
            directory.ok_or_else(|| io::Error::other("none of /run, /dev/shm and /tmp is writable"))?;
        let socket = unconnected()?;
        net::bind(&socket, &SocketAddrUnix::new(directory.path().join(SOCKET_NAME))?)?;
        net::listen(&socket, 8)?;
        Ok(HandoverListener { socket, _directory: directory })
    }

    /// Returns the channel to a supervisor that has connected, if there is one. Never blocks.
    pub fn accept(&self) -> Option<ControlChannel> {
        let socket = net::accept_with(&self.socket, SocketFlags::CLOEXEC).ok()?;
        is_peer_ours(&socket).then(|| socket.into())
    }
}

/// Connects to the worker that an earlier `dqlite mount` has left for `mount_point`, if there is one.
pub fn connect(mount_point: &Path) -> io::Result<Option<ControlChannel>> {
    let prefix = prefix(mount_point)?;
    for entry in places().iter().flat_map(fs::read_dir).flatten().flatten() {
        if !entry.file_name().as_bytes().starts_with(prefix.as_bytes()) {
            continue;
        }
        let Ok(found) = entry.metadata() else { continue };
        if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o777 != PRIVATE_MODE {
            continue;
        }
        let path = entry.path().join(SOCKET_NAME);
        match connected(&SocketAddrUnix::new(&path)?) {
            Ok(socket) if is_peer_ours(&socket) => return Ok(Some(socket.into())),
            Err(_) if found.modified()?.elapsed().is_ok_and(|age| age > LEFT_OVER_AGE) => {
                let _ = fs::remove_file(path).and_then(|()| fs::remove_dir(entry.path()));
            }
            _ => {}
        }
    }
    Ok(None)
}

/// Returns the directories in which the socket's directory may be. They do not depend on environment
/// variables, because the next supervisor may have another environment.
fn places() -> [PathBuf; 4] {
    let of_user = format!("/run/user/{}", geteuid().as_raw());
    ["/run", &of_user, "/dev/shm", "/tmp"].map(PathBuf::from)
}

/// Returns the prefix that identifies a mount point: the device and the inode of its parent directory, and a
/// hash of its path. The path alone is not enough, because it may name different directories in different
/// containers.
fn prefix(mount_point: &Path) -> io::Result<String> {
    let parent = mount_point.parent().unwrap_or(mount_point).metadata()?;
    let hash = digest(&SHA256, mount_point.as_os_str().as_bytes());
    Ok(format!("dqlite-mount-{:x}-{:x}-{}-", parent.dev(), parent.ino(), hex::encode(&hash.as_ref()[..8])))
}

/// Returns whether the peer has the same user id and mount namespace as this process. If `/proc` hides the
/// namespace, the user id decides.
fn is_peer_ours(socket: &OwnedFd) -> bool {
    let Some(peer) = socket_peercred(socket).ok().filter(|peer| peer.uid == geteuid()) else { return false };
    let theirs = fs::read_link(format!("/proc/{}/ns/mnt", peer.pid.as_raw_nonzero()));
    match (theirs, fs::read_link("/proc/self/ns/mnt")) {
        (Ok(theirs), Ok(ours)) => theirs == ours,
        _ => true,
    }
}

fn connected(address: &SocketAddrUnix) -> io::Result<OwnedFd> {
    let socket = unconnected()?;
    net::connect(&socket, address)?;
    rustix::io::ioctl_fionbio(&socket, false)?;
    Ok(socket)
}

fn unconnected() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}
