//! Directories `dropped-INDEX-TERM`, which keep snapshot and log of a server whose leader
//! [lacks committed entries](crate::raft::lost_commits). The name has the last entry that was known as
//! committed. The disk thread makes them; C and 0.1.0 ignore them, and only an operator removes
//! them.
//!
//! Each is a data directory without an identity. Its snapshot and its segments are hard links, so they need
//! no space before the originals are removed. The metadata is written last and shows that all is there.

use super::committed::TERM_STARTS;
use super::error::{Error, synced};
use super::fs::{Disk, Fs, write_file};
use super::list::Listing;
use super::metadata::Metadata;
use crate::raft::{Index, Term};
use std::io;
use std::path::{Path, PathBuf};

/// Beginning of the names.
const DROPPED_PREFIX: &str = "dropped-";

/// Returns the directory in `dir` for the log that was committed up to this position.
pub fn dropped_path(dir: &Path, index: Index, term: Term) -> PathBuf {
    dir.join(format!("{DROPPED_PREFIX}{index}-{term}"))
}

/// Returns all such directories in `dir`, sorted by name.
pub fn find_dropped(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = Disk.list(dir)?;
    names.retain(|name| name.to_str().is_some_and(is_dropped));
    names.sort();
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

/// Whether a name is that of such a directory.
pub(super) fn is_dropped(name: &str) -> bool {
    let position = name.strip_prefix(DROPPED_PREFIX).and_then(|rest| rest.split_once('-'));
    position.is_some_and(|(index, term)| index.parse::<u64>().is_ok() && term.parse::<u64>().is_ok())
}

/// Keeps the newest snapshot and the closed segments of `dir` in `aside`, durably. May be retried after a
/// failure or a crash.
pub(super) fn keep_aside(fs: &dyn Fs, dir: &Path, aside: &Path, term: Term) -> Result<(), Error> {
    let keep = || {
        unless_it_exists(fs.create_dir(aside))?;
        let listing = Listing::scan(fs, dir)?;
        let snapshot = listing.snapshots.last().into_iter().flat_map(|name| [name.to_string(), name.meta()]);
        for name in snapshot.chain(listing.closed.iter().map(ToString::to_string)) {
            unless_it_exists(fs.link(&dir.join(&name), &aside.join(&name)))?;
        }
        synced(fs.sync_dir(aside))?;
        write_file(fs, aside, "metadata1", &Metadata::first(term).encode())?;
        // These positions may not be true of the history that comes next.
        let _ = fs.remove(&dir.join(TERM_STARTS));
        synced(fs.sync_dir(dir))
    };
    keep().map_err(|e| Error::disk("keep the log in", aside, &e))
}

fn unless_it_exists(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Configuration, Entry, EntryKind, Role, Seq, Server, ServerId};
    use crate::store::{AutoRecovery, Directory, Options, Store};

    fn terms_in(path: &Path) -> Vec<u64> {
        let loaded = Directory::open(path).unwrap().lock().unwrap().load(AutoRecovery::Off).unwrap();
        assert_eq!(loaded.notes, Vec::<String>::new());
        loaded.log.headers().map(|(_, entry)| entry.term.0).collect()
    }

    #[test]
    fn a_log_that_is_kept_aside_outlasts_its_truncation() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        let mut directory = Directory::open(path).unwrap().lock().unwrap();
        let own = Server { id: ServerId(1), address: "one".into(), role: Role::Voter };
        directory.bootstrap(&Configuration { servers: vec![own] }).unwrap();
        let loaded = directory.load(AutoRecovery::Off).unwrap();
        let store = Store::start(directory, &loaded, Options { segment_size: 4096 }, Box::new(drop)).unwrap();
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
