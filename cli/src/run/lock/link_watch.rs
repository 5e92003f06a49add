//! Detects that an application started by `dqlite run --lock` uses a local file in place of the link to its
//! database.
//!
//! An application reaches its database through a [link file], or through a symbolic link that
//! `dqlite mount --link` has created. When the application restores a backup, it may rename a real SQLite
//! file over that link. The application would then keep the lock and acknowledge writes that its successor on
//! another machine will lack. So `dqlite run` kills the application and releases the lock. The local file is
//! left alone, because it may hold the newest data.
//!
//! `dqlite run` learns the paths of the links in three ways:
//!
//! * Our SQLite extension sends a [`LinkReport`] when the application opens a link file for writing, and this
//!   module then polls that path. The extension also reports an attempt to open a link that is gone, and does
//!   not let that open succeed.
//! * `--lock-for`, the command line or the environment may name a link to the locked database. That path is
//!   polled too.
//! * An application with SQLite built in has no extension. So this module also looks through the files that
//!   the application has open for writing.
//!
//! A link that was replaced earlier is recognised by the hidden file beside it, which is the record of
//! `dqlite link` or a [`LinkMarker`]. For example, an application starts before its mount, finds the symbolic
//! link `app.db` dangling, and creates a new database there. No mount runs that could report this to
//! `mount_watch`, but the marker `.app.db.dqlite` shows that the open file `app.db` should be a link.
//!
//! This module also collects the evidence for two other checks. [`LocalWrites`] finds writes to a file
//! that has never been a link, and [`handover`](super::handover) reacts to a link that cannot be opened.
//!
//! The checks run on threads of their own, so that a file system that hangs cannot delay the lock's renewal.
//!
//! [link file]: ../../../../docs/internals/glossary.md#link-file

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, io, thread};

use dqlite::tooling::link_files::{
    LinkMarker, LinkReport, LocalFileRules, Uri, directory_inode, is_link, record_path,
};
use dqlite_mount::mount_points;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::net::sockopt::set_socket_passcred;
use rustix::process::getpid;
use tokio::sync::mpsc;

use super::database_path::{CheckFailure, DatabasePath, follow};
use super::datagram::ReceivedDatagram;
use super::descendants::Descendants;
use super::local_writes::LocalWrites;
use super::sockets::has_cluster_connection;
use crate::files::{is_link_file, link_uri, start_of};

/// Shortest and longest pause between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A pause is this many times as long as the check before it, because an application may have thousands of
/// open files.
const PAUSE_FACTOR: u32 = 100;
/// Maximum number of polled paths. Further links are still recognised by their hidden files.
const LINKS_MAX: usize = 1024;
/// Maximum number of reports that are processed at once.
const REPORTS_MAX: usize = 1024;
/// Time for which the check of a link waits for the cluster.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which the last check waits for a thread, which may hang in a file system.
const FINAL_WAIT: Duration = Duration::from_secs(2);

/// The links of one application.
pub struct LinkWatch {
    /// Name of the locked database.
    database: String,
    /// The absolute path of `--lock-for`.
    given_path: Option<PathBuf>,
    reports: UnixDatagram,
    /// Held while reports are taken from the socket and processed.
    receiving: Mutex<()>,
    descendants: Descendants,
    /// The polled paths. If a path had a hidden file when it was first seen, the value is its directory then.
    links: Mutex<BTreeMap<PathBuf, Option<DirectoryIdentity>>>,
    local_writes: Mutex<LocalWrites>,
    /// Whether one of our libraries has ever reported that it opens the locked database.
    has_opened: AtomicBool,
    /// Whether the application has used the locked database on a mount, or was seen connected to the cluster.
    pub is_connected: Arc<AtomicBool>,
    /// The reason why the extension has last failed to open the locked database.
    reported_failure: Mutex<Option<String>>,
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
    pub fn new(
        database: &str,
        given_path: Option<PathBuf>,
        holder: i64,
        rules: LocalFileRules,
        descendants: Descendants,
    ) -> io::Result<Arc<LinkWatch>> {
        let reports = UnixDatagram::bind_addr(&LinkReport::address(holder)?)?;
        set_socket_passcred(&reports, true)?;
        reports.set_nonblocking(true)?;
        Ok(Arc::new(LinkWatch {
            database: database.into(),
            given_path,
            reports,
            receiving: Mutex::default(),
            descendants,
            links: Mutex::default(),
            local_writes: Mutex::new(LocalWrites::new(database, rules)),
            is_connected: Arc::default(),
            has_opened: false.into(),
            reported_failure: Mutex::default(),
        }))
    }

