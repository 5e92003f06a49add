//! Records in a local file that an application has ended, so that its lock can be released without waiting
//! for a timeout.
//!
//! `dqlite run --lock` runs an application while it holds a lock in the cluster, and releases the lock when
//! the application ends. The release fails if the cluster is unreachable at that moment. When the cluster is
//! back, the next `dqlite run` would have to wait for the lock to expire, because it cannot know that the old
//! application is dead.
//!
//! Each `dqlite run` process has a random number, its *token*, which is stored in the lock while the process
//! holds it. Once all processes of its application are gone, the holder creates a *note*: an empty file in
//! `/dev/shm` whose name contains the token. If the release fails, the note remains. A later `dqlite run` on
//! the same machine reads the token from the lock, and finds the note with that token. The note proves that
//! the old application is dead, so the new process releases the lock at once.
//!
//! A forged note could release the lock of an application that still runs, so a note counts only if the
//! current user owns the file. A missing note is harmless, because the lock then simply expires. All I/O
//! errors are therefore ignored.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Directory of the notes. Unlike `/tmp`, it keeps its content when a systemd unit with `PrivateTmp`
/// restarts, or a container in a Kubernetes pod.
const DIRECTORY: &str = "/dev/shm";
const PREFIX: &str = "dqlite-lock-ended-";
/// Age at which a note that was never used is deleted.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

fn path_of(token: i64) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{PREFIX}{token:016x}"))
}

/// Creates the note that no process is left of the application of the holder `token`. Also deletes notes
/// older than [`AGE_MAX`].
pub fn write(token: i64) {
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if entry.file_name().to_string_lossy().starts_with(PREFIX) && age() > Some(AGE_MAX) {
            let _ = fs::remove_file(entry.path());
        }
    }
    let _ = File::create_new(path_of(token));
}

/// Returns whether the current user has left a note for the holder `token`. A file with several hard links
/// does not count, because another user could have made the link.
pub fn exists(token: i64) -> bool {
    let user = rustix::process::geteuid().as_raw();
    path_of(token).symlink_metadata().is_ok_and(|note| note.uid() == user && note.nlink() == 1)
}

/// Deletes the note for the holder `token`, after its lock has been released.
pub fn remove(token: i64) {
    let _ = fs::remove_file(path_of(token));
}
