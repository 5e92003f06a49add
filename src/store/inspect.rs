//! Inspection of a data directory without changing it: its files, and the result of a start. Runs on the
//! caller's thread.
//!
//! The lock is held during the inspection if the lock file exists. The file is not created. C releases before
//! 1.16.5 do not lock, so without the file it is unknown whether a node is running.

use super::directory::{AMNESIA_MARK, ENCRYPTION_MARK, LOCK_NAME, Lock, REMOVED_PREFIX, exists};
use super::error::{Error, describe};
use super::fs::{Disk, Fs, open_existing};
use super::list::Name;
use super::load::{self, Attempt, AutoRecovery, StartupRepair};
use super::metadata::Metadata;
use super::segment::{FORMAT, Segment, Tail, is_zeroed};
use super::snapshot::CheckContent;
use crate::codec::Reader;
use crate::raft::{Configuration, Index, SnapshotPoint, SnapshotSource, Term};
use bytes::Bytes;
use std::fs;
use std::io;
use std::path::Path;

/// Prefix of damaged files that a start has set aside.
const SET_ASIDE_PREFIX: &str = "corrupt-";

/// Files of a directory, and the result of a start.
#[derive(Debug)]
pub struct Inspection {
    /// Whether the lock file exists. If it does, the lock was taken.
    pub has_lock_file: bool,
    /// Current term and vote.
    pub metadata: Result<Metadata, Error>,
    /// All files, sorted by name.
    pub files: Vec<FoundFile>,
    /// State that a start would load, or the error with which it would be refused.
    pub contents: Result<Contents, Error>,
}

/// File of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundFile {
    /// Name of the file.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// Kind of the file, according to its name.
    pub kind: FileKind,
}

/// Kind of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// Current term and vote.
    Metadata,
    /// Lock file.
    Lock,
    /// Content of a snapshot.
    Snapshot,
    /// Configuration of a snapshot.
    SnapshotMeta,
    /// Complete part of the log. Its name tells the first and last index.
    ClosedSegment,
    /// Part of the log that was being written.
    OpenSegment {
        /// Number of entries before the first damage; `None` if the file cannot be read.
        entries: Option<u64>,
        /// Whether a damaged batch follows them.
        is_torn: bool,
    },
    /// File of an interrupted operation or of an incomplete snapshot, which the next start takes away.
    Unfinished,
    /// Damaged file that an earlier start has set aside.
    SetAside,
    /// Folder with files that a repair or a start has moved away.
    Removed,
    /// Directory with committed entries that a leader has lacked.
    Dropped,
    /// Mark of a server with amnesia.
    AmnesiaMark,
    /// Mark of a node that has had TLS.
    EncryptionMark,
    /// Mark of a node whose clients may hold read leases.
    LeaseMark,
    /// File that does not belong to dqlite.
    Foreign,
}

/// State that a start would load.
#[derive(Debug, Clone)]
pub struct Contents {
    /// Newest snapshot, and the uncompressed size of its content in bytes.
    pub snapshot: Option<(SnapshotPoint, u64)>,
    /// Index of the first log entry, or of the next one if the log is empty.
    pub first_index: Index,
    /// Index of the last entry, or of the snapshot if the log is empty; 0 without both.
    pub last_index: Index,
    /// Term of the last entry, or of the snapshot if the log is empty.
    pub last_term: Term,
    /// Highest term in log and snapshot.
    pub highest_term: Term,
    /// Configuration in effect, and its index.
    pub configuration: Option<(Index, Configuration)>,
    /// Descriptions of everything that the start would repair or drop, one sentence each.
    pub notes: Vec<String>,
    /// Files that the start would set aside as damaged, with the number of their entries if known.
    pub set_aside: Vec<(String, Option<u64>)>,
    /// Open segments from which the start would drop a torn write.
    pub torn: Vec<String>,
    /// Whether term and vote were lost, and with them what the server may have promised to others.
    pub has_lost_vote: bool,
    /// Whether the log has lost its end, in the files that are set aside or in one that is missing.
    pub has_lost_entries: bool,
    /// Whether the server has amnesia, or gets it at its start.
    pub has_amnesia: bool,
    /// Index of the newest staged commit, which C dqlite cannot apply.
    pub staged_commit: Option<Index>,
}

impl Contents {
    /// Whether the start would drop entries that may have been acknowledged.
    pub fn is_lossy(&self) -> bool {
        self.has_lost_entries || !self.torn.is_empty() || self.has_lost_vote
    }
}

impl Inspection {
    /// Inspects a directory. Fails if it cannot be read or a node is using it.
    pub fn with(path: &Path, check_content: CheckContent) -> Result<Inspection, Error> {
        Inspection::of_on(&Disk, path, check_content)
    }

    /// Does the same, whatever the content of the snapshot is. For tests.
    #[cfg(feature = "internals")]
    pub fn of(path: &Path) -> Result<Inspection, Error> {
        Inspection::with(path, super::snapshot::any_content)
    }

    pub(super) fn of_on(fs: &dyn Fs, path: &Path, check_content: CheckContent) -> Result<Inspection, Error> {
        exists(path)?;
        let lock = lock_if_present(path)?;
        let metadata = Metadata::read(fs, path);
        let files = files(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
        let contents = match &metadata {
            Ok(metadata) => load::preview(fs, path, *metadata, AutoRecovery::On, check_content)
                .and_then(|attempt| contents(attempt, &files)),
            Err(error) => Err(error.clone()),
        };
        Ok(Inspection { has_lock_file: lock.is_some(), metadata, files, contents })
    }

    /// Returns the configuration with which a node would start.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.contents.as_ref().ok()?.configuration.as_ref().map(|(_, configuration)| configuration)
    }

