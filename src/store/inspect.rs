//! Examines the data directory of a stopped node without changing it, for commands such as `dqlite check`.
//!
//! An operator needs to know what a directory contains, and whether a node would start from it or lose data,
//! before anything is modified. A [`DirectoryInspection`] classifies every file and then performs a dry run
//! of the code that loads the directory at startup. The dry run reports the resulting log, snapshot and
//! configuration, and the repairs that a real start would make. The inspection blocks the caller's thread. As
//! at a start, a temporary second thread decompresses a large snapshot, and reads half of a long log.
//!
//! If the lock file `dqlite-lock` exists, the inspection holds the lock, and fails if a node is using the
//! directory. A missing lock file is not created. In that case it is unknown whether a node is running,
//! because [C dqlite] (Canonical's original C implementation) takes no lock before release 1.16.5.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::directory::{DataDirectoryLock, LOCK_NAME, exists};
use super::error::{Error, describe};
use super::file_names::StoreFileName;
use super::file_table::{self, FileKind};
use super::fs::{Disk, Fs, open_existing};
use super::load::{self, AutoRecovery, LoadAttempt, StartupRepair};
use super::metadata::RaftMetadata;
use super::segment::{FORMAT, Segment, Tail, is_zeroed};
use super::snapshot::CheckContent;
use crate::codec::Reader;
use crate::raft::{Configuration, Index, SnapshotPoint, SnapshotSource, Term};
use bytes::Bytes;
use std::fs;
use std::io;
use std::path::Path;

/// The files of a data directory, and the outcome that starting a node on the directory would have.
#[derive(Debug)]
pub struct DirectoryInspection {
    /// Whether the lock file exists. If so, the lock was held during the inspection, so no node was running.
    pub has_lock_file: bool,
    /// The current term and vote, or the reason why they cannot be read.
    pub metadata: Result<RaftMetadata, Error>,
    /// All files, sorted by name.
    pub files: Vec<FoundFile>,
    /// The state that a start would load, or the error with which the start would fail.
    pub contents: Result<DirectoryContents, Error>,
}

/// One file or subdirectory of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundFile {
    /// Name of the file.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// The role of the file, as derived from its name.
    pub kind: FileKind,
}

impl FoundFile {
    /// Returns a code for scripts, which must never change, and a description for people.
    pub fn describe(&self) -> (&'static str, String) {
        let row = file_table::find(&self.name, self.size, self.kind == FileKind::Unfinished);
        let FileKind::OpenSegment { entries, is_torn } = self.kind else {
            return (row.code, row.text.into());
        };
        let open = row.text;
        match (entries, is_torn) {
            (Some(0), false) => ("spare_segment", "log, spare".into()),
            (Some(count), false) => (row.code, format!("{open}, {count} entries")),
            (Some(count), true) => {
                ("torn_segment", format!("{open}, {count} entries, then an incomplete write"))
            }
            (None, _) => ("unreadable_segment", format!("{open}, not readable")),
        }
    }
}

/// The state that a start would load from a directory, and the repairs that the start would make.
#[derive(Debug, Clone)]
pub struct DirectoryContents {
    /// The position of the newest snapshot, and the uncompressed size of its content in bytes.
    pub snapshot: Option<(SnapshotPoint, u64)>,
    /// Index of the first log entry. If the log is empty, the index that the next entry would get.
    pub first_index: Index,
    /// Index of the last entry, or of the snapshot if the log is empty. 0 if there is neither.
    pub last_index: Index,
    /// Term of the last entry, or of the snapshot if the log is empty.
    pub last_term: Term,
    /// The highest term in the log and the snapshot.
    pub highest_term: Term,
    /// The positions of the snapshot, and of the first and the last entry of each term in the log.
    pub(super) term_bounds: Vec<(Index, Term)>,
    /// The highest term and the last index, without the entries of earlier recoveries that another recovery
    /// would replace.
    pub end_before_recovery: (Term, Index),
    /// The configuration in effect, with the index of the entry that introduced it.
    pub configuration: Option<(Index, Configuration)>,
    /// One sentence for the operator about each thing that the start would repair or drop.
    pub notes: Vec<String>,
    /// The segments that the start would rename to `corrupt-*`, each with its number of entries if that is
    /// known.
    pub set_aside: Vec<(String, Option<u64>)>,
    /// The open segments at whose end the start would drop a torn write.
    pub torn: Vec<String>,
    /// Whether the term and the vote were lost, so that the server does not know for whom it has voted.
    pub has_lost_vote: bool,
    /// Whether the log has lost its end, either in the files of `set_aside` or in a file that is missing.
    pub has_lost_entries: bool,
    /// The error with which a start fails because the only voter has lost committed entries. A host of the C
    /// API starts nevertheless, as the other fields describe.
    pub sole_voter_refusal: Option<Error>,
    /// Whether the server has amnesia, or would get amnesia at its start, and so would not vote.
    pub has_amnesia: bool,
    /// Index of the newest entry that commits a staged transaction (a large transaction that was replicated
    /// as several entries). C dqlite cannot apply such an entry.
    pub staged_commit: Option<Index>,
}

