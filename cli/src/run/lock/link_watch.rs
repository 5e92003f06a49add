//! Detects that an application started by `dqlite run --lock` uses a local file in place of the link to its
//! database.
//!
//! An application reaches its database through a [link file], or through a symbolic link that
//! `dqlite mount --link` has created. When the application restores a backup, it may rename a real SQLite
//! file over that link. The application would then keep the lock and acknowledge writes that its successor on
//! another machine will lack. So `dqlite run` kills the application and releases the lock. The local file is
//! left alone, because it may hold the newest data.
//!
//! No option tells `dqlite run` where the links are. It learns their paths in three ways:
//!
//! * Our SQLite extension sends a [`LinkReport`] when the application opens a link file for writing, and this
//!   module then polls that path. The extension also reports an attempt to open a link that is gone, and does
//!   not let that open succeed.
//! * The command line or the environment may name a link to the locked database. That path is polled too.
//! * An application with SQLite built in has no extension. So this module also looks through the files that
//!   the application has open for writing.
//!
//! A link that was replaced earlier is recognised by the hidden file beside it, which is the record of
//! `dqlite link` or a [`LinkMarker`]. For example, an application starts before its mount, finds the symbolic
//! link `app.db` dangling, and creates a new database there. No mount runs that could report this to
//! `mount_watch`, but the marker `.app.db.dqlite` shows that the open file `app.db` should be a link.
//!
//! The checks run on threads of their own, so that a file system that hangs cannot delay the lock's renewal.
//!
//! [link file]: ../../../../docs/glossary.md#link-file

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, io, thread};

use dqlite::tooling::link_files::{LinkMarker, LinkReport, Uri, directory_inode, is_link, record_path};
use dqlite_mount::mount_points;
use rustix::net::sockopt::set_socket_passcred;
use tokio::sync::mpsc;

use super::datagram::ReceivedDatagram;
use super::descendants::Descendants;
use crate::files::{is_link_file, link_uri, start_of};

/// Shortest and longest pause between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A pause is this many times as long as the check before it, because an application may have thousands of
/// open files.
const PAUSE_FACTOR: u32 = 100;
/// Maximum number of polled paths. Further links are still recognised by their hidden files.
const LINKS_MAX: usize = 1024;

/// The links of one application.
pub struct LinkWatch {
    /// Name of the locked database.
    database: String,
    reports: UnixDatagram,
    descendants: Descendants,
    /// The polled paths. If a path had a hidden file when it was first seen, the value is its directory then.
    links: Mutex<BTreeMap<PathBuf, Option<DirectoryIdentity>>>,
}

/// Inode number and creation time of a directory. A new directory often gets the number of a removed one.
type DirectoryIdentity = (u64, Option<SystemTime>);

fn directory_of(link: &Path) -> Option<DirectoryIdentity> {
    let found = link.parent()?.metadata().ok()?;
    Some((found.ino(), found.created().ok()))
}

impl LinkWatch {
    /// Creates the socket for the extension's reports. `holder` is the number in the fencing token of this
    /// process. Must be called before the application starts.
    pub fn new(database: &str, holder: i64, descendants: Descendants) -> io::Result<Arc<LinkWatch>> {
        let reports = UnixDatagram::bind_addr(&LinkReport::address(holder)?)?;
        set_socket_passcred(&reports, true)?;
        let links = Mutex::default();
        Ok(Arc::new(LinkWatch { database: database.into(), reports, descendants, links }))
    }

    /// Waits until a link of the application was replaced, and returns the reason for the user. Must be
    /// called when the application starts.
    pub async fn failure(self: &Arc<LinkWatch>) -> String {
        let (sender, mut failures) = mpsc::unbounded_channel();
        for await_replacement in [LinkWatch::receive_reports, LinkWatch::poll] {
            let watch = self.clone();
            let sender = sender.clone();
            let work = move || sender.send(explain(&await_replacement(&watch)));
            if let Err(error) = thread::Builder::new().name("dqlite/links".into()).spawn(work) {
                return format!("the program's link files cannot be monitored: {error}");
            }
        }
        failures.recv().await.expect("this function keeps a sender")
    }

    /// Checks the links once more after the application has ended, and returns a warning if one was replaced.
    /// Applications that restore a backup often exit at once, in order to be restarted.
    pub fn final_warning(&self) -> Option<String> {
        self.replaced_link().map(|path| explain(&path))
    }

    /// Adds the reported links to the polled paths. Returns the first path that is reported as replaced.
    fn receive_reports(&self) -> PathBuf {
        loop {
            let Ok(datagram) = ReceivedDatagram::receive(&self.reports) else {
                thread::sleep(PAUSE_MIN);
                continue;
            };
            let Some(report) = LinkReport::decode(&datagram.text) else { continue };
            let is_known = !report.is_replaced && self.links().contains_key(&report.path);
            if is_known || !datagram.is_trusted(&self.descendants) {
                continue;
            }
            if report.is_replaced {
                return report.path;
            }
            // After a `chroot` of the application, the path may name an unrelated file here.
            let is_same_place = directory_inode(&report.path) == Some(report.directory_inode);
            // The link may have been replaced since the report, but then by a file of the sender. Without
            // this check, a worker could make root leave a marker beside any file.
            let is_foreign =
                |found: fs::Metadata| datagram.sender.is_none_or(|sender| sender.uid.as_raw() != found.uid());
            if is_same_place && (is_link_file(&report.path) || !report.path.metadata().is_ok_and(is_foreign))
            {
                self.add(report.path);
            }
        }
    }

