//! Loads the snapshot and the Raft log from a data directory at startup, and decides what to do about damaged
//! or missing files.
//!
//! A crash leaves half-finished writes, which are harmless because they were never acknowledged. A failing
//! disk or a deleted file can destroy entries that were acknowledged, and a server that ignored such a loss
//! could help to elect a leader that lacks committed entries. The loader must tell these cases apart. It
//! blocks the caller's thread, and runs under the lock of the directory. The commands `dqlite check`,
//! `dqlite repair` and `dqlite recover` read a directory with the same code.
//!
//! The log is split into files called *segments*. The name of a *closed* segment gives its first and last
//! index. An *open* segment, named `open-N`, was still being appended to, and its indexes follow from the
//! files before it. A segment consists of *batches*: groups of entries that were written together and share
//! checksums.
//!
//! # Steps
//!
//! 0. Sync the directory, and the files that store the term and the vote. A killed process may have left
//!    changes to them only in the page cache, and a power failure could undo those changes after this start
//!    has relied on them.
//! 1. Read the newest snapshot that has both its content file and its `.meta` file (with the cluster
//!    configuration). If that snapshot is corrupt, fail instead of falling back to an older snapshot.
//! 2. Read the closed segments ([`load_closed`](super::load_closed)), and check that no entry after the
//!    snapshot is missing.
//! 3. Read the open segments in the order of N, and drop a torn write at the end of the last one. Segments
//!    that this library has written also [record their first index](super::placement). If that index does not
//!    continue the log, a file is missing, or the segment is left over from an older copy of the directory.
//! 4. Drop the whole log if it ends before the snapshot's last entry or contradicts that entry (see
//!    `supersession`). A follower replaces such a log when it installs a snapshot from the leader, but a
//!    crash can leave the old log behind.
//! 5. Look for losses that the log does not reveal by itself ([`load_losses`](super::load_losses)). For
//!    example, the file `committed` records a recent commit index. If the log ends before that index, entries
//!    are lost.
//! 6. Only if all of this has succeeded, change the files: close the open segments, remove empty segments,
//!    and rename damaged segments to `corrupt-*`. So a start that is refused renames and deletes no segment
//!    or snapshot.
//!
//! # Example: four kinds of damage
//!
//! Server S1 is one of three voters. Its directory has a snapshot at index 100, the closed segments 1-100,
//! 101-200 and 201-300, and `open-1` with two batches that hold the entries 301 to 305 and 306 to 310.
//!
//! * **The second batch of `open-1` has a wrong checksum.** A power failure during the last write looks like
//!   this. The loader drops the entries 306 to 310, and closes the segment as 301-305.
//! * **The first batch of `open-1` has a wrong checksum, and the second batch is valid.** Our writer starts a
//!   batch only when the previous batch is durable. So the entries 301 to 305 were durable and may have been
//!   acknowledged. The load fails.
//! * **The last closed segment, 201-300, has a wrong checksum.** If the application allows automatic recovery
//!   ([`AutoRecovery::On`]), the loader renames that segment and `open-1` to `corrupt-*`, and S1 starts with
//!   a log that ends at 200. Before the renaming, S1 is durably marked as having *[amnesia]*: it may have
//!   forgotten acknowledged entries, and so does not vote until a leader has brought it up to date. A sole
//!   voter has no such leader, so it refuses to start ([`AutoRecovery::UnlessSoleVoter`]), or else keeps the
//!   entries before the damage.
//! * **The segment 101-200 is damaged or missing.** The load fails, because the loader only ever drops the
//!   last files of a log.
//!
//! After a failed load, the node may still discard a larger part of its log and load the directory again. It
//! does so only while the other servers have a leader that can resend the entries (see
//! `src/node/healing.rs`).
//!
//! [amnesia]: ../../docs/internals/glossary.md#amnesia

use super::directory::{LockedDirectory, has_amnesia_mark, set_amnesia_mark};
use super::dropped_log::dropped_position;
use super::error::{Error, describe, is_no_space};
use super::file_names::{ClosedName, DataDirectoryListing, OpenName, SnapshotName};
use super::fs::{Fs, WritableFile, write_file};
use super::id_file::{self, ID_FILE};
use super::load_closed::{ClosedSegments, LoadShortcut, LogReplay, ShortenedSegment, Unloadable};
use super::load_losses::{LossDetector, Losses};
use super::metadata::{self, RaftMetadata};
use super::placement::{SegmentLocator, is_of_older_term};
use super::position_files::{self, CommitPosition};
use super::segment::{
    FORMAT, HEADER_SIZE, LatestChange, Segment, Tail, fault_text, is_zeroed, latest_change,
};
use super::set_aside::{AsideReason, CORRUPT_PREFIX, set_aside};
use super::snapshot::{self, CheckContent, StoredSnapshot};
use crate::codec::Reader;
use crate::config::LOG_MEMORY_BYTES;
use crate::raft::{
    Configuration, EntryKind, Index, ServerId, SnapshotPoint, SnapshotSource, StoredLog, Term,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The advice in error messages about damage that the loader must not repair by itself, because this
/// directory may be the last copy of the data.
pub(super) const REJOIN: &str = "if other nodes have a leader, start this one with auto-recovery, and it \
    catches up; if not, keep the directory and see 'dqlite check DIR'";

/// The advice in error messages about a file that is left over from an older copy of the directory.
const COPY_AGAIN: &str = ". Copy the directory again, into an empty one";

/// Tells the loader what to do if the end of the log is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoRecovery {
    /// Rename the damaged segments to `corrupt-*` and start without them, as C dqlite does by default.
    /// A sole voter keeps the entries before the damage.
    On,
    /// Like `On`, but a sole voter refuses to start, because no other server can send the entries again.
    UnlessSoleVoter,
    /// Refuse to start.
    Off,
}

