//! Detects that an application started by `dqlite run --lock` has lost access to its database, because the
//! FUSE file system that contains the database has failed.
//!
//! `dqlite run --lock DATABASE` runs an application on one machine at a time, under a lock in the cluster.
//! The application may open `DATABASE` in a [mount]. If the mount's process dies, `dqlite run` still renews
//! the lock over a separate connection to the cluster. The application would then serve nobody, and no other
//! machine could take over. So this module watches the mount. When the mount fails, `dqlite run` kills the
//! application and releases the lock.
//!
//! `--lock` does not tell `dqlite run` which mount the application uses, if any. So this module polls every
//! mount on the machine. A poll is a `stat` of a special file name ([`usage_of`]). The mount's reply says
//! whether the application has opened `DATABASE`, and whether the application can still use it. Polling has
//! two phases:
//!
//! 1. Poll the mount by its path, until the mount replies that the application has opened the database for
//!    writing.
//! 2. Keep a file descriptor that refers to the mount, and poll through that descriptor until the mount
//!    reports a failure or is dead. Polling by path would miss a restart of the mount: the new mount at the
//!    same path would look healthy, although the application's open files belong to the dead mount.
//!
//! A mount in a sidecar container may be unable to see the application's processes, and so to find their
//! fencing token. An application is not started if it is known to need such a mount, and is killed if it
//! turns out to use one.
//!
//! Each mount is polled by a thread of its own, because a poll blocks for as long as the mount's process is
//! stopped, for example by SIGSTOP.
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount

use std::collections::hash_map::{Entry, HashMap};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use dqlite_mount::{FENCED_SETUP, Usage, is_hidden_from, mount_points, usage_of};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use tokio::sync::mpsc;

use super::descendants::Descendants;

/// Time between two polls of a mount.
const PERIOD: Duration = Duration::from_millis(250);
/// Time that the application is given to close a permanently failed connection. It also gets this much time
/// after its start to open its database on some mount.
const GRACE: Duration = Duration::from_secs(5);

/// State that the polling threads of all mounts share.
struct MountWatch {
    database: String,
    descendants: Descendants,
    /// The mount to which the path of `--lock-for` leads.
    named_mount: Option<PathBuf>,
    started_at: Instant,
    /// Whether the application has used any mount.
    has_mount: AtomicBool,
    /// Set when the application has used the database on a mount.
    is_connected: Arc<AtomicBool>,
}

/// Waits until the application can no longer use `database` on its mount, and returns the reason for the
/// user. Must be called when the application starts. Once a second, looks for mounts that have no polling
/// thread yet.
pub async fn failure(
    database: &str,
    named_mount: Option<PathBuf>,
    descendants: Descendants,
    is_connected: Arc<AtomicBool>,
) -> String {
    let started_at = Instant::now();
    let watch = Arc::new(MountWatch {
        database: database.into(),
        descendants,
        named_mount,
        started_at,
        has_mount: false.into(),
        is_connected,
    });
    let (sender, mut failures) = mpsc::unbounded_channel();
    let mut threads = HashMap::<_, thread::JoinHandle<()>>::new();
    loop {
        let paths = mount_points();
        let is_only = paths.len() == 1;
        threads.retain(|_, thread| !thread.is_finished());
        for path in paths {
            let Entry::Vacant(entry) = threads.entry(path.clone()) else { continue };
            let watch = watch.clone();
            let sender = sender.clone();
            let follow = move || {
                if let Some(problem) = watch.await_failure(&path, is_only) {
                    let _ = sender.send(problem);
                }
            };
            if let Ok(thread) = thread::Builder::new().name("dqlite/mount".into()).spawn(follow) {
                entry.insert(thread);
            }
        }
        if let Ok(Some(problem)) = tokio::time::timeout(4 * PERIOD, failures.recv()).await {
            return problem;
        }
    }
}

/// Returns the reason why the application must not start, if it needs a mount that cannot see it. Blocks
/// while a mount that the application needs is paused.
pub fn unfenced_mount(named_mount: Option<&Path>) -> Option<String> {
    let is_unfenced = |path: &PathBuf| is_named(path, named_mount) && is_hidden_from(path);
    mount_points().into_iter().find(is_unfenced).map(|path| explain_hidden(&path))
}

/// Returns whether `--lock-for`, the command line or the environment names a path in the mount at `path`.
fn is_named(path: &Path, named_mount: Option<&Path>) -> bool {
    let folder = format!("{}/db/", path.display());
    let mut words = env::args_os().chain(env::vars_os().map(|(_, value)| value));
    named_mount == Some(path) || words.any(|word| word.to_string_lossy().contains(&folder))
}

fn explain_hidden(path: &Path) -> String {
    format!("the mount {} cannot see the program, and so could not fence it. {FENCED_SETUP}", path.display())
}

