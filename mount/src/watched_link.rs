//! Creates and checks the symbolic links that the option `--link PATH=NAME` of `dqlite mount` asks for.
//!
//! Some applications insist on a fixed path for their database. A symbolic link at that path leads them to
//! the database `NAME` in the [mount]. But an application may replace the link by a regular file, for example
//! when it restores a backup, as PocketBase does. Its writes then go to the local disk and are not
//! replicated, without any error.
//!
//! So the mount checks the links periodically. If a link was replaced, the mount logs that and fails its
//! readiness probe. It also reports the link to `dqlite run --lock`, the command that runs an application on
//! one machine at a time, so that another machine can take over. The mount never repairs a replaced link,
//! because the local file may hold the newest data.
//!
//! A link can also be replaced while no mount runs. So the mount leaves a hidden file beside each link, a
//! [`LinkMarker`], by which `dqlite run --lock` recognises the path without the mount's help.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{lchown, symlink};
use std::path::{self, Path, PathBuf};

use dqlite_client::link_file::record_path;
use dqlite_client::link_marker::LinkMarker;
use dqlite_protocol::config::DATABASE_NAME_MAX;

use super::attributes::FileOwnership;
use super::file_name::resolve;
use super::file_name::{self, DIRECTORY_NAME};

/// A path at which an application expects a database, and the name of that database.
#[derive(Clone)]
pub struct WatchedLink {
    /// Absolute path of the link.
    pub path: PathBuf,
    pub(crate) database: String,
}

impl WatchedLink {
    /// Parses the argument of `--link`, which has the form `PATH=NAME`.
    pub fn parse(text: &str) -> Result<WatchedLink, String> {
        let (path, database) = text.split_once('=').unwrap_or_default();
        let database = database.trim();
        // A name with `/` is probably a misplaced path, and a name with `=` a second link. Accepting it would
        // create a new, empty database.
        let is_name = (1..=DATABASE_NAME_MAX).contains(&database.len()) && !database.contains(['/', '=']);
        if !is_name || path.starts_with('~') || path.ends_with('/') {
            return Err("expected the path of one file, without ~, and the name of a database, as in \
                pb_data/data.db=pocketbase"
                .into());
        }
        let path = path::absolute(path.trim()).map_err(|error| error.to_string())?;
        Ok(WatchedLink { path, database: database.into() })
    }

    fn target(&self, mount_point: &Path) -> PathBuf {
        mount_point.join(DIRECTORY_NAME).join(file_name::public(&self.database))
    }

    /// Creates the link unless it exists already, and its marker. Fails if anything else is at its path.
    pub(crate) fn create(&self, mount_point: &Path, owner: FileOwnership) -> Result<(), String> {
        let shown = self.path.display();
        let directory = self.path.ancestors().skip(1).find_map(|ancestor| ancestor.canonicalize().ok());
        if directory.is_some_and(|directory| directory.starts_with(mount_point)) {
            return Err(format!(
                "the link {shown} would be inside the mount: give the path at which the program expects its \
                 database file"
            ));
        }
        let created = self.create_symbolic_link(mount_point, owner);
        // A file in the link's place gets a marker too, because an application that has started before the
        // mount may be writing to that file. But a link file keeps its record.
        let is_unmarked_file = || {
            self.path.symlink_metadata().is_ok_and(|found| found.is_file())
                && !record_path(&self.path).exists()
        };
        if created.is_ok() || is_unmarked_file() {
            // The link works without a marker, for example in a read-only directory.
            let _ = LinkMarker::write(&self.path, &self.database, Some(mount_point));
        }
        created
    }

    fn create_symbolic_link(&self, mount_point: &Path, owner: FileOwnership) -> Result<(), String> {
        let shown = self.path.display();
        match symlink(self.target(mount_point), &self.path) {
            Ok(()) => {
                // The owner of a link matters only in sticky directories such as /tmp.
                let _ = lchown(&self.path, Some(owner.user), Some(owner.group));
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.check(mount_point),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(format!("cannot create the link {shown}: create its directory first"))
            }
            Err(error) => Err(format!("cannot create the link {shown}: {error}")),
        }
    }

    /// Returns whether `text`, the content of the link, is another spelling of `target`. Only the part up to
    /// the mount point is resolved.
    fn leads_to(&self, text: &Path, target: &Path) -> bool {
        let found = self.path.with_file_name(text);
        let Some(mount_point) = found.ancestors().nth(2) else { return false };
        let rest = found.strip_prefix(mount_point).expect("it is an ancestor");
        resolve(mount_point).is_ok_and(|resolved| resolved.join(rest) == target)
    }

    /// Fails with an explanation unless the link leads to its database. The link is not followed, because a
    /// worker that waits for its own mount could not be killed.
    pub(crate) fn check(&self, mount_point: &Path) -> Result<(), String> {
        let shown = self.path.display();
        let target = self.target(mount_point);
        let database = &self.database;
        Err(match fs::read_link(&self.path) {
            Ok(found) if found == target || self.leads_to(&found, &target) => return Ok(()),
            Ok(found) => format!(
                "the link {shown} leads to {}, and not to {}. If that is wrong, stop the program, remove the \
                 link, and start or reload the mount",
                found.display(),
                target.display()
            ),
            Err(_) if self.path.is_dir() => format!("{shown} is a directory: name the file of the database"),
            Err(error) if error.kind() == ErrorKind::InvalidInput => format!(
                "{shown} is not a link to the database {database:?}, so writes to it are not replicated. \
                 Stop the program, move the file away with its -wal and -shm files, and start or reload the \
                 mount. If the cluster does not have the database yet, import the file with `dqlite restore`"
            ),
            Err(error) if error.kind() == ErrorKind::NotFound => format!(
                "the link {shown} to the database {database:?} is gone, so the program may create a local \
                 file. Reload the mount to create the link again"
            ),
            Err(error) => format!("cannot read the link {shown}: {error}"),
        })
    }
}