/// The persistent state of a node, as loaded from its directory. `T` is the result of reading the snapshot's
/// content.
#[derive(Debug, Clone)]
pub struct LoadedState<T = Bytes> {
    /// The current term.
    pub term: Term,
    /// The server for which this server has voted in `term`.
    pub voted_for: Option<ServerId>,
    /// The newest snapshot, if there is any.
    pub snapshot: Option<LoadedSnapshot<T>>,
    /// The log, whose first entries may also be contained in the snapshot.
    pub log: StoredLog,
    /// Whether the server may have forgotten votes or acknowledged entries, and so must not vote; see
    /// [`amnesia`](crate::raft::amnesia).
    pub has_amnesia: bool,
    /// Whether this load has found that a vote or entries are missing. Unless the server is the only voter,
    /// it must then behave as if it had amnesia.
    pub has_losses: bool,
    /// One sentence for the operator about each thing that was repaired or dropped.
    pub notes: Vec<String>,
    /// Whether the log has lost its end. If so, acknowledged entries are lost unless other servers have them.
    pub is_lossy: bool,
    /// The subset of `notes` that describes damage, as opposed to the normal traces of a crash.
    pub damage: Vec<String>,
    /// All usable snapshots, each with the size of its content file in bytes.
    pub(super) snapshot_sizes: BTreeMap<SnapshotName, u64>,
}

/// Lets callers use the methods of the log directly on a `LoadedState`.
impl<T> Deref for LoadedState<T> {
    type Target = StoredLog;

    fn deref(&self) -> &StoredLog {
        &self.log
    }
}

/// A snapshot whose content was read during the load.
#[derive(Debug, Clone)]
pub struct LoadedSnapshot<T = Bytes> {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Size of the content file on disk, in bytes.
    pub stored_bytes: u64,
    /// Size of the uncompressed content, in bytes.
    pub content_bytes: u64,
    /// The result of the `restore` function that read the content. By default, the uncompressed bytes.
    pub content: T,
}

/// The reason why an attempt to load the log has failed.
#[derive(Debug)]
struct LoadDamage {
    text: String,
    /// Advice for the operator, including the punctuation that joins it to `text`.
    advice: String,
    /// The damaged segment, if a second attempt without that segment may succeed.
    segment: Option<SegmentName>,
}

#[derive(Debug, Clone, Copy)]
enum SegmentName {
    Closed(ClosedName),
    Open(OpenName),
    /// A closed segment is missing, but the snapshot contains all its entries, and an open segment continues
    /// the snapshot.
    Missing,
}

impl LoadDamage {
    fn fatal(text: impl Into<String>) -> LoadDamage {
        LoadDamage { text: text.into(), advice: String::new(), segment: None }
    }

    fn of(segment: SegmentName, text: impl Into<String>) -> LoadDamage {
        LoadDamage { segment: Some(segment), ..LoadDamage::fatal(text) }
    }

    /// Adds `remedy` as advice, followed by [`REJOIN`] in case the operator cannot apply `remedy`.
    fn advise(self, remedy: &str) -> LoadDamage {
        LoadDamage { advice: format!("{remedy}. Otherwise: {REJOIN}"), ..self }
    }
}

/// A change to the directory that is planned while the files are read, and made only after the load has
/// succeeded.
#[derive(Debug)]
pub(super) enum StartupRepair {
    /// Renames a segment to `corrupt-*`. The log loses the entries of that segment.
    SetAside(String),
    /// Saves a `corrupt-*` copy of a damaged segment whose intact beginning stays in the log.
    SetAsideCopy(String),
    /// Saves a `corrupt-*` copy of a damaged closed segment, and replaces the segment by its beginning.
    Shorten {
        damaged: ClosedName,
        shortened: ShortenedSegment,
    },
    /// Moves a damaged or useless file, which the log does not need, into a subdirectory `removed-N`.
    MoveAway(String),
    /// Deletes a file.
    Remove(String),
    /// Gives a `hidden-*` segment its usual name.
    Reveal(ClosedName),
    Close {
        open: OpenName,
        content: Bytes,
        closed: ClosedName,
    },
}

impl StartupRepair {
    fn file(&self) -> String {
        use StartupRepair::{Close, MoveAway, Remove, Reveal, SetAside, SetAsideCopy, Shorten};
        match self {
            SetAside(name) | SetAsideCopy(name) | MoveAway(name) | Remove(name) => name.clone(),
            Reveal(name) | Shorten { damaged: name, .. } => name.to_string(),
            Close { open, .. } => open.to_string(),
        }
    }

    /// Returns the name of the file if this change renames the file to `corrupt-*`.
    pub(super) fn set_aside(&self) -> Option<String> {
        matches!(self, StartupRepair::SetAside(_) | StartupRepair::Shorten { .. }).then(|| self.file())
    }
}

/// The result of reading a directory in memory, together with the changes that the files still need.
pub(super) struct LoadAttempt {
    pub(super) snapshot: Option<(SnapshotName, StoredSnapshot)>,
    pub(super) log: StoredLog,
    pub(super) repairs: Vec<StartupRepair>,
    pub(super) notes: Vec<String>,
    /// The subset of `notes` that describes damage.
    pub(super) damage: Vec<String>,
    /// The open segment that ends with a torn write, if any.
    pub(super) torn: Option<OpenName>,
    /// The last open segment with entries, if that segment does not record its first index. C dqlite has
    /// written such a segment, and a missing file before it cannot be detected from the segment itself.
    pub(super) unplaced: Option<OpenName>,
    pub(super) losses: Losses,
    /// The error for [`AutoRecovery::UnlessSoleVoter`], if the only voter has lost committed entries.
    pub(super) sole_voter_refusal: Option<Error>,
}

impl LoadAttempt {
    /// Returns the term of the last entry, or of the snapshot if the log is empty. Returns 0 if there is
    /// neither.
    pub(super) fn last_term(&self) -> Term {
        let snapshot = self.snapshot.as_ref().map(|(name, _)| name.term);
        self.log.last().map(|entry| entry.term).or(snapshot).unwrap_or_default()
    }

    /// Returns the highest term in the log and the snapshot. This is normally the term of the last entry. The
    /// exception is a log onto which C dqlite has forced a configuration, because C dqlite gives that entry
    /// the term 1.
    pub(super) fn highest_term(&self) -> Term {
        let snapshot = self.snapshot.as_ref().map(|(name, _)| name.term);
        self.log.headers().map(|(_, entry)| entry.term).chain(snapshot).max().unwrap_or_default()
    }

    /// Returns the ids of the voters in the newest configuration, or an empty list if there is no valid
    /// configuration.
    pub(super) fn voters(&self) -> Vec<ServerId> {
        let newest = match self.log.changes().last() {
            Some((_, payload)) => Configuration::decode(payload.clone()).ok(),
            None => self.snapshot.as_ref().map(|(_, stored)| stored.point.configuration.clone()),
        };
        newest.map_or(Vec::new(), |newest| newest.voters().map(|voter| voter.id).collect())
    }