fn explain(usage: Usage, path: &Path) -> String {
    let path = path.display();
    match usage {
        Usage::Broken => {
            format!("its connection on the mount {path} has failed permanently: see the mount's log")
        }
        Usage::Unlinked => format!("a --link of the mount {path} was replaced: see the mount's log"),
        _ => format!("its mount {path} has ended: start `dqlite mount` again"),
    }
}

impl MountWatch {
    /// Polls the mount at `path` until the application can no longer use it, and returns the reason. Returns
    /// `None` if the mount has disappeared and the application did not depend on it. `is_only` is whether the
    /// machine had no other dqlite mount when polling began.
    fn await_failure(&self, path: &Path, is_only: bool) -> Option<String> {
        let place = match self.await_use(path, is_only) {
            Ok(place) => place,
            Err(problem) => return problem,
        };
        self.has_mount.store(true, Ordering::SeqCst);
        self.is_connected.store(true, Ordering::SeqCst);
        let mut broken_since = None;
        loop {
            match usage_of(&self.database, &place) {
                Usage::Unused | Usage::Working => broken_since = None,
                Usage::Broken if broken_since.get_or_insert_with(Instant::now).elapsed() < GRACE => {}
                usage => return Some(explain(usage, path)),
            }
            thread::sleep(PERIOD);
        }
    }

    /// Waits until the application has used the mount at `path`, and returns a descriptor inside the mount.
    /// No descriptor is kept before that, because it would make `umount` fail for a mount that the
    /// application does not use.
    ///
    /// A mount can also fail before the application manages to use it. That is reported as an error in two
    /// cases:
    ///
    /// * The symbolic link that `dqlite mount --link` made for the database was replaced. This counts if the
    ///   mount is the only one, or if the application has used no mount after [`GRACE`].
    /// * The mount is dead, the command line or the environment names a path in the mount, and the
    ///   application has used no mount after [`GRACE`].
    ///
    /// The wait also fails if the application uses a mount that cannot see it. Fails with `None` if the mount
    /// is not named, and has been unmounted.
    fn await_use(&self, path: &Path, is_only: bool) -> Result<OwnedFd, Option<String>> {
        let is_named = is_named(path, self.named_mount.as_deref());
        let mut is_hidden = false;
        let mut last_usage = None;
        let mut last_device = None;
        loop {
            let root = locate(path);
            let usage = root.as_ref().map_or(Usage::Dead, |root| usage_of(&self.database, root));
            let device = root.as_ref().filter(|_| usage != Usage::Dead).and_then(device_of);
            if device.is_some() && device != last_device {
                is_hidden = is_hidden_from(path);
            }
            // A mount that cannot see this process also reports what other hidden processes have opened,
            // such as the application of a former holder. So only a new use counts.
            let is_newly_used = last_usage.replace(usage) == Some(Usage::Unused) && usage == Usage::Working;
            if let Some(device) = device.filter(|_| is_hidden)
                && (is_named || is_newly_used || self.open_file_on(device).is_some())
            {
                return Err(Some(explain_hidden(path)));
            }
            // The mount of the previous poll may be gone without having reported any use: it died between two
            // polls, or the application's database has another name than the lock. An open file of the
            // application on the old device shows that the mount was used.
            let gone = std::mem::replace(&mut last_device, device).filter(|last| Some(*last) != device);
            if let Some(file) = gone.and_then(|gone| self.open_file_on(gone)) {
                return Ok(file);
            }
            let has_none = self.started_at.elapsed() >= GRACE && !self.has_mount.load(Ordering::SeqCst);
            match (usage, root) {
                (Usage::Working | Usage::Broken, Some(root)) if !is_hidden => return Ok(root),
                (Usage::Unlinked, _) if is_only || has_none => return Err(Some(explain(usage, path))),
                (Usage::Dead, _) if is_named && has_none => return Err(Some(explain(usage, path))),
                (Usage::Dead, _) if !is_named && !mount_points().iter().any(|listed| listed == path) => {
                    return Err(None);
                }
                // Close the descriptor before sleeping, so that it does not block an `umount`.
                (_, root) => drop(root),
            }
            thread::sleep(PERIOD);
        }
    }

    /// Returns a descriptor for any file that the application has open on the file system with this device
    /// number.
    fn open_file_on(&self, device: (u32, u32)) -> Option<OwnedFd> {
        let descriptors = self.descendants.open_descriptors();
        descriptors.iter().filter_map(|path| locate(path)).find(|file| device_of(file) == Some(device))
    }
}

/// Returns an `O_PATH` descriptor, which refers to a file without opening it.
pub fn locate(path: &Path) -> Option<OwnedFd> {
    open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// Returns the major and minor device number of the file system that contains `file`. `STATX_DONT_SYNC`
/// avoids a request to the mount, which may be paused or dead.
fn device_of(file: &OwnedFd) -> Option<(u32, u32)> {
    let found = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor))
}
