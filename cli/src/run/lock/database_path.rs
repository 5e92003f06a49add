//! Finds out to which database of which cluster a path leads, and tests whether an application could open it.
//!
//! An application reaches its database through a [link file], or through a path on a [mount], in both cases
//! possibly behind symbolic links. [`DatabasePath::resolve`] follows the path without contacting the cluster.
//! [`DatabasePath::check`] then connects as the application would: with the settings in the link file, or by
//! asking the mount to do so.
//!
//! All functions may block on a file system that hangs, or on a mount that is paused.
//!
//! [link file]: ../../../../docs/internals/glossary.md#link-file
//! [mount]: ../../../../docs/internals/glossary.md#mount

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::clusters::ClusterId;
use dqlite::tooling::link_files::{HiddenLinkFile, Link, PageSession, Uri, UriOptions, is_link, record_path};
use dqlite::tooling::result_codes::CANTOPEN;
use dqlite_mount::{MountAccess, access_to, cluster_of, database_at, mount_points};
use rustix::fs::{Access, access};

use crate::cluster::arguments::ClusterArguments;
use crate::database::list::shown;
use crate::error::render;
use crate::files::{DATABASE_START, start_of};

/// The kernel's limit for a chain of symbolic links.
const SYMBOLIC_LINKS_MAX: usize = 40;

/// A path that leads to a database in a cluster.
pub struct DatabasePath {
    /// Name of the database.
    pub database: String,
    /// The path after symbolic links were followed.
    path: PathBuf,
    way: Way,
}

enum Way {
    Link(Box<Link>),
    /// A mount, with its mount point.
    Mount(PathBuf),
}

/// Reason why a path does not open its database.
pub enum CheckFailure {
    /// The cluster or the mount has not answered. Waiting may cure that.
    Unreachable(String),
    /// An operator must act.
    Broken(String),
}

impl From<anyhow::Error> for CheckFailure {
    fn from(error: anyhow::Error) -> CheckFailure {
        CheckFailure::Broken(render(&error))
    }
}

/// Follows the symbolic links of the absolute `path` until it ends or enters one of the `mounts`. Returns the
/// resulting path and that mount. The files of a mount are not touched, because that would fetch pages from
/// the cluster.
pub fn follow<'a>(mounts: &'a [PathBuf], path: &Path) -> (PathBuf, Option<&'a PathBuf>) {
    let mount_of = |path: &Path| mounts.iter().find(|mount| path.starts_with(mount));
    let in_real_directory = |path: &Path| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let mut path = path.to_owned();
    for _ in 0..SYMBOLIC_LINKS_MAX {
        if mount_of(&path).is_none() {
            path = in_real_directory(&path).unwrap_or(path);
        }
        if let Some(mount) = mount_of(&path) {
            return (path, Some(mount));
        }
        let Ok(target) = fs::read_link(&path) else { break };
        path.set_file_name(target);
    }
    (path, None)
}

impl DatabasePath {
    /// Follows the absolute `path`. Fails with advice unless it is a link file or a database on a mount.
    pub fn resolve(path: &Path) -> Result<DatabasePath> {
        let mounts = mount_points();
        let (path, mount) = follow(&mounts, path);
        let Some(mount) = mount else {
            let link = read_link_file(&path)?;
            return Ok(DatabasePath { database: link.uri.name.clone(), path, way: Way::Link(link.into()) });
        };
        let database = database_at(mount, &path).with_context(|| {
            format!("{} is no database: a mount has its databases in {}/db", path.display(), mount.display())
        })?;
        Ok(DatabasePath { database, path, way: Way::Mount(mount.clone()) })
    }

    /// Returns the mount point, if the database is on a mount.
    pub fn mount_point(&self) -> Option<&Path> {
        match &self.way {
            Way::Link(_) => None,
            Way::Mount(mount) => Some(mount),
        }
    }

    /// Returns the addresses and the certificate with which the path reaches its cluster.
    pub fn cluster(&self, timeout: Duration) -> Result<ClusterArguments> {
        let uri = match &self.way {
            Way::Link(link) => link.uri.clone(),
            Way::Mount(mount) => settings_of(mount)?,
        };
        // The mount names no database in its URI, and the parser needs one.
        UriOptions::parse(&self.database, uri.pairs()).with_context(|| self.path.display().to_string())?;
        let servers = uri.parameter("servers").unwrap_or_default().split(',');
        let servers = servers.map(|server| server.trim().to_owned()).collect();
        let files = uri.parameter("cert").zip(uri.parameter("key"));
        let files = files.map(|(certificate, key)| (certificate.into(), key.into()));
        Ok(ClusterArguments::new(servers, files, timeout))
    }

    /// Checks that this process could open the database, which need not exist, and with `writes` also write
    /// it. Returns the id of the cluster, if it has one. `timeout` limits the wait for the cluster.
    pub fn check(&self, writes: bool, timeout: Duration) -> Result<Option<ClusterId>, CheckFailure> {
        match &self.way {
            Way::Link(link) => self.check_link(link, writes, timeout),
            Way::Mount(mount) => self.check_mount(mount),
        }
    }