    /// Returns whether the cluster may have voters besides this server. A sole voter must not get amnesia,
    /// because no other leader could ever end that state.
    pub(super) fn has_several_voters(&self) -> bool {
        self.losses.has_lost_voters || self.voters().len() > 1
    }

    /// Adds a message for the operator that describes damage, to both `notes` and `damage`.
    pub(super) fn note_damage(&mut self, text: String) {
        self.notes.push(text.clone());
        self.damage.push(text);
    }

    /// Plans the removal of the files that belong neither to the log nor to a usable snapshot, and the
    /// renaming of `hidden-*` segments.
    fn tidy(&mut self, listing: &DataDirectoryListing) {
        // An incomplete snapshot is a sign of damage only if it is newer than the newest usable snapshot. An
        // older one is a normal trace of a crash, because old snapshots are removed `.meta` file first.
        let newer = listing.broken_snapshots.iter().filter(|name| Some(*name) > listing.snapshots.last());
        let mut damaged = Vec::new();
        for name in newer {
            self.note_damage(format!(
                "moved {name} away, which is empty or lacks its .meta: the log has its entries"
            ));
            damaged.extend([name.to_string(), name.meta()]);
        }
        for name in &listing.lone_meta {
            self.note_damage(format!("moved {name} away, whose snapshot is missing"));
            damaged.push(name.clone());
        }
        for name in &listing.orphans {
            let repair = if damaged.contains(name) { StartupRepair::MoveAway } else { StartupRepair::Remove };
            self.repairs.push(repair(name.clone()));
        }
        let stays = |name: &&ClosedName| {
            let file = name.to_string();
            self.repairs.iter().all(|repair| repair.file() != file)
        };
        // Rename the newest hidden segment first. Then a crash leaves no gap in the log as seen by C dqlite,
        // which ignores hidden segments.
        let hidden = listing.closed.iter().rev().filter(|name| name.hidden_before.is_some()).filter(stays);
        let reveals: Vec<_> = hidden.copied().map(StartupRepair::Reveal).collect();
        self.repairs.extend(reveals);
    }

    /// Discards the whole log, so that an empty log starts after the snapshot. The segments are removed from
    /// the last to the first, so that after a crash the next start recognises the remaining segments as
    /// obsolete too.
    fn drop_log(&mut self, listing: &DataDirectoryListing, reason: &str) {
        let Some((name, _)) = &self.snapshot else { return };
        self.log = StoredLog::new(name.index.next(), Vec::new());
        let open = listing.open.iter().rev().map(OpenName::to_string);
        let closed = listing.closed.iter().rev().map(ClosedName::to_string);
        self.repairs = open.chain(closed).map(StartupRepair::Remove).collect();
        self.notes.push(format!("dropped the log before snapshot {name}, which took its place: {reason}"));
    }
}

/// Loads the directory and carries out the planned repairs, as described in the module's header.
///
/// A torn write at the end of the log counts as a loss if the file `committed`, which records a recent commit
/// index, names one of the dropped entries. The server then gets amnesia, as with a damaged last segment.
///
/// # Differences from C dqlite
///
/// C dqlite, Canonical's original C implementation, treats several kinds of damage differently, and in some
/// of these cases loses entries silently:
///
/// | found | C dqlite | this loader |
/// |---|---|---|
/// | a valid batch after a damaged batch in an open segment | drops the valid batch | refuses |
/// | an open segment cut off in a batch, or before the first | crashes or refuses | drops the torn write |
/// | an open segment with an entry of an unknown type | crashes | refuses |
/// | two closed segments with one first index (crash in truncation) | loses writes later | uses the shorter |
/// | a log that a snapshot has replaced (interrupted installation) | may mix the two | drops the log |
/// | a missing closed segment before an open segment | gives the entries wrong indexes | refuses |
/// | an open segment that is left over from an older copy | applies its entries again | refuses |
/// | a log with a higher term than the stored term | starts, may vote twice | starts with amnesia |
///
/// The first rule has a drawback. C dqlite may write several batches at once, so a power failure during such
/// a write can look like damage. The start is then refused, and the error message explains what to do. Our
/// own writer never leaves this state.
///
/// # Why a start rewrites data that it has just read
///
/// A successful sync does not prove that the content that was read is durable. After a failed sync, the
/// kernel may mark cached pages as clean although they never reached the disk. The restarted process reads
/// those pages from the cache, and its own sync does not write them. So the loader rewrites in place all data
/// that the previous process's last sync may have covered: the open segments, and the term and vote, which C
/// dqlite writes in place. Every other file got its name only after a successful sync.
pub(super) fn load<T>(
    dir: &mut LockedDirectory,
    recovery: AutoRecovery,
    restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
    shortcut: Option<LoadShortcut<'_>>,
) -> Result<LoadedState<T>, Error> {
    let fs = &*dir.fs;
    let path = dir.path.as_path();
    let listing =
        DataDirectoryListing::scan(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
    let locator = SegmentLocator::new(fs, path, &listing);
    let mut source =
        DirectoryLoader { fs, path, locator, log_memory_bytes: LOG_MEMORY_BYTES, snapshot: None };
    source.make_durable(dir.metadata).map_err(|e| Error::Load(describe("sync", path, &e)))?;
    let (content, attempt) = source.read(&listing, dir.metadata, recovery, restore, shortcut)?;
    let Losses { has_lost_entries, has_lost_vote, new_metadata, forced, is_recovered_copy, .. } =
        attempt.losses;
    let has_losses = has_lost_entries || has_lost_vote;
    if has_losses && attempt.has_several_voters() {
        // Record the amnesia first. The repairs remove all evidence of the loss, and this start may still
        // fail or crash afterwards.
        set_amnesia_mark(fs, path, true)?;
        position_files::note_lost_commit(fs, path, attempt.log.next_index());
    } else if is_recovered_copy {
        set_amnesia_mark(fs, path, false)?;
    }
    let has_amnesia = has_amnesia_mark(fs, path)?;
    source.repair(&attempt).map_err(Error::Load)?;
    if let Some((term, voted_for)) = new_metadata {
        let written = dir.metadata.write(&*dir.fs, &dir.path, term, voted_for);
        written.map_err(|e| Error::Load(e.to_string()))?;
    }
    if let Some(forced) = forced {
        let noted = position_files::note_start_after(&*dir.fs, &dir.path, forced);
        noted.map_err(|e| Error::Load(describe("note the recovery in", &dir.path, &e)))?;
    }
    let size = |name: &SnapshotName| (*name, dir.fs.size(&dir.path.join(name.to_string())).unwrap_or(0));
    Ok(LoadedState {
        snapshot_sizes: listing.snapshots.iter().map(size).collect(),
        term: dir.metadata.term,
        voted_for: dir.metadata.voted_for,
        snapshot: attempt.snapshot.zip(content).map(|((_, stored), content)| LoadedSnapshot {
            point: stored.point,
            stored_bytes: stored.content.stored_size,
            content_bytes: stored.content.size(),
            content,
        }),
        log: attempt.log,
        has_amnesia,
        has_losses,
        notes: attempt.notes,
        is_lossy: has_lost_entries,
        damage: attempt.damage,
    })
}

/// Performs a dry run of [`load`]: reads the directory and plans the repairs, but changes nothing.
pub(super) fn preview(
    fs: &dyn Fs,
    path: &Path,
    metadata: RaftMetadata,
    recovery: AutoRecovery,
    check_content: CheckContent,
) -> Result<LoadAttempt, Error> {
    let listing =
        DataDirectoryListing::scan(fs, path).map_err(|e| Error::Load(describe("list", path, &e)))?;
    let locator = SegmentLocator::new(fs, path, &listing);
    let mut source = DirectoryLoader { fs, path, locator, log_memory_bytes: 0, snapshot: None };
    Ok(source.read(&listing, metadata, recovery, check_content, None)?.1)
}

/// The directory that is being loaded.
struct DirectoryLoader<'a> {
    fs: &'a dyn Fs,
    path: &'a Path,
    locator: SegmentLocator<'a>,
    /// Limit for the log entries that are kept in memory, in bytes.
    log_memory_bytes: usize,
    /// The newest snapshot, once `read` has opened it.
    snapshot: Option<(SnapshotName, StoredSnapshot)>,
}

