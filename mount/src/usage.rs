//! Lets `dqlite run --lock` check that the application that it has started can still use its database.
//!
//! `dqlite run --lock` runs an application on one machine at a time, while other machines wait for the lock.
//! The application opens its database through the [mount]. If the mount dies, or if the application's SQLite
//! connection fails permanently, the lock should pass to another machine. So `dqlite run` polls the mount
//! with [`usage_of`], and the mount replies with [`answer`].
//!
//! The request is a `stat` of `DIR/.usage@NAME`, where `DIR` is the mount point and `NAME` is the database.
//! The call always fails, and its error number is the reply. For example, `EEXIST` means that the application
//! has opened the database for writing, `EBADFD` that the application's SQLite connection has failed
//! permanently, and `ENOENT` that the application has not opened the database.
//!
//! Because the reply is an error number, the poll keeps no file open in the mount.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, FsWord, fstatfs, statat};
use rustix::io::Errno;

use super::announcements::FENCED_SETUP;
use super::caller::CallingThread;
use super::directory::DatabaseDirectory;
use super::file_name;
use super::health::Health;
use super::log;

pub const USAGE_PREFIX: &str = ".usage@";
/// File system type that `statfs` shows for FUSE (`FUSE_SUPER_MAGIC`).
const FUSE_TYPE: FsWord = 0x6573_5546;

/// State of a database on a mount, for the application that the asking process has started. All descendants
/// of the asking process count as the application.
#[derive(Clone, Copy, PartialEq)]
pub enum Usage {
    /// The application has not opened the database for writing.
    Unused,
    /// The application has opened the database for writing.
    Working,
    /// The application keeps a connection open that has failed permanently.
    Broken,
    /// A symbolic link of `--link` for the database was replaced by something else.
    Unlinked,
    /// The mount has ended.
    Dead,
}

/// Asks a mount about `database`. `place` is a descriptor inside the mount, normally of its root directory.
/// The call blocks while the mount is paused.
pub fn usage_of(database: &str, place: &OwnedFd) -> Usage {
    let name = format!("{USAGE_PREFIX}{}", file_name::public(database));
    match fstatfs(place) {
        Err(Errno::NOTCONN | Errno::CONNABORTED) => return Usage::Dead,
        Ok(found) if found.f_type != FUSE_TYPE => return Usage::Dead,
        _ => {}
    }
    match statat(place, name, AtFlags::empty()) {
        Err(Errno::EXIST) => Usage::Working,
        Err(Errno::BADFD) => Usage::Broken,
        Err(Errno::NOLINK) => Usage::Unlinked,
        _ => Usage::Unused,
    }
}

/// Computes the mount's reply, as an error number. `name` is the looked-up name without [`USAGE_PREFIX`].
pub fn answer(name: &str, asker: CallingThread, directory: &DatabaseDirectory, health: &Health) -> Errno {
    let database = file_name::parse(name).and_then(|(name, _)| directory.databases.get(&name.database).ok());
    let Some(database) = database else { return Errno::NOENT };
    let mut own = directory.connections();
    // Broken connections to other databases count too, unless the mount cannot see the asking process. A
    // mount in a sidecar container cannot tell applications apart.
    own.retain(|open| open.database.name == database.name || open.is_broken() && asker.is_seen());
    own.retain(|open| open.identity.writer.is_some_and(|writer| writer.is_below(asker)));
    let has_opened = database.was_opened_below(asker);
    let is_used = has_opened || !own.is_empty();
    if is_used && !asker.is_seen() && directory.announcements.newest(&database.name).is_none() {
        let reason = format!(
            "the mount cannot see the process of a `dqlite run --lock`, and has not received a fencing token \
             from that process. {FENCED_SETUP}"
        );
        log::not_fenced(&database.name, &reason);
    }
    if health.is_link_replaced(&database.name) {
        Errno::NOLINK
    } else if own.iter().any(|open| open.is_broken()) {
        Errno::BADFD
    } else if is_used {
        Errno::EXIST
    } else {
        Errno::NOENT
    }
}
