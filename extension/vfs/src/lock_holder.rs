//! Tells `dqlite run --lock` which databases the application opens.
//!
//! `dqlite run --lock` runs an application on one machine at a time, and another machine takes over with the
//! data that is in the cluster. That fails if the application writes to a local file, or if it keeps the lock
//! although it cannot open its database. Only this extension, inside the application, sees either case.
//!
//! So this module sends a [`LinkReport`] for each link file, local file and database that the application
//! opens, and for each open that fails. If the application opens a path whose link is gone already, this
//! module asks `dqlite run` to end the application.
//! `cli/src/run/lock/link_watch.rs` is the other side.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use dqlite_client::link_marker::directory_inode;
use dqlite_client::link_report::LinkReport;
use dqlite_client::pages::FencingToken;

use super::fencing::{known_token, own_token};

/// Time for which a refused open waits for `dqlite run` to kill the process. Some applications react to an
/// error by deleting the file, which may be the only copy of its data.
const KILL_WAIT: Duration = Duration::from_secs(10);

/// Asks the `dqlite run` with `token` to watch the link file at `path`. `alias` is the path that the
/// application has used, if that leads to `path` through a symbolic link.
pub fn report_link(token: &FencingToken, path: &Path, alias: Option<&Path>) {
    for path in [Some(path), alias].into_iter().flatten() {
        send_once(token, ("link", path), || LinkReport::Link {
            path: path.into(),
            directory_inode: directory_inode(path).unwrap_or_default(),
        });
    }
}

/// Reports that the application has opened the ordinary SQLite file at `path` for writing.
pub fn report_local_file(path: &Path) {
    if let Some(token) = known_token() {
        send_once(token, ("local", path), || LinkReport::LocalFile(path.into()));
    }
}

/// Reports that the application has opened `database` of a cluster.
pub fn report_opened(database: &str) {
    if let Some(token) = known_token() {
        send_once(token, ("opened", database), || LinkReport::Opened(database.into()));
    }
}

/// Reports that the application cannot open `database`, at most once a second.
pub fn report_unopenable(database: &str, reason: &str) {
    if let Ok(Some(token)) = own_token() {
        let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let report = || LinkReport::Unopenable { database: database.into(), reason: reason.into() };
        send_once(&token, ("unopenable", database, now_s), report);
    }
}

/// Asks the `dqlite run` with `token` to end the application, because the link at `path` is gone. Returns
/// only if the process survives that.
pub fn report_replaced(token: &FencingToken, path: &Path) {
    if send(token, &LinkReport::Replaced(path.into())) {
        std::thread::sleep(KILL_WAIT);
    }
}

/// Sends a report unless one with the same `key` was sent recently. Many applications open the same files for
/// each request.
fn send_once(token: &FencingToken, key: impl Hash, report: impl FnOnce() -> LinkReport) {
    /// Hashes of the keys that were sent. A mutex could stay locked in the child of a `fork`.
    static SENT: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    let hash = hasher.finish();
    let slot = &SENT[hash as usize % SENT.len()];
    if slot.load(Ordering::Relaxed) != hash && send(token, &report()) {
        slot.store(hash, Ordering::Relaxed);
    }
}

/// Returns whether `dqlite run` has got the report.
fn send(token: &FencingToken, report: &LinkReport) -> bool {
    dqlite_protocol::host::occupy_standard_descriptors();
    report.send(token.holder).is_ok()
}
