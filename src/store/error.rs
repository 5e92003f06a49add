//! Defines the errors of the data directory, and classifies the I/O errors behind them.
//!
//! The classification matters for safety. After a *shortage* (no disk space, file descriptors or memory), the
//! content of the disk is known, and the operation can be retried. After any other failed write, and after
//! every failed sync, the content is unknown and the node must halt.
//!
//! The messages of startup errors, such as `raft_init(): io: directory '...' does not exist`, are copied from
//! [C dqlite] (Canonical's original C implementation). Applications that use the C API compare these
//! messages, so each message has a test and must not change.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use rustix::io::Errno;
use std::io;
use std::path::{Path, PathBuf};

/// An error of an operation on a data directory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The path is longer than `DATA_DIR_PATH_MAX`.
    #[error("raft_uv_init(): directory path too long")]
    PathTooLong,
    /// The directory does not exist.
    #[error("raft_init(): io: directory '{}' does not exist", .0.display())]
    DirectoryMissing(PathBuf),
    /// The path, or one of its parents, is not a directory.
    #[error("raft_init(): io: path '{}' is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The mode of the directory does not allow its owner to write.
    #[error("raft_init(): io: directory '{}' is not writable", .0.display())]
    DirectoryNotWritable(PathBuf),
    /// The process has no search permission for a parent of the directory.
    #[error("raft_init(): io: can't access directory '{}'", .0.display())]
    DirectoryNotAccessible(PathBuf),
    /// `stat` of the directory failed for a reason that has no variant of its own.
    #[error("raft_init(): io: can't stat '{}': {reason}", path.display())]
    DirectoryUnknown {
        /// Path of the directory.
        path: PathBuf,
        /// The reason that the operating system gave.
        reason: String,
    },
    /// The files `metadata1` and `metadata2`, which hold the term and the vote, are damaged or unreadable.
    #[error("raft_init(): io: {0}")]
    Metadata(String),
    /// Another node or command holds the lock of the directory.
    #[error("couldn't lock the raft directory")]
    Locked,
    /// The lock file cannot be opened or locked.
    #[error("couldn't lock the raft directory: {0}")]
    Lock(String),
    /// The bootstrap configuration cannot be written.
    #[error("raft_bootstrap(): {0}")]
    Bootstrap(String),
    /// The snapshot or the log cannot be read, or is damaged in a way that loading cannot repair.
    #[error("raft_start(): io: {0}")]
    Load(String),
    /// Like `Load`, but the message may also advise the operator what to do.
    #[error("raft_start(): io: {cause}{advice}")]
    Damaged {
        /// Description of the damage.
        cause: String,
        /// The advice, including the punctuation that joins it to `cause`. Empty if there is no advice.
        advice: String,
    },
    /// A recovery could not force a new configuration onto the log.
    #[error("raft_recover(): {0}")]
    Recover(String),
    /// A file operation failed while the node was running, and not because of a shortage.
    #[error("{0}")]
    Disk(String),
    /// The disk was full. The operation had no effect.
    #[error("{0}")]
    NoSpace(String),
    /// The system had too few file descriptors or too little memory. The operation had no effect.
    #[error("{0}")]
    Shortage(String),
    /// The store has failed or stopped.
    #[error("the log is closed")]
    Closed,
}

impl Error {
    /// Describes a failed `action` on `path` in a running node, as `NoSpace`, `Shortage` or `Disk` depending
    /// on `error`.
    pub(super) fn disk(action: &str, path: &Path, error: &io::Error) -> Error {
        let text = describe(action, path, error);
        match error {
            error if is_no_space(error) => Error::NoSpace(text),
            error if is_shortage(error) => Error::Shortage(text),
            _ => Error::Disk(text),
        }
    }

    /// If this error means that the directory cannot be loaded, returns the cause without the message's
    /// prefix and advice. Returns `None` for all other errors.
    pub fn unloadable(&self) -> Option<&str> {
        match self {
            Error::Load(cause) | Error::Metadata(cause) | Error::Damaged { cause, .. } => Some(cause),
            _ => None,
        }
    }

    /// Returns whether the operation failed for lack of disk space, file descriptors or memory, and so can be
    /// retried.
    pub(super) fn is_shortage(&self) -> bool {
        matches!(self, Error::NoSpace(_) | Error::Shortage(_))
    }
}

/// Returns whether an operation failed because the file system or the quota is full, or because the file
/// would exceed the size limit of the process (`ulimit -f`).
pub(super) fn is_no_space(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOSPC | Errno::DQUOT | Errno::FBIG))
}

/// Returns whether an operation failed for lack of disk space, file descriptors or kernel memory. Such a
/// resource may be available again later.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    // An error to which a file name was added has lost its error code, and keeps only this kind.
    error.kind() == io::ErrorKind::OutOfMemory
        || is_no_space(error)
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::AGAIN)
        )
}

/// Classifies a failed read for a repair. Returns an error if the failure says nothing about the content of
/// the file, which may be intact. Returns `None` if `path` is not a regular file, which counts as damage.
pub(super) fn read_error(path: &Path, error: &io::Error) -> Option<Error> {
    let is_other_kind = matches!(Errno::from_io_error(error), None | Some(Errno::ISDIR));
    (!is_other_kind).then(|| Error::Disk(describe("read", path, error)))
}

/// Must wrap the result of a sync. After a failed sync the content of the disk is unknown, so this function
/// hides an error code such as `ENOSPC`, which would make the caller retry as after a harmless shortage.
pub(super) fn synced(result: io::Result<()>) -> io::Result<()> {
    result.map_err(|e| if is_shortage(&e) { io::Error::other(e.to_string()) } else { e })
}

/// Formats a failed file operation as `ACTION PATH: ERROR`.
pub(super) fn describe(action: &str, path: &Path, error: &io::Error) -> String {
    format!("{action} {}: {error}", path.display())
}

/// Counts consecutive failures due to a shortage, in order to rate-limit their log messages. Those messages
/// may be written to the same full disk.
#[derive(Debug, Default)]
pub(super) struct Shortages(u32);

impl Shortages {
    /// Counts one failure, and returns whether to log it. Failures number 1, 2, 4, 8 and so on are logged.
    pub(super) fn count(&mut self) -> bool {
        self.0 = self.0.saturating_add(1);
        self.0.is_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_stays_full_for_a_day_has_few_lines_in_the_log() {
        let mut shortages = Shortages::default();
        assert!(shortages.count());
        let attempts = 24 * 3600 * 1000 / crate::config::DISK_FULL_RETRY_MS;
        assert!((0..attempts).filter(|_| shortages.count()).count() < 20);
    }
}
