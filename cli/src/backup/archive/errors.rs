//! Defines the errors that the readers and the writer of a continuous backup share.
//!
//! Two causes of a failure need their own reaction. If a file is damaged, or the storage refuses to return
//! it, a restore tries other files, and the writer takes a new base backup ([`Unreadable`]). If the disk is
//! full, the writer prunes old files ([`is_full_disk`]).

use std::fmt::Display;
use std::io;

use anyhow::anyhow;
use rustix::io::Errno;

use crate::backup::storage::ARCHIVED;

/// The reason why a state could not be reconstructed.
#[derive(Debug)]
pub enum Unreadable {
    /// A file of the backup is missing or corrupt, or the storage refuses this file although it returns
    /// others. The message names the file.
    Damaged(anyhow::Error),
    /// The backup may be intact, but the storage could not be read or the output could not be written.
    Failed(anyhow::Error),
}

impl From<Unreadable> for anyhow::Error {
    fn from(unreadable: Unreadable) -> anyhow::Error {
        let (Unreadable::Damaged(error) | Unreadable::Failed(error)) = unreadable;
        error
    }
}

/// The error for a location at which there is nothing at all, so that a new backup could begin there.
#[derive(Debug, thiserror::Error)]
#[error("{0} is no continuous backup: nothing is there. Check the name")]
pub struct EmptyLocation(pub String);

/// Returns a function that formats an I/O error with `place`, the path or URL that the error concerns.
pub fn at(place: impl Display) -> impl Fn(io::Error) -> anyhow::Error {
    move |error| anyhow!(error).context(place.to_string())
}

/// Returns whether `problem` was caused by a full disk or an exhausted quota.
pub fn is_full_disk(problem: &anyhow::Error) -> bool {
    let mut causes = problem.chain().filter_map(|link| link.downcast_ref::<io::Error>());
    causes.any(|cause| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

/// Returns whether `error` says that the storage will not return a file that it has: the object is archived,
/// access is denied, or the disk cannot read the file.
pub fn is_refusal(error: &io::Error) -> bool {
    [ARCHIVED, io::ErrorKind::PermissionDenied].contains(&error.kind())
        || Errno::from_io_error(error) == Some(Errno::IO)
}

impl Unreadable {
    /// Returns whether the storage has refused one file. See [`is_refusal`].
    pub fn is_refused(&self) -> bool {
        let Unreadable::Damaged(problem) = self else { return false };
        problem.chain().filter_map(|link| link.downcast_ref::<io::Error>()).any(is_refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::storage::temporary;
    use crate::error::followed_by;

    #[test]
    fn a_full_disk_is_recognised_by_its_cause_and_not_by_its_message() {
        for errno in [Errno::NOSPC, Errno::DQUOT] {
            assert!(is_full_disk(&at("backup")(errno.into())));
            let in_tmpdir = at("backup")(temporary::unwritable(errno.into()));
            assert!(is_full_disk(&followed_by(in_tmpdir, "Make room")));
            assert!(!is_full_disk(&anyhow!(io::Error::from(errno).to_string())));
        }
        assert!(!is_full_disk(&at("backup")(Errno::IO.into())));
    }
}