impl DirectoryContents {
    /// Returns whether the server may have lost something that it had acknowledged: entries or a vote.
    pub fn is_lossy(&self) -> bool {
        self.has_lost_entries || !self.torn.is_empty() || self.has_lost_vote
    }
}

impl DirectoryInspection {
    /// Inspects the directory `path`, and verifies the content of the newest snapshot with `check_content`.
    /// Fails if the directory cannot be read or a node is using it.
    pub fn with(path: &Path, check_content: CheckContent) -> Result<DirectoryInspection, Error> {
        DirectoryInspection::of_on(&Disk, path, check_content)
    }

    /// Like [`with`](DirectoryInspection::with), but accepts a snapshot with any content. For tests.
    #[cfg(feature = "internals")]
    pub fn of(path: &Path) -> Result<DirectoryInspection, Error> {
        DirectoryInspection::with(path, super::snapshot::any_content)
    }

    /// Like [`with`](DirectoryInspection::with), but performs the file operations through `fs`.
    pub(super) fn of_on(
        fs: &dyn Fs,
        path: &Path,
        check_content: CheckContent,
    ) -> Result<DirectoryInspection, Error> {
        exists(path)?;
        let lock = lock_if_present(path)?;
        let metadata = RaftMetadata::read(fs, path);
        let files = files(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
        let contents = match &metadata {
            Ok(metadata) => {
                load::preview(fs, path, *metadata, AutoRecovery::On, check_content).and_then(|attempt| {
                    let snapshot = attempt.snapshot.as_ref().map(|(_, snapshot)| &snapshot.point);
                    let kept = super::recover::kept_log(fs, path, *metadata, &attempt.log, snapshot)
                        .map_err(|e| Error::Load(describe("list", path, &e)))?;
                    contents(attempt, &files, (Term(kept.term), Index(kept.last_index)))
                })
            }
            Err(error) => Err(error.clone()),
        };
        Ok(DirectoryInspection { has_lock_file: lock.is_some(), metadata, files, contents })
    }

    /// Returns the configuration with which a node would start, or `None` if there is none or the start would
    /// fail.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.contents.as_ref().ok()?.configuration.as_ref().map(|(_, configuration)| configuration)
    }

    /// Returns whether the directory has no term, no log and no snapshot, as if no node had ever used it.
    pub fn is_new(&self) -> bool {
        self.metadata.as_ref().is_ok_and(|metadata| metadata.is_absent())
            && self.contents.as_ref().is_ok_and(|contents| contents.last_index == Index(0))
    }
}

/// Locks the directory `path` if its lock file exists. Returns `None` otherwise, and creates no file.
pub(super) fn lock_if_present(path: &Path) -> Result<Option<DataDirectoryLock>, Error> {
    let path = path.join(LOCK_NAME);
    match open_existing(fs::OpenOptions::new().read(true), &path) {
        Ok(file) => DataDirectoryLock::take(file, &path).map(Some),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::Lock(describe("open", &path, &e))),
    }
}