    /// Returns whether the application has opened the locked database in any way.
    pub fn has_used_database(&self) -> bool {
        self.has_opened.load(Ordering::SeqCst) || self.is_connected.load(Ordering::SeqCst)
    }

    /// Notes that the application is about to start.
    pub fn start(&self) {
        self.local_writes.lock().start();
    }

    /// Waits until a link of the application was replaced, or the application has written to a local file,
    /// and returns the reason for the user. Must be called when the application starts.
    pub async fn failure(self: &Arc<LinkWatch>) -> String {
        let (sender, mut failures) = mpsc::unbounded_channel();
        for await_failure in [LinkWatch::receive_reports, LinkWatch::poll] {
            let watch = self.clone();
            let sender = sender.clone();
            let work = move || sender.send(await_failure(&watch));
            if let Err(error) = thread::Builder::new().name("dqlite/links".into()).spawn(work) {
                return format!("the program's link files cannot be monitored: {error}");
            }
        }
        failures.recv().await.expect("this function keeps a sender")
    }

    /// Checks the files once more after the application has ended, and returns why it would have been killed.
    /// Applications that restore a backup often exit at once, in order to be restarted.
    pub fn final_failure(&self) -> Option<String> {
        if let Some(_receiving) = self.receiving.try_lock_for(FINAL_WAIT) {
            self.process_reports();
        }
        if let Some(path) = self.replaced_link() {
            return Some(explain(&path));
        }
        self.local_writes.try_lock_for(FINAL_WAIT)?.review(self.has_used_database(), true)
    }

    /// Returns why the application cannot open the locked database, if waiting would not cure that. May
    /// block.
    ///
    /// One failure does not prove this, because a helper process may fail while the server works. So unless
    /// no process has ever opened the database, a link must also fail when this process checks it.
    pub fn opening_failure(&self) -> Option<String> {
        let reported = self.reported_failure.lock().clone()?;
        if !self.has_opened.load(Ordering::SeqCst) {
            return Some(reported);
        }
        let database_of =
            |path: &Path| link_uri(path).map(|uri| uri.name).or_else(|| recorded_database(path));
        let mounts = mount_points();
        let mut links: Vec<_> = self.links.lock().keys().cloned().collect();
        links.retain(|path| !leads_into(&mounts, path) && database_of(path).as_ref() == Some(&self.database));
        for path in links {
            let found = DatabasePath::resolve(&path).map_err(CheckFailure::from);
            match found.and_then(|found| found.check(false, CHECK_TIMEOUT)) {
                Ok(_) => {}
                Err(CheckFailure::Unreachable(_)) => return None,
                Err(CheckFailure::Broken(problem)) => return Some(problem),
            }
        }
        *self.reported_failure.lock() = None;
        None
    }

    /// Processes the extension's reports. Returns a message when a link is reported as replaced.
    fn receive_reports(&self) -> String {
        loop {
            if rustix::event::poll(&mut [PollFd::new(&self.reports, PollFlags::IN)], None).is_err() {
                thread::sleep(PAUSE_MIN);
            }
            let _receiving = self.receiving.lock();
            if let Some(path) = self.process_reports() {
                return explain(&path);
            }
        }
    }

    /// Processes the reports that have arrived. Stops at a path that is reported as replaced, and returns it.
    fn process_reports(&self) -> Option<PathBuf> {
        for _ in 0..REPORTS_MAX {
            let datagram = ReceivedDatagram::receive(&self.reports).ok()?;
            let Some(report) = LinkReport::decode(&datagram.text) else { continue };
            match report {
                // Finding out whether a sender is trusted can be expensive, so skip old news first.
                LinkReport::Link { path, .. } if self.links.lock().contains_key(&path) => {}
                LinkReport::Opened(_) if self.has_opened.load(Ordering::SeqCst) => {}
                // The client library of this process reports too.
                _ if datagram.sender.is_some_and(|sender| sender.pid == getpid()) => {}
                _ if !datagram.is_trusted(&self.descendants) => {}
                LinkReport::Link { path, directory_inode } => {
                    self.add_reported(path, directory_inode, &datagram)
                }
                LinkReport::Replaced(path) => return Some(path),
                LinkReport::LocalFile(path) if leads_into(&mount_points(), &path) => {}
                LinkReport::LocalFile(path) => {
                    self.local_writes.lock().note_reported(path, datagram.sender.map(|sender| sender.pid))
                }
                LinkReport::Opened(database) if database == self.database => {
                    self.has_opened.store(true, Ordering::SeqCst)
                }
                LinkReport::Unopenable { database, reason } if database == self.database => {
                    *self.reported_failure.lock() = Some(reason)
                }
                LinkReport::Opened(_) | LinkReport::Unopenable { .. } => {}
            }
        }
        None
    }

