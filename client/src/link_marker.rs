//! Reads and writes *link markers*, which remember that a path is meant to lead to a database in a cluster.
//!
//! An application may replace the link to its database by a local SQLite file, for example when it restores a
//! backup. Afterwards the path looks like any other local database, and nobody would notice that writes to
//! it are not replicated. A link file of `dqlite link` has a hidden *record* beside it, which survives the
//! replacement (see [`crate::link_file`]). Two kinds of link have no record, and get a marker in its place:
//!
//! * `dqlite mount --link` writes a marker beside its symbolic link.
//! * `dqlite run --lock` writes a marker when its application has replaced a link file without a record, such
//!   as a hand-written link file.
//!
//! A marker has the file name of a record, so that one `stat` finds either. Unlike a record, a marker names
//! no servers, and no link file is ever restored from it. This is the marker `/srv/.app.db.dqlite`:
//!
//! ```text
//! file:app?_original=/srv/app.db&_directory=4711&_mount=/mnt/dqlite
//! ```
//!
//! A marker counts only at its original path, or in the directory with the recorded inode number. Otherwise a
//! backup made with `cp -rL`, which has the marker and a real copy of the data, would look like a replaced
//! link.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use crate::link_file::{DIRECTORY, ORIGINAL, Uri, record_path};

/// Parameter with the mount point, in the marker of a symbolic link of `dqlite mount --link`.
const MOUNT: &str = "_mount";

/// The content of a marker.
pub struct LinkMarker(Uri);

impl LinkMarker {
    /// Writes the marker for the absolute path `link`, in place of any earlier marker or record.
    pub fn write(link: &Path, database: &str, mount_point: Option<&Path>) -> io::Result<()> {
        let directory = link.parent().unwrap_or(link).canonicalize()?;
        let mut uri = Uri { name: database.into(), parameters: Vec::new() };
        uri.set(ORIGINAL, &directory.join(link.file_name().unwrap_or_default()).to_string_lossy());
        uri.set(DIRECTORY, &directory.metadata()?.ino().to_string());
        if let Some(mount_point) = mount_point {
            uri.set(MOUNT, &mount_point.to_string_lossy());
        }
        // Never open an existing file. The caller may be root, and the owner of the directory could have put
        // a symbolic link there.
        let path = record_path(link);
        let _ = fs::remove_file(&path);
        let mut file = File::create_new(&path)?;
        file.write_all(format!("{uri}\n").as_bytes())?;
        file.set_permissions(Permissions::from_mode(0o644))
    }

    /// Parses the hidden file beside a link. Returns `None` if that file is no marker.
    pub fn parse(content: &[u8]) -> Option<LinkMarker> {
        let uri = Uri::parse(std::str::from_utf8(content).ok()?.trim_end()).ok()?;
        (uri.parameter("vfs").is_none() && uri.parameter(ORIGINAL).is_some()).then_some(LinkMarker(uri))
    }

    /// Returns whether the marker was written for `link`, and was not just copied into its directory.
    pub fn belongs_to(&self, link: &Path) -> bool {
        let inode = self.0.parameter(DIRECTORY).and_then(|inode| inode.parse().ok());
        self.0.parameter(ORIGINAL) == Some(&link.to_string_lossy())
            || inode.is_some() && inode == directory_inode(link)
    }

    /// Returns the name of the database to which the link has led.
    pub fn database(&self) -> &str {
        &self.0.name
    }

    /// Returns the mount point, if the link is a symbolic link of `dqlite mount --link`.
    pub fn mount_point(&self) -> Option<&str> {
        self.0.parameter(MOUNT)
    }
}

/// Returns the creation time of the directory that contains the absolute path `link`, in seconds since 1970.
pub fn directory_creation_s(link: &Path) -> Option<u64> {
    Some(link.parent()?.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

/// Returns the inode number of the directory that contains the absolute path `link`.
pub fn directory_inode(link: &Path) -> Option<u64> {
    Some(link.parent()?.metadata().ok()?.ino())
}