/// An open segment that was read. `segment` is `None` if nothing was ever written to the file.
struct ParsedOpenSegment {
    name: OpenName,
    segment: Option<Segment>,
}

impl DirectoryLoader<'_> {
    fn file(&self, name: impl std::fmt::Display) -> PathBuf {
        self.path.join(name.to_string())
    }

    fn attempt_with(
        &self,
        listing: &DataDirectoryListing,
        recovery: AutoRecovery,
        shortcut: Option<LoadShortcut<'_>>,
    ) -> Result<LoadAttempt, Error> {
        let attempt = match (self.attempt(listing, shortcut, None), recovery) {
            (attempt @ Ok(_), _) | (attempt, AutoRecovery::Off) => attempt,
            (Err(damage), _) => self.attempt_without(listing, damage),
        };
        attempt.map_err(|damage| Error::Damaged { cause: damage.text, advice: damage.advice })
    }

    fn attempt(
        &self,
        listing: &DataDirectoryListing,
        shortcut: Option<LoadShortcut<'_>>,
        shortened: Option<&ShortenedSegment>,
    ) -> Result<LoadAttempt, LoadDamage> {
        let snapshot = self.snapshot.clone();
        let mut repairs = Vec::new();
        let mut notes = Vec::new();
        let mut damage = Vec::new();
        let mut closed = listing.closed.clone();
        for name in self.locator.outgrown(&listing.closed) {
            closed.retain(|other| *other != name);
            damage.push(format!("moved closed segment {name} away, which is left over from an older copy"));
            repairs.push(StartupRepair::MoveAway(name.to_string()));
        }
        let mut closed = drop_overlaps(&closed, &mut repairs, &mut notes)?;
        // Read all open segments first, because the choice of closed segments depends on whether any open
        // segment has entries. `load_open` handles their errors later, in log order.
        let open: Vec<_> = listing.open.iter().map(|name| self.read_open(*name, &mut notes)).collect();
        if let Some((name, _)) = &snapshot {
            let has_open = open.iter().any(holds_entries);
            let useless = select_closed(&mut closed, *name, has_open)?;
            if let Some(last) = useless.last() {
                damage.push(format!("moved the log up to closed segment {last} away: a gap follows it"));
            }
            repairs.extend(useless.iter().map(|name| StartupRepair::MoveAway(name.to_string())));
        }
        notes.extend(damage.clone());
        let first_index = match (closed.first(), &snapshot) {
            (_, None) => Index(1),
            (Some(closed), Some(_)) => closed.first,
            (None, Some((name, _))) => name.index.next(),
        };
        let log = self.load_closed(first_index, &closed, shortcut, shortened)?;
        let mut attempt = LoadAttempt {
            snapshot,
            log,
            repairs,
            notes,
            damage,
            torn: None,
            unplaced: None,
            losses: Losses::default(),
            sole_voter_refusal: None,
        };
        self.load_open(open, &mut attempt)?;
        if let Some(reason) = supersession(&attempt, &listing.closed, &closed) {
            self.check_snapshot_is_newer(&attempt)?;
            attempt.drop_log(listing, &reason);
        }
        check_log(&attempt)?;
        Ok(attempt)
    }

    fn load_closed(
        &self,
        first_index: Index,
        closed: &[ClosedName],
        shortcut: Option<LoadShortcut<'_>>,
        shortened: Option<&ShortenedSegment>,
    ) -> Result<StoredLog, LoadDamage> {
        let mut segments = ClosedSegments {
            fs: self.fs,
            dir: self.path,
            memory_bytes: self.log_memory_bytes,
            outline: None,
            shortened,
        };
        let mut replay = None;
        match shortcut {
            Some(LoadShortcut::Outline(outline)) => segments.outline = Some(outline),
            Some(LoadShortcut::Replay(apply)) => {
                let first = self.snapshot.as_ref().map_or(Index(1), |(name, _)| name.index.next());
                let committed = CommitPosition::read(self.fs, self.path);
                replay = committed.map(|last| LogReplay { apply, indexes: first..=last.index });
            }
            None => {}
        }
        segments.load(first_index, closed, replay).map_err(|Unloadable { text, corrupt }| {
            let last = corrupt.filter(|name| closed.last() == Some(name));
            LoadDamage { segment: last.map(SegmentName::Closed), ..LoadDamage::fatal(text) }
        })
    }

    /// Checks that the snapshot may replace the log. Fails if the server has committed an entry that the
    /// snapshot cannot contain, because the entry has a later term than the snapshot's last entry.
    ///
    /// Such a snapshot remains if a recovered directory is copied over the directory of another server.
    /// Dropping the log would then delete all writes since the recovery. A leader that [lacks committed
    /// entries](super::dropped_log) may send such a snapshot too, but in that case the log has been saved.
    fn check_snapshot_is_newer(&self, attempt: &LoadAttempt) -> Result<(), LoadDamage> {
        let Some((snapshot, _)) = &self.snapshot else { return Ok(()) };
        let Some(CommitPosition { index, term, .. }) = CommitPosition::read(self.fs, self.path) else {
            return Ok(());
        };
        let is_in_log = attempt.log.header(index).is_some_and(|entry| entry.term == term);
        if term <= snapshot.term || index > snapshot.index && !is_in_log {
            return Ok(());
        }
        let names = self.fs.list(self.path).unwrap_or_default();
        let mut saved = names.iter().filter_map(|name| dropped_position(name.to_str()?));
        if saved.any(|(saved_index, saved_term)| (saved_term, saved_index) >= (term, index)) {
            return Ok(());
        }
        let text = format!(
            "snapshot {snapshot} lacks the committed entry {index} of term {term}: it is left over from an \
             older copy of the directory"
        );
        Err(LoadDamage::fatal(text).advise(COPY_AGAIN))
    }

    /// Makes a second attempt without the damaged end of the log. If an open segment is damaged, that segment
    /// and all later segments are left out. If the last closed segment is damaged, that segment and all open
    /// segments are left out. Returns the original `damage` if the second attempt fails too.
    ///
    /// If the snapshot covers the damaged or missing closed segment, no entry is lost, and
    /// `attempt_without_closed` is used instead.
    fn attempt_without(
        &self,
        listing: &DataDirectoryListing,
        damage: LoadDamage,
    ) -> Result<LoadAttempt, LoadDamage> {
        let mut rest = listing.clone();
        let mut aside: Vec<String> = Vec::new();
        match damage.segment {
            None => return Err(damage),
            Some(SegmentName::Missing) => return self.attempt_without_closed(listing, damage),
            Some(SegmentName::Closed(name)) if self.snapshot_replaces(name, listing) => {
                return self.attempt_without_closed(listing, damage);
            }
            Some(SegmentName::Open(first)) => rest.open.retain(|open| *open < first),
            Some(SegmentName::Closed(name)) => {
                rest.open.clear();
                rest.closed.retain(|closed| *closed != name);
                aside.push(name.to_string());
            }
        }
        aside.extend(listing.open.iter().filter(|open| !rest.open.contains(open)).map(OpenName::to_string));
        if let Some(attempt) = self.attempt_up_to_damage(listing, &rest, &damage) {
            return Ok(attempt);
        }
        let Ok(mut attempt) = self.attempt(&rest, None, None) else { return Err(damage) };
        attempt.note_damage(format!("set aside as corrupt: {}; {}", aside.join(", "), damage.text));
        attempt.losses.has_lost_entries = true;
        let voters = attempt.voters();
        if voters.len() == 1
            && self.voters_set_aside(listing, &rest, &damage)?.is_some_and(|lost| lost != voters)
        {
            attempt.losses.has_lost_voters = true;
            attempt
                .notes
                .push("the damaged part names other voters: this node waits for their leader".into());
        }
        // An open segment gets its indexes from the files before it. So rename the last segment first;
        // otherwise a crash could leave an open segment that seems to continue an earlier part of the log.
        attempt.repairs.splice(0..0, aside.into_iter().rev().map(StartupRepair::SetAside));
        Ok(attempt)
    }

    /// Makes a second attempt with the entries before the damage in the last closed segment, because a sole
    /// voter cannot get them from a leader. `rest` lacks that segment and the open segments. Returns `None`
    /// if there are no such entries, or if there may be other voters.
    fn attempt_up_to_damage(
        &self,
        listing: &DataDirectoryListing,
        rest: &DataDirectoryListing,
        damage: &LoadDamage,
    ) -> Option<LoadAttempt> {
        let Some(SegmentName::Closed(damaged)) = damage.segment else { return None };
        let shortened = ShortenedSegment::of(damaged, self.read_segment(damaged).ok()?)?;
        let mut kept = rest.clone();
        kept.closed.push(shortened.name);
        let mut attempt = self.attempt(&kept, None, Some(&shortened)).ok()?;
        let voters = attempt.voters();
        let lost_voters = self.voters_set_aside(listing, rest, damage).ok()?;
        if voters.len() != 1 || lost_voters.is_some_and(|lost| lost != voters) {
            return None;
        }
        let last = shortened.name.last;
        attempt.note_damage(format!("set aside as corrupt: the log after index {last}; {}", damage.text));
        attempt.losses.has_lost_entries = true;
        let open = listing.open.iter().rev().map(|name| StartupRepair::SetAside(name.to_string()));
        attempt.repairs.splice(0..0, open.chain([StartupRepair::Shorten { damaged, shortened }]));
        Some(attempt)
    }

    /// Returns whether the snapshot makes the last closed segment unnecessary: the snapshot contains all
    /// entries of `closed`, and the open segments are known to start right after the snapshot.
    fn snapshot_replaces(&self, closed: ClosedName, listing: &DataDirectoryListing) -> bool {
        let Some((snapshot, _)) = &self.snapshot else { return false };
        if closed.last >= snapshot.index {
            return closed.last == snapshot.index;
        }
        let first =
            listing.open.iter().map(|name| self.read_open(*name, &mut Vec::new())).find(holds_entries);
        let Some(Ok(ParsedOpenSegment { name, segment: Some(segment) })) = first else { return false };
        self.locator.first_index(name, &segment, snapshot.index.next()) == Some(snapshot.index.next())
    }

    /// Makes a second attempt without any closed segment. The snapshot contains their entries, and the open
    /// segments continue the snapshot.
    fn attempt_without_closed(
        &self,
        listing: &DataDirectoryListing,
        damage: LoadDamage,
    ) -> Result<LoadAttempt, LoadDamage> {
        let rest = DataDirectoryListing { closed: Vec::new(), ..listing.clone() };
        let Ok(mut attempt) = self.attempt(&rest, None, None) else { return Err(damage) };
        attempt.note_damage(format!("moved the log before the snapshot away: {}", damage.text));
        // Move the last closed segment last, because as long as any closed segment remains, the last one
        // determines the indexes of the open segments.
        let moves = listing.closed.iter().map(|name| StartupRepair::MoveAway(name.to_string()));
        attempt.repairs.splice(0..0, moves);
        Ok(attempt)
    }

    /// Returns the voters of the last configuration in the segments that are about to be renamed to
    /// `corrupt-*`, which are those in `listing` but not in `rest`. Returns `None` if those segments contain
    /// no configuration.
    ///
    /// This matters if the remaining log names this server as the only voter. Suppose that S1 bootstrapped a
    /// cluster alone, and that the entries that made S2 and S3 voters are in the damaged segment. Without
    /// those entries, S1 would elect itself at once, beside the real leader, and would acknowledge writes
    /// that contradict the real log. The configuration can often still be read, because the entry headers of
    /// a batch have their own checksum. There are three outcomes:
    ///
    /// * The damaged part has no configuration, or its last configuration has the same sole voter. The server
    ///   is really alone, and may lead.
    /// * The last configuration has other voters. The server gets amnesia and waits for their leader, which
    ///   sends the missing entries.
    /// * A configuration may be hidden in an unreadable part. This function then fails, and the start is
    ///   refused. Only the operator knows whether there are other servers, and the message says what to do in
    ///   either case.
    fn voters_set_aside(
        &self,
        listing: &DataDirectoryListing,
        rest: &DataDirectoryListing,
        damage: &LoadDamage,
    ) -> Result<Option<Vec<ServerId>>, LoadDamage> {
        let closed = listing.closed.iter().filter(|name| !rest.closed.contains(name));
        let closed = closed.map(|name| (name.to_string(), name.count()));
        let open = listing.open.iter().filter(|name| !rest.open.contains(name));
        let mut latest = LatestChange::Absent;
        for (name, count) in closed.chain(open.map(|name| (name.to_string(), None))) {
            let bytes = self.read_segment(name);
            match bytes.map_or(LatestChange::Unknown, |bytes| latest_change(&bytes, count)) {
                LatestChange::Absent => {}
                later => latest = later,
            }
        }
        let configuration = match latest {
            LatestChange::Absent => return Ok(None),
            LatestChange::Found(payload) => Configuration::decode(payload).ok(),
            LatestChange::Unknown => None,
        };
        let Some(configuration) = configuration else {
            return Err(LoadDamage::fatal(&damage.text).advise(&format!(
                ". The damaged part may have added other nodes, so this one must not lead alone. If it \
                 has always been the only node, run 'dqlite repair {}'",
                self.path.display()
            )));
        };
        Ok(Some(configuration.voters().map(|voter| voter.id).collect()))
    }

    /// Syncs the changes that a killed process may have left in the page cache: new file names, and a vote
    /// that C dqlite wrote in place. Otherwise a power failure could take away state that this start has
    /// loaded, or this start could remove files before their replacements are durable.
    fn make_durable(&self, metadata: RaftMetadata) -> io::Result<()> {
        let current = metadata.encode();
        for path in metadata::NAMES.map(|name| self.file(name)) {
            match self.fs.open(&path) {
                Ok(file) => {
                    // Identify the current file by its content. The version number cannot be used, because a
                    // damaged version may point to the other file.
                    if self.fs.read(&path)? == current {
                        write_again(&*file, &current, &path)?;
                    }
                    file.sync()?;
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        self.fs.sync_dir(self.path)
    }

    /// Reads the newest snapshot through `restore`, then reads the log and looks for losses. Changes no file.
    fn read<T>(
        &mut self,
        listing: &DataDirectoryListing,
        metadata: RaftMetadata,
        recovery: AutoRecovery,
        restore: impl FnOnce(&mut dyn Read) -> Result<T, String>,
        shortcut: Option<LoadShortcut<'_>>,
    ) -> Result<(Option<T>, LoadAttempt), Error> {
        let mut restored = None;
        if let Some(name) = listing.snapshots.last().copied() {
            let (snapshot, content) =
                snapshot::read(self.fs, self.path, name, restore).map_err(Error::Load)?;
            restored = Some(content);
            self.snapshot = Some((name, snapshot));
        }
        let mut attempt = self.attempt_with(listing, recovery, shortcut)?;
        LossDetector { fs: self.fs, path: self.path, listing, metadata, recovery }
            .find_losses(&mut attempt)?;
        if let (Some(refusal), AutoRecovery::UnlessSoleVoter) = (&attempt.sole_voter_refusal, recovery) {
            return Err(refusal.clone());
        }
        attempt.tidy(listing);
        if recovery != AutoRecovery::Off && id_file::is_damaged(self.fs, self.path) {
            attempt.note_damage(format!(
                "moved {ID_FILE} away, which is damaged: the node takes the id of its leader, or a new one"
            ));
            attempt.repairs.push(StartupRepair::MoveAway(ID_FILE.into()));
        }
        Ok((restored, attempt))
    }

    fn read_segment(&self, name: impl std::fmt::Display) -> Result<Bytes, String> {
        self.fs.read(&self.file(&name)).map(Bytes::from).map_err(|e| e.to_string())
    }

    /// Reads and parses an open segment. A torn write at its end is tolerated and recorded in `notes`, but
    /// damage before a valid batch is an error.
    fn read_open(&self, name: OpenName, notes: &mut Vec<String>) -> Result<ParsedOpenSegment, LoadDamage> {
        let context = |reason: &dyn std::fmt::Display| format!("load open segment {name}: {reason}");
        let bytes = self.read_segment(name).map_err(|e| LoadDamage::fatal(context(&e)))?;
        if is_zeroed(&bytes) {
            return Ok(ParsedOpenSegment { name, segment: None });
        }
        let Ok(format) = Reader::new(bytes.clone()).u64() else {
            // The file is shorter than the format number, because a crash interrupted its creation.
            notes.push(format!("removed open segment {name}: file has only {} bytes", bytes.len()));
            return Ok(ParsedOpenSegment { name, segment: None });
        };
        if format != FORMAT && !is_zeroed(&bytes[HEADER_SIZE..]) {
            let text = context(&format_args!("unexpected format version {format}"));
            return Err(LoadDamage::of(SegmentName::Open(name), text));
        }
        let segment = Segment::parse(bytes);
        if let Tail::Fault { batch, fault } = &segment.tail {
            let text = fault_text(*batch, segment.used, fault);
            if fault.is_unknown_kind() {
                return Err(LoadDamage::fatal(context(&text)));
            }
            if let Some(offset) = segment.batch_after_fault() {
                let text =
                    format!("{text}, but a valid batch follows at byte {offset}: these entries were durable");
                return Err(LoadDamage::fatal(context(&text)).advise(". Restore the file"));
            }
            notes.push(format!("dropped a torn write at the end of open segment {name}: {text}"));
        }
        Ok(ParsedOpenSegment { name, segment: Some(segment) })
    }

    /// Appends the entries of the open segments to the log, and plans to close or remove each segment.
    fn load_open(
        &self,
        open: Vec<Result<ParsedOpenSegment, LoadDamage>>,
        attempt: &mut LoadAttempt,
    ) -> Result<(), LoadDamage> {
        for open in open {
            let ParsedOpenSegment { name, segment } = open?;
            let Some(segment) = segment else {
                attempt.repairs.push(StartupRepair::Remove(name.to_string()));
                continue;
            };
            if let (Some(torn), true) = (attempt.torn, segment.count() > 0) {
                let text = format!(
                    "load open segment {torn}: its last batch is damaged, but {name} continues the log"
                );
                return Err(LoadDamage::fatal(text).advise(": restore the file"));
            }
            if matches!(segment.tail, Tail::Fault { .. }) {
                attempt.torn = Some(name);
            }
            if segment.count() == 0 {
                attempt.repairs.push(StartupRepair::Remove(name.to_string()));
                continue;
            }
            let first = attempt.log.next_index();
            attempt.unplaced = (!self.check_place(name, &segment, &attempt.log)?).then_some(name);
            let closed = ClosedName::new(first, Index(first.0 + segment.count() - 1));
            attempt.repairs.push(StartupRepair::Close { open: name, content: segment.content(), closed });
            attempt.log.entries.extend(segment.into_entries());
            attempt.log.evict(self.log_memory_bytes);
        }
        Ok(())
    }

    /// Checks that an open segment continues `log`, which has been loaded so far. Returns `true` if the
    /// segment confirms this, and `false` if the segment does not record its first index.
    ///
    /// Fails if the segment is known to belong elsewhere, because loading the segment would give its entries
    /// wrong indexes.
    fn check_place(&self, name: OpenName, segment: &Segment, log: &StoredLog) -> Result<bool, LoadDamage> {
        let next = log.next_index();
        let leftover = |evidence: String| {
            let text = format!(
                "load open segment {name}: {evidence}: it is left over from an older copy of the directory"
            );
            Err(LoadDamage::fatal(text).advise(COPY_AGAIN))
        };
        let first = match self.locator.first_index(name, segment, next) {
            Some(first) if first == next => return Ok(true),
            Some(first) if first < next && !log.is_empty() => {
                return leftover(format!("it begins at index {first}, which the files before it contain"));
            }
            Some(first) => first,
            None if is_of_older_term(segment, log.last().map(|entry| entry.term)) => {
                return leftover("it begins in an older term than the log before it".into());
            }
            None => return Ok(false),
        };
        let follows = self.snapshot.as_ref().is_some_and(|(snapshot, _)| snapshot.index.next() == first);
        let text = format!(
            "load open segment {name}: it begins at index {first}, but the log before it ends before {next}: \
             a file is missing"
        );
        Err(LoadDamage { segment: follows.then_some(SegmentName::Missing), ..LoadDamage::fatal(text) }
            .advise(". Restore it"))
    }

    /// Carries out the planned changes. Each change is made durable before the next, because an open segment
    /// gets its indexes from the files before it, so a reordering in a crash could shift those indexes.
    fn repair(&self, attempt: &LoadAttempt) -> Result<(), String> {
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
        let aside = |name: &str| format!("{CORRUPT_PREFIX}{now_ns}-{name}");
        let mut folder = None;
        let mut move_away = |name: &str| {
            let folder = match &mut folder {
                Some(folder) => folder,
                none => {
                    let detail = attempt.damage.join("; ");
                    none.insert(set_aside(self.fs, self.path, None, AsideReason::Unneeded, &detail)?)
                }
            };
            folder.move_file(name)
        };
        let save_copy =
            |name: &str| write_file(self.fs, self.path, &aside(name), &self.fs.read(&self.file(name))?);
        for repair in &attempt.repairs {
            let name = repair.file();
            let path = self.file(&name);
            let done = match repair {
                StartupRepair::SetAside(_) => self.fs.rename(&path, &self.file(aside(&name))),
                StartupRepair::SetAsideCopy(_) => save_copy(&name),
                StartupRepair::Shorten { damaged, shortened } => {
                    save_copy(&name).and_then(|()| shortened.replace(self.fs, self.path, *damaged))
                }
                StartupRepair::MoveAway(_) => move_away(&name),
                StartupRepair::Remove(_) => self.fs.remove(&path),
                StartupRepair::Reveal(hidden) => self.fs.rename(&path, &self.file(hidden.revealed())),
                StartupRepair::Close { open, content, closed } => self.close(*open, content, *closed),
            };
            done.and_then(|()| self.fs.sync_dir(self.path)).map_err(|e| describe("repair", &path, &e))?;
        }
        Ok(())
    }

    fn close(&self, open: OpenName, content: &[u8], closed: ClosedName) -> io::Result<()> {
        let path = self.file(open);
        let file = self.fs.open(&path)?;
        write_again(&*file, content, &path)?;
        file.set_len(content.len() as u64)?;
        file.sync()?;
        self.fs.rename(&path, &self.file(closed))
    }
}

/// Overwrites the start of a file with the same `content` that was just read from it. This marks the cached
/// pages as dirty, so that the next sync really writes them to the disk.
///
/// On a copy-on-write file system, this needs free space. If there is none, the function only logs a warning,
/// and the sync alone has to suffice.
fn write_again(file: &dyn WritableFile, content: &[u8], path: &Path) -> io::Result<()> {
    match file.write_at(content, 0) {
        Err(e) if is_no_space(&e) => {
            let path = path.display();
            tracing::warn!(%path, "no space to rewrite a file as a precaution, so it is only synced. This is \
                safe unless an earlier sync of the file has failed");
            Ok(())
        }
        written => written,
    }
}

/// Returns whether an open segment may hold entries. A segment that failed to load might hold some.
fn holds_entries(open: &Result<ParsedOpenSegment, LoadDamage>) -> bool {
    match open {
        Ok(open) => open.segment.as_ref().is_some_and(|segment| segment.count() > 0),
        Err(_) => true,
    }
}

/// Returns the closed segments without the leftovers of an interrupted truncation, and plans the removal of
/// those leftovers.
///
/// Truncating the segment 4-9 after entry 6 may create 4-6 before 4-9 is removed. So of two segments with the
/// same first index, the shorter segment is the valid one. If a later segment exists as well, it is unclear
/// which of the two the later segment continues, and the function fails.
fn drop_overlaps(
    closed: &[ClosedName],
    repairs: &mut Vec<StartupRepair>,
    notes: &mut Vec<String>,
) -> Result<Vec<ClosedName>, LoadDamage> {
    let mut kept: Vec<ClosedName> = Vec::with_capacity(closed.len());
    for (position, name) in closed.iter().enumerate() {
        // The names are sorted by first and then by last index, so the shorter segment comes first.
        let Some(shorter) = kept.last().filter(|last| last.first == name.first) else {
            kept.push(*name);
            continue;
        };
        if let Some(later) = closed[position..].iter().find(|later| later.first != name.first) {
            return Err(LoadDamage::fatal(format!(
                "closed segments {shorter} and {name} both start at index {}, and {later} follows: it is not \
                 known which of them are valid",
                name.first
            )));
        }
        notes.push(format!("removed closed segment {name}: it was truncated to {shorter}"));
        repairs.push(StartupRepair::Remove(name.to_string()));
    }
    Ok(kept)
}

/// Reduces `closed` to the contiguous run of segments at its end, and returns the segments before the last
/// gap, which must be moved away. Fails if entries are missing between the snapshot and that run.
///
/// If the closed segments end before the snapshot and no open segment has entries (`has_open`), `closed` is
/// emptied instead. `supersession` then drops that log.
///
/// A gap among entries that the snapshot covers loses nothing, and is tolerated. The segments before such a
/// gap are moved away because C dqlite refuses some of these logs.
fn select_closed(
    closed: &mut Vec<ClosedName>,
    snapshot: SnapshotName,
    has_open: bool,
) -> Result<Vec<ClosedName>, LoadDamage> {
    let Some(last) = closed.last() else { return Ok(Vec::new()) };
    if last.last < snapshot.index && !has_open {
        closed.clear();
        return Ok(Vec::new());
    }
    let mut first = closed.len() - 1;
    while first > 0 && closed[first - 1].last.next() == closed[first].first {
        first -= 1;
    }
    let useless = closed.drain(..first).collect();
    if closed[0].first > snapshot.index.next() {
        return Err(LoadDamage::fatal(format!(
            "closed segment {} is past last snapshot {snapshot}",
            closed[0]
        )));
    }
    Ok(useless)
}

/// Detects a log that a snapshot from the leader should have replaced, which remains if a crash interrupted
/// the installation of that snapshot. Returns the evidence as text, or `None` if the log is valid. `found`
/// lists all closed segments, and `selected` lists the segments that were loaded.
///
/// A snapshot contains only committed entries. So if the log lacks the snapshot's last entry, or has an entry
/// of another term at that index, the log has no committed entries after the snapshot either. Such a log must
/// be dropped before anything is appended, because the next open segment would be taken for its continuation.
///
/// Only closed segments can prove that the log lacks or contradicts the snapshot's last entry, because the
/// indexes of an open segment are not certain.
fn supersession(attempt: &LoadAttempt, found: &[ClosedName], selected: &[ClosedName]) -> Option<String> {
    let (name, _) = attempt.snapshot.as_ref()?;
    if let (Some(last), true) = (found.last(), selected.is_empty()) {
        return Some(format!("it ends at index {}", last.last));
    }
    if selected.last().is_some_and(|last| last.last >= name.index) {
        let entry = attempt.log.header(name.index);
        if let Some(entry) = entry.filter(|entry| entry.term != name.term) {
            return Some(format!("its entry {} has term {}", name.index, entry.term));
        }
    }
    // The remaining case is a log that starts right after the snapshot, because C dqlite has removed the
    // earlier entries or because the log has only open segments. Terms never decrease along a log, except at
    // a forced configuration. So a first entry with a lower term than the snapshot's shows that the log is
    // obsolete.
    let first_index = attempt.log.first_index;
    let first = attempt.log.header(first_index)?;
    if first_index != name.index.next() {
        return None;
    }
    let older = first.term < name.term && first.kind != EntryKind::Change;
    older.then(|| format!("its entry {first_index} has term {}", first.term))
}

/// Checks that the log fits the snapshot: the log must reach the snapshot's last entry, and must not
/// contradict that entry. Without a snapshot, the log must start with a configuration.
fn check_log(attempt: &LoadAttempt) -> Result<(), LoadDamage> {
    let Some((name, _)) = &attempt.snapshot else {
        return match attempt.log.header(attempt.log.first_index) {
            Some(entry) if entry.kind != EntryKind::Change => {
                Err(LoadDamage::fatal("the first entry of the log is not a configuration"))
            }
            _ => Ok(()),
        };
    };
    let next = attempt.log.next_index();
    if next <= name.index {
        let last = next.0 - 1;
        let snapshot = name.index;
        return Err(LoadDamage::fatal(format!(
            "last entry on disk has index {last}, which is behind last snapshot's index {snapshot}"
        )));
    }
    match attempt.log.header(name.index) {
        Some(entry) if entry.term != name.term => Err(LoadDamage::fatal(format!(
            "entry {} has term {}, but snapshot {name} was taken at another: the log is not its own",
            name.index, entry.term
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[path = "load_test.rs"]
pub(super) mod tests;
