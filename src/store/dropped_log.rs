//! Preserves a server's snapshot and log in a subdirectory before a leader overwrites committed entries.
//!
//! Raft normally guarantees that a leader has every committed entry. That guarantee breaks if a voter is
//! restored from a backup, or if an operator forces a new configuration onto a log that is not the newest. A
//! leader may then [lack committed entries](crate::raft::lost_commits). One of its followers may hold the
//! only copy of those entries, and would delete them when it accepts the log of that leader. So before the
//! log is changed, the thread that writes the log saves it in the subdirectory `dropped-INDEX-TERM`, named
//! after the last entry that the follower knew to be committed.
//!
//! The subdirectory is itself a data directory, except that it has no files that identify a server or a
//! cluster. Its snapshot and log files are hard links, which take no extra space until the originals are
//! removed. The file `metadata1`, which holds the current Raft term, is written last. So if that file exists,
//! the subdirectory is complete.
//!
//! Only an operator removes these subdirectories. [C dqlite] (Canonical's original C implementation)
//! ignores them.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::error::{Error, synced};
use super::file_names::DataDirectoryListing;
use super::fs::{Disk, Fs};
use super::metadata::RaftMetadata;
use super::position_files::TERM_STARTS;
use super::set_aside::{AsideFolder, AsideReason, set_aside};
use crate::raft::{Index, Term};
use std::io;
use std::path::{Path, PathBuf};

/// Prefix of the names of the subdirectories.
const DROPPED_PREFIX: &str = "dropped-";

/// Returns the path of the subdirectory of `dir` that preserves a log whose last known commit is at `index`
/// and `term`.
pub fn dropped_path(dir: &Path, index: Index, term: Term) -> PathBuf {
    dir.join(format!("{DROPPED_PREFIX}{index}-{term}"))
}

/// Returns the paths of all subdirectories `dropped-INDEX-TERM` in `dir`, sorted by name.
pub fn find_dropped(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = Disk.list(dir)?;
    names.retain(|name| name.to_str().is_some_and(is_dropped));
    names.sort();
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

/// Returns whether `name` has the form `dropped-INDEX-TERM`.
pub(super) fn is_dropped(name: &str) -> bool {
    dropped_position(name).is_some()
}

/// Returns the index and the term in a name of the form `dropped-INDEX-TERM`.
pub(super) fn dropped_position(name: &str) -> Option<(Index, Term)> {
    let (index, term) = name.strip_prefix(DROPPED_PREFIX)?.split_once('-')?;
    Some((Index(index.parse().ok()?), Term(term.parse().ok()?)))
}

/// Durably links the newest snapshot and the closed segments of `dir` into the directory `aside`, and writes
/// `term` there as the current term. The call may be retried after a failure or a crash.
pub(super) fn keep_aside(fs: &dyn Fs, dir: &Path, aside: &Path, term: Term) -> Result<(), Error> {
    set_aside(fs, dir, Some(aside), AsideReason::LostCommits, "")
        .and_then(|folder| link_log(fs, dir, &folder, term))
        .map_err(|e| Error::disk("keep the log in", aside, &e))
}

/// Does the work of [`keep_aside`] for a `folder` that exists already.
pub(super) fn link_log(fs: &dyn Fs, dir: &Path, folder: &AsideFolder, term: Term) -> io::Result<()> {
    let listing = DataDirectoryListing::scan(fs, dir)?;
    let snapshot = listing.snapshots.last().into_iter().flat_map(|name| [name.to_string(), name.meta()]);
    folder.link_files(snapshot.chain(listing.closed.iter().map(ToString::to_string)))?;
    folder.write_file("metadata1", &RaftMetadata::first(term).encode())?;
    // The recorded starts of terms describe the old log, and may be wrong for the log that replaces it.
    let _ = fs.remove(&dir.join(TERM_STARTS));
    synced(fs.sync_dir(dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Configuration, ConfiguredServer, Entry, EntryKind, RaftRole, Seq, ServerId};
    use crate::store::{AutoRecovery, DataDirectory, Store, StoreOptions};

    fn terms_in(path: &Path) -> Vec<u64> {
        let loaded = DataDirectory::open(path).unwrap().lock().unwrap().load(AutoRecovery::Off).unwrap();
        assert_eq!(loaded.notes, Vec::<String>::new());
        loaded.log.headers().map(|(_, entry)| entry.term.0).collect()
    }

    #[test]
    fn a_log_that_is_kept_aside_outlasts_its_truncation() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        let mut directory = DataDirectory::open(path).unwrap().lock().unwrap();
        let own = ConfiguredServer { id: ServerId(1), address: "one".into(), role: RaftRole::Voter };
        directory.bootstrap(&Configuration { servers: vec![own] }).unwrap();
        let loaded = directory.load(AutoRecovery::Off).unwrap();
        let store =
            Store::start(directory, &loaded, StoreOptions { segment_size: 4096 }, Box::new(drop)).unwrap();
        let entry = |term| Entry { term: Term(term), kind: EntryKind::Command, payload: vec![7; 8].into() };
        store.persist_vote(Term(3), None, Seq(1));
        store.append(Index(2), vec![entry(2); 3], Seq(2));
        store.keep_aside(Index(4), Term(2));
        store.keep_aside(Index(4), Term(2));
        store.truncate(Index(3), Seq(3));
        store.append(Index(3), vec![entry(3)], Seq(4));
        store.stop().unwrap();
        assert_eq!(terms_in(path), [1, 2, 3]);
        assert_eq!(find_dropped(path).unwrap(), [path.join("dropped-4-2")]);
        assert_eq!(terms_in(&path.join("dropped-4-2")), [1, 2, 2, 2]);
    }
}