    /// Checks paths and open files until a link was replaced, and returns the path of that link.
    fn poll(&self) -> PathBuf {
        let named = named_paths();
        let mounts = mount_points();
        for path in named.iter().filter(|path| !leads_into(&mounts, path)) {
            // Files such as those in `/proc` show no size, and reading them can have side effects.
            let has_size = path.metadata().is_ok_and(|found| found.len() > 0);
            if has_size && link_uri(path).is_some_and(|uri| uri.name == self.database) {
                self.add(path.clone());
            }
        }
        loop {
            let start = Instant::now();
            let mounts = mount_points();
            // Repeat this search, because a mount that starts later may still write a marker.
            for path in named.iter().filter(|path| !leads_into(&mounts, path)) {
                if recorded_database(path).as_ref() == Some(&self.database) {
                    self.add(path.clone());
                }
            }
            if let Some(path) = self.replaced_link() {
                return path;
            }
            for path in self.written_files() {
                if !leads_into(&mounts, &path)
                    && recorded_database(&path).is_some()
                    && is_local(&mounts, &path)
                {
                    return path;
                }
            }
            thread::sleep((start.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Option<DirectoryIdentity>>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, path: PathBuf) {
        let directory = directory_of(&path).filter(|_| record_path(&path).exists());
        let mut links = self.links();
        if links.len() < LINKS_MAX {
            links.entry(path).or_insert(directory);
        }
    }

    /// Returns a polled path that has become a local file. If the path has no hidden file, leaves a marker,
    /// so that the next `dqlite run` on this machine recognises the path too. The exception is a hidden file
    /// that was removed from its directory, because that is how `dqlite link --move-back` gives up a link.
    fn replaced_link(&self) -> Option<PathBuf> {
        let mounts = mount_points();
        let mut links = self.links().clone().into_iter();
        let (path, directory) = links.find(|(path, _)| is_local(&mounts, path))?;
        if directory != directory_of(&path) && !record_path(&path).exists() {
            // The application must be ended even if the directory is read-only.
            let _ = LinkMarker::write(&path, &self.database, None);
        }
        Some(path)
    }

    /// Returns the paths of the files that the application has open for writing.
    fn written_files(&self) -> BTreeSet<PathBuf> {
        let mut files = BTreeSet::new();
        for descriptor in self.descendants.open_descriptors().paths {
            // The permissions of a descriptor's entry in `/proc` show its access mode.
            if let Ok(path) = fs::read_link(&descriptor)
                && path.is_absolute()
                && descriptor.symlink_metadata().is_ok_and(|found| found.mode() & 0o200 != 0)
            {
                files.insert(path);
            }
        }
        files
    }
}

/// Returns the paths that the command line and the environment may name, as in `app.db`, `--db=app.db` or
/// `sqlite:////srv/app.db?timeout=20`.
fn named_paths() -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    for word in env::args_os().chain(env::vars_os().map(|(_, value)| value)) {
        let text = word.to_string_lossy();
        let before_query = text.split('?').next().unwrap_or_default();
        paths.extend(absolute(before_query.rsplit(['=', ':']).next().unwrap_or_default()));
    }
    paths
}

/// Returns whether `path` is in one of the `mounts`, directly or through symbolic links. The files of a mount
/// are replicated, and are not touched here, because reading them would fetch pages from the cluster.
fn leads_into(mounts: &[PathBuf], path: &Path) -> bool {
    /// The kernel's limit for a chain of symbolic links.
    const SYMBOLIC_LINKS_MAX: usize = 40;

    let is_inside = |path: &Path| mounts.iter().any(|mount| path.starts_with(mount));
    let mut path = path.to_owned();
    for _ in 0..SYMBOLIC_LINKS_MAX {
        let directory = || path.parent()?.canonicalize().ok();
        if is_inside(&path) || directory().is_some_and(|directory| is_inside(&directory)) {
            return true;
        }
        let Ok(target) = fs::read_link(&path) else { break };
        path.set_file_name(target);
    }
    false
}

/// Returns whether `path` leads to a file with other content than a link file. SQLite takes a file of one
/// byte for empty, and the extension restores an emptied link file.
fn is_local(mounts: &[PathBuf], path: &Path) -> bool {
    if leads_into(mounts, path) {
        return false;
    }
    let has_data = start_of(path).is_some_and(|start| start.len() > 1 && !is_link(&start));
    // Read the mount table again, because the data may have come from a mount that has just started.
    has_data && !leads_into(&mount_points(), path)
}

/// Returns the database that the record or the marker beside `path` names.
fn recorded_database(path: &Path) -> Option<String> {
    let content = start_of(&record_path(path))?;
    match LinkMarker::parse(&content) {
        Some(marker) => marker.belongs_to(path).then(|| marker.database().into()),
        None => Uri::from_link(&content).ok().map(|uri| uri.name),
    }
}

/// Returns the message for the replaced link at `path`.
fn explain(path: &Path) -> String {
    let hidden = record_path(path);
    let marker = start_of(&hidden).and_then(|content| LinkMarker::parse(&content));
    let path = path.display();
    let problem = match marker.as_ref().and_then(LinkMarker::mount_point) {
        Some(mount) => format!(
            "a --link of the mount {mount} was replaced or removed, so writes to {path} are not replicated. \
             If a file at that path has data that you want to keep, import the file with `dqlite restore`. \
             Then move the file away, and start or reload the mount"
        ),
        None => format!(
            "the link {path} was replaced, so writes to it are not replicated. If the file has the data to \
             keep, stop all instances and repeat your `dqlite link` with --move --yes. Otherwise move the \
             file away and repeat `dqlite link`"
        ),
    };
    format!("{problem}. To keep using the file without replication, remove {}", hidden.display())
}
