//! Keeps an application that runs under `dqlite run --lock` from writing to a local file in place of a link.
//!
//! `dqlite run --lock` runs an application on one machine at a time, and another machine takes over with the
//! data that is in the cluster. If the application replaces the link to its database by a local file, the
//! other machine would lack all later writes.
//!
//! This module reports to `dqlite run` each link file that the application opens for writing, so that
//! `dqlite run` can watch the path. If the application opens a path whose link is gone already, this module
//! refuses the open, and asks `dqlite run` to end the application. `cli/src/run/lock/link_watch.rs` is the
//! other side.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dqlite_client::link_marker::directory_inode;
use dqlite_client::link_report::LinkReport;
use dqlite_client::pages::FencingToken;

use crate::link_file::record_path;

/// Time for which a refused open waits for `dqlite run` to kill the process. Some applications react to an
/// error by deleting the file, which may be the only copy of its data.
const KILL_WAIT: Duration = Duration::from_secs(10);

/// Asks the `dqlite run` with `token` to watch the link file at `path`. `alias` is the path that the
/// application has used, if that leads to `path` through a symbolic link.
pub fn report_link(token: &FencingToken, path: &Path, alias: Option<&Path>) {
    /// Hash of the paths that were reported last. Many applications open the same link for each request.
    static REPORTED: AtomicU64 = AtomicU64::new(0);

    let mut hasher = DefaultHasher::new();
    (path, alias).hash(&mut hasher);
    let send_both = || send(token, path, false) && alias.is_none_or(|alias| send(token, alias, false));
    if REPORTED.load(Ordering::Relaxed) != hasher.finish() && send_both() {
        REPORTED.store(hasher.finish(), Ordering::Relaxed);
    }
}

/// Asks the `dqlite run` with `token` to end the application, because the link at `path` is gone. If the
/// process survives, returns the reason with which the open must fail.
pub fn refuse_local_file(token: &FencingToken, path: &Path) -> String {
    if send(token, path, true) {
        std::thread::sleep(KILL_WAIT);
    }
    format!(
        "its link to a cluster was replaced or removed, and a program under `dqlite run --lock` must not \
         write to a local file in its place. To use the file without replication, remove {}",
        record_path(path).display()
    )
}

/// Returns whether `dqlite run` has got the report.
fn send(token: &FencingToken, path: &Path, is_replaced: bool) -> bool {
    dqlite_protocol::host::occupy_standard_descriptors();
    let directory_inode = directory_inode(path).unwrap_or_default();
    LinkReport { path: path.into(), directory_inode, is_replaced }.send(token.holder).is_ok()
}