fn files(fs: &dyn Fs, path: &Path) -> io::Result<Vec<FoundFile>> {
    let listing = super::file_names::DataDirectoryListing::scan(fs, path)?;
    let mut files = Vec::new();
    for name in fs.list(path)? {
        let file = path.join(&name);
        let size = fs.size(&file)?;
        let name = name.to_string_lossy().into_owned();
        let is_unfinished = listing.orphans.contains(&name) || listing.leftovers.contains(&name);
        let kind = match file_table::find(&name, size, is_unfinished).kind {
            FileKind::OpenSegment { .. } => open_segment(fs, &file),
            kind => kind,
        };
        files.push(FoundFile { name, size, kind });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

fn open_segment(fs: &dyn Fs, file: &Path) -> FileKind {
    let Ok(bytes) = fs.read(file).map(Bytes::from) else {
        return FileKind::OpenSegment { entries: None, is_torn: false };
    };
    if is_zeroed(&bytes) {
        return FileKind::OpenSegment { entries: Some(0), is_torn: false };
    }
    match Reader::new(bytes.clone()).u64() {
        // The file is shorter than the format number, because a crash interrupted its creation.
        Err(_) => FileKind::OpenSegment { entries: Some(0), is_torn: false },
        Ok(format) if format != FORMAT => FileKind::OpenSegment { entries: None, is_torn: false },
        Ok(_) => {
            let segment = Segment::parse(bytes);
            let is_torn = matches!(segment.tail, Tail::Fault { .. });
            FileKind::OpenSegment { entries: Some(segment.count()), is_torn }
        }
    }
}

fn contents(
    attempt: LoadAttempt,
    files: &[FoundFile],
    end_before_recovery: (Term, Index),
) -> Result<DirectoryContents, Error> {
    let aside: Vec<String> = attempt.repairs.iter().filter_map(StartupRepair::set_aside).collect();
    let entries_of = |file: &FoundFile| match (StoreFileName::parse(&file.name), file.kind) {
        (StoreFileName::Closed(name), _) => Some(name.last.0 - name.first.0 + 1),
        (_, FileKind::OpenSegment { entries, .. }) => entries,
        _ => None,
    };
    let is_aside = |file: &FoundFile| aside.contains(&file.name);
    let set_aside =
        files.iter().filter(|file| is_aside(file)).map(|file| (file.name.clone(), entries_of(file)));
    // If a snapshot has superseded the log, the start drops the whole log. A torn write at the end of such a
    // log is not a loss.
    let is_dropped = |file: &FoundFile| {
        let names =
            |repair: &StartupRepair| matches!(repair, StartupRepair::Remove(name) if *name == file.name);
        attempt.repairs.iter().any(names) && entries_of(file) != Some(0)
    };
    let is_torn = |file: &&FoundFile| {
        matches!(file.kind, FileKind::OpenSegment { is_torn: true, .. })
            && !is_aside(file)
            && !is_dropped(file)
    };
    let is_marked = files.iter().any(|file| file.kind == FileKind::AmnesiaMark);
    let has_losses = attempt.losses.has_lost_entries || attempt.losses.has_lost_vote;
    Ok(DirectoryContents {
        has_amnesia: is_marked && !attempt.losses.is_recovered_copy
            || has_losses && attempt.has_several_voters(),
        first_index: attempt.log.first_index,
        last_index: Index(attempt.log.next_index().0 - 1),
        last_term: attempt.last_term(),
        highest_term: attempt.highest_term(),
        term_bounds: term_bounds(&attempt),
        end_before_recovery,
        configuration: configuration(&attempt)?,
        set_aside: set_aside.collect(),
        torn: files.iter().filter(is_torn).map(|file| file.name.clone()).collect(),
        has_lost_vote: attempt.losses.has_lost_vote,
        has_lost_entries: attempt.losses.has_lost_entries,
        staged_commit: staged_commit(&attempt),
        snapshot: attempt.snapshot.map(|(_, snapshot)| (snapshot.point, snapshot.content.size())),
        notes: attempt.notes,
        sole_voter_refusal: attempt.sole_voter_refusal,
    })
}

fn term_bounds(attempt: &LoadAttempt) -> Vec<(Index, Term)> {
    let mut bounds: Vec<(Index, Term)> = Vec::new();
    for (index, entry) in attempt.log.headers() {
        match bounds.last_mut() {
            Some((last, term)) if *term == entry.term => *last = index,
            _ => bounds.extend([(index, entry.term); 2]),
        }
    }
    bounds.extend(attempt.snapshot.as_ref().map(|(name, _)| (name.index, name.term)));
    bounds
}

/// Returns the index of the newest entry that commits a staged transaction. Entries in segments named
/// `hidden-*` are skipped, because C dqlite does not see those files.
fn staged_commit(attempt: &LoadAttempt) -> Option<Index> {
    let is_hidden = |index: Index| {
        attempt.repairs.iter().any(|repair| {
            matches!(repair, StartupRepair::Reveal(name) if (name.first..=name.last).contains(&index))
        })
    };
    let staged = attempt.log.headers().filter(|(_, entry)| entry.is_staged_commit).map(|(index, _)| index);
    staged.filter(|index| !is_hidden(*index)).last()
}

/// Returns the newest configuration and its index, chosen as the Raft core would choose it at startup. Like
/// the Raft core, this function fails if a configuration cannot be decoded.
fn configuration(attempt: &LoadAttempt) -> Result<Option<(Index, Configuration)>, Error> {
    let mut newest = attempt.snapshot.as_ref().map(|(name, snapshot)| {
        let point = &snapshot.point;
        (point.configuration_index.min(name.index), point.configuration.clone())
    });
    for (index, payload) in attempt.log.changes() {
        if newest.as_ref().is_none_or(|(newest, _)| index > *newest) {
            let decoded = Configuration::decode(payload.clone())
                .map_err(|e| Error::Load(format!("entry {index}: {e}")))?;
            newest = Some((index, decoded));
        }
    }
    Ok(newest)
}

#[cfg(test)]
#[path = "inspect_test.rs"]
mod tests;