    /// Adds the link that `datagram` reports to the polled paths.
    fn add_reported(&self, path: PathBuf, reported_inode: u64, datagram: &ReceivedDatagram) {
        // After a `chroot` of the application, the path may name an unrelated file here.
        let is_same_place = directory_inode(&path) == Some(reported_inode);
        // The link may have been replaced since the report, but then by a file of the sender. Without this
        // check, a worker could make root leave a marker beside any file.
        let is_foreign =
            |found: fs::Metadata| datagram.sender.is_none_or(|sender| sender.uid.as_raw() != found.uid());
        if is_same_place && (is_link_file(&path) || !path.metadata().is_ok_and(is_foreign)) {
            self.add(path);
        }
    }

    /// Checks paths and open files until the application must end, and returns the reason.
    fn poll(&self) -> String {
        let mut named = named_paths();
        named.extend(self.given_path.clone());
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
                return explain(&path);
            }
            let descriptors = self.descendants.open_descriptors();
            if !self.has_used_database() && has_cluster_connection(&descriptors) {
                self.is_connected.store(true, Ordering::SeqCst);
            }
            for path in written_files(&descriptors).into_iter().filter(|path| !leads_into(&mounts, path)) {
                if recorded_database(&path).is_some() && is_local(&mounts, &path) {
                    return explain(&path);
                }
                self.local_writes.lock().note_open(path);
            }
            if let Some(problem) = self.local_writes.lock().review(self.has_used_database(), false) {
                return problem;
            }
            thread::sleep((start.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    fn add(&self, path: PathBuf) {
        let directory = directory_of(&path).filter(|_| record_path(&path).exists());
        let mut links = self.links.lock();
        if links.len() < LINKS_MAX {
            links.entry(path).or_insert(directory);
        }
    }

    /// Returns a polled path that has become a local file. If the path has no hidden file, leaves a marker,
    /// so that the next `dqlite run` on this machine recognises the path too. The exception is a hidden file
    /// that was removed from its directory, because that is how `dqlite link --move-back` gives up a link.
    fn replaced_link(&self) -> Option<PathBuf> {
        let mounts = mount_points();
        let mut links = self.links.lock().clone().into_iter();
        let (path, directory) = links.find(|(path, _)| is_local(&mounts, path))?;
        if directory != directory_of(&path) && !record_path(&path).exists() {
            // The application must be ended even if the directory is read-only.
            let _ = LinkMarker::write(&path, &self.database, None);
        }
        Some(path)
    }
}

/// Returns the paths of the files that `descriptors` have open for writing.
fn written_files(descriptors: &[PathBuf]) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();
    for descriptor in descriptors {
        // The permissions of a descriptor's entry in `/proc` show its access mode.
        if let Ok(path) = fs::read_link(descriptor)
            && path.is_absolute()
            && descriptor.symlink_metadata().is_ok_and(|found| found.mode() & 0o200 != 0)
        {
            files.insert(path);
        }
    }
    files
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
/// are replicated, and need no watching.
fn leads_into(mounts: &[PathBuf], path: &Path) -> bool {
    follow(mounts, path).1.is_some()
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
             To continue with the cluster's data, move the file away, and start or reload the mount. Only if \
             the file should replace the cluster's data, stop all instances and import it with `dqlite \
             restore`"
        ),
        None => format!(
            "the link {path} was replaced, so writes to it are not replicated. To continue with the \
             cluster's data, move the file away and repeat `dqlite link`. Only if the file should replace \
             the cluster's data, stop all instances and add --move"
        ),
    };
    format!("{problem}. To keep using the file without replication, remove {}", hidden.display())
}