    /// Whether no node has ever used the directory.
    pub fn is_new(&self) -> bool {
        self.metadata.as_ref().is_ok_and(|metadata| metadata.is_absent())
            && self.contents.as_ref().is_ok_and(|contents| contents.last_index == Index(0))
    }
}

/// Locks a directory if its lock file exists.
pub(super) fn lock_if_present(path: &Path) -> Result<Option<Lock>, Error> {
    let path = path.join(LOCK_NAME);
    match open_existing(fs::OpenOptions::new().read(true), &path) {
        Ok(file) => Lock::take(file, &path).map(Some),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::Lock(describe("open", &path, &e))),
    }
}

fn files(fs: &dyn Fs, path: &Path) -> io::Result<Vec<FoundFile>> {
    let listing = super::list::Listing::scan(fs, path)?;
    let mut files = Vec::new();
    for name in fs.list(path)? {
        let file = path.join(&name);
        let size = fs.size(&file)?;
        let name = name.to_string_lossy().into_owned();
        let kind = match Name::parse(&name) {
            _ if listing.orphans.contains(&name) || listing.leftovers.contains(&name) => FileKind::Unfinished,
            Name::Closed(_) => FileKind::ClosedSegment,
            Name::Open(_) => open_segment(fs, &file),
            Name::SnapshotData(_) => FileKind::Snapshot,
            Name::SnapshotMeta(_) => FileKind::SnapshotMeta,
            Name::Temporary => FileKind::Unfinished,
            Name::Foreign if name == "metadata1" || name == "metadata2" => FileKind::Metadata,
            Name::Foreign if name == AMNESIA_MARK => FileKind::AmnesiaMark,
            Name::Foreign if name == ENCRYPTION_MARK => FileKind::EncryptionMark,
            Name::Foreign if name == super::lease_mark::LEASE_MARK => FileKind::LeaseMark,
            Name::Foreign if name == LOCK_NAME => FileKind::Lock,
            Name::Foreign if name.starts_with(SET_ASIDE_PREFIX) => FileKind::SetAside,
            Name::Foreign if name.starts_with(REMOVED_PREFIX) => FileKind::Removed,
            Name::Foreign if super::dropped::is_dropped(&name) => FileKind::Dropped,
            Name::Foreign => FileKind::Foreign,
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
        // The file is too short for a batch: a crash interrupted its creation.
        Err(_) => FileKind::OpenSegment { entries: Some(0), is_torn: false },
        Ok(format) if format != FORMAT => FileKind::OpenSegment { entries: None, is_torn: false },
        Ok(_) => {
            let segment = Segment::parse(bytes);
            let is_torn = matches!(segment.tail, Tail::Fault { .. });
            FileKind::OpenSegment { entries: Some(segment.count()), is_torn }
        }
    }
}

fn contents(attempt: Attempt, files: &[FoundFile]) -> Result<Contents, Error> {
    let aside: Vec<&String> = attempt.repairs.iter().filter_map(StartupRepair::set_aside).collect();
    let entries_of = |file: &FoundFile| match (Name::parse(&file.name), file.kind) {
        (Name::Closed(name), _) => Some(name.last.0 - name.first.0 + 1),
        (_, FileKind::OpenSegment { entries, .. }) => entries,
        _ => None,
    };
    let is_aside = |file: &FoundFile| aside.contains(&&file.name);
    let set_aside =
        files.iter().filter(|file| is_aside(file)).map(|file| (file.name.clone(), entries_of(file)));
    // If a snapshot has replaced the log, all of it is dropped, and a torn write at its end is no loss.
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
    Ok(Contents {
        has_amnesia: is_marked && !attempt.losses.is_recovered_copy
            || has_losses && attempt.has_several_voters(),
        first_index: attempt.log.first_index,
        last_index: Index(attempt.log.next_index().0 - 1),
        last_term: attempt.last_term(),
        highest_term: attempt.highest_term(),
        configuration: configuration(&attempt)?,
        set_aside: set_aside.collect(),
        torn: files.iter().filter(is_torn).map(|file| file.name.clone()).collect(),
        has_lost_vote: attempt.losses.has_lost_vote,
        has_lost_entries: attempt.losses.has_lost_entries,
        staged_commit: staged_commit(&attempt),
        snapshot: attempt.snapshot.map(|(_, snapshot)| (snapshot.point, snapshot.content.size())),
        notes: attempt.notes,
    })
}

/// Returns the newest staged commit that other programs see.
fn staged_commit(attempt: &Attempt) -> Option<Index> {
    let is_hidden = |index: Index| {
        attempt.repairs.iter().any(|repair| {
            matches!(repair, StartupRepair::Reveal(name) if (name.first..=name.last).contains(&index))
        })
    };
    let staged = attempt.log.headers().filter(|(_, entry)| entry.is_staged_commit).map(|(index, _)| index);
    staged.filter(|index| !is_hidden(*index)).last()
}

/// Returns the newest configuration, as the core does when it starts. The core refuses one that cannot be
/// decoded, too.
fn configuration(attempt: &Attempt) -> Result<Option<(Index, Configuration)>, Error> {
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