    fn check_link(
        &self,
        link: &Link,
        writes: bool,
        timeout: Duration,
    ) -> Result<Option<ClusterId>, CheckFailure> {
        let path = self.path.display();
        let broken =
            |problem: &str| CheckFailure::Broken(format!("the link {path} does not work: {problem}"));
        // The page client of this process reads certificates and lists of servers only once. A newly started
        // application reads them again.
        self.cluster(timeout)?.builder().map_err(|error| broken(&render(&error)))?;
        let mut uri = link.uri.clone();
        uri.set("timeout", &format!("{}ms", timeout.as_millis()));
        // A read lease would delay the commits of the active instance.
        uri.set("lease", "0");
        let options = UriOptions::parse(&uri.name, uri.pairs()).map_err(|error| broken(&error.message))?;
        if writes && let Some(obstacle) = self.write_obstacle(link, &options) {
            return Err(broken(&obstacle));
        }
        let mut session = PageSession::open(&options).map_err(|error| broken(&error.message))?;
        match session.may_write() {
            Ok(false) if writes => {
                Err(broken("its certificate lacks the right write-pages for the database"))
            }
            Ok(_) => Ok(session.cluster()),
            Err(error) if error.code == CANTOPEN => Err(broken(&error.message)),
            Err(error) => Err(CheckFailure::Unreachable(error.message)),
        }
    }

    /// Returns why SQLite could only read through the link file, whatever the cluster permits.
    fn write_obstacle(&self, link: &Link, options: &UriOptions) -> Option<String> {
        if options.is_read_only() {
            return Some("it is read-only: repeat `dqlite link` without mode=ro and max_age".into());
        }
        // The extension restores a missing link file with the permissions of its record.
        let file = if self.path.exists() { self.path.clone() } else { record_path(&self.path) };
        if let Err(error) = access(&file, Access::WRITE_OK) {
            return Some(format!(
                "SQLite would open it read-only, because this user may not write it: {error}"
            ));
        }
        let typo = link.typo.as_ref().filter(|typo| typo.forbids_creation);
        link.write_refusal.clone().or(typo.map(|typo| typo.text.clone()))
    }

    fn check_mount(&self, mount: &Path) -> Result<Option<ClusterId>, CheckFailure> {
        let database = shown(&self.database);
        let point = mount.display();
        // This fails with advice if the mount has ended.
        settings_of(mount)?;
        let problem = match access_to(mount, &self.database) {
            MountAccess::Writable => {
                let options = UriOptions::parse(&self.database, settings_of(mount)?.pairs());
                return Ok(options.ok().and_then(|options| options.cluster()));
            }
            MountAccess::Unreachable => {
                return Err(CheckFailure::Unreachable(format!("the mount {point} reaches no leader")));
            }
            MountAccess::Refused => "the cluster refuses the mount. The mount's log says why",
            MountAccess::ReadOnly => "it is read-only, or its certificate lacks the right write-pages",
            MountAccess::Forbidden => "its --owner and --mode do not let this user write",
            MountAccess::Unlinked => "a --link of the mount was replaced. The mount's log names it",
        };
        Err(CheckFailure::Broken(format!("{database} cannot be written on the mount {point}: {problem}")))
    }
}

/// Returns the connection parameters of a mount.
fn settings_of(mount: &Path) -> Result<Uri> {
    cluster_of(mount).map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::PermissionDenied => "Start the mount with --allow-other, and this user as its --owner",
            _ => "Start `dqlite mount` again",
        };
        anyhow!("the mount {} does not work: {error}. {advice}", mount.display())
    })
}

/// Reads the link file at `path` as the SQLite extension would. Like the extension, this takes the record of
/// a link file that was removed or emptied.
fn read_link_file(path: &Path) -> Result<Link> {
    let shown = path.display();
    let start = match path.metadata() {
        Ok(found) if !found.is_file() => bail!("{shown} is no file: name the application's database file"),
        Ok(_) => start_of(path).with_context(|| format!("this user may not read {shown}"))?,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        // While nothing is mounted, the folder of a mount's databases is a regular file.
        Err(error) if error.kind() == ErrorKind::NotADirectory => {
            bail!("{shown}: {error}. If the path is on a mount, start `dqlite mount`")
        }
        Err(error) => bail!("{shown}: {error}"),
    };
    let record = match HiddenLinkFile::beside(path) {
        HiddenLinkFile::Record(record) => Some(record),
        _ => None,
    };
    let link = match record {
        _ if start.starts_with(DATABASE_START) => bail!(
            "{shown} is an ordinary SQLite file, so writes to it would not be replicated. If the cluster has \
             the database already, put the file aside and create a link with `dqlite link`. If it does not, \
             move the file into the cluster with `dqlite link --move`"
        ),
        record if is_link(&start) => Link::read(&start, path, record),
        Some(record) if start.len() <= 1 => record.into_link(path),
        _ if start.len() <= 1 => bail!(
            "{shown} is missing or empty, so the program would create a local database there. Create a link \
             with `dqlite link`, or start the mount that the path is on"
        ),
        _ => bail!("{shown} is neither a link file nor a database on a mount"),
    };
    link.map_err(|reason| anyhow!("{shown}: {reason}"))
}
