//! Lets `dqlite run --lock-for PATH` find the cluster of a [mount], and check the mount before it is needed.
//!
//! `dqlite run --lock-for` gets only the path of a database. It must learn from the mount which cluster keeps
//! the lock, and a waiting instance must know whether its application could write the database. Opening the
//! database would not do, because the mount would take that for a connection of the application. So the mount
//! answers two requests in its root directory:
//!
//! * The file `.cluster` has the mount's connection parameters as a URI, with the id of the cluster once the
//!   mount knows it. The URI has only the paths of the certificate and the key.
//! * A `stat` of `.access@NAME` makes the mount ask the cluster whether it may write the database `NAME`. As
//!   in [`usage`](super::usage), the call always fails, and its error number is the reply.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use dqlite_client::link_file::Uri;
use dqlite_client::main_file::codes::CANTOPEN;
use rustix::fs::{Access, AtFlags, CWD, accessat, lstat};
use rustix::io::Errno;

use super::databases::MountedDatabases;
use super::file_name::{self, ALIVE_NAME, DIRECTORY_NAME, FileName, SqliteFileKind};
use super::health::Health;
use super::log;

pub const CLUSTER_NAME: &str = ".cluster";
pub const ACCESS_PREFIX: &str = ".access@";
/// Time within which the cluster must reply to a check.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the asking process could write a database through a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountAccess {
    /// The cluster lets the mount write the database, and the mount lets this user write.
    Writable,
    /// The mount has got no reply from a leader.
    Unreachable,
    /// The cluster refuses the mount, for example because of its certificate. The mount logs the reason.
    Refused,
    /// The mount's options or its certificate allow only reading.
    ReadOnly,
    /// The owner and mode of the mount's files do not let this user write.
    Forbidden,
    /// A symbolic link of `--link` for the database was replaced by something else.
    Unlinked,
}

/// If `path` is a database in the mount at `mount_point`, returns the name of the database. The directory of
/// `path` must be canonical.
pub fn database_at(mount_point: &Path, path: &Path) -> Option<String> {
    if path.parent()? != mount_point.join(DIRECTORY_NAME) {
        return None;
    }
    match file_name::parse(path.file_name()?.to_str()?)? {
        (FileName { database, token: None }, SqliteFileKind::Main) => Some(database),
        _ => None,
    }
}

/// Returns the connection parameters of the mount at `mount_point`. Blocks while the mount is paused.
pub fn cluster_of(mount_point: &Path) -> io::Result<Uri> {
    Uri::from_link(&fs::read(mount_point.join(CLUSTER_NAME))?).map_err(io::Error::other)
}

/// Asks the mount at `mount_point` whether this process could write `database`. Blocks while the mount is
/// paused.
pub fn access_to(mount_point: &Path, database: &str) -> MountAccess {
    // All files of the mount have the same owner and mode.
    if accessat(CWD, mount_point.join(ALIVE_NAME), Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS) {
        return MountAccess::Forbidden;
    }
    match lstat(mount_point.join(format!("{ACCESS_PREFIX}{}", file_name::public(database)))) {
        Err(Errno::EXIST) => MountAccess::Writable,
        Err(Errno::PERM) => MountAccess::Refused,
        Err(Errno::ROFS) => MountAccess::ReadOnly,
        Err(Errno::NOLINK) => MountAccess::Unlinked,
        _ => MountAccess::Unreachable,
    }
}

/// Computes the mount's reply to [`access_to`]. `name` is the looked-up name without [`ACCESS_PREFIX`].
pub fn answer(name: &str, databases: &MountedDatabases, health: &Health) -> Errno {
    let Some((FileName { database, .. }, _)) = file_name::parse(name) else { return Errno::PERM };
    if health.is_link_replaced(&database) {
        return Errno::NOLINK;
    }
    match databases.may_write_to(&database, CLUSTER_TIMEOUT) {
        Ok(true) => Errno::EXIST,
        Ok(false) => Errno::ROFS,
        Err(error) if error.code == CANTOPEN => {
            log::say_once(&format!("error: {}", log::with_our_options(&error.message)));
            Errno::PERM
        }
        Err(_) => Errno::TIMEDOUT,
    }
}

/// Handles a read of the file [`CLUSTER_NAME`].
pub fn read_cluster(databases: &MountedDatabases, offset: u64, length: usize) -> Vec<u8> {
    let text = format!("{}\n", databases.uri());
    text.bytes().skip(usize::try_from(offset).unwrap_or(usize::MAX)).take(length).collect()
}
